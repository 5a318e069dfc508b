//! Clients with a session, one at each router. Whichever owner answers, a session must read its own writes, and must
//! never read an older state than before.

use std::collections::BTreeMap;

use ringway_ownership::{Position, Visible};
use ringway_topology::Partition;

use crate::network::ProcessIndex;

/// What a session has seen of a partition.
#[derive(Debug, Clone, Copy, Default)]
struct SessionPosition {
    /// Position in the session token.
    token: Option<Position>,
    /// Newest state that the client has read.
    seen: Option<Position>,
}

/// The sessions of all routers.
#[derive(Debug, Default)]
pub(super) struct Sessions(BTreeMap<(ProcessIndex, Partition), SessionPosition>);

impl Sessions {
    /// Whether an owner may answer a read of the session.
    pub(super) fn admit(&self, router: ProcessIndex, partition: Partition, visible: Visible) -> bool {
        let position = self.0.get(&(router, partition)).copied().unwrap_or_default();
        position.token.is_none_or(|token| visible.at_least >= token)
    }

    /// Records that a write of the client was applied.
    pub(super) fn record_write(&mut self, router: ProcessIndex, partition: Partition, visible: Visible) {
        let position = self.0.entry((router, partition)).or_default();
        position.token = position.token.max(Some(visible.at_most));
    }

    /// Records that an owner answered a read with this state. Returns the newest state that the client has read before,
    /// if that is newer.
    pub(super) fn read(
        &mut self,
        router: ProcessIndex,
        partition: Partition,
        visible: Visible,
        state: Position,
    ) -> Option<Position> {
        let position = self.0.entry((router, partition)).or_default();
        position.token = position.token.max(Some(visible.at_most));
        let newer = position.seen.filter(|seen| *seen > state);
        position.seen = position.seen.max(Some(state));
        newer
    }
}
