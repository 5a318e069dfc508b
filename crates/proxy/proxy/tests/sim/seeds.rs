//! Makes a plan from a seed.
//!
//! Faults of the request path need coincidences. So each seed uses only a few kinds of fault, most of its events concern
//! key 0 and backend 0, and its requests gather around the start and the end of each disturbance.

pub(crate) mod owners;
mod store;

use std::time::Duration;

use ringway_base::Rng;
use ringway_proxy::QueueOptions;

use crate::faults::{Change, Fault, FaultKind, Listing};
use crate::plan::{Conduct, KEYS, Millis, Operation, Plan, Protocol, REPLAY_BYTES, Request, Routing, Setup};

const FAULT_KINDS: [FaultKind; 17] = {
    use FaultKind::*;
    [
        Restart,
        Restart,
        Cut,
        Cut,
        Cut,
        CutInput,
        CutOutput,
        Errors,
        Errors,
        Pause,
        Hang,
        Slow,
        Overload,
        CrashAfterApply,
        Truncate,
        CloseIdle,
        LoseSyns(3),
    ]
};
const DEADLINES: [Millis; 10] = [10, 100, 500, 1_000, 2_500, 5_000, 5_000, 15_000, 15_000, 30_000];
const WORKERS: [usize; 6] = [1, 1, 1, 2, 8, 32];
/// The reads that show how all workers leave a backend and return to it, and the pause between two of them.
const RETURN_READS: u64 = 120;
const RETURN_READ_PAUSE: Millis = 100;
/// More requests than a worker dials for at a time.
const LARGE_BURST: usize = 20;
/// More failures than an ejection needs.
const STEADY_READS: u64 = 8;
/// More reads than a key needs to be hot.
const HOT_READS: u64 = 10;

/// Every third seed has storage nodes. The proxies multiplex their requests to half of these.
pub(crate) fn plan(seed: u64) -> Plan {
    let mut dice = Dice(Rng::new(seed));
    if seed % 3 == 1 {
        return store::plan(seed, dice);
    }
    let mut setup = setup(seed, &mut dice);
    // As companions do.
    setup.multiplexes = seed.is_multiple_of(6) && setup.backend_protocol == Protocol::Http1;
    let mut planner = Planner {
        plan: Plan { setup, ..Plan::default() },
        now: 0,
        list: Vec::new(),
        fault_kinds: (0..dice.pick([0, 1, 1, 1, 2, 3])).map(|_| dice.pick(FAULT_KINDS)).collect(),
        has_changes: setup.routing == Routing::Table || dice.percent(40),
        stream_percent: dice.pick([0, 0, 0, 0, 25]),
        upload_percent: dice.pick([0, 0, 0, 20]),
        impatient_percent: dice.pick([0, 0, 40]),
        has_long_outage: false,
        slow_percent: dice.pick([0, 10, 50]),
        http2_percent: dice.pick([0, 0, 30, 100]),
        dice,
    };
    planner.choose_theme();
    let has_key_in_path = !matches!(planner.plan.setup.routing, Routing::Sticky | Routing::Keyless);
    planner.plan.setup.has_keys_in_bodies = has_key_in_path && planner.dice.percent(15);
    planner.list.resize(planner.plan.setup.backends, Listing::Active);
    if planner.dice.percent(80) {
        planner.plan.requests.push(Request::new(0, Operation::Put));
    }
    if planner.plan.setup.spreads {
        planner.add_hot_key();
    }
    if planner.has_long_outage {
        planner.add_long_outage();
    }
    for _ in 0..2 + planner.dice.0.below(4) {
        planner.add_episode();
    }
    planner.add_calm_phase();
    planner.plan
}

