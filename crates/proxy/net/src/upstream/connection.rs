//! Connections to nodes: lent to one request at a time, pooled while idle. `pool` opens them.
//!
//! A connection ends in a reset unless it is idle or *settled*. After an orderly close, the kernel goes on sending for minutes.
//! A write that has timed out could then arrive after a later one.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::buffers::{BUFFER_BYTES, PooledBuffer};
use crate::clock;
use crate::counters::{NodeConnectionCounters, UpstreamConnectionGuard};
use crate::socket::{PeerWatch, UnsentLimit, is_silent};
use crate::splice::{SPLICED_BYTES_MIN, SplicedBytes};
use crate::upstream::pool::NodePool;
use crate::upstream::stream::NodeStream;

/// Minimum buffer space for a read.
const READ_BYTES_MIN: usize = 4 << 10;
/// Minimum buffer space for the next read after one that filled its buffer: the response is probably long.
const READ_BYTES_LONG: usize = 64 << 10;

/// One connection to a node. Dropping it closes the socket.
#[derive(Debug)]
pub(super) struct UpstreamConnection {
    stream: NodeStream,
    count_guard: UpstreamConnectionCount,
    /// [`ConnectionLease::limit_unsent_bytes`] has been called.
    has_unsent_limit: bool,
}

/// Counts a connection as open until it is dropped.
#[derive(Debug)]
pub(super) struct UpstreamConnectionCount {
    /// The pool that the connection counts for. Empty once the connection has left its pool.
    pool: Weak<NodePool>,
    /// The number of open connections to all nodes.
    total: Rc<Cell<usize>>,
    metrics_guard: UpstreamConnectionGuard,
}

impl Drop for UpstreamConnectionCount {
    fn drop(&mut self) {
        self.total.set(self.total.get() - 1);
        self.leave_pool();
    }
}

impl UpstreamConnectionCount {
    pub(super) fn new(pool: &Rc<NodePool>) -> Self {
        pool.connections.update(|count| count + 1);
        pool.all_connections.update(|count| count + 1);
        let metrics_guard = UpstreamConnectionGuard::new(pool.counters());
        Self { pool: Rc::downgrade(pool), total: Rc::clone(&pool.all_connections), metrics_guard }
    }

    fn leave_pool(&mut self) {
        if let Some(pool) = std::mem::take(&mut self.pool).upgrade() {
            pool.uncount_connection();
        }
    }
}

/// A connection in its pool. It holds no buffer. Dropping it closes the connection in order.
#[derive(Debug)]
pub(super) struct IdleConnection {
    /// `None` once it is lent.
    connection: Option<UpstreamConnection>,
    since: Instant,
    /// How long the connection may stay idle before the node might close it.
    idle_max: Duration,
    /// The connection comes from its dial.
    pub(super) is_unused: bool,
}

impl UpstreamConnection {
    pub(super) fn new(stream: NodeStream, count_guard: UpstreamConnectionCount) -> Self {
        // Set in advance, so that it also holds when the process is killed.
        stream.reset();
        Self { stream, count_guard, has_unsent_limit: false }
    }
}

impl IdleConnection {
    pub(super) fn unused(connection: UpstreamConnection) -> Self {
        Self { connection: Some(connection), since: Instant::now(), idle_max: Duration::MAX, is_unused: true }
    }

    /// The connection, lent to a request.
    pub(super) fn into_lease(mut self, reused: bool) -> ConnectionLease {
        ConnectionLease::new(self.connection.take().expect("it is lent once"), reused)
    }

    /// Whether the connection has been idle for this long.
    pub(super) fn is_older_than(&self, time: Duration, now: Instant) -> bool {
        now >= self.since + time
    }

    pub(super) fn is_fresh(&self, now: Instant, idle_timeout: Duration) -> bool {
        now < self.since + idle_timeout.min(self.idle_max)
    }

    /// [`NodeStream::is_quiet`].
    #[inline]
    pub(super) fn is_quiet(&mut self) -> bool {
        self.connection.as_mut().is_some_and(|connection| connection.stream.is_quiet())
    }
}

impl Drop for IdleConnection {
    #[inline]
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.stream.cancel_reset();
        }
    }
}

/// A connection lent to one request.
#[derive(Debug)]
pub struct ConnectionLease {
    connection: UpstreamConnection,
    /// The connection has been idle, so the node may have closed it in the meantime.
    pub reused: bool,
    /// The last read filled its buffer.
    has_filled_buffer: bool,
    /// The last poll found nothing to read.
    is_waiting: bool,
    /// A read has reported that the node did not acknowledge sent bytes.
    has_timed_out: bool,
}

