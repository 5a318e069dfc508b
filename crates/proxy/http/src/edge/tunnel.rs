//! A tunnel between a client and a node: opaque bytes in both directions.
//!
//! Each side may stop sending while the other continues. Each direction reads only after it has written the earlier
//! bytes. So a slow reader slows its sender down, and an idle tunnel holds no buffer.
//!
//! The client's side is an HTTP/1.1 connection or an HTTP/2 stream ([`ClientSide`]). All other parts are the same for
//! both.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::counters::{self, EdgeCounters, TunnelEnd};
use crate::upstream::Tunnel;

/// How long a WebSocket may carry no bytes after one side has closed its connection. WebSockets are never half-closed
/// on purpose: after the closing handshake, both sides are silent (RFC 6455 §1.4). Other protocols may use a half-closed
/// connection for as long as `TunnelTerms::idle_timeout` allows.
const CLOSED_WEBSOCKET_TIME: Duration = Duration::from_secs(5);

/// The client's side of a tunnel.
pub(super) trait ClientSide {
    /// Sends bytes from the client to the node. Ready with their number; 0 when the client has closed its sending side.
    fn poll_forward(&mut self, node: &mut Tunnel, cx: &mut Context<'_>) -> Poll<io::Result<usize>>;

    /// Sends bytes to the client and takes them off the front of `bytes`. Pending when the client accepts no more at
    /// the moment, even if some bytes were taken.
    fn poll_write(&mut self, bytes: &mut BytesMut, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Sends buffered bytes. At the beginning these include the head of the response.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Tells the client that the node has closed its sending side.
    fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Whether the client's connection drains. The tunnel is polled when the drain begins.
    fn is_finishing(&self) -> bool;
}

/// The state of one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirectionState {
    Open,
    /// The sender has closed its side. The receiver has not been told yet.
    Ending,
    Ended,
}

/// An open tunnel. If dropped before its end, it counts as broken.
pub(super) struct OpenTunnel {
    node: Box<Tunnel>,
    is_websocket: bool,
    counters: Arc<EdgeCounters>,
    to_node: DirectionState,
    to_client: DirectionState,
    /// The client's side may have buffered bytes to flush.
    is_client_unflushed: bool,
    /// The node's connection may have buffered bytes to flush.
    is_node_unflushed: bool,
    last_moved: Instant,
    idle: Pin<Box<Sleep>>,
    /// The delay before the tunnel is closed although both sides could continue, and the cause.
    closing: Option<(Pin<Box<Sleep>>, TunnelEnd)>,
    end: TunnelEnd,
}

impl OpenTunnel {
    /// Starts a tunnel to a node that has accepted it.
    pub(super) fn new(node: Box<Tunnel>, is_websocket: bool, counters: Arc<EdgeCounters>) -> Self {
        counters.tunnels.add(1);
        let last_moved = Instant::now();
        Self {
            idle: Box::pin(sleep_until(last_moved + node.idle_timeout())),
            node,
            is_websocket,
            counters,
            to_node: DirectionState::Open,
            to_client: DirectionState::Open,
            is_client_unflushed: true,
            is_node_unflushed: false,
            last_moved,
            closing: None,
            end: TunnelEnd::Broken,
        }
    }

    /// Passes bytes both ways until both sides have ended or the tunnel must end.
    pub(super) fn poll_end(&mut self, client: &mut impl ClientSide, cx: &mut Context<'_>) -> Poll<TunnelEnd> {
        let was_closing = self.is_closing();
        let (mut sent, mut received) = (0, 0);
        let to_node = self.poll_to_node(client, cx, &mut sent);
        let to_client = self.poll_to_client(client, cx, &mut received);
        if sent + received > 0 || self.is_closing() != was_closing {
            self.last_moved = Instant::now();
        }
        self.end = match (to_node, to_client) {
            (Poll::Ready(Err(_)), _) | (_, Poll::Ready(Err(_))) => TunnelEnd::Broken,
            (Poll::Ready(Ok(())), Poll::Ready(Ok(()))) => TunnelEnd::Finished,
            _ => ready!(self.poll_closed(client.is_finishing(), cx)),
        };
        Poll::Ready(self.end)
    }

