//! The name of a backend that holds from map to map.

use ringway_topology::{KeyHasher, Map, NodeId, NodeIndex, REPLICAS_MAX};

/// A server that may have state of the client in memory, by the hash of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PreferredServer(pub u64);

impl PreferredServer {
    /// The hash that stands for a server's name, which clients should not learn.
    #[must_use]
    pub fn hash_of(map: &Map, server: &NodeId) -> u64 {
        KeyHasher::new(map.settings()).hash_name(server)
    }

    /// The server at this index of a map.
    #[must_use]
    pub fn at(map: &Map, index: NodeIndex) -> Option<Self> {
        map.node(index).map(|node| Self(Self::hash_of(map, &node.id)))
    }

    /// This server and then the `owners`. `None` if the server is not listed, or is the first owner.
    #[cold]
    #[must_use]
    pub fn before(self, map: &Map, owners: &[NodeIndex]) -> Option<Vec<NodeIndex>> {
        let server = self.find(map, owners)?;
        let others = owners.iter().copied().filter(|owner| *owner != server);
        (owners.first() != Some(&server))
            .then(|| std::iter::once(server).chain(others).take(REPLICAS_MAX).collect())
    }

    /// This server, if it is listed.
    ///
    /// *Cost*: a hash of each server's name until the server is found, which is usually the first of the `owners`.
    #[must_use]
    pub fn find(self, map: &Map, owners: &[NodeIndex]) -> Option<NodeIndex> {
        let all_nodes = (0..map.nodes().len()).map(|index| NodeIndex(index as u16));
        let is_server =
            |index: &NodeIndex| map.node(*index).is_some_and(|node| Self::hash_of(map, &node.id) == self.0);
        owners.iter().copied().chain(all_nodes).find(is_server)
    }
}
