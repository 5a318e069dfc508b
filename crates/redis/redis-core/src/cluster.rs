//! A Redis Cluster as the pool's servers. The list only says whom to ask: the cluster names its primaries and their slots.
//!
//! Each primary with its replicas is one server of the map. The server keeps its name when its primary changes, so commands
//! that wait for it go to the new primary in their order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ringway_control::backends::Backend;
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_resp::cluster::{ClusterNode, NodeList};
use ringway_resp::keys::SLOTS;
use ringway_resp::reply::{Reply, info_field};
use ringway_resp::{Version, write};
use ringway_topology::{NodeId, Weight};
use xxhash_rust::xxh3::xxh3_64;

use crate::login::{check_login, hello};
use crate::lookups::{Lookups, Resolution};
use crate::probe::{Address, Endpoint, Exchange, Io, Probe, text_of};
use crate::replicas::NamedReplica;
use crate::settings::Settings;
use crate::watcher::{TroubleKind, Watcher};

/// Pause between two questions to listed nodes and replicas.
const SEARCH_INTERVAL: Duration = Duration::from_millis(200);
/// Largest number of nodes that are asked when no primary answers.
const ASKED_NODES_MAX: usize = 32;
/// A server that is not listed is named by this many digits of its first primary's id.
const NAME_DIGITS: usize = 8;
/// The move of a slot gets a warning after this time.
const MOVE_TIME_USUAL: Duration = Duration::from_secs(10);

/// What is known of the cluster.
#[derive(Default)]
pub(crate) struct Cluster {
    /// The listed nodes.
    pub(super) seeds: Vec<Backend>,
    /// Their addresses when a node last named the others.
    followed_seeds: Vec<SocketAddr>,
    /// The newest list whose host names have been looked up.
    list: NodeList,
    lookups: Lookups,
    /// Where each node is dialled, by the node's id. A node without any IP address is missing.
    endpoints: BTreeMap<String, Endpoint>,
    /// The ids of the nodes whose names do not resolve.
    unresolved: BTreeSet<String>,
    /// The name of the server to which each node belongs, by the node's id.
    names: BTreeMap<String, NodeId>,
    /// Since when each slot has been moving.
    moving_slots: BTreeMap<u32, Duration>,
    /// While no primary answers: the questions to listed nodes and replicas.
    searches: Vec<Search>,
    next_search_at: Duration,
    /// Why no node has named the others.
    problem: Option<String>,
}

struct Search {
    endpoint: Endpoint,
    probe: Probe,
    result: Option<Result<NodeList, String>>,
}

impl Cluster {
    /// Follows the newest list, and the addresses of its host names. Returns the primaries, or `None` if no node has ever
    /// answered.
    pub(super) fn follow(
        &mut self,
        io: &mut Io,
        watchers: &BTreeMap<NodeId, Watcher>,
        settings: &Settings,
    ) -> Option<Vec<Backend>> {
        self.lookups.observe(io);
        let before = self.list.nodes.clone();
        if let Some(newest) = self.newest_list(io, watchers, settings) {
            let resolutions =
                newest.nodes.iter().map(|node| self.lookups.resolve(io.now, &node.address.host));
            if resolutions.filter(|it| *it == Resolution::Pending).count() == 0 {
                self.list = newest;
            }
        }
        self.find_endpoints(io.now);
        let has_trouble = |host: &str| {
            watchers.values().any(|it| it.report.is_err() && it.listed.host.as_deref() == Some(host))
        };
        self.lookups.ask(io, has_trouble);
        (!self.list.nodes.is_empty()).then(|| self.name_servers(&before))
    }

    /// The newest of the lists that primaries have sent. If there is none, asks listed nodes and replicas.
    fn newest_list(
        &mut self,
        io: &mut Io,
        watchers: &BTreeMap<NodeId, Watcher>,
        settings: &Settings,
    ) -> Option<NodeList> {
        // A node that was reset, or another one at the same address, must not replace the whole map.
        let lists = watchers.values().filter_map(|watcher| Some(&watcher.report.as_ref().ok()?.cluster));
        let lists: Vec<_> = lists.filter(|list| has_slots(list) && self.has_member_in(list)).collect();
        if !lists.is_empty() {
            self.searches.clear();
            return self.take_newest(io.now, &lists);
        }
        let (answers, problems): (Vec<_>, Vec<_>) =
            self.search(io, settings)?.into_iter().partition(Result::is_ok);
        let mut lists: Vec<_> = answers.iter().flatten().filter(|list| has_slots(list)).collect();
        let unusable_line = || answers.iter().flatten().find_map(describe_unusable_line);
        let problem = problems.into_iter().find_map(Result::err).or_else(unusable_line);
        self.problem = Some(problem.unwrap_or_else(|| "no node has a slot".to_owned()));
        // A silent cluster may return. So only another list, or other nodes at all its addresses, lead to another one.
        let is_silent =
            |watcher: &Watcher| watcher.report.as_ref().is_err_and(|it| it.kind == TroubleKind::Silent);
        if watchers.values().any(is_silent)
            && self.seeds.iter().map(|seed| &seed.address).eq(&self.followed_seeds)
            && lists.extract_if(.., |list| !self.has_member_in(list)).count() > 0
        {
            self.problem = Some("a listed node belongs to another cluster now".to_owned());
        }
        if let Some(problem) = describe_strangers(&lists) {
            self.problem = Some(problem);
            return None;
        }
        self.take_newest(io.now, &lists)
    }

