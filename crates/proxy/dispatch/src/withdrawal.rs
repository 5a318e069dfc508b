//! When a waiting request or a tunnel, such as a subscription, must end because its node should no longer serve it.

use std::cell::Cell;
use std::future::pending;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ringway_choice::HealthView;
use ringway_net::random::ordered;
use ringway_topology::{Health, Map, NodeId, NodeIndex, Partition};
use tokio::time::{Instant, timeout_at};

use crate::nodes::Node;
use crate::pool::Pool;

/// Whether a node still serves a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeState {
    Serves,
    /// The node counts as dead, so that new requests go to other nodes.
    Dead,
    /// Requests for the partition go to other nodes for good.
    Replaced,
    /// The node has left the list, and keeps its last state.
    Unlisted,
}

/// The node of a tunnel, as the map names it.
struct TunnelNode {
    id: NodeId,
    addr: SocketAddr,
    /// The tunnel's partition. `None`: the tunnel stays while the node is listed.
    partition: Option<Partition>,
    /// The node was the primary when the tunnel was opened. A tunnel to a replica, opened by an `any` read, stays until
    /// the node is no longer an owner. The node may become the primary meanwhile.
    was_primary: bool,
    dead_percent_max: u32,
    /// The tunnel stays when its node leaves the list.
    outlives_listing: bool,
}

impl TunnelNode {
    /// The node's position among the partition's owners.
    fn position(&self, map: &Map) -> Option<usize> {
        let is_node = |index: &NodeIndex| {
            map.node(*index).is_some_and(|node| node.id == self.id && node.data == self.addr)
        };
        match self.partition {
            Some(partition) => map.owners(partition).as_slice().iter().position(is_node),
            None => map.node_by_id(&self.id).is_some_and(|(index, _)| is_node(&index)).then_some(0),
        }
    }

    fn state(&self, map: &Map) -> NodeState {
        match self.position(map) {
            None if self.outlives_listing && map.node_by_id(&self.id).is_none() => {
                return NodeState::Unlisted;
            }
            None => return NodeState::Replaced,
            Some(1..) if self.was_primary => return NodeState::Replaced,
            Some(_) => {}
        }
        let is_avoided = match map.node_by_id(&self.id).map(|(_, node)| node.health) {
            Some(Health::Dead) => HealthView::judge(map, self.dead_percent_max) == HealthView::Trusted,
            health => health == Some(Health::Left),
        };
        if is_avoided { NodeState::Dead } else { NodeState::Serves }
    }
}

impl Pool {
    /// The health of a node, if it is listed.
    pub fn health_of(&self, node: &Node) -> Option<Health> {
        self.with_map(|map| map.node_by_id(&node.id).map(|(_, entry)| entry.health))
    }

    /// Whether an ordinary server has stopped, moved or left the list since it was chosen. A request that has waited must
    /// then not be sent, because the address may belong to a foreign server.
    #[cold]
    #[must_use]
    pub fn has_withdrawn(&self, node: &Node) -> bool {
        let is_in_use = |map: &Map| {
            map.node_by_id(&node.id).is_some_and(|(_, it)| it.data == node.addr && it.health != Health::Left)
        };
        self.is_plain && !self.with_map(is_in_use)
    }

    /// Completes when the tunnel to this node must end: requests for the partition go to another node, or the node is
    /// dead and silent. With no partition, the first condition is that the node is no longer listed. `has_received`
    /// becomes `true` when the node sends bytes.
    ///
    /// `silence_max`: how long a node that counts as dead may send nothing before its tunnels end. Its health checks can be
    /// wrong, so a tunnel in which the node still sends stays open.
    ///
    /// `outlives_listing`: the tunnel also stays at a node that was alive when it left the list.
    pub fn withdrawal(
        &self,
        partition: Option<Partition>,
        node: Option<&Node>,
        has_received: Rc<Cell<bool>>,
        silence_max: Duration,
        outlives_listing: bool,
    ) -> Pin<Box<dyn Future<Output = ()>>> {
        let Some(node) = node else { return Box::pin(pending()) };
        let dead_percent_max = self.dead_percent_max;
        let (id, addr) = (node.id.clone(), node.addr);
        let mut node =
            TunnelNode { id, addr, partition, was_primary: false, dead_percent_max, outlives_listing };
        node.was_primary = self.with_map(|map| node.position(map)) == Some(0);
        // The future has its own reader of the map, because a tunnel outlives the state of the pool that opened it.
        let (mut reader, mut map_changes) = (self.map_reader(), self.map_changes.clone());
        let open = self.source.begin_tunnel();
        Box::pin(async move {
            let _open = open;
            let mut silent_until = None;
            loop {
                // Must come before the map is read. Otherwise a change in between would be missed.
                map_changes.mark_unchanged();
                let change = match node.state(reader.load()) {
                    NodeState::Replaced => return,
                    NodeState::Serves => {
                        silent_until = None;
                        ordered(map_changes.changed()).await
                    }
                    NodeState::Unlisted if silent_until.is_none() => ordered(map_changes.changed()).await,
                    NodeState::Dead | NodeState::Unlisted => {
                        let until = *silent_until.get_or_insert_with(|| {
                            has_received.set(false);
                            Instant::now() + silence_max
                        });
                        match timeout_at(until, ordered(map_changes.changed())).await {
                            Ok(change) => change,
                            Err(_) if !has_received.get() => return,
                            Err(_) => {
                                silent_until = None;
                                Ok(())
                            }
                        }
                    }
                };
                if change.is_err() {
                    pending::<()>().await;
                }
            }
        })
    }
}
