//! The part of a record that says how far a move is. Each change of it is a new edition, which the source decides.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::layout::Layout;
use crate::record::Stamp;

/// The switch must be sent within this time after a hold was proposed, unless that hold is long.
const SHORT_HOLD_TIME_MAX: Duration = Duration::from_millis(2_200);
/// A move pauses itself after this many long holds in a row without a switch.
const LONG_HOLDS_MAX: u32 = 3;

/// What an operator allows a move to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MoveOptions {
    /// The longest time for which a large key may make commands wait. `None`: as before, or [`Self::HOLD_MAX_DEFAULT`].
    pub hold_max: Option<Duration>,
    /// The servers are caches: a key may be lost, and its former value must not return.
    pub allows_eviction: bool,
    /// The targets may delete hidden keys that the move would make visible.
    pub deletes_hidden_keys: bool,
    /// The move may begin although scripts in use may build keys.
    pub allows_scripts: bool,
}

impl MoveOptions {
    /// The same as the default of `hold.time`.
    pub const HOLD_MAX_DEFAULT: Duration = Duration::from_secs(10);
    /// The least and the greatest [`Self::hold_max`].
    pub(crate) const HOLD_MAX_RANGE: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(60)];

    /// Whether the operator has given up the keys that no client finds. A cache may lose any key.
    pub(crate) fn gives_up_hidden_keys(self) -> bool {
        self.deletes_hidden_keys || self.allows_eviction
    }
}

/// A move from [`Self::former`] to the layout of the record. Servers store its JSON, so the fields must keep their names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Move {
    /// A target with an earlier version of the record lacks keys that it owns. 0 before the first switch of a pair.
    /// This field is the first, so that a switch prevails over a cancelled hold of the same version.
    pub(crate) copied_in: u64,
    pub(crate) kind: Kind,
    pub(crate) former: Layout,
    /// The server of some partitions in the former layout, and in the new one. Pairs move in the order of their names.
    pub(crate) pair: [String; 2],
    /// The pair's partitions below this one are at its second server.
    pub(crate) boundary: u32,
    /// The boundary at which the source has last owned all keys that it stores.
    pub(crate) origin: u32,
    pub(crate) stage: Stage,
    /// The target had none of the pair's keys before the first copy. Only a move that must know this looks.
    pub(crate) is_compared: bool,
    /// The [`Self::copied_in`] of the copies that the target has lost during the clean-up, once an operator has accepted that
    /// loss. Either server may have the last copy of a key, so the target is not emptied before the pair is copied again.
    pub(crate) accepted_loss: Option<u64>,
    /// The move is being taken back.
    pub(crate) is_reversed: bool,
    pub(crate) is_paused: bool,
    /// The token of the one attempt that may write at the source and at the target.
    pub(crate) mover: Option<u64>,
    /// The edition in which each server has last lost keys. Its connections have that name. Missing: this edition.
    pub(crate) stamps: BTreeMap<String, Stamp>,
    pub(crate) progress: Progress,
    /// A record that 0.2.0 has written lacks this field and the next three.
    #[serde(default)]
    pub(crate) hold_max_ms: Option<u64>,
    #[serde(default)]
    pub(crate) allows_eviction: bool,
    /// The number of long holds that have begun since the last switch.
    #[serde(default)]
    pub(crate) long_holds: u32,
    /// The estimated time of the copy in the last of them.
    #[serde(default)]
    pub(crate) copy_ms: u64,
    /// The move pauses itself instead of deleting a hidden key.
    #[serde(default)]
    pub(crate) keeps_hidden_keys: bool,
    /// The `master_replid` of the source at the beginning of the last hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) held_in_history: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    /// Keys move from their places in the former layout.
    Layouts,
    /// Keys move from wherever they are. The former layout only names the servers, so no key can be served meanwhile.
    MovingIn,
    /// Each server is a pair of its own, and deletes the keys that it does not own.
    Sweep,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    Copying,
    /// The source takes no connection, while the last keys of a range are copied.
    Held,
    /// The target owns all partitions of the pair, and the source deletes its copies.
    Cleaning,
    /// Only the commit of the final layout is left.
    Done,
}

/// What all proxies show about a move. No decision about keys depends on it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// A key counts each time that it is copied.
    pub(crate) copied_keys: u64,
    pub(crate) copied_bytes: u64,
    /// The share of the source's keys that the running attempt has examined, in percent.
    pub(crate) scanned_percent: u8,
    pub(crate) longest_hold_ms: u64,
    /// Why the last attempt has ended early.
    pub(crate) problem: Option<String>,
    /// The number of attempts in a row that have ended early.
    pub(crate) failures: u32,
}

impl Move {
    pub(super) fn new(kind: Kind, former: Layout, pair: [String; 2]) -> Self {
        Self {
            copied_in: 0,
            kind,
            former,
            pair,
            boundary: 0,
            origin: 0,
            stage: Stage::Copying,
            is_compared: false,
            accepted_loss: None,
            is_reversed: false,
            is_paused: false,
            mover: None,
            stamps: BTreeMap::new(),
            progress: Progress::default(),
            hold_max_ms: None,
            // A sweep copies no key.
            allows_eviction: kind == Kind::Sweep,
            long_holds: 0,
            copy_ms: 0,
            keeps_hidden_keys: kind == Kind::Layouts,
            held_in_history: None,
        }
    }

