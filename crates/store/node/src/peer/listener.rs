//! The peer listener: it receives messages of other nodes, and their requests for copies of partitions.
//!
//! The engine's thread accepts connections, and keeps those whose first request carries messages. So a batch reaches the
//! engine without waking a second thread. Copies transfer megabytes, so their connections move to a thread of low
//! priority. No lease may wait for that thread, because it hardly runs while CPU time is scarce.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request};
use http_body::Body as _;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use ringway_member::SEAL_BYTES;
use ringway_member::clock::Clock;
use ringway_ownership::wire::{BATCH_BYTES_MAX, HEAD_BYTES_MAX, read_messages};
use ringway_ownership::{Message, Ownership};
use ringway_proxy::edge::CpuUse;
use ringway_topology::Owner;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, oneshot, watch};

use super::cpu_reports::add_report;
use super::data_port::DataPortChecks;
use super::export::send;
use super::refusal::PeerRefusal;
use super::seal::{CopyRequest, OpenedRequest, Purpose, Sealer, ValueRequest};
use super::stream::{BatchReader, STREAM_DURATION};
use super::{CHANGES_PATH, EXPORT_PATH, MESSAGES_PATH, VALUE_PATH};
use crate::owner::engine::{EngineRequest, INBOUND_MESSAGES_MAX};
use crate::owner::entries::check_entries;
use crate::owner::stats::Counters;
use crate::replica::{ExportFrame, ExportedValue, ReplicaStore};
use crate::store::{StoreError, ValueMeta};

/// The maximum number of open connections; further ones are closed immediately.
pub(crate) const PEER_CONNECTIONS_MAX: usize = 1_024;
/// The maximum number of copies sent at once; further requests get 503.
pub(crate) const EXPORTS_MAX: usize = 256;
/// Longest batch, and longest request for a copy, in bytes.
const BODY_BYTES_MAX: usize = BATCH_BYTES_MAX + HEAD_BYTES_MAX + 1 + SEAL_BYTES;
/// The maximum memory for request bodies, in KiB; further requests get 503.
const BODIES_KIB_MAX: usize = 256 << 10;
/// Longest time to receive a request's body. A stream of batches gets more time for each byte that arrives.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time to receive a request's head. Idle connections are closed after this time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
const _: () = assert!(
    STREAM_DURATION.as_secs() * 2 < READ_TIMEOUT.as_secs(),
    "a sender ends its request before the receiver's timeout"
);
/// Longest time for the engine to accept a batch, or to reply.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type PeerBody = UnsyncBoxBody<Bytes, Infallible>;

/// Messages received from one peer.
#[derive(Debug)]
pub(crate) struct PeerBatch {
    pub(crate) from: Owner,
    pub(crate) messages: Vec<Message>,
}

/// The channels to the engine.
#[derive(Debug)]
pub(crate) struct EngineInputs {
    pub(crate) inbound: mpsc::Sender<PeerBatch>,
    pub(crate) leases: mpsc::Sender<PeerBatch>,
    pub(crate) requests: mpsc::Sender<EngineRequest>,
}

/// The server for requests of peers.
pub(crate) struct PeerListener<S> {
    store: Arc<S>,
    sealer: Sealer,
    inbound: mpsc::Sender<PeerBatch>,
    leases: mpsc::Sender<PeerBatch>,
    engine: mpsc::Sender<EngineRequest>,
    data_ports: DataPortChecks,
    counters: Arc<Counters>,
    connections: Arc<Semaphore>,
    exports: Arc<Semaphore>,
    body_memory: Semaphore,
    /// The last minute with a warning about malformed data. A peer may repeat such data many times per second.
    warned_in_minute: AtomicU64,
    /// False in standby.
    takes_part: watch::Receiver<bool>,
    /// The runtime of the thread that sends copies.
    copies: Handle,
}

impl<S: ReplicaStore> PeerListener<S> {
    pub(crate) fn new(
        store: Arc<S>,
        sealer: Sealer,
        EngineInputs { inbound, leases, requests: engine }: EngineInputs,
        data_ports: DataPortChecks,
        counters: Arc<Counters>,
        takes_part: watch::Receiver<bool>,
        copies: Handle,
    ) -> Self {
        Self {
            store,
            sealer,
            inbound,
            leases,
            engine,
            data_ports,
            counters,
            connections: Arc::new(Semaphore::new(PEER_CONNECTIONS_MAX)),
            exports: Arc::new(Semaphore::new(EXPORTS_MAX)),
            body_memory: Semaphore::new(BODIES_KIB_MAX),
            warned_in_minute: AtomicU64::new(0),
            takes_part,
            copies,
        }
    }

