//! Fixed plans, each for one rule of the request path. Every run must also keep all invariants.

mod hot_keys;
mod store;

use std::ops::Range;

use ringway_proxy::Reason;

use crate::faults::FaultKind::{CrashAfterApply, Cut, Errors, Hang, LoseSyns, Pause, Restart};
use crate::faults::{Change, Fault, FaultKind, Listing};
use crate::history::{Event, Head, History, Record};
use crate::layer::Layer;
use crate::plan::Operation::{Call, Get, Post, Put, Stream};
use crate::plan::Protocol::{Http1, Http2};
use crate::plan::{
    CONNECT_TIMEOUT, Conduct, LOSS_DELAY, Millis, Operation, Plan, Protocol, Request, Routing, Setup,
};
use crate::{invariants, world};

const CALL: Operation = Call { deadline: 10_000 };
/// A write that must not be repeated, for each protocol of backends.
const WRITES: [(Protocol, Operation); 2] = [(Http1, Post), (Http2, CALL)];

#[test]
fn lost_syns_move_no_key() {
    for (protocol, write) in WRITES {
        for (backends, lost) in [(1, 3), (2, 1), (2, 3)] {
            let history =
                plan(pool(backends, protocol)).fault(LoseSyns(lost), 1..5_000).request(10, write).run();
            history
                .expect(0.., |it| it.served_by() == Some(0) && it.time() <= LOSS_DELAY * Millis::from(lost));
        }
    }
}

#[test]
fn dead_host_costs_one_connect_timeout() {
    for (protocol, write) in WRITES {
        let history = plan(pool(2, protocol)).fault(Cut, 1..9_000).series(10..6_000, write).run();
        history.expect(0.., |it| it.served_by() == Some(1) && it.ended <= it.began.max(10 + CONNECT_TIMEOUT));
    }
}

#[test]
fn pause_of_the_only_backend_fails_no_call() {
    for first_call in [0, 200] {
        let history = plan(pool(1, Http2)).fault(Pause, 100..4_000).series(first_call..5_000, CALL).run();
        history.expect(0.., Record::has_succeeded);
    }
}

#[test]
fn unsent_call_leaves_a_paused_backend_after_the_connect_timeout() {
    let history = plan(pool(2, Http2)).fault(Pause, 1..5_000).request(10, CALL).run();
    history.expect(0.., |it| it.served_by() == Some(1) && it.time() == CONNECT_TIMEOUT);
}

#[test]
fn short_restart_of_the_only_backend_is_hidden() {
    for (protocol, write) in WRITES {
        let history = plan(pool(1, protocol)).fault(Restart, 150..1_650).series(0..3_000, write).run();
        history.expect(0.., Record::has_succeeded);
    }
}

#[test]
fn old_outage_of_the_only_backend_fails_requests_within_one_redial() {
    for (protocol, write) in WRITES {
        let history = plan(pool(1, protocol)).fault(Restart, 1..9_000).series(10..6_000, write).run();
        history.expect(0.., |it| {
            it.head == Some(Head::Proxy(Reason::UpstreamRefused)) && it.ended <= it.began.max(2_010) + 32
        });
    }
}

#[test]
fn new_connection_without_a_request_is_closed_at_once() {
    for (kind, conduct) in
        [(Restart, Conduct::Waits), (Cut, Conduct::Waits), (LoseSyns(1), Conduct::ClosesAfter(5))]
    {
        let write = Request { conduct, ..Request::new(10, Post) };
        let history = plan(pool(2, Http1)).fault(kind, 1..1_500).with(write).run();
        let connected = history.events.iter().find_map(|(at, event)| match event {
            Event::Connected(link) if link.backend == 0 => Some((*at, Event::Dropped(*link))),
            _ => None,
        });
        assert!(history.events.contains(&connected.unwrap()), "{kind:?}");
    }
}

#[test]
fn new_connection_is_closed_if_its_request_has_got_a_returned_one() {
    let plan = plan(pool(1, Http1)).with(Request { work: 100, ..Request::new(0, Get) });
    let history = plan.fault(LoseSyns(1), 5..500).request(10, Get).run();
    let drops = history.events.iter().filter(|it| matches!(it, (260, Event::Dropped(_))));
    assert_eq!((history.records[1].ended, drops.count()), (100, 2), "both sockets of the dial");
}

