//! Keeps the record: finds the edition in force, and brings every server to it. `commit` makes new editions.
//!
//! A commit is a few writes, each of which compares the server's text first. Any proxy can continue from any state.
//!
//! | step | where | effect |
//! |---|---|---|
//! | offer | the decider, then all other servers | none; excludes other commits |
//! | accept | the decider | **decides**; before it, any proxy may withdraw an old offer there |
//! | hold | all servers | new connections are refused |
//! | fence | all servers | connections of earlier editions are closed or killed |
//! | settle | all servers, once the former members are fenced | connections of the new edition are taken |

mod access;
mod commit;
mod repair;
mod standing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use ringway_control::backends::Backend;
use ringway_topology::{NodeId, Weight};

pub(crate) use self::access::Origin;
pub use self::commit::CommitError;
pub(crate) use self::commit::{Commit, Order};
pub(crate) use self::repair::{is_undecided, store};
pub(crate) use self::standing::Standing;
use crate::mover::Move;
use crate::probe::{Io, Tick};
use crate::record::{Edition, Offer, Phase, Record, Stamp};
use crate::watcher::{Outcome, Watcher};

/// An offer of this age is withdrawn. A commit ends sooner.
pub(crate) const OFFER_TIME_MAX: Duration = Duration::from_secs(10);
/// Pause after a write that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(crate) type Watchers = BTreeMap<NodeId, Watcher>;

#[derive(Default)]
pub(crate) struct Keeper {
    /// The edition that commands are routed by.
    pub(crate) in_force: Option<Edition>,
    /// A later edition that is accepted and not yet settled, and since when that is known.
    pub(crate) accepted: Option<(Edition, Duration)>,
    /// The listed servers belong to different pools, and none has most of them; or half of the pods are foreign.
    pub(crate) has_mixed_pools: bool,
    /// The pods that had the record of another pool when they last replied.
    foreign_pods: BTreeSet<String>,
    /// The offers that servers have, by their change.
    offers: BTreeMap<u64, SeenOffer>,
    pub(crate) servers: BTreeMap<NodeId, ServerState>,
    /// The sources of the accepted edition that an operator has given up.
    skipped_sources: BTreeSet<String>,
    /// A client needs `FUNCTION`, so a record in a library must move to the key.
    pub(crate) needs_functions: bool,
    /// The members of the last move that this proxy may use. They stay confirmed if no listed server is left after it.
    followed: BTreeMap<String, SocketAddr>,
    /// [`Move::copied_in`] of the edition in force, and the tick in which that value was first seen.
    last_switch: (u64, Tick),
}

struct SeenOffer {
    since: Duration,
    first_seen_in: Tick,
    /// This proxy has made the offer, and will not accept it.
    is_given_up: bool,
}

/// What the keeper remembers of a server.
#[derive(Default)]
pub(crate) struct ServerState {
    /// What the server was when it last had a record as a member.
    known: Option<Known>,
    /// The tick in which the record was first missed.
    missed_in: Option<Tick>,
    /// The server has no connection of an earlier edition than this one, in this term.
    fenced: Option<(Stamp, u64)>,
    /// The command that the last fence had to do without, and when.
    pub(crate) missing_right: Option<(&'static str, Duration)>,
    /// Why the last job has failed.
    pub(crate) problem: Option<String>,
    retry_at: Duration,
    /// How the last job has ended, for a commit that waits for it.
    outcome: Option<Outcome>,
}

struct Known {
    /// `master_replid`.
    history: String,
    stamp: Stamp,
    /// The server had only an offer.
    is_offer: bool,
    is_in_force: bool,
}

impl Keeper {
    /// The edition that all servers must get.
    pub(crate) fn newest(&self) -> Option<&Edition> {
        self.accepted.as_ref().map(|(edition, _)| edition).or(self.in_force.as_ref())
    }

    /// The edition in force and its move, unless a commit is replacing it.
    pub(crate) fn moving(&self) -> Option<(&Edition, &Move)> {
        let edition = self.in_force.as_ref().filter(|_| self.accepted.is_none())?;
        Some((edition, edition.record.moving.as_deref()?))
    }

