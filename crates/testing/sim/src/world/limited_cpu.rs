//! Nodes with little CPU time: every message, timer, request and change of the disk takes time of its node.
//!
//! A node works in turns, as the engine's thread of a real node does. Its inputs wait in queues, and the outputs of a turn
//! leave when the turn is over. Gossip has a thread of its own, and does not wait.

use std::collections::VecDeque;
use std::time::Duration;

use ringway_ownership::Ownership;

use super::{Happening, World};
use crate::network::ProcessIndex;
use crate::node::Input;

/// Longest time for which a turn handles queued messages. The timers follow.
const TURN_MAX: Duration = Duration::from_millis(50);
/// The steps of a change of the disk. Receiving a message, sending one, and running a timer are one step each.
pub(super) const DISK_CHANGE_STEPS: usize = 3;

/// The CPU of one node, and the inputs that wait for it.
#[derive(Debug, Default)]
pub(crate) struct LimitedCpu {
    time_per_step: Duration,
    busy_until: Duration,
    is_turn_scheduled: bool,
    /// Leases and reports of the disk, which overtake the other inputs.
    urgent: VecDeque<Input>,
    messages: VecDeque<Input>,
    requests: VecDeque<Input>,
}

impl LimitedCpu {
    /// Forgets the work of a process that has ended.
    pub(crate) fn clear(&mut self) {
        *self = Self { time_per_step: self.time_per_step, ..Self::default() };
    }

    /// Whether the engine's outputs and timers have to wait for the next turn.
    pub(super) fn is_in_turn(&self) -> bool {
        self.is_turn_scheduled
    }

    fn has_inputs(&self) -> bool {
        !self.urgent.is_empty() || !self.messages.is_empty() || !self.requests.is_empty()
    }
}

impl World {
    /// From now on each step of work takes this time of the node, also after a restart.
    pub fn limit_cpu(&mut self, index: ProcessIndex, time_per_step: Duration) {
        self.nodes[index].cpu = Some(LimitedCpu { time_per_step, ..LimitedCpu::default() });
    }

    /// Queues an input of a node with a limited CPU.
    pub(super) fn queue_for_turn(&mut self, index: ProcessIndex, input: Input) {
        let node = &mut self.nodes[index];
        let Some(cpu) = &mut node.cpu else { return };
        match &input {
            Input::Packet { .. } => {
                self.handle(index, input);
                return self.drive(index);
            }
            Input::Timer => {
                if let Some(member) = &mut node.member {
                    member.plane.handle_timeout(node.clock.at(self.now));
                }
                self.schedule_turn(index);
                return self.drive(index);
            }
            Input::Message(envelope) if !envelope.message.is_lease() => cpu.messages.push_back(input),
            Input::Ask(_) => cpu.requests.push_back(input),
            _ => cpu.urgent.push_back(input),
        }
        self.schedule_turn(index);
    }

    pub(super) fn schedule_turn(&mut self, index: ProcessIndex) {
        let node = &mut self.nodes[index];
        let Some(cpu) = node.cpu.as_mut().filter(|cpu| !cpu.is_turn_scheduled) else { return };
        cpu.is_turn_scheduled = true;
        let delay = cpu.busy_until.saturating_sub(self.now);
        let turn = Happening::Turn(index, node.generation);
        self.after(delay, turn);
    }

    /// Sends the outputs of the last turn, and runs the next one if the node has work.
    pub(super) fn run_turn(&mut self, index: ProcessIndex) {
        let node = &mut self.nodes[index];
        let Some(cpu) = &mut node.cpu else { return };
        cpu.is_turn_scheduled = false;
        if !node.is_awake() {
            return;
        }
        self.drive(index);
        if self.has_queued_inputs(index) || self.is_engine_timer_due(index) {
            self.handle_queued_inputs(index);
            self.run_engine_timers(index);
            self.schedule_turn(index);
            self.set_timer(index);
        }
    }

    /// Takes the time of so many steps from a node, if its CPU is limited.
    pub(super) fn spend_steps(&mut self, index: ProcessIndex, steps: usize) {
        if let Some(cpu) = &mut self.nodes[index].cpu {
            cpu.busy_until = cpu.busy_until.max(self.now) + cpu.time_per_step * steps as u32;
        }
    }

    fn has_queued_inputs(&self, index: ProcessIndex) -> bool {
        self.nodes[index].cpu.as_ref().is_some_and(LimitedCpu::has_inputs)
    }

    fn is_engine_timer_due(&self, index: ProcessIndex) -> bool {
        let node = &self.nodes[index];
        let due = node.engine.as_ref().and_then(Ownership::poll_timeout);
        due.is_some_and(|due| due <= node.clock.at(self.now))
    }

    fn handle_queued_inputs(&mut self, index: ProcessIndex) {
        let mut spent = Duration::ZERO;
        while spent < TURN_MAX && self.has_queued_inputs(index) {
            let Some(cpu) = &mut self.nodes[index].cpu else { return };
            let mut inputs: Vec<Input> = cpu.urgent.drain(..).collect();
            inputs.extend(cpu.messages.pop_front());
            inputs.extend(cpu.requests.pop_front());
            spent += cpu.time_per_step * inputs.len() as u32;
            self.spend_steps(index, inputs.len());
            for input in inputs {
                self.nodes[index].take_permits();
                self.handle(index, input);
            }
        }
    }

    fn run_engine_timers(&mut self, index: ProcessIndex) {
        if !self.is_engine_timer_due(index) {
            return;
        }
        let node = &mut self.nodes[index];
        let Some(engine) = &mut node.engine else { return };
        let inputs_before = engine.inputs();
        let now = node.clock.at(self.now);
        if node.cpu.as_ref().is_some_and(|cpu| cpu.messages.is_empty()) {
            engine.handle_timeout(now);
        } else {
            engine.handle_timeout_in_backlog(now);
        }
        let timers = engine.inputs() - inputs_before;
        self.spend_steps(index, timers as usize);
    }
}
