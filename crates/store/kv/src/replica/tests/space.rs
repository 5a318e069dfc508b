//! A store on a small simulated disk, which is compacted whenever the store says so.

use std::collections::VecDeque;

use super::*;

const SMALL_DISK: DiskSize = DiskSize { bytes: 24 << 20, free_bytes_min: 3 << 19 };
const BALLAST_BYTES: u64 = 1 << 20;
const PARTITIONS: u32 = 4;
/// Bytes of values between two flushes.
const STEP_BYTES: usize = 256 << 10;
/// The disk of the seeded test, on which the largest value is small.
const LARGE_DISK: DiskSize = DiskSize { bytes: 128 << 20, free_bytes_min: 12 << 20 };
const VALUE_BYTES_MIN: usize = 100;

#[derive(Debug, Clone, Copy)]
struct DiskSize {
    bytes: u64,
    free_bytes_min: u64,
}

/// A store, and the values that it should have.
pub(super) struct SmallDisk {
    pub(super) dir: TempDir,
    pub(super) store: ReplicatedStore,
    size: DiskSize,
    /// The last seq of each partition.
    last_seqs: [u64; PARTITIONS as usize],
    /// Keys and the sizes of their values, oldest first. A key determines its partition and its value.
    keys: VecDeque<(u64, usize)>,
    next_key: u64,
    random: u64,
}

fn open_small(dir: &Path, size: DiskSize) -> ReplicatedStore {
    let options =
        KvOptions { free_bytes_min: size.free_bytes_min, ballast_bytes: BALLAST_BYTES, ..options() };
    let store = ReplicatedStore::open_with(dir, STORE, options, Arc::new(|why| panic!("{why}"))).unwrap();
    *store.shared.disk.faults.disk_bytes.lock().unwrap() = Some(size.bytes);
    store.shared.check_disk();
    store
}

fn seeds() -> u64 {
    std::env::var("RINGWAY_SPACE_SEEDS").map_or(4, |count| count.parse().unwrap())
}

fn partition_of(key: u64) -> Partition {
    Partition(key as u32 % PARTITIONS)
}

/// Keys arrive in no order, as hashed keys do.
fn key_bytes(key: u64) -> [u8; 8] {
    content_checksum(&key.to_le_bytes()).to_le_bytes()
}

impl SmallDisk {
    pub(super) fn new(seed: u64) -> Self {
        Self::of_size(SMALL_DISK, seed)
    }

    fn of_size(size: DiskSize, seed: u64) -> Self {
        let dir = TempDir::new().unwrap();
        let store = open_small(dir.path(), size);
        Self {
            dir,
            store,
            size,
            last_seqs: Default::default(),
            keys: VecDeque::new(),
            next_key: 0,
            random: seed,
        }
    }

    fn draw(&mut self, below: usize) -> usize {
        self.random += 1 << 32;
        content_checksum(&self.random.to_le_bytes()) as usize % below
    }

    /// Logs, applies and trims the writes, and flushes them.
    async fn commit(&mut self, writes: Vec<(u64, WriteOp)>) {
        let mut ops = Vec::new();
        for (key, op) in writes {
            let partition = partition_of(key);
            let seq = &mut self.last_seqs[partition.0 as usize];
            *seq += 1;
            if *seq == 1 {
                ops.push(acceptor(partition));
            }
            let entries = vec![entry(*seq, None, &op)];
            ops.push(log(partition, entries.clone()));
            ops.push(apply(partition, entries));
            ops.push(DiskOp::Trim { partition, through: at(*seq) });
        }
        write(&self.store, ops).await;
        try_flush(&self.store).expect("the flush finds space");
    }

    /// Writes values until they are refused.
    pub(super) async fn fill(&mut self, size: usize) {
        while self.store.has_room() {
            self.add(size).await;
        }
    }

