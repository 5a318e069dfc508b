//! Keys whose copy blocks both servers noticeably. Such a key is copied ahead of its hold only while no client changes it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use ringway_resp::write;

/// A key with this much memory is large.
pub(super) const LARGE_KEY_BYTES: u64 = 4_000_000;
/// Two slow servers dump and restore this much of a large hash in a millisecond. Other types are faster.
const BYTES_PER_MS: u64 = 40_000;
/// A key is quiet if no client has changed it for this time, plus that of its copy.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// The partition, the database and the name of a key.
pub(super) type KeyId = (u32, u8, Vec<u8>);

/// The large keys that an attempt has found.
#[derive(Default)]
pub(super) struct LargeKeys {
    keys: BTreeMap<KeyId, LargeKey>,
    /// From this time on, each key has been watched for long enough to count as quiet.
    pub(super) watched_until: Duration,
}

struct LargeKey {
    copy_time: Duration,
    quiet_from: Duration,
}

/// The estimated time to copy a key with this much memory.
pub(super) fn copy_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes / BYTES_PER_MS)
}

/// A key as messages name it.
pub(super) fn describe((_, database, name): &KeyId) -> String {
    format!("the key `{}` of database {database}", write::echo(name).escape_debug())
}

impl LargeKeys {
    /// A stream is never quiet, because servers do not report all its changes.
    pub(super) fn add(&mut self, now: Duration, key: KeyId, bytes: u64, is_stream: bool) {
        let quiet_from = if is_stream { Duration::MAX } else { Duration::ZERO };
        self.keys.entry(key).or_insert(LargeKey { copy_time: copy_time(bytes), quiet_from });
        self.watched_until = now + QUIET_TIME;
    }

    pub(super) fn note_change(&mut self, now: Duration, key: &KeyId) {
        if let Some(key) = self.keys.get_mut(key) {
            key.quiet_from = key.quiet_from.max(now + QUIET_TIME + key.copy_time);
        }
    }

    /// `None` if the key is not known to be large.
    pub(super) fn is_quiet(&self, now: Duration, key: &KeyId) -> Option<bool> {
        self.keys.get(key).map(|key| now >= key.quiet_from)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The keys of some partitions, each with the time of its copy.
    pub(super) fn within(&self, range: &Range<u32>) -> impl Iterator<Item = (&KeyId, Duration)> + use<'_> {
        let keys = self.keys.range((range.start, 0, Vec::new())..(range.end, 0, Vec::new()));
        keys.map(|(id, key)| (id, key.copy_time))
    }
}