impl ConnectionLease {
    pub(super) fn new(connection: UpstreamConnection, reused: bool) -> Self {
        Self { connection, reused, has_filled_buffer: false, is_waiting: false, has_timed_out: false }
    }

    /// Whether the node sent an alert that refuses the router's certificate, or the lack of one.
    pub fn has_refused_client(&mut self) -> bool {
        self.connection.stream.has_refused_client()
    }

    /// Sends the last piece of a message without the runtime's usual overhead. `None`: the connection is encrypted, so
    /// write the piece as any other.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] when the socket is full. Otherwise the operating system's error.
    #[inline(always)]
    pub fn write_last(&self, piece: &[u8]) -> Option<io::Result<usize>> {
        self.connection.stream.send_last(piece).map(|written| self.count_sent(written))
    }

    /// Reads once. Takes a buffer only when there is something to read. Ready with 0 at the end of the connection.
    #[inline(always)]
    pub fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        input: &mut PooledBuffer,
    ) -> Poll<io::Result<usize>> {
        // After a wakeup, data is usually ready: read without another readiness check.
        if !std::mem::take(&mut self.is_waiting) && self.connection.stream.poll_readable(cx)?.is_pending() {
            self.is_waiting = true;
            input.release_if_empty();
            return Poll::Pending;
        }
        if self.has_filled_buffer {
            prepare_long_read(input);
        } else {
            input.ensure(READ_BYTES_MIN);
        }
        let capacity = input.capacity() - input.len();
        let polled = self.connection.stream.poll_read(cx, input);
        match &polled {
            Poll::Ready(Ok(count)) => {
                self.has_filled_buffer = *count >= capacity.min(BUFFER_BYTES);
                self.counters().received_bytes.add(*count as u64);
            }
            Poll::Ready(Err(error)) => {
                self.has_timed_out |= is_connection_timeout(error);
                input.release_if_empty();
            }
            Poll::Pending => input.release_if_empty(),
        }
        polled
    }

    /// [`SplicedBytes::take`].
    pub fn splice(&mut self, bytes_max: u64) -> Option<SplicedBytes> {
        let spliced =
            SplicedBytes::take(self.connection.stream.plain_socket()?, SPLICED_BYTES_MIN..=bytes_max)?;
        (self.is_waiting, self.has_filled_buffer) = (false, false);
        self.counters().received_bytes.add(spliced.len());
        self.counters().spliced_bytes.add(spliced.len());
        Some(spliced)
    }

    /// Whether [`Self::poll_send_spliced`] works on this connection.
    #[must_use]
    pub fn takes_spliced(&self) -> bool {
        self.connection.stream.plain_socket().is_some()
    }

    /// [`SplicedBytes::poll_send`].
    pub fn poll_send_spliced(
        &self,
        cx: &mut Context<'_>,
        before: [&[u8]; 2],
        spliced: &mut SplicedBytes,
    ) -> Poll<io::Result<usize>> {
        let socket = self.connection.stream.plain_socket().ok_or(io::ErrorKind::Unsupported)?;
        let unsent = spliced.len();
        let copied = ready!(spliced.poll_send(cx, socket, before))?;
        self.counters().sent_bytes.add(copied as u64 + unsent - spliced.len());
        self.counters().spliced_bytes.add(unsent - spliced.len());
        Poll::Ready(Ok(copied))
    }

    /// Whether the kernel has neither bytes nor a close nor an error for this connection. `false` with TLS.
    ///
    /// *Cost*: one system call.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.connection.stream.plain_socket().is_some_and(is_silent)
    }

    /// Counts a response that the node broke off.
    #[cold]
    pub fn count_broken_response(&self) {
        if let Some(pool) = self.connection.count_guard.pool.upgrade() {
            pool.counters().broken_responses.increment();
        }
    }

    /// Counts a response that was given up while the node sent nothing.
    #[cold]
    pub fn count_stalled_response(&self) {
        self.counters().stalled_responses.increment();
    }

    /// Takes the connection out of its pool for good: it never returns, and no longer counts towards the node's limit.
    pub fn leave_pool(&mut self) {
        self.connection.count_guard.leave_pool();
        self.watch_peer();
        self.limit_unsent_bytes();
    }

    /// Makes writes follow the backend's reads closely. *Cost*: one system call for each connection.
    pub fn limit_unsent_bytes(&mut self) {
        if !self.connection.has_unsent_limit {
            self.connection.has_unsent_limit = true;
            self.connection.stream.limit_unsent_bytes(UnsentLimit::Narrow);
        }
    }

    /// Lets the kernel find a node that has vanished, for a connection whose silence no timeout limits.
    pub fn watch_peer(&self) {
        self.connection.stream.watch(PeerWatch::NODE);
    }

    /// Lets the connection end in order when it is dropped. The kernel then delivers all written bytes, however late.
    /// Do not release the connection afterwards.
    pub fn settle(&mut self) {
        self.connection.stream.cancel_reset();
    }

    /// Makes the connection end in a reset when it is dropped, also after [`Self::settle`].
    pub fn reset(&mut self) {
        self.connection.stream.reset();
    }

    /// For a connection that stays open after its request was given up: the kernel does not send lost bytes again. If
    /// there are such bytes, the connection ends with [`Self::has_timed_out`].
    pub fn stop_retransmitting(&self) {
        self.limit_unacknowledged_time(Duration::from_millis(1));
    }

    /// Makes the connection end with [`Self::has_timed_out`] when the node has not taken written bytes for this long.
    pub fn limit_unacknowledged_time(&self, time: Duration) {
        self.connection.stream.limit_unacknowledged_time(time);
    }

    /// Whether the kernel has ended the connection because the node did not acknowledge sent bytes.
    #[must_use]
    pub fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    /// Returns the connection to its pool, where it may stay idle for `idle_max`. Closes it if the pool is full or the
    /// node has left the map.
    #[inline]
    pub fn release(self, idle_max: Duration) {
        if let Some((pool, connection)) = self.into_idle(idle_max) {
            pool.put_back(connection);
        }
    }

    /// [`Self::release`] after an error or a large upload. The backend may close the connection soon, without notice.
    pub fn release_after_error(self, idle_max: Duration) {
        if let Some((pool, connection)) = self.into_idle(idle_max) {
            pool.put_back_after_error(connection);
        }
    }

    /// `None` if the pool is gone.
    #[inline(always)]
    fn into_idle(mut self, idle_max: Duration) -> Option<(Rc<NodePool>, IdleConnection)> {
        let Some(pool) = self.connection.count_guard.pool.upgrade() else {
            self.settle();
            return None;
        };
        let connection = Some(self.connection);
        Some((pool, IdleConnection { connection, since: clock::now(), idle_max, is_unused: false }))
    }

    #[inline]
    fn count_sent(&self, written: io::Result<usize>) -> io::Result<usize> {
        written.inspect(|count| self.counters().sent_bytes.add(*count as u64))
    }

    /// The node's counters, which a tunnel keeps after it has left the pool.
    #[inline]
    fn counters(&self) -> &NodeConnectionCounters {
        self.connection.count_guard.metrics_guard.counters()
    }
}

