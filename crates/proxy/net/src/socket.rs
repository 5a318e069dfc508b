//! Socket calls and options that the runtime lacks, or makes at a higher cost.

mod under_tls;

use std::io;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::SendFlags;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::Interest;
use tokio::net::TcpStream;

pub use under_tls::TlsSocket;

/// Limit for the bytes that a socket holds and has not sent (`TCP_NOTSENT_LOWAT`). Bytes on the wire do not count, so a
/// long link keeps its rate. The kernel wakes the writer at half of the limit.
///
/// Without a limit, Linux takes 4 MiB, and wakes the writer when a third of them has left. A peer that reads 32 kB/s
/// would look stalled for 43 s at a time, and a complete write would say nothing about delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnsentLimit {
    /// 128 KiB, so that writes follow the peer's reads closely.
    Narrow,
    /// 512 KiB, for a peer that has read much and fast. A long body then costs up to a quarter less CPU time.
    Wide,
}

impl UnsentLimit {
    /// The value of the socket option.
    #[must_use]
    pub fn bytes(self) -> u32 {
        match self {
            Self::Narrow => 128 << 10,
            Self::Wide => 512 << 10,
        }
    }
}

/// Sends the last piece of a message immediately, unless the runtime knows that the socket is full.
///
/// Use this only for the last piece. The runtime counts a task's other sends, so that a task that always has more to
/// send yields to others. It does not count this one.
///
/// *Errors*: [`io::ErrorKind::WouldBlock`] when the socket is full: wait for it through the runtime. Otherwise the
/// operating system's error.
///
/// *Cost*: the system call, and half of the instructions that the runtime and libc add to it.
#[inline]
pub fn send_last(stream: &TcpStream, piece: &[u8]) -> io::Result<usize> {
    stream.try_io(Interest::WRITABLE, || Ok(rustix::net::send(stream, piece, SendFlags::NOSIGNAL)?))
}

/// Whether the kernel has neither input nor a close nor an error for a socket.
///
/// *Cost*: one system call.
pub(crate) fn is_silent(socket: &TcpStream) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&Timespec::default())) == Ok(0)
}

/// Whether the peer's close or reset has arrived, also behind unread bytes.
///
/// *Cost*: one system call.
pub(crate) fn has_peer_closed(socket: &TcpStream) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
}

/// Tells the runtime that a socket was empty a moment ago, which saves a read that finds nothing. Later input raises a new
/// event.
///
/// *Invariant*: the runtime has not polled for events since that moment. A worker's runtime has one thread.
pub(crate) fn clear_read_readiness(socket: &TcpStream) {
    let _ = socket.try_io(Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
}

/// How a socket finds out that its peer has lost power or its network. Without this, a silent connection to such a peer
/// stays open for hours.
///
/// While sent bytes are unacknowledged, the kernel repeats them instead of probing, and gives up after some 15 minutes.
/// `TCP_USER_TIMEOUT` would shorten this time, but would also end connections to a peer that is alive and does not read.
#[derive(Debug, Clone, Copy)]
pub struct PeerWatch {
    /// Silence after which the kernel probes the peer.
    pub(crate) idle: Duration,
    /// Time between two probes.
    pub(crate) interval: Duration,
    /// Number of unanswered probes after which the connection ends.
    pub(crate) probes: u32,
}

impl PeerWatch {
    /// For a node: a silent tunnel ends 25 s after its node has gone.
    pub const NODE: Self =
        Self { idle: Duration::from_secs(10), interval: Duration::from_secs(5), probes: 3 };
    /// For a client. Phones may be without a network for a while, and each probe wakes their radio.
    pub const CLIENT: Self =
        Self { idle: Duration::from_secs(120), interval: Duration::from_secs(30), probes: 4 };

    /// Sets the socket's options. A socket that refuses them works as without them.
    pub fn set(self, stream: &TcpStream) {
        let socket = SockRef::from(stream);
        let keepalive =
            TcpKeepalive::new().with_time(self.idle).with_interval(self.interval).with_retries(self.probes);
        let _ = socket.set_tcp_keepalive(&keepalive);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::Shutdown;

    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    pub(crate) async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (client, server) =
            tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
        let client = client.unwrap();
        client.writable().await.unwrap();
        (client, server.unwrap().0)
    }

    #[tokio::test]
    async fn write_to_a_full_socket_waits_until_it_is_writable() {
        let (client, mut server) = pair().await;
        let piece = [7; 64 << 10];
        let mut sent = 0;
        let full = loop {
            match send_last(&client, &piece) {
                Ok(count) => sent += count,
                Err(error) => break error,
            }
        };
        assert_eq!(full.kind(), io::ErrorKind::WouldBlock);
        let read = async {
            let mut received = vec![0; sent];
            server.read_exact(&mut received).await.unwrap();
            assert!(received.iter().all(|byte| *byte == 7));
        };
        let (writable, ()) = tokio::join!(client.writable(), read);
        writable.unwrap();
        assert_eq!(send_last(&client, b"more").unwrap(), 4);
        assert_eq!(server.read(&mut [0; 8]).await.unwrap(), 4);
    }

    #[tokio::test]
    async fn socket_to_a_node_has_tcp_keepalive_and_no_user_timeout() {
        let (client, _server) = pair().await;
        let socket = SockRef::from(&client);
        assert!(!socket.keepalive().unwrap());
        PeerWatch::NODE.set(&client);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), PeerWatch::NODE.idle);
        assert_eq!(socket.tcp_user_timeout().unwrap(), None);
    }

    #[tokio::test]
    async fn write_to_a_closed_socket_returns_broken_pipe() {
        let (client, _server) = pair().await;
        SockRef::from(&client).shutdown(Shutdown::Write).unwrap();
        assert_eq!(send_last(&client, b"late").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
