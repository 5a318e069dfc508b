//! Forms a cluster: from the bootstrap lists that its first nodes accepted to the first claim of every partition.
//!
//! ```text
//! every node of the list:  its store accepts the list, durably and once          a Binding, gossiped
//! once a node knows the bindings of all nodes, and they agree:
//!                          uuid = hash of the settings and of all bindings       ┐
//!                          placement of the bound nodes                          ├ the BootstrapRecord, gossiped
//!                          digest of that placement                              ┘
//! every member:            checks the digest; the placement's owners are the claims of epoch 1
//! ```
//!
//! No node decides alone. Each node of the list derives the record by itself, and all derive the same bytes, because
//! the record follows from the bindings. The random store ids in the bindings make the uuid unique. A store accepts one
//! list, once, so no store founds two clusters. A binding also names the cluster that its node already belongs to. So a
//! node that lost its disk cannot found a second cluster with the remembered bindings of the others.
//!
//! *Invariant*: a member never changes its cluster while it runs, and a data directory never changes its cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringway_topology::{
    ClusterSettings, ClusterUuid, Membership, NodeId, NodeIndex, Owner, Partition, Placement, PlacementNode,
    PlacementParams,
};
use xxhash_rust::xxh3::Xxh3;

use crate::ownership::{Claim, Position};
use crate::plane::names;
use crate::records::{Binding, BindingRecord, BootstrapRecord, Founder, Record};
use crate::view::FatalReason;

pub use ringway_topology::claim::FIRST_EPOCH;

/// The reason why a cluster has not formed from the known bindings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotFormed {
    /// These nodes of the list have not published a binding.
    Missing(Vec<NodeId>),
    /// A node of the list has accepted another list or speaks another version of the node contract.
    Differs {
        /// The node.
        node: NodeId,
        /// How its binding differs from this member's own binding.
        difference: String,
    },
    /// A node of the list belongs to a cluster already. The bootstrap record of that cluster will arrive.
    Belongs {
        /// The node.
        node: NodeId,
        /// Its cluster.
        cluster: ClusterUuid,
    },
}

impl std::fmt::Display for NotFormed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Missing(nodes) => {
                write!(f, "the cluster forms once {} have accepted the bootstrap list too", names(nodes))
            }
            Self::Differs { node, difference } => write!(
                f,
                "the cluster cannot form: {node} {difference}; give every node of the list the same \
                 node.bootstrap, and those that accepted another one an empty data_dir"
            ),
            Self::Belongs { node, cluster } => write!(
                f,
                "node {node} belongs to cluster {} already; waiting for that cluster's bootstrap record",
                cluster.short()
            ),
        }
    }
}

/// Derives the bootstrap record, if all nodes in the list of `own_binding` have matching bindings.
///
/// `published_binding` returns the published binding of a node. `own_cluster` is the cluster to which this member
/// already belongs, if any. Then only the record of that cluster is derived. This restores the record if all members
/// have lost it.
///
/// # Errors
/// [`NotFormed`]: the first node whose binding differs or that belongs to another cluster, or else the missing nodes.
pub fn form<'a>(
    settings: &ClusterSettings,
    own_binding: &Binding,
    own_cluster: Option<ClusterUuid>,
    published_binding: impl Fn(&NodeId) -> Option<&'a BindingRecord>,
) -> Result<BootstrapRecord, NotFormed> {
    let mut missing = Vec::new();
    let mut bindings = Vec::with_capacity(own_binding.list.len());
    for node in &own_binding.list {
        let Some(BindingRecord { binding, formed }) = published_binding(node) else {
            missing.push(node.clone());
            continue;
        };
        if let Some(cluster) = formed.filter(|cluster| Some(*cluster) != own_cluster) {
            return Err(NotFormed::Belongs { node: node.clone(), cluster });
        }
        if let Some(difference) = difference(own_binding, binding) {
            return Err(NotFormed::Differs { node: node.clone(), difference });
        }
        bindings.push(binding);
    }
    if !missing.is_empty() {
        return Err(NotFormed::Missing(missing));
    }
    let nodes: Vec<Founder> = bindings.iter().map(|binding| Founder::from(*binding)).collect();
    let terms = settings.terms();
    let mut hash = Xxh3::new();
    hash.update(terms.as_bytes());
    bindings.iter().for_each(|binding| hash.update(&binding.encode()));
    let cluster = ClusterUuid(hash.digest128());
    if let Some(own_cluster) = own_cluster.filter(|own_cluster| *own_cluster != cluster) {
        return Err(NotFormed::Belongs { node: own_binding.node.clone(), cluster: own_cluster });
    }
    Ok(BootstrapRecord {
        cluster,
        terms,
        contract: own_binding.contract,
        digest: placement(settings, &nodes).digest(),
        nodes,
    })
}