#[test]
fn request_with_a_short_timeout_takes_a_returned_connection_without_awaiting_its_dial() {
    let run = |setup| {
        let get = |at| Request { protocol: Http2, ..Request::new(at, Get) };
        plan(setup).with(get(0)).fault(LoseSyns(1), 900..2_000).with(get(1_000)).with(get(1_000)).run()
    };
    let wait = |history: &History| history.records[2].sends[0].at.abs_diff(history.records[1].sends[0].at);
    let setup = Setup { delay_max: 40, ..pool(1, Http1) };
    let patient = run(setup);
    let round_trip = patient.sockets.values().map(|it| it.connected - it.dialed).next().unwrap();
    assert!(round_trip > 0, "the seed must draw a delay");
    assert_eq!(wait(&patient), 2 * round_trip);
    let short = 3 * round_trip;
    for setup in [Setup { total_timeout: short, ..setup }, Setup { head_timeout: short, ..setup }] {
        assert_eq!(wait(&run(setup)), round_trip, "{setup:?}");
    }
}

#[test]
fn silent_shared_connection_gets_no_new_calls() {
    let history = plan(pool(2, Http2)).fault(Cut, 50..30_000).series(0..4_000, CALL).run();
    // The call at 100 ms is the first one without a response.
    history.expect(0.., |it| it.began < 100 + LOSS_DELAY || it.served_by() == Some(1));
}

#[test]
fn silence_on_one_worker_keeps_the_calls_of_the_others_off_a_dead_link() {
    let call = |at, worker| Request { worker, protocol: Http2, ..Request::new(at, CALL) };
    let mut plan = plan(Setup { workers_per_proxy: 8, ..pool(2, Http2) }).fault(Cut, 50..30_000);
    for worker in 0..8 {
        plan = plan.with(call(0, worker));
    }
    plan = plan.with(call(100, 0));
    for worker in 1..8 {
        plan = plan.with(call(110 + LOSS_DELAY, worker));
    }
    plan.run().expect(9.., |it| it.served_by() == Some(1) && it.sends.len() == 1);
}

#[test]
fn slow_call_on_one_worker_costs_the_others_no_connection() {
    let call = |at, worker| Request { worker, protocol: Http2, ..Request::new(at, CALL) };
    let plan = plan(Setup { workers_per_proxy: 2, ..pool(1, Http2) }).with(call(0, 1));
    let history = plan.with(Request { work: 2_000, ..call(100, 0) }).with(call(1_000, 1)).run();
    history.expect(0.., Record::has_succeeded);
    assert_eq!(history.sockets.len(), 2);
    assert!(history.records[2].time() < LOSS_DELAY);
}

#[test]
fn silent_shared_connection_keeps_its_open_streams() {
    let stream = Request { protocol: Http2, ..Request::new(0, Stream { length: 5_000 }) };
    let history = plan(pool(1, Http2)).with(stream).fault(Cut, 50..700).series(100..2_000, CALL).run();
    history.expect(0.., Record::has_succeeded);
}

#[test]
fn expired_call_on_a_silent_connection_is_not_applied_after_a_later_call() {
    for has_stream in [false, true] {
        for gap in (300..6_000).step_by(350) {
            for deadline in [100, 500, 1_000] {
                let first = if has_stream { Stream { length: 40_000 } } else { CALL };
                let plan = plan(pool(1, Http2)).with(Request { protocol: Http2, ..Request::new(0, first) });
                let history = plan.fault(Cut, 50..50 + gap).series(100..gap + 2_000, Call { deadline }).run();
                assert!(history.records[0].has_succeeded());
                history.expect(1.., |old| {
                    let later = history.records.iter().filter(|it| it.began > old.ended);
                    later.flat_map(|it| &it.applied).all(|at| old.applied.iter().all(|old| old <= at))
                });
            }
        }
    }
}

#[test]
fn session_stays_at_a_backend_that_loses_syns_or_pauses() {
    for (protocol, kind) in [(Http1, LoseSyns(3)), (Http2, LoseSyns(3)), (Http1, Pause), (Http2, Pause)] {
        // The first request's connection has been closed as idle before the fault.
        let (plan, backend) = session(pool(2, protocol));
        let history = plan.fault_at(backend, kind, 40_000..44_000).series(40_010..42_000, Post).run();
        history.expect(0.., |it| it.served_by() == Some(backend));
    }
}

#[test]
fn session_stays_in_a_gap_below_two_connect_timeouts() {
    for length in (100..=1_700).step_by(200) {
        let (plan, backend) = session(Setup::default());
        let history = plan.fault_at(backend, Cut, 40_000..40_000 + length).series(40_010..45_000, Post).run();
        history.expect(0.., |it| it.served_by() == Some(backend));
    }
}

