//! Accepts the connections of all listening sockets of a worker, with pauses after errors.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::net::SocketFlags;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};

use super::intake::Intake;
use super::listen::LISTEN_BACKLOG;
use super::unix::UNIX_ADDRESS;
use crate::counters::WorkerCounters;
use crate::socket::{clear_read_readiness, is_silent};

/// First pause after a failed accept; doubles up to [`ACCEPT_PAUSE_MAX`]. The usual cause is a lack of file
/// descriptors, which ends when other connections end.
const ACCEPT_PAUSE_MIN: Duration = Duration::from_millis(10);
/// Longest pause after failed accepts.
const ACCEPT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// A worker's listening sockets. Each has a value of type `T`, which comes with its connections.
pub(super) struct Acceptors<T> {
    sockets: Vec<Acceptor<T>>,
    /// The socket that is asked first. It changes, so that a busy socket does not keep the others waiting.
    next: usize,
    /// The number of connections that the accept queue of each TCP socket may hold.
    queue_length: i32,
}

/// A TCP or Unix socket that takes connections. The runtime watches it as a stream, because only a stream's readiness can be
/// cleared without a failed call.
pub(super) struct ListeningSocket(TcpStream);

struct Acceptor<T> {
    listener: ListeningSocket,
    listener_context: T,
    resume_at: Option<Pin<Box<Sleep>>>,
    pause: Duration,
}

impl<T: Clone> Acceptors<T> {
    pub(super) fn new(sockets: impl IntoIterator<Item = (ListeningSocket, T)>) -> Self {
        let acceptor = |(listener, listener_context)| Acceptor {
            listener,
            listener_context,
            resume_at: None,
            pause: ACCEPT_PAUSE_MIN,
        };
        Self { sockets: sockets.into_iter().map(acceptor).collect(), next: 0, queue_length: LISTEN_BACKLOG }
    }

    /// The next connection, if the worker's round may take one.
    pub(super) fn poll_accept_in_round(
        &mut self,
        cx: &mut Context<'_>,
        intake: &Intake,
        counters: &WorkerCounters,
    ) -> Poll<(T, TcpStream, SocketAddr)> {
        let accepted = intake.poll_accept(cx, |cx| self.poll_accept(cx, counters));
        self.set_queue_length(intake.accept_queue_length());
        accepted
    }

    /// The next connection of any socket.
    fn poll_accept(
        &mut self,
        cx: &mut Context<'_>,
        counters: &WorkerCounters,
    ) -> Poll<(T, TcpStream, SocketAddr)> {
        let count = self.sockets.len();
        for at in (self.next..count).chain(0..self.next) {
            let acceptor = &mut self.sockets[at];
            if let Poll::Ready((stream, peer)) = acceptor.poll_accept(cx, counters) {
                self.next = (at + 1) % count;
                return Poll::Ready((acceptor.listener_context.clone(), stream, peer));
            }
        }
        Poll::Pending
    }

    /// Connections beyond the new length stay queued. A Unix socket keeps its length, because its full queue fails a client.
    fn set_queue_length(&mut self, length: i32) {
        if length == self.queue_length {
            return;
        }
        self.queue_length = length;
        for Acceptor { listener, .. } in &self.sockets {
            let is_tcp = listener.0.local_addr().is_ok();
            if is_tcp && let Err(error) = SockRef::from(&listener.0).listen(length) {
                tracing::debug!(%error, length, "cannot change the length of an accept queue");
            }
        }
    }

    /// Closes the sockets and returns the connections from the kernel's accept queues.
    ///
    /// Calls the kernel directly, because the runtime learns of new connections only when it next polls for events.
    pub(super) fn close(mut self) -> Vec<(T, TcpStream, SocketAddr)> {
        // A successor may hold the same sockets.
        self.set_queue_length(LISTEN_BACKLOG);
        let mut queued = Vec::new();
        for Acceptor { listener, listener_context, .. } in self.sockets {
            let next = || {
                let (stream, peer) = listener.accept_now().ok()?;
                Some((listener_context.clone(), stream, peer))
            };
            queued.extend(std::iter::from_fn(next).take(LISTEN_BACKLOG.unsigned_abs() as usize));
        }
        queued
    }
}

impl ListeningSocket {
    /// `socket` must not block.
    pub(super) fn new(socket: impl Into<OwnedFd>) -> io::Result<Self> {
        TcpStream::from_std(socket.into().into()).map(Self)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        loop {
            ready!(self.0.poll_read_ready(cx))?;
            let accepted = self.0.try_io(Interest::READABLE, || self.accept_now());
            match &accepted {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                // An `accept` that finds nothing costs five times as much: Linux first allocates the new socket.
                Ok(_) if is_silent(&self.0) => clear_read_readiness(&self.0),
                _ => {}
            }
            return Poll::Ready(accepted);
        }
    }

