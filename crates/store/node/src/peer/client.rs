//! Connections to other nodes' peer listeners.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use ringway_client::{Connection, Incoming, read};
use ringway_topology::{Owner, SnapshotCell};
use socket2::SockRef;
use thiserror::Error;
use tokio::net::TcpStream;

/// Longest time to open a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The kernel ends a connection whose bytes are not acknowledged for this long. That tells a broken link from a slow one.
const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_secs(3);
/// The maximum number of bytes of a refusal that are read.
const REFUSAL_BYTES_MAX: usize = 4_096;

/// Why a request to a peer failed.
#[derive(Debug, Error)]
pub(crate) enum PeerError {
    /// The map has no such node and store, or no peer listener for it.
    #[error("{0} is not in the map, or has no peer listener")]
    Unknown(Owner),
    /// The connection could not be opened, or broke.
    #[error("{addr}: {why}")]
    Unreachable {
        /// The peer's address.
        addr: SocketAddr,
        /// The error of the connection.
        why: String,
    },
    /// The peer did not respond in time.
    #[error("{0}: no response in time")]
    Timeout(SocketAddr),
    /// The peer refused the request.
    #[error("{addr} responded with {status}: {text}")]
    Refused {
        /// The peer's address.
        addr: SocketAddr,
        /// The status of the response.
        status: StatusCode,
        /// The reason in the response, shortened.
        text: String,
    },
}

/// Looks up the address of an owner's peer listener in the map. The map's entry must have the same store.
pub(crate) fn address(snapshot: &SnapshotCell, owner: &Owner) -> Result<SocketAddr, PeerError> {
    let map = snapshot.load();
    let node = map.node_by_id(&owner.node).filter(|(_, node)| node.store == owner.store);
    node.and_then(|(_, node)| node.peer).ok_or_else(|| PeerError::Unknown(owner.clone()))
}

/// A connection to a peer, for requests with one type of body. Dropping it closes the socket.
pub(crate) struct PeerConnection<B> {
    pub(crate) addr: SocketAddr,
    connection: Connection<B>,
}

impl<B> PeerConnection<B>
where
    B: http_body::Body<Data = Bytes, Error = Infallible> + Send + 'static,
{
    pub(crate) async fn open(addr: SocketAddr) -> Result<Self, PeerError> {
        let unreachable = |why: String| PeerError::Unreachable { addr, why };
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(addr));
        let stream = connecting.await.map_err(|_| PeerError::Timeout(addr))?;
        let stream = stream.map_err(|error| unreachable(error.to_string()))?;
        // Without this option a small batch waits until the peer has acknowledged the previous one. If the option
        // cannot be set, only latency suffers.
        let _ = stream.set_nodelay(true);
        // After an orderly close, the kernel would go on sending given-up batches for minutes. The protocol must bear
        // late messages in any case, so a failure of this call does no harm.
        let _ = stream.set_zero_linger();
        let _ = SockRef::from(&stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIME_MAX));
        let connection =
            Connection::new(stream, addr).await.map_err(|error| unreachable(error.to_string()))?;
        Ok(Self { addr, connection })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }

    /// Starts a request. The returned future yields the head of the response, which may arrive before the request's
    /// body has ended.
    pub(crate) async fn send(
        &mut self,
        path: &'static str,
        body: B,
    ) -> Result<impl Future<Output = Result<Response<Incoming>, PeerError>> + Send + use<B>, PeerError> {
        let addr = self.addr;
        let unreachable = move |error: hyper::Error| PeerError::Unreachable { addr, why: error.to_string() };
        let mut request = Request::new(body);
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = http::Uri::from_static(path);
        let content_type = HeaderValue::from_static("application/octet-stream");
        request.headers_mut().insert(header::CONTENT_TYPE, content_type);
        self.connection.ready().await.map_err(unreachable)?;
        let response = self.connection.start(request);
        Ok(async move { response.await.map_err(unreachable) })
    }

    /// Sends a request and waits for the head of the response.
    pub(crate) async fn post(
        &mut self,
        path: &'static str,
        body: B,
        timeout: Duration,
    ) -> Result<Response<Incoming>, PeerError> {
        let addr = self.addr;
        let exchange = async { self.send(path, body).await?.await };
        tokio::time::timeout(timeout, exchange).await.map_err(|_| PeerError::Timeout(addr))?
    }
}

/// The error for a response with an unexpected status.
pub(crate) async fn response_error(
    addr: SocketAddr,
    response: Response<Incoming>,
    timeout: Duration,
) -> PeerError {
    let status = response.status();
    let text = match tokio::time::timeout(timeout, read(response, REFUSAL_BYTES_MAX)).await {
        Ok(Ok(response)) => title(response.body()),
        _ => "it gave no reason".to_owned(),
    };
    PeerError::Refused { addr, status, text }
}

/// The title of a problem document. The bytes are untrusted, so control characters are removed.
fn title(body: &[u8]) -> String {
    let document: Option<serde_json::Value> = serde_json::from_slice(body).ok();
    let title = document.as_ref().and_then(|document| document.get("title")?.as_str());
    title.unwrap_or("it gave no reason").chars().filter(|c| !c.is_control()).take(256).collect()
}
