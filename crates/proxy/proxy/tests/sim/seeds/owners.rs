//! The plans with backends that each have the only copy of their values. No plan has a commit.
//!
//! The real placement decides which backend owns a key. So the faults spread evenly over the backends.

use std::time::Duration;

use ringway_base::Rng;
use ringway_control::backends::CheckRules;
use ringway_proxy::QueueOptions;

use super::{Dice, FAULT_KINDS, Planner};
use crate::faults::{Fault, FaultKind};
use crate::plan::{KEYS, Millis, Operation, Plan, Protocol, Request, Routing, Setup};
use crate::processes::{Entry, EntryState, Input, ProcessPlan, Rules};

/// Gives these plans other random numbers than the plans of [`super::plan`] with the same seed.
const SEED_OFFSET: u64 = 1 << 32;
/// Enough reads of all keys for an ejection.
const EJECTING_READS: u64 = 16;
/// The pause between two reads of the calm phase. No queue refuses reads at this pace.
const CALM_PAUSE: Millis = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disturbance {
    Fault,
    FailingChecks,
    ChangedList,
    FailingSource,
    Reload,
    Restart,
}

pub(crate) fn plan(seed: u64, rules: Rules) -> Plan {
    use Disturbance::*;
    let mut dice = Dice(Rng::new(SEED_OFFSET + seed));
    let members = dice.pick([1, 2, 2, 3, 3]);
    let setup = setup(seed, members, &mut dice);
    let interval = Duration::from_millis(dice.pick([500, 2_000]));
    let checks = CheckRules { interval, fall: dice.pick([1, 3]), ..CheckRules::default() };
    let processes = ProcessPlan {
        rules,
        // With few partitions, many changes move no key. Each member needs a partition, or its name can be forgotten.
        partitions: if members < 3 { dice.pick([4, 16]) } else { dice.pick([16, 64]) },
        hold_removed: dice.pick([0, 1_000, 30_000]),
        checks: dice.percent(70).then_some(checks),
        inputs: vec![Vec::new(); setup.proxies],
    };
    let kinds = [
        Fault,
        Fault,
        Fault,
        FailingChecks,
        ChangedList,
        ChangedList,
        FailingSource,
        Reload,
        Restart,
        Restart,
    ];
    let disturbances = (0..dice.pick([1, 2, 3, 6])).map(|_| dice.pick(kinds)).collect();
    let base = Planner {
        plan: Plan { setup, ..Plan::default() },
        now: 0,
        list: Vec::new(),
        fault_kinds: (0..dice.pick([1, 2, 3])).map(|_| dice.pick(FAULT_KINDS)).collect(),
        has_changes: false,
        has_long_outage: false,
        stream_percent: 0,
        upload_percent: dice.pick([0, 0, 0, 20]),
        impatient_percent: dice.pick([0, 0, 20]),
        slow_percent: dice.pick([0, 10, 50]),
        http2_percent: dice.pick([0, 0, 30, 100]),
        dice,
    };
    let list = (0..members).map(Entry::new).collect();
    let mut planner = OwnerPlanner { base, processes, members, list, disturbances };
    planner.add_start();
    for _ in 0..planner.base.dice.pick([2, 3, 4]) {
        planner.add_episode();
    }
    planner.add_calm_phase();
    for inputs in &mut planner.processes.inputs {
        inputs.sort_by_key(|(at, _)| *at);
    }
    Plan { processes: Some(planner.processes), ..planner.base.plan }
}

