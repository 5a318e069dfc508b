//! Moves bytes from one socket to another through a pipe, so that they stay in the kernel (`splice(2)`).
//!
//! [`SplicedBytes::take`] is only a short cut for bytes that have already arrived. It never waits and never fails. So
//! the ordinary read remains the one place that sees a pause, the end of a connection, or an error.

mod pipe;

use std::io::{self, IoSlice};
use std::ops::RangeInclusive;
use std::task::{Context, Poll, ready};

use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::task::coop::has_budget_remaining;

use crate::quantum;
use crate::socket::clear_read_readiness;
use pipe::Pipe;

/// Fewer bytes are cheaper to copy.
pub const SPLICED_BYTES_MIN: u64 = 16 << 10;

/// Bytes that have left one socket and wait for another.
///
/// *Invariant*: a pipe is reused only after its last byte was sent. Dropping unsent bytes closes their pipe, so they cannot
/// reach another connection.
#[derive(Debug, Default)]
pub struct SplicedBytes {
    /// `None` when no byte is left.
    pipe: Option<Pipe>,
    length: u32,
}

impl SplicedBytes {
    /// Takes up to `wanted.end()` bytes out of a socket that has received at least `wanted.start()`.
    ///
    /// `None`: too few bytes have arrived, or there is no pipe. Read the socket as usual.
    pub fn take(source: &TcpStream, wanted: RangeInclusive<u64>) -> Option<Self> {
        // Without budget, the bytes would keep their pipe until the next poll.
        if wanted.is_empty() || !has_budget_remaining() {
            return None;
        }
        let arrived = source.try_io(Interest::READABLE, || Ok(rustix::io::ioctl_fionread(source)?)).ok()?;
        // On an empty socket, `splice` would consume the error that the next read must report.
        if arrived == 0 || arrived < *wanted.start() {
            return None;
        }
        let pipe = Pipe::take()?;
        let length = pipe.fill(source, *wanted.end()).ok().filter(|it| *it > 0)?;
        if length as u64 >= arrived {
            clear_read_readiness(source);
        }
        Some(Self { pipe: Some(pipe), length: length as u32 })
    }

    /// Number of unsent bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.length.into()
    }

    /// Whether all bytes were sent.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pipe.is_none()
    }

    /// Sends a part of `before`, or a part of these bytes if `before` is empty. Returns how much of `before` was sent.
    ///
    /// The end of `before` waits in the socket for these bytes, so that both leave in one segment.
    pub fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        target: &TcpStream,
        before: [&[u8]; 2],
    ) -> Poll<io::Result<usize>> {
        let length = self.length;
        loop {
            ready!(target.poll_write_ready(cx))?;
            match target.try_io(Interest::WRITABLE, || self.send(target, before)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => {
                    quantum::charge(cx, (length - self.length) as usize);
                    return Poll::Ready(sent);
                }
            }
        }
    }

    fn send(&mut self, target: &TcpStream, before: [&[u8]; 2]) -> io::Result<usize> {
        let pipe = self.pipe.as_ref().ok_or(io::ErrorKind::WriteZero)?;
        if before.iter().any(|part| !part.is_empty()) {
            return pipe::send_before(target, &before.map(IoSlice::new));
        }
        match pipe.drain(target, self.length as usize)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            sent => self.length -= sent as u32,
        }
        if let Some(pipe) = self.pipe.take_if(|_| self.length == 0) {
            pipe.recycle();
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::socket::tests::pair;

    #[tokio::test]
    async fn reset_is_left_to_the_next_read() {
        let (peer, mut source) = pair().await;
        peer.set_zero_linger().unwrap();
        drop(peer);
        source.readable().await.unwrap();
        assert!(SplicedBytes::take(&source, 0..=100).is_none());
        assert_eq!(source.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    /// The only test here that takes pipes, because their limit holds for the process.
    #[tokio::test]
    async fn pipes_are_limited_and_dropped_bytes_are_never_sent() {
        let ((mut peer, source), (target, mut receiver)) = (pair().await, pair().await);
        peer.write_all(&Vec::from_iter(0..200)).await.unwrap();
        source.readable().await.unwrap();
        assert!(SplicedBytes::take(&source, 201..=300).is_none(), "too few bytes have arrived");
        let held = Vec::from_iter(std::iter::from_fn(|| SplicedBytes::take(&source, 1..=1))).len() as u8;
        assert!((1..=64).contains(&held), "{held} pipes");

        let mut spliced = SplicedBytes::take(&source, 1..=2).unwrap();
        assert_eq!(poll_fn(|cx| spliced.poll_send(cx, &target, [b"a", b"b"])).await.unwrap(), 2);
        assert_eq!(poll_fn(|cx| spliced.poll_send(cx, &target, [b"", b""])).await.unwrap(), 0);
        assert!(spliced.is_empty());
        assert_eq!(receiver.read_u32().await.unwrap().to_be_bytes(), [b'a', b'b', held, held + 1]);
    }
}