#[test]
fn session_leaves_a_backend_that_stays_down() {
    for kind in [Cut, Restart] {
        let (plan, backend) = session(Setup::default());
        let history = plan.fault_at(backend, kind, 40_000..60_000).request(40_010, Post).run();
        history.expect(1.., |it| it.served_by() == Some(1 - backend));
    }
}

#[test]
fn sticky_post_is_not_sent_after_its_deadline() {
    for total_timeout in [10, 500, 1_000, 1_500, 2_000, 3_000] {
        for kind in [Cut, Restart] {
            let (plan, backend) = session(Setup { total_timeout, ..Setup::default() });
            // Other users give the second backend an idle connection, on which a late attempt would leave at once.
            let plan =
                (0..12).fold(plan, |plan, _| plan.with(Request { key: 1, ..Request::new(39_000, Get) }));
            let plan =
                plan.fault_at(backend, Restart, 39_500..39_600).fault_at(backend, kind, 40_000..60_000);
            plan.request(40_010, Post).run().expect(13.., |it| it.has_succeeded() || it.sends.is_empty());
        }
    }
}

#[test]
fn deadline_below_the_connect_timeout_reaches_the_backup() {
    for (protocol, operation) in [(Http1, Get), (Http1, Post), (Http2, Call { deadline: 500 })] {
        let setup = Setup { has_backup: true, total_timeout: 500, ..pool(1, protocol) };
        let history = plan(setup).fault(Cut, 1..9_000).series(10..6_000, operation).run();
        history.expect(0.., |it| it.began < 10 + CONNECT_TIMEOUT || it.served_by() == Some(setup.spare()));
    }
}

#[test]
fn write_that_has_waited_is_not_sent_after_a_close_at_any_time() {
    let waits: [fn() -> Plan; 4] = [
        || {
            plan(Setup { routing: Routing::Table, ..Setup::default() })
                .change(1, Change::Move { key: 0, copy_time: 900 })
        },
        || {
            plan(Setup { connections_max: 1, ..pool(1, Http1) })
                .with(Request { work: 900, ..Request::new(0, Get) })
        },
        || plan(pool(1, Http1)).fault(Restart, 1..900),
        || plan(pool(2, Http1)).fault(Cut, 1..5_000),
    ];
    for wait in waits {
        for conduct in
            [1, 100, 249, 251, 880].map(Conduct::ClosesAfter).into_iter().chain([Conduct::HalfCloses])
        {
            let history = wait().with(Request { conduct, ..Request::new(10, Put) }).run();
            history.expect(history.records.len() - 1.., |it| {
                let has_503 = matches!(it.head, Some(Head::Proxy(reason)) if reason.status() == 503);
                it.sends.is_empty() && (has_503 || conduct != Conduct::HalfCloses)
            });
        }
    }
}

#[test]
fn write_that_a_layer_has_delayed_is_not_sent_after_a_close() {
    for (delay, hides_size) in [(0, false), (0, true), (900, false), (900, true)] {
        let setup = Setup { layer: Some(Layer { delay, hides_size, ..Layer::default() }), ..pool(1, Http1) };
        let write = Request { conduct: Conduct::HalfCloses, ..Request::new(10, Put) };
        // The invariants know no wait in a layer.
        let history = world::run(plan(setup).with(write));
        history.expect(0.., |it| match delay {
            0 => it.has_succeeded(),
            _ => it.sends.is_empty() && it.head == Some(Head::Proxy(Reason::ClientClosed)),
        });
    }
}

#[test]
fn call_whose_deadline_has_passed_in_a_layer_is_not_sent() {
    let setup = Setup { layer: Some(Layer { delay: 900, ..Layer::default() }), ..pool(1, Http2) };
    let history = world::run(plan(setup).request(10, Call { deadline: 500 }));
    history.expect(0.., |it| it.sends.is_empty());
}

#[test]
fn write_of_a_half_closed_client_is_not_retried() {
    let write = Request { conduct: Conduct::HalfCloses, work: 50, ..Request::new(10, Put) };
    let history = plan(pool(1, Http1)).request(0, Get).with(write).fault(CrashAfterApply, 20..70).run();
    history.expect(1.., |it| it.sends.len() == 1 && it.head == Some(Head::Proxy(Reason::OutcomeUnknown)));
}

