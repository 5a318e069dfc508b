//! `backends.file`: a list in a separate file, which other programs may write.
//!
//! The file is read every second and compared. File system events would miss a change of a symbolic link's target, and
//! Kubernetes updates the files of a ConfigMap in this way.
//!
//! | option | meaning |
//! |---|---|
//! | `path` | the file |
//! | `parse` | parses the file's text, which has the syntax of `backends.list` |
//! | `resolver` | the DNS settings for host names in the list |
//!
//! If the file is missing, empty, no list or longer than [`FILE_BYTES_MAX`], the problem is reported and the last list
//! stays in use. An invalid entry does not stop the others. A changed text counts only
//! after two reads in a row have returned it, because a half-written file may be a valid list of fewer backends.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ringway_control::backends::UnusableEntry;
use ringway_control::backends::names::node_id;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::list::ListedBackend;
use crate::listing::{Listing, Reading};
use crate::resolver::ResolverOptions;

/// Largest accepted file, in bytes. A list of 4,096 backends (the maximum) takes less than 1 MiB.
pub const FILE_BYTES_MAX: u64 = 8 << 20;
/// Pause between two reads.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Time between the two reads of a changed file.
const SETTLE_TIME: Duration = Duration::from_millis(250);
/// Time after which a read that blocks is reported as a problem. The read itself continues.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Parses a file's text entry by entry. An error concerns the whole file, and names the cause and the line.
pub type ParseEntries = Arc<dyn Fn(&str) -> Result<Vec<FileEntry>, String> + Send + Sync>;

/// An entry of a list file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileEntry {
    /// A backend.
    Valid(ListedBackend),
    /// An entry that lists no backend.
    Invalid {
        /// The name as it is written. The backend of this name keeps its last valid form.
        name: String,
        /// The cause, the line and the entry, for people.
        problem: String,
    },
}

/// A file that lists backends, and whose invalid entries do not stop the others.
#[derive(Clone)]
pub struct FileOptions {
    /// The file, or a symbolic link to it.
    pub path: PathBuf,
    /// The parser for the file's text.
    pub parse: ParseEntries,
    /// The DNS settings for host names in the list.
    pub resolver: ResolverOptions,
}

impl FileOptions {
    /// Reads the entries once. Blocks the thread.
    ///
    /// # Errors
    /// The file cannot be read, or is no list. The message names the cause, but not the path.
    pub fn read(&self) -> Result<Vec<FileEntry>, String> {
        (self.parse)(&read_text(&self.path, FILE_BYTES_MAX)?)
    }
}

impl fmt::Debug for FileOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, parse: _, resolver } = self;
        f.debug_struct("FileOptions").field("path", path).field("resolver", resolver).finish_non_exhaustive()
    }
}

/// Ignores `parse` in comparisons, because all files have the same syntax.
impl PartialEq for FileOptions {
    fn eq(&self, other: &Self) -> bool {
        self.path == other.path && self.resolver == other.resolver
    }
}

impl Eq for FileOptions {}

/// Reads the file every second, until the receiver is dropped.
pub(crate) async fn follow_file(options: FileOptions, readings: mpsc::Sender<Reading>) {
    let FileOptions { path, parse, resolver: _ } = options;
    let mut unconfirmed = None;
    let mut accepted = None;
    loop {
        let Some(text) = read_without_timeout(&path, &readings).await else { return };
        let is_new = accepted.as_ref().is_none_or(|(previous, _)| *previous != text);
        // A half-written file may be a valid list of fewer backends, so two reads in a row must return the new text.
        let is_being_written = is_new && accepted.is_some() && unconfirmed.as_ref() != Some(&text);
        if is_being_written {
            unconfirmed = Some(text);
            sleep(SETTLE_TIME).await;
            continue;
        }
        if is_new {
            let list = text.as_ref().map_err(String::clone).and_then(|text| parse(text));
            let reading = list.and_then(listing).map_err(|problem| format!("{}: {problem}", path.display()));
            accepted = Some((text, reading));
        }
        let reading = accepted.as_ref().map(|(_, reading)| reading.clone()).expect("read above");
        if readings.send(reading).await.is_err() {
            return;
        }
        sleep(READ_INTERVAL).await;
    }
}

