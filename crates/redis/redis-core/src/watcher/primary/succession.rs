//! Which address of a server is its primary, if there are no sentinels.
//!
//! The primary changes only forward: to a replica that was promoted in its place, or to the address that it replicates.
//! Any other address that calls itself a primary lacks acknowledged writes. Silence of the primary does not change that.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ringway_resp::reply::info_field;

/// Number of restarts of the primary across which its successor is recognised.
const EARLIER_HISTORIES_MAX: usize = 16;
/// A promotion counts as a failover for this many rounds, about 2 s, after a restart of the primary.
const RESTART_ROUNDS: Round = 10;

/// The number of calls of [`Succession::observe`] so far.
pub(super) type Round = u64;

/// What a process says about its replication in `INFO`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Replication {
    pub(super) is_primary: bool,
    /// `run_id`: changes with each start.
    pub(super) process: String,
    /// `master_replid`: a primary shares it with its replicas, and takes a new one at its start or promotion.
    history: String,
    /// `master_replid2`: the history that the process continues.
    former_history: String,
    /// The address that a replica replicates, unless the replica knows it by a name.
    source: Option<SocketAddr>,
}

/// The last result of asking an address.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observation<'a> {
    pub(super) address: SocketAddr,
    /// `None`: the address has not responded.
    pub(super) replication: Option<&'a Replication>,
    /// When the question was sent. The time of arrival proves nothing.
    pub(super) asked_in: Round,
}

/// The primary of a server, and what its other addresses have been.
#[derive(Debug, Default)]
pub(super) struct Succession {
    current: Option<Primary>,
    others: BTreeMap<SocketAddr, PastRole>,
    /// Since when each other address has been a primary.
    primary_since: BTreeMap<SocketAddr, Round>,
    round: Round,
}

#[derive(Debug)]
struct Primary {
    address: SocketAddr,
    /// Its last reply as a primary.
    last: Option<Replication>,
    /// Its histories before restarts, oldest first.
    earlier_histories: Vec<String>,
    /// When its last restart was noticed.
    restarted_in: Round,
}

#[derive(Debug, PartialEq, Eq)]
enum PastRole {
    /// A replica in this process. `is_of_current`: it replicated the current primary.
    Replica { process: String, is_of_current: bool, asked_in: Round },
    /// A former primary, or a primary beside the current one.
    Rival,
}

impl Replication {
    pub(super) fn from_info(info: &str) -> Self {
        let field = |name| info_field(info, name).unwrap_or_default();
        let source = field("master_host").parse().ok().zip(field("master_port").parse().ok());
        Self {
            is_primary: field("role") == "master",
            process: field("run_id").to_owned(),
            history: field("master_replid").to_owned(),
            former_history: field("master_replid2").to_owned(),
            source: source.map(|(ip, port)| SocketAddr::new(ip, port)),
        }
    }

    fn replicates(&self, address: SocketAddr, primary: &Self) -> bool {
        !self.is_primary && (self.source == Some(address) || is_same(&self.history, &primary.history))
    }
}

impl<'a> Observation<'a> {
    /// The reply, if the address calls itself a primary.
    pub(super) fn as_primary(&self) -> Option<&'a Replication> {
        self.replication.filter(|replication| replication.is_primary)
    }
}

impl Succession {
    /// Makes an address the primary, whatever it has been.
    pub(super) fn accept(&mut self, address: SocketAddr) {
        for role in self.others.values_mut() {
            if let PastRole::Replica { is_of_current, .. } = role {
                *is_of_current = false;
            }
        }
        let former = self.current.replace(Primary {
            address,
            last: None,
            earlier_histories: Vec::new(),
            restarted_in: 0,
        });
        self.others.extend(former.map(|former| (former.address, PastRole::Rival)));
        self.others.remove(&address);
    }

    pub(super) fn current(&self) -> Option<SocketAddr> {
        self.current.as_ref().map(|current| current.address)
    }

    /// The round of the questions that are sent now.
    pub(super) fn round(&self) -> Round {
        self.round
    }

    /// Whether an address may lack acknowledged writes, because it has been a primary that was not in use.
    pub(super) fn is_rival(&self, address: SocketAddr) -> bool {
        self.others.get(&address) == Some(&PastRole::Rival)
    }

