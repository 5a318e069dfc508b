//! Invariants 1 to 4 hold for each request, whatever the faults.

use super::Checker;
use super::Exception::{CloseBehindUnreadBody, InterruptedRead, SharedConnection, UploadInProgress};
use super::Invariant::{AtMostOnce, End, Integrity, NoLateSend};
use crate::history::{Event, Head, Hold, NEVER, Outcome, Record, Sending};
use crate::plan::{Conduct, HOLD_TIME, LOSS_DELAY, Millis, Operation, Protocol, Routing, SMALL_BYTES};

impl Checker<'_> {
    /// A request ends within its deadline plus its holds, and no attempt begins later.
    pub(super) fn check_end(&mut self, record: &Record) {
        let (history, request) = (self.history, &record.request);
        if record.outcome == Outcome::Hung {
            return self.blame(End, record, "never ends", &[]);
        }
        let extra = history.held_time(record).min(HOLD_TIME) + request.upload_pause + history.slack;
        let deadline = record.began + history.time_limit(request) + extra;
        let is_upload = request.has_body() && request.bytes > SMALL_BYTES && !request.is_grpc(&self.setup);
        let is_in_new_time = |hold: &Hold| {
            record.responded.min(record.ended) <= hold.ended + self.setup.total_timeout + history.slack
        };
        let upload = (UploadInProgress, is_upload);
        let read = (InterruptedRead, !request.is_write() && history.holds_of(record).any(is_in_new_time));
        if record.responded.min(record.ended) > deadline {
            let text = format!("has no response at its deadline, {deadline}");
            self.blame(End, record, &text, &[upload, read]);
        }
        for send in record.sends.iter().filter(|send| send.at >= deadline) {
            let text = format!("is sent at {}, and its deadline is {deadline}", send.at);
            self.blame(End, record, &text, &[upload, read, (SharedConnection, send.queued_at < deadline)]);
        }
    }

    /// A response belongs to its request. It is complete, or visibly broken.
    pub(super) fn check_integrity(&mut self, record: &Record) {
        if let Some(Head::Backend { made_for, .. }) = record.head
            && made_for != record.id
        {
            self.blame(Integrity, record, &format!("gets the response to request {made_for}"), &[]);
        } else if record.outcome == Outcome::Corrupt {
            self.blame(Integrity, record, "gets a damaged response that looks complete", &[]);
        }
    }

    pub(super) fn check_at_most_once(&mut self, record: &Record) {
        let is_store = self.setup.routing == Routing::Store;
        let is_post = matches!(record.request.operation, Operation::Post | Operation::Call { .. });
        if (is_store || is_post) && record.applied.len() > 1 {
            self.blame(AtMostOnce, record, &format!("is applied at {:?}", record.applied), &[]);
        }
        if let Some(Head::Proxy(reason)) = record.head
            && reason.status() == 503
            && record.has_effect
        {
            self.blame(AtMostOnce, record, &format!("is applied, and gets 503 `{reason}`"), &[]);
        }
        if is_store && record.has_effect && matches!(record.head, Some(Head::Backend { status: 503, .. })) {
            self.blame(AtMostOnce, record, "is applied, and gets 503 from a node", &[]);
        }
    }

    /// No request goes to a withdrawn address, and no write is sent for a client that has left.
    pub(super) fn check_sends(&mut self, record: &Record) {
        let (history, request) = (self.history, &record.request);
        let left = if record.outcome == Outcome::Left { record.ended + history.slack } else { NEVER };
        let closed = left.min(record.close_arrived);
        for (position, send) in record.sends.iter().enumerate() {
            let is_withdrawn =
                |at| [at, at + 1].iter().all(|at| history.list_before(*at)[send.link.backend].is_withdrawn());
            if is_withdrawn(send.at) {
                let text = format!("is sent at {} to the withdrawn backend {}", send.at, send.link.backend);
                self.blame(NoLateSend, record, &text, &[(SharedConnection, !is_withdrawn(send.queued_at))]);
            }
            // The proxy cannot tell an orderly close from the half-close of a client that waits.
            let may_be_waiting = request.protocol == Protocol::Http1
                && !matches!(request.conduct, Conduct::ResetsAfter(_))
                && !self.setup.aborts_on_close;
            let is_prompt = position == 0 && !self.has_waited(record, send);
            if request.is_write() && send.at > closed && !(may_be_waiting && is_prompt) {
                let exceptions = [
                    (
                        CloseBehindUnreadBody,
                        request.protocol == Protocol::Http1 && send.at <= record.close_arrived,
                    ),
                    (SharedConnection, send.queued_at <= closed),
                ];
                let text = format!("is sent at {}, and its client has closed at {closed}", send.at);
                self.blame(NoLateSend, record, &text, &exceptions);
            }
        }
    }

    /// A backend gets intact requests, and a connection that was given up retransmits no write.
    pub(super) fn check_arrivals(&mut self) {
        let history = self.history;
        for (at, event) in &history.events {
            match *event {
                Event::Received { id, is_intact, .. } => {
                    assert!(
                        !history.records[id].sends.is_empty(),
                        "`RequestScanner` has missed request {id}"
                    );
                    if !is_intact {
                        self.blame(
                            Integrity,
                            &history.records[id],
                            "arrives damaged, and looks complete",
                            &[],
                        );
                    }
                }
                Event::Retransmitted { id, link } => {
                    let (record, dropped) = (&history.records[id], history.sockets[&link.port].dropped);
                    if record.request.is_write() && *at > record.responded.min(dropped) {
                        let is_before_reset = self.setup.multiplexes && *at <= record.responded + LOSS_DELAY;
                        let is_http2 = self.setup.backend_protocol == Protocol::Http2;
                        let is_shared = (is_http2 || is_before_reset) && *at <= dropped;
                        let text = format!("is retransmitted at {at}, after it was given up");
                        self.blame(NoLateSend, record, &text, &[(SharedConnection, is_shared)]);
                    }
                }
                _ => {}
            }
        }
    }

    /// Whether more than an ordinary first dial lies between the request's arrival and this send.
    fn has_waited(&self, record: &Record, send: &Sending) -> bool {
        let history = self.history;
        let mut faults = history.faults_between(record.began, send.at);
        let dial_time: Millis =
            match faults.any(|fault| fault.backend == send.link.backend && fault.delays_dials()) {
                true => LOSS_DELAY,
                false => 0,
            };
        let arrived = record.began + record.request.upload_pause + history.slack;
        send.at > arrived + dial_time
            || history.holds_of(record).any(|hold| hold.began < record.began && arrived < hold.ended)
    }
}
