//! The language of hand-written schedules, for cases that random schedules rarely reach.
//!
//! A script starts with healthy nodes `0, 1, …` on a perfect network, and states each fault and its time. The usual
//! checkers judge the run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ringway_ownership::{Envelope, Ownership, Timing, Wishes};
use ringway_topology::{Owner, Partition};

use crate::checkers::{Rule, Violation};
use crate::network::{NetworkConditions, ProcessIndex};
use crate::node::{NodeOptions, place_of};
use crate::router::{RouterTimeouts, Wanted};
use crate::store::{Action, Key};
use crate::trace::Trace;
use crate::world::{World, WorldOptions};

/// The only partition.
pub const P: Partition = Partition(0);
/// The lease of every script. The timers for lease requests, retries and takeovers are much shorter.
pub const LEASE: Duration = ms(100);
/// Time within which everything settles if there are no faults.
pub const SETTLED: Duration = ms(1_000);

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A schedule in progress.
#[derive(Debug)]
pub struct Script {
    /// The simulated nodes, routers and network.
    pub world: World,
}

impl Script {
    /// Starts `nodes` nodes and two routers, and runs until node 0 serves. The first `replicas` nodes own the
    /// partition.
    #[must_use]
    pub fn new(nodes: usize, replicas: usize) -> Self {
        let timing = Timing {
            lease: LEASE,
            drift_ppm: 0,
            ask_period: ms(20),
            retry_period: ms(10),
            heartbeat_max: ms(100),
            commit_tell_delay: ms(2),
            takeover_rank_delay: ms(5),
            takeover_jitter: ms(5),
            fence_timeout: ms(200),
            copy_timeout: ms(200),
            move_retry: ms(20),
            drop_grace: ms(5),
            ..Timing::default()
        };
        let options = WorldOptions {
            seed: 1,
            nodes,
            routers: 2,
            partitions: 1,
            replicas,
            node: NodeOptions { timing },
            drift_ppm: 0,
            conditions: NetworkConditions::fair(ms(1)),
            disk_delay_max: ms(1),
            operation_gap_max: Duration::ZERO,
            keys: 2,
            timeouts: RouterTimeouts { attempt: ms(50), pause_max: ms(10), client: ms(2_000) },
            // Nodes learn claims only from the owners, and not by gossip.
            gossip_gap_max: Duration::from_secs(3_600),
            import_delay_max: ms(5),
            import_failure_ppm: 0,
            timer_late_max: Duration::ZERO,
            cluster: None,
            inbox_max: usize::MAX,
            trace: Trace::aloud(std::env::var_os("RINGWAY_SIM_TRACE").is_some()),
            digest: false,
        };
        let mut script = Self { world: World::new(options) };
        for index in 0..nodes {
            script.world.start(index);
        }
        let claim = script.world.bootstrap(P);
        script.world.checkers.decided(Duration::ZERO, &claim);
        script.world.routers.iter_mut().for_each(|router| router.learn(&claim));
        script.run(SETTLED);
        script
    }

    /// Lets this much time pass.
    pub fn run(&mut self, time: Duration) {
        self.world.run_until(self.world.now + time);
    }

    /// Holds back messages from `from` to `to` from now on.
    pub fn hold(&mut self, from: ProcessIndex, to: ProcessIndex) {
        self.world.held_links.insert((from, to));
    }

    /// Delivers the messages that are held back on a link, and stops holding back.
    pub fn release(&mut self, from: ProcessIndex, to: ProcessIndex) {
        self.world.held_links.remove(&(from, to));
        self.deliver(|envelope| link(envelope) == Some((from, to)));
    }

    /// Drops all messages that are held back, and stops holding back.
    pub(crate) fn clear_held(&mut self) {
        self.world.held_links.clear();
        self.world.held.clear();
    }

    /// Delivers those held messages that match. Returns how many there were.
    pub fn deliver(&mut self, wanted: impl Fn(&Envelope) -> bool) -> usize {
        let held = std::mem::take(&mut self.world.held);
        let (sent, held): (Vec<Envelope>, Vec<Envelope>) =
            held.into_iter().partition(|envelope| wanted(envelope));
        self.world.held = held;
        let count = sent.len();
        for envelope in sent {
            if let Some((from, to)) = link(&envelope) {
                self.world.send(from, to, envelope);
            }
        }
        count
    }

    /// Delivers the newest held message that matches, and drops the others that match.
    pub(crate) fn deliver_last(&mut self, wanted: impl Fn(&Envelope) -> bool) {
        let newest = self.world.held.iter().rposition(&wanted).map(|at| self.world.held.remove(at));
        self.drop_held(wanted);
        if let Some(envelope) = newest
            && let Some((from, to)) = link(&envelope)
        {
            self.world.send(from, to, envelope);
        }
    }

    /// Runs until a matching message is held. Returns whether there is one.
    pub fn await_held(&mut self, limit: Duration, awaited: impl Fn(&Envelope) -> bool) -> bool {
        self.deliver_until(limit, |_| false, awaited)
    }

    /// Like [`Self::await_held`], while held messages that match `wanted` are delivered.
    pub(crate) fn deliver_until(
        &mut self,
        limit: Duration,
        wanted: impl Fn(&Envelope) -> bool,
        awaited: impl Fn(&Envelope) -> bool,
    ) -> bool {
        let end = self.world.now + limit;
        while self.world.now < end && !self.world.held.iter().any(&awaited) {
            self.deliver(&wanted);
            self.run(ms(1));
        }
        self.world.held.iter().any(&awaited)
    }

