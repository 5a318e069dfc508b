//! The changes of a cluster that a plan can preview.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringway_topology::{
    Algorithm, Membership, NodeId, PlacementNode, PlacementParams, REPLICAS_MAX, Weight, ZoneName,
};
use serde::{Deserialize, Serialize};

/// Changes that are made together. This is the body of `POST /v1/plans`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Changes {
    /// Nodes that join.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub join: Vec<Join>,
    /// Nodes that leave.
    #[serde(skip_serializing_if = "Vec::is_empty", with = "names")]
    pub drain: Vec<NodeId>,
    /// New weights, by node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub weight: BTreeMap<String, u32>,
    /// New zones, by node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub zone: BTreeMap<String, String>,
    /// The new `cluster.placement`, by its name in the configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<String>,
    /// The new number of copies of each key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
}

/// A node that joins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Join {
    /// The node's id.
    pub id: String,
    /// The node's failure zone.
    #[serde(default = "Join::zone_default")]
    pub zone: String,
    /// The node's weight, which sets the node's share of the partitions.
    #[serde(default = "Join::weight_default")]
    pub weight: u32,
    /// The node's name on the ring, for placements that imitate another proxy. `None`: the node's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring_name: Option<String>,
}

impl Join {
    /// The zone of a node whose file does not set one.
    pub fn zone_default() -> String {
        "default".to_owned()
    }

    /// The weight of a node whose file does not set one.
    pub fn weight_default() -> u32 {
        Weight::ONE.get()
    }

    /// The node's id with its ring name, if it has one.
    pub(super) fn ring_name(&self) -> Option<(NodeId, Arc<str>)> {
        Some((parse_name(&self.id).ok()?, self.ring_name.as_deref()?.into()))
    }
}

impl Changes {
    /// Whether there is no change.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The new placement algorithm; `None` if the algorithm stays the same.
    ///
    /// # Errors
    /// There is no placement of this name.
    pub fn algorithm(&self) -> Result<Option<Algorithm>, String> {
        self.placement.as_deref().map(parse_name).transpose()
    }

    /// The parameters of the placement after the changes. `params` are the parameters before the changes.
    ///
    /// # Errors
    /// There is no placement of this name, or the number of copies is out of range.
    pub fn params(&self, params: PlacementParams) -> Result<PlacementParams, String> {
        let replicas = self.replicas.unwrap_or(params.replicas);
        if !(1..=REPLICAS_MAX).contains(&usize::from(replicas)) {
            return Err(format!("replicas {replicas}: takes 1 to {REPLICAS_MAX}"));
        }
        Ok(PlacementParams { replicas, algorithm: self.algorithm()?.unwrap_or(params.algorithm), ..params })
    }

    /// The membership after the changes.
    ///
    /// # Errors
    /// A change is invalid. The message names it.
    pub fn apply(&self, before: &Membership) -> Result<Membership, String> {
        let mut after = before.clone();
        for id in &self.drain {
            find(&after, id).ok_or_else(|| {
                format!("drain {id}: the cluster has no such node, or it is drained already")
            })?;
            after = after.without(id);
        }
        let existing_node = |after: &Membership, what: &str, id: &str| {
            let id: NodeId = parse_name(id)?;
            find(after, &id).ok_or_else(|| {
                format!("{what} {id}: the cluster has no such node, or it is drained before or by this plan")
            })
        };
        for (id, weight) in &self.weight {
            let node = existing_node(&after, "weight", id)?;
            after = after.with(PlacementNode { weight: check_weight(*weight)?, ..node });
        }
        for (id, zone) in &self.zone {
            let node = existing_node(&after, "zone", id)?;
            after = after.with(PlacementNode { zone: parse_name::<ZoneName>(zone)?, ..node });
        }
        for Join { id, zone, weight, .. } in &self.join {
            let node = PlacementNode {
                id: parse_name(id)?,
                zone: parse_name(zone)?,
                weight: check_weight(*weight)?,
            };
            if find(&after, &node.id).is_some() {
                return Err(format!(
                    "join {id}: the cluster has a node of that id; use --weight or --zone to change it"
                ));
            }
            after = after.with(node);
        }
        let joined_names: Vec<_> = self.join.iter().filter_map(Join::ring_name).collect();
        if !joined_names.is_empty() {
            let names = after.ring_names().clone().into_iter().chain(joined_names);
            after = after.with_ring_names(names);
        }
        if after.nodes().is_empty() {
            return Err("this would leave no node at all: no partition would have an owner".to_owned());
        }
        Ok(after)
    }

    /// The changes on one line, for messages.
    pub fn summary(&self) -> String {
        let joins = self.join.iter().map(|join| format!("join {}", join.id));
        let drains = self.drain.iter().map(|id| format!("drain {id}"));
        let weights = self.weight.iter().map(|(id, weight)| format!("weight {id}={weight}"));
        let zones = self.zone.iter().map(|(id, zone)| format!("zone {id}={zone}"));
        let placement = self.placement.iter().map(|name| format!("placement {name}"));
        let replicas = self.replicas.iter().map(|count| format!("replicas {count}"));
        let all = joins.chain(drains).chain(weights).chain(zones).chain(placement).chain(replicas);
        all.collect::<Vec<_>>().join(", ")
    }
}

/// Checks a weight.
///
/// # Errors
/// The weight is out of range. The message names the range.
pub fn check_weight(weight: u32) -> Result<Weight, String> {
    Weight::new(weight).ok_or_else(|| format!("weight {weight}: takes 1 to {}", Weight::MAX))
}

fn find(membership: &Membership, id: &NodeId) -> Option<PlacementNode> {
    membership.nodes().iter().find(|node| node.id == *id).cloned()
}

/// Parses a name, such as a node id or a zone.
///
/// # Errors
/// The text is not a valid name. The message says why.
pub fn parse_name<T: std::str::FromStr<Err: ToString>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

/// Node ids as plain strings.
mod names {
    use ringway_topology::NodeId;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(ids: &[NodeId], out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(ids.iter().map(NodeId::as_str))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<NodeId>, D::Error> {
        let texts = Vec::<String>::deserialize(input)?;
        texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_request_accepts_only_known_changes() {
        let body = r#"{"join":[{"id":"n6"}],"drain":["n2"],"weight":{"n1":2},"zone":{"n3":"b"}}"#;
        let changes: Changes = serde_json::from_str(body).unwrap();
        let join = Join { id: "n6".into(), zone: "default".into(), weight: 1, ring_name: None };
        assert_eq!(changes.join, [join]);
        assert_eq!(changes.summary(), "join n6, drain n2, weight n1=2, zone n3=b");
        let again: Changes = serde_json::from_str(&serde_json::to_string(&changes).unwrap()).unwrap();
        assert_eq!(again, changes);
        for bad in [r#"{"leave":["n2"]}"#, r#"{"drain":["N2"]}"#, r#"{"join":[{"id":"n6","rack":"r"}]}"#] {
            assert!(serde_json::from_str::<Changes>(bad).is_err(), "{bad}");
        }
        assert!(Changes::default().is_empty());
    }
}
