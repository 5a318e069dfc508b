//! Handles to the sockets of this thread's network.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, Ready};
use tokio::time::sleep;

use super::tcp::{AcceptQueue, EndpointId, Timer};
use super::{Flow, SocketEvent, with};
use crate::edge::tasks::register_waker;
use crate::socket::PeerWatch;

/// Seconds that a connect waits for a reply to each of its SYNs (RFC 6298).
const SYN_TIMEOUTS: [u64; 7] = [1, 2, 4, 8, 16, 32, 64];

/// A listening socket. Dropping it resets the connections in its queue.
#[derive(Debug)]
pub struct Listener(SocketAddr);

impl Listener {
    /// Listens on `address`. As on Linux, the queue holds `backlog + 1` connections, and then drops SYNs.
    ///
    /// # Panics
    /// The address is in use.
    #[must_use]
    pub fn bind(address: SocketAddr, backlog: usize) -> Self {
        let queue = AcceptQueue { backlog, ..AcceptQueue::default() };
        assert!(with(|network| network.listeners.insert(address, queue)).is_none(), "{address} is in use");
        Self(address)
    }

    /// Changes the length of the queue. Queued connections stay.
    pub fn set_backlog(&self, backlog: usize) {
        with(|network| network.listeners.entry(self.0).or_default().backlog = backlog);
    }

    /// [`Socket::set_receive_buffer`] for all later connections.
    pub fn set_receive_buffer(&self, bytes: usize) {
        with(|network| network.listeners.entry(self.0).or_default().receive_buffer_bytes = Some(bytes));
    }

    /// Takes the oldest connection from the queue.
    pub async fn accept(&self) -> Socket {
        poll_fn(|cx| {
            with(|network| {
                let queue = network.listeners.get_mut(&self.0).expect("a listener has a queue");
                register_waker(&mut queue.acceptor, cx);
                queue.connections.pop_front().map_or(Poll::Pending, |id| Poll::Ready(Socket(id)))
            })
        })
        .await
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        with(|network| {
            for id in network.listeners.remove(&self.0).unwrap_or_default().connections {
                network.send_reset(id);
            }
        });
    }
}

/// One end of a connection. It must stay in its thread.
#[derive(Debug)]
pub struct Socket(EndpointId);

impl Socket {
    /// Connects from the current host ([`super::on_host`]).
    ///
    /// # Errors
    /// The address has no listener, or no SYN has got a reply.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        let socket = Self(with(|network| network.open(address)));
        let delay = with(|network| network.endpoints[socket.0].delay);
        sleep(delay).await;
        for seconds in SYN_TIMEOUTS {
            if let Some(reply) = with(|network| network.deliver_syn(socket.0)) {
                // A connect is never ready at its first poll, also without a delay.
                tokio::task::yield_now().await;
                sleep(delay).await;
                reply?;
                with(|network| network.report(socket.0, SocketEvent::Connected));
                return Ok(socket);
            }
            sleep(Duration::from_secs(seconds)).await;
        }
        Err(ErrorKind::TimedOut.into())
    }

    /// The socket's addresses.
    #[must_use]
    pub fn flow(&self) -> Flow {
        with(|network| network.endpoints[self.0].flow)
    }

    /// Sets whether dropping the socket resets the connection.
    pub fn set_zero_linger(&self, is_on: bool) {
        with(|network| network.endpoints[self.0].has_zero_linger = is_on);
    }

    /// Sets the size of the receive buffer, in place of [`super::NetworkOptions::buffer_bytes`].
    pub fn set_receive_buffer(&self, bytes: usize) {
        with(|network| network.endpoints[self.0].receive_buffer_bytes = bytes);
    }

    /// Sets `TCP_NOTSENT_LOWAT`.
    pub(crate) fn limit_unsent_bytes(&self, bytes: usize) {
        with(|network| network.endpoints[self.0].unsent_bytes_max = bytes);
    }

    /// Sets `TCP_USER_TIMEOUT`. Zero is the kernel's default.
    pub(crate) fn set_user_timeout(&self, time: Duration) {
        with(|network| network.set_user_timeout(self.0, Some(time).filter(|time| !time.is_zero())));
    }

    pub(crate) fn set_keepalive(&self, watch: PeerWatch) {
        with(|network| network.schedule(self.0, watch.idle, Timer::KeepAlive { watch, lost_probes: 0 }));
    }

    pub(crate) fn readiness(&self) -> Ready {
        with(|network| {
            let endpoint = &network.endpoints[self.0];
            let flag = |is_set, flag| if is_set { flag } else { Ready::EMPTY };
            flag(!endpoint.input.bytes.is_empty(), Ready::READABLE)
                | flag(network.send_room(self.0) > 0, Ready::WRITABLE)
                | flag(endpoint.is_broken || endpoint.input.has_fin, Ready::READ_CLOSED)
                | flag(
                    endpoint.is_broken || (endpoint.input.has_fin && endpoint.output.has_fin),
                    Ready::WRITE_CLOSED,
                )
        })
    }

    pub(crate) fn poll_read_ready(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        if self.readiness().is_readable() {
            return Poll::Ready(Ok(()));
        }
        with(|network| register_waker(&mut network.endpoints[self.0].input.reader, cx));
        Poll::Pending
    }

    pub(crate) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        with(|network| network.write(self.0, bytes))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        with(|network| network.close(self.0));
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        with(|network| {
            let read = network.read(self.0, buffer.remaining(), |bytes| buffer.put_slice(bytes));
            wait_if_blocked(read, &mut network.endpoints[self.0].input.reader, cx).map_ok(drop)
        })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = self.try_write(bytes);
        with(|network| wait_if_blocked(written, &mut network.endpoints[self.0].output.writer, cx))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write(cx, &slices.iter().map(|slice| &**slice).collect::<Vec<_>>().concat())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(with(|network| network.shutdown(self.0)))
    }
}

fn wait_if_blocked(
    result: io::Result<usize>,
    waker: &mut Option<Waker>,
    cx: &Context<'_>,
) -> Poll<io::Result<usize>> {
    if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        register_waker(waker, cx);
        return Poll::Pending;
    }
    Poll::Ready(result)
}
