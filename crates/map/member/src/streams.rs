//! Framed exchanges over TCP: a request and at most one reply, each with its length (`u32`, big-endian) in
//! front.

use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use ringway_gossip::STREAM_BYTES_MAX;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::timeout;

use crate::bind::canonical;
use crate::stats::Counters;

/// Largest number of incoming streams at a time. A further stream closes the oldest one. An exchange takes only
/// milliseconds, and a peer that holds streams open must not block other peers.
pub(crate) const STREAMS_IN_MAX: usize = 64;
/// Largest number of outgoing streams at a time. Further messages wait.
pub(crate) const STREAMS_OUT_MAX: usize = 16;
/// Largest number of messages that wait for an outgoing stream. Further messages are dropped; anti-entropy repairs the
/// loss.
pub(crate) const STREAMS_OUT_WAITING_MAX: usize = 256;
/// Largest total size of all waiting messages, in bytes. A single message may have 16 MiB.
pub(crate) const STREAMS_OUT_WAITING_BYTES_MAX: usize = 128 << 20;
/// Largest amount of memory, in KiB, for messages that are still arriving, on all streams together.
pub(crate) const STREAM_MEMORY_KIB_MAX: usize = 128 << 10;
/// Longest time to establish a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest time for a whole exchange, on either side.
pub(crate) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of the steps in which memory is allocated while a message arrives. An announced length alone allocates nothing.
const CHUNK_BYTES: usize = 64 << 10;

/// Why an exchange failed.
#[derive(Debug, Error)]
pub(crate) enum StreamError {
    #[error("it took too long")]
    TimedOut,
    #[error("{0} bytes were announced, and a message has at most {STREAM_BYTES_MAX}")]
    Oversized(usize),
    #[error("messages on other streams already use all the memory for arriving messages")]
    OverMemory,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The memory shared by all arriving messages.
#[derive(Debug, Clone)]
pub(crate) struct StreamMemory(Arc<Semaphore>);

impl StreamMemory {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(STREAM_MEMORY_KIB_MAX)))
    }

    fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, StreamError> {
        let kib = u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX);
        Arc::clone(&self.0).try_acquire_many_owned(kib).map_err(|_| StreamError::OverMemory)
    }
}

/// Waits for a task to end; for ever if there is none.
pub(crate) async fn next_finished<T: 'static>(tasks: &mut JoinSet<T>) -> Result<T, JoinError> {
    match tasks.join_next().await {
        Some(result) => result,
        None => pending().await,
    }
}

/// A request that arrived by stream, and the channel for its reply. If no reply is sent, the stream is closed.
#[derive(Debug)]
pub(crate) struct StreamRequest {
    pub(crate) from: SocketAddr,
    pub(crate) bytes: Vec<u8>,
    pub(crate) reply: oneshot::Sender<Option<Vec<u8>>>,
}

/// The streams that peers have opened.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) tasks: JoinSet<Result<(), StreamError>>,
    /// The tasks that serve the streams, oldest first.
    handles: VecDeque<AbortHandle>,
    requests: mpsc::Sender<StreamRequest>,
    memory: StreamMemory,
}

impl Incoming {
    pub(crate) fn new(requests: mpsc::Sender<StreamRequest>, memory: StreamMemory) -> Self {
        Self { tasks: JoinSet::new(), handles: VecDeque::new(), requests, memory }
    }

    /// Serves one more stream. If there are too many, the oldest is closed.
    pub(crate) fn accept(&mut self, stream: TcpStream, from: SocketAddr, counters: &Counters) {
        while self.handles.len() >= STREAMS_IN_MAX
            && let Some(oldest) = self.handles.pop_front()
        {
            oldest.abort();
            counters.streams_in_evicted.add_one();
        }
        let serve = serve(stream, from, self.requests.clone(), self.memory.clone());
        self.handles.push_back(self.tasks.spawn(serve));
    }