    /// Whether a job can begin at a server.
    pub(crate) fn may_begin(&self, io: &mut Io, watcher: &Watcher) -> bool {
        watcher.is_idle()
            && self.servers.get(&watcher.listed.id).is_some_and(|state| io.is_due(state.retry_at))
    }

    /// The result of this proxy's fence with a stamp, in the server's term. The error is a command that it had to do without.
    pub(crate) fn fence_of(&self, watcher: &Watcher, stamp: Stamp) -> Option<Result<(), &'static str>> {
        let state = self.servers.get(&watcher.listed.id)?;
        let missing_right = state.missing_right.map(|(command, _)| command);
        (state.fenced == Some((stamp, watcher.term.number))).then(|| missing_right.map_or(Ok(()), Err))
    }

    /// Takes what the watchers have seen. At the start, no record counts before all listed servers have been asked.
    pub(crate) fn observe(&mut self, io: &Io, watchers: &mut Watchers, listed: &[Backend]) {
        self.servers.retain(|id, _| watchers.contains_key(id));
        for (id, watcher) in watchers.iter_mut() {
            if !self.servers.contains_key(id) {
                self.servers.insert(id.clone(), ServerState::default());
            }
            if let Some((state, outcome)) = self.servers.get_mut(id).zip(watcher.outcome.take()) {
                state.take_outcome(io.now, outcome, watcher.term.number);
            }
        }
        if self.newest().is_some() || watchers.values().all(|watcher| watcher.reported_in.is_some()) {
            self.follow_newest(io.now, watchers, listed);
            self.has_mixed_pools |= self.count_foreign_pods(watchers);
        }
        if let Some((_, state)) = self.moving().filter(|(_, state)| state.copied_in != self.last_switch.0) {
            self.last_switch = (state.copied_in, io.tick);
        }
        if let Some(record) = self.in_force.as_ref().map(|it| &it.record).filter(|it| it.moving.is_some()) {
            let is_used = |(name, address): &(&String, &SocketAddr)| {
                watchers
                    .values()
                    .any(|it| (it.name(), &it.listed.address, it.origin) == (name, *address, Origin::Record))
            };
            self.followed =
                record.addresses.iter().filter(is_used).map(|(name, at)| (name.clone(), *at)).collect();
        }
        let offers: BTreeSet<u64> =
            watchers.values().filter_map(offer_of).map(|offer| offer.change).collect();
        self.offers.retain(|change, seen| offers.contains(change) || io.now < seen.since + OFFER_TIME_MAX);
        for change in offers {
            self.offers.entry(change).or_insert(SeenOffer {
                since: io.now,
                first_seen_in: io.tick,
                is_given_up: false,
            });
        }
        watchers.values().for_each(|watcher| self.note_record(io.tick, watcher));
    }

    /// Returns whether another pool has as many pods as the one in use. Pods are listed one by one, so this proxy may have
    /// founded a second pool on a first pod that had lost its data.
    fn count_foreign_pods(&mut self, watchers: &Watchers) -> bool {
        let Some(Edition { record, .. }) = &self.in_force else { return false };
        for pod in watchers.values().filter(|it| it.listed.is_ephemeral() && it.report.is_ok()) {
            match pod.stored().and_then(|stored| stored.edition.as_ref()) {
                Some(edition) if edition.record.pool != record.pool => {
                    self.foreign_pods.insert(pod.name().to_owned())
                }
                _ => self.foreign_pods.remove(pod.name()),
            };
        }
        let own = record.addresses.keys().filter(|name| !self.foreign_pods.contains(*name));
        !self.foreign_pods.is_empty() && self.foreign_pods.len() >= own.count()
    }

