//! The part of each proxy: in which order it reads the source, and when it ends a hold that lasts too long.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{Key, Move, Version};

/// What a proxy does next at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FollowerStep {
    /// Write its record into the registry.
    Register,
    /// Read all rows, including every change that was acknowledged before.
    ReadNewest,
    /// Wait for changes. A replica that lags may report older rows than the proxy has.
    Watch,
}

/// Follows the rows of a table for one proxy.
#[derive(Debug, Default)]
pub struct RowFollower {
    is_registered: bool,
    has_newest: bool,
    /// The version of the newest rows that were accepted.
    version: Version,
    /// The holds in use, and when each was first seen.
    holds: BTreeMap<Key, (Move, Duration)>,
}

impl RowFollower {
    /// What to do next.
    #[must_use]
    pub fn step(&self) -> FollowerStep {
        if !self.is_registered {
            FollowerStep::Register
        } else if !self.has_newest {
            FollowerStep::ReadNewest
        } else {
            FollowerStep::Watch
        }
    }

    /// The registry has the record of this proxy.
    pub fn handle_registered(&mut self) {
        self.is_registered = true;
    }

    /// Changes may have been missed, and the record may be gone.
    pub fn handle_interruption(&mut self) {
        (self.is_registered, self.has_newest) = (false, false);
    }

    /// The source has reported rows. Returns whether they may be used.
    pub fn handle_rows(&mut self, version: Version) -> bool {
        if version < self.version {
            return false;
        }
        (self.version, self.has_newest) = (version, true);
        true
    }

    /// The version of the newest rows that were accepted.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    /// These holds are in use from now on.
    pub fn handle_holds(&mut self, holds: &BTreeMap<Key, Move>, now: Duration) {
        self.holds.retain(|row, (change, _)| holds.get(row) == Some(change));
        for (row, change) in holds {
            self.holds.entry(row.clone()).or_insert_with(|| (change.clone(), now));
        }
    }

    /// The holds that have lasted too long. The proxy cancels them in the source, and applies them until the source reports
    /// their end.
    pub fn expired_holds(&self, now: Duration) -> impl Iterator<Item = (&Key, &Move)> {
        let expired = self.holds.iter().filter(move |(_, (change, since))| now >= *since + change.limit);
        expired.map(|(row, (change, _))| (row, change))
    }

    /// When this proxy lets the hold of a row expire.
    #[must_use]
    pub fn expiry_of(&self, row: &[u8]) -> Option<Duration> {
        self.holds.get(row).map(|(change, since)| *since + change.limit)
    }

    /// When the next hold expires.
    #[must_use]
    pub fn next_expiry(&self) -> Option<Duration> {
        self.holds.values().map(|(change, since)| *since + change.limit).min()
    }
}
