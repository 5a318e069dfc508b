//! A store in memory with only the behaviour that [`ReplicaStore`] requires. Like a disk, it outlives its node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http_body_util::Full;
use http_body_util::combinators::MapErr;
use ringway_node::ownership::{
    Acceptor, Applied, CopyTag, DiskBatch, DiskOp, Entry, Op, Position, Recovered, RecoveredPartition,
    RequestId, Written,
};
use ringway_node::replica::{
    Export, ExportChecksum, ExportFrame, ExportedResult, ExportedRouter, ExportedValue, Import,
    PartitionStats, REPLICATED_VALUE_BYTES_MAX, ReplicaStore, WriteCallback, WriteOp, WriteResult,
};
use ringway_node::{ContentType, Etag, PutOutcome, StoreError, StoreStats, ValueMeta};
use ringway_topology::{Epoch, Partition};

/// The content of the disk, and switches for its faults.
#[derive(Default)]
pub(crate) struct MemoryStore {
    disk: Arc<Mutex<Disk>>,
    /// Exports stall before their last frame.
    pub(crate) stalls_exports: AtomicBool,
    /// Exports end without their last frame.
    pub(crate) truncates_exports: AtomicBool,
    /// Exports have a wrong checksum.
    pub(crate) breaks_checksums: AtomicBool,
    /// Exports name an epoch that does not exist yet.
    pub(crate) names_later_epoch: AtomicBool,
    /// Reads look their value up and then wait.
    pub(crate) holds_reads: AtomicBool,
    /// The disk has no space for new values or for frames of a copy.
    pub(crate) is_full: Arc<AtomicBool>,
    /// The disk becomes full at this frame of a copy, counted from 1; 0: never.
    pub(crate) full_at_frame: Arc<AtomicUsize>,
    /// The disk has space for this many unwritten bytes; 0: for any number.
    pub(crate) spare_bytes: AtomicU64,
    /// Batches are neither written nor reported.
    pub(crate) hangs: AtomicBool,
    /// The present and the highest number of simultaneous large copies.
    pub(crate) imports: Arc<Imports>,
    /// Names of the threads on which exports were started.
    export_threads: Mutex<Vec<String>>,
    /// `hangs` becomes true with the next batch that applies entries.
    pub(crate) hangs_when_applying: AtomicBool,
    /// The time of every partition; 0: the store does not know the time.
    pub(crate) time: AtomicU64,
    /// The value of this key is damaged.
    pub(crate) damaged_key: Mutex<Option<Bytes>>,
    /// Batches received since `hangs` was set.
    held_batches: Mutex<Vec<(DiskBatch, WriteCallback)>>,
}

/// Largest copy, in bytes, that does not count as large.
const SMALL_COPY_BYTES: u64 = 64 << 10;

#[derive(Default)]
pub(crate) struct Imports {
    current: AtomicUsize,
    pub(crate) highest: AtomicUsize,
}

/// Counts a large copy as in progress until the guard is dropped.
struct LargeImportGuard(Arc<Imports>);

impl LargeImportGuard {
    fn begin(imports: &Arc<Imports>) -> Self {
        let now = imports.current.fetch_add(1, Ordering::Relaxed) + 1;
        imports.highest.fetch_max(now, Ordering::Relaxed);
        Self(Arc::clone(imports))
    }
}

impl Drop for LargeImportGuard {
    fn drop(&mut self) {
        self.0.current.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Default)]
struct Disk {
    round: u64,
    acceptors: BTreeMap<Partition, Acceptor>,
    data: BTreeMap<Partition, Data>,
    staged: BTreeMap<(Partition, CopyTag), Data>,
}

/// Encoded results by request counter.
type Results = BTreeMap<u64, Arc<[u8]>>;

#[derive(Clone)]
struct Data {
    trimmed: Position,
    applied: Position,
    log: Vec<Arc<Entry>>,
    values: BTreeMap<Bytes, (Etag, ContentType, Bytes)>,
    last_stamp: u64,
    /// For each router: the lowest counter that may still be repeated, and the results.
    routers: BTreeMap<u128, (u64, Results)>,
}

