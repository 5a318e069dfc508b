//! Looks up host names and SRV records.
//!
//! | lookup | by |
//! |---|---|
//! | the addresses of a host | the system's resolver ([`ringway_member::lookup`]), as in all other programs |
//! | the same, if the settings name DNS servers | the DNS client in this module |
//! | SRV records, which the system's resolver does not know | the DNS client in this module |
//!
//! The DNS client uses the servers and search domains in `/etc/resolv.conf`, and reads this file again every few
//! seconds. There is no cache, because [`crate::resolve`] and [`crate::dns`] know when a name is due for its next lookup.
//!
//! `docs/internals/architecture.md` says why no existing resolver is used.

mod message;
mod system;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringway_member::lookup::lookup;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};

pub(crate) use message::ServiceTarget;
use message::{ALIASES_MAX, RecordType, Records, Reply, UDP_BYTES_MAX};
use system::{DNS_PORT, SystemDns};

/// Longest wait for a reply of one server.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of queries to each server before a lookup fails. A single lost packet must not make the lookup fail.
const ROUNDS: usize = 2;
/// Time after which `resolv.conf` is read again.
const RESOLV_CONF_AGE_MAX: Duration = Duration::from_secs(5);
/// Time until the next lookup of a name that the system's resolver has found. It does not tell the time to live.
const SYSTEM_LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// The DNS settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolverOptions {
    /// DNS servers that replace those in `resolv_conf`. *Default*: none, which leaves the addresses of hosts to the
    /// system's resolver.
    pub servers: Vec<SocketAddr>,
    /// Whether to use only TCP. Some servers, such as Consul's, shorten UDP replies without marking them as truncated.
    /// *Default*: false, which uses TCP only after a reply that is marked as truncated.
    pub tcp: bool,
    /// The file with DNS servers and search domains. *Default*: `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
}

impl Default for ResolverOptions {
    fn default() -> Self {
        Self { servers: Vec::new(), tcp: false, resolv_conf: "/etc/resolv.conf".into() }
    }
}

/// Why a lookup has no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LookupError {
    /// The name or the record does not exist.
    NotFound(String),
    /// No server has given a valid reply, so the name may exist.
    Failed(String),
}

impl LookupError {
    pub(crate) fn into_text(self) -> String {
        match self {
            Self::NotFound(text) | Self::Failed(text) => text,
        }
    }
}

/// The addresses of a host, in the order in which to try them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Addresses {
    /// The addresses; never empty.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) ttl: Duration,
}

/// The SRV records of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SrvRecords {
    /// The servers in the records; never empty.
    pub(crate) targets: Vec<ServiceTarget>,
    /// Addresses of targets that were in the same reply, by host.
    pub(crate) addresses: BTreeMap<String, Vec<IpAddr>>,
    pub(crate) ttl: Duration,
}

/// The DNS client. Clones share the content of `resolv.conf`.
#[derive(Debug, Clone)]
pub(crate) struct Resolver {
    options: Arc<ResolverOptions>,
    system: Arc<Mutex<Option<ReadDns>>>,
}

/// The content of `resolv.conf`, and the time when it was read.
type ReadDns = (Instant, Arc<SystemDns>);

impl Resolver {
    pub(crate) fn new(options: ResolverOptions) -> Self {
        Self { options: Arc::new(options), system: Arc::default() }
    }

    /// The IPv4 and IPv6 addresses of a host.
    pub(crate) async fn addresses(&self, host: &str) -> Result<Addresses, LookupError> {
        if is_invalid(host) {
            return Err(LookupError::NotFound(format!("the name `{host}` does not exist")));
        }
        if self.options.servers.is_empty() {
            return system_addresses(host).await;
        }
        if is_localhost(host) {
            let addresses = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
            return Ok(Addresses { addresses, ttl: SYSTEM_LOOKUP_INTERVAL });
        }
        let system = self.system().await;
        let mut records = self.search(&system, host, &[RecordType::A, RecordType::Aaaa]).await?;
        records.addresses.sort_by_key(|address| !has_route(*address));
        Ok(Addresses { addresses: records.addresses, ttl: records.ttl.unwrap_or_default() })
    }

    /// The SRV records of a name.
    pub(crate) async fn service(&self, name: &str) -> Result<SrvRecords, LookupError> {
        let system = self.system().await;
        let records = self.search(&system, name, &[RecordType::Srv]).await?;
        Ok(SrvRecords {
            targets: records.targets,
            addresses: records.target_addresses,
            ttl: records.ttl.unwrap_or_default(),
        })
    }

