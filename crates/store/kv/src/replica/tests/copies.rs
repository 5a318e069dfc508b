//! Copies of a partition from store to store, and dumps of a running store.

use ringway_node::replica::{Export, ExportChecksum, ExportFrame, ExportedValue, Import};

use super::*;
use crate::replica::export::KvExport;
use crate::replica::requests::{ROUTERS_CHECK, ROUTERS_MAX};

pub(super) fn tag(import: u64) -> CopyTag {
    CopyTag { epoch: Epoch(1), source: owner("n1"), import }
}

pub(super) async fn frames(mut export: KvExport) -> Vec<ExportFrame> {
    let mut frames = Vec::new();
    while let Some(frame) = export.next().await.unwrap() {
        let bytes = Bytes::from(frame.encode());
        assert_eq!(ExportFrame::decode(&bytes).as_ref(), Ok(&frame), "frames survive the wire");
        frames.push(frame);
    }
    frames
}

pub(super) async fn export(store: &ReplicatedStore) -> Vec<ExportFrame> {
    frames(store.export(P).await.unwrap()).await
}

pub(super) async fn import(
    store: &ReplicatedStore,
    tag: CopyTag,
    frames: &[ExportFrame],
) -> Result<(Position, u64), StoreError> {
    let mut import = store.import(P, tag);
    for frame in frames {
        import.write(frame.clone()).await?;
    }
    import.finish().await
}

/// Entries of every kind: values of all shapes, conditions, repeats, routers that come and go.
fn entries(count: u64) -> Vec<Arc<Entry>> {
    let sizes = [0, 1, 700, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES];
    let write = |seq: u64| {
        let key = (seq * 7 % 23).to_le_bytes();
        let stamp = seq * 40_000;
        let condition = match seq % 5 {
            0 => Precondition { if_none_match: Some(EtagList::Any), ..Precondition::NONE },
            1 => if_match(Etag { version: seq - 1, checksum: 3 }),
            _ => Precondition::NONE,
        };
        let op = match seq % 4 {
            0 if seq.is_multiple_of(16) => WriteOp::Delete {
                key: Bytes::from_static(b"never there"),
                condition: Precondition::NONE,
                stamp,
            },
            0 => WriteOp::Delete { key: Bytes::copy_from_slice(&key), condition, stamp },
            _ => put_if(&key, &value(sizes[seq as usize % 6], seq as u8), condition, stamp),
        };
        let request = match seq % 3 {
            0 => None,
            _ if seq.is_multiple_of(11) => request(u128::from(seq % 7), seq % 4, 0),
            _ => request(u128::from(seq % 7), seq / 9, (seq / 9).saturating_sub(2)),
        };
        (request, op)
    };
    (1..=count)
        .map(|seq| {
            let (request, op) = write(seq);
            entry(seq, request, &op)
        })
        .collect()
}

/// The frames of a copy of a store that applied `entries(count)`.
async fn copy_frames(count: u64) -> Vec<ExportFrame> {
    let (_dir, store) = new();
    write(&store, vec![acceptor(P), log(P, entries(count)), apply(P, entries(count))]).await;
    export(&store).await
}

#[tokio::test]
async fn partition_export_does_not_depend_on_how_log_entries_were_batched() {
    let entries = entries(150);
    let (_first_dir, first_store) = new();
    write(&first_store, vec![acceptor(P), log(P, entries.clone())]).await;
    let results_one = write(&first_store, vec![apply(P, entries.clone())]).await;
    let (dir, mut second_store) = new();
    let mut results_two = Vec::new();
    // The second store has other ids for chunks and generations, and applies some entries again after crashes.
    apply_to_other_partition(&second_store).await;
    let mut crashes = Vec::new();
    write(&second_store, vec![acceptor(P)]).await;
    let mut dir = &dir;
    for chunk in entries.chunks(7) {
        results_two
            .extend(write(&second_store, vec![log(P, chunk.to_vec()), apply(P, chunk.to_vec())]).await);
        let (copy, store) = crashed(dir);
        crashes.push(copy);
        (dir, second_store) = (crashes.last().unwrap(), store);
    }
    assert_eq!(results_one, results_two);
    assert!(results_one.contains(&WriteResult::Forgotten) && results_one.contains(&WriteResult::Absent));
    assert!(results_one.iter().any(|result| matches!(result, WriteResult::Unmet { .. })));
    assert_eq!(export(&first_store).await, export(&second_store).await);
    assert_eq!(first_store.partition_stats(P), second_store.partition_stats(P));
}

