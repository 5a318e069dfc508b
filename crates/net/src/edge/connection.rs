//! The beginning of a connection, before its protocol: the PROXY header and the TLS handshake.

use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, PoisonError};
use std::task::Poll;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::ListenerOptions;
use super::drain::{DrainSignal, DrainWatch, silent_grace};
use super::proxy_protocol::{self, ProxyHeaderError, is_trusted};
use super::stream::ClientStream;
use super::unix::UNIX_ADDRESS;
use crate::counters::{self, ConnectionEnd, HandshakeFailure, WorkerCounters};
use crate::socket::TlsSocket;
use crate::tls::{ListenerTls, TlsCell};

/// What all connections of one worker to one listener share.
#[derive(Debug)]
pub(super) struct ListenerContext {
    options: Arc<ListenerOptions>,
    tls: Option<TlsCell>,
    counters: Arc<WorkerCounters>,
    drain: Rc<DrainSignal>,
    /// The log has already reported a connection that ended with [`ConnectionEnd::ProxyProtocol`].
    is_proxy_refusal_logged: Cell<bool>,
}

impl ListenerContext {
    pub(super) fn new(
        options: Arc<ListenerOptions>,
        tls: Option<TlsCell>,
        counters: &Arc<WorkerCounters>,
        drain: &Rc<DrainSignal>,
    ) -> Self {
        let (counters, drain) = (Arc::clone(counters), Rc::clone(drain));
        Self { options, tls, counters, drain, is_proxy_refusal_logged: Cell::new(false) }
    }
}

/// A connection that a worker has accepted. [`Accepted::open`] makes it ready for its protocol.
#[derive(Debug)]
pub struct Accepted {
    tcp: TcpStream,
    peer: SocketAddr,
    listener: Rc<ListenerContext>,
}

/// A connection on which the first byte of its protocol comes next.
#[derive(Debug)]
pub struct Connection {
    /// Bytes to and from the client.
    pub stream: ClientStream,
    /// The client's address. Where the listener requires a PROXY header, it is the address in the header, or that of
    /// the load balancer if the header has none.
    pub peer: SocketAddr,
    /// The address that the client connected to.
    pub local: SocketAddr,
    /// Tells when the worker drains.
    pub drain: DrainWatch,
    /// The listener speaks TLS and this client does not. Refuse the client in its protocol, without TLS.
    pub lacks_tls: bool,
    /// The listener requires a certificate and this client has none. Refuse the client in its protocol.
    pub lacks_certificate: bool,
}

impl Accepted {
    pub(super) fn new(tcp: TcpStream, peer: SocketAddr, listener: Rc<ListenerContext>) -> Self {
        Self { tcp, peer, listener }
    }

    /// Reads the PROXY header if the listener requires one. Then does the TLS handshake if the listener speaks TLS.
    ///
    /// `is_cleartext` tells from a connection's first byte whether the client speaks the protocol without TLS. A
    /// handshake begins with byte 22.
    ///
    /// # Errors
    /// Why the connection has ended.
    pub async fn open(mut self, is_cleartext: fn(u8) -> bool) -> Result<Connection, ConnectionEnd> {
        let local = match self.peer {
            UNIX_ADDRESS => UNIX_ADDRESS,
            // Without TCP_NODELAY a small response could wait 40 ms for an acknowledgement.
            _ => self
                .tcp
                .set_nodelay(true)
                .and_then(|()| self.tcp.local_addr())
                .map_err(|_| ConnectionEnd::Broken)?,
        };
        let mut drain = self.listener.drain.watch();
        if !self.listener.options.proxy_protocol.is_empty() {
            // Boxed, so that connections without a PROXY header do not reserve memory for this future.
            self.peer = Box::pin(self.read_proxy_header(&mut drain)).await?;
        }
        let (stream, lacks_tls) = match &self.listener.tls {
            None => (ClientStream::Plain(self.tcp), false),
            Some(tls) => {
                let tls = tls.current();
                // Boxed: a handshake's future is large, and cleartext connections should not reserve memory for it.
                Box::pin(shake_hands(self.tcp, tls, is_cleartext, &self.listener.counters)).await?
            }
        };
        let lacks_certificate = self.listener.tls.as_ref().is_some_and(TlsCell::requires_certificate)
            && stream.certificate().is_none();
        Ok(Connection { stream, peer: self.peer, local, drain, lacks_tls, lacks_certificate })
    }

