//! The counters of the HTTP side: connections, bodies and tunnels.

use std::sync::Arc;

use ringway_net::label;

pub use ringway_net::counters::*;

label! {
    /// The state of a connection.
    ConnectionPhase {
        /// In the TLS handshake, or waiting for the first bytes, which show the protocol.
        Opening = "opening",
        /// Speaks HTTP/1.1.
        Http1 = "http1",
        /// Speaks HTTP/2.
        Http2 = "http2",
    }
}

label! {
    /// Which body stalled longer than `body_idle_timeout`.
    BodyStall {
        /// The client sent no more of its request.
        Request = "request",
        /// The service sent no more of its response.
        Response = "response",
        /// An HTTP/2 client read no more of a response. With HTTP/1.1 the connection ends instead
        /// ([`ConnectionEnd::WriteTimeout`]).
        Unread = "unread",
    }
}

label! {
    /// Why a tunnel ended.
    TunnelEnd {
        /// Both sides closed it.
        Finished = "finished",
        /// A connection broke.
        Broken = "broken",
        /// No bytes for the tunnel idle timeout.
        IdleTimeout = "idle_timeout",
        /// The router withdrew the tunnel: its node left the cluster, or no longer owns the key.
        Moved = "moved",
        /// This process is stopping.
        Drained = "drained",
    }
}

/// What one worker of a listener counts.
///
/// Aligned to two cache lines, because the prefetcher loads them in pairs. So no other core writes to the same lines.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct EdgeCounters {
    /// What the worker counts for all protocols.
    pub worker: Arc<WorkerCounters>,
    /// Requests whose response is not yet sent whole.
    pub requests_in_flight: Gauge,
    /// Open connections by phase.
    pub connections: [Gauge; ConnectionPhase::COUNT],
    /// HTTP/2 connections that were at their limit of streams at their last check.
    pub full_connections: Gauge,
    /// Bodies aborted because no data moved.
    pub body_stalls: PerLabel<{ BodyStall::COUNT }>,
    /// Open tunnels.
    pub tunnels: Gauge,
    /// Tunnels that ended, by cause.
    pub tunnels_ended: PerLabel<{ TunnelEnd::COUNT }>,
}

/// Provides the counters of workers.
pub trait EdgeMetrics {
    /// Reserves the counters of one worker. The reservation has the worker's number. Two listeners with the same metrics
    /// get different counters, as long as both run.
    fn reserve_worker(&self) -> (WorkerReservation, Arc<EdgeCounters>);
}