/// Adds an end frame with matching counts and checksum.
fn with_end_frame(frames: &[ExportFrame]) -> Vec<ExportFrame> {
    let (mut keys, mut bytes, mut sum) = (0, 0, ExportChecksum::new());
    for frame in frames {
        sum.add(frame);
        if let ExportFrame::Value(value) = frame {
            keys += 1;
            bytes += (value.key.len() + value.value.len()) as u64;
        }
    }
    [frames, &[ExportFrame::End { keys, bytes, checksum: sum.digest() }]].concat()
}

async fn apply_to_other_partition(store: &ReplicatedStore) {
    let entries = vec![entry(1, None, &put(b"k", &value(9 * CHUNK_BYTES, 1)))];
    write(store, vec![acceptor(Q), log(Q, entries.clone()), apply(Q, entries)]).await;
}

#[tokio::test]
async fn installed_partition_copy_applies_later_log_entries_like_its_source() {
    let (_first_dir, first_store) = new();
    let (dir, second_store) = new();
    let all = entries(200);
    let (first, rest) = all.split_at(120);
    write(&first_store, vec![acceptor(P), log(P, all.clone()), apply(P, first.to_vec())]).await;
    // Existing data stays until the copy is installed.
    apply_all(&second_store, 0, &[(request(1, 1, 1), put(b"old", b"x"))]).await;
    let frames = export(&first_store).await;
    let (base, bytes) = import(&second_store, tag(1), &frames).await.unwrap();
    assert_eq!((base, bytes), (at(120), first_store.partition_stats(P).bytes()));
    assert_eq!(get(&second_store, b"old").await.unwrap().unwrap(), b"x", "not touched before it is adopted");
    assert_eq!(second_store.stats().keys, 1, "a staged copy does not count");
    let adopt = DiskOp::Adopt { partition: P, tag: tag(1), base };
    write(&second_store, vec![adopt]).await;
    assert_eq!(get(&second_store, b"old").await, Ok(None));
    let (_copy, second_store) = crashed(&dir);
    let found = recovered(&second_store, P);
    assert_eq!((found.trimmed, found.applied, found.log.len()), (at(120), at(120), 0));
    assert_eq!(export(&second_store).await, frames);
    let source_results = write(&first_store, vec![apply(P, rest.to_vec())]).await;
    let copy_results = write(&second_store, vec![log(P, rest.to_vec()), apply(P, rest.to_vec())]).await;
    assert_eq!(source_results, copy_results, "repeats are known to the copy as well");
    assert_eq!(export(&first_store).await, export(&second_store).await);
    assert_eq!(first_store.partition_stats(P), second_store.partition_stats(P));
    wait_until_swept(&second_store).await;
    let after_sweep = export(&first_store).await;
    assert_eq!(after_sweep, export(&second_store).await, "sweeping takes only what was replaced");
}

#[tokio::test]
async fn partition_export_is_a_consistent_snapshot() {
    let (_dir, store) = new();
    let all = entries(100);
    write(&store, vec![acceptor(P), log(P, all.clone()), apply(P, all[..60].to_vec())]).await;
    let before = export(&store).await;
    let mut exporting = store.export(P).await.unwrap();
    let first = exporting.next().await.unwrap().unwrap();
    write(&store, vec![apply(P, all[60..].to_vec())]).await;
    write(&store, vec![DiskOp::Drop { partition: P }]).await;
    wait_until_swept(&store).await;
    let mut later_frames = vec![first];
    later_frames.extend(frames(exporting).await);
    assert_eq!(later_frames, before);
    assert!(matches!(store.export(P).await, Err(StoreError::Failed(_))), "nothing is here any more");
}