impl Default for Data {
    fn default() -> Self {
        Self {
            trimmed: Position::ZERO,
            applied: Position::ZERO,
            log: Vec::new(),
            values: BTreeMap::new(),
            last_stamp: 0,
            routers: BTreeMap::new(),
        }
    }
}

impl Data {
    fn apply(&mut self, entry: &Entry) -> Arc<[u8]> {
        self.applied = entry.position;
        let Op::Write { request, payload } = &entry.op else { return Arc::from([]) };
        let Some(RequestId { router, counter, open }) = request else {
            return self.write(entry.position.seq, payload).encode();
        };
        let (floor, results) = self.routers.entry(*router).or_default();
        *floor = (*floor).max(*open);
        results.retain(|counter, _| *counter >= *floor);
        if let Some(known) = results.get(counter) {
            return Arc::clone(known);
        }
        if *counter < *floor {
            return WriteResult::Forgotten.encode();
        }
        let result = self.write(entry.position.seq, payload).encode();
        if let Some((_, results)) = self.routers.get_mut(router) {
            results.insert(*counter, Arc::clone(&result));
        }
        result
    }

    fn write(&mut self, seq: u64, payload: &[u8]) -> WriteResult {
        let op = WriteOp::decode(payload).expect("the node writes what it reads");
        self.last_stamp = op.stamp();
        let (WriteOp::Put { key, condition, .. } | WriteOp::Delete { key, condition, .. }) = &op;
        let current = self.values.get(key).map(|(etag, ..)| *etag);
        if let Err(unmet) = condition.check(current.as_ref()) {
            return WriteResult::Unmet { unmet, current };
        }
        match op {
            WriteOp::Put { key, value, content_type, .. } => {
                let etag = Etag { version: seq, checksum: value.len() as u64 };
                self.values.insert(key, (etag, content_type, value));
                WriteResult::Put(PutOutcome { etag, created: current.is_none() })
            }
            WriteOp::Delete { key, .. } if self.values.remove(&key).is_some() => WriteResult::Deleted,
            WriteOp::Delete { .. } => WriteResult::Absent,
        }
    }

    fn stats(&self) -> PartitionStats {
        PartitionStats {
            keys: self.values.len() as u64,
            key_bytes: self.values.keys().map(|key| key.len() as u64).sum(),
            value_bytes: self.values.values().map(|(_, _, value)| value.len() as u64).sum(),
        }
    }

    /// The frames of a copy with the log position `base`.
    fn frames(&self, base: Position) -> Vec<ExportFrame> {
        let mut frames = vec![ExportFrame::Start { base, clock: 0 }];
        frames.extend(self.values.iter().map(|(key, (etag, content_type, value))| {
            ExportFrame::Value(ExportedValue {
                key: key.clone(),
                etag: *etag,
                content_type: content_type.clone(),
                value: value.clone(),
            })
        }));
        frames.extend(self.routers.iter().map(|(router, (floor, results))| {
            let result = |(counter, result): (&u64, &Arc<[u8]>)| ExportedResult {
                counter: *counter,
                stamp: 0,
                result: Arc::clone(result),
            };
            let results = results.iter().map(result).collect();
            ExportFrame::Router(ExportedRouter { router: *router, floor: *floor, seen: 0, results })
        }));
        let mut checksum = ExportChecksum::new();
        frames.iter().for_each(|frame| checksum.add(frame));
        let PartitionStats { keys, .. } = self.stats();
        frames.push(ExportFrame::End { keys, bytes: self.stats().bytes(), checksum: checksum.digest() });
        frames
    }
}

