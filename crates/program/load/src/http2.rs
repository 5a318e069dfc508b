//! HTTP/2: the clients of a target share its connections, and each request is a stream.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use h2::Reason;
use h2::client::{Builder, SendRequest};
use http::{Request, Uri};
use tokio::sync::Mutex;
use tokio::task::spawn_local;

use crate::target::HEADERS_MAX;
use crate::transport::Dialer;
use crate::wire::{BODY_BYTES_MAX, ExchangeError, Reply, WantedFields};

/// Maximum number of requests on one connection. The server may set a lower limit.
const STREAMS_MAX: usize = 100;
/// The headers of the user, and those of the load.
const REQUEST_FIELDS_MAX: usize = HEADERS_MAX + 8;
/// Flow-control windows of a stream and of a connection, in bytes.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Maximum number of times that a request is sent, while the server says that it has not processed the request.
const ATTEMPTS_MAX: usize = 32;

/// The connections to one target.
#[derive(Debug)]
pub(crate) struct Http2Connections {
    scheme: &'static str,
    /// Each request in flight has a reference to its connection.
    connections: RefCell<Vec<Rc<SharedConnection>>>,
    /// The streams that the server allowed on the connection that was used last.
    streams_max: Cell<usize>,
}

/// A connection, which is opened again after it has ended.
#[derive(Debug, Default)]
struct SharedConnection(Mutex<Option<SendRequest<Bytes>>>);

impl Http2Connections {
    pub(crate) fn new(uses_tls: bool) -> Self {
        let scheme = if uses_tls { "https" } else { "http" };
        Self { scheme, connections: RefCell::default(), streams_max: Cell::new(STREAMS_MAX) }
    }

    /// Sends a request, which is given in the form of HTTP/1.1, and reads the response and its body. `sent` says whether
    /// the server may have processed the request.
    pub(crate) async fn exchange(
        &self,
        (dialer, wanted): (&Dialer, &WantedFields),
        request: &[u8],
        response_body: &mut Vec<u8>,
        sent: &Cell<bool>,
    ) -> Result<Reply, ExchangeError> {
        let (head, body) =
            translate(request, self.scheme).ok_or(ExchangeError::Protocol("invalid request"))?;
        for _ in 0..ATTEMPTS_MAX {
            let connection = self.with_room();
            let mut sender = connection.sender(dialer, self.streams_max.get()).await?;
            self.streams_max.set(sender.current_max_send_streams().clamp(1, STREAMS_MAX));
            if Rc::strong_count(&connection) > self.streams_max.get() + 1 {
                continue;
            }
            sent.set(true);
            match send(&mut sender, (head.clone(), body.clone()), wanted, response_body).await {
                Ok(reply) => {
                    self.streams_max.set(sender.current_max_send_streams().clamp(1, STREAMS_MAX));
                    return reply.ok_or(ExchangeError::Protocol("body too long"));
                }
                Err(error) if is_unprocessed(&error) => sent.set(false),
                Err(error) => return Err(exchange_error(error)),
            }
        }
        Err(ExchangeError::Unprocessed)
    }

    /// The first connection with a free stream. A request that waited for a stream would measure this client.
    fn with_room(&self) -> Rc<SharedConnection> {
        let mut connections = self.connections.borrow_mut();
        let with_room = connections.iter().find(|it| Rc::strong_count(it) <= self.streams_max.get());
        with_room.cloned().unwrap_or_else(|| {
            let connection = Rc::default();
            connections.push(Rc::clone(&connection));
            connection
        })
    }
}

impl SharedConnection {
    async fn sender(&self, dialer: &Dialer, streams_max: usize) -> Result<SendRequest<Bytes>, ExchangeError> {
        let mut current = self.0.lock().await;
        if let Some(sender) = current.clone()
            && let Ok(sender) = sender.ready().await
        {
            return Ok(sender);
        }
        let stream = dialer.connect().await?.into_io();
        let mut builder = Builder::new();
        builder.initial_max_send_streams(streams_max);
        builder
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (sender, connection) =
            builder.enable_push(false).handshake(stream).await.map_err(exchange_error)?;
        // An error of the connection also reaches its requests, which report it.
        drop(spawn_local(connection));
        Ok(current.insert(sender).clone())
    }
}

