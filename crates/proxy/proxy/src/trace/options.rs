//! The settings of tracing, and the queue of finished spans.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc;

use super::otlp::Span;

/// Maximum number of spans in a [`SpanQueue`]. A usual span takes 640 bytes.
pub const QUEUED_SPANS_MAX: usize = 32_768;

/// Which requests are traced, and where their spans go.
#[derive(Debug, Clone)]
pub struct TracingOptions {
    /// The share of new traces that are sampled, from 0 to 1.
    pub sample: f64,
    /// Whether the decision of a caller holds. If not, `sample` applies to all traces.
    pub follows_caller: bool,
    /// Gets the spans.
    pub queue: SpanQueue,
}

/// The workers' end of the queue of finished spans. Adding a span never waits.
#[derive(Debug, Clone)]
pub struct SpanQueue {
    sender: mpsc::Sender<Span>,
    dropped: Arc<AtomicU64>,
}

impl SpanQueue {
    /// An empty queue, and the exporter's end of it.
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<Span>) {
        let (sender, receiver) = mpsc::channel(QUEUED_SPANS_MAX);
        (Self { sender, dropped: Arc::default() }, receiver)
    }

    /// Number of spans that found the queue full or closed.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    pub(super) fn push(&self, span: Span) {
        if self.sender.try_send(span).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}
