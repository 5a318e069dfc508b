//! `/v1/backup`: streams those of the requested partitions for which this node has every acknowledged write.

use std::collections::BTreeMap;

use hyper::Request;
use hyper::body::Incoming;
use ringway_kv::DumpScope;
use ringway_node::ownership::Position;
use ringway_topology::{Map, Partition};
use serde::{Deserialize, Serialize};

use super::answer::{AdminRefusal, AdminResponse};
use super::handlers::body_of;
use super::{AdminSources, dump};

/// Largest number of partitions in one request. It bounds the time until the response begins.
pub const BACKUP_PARTITIONS_MAX: usize = 4_096;

/// The body of `POST /v1/backup`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRequest {
    /// The id of the node that the client means.
    pub node: String,
    /// The name of the cluster that the client means.
    pub cluster: String,
    /// The uuid of that cluster; `None` in `derived` ownership.
    pub cluster_id: Option<String>,
    /// The partitions to read.
    pub partitions: Vec<u32>,
}

pub(super) async fn respond(
    sources: &AdminSources,
    request: Request<Incoming>,
) -> Result<AdminResponse, AdminRefusal> {
    let body = body_of(request).await?;
    let node = dump::node_sources(sources)?;
    let map = sources.snapshot.load();
    let request = parse(&body, map.settings().partitions.get())?;
    check_addressee(sources, &map, &request)?;
    let partitions: Vec<Partition> = request.partitions.into_iter().map(Partition).collect();
    let readable: BTreeMap<Partition, Position> = match &node.owner {
        Some(owner) => owner.confirmed_positions(&partitions).await,
        None => {
            let owned = dump::derived_partitions(sources, node, &map);
            let readable = partitions.into_iter().filter(|partition| owned.contains(partition));
            readable.map(|partition| (partition, Position::ZERO)).collect()
        }
    };
    dump::stream_of(node, DumpScope::Backup(readable)).await
}

fn parse(body: &[u8], partition_count: u32) -> Result<BackupRequest, AdminRefusal> {
    let refuse = |detail: String| {
        let next =
            "send `node`, `cluster`, `cluster_id` and `partitions` as JSON, or use `ringway kv backup`";
        AdminRefusal::bad_request("bad_body", detail, next)
    };
    let request: BackupRequest = serde_json::from_slice(body).map_err(|error| refuse(error.to_string()))?;
    if request.partitions.len() > BACKUP_PARTITIONS_MAX {
        return Err(refuse(format!("a request may name at most {BACKUP_PARTITIONS_MAX} partitions")));
    }
    if let Some(partition) = request.partitions.iter().find(|partition| **partition >= partition_count) {
        return Err(refuse(format!("there is no partition {partition}: the cluster has {partition_count}")));
    }
    Ok(request)
}

/// An announced admin address may lead to another process, for example if it is a loopback address.
fn check_addressee(sources: &AdminSources, map: &Map, request: &BackupRequest) -> Result<(), AdminRefusal> {
    let cluster = dump::cluster(sources, map);
    if request.node == sources.id && request.cluster == cluster.name && request.cluster_id == cluster.id {
        return Ok(());
    }
    let uuid = cluster.id.map_or_else(String::new, |id| format!(" ({id})"));
    Err(AdminRefusal::conflict(
        "other_node",
        format!("this address belongs to node {} of cluster {}{uuid}", sources.id, cluster.name),
        "give each node a `listen.admin` that this machine reaches; `ringway members` shows the addresses",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_request_with_unknown_or_too_many_partitions_is_refused() {
        let parse_with = |partitions: Vec<u32>| {
            let body = serde_json::json!({ "node": "n1", "cluster": "shop", "partitions": partitions });
            parse(body.to_string().as_bytes(), 8).map_err(|refusal| refusal.detail)
        };
        assert_eq!(parse_with(vec![0, 7]).unwrap().partitions, [0, 7]);
        assert!(parse_with(vec![8]).unwrap_err().contains("no partition 8"));
        assert!(parse_with(vec![0; BACKUP_PARTITIONS_MAX + 1]).unwrap_err().contains("at most 4096"));
        assert_eq!(parse(b"0-7", 8).unwrap_err().reason, "bad_body");
    }
}
