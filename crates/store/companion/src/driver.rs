//! The task that carries out the mover's outputs, gives it the views of gossip, and fetches the claims of other companions.
//!
//! Gossip carries only a hash of each companion's claims. A companion that sees an unknown hash fetches them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_control::stores::{Standing, StorePool};
use ringway_control::{ClusterView, CompanionCommand, Founding, StoreRecord, StoreReport};
use ringway_member::MemberHandle;
use ringway_store_moves::{
    Claim, Input, Ledger, Outcome, Output, PoolView, Problem, Task, TaskId, TaskResult,
};
use ringway_stores::{Link, StorePath};
use ringway_topology::{Partition, StoreId};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval, sleep};
use xxhash_rust::xxh3::xxh3_64;

use crate::directory::LedgerFile;
use crate::listings::Listings;
use crate::options::REQUEST_TIMEOUT;
use crate::reporter::{DriverFacts, Reporter};
use crate::shared::{Event, Peer, Shared};
use crate::tasks::{self, failed};
use crate::wire::{self, Claims};

/// Shortest time between two reports, and between two fetches from one companion.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after the directory has not taken the ledger.
const SAVE_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Driver {
    shared: Arc<Shared>,
    member: MemberHandle,
    listings: Arc<Listings>,
    work: JoinSet<Done>,
    view: Option<PoolView>,
    published: BTreeMap<Partition, Claim>,
    /// The hash that each companion had reported when its claims were last fetched.
    fetched: BTreeMap<StoreId, u64>,
    fetching: BTreeSet<StoreId>,
    facts: DriverFacts,
    reporter: Reporter,
    /// The last report, for the rest of the companion.
    reports: watch::Sender<StoreReport>,
    /// `true` once the store may be a member of the pool. Until then, the group hears nothing of it.
    is_accepted: watch::Receiver<bool>,
    sent_record: Option<StoreRecord>,
    sent_report: Option<StoreReport>,
}

enum Done {
    Task(TaskId, Result<TaskResult, Problem>),
    Saved,
    NotSaved(Arc<LedgerFile>, std::io::Error),
    Fetched { from: StoreId, hash: u64, founding: Founding, claims: Result<Claims, Problem> },
}

impl Driver {
    /// Gives the mover its first view.
    pub(crate) fn new(
        shared: Arc<Shared>,
        member: MemberHandle,
        reports: watch::Sender<StoreReport>,
        is_accepted: watch::Receiver<bool>,
    ) -> Self {
        let view = member.view();
        let mut driver = Self {
            shared,
            member,
            listings: Arc::default(),
            work: JoinSet::new(),
            view: None,
            published: BTreeMap::new(),
            fetched: BTreeMap::new(),
            fetching: BTreeSet::new(),
            facts: DriverFacts::default(),
            reporter: Reporter::default(),
            reports,
            is_accepted,
            sent_record: None,
            sent_report: None,
        };
        driver.follow(&view);
        driver
    }