#[tokio::test]
async fn invalid_partition_copy_is_refused_and_existing_data_is_kept() {
    let good = copy_frames(40).await;
    let (_dir, store) = new();
    apply_all(&store, 0, &[(None, put(b"mine", b"x"))]).await;
    let live = export(&store).await;

    let first_value = good.iter().position(|frame| matches!(frame, ExportFrame::Value(_))).unwrap();
    let router = good.iter().position(|frame| matches!(frame, ExportFrame::Router(_))).unwrap();
    let last = good.len() - 1;
    let end = |change: fn(&mut u64, &mut u64, &mut u64)| {
        let mut frames = good.clone();
        let ExportFrame::End { keys, bytes, checksum } = &mut frames[last] else { unreachable!() };
        change(keys, bytes, checksum);
        frames
    };
    // Changes a value, but keeps the counts and the checksum at the end correct.
    let changed = |change: fn(&mut ExportedValue)| {
        let mut frames = good.clone();
        let ExportFrame::Value(value) = &mut frames[first_value] else { unreachable!() };
        change(value);
        with_end_frame(&frames[..last])
    };
    let mut late_result = good.clone();
    let ExportFrame::Router(router_frame) = &mut late_result[router] else { unreachable!() };
    router_frame.results.last_mut().unwrap().stamp = u64::MAX;
    let mut other_type = good.clone();
    let ExportFrame::Value(other) = &mut other_type[first_value] else { unreachable!() };
    other.content_type = ContentType::default();
    let mut other_router = good.clone();
    let ExportFrame::Router(other) = &mut other_router[router] else { unreachable!() };
    other.floor += 1;
    let without = |at: usize| [&good[..at], &good[at + 1..]].concat();
    let swapped = |a: usize, b: usize| {
        let mut frames = good.clone();
        frames.swap(a, b);
        with_end_frame(&frames[..last])
    };
    let refused = [
        ("cut short", good[..last].to_vec()),
        ("cut in the middle", good[..last / 2].to_vec()),
        ("nothing at all", Vec::new()),
        ("no start", without(0)),
        ("two starts", [&good[..1], &good[..]].concat()),
        ("a value missing", without(first_value)),
        ("a router missing", without(router)),
        ("values out of order", swapped(first_value, first_value + 1)),
        ("a value behind the routers", swapped(first_value, router)),
        ("routers out of order", swapped(router, router + 1)),
        ("another value", changed(|value| value.value = Bytes::from_static(b"something else"))),
        ("a value newer than the copy", changed(|value| value.etag.version = 41)),
        ("an empty key", changed(|value| value.key = Bytes::new())),
        ("a result newer than the copy", with_end_frame(&late_result[..last])),
        ("another content type", other_type),
        ("another floor", other_router),
        ("behind the end", [&good[..], &good[last..]].concat()),
        ("fewer keys", end(|keys, _, _| *keys -= 1)),
        ("more bytes", end(|_, bytes, _| *bytes += 1)),
        ("another checksum", end(|_, _, checksum| *checksum ^= 1)),
    ];
    let mut accepted = Vec::new();
    for (what, frames) in &refused {
        match import(&store, tag(1), frames).await {
            Err(StoreError::Corrupt(_)) => {}
            outcome => accepted.push((what, outcome)),
        }
    }
    assert!(accepted.is_empty(), "{accepted:?}");
    assert_eq!(export(&store).await, live, "the live data is untouched");
    wait_until_swept(&store).await;
    assert_eq!(export(&store).await, live);
    assert_eq!(with_end_frame(&good[..last]), good);
    assert_eq!(import(&store, tag(1), &good).await.map(|(base, _)| base), Ok(at(40)));
}

#[tokio::test]
async fn installing_a_partition_copy_with_a_wrong_id_or_log_position_is_refused() {
    for (tag_adopted, base) in [(tag(2), at(10)), (tag(1), at(9))] {
        let good = copy_frames(10).await;
        let (dir, store) = new();
        apply_all(&store, 0, &[(None, put(b"mine", b"x"))]).await;
        import(&store, tag(1), &good).await.unwrap();
        let adopt = DiskOp::Adopt { partition: P, tag: tag_adopted, base };
        assert!(queue(&store, vec![adopt], true).await.unwrap().is_err());
        let (_copy, store) = crashed(&dir);
        assert_eq!(get(&store, b"mine").await.unwrap().unwrap(), b"x");
    }
}

