//! Real crashes and real full files: a child process writes, and is killed or limited.
//!
//! The child is this test binary run again with [`store_process_started_by_crash_tests`] as its only test.

#![expect(clippy::unwrap_used, reason = "a test says what is wrong by failing where it is")]

mod crashes;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use bytes::Bytes;
use ringway_kv::{CHUNK_BYTES, KvStore};
use ringway_node::{ContentType, PartitionStore, Precondition, StoreError, Upload};
use ringway_topology::Partition;
use tempfile::TempDir;

use self::crashes::{DIR, KEYS, identity, kill_after, options, read, runtime, say, value};

const TASK: &str = "RINGWAY_TEST_TASK";
const FIRST: &str = "RINGWAY_TEST_FIRST";

fn location(n: u64) -> (Partition, [u8; 8]) {
    let key = n % KEYS;
    (Partition(key as u32 % 4), key.to_le_bytes())
}

async fn put(store: &KvStore, n: u64, value: &[u8]) -> Result<(), StoreError> {
    let (partition, key) = location(n);
    let mut upload = store.put(partition, &key, ContentType::default());
    upload.write(Bytes::copy_from_slice(value)).await?;
    upload.commit(Precondition::NONE).await.map(|_| ())
}

async fn get(store: &KvStore, n: u64) -> Option<Vec<u8>> {
    let (partition, key) = location(n);
    let (_, value) = store.get(partition, &key).await.unwrap()?;
    Some(read(value).await)
}