    /// Accepts connections until the node stops.
    pub(crate) async fn run(self: Arc<Self>, listener: TcpListener, mut stop: watch::Receiver<bool>) {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = stop.wait_for(|stop| *stop) => return,
            };
            match accepted {
                Ok((stream, from)) => self.accept(stream, from),
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection of a peer");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn accept(self: &Arc<Self>, stream: TcpStream, from: SocketAddr) {
        let Ok(permit) = Arc::clone(&self.connections).try_acquire_owned() else {
            self.counters.connections_refused.add(1);
            return;
        };
        // Without this option a small response waits until the peer has acknowledged the previous one. If the option
        // cannot be set, only latency suffers.
        let _ = stream.set_nodelay(true);
        let listener = Arc::clone(self);
        tokio::spawn(async move {
            if listener.begins_with_messages(&stream).await {
                return listener.serve(stream, from, permit).await;
            }
            // Deregisters the socket from this thread's event queue; `from_std` registers it with the other one.
            let Ok(stream) = stream.into_std() else { return };
            let copies = listener.copies.clone();
            copies.spawn(async move {
                if let Ok(stream) = TcpStream::from_std(stream) {
                    listener.serve(stream, from, permit).await;
                }
            });
        });
    }

    /// Whether the first bytes of a connection begin a request with messages. The result only decides which thread
    /// serves the connection.
    async fn begins_with_messages(&self, stream: &TcpStream) -> bool {
        let messages = [b"POST ", MESSAGES_PATH.as_bytes(), b" "].concat();
        let mut beginning = vec![0; messages.len()];
        let peeked = tokio::time::timeout(HEAD_TIMEOUT, stream.peek(&mut beginning)).await;
        peeked.is_ok() && beginning == messages
    }