fn difference(own_binding: &Binding, other: &Binding) -> Option<String> {
    if own_binding.list != other.list {
        return Some(format!(
            "accepted the bootstrap list {}, but {} accepted {}",
            names(&other.list),
            own_binding.node,
            names(&own_binding.list)
        ));
    }
    (own_binding.contract != other.contract).then(|| {
        format!(
            "speaks version {} of the node contract, but {} speaks version {}",
            other.contract, own_binding.node, own_binding.contract
        )
    })
}

/// Checks a bootstrap record against this program's own derivation, and returns the claims of epoch 1, ascending by
/// partition.
///
/// # Errors
/// [`FatalReason::ClaimsDiffer`]: this program would start from other owners than the cluster, and must not serve.
///
/// *Cost*: that of [`Placement::whole`].
pub(crate) fn first_claims(
    settings: &ClusterSettings,
    contract: u16,
    record: &BootstrapRecord,
) -> Result<Vec<Arc<Claim>>, FatalReason> {
    let mut differences = settings.differences(record.terms.as_bytes());
    if record.contract != contract {
        differences.push(("node contract".to_owned(), contract.to_string(), record.contract.to_string()));
    }
    let placement = placement(settings, &record.nodes);
    if differences.is_empty() && placement.digest() != record.digest {
        let digests = (placement.digest().to_string(), record.digest.to_string());
        differences.push(("digest of the owners".to_owned(), digests.0, digests.1));
    }
    if !differences.is_empty() {
        return Err(FatalReason::ClaimsDiffer { differences });
    }
    // There are many partitions but few different rows, so partitions with equal rows share one owner list.
    let mut rows: BTreeMap<&[NodeIndex], Arc<[Owner]>> = BTreeMap::new();
    let owner = |at: &NodeIndex| {
        // Founders are sorted by id without duplicates, so they have the same order as the nodes of the membership.
        let Founder { node, store, .. } = &record.nodes[usize::from(at.0)];
        Owner { node: node.clone(), store: *store }
    };
    let claims = placement.rows().zip(0..).map(|(row, partition)| {
        let owners = rows.entry(row).or_insert_with(|| row.iter().map(owner).collect());
        Arc::new(Claim {
            partition: Partition(partition),
            epoch: FIRST_EPOCH,
            owners: Arc::clone(owners),
            end: Position::ZERO,
        })
    });
    Ok(claims.collect())
}

