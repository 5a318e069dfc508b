//! The socket under TLS, which saves system calls that rustls would make.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Buf as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::buffers::PooledBuffer;
use crate::tls::TrustSignal;

/// A read of this many bytes shows a long message. rustls asks for no more while its buffer is small.
const LONG_READ_BYTES_MIN: usize = 4 << 10;

/// A socket that reads ahead inside long messages, and sends a single slice with a plain write.
///
/// rustls reads a full record in up to five parts, and the kernel may acknowledge each read. rustls also uses vectored
/// writes, mostly of a single record. For a list of one slice the kernel takes 0.2 µs more than for a plain write.
#[derive(Debug)]
pub struct TlsSocket<T> {
    pub(crate) socket: T,
    /// Bytes that rustls has not taken yet. Without bytes it has no memory.
    ahead: PooledBuffer,
    /// The last read from the socket returned at least [`LONG_READ_BYTES_MIN`].
    is_in_long_message: bool,
    /// Set if the peer is a client with a certificate.
    pub(crate) trust: Option<Arc<TrustSignal>>,
}

impl<T> TlsSocket<T> {
    pub(crate) fn new(socket: T) -> Self {
        Self { socket, ahead: PooledBuffer::none(), is_in_long_message: false, trust: None }
    }

    /// Fails once the client is no longer trusted. Every protocol then ends the connection like a broken one.
    #[inline]
    pub(crate) fn check_trust(&self, cx: &Context<'_>) -> io::Result<()> {
        match &self.trust {
            Some(trust) if trust.is_withdrawn(cx) => Err(io::ErrorKind::ConnectionAborted.into()),
            _ => Ok(()),
        }
    }

    /// Whether a read returns bytes although the socket may have none.
    pub(crate) fn has_read_ahead(&self) -> bool {
        !self.ahead.is_empty()
    }

    fn take_ahead(&mut self, buf: &mut ReadBuf<'_>) {
        let count = self.ahead.len().min(buf.remaining());
        buf.put_slice(&self.ahead[..count]);
        self.ahead.advance(count);
        self.ahead.release_if_empty();
    }
}

impl<T: AsyncRead + Unpin> TlsSocket<T> {
    /// Fills `ahead`, if a long buffer is free.
    #[inline(never)]
    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(mut ahead) = PooledBuffer::take_long()
            && let count @ 1.. = ready!(pin!(self.socket.read_buf(&mut *ahead)).poll(cx))?
        {
            self.is_in_long_message = count >= LONG_READ_BYTES_MIN;
            self.ahead = ahead;
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for TlsSocket<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_trust(cx)?;
        if self.is_in_long_message && !self.has_read_ahead() {
            ready!(self.poll_read_ahead(cx))?;
        }
        if self.has_read_ahead() {
            self.take_ahead(buf);
            return Poll::Ready(Ok(()));
        }
        let room = buf.remaining();
        let polled = Pin::new(&mut self.socket).poll_read(cx, buf);
        self.is_in_long_message = room - buf.remaining() >= LONG_READ_BYTES_MIN;
        polled
    }
}

/// Reads what has arrived, without waiting.
impl io::Read for TlsSocket<TcpStream> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if !self.has_read_ahead() {
            return self.socket.try_read(bytes);
        }
        let mut buf = ReadBuf::new(bytes);
        self.take_ahead(&mut buf);
        Ok(buf.filled().len())
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for TlsSocket<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_trust(cx)?;
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_trust(cx)?;
        match slices {
            [one] => Pin::new(&mut self.socket).poll_write(cx, one),
            several => Pin::new(&mut self.socket).poll_write_vectored(cx, several),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt as _;
    use ringway_base::Rng;
    use tokio::io::{AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn read_ahead_keeps_the_order_and_holds_no_memory_between_messages() {
        let (mut rng, (mut peer, socket)) = (Rng::new(1), duplex(1 << 20));
        let (mut socket, mut record) = (TlsSocket::new(socket), [0; 16 << 10]);
        for length in [1, 100, 16 << 10, 100_000, 5, 16 << 10, 300_000, 1 << 20, 7] {
            let sent: Vec<u8> = (0..length).map(|_| rng.bits() as u8).collect();
            peer.write_all(&sent).await.unwrap();
            let (mut received, mut has_read_ahead) = (Vec::new(), false);
            while received.len() < length {
                let count = socket.read(&mut record[..=rng.index(16 << 10)]).await.unwrap();
                received.extend_from_slice(&record[..count]);
                has_read_ahead |= socket.has_read_ahead();
            }
            assert!(received == sent, "{length}");
            assert_eq!(socket.ahead.capacity(), 0, "{length}");
            assert!(has_read_ahead || length <= 16 << 10, "{length} bytes were read in small parts");
        }
    }

    #[tokio::test]
    async fn full_record_after_a_pause_takes_one_read_until_a_short_message_arrives() {
        let (mut peer, socket) = duplex(1 << 20);
        let mut socket = TlsSocket::new(socket);
        let mut part = [0; LONG_READ_BYTES_MIN];
        for (length, expected) in [(16 << 10, false), (16 << 10, true), (100, false), (16 << 10, false)] {
            assert!(socket.read(&mut part).now_or_never().is_none(), "the socket is empty");
            peer.write_all(&vec![0; length]).await.unwrap();
            let count = socket.read(&mut part).await.unwrap();
            assert_eq!(socket.has_read_ahead(), expected, "{length} bytes");
            socket.read_exact(&mut vec![0; length - count]).await.unwrap();
        }
    }

    /// Records which kind of write was used.
    #[derive(Default)]
    struct Notes(Vec<&'static str>);

    impl AsyncWrite for Notes {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
            self.0.push("plain");
            Poll::Ready(Ok(buf.len()))
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            slices: &[io::IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            self.0.push("gathered");
            Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()))
        }

        fn is_write_vectored(&self) -> bool {
            true
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn single_tls_record_is_sent_without_vectored_write() {
        let mut socket = TlsSocket::new(Notes::default());
        assert!(socket.is_write_vectored(), "several records leave in one send");
        let slices = [b"abc".as_slice(), b"de"].map(io::IoSlice::new);
        for (count, bytes) in [(1, 3), (2, 5)] {
            let written = poll_fn(|cx| Pin::new(&mut socket).poll_write_vectored(cx, &slices[..count])).await;
            assert_eq!(written.unwrap(), bytes);
        }
        assert_eq!(socket.socket.0, ["plain", "gathered"]);
    }
}
