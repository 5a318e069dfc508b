//! A Redis Cluster as the pool's servers. The list only says whom to ask: the cluster names its leaders and their slots.
//!
//! Each leader with its replicas is one server of the map. The server keeps its name when its leader changes, so commands
//! that wait for it go to the new leader in their order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use ringway_backends::{Backend, CheckConnector};
use ringway_control::backends::PARTITIONS_LABEL;
use ringway_resp::Version;
use ringway_resp::cluster::ClusterNode;
use ringway_resp::keys::SLOTS;
use ringway_resp::reply::Reply;
use ringway_topology::{NodeId, Weight};
use tokio::time::Instant;

use super::connection::{Connection, Endpoint};
use crate::options::RedisOptions;
use crate::server::greeting::{check_login, hello};
use crate::service::ServiceProblem;

/// Largest number of nodes that are asked when no leader answers.
const ASKED_NODES_MAX: usize = 32;
/// A server that is not listed is named by this many digits of its first leader's id.
const NAME_DIGITS: usize = 8;
/// The move of a slot gets a warning after this time.
const MOVE_TIME_USUAL: Duration = Duration::from_secs(10);

/// What is known of the cluster.
#[derive(Default)]
pub(super) struct Cluster {
    /// The listed nodes.
    pub(super) seeds: Vec<Backend>,
    nodes: Vec<ClusterNode>,
    /// The name of the server to which each node belongs, by the node's id.
    names: BTreeMap<String, NodeId>,
    /// Since when each slot has been moving.
    moving_slots: BTreeMap<u32, Instant>,
    /// Why no node has named the others.
    problem: Option<String>,
}

impl Cluster {
    /// Takes the newest of the lists that leaders have sent. If there is none, asks listed nodes and replicas. Returns the
    /// servers of the map, or `None` if no node has answered.
    pub(super) async fn follow(
        &mut self,
        mut lists: Vec<Vec<ClusterNode>>,
        options: &RedisOptions,
        connector: &CheckConnector,
    ) -> Option<Vec<Backend>> {
        // A node that was reset, or another one at the same address, must not replace the whole map.
        let is_member = |node: &ClusterNode| self.names.contains_key(&node.id);
        let has_slots = |list: &Vec<ClusterNode>| list.iter().any(|node| !node.slots.is_empty());
        lists.retain(|list| has_slots(list) && list.iter().any(is_member));
        if lists.is_empty() {
            let (answers, problems): (Vec<_>, Vec<_>) =
                self.ask_others(options, connector).await.into_iter().partition(Result::is_ok);
            lists.extend(answers.into_iter().flatten().filter(has_slots));
            let problem = problems.into_iter().find_map(Result::err);
            self.problem = Some(problem.unwrap_or_else(|| "no node has a slot".to_owned()));
            if let Some(problem) = describe_strangers(&lists) {
                self.problem = Some(problem);
                return None;
            }
        }
        let moving = lists.iter().flatten().flat_map(|node| &node.moving_slots);
        let since = |slot: &u32| self.moving_slots.get(slot).copied().unwrap_or_else(Instant::now);
        self.moving_slots = moving.map(|slot| (*slot, since(slot))).collect();
        let epoch = |list: &Vec<ClusterNode>| list.iter().map(|node| node.epoch).max();
        let before = std::mem::replace(&mut self.nodes, lists.into_iter().max_by_key(epoch)?);
        self.problem = None;
        Some(self.name_servers(&before))
    }

    async fn ask_others(
        &self,
        options: &RedisOptions,
        connector: &CheckConnector,
    ) -> Vec<Result<Vec<ClusterNode>, String>> {
        let seeds = self.seeds.iter().map(|seed| (&seed.id, seed.address, &seed.host));
        let replicas = self.nodes.iter().filter(|node| node.leader.is_some());
        let replicas =
            replicas.filter_map(|node| Some((self.names.get(&node.id)?, node.address, &node.host)));
        let greeting = &hello(Version::Resp2, options.login.as_ref());
        let ask = async |id: &NodeId, endpoint: Endpoint| {
            let mut connection = Connection::open(connector, id, &endpoint).await?;
            check_login(Reply(&connection.send(greeting).await?), true)?;
            ask_for_nodes(&mut connection, &endpoint).await
        };
        let mut questions = Vec::new();
        for (id, address, host) in seeds.chain(replicas).take(ASKED_NODES_MAX) {
            let answer = ask(id, Endpoint { address, host: host.clone() });
            questions.push(async move { answer.await.map_err(|problem| format!("{address}: {problem}")) });
        }
        join_all(questions).await
    }

