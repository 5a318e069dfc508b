//! Decides when a member may serve.
//!
//! A member that serves with an incomplete membership would send keys to nodes that do not own them. So it serves only
//! if one of these rules says that it knows every node:
//!
//! 1. It has exchanged full state with a member that is ready.
//! 2. It knows the record of every node in `bootstrap`. A forming cluster needs this rule, because no member is ready
//!    yet. A restarted node may know the records from its own record file, so a whole cluster can restart while one
//!    node stays down.
//! 3. It is a node that remembers the cluster: its record file comes from a process that knew the whole cluster. So a
//!    cluster can restart after all its first nodes were replaced, when no node has a bootstrap list.
//! 4. It is a node with neither seeds nor a bootstrap list: a cluster of one.
//! 5. It is the companion that founds a group ([`crate::servers`]), and has met no ready member for
//!    [`FOUNDING_PATIENCE`].
//!
//! A member also has to be sure that no other process has its id. A copied data directory, for example, may satisfy
//! rules 2 and 3 while the original process is alive. Three checks prevent that:
//!
//! - A member with seeds waits until it has found another member, which would know the other process. It waits for
//!   [`SEEDS_PATIENCE`] at most, because a cluster that restarts must not wait for nodes that are down.
//! - A member with seeds whose store was started before waits for a full state exchange, also for [`SEEDS_PATIENCE`]
//!   at most. The other members may remember a later start of the store, and then this member is an older copy.
//! - While another process is being asked whether it has this member's id ([`ringway_gossip::Gossip::contested_at`]),
//!   no rule makes the member ready.
//!
//! A ready member stays ready. A ready member that is cut off continues to serve by its last map, and shows when that
//! map was last confirmed ([`crate::ClusterView::confirmed_at`]).

use std::net::SocketAddr;
use std::time::Duration;

use ringway_topology::NodeId;

use crate::directory::Directory;
use crate::records::MemberKind;

/// How long a member with seeds waits to find another member, if it knows its whole bootstrap list or remembers the
/// cluster. Seeds that have not answered by then are probably down. *Relation*: as long as gossip, with its default
/// timers, waits for an answer of another process with the same id.
pub const SEEDS_PATIENCE: Duration = Duration::from_millis(1_500);

/// How long a companion waits before it founds a group. It may have lost its directory. The members of a running group
/// look for it once in [`crate::plane::SEARCH_GAP`] on average.
pub const FOUNDING_PATIENCE: Duration = Duration::from_secs(3);

/// The maximum number of names in one reason.
const NAMES_SHOWN_MAX: usize = 8;

/// Decides whether this member may serve.
#[derive(Debug)]
pub(crate) struct Gate {
    kind: MemberKind,
    bootstrap: Vec<NodeId>,
    seeds_configured: bool,
    /// Until when this member waits for its seeds.
    seeds_deadline: Duration,
    /// When this member founds a group.
    founds_at: Option<Duration>,
    earlier_process: EarlierProcess,
    /// Whether there was a full state exchange with any member.
    pub(crate) has_synced: bool,
    /// Whether there was a full state exchange with a ready member.
    pub(crate) has_synced_with_ready: bool,
}

/// What an earlier process of this member has left on disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EarlierProcess {
    /// Whether this member's store was started before. If so, other members may remember a later start than the data
    /// directory has recorded.
    pub(crate) has_started: bool,
    /// Whether its record file comes from a member that knew the whole cluster.
    pub(crate) remembers_cluster: bool,
}

/// The inputs of the readiness check.
#[derive(Debug)]
pub(crate) struct ReadinessInputs<'a> {
    pub(crate) now: Duration,
    pub(crate) directory: &'a Directory,
    /// The ids of the other members that are known.
    pub(crate) others: &'a [&'a str],
    /// This member's id, and the address of another process that is being asked whether it has the same id.
    pub(crate) contest: Option<(&'a str, SocketAddr)>,
}

impl Gate {
    pub(crate) fn new(
        kind: MemberKind,
        mut bootstrap: Vec<NodeId>,
        seeds_configured: bool,
        earlier_process: EarlierProcess,
        now: Duration,
    ) -> Self {
        bootstrap.sort();
        bootstrap.dedup();
        let seeds_deadline = now + SEEDS_PATIENCE;
        Self {
            kind,
            bootstrap,
            seeds_configured,
            seeds_deadline,
            founds_at: None,
            earlier_process,
            has_synced: false,
            has_synced_with_ready: false,
        }
    }

    /// Whether this member started with records of the whole cluster.
    pub(crate) fn remembers_cluster(&self) -> bool {
        self.earlier_process.remembers_cluster && self.kind == MemberKind::Node
    }

    /// When the result of [`Self::check`] may change through time alone.
    pub(crate) fn due(&self, now: Duration) -> Option<Duration> {
        let is_waiting = self.seeds_configured && (!self.bootstrap.is_empty() || self.remembers_cluster());
        is_waiting
            .then_some(self.seeds_deadline)
            .into_iter()
            .chain(self.founds_at)
            .filter(|at| *at > now)
            .min()
    }

    pub(crate) fn found_group(&mut self, now: Duration) {
        self.founds_at.get_or_insert(now + FOUNDING_PATIENCE);
    }

    /// Whether the member may serve. The error says what it waits for.
    pub(crate) fn check(&self, inputs: &ReadinessInputs<'_>) -> Result<(), String> {
        let ReadinessInputs { now, directory, others, contest } = *inputs;
        if let Some((id, address)) = contest {
            return Err(format!("asking at {address} whether another process has the id {id}"));
        }
        if self.has_synced_with_ready || self.founds_at.is_some_and(|at| at <= now) {
            return Ok(());
        }
        if self.bootstrap.is_empty() && !self.remembers_cluster() {
            return self.check_without_bootstrap(others);
        }
        let is_missing = |id: &&NodeId| !self.remembers_cluster() && !directory.knows_node(id);
        let missing: Vec<&str> = self.bootstrap.iter().filter(is_missing).map(NodeId::as_str).collect();
        if missing.is_empty() {
            if !self.seeds_configured || now >= self.seeds_deadline {
                return Ok(());
            }
            if others.is_empty() {
                return Err("waiting for a seed to respond".to_owned());
            }
            if self.earlier_process.has_started && !self.has_synced {
                return Err("asking other members for the latest start of this store".to_owned());
            }
            return Ok(());
        }
        Err(format!(
            "waiting for the bootstrap nodes {} to be seen, or for a ready member; {}",
            names(&missing),
            describe_others(others)
        ))
    }

    fn check_without_bootstrap(&self, others: &[&str]) -> Result<(), String> {
        match (self.kind, self.seeds_configured) {
            (MemberKind::Node, false) => Ok(()),
            (MemberKind::Router, false) if others.is_empty() => {
                Err("no seeds are configured and no member has joined: a router alone has nowhere to route"
                    .to_owned())
            }
            _ => Err(format!("waiting for a ready member; {}", describe_others(others))),
        }
    }
}

fn describe_others(others: &[&str]) -> String {
    match others {
        [] => "no other member has responded yet".to_owned(),
        others => format!("known members, none of them ready: {}", names(others)),
    }
}

fn names(names: &[&str]) -> String {
    let shown = names[..names.len().min(NAMES_SHOWN_MAX)].join(", ");
    match names.len().saturating_sub(NAMES_SHOWN_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
