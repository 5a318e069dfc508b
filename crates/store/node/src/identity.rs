//! The identity of a data directory: its cluster, node and store, and the number of its starts.
//!
//! `identity.json` holds the identity. A process locks the file `lock` beside it while it uses the directory. The
//! generation in `identity.json` grows with each start and is durable before the process sends its first packet, so
//! that other members never take a restarted member for its earlier process.
//!
//! `identity.json` also holds the nonces of the store's last starts. Each nonce is durable before the node announces
//! it. The cluster remembers the latest nonce. A directory that lacks this nonce is an older copy, and its node must
//! stop (`ringway_control::FatalReason`). A start gets its nonce only when the member is ready. So a process that is
//! restarted and refused again and again does not displace the nonce that the cluster remembers.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use ringway_durable::{Readers, sync_directory};
use ringway_member::Nonce;
use ringway_topology::{ClusterName, ClusterUuid, NodeId, StoreId};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::private::{private_file, restrict};

/// The file with the identity of a data directory.
pub(crate) const IDENTITY_FILE: &str = "identity.json";
/// The file that a process locks by `flock` while it uses the directory. Its content, a process id, is for people.
pub(crate) const LOCK_FILE: &str = "lock";
/// A file that a store may fill to reserve disk space. A start on a full disk empties the file, so that the node can
/// at least serve reads.
pub const BALLAST_FILE: &str = "ballast";
/// Version of `identity.json`.
pub(crate) const IDENTITY_FORMAT: u32 = 2;
/// The maximum number of retained nonces; the oldest is dropped first. The cluster remembers one start of a store: the
/// last announced one or, where gossip was interrupted, one of the few before it.
pub(crate) const STARTS_MAX: usize = 256;

/// The earlier format, without nonces. A file in this format is still read, and then replaced by one in the present
/// format.
const FORMAT_WITHOUT_STARTS: u32 = 1;

/// The maximum number of bytes of `identity.json` that are read.
const IDENTITY_BYTES_MAX: u64 = 64 * 1024;
/// Largest generation of a start. Gossip rejects larger generations (its `LIFE_MAX`), so the other members would
/// ignore a node that has one. A directory that is started every second reaches the limit in 278,000 years.
const GENERATION_MAX: u64 = 1 << 43;
/// Files that a new data directory may contain, because they hold no data.
const IGNORED_FILES: [&str; 3] = [LOCK_FILE, "lost+found", "identity.json.tmp"];

/// A locked data directory whose start has been counted. Dropping this releases the lock.
#[derive(Debug)]
pub struct Identity {
    record: IdentityRecord,
    lock: DirectoryLock,
}

/// The content of `identity.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityRecord {
    format: u32,
    cluster: String,
    cluster_uuid: Option<String>,
    node: String,
    store: String,
    generation: u64,
    /// Nonces of announced starts, newest last.
    #[serde(default)]
    starts: Vec<String>,
}

