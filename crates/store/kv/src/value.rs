//! Streams a stored value chunk by chunk. Each chunk is verified before it is sent.

use std::io;
use std::pin::Pin as StdPin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use redb::{ReadTransaction, ReadableTable};
use ringway_node::StoreError;

use crate::engine::{CHUNKS, EngineError};
use crate::pins::ChunkPin;
use crate::record::{chunk_len, decode_chunk};
use crate::replica::{CopyBytes, SharedCopy, ValueCopy};
use crate::store::KvShared;

/// A stored value as a response body. It holds at most one chunk in memory, or in claimed ownership a copy of the value
/// that all of its readers share.
pub struct KvValue {
    /// Bytes not yet sent, including those in `buffered_chunk`.
    remaining_bytes: u64,
    buffered_chunk: Option<Bytes>,
    /// `None` if the whole value was in `buffered_chunk` from the start.
    chunk_reader: Option<ChunkReader>,
}

struct ChunkReader {
    source: ChunkSource,
    bytes: u64,
    next: u32,
    pending_read: Option<ChunkFuture>,
}

#[derive(Clone)]
enum ChunkSource {
    /// The database. The pin keeps the chunks from being removed.
    Database(Arc<KvShared>, Arc<ChunkPin>),
    /// A temporary file.
    File(SharedCopy),
}

type ChunkFuture = StdPin<Box<dyn Future<Output = Result<Bytes, StoreError>> + Send>>;

impl std::fmt::Debug for KvValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KvValue").field("left", &self.remaining_bytes).finish_non_exhaustive()
    }
}

impl KvValue {
    pub(crate) fn inline(bytes: Bytes) -> Self {
        Self { remaining_bytes: bytes.len() as u64, buffered_chunk: Some(bytes), chunk_reader: None }
    }

    /// Opens a value of several chunks. Reads and verifies the first chunk.
    pub(crate) async fn open(
        shared: Arc<KvShared>,
        chunks: ChunkPin,
        bytes: u64,
    ) -> Result<Self, StoreError> {
        let mut chunk_reader = ChunkReader::new(ChunkSource::Database(shared, Arc::new(chunks)), bytes);
        let first = chunk_reader.read_next().await?;
        Ok(Self { remaining_bytes: bytes, buffered_chunk: Some(first), chunk_reader: Some(chunk_reader) })
    }

    /// A value of `bytes` bytes that has been copied.
    pub(crate) fn copied(copy: SharedCopy, bytes: u64) -> Self {
        match copy.get() {
            Some(ValueCopy::Memory { .. }) => Self::inline(Bytes::from_owner(CopyBytes(copy))),
            Some(ValueCopy::File(_)) | None => {
                let chunk_reader = ChunkReader::new(ChunkSource::File(copy), bytes);
                Self { remaining_bytes: bytes, buffered_chunk: None, chunk_reader: Some(chunk_reader) }
            }
        }
    }
}

impl ChunkReader {
    fn new(source: ChunkSource, bytes: u64) -> Self {
        Self { source, bytes, next: 0, pending_read: None }
    }

    fn read_next(&mut self) -> ChunkFuture {
        let (number, bytes) = (self.next, self.bytes);
        self.next += 1;
        match self.source.clone() {
            ChunkSource::Database(shared, chunks) => {
                let read = move |txn: &ReadTransaction| {
                    // The pin `chunks` keeps the chunk from being removed during the read.
                    let table = txn.open_table(CHUNKS)?;
                    let chunk = read_chunk(&table, chunks.id(), number, bytes, Bytes::copy_from_slice)?;
                    Ok(chunk.map_err(StoreError::Corrupt))
                };
                Box::pin(async move { shared.read(read).await })
            }
            ChunkSource::File(copy) => Box::pin(async move {
                let chunk = tokio::task::spawn_blocking(move || read_copied_chunk(&copy, number)).await;
                let failed =
                    |why: String| StoreError::Failed(format!("a temporary file cannot be read: {why}"));
                chunk.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error.to_string()))
            }),
        }
    }
}

fn read_copied_chunk(copy: &SharedCopy, number: u32) -> io::Result<Bytes> {
    match copy.get() {
        Some(ValueCopy::File(blocks)) => match blocks.get(number as usize) {
            Some(block) => block.read().map(Bytes::from),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        },
        Some(ValueCopy::Memory { .. }) | None => Err(io::ErrorKind::NotFound.into()),
    }
}

/// Reads and verifies one chunk of a value of `bytes`. Returns what `take` makes of the chunk; the inner `Err` says what
/// is damaged.
pub(crate) fn read_chunk<T>(
    chunks: &impl ReadableTable<(u64, u32), &'static [u8]>,
    id: u64,
    number: u32,
    bytes: u64,
    take: impl FnOnce(&[u8]) -> T,
) -> Result<Result<T, String>, EngineError> {
    let Some(record) = chunks.get((id, number))? else {
        return Ok(Err(format!("chunk {number} is missing")));
    };
    Ok(match decode_chunk(id, number, record.value()) {
        Ok(chunk) if chunk.len() as u64 == chunk_len(bytes, number) => Ok(take(chunk)),
        Ok(_) => Err(format!("chunk {number} has another length")),
        Err(why) => Err(format!("chunk {number}: {why}")),
    })
}

impl http_body::Body for KvValue {
    type Data = Bytes;
    type Error = StoreError;

    fn poll_frame(
        mut self: StdPin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StoreError>>> {
        if self.remaining_bytes == 0 {
            return Poll::Ready(None);
        }
        let chunk = match (self.buffered_chunk.take(), &mut self.chunk_reader) {
            (Some(chunk), _) => Ok(chunk),
            (None, Some(chunk_reader)) => {
                let mut pending_read = match chunk_reader.pending_read.take() {
                    Some(pending_read) => pending_read,
                    None => chunk_reader.read_next(),
                };
                match pending_read.as_mut().poll(context) {
                    Poll::Ready(chunk) => chunk,
                    Poll::Pending => {
                        chunk_reader.pending_read = Some(pending_read);
                        return Poll::Pending;
                    }
                }
            }
            (None, None) => Err(StoreError::Corrupt("the value is shorter than its head says".to_owned())),
        };
        Poll::Ready(Some(match chunk {
            Ok(chunk) => {
                self.remaining_bytes = self.remaining_bytes.saturating_sub(chunk.len() as u64);
                Ok(Frame::data(chunk))
            }
            Err(error) => {
                self.remaining_bytes = 0;
                Err(error)
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining_bytes == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining_bytes)
    }
}