    fn follow_newest(&mut self, now: Duration, watchers: &Watchers, listed: &[Backend]) {
        let editions = || watchers.values().filter_map(|watcher| watcher.stored()?.edition.as_ref());
        let stored = watchers.values().filter_map(|watcher| {
            let stored = watcher.stored()?;
            let is_replaced = |offer: &Offer| editions().any(|edition| edition.stamp() == offer.stamp());
            let edition = stored.edition.as_ref().filter(|_| !stored.offer.as_ref().is_some_and(is_replaced));
            Some((stored.server == watcher.name(), edition?))
        });
        let in_use = editions().find(|edition| self.is_own_copy(edition, watchers, listed)).or(self.newest());
        let newest = standing::newest(in_use, &stored.collect::<Vec<_>>());
        let (is_mixed, newer) =
            (newest.is_err(), newest.ok().flatten().filter(|it| Some(*it) != self.newest()).cloned());
        self.has_mixed_pools = is_mixed;
        let Some(newer) = newer else { return };
        self.skipped_sources.clear();
        if newer.is_in_force() {
            (self.in_force, self.accepted) = (Some(newer), None);
        } else {
            self.accepted = Some((newer, self.accepted.as_ref().map_or(now, |(_, since)| *since)));
        }
    }

    /// Whether an edition has founded a pool with a copy of the servers in use, and this proxy is in front of that copy:
    /// it neither lists nor reaches any server that the edition leaves out.
    fn is_own_copy(&self, edition: &Edition, watchers: &Watchers, listed: &[Backend]) -> bool {
        let is_other_pool = |original: &&Edition| original.record.pool != edition.record.pool;
        self.newest().filter(is_other_pool).is_some_and(|original| {
            let is_left_out = |it: &&Watcher| {
                original.record.has_member(it.name()) && !edition.record.has_member(it.name())
            };
            let is_in_use = |it: &Watcher| {
                listed.iter().any(|server| server.id == it.listed.id && !server.drain)
                    || (self.standing(it, original) == Standing::Current
                        && offer_of(it).is_none_or(|offer| offer.change != edition.change))
            };
            edition.record.pool == original.pool_of_copy(edition.change)
                && !watchers.values().filter(is_left_out).any(is_in_use)
        })
    }

    /// Remembers under which history a server has had its record.
    fn note_record(&mut self, tick: Tick, watcher: &Watcher) {
        let (Ok(report), name) = (&watcher.report, watcher.name()) else { return };
        let pool = self.newest().map(|edition| &edition.record.pool);
        let is_own =
            |record: &Record| record.has_member(name) && pool.is_none_or(|pool| *pool == record.pool);
        let stored = watcher.stored();
        let edition =
            stored.filter(|stored| stored.server == name).and_then(|stored| stored.edition.as_ref());
        let lacks_copies = |own| self.newest().is_some_and(|newest| newest.has_copies_missing_at(name, own));
        let edition = edition.filter(|edition| is_own(&edition.record) && !lacks_copies(*edition));
        let offer = offer_of(watcher).filter(|offer| offer.server == name && is_own(&offer.record));
        let Some(state) = self.servers.get_mut(&watcher.listed.id) else { return };
        state.missed_in = if stored.is_none() { state.missed_in.or(Some(tick)) } else { None };
        if let Some(stamp) = edition.map(Edition::stamp).or(offer.map(Offer::stamp)) {
            let (is_offer, is_in_force) = (edition.is_none(), edition.is_some_and(Edition::is_in_force));
            state.known = Some(Known { history: report.history.clone(), stamp, is_offer, is_in_force });
        }
    }