/// Why a data directory was refused. After any error but [`Self::Io`], its data and its identity are unchanged.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// Another process uses the directory.
    #[error(
        "{}: the data directory is in use by {holder}. Nothing was changed. Stop that process, or give this \
         node a directory of its own",
        .path.display()
    )]
    Locked {
        /// The lock file.
        path: PathBuf,
        /// `process 4711`, or `another process`.
        holder: String,
    },
    /// The directory belongs to another node or another cluster.
    #[error(
        "{}: this directory belongs to {field} `{found}`, and this process is {field} `{expected}`. Nothing \
         was changed. Point data_dir at this node's own directory, or correct {setting} in the configuration",
        .path.display()
    )]
    Foreign {
        /// The identity file.
        path: PathBuf,
        /// `node` or `cluster`.
        field: &'static str,
        /// The setting that names the expected value.
        setting: &'static str,
        /// The value in the file.
        found: String,
        /// The value in the configuration.
        expected: String,
    },
    /// The identity was written by another version.
    #[error(
        "{}: the identity has format {found}, and this program reads format {IDENTITY_FORMAT}. Nothing was \
         changed. Use the version that wrote it",
        .path.display()
    )]
    Format {
        /// The identity file.
        path: PathBuf,
        /// The format found.
        found: String,
    },
    /// The identity is damaged.
    #[error(
        "{}: the identity is corrupt: {why}. Nothing was changed. Restore the file from a backup, or move the \
         whole directory away and start this node as a new one",
        .path.display()
    )]
    Corrupt {
        /// The identity file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The directory to be read is not the data directory of a node.
    #[error(
        "{}: there is no data directory of a storage node here. Nothing was changed. Name the directory that is \
         `node.data_dir` in the node's file",
        .path.display()
    )]
    Absent {
        /// The directory.
        path: PathBuf,
    },
    /// The directory holds data but no identity.
    #[error(
        "{}: the identity is missing although the directory holds `{beside}`. Nothing was changed. Restore \
         {IDENTITY_FILE} from a backup, or point data_dir at an empty directory",
        .path.display()
    )]
    Missing {
        /// The identity file.
        path: PathBuf,
        /// The first other file, by name.
        beside: String,
    },
    /// A file or directory could not be read or written.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl Identity {
    /// Locks `data_dir` for `node` of `cluster`, creates it if necessary, and counts the start.
    ///
    /// When this returns, the new generation is durable.
    ///
    /// # Errors
    /// The directory is in use, belongs to another node or cluster, or is damaged: then nothing was changed. Or a
    /// file cannot be read or written.
    pub fn open(data_dir: &Path, cluster: &ClusterName, node: &NodeId) -> Result<Self, IdentityError> {
        create_directory(data_dir)?;
        let lock = DirectoryLock::take(data_dir)?;
        let path = data_dir.join(IDENTITY_FILE);
        let mut record = match read(&path)? {
            Some(record) => {
                record.check_belongs(&path, cluster, node)?;
                record
            }
            None => {
                check_empty(data_dir, &path)?;
                IdentityRecord::new(cluster, node)?
            }
        };
        restrict(data_dir);
        record.format = IDENTITY_FORMAT;
        record.generation += 1;
        let written = write_using_ballast(data_dir, || record.write(data_dir));
        written.map_err(|source| IdentityError::Io { path, source })?;
        Ok(Self { record, lock })
    }

    /// The directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.lock.dir
    }

    /// The store's id, created with the directory.
    #[must_use]
    pub fn store(&self) -> StoreId {
        // Checked when the record was read.
        self.record.store.parse().unwrap_or(StoreId(0))
    }

    /// The number of starts of this directory, including this one. From 1.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.record.generation
    }

    /// The id of the formed cluster; `None` until the directory is bound to one by [`Self::belong_to`].
    #[must_use]
    pub fn cluster_uuid(&self) -> Option<ClusterUuid> {
        self.record.cluster_uuid.as_deref().and_then(|uuid| uuid.parse().ok())
    }

    /// Binds the directory to a cluster for good. Does nothing when it is already bound to this one.
    ///
    /// # Errors
    /// The directory belongs to another cluster of the same name, or the identity cannot be written. `self` is
    /// unchanged.
    pub fn belong_to(&mut self, cluster: ClusterUuid) -> Result<(), IdentityError> {
        match self.cluster_uuid() {
            Some(known) if known == cluster => return Ok(()),
            Some(known) => {
                return Err(IdentityError::Foreign {
                    path: self.data_dir().join(IDENTITY_FILE),
                    field: "cluster",
                    setting: "gossip.seeds",
                    found: known.to_string(),
                    expected: cluster.to_string(),
                });
            }
            None => {}
        }
        self.replace(IdentityRecord { cluster_uuid: Some(cluster.to_string()), ..self.record.clone() })
    }

    /// The nonces of the announced starts of this directory, newest last.
    #[must_use]
    pub fn starts(&self) -> Vec<Nonce> {
        self.record.nonces()
    }

    /// Gives this start a nonce. When this returns, the nonce is durable and may be announced to the cluster.
    ///
    /// # Errors
    /// The operating system returned no random bytes, or the identity cannot be written. `self` is unchanged.
    pub fn mark_start(&mut self) -> Result<Nonce, IdentityError> {
        let nonce = Nonce(random_bits()?);
        let mut record = self.record.clone();
        record.starts.push(nonce.to_string());
        let surplus = record.starts.len().saturating_sub(STARTS_MAX);
        record.starts.drain(..surplus);
        self.replace(record)?;
        Ok(nonce)
    }

    fn replace(&mut self, record: IdentityRecord) -> Result<(), IdentityError> {
        let written = write_using_ballast(self.data_dir(), || record.write(self.data_dir()));
        let path = self.data_dir().join(IDENTITY_FILE);
        written.map_err(|source| IdentityError::Io { path, source })?;
        self.record = record;
        Ok(())
    }
}

/// The lock of a data directory. It is released when this is dropped or the process ends.
#[derive(Debug)]
pub struct DirectoryLock {
    dir: PathBuf,
    file: File,
}

