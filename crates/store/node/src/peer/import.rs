//! Pulling copies of partitions: each is requested from the partition's primary and built as a staged copy in the
//! store. A node that has an earlier state of the partition gets only the later values, and takes the others from its
//! own store.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use ringway_ownership::{CopyProgress, CopyTag, ImportOrder, Position};
use ringway_topology::{Partition, SnapshotCell};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::client::{PeerConnection, PeerError, address, response_error};
use super::seal::{CopyRequest, FrameSeal, Purpose, STREAM_FRAME_BYTES_MAX, Sealer};
use super::{CHANGES_PATH, EXPORT_PATH};
use crate::owner::stats::{CopyOutcome, Counters};
use crate::replica::{ExportFrame, ExportedValue, Import, ReplicaStore};

/// Longest time until the source begins its response. Before that, the source has to open a snapshot.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A copy fails when its source sends nothing for this long.
const SOURCE_STALL_MAX: Duration = Duration::from_secs(8);
/// Interval of the progress updates of one copy.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);
/// The same while the bytes of one frame arrive.
const FRAME_REPORT_PERIOD: Duration = Duration::from_secs(1);
/// The maximum number of idle connections retained for later copies. The sources close them after a minute.
const IDLE_CONNECTIONS_MAX: usize = 16;
/// Largest copy, in bytes, that does not count towards the limit of simultaneous copies.
const SMALL_COPY_BYTES: u64 = 64 << 10;

/// Greatest log position that a copy may have. No log reaches it, and later positions can still be counted.
const SEQ_MAX: u64 = u64::MAX / 2;

/// A connection, and the head of the source's response on it.
type ExportResponse = (PeerConnection<Full<Bytes>>, Response<Incoming>);

/// A progress update of a copy, for the engine.
#[derive(Debug)]
pub(crate) struct CopyUpdate {
    pub(crate) partition: Partition,
    pub(crate) tag: CopyTag,
    pub(crate) progress: CopyProgress,
}

/// The copies that this node pulls.
pub(crate) struct Imports<S> {
    pub(crate) shared: Arc<ImportContext<S>>,
    /// The runtime of the copies' tasks.
    pub(crate) runtime: Handle,
    pub(crate) active: BTreeMap<Partition, ActiveImport>,
}

/// What the tasks of all copies share.
pub(crate) struct ImportContext<S> {
    pub(crate) store: Arc<S>,
    pub(crate) sealer: Sealer,
    pub(crate) snapshot: SnapshotCell,
    pub(crate) counters: Arc<Counters>,
    /// Permits for large copies, one each. Further large copies wait, and report that they do.
    pub(crate) permits: Arc<Semaphore>,
    /// Whether the last copy was large. The next one is probably similar.
    pub(crate) last_was_large: AtomicBool,
    pub(crate) connections: IdleConnections,
    pub(crate) rate_limiter: Option<RateLimiter>,
    pub(crate) copy_updates: mpsc::UnboundedSender<CopyUpdate>,
}

/// One copy in progress.
pub(crate) struct ActiveImport {
    tag: CopyTag,
    cancel: oneshot::Sender<()>,
}

impl<S: ReplicaStore> Imports<S> {
    /// Starts to pull a copy. An earlier copy of the same partition is cancelled. `applied`: the seq up to which the store
    /// has applied the partition's log, if it has data of the partition.
    pub(crate) fn start(&mut self, order: ImportOrder, applied: Option<u64>) {
        let ImportOrder { partition, tag } = order;
        if let Some(earlier) = self.active.remove(&partition) {
            self.cancel_one(partition, earlier);
        }
        let (cancel, cancelled) = oneshot::channel();
        let task = ImportTask { shared: Arc::clone(&self.shared), partition, tag: tag.clone() };
        self.runtime.spawn(task.run(applied, cancelled));
        self.active.insert(partition, ActiveImport { tag, cancel });
    }