    /// Reads, writes and shutdowns are the same for both kinds of socket, so each connection is a [`TcpStream`].
    fn accept_now(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (socket, peer) = SockRef::from(&self.0)
            .accept4((SocketFlags::NONBLOCK | SocketFlags::CLOEXEC).bits().cast_signed())?;
        Ok((TcpStream::from_std(socket.into())?, peer.as_socket().unwrap_or(UNIX_ADDRESS)))
    }
}

impl<T> Acceptor<T> {
    fn poll_accept(
        &mut self,
        cx: &mut Context<'_>,
        counters: &WorkerCounters,
    ) -> Poll<(TcpStream, SocketAddr)> {
        loop {
            if let Some(resume_at) = &mut self.resume_at {
                ready!(resume_at.as_mut().poll(cx));
                self.resume_at = None;
            }
            match ready!(self.listener.poll_accept(cx)) {
                Ok(accepted) => {
                    self.pause = ACCEPT_PAUSE_MIN;
                    return Poll::Ready(accepted);
                }
                Err(error) => self.handle_accept_error(&error, counters),
            }
        }
    }

    fn handle_accept_error(&mut self, error: &io::Error, counters: &WorkerCounters) {
        counters.accept_errors.increment();
        // The client gave up while it was queued. Other clients are not affected, so no pause is needed.
        if matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) {
            return;
        }
        if self.pause == ACCEPT_PAUSE_MIN {
            tracing::warn!(%error, "cannot accept connections; trying again with pauses up to {ACCEPT_PAUSE_MAX:?}");
        }
        self.resume_at = Some(Box::pin(sleep_until(Instant::now() + self.pause)));
        self.pause = (self.pause * 2).min(ACCEPT_PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::net::TcpListener;

    use super::*;

    async fn acceptors(count: usize) -> (Acceptors<usize>, Vec<SocketAddr>) {
        let mut sockets = Vec::new();
        for number in 0..count {
            sockets.push((TcpListener::bind("127.0.0.1:0").await.unwrap(), number));
        }
        let addresses = sockets.iter().map(|(socket, _)| socket.local_addr().unwrap()).collect();
        (
            Acceptors::new(
                sockets.into_iter().map(|(socket, number)| {
                    (ListeningSocket::new(socket.into_std().unwrap()).unwrap(), number)
                }),
            ),
            addresses,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn accept_backs_off_exponentially_when_file_descriptors_run_out() {
        const EMFILE: i32 = 24;
        let counters = WorkerCounters::default();
        let (mut acceptors, addresses) = acceptors(1).await;
        let acceptor = &mut acceptors.sockets[0];

        acceptor.handle_accept_error(&io::ErrorKind::ConnectionAborted.into(), &counters);
        assert!(acceptor.resume_at.is_none(), "one client's fault");
        let mut pauses = Vec::new();
        for _ in 0..9 {
            acceptor.handle_accept_error(&io::Error::from_raw_os_error(EMFILE), &counters);
            let resume_at = acceptor.resume_at.as_ref().unwrap().deadline();
            pauses.push((resume_at - Instant::now()).as_millis());
        }
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 640, 1_000, 1_000]);
        assert_eq!(counters.accept_errors.value(), 10);

        let before = Instant::now();
        let client = std::net::TcpStream::connect(addresses[0]).unwrap();
        let (_, _, peer) = poll_fn(|cx| acceptors.poll_accept(cx, &counters)).await;
        assert_eq!(peer, client.local_addr().unwrap());
        assert!(before.elapsed() >= ACCEPT_PAUSE_MAX, "it paused first");
        assert_eq!(acceptors.sockets[0].pause, ACCEPT_PAUSE_MIN, "and starts over");
    }

    /// How many of these connections the kernel completes without an accept.
    fn count_queued(address: SocketAddr, count: usize) -> usize {
        let connect = |_| std::net::TcpStream::connect_timeout(&address, Duration::from_millis(300)).ok();
        Vec::from_iter((0..count).map_while(connect)).len()
    }

    #[tokio::test]
    async fn short_accept_queue_drops_connections_and_a_successor_gets_the_whole_length() {
        let (mut acceptors, addresses) = acceptors(1).await;
        let _of_successor = SockRef::from(&acceptors.sockets[0].listener.0).try_clone().unwrap();
        acceptors.set_queue_length(4);
        let queued = count_queued(addresses[0], 20);
        assert!((4..=6).contains(&queued), "{queued}");
        acceptors.close();
        assert_eq!(count_queued(addresses[0], 20), 20);
    }

    #[tokio::test]
    async fn listening_sockets_take_turns_when_all_have_waiting_clients() {
        let counters = WorkerCounters::default();
        let (mut acceptors, addresses) = acceptors(3).await;
        let connect = |at: usize| std::net::TcpStream::connect(addresses[at]).unwrap();
        let _clients: Vec<_> = [0, 0, 0, 1, 1, 2].into_iter().map(connect).collect();
        // The runtime learns of the connections when it next polls for events.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let mut order = Vec::new();
        for _ in 0..6 {
            order.push(poll_fn(|cx| acceptors.poll_accept(cx, &counters)).await.0);
        }
        assert_eq!(order, [0, 1, 2, 0, 1, 0]);
    }
}