impl Disk {
    fn apply(&mut self, op: DiskOp, applied: &mut Vec<Applied>) {
        match op {
            DiskOp::Acceptor { partition, state } => drop(self.acceptors.insert(partition, state)),
            DiskOp::Round(round) => self.round = round,
            DiskOp::Log { partition, keep_through, entries } => {
                let data = self.data.entry(partition).or_default();
                assert!(keep_through >= data.applied.seq, "an applied entry is never cut");
                data.log.retain(|entry| entry.position.seq <= keep_through);
                data.log.extend(entries);
            }
            DiskOp::Apply { partition, entries } => {
                let data = self.data.entry(partition).or_default();
                for entry in entries {
                    assert_eq!(entry.position.seq, data.applied.seq + 1, "applied without a gap");
                    let result = data.apply(&entry);
                    applied.push(Applied { partition, seq: entry.position.seq, result });
                }
            }
            DiskOp::Trim { partition, through } => {
                let data = self.data.entry(partition).or_default();
                data.log.retain(|entry| entry.position.seq > through.seq);
                data.trimmed = through;
            }
            DiskOp::Adopt { partition, tag, base } => {
                let copy =
                    self.staged.remove(&(partition, tag)).expect("an installed copy was staged before");
                assert_eq!(copy.applied, base);
                self.data.insert(partition, Data { trimmed: base, ..copy });
            }
            DiskOp::Drop { partition } => {
                self.data.remove(&partition);
                self.staged.retain(|(of, _), _| *of != partition);
            }
        }
    }
}

impl MemoryStore {
    /// The stored value of a key, regardless of the partition's owners.
    pub(crate) fn value(&self, partition: Partition, key: &[u8]) -> Option<Bytes> {
        let disk = self.disk.lock().unwrap();
        disk.data.get(&partition)?.values.get(key).map(|(_, _, value)| value.clone())
    }

    /// The number of stored values in the partition.
    pub(crate) fn values(&self, partition: Partition) -> usize {
        self.disk.lock().unwrap().data.get(&partition).map_or(0, |data| data.values.len())
    }

    pub(crate) fn export_threads(&self) -> Vec<String> {
        self.export_threads.lock().unwrap().clone()
    }

    /// The stamp of the last applied write of a partition.
    pub(crate) fn last_stamp(&self, partition: Partition) -> u64 {
        self.disk.lock().unwrap().data[&partition].last_stamp
    }

    fn find(&self, partition: Partition, key: &[u8]) -> Option<(ValueMeta, Bytes)> {
        let disk = self.disk.lock().unwrap();
        let (etag, content_type, value) = disk.data.get(&partition)?.values.get(key)?;
        let (bytes, content_type) = (value.len() as u64, content_type.clone());
        Some((ValueMeta { etag: *etag, bytes, content_type }, value.clone()))
    }

    /// Appends an entry to a partition's log without a check, as an older version did.
    pub(crate) fn append_unchecked(&self, partition: Partition, payload: &[u8]) -> u64 {
        let mut disk = self.disk.lock().unwrap();
        let data = disk.data.get_mut(&partition).expect("the store has the partition");
        let last = data.log.last().map_or(data.trimmed, |entry| entry.position);
        let position = Position { seq: last.seq + 1, ..last };
        data.log.push(Arc::new(Entry { position, op: Op::Write { request: None, payload: payload.into() } }));
        position.seq
    }

    /// Whether the store was never written to: it has no promise, no entry and no copy.
    pub(crate) fn is_untouched(&self) -> bool {
        let disk = self.disk.lock().unwrap();
        disk.round == 0 && disk.acceptors.is_empty() && disk.data.is_empty() && disk.staged.is_empty()
    }

    /// Whether the store holds a staged copy of the partition.
    pub(crate) fn has_staged_copy(&self, partition: Partition) -> bool {
        self.disk.lock().unwrap().staged.keys().any(|(of, _)| *of == partition)
    }
}

impl ReplicaStore for MemoryStore {
    type Value = MapErr<Full<Bytes>, fn(std::convert::Infallible) -> StoreError>;
    type Export = MemoryExport;
    type Import = MemoryImport;