fn setup(seed: u64, dice: &mut Dice) -> Setup {
    use Routing::*;
    let routing = dice.pick([Key, Key, Key, Key, Table, Table, Busy, Sticky, Sticky, Keyless]);
    let total_timeout = dice.pick(DEADLINES);
    Setup {
        seed,
        delay_max: dice.pick([0, 0, 1, 3]),
        buffer_bytes: dice.pick([2 << 10, 64 << 10]),
        proxies: dice.pick([1, 1, 1, 2]),
        workers_per_proxy: dice.pick(WORKERS),
        backends: dice.pick([1, 2, 3]),
        replicas: dice.pick([1, 2, 2]),
        backend_protocol: dice.pick([Protocol::Http1, Protocol::Http1, Protocol::Http2]),
        routing,
        has_backup: routing != Table && dice.percent(30),
        retries_on_503: dice.percent(25),
        aborts_on_close: dice.percent(15),
        retries: dice.pick([0, 1, 1, 1, 2]),
        total_timeout,
        head_timeout: total_timeout / dice.pick([1, 1, 1, 2]),
        client_idle_timeout: dice.pick([1_000, 75_000]),
        connections_max: dice.pick([2, 1_024, 1_024, 1_024]),
        held_requests_max: dice.pick([4, 10_000, 10_000]),
        slow_start: if seed % 4 == 3 { 3_000 } else { 0 },
        queue: (seed % 5 == 2).then(|| QueueOptions {
            open_max: dice.pick([1, 2, 4]),
            waiting_max: dice.pick([0, 8, 1_000, 1_000]),
            time: Duration::from_millis(dice.pick([300, 5_000])),
        }),
        spreads: seed % 7 == 3,
        ..Setup::default()
    }
}

struct Planner {
    plan: Plan,
    dice: Dice,
    now: Millis,
    list: Vec<Listing>,
    fault_kinds: Vec<FaultKind>,
    has_changes: bool,
    has_long_outage: bool,
    stream_percent: u64,
    upload_percent: u64,
    impatient_percent: u64,
    slow_percent: u64,
    http2_percent: u64,
}

impl Planner {
    /// Most seeds turn on a group of features that act on each other. Independent choices seldom have a whole group.
    fn choose_theme(&mut self) {
        use FaultKind::*;
        let (setup, dice) = (&mut self.plan.setup, &mut self.dice);
        match dice.0.below(8) {
            // Clients leave while their requests are retried.
            0 => {
                (self.impatient_percent, self.http2_percent, setup.retries_on_503) = (70, 0, true);
                self.fault_kinds = vec![Restart, CrashAfterApply, Errors];
            }
            // Keys fail over from a dead host.
            1 => {
                (setup.routing, setup.backends, setup.replicas) = (Routing::Key, 2, 2);
                (self.fault_kinds, self.has_changes, self.stream_percent) = (vec![Cut], false, 0);
            }
            // Streams begin on connections that time out as idle.
            2 => {
                (self.stream_percent, self.http2_percent, setup.client_idle_timeout) = (20, 100, 300);
                (self.fault_kinds, self.has_changes) = (Vec::new(), false);
            }
            // A backend is ejected, and returns.
            3 => {
                setup.routing = Routing::Key;
                setup.backends = 2;
                setup.replicas = 2;
                setup.workers_per_proxy = dice.pick([1, 8, 32]);
                self.fault_kinds = vec![dice.pick([Errors, Errors, Restart, Cut, Truncate, CrashAfterApply])];
                self.has_long_outage = true;
            }
            _ => {}
        }
    }

    /// Backend 0 fails for the first half of many reads. The reads take turns among its keys, and go to any worker.
    fn add_long_outage(&mut self) {
        let Plan { setup, requests, faults, .. } = &mut self.plan;
        let length = RETURN_READS * RETURN_READ_PAUSE;
        let outage = length / 4 + self.dice.time([length / 4]);
        faults.push(Fault { at: self.now + 200, length: outage, backend: 0, kind: self.fault_kinds[0] });
        let workers = self.dice.pick([2, setup.workers()]).min(setup.workers());
        for step in 0..RETURN_READS {
            let read = Request::new(self.now + step * RETURN_READ_PAUSE, Operation::Get);
            let key = step as usize * setup.backends % KEYS;
            requests.push(Request { key, worker: self.dice.0.index(workers), ..read });
        }
        self.now += length;
    }