#[tokio::test]
async fn abandoned_partition_copies_are_deleted_completely() {
    let good = copy_frames(60).await;
    let (dir, store) = new();
    apply_all(&store, 0, &[(None, put(b"mine", b"x"))]).await;
    let live = rows(&store);
    // An import that is dropped half-way.
    let mut importing = store.import(P, tag(1));
    for frame in &good[..good.len() / 2] {
        importing.write(frame.clone()).await.unwrap();
    }
    drop(importing);
    // A copy that is finished twice, and then discarded.
    import(&store, tag(2), &good).await.unwrap();
    import(&store, tag(2), &good).await.unwrap();
    // A crash forgets finished copies.
    let (_copy, reopened) = crashed(&dir);
    wait_until_swept(&reopened).await;
    assert_eq!(rows(&reopened), live);
    assert_eq!(get(&reopened, b"mine").await.unwrap().unwrap(), b"x");
    store.discard(P, tag(2));
    store.discard(P, tag(3));
    write(&store, vec![DiskOp::Round(1)]).await;
    wait_until_swept(&store).await;
    assert_eq!(rows(&store), live);
    // Dropping the partition drops its copies.
    import(&store, tag(4), &good).await.unwrap();
    write(&store, vec![DiskOp::Drop { partition: P }]).await;
    wait_until_swept(&store).await;
    assert_eq!(rows(&store), 0);
}

#[tokio::test]
async fn partition_copy_in_progress_is_not_garbage_collected() {
    let good = copy_frames(60).await;
    let (_dir, store) = new();
    let mut importing = store.import(P, tag(1));
    for frame in &good {
        importing.write(frame.clone()).await.unwrap();
        // Gives the garbage collection a chance to remove the rows too early.
        store.shared.wake();
        write(&store, vec![DiskOp::Round(1)]).await;
    }
    let (base, _) = importing.finish().await.unwrap();
    for round in 0..10 {
        write(&store, vec![DiskOp::Round(round)]).await;
    }
    write(&store, vec![acceptor(P), DiskOp::Adopt { partition: P, tag: tag(1), base }]).await;
    assert_eq!(export(&store).await, good);
}

#[tokio::test]
async fn partition_export_flushes_the_memtable_only_after_a_change() {
    let (_dir, store) = new();
    apply_all(&store, 0, &[(None, put(b"mine", b"x"))]).await;
    let flushes = || store.shared.metrics.flushes.get();
    let before = flushes();
    let first = export(&store).await;
    assert_eq!(flushes(), before + 1);
    assert_eq!(export(&store).await, first);
    write(&store, vec![acceptor(Q), DiskOp::Round(9)]).await;
    assert_eq!(export(&store).await, first);
    assert_eq!(flushes(), before + 1, "the engine has all of the partition");
    apply_all(&store, 1, &[(None, put(b"mine", b"y"))]).await;
    assert_ne!(export(&store).await, first, "what was written last is in the copy");
    assert_eq!(flushes(), before + 2);
}

#[tokio::test]
async fn partition_export_checksum_covers_all_frames_before_the_last_one() {
    let (_dir, store) = new();
    apply_all(&store, 0, &[(request(1, 1, 1), put(b"k", b"value"))]).await;
    let frames = export(&store).await;
    let mut sum = ExportChecksum::new();
    for frame in &frames[..frames.len() - 1] {
        sum.add(frame);
    }
    let end = ExportFrame::End { keys: 1, bytes: 6, checksum: sum.digest() };
    assert_eq!(frames.last(), Some(&end));
}

