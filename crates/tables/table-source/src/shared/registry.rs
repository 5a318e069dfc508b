//! Keeps the record of this proxy in the registry, and answers the questions in the records of all proxies.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use ringway_backends::etcd::KeyChange;
use ringway_proxy::HeldRow;
use ringway_table::row_move::{
    FollowerStep, KnownProxies, OpenRequestCount, PoolAnswer, ProxyRecord, Registry, WriteOutcome,
};
use ringway_table::{KeyNumber, Lookup, RemovedRows, Sharding, Table, Version};
use tokio::sync::{Mutex, Notify};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::{Follower, RETRY_PAUSE, random};
use crate::client::{CurrentMember, Part, RowClient, WatchEnd};

/// Pause between two looks at the open requests of a hold.
const QUIET_CHECK_PAUSE: Duration = Duration::from_millis(2);
/// For this long after a question, a hold may follow.
const QUESTION_TIME: Duration = Duration::from_secs(2);
/// A proxy counts as silent if it has not answered a question that lasted this long.
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// Longest pause after another proxy has written first. In ringway's store, all records are in one value.
const CONFLICT_PAUSE_MAX: Duration = Duration::from_millis(20);
/// Longest time for the removal of the own record.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct RegistryState {
    /// The registry as it was last seen.
    seen: RefCell<Registry>,
    pub(super) known: RefCell<KnownProxies>,
    pub(super) seen_changed: Notify,
    /// An open read of the registry may be from before a loss.
    read_outdated: Notify,
    /// The questions of this proxy's movers.
    pub(super) questions: RefCell<BTreeMap<String, String>>,
    /// `None` while the pool is being checked.
    answers: RefCell<BTreeMap<String, Option<PoolAnswer>>>,
    /// For each question: since when it is asked, and the proxies that have not answered.
    unanswered: RefCell<BTreeMap<String, (Instant, BTreeSet<String>)>>,
    /// The rows that this proxy has removed by an order.
    pub(super) removed: RefCell<RemovedRows>,
    /// New questions get no answer, so their holds begin after this proxy has left.
    is_leaving: Cell<bool>,
    last_question: Cell<Option<Instant>>,
    /// The own record in the source, and a version of the registry that has it.
    written: RefCell<Option<(String, Version)>>,
    writing: Mutex<()>,
    pub(super) record_changed: Notify,
    /// The source lacks a record that this proxy has written, so it may have other rows, too.
    pub(super) record_lost: Notify,
}

impl RegistryState {
    pub(super) fn new(proxy: String) -> Self {
        Self { known: RefCell::new(KnownProxies::new(proxy)), ..Self::default() }
    }

    /// Waits until no mover needs a report of this proxy. A record that vanishes earlier fails the move.
    pub(super) async fn finish_reports(&self) {
        self.is_leaving.set(true);
        let all_ended = async {
            while !self.answers.borrow().is_empty() {
                self.seen_changed.notified().await;
            }
        };
        let _ = timeout(ANSWER_TIME, all_ended).await;
    }

    /// Forgets the questions that have ended. Returns the new ones that this proxy answers, each with its pool.
    fn accept_questions(&self, seen: &Registry) -> BTreeMap<String, String> {
        let mut questions: BTreeMap<_, _> =
            seen.values().flat_map(|record| record.questions.clone()).collect();
        let mut answers = self.answers.borrow_mut();
        answers.retain(|id, _| questions.contains_key(id));
        questions.retain(|id, _| !self.is_leaving.get() && !answers.contains_key(id));
        for id in questions.keys() {
            answers.insert(id.clone(), None);
            self.note_question();
        }
        questions
    }

    pub(super) fn has_recent_question(&self) -> bool {
        self.last_question.get().is_some_and(|asked| asked.elapsed() < QUESTION_TIME)
    }

    pub(super) fn note_question(&self) {
        self.last_question.set(Some(Instant::now()));
    }