impl DirectoryLock {
    /// Locks an existing directory, and changes nothing in it except for the lock file.
    ///
    /// # Errors
    /// Another process holds the lock, or the lock file cannot be opened.
    pub fn take(dir: &Path) -> Result<Self, IdentityError> {
        let path = dir.join(LOCK_FILE);
        let io = |source| IdentityError::Io { path: path.clone(), source };
        let mut file =
            private_file().create(true).truncate(false).read(true).write(true).open(&path).map_err(io)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(IdentityError::Locked { holder: holder(&mut file), path });
            }
            Err(error) => return Err(io(error.into())),
        }
        // Noting the process id is best effort: only the lock matters, and a full disk must not keep a node from
        // starting.
        let written = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
        if let Err(error) = written {
            tracing::debug!(path = %path.display(), %error, "cannot write the process id to the lock file");
        }
        Ok(Self { dir: dir.to_owned(), file })
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for DirectoryLock {
    /// Unlocks explicitly instead of relying on the closing of the file. A child process that is being started has
    /// a copy of the open file until it executes its program, and would hold the lock that long (flock(2)).
    fn drop(&mut self) {
        // The process id may soon belong to another program, so it is removed. This is best effort, as above.
        let _ = self.file.set_len(0);
        if let Err(error) = flock(&self.file, FlockOperation::Unlock) {
            tracing::debug!(dir = %self.dir.display(), %error, "cannot unlock the directory; closing the file will");
        }
    }
}

fn holder(file: &mut File) -> String {
    let mut text = String::new();
    let read = file.rewind().and_then(|()| file.take(20).read_to_string(&mut text));
    match (read, text.trim().parse::<u32>()) {
        (Ok(_), Ok(process)) => format!("process {process}"),
        _ => "another process".to_owned(),
    }
}

/// The node and the store of a data directory, for reading the data of a stopped node.
///
/// # Errors
/// The directory has no identity ([`IdentityError::Absent`]), or the identity cannot be read, is damaged or has an
/// unknown format.
pub fn read_owner(dir: &Path) -> Result<(NodeId, StoreId), IdentityError> {
    let path = dir.join(IDENTITY_FILE);
    let Some(record) = read(&path)? else {
        return Err(IdentityError::Absent { path: dir.to_owned() });
    };
    match (record.node.parse(), record.store.parse()) {
        (Ok(node), Ok(store)) => Ok((node, store)),
        _ => Err(IdentityError::Corrupt { path, why: "its ids are malformed".to_owned() }),
    }
}

/// The name of a data directory's cluster, and its uuid if the directory is bound to one.
///
/// # Errors
/// Like [`read_owner`].
pub fn read_cluster(dir: &Path) -> Result<(String, Option<ClusterUuid>), IdentityError> {
    let Some(record) = read(&dir.join(IDENTITY_FILE))? else {
        return Err(IdentityError::Absent { path: dir.to_owned() });
    };
    Ok((record.cluster, record.cluster_uuid.and_then(|uuid| uuid.parse().ok())))
}

/// The nonces of the announced starts of a data directory, newest last.
pub(crate) fn read_starts(dir: &Path) -> Result<Vec<Nonce>, IdentityError> {
    Ok(read(&dir.join(IDENTITY_FILE))?.map_or_else(Vec::new, |record| record.nonces()))
}

fn create_directory(dir: &Path) -> Result<(), IdentityError> {
    if dir.is_dir() {
        return Ok(());
    }
    let io = |source| IdentityError::Io { path: dir.to_owned(), source };
    // Each new directory is an entry in its parent. The entry survives a crash only if the parent was synced.
    let created: Vec<&Path> =
        dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
    fs::create_dir_all(dir).map_err(io)?;
    for directory in created {
        let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_directory(parent.unwrap_or(Path::new("."))).map_err(io)?;
    }
    Ok(())
}

/// `None` when there is no identity file.
fn read(path: &Path) -> Result<Option<IdentityRecord>, IdentityError> {
    let io = |source| IdentityError::Io { path: path.to_owned(), source };
    let corrupt = |why: String| IdentityError::Corrupt { path: path.to_owned(), why };
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io(error)),
    };
    let mut bytes = Vec::new();
    file.take(IDENTITY_BYTES_MAX).read_to_end(&mut bytes).map_err(io)?;
    if bytes.is_empty() {
        return Err(corrupt("it is empty".to_owned()));
    }
    let value: serde_json::Value = serde_json::from_slice(&bytes).map_err(|e| corrupt(e.to_string()))?;
    match value.get("format") {
        Some(format) if *format == IDENTITY_FORMAT || *format == FORMAT_WITHOUT_STARTS => {}
        Some(format) => {
            return Err(IdentityError::Format { path: path.to_owned(), found: format.to_string() });
        }
        None => return Err(corrupt("it names no format".to_owned())),
    }
    let record: IdentityRecord = serde_json::from_value(value).map_err(|e| corrupt(e.to_string()))?;
    record.check_well_formed().map_err(|why| corrupt(why.to_owned()))?;
    Ok(Some(record))
}