    fn recover(&self) -> Result<Recovered, StoreError> {
        let disk = self.disk.lock().unwrap();
        let recovered = |(partition, acceptor): (&Partition, &Acceptor)| {
            let data = disk.data.get(partition).cloned().unwrap_or_default();
            RecoveredPartition {
                partition: *partition,
                acceptor: acceptor.clone(),
                trimmed: data.trimmed,
                applied: data.applied,
                log: data.log,
            }
        };
        Ok(Recovered { round: disk.round, partitions: disk.acceptors.iter().map(recovered).collect() })
    }

    fn write(&self, batch: DiskBatch, done: WriteCallback) {
        let applies = batch.ops.iter().any(|op| matches!(op, DiskOp::Apply { .. }));
        if applies && self.hangs_when_applying.load(Ordering::Relaxed) {
            self.hangs.store(true, Ordering::Relaxed);
        }
        if self.hangs.load(Ordering::Relaxed) {
            self.held_batches.lock().unwrap().push((batch, done));
            return;
        }
        let mut applied = Vec::new();
        let mut disk = self.disk.lock().unwrap();
        batch.ops.into_iter().for_each(|op| disk.apply(op, &mut applied));
        drop(disk);
        done(Ok(Written { ticket: batch.ticket, applied }));
    }

    fn value_bytes_max(&self) -> u64 {
        REPLICATED_VALUE_BYTES_MAX
    }

    async fn head(&self, partition: Partition, key: &[u8]) -> Result<Option<ValueMeta>, StoreError> {
        Ok(self.find(partition, key).map(|(meta, _)| meta))
    }

