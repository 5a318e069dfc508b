//! The state file of a proxy: its committed lists, the sizes of its tables, and how its routes find keys. So a start trusts
//! no more than a reload.

mod format;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ringway_control::backends::CommittedList;
use ringway_durable::Readers;
use thiserror::Error;

/// The settings that decide where keys are stored, as texts, by their pool, table or route.
pub type KeyRouting = BTreeMap<String, BTreeSet<String>>;

/// What a proxy remembers, and the file for it. Clones are handles of the same state. The default has no file.
#[derive(Debug, Clone, Default)]
pub struct StateFile(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    path: Option<PathBuf>,
    memory: Mutex<Memory>,
    /// Locked during a write, so that the saves that wait share the next one.
    writing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct Memory {
    state: State,
    /// The file lacks a change of `state`.
    is_dirty: bool,
    /// A hot restart is under way, or another process has taken the file over.
    is_suspended: bool,
    /// The state is that of the process before a hot restart.
    is_inherited: bool,
    /// Why the last write has failed.
    problem: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct State {
    /// By the section of the configuration, such as `pools.web`.
    lists: BTreeMap<String, CommittedList>,
    /// The number of rows of each table.
    table_rows: BTreeMap<String, usize>,
    /// For each table, the digest of the file that waits for a commit.
    waiting_files: BTreeMap<String, String>,
    key_routing: KeyRouting,
}

/// A state file exists, and cannot be used.
#[derive(Debug, Error)]
#[error(
    "the state file {} cannot be used: {cause}. It has the committed lists and the sizes of the tables. Restore it, or copy \
     that of another proxy; or delete it, if the lists and tables in use are whole and no change waits for a commit",
    path.display()
)]
pub struct DamagedStateFile {
    path: PathBuf,
    cause: String,
}

impl StateFile {
    /// Reads the file. A file that does not exist, or whose directory is out of reach, is empty.
    ///
    /// # Errors
    /// The file is unreadable or damaged.
    pub fn open(path: PathBuf) -> Result<Self, DamagedStateFile> {
        let mut state = State::default();
        if path.exists() {
            let text = fs::read_to_string(&path).map_err(|error| error.to_string());
            let decoded = text.and_then(|text| format::decode(&text));
            state = decoded.map_err(|cause| DamagedStateFile { path: path.clone(), cause })?;
        }
        let memory = Mutex::new(Memory { state, ..Memory::default() });
        Ok(Self(Arc::new(Shared { path: Some(path), memory, ..Shared::default() })))
    }

    /// The path of the file, if there is one.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.0.path.as_deref()
    }

    /// The state as the text of a file, for [`Self::inherit`].
    #[must_use]
    pub fn export(&self) -> String {
        format::encode(&self.memory().state)
    }

    /// Replaces the state by that of the process before a hot restart, which may have been unable to write the file.
    ///
    /// # Errors
    /// Why the text is no state.
    pub fn inherit(&self, text: &str) -> Result<(), String> {
        let inherited = format::decode(text)?;
        let mut memory = self.memory();
        memory.is_dirty |= memory.state != inherited;
        memory.state = inherited;
        memory.is_inherited = true;
        Ok(())
    }

    /// Leaves the file to the other process of a hot restart, or takes it over.
    pub fn set_suspended(&self, is_suspended: bool) {
        self.memory().is_suspended = is_suspended;
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.memory().is_inherited
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.memory().is_suspended
    }

    /// The committed list of a section of the configuration.
    #[must_use]
    pub fn list(&self, section: &str) -> Option<CommittedList> {
        self.memory().state.lists.get(section).cloned()
    }

    /// Changes the committed list of a section, or forgets it. Returns whether that was a change.
    pub(crate) fn set_list(&self, section: &str, list: Option<&CommittedList>) -> bool {
        let mut memory = self.memory();
        if memory.state.lists.get(section) == list {
            return false;
        }
        match list {
            Some(list) => memory.state.lists.insert(section.to_owned(), list.clone()),
            None => memory.state.lists.remove(section),
        };
        memory.is_dirty = true;
        true
    }

    /// The number of rows that a table has had last.
    #[must_use]
    pub fn table_rows(&self, table: &str) -> Option<usize> {
        self.memory().state.table_rows.get(table).copied()
    }

    /// Changes the number of rows of a table. It also stays when the table leaves the configuration.
    pub fn set_table_rows(&self, table: &str, rows: usize) {
        let mut memory = self.memory();
        let former = memory.state.table_rows.insert(table.to_owned(), rows);
        memory.is_dirty |= former != Some(rows);
    }

    /// The digest of the file that has waited for a commit of this table.
    #[must_use]
    pub fn waiting_file(&self, table: &str) -> Option<String> {
        self.memory().state.waiting_files.get(table).cloned()
    }

    /// Changes the digest of a table's waiting file, or forgets it.
    pub fn set_waiting_file(&self, table: &str, digest: Option<String>) {
        let mut memory = self.memory();
        let former = match &digest {
            Some(digest) => memory.state.waiting_files.insert(table.to_owned(), digest.clone()),
            None => memory.state.waiting_files.remove(table),
        };
        memory.is_dirty |= former != digest;
    }

    /// The settings that the keys have been stored with.
    #[must_use]
    pub fn key_routing(&self) -> KeyRouting {
        self.memory().state.key_routing.clone()
    }

    /// Replaces these settings.
    pub fn set_key_routing(&self, key_routing: KeyRouting) {
        let mut memory = self.memory();
        memory.is_dirty |= memory.state.key_routing != key_routing;
        memory.state.key_routing = key_routing;
    }

    /// Why the file lacks the latest changes.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.memory().problem.clone()
    }

    /// Writes the changes so far, if there are any. A failure is logged once, and kept as [`Self::problem`].
    pub async fn save(&self) {
        let Some(path) = self.0.path.clone() else { return };
        let writing = Arc::clone(&self.0.writing).lock_owned().await;
        let Some(state) = self.take_changed_state() else { return };
        let file = self.clone();
        // The write goes on if the caller is dropped, so it holds the lock itself.
        let write = move || {
            file.record_write(&path, replace(&path, &format::encode(&state)));
            drop(writing);
        };
        // The task fails only if the runtime ends.
        let _ = tokio::task::spawn_blocking(write).await;
    }

    fn take_changed_state(&self) -> Option<State> {
        let mut memory = self.memory();
        if memory.is_suspended || !memory.is_dirty {
            return None;
        }
        memory.is_dirty = false;
        Some(memory.state.clone())
    }

    fn record_write(&self, path: &Path, result: io::Result<()>) {
        let problem =
            result.err().map(|error| format!("the state file {} cannot be written: {error}", path.display()));
        let mut memory = self.memory();
        if let (Some(problem), None) = (&problem, &memory.problem) {
            tracing::warn!("{problem}");
        }
        memory.is_dirty |= problem.is_some();
        memory.problem = problem;
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.0.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gives the file its new text. After a crash, the file has the old text or the new one.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().ok_or(io::ErrorKind::InvalidFilename)?;
    fs::create_dir_all(directory)?;
    // Containers that share the directory have the same process id.
    let suffix = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    let temporary = path.with_extension(format!("{suffix:016x}.new"));
    ringway_durable::replace(&path, &temporary, text.as_bytes(), Readers::ByUmask)
}

#[cfg(test)]
mod tests;
