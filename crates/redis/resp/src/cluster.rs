//! What the nodes of a Redis Cluster say: where the slots are, and where a command must go instead.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::keys::SLOTS;
use crate::reply::Reply;

/// The whole texts with which a node refuses a command for now. A script that has written can return the same codes.
const REFUSALS: [&str; 4] = [
    "TRYAGAIN Multiple keys request during rehashing of slot",
    "CLUSTERDOWN The cluster is down",
    "CLUSTERDOWN The cluster is down and only accepts read commands",
    "CLUSTERDOWN Hash slot not served",
];

/// A node's refusal of a command that can succeed elsewhere or later. The command has changed nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Redirect {
    /// The slot belongs to this node.
    Moved(u32, NodeAddress),
    /// The slot is on its way to this node, which takes the command after `ASKING`.
    Ask(NodeAddress),
    /// Only some keys of the command have moved, or the cluster is down.
    Later,
}

/// A node as the cluster names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddress {
    /// An IP address or a host name. In a redirect, an empty one stands for the host of the node that redirects.
    pub host: String,
    /// The port for clients.
    pub port: u16,
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host.escape_debug(), self.port)
    }
}

impl Redirect {
    /// Reads an error. `None` if it is no redirect.
    #[must_use]
    pub fn of(reply: Reply<'_>) -> Option<Self> {
        let text = str::from_utf8(reply.text().filter(|_| reply.is_error())?).ok()?;
        if REFUSALS.contains(&text) {
            return Some(Self::Later);
        }
        let mut words = text.split(' ');
        let code = words.next()?;
        let slot = words.next()?.parse().ok().filter(|slot| *slot < SLOTS)?;
        let (host, port) = words.next()?.rsplit_once(':')?;
        let node = NodeAddress { host: host.to_owned(), port: port.parse().ok()? };
        match code {
            _ if words.next().is_some() => None,
            "MOVED" => Some(Self::Moved(slot, node)),
            "ASK" => Some(Self::Ask(node)),
            _ => None,
        }
    }
}

/// The nodes of a cluster, as one node names them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeList {
    /// The nodes that have an address.
    pub nodes: Vec<ClusterNode>,
    /// The lines of `CLUSTER NODES` that cannot be used, apart from those of nodes that join or have left.
    pub unusable_lines: Vec<String>,
}

/// A line of `CLUSTER NODES`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterNode {
    /// The id in the cluster.
    pub id: String,
    /// The address that clients should use.
    pub address: NodeAddress,
    /// The IP address, if the line has one.
    pub ip: Option<IpAddr>,
    /// The host name that the node announces.
    pub host: Option<String>,
    /// The id of the leader, if this is a replica.
    pub leader: Option<String>,
    /// The node has sent this list.
    pub is_sender: bool,
    /// The cluster agrees that the node is down.
    pub has_failed: bool,
    /// Grows when the node takes slots over.
    pub epoch: u64,
    /// Its slots. A slot that is moving belongs to its source.
    pub slots: Vec<RangeInclusive<u32>>,
    /// The slots that are on their way from or to this node. Only the sender has any.
    pub moving_slots: Vec<u32>,
}

impl NodeList {
    /// Reads the text of `CLUSTER NODES` from a node at this IP address. Only its reply to `CLUSTER SLOTS` shows which
    /// address of each node clients should use. That reply may be an error.
    #[must_use]
    pub fn parse(text: &str, slots: Reply<'_>, sender: IpAddr) -> Self {
        let mut list = Self::default();
        for line in text.lines().filter(|line| !is_outside_cluster(line)) {
            match ClusterNode::parse(line, sender) {
                Some(node) => list.nodes.push(node),
                None => list.unusable_lines.push(line.to_owned()),
            }
        }
        list.prefer(&preferred_addresses(slots), sender);
        list
    }

