//! The control messages of the broadcast tree.
//!
//! A signal has the form of a `Delta` that requests keys, and its first key is a marker.

use crate::records::RecordId;
use crate::wire::{Ask, Body, DIGEST_ENTRIES_MAX};

/// Largest number of record ids in a signal.
pub(crate) const IDS_MAX: usize = DIGEST_ENTRIES_MAX - 1;

/// The kinds of signals, with their markers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u64)]
pub(crate) enum Signal {
    /// Asks a neighbour whether it takes part in the tree. Any signal confirms that.
    Link = u64::from_be_bytes(*b"tree:lnk"),
    /// Announces records that the sender has.
    IHave = u64::from_be_bytes(*b"tree:hav"),
    /// Requests records, and asks the receiver to push later ones.
    Graft = u64::from_be_bytes(*b"tree:grf"),
    /// Takes a graft back.
    Prune = u64::from_be_bytes(*b"tree:prn"),
    /// Asks the receiver to begin anti-entropy with a member. The key hash of that member takes the place of a record id.
    Relay = u64::from_be_bytes(*b"tree:rly"),
}

impl Signal {
    pub(crate) fn encode(self, ids: &[RecordId]) -> Body<'static> {
        debug_assert!(ids.len() <= IDS_MAX);
        Body::Delta(Ask::Keys([self as u64].into_iter().chain(ids.iter().map(|id| id.0)).collect()))
    }

    /// `None` for any other message.
    pub(crate) fn decode(body: &Body<'_>) -> Option<(Self, Vec<RecordId>)> {
        let Body::Delta(Ask::Keys(keys)) = body else { return None };
        let (marker, ids) = keys.split_first()?;
        let all = [Self::Link, Self::IHave, Self::Graft, Self::Prune, Self::Relay];
        let signal = all.into_iter().find(|signal| *signal as u64 == *marker)?;
        Some((signal, ids.iter().copied().map(RecordId).collect()))
    }
}
