//! The states that JSON and tables show as one word. Code decides by these types, and never by their words.

use std::fmt;

use ringway_control::ownership::Role;
use ringway_control::{Impairment, MemberKind, OrderPhase};
use ringway_gossip::State;
use ringway_topology::{Health, Ownership};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Declares an enum whose variants have the same word in JSON and in tables.
macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $word:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $word)] $variant,)+
        }

        impl $name {
            /// The word in JSON and in tables.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }
    };
}

words! {
    /// Whether a node or another member runs.
    NodeHealth {
        /// It responds.
        Alive = "alive",
        /// It has missed a probe.
        Suspect = "suspect",
        /// It does not respond.
        Dead = "dead",
        /// It has stopped in order.
        Left = "left",
        /// It has not been seen yet.
        Unknown = "unknown",
    }
}

words! {
    /// Whether a node is meant to own partitions.
    NodePhase {
        /// It is in the placement.
        Active = "active",
        /// It is drained.
        Leaving = "leaving",
        /// It is given up.
        Evicted = "evicted",
    }
}

words! {
    /// What a member of the gossip group is.
    MemberRole {
        /// It owns partitions.
        Node = "node",
        /// It only routes.
        Router = "router",
        /// Its record has not arrived.
        Unknown = "unknown",
    }
}

words! {
    /// What a storage node is for one partition.
    PartitionRole {
        /// It is no longer an owner.
        Former = "former",
        /// It receives a copy, and is not an owner yet.
        Joiner = "joiner",
        /// It serves the partition.
        Primary = "primary",
        /// It follows the primary.
        Replica = "replica",
        /// It has promised a ballot for the next epoch, and waits for that epoch.
        Sealed = "sealed",
        /// It is elected, and does not serve yet.
        TakingOffice = "taking_office",
    }
}

words! {
    /// Whether a store behind a companion takes requests.
    StoreState {
        /// It does.
        Serving = "serving",
        /// It runs, and does not serve yet.
        Waiting = "waiting",
        /// The store or its companion does not run.
        Down = "down",
    }
}

words! {
    /// How the owners of a partition are decided.
    OwnershipMode {
        /// They follow from the placement.
        Derived = "derived",
        /// The nodes agree on them.
        Claimed = "claimed",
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

impl From<State> for NodeHealth {
    fn from(value: State) -> Self {
        match value {
            State::Alive => Self::Alive,
            State::Suspect => Self::Suspect,
            State::Dead => Self::Dead,
            State::Left => Self::Left,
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

impl From<Role> for PartitionRole {
    fn from(value: Role) -> Self {
        match value {
            Role::Primary => Self::Primary,
            Role::TakingOffice => Self::TakingOffice,
            Role::Replica => Self::Replica,
            Role::Sealed => Self::Sealed,
            Role::Joiner => Self::Joiner,
            Role::Former => Self::Former,
        }
    }
}

impl From<Ownership> for OwnershipMode {
    fn from(value: Ownership) -> Self {
        match value {
            Ownership::Derived => Self::Derived,
            Ownership::Claimed => Self::Claimed,
        }
    }
}

impl From<OwnershipMode> for Ownership {
    fn from(value: OwnershipMode) -> Self {
        match value {
            OwnershipMode::Derived => Self::Derived,
            OwnershipMode::Claimed => Self::Claimed,
        }
    }
}

impl From<Option<MemberKind>> for MemberRole {
    fn from(value: Option<MemberKind>) -> Self {
        match value {
            Some(MemberKind::Node) => Self::Node,
            Some(MemberKind::Router) => Self::Router,
            None => Self::Unknown,
        }
    }
}

pub(super) fn write_impairment<S: Serializer>(
    value: &Option<Impairment>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    value.map(Impairment::as_str).serialize(serializer)
}

/// A newer node may name an impairment that this program does not know.
pub(super) fn read_impairment<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Impairment>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.as_deref().and_then(Impairment::named))
}