    /// `CLUSTER SLOTS` omits nodes without slots, and replicas that have no data yet. The preference is a setting of the
    /// sender, so it holds for those nodes, too.
    fn prefer(&mut self, preferred: &BTreeMap<&[u8], NodeAddress>, sender: IpAddr) {
        let preferred_host = |node: &ClusterNode| Some(&preferred.get(node.id.as_bytes())?.host);
        let prefers_names =
            self.nodes.iter().any(|it| it.host.is_some() && preferred_host(it) == it.host.as_ref());
        // Behind one host, only the ports tell the nodes apart.
        let ports: BTreeSet<u16> = self.nodes.iter().map(|node| node.address.port).collect();
        let prefers_own_host = ports.len() == self.nodes.len()
            && !preferred.is_empty()
            && preferred.values().all(|address| address.host.is_empty());
        for node in &mut self.nodes {
            match (preferred.get(node.id.as_bytes()), &node.host) {
                _ if prefers_own_host => node.address.host = sender.to_string(),
                // `?` stands for a host name that the node does not have.
                (Some(address), _) if !matches!(address.host.as_str(), "" | "?") => {
                    node.address = address.clone()
                }
                (None, Some(name)) if prefers_names => node.address.host = name.clone(),
                _ => {}
            }
        }
    }
}

/// Whether a line of `CLUSTER NODES` is empty, or has a node without slots that joins or has left.
fn is_outside_cluster(line: &str) -> bool {
    match line.split(' ').collect::<Vec<_>>()[..] {
        [_, _, flags, _, _, _, _, _] => flags.split(',').any(|flag| matches!(flag, "handshake" | "noaddr")),
        _ => line.trim().is_empty(),
    }
}

/// The address of each node in a reply to `CLUSTER SLOTS`, by the node's id. A null host is empty.
fn preferred_addresses(slots: Reply<'_>) -> BTreeMap<&[u8], NodeAddress> {
    let mut addresses = BTreeMap::new();
    for node in slots.items().flat_map(|range| range.items().skip(2)) {
        let mut fields = node.items();
        let host = fields.next().and_then(Reply::text).unwrap_or_default();
        let port = fields.next().and_then(Reply::integer).and_then(|port| u16::try_from(port).ok());
        if let (Some(port @ 1..), Some(id)) = (port, fields.next().and_then(Reply::text)) {
            addresses
                .entry(id)
                .or_insert_with(|| NodeAddress { host: String::from_utf8_lossy(host).into(), port });
        }
    }
    addresses
}