    /// Writes one step of new values.
    async fn add(&mut self, size: usize) {
        let keys = self.next_key..self.next_key + STEP_BYTES.div_ceil(size) as u64;
        self.next_key = keys.end;
        self.keys.extend(keys.clone().map(|key| (key, size)));
        self.commit(keys.map(|key| (key, put(&key_bytes(key), &vec![key as u8; size]))).collect()).await;
    }

    /// Gives one step of values another size.
    async fn overwrite(&mut self, size: usize) {
        let mut writes = Vec::new();
        for _ in 0..STEP_BYTES.div_ceil(size).min(self.keys.len()) {
            let rank = self.draw(self.keys.len());
            let (key, stored_size) = &mut self.keys[rank];
            *stored_size = size;
            writes.push((*key, put(&key_bytes(*key), &vec![*key as u8; size])));
        }
        self.commit(writes).await;
    }

    /// A size from 100 bytes to 4 MiB. Each doubling is as likely as any other.
    fn draw_size(&mut self) -> usize {
        let least = VALUE_BYTES_MIN << self.draw(16);
        (least + self.draw(least)).min(REPLICATED_VALUE_BYTES_MAX as usize)
    }

    /// Does what the node does for its store. Returns whether there was a compaction.
    async fn compact_if_due(&self) -> bool {
        let is_due = self.store.disk_space().is_compaction_due;
        if is_due {
            self.store.compact().await.expect("the compaction finds space");
            assert!(!self.store.disk_space().is_compaction_due, "compactions end");
        }
        is_due
    }

    /// Deletes the values that `is_deleted` selects by their rank in age.
    pub(super) async fn delete(&mut self, is_deleted: impl Fn(usize) -> bool) {
        let mut deleted = Vec::new();
        for (rank, (key, size)) in std::mem::take(&mut self.keys).into_iter().enumerate() {
            if is_deleted(rank) {
                deleted.push(key);
            } else {
                self.keys.push_back((key, size));
            }
        }
        for keys in deleted.chunks(100) {
            self.commit(keys.iter().map(|key| (*key, delete(&key_bytes(*key)))).collect()).await;
        }
    }

    /// Drops a partition, as after a move to another node.
    pub(super) async fn move_away(&mut self, partition: Partition) {
        write(&self.store, vec![DiskOp::Drop { partition }]).await;
        self.last_seqs[partition.0 as usize] = 0;
        self.keys.retain(|(key, _)| partition_of(*key) != partition);
    }

    fn restart(self) -> Self {
        drop(self.store);
        Self { store: open_small(self.dir.path(), self.size), ..self }
    }

    pub(super) fn value_bytes(&self) -> u64 {
        self.keys.iter().map(|(_, size)| *size as u64).sum()
    }

    /// Checks that `store` has exactly the values that were written.
    pub(super) async fn assert_is_whole(&self, store: &ReplicatedStore) {
        assert_eq!(
            store.stats(),
            StoreStats { keys: self.keys.len() as u64, value_bytes: self.value_bytes() }
        );
        for (key, size) in &self.keys {
            let (_, value) = store.get(partition_of(*key), &key_bytes(*key)).await.unwrap().expect("a value");
            assert_eq!(value.collect().await.unwrap().to_bytes(), vec![*key as u8; *size]);
        }
    }
}

