//! Sends interim responses to the client: our own `100 Continue`, and the node's other interim responses.

use std::io::IoSlice;
use std::task::{Context, Poll};

use ringway_net::edge::Transport;

use super::wire::{Http1Wire, Http1WireState};
use crate::http1::unparsed_head::ResponseOpening;
use crate::interim::InterimAnswer;

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// Interim responses that must reach the client before the final response.
#[derive(Debug, Default)]
pub(super) struct InterimQueue {
    /// The client waits for `100 Continue`. The connection sends it when the service first waits for the body, and
    /// never after the final response has begun.
    awaits_continue: bool,
    /// The client understands interim responses, because it speaks HTTP/1.1.
    accepts_interim: bool,
    /// Boxed: few requests have interim responses, and every connection reserves memory for this.
    output: Option<Box<InterimOutput>>,
}

#[derive(Debug, Default)]
struct InterimOutput {
    /// Bytes that are still to be written.
    bytes: Vec<u8>,
    /// The client's stream may have buffered bytes to flush.
    is_unflushed: bool,
}

impl InterimQueue {
    pub(super) fn new(awaits_continue: bool, accepts_interim: bool) -> Self {
        Self { awaits_continue, accepts_interim, output: None }
    }

    pub(super) fn awaits_continue(&self) -> bool {
        self.awaits_continue
    }

    /// Whether the client does not accept queued bytes at the moment.
    pub(super) fn is_blocked(&self) -> bool {
        self.output.is_some()
    }

    /// Queues `100 Continue`.
    #[cold]
    pub(super) fn put_continue(&mut self) {
        self.awaits_continue = false;
        self.push(CONTINUE);
    }

    fn push(&mut self, bytes: &[u8]) {
        self.output.get_or_insert_default().bytes.extend_from_slice(bytes);
    }

    /// Ends the queue when the final response begins. Returns the bytes that must still precede it.
    pub(super) fn end(&mut self) -> Vec<u8> {
        self.awaits_continue = false;
        self.output.take().map_or_else(Vec::new, |output| output.bytes)
    }
}

impl<T: Transport> Http1Wire<T> {
    /// Keeps the reader of the body from sending `100 Continue`. Returns whether the client still waits for it.
    pub(super) fn withhold_continue(&self) -> bool {
        let state = &mut *self.state.borrow_mut();
        std::mem::take(&mut state.interim.awaits_continue) && !state.upload.is_over()
    }

    /// Queues a node's interim responses, which are sent as soon as the client accepts them.
    #[cold]
    pub(super) fn queue_interim(&self, responses: &[InterimAnswer]) {
        let queue = &mut self.state.borrow_mut().interim;
        let accepts_interim = queue.accepts_interim;
        for response in responses.iter().filter(|_| accepts_interim) {
            let (mut head, _) = ResponseOpening::new(response.status).into_parts();
            for (name, value) in &response.headers {
                head.put_header(name, value.as_bytes());
            }
            head.put(b"\r\n");
            queue.push(&head);
        }
    }
}

impl<T: Transport> Http1WireState<T> {
    /// Sends `100 Continue` if the client waits for it.
    pub(super) fn poll_continue(&mut self, cx: &mut Context<'_>) {
        // A client that is already sending its body does not wait (RFC 9110 §10.1.1).
        if std::mem::take(&mut self.interim.awaits_continue) && self.input.is_empty() {
            self.interim.push(CONTINUE);
        }
        self.poll_interim(cx);
    }

    /// Writes the queued bytes as far as the client accepts them. The next read reports a broken connection.
    #[inline]
    pub(super) fn poll_interim(&mut self, cx: &mut Context<'_>) {
        if self.interim.output.is_some() {
            self.write_interim(cx);
        }
    }

    #[cold]
    #[inline(never)]
    fn write_interim(&mut self, cx: &mut Context<'_>) {
        let Some(mut output) = self.interim.output.take() else { return };
        while !output.bytes.is_empty() {
            match self.poll_write(cx, &[IoSlice::new(&output.bytes)]) {
                Poll::Pending => break,
                Poll::Ready(Ok(count)) => drop(output.bytes.drain(..count)),
                Poll::Ready(Err(_)) => return,
            }
            output.is_unflushed = true;
        }
        output.is_unflushed &= !output.bytes.is_empty() || self.poll_flush(cx).is_pending();
        if output.is_unflushed || !output.bytes.is_empty() {
            self.interim.output = Some(output);
        }
    }
}