    /// Serves the requests of one connection until it ends.
    async fn serve(self: Arc<Self>, stream: TcpStream, from: SocketAddr, permit: OwnedSemaphorePermit) {
        let service = service_fn(move |request| {
            let listener = Arc::clone(&self);
            async move { Ok::<_, Infallible>(listener.handle_request(request, from).await) }
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(Some(HEAD_TIMEOUT));
        // An error here only means that the connection broke, timed out or carried malformed HTTP. It is closed then.
        let _ = builder.serve_connection(TokioIo::new(stream), service).await;
        drop(permit);
    }

    async fn handle_request(&self, request: Request<Incoming>, from: SocketAddr) -> Response<PeerBody> {
        let (parts, mut body) = request.into_parts();
        match self.try_handle_request(&parts, &mut body).await {
            Ok(response) => response,
            Err(refusal) => {
                self.counters.refused(&refusal);
                self.log_refusal(from, &refusal);
                // Closing a connection with unread bytes resets it, and the peer would lose the refusal.
                tokio::spawn(discard(body));
                refusal.response(&self.sealer.me).map(|text| boxed(Full::new(Bytes::from(text))))
            }
        }
    }

    /// Logs a refusal. Malformed data is a fault of the other node's program, so operators have to know about it.
    fn log_refusal(&self, from: SocketAddr, refusal: &PeerRefusal) {
        let minute = Clock::now().as_secs() / 60 + 1;
        let is_malformed = matches!(refusal, PeerRefusal::Malformed(_));
        if is_malformed && self.warned_in_minute.swap(minute, Ordering::Relaxed) != minute {
            tracing::warn!(%from, %refusal, "a peer sends malformed data, which this node refuses: update its program");
        } else {
            tracing::debug!(%from, %refusal, "a peer was refused");
        }
    }

    async fn try_handle_request(
        &self,
        head: &request::Parts,
        body: &mut Incoming,
    ) -> Result<Response<PeerBody>, PeerRefusal> {
        let purpose = match head.uri.path() {
            MESSAGES_PATH => Purpose::Messages,
            EXPORT_PATH | CHANGES_PATH => Purpose::Export,
            VALUE_PATH => Purpose::Value,
            _ => return Err(PeerRefusal::Path),
        };
        if head.method != Method::POST {
            return Err(PeerRefusal::Method);
        }
        if !*self.takes_part.borrow() {
            return Err(PeerRefusal::StandsBy);
        }
        match purpose {
            Purpose::Messages => self.receive_batches(body).await,
            Purpose::Export | Purpose::Value => {
                let (bytes, permit) = self.body(body).await?;
                self.counters.received_bytes.add(bytes.len());
                let request = self.sealer.open(purpose, &bytes)?;
                drop((bytes, permit));
                match head.uri.path() {
                    VALUE_PATH => self.value(&request).await,
                    CHANGES_PATH => {
                        self.export(&request, CopyRequest::decode_with_applied(&request.plaintext)?).await
                    }
                    _ => self.export(&request, CopyRequest::decode(&request.plaintext)?).await,
                }
            }
        }
    }

    /// Receives batches until the request ends. The response confirms that all batches arrived. It does not say how the
    /// protocol has processed them.
    async fn receive_batches(&self, body: &mut Incoming) -> Result<Response<PeerBody>, PeerRefusal> {
        let mut batches = BatchReader::new(body, READ_TIMEOUT);
        let mut sender = None;
        while let Some(length) = batches.next_length().await? {
            let permit = self.reserve_memory(length)?;
            let sealed = batches.take(length).await?;
            self.counters.received_bytes.add(length);
            let OpenedRequest { from, plaintext, .. } = self.sealer.open(Purpose::Messages, &sealed)?;
            drop(sealed);
            if sender.is_none() {
                self.data_ports.check(&from);
                sender = Some(from.clone());
            }
            self.forward_messages(from, &plaintext).await?;
            drop(permit);
        }
        let mut response = Response::new(boxed(Empty::new()));
        *response.status_mut() = StatusCode::NO_CONTENT;
        if let Some(sender) = sender {
            self.data_ports.add_result(&sender, response.headers_mut());
            if let Some(cpu_use) = CpuUse::latest() {
                add_report(cpu_use, response.headers_mut());
            }
        }
        Ok(response)
    }

    /// Reserves memory for a body of this length.
    fn reserve_memory(&self, length: usize) -> Result<SemaphorePermit<'_>, PeerRefusal> {
        if length > BODY_BYTES_MAX {
            return Err(PeerRefusal::TooLarge { bytes_max: BODY_BYTES_MAX });
        }
        let kib = u32::try_from(length / 1_024 + 1).unwrap_or(u32::MAX);
        self.body_memory.try_acquire_many(kib).map_err(|_| PeerRefusal::Busy)
    }

    /// Reads the whole body, within limits of size, memory and time.
    async fn body(&self, body: &mut Incoming) -> Result<(Bytes, SemaphorePermit<'_>), PeerRefusal> {
        let length = body.size_hint().exact().ok_or(PeerRefusal::LengthRequired)?;
        let permit = self.reserve_memory(usize::try_from(length).unwrap_or(usize::MAX))?;
        let collected =
            tokio::time::timeout(READ_TIMEOUT, Limited::new(body, BODY_BYTES_MAX).collect()).await;
        match collected {
            Ok(Ok(collected)) => Ok((collected.to_bytes(), permit)),
            _ => Err(PeerRefusal::Body),
        }
    }

    /// Hands a batch to the engine. Lease messages use their own queue and overtake all others. The others are
    /// split into parts.
    async fn forward_messages(&self, from: Owner, plaintext: &[u8]) -> Result<(), PeerRefusal> {
        let messages = read_messages(plaintext)?;
        check_entries(&messages)?;
        self.counters.received_batches.add(1);
        self.counters.received_messages.add(messages.len());
        let (leases, messages): (Vec<_>, Vec<_>) = messages.into_iter().partition(Message::is_lease);
        if !leases.is_empty() {
            let taken = self.leases.try_send(PeerBatch { from: from.clone(), messages: leases });
            taken.map_err(|_| PeerRefusal::Busy)?;
        }
        let mut messages = messages.into_iter();
        while messages.len() > 0 {
            let batch = messages.by_ref().take(INBOUND_MESSAGES_MAX).collect();
            let batch = PeerBatch { from: from.clone(), messages: batch };
            self.inbound.send_timeout(batch, ENGINE_TIMEOUT).await.map_err(|_| PeerRefusal::Busy)?;
        }
        Ok(())
    }

    /// Sends a copy of a partition to another node.
    async fn export(
        &self,
        request: &OpenedRequest,
        copy_request: CopyRequest,
    ) -> Result<Response<PeerBody>, PeerRefusal> {
        self.check_export(&copy_request).await?;
        let permit = Arc::clone(&self.exports).try_acquire_owned().map_err(|_| PeerRefusal::Busy)?;
        let export = self.store.export(copy_request.partition).await;
        let export = export.map_err(|error| PeerRefusal::Store(error.to_string()))?;
        let seal = self.sealer.stream(&self.sealer.me, &request.from, &copy_request.random, request.key);
        let body = send(&self.copies, copy_request, export, seal, Arc::clone(&self.counters), permit);
        let mut response = Response::new(boxed(body));
        let content_type = HeaderValue::from_static("application/octet-stream");
        response.headers_mut().insert(header::CONTENT_TYPE, content_type);
        Ok(response)
    }

    /// Sends one value to another owner, whose copy of the value is damaged.
    async fn value(&self, request: &OpenedRequest) -> Result<Response<PeerBody>, PeerRefusal> {
        let ValueRequest { random, partition, position, key } = ValueRequest::decode(&request.plaintext)?;
        let _permit = self.exports.try_acquire().map_err(|_| PeerRefusal::Busy)?;
        let visible = self.query(move |ownership| ownership.visible(partition)).await?;
        if visible.is_none_or(|visible| visible.at_least < position) {
            return Err(PeerRefusal::Copy("this node has not applied the log so far".to_owned()));
        }
        let failed = |error: StoreError| PeerRefusal::Store(error.to_string());
        let mut seal = self.sealer.stream(&self.sealer.me, &request.from, &random, request.key);
        let (mut frames, mut keys, mut bytes) = (Vec::new(), 0, 0);
        let mut put = |frame: &ExportFrame| {
            let sealed = seal.seal(&mut frames, |out| frame.encode_to(out));
            sealed.map_err(|error| PeerRefusal::Store(error.to_string()))
        };
        if let Some((meta, value)) = self.store.get(partition, &key).await.map_err(failed)? {
            let value = value.collect().await.map_err(failed)?.to_bytes();
            (keys, bytes) = (1, (key.len() + value.len()) as u64);
            let ValueMeta { etag, content_type, .. } = meta;
            put(&ExportFrame::Value(ExportedValue { key, etag, content_type, value }))?;
        }
        put(&ExportFrame::End { keys, bytes, checksum: 0 })?;
        self.counters.sent_bytes.add(frames.len());
        Ok(Response::new(boxed(Full::new(Bytes::from(frames)))))
    }

    /// Refuses the request unless this node is the primary at the epoch of the copy's tag.
    async fn check_export(&self, copy_request: &CopyRequest) -> Result<(), PeerRefusal> {
        let (partition, tag, me) = (copy_request.partition, copy_request.tag.clone(), self.sealer.me.clone());
        let refusal = self.query(move |ownership| {
            let claim = ownership.claim(partition);
            let epoch = claim.map(|claim| claim.epoch);
            let is_primary = claim.is_some_and(|claim| claim.primary() == Some(&me));
            if tag.source != me {
                Some(format!("the copy is of {}, and this is {me}", tag.source))
            } else if epoch != Some(tag.epoch) {
                let known = epoch.map_or_else(|| "none".to_owned(), |epoch| epoch.to_string());
                Some(format!("the copy is of epoch {}, and the epoch here is {known}", tag.epoch))
            } else if !is_primary {
                Some("this node does not lead the partition".to_owned())
            } else {
                None
            }
        });
        refusal.await?.map_or(Ok(()), |why| Err(PeerRefusal::Copy(why)))
    }

    /// Asks the engine.
    async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Ownership) -> T + Send + 'static,
    ) -> Result<T, PeerRefusal> {
        let (reply, response) = oneshot::channel();
        // The peer may have given up. Then sending the reply fails, which is harmless.
        let query = move |ownership: &Ownership, _| drop(reply.send(query(ownership)));
        let sent = self.engine.send_timeout(EngineRequest::Query(Box::new(query)), ENGINE_TIMEOUT).await;
        sent.map_err(|_| PeerRefusal::Busy)?;
        match tokio::time::timeout(ENGINE_TIMEOUT, response).await {
            Ok(Ok(answer)) => Ok(answer),
            _ => Err(PeerRefusal::Busy),
        }
    }
}

/// Reads the rest of a refused request, within limits, so that the sender receives the response.
async fn discard(body: Incoming) {
    let rest = Limited::new(body, BODY_BYTES_MAX);
    let rest = async {
        let mut rest = std::pin::pin!(rest);
        while let Some(Ok(_)) = rest.frame().await {}
    };
    // After the timeout the rest is left unread.
    let _ = tokio::time::timeout(READ_TIMEOUT, rest).await;
}

fn boxed<B>(body: B) -> PeerBody
where
    B: http_body::Body<Data = Bytes, Error = Infallible> + Send + 'static,
{
    body.boxed_unsync()
}
