//! The health of every node of the map, as the gossip group sees it.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_gossip::{Gossip, State};
use ringway_topology::{Health, NodeId};

/// A node that has a record (from a peer or from disk) but was never seen counts as unknown for this long. Afterwards
/// it counts as dead.
pub const UNSEEN_TIME: Duration = Duration::from_secs(10);

/// The nodes that have a record and are not in the gossip group.
///
/// Gossip does not probe such nodes, so gossip would never declare them dead. Without this list a node that stays away
/// when the whole cluster restarts would count as unknown for ever.
#[derive(Debug, Default)]
pub(crate) struct HealthBook {
    unseen: BTreeMap<NodeId, Unseen>,
    due: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum Unseen {
    /// The node has not been seen. The wait for it began at this time.
    Since(Duration),
    /// The node was seen, died or left, and was forgotten by gossip.
    Forgotten,
}

impl HealthBook {
    /// The health of every node at `now`.
    pub(crate) fn node_health<'a>(
        &mut self,
        now: Duration,
        gossip: &Gossip,
        nodes: impl Iterator<Item = &'a NodeId>,
    ) -> BTreeMap<NodeId, Health> {
        let states: BTreeMap<&str, State> =
            gossip.members().map(|member| (member.id, member.state)).collect();
        let mut previous = std::mem::take(&mut self.unseen);
        self.due = None;
        nodes
            .map(|id| {
                let health = match states.get(id.as_str()) {
                    Some(State::Alive) => Health::Alive,
                    Some(State::Suspect) => Health::Suspect,
                    Some(State::Dead) => Health::Dead,
                    Some(State::Left) => Health::Left,
                    None => self.health_of_unseen(now, id, previous.remove(id)),
                };
                (id.clone(), health)
            })
            .collect()
    }

    fn health_of_unseen(&mut self, now: Duration, id: &NodeId, previous: Option<Unseen>) -> Health {
        let unseen = previous.unwrap_or(Unseen::Since(now));
        self.unseen.insert(id.clone(), unseen);
        match unseen {
            Unseen::Since(since) if now < since + UNSEEN_TIME => {
                let due = since + UNSEEN_TIME;
                self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
                Health::Unknown
            }
            Unseen::Since(_) | Unseen::Forgotten => Health::Dead,
        }
    }

    /// Records that gossip forgot a member, so that it counts as dead and not as never seen.
    pub(crate) fn note_forgotten(&mut self, id: &str) {
        if let Ok(id) = NodeId::new(id) {
            self.unseen.insert(id, Unseen::Forgotten);
        }
    }

    /// When the next unseen node counts as dead, as of the last call of [`Self::node_health`].
    pub(crate) fn due(&self) -> Option<Duration> {
        self.due
    }
}
