//! The supervisor's connection to a server or a sentinel: one batch of commands at a time.

use std::sync::Arc;
use std::time::Duration;

use ringway_backends::{CheckConnector, CheckOrder, CheckStream};
use ringway_dispatch::is_own_address;
use ringway_net::tls::error_of_stream;
use ringway_reason::failure::{Failure, OWN_ADDRESS};
use ringway_redis_core::{Address, Ask, AskFailure, Endpoint, Exchange, is_wrong_password};
use ringway_resp::reply::ReplyScanner;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::service::Shared;

/// Longest time to resolve a name, to connect, and for the replies.
const REPLY_TIME_MAX: Duration = Duration::from_secs(2);
/// Longest reply. That of `COMMAND` has some hundred kilobytes.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// The least room for one read.
const READ_BYTES: usize = 16 << 10;
/// The limits of time and length on a channel that carries values. A string can have 512 MiB.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(60);
const TRANSFER_BYTES_MAX: usize = 1 << 30;

/// One channel of the supervisor.
#[derive(Default)]
pub(super) struct Connection {
    /// Where the channel has last led.
    endpoint: Option<Endpoint>,
    stream: Option<Box<dyn CheckStream>>,
    /// The bytes after the last reply. They begin a pushed message.
    input: Vec<u8>,
    pub(super) is_transfer: bool,
}

/// What a connection needs of its pool.
#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) connector: CheckConnector,
    pub(super) shared: Arc<Shared>,
}

impl Connection {
    /// Sends the commands, and returns their replies. If they begin with a login that the server refuses, they are sent
    /// again with the former passwords. Such commands are harmless, because a broken connection repeats them, too.
    pub(super) async fn ask(&mut self, dialer: &Dialer, mut ask: Ask) -> Result<Exchange, AskFailure> {
        let shared = &dialer.shared;
        let is_refused =
            |exchange: &Exchange| exchange.replies.first().is_some_and(|it| is_wrong_password(it));
        let refused = self.ask_once(dialer, &ask).await?;
        if !is_refused(&refused) {
            return Ok(refused);
        }
        for hello in shared.other_logins(&ask.commands[0]) {
            ask.commands[0] = hello;
            let exchange = self.ask_once(dialer, &ask).await?;
            if !is_refused(&exchange) {
                shared.refusing_server.send_replace(Some((
                    ask.server,
                    exchange.endpoint.address,
                    shared.now(),
                )));
                return Ok(exchange);
            }
        }
        Ok(refused)
    }

    async fn ask_once(&mut self, dialer: &Dialer, ask: &Ask) -> Result<Exchange, AskFailure> {
        let Dialer { connector, shared } = dialer;
        let endpoint = resolve(ask.address.clone()).await.or_else(|| self.endpoint.clone());
        let endpoint = endpoint.ok_or_else(|| AskFailure::new(None, "its name does not resolve"))?;
        if self.endpoint.replace(endpoint.clone()).as_ref() != Some(&endpoint) {
            self.stream = None;
        }
        self.is_transfer = ask.is_transfer;
        if ask.commands.is_empty() {
            return Ok(Exchange { endpoint, replies: Vec::new() });
        }
        if let Some(stream) = self.stream.take() {
            // The server may have closed the connection while it was idle.
            match self.exchange(stream, &ask.commands).await? {
                Err(_) if !ask.needs_same_connection => {}
                result => return result.map(|replies| Exchange { endpoint, replies }),
            }
        }
        if ask.needs_same_connection {
            return Err(AskFailure::new(None, "its connection has ended"));
        }
        if is_own_address(&shared.bound_addresses(), endpoint.address) {
            return Err(AskFailure::new(Failure::Itself, OWN_ADDRESS));
        }
        let order = CheckOrder {
            id: ask.server.clone(),
            address: endpoint.address,
            host: endpoint.host.clone(),
            round: 0,
        };
        let stream = timeout(REPLY_TIME_MAX, open(connector, &order))
            .await
            .map_err(|_| AskFailure::new(Failure::Unreachable, "it cannot be reached"))??;
        self.input.clear();
        Ok(Exchange { endpoint, replies: self.exchange(stream, &ask.commands).await?? })
    }

