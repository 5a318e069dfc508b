//! Finds the nodes of a cluster and the primaries of its partitions, at any member that responds.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use anyhow::anyhow;
use ringway_admin::api::{MapView, MemberRole, MembersView, PartitionsView};
use ringway_admin::client::{AdminClient, member_url};
use ringway_kv::dump_format::DumpCluster;
use ringway_topology::Ownership;

use crate::exit::Failure;

/// Longest wait for a member's first responses. Another member is asked after that.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster that is backed up.
pub(super) struct ClusterMembers {
    pub(super) cluster: DumpCluster,
    pub(super) ownership: Ownership,
    /// The admin URL of each node.
    nodes: BTreeMap<String, String>,
    /// The admin URLs of the members that have a map. The first one is asked next.
    map_sources: VecDeque<String>,
}

impl ClusterMembers {
    /// Asks the member at `url` for its cluster.
    ///
    /// *Errors*: the member does not respond, or belongs to no storage cluster.
    pub(super) async fn discover(url: &str) -> Result<Self, Failure> {
        let (_, members, map) = ask(url).await?;
        let has_nodes =
            members.members.iter().any(|member| member.kind == MemberRole::Node) || !map.nodes.is_empty();
        if members.backends.is_some() || !has_nodes {
            return Err(Failure::refused(format!(
                "{url} knows no storage node\n  next: name a proxy or a node of a storage cluster with --admin; \
                 `ringway status` shows whether that cluster runs"
            )));
        }
        let ownership = Ownership::from(map.cluster.ownership);
        let cluster = cluster_of(map);
        if ownership == Ownership::Claimed && cluster.id.is_none() {
            return Err(Failure::refused(format!(
                "{url} does not know yet whether its cluster has formed\n  next: `ringway status --wait`, then \
                 repeat the command"
            )));
        }
        let map_sources = VecDeque::from([url.to_owned()]);
        let mut found = Self { cluster, ownership, nodes: BTreeMap::new(), map_sources };
        found.learn(url, &members);
        Ok(found)
    }

    pub(super) fn url_of(&self, node: &str) -> Option<&str> {
        self.nodes.get(node).map(String::as_str)
    }

    /// Lets [`Self::primaries`] ask another member.
    pub(super) fn change_map_source(&mut self) {
        self.map_sources.rotate_left(1);
    }

    /// Each partition that has a primary, with the id of that node.
    ///
    /// *Errors*: the member that is asked does not respond, is not ready, or belongs to another cluster.
    pub(super) async fn primaries(&mut self) -> Result<Vec<(u32, String)>, Failure> {
        let url = self.map_sources[0].clone();
        let asked = tokio::time::timeout(MEMBER_TIMEOUT, ask(&url)).await;
        let (mut client, members, map) = asked.map_err(|_| anyhow!("{url} does not respond"))??;
        if cluster_of(map) != self.cluster {
            return Err(anyhow!("{url} belongs to another cluster").into());
        }
        self.learn(&url, &members);
        if !members.ready {
            return Err(anyhow!("{url} is not ready: {}", members.reason.unwrap_or_default()).into());
        }
        let mut primaries = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let page: PartitionsView = client.get(&format!("/v1/partitions?from={from}")).await?;
            for row in page.partitions {
                primaries.extend(row.owners.into_iter().next().map(|primary| (row.partition, primary)));
            }
            next = page.next;
        }
        Ok(primaries)
    }

    /// Stores the addresses of the nodes. The member at `url` keeps that address, because its announced address may be
    /// unreachable from here.
    fn learn(&mut self, url: &str, members: &MembersView) {
        for member in members.members.iter().filter(|member| member.kind == MemberRole::Node) {
            let announced = member.admin.as_ref().map(member_url);
            let url = if member.id == members.asked { Some(url.to_owned()) } else { announced };
            let Some(url) = url else { continue };
            if !self.map_sources.contains(&url) {
                self.map_sources.push_back(url.clone());
            }
            self.nodes.insert(member.id.clone(), url);
        }
    }
}

async fn ask(url: &str) -> Result<(AdminClient, MembersView, MapView), Failure> {
    let mut client = AdminClient::connect(url).await?;
    let members = client.get("/v1/members").await?;
    let map = client.get("/v1/map").await?;
    Ok((client, members, map))
}

fn cluster_of(map: MapView) -> DumpCluster {
    let id = map.claims.and_then(|claims| claims.formed);
    DumpCluster { name: map.cluster.name, id, partitions: map.cluster.partitions }
}
