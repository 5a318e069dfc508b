//! A small gRPC server and a blocking client.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::support::{TIMEOUT, addr_of, free_port};

/// The server's limit of streams on one connection.
pub(crate) const STREAMS_MAX: u32 = 32;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

fn wait<T>(future: impl Future<Output = T>) -> T {
    RUNTIME.block_on(async { tokio::time::timeout(TIMEOUT, future).await }).expect("an end")
}

/// Lets a timer of the proxy expire.
pub(crate) fn sleep(time: Duration) {
    wait(async { tokio::time::sleep(time).await });
}

fn message(text: &[u8]) -> Bytes {
    [&[0][..], &(text.len() as u32).to_be_bytes(), text].concat().into()
}

fn status(code: &str) -> HeaderMap {
    HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.parse().unwrap())])
}

#[derive(Default)]
pub(crate) struct ServerState {
    pub(crate) connections: AtomicUsize,
    pub(crate) began: AtomicUsize,
    pub(crate) ended: AtomicUsize,
    /// All calls end as `UNAVAILABLE` in trailers, and the health service says `NOT_SERVING`.
    pub(crate) is_sick: AtomicBool,
    /// Ends the calls of `Wait` and `Watch`.
    pub(crate) release: watch::Sender<bool>,
    is_stopping: watch::Sender<bool>,
}

/// `Echo` and `Talk` return each message, and end with the code in `x-code`. `Watch` sends only a head, and `Wait` nothing.
/// `Flood` sends 1 MiB.
pub(crate) struct GrpcServer {
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) state: Arc<ServerState>,
    task: JoinHandle<()>,
}

impl GrpcServer {
    pub(crate) fn start(name: &'static str) -> Self {
        let (address, state) = (SocketAddr::from(([127, 0, 0, 1], free_port())), Arc::default());
        Self { name, address, task: listen(name, address, &state), state }
    }

    /// Sends GOAWAY, ends the calls of `Talk`, and waits for the others.
    pub(crate) fn stop(&mut self) {
        self.state.is_stopping.send_replace(true);
        wait(&mut self.task).unwrap();
    }

    pub(crate) fn start_again(&mut self) {
        self.state.is_stopping.send_replace(false);
        self.task = listen(self.name, self.address, &self.state);
    }
}

impl Drop for GrpcServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn until_set(flag: &watch::Sender<bool>) {
    let _ = flag.subscribe().wait_for(|is_set| *is_set).await;
}

fn listen(name: &'static str, address: SocketAddr, state: &Arc<ServerState>) -> JoinHandle<()> {
    let (listener, state) = (wait(TcpListener::bind(address)).unwrap(), Arc::clone(state));
    RUNTIME.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Ok((socket, _)) = listener.accept() => drop(connections.spawn(serve(name, socket, Arc::clone(&state)))),
                () = until_set(&state.is_stopping) => break,
            }
        }
        drop(listener);
        connections.join_all().await;
    })
}

async fn serve(name: &'static str, socket: TcpStream, state: Arc<ServerState>) -> Option<()> {
    socket.set_nodelay(true).ok()?;
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS_MAX).initial_connection_window_size(1 << 30);
    let (mut connection, mut is_stopping) = (builder.handshake(socket).await.ok()?, false);
    state.connections.fetch_add(1, SeqCst);
    loop {
        let (request, respond) = tokio::select! {
            call = connection.accept() => call?.ok()?,
            () = until_set(&state.is_stopping), if !is_stopping => {
                connection.graceful_shutdown();
                is_stopping = true;
                continue;
            }
        };
        let state = Arc::clone(&state);
        tokio::spawn(async move {
            state.began.fetch_add(1, SeqCst);
            respond_to(name, request, respond, &state).await;
            state.ended.fetch_add(1, SeqCst);
        });
    }
}

async fn respond_to(
    name: &str,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    state: &ServerState,
) -> Option<()> {
    let (head, mut body) = request.into_parts();
    let field = |name| head.headers.get(name).map(|value: &http::HeaderValue| value.to_str().unwrap());
    let (method, is_sick) = (head.uri.path().rsplit('/').next()?, state.is_sick.load(SeqCst));
    if method == "Wait" {
        tokio::select! {
            _ = poll_fn(|cx| respond.poll_reset(cx)) => return None,
            () = until_set(&state.release) => {}
        }
    }
    let response = Response::builder().header("content-type", "application/grpc").header("x-server", name);
    let response = response.header("x-timeout", field("grpc-timeout").unwrap_or("none")).body(()).unwrap();
    let mut out = respond.send_response(response, false).ok()?;
    match method {
        "Check" => out.send_data(message(&[8, 1 + u8::from(is_sick)]), false).ok()?,
        _ if is_sick => return out.send_trailers(status("14")).ok(),
        "Flood" => out.send_data(message(&vec![0; 1 << 20]), false).ok()?,
        "Watch" => tokio::select! {
            _ = poll_fn(|cx| out.poll_reset(cx)) => return None,
            () = until_set(&state.release) => {}
        },
        _ => loop {
            let data = tokio::select! {
                data = body.data() => data,
                () = until_set(&state.is_stopping), if method == "Talk" => return out.send_trailers(status("14")).ok(),
            };
            let Some(data) = data.transpose().ok()? else { break };
            body.flow_control().release_capacity(data.len()).ok()?;
            out.send_data(data, false).ok()?;
        },
    }
    out.send_trailers(status(field("x-code").unwrap_or("0"))).ok()
}

