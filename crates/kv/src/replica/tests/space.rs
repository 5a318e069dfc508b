//! A store on a small simulated disk: what counts as reusable, and whether the engine really reuses it.

use std::collections::VecDeque;

use super::*;

const DISK_BYTES: u64 = 24 << 20;
const FREE_BYTES_MIN: u64 = 3 << 19;
const BALLAST_BYTES: u64 = 1 << 20;
const PARTITIONS: u32 = 4;
/// Bytes of values between two flushes.
const STEP_BYTES: usize = 256 << 10;
/// Such a value needs a long run of free pages.
const LARGE_VALUE_BYTES: usize = 60_000;
const VALUE_SIZES: [usize; 4] = [1_500, 6_000, LARGE_VALUE_BYTES, 100_000];

/// A store, and the values that it should have.
pub(super) struct SmallDisk {
    pub(super) dir: TempDir,
    pub(super) store: ReplicatedStore,
    /// The last seq of each partition.
    last_seqs: [u64; PARTITIONS as usize],
    /// Keys and the sizes of their values, oldest first. A key determines its partition and its value.
    keys: VecDeque<(u64, usize)>,
    next_key: u64,
    random: u64,
}

fn open_small(dir: &Path) -> ReplicatedStore {
    let options = KvOptions { free_bytes_min: FREE_BYTES_MIN, ballast_bytes: BALLAST_BYTES, ..options() };
    let store = ReplicatedStore::open_with(dir, STORE, options, Arc::new(|why| panic!("{why}"))).unwrap();
    *store.shared.disk.faults.disk_bytes.lock().unwrap() = Some(DISK_BYTES);
    store
}

fn seeds() -> u64 {
    std::env::var("RINGWAY_SPACE_SEEDS").map_or(8, |count| count.parse().unwrap())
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
        let dir = TempDir::new().unwrap();
        let store = open_small(dir.path());
        Self { dir, store, last_seqs: Default::default(), keys: VecDeque::new(), next_key: 0, random: seed }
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

    /// Writes values until they are refused. Returns their bytes.
    pub(super) async fn fill(&mut self, size: usize) -> u64 {
        let mut bytes = 0;
        while self.store.has_room() {
            let keys = self.next_key..self.next_key + (STEP_BYTES / size) as u64;
            self.next_key = keys.end;
            self.keys.extend(keys.clone().map(|key| (key, size)));
            self.commit(keys.map(|key| (key, put(&key_bytes(key), &vec![key as u8; size]))).collect()).await;
            bytes += STEP_BYTES as u64;
        }
        bytes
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
        Self { store: open_small(self.dir.path()), ..self }
    }

    /// The free space of the disk and of the file, by the engine's own count of its pages.
    fn true_space(&self) -> u64 {
        let stats = self.store.shared.engine.write(|txn| Ok(txn.stats()?)).unwrap();
        let used_bytes = stats.allocated_pages() * stats.page_size() as u64;
        DISK_BYTES - BALLAST_BYTES - used_bytes
    }

    /// The free pages that the engine has passed over for values of this size. Small values fit every free page.
    fn unusable_bytes(&self, size: usize) -> u64 {
        if size < LARGE_VALUE_BYTES { 0 } else { self.store.shared.disk.meter.ledger().fragment_bytes() }
    }

    pub(super) fn value_bytes(&self) -> u64 {
        self.keys.iter().map(|(_, size)| *size as u64).sum()
    }

    pub(super) async fn wait_for_room(&self, context: &str) {
        // An idle flusher checks the disk only once a second. Each flush makes it check.
        let has_room = async || {
            write(&self.store, vec![acceptor(P)]).await;
            flush(&self.store);
            self.store.has_room()
        };
        ringway_testkit::wait::until(context, has_room).await;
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

/// Fills the disk, and then frees space and fills it again, in ways that the seed chooses.
async fn free_and_fill(seed: u64) {
    let mut disk = SmallDisk::new(seed);
    let size = VALUE_SIZES[seed as usize % VALUE_SIZES.len()];
    disk.fill(size).await;
    for round in 0..3 {
        let count = disk.keys.len();
        let way = disk.draw(4);
        match way {
            0 => disk.delete(|rank| rank % 3 > 0).await,
            1 => disk.delete(|rank| rank < count / 2).await,
            2 => disk.delete(|rank| rank > count / 10 && rank < count * 9 / 10).await,
            _ => {
                disk.move_away(Partition(0)).await;
                disk.move_away(Partition(1 + round)).await;
            }
        }
        if disk.draw(2) == 0 {
            disk = disk.restart();
        }
        wait_until_swept(&disk.store).await;
        let space = disk.true_space();
        let context = format!("seed {seed}, round {round}, way {way}: {space} bytes are free or reusable");
        if space < DISK_BYTES / 5 {
            continue;
        }
        disk.wait_for_room(&context).await;
        disk.fill(size).await;
        let left = disk.true_space().saturating_sub(disk.unusable_bytes(size));
        let ledger = format!("{:?}", disk.store.shared.disk.meter.ledger());
        assert!(left < DISK_BYTES / 5, "{context}, and values are refused with {left} left: {ledger}");
        assert!(disk.store.shared.disk.has_ballast(), "{context}, but the engine has used the ballast");
    }
    disk.assert_is_whole(&disk.store).await;
}

#[tokio::test]
async fn no_value_is_refused_while_a_fifth_of_the_disk_is_reusable() {
    for seed in 0..seeds() {
        free_and_fill(seed).await;
    }
}

/// Leaves free pages of one size, and writes values of another size. The operator compacts when the store warns.
async fn change_value_size(seed: u64) {
    let mut disk = SmallDisk::new(seed);
    let old_size = VALUE_SIZES[disk.draw(VALUE_SIZES.len())];
    let new_size = VALUE_SIZES[disk.draw(VALUE_SIZES.len())];
    let kept_one_in = 2 + disk.draw(3);
    let context =
        format!("seed {seed}: 1 of {kept_one_in} values of {old_size} bytes stays, {new_size} follow");
    disk.fill(old_size).await;
    disk.delete(|rank| rank % kept_one_in > 0).await;
    disk.wait_for_room(&context).await;
    if disk.store.disk_space().is_low {
        disk.store.compact().await.unwrap();
    }
    disk.fill(new_size).await;
    let left = disk.true_space();
    assert!(left < DISK_BYTES / 5, "{context}, and values are refused with {left} bytes left");
    disk.assert_is_whole(&disk.store).await;
}

#[tokio::test]
async fn values_of_any_size_use_the_whole_disk_if_a_compaction_follows_the_warning() {
    for seed in 0..seeds() {
        change_value_size(seed).await;
    }
}

#[tokio::test]
async fn free_pages_that_are_too_small_for_new_values_do_not_use_up_the_reserve() {
    let mut disk = SmallDisk::new(0);
    disk.fill(3_000).await;
    disk.delete(|rank| rank % 2 == 0).await;
    disk.wait_for_room("half of the values are deleted").await;
    disk.fill(60_000).await;
    assert!(disk.store.shared.disk.has_ballast(), "the engine has used the ballast");
    disk.delete(|_| true).await;
    disk.wait_for_room("all values are deleted").await;
}