    /// Makes a server of each leader. Leaders without slots count, because a slot may be on its way to them.
    fn name_servers(&mut self, before: &[ClusterNode]) -> Vec<Backend> {
        let is_used =
            |node: &&ClusterNode| node.leader.is_none() && !(node.has_failed && node.slots.is_empty());
        let mut leaders: Vec<&ClusterNode> = self.nodes.iter().filter(is_used).collect();
        // After a failover, the former leader has no slots, and must not keep the name.
        leaders.sort_by_key(|node| (node.slots.is_empty(), &node.id));
        let (mut names, mut servers) = (BTreeMap::new(), Vec::<Backend>::new());
        for leader in leaders {
            let replicas = self.nodes.iter().filter(|node| node.leader.as_ref() == Some(&leader.id));
            let members: Vec<&ClusterNode> = [leader].into_iter().chain(replicas).collect();
            let seed_at = |node: &ClusterNode| self.seeds.iter().find(|seed| seed.address == node.address);
            let listed = members.iter().filter_map(|node| seed_at(node)).map(|seed| seed.id.clone());
            let former = before.iter().find(|node| !node.slots.is_empty() && node.slots == leader.slots);
            let of_id = [leader.id.get(..NAME_DIGITS), Some(&leader.id)];
            let mut choices = former
                .into_iter()
                .chain([leader])
                .filter_map(|node| self.names.get(&node.id).cloned())
                .chain(listed)
                .chain(of_id.into_iter().flatten().filter_map(|digits| NodeId::new(digits).ok()));
            let Some(name) = choices.find(|name| servers.iter().all(|server| server.id != *name)) else {
                continue;
            };
            if servers.iter().any(|server| server.address == leader.address) {
                continue;
            }
            names.extend(members.iter().map(|node| (node.id.clone(), name.clone())));
            let slots: Vec<String> =
                leader.slots.iter().map(|range| format!("{}-{}", range.start(), range.end())).collect();
            servers.push(Backend {
                id: name,
                address: leader.address,
                host: leader.host.clone().or_else(|| seed_at(leader)?.host.clone()),
                weight: Weight::ONE,
                zone: None,
                drain: false,
                metadata: BTreeMap::from([(PARTITIONS_LABEL.to_owned(), slots.join(" "))]),
            });
        }
        self.names = names;
        servers.sort_by(|one, other| one.id.cmp(&other.id));
        servers
    }

    /// What an operator must know. While no node has ever answered, no key can be served.
    pub(super) fn problem(&self) -> Option<ServiceProblem> {
        if let Some(problem) = &self.problem {
            let what = format!("no node of the Redis Cluster says where the slots are: {problem}");
            let next = "start the cluster, or correct the list or the login";
            return Some(ServiceProblem::new(what, next.to_owned()));
        }
        let slots: usize =
            self.nodes.iter().flat_map(|node| &node.slots).map(|range| range.clone().count()).sum();
        let missing = (SLOTS as usize).saturating_sub(slots);
        if missing > 0 && !self.nodes.is_empty() {
            let next = "`redis-cli --cluster fix` gives them one".to_owned();
            return Some(ServiceProblem::new(
                format!("{missing} slots of the Redis Cluster have no node"),
                next,
            ));
        }
        let (slot, _) = self.moving_slots.iter().find(|(_, since)| since.elapsed() > MOVE_TIME_USUAL)?;
        Some(ServiceProblem::warning(
            format!(
                "slot {slot} has been moving for more than {MOVE_TIME_USUAL:?}; commands with several of its keys can fail"
            ),
            "if the program that moves it has ended, `redis-cli --cluster fix` completes the move",
        ))
    }
}

/// Sends `CLUSTER NODES` to the node at this endpoint.
pub(super) async fn ask_for_nodes(
    connection: &mut Connection,
    endpoint: &Endpoint,
) -> Result<Vec<ClusterNode>, String> {
    let reply = connection.call(&["CLUSTER", "NODES"]).await?;
    let text = String::from_utf8_lossy(Reply(&reply).text().unwrap_or_default());
    Ok(ClusterNode::parse_all(&text, endpoint.address.ip()))
}

/// Names two senders whose lists have no node in common.
fn describe_strangers(lists: &[Vec<ClusterNode>]) -> Option<String> {
    let (first, others) = lists.split_first()?;
    let ids: BTreeSet<&str> = first.iter().map(|node| node.id.as_str()).collect();
    let other = others.iter().find(|list| list.iter().all(|node| !ids.contains(node.id.as_str())))?;
    let sender = |list: &[ClusterNode]| list.iter().find(|node| node.is_sender).map(|node| node.address);
    Some(format!("{} and {} belong to different clusters", sender(first)?, sender(other)?))
}
