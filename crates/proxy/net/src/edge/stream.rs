//! The byte stream of a client's connection, encrypted or not.

use std::io;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, Ready};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::socket::{PeerWatch, TlsSocket, UnsentLimit};
use crate::stream::Stream;
use crate::tls::ClientCertificate;

/// A stream that reports when it is readable, so that waiting needs no buffer.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + 'static {
    /// Ready when a read may give something. Spurious readiness is allowed, a missed one is not.
    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Writes the last piece of a response if the stream accepts bytes immediately. `None`: write it like the other
    /// pieces.
    fn write_last(&mut self, _piece: &[u8]) -> Option<io::Result<usize>> {
        None
    }

    /// [`Self::write_last`] for the last response. The stream may hold the bytes back to send them in one packet with
    /// its end, so shut it down next.
    fn write_before_close(&mut self, piece: &[u8]) -> Option<io::Result<usize>> {
        self.write_last(piece)
    }

    /// Makes the stream end with a reset instead of an orderly close, if it supports resets. Drop the stream
    /// afterwards.
    fn reset(&mut self) {}

    /// The socket for [`crate::splice`], if the stream has one and is not encrypted.
    fn plain_socket(&self) -> Option<&TcpStream> {
        None
    }

    /// Makes the stream end if the client's machine has gone, if it supports that.
    fn watch_client(&self) {}

    /// Limits the bytes that the stream holds, if it has a large buffer. *Cost*: one system call.
    fn limit_unsent_bytes(&self, _limit: UnsentLimit) {}

    /// What is known of the stream without a read, such as a close behind unread bytes.
    fn readiness(&self) -> Ready {
        Ready::EMPTY
    }
}

/// Bytes to and from a client.
pub type ClientStream = Stream<TlsStream<TlsSocket<TcpStream>>>;

impl Transport for ClientStream {
    #[inline(always)]
    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Self::poll_readable(self, cx)
    }

    fn write_last(&mut self, piece: &[u8]) -> Option<io::Result<usize>> {
        match self.send_last(piece)? {
            Ok(0) => None,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            sent => Some(sent),
        }
    }

    fn write_before_close(&mut self, piece: &[u8]) -> Option<io::Result<usize>> {
        use rustix::net::{SendFlags, send};

        let Self::Plain(socket) = self else { return self.write_last(piece) };
        match send(socket, piece, SendFlags::NOSIGNAL | SendFlags::MORE) {
            Ok(0) | Err(rustix::io::Errno::AGAIN) => None,
            sent => Some(sent.map_err(Into::into)),
        }
    }

    fn reset(&mut self) {
        Self::reset(self);
    }

    fn plain_socket(&self) -> Option<&TcpStream> {
        Self::plain_socket(self)
    }

    fn watch_client(&self) {
        self.watch(PeerWatch::CLIENT);
    }

    fn limit_unsent_bytes(&self, limit: UnsentLimit) {
        Self::limit_unsent_bytes(self, limit);
    }

    fn readiness(&self) -> Ready {
        Self::readiness(self)
    }
}

impl ClientStream {
    /// The client's certificate, which the TLS handshake has verified.
    #[must_use]
    pub fn certificate(&self) -> Option<ClientCertificate> {
        let Self::Tls(tls) = self else { return None };
        ClientCertificate::read(tls.get_ref().1.peer_certificates()?.first()?)
    }

    /// The protocol that the client chose in the TLS handshake ([`Protocol::ALPN`](super::Protocol::ALPN)).
    #[must_use]
    pub fn alpn(&self) -> Option<&[u8]> {
        let Self::Tls(tls) = self else { return None };
        tls.get_ref().1.alpn_protocol()
    }
}