    /// Counts the outcome of a stream.
    pub(crate) fn handle_finished(
        &mut self,
        result: Result<Result<(), StreamError>, JoinError>,
        counters: &Counters,
    ) {
        self.handles.retain(|handle| !handle.is_finished());
        match result {
            Ok(Ok(())) => {}
            Ok(Err(StreamError::TimedOut)) => counters.streams_in_timed_out.add_one(),
            Ok(Err(StreamError::Oversized(_))) => counters.streams_in_oversized.add_one(),
            Ok(Err(StreamError::OverMemory)) => counters.streams_in_over_memory.add_one(),
            Ok(Err(StreamError::Io(_))) => counters.streams_in_failed.add_one(),
            // This stream was already counted when it was evicted.
            Err(error) if error.is_cancelled() => {}
            Err(error) => resume_unwind(error.into_panic()),
        }
    }
}

/// The address that a message was sent to by stream, and the reply.
pub(crate) type Outcome = (SocketAddr, Result<Option<Vec<u8>>, StreamError>);

/// The streams that this member has opened, and the messages that wait for a free stream.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) tasks: JoinSet<Outcome>,
    waiting: VecDeque<(SocketAddr, Vec<u8>)>,
    waiting_bytes: usize,
    memory: StreamMemory,
}

impl Outgoing {
    pub(crate) fn new(memory: StreamMemory) -> Self {
        Self { tasks: JoinSet::new(), waiting: VecDeque::new(), waiting_bytes: 0, memory }
    }

    /// Sends a message at once, or as soon as a stream is free. The message is dropped if too many messages are
    /// waiting.
    pub(crate) fn send(&mut self, to: SocketAddr, message: Vec<u8>, counters: &Counters) {
        let bytes = self.waiting_bytes + message.len();
        if self.waiting.len() >= STREAMS_OUT_WAITING_MAX || bytes > STREAMS_OUT_WAITING_BYTES_MAX {
            return counters.streams_out_dropped.add_one();
        }
        self.waiting_bytes = bytes;
        self.waiting.push_back((to, message));
        self.start_queued();
    }

    fn start_queued(&mut self) {
        while self.tasks.len() < STREAMS_OUT_MAX
            && let Some((to, message)) = self.waiting.pop_front()
        {
            self.waiting_bytes -= message.len();
            let memory = self.memory.clone();
            self.tasks.spawn(async move { (to, exchange(to, message, memory).await) });
        }
    }

    /// Counts the outcome of an exchange and starts the next one. Returns the reply, if there is one.
    pub(crate) fn handle_finished(
        &mut self,
        result: Result<Outcome, JoinError>,
        counters: &Counters,
    ) -> Option<(SocketAddr, Vec<u8>)> {
        self.start_queued();
        match result {
            Ok((from, Ok(reply))) => return reply.map(|reply| (from, reply)),
            Ok((_, Err(StreamError::TimedOut))) => counters.streams_out_timed_out.add_one(),
            Ok((to, Err(error))) => {
                counters.streams_out_failed.add_one();
                tracing::debug!(%to, %error, "an exchange by stream failed");
            }
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            Err(_) => {}
        }
        None
    }
}

/// Sends one request and waits for the reply; `None` if the peer closes the stream without one.
async fn exchange(
    to: SocketAddr,
    request: Vec<u8>,
    memory: StreamMemory,
) -> Result<Option<Vec<u8>>, StreamError> {
    let exchange = async {
        let mut stream = with_timeout(CONNECT_TIMEOUT, async { Ok(TcpStream::connect(to).await?) }).await?;
        stream.set_nodelay(true)?;
        write_frame(&mut stream, &request).await?;
        read_frame(&mut stream, &memory).await
    };
    with_timeout(EXCHANGE_TIMEOUT, exchange).await
}

/// Serves one incoming stream: reads a request, passes it to the driver, and writes the reply.
async fn serve(
    mut stream: TcpStream,
    from: SocketAddr,
    requests: mpsc::Sender<StreamRequest>,
    memory: StreamMemory,
) -> Result<(), StreamError> {
    let exchange = async {
        stream.set_nodelay(true)?;
        let Some(bytes) = read_frame(&mut stream, &memory).await? else { return Ok(()) };
        let (reply, response) = oneshot::channel();
        let connection_aborted = |_| io::Error::from(io::ErrorKind::ConnectionAborted);
        let request = StreamRequest { from: canonical(from), bytes, reply };
        requests.send(request).await.map_err(|_| io::Error::from(io::ErrorKind::ConnectionAborted))?;
        if let Some(reply) = response.await.map_err(connection_aborted)? {
            write_frame(&mut stream, &reply).await?;
        }
        Ok(())
    };
    with_timeout(EXCHANGE_TIMEOUT, exchange).await
}