/// Makes space for the read after one that filled its buffer. The space is a long buffer, if one is free.
#[inline(never)]
fn prepare_long_read(input: &mut PooledBuffer) {
    if input.is_empty() {
        // The old memory may be the long buffer that is likeliest to be in the CPU's cache.
        *input = PooledBuffer::none();
        *input = PooledBuffer::take_long().unwrap_or_default();
    }
    input.ensure(READ_BYTES_LONG);
}

impl AsyncRead for ConnectionLease {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = AsyncRead::poll_read(Pin::new(&mut self.connection.stream), cx, buffer);
        self.counters().received_bytes.add((buffer.filled().len() - before) as u64);
        polled
    }
}

/// Encrypted bytes may stay buffered until a flush.
impl AsyncWrite for ConnectionLease {
    #[inline]
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection.stream).poll_write(cx, bytes).map(|written| self.count_sent(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection.stream)
            .poll_write_vectored(cx, slices)
            .map(|written| self.count_sent(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.stream.is_write_vectored()
    }

    #[inline]
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection.stream).poll_shutdown(cx)
    }
}

/// Whether the kernel has given an open connection up, so that its peer may still be working. Linux then reports the last
/// ICMP error, if there was one, such as a firewall's refusal.
#[must_use]
pub fn is_connection_timeout(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, TimedOut};
    (error.raw_os_error().is_some() || error.kind() == TimedOut)
        && !matches!(error.kind(), BrokenPipe | ConnectionReset | NotConnected)
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn unreachable_peer_may_still_work_and_one_that_resets_does_not() {
        let of_icmp =
            [Errno::HOSTUNREACH, Errno::NETUNREACH, Errno::CONNREFUSED, Errno::ACCESS, Errno::NOPROTOOPT];
        assert!(of_icmp.into_iter().chain([Errno::TIMEDOUT]).all(|it| is_connection_timeout(&it.into())));
        assert!(is_connection_timeout(&io::ErrorKind::TimedOut.into()), "after an unanswered ping");
        let ends = [Errno::CONNRESET.into(), Errno::PIPE.into(), io::ErrorKind::UnexpectedEof.into()];
        assert!(!ends.iter().any(is_connection_timeout));
    }
}
