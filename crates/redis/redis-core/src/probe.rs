//! The supervisor's questions. Each is a batch of commands on a connection of its own, so a silent address delays no other.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use ringway_control::backends::Backend;
use ringway_reason::failure::BackendError;
use ringway_resp::reply::Reply;
use ringway_resp::write;
use ringway_topology::NodeId;

use crate::supervisor::Output;

/// Names one connection of the supervisor. It has at most one open question.
pub type Channel = u64;
/// Counts the supervisor's ticks. A reply proves something about an event only if it was asked for in that tick or later.
pub(crate) type Tick = u64;

/// An address, and the name that its certificate should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The IP address and the port.
    pub address: SocketAddr,
    /// The host name that has led to the address.
    pub host: Option<String>,
}

/// Where a question goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// To this endpoint.
    Resolved(Endpoint),
    /// To the lowest address of this name. A name that stops resolving keeps the address that it had on the channel.
    Host(String, u16),
}

/// Commands to send in one write. The driver answers with [`Input::Replies`](crate::Input::Replies) within some seconds.
pub struct Ask {
    /// The connection to use. The driver opens it if it is missing, and resets it after a failure.
    pub channel: Channel,
    /// The server that the question is about.
    pub server: NodeId,
    /// Where the connection leads.
    pub address: Address,
    /// Without commands, the driver only resolves the address.
    pub commands: Vec<Vec<u8>>,
    /// The commands rely on the channel's earlier replies. They fail if that connection has ended.
    pub needs_same_connection: bool,
    /// The channel carries values, so commands and replies may be long and slow. It speaks RESP3, and stays open until
    /// [`Output::Close`].
    pub is_transfer: bool,
}

/// The replies to an [`Ask`].
#[derive(Debug, Clone)]
pub struct Exchange {
    /// The endpoint that has replied.
    pub endpoint: Endpoint,
    /// One reply for each command. On a transfer's channel, pushed messages stand among them in their order.
    pub replies: Vec<Vec<u8>>,
}

/// Why an [`Ask`] has no replies, as a sentence about the server. The commands may have been executed.
pub type AskFailure = BackendError;

/// The supervisor's contact with its driver.
#[derive(Default)]
pub(crate) struct Io {
    pub(crate) now: Duration,
    pub(crate) tick: Tick,
    pub(crate) outputs: VecDeque<Output>,
    /// The results that have arrived since the last tick.
    pub(crate) results: BTreeMap<Channel, Result<Exchange, AskFailure>>,
    pub(crate) next_tick_at: Duration,
    last_channel: Channel,
}

/// A channel and its open question.
#[derive(Debug, Default)]
pub(crate) struct Probe {
    channel: Option<Channel>,
    asked_in: Option<Tick>,
}

impl Io {
    /// Whether a time has come. If not, a tick is planned for it.
    pub(crate) fn is_due(&mut self, time: Duration) -> bool {
        if time > self.now {
            self.next_tick_at = self.next_tick_at.min(time);
        }
        time <= self.now
    }
}

impl Probe {
    pub(crate) fn is_open(&self) -> bool {
        self.asked_in.is_some()
    }

    pub(crate) fn ask(&mut self, io: &mut Io, server: &NodeId, address: Address, commands: Vec<Vec<u8>>) {
        self.send(io, server, address, commands, (false, false));
    }

    /// Like [`Self::ask`], but only on the connection of the last replies.
    pub(crate) fn follow_up(&mut self, io: &mut Io, server: &NodeId, at: &Endpoint, commands: Vec<Vec<u8>>) {
        self.send(io, server, Address::Resolved(at.clone()), commands, (true, false));
    }

    /// Asks on a channel that carries values. Only the first question may open the connection.
    pub(crate) fn transfer(
        &mut self,
        io: &mut Io,
        server: &NodeId,
        at: &Endpoint,
        commands: Vec<Vec<u8>>,
        is_first: bool,
    ) {
        self.send(io, server, Address::Resolved(at.clone()), commands, (!is_first, true));
    }

    pub(crate) fn close(&mut self, io: &mut Io) {
        io.outputs.extend(std::mem::take(self).channel.map(Output::Close));
    }

    fn send(
        &mut self,
        io: &mut Io,
        server: &NodeId,
        address: Address,
        commands: Vec<Vec<u8>>,
        (needs_same_connection, is_transfer): (bool, bool),
    ) {
        let channel = *self.channel.get_or_insert_with(|| {
            io.last_channel += 1;
            io.last_channel
        });
        self.asked_in = Some(io.tick);
        let ask =
            Ask { channel, server: server.clone(), address, commands, needs_same_connection, is_transfer };
        io.outputs.push_back(Output::Ask(ask));
    }

    /// The result of the open question, and the tick in which it was asked.
    pub(crate) fn take(&mut self, io: &mut Io) -> Option<(Tick, Result<Exchange, AskFailure>)> {
        let result = io.results.remove(&self.channel?)?;
        let asked_in = self.asked_in.take()?;
        // A server decides at the start of a connection whether it needs a login.
        if result.iter().flat_map(|exchange| exchange.replies.first()).any(|reply| is_refused_login(reply)) {
            self.close(io);
        }
        Some((asked_in, result))
    }
}

impl Endpoint {
    pub(crate) fn of(listed: &Backend) -> Self {
        Self { address: listed.address, host: listed.host.clone() }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self::Resolved(Endpoint { address, host: None })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Resolved(endpoint) => endpoint.address.fmt(f),
            Self::Host(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

fn is_refused_login(reply: &[u8]) -> bool {
    reply.starts_with(b"-NOAUTH") || reply.starts_with(b"-WRONGPASS")
}

/// An error of a server in words.
pub(crate) fn refusal(command: &str, reply: Reply<'_>) -> String {
    format!("it replies to {command} with `{}`", write::echo(reply.text().unwrap_or_default()).escape_debug())
        .replace("\\'", "'")
}

/// The text of a reply that must be no error.
pub(crate) fn text_of<'r>(command: &str, reply: Reply<'r>) -> Result<std::borrow::Cow<'r, str>, String> {
    match reply.is_error() {
        true => Err(refusal(command, reply)),
        false => Ok(String::from_utf8_lossy(reply.text().unwrap_or_default())),
    }
}

/// Whether a server does not have a command, or does not let this user send it.
#[must_use]
pub fn is_forbidden(reply: Reply<'_>) -> bool {
    [b"-NOPERM".as_slice(), b"-ERR unknown command"].iter().any(|start| reply.0.starts_with(start))
}
