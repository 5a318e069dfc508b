use ringway_control::backends::{Layout, Share};
use ringway_topology::{ClusterSettings, PartitionCount, Weight};

use super::*;

/// A file as the first release with state files writes it. Never change it.
const FORMAT_1: &str = include_str!("format-1.json");

fn committed_list() -> CommittedList {
    let share = Share { weight: Weight::ONE, zone: None, is_drained: false, ring_name: None };
    let other = Share {
        weight: Weight::new(3).unwrap(),
        zone: Some("east".parse().unwrap()),
        is_drained: true,
        ring_name: Some("10.0.0.2:80".to_owned()),
    };
    let settings = ClusterSettings::new("files".parse().unwrap(), PartitionCount::new(1_024).unwrap());
    let backends = BTreeMap::from([("dav-1".parse().unwrap(), share), ("dav-2".parse().unwrap(), other)]);
    CommittedList {
        layout: Layout { settings, backends },
        waiting: ["dav-3".parse().unwrap()].into(),
        addresses: [("dav-1".parse().unwrap(), "10.0.0.1:80".parse().unwrap())].into(),
    }
}

fn key_routing() -> KeyRouting {
    [("pools.files".to_owned(), ["key: path id".to_owned()].into())].into()
}

fn filled(path: &Path) -> StateFile {
    let state = StateFile::open(path.to_owned()).unwrap();
    state.set_list("pools.files", Some(&committed_list()));
    state.set_table_rows("tenants", 1_200);
    state.set_waiting_file("tenants", Some("tenants-00000000000000ff".to_owned()));
    state.set_key_routing(key_routing());
    state
}

fn assert_is_filled(state: &StateFile) {
    assert_eq!(state.list("pools.files"), Some(committed_list()));
    assert_eq!(state.table_rows("tenants"), Some(1_200));
    assert_eq!(state.waiting_file("tenants").as_deref(), Some("tenants-00000000000000ff"));
    assert_eq!(state.key_routing(), key_routing());
}

#[tokio::test]
async fn saved_state_is_there_at_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new/state.json");
    filled(&path).save().await;
    assert_is_filled(&StateFile::open(path).unwrap());
    assert_eq!(fs::read_dir(dir.path().join("new")).unwrap().count(), 1, "no temporary file stays");
}

#[test]
fn file_of_format_1_opens_whole_also_after_an_editor_has_changed_its_line_ends() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.json");
    for text in [FORMAT_1.to_owned(), FORMAT_1.replace('\n', "\r\n")] {
        fs::write(&path, text).unwrap();
        assert_is_filled(&StateFile::open(path.clone()).unwrap());
    }
}

#[test]
fn damaged_file_is_refused_with_its_name_and_the_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.json");
    for (bytes, cause) in [
        (Vec::new(), "EOF"),
        (vec![0; 512], "expected value"),
        (vec![0xff; 512], "UTF-8"),
        (FORMAT_1[..FORMAT_1.len() / 2].into(), "EOF"),
        (FORMAT_1.replace("\"weight\": 3", "\"weight\": 2").into(), "checksum"),
        (FORMAT_1.replace("\"format\": 1", "\"format\": 2").into(), "it has format 2"),
    ] {
        fs::write(&path, bytes).unwrap();
        let message = StateFile::open(path.clone()).unwrap_err().to_string();
        for part in [path.to_str().unwrap(), cause, "Restore it"] {
            assert!(message.contains(part), "{part}: {message}");
        }
    }
}

#[tokio::test]
async fn failed_write_is_reported_until_a_later_one_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let obstacle = dir.path().join("directory");
    fs::write(&obstacle, "").unwrap();
    let path = obstacle.join("state.json");
    let state = filled(&path);
    state.save().await;
    assert!(state.problem().unwrap().contains("cannot be written"));

    fs::remove_file(obstacle).unwrap();
    state.save().await;
    assert_eq!(state.problem(), None);
    assert_is_filled(&StateFile::open(path).unwrap());
}

#[tokio::test]
async fn successor_inherits_the_state_and_writes_it_only_after_the_handover() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.json");
    let successor = StateFile::open(path.clone()).unwrap();
    successor.set_suspended(true);
    successor.inherit(&filled(&path).export()).unwrap();
    successor.save().await;
    assert!(!path.exists());

    successor.set_suspended(false);
    successor.save().await;
    assert_is_filled(&StateFile::open(path).unwrap());
}
