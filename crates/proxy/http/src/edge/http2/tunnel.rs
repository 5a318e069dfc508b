//! A client's stream after a successful response to an extended CONNECT (RFC 8441): the client's side of a tunnel.
//!
//! The DATA frames of both sides carry the tunnel's bytes. END_STREAM ends one direction, a reset ends both.

use std::io;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use ringway_net::edge::Transport;

use super::streams::StreamId;
use super::wire::Http2Wire;
use crate::body::client::BodySource as _;
use crate::counters::TunnelEnd;
use crate::edge::request::AnsweredRequest;
use crate::edge::tunnel::{ClientSide, OpenTunnel};
use crate::upstream::Tunnel;

/// A stream that is a tunnel. The connection does not count as idle while it exists.
pub(super) struct StreamTunnel {
    tunnel: OpenTunnel,
    /// DATA of the client that the node has not accepted yet.
    piece: Bytes,
    _request: AnsweredRequest,
}

impl StreamTunnel {
    pub(super) fn new<T>(node: Box<Tunnel>, request: AnsweredRequest, wire: &Http2Wire<T>) -> Self {
        // Over HTTP/2, a client can ask for no other protocol.
        let tunnel = OpenTunnel::new(node, true, wire.counters.clone());
        Self { tunnel, piece: Bytes::new(), _request: request }
    }

    /// Passes bytes both ways. Ready when the tunnel has ended and the client has been told.
    pub(super) fn poll_end<T: Transport>(
        &mut self,
        wire: &Http2Wire<T>,
        id: StreamId,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let mut client = Http2TunnelClient { wire, id, piece: &mut self.piece };
        match ready!(self.tunnel.poll_end(&mut client, cx)) {
            TunnelEnd::Broken => wire.cancel(id),
            _ if self.tunnel.has_closed_to_client() => {}
            TunnelEnd::Finished | TunnelEnd::IdleTimeout | TunnelEnd::Moved | TunnelEnd::Drained => {
                // Never pending, because an empty last frame needs no window. An error means that the client has gone.
                let _ = client.poll_shutdown(cx);
            }
        }
        Poll::Ready(())
    }
}

struct Http2TunnelClient<'s, T> {
    wire: &'s Http2Wire<T>,
    id: StreamId,
    piece: &'s mut Bytes,
}

impl<T: Transport> ClientSide for Http2TunnelClient<'_, T> {
    fn poll_forward(&mut self, node: &mut Tunnel, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        while self.piece.is_empty() {
            match ready!(self.wire.poll_body(self.id.into(), cx)) {
                None => return Poll::Ready(Ok(0)),
                Some(frame) => {
                    let data = frame.map_err(io::Error::other)?.into_data();
                    // A tunnel carries no trailers (RFC 9113 §8.5).
                    *self.piece = data.map_err(|_| io::ErrorKind::InvalidData)?;
                }
            }
        }
        let count = ready!(node.poll_write(cx, self.piece))?;
        self.piece.advance(count);
        Poll::Ready(Ok(count))
    }

    fn poll_write(&mut self, bytes: &mut BytesMut, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.wire.poll_data(self.id, bytes, false).map_err(io::Error::other)
    }

    /// A no-op: the connection's own task sends the written bytes, after the head of the response.
    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.wire.poll_data(self.id, &mut Bytes::new(), true).map_err(io::Error::other)
    }

    fn is_finishing(&self) -> bool {
        self.wire.is_draining()
    }
}