fn setup(seed: u64, members: usize, dice: &mut Dice) -> Setup {
    let total_timeout = dice.pick([500, 2_500, 15_000, 15_000]);
    let queue = QueueOptions {
        open_max: dice.pick([1, 2]),
        waiting_max: dice.pick([0, 8]),
        time: Duration::from_millis(dice.pick([300, 5_000])),
    };
    Setup {
        seed,
        delay_max: dice.pick([0, 0, 1, 3]),
        buffer_bytes: dice.pick([2 << 10, 64 << 10]),
        proxies: dice.pick([1, 2, 2, 3]),
        workers_per_proxy: dice.pick([1, 1, 2]),
        // One further backend and the spare can join.
        backends: members + 1,
        replicas: dice.pick([1, 2, 2]),
        backend_protocol: dice.pick([Protocol::Http1, Protocol::Http1, Protocol::Http2]),
        routing: Routing::Owner,
        has_keys_in_bodies: dice.percent(10),
        queue: dice.percent(15).then_some(queue),
        retries_on_503: dice.percent(25),
        aborts_on_close: dice.percent(15),
        retries: dice.pick([0, 1, 1, 2]),
        total_timeout,
        head_timeout: total_timeout / dice.pick([1, 1, 2]),
        connections_max: dice.pick([2, 1_024, 1_024, 1_024]),
        held_requests_max: dice.pick([4, 10_000, 10_000]),
        ..Setup::default()
    }
}

struct OwnerPlanner {
    base: Planner,
    processes: ProcessPlan,
    /// Number of backends in the first list.
    members: usize,
    list: Vec<Entry>,
    disturbances: Vec<Disturbance>,
}

impl OwnerPlanner {
    /// All proxies start with the same names, of which one may not resolve yet. Then each key gets a value.
    fn add_start(&mut self) {
        let dice = &mut self.base.dice;
        for inputs in &mut self.processes.inputs {
            let mut first_list = self.list.clone();
            if dice.percent(10) {
                first_list[dice.0.index(self.members)].state = EntryState::Unresolved;
                inputs.push((1 + dice.time([500, 4_000]), Input::List(self.list.clone())));
            }
            inputs.push((0, Input::List(first_list)));
            inputs.push((0, Input::Start { hash_seed: 0 }));
        }
        for key in 0..KEYS {
            let write = Request::new(10 + 20 * key as Millis, Operation::Put);
            self.base.plan.requests.push(Request { key, ..write });
        }
        self.base.now = 100;
    }

    /// One or two disturbances, with requests before, meanwhile and afterwards.
    fn add_episode(&mut self) {
        let before = self.base.now + self.base.dice.time([100, 1_000, 4_000]);
        self.add_request(before);
        let start = before + self.base.dice.time([0, 10, 200]);
        let length = 1 + self.base.dice.time([600, 2_000, 6_000, 9_000]);
        self.add_disturbance(start, length);
        if self.base.dice.percent(50) {
            let offset = self.base.dice.time([0, length]);
            self.add_disturbance(start + offset, length - offset + 1);
        }
        for _ in 0..self.base.dice.pick([4, 8]) {
            let offset = self.base.dice.time([50, length, length, length + 500]);
            self.add_request(start + offset);
        }
        for _ in 0..2 {
            let at = start + length + self.base.dice.time([10, 500, 3_000]);
            self.add_request(at);
        }
        // Otherwise the next episode overlaps this one.
        self.base.now = if self.base.dice.percent(70) { start + length } else { start };
    }

    fn add_request(&mut self, at: Millis) {
        let mut request = self.base.request(at);
        let dice = &mut self.base.dice;
        // Only a `GET` shows a value.
        if matches!(request.operation, Operation::Post | Operation::Call { .. }) && dice.percent(80) {
            request.operation = Operation::Get;
            request.upload_pause = 0;
        }
        request.worker = dice.0.index(self.base.plan.setup.workers());
        self.base.plan.requests.push(request);
    }

    fn add_disturbance(&mut self, at: Millis, length: Millis) {
        let dice = &mut self.base.dice;
        let disturbance = self.disturbances[dice.0.index(self.disturbances.len())];
        let backend = dice.0.index(self.members);
        let proxy = dice.0.index(self.processes.inputs.len());
        let inputs = &mut self.processes.inputs[proxy];
        match disturbance {
            Disturbance::Fault => {
                let kind = self.base.fault_kinds[dice.0.index(self.base.fault_kinds.len())];
                self.add_fault(Fault { at, length, backend, kind });
            }
            Disturbance::FailingChecks => {
                inputs.push((at, Input::ChecksFail { backend, until: at + length }))
            }
            Disturbance::ChangedList => self.add_changed_list(at, length),
            Disturbance::FailingSource => {
                inputs.push((at, Input::SourceFails));
                inputs.push((at + length, Input::List(self.list.clone())));
            }
            Disturbance::Reload => {
                inputs.push((at, Input::Reload { renews_connections: dice.percent(50) }));
                if dice.percent(50) {
                    self.add_changed_list(at, length);
                }
            }
            Disturbance::Restart => {
                let started_at = at + dice.time([0, 100, length / 2]);
                inputs.push((at, Input::Kill));
                inputs.push((started_at, Input::Start { hash_seed: u64::from(dice.percent(10)) }));
                if dice.percent(60) {
                    self.add_changed_list(at, length);
                }
            }
        }
    }

