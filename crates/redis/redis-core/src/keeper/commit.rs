//! The steps of a commit up to its decision. It happens wholly or not at all, and `repair` completes it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use ringway_topology::NodeId;

use super::repair::{replace, store};
use super::{Keeper, Known, SeenOffer, Standing, Watchers, offer_of};
use crate::layout::Layout;
use crate::mover::Move;
use crate::probe::{Io, Tick};
use crate::record::{Edition, Offer, Phase, Record, Stamp, StoredRecord};
use crate::watcher::{Job, Outcome, Watcher};

/// A commit has its result after this time. It is shorter than the life of an offer.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(8);

/// Why a commit has not succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommitError {
    /// The commit has changed no routing, and never will.
    Refused(String),
    /// The commit is accepted and not yet in force, or its outcome is unknown.
    Incomplete(String),
}

/// What a commit is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Order {
    /// Put this layout into force, or a move to it, in place of this edition.
    Place { layout: Layout, moving: Option<Box<Move>>, replaces: Option<Stamp> },
    /// Go on with a member that has lost its data.
    Admit(NodeId),
}

/// A commit that this proxy is making.
pub(crate) struct Commit {
    order: Order,
    /// Random. It names the offer, and a new pool.
    pub(crate) change: u64,
    began_in: Tick,
    deadline: Duration,
    stage: Stage,
}

#[expect(clippy::large_enum_variant, reason = "a proxy makes one commit at a time")]
enum Stage {
    /// The servers are inspected once more.
    Checking,
    /// These writes follow each other. The last one decides.
    Writing {
        record: Record,
        writes: VecDeque<(NodeId, Write)>,
        is_sent: bool,
        may_be_decided: bool,
    },
    /// The servers get the edition.
    Completing(Stamp),
    Done,
}

enum Write {
    Offer,
    Decide(Box<Edition>),
}

type Progress = Result<Option<()>, CommitError>;

impl fmt::Display for CommitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Refused(text) | Self::Incomplete(text)) = self;
        f.write_str(text)
    }
}

impl std::error::Error for CommitError {}

impl Commit {
    pub(crate) fn new(io: &Io, order: Order, change: u64, watchers: &mut Watchers) -> Self {
        watchers.values_mut().for_each(Watcher::inspect_now);
        Self { order, change, began_in: io.tick, deadline: io.now + COMMIT_TIME_MAX, stage: Stage::Checking }
    }

    /// Takes the next steps. `None` while the commit goes on.
    pub(crate) fn advance(
        &mut self,
        io: &mut Io,
        keeper: &mut Keeper,
        watchers: &mut Watchers,
    ) -> Option<Result<(), CommitError>> {
        let is_late = io.is_due(self.deadline);
        let mut steps = || {
            if matches!(self.stage, Stage::Checking) {
                self.check(io, keeper, watchers, is_late).map_err(CommitError::Refused)?;
            }
            self.write(io, keeper, watchers, is_late)?;
            self.complete(keeper, watchers, is_late)
        };
        let result = steps().transpose();
        if let Some(Err(_)) = &result {
            let given_up = SeenOffer { since: io.now, first_seen_in: io.tick, is_given_up: true };
            keeper.offers.insert(self.change, given_up);
        }
        result
    }

    fn check(&mut self, io: &Io, keeper: &Keeper, watchers: &Watchers, is_late: bool) -> Result<(), String> {
        let is_silent =
            |watcher: &&Watcher| !watcher.has_reported_since(self.began_in) && watcher.has_primary;
        let is_admission = matches!(self.order, Order::Admit(_));
        // An accepted edition that all members have lost settles only after an admission.
        let is_lost = is_admission && keeper.have_all_members_lost_data(watchers);
        let is_busy = (keeper.accepted.is_some() && !is_lost)
            || keeper.open_offers(watchers).any(|(_, offer)| !keeper.is_stale(io.now, offer));
        let is_behind = |watcher: &&Watcher| {
            let newest = keeper.newest().filter(|newest| newest.record.has_member(watcher.name()));
            let standing = newest.map(|newest| keeper.standing(watcher, newest));
            // A source that has lost its data during a hold cannot end it, so the other servers stay behind.
            standing.is_some_and(|it| it.needs_repair() && !(is_admission && it == Standing::Behind))
        };
        let awaited = watchers.values().find(|watcher| is_silent(watcher) || is_behind(watcher));
        match awaited {
            _ if is_busy && is_late => return Err("another commit is under way".to_owned()),
            Some(watcher) if is_late => return Err(own_problem(watcher.name())),
            None if !is_busy => {}
            _ => return Ok(()),
        }
        let changed = || "the servers or the settings have changed".to_owned();
        let (record, writes) = match (&self.order, keeper.newest()) {
            (Order::Place { layout, moving, replaces }, in_force)
                if *replaces == in_force.map(Edition::stamp) =>
            {
                self.plan((layout, moving.as_deref()), keeper, watchers)?
            }
            (Order::Admit(id), Some(edition))
                if watchers
                    .get(id)
                    .is_some_and(|watcher| keeper.standing(watcher, edition).has_lost_data()) =>
            {
                let admitted = admitted_edition(keeper, &watchers[id], edition);
                (edition.record.clone(), [(id.clone(), Write::Decide(admitted.into()))].into())
            }
            _ => return Err(changed()),
        };
        self.stage = Stage::Writing { record, writes, is_sent: false, may_be_decided: false };
        Ok(())
    }