impl ClusterNode {
    fn parse(line: &str, sender: IpAddr) -> Option<Self> {
        let words: Vec<&str> = line.split(' ').collect();
        let [id, endpoint, flags, leader, _, _, epoch, _, slots @ ..] = words.as_slice() else { return None };
        let has_flag = |name| flags.split(',').any(|flag| flag == name);
        let (host, port) = endpoint.split(['@', ',']).next()?.rsplit_once(':')?;
        let host = match host {
            // A node that has met no other one does not know its own address.
            "" if has_flag("myself") => sender.to_string(),
            "" => return None,
            _ => host.to_owned(),
        };
        let range = |text: &&str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Some(first.parse().ok()?..=last.parse().ok()?)
                .filter(|range| !range.is_empty() && *range.end() < SLOTS)
        };
        let moving = |text: &&str| {
            text.strip_prefix('[')?.split_once('-')?.0.parse().ok().filter(|slot| *slot < SLOTS)
        };
        let is_valid = id.bytes().all(|byte| byte.is_ascii_hexdigit()) && !id.is_empty();
        is_valid.then_some(Self {
            id: (*id).to_owned(),
            ip: host.parse().ok(),
            address: NodeAddress { host, port: port.parse().ok().filter(|port| *port != 0)? },
            host: endpoint.split(',').nth(1).filter(|host| !host.is_empty()).map(str::to_owned),
            leader: (!has_flag("master")).then(|| (*leader).to_owned()),
            is_sender: has_flag("myself"),
            has_failed: has_flag("fail"),
            epoch: epoch.parse().ok()?,
            slots: slots.iter().filter_map(range).collect(),
            moving_slots: slots.iter().filter_map(moving).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write;

    #[test]
    fn redirect_names_an_address_a_host_or_only_a_port() {
        let node = |host: &str| NodeAddress { host: host.to_owned(), port: 7000 };
        for (reply, expected) in [
            ("-MOVED 12 10.0.0.1:7000\r\n", Some(Redirect::Moved(12, node("10.0.0.1")))),
            ("-MOVED 12 ::1:7000\r\n", Some(Redirect::Moved(12, node("::1")))),
            ("-ASK 12 :7000\r\n", Some(Redirect::Ask(node("")))),
            ("-CLUSTERDOWN The cluster is down\r\n", Some(Redirect::Later)),
            ("-TRYAGAIN too many attempts\r\n", None),
            ("-MOVED 12 a:7000 script: 0a1b, on @user_script:1.\r\n", None),
            ("-MOVED 16384 a:7000\r\n", None),
            ("+MOVED 12 a:7000\r\n", None),
            ("-ERR 12 a:7000\r\n", None),
        ] {
            assert_eq!(Redirect::of(Reply(reply.as_bytes())), expected, "{reply}");
        }
    }

    #[test]
    fn list_of_nodes_is_read_without_nodes_that_have_no_address() {
        let text = "aa :7000@17000 myself,master - 0 0 3 connected 0-99 200 [200->-bb] 9-16384\n\
                    bb 10.0.0.2:7000@17000,b.example,shard-id=x master,fail - 0 0 2 disconnected [200-<-aa]\n\
                    cc 10.0.0.3:7000@17000,,tls-port=0 slave aa 0 0 3 connected\n\
                    dd :0@0 master,noaddr - 0 0 0 disconnected\n\
                    ee 10.0.0.5:7000@17000 handshake - 0 0 0 connected\n\
                    ff :0@0 master,noaddr - 0 0 0 disconnected 300\n";
        let list = NodeList::parse(text, Reply(b"-NOPERM\r\n"), [10, 0, 0, 1].into());
        assert_eq!(list.unusable_lines, ["ff :0@0 master,noaddr - 0 0 0 disconnected 300"]);
        let [own, failed, replica] = &list.nodes[..] else { panic!() };
        assert_eq!(
            (own.address.to_string().as_str(), &own.slots[..]),
            ("10.0.0.1:7000", &[0..=99, 200..=200][..])
        );
        assert_eq!(
            (failed.host.as_deref(), failed.has_failed, failed.slots.len()),
            (Some("b.example"), true, 0)
        );
        assert_eq!([&own.moving_slots, &failed.moving_slots], [&[200]; 2]);
        assert_eq!((replica.leader.as_deref(), replica.host.as_deref()), (Some("aa"), None));
    }

    #[test]
    fn each_node_gets_the_address_that_the_sender_prefers() {
        let addresses = |last_port: u16, host: Option<&str>| {
            let text = format!(
                "aa 10.0.0.1:7001@1,a.example myself,master - 0 0 1 connected 0-16383\n\
                 bb 10.0.0.2:7002@1,b.example master - 0 0 2 connected\n\
                 cc redis_3:{last_port}@1 slave aa 0 0 1 connected\n"
            );
            let host = host.map_or_else(|| b"$-1\r\n".to_vec(), write::string);
            let node = write::array(&[host, write::integer(7001), write::string("aa")]);
            let slots = write::array(&[write::array(&[write::integer(0), write::integer(16_383), node])]);
            let list = NodeList::parse(&text, Reply(&slots), [192, 0, 2, 9].into());
            Vec::from_iter(list.nodes.iter().map(|node| node.address.to_string())).join(" ")
        };
        assert_eq!(addresses(7003, Some("10.0.0.1")), "10.0.0.1:7001 10.0.0.2:7002 redis_3:7003");
        assert_eq!(addresses(7003, Some("?")), "10.0.0.1:7001 10.0.0.2:7002 redis_3:7003");
        assert_eq!(addresses(7003, Some("a.example")), "a.example:7001 b.example:7002 redis_3:7003");
        assert_eq!(addresses(7003, None), "192.0.2.9:7001 192.0.2.9:7002 192.0.2.9:7003");
        assert_eq!(addresses(7001, None), "10.0.0.1:7001 10.0.0.2:7002 redis_3:7001");
    }
}
