//! Invariants 6 and 7: which requests must succeed, at which backend, and how soon.

use ringway_proxy::Reason;

use super::Checker;
use super::Exception::{ConnectionLimit, QueuedRequest};
use super::Invariant::{Isolation, Recovery};
use crate::faults::{Change, Fault, FaultKind, Listing};
use crate::history::{Head, NEVER, Outcome, Record};
use crate::plan::{BackendId, CONNECT_TIMEOUT, Conduct, HOLD_TIME, Millis, Protocol, REPLAY_BYTES, Routing};

/// An unsent request without another candidate waits for an outage that is younger than this.
const YOUNG_OUTAGE: Millis = 2_000;
/// A worker knows of a failed dial for at least this long.
const FAILURE_MEMORY_MIN: Millis = 500;
/// The proxy notices the orderly close of a client within this time.
const DEPARTURE_NOTICE_TIME: Millis = 4_000;
/// A room has moved this long after the cause.
const ROOM_MOVE_TIME: Millis = 14_000;

impl Checker<'_> {
    /// A request succeeds unless its own backend fails, its time is too short, or its client leaves.
    pub(super) fn check_service(&mut self, record: &Record) {
        if record.has_succeeded() || record.outcome == Outcome::Left {
            return;
        }
        let (history, home) = (self.history, self.home(record));
        let faults = history.faults_between(record.began, record.ended);
        let faults = Vec::from_iter(faults.filter(|fault| home.is_none_or(|home| home == fault.backend)));
        let delay = match faults[..] {
            [] => Some(0),
            [fault] => self.delay_by(fault, record),
            _ => None,
        };
        let is_half_closed =
            record.request.conduct == Conduct::HalfCloses && record.request.protocol == Protocol::Http1;
        let may_wait = !faults.is_empty() || history.holds_of(record).next().is_some();
        let counts_as_gone =
            is_half_closed && (self.setup.aborts_on_close || (record.request.is_write() && may_wait));
        if delay.is_some_and(|delay| self.has_time(record, delay))
            && !counts_as_gone
            && !self.is_ended_by_change(record)
        {
            let invariant = if record.request.is_calm { Recovery } else { Isolation };
            let text = format!("fails with {:?}, {:?}", record.head, record.outcome);
            let exceptions =
                [(ConnectionLimit, self.is_crowded(record)), (QueuedRequest, self.may_be_queued(record))];
            self.blame(invariant, record, &text, &exceptions);
        }
    }

    /// A key or a session stays at a backend that has lost nothing but a few packets.
    pub(super) fn check_placement(&mut self, record: &Record) {
        if let Some(home) = self.home(record)
            && let Some(send) = record.sends.iter().find(|send| send.link.backend != home)
        {
            let text = format!("goes to backend {}, and its backend {home} is healthy", send.link.backend);
            self.blame(Isolation, record, &text, &[(ConnectionLimit, self.is_crowded(record))]);
        }
        // A stream at another backend would miss the writes of its key.
        if record.request.is_stream()
            && let Some((home, backend)) = self.home_of_key(record).zip(record.served_by())
            && backend != home
        {
            let text = format!("stays at backend {backend}, and its key is at backend {home}");
            self.blame(Isolation, record, &text, &[(ConnectionLimit, self.is_crowded(record))]);
        }
    }

    /// A request does not wait for a backend whose dial has just timed out, if its next owner is healthy.
    /// `upstream.retries: 0` turns the failover off.
    pub(super) fn check_failover(&mut self, record: &Record) {
        let (history, request) = (self.history, &record.request);
        let [owner, _] = self.setup.owners(request.key, &history.list_before(0))[..] else { return };
        let due = record.began + request.upload_pause + history.slack;
        let [cut] = Vec::from_iter(history.faults_between(record.began, due))[..] else { return };
        // No request waits for the dial of a lane, and its timeout says nothing to the backend's pool.
        let was_awaited = |dropped: Millis| {
            let goes_on = |it: &Record| {
                it.responded == dropped || it.sends.iter().any(|send| send.queued_at == dropped)
            };
            history
                .records
                .iter()
                .any(|it| it.request.worker == request.worker && it.began < dropped && goes_on(it))
        };
        let is_known_down = history.sockets.values().any(|socket| {
            (socket.link.worker, socket.link.backend, socket.connected) == (request.worker, owner, NEVER)
                && socket.dialed > cut.at + history.slack
                && socket.dropped >= socket.dialed + CONNECT_TIMEOUT
                && (socket.dropped + 1..socket.dropped + FAILURE_MEMORY_MIN).contains(&record.began)
                && (!self.setup.multiplexes || was_awaited(socket.dropped))
        });
        let has_no_other_rule = self.setup.routing == Routing::Key
            && self.setup.retries > 0
            && !self.may_be_queued(record)
            && history.changes.iter().all(|(at, _)| *at > due)
            && !history.plan.requests.iter().any(|other| other.is_stream());
        let is_cut_off = (cut.kind, cut.backend) == (FaultKind::Cut, owner) && due < cut.end();
        let waited_until =
            record.sends.first().map_or(record.responded.min(record.ended), |send| send.queued_at);
        if is_cut_off && is_known_down && has_no_other_rule && waited_until > due {
            let text = format!("waits until {waited_until} for backend {owner}, which is down");
            self.blame(Isolation, record, &text, &[(ConnectionLimit, self.is_crowded(record))]);
        }
    }

    /// In the calm phase, the open streams of a key have one backend, also across proxies.
    pub(super) fn check_room(&mut self, record: &Record) {
        let is_member = |it: &Record| {
            it.request.is_stream() && it.request.key == record.request.key && it.served_by().is_some()
        };
        if !record.request.is_calm
            || !is_member(record)
            || !self.has_time(record, 0)
            || matches!(self.setup.routing, Routing::Busy | Routing::Sticky | Routing::Keyless)
        {
            return;
        }
        let mut open = self
            .history
            .records
            .iter()
            .filter(|it| is_member(it) && (it.responded..=it.ended).contains(&record.ended));
        if let Some(other) = open.find(|other| other.served_by() != record.served_by()) {
            let text = format!("has another backend than stream {} of its room", other.id);
            self.blame(Recovery, record, &text, &[]);
        }
    }

    /// Whether the request's limits leave room for its backend's work and for this delay.
    pub(super) fn has_time(&self, record: &Record, delay: Millis) -> bool {
        let (history, request) = (self.history, &record.request);
        let (mut limit, mut steps) =
            (history.time_limit(request), 1 + history.holds_of(record).count() as u64);
        steps += u64::from(self.may_undo_spread(record));
        let mut client_time = request.upload_pause;
        if !request.is_grpc(&self.setup) {
            limit = limit.min(self.setup.head_timeout);
        } else if let Conduct::StopsReading(time) = request.conduct {
            client_time += time;
        }
        // `total_timeout` also limits the wait of a gRPC call for its connection.
        steps * (request.work + history.slack) + client_time + history.held_time(record) + delay < limit
            && delay + history.slack < self.setup.total_timeout
    }

    /// Whether the request may be sent a second time, because its first response shows that it is a stream.
    pub(super) fn may_undo_spread(&self, record: &Record) -> bool {
        self.setup.spreads && record.request.is_stream() && record.request.looks_like_get()
    }

    /// The time that a fault may cost the request. `None`: the fault may fail the request.
    fn delay_by(&self, fault: &Fault, record: &Record) -> Option<Millis> {
        let is_hidden = match fault.kind {
            FaultKind::Pause | FaultKind::Hang | FaultKind::Slow => true,
            FaultKind::LoseSyns(_) => return Some(CONNECT_TIMEOUT),
            FaultKind::CloseIdle => {
                self.setup.backend_protocol == Protocol::Http2 && record.request.bytes < REPLAY_BYTES
            }
            FaultKind::Restart => {
                let is_first =
                    self.history.faults_between(fault.at.saturating_sub(YOUNG_OUTAGE), fault.at).count() == 1;
                is_first
                    && record.began > fault.at + self.history.slack
                    && fault.forgotten_at() < fault.at + YOUNG_OUTAGE
            }
            _ => false,
        };
        is_hidden.then(|| fault.forgotten_at().saturating_sub(record.began))
    }

    /// The only backend that may get the request. `None`: the routing or an earlier event allows others.
    pub(super) fn home(&self, record: &Record) -> Option<BackendId> {
        let may_be_spread =
            self.setup.spreads && self.setup.routing != Routing::Sticky && record.request.looks_like_get();
        if may_be_spread { None } else { self.home_of_key(record) }
    }

    /// [`Self::home`] without `spread`.
    fn home_of_key(&self, record: &Record) -> Option<BackendId> {
        let (history, key) = (self.history, record.request.key);
        let last_move = history.holds.iter().rfind(|hold| hold.key == key && hold.ended < record.began);
        let home = match self.setup.routing {
            Routing::Busy | Routing::Keyless | Routing::Store | Routing::Owner => {
                return None;
            }
            Routing::Sticky => record.session.filter(|backend| *backend != self.setup.spare())?,
            Routing::Table if history.holds_of(record).next().is_some() => return None,
            Routing::Table if last_move.is_some_and(|hold| hold.ends_at_spare) => self.setup.spare(),
            Routing::Table | Routing::Key => key % self.setup.backends,
        };
        let end = record.sends.iter().map(|send| send.at).fold(record.ended, Millis::max);
        let delay =
            match Vec::from_iter(history.faults_between(0, end).filter(|fault| fault.backend == home))[..] {
                [] => 0,
                [Fault { kind: FaultKind::LoseSyns(_), .. }] => 2 * CONNECT_TIMEOUT,
                _ => return None,
            };
        let is_relisted = history
            .changes
            .iter()
            .any(|(at, change)| *at <= end && matches!(change, Change::List(it, _) if *it == home));
        // Timeouts eject a backend, whatever their cause.
        let may_be_ejected =
            history.records.iter().any(|other| other.began <= end && !self.has_time(other, delay));
        (!is_relisted && !may_be_ejected).then_some(home)
    }

    /// Whether the documented effect of a hold or of a changed list has ended the request.
    fn is_ended_by_change(&self, record: &Record) -> bool {
        let (history, request) = (self.history, &record.request);
        let has_list_changed = |since| history.list_changes().any(|at| (since..=record.ended).contains(&at));
        let has_backend_down =
            history.list_before(record.began).iter().any(|it| matches!(it, Listing::Dead | Listing::Stopped));
        let is_held = history.holds_of(record).next().is_some();
        match record.head {
            Some(Head::Proxy(Reason::HoldExpired)) => is_held && record.responded >= record.began + HOLD_TIME,
            Some(Head::Proxy(Reason::HoldFull)) => {
                is_held && self.neighbours(record).count() > self.setup.held_requests_max / 2
            }
            Some(Head::Proxy(Reason::NoLiveOwner)) => has_backend_down || has_list_changed(record.began),
            // A stream moves with its room.
            Some(head) if head.is_success() && request.is_stream() => {
                let since = record.began.saturating_sub(ROOM_MOVE_TIME);
                let has_cause =
                    has_backend_down || has_list_changed(since) || self.may_miss_backend(record, since);
                is_held || (self.home(record).is_none() && has_cause)
            }
            _ => false,
        }
    }

    /// Whether a backend may have failed or been too slow, from `since` until the request's end.
    fn may_miss_backend(&self, record: &Record, since: Millis) -> bool {
        let mut records = self.history.records.iter();
        self.history.faults_between(since, record.ended).next().is_some()
            || records
                .any(|other| other.began <= record.ended && since <= other.ended && !self.has_time(other, 0))
    }

    /// Whether the request may have met the limit of connections.
    pub(super) fn is_crowded(&self, record: &Record) -> bool {
        self.neighbours(record).filter(|other| other.request.worker == record.request.worker).count()
            > self.setup.connections_max
    }

    /// The requests that may have been open at the proxies during this one, including itself.
    pub(super) fn neighbours(&self, record: &Record) -> impl Iterator<Item = &Record> {
        self.history.records.iter().filter(|other| {
            let unnoticed = if other.outcome == Outcome::Left { DEPARTURE_NOTICE_TIME } else { 0 };
            let end = other.applied.iter().copied().fold(other.ended + unnoticed, Millis::max);
            other.began <= record.ended && record.began <= end + self.history.slack
        })
    }
}