    /// The new record, and the writes that decide it.
    fn plan(
        &self,
        (layout, moving): (&Layout, Option<&Move>),
        keeper: &Keeper,
        watchers: &Watchers,
    ) -> Result<(Record, VecDeque<(NodeId, Write)>), String> {
        let in_force = keeper.in_force.as_ref();
        let names: BTreeSet<&str> = layout
            .servers
            .keys()
            .chain(moving.iter().flat_map(|it| it.former.servers.keys()))
            .map(String::as_str)
            .collect();
        let members: Vec<&Watcher> = watchers.values().filter(|it| names.contains(it.name())).collect();
        let addresses: BTreeMap<String, SocketAddr> =
            members.iter().map(|member| (member.name().to_owned(), member.endpoint.address)).collect();
        if addresses.len() < names.len() {
            return Err("the list has changed".to_owned());
        }
        let mut names_of_processes = BTreeMap::new();
        for member in members.iter().filter(|member| !member.term.process.is_empty()) {
            if let Some(other) = names_of_processes.insert(&member.term.process, member.name()) {
                return Err(format!(
                    "{other} and {} are two addresses of one server; list it once",
                    member.name()
                ));
            }
        }
        let was_member = |name: &str| in_force.is_some_and(|edition| edition.record.has_member(name));
        let mut sources = BTreeMap::new();
        for member in &members {
            let name = member.name();
            match in_force.map(|edition| keeper.standing(member, edition)) {
                None if member.report.is_ok() => {}
                Some(Standing::Empty) if !was_member(name) => {}
                Some(Standing::Named(_)) if !was_member(name) => {
                    _ = sources.insert(name.to_owned(), member.endpoint.address)
                }
                Some(Standing::Current) => _ = sources.insert(name.to_owned(), member.endpoint.address),
                _ => return Err(own_problem(name)),
            }
        }
        // A server that leaves is skipped if it is down. One that only changes its name is among the members.
        let leaving = watchers.values().filter(|watcher| {
            was_member(watcher.name())
                && !addresses.values().any(|address| *address == watcher.endpoint.address)
                && !names_of_processes.contains_key(&watcher.term.process)
                && in_force.is_some_and(|edition| keeper.standing(watcher, edition) == Standing::Current)
        });
        let involved: Vec<&Watcher> = members.iter().copied().chain(leaving).collect();
        sources
            .extend(involved[members.len()..].iter().map(|it| (it.name().to_owned(), it.endpoint.address)));
        // An old offer may have been accepted at a decider that this proxy cannot reach.
        let offered = keeper.open_offers(watchers).map(|(_, offer)| &offer.record);
        let (pool, version) = match in_force {
            Some(edition @ Edition { record, .. }) => {
                let of_pool =
                    offered.filter(|offered| offered.pool == record.pool).map(|offered| offered.version);
                // The servers may be a restored copy. Their snapshots must never bring this edition into the original.
                let is_copy = watchers.values().any(|it| it.is_unconfirmed() && !names.contains(it.name()));
                let pool = if is_copy { edition.pool_of_copy(self.change) } else { record.pool.clone() };
                (pool, of_pool.fold(record.version, u64::max) + 1)
            }
            None => (format!("{:016x}", self.change), 1),
        };
        let record = Record {
            pool,
            version,
            layout: layout.clone(),
            addresses,
            moving: moving.cloned().map(Box::new),
        };
        let decider = members[0].listed.id.clone();
        let lacks_key =
            |watcher: &&&Watcher| watcher.report.as_ref().is_ok_and(|report| report.record.key.is_none());
        let (offers, edition) = match (involved.iter().find(lacks_key), in_force) {
            (None, _) => (
                involved,
                Edition { record: record.clone(), change: self.change, phase: Phase::Accepted { sources } },
            ),
            (Some(_), None) if moving.is_none() => (Vec::new(), Edition::of_format_1(record.clone())),
            (Some(watcher), _) => {
                return Err(format!(
                    "a commit needs the keys `~ringway:*`, which the proxy's user at {} lacks",
                    watcher.name()
                ));
            }
        };
        let offers = offers.into_iter().map(|watcher| (watcher.listed.id.clone(), Write::Offer));
        Ok((record, offers.chain([(decider, Write::Decide(edition.into()))]).collect()))
    }

