//! Requests to one store, on connections that are reused. A request fails when it makes no progress for the timeout.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use ringway_client::{Connection, Incoming};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::error::StoreError;
use crate::path::StorePath;
use crate::value::{Chunks, Upload};

/// An older connection is not reused. A store that closes it at that moment would leave a write's outcome unknown.
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);
/// Largest response that is read as a whole. A page of S3 with the longest keys has about 3 MiB.
const TEXT_BYTES_MAX: usize = 16 << 20;

type Body = UnsyncBoxBody<Bytes, io::Error>;

#[derive(Debug, Clone)]
pub(crate) struct Client(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    address: SocketAddr,
    authorization: Option<HeaderValue>,
    timeout: Duration,
    /// The latest one is the last.
    idle: Mutex<Vec<(Instant, Connection<Body>)>>,
    creation: tokio::sync::Mutex<()>,
}

/// A request without its body.
pub(crate) struct Head {
    pub(crate) method: Method,
    pub(crate) path: StorePath,
    pub(crate) query: Option<String>,
    pub(crate) headers: HeaderMap,
    /// Extends the timeout for the head of the response.
    pub(crate) extra_time: Duration,
}

pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Chunks,
    method: Method,
    path: StorePath,
}

impl Head {
    pub(crate) fn new(method: Method, path: &StorePath) -> Self {
        Self {
            method,
            path: path.clone(),
            query: None,
            headers: HeaderMap::new(),
            extra_time: Duration::ZERO,
        }
    }
}

impl Client {
    pub(crate) fn new(address: SocketAddr, authorization: Option<HeaderValue>, timeout: Duration) -> Self {
        Self(Arc::new(Shared {
            address,
            authorization,
            timeout,
            idle: Mutex::default(),
            creation: tokio::sync::Mutex::default(),
        }))
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.0.address
    }

    /// Lets one task at a time create collections. rclone responds 423 to the second of two concurrent `MKCOL`s.
    pub(crate) async fn lock_creation(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.0.creation.lock().await
    }

    pub(crate) async fn send(&self, head: Head, body: impl Into<Bytes>) -> Result<Response, StoreError> {
        let body = Full::new(body.into()).map_err(|never| match never {});
        self.exchange(head, body.boxed_unsync(), async { Ok(()) }).await
    }

    /// Sends the next bytes of an upload as the body.
    pub(crate) async fn upload(
        &self,
        mut head: Head,
        upload: &mut Upload,
        bytes: u64,
    ) -> Result<Response, StoreError> {
        head.headers.insert(CONTENT_LENGTH, bytes.into());
        let (sender, mut receiver) = mpsc::channel(1);
        let frames =
            stream::poll_fn(move |context| receiver.poll_recv(context)).map(|chunk| Ok(Frame::data(chunk)));
        let path = head.path.clone();
        let feed = async move {
            let mut bytes_left = bytes;
            while bytes_left > 0 {
                let chunk = upload.next_chunk(bytes_left).await;
                let chunk = chunk.map_err(|error| StoreError::Incomplete(path.clone(), error))?;
                bytes_left -= chunk.len() as u64;
                // If the connection has ended, the response says why.
                if timeout(self.0.timeout, sender.send(chunk)).await.map_err(no_response)?.is_err() {
                    break;
                }
            }
            Ok(())
        };
        self.exchange(head, StreamBody::new(frames).boxed_unsync(), feed).await
    }

    async fn exchange(
        &self,
        head: Head,
        body: Body,
        feed: impl Future<Output = Result<(), StoreError>>,
    ) -> Result<Response, StoreError> {
        let Head { method, path, query, mut headers, extra_time } = head;
        headers.extend(self.0.authorization.clone().map(|value| (AUTHORIZATION, value)));
        let target = query.map_or_else(|| path.to_string(), |query| format!("{path}?{query}"));
        let request = Request::builder().method(&method).uri(target).body(body);
        let mut request = request.map_err(|_| StoreError::Uncopyable(path.clone(), "path"))?;
        *request.headers_mut() = headers;
        let mut connection = self.connection().await.map_err(StoreError::Unreachable)?;
        let mut response = pin!(connection.start(request));
        let response = tokio::select! {
            biased;
            fed = feed => {
                fed?;
                timeout(self.0.timeout + extra_time, response).await.map_err(no_response)?
            }
            // A store may refuse a body before its end.
            early = &mut response => early,
        };
        let (parts, body) = response.map_err(no_response)?.into_parts();
        Ok(Response {
            status: parts.status,
            headers: parts.headers,
            body: self.chunks(connection, body),
            method,
            path,
        })
    }

    async fn connection(&self) -> io::Result<Connection<Body>> {
        while let Some(mut connection) = self.take_idle() {
            if let Ok(Ok(())) = timeout(IDLE_TIME_MAX, connection.ready()).await {
                return Ok(connection);
            }
        }
        let stream = timeout(self.0.timeout, TcpStream::connect(self.0.address)).await??;
        stream.set_nodelay(true)?;
        Connection::new(stream, self.0.address).await
    }

    fn take_idle(&self) -> Option<Connection<Body>> {
        let mut idle = self.idle();
        idle.retain(|(since, _)| since.elapsed() < IDLE_TIME_MAX);
        idle.pop().map(|(_, connection)| connection)
    }

    /// The connection is reused after the last chunk.
    fn chunks(&self, connection: Connection<Body>, body: Incoming) -> Chunks {
        let next = |(client, connection, mut body): (Self, _, http_body_util::BodyDataStream<Incoming>)| async {
            let Some(chunk) = timeout(client.0.timeout, body.next()).await? else {
                client.idle().push((Instant::now(), connection));
                return Ok(None);
            };
            Ok(Some((chunk.map_err(io::Error::other)?, (client, connection, body))))
        };
        stream::try_unfold((self.clone(), connection, body.into_data_stream()), next).boxed()
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(Instant, Connection<Body>)>> {
        self.0.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Response {
    /// This response, if its status is 2xx.
    pub(crate) fn success(self) -> Result<Self, StoreError> {
        if self.status.is_success() { Ok(self) } else { Err(self.into_error()) }
    }

    /// Like [`Self::success`], but `None` for 404.
    pub(crate) async fn found(self) -> Result<Option<Self>, StoreError> {
        if self.status == StatusCode::NOT_FOUND {
            self.bytes().await?;
            return Ok(None);
        }
        self.success().map(Some)
    }

    pub(crate) async fn expect_success(self) -> Result<(), StoreError> {
        self.success()?.bytes().await.map(drop)
    }

    /// A path that does not exist is deleted, too.
    pub(crate) async fn expect_deletion(self) -> Result<(), StoreError> {
        match self.found().await? {
            Some(response) => response.expect_success().await,
            None => Ok(()),
        }
    }

    pub(crate) fn into_error(self) -> StoreError {
        StoreError::of_status(self.method, self.path, self.status)
    }

    /// Reads the whole body, which also frees the connection.
    pub(crate) async fn bytes(mut self) -> Result<Vec<u8>, StoreError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = self.body.try_next().await.map_err(StoreError::NoResponse)? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > TEXT_BYTES_MAX {
                return Err(no_response(format!("its response has over {} MiB", TEXT_BYTES_MAX >> 20)));
            }
        }
        Ok(bytes)
    }
}

fn no_response(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> StoreError {
    StoreError::NoResponse(io::Error::other(error))
}