    async fn get(
        &self,
        partition: Partition,
        key: &[u8],
    ) -> Result<Option<(ValueMeta, Self::Value)>, StoreError> {
        use http_body_util::BodyExt;
        if self.damaged_key.lock().unwrap().as_deref() == Some(key) {
            return Err(StoreError::Corrupt("a test has damaged it".to_owned()));
        }
        let found = self.find(partition, key);
        while self.holds_reads.load(Ordering::Relaxed) {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        let never: fn(std::convert::Infallible) -> StoreError = |never| match never {};
        Ok(found.map(|(meta, value)| (meta, Full::new(value).map_err(never))))
    }

    async fn mend(&self, partition: Partition, value: ExportedValue) -> Result<(), StoreError> {
        let ExportedValue { key, etag, content_type, value } = value;
        *self.damaged_key.lock().unwrap() = None;
        let mut disk = self.disk.lock().unwrap();
        disk.data.get_mut(&partition).unwrap().values.insert(key, (etag, content_type, value));
        Ok(())
    }

    fn partition_time(&self, _partition: Partition) -> Option<u64> {
        Some(self.time.load(Ordering::Relaxed)).filter(|time| *time > 0)
    }

    fn has_room(&self) -> bool {
        !self.is_full.load(Ordering::Relaxed)
    }

    fn has_room_after(&self, unwritten_bytes: u64) -> bool {
        self.has_room() && !(1..unwritten_bytes).contains(&self.spare_bytes.load(Ordering::Relaxed))
    }

    async fn export(&self, partition: Partition) -> Result<MemoryExport, StoreError> {
        let thread = std::thread::current().name().unwrap_or_default().to_owned();
        self.export_threads.lock().unwrap().push(thread);
        let disk = self.disk.lock().unwrap();
        let data = disk.data.get(&partition);
        let data = data.ok_or_else(|| StoreError::Failed("there is nothing".to_owned()))?;
        let epoch =
            if self.names_later_epoch.load(Ordering::Relaxed) { Epoch(99) } else { data.applied.epoch };
        let mut frames = data.frames(Position { epoch, ..data.applied });
        if self.truncates_exports.load(Ordering::Relaxed) {
            frames.pop();
        }
        if let (true, Some(ExportFrame::End { checksum, .. })) =
            (self.breaks_checksums.load(Ordering::Relaxed), frames.last_mut())
        {
            *checksum ^= 1;
        }
        Ok(MemoryExport {
            frames: frames.into_iter(),
            is_stalled: self.stalls_exports.load(Ordering::Relaxed),
        })
    }

    fn import(&self, partition: Partition, tag: CopyTag) -> MemoryImport {
        MemoryImport {
            disk: Arc::clone(&self.disk),
            is_full: Arc::clone(&self.is_full),
            full_at_frame: Arc::clone(&self.full_at_frame),
            frames: 0,
            imports: Arc::clone(&self.imports),
            large_import: None,
            partition,
            tag,
            data: Data::default(),
            checksum: ExportChecksum::new(),
            end: None,
        }
    }

    fn discard(&self, partition: Partition, tag: CopyTag) {
        self.disk.lock().unwrap().staged.remove(&(partition, tag));
    }

    fn partition_stats(&self, partition: Partition) -> PartitionStats {
        self.disk.lock().unwrap().data.get(&partition).map(Data::stats).unwrap_or_default()
    }

    fn stats(&self) -> StoreStats {
        StoreStats::default()
    }

    fn collectors(&self) -> Vec<Box<dyn prometheus::core::Collector>> {
        Vec::new()
    }
}

/// An export in progress.
pub(crate) struct MemoryExport {
    frames: std::vec::IntoIter<ExportFrame>,
    is_stalled: bool,
}

impl Export for MemoryExport {
    async fn next(&mut self) -> Result<Option<ExportFrame>, StoreError> {
        if self.is_stalled && self.frames.len() < 2 {
            std::future::pending::<()>().await;
        }
        Ok(self.frames.next())
    }
}

/// An import in progress.
pub(crate) struct MemoryImport {
    disk: Arc<Mutex<Disk>>,
    is_full: Arc<AtomicBool>,
    full_at_frame: Arc<AtomicUsize>,
    /// The number of frames received so far.
    frames: usize,
    imports: Arc<Imports>,
    /// Counts the import while its copy is large.
    large_import: Option<LargeImportGuard>,
    partition: Partition,
    tag: CopyTag,
    data: Data,
    checksum: ExportChecksum,
    /// The number of keys and the checksum from the last frame.
    end: Option<(u64, u64)>,
}

impl Import for MemoryImport {
    async fn write(&mut self, frame: ExportFrame) -> Result<(), StoreError> {
        if self.frames + 1 == self.full_at_frame.load(Ordering::Relaxed) {
            self.is_full.store(true, Ordering::Relaxed);
        }
        if self.is_full.load(Ordering::Relaxed) {
            return Err(StoreError::DiskFull);
        }
        self.frames += 1;
        self.checksum.add(&frame);
        match frame {
            ExportFrame::Start { base, .. } => self.data.applied = base,
            ExportFrame::Value(ExportedValue { key, etag, content_type, value }) => {
                self.data.values.insert(key, (etag, content_type, value));
            }
            ExportFrame::Router(ExportedRouter { router, floor, results, .. }) => {
                let results = results.into_iter().map(|result| (result.counter, result.result)).collect();
                self.data.routers.insert(router, (floor, results));
            }
            ExportFrame::End { keys, checksum, .. } => self.end = Some((keys, checksum)),
        }
        if self.bytes() > SMALL_COPY_BYTES {
            self.large_import.get_or_insert_with(|| LargeImportGuard::begin(&self.imports));
        }
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.data.stats().bytes()
    }

    async fn finish(self) -> Result<(Position, u64), StoreError> {
        if self.end != Some((self.data.stats().keys, self.checksum.digest())) {
            return Err(StoreError::Corrupt("counts or checksum do not fit".to_owned()));
        }
        let done = (self.data.applied, self.bytes());
        self.disk.lock().unwrap().staged.insert((self.partition, self.tag), self.data);
        Ok(done)
    }
}