#[tokio::test]
async fn request_history_of_routers_is_deleted_if_they_are_idle_or_too_many() {
    let (_dir, store) = new();
    let day = 24 * 60 * 60 * 1_000;
    let write_of = |router: u64, stamp: u64| {
        (request(u128::from(router), 1, 1), put_if(b"k", b"x", Precondition::NONE, stamp))
    };
    let writes: Vec<_> = (1..ROUTERS_CHECK).map(|router| write_of(router, router)).collect();
    apply_all(&store, 0, &writes).await;
    let routers = async || {
        let frames = export(&store).await;
        frames.iter().filter(|frame| matches!(frame, ExportFrame::Router(_))).count() as u64
    };
    assert_eq!(routers().await, ROUTERS_CHECK - 1);
    // The next router makes their number a multiple of `ROUTERS_CHECK`, so routers idle for more than a day are
    // forgotten.
    apply_all(&store, ROUTERS_CHECK - 1, &[write_of(1_000, day + 11)]).await;
    assert_eq!(routers().await, ROUTERS_CHECK - 10);
    assert_eq!(store.shared.metrics.collectors().len(), 24);
    let many: Vec<_> = (2_000..2_000 + ROUTERS_MAX).map(|router| write_of(router, day + 12)).collect();
    apply_all(&store, ROUTERS_CHECK, &many).await;
    assert!(routers().await < ROUTERS_MAX, "{} routers", routers().await);
}

#[tokio::test]
async fn dump_of_a_running_store_equals_the_dump_of_a_stopped_one() {
    let dir = TempDir::new().unwrap();
    let name = |name| ringway_topology::NodeId::new(name).unwrap();
    let cluster = ringway_topology::ClusterName::new("shop").unwrap();
    let identity = ringway_node::Identity::open(dir.path(), &cluster, &name("n1")).unwrap();
    let store =
        ReplicatedStore::open_with(dir.path(), identity.store(), options(), Arc::new(|_| {})).unwrap();
    let all = entries(60);
    write(&store, vec![acceptor(P), log(P, all.clone()), apply(P, all.clone())]).await;
    write(&store, vec![acceptor(Q), DiskOp::Log { partition: Q, keep_through: 0, entries: Vec::new() }])
        .await;
    let mut live = Vec::new();
    let mut dump = store.dump_live().await.unwrap();
    live.extend_from_slice(&dump.next().await.unwrap().unwrap());
    // Later changes are not in the dump.
    write(&store, vec![DiskOp::Drop { partition: P }]).await;
    wait_until_swept(&store).await;
    while let Some(lines) = dump.next().await.unwrap() {
        live.extend_from_slice(&lines);
    }
    let text = String::from_utf8(live).unwrap();
    let lines: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let position = (&lines[0]["partition"], &lines[0]["epoch"], &lines[0]["seq"]);
    assert_eq!(position, (&7.into(), &1.into(), &60.into()));
    let keys = lines[0]["keys"].as_u64().unwrap();
    let [.., last, end] = lines.as_slice() else { panic!("{lines:?}") };
    assert_eq!((&last["partition"], &last["seq"], &last["keys"]), (&8.into(), &0.into(), &0.into()));
    assert_eq!(
        (&end["end"], &end["values"], &lines[0]["has_end"]),
        (&true.into(), &keys.into(), &true.into())
    );
    assert_eq!(lines.len() as u64, keys + 3);
    assert_eq!(dump.dumped().values, keys);
    assert!(lines[1]["value"].is_string() || lines[1]["value_base64"].is_string());
    drop(dump);

    let mut dump = store.dump_live().await.unwrap();
    let live = dump.next().await.unwrap().unwrap();
    drop(dump);
    store.close().await;
    drop((store, identity));
    let mut stopped = Vec::new();
    let counts = crate::KvStore::dump(dir.path(), &mut stopped).unwrap();
    assert_eq!((counts.values, counts.corrupt), (0, 0));
    assert_eq!(stopped, live);
}

/// Blocks the writer until the returned sender is dropped.
fn block_writer(store: &ReplicatedStore) -> std::sync::mpsc::Sender<()> {
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (enter, entered) = std::sync::mpsc::channel();
    let batch = DiskBatch { ticket: Ticket(1), ops: vec![DiskOp::Round(1)], sync: true };
    store.write(
        batch,
        Box::new(move |_| {
            enter.send(()).unwrap();
            let _ = released.recv();
        }),
    );
    entered.recv().unwrap();
    release
}

