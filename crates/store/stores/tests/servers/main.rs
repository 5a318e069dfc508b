//! Each kind of store on real servers. `cargo xtask long stores` runs the tests that need SeaweedFS or rclone.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod failures;
mod servers;

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use ringway_stores::{Fingerprint, Store, StoreError, StorePath, Value};

use self::servers::Server;

/// More than one page of S3.
const MANY: usize = 1_100;
/// More than two parts of S3, and no multiple of a chunk.
const LARGE_BYTES: usize = (11 << 20) + 7;
const REPEATS_MAX: usize = 5;

fn path(text: &str) -> StorePath {
    StorePath::new(text.as_bytes())
}

/// Paths as people have them. The first segment is also a valid bucket.
fn unusual_paths() -> Vec<StorePath> {
    let names = [
        "plain.txt",
        "a b",
        " edge ",
        "100%",
        "%41",
        "a+b",
        "q?x=1&y#z",
        "<a>'\"",
        "größe/文件/ملف",
        "a;b=c",
        "~:@",
    ];
    let long = vec!["n".repeat(197); 5].join("/");
    names.iter().copied().chain([long.as_str()]).map(|name| path(&format!("/files/{name}"))).collect()
}

fn large_value() -> Value {
    let chunk = |number: usize| Bytes::from(vec![number as u8; 100_000.min(LARGE_BYTES - number * 100_000)]);
    let chunks = stream::iter(0..LARGE_BYTES.div_ceil(100_000)).map(move |number| Ok(chunk(number)));
    Value { length: LARGE_BYTES as u64, chunks: chunks.boxed(), ..Value::of_bytes("") }
}

async fn listed(store: &Store, within: &str) -> Result<Vec<StorePath>, StoreError> {
    let mut listing = store.list(&path(within)).await?;
    let mut paths = Vec::new();
    while let Some(path) = listing.next().await? {
        paths.push(path);
    }
    Ok(paths)
}

/// The listed paths without collections and buckets.
async fn values(store: &Store, within: &str) -> BTreeSet<StorePath> {
    let is_value = |path: &StorePath| !path.has_final_slash() && path.as_bytes()[1..].contains(&b'/');
    listed(store, within).await.unwrap().into_iter().filter(is_value).collect()
}

async fn bytes(store: &Store, path: &StorePath) -> Option<Vec<u8>> {
    let chunks: Vec<_> = store.read(path).await.unwrap()?.chunks.try_collect().await.unwrap();
    Some(chunks.concat())
}

/// Repeats a write after a 500, as a move does. A new SeaweedFS fails some of its first concurrent writes.
async fn repeated(write: impl AsyncFn() -> Result<Fingerprint, StoreError>) -> Result<(), StoreError> {
    for _ in 0..REPEATS_MAX {
        match write().await {
            Err(StoreError::Status { status, .. }) if status == 500 => {}
            result => return result.map(drop),
        }
    }
    write().await.map(drop)
}

/// Moves all values as a companion does, and compares them at the target.
async fn check_move(start: fn() -> Server) {
    let servers = [start(), start()];
    let [source, target] = &servers.each_ref().map(Server::store);
    for (store, name) in [(source, "source"), (target, "target")] {
        assert_eq!(store.read_marker().await.unwrap(), None);
        store.write_marker(name).await.unwrap();
    }
    let mut small = unusual_paths();
    small.extend((0..MANY).map(|number| path(&format!("/many/{number}"))));
    let write = |path| repeated(async move || source.write(path, Value::of_bytes(path.to_string())).await);
    stream::iter(&small).map(Ok).try_for_each_concurrent(8, write).await.unwrap();
    let [empty, large] = ["/files/empty", "/files2/large"].map(path);
    source.write(&empty, Value::of_bytes("")).await.unwrap();
    let large_fingerprint = source.write(&large, large_value()).await.unwrap();
    let all = BTreeSet::from_iter(small.iter().chain([&empty, &large]).cloned());
    assert_eq!(values(source, "/").await, all);
    assert_eq!(values(source, "/files").await.len(), unusual_paths().len() + 1);
    assert_eq!(values(source, "/nothing").await.len(), 0);

    let mut journal = listed(source, "/").await.unwrap();
    journal.retain(|path| *path != StorePath::root());
    let copy = |path| repeated(async move || target.write(path, source.read(path).await?.unwrap()).await);
    stream::iter(&journal).map(Ok).try_for_each_concurrent(8, copy).await.unwrap();
    for path in journal.iter().rev().chain([&empty]) {
        source.delete(path).await.unwrap();
    }

    assert_eq!(values(source, "/").await, BTreeSet::new());
    assert_eq!(values(target, "/").await, all);
    for path in &small {
        assert_eq!(bytes(target, path).await, Some(path.to_string().into_bytes()));
    }
    assert_eq!(bytes(source, &empty).await, None);
    assert_eq!(bytes(target, &empty).await, Some(Vec::new()));
    assert_eq!(large_value().fingerprint().await.unwrap(), large_fingerprint);
    assert_eq!(target.read(&large).await.unwrap().unwrap().fingerprint().await.unwrap(), large_fingerprint);
    assert_eq!(source.read_marker().await.unwrap().as_deref(), Some("source"));
}

