//! The supervisor's connection to a server or a sentinel: one command at a time.

use std::net::SocketAddr;
use std::time::Duration;

use ringway_backends::{Backend, BackendAddress, CheckConnector, CheckOrder, CheckStream};
use ringway_resp::reply::{Reply, ReplyScanner, info_field};
use ringway_resp::write;
use ringway_topology::NodeId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

/// Longest time to resolve a name, to connect, and for a reply.
const REPLY_TIME_MAX: Duration = Duration::from_secs(2);
/// Longest reply. That of `COMMAND` has some hundred kilobytes.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// An address, and the name that its certificate should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) address: SocketAddr,
    pub(super) host: Option<String>,
}

impl Endpoint {
    pub(super) fn of(listed: &Backend) -> Self {
        Self { address: listed.address, host: listed.host.clone() }
    }

    pub(super) async fn resolve(address: &BackendAddress) -> Option<Self> {
        match address {
            BackendAddress::Ip(address) => Some(Self { address: *address, host: None }),
            BackendAddress::Host(host, port) => {
                let found = timeout(REPLY_TIME_MAX, lookup_host((host.as_str(), *port))).await;
                Some(Self { address: found.ok()?.ok()?.min()?, host: Some(host.clone()) })
            }
        }
    }
}

/// An open connection. Drop it after an error.
pub(super) struct Connection(Box<dyn CheckStream>);

impl Connection {
    pub(super) async fn open(
        connector: &CheckConnector,
        id: &NodeId,
        endpoint: &Endpoint,
    ) -> Result<Self, String> {
        let order =
            CheckOrder { id: id.clone(), address: endpoint.address, host: endpoint.host.clone(), round: 0 };
        let open = async {
            let socket = TcpStream::connect(order.address).await.map_err(|error| error.to_string())?;
            // A record whose write has timed out must not arrive after a newer one.
            socket.set_zero_linger().map_err(|error| error.to_string())?;
            connector.connect(&order, socket).await
        };
        timeout(REPLY_TIME_MAX, open).await.map_err(|_| "it cannot be reached".to_owned())?.map(Self)
    }

    /// Sends a command, and returns its reply, which may be an error.
    pub(super) async fn send(&mut self, command: &[u8]) -> Result<Vec<u8>, String> {
        let broken = |error: std::io::Error| error.to_string();
        let exchange = async {
            self.0.write_all(command).await.map_err(broken)?;
            self.0.flush().await.map_err(broken)?;
            let (mut input, mut scanner) = (Vec::with_capacity(8 << 10), ReplyScanner::default());
            while scanner.scan(&input).map_err(|error| error.to_string())?.is_none() {
                if input.len() > REPLY_BYTES_MAX {
                    return Err("its answer does not end".to_owned());
                }
                if self.0.read_buf(&mut input).await.map_err(broken)? == 0 {
                    return Err("it closes the connection".to_owned());
                }
            }
            Ok(input)
        };
        timeout(REPLY_TIME_MAX, exchange).await.map_err(|_| "it does not answer".to_owned())?
    }

    /// Like [`Self::send`], but a reply that is an error is an error.
    pub(super) async fn call(&mut self, words: &[&str]) -> Result<Vec<u8>, String> {
        let reply = self.send(&write::command(words)).await?;
        if Reply(&reply).is_error() { Err(refusal(words[0], Reply(&reply))) } else { Ok(reply) }
    }

    /// The reply to `INFO` of a server that has loaded its data.
    pub(super) async fn info(&mut self) -> Result<String, String> {
        let reply = self.call(&["INFO"]).await?;
        let info = String::from_utf8_lossy(Reply(&reply).text().unwrap_or_default()).into_owned();
        if info_field(&info, "loading") == Some("1") {
            Err("it is loading its data".to_owned())
        } else {
            Ok(info)
        }
    }
}

/// An error of a server in words.
pub(super) fn refusal(command: &str, reply: Reply<'_>) -> String {
    format!("it answers {command} with `{}`", write::echo(reply.text().unwrap_or_default()).escape_debug())
        .replace("\\'", "'")
}