    /// Whether the client has been told that no more bytes come.
    pub(super) fn has_closed_to_client(&self) -> bool {
        self.to_client == DirectionState::Ended
    }

    /// Whether this is a WebSocket that one side has closed.
    fn is_closing(&self) -> bool {
        self.is_websocket && (self.to_node, self.to_client) != (DirectionState::Open, DirectionState::Open)
    }

    /// Ready when the tunnel must end although a side could continue.
    fn poll_closed(&mut self, is_finishing: bool, cx: &mut Context<'_>) -> Poll<TunnelEnd> {
        if self.node.poll_interruption(cx).is_ready() {
            return Poll::Ready(TunnelEnd::Moved);
        }
        // Bytes that a slow client has not accepted yet may take longer.
        let (idle_max, end) = match self.is_closing() && self.node.input.is_empty() {
            true => (self.node.idle_timeout().min(CLOSED_WEBSOCKET_TIME), TunnelEnd::Finished),
            false => (self.node.idle_timeout(), TunnelEnd::IdleTimeout),
        };
        let until = self.last_moved + idle_max;
        if self.idle.deadline() > until {
            self.idle.as_mut().reset(until);
        }
        while self.idle.as_mut().poll(cx).is_ready() {
            if until <= Instant::now() {
                return Poll::Ready(end);
            }
            self.idle.as_mut().reset(until);
        }
        if self.closing.is_none() {
            let end = if is_finishing && self.node.ends_in_drain() {
                TunnelEnd::Drained
            } else {
                ready!(self.node.poll_withdrawal(cx));
                TunnelEnd::Moved
            };
            let pause = self.node.closing_spread().mul_f64(crate::random::word() as f64 / u64::MAX as f64);
            self.closing = Some((Box::pin(sleep_until(Instant::now() + pause)), end));
        }
        match &mut self.closing {
            Some((pause, end)) => pause.as_mut().poll(cx).map(|()| *end),
            None => Poll::Pending,
        }
    }

    /// Ready when the client has closed its sending side and the node has been told.
    fn poll_to_node(
        &mut self,
        client: &mut impl ClientSide,
        cx: &mut Context<'_>,
        sent: &mut usize,
    ) -> Poll<io::Result<()>> {
        while self.to_node != DirectionState::Ended {
            if self.to_node == DirectionState::Ending {
                ready!(self.node.poll_shutdown(cx))?;
                self.to_node = DirectionState::Ended;
                continue;
            }
            match client.poll_forward(&mut self.node, cx)? {
                Poll::Ready(0) => self.to_node = DirectionState::Ending,
                Poll::Ready(count) => {
                    *sent += count;
                    self.is_node_unflushed = true;
                }
                Poll::Pending => {
                    if self.is_node_unflushed {
                        ready!(self.node.poll_flush(cx))?;
                        self.is_node_unflushed = false;
                    }
                    return Poll::Pending;
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Ready when the node has closed its sending side and the client has been told.
    fn poll_to_client(
        &mut self,
        client: &mut impl ClientSide,
        cx: &mut Context<'_>,
        received: &mut usize,
    ) -> Poll<io::Result<()>> {
        while self.to_client != DirectionState::Ended {
            let input = &mut self.node.input;
            if !input.is_empty() {
                let before = input.len();
                let written = client.poll_write(input, cx);
                *received += before - input.len();
                input.release_if_empty();
                self.is_client_unflushed = true;
                ready!(written)?;
            } else if std::mem::take(&mut self.is_client_unflushed) {
                let flushed = client.poll_flush(cx);
                self.is_client_unflushed = flushed.is_pending();
                ready!(flushed)?;
            } else if self.to_client == DirectionState::Ending {
                ready!(client.poll_shutdown(cx))?;
                self.to_client = DirectionState::Ended;
            } else if ready!(self.node.poll_receive(cx))? == 0 {
                self.to_client = DirectionState::Ending;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for OpenTunnel {
    fn drop(&mut self) {
        self.counters.tunnels.add(-1);
        counters::count(&self.counters.tunnels_ended, self.end);
        if self.end == TunnelEnd::Broken {
            self.node.reset();
        }
    }
}
