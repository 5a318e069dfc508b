//! Finds out whether a client that has closed its sending side has left.
//!
//! Some clients half-close their connection on purpose and then wait for the response, such as BusyBox's `wget` and
//! `nc -N`. TCP tells them from clients that have left only when something is sent: the system of a client that has
//! left answers with a reset, and the next write fails. So a connection without output sends single bytes ahead of the
//! response. They are bytes with which any response continues, whatever the service answers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ringway_net::edge::Transport;
use tokio::time::{Instant, Sleep, sleep_until};

use super::wire::Http1WireState;

/// Time without output before the first check. Each further check follows after twice the time.
const FIRST_CHECK: Duration = Duration::from_secs(1);
/// The beginning of every response.
const STATUS_LINE_START: &[u8] = b"HTTP/1.1 ";
/// No more zeros are put before the size of a chunk after this time without output. So a size has at most 9 of them.
const ZEROS_TIME: Duration = Duration::from_secs(300);
/// If no byte can be sent ahead, the client counts as gone after this time without output.
const UNCHECKED_TIME: Duration = Duration::from_secs(8);

/// The next output of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextOutput {
    /// The head of a response.
    Head,
    /// A chunk of a body.
    Chunk,
    /// A part of a body that is not sent in chunks. Its bytes cannot be known beforehand.
    Data,
    /// Bytes that the client does not accept yet. Their write fails if the client has left.
    Blocked,
}

/// The checks of one client that has closed its sending side.
pub(super) struct HalfClosedClient {
    /// Time of the last output.
    silent_since: Instant,
    next_check: Pin<Box<Sleep>>,
    /// Number of bytes of [`STATUS_LINE_START`] that have been sent.
    sent_ahead: usize,
}

impl HalfClosedClient {
    fn new() -> Self {
        let now = Instant::now();
        Self { silent_since: now, next_check: Box::pin(sleep_until(now + FIRST_CHECK)), sent_ahead: 0 }
    }

    /// Call this before output. Returns how many bytes of the output have already been sent.
    pub(super) fn begin_output(&mut self) -> usize {
        self.silent_since = Instant::now();
        self.next_check.as_mut().reset(self.silent_since + FIRST_CHECK);
        std::mem::take(&mut self.sent_ahead)
    }
}

impl<T: Transport> Http1WireState<T> {
    /// Ready when a client that has closed its sending side has left.
    #[cold]
    pub(super) fn poll_left(&mut self, next: NextOutput, cx: &mut Context<'_>) -> Poll<()> {
        let client = self.half_closed.get_or_insert_with(|| Box::new(HalfClosedClient::new()));
        loop {
            ready!(client.next_check.as_mut().poll(cx));
            let now = Instant::now();
            let silence = now - client.silent_since;
            client.next_check.as_mut().reset(now + silence);
            let byte = match next {
                _ if self.interim.is_blocked() => None,
                NextOutput::Head => STATUS_LINE_START.get(client.sent_ahead),
                NextOutput::Chunk => (silence < ZEROS_TIME).then_some(&b'0'),
                NextOutput::Data if silence >= UNCHECKED_TIME => return Poll::Ready(()),
                NextOutput::Data | NextOutput::Blocked => None,
            };
            let (Some(byte), Some(stream)) = (byte, &mut self.stream) else { continue };
            match Pin::new(&mut *stream).poll_write(cx, &[*byte]) {
                Poll::Ready(Ok(1..)) => client.sent_ahead += usize::from(next == NextOutput::Head),
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => continue,
            }
            if let Poll::Ready(Err(_)) = Pin::new(stream).poll_flush(cx) {
                return Poll::Ready(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;
    use crate::counters::ConnectionEnd;
    use crate::edge::tests::{LATE, serve_stream};
    use crate::http1::buffers::PooledBuffer;
    use crate::http1::chunked::{ChunkedDecoder, DecodedChunk};

    /// Sends a request and closes the sending side. Returns the whole response, and how long the connection lasted.
    async fn ask_and_half_close(request: &str) -> (String, Duration) {
        let (mut client, server) = duplex(1 << 16);
        client.write_all(request.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut response = String::new();
        let (_, (_, lasted)) =
            tokio::join!(client.read_to_string(&mut response), serve_stream(server, false, Rc::default()));
        (response, lasted)
    }

    /// How long a connection lasts whose client leaves after it has received `received` bytes of the response.
    async fn ask_and_leave(request: &str, received: usize) -> (ConnectionEnd, Duration) {
        let (mut client, server) = duplex(1 << 16);
        client.write_all(request.as_bytes()).await.unwrap();
        let leaving = async move { client.read_exact(&mut vec![0; received]).await.unwrap() };
        tokio::join!(leaving, serve_stream(server, false, Rc::default())).1
    }

    #[tokio::test(start_paused = true)]
    async fn half_closed_client_gets_a_valid_response_from_a_slow_service() {
        for version in ["1.1", "1.0"] {
            let (response, lasted) =
                ask_and_half_close(&format!("GET /late HTTP/{version}\r\nhost: x\r\n\r\n")).await;
            assert!(
                response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("\r\n\r\nlate"),
                "{response}"
            );
            assert_eq!((response.matches("HTTP").count(), lasted), (1, LATE));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn half_closed_client_gets_a_valid_chunked_body_from_a_slow_service() {
        let (response, lasted) = ask_and_half_close("GET /events HTTP/1.1\r\nhost: x\r\n\r\n").await;
        let (head, chunks) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.to_lowercase().contains("transfer-encoding: chunked"), "{head}");
        let (mut decoder, mut input, mut body) = (ChunkedDecoder::new(), PooledBuffer::none(), Vec::new());
        input.ensure(chunks.len());
        input.extend_from_slice(chunks.as_bytes());
        while let DecodedChunk::Data(data) = decoder.decode(&mut input).unwrap() {
            body.extend_from_slice(&data);
        }
        assert!(body.ends_with(b"xevent") && lasted == LATE, "{lasted:?}");
        assert!(chunks.contains("\r\n000000005\r\nevent"), "eight checks in four minutes");
    }

    #[tokio::test(start_paused = true)]
    async fn request_of_a_disconnected_client_is_cancelled_within_seconds() {
        for (request, received, end_after) in [
            ("GET /never HTTP/1.1\r\nhost: x\r\n\r\n", 0, FIRST_CHECK),
            ("GET /events HTTP/1.1\r\nhost: x\r\n\r\n", 16_384, FIRST_CHECK),
            ("GET /events HTTP/1.0\r\n\r\n", 16_384, UNCHECKED_TIME),
        ] {
            let (end, lasted) = ask_and_leave(request, received).await;
            assert_eq!((end, lasted), (ConnectionEnd::Broken, end_after), "{request}");
        }
    }
}