#[test]
fn write_of_a_half_closed_client_is_sent_after_a_first_dial_unless_closes_abort() {
    for (protocol, aborts_on_close) in [(Http1, false), (Http2, false), (Http1, true), (Http2, true)] {
        let write = Request { conduct: Conduct::HalfCloses, ..Request::new(10, Put) };
        let history = plan(Setup { aborts_on_close, ..pool(1, protocol) }).with(write).run();
        history.expect(0.., |it| if aborts_on_close { it.sends.is_empty() } else { it.has_succeeded() });
    }
}

#[test]
fn hanging_backend_delays_no_key_of_another_backend() {
    let other_key = Request { key: 1, ..Request::new(3_000, Post) };
    let history = plan(Setup::default()).fault(Hang, 1..20_000).series(0..3_000, Post).with(other_key).run();
    history.expect(30.., |it| it.has_succeeded() && it.time() == 0);
}

#[test]
fn write_that_queues_behind_a_dial_has_waited() {
    let write = Request { conduct: Conduct::ClosesAfter(5), work: 100, ..Request::new(10, Put) };
    let plan = plan(Setup { connections_max: 2, ..pool(1, Http1) }).request(0, Get);
    let history = [write; 4].into_iter().fold(plan, Plan::with).run();
    assert_eq!(history.records[1..].iter().flat_map(|it| &it.sends).count(), 2);
}

#[test]
fn websocket_that_crosses_an_idle_timeout_stays_open() {
    for protocol in [Http1, Http2] {
        let requests = [Request::new(0, Get), Request::new(400, Stream { length: 20_000 })]
            .map(|it| Request { protocol, ..it });
        let plan = plan(Setup { client_idle_timeout: 300, ..Setup::default() });
        requests.into_iter().fold(plan, Plan::with).run().expect(0.., Record::has_succeeded);
    }
}

#[test]
fn websocket_of_a_session_stays_open_until_its_backend_is_removed() {
    let (plan, backend) = session(Setup::default());
    let plan =
        plan.request(10, Stream { length: 100_000 }).change(100, Change::List(backend, Listing::Drained));
    let history = plan.change(30_000, Change::List(backend, Listing::Removed)).run();
    history.expect(1.., |it| (30_000..=40_000).contains(&it.ended));
}

#[test]
fn websocket_to_a_backend_declared_dead_ends_only_if_the_backend_is_silent() {
    // The stream has a message after each quarter of its length. If all backends look dead, their health is ignored.
    for (length, dead_backends, stays) in [(19_000, 1, true), (100_000, 1, false), (100_000, 2, true)] {
        let (mut plan, backend) = session(Setup::default());
        for dead in [backend, 1 - backend].into_iter().take(dead_backends) {
            plan = plan.change(100, Change::List(dead, Listing::Dead));
        }
        plan.request(10, Stream { length }).run().expect(1.., |it| it.has_succeeded() == stays);
    }
}

/// The share of [`warming`]'s slow start after which backend 1 takes key 1.
const KEY_1_DELAY: Millis = 12_343;

#[test]
fn slow_start_moves_a_key_at_one_moment_for_all_workers_even_after_idle_time_and_a_reload() {
    for (absence, replicas) in
        [(Listing::Dead, 1), (Listing::Stopped, 2), (Listing::Drained, 2), (Listing::Removed, 1)]
    {
        let plan = plan(Setup { replicas, proxies: 2, workers_per_proxy: 2, ..warming() })
            .change(100, Change::List(1, absence))
            .change(1_000, Change::List(1, Listing::Active))
            .change(9_000, Change::Reload { renews_connections: true });
        let post = |step: usize| Request { worker: step % 4, ..of_key_1(step as Millis * 100, Post) };
        let history = (50..250).map(post).fold(plan, Plan::with).run();
        history.expect(0.., |it| it.served_by() == Some(if it.began < 1_000 + KEY_1_DELAY { 2 } else { 1 }));
    }
}

#[test]
fn refused_connection_starts_a_slow_start_and_an_ejection_does_not() {
    for (fault, at_10_s) in [(Restart, 2), (Errors, 1)] {
        let plan = plan(warming()).fault_at(1, fault, 50..3_000);
        let history = (0..200).map(|step| of_key_1(step * 100, Get)).fold(plan, Plan::with).run();
        assert_eq!(
            [0, 100, 199].map(|at| history.records[at].served_by()),
            [1, at_10_s, 1].map(Some),
            "{fault:?}"
        );
    }
}

