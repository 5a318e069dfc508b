//! A client's connection after `101 Switching Protocols`: the client's side of a tunnel.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use http::HeaderMap;
use http::header::UPGRADE;
use ringway_net::edge::Transport;

use super::wire::Http1Wire;
use crate::counters::TunnelEnd;
use crate::edge::tunnel::{ClientSide, OpenTunnel};
use crate::http1::output_buffer::OutputBuffer;
use crate::upstream::Tunnel;

const SWITCHING: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\n";

/// Passes bytes both ways until both sides have ended or the tunnel must end. `headers` are those of the node's
/// response.
pub(super) async fn run<T: Transport>(
    wire: &Http1Wire<T>,
    node: Box<Tunnel>,
    headers: &HeaderMap,
) -> TunnelEnd {
    let is_websocket =
        headers.get(UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"));
    if let Some(stream) = &wire.state.borrow().stream {
        stream.watch_client();
    }
    wire.limit_unsent_bytes();
    let mut tunnel = OpenTunnel::new(node, is_websocket, wire.counters.clone());
    let mut client = Http1TunnelClient { wire, head: head_of(headers) };
    poll_fn(|cx| tunnel.poll_end(&mut client, cx)).await
}

fn head_of(headers: &HeaderMap) -> OutputBuffer {
    let mut head = OutputBuffer::take();
    head.put(SWITCHING);
    for (name, value) in headers {
        head.put_header(name, value.as_bytes());
    }
    head.put(b"\r\n");
    head
}

struct Http1TunnelClient<'w, T> {
    wire: &'w Http1Wire<T>,
    /// The head of the response, which the client gets before any byte of the tunnel.
    head: OutputBuffer,
}

impl<T: Transport> Http1TunnelClient<'_, T> {
    fn poll_write_head(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.head.is_empty() {
            let written = self.wire.state.borrow_mut().poll_write(cx, &[IoSlice::new(&self.head)]);
            self.head.advance(ready!(written)?);
            self.head.release_if_empty();
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: Transport> ClientSide for Http1TunnelClient<'_, T> {
    /// Bytes that the client sent directly after its request are already in the connection's buffer and go first.
    fn poll_forward(&mut self, node: &mut Tunnel, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let state = &mut *self.wire.state.borrow_mut();
        if state.input.is_empty() && (state.read_closed || ready!(state.poll_fill(cx))? == 0) {
            return Poll::Ready(Ok(0));
        }
        let count = ready!(node.poll_write(cx, &state.input))?;
        state.input.advance(count);
        state.input.release_if_empty();
        Poll::Ready(Ok(count))
    }

    fn poll_write(&mut self, bytes: &mut BytesMut, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_head(cx))?;
        while !bytes.is_empty() {
            let written = self.wire.state.borrow_mut().poll_write(cx, &[IoSlice::new(bytes)]);
            bytes.advance(ready!(written)?);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_head(cx))?;
        self.wire.state.borrow_mut().poll_flush(cx)
    }

    fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.wire.state.borrow_mut().poll_shutdown(cx)
    }

    fn is_finishing(&self) -> bool {
        self.wire.is_draining.get()
    }
}