    fn write(
        &mut self,
        io: &Io,
        keeper: &mut Keeper,
        watchers: &mut Watchers,
        is_late: bool,
    ) -> Result<(), CommitError> {
        let Stage::Writing { record, writes, is_sent, may_be_decided } = &mut self.stage else {
            return Ok(());
        };
        while let Some((id, write)) = writes.front() {
            let outcome =
                keeper.servers.get_mut(id).and_then(|state| state.outcome.take()).filter(|_| *is_sent);
            *is_sent &= outcome.is_none();
            let is_deciding = matches!(write, Write::Decide(_));
            *may_be_decided |= is_deciding && matches!(outcome, Some(Outcome::Unknown(_)));
            let is_uncertain = *may_be_decided || (is_deciding && *is_sent);
            let fail = |problem: &str| match is_uncertain {
                true => CommitError::Incomplete(format!(
                    "it is unknown whether {id} has accepted the commit: {problem}"
                )),
                false => CommitError::Refused(format!("{id} cannot take the record: {problem}")),
            };
            let watcher = watchers.get_mut(id).ok_or_else(|| fail("it has left the list"))?;
            let own_offer = offer_of(watcher).is_some_and(|offer| offer.change == self.change);
            match (write, outcome) {
                (Write::Offer, _) if own_offer && !*is_sent => _ = writes.pop_front(),
                (Write::Decide(edition), _) if has_edition(watcher, edition) && !*is_sent => {
                    let is_admission_in_move =
                        edition.record.moving.is_some() && matches!(self.order, Order::Admit(_));
                    let stamp = edition.stamp();
                    if edition.phase == Phase::Format1 && matches!(self.order, Order::Place { .. }) {
                        keeper.trust_first_members(edition, watchers);
                    }
                    self.stage = if is_admission_in_move { Stage::Done } else { Stage::Completing(stamp) };
                    return Ok(());
                }
                (_, Some(Outcome::Refused(problem))) | (Write::Offer, Some(Outcome::Unknown(problem))) => {
                    return Err(fail(&problem));
                }
                _ if is_late => return Err(fail("it does not respond")),
                _ if *is_sent || !watcher.is_idle() => break,
                _ => {
                    let job = next_job(keeper, io.now, watcher, write, (record, self.change, &self.order));
                    watcher.begin(io.now, job.ok_or_else(|| fail("its record has changed meanwhile"))?);
                    *is_sent = true;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Whether an edition is a step of the move that this commit begins.
    fn begins(&self, edition: &Edition) -> bool {
        matches!(&self.order, Order::Place { layout, moving: Some(_), .. } if *layout == edition.record.layout)
    }

    fn complete(&self, keeper: &Keeper, watchers: &Watchers, is_late: bool) -> Progress {
        let Stage::Completing(stamp) = self.stage else {
            return Ok(matches!(self.stage, Stage::Done).then_some(()));
        };
        let incomplete = |text: String| Err(CommitError::Incomplete(text));
        match keeper.in_force.as_ref().filter(|edition| edition.record.version >= stamp.version) {
            // The steps of a move follow its commit at once.
            Some(edition) if edition.record.version > stamp.version && self.begins(edition) => Ok(Some(())),
            Some(edition) if edition.stamp() != stamp => {
                incomplete("another commit has replaced this one".to_owned())
            }
            Some(edition) => Ok((is_late || !keeper.is_any_member_behind(edition, watchers)).then_some(())),
            None if is_late => {
                let sources = keeper.unfenced_sources(watchers).join(", ");
                incomplete(format!(
                    "the commit is accepted, and becomes active when these servers reply: {sources}"
                ))
            }
            None => Ok(None),
        }
    }
}

impl Keeper {
    /// Whether a member that answers does not take connections of this edition yet.
    pub(crate) fn is_any_member_behind(&self, edition: &Edition, watchers: &Watchers) -> bool {
        let mut members = watchers.values().filter(|watcher| edition.record.has_member(watcher.name()));
        members.any(|member| {
            let standing = self.standing(member, edition);
            standing.needs_repair() && standing != Standing::Behind
        })
    }

    fn have_all_members_lost_data(&self, watchers: &Watchers) -> bool {
        self.newest().is_some_and(|newest| {
            let mut members = watchers.values().filter(|watcher| newest.record.has_member(watcher.name()));
            members.all(|member| self.standing(member, newest).has_lost_data())
        })
    }

    /// Format 1 has no offers. So after the first write of a first placement, the other members count as having lost it.
    fn trust_first_members(&mut self, edition: &Edition, watchers: &Watchers) {
        for (state, watcher) in self.servers.values_mut().zip(watchers.values()) {
            let Ok(report) = &watcher.report else { continue };
            let history = report.history.clone();
            state.known = Some(Known { history, stamp: edition.stamp(), is_offer: true, is_in_force: false });
        }
    }
}

/// The edition for a server that has lost its data. The target of a move gets one from before its copies, so the source
/// takes those partitions back.
fn admitted_edition(keeper: &Keeper, server: &Watcher, edition: &Edition) -> Edition {
    let mut admitted = edition.clone();
    let has_lost_only_record = server.edition().is_none() && keeper.has_kept_data(server, edition);
    let is_lost = |state: &&Move| state.is_missing_at(server.name(), 0) && !has_lost_only_record;
    if let Some(state) = edition.record.moving.as_deref().filter(is_lost) {
        let reverted = state.reverted(server.edition().and_then(|own| own.record.moving.as_deref()));
        admitted.record.version = state.copied_in - 1;
        admitted.record.moving = Some(Move { stamps: state.stamps.clone(), ..reverted }.into());
    }
    admitted
}

/// The job for a write. `None` if the server's record is not what the commit was planned for.
fn next_job(
    keeper: &Keeper,
    now: Duration,
    watcher: &Watcher,
    write: &Write,
    (record, change, order): (&Record, u64, &Order),
) -> Option<Job> {
    let (stored, name) = (watcher.stored(), watcher.name());
    let edition = stored.and_then(|stored| stored.edition.clone());
    match write {
        Write::Offer => {
            let is_free = offer_of(watcher).is_none_or(|other| keeper.is_stale(now, other));
            let is_as_planned = keeper.accepted.is_none()
                && match &keeper.in_force {
                    None => edition.is_none(),
                    Some(in_force) if in_force.record.version >= record.version => false,
                    Some(in_force) => match keeper.standing(watcher, in_force) {
                        Standing::Empty | Standing::Named(_) => !in_force.record.has_member(name),
                        standing => standing == Standing::Current,
                    },
                };
            let offer = Some(Offer { record: record.clone(), change, server: name.to_owned() });
            let server = stored.map_or(name, |stored| &stored.server).to_owned();
            (is_free && is_as_planned).then(|| replace(watcher, &StoredRecord { server, edition, offer }))
        }
        Write::Decide(decided) => {
            let is_offered = offer_of(watcher).is_some_and(|offer| offer.change == change);
            let is_rolled_back = keeper
                .newest()
                .is_some_and(|newest| keeper.standing(watcher, newest) == Standing::RolledBack);
            let needs_offer = !decided.is_in_force() && matches!(order, Order::Place { .. });
            let is_as_planned = if needs_offer { is_offered } else { edition.is_none() || is_rolled_back };
            is_as_planned.then(|| store(watcher, Edition::clone(decided)))
        }
    }
}

fn has_edition(watcher: &Watcher, edition: &Edition) -> bool {
    watcher
        .stored()
        .and_then(|stored| stored.edition.as_ref())
        .is_some_and(|own| own.stamp() == edition.stamp())
}

fn own_problem(name: &str) -> String {
    format!("{name} has a problem of its own, which comes first; see `ringway status`")
}