    fn add_fault(&mut self, fault: Fault) {
        let Plan { faults, requests, .. } = &mut self.base.plan;
        if faults.iter().any(|other| other.backend == fault.backend && other.end() >= fault.at) {
            return;
        }
        faults.push(fault);
        if fault.kind == FaultKind::Errors {
            for step in 0..EJECTING_READS {
                let read =
                    Request::new(fault.at + step * fault.length / (2 * EJECTING_READS), Operation::Get);
                requests.push(Request { key: step as usize % KEYS, ..read });
            }
        }
    }

    /// Changes the list for good, or for `length`.
    fn add_changed_list(&mut self, at: Millis, length: Millis) {
        let mut list = self.list.clone();
        for _ in 0..self.base.dice.pick([1, 1, 2, 4]) {
            self.change_entry(&mut list);
        }
        // After a start, a list without a known name is a new pool.
        let has_only_strangers = !list.is_empty() && list.iter().all(|entry| entry.backend >= self.members);
        if has_only_strangers && self.disturbances.contains(&Disturbance::Restart) {
            list.push(Entry::new(0));
        }
        self.deliver(at, &list);
        if self.base.dice.percent(60) {
            self.deliver(at + length, &self.list.clone());
        } else {
            self.list = list;
        }
    }

    /// A backend joins, or its entry changes.
    fn change_entry(&mut self, list: &mut Vec<Entry>) {
        use EntryState::*;
        let dice = &mut self.base.dice;
        let backend = dice.0.index(self.base.plan.setup.spare() + 1);
        let Some(position) = list.iter().position(|entry| entry.backend == backend) else {
            list.insert(dice.0.index(list.len() + 1), Entry::new(backend));
            return;
        };
        match dice.0.below(7) {
            0 | 1 => {
                list.remove(position);
            }
            2 => list[position].weight = dice.pick([1, 2, 10]),
            3 => list[position].is_drained = !list[position].is_drained,
            4 => list.reverse(),
            _ => list[position].state = dice.pick([Running, Stopped, Unresolved, Unresolved, Unusable]),
        }
    }

    /// Each proxy gets the list at a time of its own.
    fn deliver(&mut self, at: Millis, list: &[Entry]) {
        for inputs in &mut self.processes.inputs {
            let delay = self.base.dice.time([0, 0, 100, 2_000]);
            inputs.push((at + delay, Input::List(list.to_vec())));
        }
    }

    /// All backends of the first list return, and the other changes stay. Then each proxy reads every key.
    fn add_calm_phase(&mut self) {
        let Plan { setup, requests, .. } = &mut self.base.plan;
        for backend in 0..self.members {
            match self.list.iter_mut().find(|entry| entry.backend == backend) {
                Some(entry) => entry.state = EntryState::Running,
                None => self.list.push(Entry::new(backend)),
            }
        }
        let last_request_at = requests.iter().map(|request| request.at).max().unwrap_or(0);
        let end = last_request_at.max(self.processes.last_input_at()) + 1;
        for inputs in &mut self.processes.inputs {
            inputs.push((end, Input::List(self.list.clone())));
        }
        for proxy in 0..setup.proxies {
            for key in 0..KEYS {
                let read = Request::new((proxy * KEYS + key) as Millis * CALM_PAUSE, Operation::Get);
                requests.push(Request {
                    is_calm: true,
                    key,
                    worker: proxy * setup.workers_per_proxy,
                    ..read
                });
            }
        }
    }
}
