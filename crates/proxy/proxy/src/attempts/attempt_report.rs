//! What becomes known about a backend after the head of its response.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;

use ringway_choice::health::Failure;
use ringway_dispatch::{Node, Nodes};
use ringway_http::upstream::IncompleteCounter;

use crate::exchange::Exchange;
use crate::metrics::RouteMetrics;

/// Reports to the record of the backend that has begun a response. It outlives its request.
pub(crate) struct AttemptReport {
    pub(crate) node: Rc<Node>,
    /// The hash of the request's key.
    pub(crate) key: Option<u64>,
    nodes: Rc<Nodes>,
}

/// Follows a body that has not arrived with its head. If the body fails, its request counts as failed after all.
pub(crate) struct BodyWatch {
    route: RouteMetrics,
    report: AttemptReport,
    is_incomplete: Cell<bool>,
}

impl AttemptReport {
    pub(crate) fn new(exchange: &Exchange<'_>) -> Option<Self> {
        let request = &exchange.routed;
        Some(Self {
            node: request.progress.node.clone()?,
            key: request.progress.key_hash(),
            nodes: Rc::clone(&request.pool.nodes),
        })
    }

    pub(crate) fn blame(&self, failure: Failure) {
        self.nodes.blame(&self.node, failure);
    }
}

impl BodyWatch {
    pub(crate) fn new(route: RouteMetrics, report: AttemptReport) -> Self {
        Self { route, report, is_incomplete: Cell::new(false) }
    }
}

impl IncompleteCounter for BodyWatch {
    fn count(&self) {
        self.is_incomplete.set(true);
        self.route.incomplete();
    }

    fn note_break(&self) {
        self.report.blame(Failure::BrokenBody { key: self.report.key });
    }
}

impl Drop for BodyWatch {
    fn drop(&mut self) {
        if !self.is_incomplete.get() {
            self.report.node.record_whole_body();
        }
    }
}

impl fmt::Debug for BodyWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BodyWatch").finish_non_exhaustive()
    }
}
