//! Lingering close: how a connection ends while its client may still be sending.
//!
//! The server closes its own side first, then reads and drops bytes until the client closes too. Closing a socket with
//! unread bytes, or receiving bytes after the close, makes the kernel send a reset. The reset can overtake the last
//! response (RFC 9112 §9.6).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// How long a client may keep sending. nginx has the same bounds: `lingering_timeout` and `lingering_time`.
const TIME_MAX: Duration = Duration::from_secs(30);

/// The timers of one lingering close. Made when the server has closed its side.
#[derive(Debug)]
pub struct Linger {
    pause: Pin<Box<Sleep>>,
    deadline: Instant,
}

impl Linger {
    /// How long a client may send nothing before its connection is closed anyway.
    pub const PAUSE_MAX: Duration = Duration::from_secs(5);

    /// Starts the timers.
    #[expect(clippy::new_without_default, reason = "a default value should not depend on the time")]
    #[must_use]
    pub fn new() -> Self {
        Self::starting_at(Instant::now())
    }

    /// For a client that may still be reading until `start`.
    #[must_use]
    pub fn starting_at(start: Instant) -> Self {
        Self { pause: Box::pin(sleep_until(start + Self::PAUSE_MAX)), deadline: start + TIME_MAX }
    }

    /// Ready when the client has closed its side or a bound is reached. `read` reads some bytes and drops them.
    pub fn poll_end(
        &mut self,
        cx: &mut Context<'_>,
        mut read: impl FnMut(&mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<()> {
        while let Poll::Ready(read) = read(cx) {
            let now = Instant::now();
            if !matches!(read, Ok(1..)) || now >= self.deadline {
                return Poll::Ready(());
            }
            let pause_end = (now + Self::PAUSE_MAX).clamp(self.pause.deadline(), self.deadline);
            self.pause.as_mut().reset(pause_end);
        }
        self.pause.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    const S: Duration = Duration::from_secs(1);

    /// Waits for the client of a stream whose server side is closed.
    async fn linger(mut stream: DuplexStream) {
        let mut linger = Linger::new();
        let mut dropped = vec![0; 16 << 10];
        poll_fn(|cx| linger.poll_end(cx, |cx| pin!(stream.read(&mut dropped)).poll(cx))).await;
    }

    /// How long the server lingers for a client that sends `times` times, with `pause` before each, and then closes.
    async fn waited(pause: Duration, times: usize) -> Duration {
        let (mut client, server) = duplex(1 << 10);
        let start = Instant::now();
        let talking = async {
            for _ in 0..times {
                tokio::time::sleep(pause).await;
                client.write_all(b"more").await.expect("the server listens");
            }
            drop(client);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = linger(server) => start.elapsed(),
            () = talking => unreachable!("it is pending"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lingering_close_waits_only_a_limited_time_for_a_sending_client() {
        assert_eq!(waited(S, 3).await, 3 * S, "it closed");
        assert_eq!(waited(Linger::PAUSE_MAX * 2, 1).await, Linger::PAUSE_MAX, "it said nothing");
        let long = waited(S * 4, 100).await;
        assert_eq!(long, TIME_MAX, "it never ends");
    }
}
