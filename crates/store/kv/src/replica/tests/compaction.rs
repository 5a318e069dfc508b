//! Compaction: the space that it returns, and what a crash or a full disk during it leaves.

use ringway_node::replica::Export;

use super::space::SmallDisk;
use super::*;

/// A full disk whose values of this size are deleted, except for every tenth.
async fn mostly_deleted(size: usize) -> SmallDisk {
    let mut disk = SmallDisk::new(0);
    disk.fill(size).await;
    disk.delete(|rank| rank % 10 > 0).await;
    disk
}

#[tokio::test]
async fn compacted_database_takes_at_most_three_times_its_live_data() {
    for size in [700, 33_000, 100_000] {
        let mut disk = mostly_deleted(size).await;
        disk.move_away(Partition(1)).await;
        let Compacted { bytes_before, bytes_after, is_packed } = disk.store.compact().await.unwrap();
        let live = disk.value_bytes();
        assert!(bytes_before > 5 * live, "values of {size} bytes: {bytes_before} before, {live} live");
        assert!(bytes_after < 3 * live, "values of {size} bytes: {bytes_after} after, {live} live");
        assert!(is_packed && disk.store.has_room());
        disk.assert_is_whole(&disk.store).await;
        let (_copy, restarted) = crashed(&disk.dir);
        disk.assert_is_whole(&restarted).await;
    }
}

#[tokio::test]
async fn compaction_of_a_full_disk_without_free_pages_needs_no_space() {
    let mut disk = SmallDisk::new(0);
    disk.fill(6_000).await;
    assert!(!disk.store.compact().await.unwrap().is_packed, "a copy of the data does not fit");
    assert!(disk.store.shared.disk.has_ballast());
    disk.assert_is_whole(&disk.store).await;
}

#[tokio::test]
async fn crash_before_any_sync_of_a_compaction_loses_nothing() {
    let disk = mostly_deleted(20_000).await;
    let copies = Arc::new(Mutex::new(Vec::new()));
    let source = disk.dir.path().to_owned();
    let kept = Arc::clone(&copies);
    let copy_files = move || {
        let copy = TempDir::new().unwrap();
        for name in FILES {
            std::fs::copy(source.join(name), copy.path().join(name)).unwrap();
        }
        kept.lock().unwrap().push(copy);
    };
    disk.store.shared.disk.faults.before_sync.set(Box::new(copy_files));
    disk.store.compact().await.unwrap();
    let copies = std::mem::take(&mut *copies.lock().unwrap());
    assert!(copies.len() > 8, "only {} syncs", copies.len());
    for copy in copies {
        disk.assert_is_whole(&open(copy.path())).await;
    }
}

#[tokio::test]
async fn full_disk_during_a_compaction_loses_nothing() {
    let disk = mostly_deleted(1_000).await;
    let mut failures = 0;
    for full_from_sync in (0..60).step_by(3) {
        let (_copy, store) = crashed(&disk.dir);
        let syncs = AtomicU64::new(0);
        let shared = Arc::downgrade(&store.shared.disk);
        let fill_disk = move || {
            if syncs.fetch_add(1, Ordering::Relaxed) == full_from_sync {
                // Another program takes all space, also that of the ballast.
                *shared.upgrade().unwrap().faults.disk_bytes.lock().unwrap() = Some(0);
            }
        };
        store.shared.disk.faults.before_sync.set(Box::new(fill_disk));
        if let Err(error) = store.compact().await {
            assert_eq!(error, StoreError::DiskFull, "from sync {full_from_sync} on");
            failures += 1;
        }
        disk.assert_is_whole(&store).await;
    }
    assert!(failures > 0, "no compaction has met the full disk");
}

#[tokio::test]
async fn compaction_ends_a_snapshot_and_keeps_the_writes_that_wait_for_it() {
    let (_dir, store) = new();
    let writes: Vec<_> = (0..4).map(|n| (None, put(&[n], &value(300_000, n)))).collect();
    apply_all(&store, 0, &writes).await;
    let mut export = store.export(P).await.unwrap();
    export.next().await.unwrap();
    let later = [(None, put(&[0], b"later"))];
    let (compacted, _) = tokio::join!(store.compact(), apply_all(&store, 4, &later));
    compacted.unwrap();
    assert_eq!(get(&store, &[0]).await.unwrap().unwrap(), b"later");
    assert_eq!(get(&store, &[3]).await.unwrap().unwrap(), value(300_000, 3));
    let exported = faults::read_to_end(export).await;
    assert!(matches!(exported, Err(StoreError::Failed(_))), "the snapshot's pages have moved");
}
