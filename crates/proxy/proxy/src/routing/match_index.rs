//! Narrows a long list of routes or rules down to the candidates that a host and a path may fit.
//!
//! The index decides nothing: the usual matcher judges each candidate, in the order of the list. So a surplus candidate
//! only costs time, while **a missing candidate would skip a guard**. Texts are therefore looked up more loosely than any
//! `match` compares them: decoded, in lower case, and only by their hash.

mod positions;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use percent_encoding::percent_decode;

use crate::routing::pattern::SEARCHED_BYTES_MAX;
use crate::routing::template::{HostPattern, PathTemplate, RequiredSegment};

pub(crate) use self::positions::{Candidates, Positions};

/// A shorter list has no index, because a lookup costs about as much as judging half of its entries.
const ENTRIES_MIN: usize = 8;

/// The entries of a list by their hosts and by each segment of their paths. A lookup intersects these sets.
///
/// *Cost*: one pass over the host and the path, whatever the number of entries.
#[derive(Debug, Default)]
pub(crate) struct MatchIndex {
    all: Positions,
    /// By [`TextHash`] of the reversed name. The name of a wildcard begins with its dot.
    by_host: PositionsByHash,
    for_any_host: Positions,
    /// One for each depth in a path.
    segments: Vec<SegmentIndex>,
}

/// The host and the path that a route or a rule demands.
#[derive(Clone, Copy)]
pub(crate) struct IndexEntry<'m> {
    pub(crate) host: Option<&'m HostPattern>,
    pub(crate) path: Option<&'m PathTemplate>,
}

/// The entries by what they demand of the segment at one depth.
#[derive(Debug, Default)]
struct SegmentIndex {
    by_text: PositionsByHash,
    /// The entries that ignore a suffix, by the text before the first dot.
    by_stem: PositionsByHash,
    for_any_text: Positions,
    /// The entries that a path without this segment may fit.
    for_shorter_path: Positions,
}

type PositionsByHash = HashMap<u64, Positions, BuildHasherDefault<UnchangedHash>>;

impl MatchIndex {
    /// `None` if the list is too short to gain from an index, or longer than a valid one.
    pub(crate) fn new<'m>(entries: impl ExactSizeIterator<Item = IndexEntry<'m>>) -> Option<Self> {
        if !(ENTRIES_MIN..=Positions::CAPACITY).contains(&entries.len()) {
            return None;
        }
        let mut index = Self::default();
        let mut beginnings = Vec::new();
        for (position, entry) in entries.enumerate() {
            index.all.insert(position);
            index.add_hosts(position, entry.host);
            match entry.path {
                Some(path) => {
                    beginnings.extend(path.required_segments().map(|segments| (position, segments)))
                }
                None => beginnings.push((position, Vec::new())),
            }
        }
        let depth_max = beginnings.iter().map(|(_, segments)| segments.len()).max().unwrap_or_default();
        for depth in 0..depth_max {
            let mut at_depth = SegmentIndex::default();
            for (position, segments) in &beginnings {
                at_depth.add(*position, segments.get(depth));
            }
            index.segments.push(at_depth);
        }
        Some(index)
    }

    /// Whether [`Self::lookup`] reads its host.
    #[inline]
    pub(crate) fn has_hosts(&self) -> bool {
        !self.by_host.is_empty()
    }

    /// The entries that this host and this raw path may fit.
    pub(crate) fn lookup(&self, host: Option<&str>, path: &str) -> Positions {
        // Each entry with a pattern refuses such a path, whatever its host and its prefix are.
        if path.len() > SEARCHED_BYTES_MAX {
            return self.all;
        }
        let mut found = self.lookup_host(host.unwrap_or_default());
        let mut segments = path.as_bytes().split(|byte| *byte == b'/').skip(1);
        for at_depth in &self.segments {
            let Some(segment) = segments.next() else {
                found.intersect(&at_depth.for_shorter_path);
                break;
            };
            found.intersect(&at_depth.lookup(segment));
        }
        found
    }

    fn add_hosts(&mut self, position: usize, hosts: Option<&HostPattern>) {
        let Some(hosts) = hosts else {
            self.for_any_host.insert(position);
            return;
        };
        for name in hosts.names() {
            self.by_host.entry(TextHash::of(name.bytes().rev())).or_default().insert(position);
        }
    }

    /// Reads the host from its end, so that one pass gives the hash of each parent domain.
    fn lookup_host(&self, host: &str) -> Positions {
        let mut found = self.for_any_host;
        let mut hash = TextHash::EMPTY;
        let host = host.strip_suffix('.').unwrap_or(host);
        for (at, byte) in host.bytes().enumerate().rev() {
            hash.push(byte);
            if (byte == b'.' || at == 0)
                && let Some(positions) = self.by_host.get(&hash.0)
            {
                found.unite(positions);
            }
        }
        found
    }
}

impl SegmentIndex {
    /// `required` is `None` if the entry demands nothing at this depth.
    fn add(&mut self, position: usize, required: Option<&RequiredSegment>) {
        match required {
            Some(RequiredSegment::Text(text)) => {
                self.by_text.entry(TextHash::of(text.iter().copied())).or_default().insert(position);
            }
            Some(RequiredSegment::TextWithAnySuffix(text)) => {
                self.by_stem.entry(TextHash::of_stem(text.iter().copied())).or_default().insert(position);
            }
            Some(RequiredSegment::Any) => self.for_any_text.insert(position),
            None => {
                self.for_any_text.insert(position);
                self.for_shorter_path.insert(position);
            }
        }
    }

    #[inline]
    fn lookup(&self, raw: &[u8]) -> Positions {
        let mut found = self.for_any_text;
        if !self.by_text.is_empty()
            && let Some(positions) = self.by_text.get(&TextHash::of(percent_decode(raw)))
        {
            found.unite(positions);
        }
        if !self.by_stem.is_empty()
            && let Some(positions) = self.by_stem.get(&TextHash::of_stem(percent_decode(raw)))
        {
            found.unite(positions);
        }
        found
    }
}

/// FNV-1a of a text in lower case. Clients add nothing to the maps, so the hash needs no secret.
struct TextHash(u64);

impl TextHash {
    const EMPTY: Self = Self(0xcbf2_9ce4_8422_2325);
    const PRIME: u64 = 0x0100_0000_01b3;

    fn of(text: impl Iterator<Item = u8>) -> u64 {
        let mut hash = Self::EMPTY;
        text.for_each(|byte| hash.push(byte));
        hash.0
    }

    fn of_stem(text: impl Iterator<Item = u8>) -> u64 {
        Self::of(text.take_while(|byte| *byte != b'.'))
    }

    #[inline]
    fn push(&mut self, byte: u8) {
        self.0 = (self.0 ^ u64::from(byte.to_ascii_lowercase())).wrapping_mul(Self::PRIME);
    }
}

/// The hasher for keys that are hashes already.
#[derive(Default)]
struct UnchangedHash(u64);

impl Hasher for UnchangedHash {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("the keys are `u64`");
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}
