use std::collections::BTreeMap;

use tempfile::TempDir;

use super::*;

fn cluster() -> ClusterName {
    ClusterName::new("shop").unwrap()
}

fn node() -> NodeId {
    NodeId::new("n1").unwrap()
}

fn files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    entries
        .filter(|entry| entry.file_name() != LOCK_FILE)
        .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
        .collect()
}

/// Checks that opening `dir` as n1 of shop is refused with exactly `expected` (`{}` stands for the directory) and
/// changes nothing.
#[track_caller]
fn assert_refused(dir: &TempDir, expected: &str) {
    let before = files(dir.path());
    let error = Identity::open(dir.path(), &cluster(), &node()).unwrap_err();
    assert_eq!(error.to_string(), expected.replace("{}", &dir.path().display().to_string()));
    assert_eq!(files(dir.path()), before, "nothing may be overwritten");
}

fn write_identity(dir: &TempDir, text: &str) {
    fs::write(dir.path().join(IDENTITY_FILE), text).unwrap();
}

#[test]
fn new_data_directory_is_initialized_and_its_starts_are_counted() {
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().join("data/n1");
    let first = Identity::open(&data_dir, &cluster(), &node()).unwrap();
    assert_eq!(first.generation(), 1);
    assert_eq!(first.cluster_uuid(), None);
    let store = first.store();
    drop(first);
    let second = Identity::open(&data_dir, &cluster(), &node()).unwrap();
    assert_eq!((second.generation(), second.store()), (2, store));
    let text = fs::read_to_string(data_dir.join(IDENTITY_FILE)).unwrap();
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        json,
        serde_json::json!({
            "format": 2, "cluster": "shop", "cluster_uuid": null, "node": "n1",
            "store": store.to_string(), "generation": 2, "starts": []
        })
    );
    assert_eq!(read_owner(&data_dir).unwrap(), (node(), store));
}

#[test]
fn data_directory_cannot_change_its_cluster() {
    let dir = TempDir::new().unwrap();
    let (ours, theirs) = (ClusterUuid(7), ClusterUuid(8));
    let mut identity = Identity::open(dir.path(), &cluster(), &node()).unwrap();
    identity.belong_to(ours).unwrap();
    identity.belong_to(ours).unwrap();
    drop(identity);
    let mut identity = Identity::open(dir.path(), &cluster(), &node()).unwrap();
    assert_eq!(identity.cluster_uuid(), Some(ours));
    let refused = identity.belong_to(theirs).unwrap_err().to_string();
    assert!(refused.contains(&ours.to_string()) && refused.contains(&theirs.to_string()), "{refused}");
    assert_eq!(identity.cluster_uuid(), Some(ours));
}

#[test]
fn identity_file_keeps_a_limited_number_of_start_nonces() {
    let dir = TempDir::new().unwrap();
    let mut identity = Identity::open(dir.path(), &cluster(), &node()).unwrap();
    assert_eq!(identity.starts(), []);
    let first = identity.mark_start().unwrap();
    drop(identity);
    // Starts that are never announced displace no nonce.
    for _ in 0..3 {
        drop(Identity::open(dir.path(), &cluster(), &node()).unwrap());
    }
    let mut identity = Identity::open(dir.path(), &cluster(), &node()).unwrap();
    assert_eq!((identity.starts(), identity.generation()), (vec![first], 5));
    let announced: Vec<Nonce> = (0..STARTS_MAX).map(|_| identity.mark_start().unwrap()).collect();
    identity.belong_to(ClusterUuid(7)).unwrap();
    drop(identity);
    let identity = Identity::open(dir.path(), &cluster(), &node()).unwrap();
    assert_eq!(identity.starts(), announced, "the newest, in order; the first one is gone");
    let distinct: std::collections::BTreeSet<_> = announced.iter().collect();
    assert_eq!(distinct.len(), STARTS_MAX);
}

#[test]
fn start_nonce_is_not_issued_if_the_identity_file_cannot_be_written() {
    let dir = TempDir::new().unwrap();
    let mut identity = Identity::open(dir.path(), &cluster(), &node()).unwrap();
    // A directory in the place of the temporary file makes every write fail.
    fs::create_dir(dir.path().join("identity.json.tmp")).unwrap();
    let error = identity.mark_start().unwrap_err().to_string();
    assert!(error.contains("identity.json"), "{error}");
    assert_eq!(identity.starts(), []);
}

#[test]
fn identity_of_the_previous_format_is_upgraded() {
    let dir = TempDir::new().unwrap();
    let store = StoreId(0x7f);
    write_identity(
        &dir,
        &format!(
            r#"{{"format":1,"cluster":"shop","cluster_uuid":null,"node":"n1","store":"{store}","generation":6}}"#
        ),
    );
    let mut identity = Identity::open(dir.path(), &cluster(), &node()).unwrap();
    assert_eq!((identity.store(), identity.generation(), identity.starts()), (store, 7, vec![]));
    let nonce = identity.mark_start().unwrap();
    drop(identity);
    let text = fs::read_to_string(dir.path().join(IDENTITY_FILE)).unwrap();
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(json["format"], 2);
    assert_eq!(json["starts"], serde_json::json!([nonce.to_string()]));
}

#[test]
fn new_data_directories_have_different_store_ids() {
    let (a, b) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let a = Identity::open(a.path(), &cluster(), &node()).unwrap();
    let b = Identity::open(b.path(), &cluster(), &node()).unwrap();
    assert_ne!(a.store(), b.store());
}