    /// Reads that make key 0 hot. Only its response shows that the last one is an event stream.
    fn add_hot_key(&mut self) {
        self.now = HOT_READS + self.dice.time([4]);
        self.plan.requests.extend((0..self.now).map(|at| Request::new(at, Operation::Get)));
        self.plan
            .requests
            .push(Request::new(self.now, Operation::Events { length: 80, is_announced: false }));
    }

    /// A fault, a change or both, with requests before, meanwhile and afterwards.
    fn add_episode(&mut self) {
        self.now += self.dice.time([100, 1_000, 4_000]);
        self.add_requests(self.now);
        if self.dice.percent(40) {
            self.add_slow_write();
        }
        self.now += self.dice.time([0, 10, 200]);
        let (start, length) = (self.now, 1 + self.dice.time([50, 600, 2_000, 6_000]));
        if !self.fault_kinds.is_empty() && self.dice.percent(75) {
            self.add_fault(length);
        }
        if self.has_changes && self.dice.percent(75) {
            self.now += self.dice.time([0, 0, 300, length]);
            self.add_change();
        }
        if self.dice.percent(35) {
            self.add_reads_and_write(start, length);
        } else {
            for offset in
                [self.dice.time([10, 200]), self.dice.time([length]), length + self.dice.time([10, 500])]
            {
                self.add_requests(start + offset);
            }
        }
        // Otherwise the next episode overlaps this one.
        if self.dice.percent(70) {
            self.now = self.now.max(start + length);
        }
    }

    fn add_fault(&mut self, length: Millis) {
        let backend = self.dice.mostly_first(self.plan.setup.backends + 1);
        let kind = self.fault_kinds[self.dice.0.index(self.fault_kinds.len())];
        let length = if kind == FaultKind::CloseIdle { 0 } else { length };
        if self.plan.faults.iter().all(|other| other.backend != backend || other.end() < self.now) {
            self.plan.faults.push(Fault { at: self.now, length, backend, kind });
        }
        if kind == FaultKind::CrashAfterApply {
            self.add_write_that_must_not_be_resent();
        }
    }

    /// A read leaves an idle connection. A write loses its response there, and its client counts as gone for a resend.
    fn add_write_that_must_not_be_resent(&mut self) {
        let read = Request::new(self.now.saturating_sub(30), Operation::Get);
        let write =
            Request { conduct: Conduct::HalfCloses, work: 5, ..Request::new(self.now, Operation::Put) };
        self.plan.requests.extend([read, write]);
    }

    fn add_change(&mut self) {
        use Listing::*;
        let routing = self.plan.setup.routing;
        let change = if self.dice.percent(15) {
            Change::Reload { renews_connections: self.dice.percent(50) }
        } else if routing == Routing::Table && self.dice.percent(85) {
            Change::Move { key: self.dice.mostly_first(KEYS), copy_time: self.dice.time([50, 1_000, 4_000]) }
        } else {
            let backend = self.dice.mostly_first(self.list.len());
            let is_last_owner = self.list.iter().filter(|listing| listing.has_keys()).count() == 1;
            self.list[backend] = match (self.list[backend], is_last_owner) {
                (Active, false) => self.dice.pick([Dead, Drained, Stopped, Removed]),
                (Active, true) => self.dice.pick([Dead, Stopped]),
                _ => Active,
            };
            Change::List(backend, self.list[backend])
        };
        self.plan.changes.push((self.now, change));
    }

    /// A write that is probably under way when the disturbance begins, and a read of its value.
    fn add_slow_write(&mut self) {
        let write =
            Request { operation: Operation::Put, work: self.dice.time([600]), ..self.request(self.now) };
        let read = Request { key: write.key, ..Request::new(self.now + 3 * write.work + 50, Operation::Get) };
        self.plan.requests.extend([write, read]);
    }

    /// Steady reads, from which one worker learns of the disturbance, and a write just after it. Half of these series have
    /// two keys of one backend, because errors for one key eject no backend.
    fn add_reads_and_write(&mut self, start: Millis, length: Millis) {
        let (key, end) = (self.dice.mostly_first(KEYS), start + length + self.dice.time([200]));
        let keys = [key, (key + self.dice.pick([0, self.plan.setup.backends])) % KEYS];
        let read = |step| Request {
            key: keys[step as usize % 2],
            ..Request::new(start + step * length / STEADY_READS, Operation::Get)
        };
        self.plan.requests.extend((0..STEADY_READS).map(read).chain([Request::new(end, Operation::Put)]));
    }

