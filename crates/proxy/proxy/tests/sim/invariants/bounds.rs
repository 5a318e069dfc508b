//! Invariant 8: connections, dials, retries and holds stay within their limits, and the metrics add up.

use super::Checker;
use super::Exception::StaleConnection;
use super::Invariant::Bounds;
use crate::faults::{Change, FaultKind, Listing};
use crate::history::{Event, Head, NEVER, Outcome, Record, Sending, SocketLife};
use crate::plan::{LOSS_DELAY, Protocol, Request};

/// Maximum number of dials that a worker has to one backend.
const DIALS_MAX: usize = 16;
/// An HTTP/2 request that its backend has not processed is resent this often.
const UNPROCESSED_RESENDS_MAX: usize = 3;
const GAUGES_OF_OPEN_WORK: [&str; 5] = [
    "ringway_queue_waiting_requests",
    "ringway_requests_in_flight",
    "ringway_held_requests",
    "ringway_held_bytes",
    "ringway_tunnels",
];

impl Checker<'_> {
    pub(super) fn check_retries(&mut self, record: &Record) {
        let (history, setup) = (self.history, self.setup);
        let is_closing = |kind| matches!(kind, FaultKind::CloseIdle | FaultKind::Restart);
        let may_be_unprocessed = (setup.backend_protocol == Protocol::Http2 || setup.multiplexes)
            && history.faults_between(record.began, record.ended).any(|fault| is_closing(fault.kind));
        let pools = 1 + usize::from(setup.has_backup) + history.holds_of(record).count();
        let mut sends_max =
            pools * (1 + setup.retries) + usize::from(may_be_unprocessed) * UNPROCESSED_RESENDS_MAX;
        sends_max += usize::from(self.may_undo_spread(record));
        // A request that leaves a dead owner uses no retry.
        let has_died = |send: &&Sending| {
            let is_death = |change: &Change| matches!(change, Change::List(it, Listing::Dead) if *it == send.link.backend);
            history
                .changes
                .iter()
                .any(|(at, change)| (send.at..=record.ended).contains(at) && is_death(change))
        };
        sends_max += record.sends.iter().filter(has_died).count();
        if record.sends.len() > sends_max {
            let has_closed = |pair: &[Sending]| history.sockets[&pair[0].link.port].dropped <= pair[1].at;
            let closed = record.sends.windows(2).filter(|pair| has_closed(pair)).count();
            let may_be_resent = setup.retries == 0 || !record.request.is_write();
            let may_be_stale = may_be_resent && record.sends.len() <= sends_max + closed.min(sends_max);
            let text = format!("is sent {} times; the limit is {sends_max}", record.sends.len());
            self.blame(Bounds, record, &text, &[(StaleConnection, may_be_stale)]);
        }
    }

    pub(super) fn check_sockets(&mut self) {
        let history = self.history;
        // A tunnel leaves its pool.
        let websockets =
            history.records.iter().filter(|it| it.request.is_duplex() && !it.request.is_grpc(&self.setup));
        let tunnels = Vec::from_iter(websockets.flat_map(|it| &it.sends).map(|send| send.link.port));
        // A room that is away from its owner probes that owner outside the pool.
        let probes = usize::from(history.plan.requests.iter().any(Request::is_stream));
        let lanes = if self.setup.multiplexes { 2 } else { 0 };
        let mut open: Vec<&SocketLife> = Vec::new();
        for socket @ &SocketLife { link, dialed, connected, dropped } in history.sockets.values() {
            if dropped == NEVER {
                self.violate(Bounds, NEVER, format!("the socket from {link:?} stays open"));
            }
            open.retain(|other| other.dropped > dialed);
            open.push(socket);
            let siblings =
                || open.iter().filter(|it| (it.link.worker, it.link.backend) == (link.worker, link.backend));
            // Open requests keep the pool that a reload or a list has replaced.
            let renews_pool = |change| {
                change == Change::Reload { renews_connections: true }
                    || change == Change::List(link.backend, Listing::Active)
            };
            let pools = 1 + history
                .changes
                .iter()
                .filter(|(at, change)| *at <= dialed && renews_pool(*change))
                .count();
            let dials = siblings()
                .filter(|it| it.connected.min(it.dropped).min(it.dialed + LOSS_DELAY) > dialed)
                .count();
            if dials > pools * (DIALS_MAX.min(self.setup.connections_max) + probes + lanes) {
                self.violate(Bounds, dialed, format!("the socket from {link:?} makes {dials} dials"));
            }
            let connections = siblings()
                .filter(|it| {
                    (it.connected..it.dropped).contains(&connected) && !tunnels.contains(&it.link.port)
                })
                .count();
            if connections > pools * self.setup.connections_max {
                self.violate(
                    Bounds,
                    connected,
                    format!("the socket from {link:?} makes {connections} connections"),
                );
            }
        }
    }

    /// One row takes at most half of a proxy's places for held requests.
    pub(super) fn check_holds(&mut self) {
        let (history, setup) = (self.history, self.setup);
        for hold in &history.holds {
            let is_held = |it: &&Record| {
                it.request.key == hold.key
                    && hold.began < it.began
                    && it.began + history.slack < hold.ended
                    && !it.sends.is_empty()
            };
            for proxy in 0..setup.proxies {
                let held = history
                    .records
                    .iter()
                    .filter(is_held)
                    .filter(|it| setup.proxy_of(it.request.worker) == proxy)
                    .count();
                if held > setup.held_requests_max / 2 {
                    self.violate(
                        Bounds,
                        hold.ended,
                        format!("proxy {proxy} holds {held} requests of one row"),
                    );
                }
            }
        }
    }

    /// At the end no work is open, and the counters equal the clients' counts.
    pub(super) fn check_metrics(&mut self) {
        let history = self.history;
        // A gRPC call counts by its last status, which a client that cancels the call does not see.
        let is_cut_call = |it: &Record| {
            it.request.is_grpc(&self.setup) && (it.request.is_stream() || it.outcome != Outcome::Complete)
        };
        let heads = || history.records.iter().map(|it| it.head.filter(|_| !is_cut_call(it)));
        let count = |is_counted: fn(Option<Head>) -> bool| heads().filter(|head| is_counted(*head)).count();
        // A client without a response cannot know whether the proxy has made one.
        let reconnects =
            history.events.iter().filter(|(_, event)| matches!(event, Event::Reconnected { .. })).count();
        let unknown = count(|head| head.is_none()) + if self.setup.aborts_on_close { reconnects } else { 0 };
        let (responses, errors) =
            (count(|head| head.is_some()), count(|head| matches!(head, Some(Head::Proxy(_)))));
        let counters = [
            ("ringway_requests_total", responses..=responses + unknown),
            ("ringway_errors_total", errors..=errors + unknown),
            ("ringway_requests_abandoned_total", 0..=unknown),
        ];
        for (name, expected) in counters.into_iter().chain(GAUGES_OF_OPEN_WORK.map(|name| (name, 0..=0))) {
            // A queue has no series before its first wait.
            let is_absent = name.contains("queue") && !history.metrics.contains_key(name);
            let value = if is_absent { 0.0 } else { history.metrics[name] };
            if value < 0.0 || !expected.contains(&(value as usize)) {
                self.violate(Bounds, NEVER, format!("{name} ends at {value}; expected {expected:?}"));
            }
        }
    }
}
