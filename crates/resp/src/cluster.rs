//! What the nodes of a Redis Cluster say: where the slots are, and where a command must go instead.

use std::net::{IpAddr, SocketAddr};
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

/// A node as a redirect names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddress {
    /// An IP address or a host name. Empty: the host of the node that redirects.
    pub host: String,
    /// The port for clients.
    pub port: u16,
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

/// A line of `CLUSTER NODES`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterNode {
    /// The id in the cluster.
    pub id: String,
    /// The address for clients.
    pub address: SocketAddr,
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

impl ClusterNode {
    /// Reads the text of `CLUSTER NODES` from a node at this IP address. Nodes without an address are left out.
    #[must_use]
    pub fn parse_all(text: &str, sender: IpAddr) -> Vec<Self> {
        text.lines().filter_map(|line| Self::parse(line, sender)).collect()
    }

    fn parse(line: &str, sender: IpAddr) -> Option<Self> {
        let words: Vec<&str> = line.split(' ').collect();
        let [id, endpoint, flags, leader, _, _, epoch, _, slots @ ..] = words.as_slice() else { return None };
        let has_flag = |name| flags.split(',').any(|flag| flag == name);
        let (ip, port) = endpoint.split('@').next()?.rsplit_once(':')?;
        // A node that has met no other one does not know its own address.
        let ip = if ip.is_empty() && has_flag("myself") { sender } else { ip.parse().ok()? };
        let range = |text: &&str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Some(first.parse().ok()?..=last.parse().ok()?)
                .filter(|range| !range.is_empty() && *range.end() < SLOTS)
        };
        let moving = |text: &&str| {
            text.strip_prefix('[')?.split_once('-')?.0.parse().ok().filter(|slot| *slot < SLOTS)
        };
        let is_valid =
            id.bytes().all(|byte| byte.is_ascii_hexdigit()) && !id.is_empty() && !has_flag("handshake");
        is_valid.then_some(Self {
            id: (*id).to_owned(),
            address: SocketAddr::new(ip, port.parse().ok().filter(|port| *port != 0)?),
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
                    ee 10.0.0.5:7000@17000 handshake - 0 0 0 connected\n";
        let [own, failed, replica] = &ClusterNode::parse_all(text, [10, 0, 0, 1].into())[..] else {
            panic!()
        };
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
}