/// Fills the disk, frees space and fills it again, in ways that the seed chooses. No operator helps.
async fn free_and_fill(seed: u64) {
    let mut disk = SmallDisk::of_size(LARGE_DISK, seed);
    for round in 0..4 {
        loop {
            disk.compact_if_due().await;
            if !disk.store.has_room() {
                break;
            }
            let size = disk.draw_size();
            if disk.draw(4) == 0 { disk.overwrite(size).await } else { disk.add(size).await }
        }
        let context = format!("seed {seed}, round {round}: {:?}", disk.store.disk_space());
        let live_bytes = disk.value_bytes();
        assert!(live_bytes >= LARGE_DISK.bytes / 2, "values are refused at {live_bytes} bytes; {context}");
        assert!(disk.store.shared.disk.has_ballast(), "the engine has used the ballast; {context}");
        let count = disk.keys.len();
        match disk.draw(5) {
            0 => disk.delete(|rank| rank % 3 > 0).await,
            1 => disk.delete(|rank| rank % 5 == 0).await,
            2 => disk.delete(|rank| rank < count / 2).await,
            3 => disk.delete(|rank| rank > count / 10 && rank < count * 9 / 10).await,
            _ => disk.move_away(Partition(round)).await,
        }
        if disk.draw(2) == 0 {
            disk = disk.restart();
        }
    }
    // Reads of large values may need temporary files.
    *disk.store.shared.disk.faults.disk_bytes.lock().unwrap() = None;
    disk.assert_is_whole(&disk.store).await;
}

#[tokio::test]
async fn no_value_is_refused_while_live_data_fills_less_than_half_of_the_disk() {
    for seed in 0..seeds() {
        free_and_fill(seed).await;
    }
}

#[tokio::test]
async fn values_of_any_size_use_the_space_of_deleted_ones() {
    for (old_size, new_size) in [(3_000, 200_000), (60_000, 1_500), (100_000, 60_000), (6_000, 6_000)] {
        let mut disk = SmallDisk::new(0);
        disk.fill(old_size).await;
        disk.delete(|rank| rank % 3 > 0).await;
        assert!(disk.compact_if_due().await);
        disk.fill(new_size).await;
        let stats = disk.store.shared.engine.write(|txn| Ok(txn.stats()?)).unwrap();
        let used_bytes = stats.allocated_pages() * stats.page_size() as u64;
        assert!(used_bytes > SMALL_DISK.bytes / 5 * 4, "{new_size} after {old_size}: {used_bytes} are used");
    }
}

/// The engine trims its file whenever it closes it, and then grows it from any length.
#[tokio::test]
async fn compaction_of_a_full_disk_succeeds_after_a_restart_at_any_size() {
    for steps in (20..60).step_by(8) {
        let mut disk = SmallDisk::new(0);
        for _ in 0..steps {
            disk.add(60_000).await;
        }
        disk = disk.restart();
        disk.fill(60_000).await;
        let file = std::fs::File::open(disk.dir.path().join(DATABASE_FILE)).unwrap();
        let beyond_data = rustix::fs::SeekFrom::Data(disk.store.disk_space().database_bytes + (1 << 20));
        assert!(
            rustix::fs::seek(&file, beyond_data).is_err(),
            "after {steps} steps, pages lie behind a hole"
        );
        disk.delete(|rank| rank % 10 == 0).await;
        let compacted = disk.store.compact().await;
        assert!(compacted.is_ok() && disk.store.has_room(), "after {steps} steps: {compacted:?}");
    }
}

#[tokio::test]
async fn restart_causes_no_second_compaction_of_values_that_waste_half_a_page() {
    let mut disk = SmallDisk::new(0);
    disk.fill(33_000).await;
    assert!(!disk.compact_if_due().await, "nothing was removed");
    disk = disk.restart();
    assert!(disk.compact_if_due().await, "the store cannot know that its pages are in use");
    assert!(!disk.restart().compact_if_due().await);
}

#[tokio::test]
async fn compaction_keeps_a_part_of_the_reserve_on_a_disk_that_copies_on_write() {
    let mut disk = SmallDisk::new(0);
    disk.fill(60_000).await;
    disk.delete(|rank| rank % 2 == 0).await;
    disk.store.shared.disk.faults.copies_on_write.store(true, Ordering::Relaxed);
    assert_eq!(disk.store.compact().await, Err(StoreError::DiskFull));
    assert!(disk.store.shared.disk.has_ballast());
    disk.store.shared.disk.faults.copies_on_write.store(false, Ordering::Relaxed);
    disk.delete(|rank| rank == 0).await;
    disk.assert_is_whole(&disk.store).await;
}
