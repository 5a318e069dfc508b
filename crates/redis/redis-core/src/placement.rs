//! The server of each key under one layout.

use std::time::Duration;

use ringway_control::backends::{Backend, BackendPlane, BackendPlaneOptions, Observation};
use ringway_resp::keys::KeyRules;
use ringway_topology::{ClusterSettings, KeyHasher, Partition};

use crate::layout::Layout;

/// A layout with the owners of its partitions.
#[derive(Debug)]
pub(crate) struct Placement {
    pub(crate) layout: Layout,
    pub(crate) rules: KeyRules,
    hasher: KeyHasher,
    /// The position of each partition's owner among the layout's servers.
    pub(crate) owners: Vec<u16>,
}

/// The position in `servers` of each partition's owner.
///
/// *Cost*: one placement.
#[must_use]
pub fn place(settings: &ClusterSettings, servers: &[Backend]) -> Vec<Option<usize>> {
    let Some(first) = servers.first() else { return Vec::new() };
    let options = BackendPlaneOptions {
        settings: settings.clone(),
        id: first.id.clone(),
        admin: None,
        version: String::new(),
        source: String::new(),
        is_fixed: true,
        hold_removed: Duration::ZERO,
        checks: None,
        seed: 0,
    };
    let mut plane = BackendPlane::new(options, Duration::ZERO);
    plane.handle_observation(Duration::ZERO, Observation::Backends(servers.to_vec()));
    let Some(map) = plane.poll_publish() else { return Vec::new() };
    let positions: Vec<_> =
        map.nodes().iter().map(|node| servers.iter().position(|server| server.id == node.id)).collect();
    let owner = |partition| positions[usize::from(map.owners(Partition(partition)).primary()?.0)];
    (0..settings.partitions.get()).map(owner).collect()
}

impl Placement {
    /// `own` has the settings that a layout does not store. `None` if the layout's placement is unknown, or leaves a
    /// partition without an owner.
    pub(crate) fn new(own: &ClusterSettings, layout: &Layout) -> Option<Self> {
        let settings = layout.settings(own)?;
        // The layout has all that places a server, so any distinct addresses do.
        let addresses = layout.servers.keys().cloned().zip((1..).map(|port| ([127, 0, 0, 1], port).into()));
        let owners = place(&settings, &layout.members(&addresses.collect())).into_iter();
        let owners: Vec<u16> = owners.map(|owner| Some(owner? as u16)).collect::<Option<_>>()?;
        (owners.len() == settings.partitions.get() as usize).then(|| Self {
            layout: layout.clone(),
            rules: layout.rules(),
            hasher: KeyHasher::new(&settings),
            owners,
        })
    }

    #[inline]
    pub(crate) fn partition_of(&self, database: u8, key: &[u8]) -> u32 {
        self.hasher.partition_of(self.rules.hash(&self.hasher, database, key)).0
    }
}
