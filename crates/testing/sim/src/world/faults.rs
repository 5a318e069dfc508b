//! The faults that can be applied to the nodes of a world.

use std::time::Duration;

use ringway_control::early_crashes::{STEADY_AFTER, must_start_impaired};
use ringway_control::{Command, Impairment};

use super::{Happening, World, random_clock};
use crate::checkers::show;
use crate::network::ProcessIndex;
use crate::node::{Input, Outgoing};

/// Maximum number of messages that a slow node holds back. Further ones are lost, as in a full socket buffer.
const OUTBOX_MAX: usize = 4_096;
/// Time within which a resumed node handles its queued inputs.
const CATCH_UP_MAX: Duration = Duration::from_micros(100);

impl World {
    /// Kills a node's process. Its disk keeps the first `surviving_batches` batches that were not durable; by default a
    /// random number of them.
    pub fn crash(&mut self, index: ProcessIndex, surviving_batches: Option<usize>) {
        self.trace(|world| format!("{} crashes", show(&world.nodes[index].owner)));
        self.tally.count("crash");
        let is_early = self.now < self.nodes[index].started_at + STEADY_AFTER;
        // Worlds without control planes have no gossip that could announce an impaired node.
        if self.options.cluster.is_some() {
            let node = &mut self.nodes[index];
            node.early_crashes = if is_early { node.early_crashes + 1 } else { 0 };
        }
        self.nodes[index].kill();
        let surviving_batches =
            surviving_batches.unwrap_or_else(|| self.rng.below(self.nodes[index].disk.at_risk() + 1));
        match self.nodes[index].disk.crash_keeping(surviving_batches) {
            Ok(applications) => {
                let owner = &self.nodes[index].owner;
                applications.iter().for_each(|it| self.checkers.applied(self.now, owner, it));
            }
            Err(breach) => self.report_breach(index, breach),
        }
    }

    /// Ends a node's process in an orderly way: its disk finishes all batches, and the end does not count as a crash.
    pub fn stop(&mut self, index: ProcessIndex) {
        self.crash(index, Some(usize::MAX));
        self.nodes[index].early_crashes = 0;
    }

    /// Lets other owners lead the partitions of a node that has just started, if its last processes have crashed early.
    pub(super) fn restrain_crashing_node(&mut self, index: ProcessIndex) {
        let node = &self.nodes[index];
        if must_start_impaired(node.early_crashes) {
            let generation = node.generation;
            self.tally.count("start after early crashes");
            self.command(index, Command::Impaired(Some(Impairment::CrashLoop)));
            self.after(STEADY_AFTER, Happening::Node(index, Some(generation), Input::Steady));
        }
    }

    /// Restarts the clock, as when the whole machine reboots.
    pub(crate) fn reboot_clock(&mut self, index: ProcessIndex) {
        self.nodes[index].clock = random_clock(&mut self.rng, self.now, &self.options);
    }

    /// Pauses a node's process, as SIGSTOP does.
    pub fn pause(&mut self, index: ProcessIndex) {
        if self.nodes[index].is_awake() {
            self.trace(|world| format!("{} is paused", show(&world.nodes[index].owner)));
            self.tally.count("pause");
            self.nodes[index].paused = true;
        }
    }

    /// Freezes a node's machine, so that its clock stops, too.
    pub fn freeze(&mut self, index: ProcessIndex) {
        if self.nodes[index].is_awake() {
            self.trace(|world| format!("the machine of {} stands still", show(&world.nodes[index].owner)));
            self.tally.count("frozen machine");
            self.nodes[index].paused = true;
            self.nodes[index].frozen_since = Some(self.now);
        }
    }

    /// Resumes a paused or frozen node, which then handles its queued inputs.
    pub fn resume(&mut self, index: ProcessIndex) {
        if !self.nodes[index].paused {
            return;
        }
        let lease = self.options.node.timing.lease;
        let node = &mut self.nodes[index];
        if let Some(since) = node.frozen_since.take() {
            let missed = self.now.saturating_sub(since);
            node.clock.freeze_for(missed);
            node.time_missed += missed;
            node.lease_in_doubt_until = self.now + lease;
        }
        self.trace(|world| format!("{} goes on", show(&world.nodes[index].owner)));
        self.nodes[index].paused = false;
        self.schedule_turn(index);
        self.take_in_backlog(index);
    }

    /// Makes a node slow: it neither receives nor sends, while its timers and disk run on.
    pub(crate) fn slow_down(&mut self, index: ProcessIndex) {
        if self.nodes[index].is_awake() {
            self.trace(|world| format!("{} is slow", show(&world.nodes[index].owner)));
            self.tally.count("slow");
            self.nodes[index].slow = true;
        }
    }

    /// Ends the slowness. The node sends the messages that it held back, and handles its queued inputs.
    pub(crate) fn speed_up(&mut self, index: ProcessIndex) {
        if !std::mem::take(&mut self.nodes[index].slow) {
            return;
        }
        self.trace(|world| format!("{} is slow no more", show(&world.nodes[index].owner)));
        for outgoing in std::mem::take(&mut self.nodes[index].outbox) {
            match outgoing {
                Outgoing::Message(to, envelope) => self.send(index, to, envelope),
                Outgoing::Packet(to, packet) => self.send_packet(index, to, packet),
                Outgoing::Answer(ask, answer) => self.reply(index, &ask, answer),
            }
        }
        self.take_in_backlog(index);
    }

    /// Cuts all processes, routers included, into two groups. `is_on_one_side` selects the processes of the first
    /// group. Without `both_ways`, only messages from the first group to the second are lost.
    pub fn cut(&mut self, both_ways: bool, is_on_one_side: impl FnMut(&ProcessIndex) -> bool) {
        let process_count = self.nodes.len() + self.routers.len();
        let (one_side, other_side): (Vec<_>, Vec<_>) = (0..process_count).partition(is_on_one_side);
        self.tally.count("cut");
        self.trace(|_| format!("{one_side:?} cut from {other_side:?}, both ways: {both_ways}"));
        if both_ways {
            self.network.cut(&one_side, &other_side);
        } else {
            self.network.cut_one_way(&one_side, &other_side);
        }
    }

    /// Queues an outgoing message of a slow node.
    pub(super) fn queue_outgoing(&mut self, index: ProcessIndex, outgoing: Outgoing) {
        let outbox = &mut self.nodes[index].outbox;
        if outbox.len() < OUTBOX_MAX {
            outbox.push_back(outgoing);
        } else {
            self.tally.count("outbox full");
        }
    }

    fn take_in_backlog(&mut self, index: ProcessIndex) {
        let backlog = std::mem::take(&mut self.nodes[index].backlog);
        let generation = self.nodes[index].generation;
        for input in backlog {
            let delay = self.rng.time(Duration::ZERO, CATCH_UP_MAX);
            self.after(delay, Happening::Node(index, Some(generation), input));
        }
    }
}