    /// Adds the proxies that have let a question end without an answer, and removes those that have answered or left.
    fn update_silent(&self, seen: &Registry, silent: &mut Vec<String>) {
        let mut unanswered = self.unanswered.borrow_mut();
        let mut ended = std::mem::take(&mut *unanswered);
        for id in seen.values().flat_map(|record| record.questions.keys()) {
            let since = ended.remove(id).map_or_else(Instant::now, |(since, _)| since);
            let proxies = seen.iter().filter(|(_, record)| !record.answers.contains_key(id));
            let proxies: BTreeSet<_> = proxies.map(|(proxy, _)| proxy.clone()).collect();
            silent.retain(|proxy| proxies.contains(proxy));
            unanswered.insert(id.clone(), (since, proxies));
        }
        let long_ones = ended.into_values().filter(|(since, _)| since.elapsed() >= ANSWER_TIME);
        silent.extend(long_ones.flat_map(|(_, proxies)| proxies));
        silent.retain(|proxy| seen.contains_key(proxy));
        silent.sort();
        silent.dedup();
    }
}

impl Follower {
    /// Writes the record whenever it changes.
    pub(super) async fn keep_record(&self) -> Infallible {
        loop {
            let are_all_counted = self.count_open_requests(&mut self.rows.borrow_mut());
            let record = self.record();
            let is_written =
                self.registry.written.borrow().as_ref().is_some_and(|(text, _)| *text == record.to_string());
            if !is_written {
                // `follow_rows` reports a source that fails.
                if let Err(problem) = self.write_record().await {
                    tracing::debug!(table = self.name, problem, "the record of this proxy was not written");
                    sleep(RETRY_PAUSE).await;
                }
            } else if are_all_counted && record.holds.values().all(|open| open.is_quiet()) {
                self.registry.record_changed.notified().await;
            } else {
                sleep(QUIET_CHECK_PAUSE).await;
            }
        }
    }

    fn record(&self) -> ProxyRecord {
        let (answers, rows) = (self.registry.answers.borrow(), self.rows.borrow());
        let counted = rows.held.values().filter_map(|(change, row)| Some((&change.mover, row.as_ref()?)));
        let questions = self.registry.questions.borrow().clone();
        let lookup =
            if questions.is_empty() { None } else { Some(lookup_text(self.source.table().lookup())) };
        ProxyRecord {
            questions,
            lookup,
            answers: answers.iter().filter_map(|(id, answer)| Some((id.clone(), (*answer)?))).collect(),
            holds: counted.map(|(mover, row)| (mover.clone(), count_of(row))).collect(),
            removed: self.registry.removed.borrow().clone(),
        }
    }

    /// Makes sure that the registry has the present record of this proxy.
    pub(super) async fn write_record(&self) -> Result<(), String> {
        let _one_at_a_time = self.registry.writing.lock().await;
        self.registry.written.take();
        let text = self.record().to_string();
        let version = self.replace_record(&self.proxy, Some(&text)).await?;
        self.registry.written.replace(version.map(|version| (text, version)));
        self.registry.record_changed.notify_one();
        Ok(())
    }

    /// Writes or removes the record of a proxy. Returns a version with this state. `None`: there was no record to remove.
    pub(super) async fn replace_record(
        &self,
        proxy: &str,
        text: Option<&str>,
    ) -> Result<Option<Version>, String> {
        self.with_client(Part::Registry, async |client| self.replace_at(client, proxy, text).await).await
    }