    /// One request, or a burst or a series of equal ones.
    fn add_requests(&mut self, at: Millis) {
        let request = self.request(at);
        let count = if self.dice.percent(1) { LARGE_BURST } else { self.dice.pick([0, 1, 1, 1, 1, 1, 2, 6]) };
        let pause = self.dice.time([0, 0, 20, 500]);
        self.plan.requests.extend((0..count as u64).map(|step| Request { at: at + step * pause, ..request }));
    }

    fn request(&mut self, at: Millis) -> Request {
        use Operation::*;
        let (dice, setup) = (&mut self.dice, &self.plan.setup);
        let operation = if dice.percent(self.stream_percent) {
            let length = dice.pick([800, 3_000, 30_000]);
            let events = Events { length, is_announced: dice.percent(50) };
            dice.pick([Stream { length }, Stream { length }, events])
        } else if setup.backend_protocol == Protocol::Http2 && dice.percent(40) {
            Call { deadline: dice.pick(DEADLINES) }
        } else {
            dice.pick([Get, Get, Put, Put, Post, Post, Delete])
        };
        let (worker, key) = (dice.mostly_first(setup.workers()), dice.mostly_first(KEYS));
        let mut request = Request { worker, key, ..Request::new(at, operation) };
        if request.is_grpc(setup) || dice.percent(self.http2_percent) {
            request.protocol = Protocol::Http2;
        }
        if request.is_stream() {
            return request;
        }
        if dice.percent(self.slow_percent) {
            request.work = dice.time([20, 400, 1_500]);
        }
        if dice.percent(self.upload_percent) {
            request.bytes = dice.pick([REPLAY_BYTES / 2, 3 * REPLAY_BYTES]);
            request.upload_pause = if request.has_body() { dice.time([0, 50, 900]) } else { 0 };
        }
        if dice.percent(self.impatient_percent) {
            use Conduct::*;
            let time = dice.time([5, 250, 1_500]);
            request.conduct = dice.pick([
                HalfCloses,
                ClosesAfter(time),
                ClosesAfter(time),
                ResetsAfter(time),
                StopsReading(time),
            ]);
        }
        request
    }

    /// Restores the list. Then a burst reads every key, writes, and joins the room of key 0 at every worker.
    fn add_calm_phase(&mut self) {
        let Plan { setup, requests, changes, .. } = &mut self.plan;
        let end = requests.iter().map(|request| request.at).fold(self.now, Millis::max) + 100;
        let changed = (0..setup.backends).filter(|backend| self.list[*backend] != Listing::Active);
        changes.extend(changed.map(|backend| (end, Change::List(backend, Listing::Active))));
        let calm = |operation| Request { is_calm: true, ..Request::new(0, operation) };
        requests.extend((0..KEYS).map(|key| Request { key, ..calm(Operation::Get) }));
        for worker in 0..setup.workers() {
            requests.push(Request { worker, ..calm(Operation::Post) });
            if self.stream_percent > 0 {
                let stream = calm(Operation::Stream { length: 1_000 });
                requests.push(Request { at: 500, worker, protocol: setup.backend_protocol, ..stream });
            }
        }
    }
}

pub(crate) struct Dice(pub(crate) Rng);

impl Dice {
    pub(crate) fn percent(&mut self, percent: u64) -> bool {
        self.0.below(100) < percent
    }

    pub(crate) fn pick<T: Copy, const N: usize>(&mut self, choices: [T; N]) -> T {
        choices[self.0.index(N)]
    }

    /// A time up to one of these bounds.
    fn time<const N: usize>(&mut self, bounds: [Millis; N]) -> Millis {
        let bound = self.pick(bounds);
        self.0.below(bound + 1)
    }

    fn mostly_first(&mut self, count: usize) -> usize {
        if self.percent(60) { 0 } else { self.0.index(count) }
    }
}