    /// The outer error is silence, and the inner one a broken connection. The stream is kept only if it has worked.
    async fn exchange(
        &mut self,
        mut stream: Box<dyn CheckStream>,
        commands: &[Vec<u8>],
    ) -> Result<Result<Vec<Vec<u8>>, AskFailure>, AskFailure> {
        let mut replies = Vec::new();
        let time_max = if self.is_transfer { TRANSFER_TIME_MAX } else { REPLY_TIME_MAX };
        let result = timeout(time_max, self.send(&mut stream, commands, &mut replies)).await;
        let result = result.map_err(|_| AskFailure::new(Failure::Silent, "it does not respond"))?;
        Ok(match (result, replies.first()) {
            (Ok(()), _) => {
                self.stream = Some(stream);
                Ok(replies)
            }
            // A server closes the connection if it has too many clients, or gets a long command without a login.
            (Err(_), Some(first)) if first.starts_with(b"-ERR max number") || is_wrong_password(first) => {
                Ok(vec![first.clone(); commands.len()])
            }
            (Err(problem), _) => Err(problem),
        })
    }

    async fn send(
        &mut self,
        stream: &mut Box<dyn CheckStream>,
        commands: &[Vec<u8>],
        replies: &mut Vec<Vec<u8>>,
    ) -> Result<(), AskFailure> {
        let broken = |error: std::io::Error| error_of_stream(&error);
        match commands {
            [long, rest @ ..] if long.len() > READ_BYTES => {
                stream.write_all(long).await.map_err(broken)?;
                stream.write_all(&rest.concat()).await.map_err(broken)?;
            }
            _ => stream.write_all(&commands.concat()).await.map_err(broken)?,
        }
        stream.flush().await.map_err(broken)?;
        let bytes_max = if self.is_transfer { TRANSFER_BYTES_MAX } else { REPLY_BYTES_MAX };
        let (mut input, mut scanner) = (std::mem::take(&mut self.input), ReplyScanner::default());
        let (mut start, mut missing) = (0, commands.len());
        while missing > 0 {
            if let Some(length) =
                scanner.scan(&input[start..]).map_err(|error| AskFailure::new(Failure::Invalid, error))?
            {
                missing -= usize::from(input[start] != b'>');
                replies.push(input[start..start + length].to_vec());
                start += length;
            } else if input.len() > bytes_max {
                return Err(AskFailure::new(
                    None,
                    format!("its reply is longer than {} MiB", bytes_max >> 20),
                ));
            } else {
                input.reserve(READ_BYTES);
                if stream.read_buf(&mut input).await.map_err(broken)? == 0 {
                    return Err(AskFailure::new(Failure::Closes, "it closes the connection"));
                }
            }
        }
        self.input = input[start..].to_vec();
        Ok(())
    }
}

async fn resolve(address: Address) -> Option<Endpoint> {
    match address {
        Address::Resolved(endpoint) => Some(endpoint),
        Address::Host(host, port) => {
            let address =
                timeout(REPLY_TIME_MAX, lookup_host((host.as_str(), port))).await.ok()?.ok()?.min()?;
            Some(Endpoint { address, host: Some(host) })
        }
    }
}

async fn open(connector: &CheckConnector, order: &CheckOrder) -> Result<Box<dyn CheckStream>, AskFailure> {
    let socket = TcpStream::connect(order.address).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::ConnectionRefused => AskFailure::new(Failure::Refused, "it refuses connections"),
        _ => error.into(),
    })?;
    // A record whose write has timed out should not arrive minutes later.
    socket.set_zero_linger()?;
    socket.set_nodelay(true)?;
    connector.connect(order, socket).await
}
