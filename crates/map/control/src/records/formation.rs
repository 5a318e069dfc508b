//! The records from which a cluster forms: the bindings of its first nodes, and the bootstrap record.

use ringway_topology::{ClusterUuid, NodeId, PlacementDigest, StoreId, Weight, ZoneName};

use super::codec::{RecordReader, put_text};
use super::{Record, RecordProblem};

/// The prefix of the keys of bindings.
pub const BINDING_KEY_PREFIX: &str = "binding/";
/// The key of the bootstrap record.
pub const BOOTSTRAP_KEY: &str = "bootstrap";
/// The maximum number of nodes in a bootstrap list; more can join later. The bound keeps the record within gossip's
/// limit.
pub const BOOTSTRAP_NODES_MAX: usize = 128;
/// Longest settings text in a bootstrap record, in bytes.
const TERMS_BYTES_MAX: usize = ringway_gossip::TERMS_BYTES_MAX;

/// A node's acceptance of the bootstrap list: durable, and once in the lifetime of its store. Its bytes on disk are also
/// the start of its [`BindingRecord`].
///
/// *Invariant*: `list` ascends, names every node once, and names `node`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Binding {
    /// The node.
    pub node: NodeId,
    /// The store that holds the binding.
    pub store: StoreId,
    /// The failure zone, for the first placement.
    pub zone: ZoneName,
    /// The weight, for the first placement.
    pub weight: Weight,
    /// The nodes that form the cluster, in ascending order.
    pub list: Vec<NodeId>,
    /// The version of the node contract that the node speaks.
    pub contract: u16,
}

/// A binding as it is gossiped: together with the cluster that has formed from it, so that no second cluster can form
/// from the same binding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BindingRecord {
    /// The binding.
    pub binding: Binding,
    /// The cluster to which the node belongs already.
    pub formed: Option<ClusterUuid>,
}

/// A node of the first placement.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Founder {
    /// The node id.
    pub node: NodeId,
    /// The store id.
    pub store: StoreId,
    /// The failure zone.
    pub zone: ZoneName,
    /// The weight.
    pub weight: Weight,
}

/// The record that determines the claims of epoch 1. Each node of the bootstrap list derives it by itself, and all
/// derive the same bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapRecord {
    /// The cluster's uuid: a hash of the settings and of all bindings. The bindings contain random store ids, so
    /// clusters with the same name have different uuids.
    pub cluster: ClusterUuid,
    /// The settings, as [`ringway_topology::ClusterSettings::terms`] writes them.
    pub terms: String,
    /// The version of the node contract.
    pub contract: u16,
    /// The nodes, ascending by id.
    pub nodes: Vec<Founder>,
    /// Digest of the placement whose owners the claims of epoch 1 name.
    pub digest: PlacementDigest,
}

impl Binding {
    /// Brings the list into its canonical form: ascending, each node once.
    #[must_use]
    pub fn canonical(mut self) -> Self {
        self.list.sort();
        self.list.dedup();
        self
    }

    /// The record's key: `binding/<id>`.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{BINDING_KEY_PREFIX}{}", self.node)
    }
}

impl Record for Binding {
    fn put(&self, out: &mut Vec<u8>) {
        put_text(out, self.node.as_str());
        out.extend(self.store.0.to_be_bytes());
        put_text(out, self.zone.as_str());
        out.extend(self.weight.get().to_be_bytes());
        out.extend(self.contract.to_be_bytes());
        let list = &self.list[..self.list.len().min(BOOTSTRAP_NODES_MAX)];
        out.push(list.len() as u8);
        for id in list {
            put_text(out, id.as_str());
        }
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        let (node, store, zone) = (reader.node()?, reader.store()?, reader.zone()?);
        let (weight, contract) = (reader.weight()?, u16::from_be_bytes(reader.array()?));
        let count = usize::from(reader.byte()?);
        if count > BOOTSTRAP_NODES_MAX {
            return Err(RecordProblem::Field("list"));
        }
        let list = (0..count).map(|_| reader.node()).collect::<Result<Vec<_>, _>>()?;
        if !list.is_sorted_by(|a, b| a < b) || !list.contains(&node) {
            return Err(RecordProblem::Field("list"));
        }
        Ok(Self { node, store, zone, weight, list, contract })
    }
}

impl Record for BindingRecord {
    fn put(&self, out: &mut Vec<u8>) {
        self.binding.put(out);
        match self.formed {
            None => out.push(0),
            Some(cluster) => {
                out.push(1);
                out.extend(cluster.0.to_be_bytes());
            }
        }
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        let binding = Binding::read(reader)?;
        let formed = match reader.flag("cluster")? {
            false => None,
            true => Some(ClusterUuid(u128::from_be_bytes(reader.array()?))),
        };
        Ok(Self { binding, formed })
    }
}

impl Record for BootstrapRecord {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(self.cluster.0.to_be_bytes());
        out.extend(self.contract.to_be_bytes());
        out.extend(self.digest.0.to_be_bytes());
        // Names have at most 63 bytes and numbers few digits: the settings are shorter than their bound.
        out.extend((self.terms.len() as u16).to_be_bytes());
        out.extend(self.terms.as_bytes());
        let nodes = &self.nodes[..self.nodes.len().min(BOOTSTRAP_NODES_MAX)];
        out.push(nodes.len() as u8);
        for Founder { node, store, zone, weight } in nodes {
            put_text(out, node.as_str());
            out.extend(store.0.to_be_bytes());
            put_text(out, zone.as_str());
            out.extend(weight.get().to_be_bytes());
        }
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        let cluster = ClusterUuid(u128::from_be_bytes(reader.array()?));
        let contract = u16::from_be_bytes(reader.array()?);
        let digest = PlacementDigest(u64::from_be_bytes(reader.array()?));
        let terms = reader.long_text("terms", TERMS_BYTES_MAX)?.to_owned();
        let count = usize::from(reader.byte()?);
        if !(1..=BOOTSTRAP_NODES_MAX).contains(&count) {
            return Err(RecordProblem::Field("nodes"));
        }
        let nodes = (0..count).map(|_| Founder::read(reader)).collect::<Result<Vec<_>, _>>()?;
        if !nodes.is_sorted_by(|a, b| a.node < b.node) {
            return Err(RecordProblem::Field("nodes"));
        }
        Ok(Self { cluster, terms, contract, nodes, digest })
    }
}

impl Founder {
    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        let (node, store, zone) = (reader.node()?, reader.store()?, reader.zone()?);
        Ok(Self { node, store, zone, weight: reader.weight()? })
    }
}

impl From<&Binding> for Founder {
    fn from(binding: &Binding) -> Self {
        Self {
            node: binding.node.clone(),
            store: binding.store,
            zone: binding.zone.clone(),
            weight: binding.weight,
        }
    }
}