    fn has_member_in(&self, list: &NodeList) -> bool {
        list.nodes.iter().any(|node| self.names.contains_key(&node.id))
    }

    /// A node whose name does not resolve is dialled at its IP address, if the cluster names one.
    fn find_endpoints(&mut self, now: Duration) {
        self.endpoints.clear();
        self.unresolved.clear();
        for node in &self.list.nodes {
            let resolved = match self.lookups.resolve(now, &node.address.host) {
                Resolution::Found(ip) => Some(ip),
                Resolution::Pending | Resolution::Failed => {
                    self.unresolved.insert(node.id.clone());
                    node.ip
                }
            };
            let Some(ip) = resolved else { continue };
            let address = SocketAddr::new(ip, node.address.port);
            let is_name = node.address.host.parse::<IpAddr>().is_err();
            let seeds_at_ip = self.seeds.iter().filter(|seed| seed.address.ip() == ip);
            let host_of_seed = || seeds_at_ip.max_by_key(|seed| seed.address == address)?.host.clone();
            let host = if is_name {
                Some(node.address.host.clone())
            } else {
                node.host.clone().or_else(host_of_seed)
            };
            self.endpoints.insert(node.id.clone(), Endpoint { address, host });
        }
    }

    /// The finding about a server at whose address a node of another cluster answers.
    pub(super) fn stranger(&self, watcher: &Watcher) -> Option<Finding> {
        let list = &watcher.report.as_ref().ok()?.cluster;
        (!self.names.is_empty() && !self.has_member_in(list)).then(|| {
            let (name, address) = (watcher.name(), watcher.endpoint.address);
            Finding::problem(
                Code::WrongBackend,
                Subject::Backend(name.to_owned()),
                format!("{name} at {address} is a node of another cluster"),
                "start the former node again, or fail it over",
            )
        })
    }

    /// The replicas of a server.
    pub(super) fn replicas_of(&self, server: &NodeId) -> Vec<NamedReplica> {
        let is_replica =
            |node: &&ClusterNode| node.leader.is_some() && self.names.get(&node.id) == Some(server);
        let named = |node: &ClusterNode| {
            let address = Address::Resolved(self.endpoints.get(&node.id)?.clone());
            Some(NamedReplica { address, is_down: node.has_failed })
        };
        self.list.nodes.iter().filter(is_replica).filter_map(named).collect()
    }

    /// See [`Facts::lacks_node`](crate::Facts::lacks_node).
    pub(super) fn lacks_node(&self) -> bool {
        let is_unreachable =
            |node: &ClusterNode| !node.slots.is_empty() && !self.endpoints.contains_key(&node.id);
        self.list.nodes.iter().any(is_unreachable)
            || (!self.list.unusable_lines.is_empty() && self.missing_slots() > 0)
    }

    fn missing_slots(&self) -> usize {
        let ranges = self.list.nodes.iter().flat_map(|node| &node.slots);
        (SLOTS as usize).saturating_sub(ranges.map(|range| range.clone().count()).sum())
    }

    /// Whether a node has named the others, or all have failed to.
    pub(super) fn has_result(&self) -> bool {
        self.problem.is_some() || !self.list.nodes.is_empty()
    }

    fn take_newest(&mut self, now: Duration, lists: &[&NodeList]) -> Option<NodeList> {
        let moving = lists.iter().flat_map(|list| &list.nodes).flat_map(|node| &node.moving_slots);
        let since = |slot: &u32| self.moving_slots.get(slot).copied().unwrap_or(now);
        self.moving_slots = moving.map(|slot| (*slot, since(slot))).collect();
        let newest = lists.iter().max_by_key(|list| list.nodes.iter().map(|node| node.epoch).max())?;
        self.problem = None;
        self.followed_seeds = self.seeds.iter().map(|seed| seed.address).collect();
        Some(NodeList::clone(newest))
    }

