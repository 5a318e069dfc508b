//! Opens connections to a target: its addresses, TCP and TLS.

use std::cell::Cell;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use ringway_net::tls::{HandshakeError, NodeProtocol, NodeTls, UpstreamTls};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::options::OptionsError;
use crate::run::LoadError;
use crate::target::{KEY_PLACEHOLDER, Target};
use crate::wire::ExchangeError;

/// Longest wait for a connection while the host has further addresses.
const ADDRESS_TIME_MAX: Duration = Duration::from_secs(2);
/// Longest wait for the handshake that checks a certificate before the run.
const TRIAL_TIME_MAX: Duration = Duration::from_secs(10);

/// Opens the connections to one target.
#[derive(Debug, Clone)]
pub(crate) struct Dialer {
    addresses: Vec<SocketAddr>,
    /// Index of the address that is tried first: the last one that worked.
    preferred: Cell<usize>,
    tls: Option<NodeTls>,
}

/// A connection. Clear text has a variant of its own, so that it pays for no dynamic calls.
pub(crate) enum Stream {
    Plain(TcpStream),
    Tls(Box<dyn Io>),
}

/// A stream of any type.
pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

impl Dialer {
    /// Resolves the target's host, and reads its certificates. `key` replaces `{key}` in the host.
    pub(crate) async fn new(target: &Target, key: &str) -> Result<Self, LoadError> {
        let authority = target.authority.replace(KEY_PLACEHOLDER, key);
        let addresses = resolve(target.connect_to.as_ref().unwrap_or(&authority)).await?;
        let tls = target.tls.clone().map(UpstreamTls::load).transpose();
        let tls = tls.map_err(|error| OptionsError(format!("{target}: {}", with_flags(&error))))?;
        let host = authority.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']));
        let protocol = match (target.is_redis(), target.speaks_http2) {
            (true, _) => {
                NodeProtocol { alpn: b"", refusal: "the server demands another protocol than Redis's" }
            }
            (_, true) => NodeProtocol { alpn: b"h2", refusal: "the server has no HTTP/2; remove --http2" },
            (_, false) => {
                NodeProtocol { alpn: b"http/1.1", refusal: "the server has no HTTP/1.1; try --http2" }
            }
        };
        let tls = tls.map(|tls| tls.to_node("", host, addresses[0].ip()).speaking(protocol));
        Ok(Self { addresses, preferred: Cell::new(0), tls })
    }

    /// A dialer for each address that accepts a connection, at least one and at most `count_max`. Each one turns to the
    /// other addresses if its own fails. Also returns a remark if there was a choice.
    pub(crate) async fn spread(self, count_max: usize) -> (Vec<Self>, Option<String>) {
        let count = self.addresses.len();
        if count == 1 {
            return (vec![self], None);
        }
        let probe =
            |address: &SocketAddr| tokio::spawn(timeout(ADDRESS_TIME_MAX, TcpStream::connect(*address)));
        let (mut dialers, mut unused) = (Vec::new(), Vec::new());
        for (index, probe) in Vec::from_iter(self.addresses.iter().map(probe)).into_iter().enumerate() {
            let ip = self.addresses[index].ip();
            match probe.await {
                Ok(Ok(Ok(_))) if dialers.len() < count_max => {
                    dialers.push(Self { preferred: Cell::new(index), ..self.clone() })
                }
                Ok(Ok(Ok(_))) => unused.push(format!("; {ip} needs more --connections")),
                // Most local servers listen on only one address of `localhost`.
                _ if ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST => {}
                _ => unused.push(format!("; {ip} accepted no connection at the start")),
            }
        }
        if dialers.is_empty() {
            dialers.push(self);
        }
        let note = (dialers.len() + unused.len() > 1).then(|| {
            format!("the requests went to {} of {count} addresses{}", dialers.len(), unused.concat())
        });
        (dialers, note)
    }

    /// Tries a TLS handshake, so that a wrong certificate is one message and not a run of errors.
    pub(crate) async fn check_certificate(&self, target: &Target) -> Result<(), OptionsError> {
        if self.tls.is_some()
            && let Ok(Err(ExchangeError::Tls(error))) = timeout(TRIAL_TIME_MAX, self.connect()).await
        {
            return Err(OptionsError(format!("{target}: {}", with_flags(&error))));
        }
        Ok(())
    }

    pub(crate) async fn connect(&self) -> Result<Stream, ExchangeError> {
        let stream = self.connect_tcp().await.map_err(ExchangeError::Connect)?;
        stream.set_nodelay(true).map_err(ExchangeError::Connect)?;
        let Some(tls) = self.tls.clone() else { return Ok(Stream::Plain(stream)) };
        let failed = |error: HandshakeError| ExchangeError::Tls(Box::new(error));
        Ok(Stream::Tls(Box::new(tls.connect(stream).await.map_err(failed)?)))
    }

    async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let (first, count) = (self.preferred.get(), self.addresses.len());
        for index in (first..first + count - 1).map(|index| index % count) {
            if let Ok(Ok(stream)) = timeout(ADDRESS_TIME_MAX, TcpStream::connect(self.addresses[index])).await
            {
                self.preferred.set(index);
                return Ok(stream);
            }
        }
        let last = (first + count - 1) % count;
        TcpStream::connect(self.addresses[last]).await.inspect(|_| self.preferred.set(last))
    }
}

impl Stream {
    /// Whether the stream is open and has no data to read.
    pub(crate) fn is_idle(&mut self) -> bool {
        let mut byte = [0];
        match self {
            Self::Plain(stream) => {
                stream.try_read(&mut byte).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            }
            Self::Tls(stream) => {
                let mut context = Context::from_waker(Waker::noop());
                Pin::new(stream).poll_read(&mut context, &mut ReadBuf::new(&mut byte)).is_pending()
            }
        }
    }

    /// Appends to the buffer's spare capacity. Returns 0 at the end of the stream, with or without `close_notify`.
    pub(crate) async fn read(&mut self, buffer: &mut Vec<u8>) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read_buf(buffer).await,
            Self::Tls(stream) => match stream.read_buf(buffer).await {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(0),
                result => result,
            },
        }
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.write_all(bytes).await,
            Self::Tls(stream) => {
                stream.write_all(bytes).await?;
                stream.flush().await
            }
        }
    }

    pub(crate) fn into_io(self) -> Box<dyn Io> {
        match self {
            Self::Plain(stream) => Box::new(stream),
            Self::Tls(stream) => stream,
        }
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Plain(_)) { "Plain" } else { "Tls" })
    }
}

/// All addresses of `host:port`, at least one. Names below `localhost` are this machine (RFC 6761, 6.3).
async fn resolve(authority: &str) -> Result<Vec<SocketAddr>, LoadError> {
    if let Some(port) = authority.rsplit_once(".localhost:").and_then(|(_, port)| port.parse().ok()) {
        return Ok(vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()]);
    }
    let refuse = |error| LoadError::Resolve { authority: authority.to_owned(), error };
    let addresses: Vec<_> = lookup_host(authority).await.map_err(refuse)?.collect();
    if addresses.is_empty() { Err(refuse(io::ErrorKind::NotFound.into())) } else { Ok(addresses) }
}

/// A message of the proxy's TLS client, with the load's flags in place of the proxy's settings.
fn with_flags(error: &impl fmt::Display) -> String {
    let text = error.to_string().replace("`upstream.tls.ca`", "--ca").replace("the backend", "the server");
    text.replace(
        "`upstream.tls.name` can change that",
        "put its name into the URL, and the address into --connect-to",
    )
}