    /// Takes the state of all addresses, and returns the primary. The primary may be silent, or a replica by now.
    pub(super) fn observe(&mut self, all: &[Observation<'_>]) -> Option<SocketAddr> {
        self.note_primary(all);
        if let Some(successor) = self.find_successor(all) {
            self.accept(successor);
            self.note_primary(all);
        }
        self.note_others(all);
        self.round += 1;
        self.observation_of_current(all).map(|current| current.address)
    }

    fn observation_of_current<'a>(&self, all: &[Observation<'a>]) -> Option<Observation<'a>> {
        let current = self.current.as_ref()?;
        all.iter().find(|one| one.address == current.address).copied()
    }

    fn note_primary(&mut self, all: &[Observation<'_>]) {
        let reply = self.observation_of_current(all).and_then(|current| current.as_primary());
        let (Some(current), Some(reply)) = (&mut self.current, reply) else { return };
        if let Some(last) = current.last.replace(reply.clone()).filter(|last| last.process != reply.process) {
            if current.earlier_histories.len() == EARLIER_HISTORIES_MAX {
                current.earlier_histories.remove(0);
            }
            current.earlier_histories.push(last.history);
            current.restarted_in = self.round;
        }
    }

    fn find_successor(&self, all: &[Observation<'_>]) -> Option<SocketAddr> {
        let observed = self.observation_of_current(all);
        let the_one = |is_chosen: &dyn Fn(SocketAddr, &Replication) -> bool| {
            let others =
                all.iter().filter(|one| observed.is_none_or(|current| current.address != one.address));
            let mut chosen =
                others.filter(|one| one.as_primary().is_some_and(|it| is_chosen(one.address, it)));
            chosen.next().filter(|_| chosen.next().is_none()).map(|one| one.address)
        };
        let promoted = || the_one(&|address, other| self.succeeds_current(address, other));
        match observed.map(|current| current.replication) {
            Some(Some(reply)) if reply.is_primary => the_one(&|address, other| {
                self.succeeds_earlier_process(address, other) && self.was_replica_until_restart(address)
            }),
            Some(Some(reply)) => {
                the_one(&|address, other| reply.replicates(address, other)).or_else(promoted)
            }
            Some(None) => promoted(),
            // The proxy has just started, or the address of the primary is no longer listed.
            None => promoted().or_else(|| the_one(&|address, other| self.is_undisputed(address, other, all))),
        }
    }

    /// Whether a primary was promoted in place of the current one.
    fn succeeds_current(&self, address: SocketAddr, other: &Replication) -> bool {
        let last = self.current.as_ref().and_then(|current| current.last.as_ref());
        let continues_current = last.is_some_and(|last| is_same(&other.former_history, &last.history))
            // The first replica changes the history of its primary, and the new one may not have been seen.
            || matches!(self.others.get(&address), Some(PastRole::Replica { is_of_current: true, .. }));
        (continues_current && self.may_be_promoted(address, other))
            || self.succeeds_earlier_process(address, other)
    }

    /// Whether a primary continues what the current one had before a restart, which may have lost writes.
    fn succeeds_earlier_process(&self, address: SocketAddr, other: &Replication) -> bool {
        let mut histories = self.current.iter().flat_map(|current| &current.earlier_histories);
        histories.any(|history| is_same(&other.former_history, history))
            && self.may_be_promoted(address, other)
    }

    /// An address that is promoted later lacks what the restarted primary has acknowledged.
    fn was_replica_until_restart(&self, address: SocketAddr) -> bool {
        let restarted_in = self.current.as_ref().map_or(0, |current| current.restarted_in);
        matches!(self.others.get(&address), Some(PastRole::Replica { asked_in, .. }) if *asked_in <= restarted_in + RESTART_ROUNDS)
    }

    /// A replica that restarts as a primary also continues a history, but only up to its last snapshot. So the process
    /// must have been seen as a replica.
    fn may_be_promoted(&self, address: SocketAddr, other: &Replication) -> bool {
        matches!(self.others.get(&address), Some(PastRole::Replica { process, .. }) if *process == other.process)
    }

    /// Whether nothing speaks against a primary, while no other one is in use.
    fn is_undisputed(&self, address: SocketAddr, primary: &Replication, all: &[Observation<'_>]) -> bool {
        let mut others = all.iter().filter(|one| one.address != address);
        if self.is_rival(address) {
            return others.all(|one| one.replication.is_some_and(|other| other.replicates(address, primary)));
        }
        let is_silent = |source| all.iter().any(|one| one.address == source && one.replication.is_none());
        let waits_for_another = |replica: &Replication| {
            replica.source.is_some_and(is_silent) && !is_same(&replica.history, &primary.former_history)
        };
        !others.filter_map(|one| one.replication).any(|other| other.is_primary || waits_for_another(other))
    }

    fn note_others(&mut self, all: &[Observation<'_>]) {
        self.others.retain(|address, _| all.iter().any(|one| one.address == *address));
        let observed = self.observation_of_current(all);
        let mut primary_since = std::mem::take(&mut self.primary_since);
        let last = self.current.as_ref().and_then(|current| Some((current.address, current.last.as_ref()?)));
        for one in all.iter().filter(|one| observed.is_none_or(|current| current.address != one.address)) {
            let role = match one.replication {
                Some(reply) if !reply.is_primary => PastRole::Replica {
                    process: reply.process.clone(),
                    asked_in: one.asked_in,
                    is_of_current: last.is_some_and(|(address, last)| reply.replicates(address, last)),
                },
                Some(_) => {
                    let since = primary_since.remove(&one.address).unwrap_or(self.round);
                    self.primary_since.insert(one.address, since);
                    // Only a later question proves that the primary was still running. Otherwise this is its successor.
                    if observed
                        .is_some_and(|current| current.as_primary().is_some() && current.asked_in <= since)
                    {
                        continue;
                    }
                    PastRole::Rival
                }
                None => continue,
            };
            self.others.insert(one.address, role);
        }
    }
}

/// Whether two ids name one history. A server without a former history reports zeros, and some servers report nothing.
fn is_same(one: &str, other: &str) -> bool {
    one == other && one.bytes().any(|digit| digit != b'0')
}

#[cfg(test)]
mod tests;