    /// The lists of the listed nodes and the replicas, when all have answered or failed.
    fn search(&mut self, io: &mut Io, settings: &Settings) -> Option<Vec<Result<NodeList, String>>> {
        if self.searches.is_empty() {
            if io.is_due(self.next_search_at) {
                self.ask_others(io, settings);
            }
            return None;
        }
        for Search { endpoint, probe, result } in &mut self.searches {
            if let Some((_, replies)) = probe.take(io) {
                *result = Some(
                    replies
                        .map_err(|error| error.message)
                        .and_then(read_nodes)
                        .map_err(|problem| format!("{}: {problem}", endpoint.address)),
                );
            }
        }
        self.next_search_at = io.now + SEARCH_INTERVAL;
        io.is_due(self.next_search_at);
        let is_complete = self.searches.iter().all(|search| search.result.is_some());
        is_complete.then(|| self.searches.drain(..).filter_map(|search| search.result).collect())
    }

    fn ask_others(&mut self, io: &mut Io, settings: &Settings) {
        let seeds = self.seeds.iter().map(|seed| (&seed.id, Endpoint::of(seed)));
        let replicas = self.list.nodes.iter().filter(|node| node.leader.is_some());
        let replicas = replicas
            .filter_map(|node| Some((self.names.get(&node.id)?, self.endpoints.get(&node.id)?.clone())));
        for (id, endpoint) in seeds.chain(replicas).take(ASKED_NODES_MAX) {
            let mut probe = Probe::default();
            let commands = vec![
                hello(Version::Resp2, settings.login.as_ref()),
                write::command(["CLUSTER", "NODES"]),
                write::command(["CLUSTER", "SLOTS"]),
            ];
            probe.ask(io, id, Address::Resolved(endpoint.clone()), commands);
            self.searches.push(Search { endpoint, probe, result: None });
        }
    }

    /// Makes a server of each primary. Primaries without slots count, because a slot may be on its way to them.
    fn name_servers(&mut self, before: &[ClusterNode]) -> Vec<Backend> {
        let is_used =
            |node: &&ClusterNode| node.leader.is_none() && !(node.has_failed && node.slots.is_empty());
        let mut primaries: Vec<&ClusterNode> = self.list.nodes.iter().filter(is_used).collect();
        // After a failover, the former primary has no slots, and must not keep the name.
        primaries.sort_by_key(|node| (node.slots.is_empty(), &node.id));
        let (mut names, mut servers) = (BTreeMap::new(), Vec::<Backend>::new());
        for primary in primaries {
            let Some(endpoint) = self.endpoints.get(&primary.id) else { continue };
            let replicas = self.list.nodes.iter().filter(|node| node.leader.as_ref() == Some(&primary.id));
            let members: Vec<&ClusterNode> = [primary].into_iter().chain(replicas).collect();
            let seed_at = |node: &ClusterNode| {
                let address = self.endpoints.get(&node.id)?.address;
                self.seeds.iter().find(|seed| seed.address == address)
            };
            let listed = members.iter().filter_map(|node| seed_at(node)).map(|seed| seed.id.clone());
            let former = before.iter().find(|node| !node.slots.is_empty() && node.slots == primary.slots);
            let of_id = [primary.id.get(..NAME_DIGITS), Some(&primary.id)];
            let mut choices = former
                .into_iter()
                .chain([primary])
                .filter_map(|node| self.names.get(&node.id).cloned())
                .chain(listed)
                .chain(of_id.into_iter().flatten().filter_map(|digits| NodeId::new(digits).ok()));
            let Some(name) = choices.find(|name| servers.iter().all(|server| server.id != *name)) else {
                continue;
            };
            if servers.iter().any(|server| server.address == endpoint.address) {
                continue;
            }
            names.extend(members.iter().map(|node| (node.id.clone(), name.clone())));
            let server = Backend {
                id: name,
                address: endpoint.address,
                host: endpoint.host.clone(),
                weight: Weight::ONE,
                zone: None,
                drain: false,
                metadata: BTreeMap::new(),
                facts: Default::default(),
            };
            servers.push(server.with_partitions(&primary.slots));
        }
        self.names = names;
        servers.sort_by(|one, other| one.id.cmp(&other.id));
        servers
    }

