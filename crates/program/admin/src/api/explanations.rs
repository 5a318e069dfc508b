//! The JSON of `/v1/explain`: where a key or a request goes, and why.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::PlaceView;

/// The body of a request to `/v1/explain/request`: the client's request that should be explained.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SampleRequest {
    /// The method.
    pub method: String,
    /// Path and query.
    pub target: String,
    /// The header fields.
    #[serde(default)]
    pub headers: Vec<(String, String)>,
    /// The client's address, for access rules and for routes that use it as the key.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub client: Option<IpAddr>,
    /// Whether the client has a certificate that the listener accepts, for access rules.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub certificate: bool,
    /// The port of the listener. Default: the one in `Host`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub port: Option<u16>,
    /// The body, for routes that have their key in it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub body: Option<String>,
}

/// `/v1/explain/request`: the route of a request, and the node that it goes to.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RequestExplanation {
    /// The route's name.
    pub route: String,
    /// The pool that the route names.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pool: Option<String>,
    /// The pool that gets the request if no server of its own pool can be reached.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub backup: Option<String>,
    /// The route's setting by which a request can leave a server that is well: `busy`, `spread` or `retry_on`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub diverted_by: Option<String>,
    /// Path and query as the backend gets them, if the route has `rewrite`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub rewritten: Option<String>,
    /// The status with which the front door answers, so that no node gets the request.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub own_status: Option<u16>,
    /// The rule or guard that gives `own_status`, as a sentence.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub own_cause: Option<String>,
    /// If the request names no client: the rule or guard that gives some addresses 403, as a sentence.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub for_some_addresses: Option<String>,
    /// The compiled rule behind one of these causes, in YAML.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub rule: Option<String>,
    /// Where in the request the key is, in words. `None`: the request has no key, and goes to any healthy node.
    pub key_from: Option<String>,
    /// The explanation of the key.
    pub explanation: Option<Explanation>,
}

/// `/v1/explain`: the owners of a key, and the node that a request for it goes to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Explanation {
    /// The key, percent-encoded.
    pub key: String,
    /// The hashed part of the key, if the route does not hash the whole key.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub hashed: Option<String>,
    /// The key's hash, 16 hex digits.
    pub hash: String,
    /// The name of the hash function. The placement determines which one is used.
    pub hashed_by: String,
    /// The key's partition.
    pub partition: u32,
    /// The epoch of the partition's claim; 0 in `derived` ownership.
    pub epoch: u64,
    /// The owners, primary first.
    pub owners: Vec<OwnerView>,
    /// The node that a request would go to; `None` if no owner can be tried.
    pub choice: Option<String>,
    /// The address of that node, if it is none of the owners.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub substitute: Option<String>,
    /// The reason for this choice.
    pub why: String,
    /// The desired owners if they are others, and why the partition does not move to them. `ringway explain` asks the
    /// primary for it.
    #[serde(rename = "move", skip_serializing_if = "Option::is_none", default)]
    pub moving: Option<String>,
    /// Digest of the map that the choice is based on.
    pub digest: String,
    /// The pool of the key, and the rows that say so. `None` if the pool does not depend on the key.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub place: Option<PlaceView>,
}

/// An owner in an explanation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OwnerView {
    /// The node's id.
    pub id: String,
    /// `primary` or `replica`.
    pub role: String,
    /// The node's failure zone.
    pub zone: String,
    /// The node's store id.
    pub store: String,
    /// The address of the node's data listener.
    pub data: String,
    /// The node's name on the ring, for placements that imitate another proxy.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ring_name: Option<String>,
    /// The node's health: `alive`, `suspect`, `dead`, `left` or `unknown`.
    pub health: String,
    /// `active` or `leaving`.
    pub phase: String,
}
