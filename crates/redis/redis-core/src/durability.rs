//! `WAIT` and `WAITAOF` cover every write of their client, or fail.
//!
//! A server counts only the writes of the connection that asks, and knows nothing of those that a former primary has
//! acknowledged. So the proxy asks each server that the client has written to, behind a write of its own, and compares terms.
//! After a step of a move, any server may have the write.

use std::collections::BTreeMap;

use ringway_resp::reply::Reply;
use ringway_resp::request::Request;
use ringway_resp::{parse_integer, write};
use ringway_topology::NodeId;

use crate::facts::{Facts, ServerFacts};
use crate::record::Stamp;

/// The channel and the key of the proxy's own write. No subscriber hears of it.
pub const MARKER: &str = "ringway:wait";
/// Makes a write that reaches the append-only file, and leaves no key. The first `DEL` lets it run on a full server.
pub(crate) const MARKER_SCRIPT: &str =
    "redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], '') return redis.call('DEL', KEYS[1])";

/// What a client waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// `WAIT`.
    Replicas,
    /// `WAITAOF`.
    Disks,
}

/// The servers that one client has written to.
#[derive(Debug, Default)]
pub struct Writes {
    /// For each kind of durability: the server's period and the pool's era at the first write that is not confirmed.
    servers: BTreeMap<NodeId, [Option<(Period, u64)>; 2]>,
}

type Period = (u64, Option<Stamp>);

/// A `WAIT` or `WAITAOF`.
#[derive(Debug, Clone)]
pub struct Wait {
    kind: Durability,
    /// The numbers of copies that the client asks for, in the order of the reply.
    wanted: Vec<i64>,
}

impl Wait {
    /// Reads the command.
    #[must_use]
    pub fn new(request: Request<'_>) -> Self {
        let kind = if request.has_word(0, "WAIT") { Durability::Replicas } else { Durability::Disks };
        let numbers = request.words_from(1).take(kind as usize + 1);
        Self { kind, wanted: numbers.map(|word| parse_integer(word).unwrap_or(0)).collect() }
    }

    /// The proxy's own write that precedes the command at a server, and the number of its replies.
    #[must_use]
    pub fn marker(&self, server: Option<&ServerFacts>) -> (Vec<u8>, u32) {
        match self.kind {
            Durability::Replicas => (write::command(["PUBLISH", MARKER, ""]), 1),
            Durability::Disks if server.is_none_or(|server| server.has_eval) => {
                (write::command(["EVAL", MARKER_SCRIPT, "1", MARKER]), 1)
            }
            Durability::Disks => {
                ([write::command(["SET", MARKER, ""]), write::command(["DEL", MARKER])].concat(), 2)
            }
        }
    }

    /// The reply in place of a server that cannot be asked. It confirms nothing.
    #[must_use]
    pub fn no_copies(&self) -> Vec<u8> {
        match self.kind {
            Durability::Replicas => write::integer(0),
            Durability::Disks => write::array(&[write::integer(0), write::integer(0)]),
        }
    }

    /// Only a copy at a replica counts: the next primary does not have the disk of this one.
    fn is_confirmed_by(&self, reply: Reply<'_>) -> bool {
        let counts: Vec<i64> = [reply].into_iter().chain(reply.items()).filter_map(Reply::integer).collect();
        counts.len() == self.wanted.len()
            && counts.last().is_some_and(|replicas| *replicas > 0)
            && counts.iter().zip(&self.wanted).all(|(count, wanted)| count >= wanted)
    }
}

impl Writes {
    /// Notes a write that is on its way to a server.
    pub fn add(&mut self, server: &NodeId, facts: &Facts) {
        let period = period(facts, server).unwrap_or((0, facts.stamp));
        if !self.servers.contains_key(server) {
            self.servers.insert(server.clone(), [None; 2]);
        }
        for first in self.servers.get_mut(server).into_iter().flatten() {
            first.get_or_insert((period, facts.era));
        }
    }

    /// Whether a server must be asked.
    #[must_use]
    pub fn has_server(&self, server: &NodeId) -> bool {
        self.servers.contains_key(server)
    }

    /// Whether all servers must be asked, because a write may have moved.
    #[must_use]
    pub fn may_have_moved(&self, wait: &Wait, facts: &Facts) -> bool {
        self.changed(wait.kind, facts).next().is_some()
    }

    /// A server that may have lost a write of the client, although it would confirm the wait.
    #[must_use]
    pub fn find_doubtful(&self, wait: &Wait, facts: &Facts) -> Option<&NodeId> {
        self.changed(wait.kind, facts).find(|(_, era)| *era != facts.era).map(|(server, _)| server)
    }

    /// The servers whose period has ended since an unconfirmed write, each with the era of that write.
    fn changed<'w>(&'w self, kind: Durability, facts: &Facts) -> impl Iterator<Item = (&'w NodeId, u64)> {
        self.servers.iter().filter_map(move |(server, firsts)| {
            let (first, era) = firsts[kind as usize]?;
            (Some(first) != period(facts, server)).then_some((server, era))
        })
    }

    /// Takes the smallest reply of all servers. `facts` must be those of this moment.
    ///
    /// # Errors
    /// The reply does not count, because of this server. The client must get an error, and be closed.
    pub fn finish(&mut self, wait: &Wait, reply: Reply<'_>, facts: &Facts) -> Result<(), NodeId> {
        if let Some(server) = self.find_doubtful(wait, facts) {
            return Err(server.clone());
        }
        if wait.is_confirmed_by(reply) {
            self.servers.values_mut().for_each(|firsts| firsts[wait.kind as usize] = None);
        }
        Ok(())
    }
}

fn period(facts: &Facts, server: &NodeId) -> Option<Period> {
    facts.servers.get(server).map(|server| (server.term, server.stamp))
}