#[tokio::test]
async fn queued_deletion_of_a_partition_does_not_delete_a_later_copy() {
    let good = copy_frames(40).await;
    let (_dir, store) = new();
    apply_all(&store, 0, &[(None, put(b"mine", b"x"))]).await;
    import(&store, tag(1), &good).await.unwrap();
    let writer_block = block_writer(&store);
    let dropped = queue(&store, vec![DiskOp::Drop { partition: P }], true);
    // An import does not go through the writer.
    let (base, _) = import(&store, tag(2), &good).await.unwrap();
    drop(writer_block);
    dropped.await.unwrap().unwrap();
    let staged_copies: Vec<_> = store.shared.memtable.read().staged_copies.keys().cloned().collect();
    assert_eq!(staged_copies, [(P, tag(2))], "the earlier copy was dropped with the partition");
    write(&store, vec![acceptor(P), DiskOp::Adopt { partition: P, tag: tag(2), base }]).await;
    assert_eq!(export(&store).await, good);
}

#[tokio::test]
async fn partition_copy_queued_for_installation_cannot_be_discarded() {
    let good = copy_frames(40).await;
    let (_dir, store) = new();
    let (base, _) = import(&store, tag(1), &good).await.unwrap();
    let writer_block = block_writer(&store);
    let adopted = queue(&store, vec![acceptor(P), DiskOp::Adopt { partition: P, tag: tag(1), base }], true);
    store.discard(P, tag(1));
    // A copy that is started after a discard of its tag is not discarded either, although the writer handles the
    // discard only after the copy is finished.
    store.discard(P, tag(2));
    import(&store, tag(2), &good).await.unwrap();
    drop(writer_block);
    adopted.await.unwrap().unwrap();
    write(&store, vec![DiskOp::Round(2)]).await;
    assert_eq!(store.shared.memtable.read().staged_copies.len(), 1);
    assert_eq!(export(&store).await, good);
}

#[tokio::test]
async fn unsynced_deletion_of_rows_is_repeated_after_the_storage_engine_is_reopened() {
    let (_dir, store) = new();
    let writes: Vec<_> = (0..9).map(|n| (None, put(&[n], &value(100, n)))).collect();
    apply_all(&store, 0, &writes).await;
    flush(&store);
    write(&store, vec![DiskOp::Drop { partition: P }]).await;
    wait_until_swept(&store).await;
    // The metric changes just after the commit.
    let wait_for_swept_rows = |least: u64| while store.shared.metrics.swept_rows.get() < least {};
    wait_for_swept_rows(1);
    let swept_once = store.shared.metrics.swept_rows.get();
    // Two writes fail: the first one, and its repetition after the ballast was released. The engine is reopened, which
    // undoes all changes that were not synced, also those of the garbage collection.
    store.shared.disk.faults.full_writes.store(2, Ordering::Relaxed);
    write(&store, vec![DiskOp::Round(9)]).await;
    flush(&store);
    assert_eq!(store.shared.metrics.store.reopened.get(), 1);
    wait_until_swept(&store).await;
    wait_for_swept_rows(2 * swept_once);
    assert_eq!(store.shared.metrics.swept_rows.get(), 2 * swept_once);
    assert_eq!(rows(&store), 0);
}

#[tokio::test]
async fn garbage_collection_continues_under_load() {
    let (_dir, store) = new();
    let writes: Vec<_> = (0..300u16).map(|n| (None, put(&n.to_be_bytes(), b"x"))).collect();
    apply_all(&store, 0, &writes).await;
    flush(&store);
    // The store never looks idle, so garbage is collected only once per `GC_PERIOD`.
    store.shared.queued.fetch_add(1, Ordering::Relaxed);
    write(&store, vec![DiskOp::Drop { partition: P }]).await;
    flush(&store);
    while store.shared.metrics.swept_rows.get() < 300 {
        tokio::task::yield_now().await;
    }
    store.shared.queued.fetch_sub(1, Ordering::Relaxed);
    assert_eq!(rows(&store), 0);
}