    /// The servers that the records name, each with the origin of its address.
    pub(crate) fn recorded_servers(&self, watchers: &Watchers, listed: &[Backend]) -> Vec<(Backend, Origin)> {
        let listed = listed.iter().filter_map(|listed| watchers.get(&listed.id));
        let listed = listed.flat_map(|watcher| watcher.addresses().map(|at| (watcher.name(), at)));
        let named: Vec<_> =
            listed.chain(self.followed.iter().map(|(name, at)| (name.as_str(), *at))).collect();
        let mut servers = Vec::new();
        let mut add = |name: &str, address: &SocketAddr, origin| {
            let (address, weight, metadata) = (*address, Weight::ONE, BTreeMap::new());
            let backend = |id| Backend {
                id,
                address,
                host: None,
                weight,
                zone: None,
                drain: false,
                metadata,
                facts: Default::default(),
            };
            servers.extend(NodeId::new(name).ok().map(|id| (backend(id), origin)));
        };
        if let Some(newest) = self.newest() {
            let origin = access::origins(&newest.record.addresses, &named);
            let sources = if let Phase::Accepted { sources } = &newest.phase { Some(sources) } else { None };
            let all = newest.record.addresses.iter().chain(sources.into_iter().flatten());
            all.for_each(|(name, address)| add(name, address, origin(address)));
        }
        // The new edition may have left out members because they are not confirmed, so it confirms none of them.
        if let Some(Edition { record, .. }) = self.in_force.as_ref().filter(|_| self.accepted.is_some()) {
            let origin = access::origins(&record.addresses, &named);
            record.addresses.iter().for_each(|(name, address)| add(name, address, origin(address)));
        }
        for Offer { record, .. } in watchers.values().filter_map(offer_of) {
            let origin = access::origins(&record.addresses, &named);
            let decider = record.addresses.get_key_value(record.decider());
            let is_own_pool = self.newest().is_none_or(|newest| newest.record.pool == record.pool);
            if let Some((name, address)) =
                decider.filter(|(_, at)| is_own_pool && origin(at) == Origin::Record)
            {
                add(name, address, Origin::Record);
            }
        }
        servers
    }

    /// Whether an offer is so old that its commit has ended.
    pub(crate) fn is_stale(&self, now: Duration, offer: &Offer) -> bool {
        self.offers
            .get(&offer.change)
            .is_some_and(|seen| seen.is_given_up || now >= seen.since + OFFER_TIME_MAX)
    }

    /// The offers that servers have, except those of commits that are accepted.
    pub(crate) fn open_offers<'w>(
        &self,
        watchers: &'w Watchers,
    ) -> impl Iterator<Item = (&'w Watcher, &'w Offer)> {
        let offers = watchers.values().filter_map(|watcher| Some((watcher, offer_of(watcher)?)));
        offers.filter(|(_, offer)| self.newest().is_none_or(|newest| newest.stamp() != offer.stamp()))
    }

    /// The former members that may still have connections of the edition in force.
    pub(crate) fn unfenced_sources(&self, watchers: &Watchers) -> Vec<&str> {
        let Some((edition @ Edition { phase: Phase::Accepted { sources }, .. }, _)) = &self.accepted else {
            return Vec::new();
        };
        // A server with other data takes no connection, and every proxy's verdict ends those that it has.
        let is_fenced = |name: &str| {
            watchers.values().filter(|watcher| watcher.name() == name).any(|watcher| {
                self.is_fenced(watcher, edition)
                    || matches!(self.standing(watcher, edition), Standing::OfAnotherPool | Standing::Named(_))
            })
        };
        sources
            .keys()
            .map(String::as_str)
            .filter(|name| !is_fenced(name) && !self.skipped_sources.contains(*name))
            .collect()
    }

    /// Lets the accepted edition come into force without the fence of a source.
    pub(crate) fn skip_source(&mut self, name: String) {
        self.skipped_sources.insert(name);
    }

    fn is_fenced(&self, watcher: &Watcher, edition: &Edition) -> bool {
        self.fence_of(watcher, edition.stamp_of(watcher.name())).is_some()
    }
}

impl ServerState {
    fn take_outcome(&mut self, now: Duration, outcome: Outcome, term: u64) {
        self.problem = None;
        match &outcome {
            Outcome::Written | Outcome::Outrun => {}
            Outcome::Fenced { stamp, missing_right } => {
                self.fenced = Some((*stamp, term));
                self.missing_right = missing_right.map(|right| (right, now));
            }
            Outcome::Refused(problem) | Outcome::Unknown(problem) => {
                (self.problem, self.retry_at) = (Some(problem.clone()), now + RETRY_PAUSE);
            }
        }
        self.outcome = Some(outcome);
    }
}

fn offer_of(watcher: &Watcher) -> Option<&Offer> {
    watcher.stored()?.offer.as_ref()
}
