//! The plans with storage nodes. Most disturbances concern the primary of key 0.

use super::Dice;
use crate::faults::{Change, Fault, FaultKind, Listing, Takeover};
use crate::plan::{
    BackendId, Conduct, KEYS, Millis, Operation, Plan, Protocol, REPLAY_BYTES, Request, Setup,
};

/// A node that needs this time for a request is overloaded by a flood.
const SLOW_SERVICE: Millis = 40;
const FLOOD_PAUSE: usize = 12;
const FLOOD_TIME: Millis = 1_800;

pub(super) fn plan(seed: u64, mut dice: Dice) -> Plan {
    let total_timeout = dice.pick([100, 2_500, 15_000, 15_000, 15_000, 15_000]);
    let has_flood = dice.percent(8);
    let setup = Setup {
        seed,
        delay_max: dice.pick([0, 0, 1, 3]),
        buffer_bytes: dice.pick([2 << 10, 64 << 10]),
        proxies: dice.pick([1, 2]),
        workers_per_proxy: dice.pick(super::WORKERS),
        backends: dice.pick([3, 3, 4]),
        replicas: dice.pick([2, 3, 3]),
        has_keys_in_bodies: dice.percent(10),
        service_time: if has_flood { SLOW_SERVICE } else { dice.pick([0, 0, 2]) },
        aborts_on_close: dice.percent(15),
        retries: dice.pick([0, 1, 1, 2]),
        total_timeout,
        head_timeout: total_timeout / dice.pick([1, 1, 1, 2]),
        held_requests_max: dice.pick([4, 10_000, 10_000, 10_000]),
        multiplexes: seed.is_multiple_of(2),
        ..Setup::store()
    };
    let mut planner = StorePlanner {
        plan: Plan { setup, ..Plan::default() },
        now: 0,
        primary: 0,
        upload_percent: dice.pick([0, 0, 30]),
        impatient_percent: dice.pick([0, 0, 30]),
        http2_percent: dice.pick([0, 0, 50]),
        dice,
    };
    if has_flood {
        planner.add_flood();
    }
    for _ in 0..planner.dice.pick([1, 2, 3]) {
        planner.add_episode();
    }
    planner.add_calm_phase();
    planner.plan.changes.sort_by_key(|(at, _)| *at);
    planner.plan
}

struct StorePlanner {
    plan: Plan,
    dice: Dice,
    now: Millis,
    /// The primary of key 0 after the planned takeovers.
    primary: BackendId,
    upload_percent: u64,
    impatient_percent: u64,
    http2_percent: u64,
}

impl StorePlanner {
    /// One disturbance, with requests before, meanwhile and afterwards.
    fn add_episode(&mut self) {
        use FaultKind::*;
        self.now += self.dice.time([100, 1_000, 20_000]);
        self.add_requests(self.now);
        self.now += self.dice.time([0, 10, 200]);
        let start = self.now;
        let length = 1 + self.dice.time([50, 2_000, 6_000, 25_000]);
        match self.dice.0.below(10) {
            0..3 => self.add_outage(length),
            3..6 => {
                let kind = self.dice.pick([CutInput, CutOutput, CutOutput, Hang, CrashAfterApply]);
                self.add_fault(kind, length);
            }
            6 => {
                let kind = self.dice.pick([Errors, Slow, Overload, Truncate, CloseIdle, LoseSyns(3)]);
                self.add_fault(kind, length);
            }
            7 => self.declare_dead(start, start + length),
            _ => {
                for _ in 0..self.dice.pick([1, 1, 2, 5]) {
                    self.add_takeover();
                }
            }
        }
        for latest in [10, 500, length, length] {
            let offset = self.dice.time([latest]);
            self.add_requests(start + offset);
        }
        self.add_requests(start + length);
        // Otherwise the next episode overlaps this one.
        if self.dice.percent(70) {
            self.now = self.now.max(start + length);
        }
    }

    /// The primary fails. Gossip may notice that, and another node may take over.
    fn add_outage(&mut self, length: Millis) {
        use FaultKind::*;
        let kind = self.dice.pick([Restart, Restart, Pause, Cut, CutFromPeers]);
        self.add_fault(kind, length);
        if self.dice.percent(50) {
            let noticed_at = self.now + self.dice.time([length.min(3_000)]);
            self.declare_dead(noticed_at, self.now + length);
        }
        if self.dice.percent(75) {
            self.now += self.dice.time([100, 2_500]);
            self.add_takeover();
        }
    }

