//! Rows as the keys below a prefix in etcd. The version is etcd's revision.

use std::time::Duration;

use ringway_backends::etcd::{Gateway, KeyChange, WatchMessage};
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
}

impl EtcdRows {
    pub(super) fn new(options: &EtcdOptions, endpoint: &Endpoint, part: Part) -> Self {
        let prefix = match part {
            Part::Table => options.prefix.clone(),
            Part::Registry => format!("{}{REGISTRY_ENDING}/", options.prefix.trim_end_matches('/')),
        };
        Self { gateway: Gateway::new(endpoint.clone(), options.tls.clone(), options.login.clone()), prefix }
    }

    pub(super) async fn read_all(&mut self, mut add: impl FnMut(&[u8], &[u8])) -> Result<Version, String> {
        let start = self.prefix.len();
        let add = |key: &[u8], value: &[u8]| add(key.get(start..).unwrap_or_default(), value);
        Ok(Version(self.gateway.read_pages(&self.prefix, PAGE_ROWS, add).await?, 0))
    }

    pub(super) async fn read(&mut self, key: &str) -> Result<(Option<String>, Version), String> {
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
    ) -> Result<WriteOutcome, String> {
        let revision = self.gateway.write_key(&format!("{}{key}", self.prefix), value, version.0).await?;
        Ok(revision.map_or(WriteOutcome::Conflict, |revision| WriteOutcome::Written(Version(revision, 0))))
    }

    pub(super) async fn watch(
        &mut self,
        after: Version,
        mut on_change: impl FnMut(Version, Vec<KeyChange>),
    ) -> Result<WatchEnd, String> {
        let mut watch = self.gateway.watch(&self.prefix, after.0 + 1).await?;
        loop {
            match watch.next(SILENCE_MAX).await? {
                WatchMessage::Changes(mut changes, revision) => {
                    for KeyChange { key, .. } in &mut changes {
                        key.drain(..self.prefix.len().min(key.len()));
                    }
                    on_change(Version(revision, 0), changes);
                }
                WatchMessage::Nothing => {}
                WatchMessage::Silence => return Ok(WatchEnd::Silent),
                WatchMessage::End => return Ok(WatchEnd::Outdated),
            }
        }
    }
}