/// Every spelling of a container's path.
async fn check_that_no_deletion_is_recursive(server: Server) {
    let store = server.store();
    store.write_marker("own").await.unwrap();
    let kept = ["/files/a/value", "/deep/a/b/c"].map(path);
    for path in &kept {
        store.write(path, Value::of_bytes("kept")).await.unwrap();
    }
    for container in ["/files", "/files/", "/files/a", "/files/a/", "/deep", "/deep/"] {
        let result = store.delete(&path(container)).await;
        assert!(matches!(result, Ok(()) | Err(StoreError::NotEmpty(_))), "{container}: {result:?}");
        for path in &kept {
            assert_eq!(bytes(&store, path).await.as_deref(), Some(&b"kept"[..]), "{path} after {container}");
        }
    }
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn values_move_between_nginx_servers_with_webdav() {
    check_move(Server::nginx_webdav).await;
    check_that_no_deletion_is_recursive(Server::nginx_webdav()).await;
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn values_move_between_nginx_servers_with_a_command() {
    check_move(Server::nginx_with_command).await;
    check_that_no_deletion_is_recursive(Server::nginx_with_command()).await;
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn nginx_keeps_the_time_of_a_value_and_hides_dot_names() {
    const TIME: &str = "Tue, 05 Jan 2021 10:00:00 GMT";
    let server = Server::nginx_webdav();
    let store = server.store();
    store.write_marker("own").await.unwrap();
    let mut value = Value::of_bytes("old");
    value.headers.insert("last-modified", TIME.parse().unwrap());
    store.write(&path("/files/.old"), value).await.unwrap();
    assert_eq!(store.read(&path("/files/.old")).await.unwrap().unwrap().headers["last-modified"], TIME);
    assert!(store.hides_dot_names().await.unwrap());
    assert_eq!(values(&store, "/").await, BTreeSet::new());
}

#[tokio::test]
#[ignore = "needs rclone; `cargo xtask long stores` runs it"]
async fn values_move_between_rclone_servers_with_webdav() {
    check_move(Server::rclone_webdav).await;
    check_that_no_deletion_is_recursive(Server::rclone_webdav()).await;
    let server = Server::rclone_webdav();
    server.store().write_marker("own").await.unwrap();
    assert!(!server.store().hides_dot_names().await.unwrap());
}

#[tokio::test]
#[ignore = "needs rclone; `cargo xtask long stores` runs it"]
async fn values_move_between_rclone_servers_with_s3() {
    check_move(Server::rclone_s3).await;
    check_that_no_deletion_is_recursive(Server::rclone_s3()).await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS; `cargo xtask long stores` runs it"]
async fn values_move_between_seaweedfs_servers() {
    check_move(Server::seaweedfs).await;
    check_that_no_deletion_is_recursive(Server::seaweedfs()).await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS and rclone; `cargo xtask long stores` runs it"]
async fn name_of_an_object_is_no_folder_and_that_of_a_folder_no_object() {
    for server in [Server::seaweedfs(), Server::rclone_s3()] {
        let store = server.store();
        for object in ["/files/a b/logs", "/files/dir/x", "/files/emptied/x"].map(path) {
            repeated(async || store.write(&object, Value::of_bytes("")).await).await.unwrap();
        }
        store.delete(&path("/files/emptied/x")).await.unwrap();
        for folder in ["/files/dir", "/files/dir/", "/files/emptied"].map(path) {
            assert!(store.read(&folder).await.unwrap().is_none(), "{folder}");
        }
        let outer_of = async |name| store.outer_object(&path(&format!("/files/{name}"))).await.unwrap();
        for (name, outer) in
            [("a b/logs/2027/a", "a b/logs"), ("a b/logs/", "a b/logs"), ("a b", "a b"), ("dir", "dir")]
        {
            assert_eq!(outer_of(name).await, Some(path(&format!("/files/{outer}"))), "{name}");
        }
        for name in ["", "a b/logs", "a b/log", "dir/y", "dir/", "emptied/y", "new/a/b"] {
            assert_eq!(outer_of(name).await, None, "{name}");
        }
        let outer = path("/files/a b/logs");
        store.write_marker("own").await.unwrap();
        store.note_outer_object(&outer).await.unwrap();
        assert!(
            matches!(store.read(&path("/files")).await, Err(StoreError::Nested(named)) if named == outer)
        );
        store.delete(&outer).await.unwrap();
        assert!(matches!(store.read(&path("/files")).await, Err(StoreError::Revealed(_))));
        store.forget_outer_object(&outer).await.unwrap();
        assert!(store.read(&path("/files")).await.unwrap().is_some());
    }
}

#[tokio::test]
#[ignore = "needs SeaweedFS; `cargo xtask long stores` runs it"]
async fn emptied_folders_of_seaweedfs_hide_no_object_from_a_listing_or_a_deletion() {
    let server = Server::seaweedfs();
    let store = server.store();
    let kept = BTreeSet::from(["/files/a/z/f", "/files/z +%/ü/f", "/files/zz/"].map(path));
    let emptied = Vec::from_iter((0..1_050).map(|number| path(&format!("/files/a/{number}/f"))));
    for object in kept.iter().chain(&emptied) {
        repeated(async || store.write(object, Value::of_bytes("")).await).await.unwrap();
    }
    for object in &emptied {
        store.delete(object).await.unwrap();
    }
    let mut found = BTreeSet::from_iter(listed(&store, "/files").await.unwrap());
    found.remove(&path("/files"));
    assert_eq!(found, kept);
    assert!(store.read(&path("/files/zz/")).await.unwrap().is_some(), "a client has made this folder");
    for object in kept.iter().skip(1) {
        store.delete(object).await.unwrap();
    }
    assert!(matches!(store.delete(&path("/files")).await, Err(StoreError::NotEmpty(_))));
}

#[tokio::test]
#[ignore = "needs SeaweedFS; `cargo xtask long stores` runs it"]
async fn seaweedfs_keeps_metadata_and_what_no_copy_carries_is_named() {
    let server = Server::seaweedfs();
    let store = server.store();
    let object = path("/files/report");
    let metadata = [
        ("content-type", "text/csv"),
        ("content-encoding", "br"),
        ("cache-control", "no-cache"),
        ("x-amz-meta-by", "a b"),
        ("x-amz-server-side-encryption", "AES256"),
    ];
    let mut value = Value::of_bytes("1,2");
    for (name, text) in metadata {
        value.headers.insert(name, text.parse().unwrap());
    }
    let headers = value.headers.clone();
    store.write(&object, value).await.unwrap();
    assert_eq!(store.read(&object).await.unwrap().unwrap().headers, headers);

    let tags = "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>";
    server.put_with_curl("/files/report?tagging=", tags);
    server.put_with_curl(
        "/files?versioning=",
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
    );
    let encryption = "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256\
                      </SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>";
    for (bucket, query, body) in [("/tagged", "tagging", tags), ("/encrypted", "encryption", encryption)] {
        server.put_with_curl(bucket, "");
        server.put_with_curl(&format!("{bucket}?{query}="), body);
    }
    for (name, what) in [
        ("/files/report", "tags"),
        ("/files", "versions"),
        ("/tagged", "tags"),
        ("/encrypted", "default encryption"),
        ("/files/a/../report", "dot segments"),
    ] {
        let error = store.read(&path(name)).await.unwrap_err();
        assert_eq!(error.to_string(), format!("no copy can carry the {what} of {name}"));
    }
    let error = listed(&server.store_with_wrong_secret(), "/").await.unwrap_err();
    assert!(matches!(error, StoreError::Credentials(..)), "{error}");
}