/// A client's connection.
#[derive(Clone)]
pub(crate) struct Channel(SendRequest<Bytes>);

/// A call. Dropping it cancels it.
pub(crate) struct Call {
    upload: SendStream<Bytes>,
    pending: ResponseFuture,
    response: Option<Response<RecvStream>>,
}

impl Channel {
    pub(crate) fn open(url: &str) -> Option<Self> {
        wait(async {
            let socket = TcpStream::connect(addr_of(url)).await.ok()?;
            socket.set_nodelay(true).ok()?;
            let handshake = h2::client::Builder::new()
                .initial_max_send_streams(0)
                .initial_connection_window_size(1 << 30)
                .handshake(socket);
            let (sender, connection) = handshake.await.ok()?;
            let driver = tokio::spawn(connection);
            // Like gRPC's clients, this one waits for the server's SETTINGS.
            while sender.current_max_send_streams() == 0 && !driver.is_finished() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Some(Self(sender))
        })
    }

    /// Sends the head of a call. `None` if the connection takes no more.
    pub(crate) fn begin(&self, method: &str, room: &str, metadata: &[(&str, &str)]) -> Option<Call> {
        let fields = [("content-type", "application/grpc"), ("te", "trailers"), ("x-room", room)];
        let request = Request::post(format!("http://rooms.example/test.Rooms/{method}"));
        let fields = fields.iter().filter(|(name, _)| metadata.iter().all(|(other, _)| other != name));
        let request = fields.chain(metadata).fold(request, |it, (name, value)| it.header(*name, *value));
        let (pending, upload) = self.0.clone().send_request(request.body(()).unwrap(), false).ok()?;
        Some(Call { upload, pending, response: None })
    }

    /// Sends a whole request with one message.
    pub(crate) fn send(&self, method: &str, room: &str, metadata: &[(&str, &str)]) -> Call {
        self.begin(method, room, metadata).unwrap().end_with(b"hello")
    }

    /// Opens a stream in both directions.
    pub(crate) fn talk(&self, room: &str) -> Option<Call> {
        let mut call = self.begin("Talk", room, &[])?;
        call.echoes(b"hello").then_some(call)
    }
}

impl Call {
    pub(crate) fn end_with(mut self, text: &[u8]) -> Self {
        let _ = self.upload.send_data(message(text), true);
        self
    }

    fn response(&mut self) -> Result<&mut Response<RecvStream>, h2::Error> {
        let response = self.response.take().map_or_else(|| wait(&mut self.pending), Ok)?;
        Ok(self.response.insert(response))
    }

    /// A field in the head of the response.
    pub(crate) fn field(&mut self, name: &str) -> String {
        self.response().unwrap().headers().get(name).map_or("", |it| it.to_str().unwrap()).to_owned()
    }

    /// Whether the proxy has said that it does not process the call.
    pub(crate) fn is_refused(&mut self) -> bool {
        self.response().is_err_and(|error| error.is_go_away() && error.is_remote())
    }

    fn read(&mut self) -> Option<Bytes> {
        let body = self.response().ok()?.body_mut();
        wait(body.data())?.ok().inspect(|data| _ = body.flow_control().release_capacity(data.len()))
    }

    /// Sends a message. Returns whether it comes back.
    pub(crate) fn echoes(&mut self, text: &[u8]) -> bool {
        let (sent, mut received) = (message(text), Vec::new());
        let _ = self.upload.send_data(sent.clone(), false);
        while received.len() < sent.len()
            && let Some(data) = self.read()
        {
            received.extend(data);
        }
        received == sent
    }

    /// Waits for the end of the call. Returns its code, and its message if it has one.
    pub(crate) fn status(&mut self) -> String {
        while self.read().is_some() {}
        let response = self.response().unwrap();
        let trailers =
            wait(response.body_mut().trailers()).unwrap().unwrap_or_else(|| response.headers().clone());
        let values =
            ["grpc-status", "grpc-message"].into_iter().filter_map(|name| trailers.get(name)?.to_str().ok());
        Vec::from_iter(values).join(" ")
    }
}
