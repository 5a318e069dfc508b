//! Counts a call when it ends, because only then its status is known.

use std::time::Duration;

use ringway_choice::Reason;
use ringway_choice::health::Failure;
use ringway_choice::reason::advice::{GRPC_CODES, INCOMPLETE_RESPONSE};
use ringway_http::clock;

use super::status::CallEnd;
use crate::attempts::attempt_report::AttemptReport;
use crate::exchange::Exchange;
use crate::metrics::{MethodClass, RouteMetrics, StatusClass};
use crate::router_core::RouterCore;

/// The counters of a call's route and backend.
pub(super) struct Tally {
    route: RouteMetrics,
    pub(super) report: AttemptReport,
    method: MethodClass,
    path: Box<str>,
    /// The time until the head of the response: of the call, and of its last attempt.
    elapsed: (Duration, Duration),
    are_errors_expected: bool,
}

impl Tally {
    pub(super) fn new(core: &RouterCore, exchange: &Exchange<'_>) -> Option<Self> {
        let (now, progress) = (clock::now(), &exchange.routed.progress);
        Some(Self {
            route: exchange.facts.route_metrics(core)?.clone(),
            report: AttemptReport::new(exchange)?,
            method: exchange.facts.method,
            path: exchange.head().uri.path().into(),
            elapsed: (now - progress.started, now - progress.attempt_started),
            are_errors_expected: exchange.limits.errors_expected,
        })
    }

    pub(super) fn count(self, end: CallEnd) {
        let code = end.code().name();
        let example = || format!("{code} for {}", self.path);
        self.route.code(code);
        let is_expected = self.are_errors_expected && !matches!(end, CallEnd::Broken(_));
        let node = &self.report.node;
        match end.is_backend_working() {
            None => {}
            Some(is_working) if is_working || is_expected => node.record_success(),
            Some(_) if matches!(end, CallEnd::Broken(_)) => self.report.blame(Failure::Connection),
            Some(_) => self.report.blame(Failure::ErrorStatus { key: self.report.key }),
        }
        let Some(class) = end.class() else { return };
        self.route.response(self.method.into(), class, self.elapsed.0);
        match end {
            CallEnd::Expired if !is_expected => {
                self.route.cause(Reason::Deadline.label(), class, example().as_bytes());
                return node.count_expired(self.elapsed.1);
            }
            CallEnd::RequestFailed(reason) => self.route.cause(reason.label(), class, self.path.as_bytes()),
            _ => {}
        }
        node.metrics.answer(class, self.elapsed.1);
        match (class, is_expected) {
            (StatusClass::ServerError, true) => {
                self.route.expected_error();
                node.metrics.expected_error();
            }
            (StatusClass::ServerError, false) if matches!(end, CallEnd::Broken(_)) => {
                self.route.cause(INCOMPLETE_RESPONSE, class, example().as_bytes());
                node.metrics.broken_error();
            }
            (StatusClass::ServerError | StatusClass::ClientError, false)
                if matches!(end, CallEnd::Status(_)) && GRPC_CODES.iter().any(|(name, _)| *name == code) =>
            {
                self.route.cause(code, class, self.path.as_bytes());
            }
            _ => {}
        }
    }
}