fn listing(entries: Vec<FileEntry>) -> Reading {
    let mut listing = Listing::default();
    for entry in entries {
        match entry {
            FileEntry::Valid(backend) => listing.backends.push(backend),
            FileEntry::Invalid { name, problem } => {
                let entry = UnusableEntry::new(node_id(&name).ok(), &problem);
                listing.invalid.push((name, entry));
            }
        }
    }
    listing.into_reading(|| "names no backend".to_owned())
}

/// Reads the file once and waits however long that takes, because a second try would block another thread. Returns
/// `None` when the receiver is dropped.
async fn read_without_timeout(
    path: &Path,
    readings: &mpsc::Sender<Reading>,
) -> Option<Result<String, String>> {
    let file = path.to_owned();
    let mut read = tokio::task::spawn_blocking(move || read_text(&file, FILE_BYTES_MAX));
    loop {
        match timeout(READ_TIMEOUT, &mut read).await {
            Ok(text) => return Some(text.expect("reading a file does not panic")),
            Err(_) => {
                let problem = format!("{}: the file system does not respond", path.display());
                readings.send(Err(problem)).await.ok()?;
            }
        }
    }
}

/// Reads an ordinary file of at most `bytes_max` bytes. Blocks the thread. Fails if the file cannot be read. The
/// message names the cause, but not the path.
pub(crate) fn read_whole(path: &Path, bytes_max: u64) -> Result<Vec<u8>, String> {
    let problem = |error: std::io::Error| error.to_string();
    // Opening a named pipe would block until another process writes to it.
    if !std::fs::metadata(path).map_err(problem)?.is_file() {
        return Err("is not a regular file".to_owned());
    }
    let mut bytes = Vec::new();
    File::open(path).map_err(problem)?.take(bytes_max + 1).read_to_end(&mut bytes).map_err(problem)?;
    if bytes.len() as u64 > bytes_max {
        return Err(format!("is longer than {bytes_max} bytes"));
    }
    Ok(bytes)
}