    /// Cancels a copy and deletes its staged data.
    pub(crate) fn cancel(&mut self, order: ImportOrder) {
        let ImportOrder { partition, tag } = order;
        match self.active.remove(&partition) {
            Some(import) if import.tag == tag => self.cancel_one(partition, import),
            other => {
                self.active.extend(other.map(|other| (partition, other)));
                self.shared.store.discard(partition, tag);
            }
        }
    }

    fn cancel_one(&self, partition: Partition, import: ActiveImport) {
        let ActiveImport { tag, cancel } = import;
        // A running task deletes the staged data itself. After its end, this must happen here.
        if cancel.send(()).is_err() {
            self.shared.store.discard(partition, tag);
        }
    }

    /// Whether an update belongs to the current copy of the partition. Updates of cancelled copies are outdated.
    pub(crate) fn is_current(&self, partition: Partition, tag: &CopyTag) -> bool {
        self.active.get(&partition).is_some_and(|import| import.tag == *tag)
    }
}

/// Idle connections to the sources of successful copies. They are reused, because thousands of small copies would
/// otherwise need as many connections.
#[derive(Default)]
pub(crate) struct IdleConnections(Mutex<Vec<PeerConnection<Full<Bytes>>>>);

impl IdleConnections {
    /// Requests a copy on an idle connection or on a new one.
    async fn post(
        &self,
        addr: SocketAddr,
        path: &'static str,
        request: Vec<u8>,
    ) -> Result<ExportResponse, PeerError> {
        let request = Bytes::from(request);
        if let Some(mut connection) = self.take(addr) {
            match connection.post(path, Full::from(request.clone()), RESPONSE_TIMEOUT).await {
                Ok(response) => return Ok((connection, response)),
                // The source may just have closed the idle connection.
                Err(PeerError::Unreachable { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let mut connection = PeerConnection::open(addr).await?;
        let response = connection.post(path, Full::from(request), RESPONSE_TIMEOUT).await?;
        Ok((connection, response))
    }

    fn take(&self, addr: SocketAddr) -> Option<PeerConnection<Full<Bytes>>> {
        let mut idle = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        idle.retain(|connection| !connection.is_closed());
        let found = idle.iter().position(|connection| connection.addr == addr)?;
        Some(idle.swap_remove(found))
    }

    fn put_back(&self, connection: PeerConnection<Full<Bytes>>) {
        let mut idle = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(connection);
        }
    }
}

/// A limit in bytes per second that all copies of a node share.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    bytes_per_second: u64,
    free_at: Mutex<Instant>,
}

impl RateLimiter {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), free_at: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` more bytes may pass.
    async fn take(&self, bytes: usize) {
        tokio::time::sleep_until(self.reserve(Instant::now(), bytes)).await;
    }

    /// The time at which `bytes` that are ready at `now` may pass: after all earlier reservations. Unused time does
    /// not accumulate.
    fn reserve(&self, now: Instant, bytes: usize) -> Instant {
        let cost = Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / self.bytes_per_second);
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        let at = (*free_at).max(now);
        *free_at = at + cost;
        at
    }
}

/// How an attempt to pull a copy has ended, unless it has failed.
enum Attempt {
    /// The copy is staged, with this log position and this size in bytes.
    Done(Position, u64),
    /// The copy is large, and no permit is free.
    NeedsPermit,
    /// The source sends only whole copies, or this store lacks a value that the source has omitted.
    NeedsAllValues,
}

/// The task that pulls one copy.
struct ImportTask<S> {
    shared: Arc<ImportContext<S>>,
    partition: Partition,
    tag: CopyTag,
}

impl<S: ReplicaStore> ImportTask<S> {
    async fn run(self, applied: Option<u64>, mut cancelled: oneshot::Receiver<()>) {
        let outcome = tokio::select! {
            outcome = self.pull(applied) => Some(outcome),
            _ = &mut cancelled => None,
        };
        cancelled.close();
        if outcome.is_none() || cancelled.try_recv().is_ok() {
            // An unfinished import leaves nothing in the store. But the copy may have been completed at the moment of
            // the cancellation, so it is deleted.
            self.shared.store.discard(self.partition, self.tag.clone());
            self.shared.counters.import(CopyOutcome::Cancelled);
            return;
        }
        let (partition, source) = (self.partition, &self.tag.source);
        match outcome {
            Some(Ok((base, bytes))) => {
                self.shared.counters.import(CopyOutcome::Done);
                tracing::debug!(%partition, %source, bytes, "copy received");
                self.report_progress(CopyProgress::Done { base, bytes });
            }
            Some(Err(why)) => {
                self.shared.counters.import(CopyOutcome::Failed);
                tracing::warn!(%partition, %source, %why, "copy failed");
                self.report_progress(CopyProgress::Failed { why });
            }
            None => {}
        }
    }

    /// Pulls the copy. Returns its log position and its size in bytes.
    ///
    /// A copy starts without a permit unless the previous copy was large. If it turns out to be large and no permit is
    /// free, it is dropped and pulled again with a permit later. Pausing it instead would occupy space in the source's
    /// store.
    ///
    /// *Errors*: the reason as text. Nothing of the copy is left in the store.
    async fn pull(&self, mut applied: Option<u64>) -> Result<(Position, u64), String> {
        let mut needs_permit = self.shared.last_was_large.load(Ordering::Relaxed);
        loop {
            let permit = if needs_permit { Some(self.await_permit().await?) } else { None };
            match self.pull_with(permit, applied).await? {
                Attempt::Done(base, bytes) => return Ok((base, bytes)),
                Attempt::NeedsPermit => needs_permit = true,
                Attempt::NeedsAllValues => applied = None,
            }
        }
    }

    async fn await_permit(&self) -> Result<OwnedSemaphorePermit, String> {
        loop {
            match timeout(PROGRESS_PERIOD, Arc::clone(&self.shared.permits).acquire_owned()).await {
                Ok(permit) => return permit.map_err(|_| "this node is stopping".to_owned()),
                // The update tells the source that this node is only waiting, so that the source does not abort the
                // move.
                Err(_) => self.report_progress(CopyProgress::Running { bytes: 0 }),
            }
        }
    }

    async fn pull_with(
        &self,
        mut permit: Option<OwnedSemaphorePermit>,
        applied: Option<u64>,
    ) -> Result<Attempt, String> {
        let request =
            CopyRequest::new(self.partition, self.tag.clone()).map_err(|error| error.to_string())?;
        let request = CopyRequest { applied, ..request };
        let Some((connection, body, seal)) = self.request_copy(&request).await? else {
            return Ok(Attempt::NeedsAllValues);
        };
        let shared = &*self.shared;
        let mut frames = FrameReader::new(body, seal);
        let mut import = shared.store.import(self.partition, self.tag.clone());
        let (mut reported_at, mut counted_bytes) = (Instant::now(), 0);
        let has_received = Arc::clone(&frames.has_received);
        loop {
            // On a narrow link, one frame can take longer than the protocol waits for a report.
            let (mut frame, bytes) = {
                let (mut next, written) = (pin!(frames.next()), import.bytes());
                loop {
                    match tokio::time::timeout(FRAME_REPORT_PERIOD, &mut next).await {
                        Ok(result) => break result?,
                        Err(_) if has_received.swap(false, Ordering::Relaxed) => {
                            self.report_progress(CopyProgress::Running { bytes: written });
                        }
                        Err(_) => {}
                    }
                }
            };
            shared.counters.received_bytes.add(bytes);
            if let Some(rate_limiter) = &shared.rate_limiter {
                rate_limiter.take(bytes).await;
            }
            if let ExportFrame::Start { base, .. } = &frame {
                self.check_base(*base)?;
            }
            if let ExportFrame::Value(value) = &mut frame
                && request.omits(value)
            {
                let Some(own) = self.own_value(value).await else { return Ok(Attempt::NeedsAllValues) };
                value.value = own;
            }
            let is_last = matches!(frame, ExportFrame::End { .. });
            let is_large = import.bytes() + bytes as u64 > SMALL_COPY_BYTES;
            if is_large || is_last {
                shared.last_was_large.store(is_large, Ordering::Relaxed);
            }
            if permit.is_none() && is_large {
                let Ok(free_permit) = Arc::clone(&shared.permits).try_acquire_owned() else {
                    return Ok(Attempt::NeedsPermit);
                };
                permit = Some(free_permit);
            }
            import.write(frame).await.map_err(|error| format!("the copy cannot be stored: {error}"))?;
            let written = import.bytes();
            // The bytes of a first attempt are not counted if the attempt is dropped for lack of a permit.
            if permit.is_some() || is_last {
                shared.counters.handoff_bytes.add(usize::try_from(written - counted_bytes).unwrap_or(0));
                counted_bytes = written;
            }
            if is_last {
                break;
            }
            if reported_at.elapsed() >= PROGRESS_PERIOD {
                reported_at = Instant::now();
                self.report_progress(CopyProgress::Running { bytes: written });
            }
        }
        frames.end().await?;
        shared.connections.put_back(connection);
        // The next copy may start while the store makes this one durable.
        drop(permit);
        let staged = import.finish().await;
        let (base, bytes) = staged.map_err(|error| format!("the copy is incomplete or damaged: {error}"))?;
        Ok(Attempt::Done(base, bytes))
    }

    /// The bytes of an omitted value. `None` if this store has another value, or cannot read its own.
    async fn own_value(&self, omitted: &ExportedValue) -> Option<Bytes> {
        let (meta, body) = self.shared.store.get(self.partition, &omitted.key).await.ok()??;
        if meta.etag != omitted.etag {
            return None;
        }
        Some(body.collect().await.ok()?.to_bytes())
    }

    /// Checks the log position of the copy, after which this node continues the log.
    fn check_base(&self, base: Position) -> Result<(), String> {
        if base.epoch > self.tag.epoch {
            return Err(format!("the copy is of epoch {}, its tag of epoch {}", base.epoch, self.tag.epoch));
        }
        if base.seq > SEQ_MAX {
            return Err(format!("the copy ends at entry {}, which no log reaches", base.seq));
        }
        Ok(())
    }

    /// Requests the copy from its source. Returns the connection, the body of the response, and the keys of its
    /// frames. `None` if the source does not know the request for changes.
    async fn request_copy(
        &self,
        copy_request: &CopyRequest,
    ) -> Result<Option<(PeerConnection<Full<Bytes>>, Incoming, FrameSeal)>, String> {
        let (shared, source) = (&*self.shared, &self.tag.source);
        let addr = address(&shared.snapshot, source).map_err(|error| error.to_string())?;
        let path = if copy_request.applied.is_some() { CHANGES_PATH } else { EXPORT_PATH };
        let request = shared.sealer.request(Purpose::Export, source, 0, &copy_request.encode());
        let request = request.map_err(|error| error.to_string())?;
        let (connection, response) =
            shared.connections.post(addr, path, request).await.map_err(|error| error.to_string())?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND if path == CHANGES_PATH => return Ok(None),
            _ => return Err(response_error(addr, response, RESPONSE_TIMEOUT).await.to_string()),
        }
        let seal = shared.sealer.stream(source, &shared.sealer.me, &copy_request.random, None);
        Ok(Some((connection, response.into_body(), seal)))
    }

    fn report_progress(&self, progress: CopyProgress) {
        // Sending fails only when the engine has stopped, which is harmless.
        let update = CopyUpdate { partition: self.partition, tag: self.tag.clone(), progress };
        let _ = self.shared.copy_updates.send(update);
    }
}

/// Reads the frames of a copy from a response. The bytes are untrusted.
pub(super) struct FrameReader {
    body: Incoming,
    buffer: BytesMut,
    seal: FrameSeal,
    /// Is set whenever bytes of a frame arrive.
    has_received: Arc<AtomicBool>,
}

impl FrameReader {
    pub(super) fn new(body: Incoming, seal: FrameSeal) -> Self {
        Self { body, buffer: BytesMut::new(), seal, has_received: Arc::default() }
    }

    /// The next frame, decrypted and decoded, and its length on the wire.
    pub(super) async fn next(&mut self) -> Result<(ExportFrame, usize), String> {
        self.fill(4).await?;
        let len = self.buffer.get_u32() as usize;
        if len > STREAM_FRAME_BYTES_MAX {
            return Err(format!(
                "the source sent a frame of {len} bytes; at most {STREAM_FRAME_BYTES_MAX} fit"
            ));
        }
        self.fill(len).await?;
        let sealed = self.buffer.split_to(len).freeze();
        let plaintext =
            self.seal.open(sealed).map_err(|error| format!("cannot decrypt a frame of the copy: {error}"))?;
        let frame = ExportFrame::decode(&plaintext);
        let frame = frame.map_err(|error| format!("cannot decode a frame of the copy: {error}"))?;
        Ok((frame, len + 4))
    }

    /// Reads until the buffer has at least this many bytes.
    async fn fill(&mut self, bytes: usize) -> Result<(), String> {
        self.buffer.reserve(bytes.saturating_sub(self.buffer.len()));
        while self.buffer.len() < bytes {
            match self.read().await? {
                Some(data) => self.buffer.extend_from_slice(&data),
                None => return Err("the copy ended before its last frame".to_owned()),
            }
            self.has_received.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Checks that nothing follows the last frame.
    async fn end(&mut self) -> Result<(), String> {
        let has_more_data =
            !self.buffer.is_empty() || self.read().await?.is_some_and(|data| !data.is_empty());
        if has_more_data {
            Err("the source sent data after the last frame of the copy".to_owned())
        } else {
            Ok(())
        }
    }

    async fn read(&mut self) -> Result<Option<Bytes>, String> {
        let frame = timeout(SOURCE_STALL_MAX, self.body.frame()).await;
        match frame.map_err(|_| format!("the source sent nothing for {SOURCE_STALL_MAX:?}"))? {
            None => Ok(None),
            Some(Ok(frame)) => Ok(Some(frame.into_data().unwrap_or_default())),
            Some(Err(error)) => Err(format!("the connection to the source broke: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 1 << 20;
    const FRAME: usize = 4 << 10;
    const FRAME_TIME: Duration = Duration::from_nanos(FRAME as u64 * 1_000_000_000 / RATE);

    #[test]
    fn concurrent_partition_copies_share_one_rate_limit() {
        let rate_limiter = RateLimiter::new(RATE);
        let start = *rate_limiter.free_at.lock().unwrap();
        // Each of the three copies has its next frame ready as soon as its last one has passed.
        let mut ready = [start; 3];
        let mut passed_at = Vec::new();
        for _ in 0..300 {
            let next = ready.iter_mut().min().unwrap();
            *next = rate_limiter.reserve(*next, FRAME);
            passed_at.push(*next);
        }
        assert!(passed_at.is_sorted(), "frames pass in the order of their reservations");
        for (frames, at) in passed_at.iter().enumerate() {
            let bytes = (frames * FRAME) as f64;
            let allowed = RATE as f64 * (*at - start).as_secs_f64();
            assert!(bytes <= allowed + 1.0, "{bytes} bytes passed before {at:?}; the limit is {allowed}");
        }
        let waited = passed_at[299] - start;
        assert_eq!(waited, FRAME_TIME * 299, "and no frame waits longer than the limit requires");

        // An idle minute does not allow a burst afterwards.
        let later = passed_at[299] + Duration::from_secs(60);
        assert_eq!(rate_limiter.reserve(later, FRAME), later);
        assert_eq!(rate_limiter.reserve(later, FRAME), later + FRAME_TIME);
    }
}
