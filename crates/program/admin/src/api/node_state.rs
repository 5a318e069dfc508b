//! The health and the phase of a node or backend, as JSON.

use std::fmt;

use ringway_control::OrderPhase;
use ringway_topology::Health;
use serde::{Deserialize, Serialize};

/// Whether a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeHealth {
    /// It responds.
    Alive,
    /// It has missed a probe.
    Suspect,
    /// It does not respond.
    Dead,
    /// It has stopped in order.
    Left,
    /// It has not been seen yet.
    Unknown,
}

impl NodeHealth {
    /// The word in JSON and in tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
            Self::Left => "left",
            Self::Unknown => "unknown",
        }
    }
}

impl From<Health> for NodeHealth {
    fn from(value: Health) -> Self {
        match value {
            Health::Alive => Self::Alive,
            Health::Suspect => Self::Suspect,
            Health::Dead => Self::Dead,
            Health::Left => Self::Left,
            Health::Unknown => Self::Unknown,
        }
    }
}

impl fmt::Display for NodeHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Whether a node is meant to own partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodePhase {
    /// It is in the placement.
    Active,
    /// It is drained.
    Leaving,
    /// It is given up.
    Evicted,
}

impl NodePhase {
    /// The word in JSON and in tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Leaving => "leaving",
            Self::Evicted => "evicted",
        }
    }
}

impl From<OrderPhase> for NodePhase {
    fn from(value: OrderPhase) -> Self {
        match value {
            OrderPhase::Active => Self::Active,
            OrderPhase::Leaving => Self::Leaving,
            OrderPhase::Evicted => Self::Evicted,
        }
    }
}

impl fmt::Display for NodePhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