/// Like [`read_whole`], for a text that is not empty.
pub(crate) fn read_text(path: &Path, bytes_max: u64) -> Result<String, String> {
    let bytes = read_whole(path, bytes_max)?;
    let text = ringway_text::decode_text(&bytes).map_err(|error| format!("cannot be decoded: {error}"))?;
    if text.trim().is_empty() {
        return Err("is empty; a list without backends is not used".to_owned());
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use ringway_control::backends::Observation;
    use tempfile::TempDir;

    use super::*;
    use crate::source::Source;

    /// Parses lines that each have an id and an address.
    fn parse(text: &str) -> Result<Vec<FileEntry>, String> {
        let backend = |line: &str| {
            let (name, address) = line.split_once(' ').ok_or("a line without an address")?;
            let id = name.parse().map_err(|error: ringway_topology::NameError| error.to_string())?;
            Ok(FileEntry::Valid(ListedBackend::new(id, address.parse()?)))
        };
        text.lines().map(backend).collect()
    }

    fn options(path: PathBuf) -> FileOptions {
        let resolver = ResolverOptions { servers: Vec::new(), tcp: false, resolv_conf: "/dev/null".into() };
        FileOptions { path, parse: Arc::new(parse), resolver }
    }

    fn follow(path: PathBuf) -> mpsc::Receiver<Observation> {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(Source::File(options(path)).run(sender));
        receiver
    }

    /// Waits for the next list that differs from `before` and returns its ids, or returns the next failure.
    async fn next(reports: &mut mpsc::Receiver<Observation>, before: &[&str]) -> Result<Vec<String>, String> {
        loop {
            match reports.recv().await.unwrap() {
                Observation::Failed(problem) => return Err(problem),
                Observation::Backends(list) => {
                    let names: Vec<String> = list.iter().map(|backend| backend.id.to_string()).collect();
                    if names != before {
                        return Ok(names);
                    }
                }
            }
        }
    }

    // The virtual time does not advance during a read.
    #[tokio::test(start_paused = true)]
    async fn list_file_replaced_by_rename_or_symlink_is_read_again() {
        let dir = TempDir::new().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("list"), "a 127.0.0.1:80\n").unwrap();
        let mut reports = follow(at("list"));
        assert_eq!(next(&mut reports, &[]).await.unwrap(), ["a"]);
        fs::write(at("new"), "a 127.0.0.1:80\nb 127.0.0.2:80\n").unwrap();
        fs::rename(at("new"), at("list")).unwrap();
        assert_eq!(next(&mut reports, &["a"]).await.unwrap(), ["a", "b"]);
        // Kubernetes links the file through a directory that is itself a link, and replaces only the link to the
        // directory.
        for (version, text) in [("1", "c 127.0.0.3:80"), ("2", "d 127.0.0.4:80")] {
            fs::create_dir(at(version)).unwrap();
            fs::write(at(version).join("list"), text).unwrap();
        }
        std::os::unix::fs::symlink("1", at("data")).unwrap();
        std::os::unix::fs::symlink("data/list", at("link")).unwrap();
        let mut reports = follow(at("link"));
        assert_eq!(next(&mut reports, &[]).await.unwrap(), ["c"]);
        std::os::unix::fs::symlink("2", at("data-new")).unwrap();
        fs::rename(at("data-new"), at("data")).unwrap();
        assert_eq!(next(&mut reports, &["c"]).await.unwrap(), ["d"]);
    }

    #[tokio::test(start_paused = true)]
    async fn backend_list_file_is_not_read_while_it_is_being_written() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("list");
        fs::write(&path, "a 127.0.0.1:80\nb 127.0.0.2:80\n").unwrap();
        let (sender, mut readings) = mpsc::channel(1);
        tokio::spawn(follow_file(options(path.clone()), sender));
        let ids =
            |reading: Reading| reading.unwrap().backends.iter().map(|b| b.id.to_string()).collect::<String>();
        assert_eq!(ids(readings.recv().await.unwrap()), "ab");
        // The first read sees a half-written file, the second read the complete file.
        fs::write(&path, "a 127.0.0.1:80\n").unwrap();
        sleep(READ_INTERVAL + SETTLE_TIME / 2).await;
        fs::write(&path, "a 127.0.0.1:80\nc 127.0.0.2:80\n").unwrap();
        let mut next = ids(readings.recv().await.unwrap());
        while next == "ab" {
            next = ids(readings.recv().await.unwrap());
        }
        assert_eq!(next, "ac");
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_list_file_is_reported_with_its_cause() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("list");
        let mut reports = follow(path.clone());
        let gone = next(&mut reports, &[]).await.unwrap_err();
        assert!(gone.contains("No such file") && gone.contains(path.to_str().unwrap()), "{gone}");
        let long = vec![b'x'; usize::try_from(FILE_BYTES_MAX).unwrap() + 1];
        let cases: [(&[u8], &str); 6] = [
            (b"\n \n", "is empty"),
            (b"a", "a line without an address"),
            (b"\xff\xfea\0b", "UTF-16"),
            (b"a 1\xe4", "line 1 is not UTF-8"),
            (&long, "longer than"),
            (b"a x", "port"),
        ];
        for (text, cause) in cases {
            fs::write(&path, text).unwrap();
            let problem = next(&mut reports, &[]).await.unwrap_err();
            assert!(problem.contains(cause), "{cause}: {problem}");
        }
        fs::write(&path, b"\xef\xbb\xbfa 127.0.0.1:80").unwrap();
        assert_eq!(next(&mut reports, &[]).await.unwrap(), ["a"], "a byte order mark is no part of the text");
        assert!(read_whole(dir.path(), 9).unwrap_err().contains("regular file"));
        assert!(read_whole(Path::new("/dev/zero"), 9).unwrap_err().contains("regular file"));
    }

    #[test]
    fn invalid_file_entry_has_the_id_that_its_name_suggests() {
        let invalid = FileEntry::Invalid { name: "Web_2".to_owned(), problem: "line 2: typo".to_owned() };
        let valid = parse("a 127.0.0.1:80").unwrap().remove(0);
        assert_eq!(listing(vec![valid, invalid.clone()]).unwrap().invalid[0].1.id, "web-2".parse().ok());
        assert_eq!(listing(vec![invalid]), Err("line 2: typo".to_owned()));
    }
}