    async fn system(&self) -> Arc<SystemDns> {
        let now = Instant::now();
        let cached = self.system.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some((read_at, names)) = &cached
            && now.duration_since(*read_at) < RESOLV_CONF_AGE_MAX
        {
            return Arc::clone(names);
        }
        let options = Arc::clone(&self.options);
        let read = move || SystemDns::read(&options.resolv_conf);
        let names = Arc::new(tokio::task::spawn_blocking(read).await.expect("reading a file does not panic"));
        *self.system.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, Arc::clone(&names)));
        names
    }

    /// Tries `name` with and without the search domains, and returns the records of all `kinds` of the first name that
    /// has any.
    ///
    /// As in the system's resolver, the next candidate is tried if a name does not exist, if it has none of these
    /// records, or if the servers refuse the question. If no server replies, the search ends.
    async fn search(
        &self,
        system: &SystemDns,
        name: &str,
        kinds: &[RecordType],
    ) -> Result<Records, LookupError> {
        let (mut name_exists, mut refusal) = (false, None);
        let candidates = if is_invalid(name) { Vec::new() } else { system.candidates(name) };
        for candidate in candidates {
            let mut found = Records::default();
            for kind in kinds {
                match self.follow_aliases(system, &candidate, *kind).await {
                    Ok(None) => break,
                    Ok(Some(records)) => {
                        name_exists = true;
                        found.extend(records);
                    }
                    // Some servers do not answer questions for AAAA records. The A records are enough.
                    Err(_) if !found.is_empty() => break,
                    Err(QueryFailure { problem, is_refused: true }) => {
                        refusal.get_or_insert(problem);
                        break;
                    }
                    Err(QueryFailure { problem, is_refused: false }) => {
                        return Err(LookupError::Failed(problem));
                    }
                }
            }
            if !found.is_empty() {
                return Ok(found);
            }
        }
        if let Some(problem) = refusal {
            return Err(LookupError::Failed(problem));
        }
        let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
        Err(LookupError::NotFound(if name_exists {
            format!("the name `{name}` has no {} record", kinds.join(" or "))
        } else {
            format!("the name `{name}` does not exist")
        }))
    }

    /// Looks up the records of a complete name. Follows aliases whose records are not in the reply. Returns `None` if
    /// the name does not exist.
    async fn follow_aliases(
        &self,
        system: &SystemDns,
        name: &str,
        kind: RecordType,
    ) -> Result<Option<Records>, QueryFailure> {
        let mut queried_name = name.to_owned();
        let mut ttl = None::<Duration>;
        for _ in 0..ALIASES_MAX {
            let Some(mut records) = self.query_servers(system, &queried_name, kind).await? else {
                return Ok(None);
            };
            ttl = ttl.into_iter().chain(records.ttl).min();
            match records.alias.take() {
                Some(alias) if alias != queried_name => queried_name = alias,
                _ => return Ok(Some(Records { ttl, ..records })),
            }
        }
        let problem = format!("the name `{name}` is an alias of an alias, more than {ALIASES_MAX} times");
        Err(QueryFailure { problem, is_refused: false })
    }

    /// Sends a query to one server after the other until one of them gives a valid reply. Returns `None` if the name
    /// does not exist.
    async fn query_servers(
        &self,
        system: &SystemDns,
        name: &str,
        kind: RecordType,
    ) -> Result<Option<Records>, QueryFailure> {
        let configured = &self.options.servers;
        let servers = if configured.is_empty() { &system.servers } else { configured };
        let mut failure = QueryFailure::default();
        for server in std::iter::repeat_n(servers, ROUNDS).flatten() {
            match self.exchange(*server, name, kind).await {
                Ok(Reply::Records(records)) => return Ok(Some(records)),
                Ok(Reply::NoSuchName) => return Ok(None),
                Ok(Reply::Refused(error)) => {
                    failure.is_refused = true;
                    failure.problem =
                        format!("the DNS server {server} has no response for `{name}`: {error}");
                }
                Err(error) => {
                    failure.problem =
                        format!("the DNS server {server} has no response for `{name}`: {error}");
                }
                Ok(Reply::Foreign | Reply::Truncated | Reply::NoEdns) => {
                    failure.problem =
                        format!("the DNS server {server} cannot read the question for `{name}`");
                }
            }
        }
        Err(failure)
    }

    /// Sends a query to one server: first by UDP, then by TCP if the reply was truncated. Repeats the query without
    /// EDNS if the server does not support EDNS.
    async fn exchange(&self, server: SocketAddr, name: &str, kind: RecordType) -> Result<Reply, String> {
        let mut uses_tcp = self.options.tcp;
        let mut has_edns = true;
        loop {
            let question = Question { server, name, kind, has_edns };
            let reply = if uses_tcp { question.by_tcp().await } else { question.by_udp().await };
            match reply {
                Ok(Reply::Truncated) if uses_tcp => {
                    return Err("the response is longer than 64 KiB, which DNS cannot carry".to_owned());
                }
                Ok(Reply::Truncated) => uses_tcp = true,
                Ok(Reply::NoEdns) if has_edns => has_edns = false,
                Err(error) if uses_tcp && !self.options.tcp => {
                    return Err(format!("the response is too long for UDP, and TCP fails: {error}"));
                }
                reply => return reply,
            }
        }
    }
}