    /// Reads the PROXY header that the connection must begin with. Returns the client's address.
    async fn read_proxy_header(&mut self, drain: &mut DrainWatch) -> Result<SocketAddr, ConnectionEnd> {
        let Self { tcp, peer, listener } = self;
        let peer = *peer;
        let refuse = |problem: &dyn fmt::Display| {
            if !listener.is_proxy_refusal_logged.replace(true) {
                tracing::warn!(
                    %peer,
                    "a connection was refused: {problem}. List the load balancers that send PROXY headers in \
                     `edge.proxy_protocol`, and let all clients connect through them. Further refusals are only counted in \
                     ringway_connections_ended_total"
                );
            }
            Err(ConnectionEnd::ProxyProtocol)
        };
        if !is_trusted(&listener.options.proxy_protocol, peer.ip()) {
            return refuse(&"its address is in none of the ranges of `edge.proxy_protocol`");
        }
        let mut reading = pin!(proxy_protocol::read(tcp));
        let mut grace = None;
        let read = poll_fn(|cx| match reading.as_mut().poll(cx) {
            // Balancers open connections before they need them. Closing one that has sent nothing loses no request.
            Poll::Pending if drain.is_draining(cx) => {
                let grace = grace.get_or_insert_with(|| Box::pin(sleep(silent_grace())));
                grace.as_mut().poll(cx).map(|()| Err(ProxyHeaderError::Nothing))
            }
            outcome => outcome,
        });
        match timeout(listener.options.proxy_header_timeout, read).await {
            Ok(Ok(client)) => Ok(client.unwrap_or(peer)),
            Ok(Err(ProxyHeaderError::Nothing)) => Err(ConnectionEnd::Finished),
            Ok(Err(ProxyHeaderError::Io(_))) => Err(ConnectionEnd::Broken),
            Ok(Err(error)) => refuse(&error),
            Err(_) => Err(ConnectionEnd::HeaderTimeout),
        }
    }
}

/// Does the TLS handshake. Returns the stream, and whether the client speaks the protocol without TLS.
async fn shake_hands(
    tcp: TcpStream,
    tls: Arc<ListenerTls>,
    is_cleartext: fn(u8) -> bool,
    counters: &WorkerCounters,
) -> Result<(ClientStream, bool), ConnectionEnd> {
    let failed = |failure: HandshakeFailure| {
        counters::count(&counters.handshake_failures, failure);
        ConnectionEnd::Handshake
    };
    let refused = |why: String| {
        *counters.handshake_error.lock().unwrap_or_else(PoisonError::into_inner) = why;
        failed(HandshakeFailure::Protocol)
    };
    let mut first = [0];
    match timeout(tls.handshake_timeout, tcp.peek(&mut first)).await {
        Ok(Ok(1)) if is_cleartext(first[0]) => {
            refused("the client does not use TLS".to_owned());
            return Ok((ClientStream::Plain(tcp), true));
        }
        // An error, or the end of the connection, is left for the handshake to report.
        Ok(_) => {}
        Err(_) => return Err(failed(HandshakeFailure::Timeout)),
    }
    let handshake = TlsAcceptor::from(Arc::clone(&tls.config)).accept(TlsSocket::new(tcp));
    match timeout(tls.handshake_timeout, handshake).await {
        Ok(Ok(stream)) => Ok((ClientStream::Tls(Box::new(stream)), false)),
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => Err(refused(error.to_string())),
        Ok(Err(_)) => Err(failed(HandshakeFailure::Closed)),
        Err(_) => Err(failed(HandshakeFailure::Timeout)),
    }
}
