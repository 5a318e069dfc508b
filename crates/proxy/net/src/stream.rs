//! The byte stream of a connection, with or without TLS.

use std::fmt;
use std::io::{self, BufRead as _};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::TcpStream;
use tokio_rustls::{client, server};

use crate::quantum;
use crate::socket::{PeerWatch, TlsSocket, UnsentLimit, send_last};

/// Bytes to and from a peer.
pub enum Stream<T> {
    /// Without TLS.
    Plain(TcpStream),
    /// With TLS. Boxed, so that connections without TLS stay small.
    Tls(Box<T>),
    /// In a simulated network.
    #[cfg(feature = "sim")]
    Sim(crate::sim::Socket),
}

impl<T> fmt::Debug for Stream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tls(_) => "Tls",
            _ => "Plain",
        })
    }
}

/// A TLS stream over a socket, to a client or to a node.
pub trait TlsStream: AsyncRead + AsyncWrite + Unpin {
    /// The socket below TLS.
    fn socket(&self) -> &TcpStream;

    /// Whether a read makes progress without the socket: by buffered bytes, the end of the stream or an error.
    fn has_buffered_input(&mut self, cx: &Context<'_>) -> bool;
}

fn would_wait(read: io::Result<&[u8]>) -> bool {
    read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

impl TlsStream for server::TlsStream<TlsSocket<TcpStream>> {
    fn socket(&self) -> &TcpStream {
        &self.get_ref().0.socket
    }

    fn has_buffered_input(&mut self, cx: &Context<'_>) -> bool {
        let socket = self.get_ref().0;
        socket.has_read_ahead()
            || socket.check_trust(cx).is_err()
            || !would_wait(self.get_mut().1.reader().fill_buf())
    }
}

impl TlsStream for client::TlsStream<TlsSocket<TcpStream>> {
    fn socket(&self) -> &TcpStream {
        &self.get_ref().0.socket
    }

    fn has_buffered_input(&mut self, _: &Context<'_>) -> bool {
        self.get_ref().0.has_read_ahead() || !would_wait(self.get_mut().1.reader().fill_buf())
    }
}

impl<T: TlsStream> Stream<T> {
    /// Ready when a read would return data, the end of the connection or an error.
    #[inline]
    pub(crate) fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Plain(socket) => socket.poll_read_ready(cx),
            #[cfg(feature = "sim")]
            Self::Sim(socket) => socket.poll_read_ready(cx),
            // Buffered bytes do not make the socket readable. The read returns any error.
            Self::Tls(stream) => match stream.has_buffered_input(cx) {
                true => Poll::Ready(Ok(())),
                false => stream.socket().poll_read_ready(cx),
            },
        }
    }

    /// What the runtime has heard of the socket.
    #[cold]
    pub(crate) fn readiness(&self) -> Ready {
        #[cfg(feature = "sim")]
        if let Self::Sim(socket) = self {
            return socket.readiness();
        }
        let ready = tokio::task::unconstrained(self.socket().ready(Interest::READABLE | Interest::WRITABLE));
        ready.now_or_never().and_then(Result::ok).unwrap_or(Ready::EMPTY)
    }

    /// [`send_last`]. `None`: the connection is encrypted.
    #[inline]
    pub(crate) fn send_last(&self, piece: &[u8]) -> Option<io::Result<usize>> {
        match self {
            Self::Plain(socket) => Some(send_last(socket, piece)),
            #[cfg(feature = "sim")]
            Self::Sim(socket) => Some(socket.try_write(piece)),
            Self::Tls(_) => None,
        }
    }

    /// The socket, if the bytes in it are those of the stream.
    #[inline]
    pub(crate) fn plain_socket(&self) -> Option<&TcpStream> {
        if let Self::Plain(socket) = self { Some(socket) } else { None }
    }

    /// Makes the connection end in a reset when it is dropped.
    pub(crate) fn reset(&self) {
        #[cfg(feature = "sim")]
        if let Self::Sim(socket) = self {
            return socket.set_zero_linger(true);
        }
        // This fails only on a socket that is already broken.
        let _ = self.socket().set_zero_linger();
    }

    /// Undoes [`Self::reset`].
    pub(crate) fn cancel_reset(&self) {
        #[cfg(feature = "sim")]
        if let Self::Sim(socket) = self {
            return socket.set_zero_linger(false);
        }
        let _ = SockRef::from(self.socket()).set_linger(None);
    }

    /// Makes the connection end when the peer has not taken written bytes for this long.
    pub(crate) fn limit_unacknowledged_time(&self, time: std::time::Duration) {
        #[cfg(feature = "sim")]
        if let Self::Sim(socket) = self {
            return socket.set_user_timeout(time);
        }
        let _ = SockRef::from(self.socket()).set_tcp_user_timeout(Some(time));
    }

    /// Limits the bytes that the socket holds.
    pub(crate) fn limit_unsent_bytes(&self, limit: UnsentLimit) {
        #[cfg(feature = "sim")]
        if let Self::Sim(socket) = self {
            return socket.limit_unsent_bytes(limit.bytes() as usize);
        }
        // A Unix socket refuses the option. Its buffer is small anyway.
        let _ = SockRef::from(self.socket()).set_tcp_notsent_lowat(limit.bytes());
    }

    /// Makes the connection end if the peer's machine has gone.
    pub(crate) fn watch(&self, peer: PeerWatch) {
        #[cfg(feature = "sim")]
        if let Self::Sim(socket) = self {
            return socket.set_keepalive(peer);
        }
        peer.set(self.socket());
    }

    fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream.socket(),
            #[cfg(feature = "sim")]
            Self::Sim(_) => unreachable!("each caller handles a simulated socket first"),
        }
    }
}

macro_rules! with_inner {
    ($stream:expr, $inner:ident => $call:expr) => {
        match $stream {
            Stream::Plain($inner) => $call,
            Stream::Tls($inner) => $call,
            #[cfg(feature = "sim")]
            Stream::Sim($inner) => $call,
        }
    };
}

impl<T: TlsStream> AsyncRead for Stream<T> {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        with_inner!(&mut *self, stream => Pin::new(stream).poll_read(cx, buf))
    }
}

/// Encrypted bytes may stay buffered until a flush.
impl<T: TlsStream> AsyncWrite for Stream<T> {
    #[inline]
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let count = ready!(with_inner!(&mut *self, stream => Pin::new(stream).poll_write(cx, bytes)))?;
        quantum::charge(cx, count);
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = with_inner!(&mut *self, stream => Pin::new(stream).poll_write_vectored(cx, slices));
        let count = ready!(written)?;
        quantum::charge(cx, count);
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        with_inner!(self, stream => stream.is_write_vectored())
    }

    #[inline]
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_inner!(&mut *self, stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_inner!(&mut *self, stream => Pin::new(stream).poll_shutdown(cx))
    }
}