/// A directory without an identity may only be taken over when it holds no data.
fn check_empty(dir: &Path, identity: &Path) -> Result<(), IdentityError> {
    let io = |source| IdentityError::Io { path: dir.to_owned(), source };
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(io)? {
        names.push(entry.map_err(io)?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    match names.into_iter().find(|name| !IGNORED_FILES.contains(&name.as_str())) {
        Some(beside) => Err(IdentityError::Missing { path: identity.to_owned(), beside }),
        None => Ok(()),
    }
}

impl IdentityRecord {
    fn new(cluster: &ClusterName, node: &NodeId) -> Result<Self, IdentityError> {
        Ok(Self {
            format: IDENTITY_FORMAT,
            cluster: cluster.to_string(),
            cluster_uuid: None,
            node: node.to_string(),
            store: StoreId(random_bits()?).to_string(),
            generation: 0,
            starts: Vec::new(),
        })
    }

    fn nonces(&self) -> Vec<Nonce> {
        // Checked when the record was read.
        self.starts.iter().filter_map(|nonce| nonce.parse().ok()).collect()
    }

    fn check_well_formed(&self) -> Result<(), &'static str> {
        if self.store.parse::<StoreId>().is_err() {
            return Err("`store` is not 32 lower-case hex digits");
        }
        if self.cluster_uuid.as_deref().is_some_and(|uuid| uuid.parse::<ClusterUuid>().is_err()) {
            return Err("`cluster_uuid` is neither null nor 32 lower-case hex digits");
        }
        if self.starts.len() > STARTS_MAX || self.starts.iter().any(|nonce| nonce.parse::<Nonce>().is_err()) {
            return Err("`starts` is not a list of at most 256 nonces of 32 lower-case hex digits");
        }
        if self.generation >= GENERATION_MAX {
            return Err("`generation` cannot grow any more");
        }
        Ok(())
    }

    fn check_belongs(&self, path: &Path, cluster: &ClusterName, node: &NodeId) -> Result<(), IdentityError> {
        let foreign = |field, setting, found: &str, expected: &str| IdentityError::Foreign {
            path: path.to_owned(),
            field,
            setting,
            found: found.to_owned(),
            expected: expected.to_owned(),
        };
        if self.cluster != cluster.as_str() {
            return Err(foreign("cluster", "cluster.name", &self.cluster, cluster.as_str()));
        }
        if self.node != node.as_str() {
            return Err(foreign("node", "node.id", &self.node, node.as_str()));
        }
        Ok(())
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        let mut text = serde_json::to_string_pretty(self).map_err(io::Error::other)?;
        text.push('\n');
        write_durably(dir, IDENTITY_FILE, text.as_bytes())
    }
}

fn random_bits() -> Result<u128, IdentityError> {
    let mut bits = [0; 16];
    getrandom::fill(&mut bits).map_err(|error| IdentityError::Io {
        path: PathBuf::from("getrandom"),
        source: io::Error::other(error.to_string()),
    })?;
    Ok(u128::from_be_bytes(bits))
}

/// Runs `write`. If the disk is full, empties the ballast file and runs `write` again.
fn write_using_ballast(dir: &Path, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let full_error = match write() {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            error
        }
        other => return other,
    };
    let path = dir.join(BALLAST_FILE);
    match OpenOptions::new().write(true).open(&path).and_then(|ballast| ballast.set_len(0)) {
        Ok(()) => {
            tracing::error!(path = %path.display(), "the disk is full: emptied this reserve to make room");
            write()
        }
        Err(_) => Err(full_error),
    }
}

/// Replaces a small file of a data directory. After a crash, the file has its old or its new content.
///
/// # Errors
/// The old file is unchanged, unless only the sync of the directory failed.
pub fn write_durably(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    ringway_durable::replace(&dir.join(name), &dir.join(format!("{name}.tmp")), bytes, Readers::Owner)
}

#[cfg(test)]
mod tests;
