//! Whether a backend is usable. Every choice by load asks [`usability`]: `busy`, `spread`, and requests without a key.

use std::time::Duration;

use ringway_topology::{Health, Map, NodeIndex, Phase};

use crate::pick::{HealthView, NodeLoads};

/// Which requests a choice by load may give to a backend. Each variant includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Usability {
    /// The backend is down, or it is spared because it only fails.
    Unusable,
    /// The backend is suspect or not active. It keeps the keys whose state it has.
    KnownKeys,
    /// The backend is ejected, but still has successes. It takes new keys, as it does without a choice by load.
    NewKeys,
    /// The backend is healthy. It also takes requests without a key, and the reads of other backends' hot keys.
    AllRequests,
}

/// Judges a backend by the map, and by what this process has seen of it. With [`HealthView::Ignored`], a dead backend
/// counts as alive.
#[inline]
#[must_use]
pub fn usability(
    (map, health): (&Map, HealthView),
    node: NodeIndex,
    loads: &impl NodeLoads,
    now: Duration,
) -> Usability {
    let Some(entry) = map.node(node) else { return Usability::Unusable };
    if !health.admits(map, node) || loads.is_spared(node, now) {
        Usability::Unusable
    } else if entry.health == Health::Suspect || entry.phase != Phase::Active {
        Usability::KnownKeys
    } else if !loads.admits(node, now) {
        Usability::NewKeys
    } else {
        Usability::AllRequests
    }
}
