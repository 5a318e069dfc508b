use std::fs;
use std::io::Write as _;

use ringway_proxy::Unlisted;
use ringway_table::Lookup;
use tempfile::TempDir;

use super::*;

struct FollowedFile {
    dir: TempDir,
    follower: Follower,
    now: Duration,
}

impl FollowedFile {
    /// A file with these rows, after the first look at it.
    fn new(text: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let settings =
            TableFile { file: dir.path().join("table.csv"), lookup: Lookup::Key, unlisted: Unlisted::Refuse };
        let pools = Arc::new(["a", "b"].map(str::to_owned).into());
        let source = TableSource::new(Lookup::Key);
        let follower = Follower::new("shops".to_owned(), settings, pools, source, Arc::default());
        let mut file = Self { dir, follower, now: Duration::from_secs(9) };
        file.write(text);
        file.look_after(Duration::ZERO);
        file
    }

    fn write(&self, text: &str) {
        fs::write(self.dir.path().join("table.csv"), text).unwrap();
    }

    fn look_after(&mut self, time: Duration) {
        self.now += time;
        self.follower.look(self.now);
    }

    fn rows(&self) -> usize {
        self.follower.source.table().len()
    }

    fn problem(&self) -> String {
        self.follower.state(|state| state.problem.clone()).unwrap_or_default()
    }
}

const STEP: Duration = Duration::from_millis(250);

#[test]
fn table_file_is_not_read_before_its_writes_have_stopped() {
    let mut file = FollowedFile::new("1,a\n2,a\n3,a\n");
    assert_eq!(file.rows(), 3, "the first file is read at once");
    let mut written = fs::OpenOptions::new().append(true).open(&file.follower.settings.file).unwrap();
    for key in 4..8 {
        writeln!(written, "{key},b").unwrap();
        file.look_after(STEP);
        assert_eq!(file.rows(), 3, "the file is still written");
    }
    file.look_after(STEP);
    assert_eq!(file.rows(), 7);
}

#[test]
fn table_file_that_became_shorter_is_read_after_a_longer_wait() {
    let mut file = FollowedFile::new("1,a\n2,a\n3,a\n");
    let next = file.dir.path().join("next.csv");
    fs::write(&next, "1,a\n2,a\n").unwrap();
    fs::rename(next, &file.follower.settings.file).unwrap();
    (0..4).for_each(|_| file.look_after(STEP));
    assert_eq!(file.rows(), 3);
    file.look_after(STEP);
    assert_eq!(file.rows(), 2);
}

#[test]
fn table_file_that_changes_constantly_is_reported() {
    let mut file = FollowedFile::new("1,a\n");
    for key in 0..130 {
        file.write(&format!("1,a\nnew-{key},a\n"));
        file.look_after(STEP);
    }
    assert!(file.problem().contains("changes all the time"), "{}", file.problem());
    file.look_after(STEP);
    assert_eq!((file.rows(), file.problem().as_str()), (2, ""));
}

#[test]
fn last_table_stays_in_use_while_its_file_is_missing() {
    let mut file = FollowedFile::new("1,a\n2,a\n");
    fs::remove_file(&file.follower.settings.file).unwrap();
    file.look_after(STEP);
    assert!(file.rows() == 2 && file.problem().contains("No such file"), "{}", file.problem());
    file.write("1,a\n2,b\n");
    (0..2).for_each(|_| file.look_after(STEP));
    assert_eq!((file.rows(), file.problem().as_str()), (2, ""));
}

#[test]
fn operator_approval_of_a_table_file_is_refused_if_the_file_has_changed() {
    let mut file = FollowedFile::new("1,a\n2,a\n3,a\n4,a\n5,a\n");
    let mut digests = Vec::new();
    for text in ["1,a\n", "1,a\n2,a\n"] {
        file.write(text);
        (0..5).for_each(|_| file.look_after(STEP));
        assert_eq!(file.rows(), 5, "{}", file.problem());
        digests.push(file.follower.state(|state| state.waiting.clone()).unwrap());
    }
    assert_ne!(digests[0], digests[1]);
    assert!(file.follower.commit(&digests[0]).unwrap().contains("has changed"));
    assert_eq!(file.rows(), 5);
    assert_eq!(file.follower.commit(&digests[1]), None);
    assert_eq!((file.rows(), file.problem().as_str()), (2, ""));
}

#[test]
fn empty_table_file_is_refused_at_startup_if_unlisted_keys_are_refused() {
    let mut file = FollowedFile::new("key,pool\n");
    assert!(file.problem().contains("has no rows"), "{}", file.problem());
    file.follower.settings.unlisted = Unlisted::Pool("a".to_owned());
    file.follower.read = None;
    file.look_after(STEP);
    assert_eq!(file.problem(), "");
}

#[test]
fn digest_of_a_table_file_depends_only_on_its_content() {
    let text = "1,a\n2,a\n3,a\n4,a\n5,a\n";
    let mut files = [FollowedFile::new(text), FollowedFile::new(text)];
    let mut digest = |at: usize| {
        files[at].write("1,a\n");
        (0..5).for_each(|_| files[at].look_after(STEP));
        files[at].follower.state(|state| state.waiting.clone()).expect("the file waits")
    };
    let first = digest(0);
    assert_eq!(first, digest(1), "another copy");
    assert_eq!(first, digest(0), "written again with the same content");
    assert_eq!(files[0].follower.commit(&first), None);
    assert_eq!(files[0].rows(), 1);
}

#[test]
fn operator_cannot_approve_an_empty_table_file_if_unlisted_keys_are_refused() {
    let mut file = FollowedFile::new("1,a\n2,a\n");
    let mut waits = |unlisted| {
        file.follower.settings.unlisted = unlisted;
        file.write("key,pool\n");
        file.follower.read = None;
        (0..5).for_each(|_| file.look_after(STEP));
        assert_eq!(file.rows(), 2, "{}", file.problem());
        file.follower.state(|state| state.waiting.is_some())
    };
    assert!(!waits(Unlisted::Refuse));
    assert!(waits(Unlisted::Pool("a".to_owned())));
}
