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

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::ListenerOptions;
use super::drain::{DrainSignal, DrainWatch, silent_grace};
use super::proxy_protocol::{self, ProxyHeaderError, is_proxy_header, is_trusted};
use super::stream::ClientStream;
use super::unix::UNIX_ADDRESS;
use crate::counters::{self, ConnectionEnd, HandshakeFailure, HandshakeRefusal, WorkerCounters};
use crate::socket::TlsSocket;
use crate::tls::{Judgement, TlsCell, with_judgement};

/// What all connections of one worker to one listening socket share.
#[derive(Debug, Clone)]
pub(super) struct ListenerContext {
    options: Arc<ListenerOptions>,
    tls: Option<TlsCell>,
    counters: Arc<WorkerCounters>,
    drain: Rc<DrainSignal>,
    /// The log has already reported a connection that ended with [`ConnectionEnd::ProxyProtocol`].
    is_proxy_refusal_logged: Rc<Cell<bool>>,
    /// The local address of all connections. `None` for a wildcard address.
    local: Option<SocketAddr>,
    /// The connections do not inherit `TCP_NODELAY`, because another program has opened the socket without it.
    lacks_nodelay: bool,
}

impl ListenerContext {
    /// The context for a Unix socket.
    pub(super) fn new(
        options: Arc<ListenerOptions>,
        tls: Option<TlsCell>,
        counters: &Arc<WorkerCounters>,
        drain: &Rc<DrainSignal>,
    ) -> Self {
        let (counters, drain) = (Arc::clone(counters), Rc::clone(drain));
        let (is_proxy_refusal_logged, local) = (Rc::default(), Some(UNIX_ADDRESS));
        Self { options, tls, counters, drain, is_proxy_refusal_logged, local, lacks_nodelay: false }
    }

    /// The context for a TCP socket of the same listener.
    pub(super) fn for_tcp(&self, socket: &std::net::TcpListener) -> Self {
        let local = socket.local_addr().ok().filter(|local| !local.ip().to_canonical().is_unspecified());
        // Setting the option here would miss the connections in the accept queue.
        let lacks_nodelay = !SockRef::from(socket).tcp_nodelay().unwrap_or(false);
        Self { local, lacks_nodelay, ..self.clone() }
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
        if self.listener.lacks_nodelay {
            // Without TCP_NODELAY a small response could wait 40 ms for an acknowledgement.
            self.tcp.set_nodelay(true).map_err(|_| ConnectionEnd::Broken)?;
        }
        let local =
            self.listener.local.or_else(|| self.tcp.local_addr().ok()).ok_or(ConnectionEnd::Broken)?;
        let mut drain = self.listener.drain.watch();
        if !self.listener.options.proxy_protocol.is_empty() {
            // Boxed, so that connections without a PROXY header do not reserve memory for this future.
            self.peer = Box::pin(self.read_proxy_header(&mut drain)).await?;
        }
        let (stream, lacks_tls) = match &self.listener.tls {
            None => (ClientStream::Plain(self.tcp), false),
            Some(tls) => {
                // Boxed: a handshake's future is large, and cleartext connections should not reserve memory for it.
                Box::pin(shake_hands(self.tcp, self.peer, tls, is_cleartext, &self.listener.counters)).await?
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
    peer: SocketAddr,
    cell: &TlsCell,
    is_cleartext: fn(u8) -> bool,
    counters: &WorkerCounters,
) -> Result<(ClientStream, bool), ConnectionEnd> {
    let failed = |failure: HandshakeFailure| {
        counters::count(&counters.handshake_failures, failure);
        ConnectionEnd::Handshake
    };
    let refused = |refusal: HandshakeRefusal| {
        *counters.handshake_refusal.lock().unwrap_or_else(PoisonError::into_inner) = Some(refusal);
        failed(HandshakeFailure::Protocol)
    };
    let tls = cell.current();
    let mut first = [0; proxy_protocol::SIGNATURE.len()];
    match timeout(tls.handshake_timeout, tcp.peek(&mut first)).await {
        Ok(Ok(length)) if is_proxy_header(&first[..length]) => {
            return Err(refused(HandshakeRefusal::ProxyHeader));
        }
        Ok(Ok(1..)) if is_cleartext(first[0]) => {
            refused(HandshakeRefusal::Other("the client does not use TLS".to_owned()));
            return Ok((ClientStream::Plain(tcp), true));
        }
        // An error, or the end of the connection, is left for the handshake to report.
        Ok(_) => {}
        Err(_) => return Err(failed(HandshakeFailure::Timeout)),
    }
    let handshake = TlsAcceptor::from(Arc::clone(&tls.config)).accept(TlsSocket::new(tcp));
    let (outcome, judgement) = with_judgement(timeout(tls.handshake_timeout, handshake)).await;
    let mut trust = None;
    if let Some(Judgement { chain, result }) = judgement
        && let Some((watch, auth)) = cell.trust_watch.as_ref().zip(tls.client_auth())
    {
        match result {
            Ok(until) => trust = Some(watch.follow(peer, chain, auth, until)),
            Err(cause) => {
                watch.log_refusal(peer, &chain, &cause);
                return Err(refused(HandshakeRefusal::Certificate(cause.to_string())));
            }
        }
    }
    match outcome {
        Ok(Ok(mut stream)) => {
            stream.get_mut().0.trust = trust;
            Ok((ClientStream::Tls(Box::new(stream)), false))
        }
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            Err(refused(HandshakeRefusal::Other(error.to_string())))
        }
        Ok(Err(_)) => Err(failed(HandshakeFailure::Closed)),
        Err(_) => Err(failed(HandshakeFailure::Timeout)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::{listen, tests};

    #[tokio::test]
    async fn connection_has_nodelay_and_its_local_address_on_own_and_inherited_sockets() {
        let listener =
            ListenerContext::new(Arc::new(tests::listen(1)), None, &Arc::default(), &Rc::default());
        for address in ["127.0.0.1:0", "0.0.0.0:0"].map(|address| address.parse().unwrap()) {
            let own = listen::bind(&[address], 1, "test", None).unwrap().sockets.remove(0).remove(0);
            for (socket, is_inherited) in
                [(own, false), (std::net::TcpListener::bind(address).unwrap(), true)]
            {
                let client =
                    TcpStream::connect(("127.0.0.1", socket.local_addr().unwrap().port())).await.unwrap();
                let context = Rc::new(listener.for_tcp(&socket));
                assert_eq!(context.lacks_nodelay, is_inherited);
                socket.set_nonblocking(true).unwrap();
                let (tcp, peer) = tokio::net::TcpListener::from_std(socket).unwrap().accept().await.unwrap();
                let connection = Accepted::new(tcp, peer, context).open(|_| false).await.unwrap();
                assert_eq!(connection.local, client.peer_addr().unwrap());
                assert!(matches!(connection.stream, ClientStream::Plain(tcp) if tcp.nodelay().unwrap()));
            }
        }
    }
}
