//! `queue` and `spread`.

use std::time::Duration;

use ringway_proxy::QueueOptions;

use super::*;

const WORK: Millis = 25;

#[test]
fn quiet_key_waits_one_turn_behind_a_flood_from_all_workers_and_only_the_flood_is_refused() {
    for (protocol, write) in WRITES {
        let queue = Some(QueueOptions { waiting_max: 60, ..QueueOptions::new(2) });
        let setup = Setup { queue, has_backup: true, retries_on_503: true, ..queued(protocol) };
        let plan = plan(setup).flood(0, 100, write).change(200, Change::Reload { renews_connections: true });
        let quiet = |step: Millis| Request { key: 2, work: WORK, ..Request::new(5 + step * 100, write) };
        let history = (0..7).map(quiet).fold(plan, Plan::with).run();
        history.expect(100.., |it| it.served_by() == Some(0) && it.time() <= 2 * WORK);
        history.expect(0.., |it| it.served_by() == Some(0) || it.is_refused(Reason::QueueFull));
        let counts =
            ["ringway_queue_refusals_total", "ringway_retries_total", "ringway_upstream_failures_total"];
        assert_eq!(counts.map(|name| history.metrics[name]), [39.0, 0.0, 0.0]);
    }
}

#[test]
fn session_waits_one_turn_behind_a_flood_without_cookies() {
    for (protocol, operation) in [(Http1, Get), (Http1, Post), (Http2, Put)] {
        let plan = plan(Setup { routing: Routing::Sticky, ..queued(protocol) }).with(of_key_1(0, Get));
        let history = plan.flood(100, 200, operation).with(of_key_1(110, operation)).run();
        history.expect(201.., |it| it.has_succeeded() && it.time() <= 2 * WORK);
    }
}

#[test]
fn wait_ends_after_the_queue_time_or_half_of_total_timeout_whatever_head_timeout_is() {
    let reason = Reason::QueueTimeout;
    for (total_timeout, end) in [(15_000, 510), (320, 160)] {
        let queue = Some(QueueOptions { time: Duration::from_millis(510), ..QueueOptions::new(1) });
        let setup = Setup { queue, total_timeout, head_timeout: 2 * WORK, ..queued(Http1) };
        let history = plan(setup).flood(0, 30, Post).run();
        history
            .expect(0.., |it| it.has_succeeded() || (it.head, it.ended) == (Some(Head::Proxy(reason)), end));
        assert!(history.records.iter().any(|it| it.is_refused(reason)));
    }
}

#[test]
fn flood_whose_waits_leave_too_little_time_for_its_work_ejects_no_backend() {
    for (protocol, work) in [(Http1, 3_000), (Http1, 4_500), (Http2, 4_000)] {
        let setup = Setup { total_timeout: 5_000, head_timeout: 5_000, ..queued(protocol) };
        let request = |step: Millis| Request { work, ..Request::new(step * 170, Post) };
        let history = (0..200).map(request).fold(plan(setup), Plan::with).run();
        history.expect(0.., |it| it.sends.iter().all(|send| send.link.backend == 0));
    }
}

#[test]
fn waiting_writes_of_a_killed_backend_reach_the_next_owner() {
    for (protocol, write) in WRITES {
        let history = plan(queued(protocol)).flood(0, 100, write).fault(Restart, 10..9_000).run();
        assert_eq!(history.records.iter().filter(|it| it.served_by() == Some(1)).count(), 98, "{protocol:?}");
    }
}

#[test]
fn waiting_requests_follow_their_key_although_no_place_becomes_free() {
    let lists =
        [Listing::Dead, Listing::Drained, Listing::Removed].map(|it| (Routing::Key, Change::List(0, it), 1));
    let row = (Routing::Table, Change::Move { key: 0, copy_time: 50 }, 2);
    for (routing, change, backend) in lists.into_iter().chain([row]) {
        let history =
            blocked(Setup { routing, ..queued(Http1) }).flood(10, 8, Post).change(100, change).run();
        history.expect(2.., |it| it.served_by() == Some(backend) && it.ended < 600);
    }
}

#[test]
fn waiting_write_keeps_its_deadline_through_a_move() {
    let plan = blocked(Setup { routing: Routing::Table, total_timeout: 4_000, ..queued(Http1) });
    let plan = plan.with(Request { work: 3_000, ..Request::new(10, Post) });
    let history = plan.change(1_500, Change::Move { key: 0, copy_time: 50 }).run();
    history.expect(2.., |it| it.head == Some(Head::Proxy(Reason::Deadline)));
}

#[test]
fn waiting_write_leaves_with_the_room_of_its_key() {
    let plan = blocked(queued(Http1)).request(0, Stream { length: 9_000 }).request(10, Post);
    let history = plan.change(100, Change::List(0, Listing::Drained)).run();
    history.expect(3.., |it| it.served_by() == Some(1));
}

#[test]
fn backend_that_returns_to_the_list_keeps_its_open_requests() {
    let plan = blocked(queued(Http1)).change(50, Change::List(0, Listing::Removed)).flood(60, 2, Get);
    let history = plan.change(100, Change::List(0, Listing::Active)).flood(200, 4, Get).run();
    history.expect(4.., |it| it.served_by() == Some(0) && it.ended > 3_000);
}

#[test]
fn departed_writer_frees_its_place_in_the_queue() {
    for (protocol, conduct) in [
        (Http1, Conduct::ClosesAfter(50)),
        (Http1, Conduct::ResetsAfter(50)),
        (Http2, Conduct::ResetsAfter(50)),
    ] {
        let queue = Some(QueueOptions { waiting_max: 1, ..QueueOptions::new(2) });
        let plan = blocked(Setup { queue, ..queued(Http1) });
        let history =
            plan.with(Request { protocol, conduct, ..Request::new(10, Put) }).request(400, Put).run();
        assert!(history.records[2].sends.is_empty() && history.records[3].has_succeeded(), "{conduct:?}");
    }
}