/// Imitates `Command::spawn`: for a moment the child has a copy of every open file, until it executes its program.
#[test]
fn data_directory_lock_is_not_inherited_by_child_processes() {
    let dir = TempDir::new().unwrap();
    let lock = DirectoryLock::take(dir.path()).unwrap();
    let child_copy = lock.file.try_clone().unwrap();
    drop(lock);
    let second_lock = DirectoryLock::take(dir.path()).unwrap();
    drop(child_copy);
    assert!(matches!(DirectoryLock::take(dir.path()), Err(IdentityError::Locked { .. })));
    drop(second_lock);
}

#[test]
fn data_directory_in_use_is_refused_until_its_process_ends() {
    let dir = TempDir::new().unwrap();
    let owner = Identity::open(dir.path(), &cluster(), &node()).unwrap();
    let process = std::process::id();
    assert_refused(
        &dir,
        &format!(
            "{{}}/lock: the data directory is in use by process {process}. Nothing was changed. Stop that \
             process, or give this node a directory of its own"
        ),
    );
    drop(owner);
    Identity::open(dir.path(), &cluster(), &node()).unwrap();
}

#[test]
fn data_directory_of_another_node_or_cluster_is_refused() {
    let dir = TempDir::new().unwrap();
    drop(Identity::open(dir.path(), &cluster(), &NodeId::new("n2").unwrap()).unwrap());
    assert_refused(
        &dir,
        "{}/identity.json: this directory belongs to node `n2`, and this process is node `n1`. Nothing was \
         changed. Point data_dir at this node's own directory, or correct node.id in the configuration",
    );
    let dir = TempDir::new().unwrap();
    drop(Identity::open(dir.path(), &ClusterName::new("stage").unwrap(), &node()).unwrap());
    assert_refused(
        &dir,
        "{}/identity.json: this directory belongs to cluster `stage`, and this process is cluster `shop`. \
         Nothing was changed. Point data_dir at this node's own directory, or correct cluster.name in the \
         configuration",
    );
}

#[test]
fn identity_of_an_unknown_format_is_refused() {
    let dir = TempDir::new().unwrap();
    write_identity(&dir, r#"{"format": 3, "whatever": "comes"}"#);
    assert_refused(
        &dir,
        "{}/identity.json: the identity has format 3, and this program reads format 2. Nothing was changed. \
         Use the version that wrote it",
    );
}

#[test]
fn identity_is_written_on_a_full_disk_by_releasing_the_ballast_file() {
    let dir = TempDir::new().unwrap();
    let ballast = dir.path().join(BALLAST_FILE);
    let write_if_ballast_empty = || match std::fs::metadata(&ballast) {
        Ok(found) if found.len() == 0 => Ok(()),
        _ => Err(io::ErrorKind::StorageFull.into()),
    };
    assert!(write_using_ballast(dir.path(), write_if_ballast_empty).is_err(), "there is none");
    assert!(!ballast.exists());
    std::fs::write(&ballast, [0; 100]).unwrap();
    let broken = || Err(io::ErrorKind::PermissionDenied.into());
    assert!(write_using_ballast(dir.path(), broken).is_err());
    assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 100, "it is for a full disk only");
    write_using_ballast(dir.path(), write_if_ballast_empty).unwrap();
}

#[test]
fn a_corrupt_identity_is_refused() {
    let remedy = "Nothing was changed. Restore the file from a backup, or move the whole directory away and \
                  start this node as a new one";
    let prefix = r#"{"format":1,"cluster":"shop","cluster_uuid":null,"node":"n1","store":"#;
    for (text, why) in [
        (String::new(), "it is empty"),
        ("{\"format\"".to_owned(), "EOF while parsing an object at line 1 column 9"),
        ("{}".to_owned(), "it names no format"),
        (r#"{"format":1}"#.to_owned(), "missing field `cluster`"),
        (format!(r#"{prefix}"3F","generation":1}}"#), "`store` is not 32 lower-case hex digits"),
        (
            format!(r#"{prefix}"{}","generation":1,"starts":["7"]}}"#, "0".repeat(32)),
            "`starts` is not a list of at most 256 nonces of 32 lower-case hex digits",
        ),
        (
            format!(r#"{prefix}"{}","generation":18446744073709551615}}"#, "0".repeat(32)),
            "`generation` cannot grow any more",
        ),
        (
            // The next start would have generation 2^43 + 1, which gossip rejects.
            format!(r#"{prefix}"{}","generation":8796093022208}}"#, "0".repeat(32)),
            "`generation` cannot grow any more",
        ),
    ] {
        let dir = TempDir::new().unwrap();
        write_identity(&dir, &text);
        assert_refused(&dir, &format!("{{}}/identity.json: the identity is corrupt: {why}. {remedy}"));
    }
}

#[test]
fn data_directory_without_an_identity_file_is_refused() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("kv.redb"), b"precious").unwrap();
    assert_refused(
        &dir,
        "{}/identity.json: the identity is missing although the directory holds `kv.redb`. Nothing was \
         changed. Restore identity.json from a backup, or point data_dir at an empty directory",
    );
}

#[test]
fn interrupted_initialization_of_a_data_directory_is_repeated() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("identity.json.tmp"), b"{\"for").unwrap();
    assert_eq!(Identity::open(dir.path(), &cluster(), &node()).unwrap().generation(), 1);
}

#[test]
fn node_start_removes_access_of_other_users_to_its_data_directory() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    let dir = TempDir::new().unwrap();
    drop(Identity::open(dir.path(), &cluster(), &node()).unwrap());
    let store = dir.path().join("kv.redb");
    fs::write(&store, "written by an earlier version").unwrap();
    for (path, mode) in [(dir.path(), 0o755), (&store, 0o644)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    drop(Identity::open(dir.path(), &cluster(), &node()).unwrap());
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
    let identity = dir.path().join(IDENTITY_FILE);
    assert_eq!((mode(dir.path()), mode(&store), mode(&identity)), (0o700, 0o600, 0o600));
}
