//! Everything that determines the server of a key.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ringway_control::backends::{Backend, RING_NAME_LABEL};
use ringway_resp::keys::{DATABASES, KeyHash, KeyRules};
use ringway_topology::{ClusterSettings, NodeId, PartitionCount, Weight};
use serde::{Deserialize, Serialize};

/// The placement, the rules for keys and the servers. Servers store its JSON, so the fields must keep their names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// The settings of the placement, as they are written in a pool.
    pub(crate) placement: String,
    pub(crate) hash: String,
    pub(crate) together: Vec<Vec<String>>,
    pub(crate) spread_databases: Vec<u8>,
    pub(crate) servers: BTreeMap<String, Share>,
}

/// What determines the partitions of a server, besides its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Share {
    weight: u32,
    zone: Option<String>,
    ring_name: Option<String>,
}

impl Layout {
    /// The layout that these settings ask for. Drained servers get no keys.
    pub(crate) fn new(settings: &ClusterSettings, rules: &KeyRules, listed: &[Backend]) -> Self {
        let share = |backend: &Backend| Share {
            weight: backend.weight.get(),
            zone: backend.zone.as_ref().map(ToString::to_string),
            // A ring places a server by its address unless it has a name, and the address changes with the leader.
            ring_name: settings.algorithm.ring().and_then(|ring| {
                backend.metadata.get(RING_NAME_LABEL).cloned().or_else(|| ring.default_name(backend.address))
            }),
        };
        let active = listed.iter().filter(|backend| !backend.drain);
        let ClusterSettings { algorithm, partitions, hash_seed, epsilon_ppm, .. } = settings;
        Self {
            placement: format!(
                "placement: {algorithm}, partitions: {}, hash_seed: {hash_seed}, epsilon_ppm: {epsilon_ppm}",
                partitions.get()
            ),
            hash: rules.hash.to_string(),
            together: rules.together.clone(),
            spread_databases: (0..DATABASES).filter(|database| rules.is_spread(*database)).collect(),
            servers: active.map(|backend| (backend.id.to_string(), share(backend))).collect(),
        }
    }

    /// Gives the servers of `stored` their zones from there. A key has one owner, which no zone changes. So a new zone in the
    /// list needs no commit.
    pub(crate) fn keep_zones_of(&mut self, stored: &Self) {
        for (name, share) in &mut self.servers {
            if let Some(stored) = stored.servers.get(name) {
                share.zone.clone_from(&stored.zone);
            }
        }
    }

    /// `own` with the placement of this layout. `None` if a later version has written it.
    pub(crate) fn settings(&self, own: &ClusterSettings) -> Option<ClusterSettings> {
        let fields: Vec<_> =
            self.placement.split(", ").map(|field| field.split_once(": ")).collect::<Option<_>>()?;
        let [
            ("placement", algorithm),
            ("partitions", partitions),
            ("hash_seed", seed),
            ("epsilon_ppm", epsilon),
        ] = fields[..]
        else {
            return None;
        };
        Some(ClusterSettings {
            algorithm: algorithm.parse().ok()?,
            partitions: PartitionCount::new(partitions.parse().ok()?)?,
            hash_seed: seed.parse().ok()?,
            epsilon_ppm: epsilon.parse().ok()?,
            ..own.clone()
        })
    }

    pub(crate) fn rules(&self) -> KeyRules {
        KeyRules {
            hash: if self.hash == KeyHash::Redis.to_string() { KeyHash::Redis } else { KeyHash::Placement },
            together: self.together.clone(),
            spread: std::array::from_fn(|database| self.spread_databases.contains(&(database as u8))),
        }
    }

    /// Whether two layouts differ at most in their servers.
    pub(crate) fn has_rules_of(&self, other: &Self) -> bool {
        (&self.placement, &self.hash, &self.together, &self.spread_databases)
            == (&other.placement, &other.hash, &other.together, &other.spread_databases)
    }

    /// What `wanted` changes, in words.
    pub(crate) fn changes(&self, wanted: &Self) -> Vec<String> {
        let added = wanted.servers.keys().filter(|name| !self.servers.contains_key(*name));
        let mut changes: Vec<String> = added.map(|name| format!("{name} is new and gets no keys")).collect();
        for (name, share) in &self.servers {
            match wanted.servers.get(name) {
                None => changes.push(format!("{name} is taken out or drained, and keeps its keys")),
                Some(other) if other != share && self.placement == wanted.placement => {
                    changes.push(format!("{name} keeps its weight and ring name"))
                }
                Some(_) => {}
            }
        }
        if self.placement != wanted.placement {
            changes.push(format!(
                "the keys were placed with `{}`, and the pool has `{}`",
                self.placement, wanted.placement
            ));
        }
        let settings = [
            ("hash", self.hash != wanted.hash),
            ("together", self.together != wanted.together),
            ("databases", self.spread_databases != wanted.spread_databases),
        ];
        changes.extend(
            settings
                .iter()
                .filter(|(_, differs)| *differs)
                .map(|(name, _)| format!("`redis.{name}` stays as it was")),
        );
        changes
    }

    /// The servers that keys are placed on, at these addresses. A server with invalid settings is left out.
    pub(crate) fn members(&self, addresses: &BTreeMap<String, SocketAddr>) -> Vec<Backend> {
        let member = |(name, share): (&String, &Share)| {
            Some(Backend {
                id: NodeId::new(name).ok()?,
                address: *addresses.get(name)?,
                host: None,
                weight: Weight::new(share.weight)?,
                zone: share.zone.as_ref().map(|zone| zone.parse()).transpose().ok()?,
                drain: false,
                metadata: share
                    .ring_name
                    .iter()
                    .map(|name| (RING_NAME_LABEL.to_owned(), name.clone()))
                    .collect(),
                facts: Default::default(),
            })
        };
        self.servers.iter().filter_map(member).collect()
    }
}