#[test]
fn sent_request_of_a_departed_client_keeps_its_place_until_the_response_or_head_timeout() {
    for routing in [Routing::Key, Routing::Table] {
        for (operation, work, free_at) in
            [(Get, 900, 900), (Post, 900, 900), (Get, 4_000, 2_000), (Post, 4_000, 2_000)]
        {
            let setup =
                Setup { routing, queue: Some(QueueOptions::new(1)), head_timeout: 2_000, ..queued(Http1) };
            let departed = Request {
                work,
                protocol: Http2,
                conduct: Conduct::ResetsAfter(50),
                ..Request::new(0, operation)
            };
            let history = plan(setup).with(departed).request(100, Get).run();
            history.expect(1.., |it| it.has_succeeded() && it.sends[0].at == free_at);
        }
    }
}

#[test]
fn open_stream_has_no_place_and_an_unfinished_response_has_one() {
    for protocol in [Http1, Http2] {
        let setup = Setup { queue: Some(QueueOptions::new(1)), ..queued(protocol) };
        let stream = Request { protocol, ..Request::new(0, Stream { length: 2_000 }) };
        plan(setup)
            .with(stream)
            .request(100, Get)
            .run()
            .expect(1.., |it| it.has_succeeded() && it.time() == 0);
        let download =
            Request { bytes: 4 << 20, conduct: Conduct::StopsReading(900), ..Request::new(0, Get) };
        plan(setup)
            .with(download)
            .request(100, Get)
            .run()
            .expect(1.., |it| it.has_succeeded() && it.ended >= 900);
    }
}

#[test]
fn grpc_stream_that_does_not_follow_its_key_keeps_its_place() {
    let setup = Setup { queue: Some(QueueOptions::new(1)), keeps_streams: true, ..queued(Http2) };
    let stream = Request { protocol: Http2, ..Request::new(0, Stream { length: 2_000 }) };
    plan(setup)
        .with(stream)
        .request(100, Get)
        .run()
        .expect(1.., |it| it.has_succeeded() && it.ended >= 2_000);
}

#[test]
fn waiting_uploads_do_not_stall_the_open_ones_of_their_http2_connection() {
    let upload = |at: Millis| Request { protocol: Http2, bytes: 600 << 10, ..Request::new(10 + at, Put) };
    (0..12).map(upload).fold(blocked(queued(Http1)), Plan::with).run().expect(0.., Record::has_succeeded);
}

#[test]
fn reads_of_a_hot_key_are_spread_and_its_writes_its_room_and_cold_keys_stay() {
    let plan = plan(spreading()).series(0..30_000, Get).series(0..3_000, Put).with(of_key_1(9_000, Get));
    let history = plan.request(31_000, Stream { length: 9_000 }).series(32_000..39_000, Get).run();
    let reads =
        [0, 1, 2].map(|at| history.records[..300].iter().filter(|it| it.served_by() == Some(at)).count());
    assert!(reads.iter().all(|count| (70..=125).contains(count)), "{reads:?}");
    assert_eq!(history.metrics["ringway_requests_spread_total"], (reads[1] + reads[2]) as f64);
    history.expect(300.., |it| it.served_by() == Some(it.request.key));
}

#[test]
fn spread_read_that_opens_an_event_stream_is_sent_again_to_its_owner_without_a_retry() {
    let events = Operation::Events { length: 40, is_announced: false };
    let history = plan(Setup { retries: 0, ..spreading() }).series(0..3_000, events).run();
    history.expect(0.., |it| it.has_succeeded() && it.served_by() == Some(0));
    assert!(history.records.iter().any(|it| it.sends.len() == 2), "no read was spread");
}

#[test]
fn hot_key_avoids_a_backend_that_is_dead_drained_killed_or_warming() {
    let listed = |listing| plan(spreading()).change(100, Change::List(1, listing));
    let killed = plan(spreading()).fault_at(1, Restart, 100..20_000);
    let warming = rejoin(Setup { slow_start: 20_000, ..spreading() });
    for plan in [listed(Listing::Dead), listed(Listing::Drained), killed, warming] {
        let history = plan.series(2_000..12_000, Get).run();
        history.expect(0.., |it| matches!(it.served_by(), Some(0 | 2)));
        assert!(history.records.iter().filter(|it| it.served_by() == Some(2)).count() >= 30);
    }
}

fn spreading() -> Setup {
    Setup { spreads: true, ..pool(3, Http1) }
}

/// Keys 0 and 2 share backend 0, which has two places.
fn queued(protocol: Protocol) -> Setup {
    Setup { queue: Some(QueueOptions::new(2)), workers_per_proxy: 2, ..pool(2, protocol) }
}

/// Key 2 takes both places of backend 0 for 3 s.
fn blocked(setup: Setup) -> Plan {
    let slow = Request { key: 2, work: 3_000, ..Request::new(5, Post) };
    plan(setup).with(slow).with(slow)
}

impl Plan {
    /// Requests for key 0 at one moment, from two workers.
    fn flood(self, at: Millis, count: usize, operation: Operation) -> Self {
        let request = |number| Request { worker: number % 2, work: WORK, ..Request::new(at, operation) };
        (0..count).map(request).fold(self, Self::with)
    }
}

impl Record {
    fn is_refused(&self, reason: Reason) -> bool {
        self.head == Some(Head::Proxy(reason)) && self.sends.is_empty()
    }
}