fn start_child(dir: &Path, task: &str, first: u64, limit_blocks: Option<u64>) -> Child {
    let binary = std::env::current_exe().unwrap();
    // The shell ignores SIGXFSZ for the child, so that the limit shows as an error of the write.
    let limit = limit_blocks.map_or(String::new(), |blocks| format!("trap '' XFSZ; ulimit -f {blocks}; "));
    Command::new("sh")
        .arg("-c")
        .arg(format!("{limit}exec \"$0\" \"$@\""))
        .arg(binary)
        .args(["--exact", "store_process_started_by_crash_tests", "--ignored", "--nocapture"])
        .env(DIR, dir)
        .env(TASK, task)
        .env(FIRST, first.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

#[test]
#[ignore = "the child of the tests below"]
fn store_process_started_by_crash_tests() {
    let dir = std::env::var(DIR).unwrap();
    let first: u64 = std::env::var(FIRST).unwrap().parse().unwrap();
    let identity = identity(Path::new(&dir));
    let store = Arc::new(KvStore::open(identity.data_dir(), identity.store(), options()).unwrap());
    match std::env::var(TASK).unwrap().as_str() {
        "write until killed" => runtime().block_on(write_until_killed(store, first)),
        "fill a small disk" => runtime().block_on(fill_a_small_disk(store, Path::new(&dir))),
        "write until full" => runtime().block_on(write_until_full(store)),
        other => panic!("no task {other}"),
    }
}

/// Eight writers on keys of their own, so that the last acknowledged write of a key is known.
async fn write_until_killed(store: Arc<KvStore>, first: u64) {
    let writers = (0..8u64).map(|writer| {
        let store = Arc::clone(&store);
        tokio::spawn(async move {
            for n in (first..).filter(|n| n % 8 == writer) {
                put(&store, n, &value(n)).await.unwrap();
                say(&format!("ACK {n}"));
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
}

/// After `kill -9` every key has its last acknowledged write or a later one, and no value is torn.
#[test]
fn acknowledged_writes_survive_kill_9() {
    let dir = TempDir::new().unwrap();
    let mut acknowledged: BTreeMap<u64, u64> = BTreeMap::new();
    let mut first = 0;
    for round in 0..6 {
        let child = start_child(dir.path(), "write until killed", first, None);
        for n in kill_after(60 + 17 * round, child) {
            let last = acknowledged.entry(n % KEYS).or_default();
            *last = n.max(*last);
        }
        first = acknowledged.values().max().unwrap() + 100;
        runtime().block_on(check_acknowledged(dir.path(), &acknowledged));
    }
}

async fn check_acknowledged(dir: &Path, acknowledged: &BTreeMap<u64, u64>) {
    let identity = identity(dir);
    let store = KvStore::open(identity.data_dir(), identity.store(), options()).unwrap();
    for (&key, &n) in acknowledged {
        let found = get(&store, key).await.unwrap_or_else(|| panic!("write {n} is lost"));
        let found_n = u64::from_le_bytes(found[..8].try_into().unwrap());
        assert!(found_n >= n, "key {key}: write {n} was acknowledged, {found_n} is there");
        assert_eq!(found, value(found_n), "write {found_n} is torn");
    }
    store.close().await;
}

/// Writes values until the disk is full. Returns how many are stored, all of which can still be read.
async fn fill(store: &KvStore, value: &[u8]) -> u64 {
    let mut stored = 0;
    let refused = loop {
        match put(store, stored, value).await {
            Ok(()) => stored += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(refused, StoreError::DiskFull);
    for n in 0..stored {
        assert_eq!(get(store, n).await.unwrap(), value);
    }
    stored
}

/// A limit on the file size causes a write error that the check of the free space cannot foresee, and that the ballast
/// does not help against.
async fn write_until_full(store: Arc<KvStore>) {
    let large = vec![7; CHUNK_BYTES];
    let stored = fill(&store, &large).await;
    assert!(stored > 0 && stored < KEYS, "{stored}");
    // Deletes, and writes that need no new space, still work, too.
    assert_eq!(get(&store, stored).await, None, "what was refused is not there");
    let (partition, key) = location(0);
    store.delete(partition, &key, Precondition::NONE).await.unwrap();
    put(&store, 1, b"small").await.unwrap();
    assert_eq!(get(&store, 1).await.unwrap(), b"small");
    store.close().await;
    say(&format!("STORED {stored}"));
}

#[test]
fn full_database_file_refuses_writes_and_serves_reads() {
    let dir = TempDir::new().unwrap();
    // The limit counts blocks of 512 bytes in a POSIX shell, and of 1,024 bytes in bash. So it is 2 or 4 MiB, which is
    // enough for some of the values.
    let child = start_child(dir.path(), "write until full", 0, Some(4_096));
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}");
    let stored: u64 = text.lines().find_map(|line| line.strip_prefix("STORED ")).unwrap().parse().unwrap();
    // Without the limit, the data is the same and writes are accepted again.
    runtime().block_on(async {
        let identity = identity(dir.path());
        let store = KvStore::open(identity.data_dir(), identity.store(), options()).unwrap();
        assert_eq!(store.stats().keys, stored - 1);
        for n in 2..stored {
            assert_eq!(get(&store, n).await.unwrap(), vec![7; CHUNK_BYTES]);
        }
        for n in 0..KEYS {
            put(&store, n, &value(n)).await.unwrap();
        }
        store.close().await;
    });
}

/// A file system that is really full. The write in flight can finish because the ballast is released. After that,
/// everything but reads is refused until there is space again.
async fn fill_a_small_disk(store: Arc<KvStore>, dir: &Path) {
    let filler = dir.parent().unwrap().join("filler");
    std::fs::write(&filler, vec![1; 8 << 20]).unwrap();
    // All keys together are larger than the disk.
    let large = vec![7; 16 * CHUNK_BYTES];
    let stored = fill(&store, &large).await;
    assert!(stored > 2 && stored < KEYS, "{stored}");
    std::fs::remove_file(&filler).unwrap();
    for n in 0..KEYS {
        put(&store, n, &value(n)).await.unwrap();
    }
    store.close().await;
    say(&format!("STORED {stored}"));
}

#[test]
#[ignore = "mounts a tmpfs, and needs root or user namespaces: cargo xtask long full-disk"]
fn a_full_file_system_refuses_writes_and_serves_reads() {
    let dir = TempDir::new().unwrap();
    let output = Command::new("unshare")
        .args(["-rm", "sh", "-c", "mount -t tmpfs -o size=24m none \"$1\" && shift && exec \"$0\" \"$@\""])
        .arg(std::env::current_exe().unwrap())
        .arg(dir.path())
        .args(["--exact", "store_process_started_by_crash_tests", "--ignored", "--nocapture"])
        .env(DIR, dir.path().join("n1"))
        .env(TASK, "fill a small disk")
        .env(FIRST, "0")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("STORED "), "{text}");
}

mod dump {
    use super::*;

    fn lines(dir: &Path) -> (ringway_kv::DumpCounts, Vec<serde_json::Value>) {
        let mut out = Vec::new();
        let counts = KvStore::dump(dir, &mut out).unwrap();
        let lines = String::from_utf8(out).unwrap();
        (counts, lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect())
    }

    #[test]
    fn dump_lists_every_value_of_a_stopped_node() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("n1");
        let identity = identity(&path);
        let store = KvStore::open(&path, identity.store(), options()).unwrap();
        let large = "é".repeat(CHUNK_BYTES);
        runtime().block_on(async {
            for (partition, key, value) in [
                (9, b"a/b".as_slice(), b"\xff\x00".as_slice()),
                (2, b"\xfe", b"text"),
                (9, b"a", large.as_bytes()),
            ] {
                let content_type = ContentType::new(b"text/plain").unwrap();
                let mut upload = store.put(Partition(partition), key, content_type);
                upload.write(Bytes::copy_from_slice(value)).await.unwrap();
                upload.commit(Precondition::NONE).await.unwrap();
            }
        });
        let refused = KvStore::dump(&path, &mut Vec::new()).unwrap_err().to_string();
        let process = std::process::id();
        assert!(
            refused.contains(&format!("n1/lock: the data directory is in use by process {process}")),
            "{refused}"
        );
        drop((store, identity));

        let (counts, mut lines) = lines(&path);
        assert_eq!((counts.values, counts.corrupt), (3, 0));
        assert_eq!(lines.pop(), Some(end_line(3)));
        for line in &mut lines {
            assert!(line.as_object_mut().unwrap().remove("check").is_some());
        }
        let etags: Vec<_> = lines.iter().map(|line| line["etag"].as_str().unwrap().to_owned()).collect();
        let content_type = "text/plain";
        assert_eq!(
            lines,
            [
                serde_json::json!({"has_end": true, "partition": 2, "key_base64": "/g==", "value": "text", "bytes": 4,
                    "etag": etags[0], "content_type": content_type}),
                serde_json::json!({"partition": 9, "key": "a", "value": large, "bytes": large.len(),
                    "etag": etags[1], "content_type": content_type}),
                serde_json::json!({"partition": 9, "key": "a/b", "value_base64": "/wA=", "bytes": 2,
                    "etag": etags[2], "content_type": content_type}),
            ]
        );
    }

    #[test]
    fn dump_refuses_a_directory_without_a_node_identity() {
        let dir = TempDir::new().unwrap();
        let refused = KvStore::dump(dir.path(), &mut Vec::new()).unwrap_err().to_string();
        assert!(refused.contains("no data directory of a storage node"), "{refused}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn dump_of_an_empty_node_has_only_its_end_line() {
        let dir = TempDir::new().unwrap();
        drop(identity(dir.path()));
        let mut end_line = end_line(0);
        end_line["has_end"] = true.into();
        assert_eq!(lines(dir.path()), (ringway_kv::DumpCounts::default(), vec![end_line]));
    }

    /// The last line of a dump with this number of values.
    fn end_line(values: u64) -> serde_json::Value {
        serde_json::json!({"end": true, "partition": u32::MAX, "keys": 0, "values": values})
    }
}
