//! The text of a state file: JSON with a format number and a checksum. Every later release must read format 1.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::str::FromStr;

use ringway_control::backends::{CommittedList, Layout, Share};
use ringway_topology::{ClusterSettings, Ownership, PartitionCount, Weight};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{KeyRouting, State};

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Document<S> {
    format: u32,
    /// XXH3 of `state` as compact JSON. A changed digit of a weight would otherwise move keys.
    checksum: String,
    state: S,
}

#[derive(Serialize, Deserialize)]
struct StoredState {
    lists: BTreeMap<String, StoredList>,
    table_rows: BTreeMap<String, usize>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    waiting_files: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    key_routing: KeyRouting,
}

#[derive(Serialize, Deserialize)]
struct StoredList {
    name: String,
    placement: String,
    partitions: u32,
    replicas: u8,
    hash_seed: u64,
    epsilon_ppm: u32,
    backends: BTreeMap<String, StoredShare>,
    waiting: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    addresses: BTreeMap<String, SocketAddr>,
}

#[derive(Serialize, Deserialize)]
struct StoredShare {
    weight: u32,
    zone: Option<String>,
    drain: bool,
    ring_name: Option<String>,
}

pub(super) fn encode(state: &State) -> String {
    let lists = state.lists.iter().map(|(section, list)| (section.clone(), StoredList::of(list))).collect();
    let state = StoredState {
        lists,
        table_rows: state.table_rows.clone(),
        waiting_files: state.waiting_files.clone(),
        key_routing: state.key_routing.clone(),
    };
    let document = Document { format: FORMAT, checksum: state.checksum(), state };
    serde_json::to_string_pretty(&document).expect("all keys are strings") + "\n"
}

/// *Errors*: why the text is no state.
pub(super) fn decode(text: &str) -> Result<State, String> {
    let document: Document<serde_json::Value> =
        serde_json::from_str(text).map_err(|error| error.to_string())?;
    if document.format != FORMAT {
        return Err(format!("it has format {}, and this version reads format {FORMAT}", document.format));
    }
    let state = StoredState::deserialize(document.state).map_err(|error| error.to_string())?;
    if state.checksum() != document.checksum {
        return Err("its checksum is wrong".to_owned());
    }
    let mut lists = BTreeMap::new();
    for (section, list) in state.lists {
        lists.insert(section, list.into_list()?);
    }
    Ok(State {
        lists,
        table_rows: state.table_rows,
        waiting_files: state.waiting_files,
        key_routing: state.key_routing,
    })
}

impl StoredState {
    fn checksum(&self) -> String {
        format!("{:016x}", xxh3_64(&serde_json::to_vec(self).expect("all keys are strings")))
    }
}

impl StoredList {
    fn of(CommittedList { layout, waiting, addresses }: &CommittedList) -> Self {
        let settings = &layout.settings;
        let backends = layout.backends.iter().map(|(id, share)| (id.to_string(), StoredShare::of(share)));
        Self {
            name: settings.name.to_string(),
            placement: settings.algorithm.to_string(),
            partitions: settings.partitions.get(),
            replicas: settings.replicas,
            hash_seed: settings.hash_seed,
            epsilon_ppm: settings.epsilon_ppm,
            backends: backends.collect(),
            waiting: waiting.iter().map(ToString::to_string).collect(),
            addresses: addresses.iter().map(|(id, address)| (id.to_string(), *address)).collect(),
        }
    }

    fn into_list(self) -> Result<CommittedList, String> {
        let settings = ClusterSettings {
            name: parse(&self.name)?,
            partitions: PartitionCount::new(self.partitions).ok_or("a number of partitions is invalid")?,
            replicas: self.replicas,
            hash_seed: self.hash_seed,
            epsilon_ppm: self.epsilon_ppm,
            algorithm: parse(&self.placement)?,
            ownership: Ownership::Derived,
        };
        let mut backends = BTreeMap::new();
        for (id, share) in self.backends {
            backends.insert(parse(&id)?, share.into_share()?);
        }
        let waiting = self.waiting.iter().map(|id| parse(id)).collect::<Result<_, _>>()?;
        let mut addresses = BTreeMap::new();
        for (id, address) in self.addresses {
            addresses.insert(parse(&id)?, address);
        }
        Ok(CommittedList { layout: Layout { settings, backends }, waiting, addresses })
    }
}

impl StoredShare {
    fn of(share: &Share) -> Self {
        Self {
            weight: share.weight.get(),
            zone: share.zone.as_ref().map(ToString::to_string),
            drain: share.is_drained,
            ring_name: share.ring_name.clone(),
        }
    }

    fn into_share(self) -> Result<Share, String> {
        Ok(Share {
            weight: Weight::new(self.weight).ok_or("a weight is invalid")?,
            zone: self.zone.as_deref().map(parse).transpose()?,
            is_drained: self.drain,
            ring_name: self.ring_name,
        })
    }
}

fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}