    fn add_fault(&mut self, kind: FaultKind, length: Millis) {
        let backend = (self.primary + self.dice.mostly_first(2)) % self.plan.setup.backends;
        if self.plan.faults.iter().all(|other| other.backend != backend || other.end() < self.now) {
            self.plan.faults.push(Fault { at: self.now, length, backend, kind });
        }
    }

    fn declare_dead(&mut self, start: Millis, end: Millis) {
        self.plan.changes.push((start, Change::List(self.primary, Listing::Dead)));
        self.plan.changes.push((end, Change::List(self.primary, Listing::Active)));
    }

    fn add_takeover(&mut self) {
        let nodes = self.plan.setup.backends;
        self.primary = (self.primary + 1 + self.dice.mostly_first(nodes - 1)) % nodes;
        let takeover = Takeover {
            key: 0,
            primary: self.primary,
            sealed_time: self.dice.time([0, 20, 500]),
            gossip_delay_max: self.dice.pick([0, 20, 500]),
            map_delay: self.dice.time([0, 200, 1_000, 12_000]),
        };
        self.plan.changes.push((self.now, Change::Takeover(takeover)));
        self.now += takeover.sealed_time;
    }

    /// One worker gets three times as many writes as the primary serves. Near the end, some responses are lost.
    fn add_flood(&mut self) {
        self.plan.setup.held_requests_max = Setup::default().held_requests_max;
        let start = 500;
        let usual = (0..start).step_by(100);
        let flood = (start..start + FLOOD_TIME).step_by(FLOOD_PAUSE);
        self.plan.requests.extend(usual.chain(flood).map(|at| Request::new(at, Operation::Put)));
        self.now = start + FLOOD_TIME - self.dice.time([600]);
        self.add_fault(FaultKind::CrashAfterApply, 2 * SLOW_SERVICE);
    }

    fn add_requests(&mut self, mut at: Millis) {
        for _ in 0..self.dice.pick([1, 1, 2, 4]) {
            let request = self.request(at);
            // A request that is alone at its node is not multiplexed.
            if self.plan.setup.multiplexes {
                let Request { worker, key, .. } = request;
                let other = Request::new(at, self.dice.pick([Operation::Get, Operation::Put]));
                self.plan.requests.push(Request { worker, key, work: 20, ..other });
            }
            self.plan.requests.push(request);
            at += self.dice.time([0, 20, 500]);
        }
    }

    fn request(&mut self, at: Millis) -> Request {
        use Operation::*;
        let dice = &mut self.dice;
        let mut request = Request::new(at, dice.pick([Get, Get, Get, GetAny, Put, Put, Put, Delete]));
        request.worker = dice.mostly_first(self.plan.setup.workers());
        request.key = dice.mostly_first(KEYS);
        request.work = dice.time([0, 0, 20, 300]);
        if dice.percent(self.http2_percent) {
            request.protocol = Protocol::Http2;
        }
        if request.has_body() && dice.percent(self.upload_percent) {
            request.bytes = dice.pick([REPLAY_BYTES / 2, 3 * REPLAY_BYTES]);
            request.upload_pause = dice.time([0, 50, 900]);
        }
        if dice.percent(self.impatient_percent) {
            use Conduct::*;
            let time = dice.time([5, 250, 4_000]);
            request.conduct = dice.pick([HalfCloses, ClosesAfter(time), ResetsAfter(time)]);
        }
        request
    }

    /// Reads every key, so that a lost write shows. Then every worker writes.
    fn add_calm_phase(&mut self) {
        let calm = |step: usize, operation| Request {
            is_calm: true,
            ..Request::new(200 * step as Millis, operation)
        };
        let reads = (0..KEYS).map(|key| Request { key, ..calm(key, Operation::Get) });
        let workers = 0..self.plan.setup.workers();
        let writes = workers.map(|worker| Request { worker, ..calm(KEYS + worker, Operation::Put) });
        self.plan.requests.extend(reads.chain(writes));
    }
}