    /// What an operator must know. While no node has ever answered, no key can be served.
    pub(super) fn finding(&self, now: Duration) -> Option<Finding> {
        let problem =
            |fault, remedy| Some(Finding::problem(Code::ClusterFault, Subject::Pool, fault, remedy));
        if let Some(cause) = &self.problem {
            let fault = format!("no node of the Redis Cluster says where the slots are: {cause}");
            return problem(fault, "start the cluster, or correct the list or the login");
        }
        let nodes = &self.list.nodes;
        let unresolved = nodes.iter().filter(|node| self.unresolved.contains(&node.id));
        let describe =
            |node: &ClusterNode| format!("the node `{}` of the Redis Cluster does not resolve", node.address);
        let name_remedy =
            "give the proxy's host a name server that knows the node, or let the node announce another name";
        if let Some(node) = unresolved.clone().find(|node| !node.slots.is_empty() && node.ip.is_none()) {
            return problem(describe(node) + ", so its keys get errors", name_remedy);
        }
        let missing = self.missing_slots();
        let warning =
            |fault, remedy| Some(Finding::warning(Code::ClusterFault, Subject::Pool, fault, remedy));
        if let Some(fault) = describe_unusable_line(&self.list) {
            let remedy = "give that node an address, or remove it by `CLUSTER FORGET`";
            return if missing > 0 { problem(fault, remedy) } else { warning(fault, remedy) };
        }
        if missing > 0 && !nodes.is_empty() {
            let fault = format!("{missing} slots of the Redis Cluster have no node");
            return problem(fault, "`redis-cli --cluster fix` gives them one");
        }
        if let Some(node) = unresolved.clone().find(|node| !node.has_failed) {
            let fallback = node.ip.map(|ip| format!(", so the proxy dials {ip}")).unwrap_or_default();
            return warning(describe(node) + &fallback, name_remedy);
        }
        let (slot, _) = self.moving_slots.iter().find(|(_, since)| now > **since + MOVE_TIME_USUAL)?;
        Some(Finding::warning(
            Code::ClusterFault,
            Subject::Pool,
            format!(
                "slot {slot} has been moving for more than {MOVE_TIME_USUAL:?}; commands with several of its keys can fail"
            ),
            "if the program that moves it has ended, `redis-cli --cluster fix` completes the move",
        ))
    }
}

/// Whether a primary belongs in the map. One without slots counts only while it answers as a primary: after a failover,
/// the other nodes take seconds to learn that the former primary is a replica.
pub(super) fn is_in_map(watcher: &Watcher) -> bool {
    watcher.report.is_ok() || watcher.listed.partitions().is_none_or(|slots| !slots.is_empty())
}

/// Whether a primary says that a slot is on its way from it or to it.
pub(super) fn has_moving_slot(watcher: &Watcher) -> bool {
    let mut nodes = watcher.report.iter().flat_map(|report| &report.cluster.nodes);
    nodes.any(|node| !node.moving_slots.is_empty())
}

/// See [`ServerFacts::slots_digest`](crate::ServerFacts::slots_digest).
pub(super) fn slots_digest(server: &Backend) -> u64 {
    let Some(slots) = server.partitions() else { return 0 };
    let bounds = slots.iter().flat_map(|range| [*range.start(), *range.end()]);
    xxh3_64(&Vec::from_iter(bounds.flat_map(u32::to_le_bytes)))
}

/// Whether a reply to `INFO` is that of Valkey 8 or later, whose replication carries `CLUSTER SETSLOT`.
pub(super) fn replicates_slot_moves(info: &str) -> bool {
    let major = info_field(info, "valkey_version").and_then(|version| version.split('.').next());
    major.and_then(|major| major.parse::<u32>().ok()).is_some_and(|major| major >= 8)
}

fn has_slots(list: &NodeList) -> bool {
    list.nodes.iter().any(|node| !node.slots.is_empty())
}

fn read_nodes(Exchange { endpoint, replies }: Exchange) -> Result<NodeList, String> {
    check_login(Reply(&replies[0]), true)?;
    let nodes = text_of("CLUSTER", Reply(&replies[1]))?;
    Ok(NodeList::parse(&nodes, Reply(&replies[2]), endpoint.address.ip()))
}

fn describe_unusable_line(list: &NodeList) -> Option<String> {
    let line = write::echo(list.unusable_lines.first()?.as_bytes());
    Some(format!("the line `{}` of `CLUSTER NODES` cannot be used", line.escape_debug()))
}

/// Names two senders whose lists have no node in common.
fn describe_strangers(lists: &[&NodeList]) -> Option<String> {
    let (first, others) = lists.split_first()?;
    let ids: BTreeSet<&str> = first.nodes.iter().map(|node| node.id.as_str()).collect();
    let other = others.iter().find(|list| list.nodes.iter().all(|node| !ids.contains(node.id.as_str())))?;
    let sender = |list: &NodeList| Some(list.nodes.iter().find(|node| node.is_sender)?.address.clone());
    Some(format!("{} and {} belong to different clusters", sender(first)?, sender(other)?))
}