    /// Runs until this epoch is decided. Returns whether it was.
    pub(crate) fn await_epoch(&mut self, epoch: u64, limit: Duration) -> bool {
        let end = self.world.now + limit;
        let decided = |script: &Self| script.epoch() >= epoch;
        while self.world.now < end && !decided(self) {
            self.run(ms(1));
        }
        decided(self)
    }

    /// Runs until another write is acknowledged. Returns whether one was.
    pub(crate) fn await_acknowledged(&mut self, limit: Duration) -> bool {
        let (end, before) = (self.world.now + limit, self.world.checkers.acknowledged);
        while self.world.now < end && self.world.checkers.acknowledged == before {
            self.run(ms(1));
        }
        self.world.checkers.acknowledged > before
    }

    /// The newest decided epoch.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.world.checkers.claims_of(P).next_back().map_or(0, |claim| claim.epoch.0)
    }

    /// Tells a router the newest claim.
    pub fn update_router(&mut self, router: usize) {
        if let Some(claim) = self.world.checkers.claims_of(P).next_back() {
            self.world.routers[router].learn(&Arc::clone(claim));
        }
    }

    /// Drops those held messages that match. Returns how many there were.
    pub(crate) fn drop_held(&mut self, unwanted: impl Fn(&Envelope) -> bool) -> usize {
        let before = self.world.held.len();
        self.world.held.retain(|envelope| !unwanted(envelope));
        before - self.world.held.len()
    }

    /// Cuts every link between `one_side` and `other_side`, in both directions.
    pub fn cut(&mut self, one_side: &[ProcessIndex], other_side: &[ProcessIndex]) {
        self.world.network.cut(one_side, other_side);
    }

    /// Restores every link.
    pub fn mend(&mut self) {
        self.world.network.mend();
    }

    /// The process index of a router, as [`Self::cut`] takes it. The first router has `index` 0.
    #[must_use]
    pub fn router(&self, index: usize) -> ProcessIndex {
        self.world.options.nodes + index
    }

    /// A client of a router starts to write a new value.
    pub fn write(&mut self, router: usize, key: Key) {
        let value = self.world.next_value();
        self.begin(router, Wanted::Write(Action { key, value, expected: None }));
    }

    /// A client of a router starts to read.
    pub fn read(&mut self, router: usize, key: Key) {
        self.begin(router, Wanted::Read(key));
    }

    fn begin(&mut self, router: usize, wanted: Wanted) {
        let index = self.router(router);
        let (now, world) = (self.world.now, &mut self.world);
        let number = world.routers[router].begin_with(now, &mut world.checkers, P, wanted, true);
        if let Some(number) = number {
            world.attempt(index, number);
        }
    }

    /// Kills a process. Its disk keeps the first `surviving_batches` batches that were not durable.
    pub fn crash(&mut self, index: ProcessIndex, surviving_batches: usize) {
        self.world.crash(index, Some(surviving_batches));
    }

    /// Ends a drained node for good, if it may leave.
    pub fn leave(&mut self, index: ProcessIndex) {
        if self.world.nodes[index].engine.as_ref().is_some_and(Ownership::may_leave) {
            self.crash(index, usize::MAX);
        }
    }

    /// Kills a process and replaces its disk by an empty one.
    pub(crate) fn lose_disk(&mut self, index: ProcessIndex) {
        self.world.crash(index, None);
        self.world.nodes[index].replace_disk();
    }

    /// Starts a process.
    pub fn start(&mut self, index: ProcessIndex) {
        self.world.start(index);
    }

    /// Sends all nodes this desired owner list. All running nodes are eligible.
    pub(crate) fn set_desired_owners(&mut self, owners: &[ProcessIndex]) {
        let owner = |index: &ProcessIndex| self.world.nodes[*index].owner.clone();
        let owners: Arc<[Owner]> = owners.iter().map(owner).collect();
        let eligible: BTreeSet<Owner> =
            self.world.nodes.iter().filter(|node| node.is_awake()).map(|node| node.owner.clone()).collect();
        let desired_placement = Wishes { owners: [(P, owners)].into(), eligible, ..Wishes::default() };
        let desired_placement = Arc::new(desired_placement);
        for index in 0..self.world.nodes.len() {
            self.world.send_desired_after(Duration::ZERO, index, Arc::clone(&desired_placement));
        }
    }

    /// Ends the script, and checks that these nodes own the partition and everything has settled.
    #[must_use]
    pub(crate) fn end_at_rest(mut self, owners: &[ProcessIndex]) -> Option<Violation> {
        let owners: Vec<Owner> = owners.iter().map(|index| self.world.nodes[*index].owner.clone()).collect();
        let unsettled = self.world.ownership_mismatch(P, &owners).or_else(|| self.world.unsettled(P));
        if let Some(what) = unsettled {
            self.world.checkers.violated(self.world.now, Rule::Convergence, what);
        }
        self.end()
    }

    /// Ends the script. Returns the first violation.
    #[must_use]
    pub fn end(mut self) -> Option<Violation> {
        self.world.checkers.finish(self.world.now);
        self.world.checkers.violation().cloned()
    }
}

fn link(envelope: &Envelope) -> Option<(ProcessIndex, ProcessIndex)> {
    Some((place_of(&envelope.from.node)?, place_of(&envelope.to.node)?))
}