async fn with_timeout<T>(
    limit: Duration,
    exchange: impl Future<Output = Result<T, StreamError>>,
) -> Result<T, StreamError> {
    timeout(limit, exchange).await.unwrap_or(Err(StreamError::TimedOut))
}

async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> Result<(), StreamError> {
    let len = u32::try_from(message.len()).ok().filter(|_| message.len() <= STREAM_BYTES_MAX);
    let len = len.ok_or(StreamError::Oversized(message.len()))?;
    stream.write_all(&len.to_be_bytes()).await?;
    stream.write_all(message).await?;
    Ok(stream.flush().await?)
}

/// Reads one message; `None` if the stream ends before its first byte.
async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
    memory: &StreamMemory,
) -> Result<Option<Vec<u8>>, StreamError> {
    let mut len = [0; 4];
    if stream.read(&mut len[..1]).await? == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut len[1..]).await?;
    let len = u32::from_be_bytes(len) as usize;
    if len > STREAM_BYTES_MAX {
        return Err(StreamError::Oversized(len));
    }
    let mut permits = Vec::new();
    let mut message = Vec::new();
    while message.len() < len {
        let start = message.len();
        let chunk = CHUNK_BYTES.min(len - start);
        permits.push(memory.reserve(chunk)?);
        message.resize(start + chunk, 0);
        stream.read_exact(&mut message[start..]).await?;
    }
    Ok(Some(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stream_frames_are_read_back_as_written() {
        let memory = StreamMemory::new();
        for len in [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let message: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let mut wire = Vec::new();
            write_frame(&mut wire, &message).await.unwrap();
            assert_eq!(wire.len(), len + 4);
            let mut rest = wire.as_slice();
            assert_eq!(read_frame(&mut rest, &memory).await.unwrap(), Some(message));
            assert_eq!(read_frame(&mut rest, &memory).await.unwrap(), None, "the end is not an error");
        }
        assert_eq!(memory.0.available_permits(), STREAM_MEMORY_KIB_MAX, "all memory is given back");
    }

    #[tokio::test]
    async fn queued_gossip_messages_for_busy_streams_are_limited_in_number_and_bytes() {
        // Accepts connections but never replies, so that every stream stays busy.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = silent.local_addr().unwrap();
        let dropped = |bytes: usize, sends: usize| {
            let counters = Counters::default();
            let mut outgoing = Outgoing::new(StreamMemory::new());
            for _ in 0..STREAMS_OUT_MAX {
                outgoing.send(to, vec![0; 10], &counters);
            }
            (0..sends).for_each(|_| outgoing.send(to, vec![0; bytes], &counters));
            assert_eq!(outgoing.waiting_bytes, outgoing.waiting.iter().map(|(_, m)| m.len()).sum::<usize>());
            counters.snapshot().streams_out_dropped
        };
        assert_eq!(dropped(10, STREAMS_OUT_WAITING_MAX + 3), 3);
        assert_eq!(dropped(8 << 20, 16 + 2), 2, "16 × 8 MiB fill the bytes");
    }

    #[tokio::test]
    async fn stream_frame_errors_distinguish_oversized_truncated_and_out_of_memory() {
        let memory = StreamMemory::new();
        let oversized = (STREAM_BYTES_MAX as u32 + 1).to_be_bytes();
        let error = read_frame(&mut oversized.as_slice(), &memory).await.unwrap_err();
        assert!(matches!(error, StreamError::Oversized(_)), "{error}");
        assert!(write_frame(&mut Vec::new(), &vec![0; STREAM_BYTES_MAX + 1]).await.is_err());

        let mut cut_short = [0, 0, 0, 9, 1, 2].as_slice();
        let error = read_frame(&mut cut_short, &memory).await.unwrap_err();
        assert!(matches!(error, StreamError::Io(_)), "{error}");

        let full = memory.reserve(STREAM_MEMORY_KIB_MAX << 10).unwrap();
        let mut good = [0, 0, 0, 1, 7].as_slice();
        let error = read_frame(&mut good, &memory).await.unwrap_err();
        assert!(matches!(error, StreamError::OverMemory), "{error}");
        drop(full);
    }
}