/// Returns `None` if the body of the response is too long.
async fn send(
    sender: &mut SendRequest<Bytes>,
    (head, body): (Request<()>, Bytes),
    wanted: &WantedFields,
    response_body: &mut Vec<u8>,
) -> Result<Option<Reply>, h2::Error> {
    let (response, mut stream) = sender.send_request(head, body.is_empty())?;
    if !body.is_empty() {
        stream.send_data(body, true)?;
    }
    let (head, mut body) = response.await?.into_parts();
    let mut reply = Reply { status: head.status.as_u16(), ..Reply::default() };
    head.headers.iter().for_each(|(name, value)| reply.read_field(name.as_str(), value.as_bytes(), wanted));
    response_body.clear();
    while let Some(chunk) = body.data().await.transpose()? {
        if response_body.len() + chunk.len() > BODY_BYTES_MAX {
            return Ok(None);
        }
        response_body.extend_from_slice(&chunk);
        body.flow_control().release_capacity(chunk.len())?;
    }
    Ok(Some(reply))
}

/// Converts a request of HTTP/1.1, so that both protocols send the same.
fn translate(text: &[u8], scheme: &str) -> Option<(Request<()>, Bytes)> {
    let mut fields = [httparse::EMPTY_HEADER; REQUEST_FIELDS_MAX];
    let mut parsed = httparse::Request::new(&mut fields);
    let httparse::Status::Complete(head_bytes) = parsed.parse(text).ok()? else { return None };
    let (host, others) = parsed.headers.split_first()?;
    let uri =
        Uri::builder().scheme(scheme).authority(host.value).path_and_query(parsed.path?).build().ok()?;
    let request = Request::builder().method(parsed.method?).uri(uri);
    let request = others.iter().fold(request, |request, field| request.header(field.name, field.value));
    Some((request.body(()).ok()?, Bytes::copy_from_slice(&text[head_bytes..])))
}

/// Whether the server has refused the stream, or has closed the connection gracefully before it (RFC 9113, 8.7).
fn is_unprocessed(error: &h2::Error) -> bool {
    let reason = error.reason().filter(|_| error.is_remote());
    reason == Some(Reason::REFUSED_STREAM) || error.is_go_away() && reason == Some(Reason::NO_ERROR)
}

fn exchange_error(error: h2::Error) -> ExchangeError {
    match error.get_io() {
        Some(error) => ExchangeError::Broken(error.kind().into()),
        None if error.is_remote() => ExchangeError::Broken(io::ErrorKind::ConnectionReset.into()),
        None => ExchangeError::Protocol("not HTTP/2"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::sync::Barrier;
    use tokio::task::{JoinSet, LocalSet};

    use super::*;

    /// The server allows two streams on a connection. It responds to the first request, and then only when six are open.
    #[tokio::test]
    async fn requests_beyond_the_stream_limit_of_the_server_use_further_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let serve = async move |stream, all_open: Rc<Barrier>| {
            let handshake =
                h2::server::Builder::new().max_concurrent_streams(2).handshake::<_, Bytes>(stream);
            let mut connection = handshake.await.unwrap();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let all_open = all_open.clone();
                spawn_local(async move {
                    if request.uri().path() != "/first" {
                        all_open.wait().await;
                    }
                    respond.send_response(http::Response::new(()), true).unwrap();
                });
            }
        };
        let run = async {
            let all_open = Rc::new(Barrier::new(6));
            spawn_local(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    spawn_local(serve(stream, all_open.clone()));
                }
            });
            let client = Rc::new((Http2Connections::new(false), Dialer::new(&target, "").await.unwrap()));
            let get = async |client: Rc<(Http2Connections, Dialer)>, path: &str| {
                let (request, wanted) =
                    (format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n"), WantedFields::default());
                let (mut body, sent) = (Vec::new(), Cell::new(false));
                client
                    .0
                    .exchange((&client.1, &wanted), request.as_bytes(), &mut body, &sent)
                    .await
                    .unwrap()
                    .status
            };
            assert_eq!(get(client.clone(), "/first").await, 200);
            let mut requests = JoinSet::new();
            (0..6).for_each(|_| drop(requests.spawn_local(get(client.clone(), "/"))));
            assert_eq!(requests.join_all().await, [200; 6]);
            assert_eq!(client.0.connections.borrow().len(), 3);
        };
        LocalSet::new().run_until(run).await;
    }
}