    pub(super) async fn follow_registry(self: &Rc<Self>) -> Infallible {
        let mut client = self.new_client(Part::Registry);
        loop {
            let result = tokio::select! {
                biased;
                () = self.registry.read_outdated.notified() => {
                    client = self.new_client(Part::Registry);
                    continue;
                }
                result = self.watch_registry(&mut client) => result,
            };
            if let Err(problem) = result {
                tracing::debug!(table = self.name, problem, "the registry of proxies was not read");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Reads the registry and follows it, until it must be read again.
    async fn watch_registry(self: &Rc<Self>, client: &mut RowClient) -> Result<(), String> {
        let written_before = self.registry.written.borrow().clone();
        let (mut version, all) = read_registry(client).await?;
        // A restored source may lack the record at any version.
        if !all.contains_key(&self.proxy) {
            self.registry.written.borrow_mut().take_if(|written| Some(&*written) == written_before.as_ref());
        }
        self.registry.seen.replace(all);
        self.handle_registry(version);
        loop {
            let after = version;
            let on_change = |changed: Version, changes: Vec<KeyChange>| {
                for KeyChange { key, value } in changes {
                    let mut seen = self.registry.seen.borrow_mut();
                    match value {
                        Some(value) => add_record(&mut seen, &key, &value),
                        None => drop(seen.remove(&*String::from_utf8_lossy(&key))),
                    }
                }
                version = changed;
                self.handle_registry(changed);
            };
            if client.watch(after, || self.look_pause(), on_change).await? == WatchEnd::Outdated {
                return Ok(());
            }
        }
    }

    fn handle_registry(self: &Rc<Self>, version: Version) {
        let RegistryState { seen, written, .. } = &self.registry;
        let seen = seen.borrow();
        // A registry without any record may be a new one with a lower version.
        let is_newer = |(_, at): &mut (String, Version)| *at < version || seen.is_empty();
        if !seen.contains_key(&self.proxy) && written.borrow_mut().take_if(is_newer).is_some() {
            tracing::debug!(
                table = self.name,
                proxy = self.proxy,
                "the registry lacks this proxy, which registers again"
            );
        }
        for (id, pool) in self.registry.accept_questions(&seen) {
            spawn_local(Rc::clone(self).answer(id, pool));
        }
        self.registry.known.borrow_mut().handle_registry(version, &seen);
        self.report_proxies();
        let has_removals = self.rows.borrow_mut().changes.set_registry(&seen);
        if has_removals {
            self.apply_changes(false);
        }
        self.registry.record_changed.notify_one();
        self.registry.seen_changed.notify_waiters();
    }

    pub(super) fn report_proxies(&self) {
        let all = self.registry.known.borrow().complete(self.registry.seen.borrow().clone());
        self.status.send_modify(|status| {
            status.proxies = all.keys().cloned().collect();
            self.registry.update_silent(&all, &mut status.silent_proxies);
        });
    }

    async fn answer(self: Rc<Self>, id: String, pool: String) {
        let answer = match self.objection_to(&id) {
            Some(objection) => objection,
            None => (self.context.check_pool)(pool).await,
        };
        if let Some(place) = self.registry.answers.borrow_mut().get_mut(&id) {
            *place = Some(answer);
        }
        self.registry.record_changed.notify_one();
    }

    /// Why this proxy cannot take part in a move, whatever its new pool is.
    fn objection_to(&self, id: &str) -> Option<PoolAnswer> {
        if !self.rows.borrow().is_following() {
            return Some(PoolAnswer::TableStale);
        }
        if self.rules.borrow().has_uncounted_requests {
            return Some(PoolAnswer::UncountedRequests);
        }
        let seen = self.registry.seen.borrow();
        let mover = seen.values().find(|record| record.questions.contains_key(id))?;
        let is_other = *mover.lookup.as_ref()? != lookup_text(self.source.table().lookup());
        is_other.then_some(PoolAnswer::OtherLookup)
    }

    /// Closes the table, and removes the record once the servers have answered all requests. A record that stays stops all
    /// moves until an operator removes it.
    pub(super) async fn leave_registry(&self, wait_max: Duration) {
        drop(self.source.publish(Table::new(self.source.table().lookup())));
        let open = self.source.hold_requests(|_| true);
        let quiet = async {
            while !count_of(&open).is_quiet() {
                sleep(QUIET_CHECK_PAUSE * 10).await;
            }
        };
        let problem = match timeout(wait_max, quiet).await {
            Err(_) => "backends have not responded to all of its requests".to_owned(),
            Ok(()) if self.leave_through_successor().await => return,
            Ok(()) => match timeout(LEAVE_TIMEOUT, self.replace_record(&self.proxy, None)).await {
                Ok(Ok(_)) => return,
                Ok(Err(problem)) => problem,
                Err(_) => format!("{} does not respond", self.origin),
            },
        };
        let (table, proxy) = (&self.name, &self.proxy);
        tracing::warn!(
            table,
            "this proxy may stay registered: {problem}; the next move then needs `--without {proxy}`"
        );
    }

    /// `false`: the successor does not have the record, or does not answer.
    async fn leave_through_successor(&self) -> bool {
        let Some(source) = self.successor.take() else { return false };
        let mut client = RowClient::new(&source, Part::Registry, CurrentMember::default(), &Rc::default());
        matches!(
            timeout(LEAVE_TIMEOUT, self.replace_at(&mut client, &self.proxy, None)).await,
            Ok(Ok(Some(_)))
        )
    }

    async fn replace_at(
        &self,
        client: &mut RowClient,
        proxy: &str,
        text: Option<&str>,
    ) -> Result<Option<Version>, String> {
        loop {
            let (stored, version) = client.read(&BTreeSet::new(), proxy).await?;
            if stored.as_deref() == text {
                return Ok(stored.map(|_| version));
            }
            if stored.is_none() && self.registry.known.borrow_mut().handle_loss() {
                self.registry.read_outdated.notify_one();
            }
            if stored.is_none() && self.rows.borrow().follower.step() != FollowerStep::Register {
                self.registry.record_lost.notify_one();
            }
            if let WriteOutcome::Written(version) = client.write(proxy, text, version).await? {
                return Ok(Some(version));
            }
            sleep(CONFLICT_PAUSE_MAX.mul_f64(random().unwrap_or(0) as f64 / u64::MAX as f64)).await;
        }
    }
}

/// The newest registry.
pub(super) async fn read_registry(client: &mut RowClient) -> Result<(Version, Registry), String> {
    client.read_all(&BTreeSet::new(), add_record).await
}

fn add_record(registry: &mut Registry, proxy: &[u8], text: &[u8]) {
    registry.insert(
        String::from_utf8_lossy(proxy).into_owned(),
        ProxyRecord::parse(&String::from_utf8_lossy(text)),
    );
}

/// [`ProxyRecord::lookup`]. Proxies of different releases compare these texts.
fn lookup_text(lookup: Lookup) -> String {
    match lookup {
        Lookup::Key => "key".to_owned(),
        Lookup::Order => "order".to_owned(),
        Lookup::Shard(Sharding { count, number: KeyNumber::Decimal }) => format!("mod-{count}"),
        Lookup::Shard(Sharding { count, number: KeyNumber::Murmur2 }) => format!("murmur2-{count}"),
    }
}

fn count_of(row: &HeldRow) -> OpenRequestCount {
    let (waiting, abandoned) = row.open_requests();
    OpenRequestCount { waiting, abandoned }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    /// Shows the proxy a registry with these questions. Returns those that it accepts.
    fn ask(state: &RegistryState, ids: &[&str]) -> Vec<String> {
        let questions = ids.iter().map(|id| ((*id).to_owned(), "south".to_owned())).collect();
        let seen =
            Registry::from([("mover".to_owned(), ProxyRecord { questions, ..ProxyRecord::default() })]);
        let accepted = state.accept_questions(&seen);
        state.seen_changed.notify_waiters();
        accepted.into_keys().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_proxy_stays_for_the_moves_that_it_has_accepted_and_accepts_no_others() {
        let state = RegistryState::default();
        assert_eq!(ask(&state, &["first"]), ["first"]);
        assert_eq!(ask(&state, &["first", "second"]), ["second"]);
        let mut stop = pin!(state.finish_reports());
        for open in [&["first", "second", "late"][..], &["second", "late"], &["late"]] {
            assert!(timeout(ANSWER_TIME / 10, &mut stop).await.is_err(), "left before {open:?}");
            assert_eq!(ask(&state, open), [""; 0]);
        }
        assert!(timeout(Duration::ZERO, stop).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn question_of_a_dead_mover_does_not_keep_a_proxy_from_stopping() {
        let state = RegistryState::default();
        ask(&state, &["never ends"]);
        assert!(timeout(ANSWER_TIME * 2, state.finish_reports()).await.is_ok());
    }
}
