//! The HTTP/1.1 client for the requests that ringway makes itself: to sources of lists and tables, backends under a
//! health check, peers and admin listeners. Callers open the stream and set the timeouts.

use std::error::Error as StdError;
use std::fmt::Display;
use std::io;

use http_body_util::{BodyExt, Full, Limited};
pub use hyper::Error;
pub use hyper::body::Incoming;
use hyper::body::{Body, Bytes};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{HOST, HeaderMap, HeaderValue};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

/// A connection for one request after another. Dropping it closes the stream, even during a request or a response.
#[derive(Debug)]
pub struct Connection<B = Full<Bytes>> {
    sender: SendRequest<B>,
    host: HeaderValue,
    driver: JoinSet<Result<(), Error>>,
}

impl<B> Connection<B>
where
    B: Body<Data: Send, Error: StdError + Send + Sync> + Send + 'static,
{
    /// Starts HTTP on a stream. `host` is the `Host` of requests that have none. Fails if it is no valid header value.
    pub async fn new(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        host: impl Display,
    ) -> io::Result<Self> {
        let host = HeaderValue::try_from(host.to_string()).map_err(io::Error::other)?;
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // An error of the driver also reaches the request in flight, which reports it.
        Ok(Self { sender, host, driver: JoinSet::from_iter([driver]) })
    }

    /// Whether the connection has ended.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends a request, and waits for the head of the response.
    pub async fn send(&mut self, request: Request<B>) -> Result<Response<Incoming>, Error> {
        self.ready().await?;
        self.start(request).await
    }

    /// Like [`Self::send`], but the stream stays open until the response is dropped.
    pub async fn send_last(mut self, request: Request<B>) -> Result<Response<Incoming>, Error> {
        self.driver.detach_all();
        self.send(request).await
    }

    /// Waits until the previous exchange has ended.
    pub async fn ready(&mut self) -> Result<(), Error> {
        self.sender.ready().await
    }

    /// Starts a request on a new or [ready](Self::ready) connection. The future yields the head of the response.
    pub fn start(
        &mut self,
        mut request: Request<B>,
    ) -> impl Future<Output = Result<Response<Incoming>, Error>> + use<B> {
        let mut headers = HeaderMap::from_iter([(HOST, self.host.clone())]);
        headers.extend(std::mem::take(request.headers_mut()));
        *request.headers_mut() = headers;
        self.sender.send_request(request)
    }
}

/// Reads the whole body of a response. Fails if the body breaks off, or has more than `bytes_max` bytes.
pub async fn read(response: Response<Incoming>, bytes_max: usize) -> io::Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, bytes_max).collect().await;
    Ok(Response::from_parts(head, body.map_err(|error| io::Error::other(error.to_string()))?.to_bytes()))
}
