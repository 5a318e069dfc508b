//! Rows as the keys below a prefix in etcd. The version is etcd's revision.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ringway_backends::etcd::{Gateway, KeyChange, KeyWrite, WatchMessage, WriteError};
use ringway_backends::{Endpoint, EtcdOptions};
use ringway_table::Version;
use ringway_table::row_move::WriteOutcome;

use super::{Part, REGISTRY_ENDING, WatchEnd};

/// Number of rows in one response. With the longest keys and values, it is below the limit for a response.
const PAGE_ROWS: usize = 2_500;
/// After this time without a change, a watch is opened anew, because its connection may be lost.
const SILENCE_MAX: Duration = Duration::from_secs(10);

pub(super) struct EtcdRows {
    gateway: Gateway,
    prefix: String,
    part: Part,
    known: Option<KnownRows>,
    last_write: Rc<LastWrite>,
}

/// The newest write that any member has reported. A backup that lacks any write lacks this one.
#[derive(Default)]
pub(crate) struct LastWrite {
    write: RefCell<Option<KeyWrite>>,
    /// Stays set until etcd has this very write again. No later write shows that all rows are right.
    is_lost: Cell<bool>,
}

/// The rows that this client has last reported.
#[derive(Clone, Copy)]
struct KnownRows {
    version: Version,
    count: usize,
    /// The rows are the same at this revision.
    revision: u64,
}

impl EtcdRows {
    pub(super) fn new(
        options: &EtcdOptions,
        endpoint: &Endpoint,
        part: Part,
        last_write: &Rc<LastWrite>,
    ) -> Self {
        let prefix = match part {
            Part::Table => options.prefix.clone(),
            Part::Registry => format!("{}{REGISTRY_ENDING}/", options.prefix.trim_end_matches('/')),
        };
        Self {
            gateway: Gateway::new(endpoint.clone(), options.tls.clone(), options.login.clone()),
            prefix,
            part,
            known: None,
            last_write: Rc::clone(last_write),
        }
    }

    pub(super) async fn read_all(&mut self, mut add: impl FnMut(&[u8], &[u8])) -> Result<Version, String> {
        self.check_last_write().await?;
        let (start, mut count) = (self.prefix.len(), 0);
        let add = |key: &[u8], value: &[u8]| {
            count += 1;
            add(key.get(start..).unwrap_or_default(), value);
        };
        let (revision, newest) = self.gateway.read_pages_and_last_write(&self.prefix, PAGE_ROWS, add).await?;
        self.last_write.write.replace(newest);
        self.known = Some(KnownRows { version: Version(revision, 0), count, revision });
        Ok(Version(revision, 0))
    }

    /// Fails if etcd was restored to older rows. Its revision does not tell, because writes of other keys raise it.
    async fn check_last_write(&mut self) -> Result<(), String> {
        let LastWrite { write, is_lost } = &*self.last_write;
        let write = write.borrow().clone().filter(|_| self.part == Part::Table);
        if let Some(write) = write {
            is_lost.set(self.gateway.has_lost_write(&write).await?.unwrap_or(is_lost.get()));
        }
        if !is_lost.get() {
            return Ok(());
        }
        Err(format!(
            "etcd {} has lost rows of this proxy, as in the restore of a backup; write the later rows again with \
             etcdctl, and then restart all proxies",
            self.prefix
        ))
    }

    pub(super) async fn read(&mut self, key: &str) -> Result<(Option<String>, Version), String> {
        // Each write follows this read, so an etcd that has lost rows gets no write.
        self.check_last_write().await?;
        Ok(match self.gateway.read_key(&format!("{}{key}", self.prefix)).await? {
            Some((value, revision)) => {
                (Some(String::from_utf8_lossy(&value).trim().to_owned()), Version(revision, 0))
            }
            None => (None, Version::default()),
        })
    }

    pub(super) async fn write(
        &mut self,
        key: &str,
        value: Option<&str>,
        version: Version,
    ) -> Result<WriteOutcome, WriteError> {
        let revision = self.gateway.write_key(&format!("{}{key}", self.prefix), value, version.0).await?;
        Ok(revision.map_or(WriteOutcome::Conflict, |revision| WriteOutcome::Written(Version(revision, 0))))
    }

    pub(super) async fn watch(
        &mut self,
        after: Version,
        mut on_change: impl FnMut(Version, Vec<KeyChange>),
    ) -> Result<WatchEnd, String> {
        self.check_last_write().await?;
        self.known.take_if(|known| known.version != after);
        let (count, revision) = self.known.map_or((0, after.0), |known| (known.count, known.revision));
        let mut watch = self.gateway.watch(&self.prefix, revision + 1).await?;
        loop {
            match watch.next(SILENCE_MAX).await? {
                WatchMessage::Changes(mut changes, revision) => {
                    for KeyChange { key, .. } in &mut changes {
                        key.drain(..self.prefix.len().min(key.len()));
                    }
                    if let Some(put) = watch.last_put() {
                        self.last_write.write.replace(Some(put.clone()));
                    }
                    let (version, count) =
                        (Version(revision, 0), count.wrapping_add_signed(watch.added_keys()));
                    self.known = self.known.map(|_| KnownRows { version, count, revision });
                    on_change(version, changes);
                }
                WatchMessage::Nothing => {}
                // A restored etcd may lack the record of this proxy, and reports no deletion.
                WatchMessage::Silence if self.part == Part::Registry => return Ok(WatchEnd::Outdated),
                WatchMessage::Silence => return Ok(WatchEnd::Silent),
                WatchMessage::End => break,
            }
        }
        // etcd was restored, or has compacted its history, which may have had only changes of other keys.
        let Some(known) = &mut self.known else { return Ok(WatchEnd::Outdated) };
        let present = self.gateway.revision_if_unchanged(&self.prefix, known.revision, known.count).await?;
        let Some(present) = present.filter(|present| *present > known.revision) else {
            return Ok(WatchEnd::Outdated);
        };
        known.revision = present;
        Ok(WatchEnd::Silent)
    }
}