#[test]
fn warming_owner_takes_the_requests_that_no_other_backend_accepts() {
    let plan = rejoin(warming()).fault_at(0, Restart, 1..9_000).fault_at(2, Restart, 1..9_000);
    plan.with(of_key_1(2_000, Post)).run().expect(0.., |it| it.served_by() == Some(1) && it.time() == 0);
}

#[test]
fn slow_start_applies_to_new_keys_of_busy() {
    let history = rejoin(Setup { routing: Routing::Busy, ..warming() }).with(of_key_1(2_000, Post)).run();
    history.expect(0.., |it| it.served_by() == Some(2));
}

#[test]
fn room_moves_at_its_moment_of_a_slow_start() {
    let history = rejoin(warming()).with(of_key_1(500, Stream { length: 30_000 })).run();
    history.expect(0.., |it| it.served_by() == Some(2) && it.ended.abs_diff(1_000 + KEY_1_DELAY) <= 200);
}

#[test]
fn stream_without_follow_key_ends_by_itself_while_new_requests_move() {
    for (protocol, listing) in
        [Http1, Http2].into_iter().flat_map(|it| [(it, Listing::Drained), (it, Listing::Removed)])
    {
        for keeps_streams in [false, true] {
            let history = plan(Setup { keeps_streams, ..pool(2, protocol) })
                .with(Request { protocol, ..Request::new(0, Stream { length: 14_000 }) })
                .change(1_000, Change::List(0, listing))
                .request(2_000, Get)
                .run();
            assert_eq!(history.records[0].has_succeeded(), keeps_streams, "{protocol:?}, {listing:?}");
            history.expect(1.., |it| it.served_by() == Some(1));
        }
    }
}

fn warming() -> Setup {
    Setup { slow_start: 20_000, ..pool(3, Http1) }
}

/// Backend 1 leaves the list, and joins after 1 s.
fn rejoin(setup: Setup) -> Plan {
    plan(setup).change(100, Change::List(1, Listing::Removed)).change(1_000, Change::List(1, Listing::Active))
}

/// Key 0 has no delay.
fn of_key_1(at: Millis, operation: Operation) -> Request {
    Request { key: 1, ..Request::new(at, operation) }
}

fn pool(backends: usize, backend_protocol: Protocol) -> Setup {
    Setup { backends, backend_protocol, ..Setup::default() }
}

fn plan(setup: Setup) -> Plan {
    Plan { setup, ..Plan::default() }
}

/// A plan whose first request begins a sticky session, and the backend of that session.
fn session(setup: Setup) -> (Plan, usize) {
    let login = || plan(Setup { routing: Routing::Sticky, ..setup }).request(0, Get);
    (login(), login().run().records[0].served_by().unwrap())
}

impl Plan {
    fn with(mut self, request: Request) -> Self {
        self.requests.push(request);
        self
    }

    fn request(self, at: Millis, operation: Operation) -> Self {
        self.with(Request::new(at, operation))
    }

    /// A request every 100 ms.
    fn series(self, time: Range<Millis>, operation: Operation) -> Self {
        time.step_by(100).fold(self, |plan, at| plan.request(at, operation))
    }

    /// A fault of the owner of key 0.
    fn fault(self, kind: FaultKind, time: Range<Millis>) -> Self {
        self.fault_at(0, kind, time)
    }

    fn fault_at(mut self, backend: usize, kind: FaultKind, time: Range<Millis>) -> Self {
        self.faults.push(Fault { at: time.start, length: time.end - time.start, backend, kind });
        self
    }

    fn change(mut self, at: Millis, change: Change) -> Self {
        self.changes.push((at, change));
        self
    }

    #[track_caller]
    fn run(self) -> History {
        let history = world::run(self);
        if let Some(violation) = invariants::check(&history).violations.first() {
            panic!("{}\nThe run breaks {violation}", violation.context(&history));
        }
        history
    }
}

impl History {
    #[track_caller]
    fn expect(&self, requests: std::ops::RangeFrom<usize>, is_right: impl Fn(&Record) -> bool) {
        assert!(requests.start < self.records.len(), "the plan has no request {}", requests.start);
        if let Some(record) = self.records[requests].iter().find(|record| !is_right(record)) {
            let end = self.events.partition_point(|(at, _)| *at <= record.ended);
            panic!("{:?}\n{}\nUnexpected: {record:?}", self.plan.setup, self.show(0..end));
        }
    }
}

impl Record {
    fn time(&self) -> Millis {
        self.ended - self.began
    }
}