fn placement(settings: &ClusterSettings, nodes: &[Founder]) -> Placement {
    let nodes = nodes.iter().map(|founder| PlacementNode {
        id: founder.node.clone(),
        zone: founder.zone.clone(),
        weight: founder.weight,
    });
    Placement::whole(PlacementParams::from(settings), &Membership::new(nodes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_topology::settings::CONTRACT_VERSION;
    use ringway_topology::{Epoch, Ownership, PartitionCount, StoreId, Weight};

    fn settings() -> ClusterSettings {
        let settings = ClusterSettings::new("shop".parse().unwrap(), PartitionCount::new(64).unwrap());
        ClusterSettings { replicas: 2, ownership: Ownership::Claimed, ..settings }
    }

    fn ids(names: &[&str]) -> Vec<NodeId> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    fn binding(name: &str, store: u128, list: &[&str]) -> Binding {
        Binding {
            node: name.parse().unwrap(),
            store: StoreId(store),
            zone: "a".parse().unwrap(),
            weight: Weight::ONE,
            list: ids(list),
            contract: CONTRACT_VERSION,
        }
        .canonical()
    }

    fn bindings_by_node(bindings: &[Binding]) -> BTreeMap<NodeId, BindingRecord> {
        let record = |binding: &Binding| BindingRecord { binding: binding.clone(), formed: None };
        bindings.iter().map(|binding| (binding.node.clone(), record(binding))).collect()
    }

    fn form_record(
        own: &Binding,
        published: &BTreeMap<NodeId, BindingRecord>,
    ) -> Result<BootstrapRecord, NotFormed> {
        form(&settings(), own, None, |id| published.get(id))
    }

    const LIST: [&str; 3] = ["n3", "n1", "n2"];

    fn three(stores: [u128; 3]) -> [Binding; 3] {
        [("n1", stores[0]), ("n2", stores[1]), ("n3", stores[2])].map(|(n, store)| binding(n, store, &LIST))
    }

    #[test]
    fn all_bootstrap_nodes_derive_the_same_initial_partition_owners() {
        let bindings = three([7, 8, 9]);
        let published = bindings_by_node(&bindings);
        let records: Vec<_> = bindings.iter().map(|own| form_record(own, &published).unwrap()).collect();
        assert!(records.iter().all(|record| record.encode() == records[0].encode()));
        let claims = first_claims(&settings(), CONTRACT_VERSION, &records[0]).unwrap();
        assert_eq!(claims.len(), 64);
        for (claim, partition) in claims.iter().zip(0..) {
            let found = (claim.partition, claim.epoch, claim.end);
            assert_eq!(found, (Partition(partition), Epoch(1), Position::ZERO));
            assert_eq!(claim.owners.len(), 2);
            let store = |owner: &Owner| bindings.iter().find(|b| b.node == owner.node).unwrap().store;
            assert!(claim.owners.iter().all(|owner| owner.store == store(owner)));
        }
    }

    #[test]
    fn cluster_id_depends_on_the_cluster_settings_and_on_the_store_ids_of_nodes() {
        let one = form_record(&three([7, 8, 9])[0], &bindings_by_node(&three([7, 8, 9]))).unwrap();
        let other_disk = form_record(&three([7, 8, 10])[0], &bindings_by_node(&three([7, 8, 10]))).unwrap();
        assert_ne!(one.cluster, other_disk.cluster);
        assert_eq!(one.digest, other_disk.digest, "the same nodes own the partitions");
        let seeded = ClusterSettings { hash_seed: 1, ..settings() };
        let published = bindings_by_node(&three([7, 8, 9]));
        let other_terms = form(&seeded, &three([7, 8, 9])[0], None, |id| published.get(id)).unwrap();
        assert_ne!(one.cluster, other_terms.cluster);
    }

    #[test]
    fn bootstrap_fails_if_a_listed_node_is_absent_incompatible_or_in_another_cluster() {
        let [n1, n2, n3] = three([7, 8, 9]);
        let two = bindings_by_node(&[n1.clone(), n2.clone()]);
        assert_eq!(form_record(&n1, &two), Err(NotFormed::Missing(ids(&["n3"]))));

        let other_list = binding("n3", 9, &["n3", "n1"]);
        let differing =
            form_record(&n1, &bindings_by_node(&[n1.clone(), n2.clone(), other_list])).unwrap_err();
        let text = differing.to_string();
        assert!(text.contains("n3 accepted the bootstrap list n1, n3, but n1 accepted n1, n2, n3"), "{text}");

        let other_contract = Binding { contract: 9, ..n3.clone() };
        let differing =
            form_record(&n1, &bindings_by_node(&[n1.clone(), n2.clone(), other_contract])).unwrap_err();
        assert!(differing.to_string().contains("version 9"), "{differing}");

        let mut published = bindings_by_node(&[n1.clone(), n2, n3.clone()]);
        published.get_mut(&n3.node).unwrap().formed = Some(ClusterUuid(5));
        let refused = form_record(&n1, &published);
        assert_eq!(refused, Err(NotFormed::Belongs { node: n3.node, cluster: ClusterUuid(5) }));
    }

    #[test]
    fn lost_bootstrap_record_is_rebuilt_unless_a_node_has_a_new_disk() {
        let bindings = three([7, 8, 9]);
        let record = form_record(&bindings[0], &bindings_by_node(&bindings)).unwrap();
        let again = |bindings: &[Binding; 3]| {
            let mut published = bindings_by_node(bindings);
            published.values_mut().for_each(|record_| record_.formed = Some(record.cluster));
            form(&settings(), &bindings[0], Some(record.cluster), |id| published.get(id))
        };
        assert_eq!(again(&bindings), Ok(record.clone()));
        let node = bindings[0].node.clone();
        let belongs = NotFormed::Belongs { node, cluster: record.cluster };
        assert_eq!(again(&three([7, 8, 10])), Err(belongs), "a disk was lost since");
    }

    #[test]
    fn bootstrap_record_contradicting_local_settings_is_refused_naming_the_mismatch() {
        let bindings = three([7, 8, 9]);
        let record = form_record(&bindings[0], &bindings_by_node(&bindings)).unwrap();
        let refused = |settings: &ClusterSettings, contract, record: &BootstrapRecord| {
            first_claims(settings, contract, record).unwrap_err().to_string()
        };
        let other_digest = BootstrapRecord {
            digest: ringway_topology::PlacementDigest(record.digest.0 ^ 1),
            ..record.clone()
        };
        let text = refused(&settings(), CONTRACT_VERSION, &other_digest);
        assert!(text.contains(&record.digest.to_string()) && text.contains("digest of the owners"), "{text}");
        let three_replicas = ClusterSettings { replicas: 3, ..settings() };
        let text = refused(&three_replicas, CONTRACT_VERSION, &record);
        assert!(text.contains("replicas is 3 here and 2 in the bootstrap record"), "{text}");
        assert!(refused(&settings(), 2, &record).contains("node contract is 2 here and 1"));
    }
}
