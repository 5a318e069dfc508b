//! The supervisor's connection to a server or a sentinel: one command at a time.

use std::net::SocketAddr;
use std::time::Duration;

use ringway_backends::{CheckConnector, CheckOrder, CheckStream};
use ringway_resp::reply::{Reply, ReplyScanner};
use ringway_resp::write;
use ringway_topology::NodeId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Longest time to connect, and longest time for a reply.
const REPLY_TIME_MAX: Duration = Duration::from_secs(2);
/// Longest reply. That of `COMMAND` has some hundred kilobytes.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// An address, and the name that its certificate should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) address: SocketAddr,
    pub(super) host: Option<String>,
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
}

/// An error of a server in words.
pub(super) fn refusal(command: &str, reply: Reply<'_>) -> String {
    format!("it answers {command} with `{}`", write::echo(reply.text().unwrap_or_default()).escape_debug())
        .replace("\\'", "'")
}