    /// The same state with the options that an operator has given.
    pub(crate) fn with(&self, options: MoveOptions) -> Self {
        Self {
            hold_max_ms: options.hold_max.map(|time| time.as_millis() as u64).or(self.hold_max_ms),
            allows_eviction: options.allows_eviction || self.allows_eviction,
            keeps_hidden_keys: self.keeps_hidden_keys && !options.gives_up_hidden_keys(),
            ..self.clone()
        }
    }

    /// Whether the target must be searched for hidden keys first. No key of the pair has been copied then.
    pub(crate) fn awaits_search(&self) -> bool {
        self.keeps_hidden_keys && !self.is_compared
    }

    /// The operator's limit of a long hold.
    pub(crate) fn hold_max(&self) -> Duration {
        self.hold_max_ms
            .map_or(MoveOptions::HOLD_MAX_DEFAULT, Duration::from_millis)
            .min(MoveOptions::HOLD_MAX_RANGE[1])
    }

    /// Whether large keys are being copied in a hold.
    pub(crate) fn is_held_long(&self) -> bool {
        self.stage == Stage::Held && self.long_holds > 0
    }

    /// The time from the proposal of the present hold to the last moment of its switch. Commands wait that long if the
    /// mover dies, so only a repeated hold takes all that the operator allows.
    pub(super) fn hold_time(&self) -> Duration {
        let needed = if self.long_holds > 1 {
            Duration::MAX
        } else {
            SHORT_HOLD_TIME_MAX + Duration::from_millis(self.copy_ms)
        };
        if self.is_held_long() { needed.min(self.hold_max()) } else { SHORT_HOLD_TIME_MAX }
    }

    /// Whether the move has paused itself, because further attempts would only block the servers.
    pub(crate) fn has_given_up(&self) -> bool {
        self.is_paused && self.long_holds >= LONG_HOLDS_MAX
    }

    /// The state in which the move waits for an operator to remove this problem.
    pub(super) fn given_up(&self, problem: String) -> Self {
        let progress =
            Progress { problem: Some(problem), failures: self.progress.failures.max(1), ..self.progress };
        Self { long_holds: LONG_HOLDS_MAX, progress, ..self.clone() }.released()
    }

    /// The state in which the move begins its next attempt at once.
    pub(super) fn resumed(&self) -> Self {
        let progress = Progress { problem: None, failures: 0, ..self.progress };
        Self { is_paused: false, long_holds: 0, progress, ..self.released() }
    }

    /// The server that gives keys away.
    pub(crate) fn source(&self) -> &str {
        &self.pair[usize::from(self.is_reversed)]
    }

    /// The server that gets keys.
    pub(crate) fn target(&self) -> &str {
        &self.pair[usize::from(!self.is_reversed)]
    }

    pub(crate) fn holds(&self, server: &str) -> bool {
        self.stage == Stage::Held && self.source() == server
    }

    /// Whether a server with this version of the record has lost keys that the source has given it. A cache does without
    /// them, because the source's copies may be outdated.
    pub(crate) fn is_missing_at(&self, server: &str, version: u64) -> bool {
        self.target() == server && version < self.copied_in && !self.allows_eviction
    }

    /// Whether the source may take lost keys back. Once it has begun to delete them, an operator must accept the loss,
    /// because the target's data may still be restored. `of_target` is in the target's own record.
    pub(crate) fn may_revert(&self, of_target: Option<&Self>) -> bool {
        self.stage != Stage::Cleaning
            || of_target.is_some_and(|own| own.accepted_loss == Some(self.copied_in))
    }

    /// The same state without a mover and without a hold.
    pub(super) fn released(&self) -> Self {
        let stage = if self.stage == Stage::Held { Stage::Copying } else { self.stage };
        let is_paused = self.is_paused || self.long_holds >= LONG_HOLDS_MAX;
        Self { stage, mover: None, is_paused, ..self.clone() }
    }

    /// The same routing, with the other direction. The former target must have all its keys.
    pub(super) fn reversed(&self) -> Self {
        Self {
            is_reversed: !self.is_reversed,
            origin: self.boundary,
            accepted_loss: None,
            copied_in: 0,
            long_holds: 0,
            stage: Stage::Copying,
            progress: Progress { problem: None, failures: 0, scanned_percent: 0, ..self.progress },
            ..self.released()
        }
    }

    /// The state in which the source owns again what the target has lost. `of_target` is in the target's own record.
    pub(crate) fn reverted(&self, of_target: Option<&Self>) -> Self {
        let course = |state: &Self| (state.pair.clone(), state.is_reversed, state.origin);
        let (low, high) = (self.origin.min(self.boundary), self.origin.max(self.boundary));
        let kept =
            of_target.filter(|own| course(own) == course(self) && (low..=high).contains(&own.boundary));
        let (boundary, copied_in) = kept.map_or((self.origin, 0), |own| (own.boundary, own.copied_in));
        let accepted_loss =
            if self.stage == Stage::Cleaning { Some(self.copied_in) } else { self.accepted_loss };
        Self {
            boundary,
            copied_in,
            accepted_loss,
            stage: Stage::Copying,
            stamps: BTreeMap::new(),
            ..self.released()
        }
    }
}