    /// Returns only when the store has no place in its pool any more, with the cause.
    pub(crate) async fn run(
        mut self,
        mut events: mpsc::UnboundedReceiver<Event>,
        mut views: watch::Receiver<Arc<ClusterView>>,
    ) -> String {
        let mut reports = interval(REPORT_INTERVAL);
        reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let pause = self.pause_until_tick();
            tokio::select! {
                Some(event) = events.recv() => self.handle_event(event),
                Some(done) = self.work.join_next() => self.finish(done.expect("no task panics")),
                Ok(()) = views.changed() => {
                    let view = Arc::clone(&views.borrow_and_update());
                    self.follow(&view);
                    if let Some(cause) = self.exclusion(&view) {
                        return cause;
                    }
                }
                () = sleep(pause) => self.shared.input(Input::Tick),
                _ = reports.tick() => {
                    self.tidy();
                    self.fetch_claims();
                    self.report().await;
                }
            }
        }
    }

    fn pause_until_tick(&self) -> Duration {
        let mut state = self.shared.state();
        state.tick_at = state.mover.next_tick_at();
        state.tick_at.saturating_sub(self.shared.now())
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Timer => {}
            Event::Founded(founding, claims) => {
                tracing::info!("the pool is founded");
                // The mover publishes the claims once it has stored them.
                self.learn(founding, claims);
            }
            Event::Output(Output::Wake) => self.shared.wake.notify_waiters(),
            Event::Output(Output::Publish(claims)) => self.publish(&claims),
            Event::Output(Output::Start(id, task)) => self.start(id, task),
            Event::Output(Output::Save(ledger)) => self.save_ledger(*ledger),
            Event::Output(Output::Respond(call, response)) => {
                if let Some(responder) = self.shared.state().calls.remove(&call) {
                    // The caller may have left.
                    let _ = responder.send(response);
                }
            }
        }
    }

    fn finish(&mut self, done: Done) {
        match done {
            Done::Task(id, result) => self.shared.input(Input::Finished(id, result)),
            Done::Saved => {
                self.facts.save_problem = None;
                self.shared.input(Input::Saved);
            }
            // The partitions of this change wait, and all others are served.
            Done::NotSaved(file, error) => {
                self.facts.save_problem = Some(format!("--dir does not take the ledger: {error}"));
                self.save(file, SAVE_PAUSE);
            }
            Done::Fetched { from, hash, founding, claims } => {
                self.fetching.remove(&from);
                if let Ok(claims) = claims
                    && self.shared.founding.get().is_none_or(|own| *own == founding)
                {
                    self.fetched.insert(from, hash);
                    self.publish(&claims);
                    self.learn(founding, claims);
                }
            }
        }
    }

    fn start(&mut self, id: TaskId, task: Task) {
        // The entry must be in the journal before a later save.
        if let Task::Copy { journal, path, .. } = &task
            && let Err(error) = self.shared.directory.append(*journal, &StorePath::new(path))
        {
            let cause = format!("--dir of {} does not take the journal: {error}", self.shared.options.name);
            return self.shared.input(Input::Finished(id, Err(failed(cause))));
        }
        let shared = Arc::clone(&self.shared);
        let listings = Arc::clone(&self.listings);
        self.work.spawn(async move {
            let result = match task {
                Task::Call(to, request) => tasks::call(&shared, to, request).await,
                Task::CheckMarker => tasks::check_marker(&shared).await,
                Task::List(listing) => listings.page(&shared, listing).await.map(TaskResult::Page),
                Task::Copy { target, header, path, .. } => tasks::copy(&shared, target, header, path).await,
                Task::SetAside(path) => tasks::set_aside(&shared, &path).await.map(|()| TaskResult::Done),
                Task::Delete(path) => {
                    tasks::delete(&shared, &path).await.map(|()| TaskResult::Done).map_err(failed)
                }
            };
            Done::Task(id, result)
        });
    }

    fn save_ledger(&mut self, ledger: Ledger) {
        let founding = *self.shared.founding.get().expect("a ledger has claims, and claims have a founding");
        let file = LedgerFile { store: self.shared.me, founding, terms: self.shared.rules.terms(), ledger };
        self.save(Arc::new(file), Duration::ZERO);
    }

    fn save(&mut self, file: Arc<LedgerFile>, pause: Duration) {
        let shared = Arc::clone(&self.shared);
        let save = move || match shared.directory.save(&file) {
            Ok(()) => Done::Saved,
            Err(error) => Done::NotSaved(file, error),
        };
        self.work.spawn(async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            spawn_blocking(save).await.expect("no save panics")
        });
    }

    fn learn(&mut self, founding: Founding, claims: Claims) {
        if claims.is_empty() {
            return;
        }
        // Under the mover's lock, so that no request of another companion finds a founding without claims.
        self.shared.change(|state, now| {
            if *self.shared.founding.get_or_init(|| founding) == founding {
                state.mover.handle(now, Input::Claims(claims));
            }
        });
    }

    fn publish(&mut self, claims: &[(Partition, Claim)]) {
        for &(partition, claim) in claims {
            let known = self.published.entry(partition).or_insert(claim);
            if claim.epoch > known.epoch {
                *known = claim;
            }
        }
        let all = Claims::from_iter(self.published.iter().map(|(partition, claim)| (*partition, *claim)));
        let mut bytes = Vec::new();
        wire::put_claims(&mut bytes, &all);
        self.facts.claims_hash = xxh3_64(&bytes);
        self.shared.state().published = all;
    }

    fn fetch_claims(&mut self) {
        let view = self.member.view();
        for member in self.pool(&view).members {
            let from = member.record.store;
            let hash = member.report.claims;
            let is_known = hash == self.facts.claims_hash || self.fetched.get(&from) == Some(&hash);
            if let Some(founding) = member.record.founding
                && from != self.shared.me
                && !is_known
                && self.fetching.insert(from)
            {
                let shared = Arc::clone(&self.shared);
                self.work.spawn(async move {
                    Done::Fetched { from, hash, founding, claims: tasks::fetch_claims(&shared, from).await }
                });
            }
        }
    }

    fn pool<'v>(&self, view: &'v ClusterView) -> StorePool<'v> {
        StorePool::named(view.servers.as_deref().unwrap_or_default(), &self.shared.options.pool)
    }

    fn follow(&mut self, cluster: &ClusterView) {
        let pool = self.pool(cluster);
        self.update_peers(&pool);
        self.facts.is_pool_settled = pool.is_settled();
        let placement = pool.placement();
        let desired = match &self.view {
            Some(view) if placement == self.facts.placement => view.desired.clone(),
            _ => pool.desired(),
        };
        let view = PoolView {
            members: pool.members.iter().map(|member| member.record.store).collect(),
            gone: cluster.ownership.gone_stores.clone(),
            desired,
            is_paused: cluster.ownership.pause.as_ref().is_some_and(|pause| pause.paused),
        };
        self.facts.placement = placement;
        if self.view.as_ref() != Some(&view) {
            self.view = Some(view.clone());
            self.shared.input(Input::View(view));
        }
    }

    fn update_peers(&self, pool: &StorePool<'_>) {
        let mut state = self.shared.state();
        let mut former = std::mem::take(&mut state.peers);
        for member in &pool.members {
            let address = member.server.record.server.address;
            let kept = former.remove(&member.record.store).and_then(|peer| peer.link);
            let kept = kept.filter(|link| link.address() == address);
            let link =
                member.is_reachable().then(|| kept.unwrap_or_else(|| Link::new(address, REQUEST_TIMEOUT)));
            let owns_partitions = member.report.partitions > 0;
            let peer =
                Peer { name: member.record.name.clone(), token: member.record.token, link, owns_partitions };
            state.peers.insert(member.record.store, peer);
        }
        self.shared.wake.notify_waiters();
    }

    fn exclusion(&self, view: &ClusterView) -> Option<String> {
        if view.ownership.gone_stores.contains(&self.shared.me) {
            return Some(
                "this store is evicted, so its values are outdated; empty it before its next start"
                    .to_owned(),
            );
        }
        let mut stores = view.servers.iter().flatten().filter_map(|server| server.store.as_ref());
        let own = stores.find(|store| store.record.store == self.shared.me)?;
        (own.standing == Standing::FoundedLater).then(|| {
            "the pool was founded before by other stores; save the values that this store has taken, evict it, and start \
             it empty"
                .to_owned()
        })
    }

    fn tidy(&mut self) {
        self.shared.change(|state, now| {
            for write in state.uploads.expire(now) {
                state.mover.end(now, write, Outcome::Settled);
            }
        });
        for journal in self.shared.directory.journal_ids() {
            let is_needed = self.shared.state().mover.needs_journal(journal);
            if !is_needed && let Err(error) = self.shared.directory.remove_journal(journal) {
                tracing::warn!(%error, "a journal in --dir was not removed");
            }
        }
        self.facts.listed_paths_left = self.listings.paths_left();
    }

    async fn report(&mut self) {
        let report = self.reporter.report(&self.shared, &self.facts);
        let before = self.reports.send_replace(report.clone());
        log_change(&before, &report);
        if !*self.is_accepted.borrow() {
            return;
        }
        let record = own_record(&self.shared, !self.published.is_empty());
        if record.founding.is_some() && self.sent_record.as_ref() != Some(&record) {
            self.sent_record = Some(record.clone());
            self.member.companion(CompanionCommand::Store(record)).await;
        }
        if self.sent_report.as_ref() != Some(&report) {
            self.sent_report = Some(report.clone());
            self.member.companion(CompanionCommand::Report(report)).await;
        }
    }
}

/// `has_claims`: other companions can fetch claims, so the record may name their founding.
pub(crate) fn own_record(shared: &Shared, has_claims: bool) -> StoreRecord {
    StoreRecord {
        name: shared.options.name.clone(),
        store: shared.me,
        terms: shared.rules.terms(),
        token: shared.token,
        founding: if has_claims { shared.founding.get().copied() } else { None },
    }
}

fn log_change(before: &StoreReport, report: &StoreReport) {
    if let Some(problem) = &report.problem
        && before.problem != report.problem
    {
        tracing::warn!(problem, "the store waits");
    }
    let is_moving = |report: &StoreReport| report.partitions_to_move + report.partitions_to_clean > 0;
    let StoreReport { partitions, partitions_to_move, values_copied, bytes_copied, .. } = *report;
    match (is_moving(before), is_moving(report)) {
        (false, true) => tracing::info!(partitions, partitions_to_move, "moves begin"),
        (true, false) => tracing::info!(partitions, values_copied, bytes_copied, "moves have ended"),
        _ => {}
    }
}
