//! The byte stream of a connection to a node, with or without TLS.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::{Context, Poll};

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::buffers::PooledBuffer;
use crate::descriptors::DescriptorLimits;
use crate::stream::Stream;
use crate::tls::{NodeTlsStream, refuses_client};

/// Maximum number of reads on an idle TLS connection before the connection counts as unusable. A server sends a few
/// session tickets at most, which fit into one read.
const TICKET_READS_MAX: usize = 16;

/// The socket or TLS stream of a connection to a node.
pub(super) type NodeStream = Stream<NodeTlsStream>;

impl NodeStream {
    /// Opens one socket, without TLS.
    pub(super) async fn connect(addr: SocketAddr) -> io::Result<Self> {
        #[cfg(feature = "sim")]
        if crate::sim::is_running() {
            return crate::sim::Socket::connect(addr).await.map(Self::Sim);
        }
        let socket = TcpStream::connect(addr).await?;
        if DescriptorLimits::recent().is_exhausted_for_node(&socket) {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        // Small requests must not wait for the acknowledgement of the previous one. Without this, they are only slower.
        let _ = socket.set_nodelay(true);
        Ok(Self::Plain(socket))
    }

    /// Whether the connection is open and the node sent nothing unexpected on it.
    ///
    /// *Cost*: no system call, unless the runtime received an event for the socket since its last use.
    #[inline(always)]
    pub(super) fn is_quiet(&mut self) -> bool {
        match self {
            Self::Plain(socket) => would_block(&socket.try_read(&mut [0])),
            #[cfg(feature = "sim")]
            Self::Sim(socket) => !socket.readiness().is_readable(),
            Self::Tls(stream) => is_quiet_but_for_tickets(stream),
        }
    }

    /// Whether the node sent an alert that refuses the router's certificate, or the lack of one. The node may close the
    /// connection right after it, before a request can be written.
    #[cold]
    pub(super) fn has_refused_client(&mut self) -> bool {
        let Self::Tls(stream) = self else { return false };
        let (socket, session) = stream.get_mut();
        // A socket error does not discard the bytes that were received before it.
        let _ = session.read_tls(socket);
        session.process_new_packets().is_err_and(|error| refuses_client(&error))
    }

    /// Reads once. Ready with 0 at the end of the connection.
    #[inline(always)]
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        input: &mut PooledBuffer,
    ) -> Poll<io::Result<usize>> {
        // A new read future each time is fine: it has no state between two polls.
        match self {
            Self::Plain(socket) => pin!(socket.read_buf(&mut **input)).poll(cx),
            #[cfg(feature = "sim")]
            Self::Sim(socket) => pin!(socket.read_buf(&mut **input)).poll(cx),
            Self::Tls(stream) => pin!(stream.read_buf(&mut **input)).poll(cx),
        }
    }
}

fn would_block<T>(result: &io::Result<T>) -> bool {
    matches!(result, Err(error) if error.kind() == io::ErrorKind::WouldBlock)
}

/// Whether an idle TLS connection received nothing but session tickets. TLS 1.3 servers send tickets after the
/// handshake, often after the first response.
#[inline(never)]
fn is_quiet_but_for_tickets(stream: &mut NodeTlsStream) -> bool {
    let (socket, session) = stream.get_mut();
    for _ in 0..TICKET_READS_MAX {
        match session.process_new_packets() {
            Ok(state) if state.plaintext_bytes_to_read() == 0 && !state.peer_has_closed() => {}
            _ => return false,
        }
        let read = session.read_tls(socket);
        if !matches!(read, Ok(1..)) {
            return would_block(&read);
        }
    }
    false
}