/// Looks up a host as all other programs on this machine do.
async fn system_addresses(host: &str) -> Result<Addresses, LookupError> {
    match lookup(format!("{host}:0")).await {
        Ok(found) => {
            let addresses = found.iter().map(SocketAddr::ip).collect();
            Ok(Addresses { addresses, ttl: SYSTEM_LOOKUP_INTERVAL })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(LookupError::NotFound(format!("the name `{host}` does not exist")))
        }
        Err(error) => Err(LookupError::Failed(format!("the name `{host}` cannot be looked up: {error}"))),
    }
}

/// Names below `invalid` never exist, and must not be sent to servers (RFC 6761).
fn is_invalid(name: &str) -> bool {
    name.trim_end_matches('.').to_ascii_lowercase().ends_with(".invalid")
}

/// `localhost` and names below it always mean this machine (RFC 6761).
fn is_localhost(name: &str) -> bool {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    name == "localhost" || name.ends_with(".localhost")
}

/// Whether this machine has a route to an address. Sends nothing: connecting a UDP socket only chooses the route.
pub(crate) fn has_route(address: IpAddr) -> bool {
    let unspecified: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    std::net::UdpSocket::bind((unspecified, 0))
        .is_ok_and(|socket| socket.connect((address, DNS_PORT)).is_ok())
}

/// Why no server has answered a query.
#[derive(Debug, Default)]
struct QueryFailure {
    problem: String,
    /// A server has replied that it does not answer this question.
    is_refused: bool,
}

/// A query to one server.
struct Question<'a> {
    server: SocketAddr,
    name: &'a str,
    kind: RecordType,
    has_edns: bool,
}

impl Question<'_> {
    /// Encodes the query with a random id. A forged reply would have to guess that id.
    fn message(&self) -> Result<(u16, Vec<u8>), String> {
        let id = getrandom::u32().map_err(|error| format!("the system has no random numbers: {error}"))?;
        let id = (id >> 16) as u16;
        Ok((id, message::encode_query(id, self.name, self.kind, self.has_edns)?))
    }

    /// Sends the query by UDP. Every query has its own socket, because the socket's random port also protects against
    /// forged replies.
    async fn by_udp(&self) -> Result<Reply, String> {
        let (id, message) = self.message()?;
        let unspecified = match self.server {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        with_timeout(async {
            let socket = UdpSocket::bind((unspecified, 0)).await?;
            socket.connect(self.server).await?;
            socket.send(&message).await?;
            let mut buffer = [0; UDP_BYTES_MAX as usize];
            loop {
                let length = socket.recv(&mut buffer).await?;
                match message::decode_reply(&buffer[..length], id, self.name, self.kind) {
                    // Ignore this reply: the real one may still come.
                    Ok(Reply::Foreign) => {}
                    reply => return Ok(reply),
                }
            }
        })
        .await?
    }

    async fn by_tcp(&self) -> Result<Reply, String> {
        let (id, mut message) = self.message()?;
        let length = u16::try_from(message.len()).expect("a question is short");
        message.splice(..0, length.to_be_bytes());
        let reply = with_timeout(async {
            let mut stream = TcpStream::connect(self.server).await?;
            stream.write_all(&message).await?;
            let length = stream.read_u16().await?;
            let mut reply = vec![0; length.into()];
            stream.read_exact(&mut reply).await?;
            Ok(reply)
        })
        .await?;
        message::decode_reply(&reply, id, self.name, self.kind)
    }
}

/// Waits for a reply, for [`REPLY_TIMEOUT`] at most.
async fn with_timeout<T>(operation: impl Future<Output = io::Result<T>>) -> Result<T, String> {
    match timeout(REPLY_TIMEOUT, operation).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {} s", REPLY_TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests;
