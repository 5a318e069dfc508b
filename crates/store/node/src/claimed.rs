//! One request on the data listener in claimed ownership, from its head to its response. Read it top-down.
//!
//! A request from a router is served here or refused, as the ownership protocol decides. A request from a client
//! passes through this node's own router, which adds the request id, holds the request while a partition moves, and
//! retries.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, request};
use http_body::Body as _;
use http_body_util::BodyExt;
use ringway_member::clock::Clock;
use ringway_ownership::{self as ownership, Position, WriteOutcome, WriteRequest};
use ringway_proxy::body::ClientHandle;
use ringway_proxy::body::wait_for_router;
use ringway_proxy::edge::{ConnectionInfo, WorkerService};
use ringway_proxy::key::RoutingKey;
use ringway_proxy::metrics::{MethodClass, Misdirected};
use ringway_proxy::{Body, Claim, LogPosition, ReadConsistency, Reason, check_head};
use ringway_topology::{Epoch, Partition};
use tokio::time::Instant;

use crate::answer::{
    RequestError, body_error, check_put, check_read, empty_response, put_response, read_precondition,
    value_body, with_value_headers,
};
use crate::contract::{
    RINGWAY_CLAIM, RINGWAY_EPOCH, RINGWAY_FORWARD, RINGWAY_OUTCOME, RINGWAY_POSITION, RINGWAY_STALENESS,
    RouterHeaders, claim, is_primary, request_id, requested_consistency, session_position,
};
use crate::front::{KEY_ROUTE, WorkerContext, is_from_router};
use crate::log_window::LogWindow;
use crate::owner::{OwnerHandle, OwnerUnavailable, ReadCheck};
use crate::peer::mending::mend;
use crate::problem::NodeRefusal;
use crate::replica::{REPLICATED_VALUE_BYTES_MAX, ReplicaStore, WriteOp, WriteResult};
use crate::store::{StoreError, ValueMeta};
use crate::value_memory::{ValueMemory, ValuePermit};

/// Longest time that a read of a session waits until the store has applied committed entries, and the pause between
/// two checks.
const APPLYING_MAX: Duration = Duration::from_millis(50);
const APPLYING_PAUSE: Duration = Duration::from_millis(1);

/// The request handler of one worker.
pub(crate) struct ClaimedService<S> {
    pub(crate) store: Arc<S>,
    pub(crate) context: WorkerContext,
    pub(crate) owner: OwnerHandle,
    pub(crate) write_timeout: Duration,
    /// Memory for values that are being received or written. All workers share it.
    pub(crate) value_memory: ValueMemory,
    pub(crate) log_window: LogWindow,
    pub(crate) first_stamps: FirstStamps,
}

/// The stamps of the first entries of partitions: Unix time in milliseconds.
///
/// The wall clock is read once, and the steady clock counts from there. So a jump of the wall clock does not come between
/// two entries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FirstStamps {
    /// Unix time at which the steady clock was zero.
    zero: Duration,
}

impl FirstStamps {
    #[expect(clippy::disallowed_methods, reason = "nothing is remembered yet that could be forgotten")]
    pub(crate) fn new() -> Self {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        Self { zero: since_epoch.unwrap_or_default().saturating_sub(Clock::now()) }
    }

    fn now(self) -> u64 {
        u64::try_from((self.zero + Clock::now()).as_millis()).unwrap_or(u64::MAX)
    }
}

/// Why a request was not served. Each variant has its own response to the router.
enum ServeError {
    /// This node may not serve the partition now: 421, with the claim if it is known.
    WrongOwner(Option<Claim>),
    /// The router's epoch is higher than the epoch that the protocol knows here.
    ClaimBehind(Epoch),
    /// Any other refusal.
    Refused(RequestError),
    /// The write was submitted to the protocol, and its outcome is unknown.
    Unknown,
    /// The node no longer remembers requests as old as this write's id.
    Forgotten,
}

impl<S: ReplicaStore> WorkerService for ClaimedService<S> {
    async fn call(self: Rc<Self>, request: Request<Body>, connection: ConnectionInfo) -> Response<Body> {
        let started_at = Instant::now();
        let method = MethodClass::from(request.method());
        let is_routed = is_from_router(&request);
        let (mut response, is_counted) = self.handle_request(request, connection).await;
        if is_routed {
            wait_for_router(&mut response);
        }
        if !is_counted {
            self.context.metrics.request(KEY_ROUTE, method, response.status(), started_at.elapsed());
        }
        response
    }

    fn is_ready(&self) -> bool {
        self.context.router.is_ready()
    }

    fn isolates_streams(&self) -> bool {
        // The streams of a router belong to different clients.
        true
    }

    fn continues_work(&self, request: &Request<Body>) -> bool {
        is_from_router(request)
    }

    fn overloaded(&self, connection: ConnectionInfo) -> Response<Body> {
        self.context.refuse_as_busy(connection)
    }

    fn refused(&self, reason: Reason, detail: &'static str, connection: ConnectionInfo) -> Response<Body> {
        self.context.router.refused(reason, detail, connection)
    }
}

impl<S: ReplicaStore> ClaimedService<S> {
    /// The response, and whether the router has already counted the request in the metrics.
    async fn handle_request(
        &self,
        request: Request<Body>,
        connection: ConnectionInfo,
    ) -> (Response<Body>, bool) {
        if let Err(reason) = check_head(&request) {
            return (self.context.refuse_head(reason, &connection), false);
        }
        let (key, router_headers) = match self.context.read_head(&request) {
            Ok(read) => read,
            Err(error) => return (self.context.refuse(error, None), false),
        };
        let Some(RouterHeaders { partition, epoch }) = router_headers else {
            // The router itself waits for the first map, and builds its own refusals.
            return (self.context.router.serve(request, connection).await, true);
        };
        let locate = || self.context.map.borrow_mut().load().locate(key.hashed());
        let mut located = locate();
        if located.partition != partition {
            // A node that is not ready may yet adopt the cluster's number of partitions.
            if !self.context.ready.wait().await {
                return (self.context.refuse(NodeRefusal::from(Reason::NotReady).into(), None), false);
            }
            located = locate();
        }
        if located.partition != partition {
            return (self.context.refuse(NodeRefusal::PartitionMismatch.into(), None), false);
        }
        if request.headers().contains_key(RINGWAY_FORWARD)
            && !is_primary(self.context.map.borrow_mut().load(), &located, &self.context.me)
        {
            self.owner.record_waiting_request(partition);
            return (self.context.router.forward(request, connection).await, true);
        }
        self.context.metrics.served(located.hash);
        self.owner.note_request();
        let result = self.serve(request, &key, partition, epoch).await;
        (result.unwrap_or_else(|error| self.refuse(error, partition)), false)
    }

    async fn serve(
        &self,
        request: Request<Body>,
        key: &RoutingKey<'_>,
        partition: Partition,
        epoch: Epoch,
    ) -> Result<Response<Body>, ServeError> {
        let (parts, body) = request.into_parts();
        let session = session_position(&parts.headers)?;
        let router = body.client();
        let target = RequestTarget { parts: &parts, key, partition, epoch, session, router: router.as_ref() };
        let result = match parts.method {
            Method::GET | Method::HEAD => self.read(target).await,
            Method::PUT => self.put(body, target).await,
            Method::DELETE => self.delete(target).await,
            _ => Err(NodeRefusal::Method.into()),
        };
        // An absent key and a failed condition are valid results at this epoch, so their responses carry the epoch
        // header. Responses to all other errors do not.
        let result = match result {
            Err(ServeError::Refused(error)) if error.refusal.is_served() => {
                Ok(self.context.refuse(error, Some(partition)))
            }
            other => other,
        };
        let mut response = result?;
        response.headers_mut().insert(RINGWAY_EPOCH, HeaderValue::from(epoch.0));
        if target.session.is_some() {
            response.headers_mut().extend(self.position_header(partition).await);
        }
        Ok(response)
    }

    /// The log position that a session must remember after this response. Without the header the session reads the
    /// partition at its primary.
    #[cold]
    async fn position_header(&self, partition: Partition) -> Option<(HeaderName, HeaderValue)> {
        let Position { epoch, seq } = self.owner.visible(partition).await.ok()??.at_most;
        let value = HeaderValue::try_from(LogPosition { epoch, seq }.to_string()).ok()?;
        Some((RINGWAY_POSITION, value))
    }

    /// Serves a read from the applied state.
    ///
    /// The right to serve is checked twice. Without the check before the lookup, the value could be from before this
    /// node became primary. Without the check after the lookup, the process could have been suspended in between and
    /// have lost its leases. A `confirmed` read asks the majority only after the lookup: its confirmation then also
    /// covers the time of the lookup.
    async fn read(&self, target: RequestTarget<'_>) -> Result<Response<Body>, ServeError> {
        let request::Parts { method, headers, .. } = target.parts;
        let condition = read_precondition(headers)?;
        let consistency = requested_consistency(headers)?;
        let requested_at = Clock::now();
        let staleness = self.admit(consistency, target).await?;
        if let Some(position) = target.session.filter(|_| consistency.is_any()) {
            self.wait_for_session_position(position, target).await?;
        }
        let found = match self.find(method, target).await {
            Err(error) if error.refusal == NodeRefusal::Corrupt => {
                // Boxed: few requests need this future, and unboxed it would enlarge the future of every request.
                Box::pin(self.find_mended(method, target, error)).await?
            }
            found => found?,
        };
        match consistency {
            ReadConsistency::Confirmed => self.confirm(target).await?,
            // `max_lag` was checked before the lookup.
            ReadConsistency::AnyWithin(_) => drop(self.admit(ReadConsistency::Any, target).await?),
            ReadConsistency::Primary | ReadConsistency::Any => drop(self.admit(consistency, target).await?),
        }
        let mut response = self.read_response(&condition, found, target.partition)?;
        if *method == Method::GET {
            response = self.context.in_range(headers, response, target.partition);
        }
        if let Some(staleness) = staleness {
            // The value may lack everything that the owner has received since the first check, so the time since then
            // counts as well.
            let staleness = staleness + Clock::now().saturating_sub(requested_at);
            let ms = u64::try_from(staleness.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
            response.headers_mut().insert(RINGWAY_STALENESS, HeaderValue::from(ms));
        }
        Ok(response)
    }

    /// Looks a value up in the applied state. `HEAD` needs no body.
    async fn find(
        &self,
        method: &Method,
        target: RequestTarget<'_>,
    ) -> Result<Option<(ValueMeta, Option<Body>)>, RequestError> {
        let (partition, key) = (target.partition, &target.key.key);
        if *method == Method::HEAD {
            return Ok(self.store.head(partition, key).await?.map(|meta| (meta, None)));
        }
        let Some((meta, value)) = self.store.get(partition, key).await? else { return Ok(None) };
        Ok(Some((meta, Some(value_body(value).await?))))
    }

    /// Looks a damaged value up again after its replacement by the copy of another owner. Returns `error` if there is no
    /// such copy.
    #[cold]
    async fn find_mended(
        &self,
        method: &Method,
        target: RequestTarget<'_>,
        error: RequestError,
    ) -> Result<Option<(ValueMeta, Option<Body>)>, RequestError> {
        let key = Bytes::copy_from_slice(&target.key.key);
        match mend(&*self.store, &self.owner, target.partition, &key).await {
            Ok(()) => self.find(method, target).await,
            Err(why) => {
                tracing::warn!(partition = %target.partition, %why, "a damaged value was not served");
                Err(error)
            }
        }
    }

    /// Whether a read may be served at this moment. For an `any` read: how stale the response may be.
    async fn admit(
        &self,
        consistency: ReadConsistency,
        target: RequestTarget<'_>,
    ) -> Result<Option<Duration>, ServeError> {
        let RequestTarget { partition, epoch, .. } = target;
        let admission = match consistency {
            ReadConsistency::Primary => self.owner.admit(ReadCheck::Serve, partition, epoch).await?,
            ReadConsistency::Confirmed => self.owner.admit(ReadCheck::Lead, partition, epoch).await?,
            ReadConsistency::Any | ReadConsistency::AnyWithin(_) => {
                let admitted = self.owner.admit_any_read(partition, epoch).await?;
                let staleness = admitted.map_err(|admission| admission_error(admission, epoch))?;
                if matches!(consistency, ReadConsistency::AnyWithin(lag_max) if staleness > lag_max) {
                    // After this refusal the router tries the other owners, the primary among them.
                    let claim = self.owner.claim(partition).await;
                    return Err(admission_error(ownership::Admission::Wait(claim), epoch));
                }
                return Ok(Some(staleness));
            }
        };
        check_admission(admission, epoch).map(|()| None)
    }

    /// Waits up to [`APPLYING_MAX`] until this node has applied everything that the client's session has seen.
    ///
    /// If the session's position is later than all entries that this node has applied or is applying, only a
    /// confirmed primary serves the read. A confirmed primary has every acknowledged write. If it lacks entries that
    /// the session has seen, these entries were lost, and waiting would not bring them back.
    #[cold]
    async fn wait_for_session_position(
        &self,
        position: LogPosition,
        target: RequestTarget<'_>,
    ) -> Result<(), ServeError> {
        let required = Position { epoch: position.epoch, seq: position.seq };
        let deadline = Instant::now() + APPLYING_MAX;
        while let Some(visible) = self.owner.visible(target.partition).await? {
            if visible.at_least >= required {
                return Ok(());
            }
            if visible.at_most < required {
                break;
            }
            if Instant::now() >= deadline {
                // The router tries the other owners, and later this one again.
                let claim = self.owner.claim(target.partition).await;
                return Err(admission_error(ownership::Admission::Wait(claim), target.epoch));
            }
            // The entry is committed, and the store is applying it.
            tokio::time::sleep(APPLYING_PAUSE).await;
        }
        // Only a primary is confirmed. A replica refuses, and the router tries the next owner.
        self.confirm(target).await
    }

    /// Waits until a majority of the owners has confirmed that this node is the primary.
    async fn confirm(&self, target: RequestTarget<'_>) -> Result<(), ServeError> {
        let RequestTarget { partition, epoch, .. } = target;
        check_admission(self.owner.admit(ReadCheck::Confirm, partition, epoch).await?, epoch)
    }

    /// The response to a read. An absent key and a failed condition are `Ok`, too, because these responses also say
    /// how stale they may be.
    fn read_response(
        &self,
        condition: &crate::Precondition,
        found: Option<(ValueMeta, Option<Body>)>,
        partition: Partition,
    ) -> Result<Response<Body>, ServeError> {
        let Some((meta, value)) = found else {
            return Ok(self.context.refuse(NodeRefusal::NoSuchKey.into(), Some(partition)));
        };
        match check_read(condition, &meta) {
            Ok(Some(unmodified)) => Ok(unmodified),
            Ok(None) => Ok(with_value_headers(Response::new(value.unwrap_or_default()), &meta)),
            Err(error) => Ok(self.context.refuse(error, Some(partition))),
        }
    }

    async fn put(&self, body: Body, target: RequestTarget<'_>) -> Result<Response<Body>, ServeError> {
        let condition = read_precondition(&target.parts.headers)?;
        let bytes_max = self.store.value_bytes_max().min(REPLICATED_VALUE_BYTES_MAX);
        let content_type = check_put(target.parts, &body, bytes_max)?;
        let (value, _memory_permit) = self.receive_value(body, bytes_max).await?;
        let key = Bytes::copy_from_slice(&target.key.key);
        let bytes = value.len();
        match self
            .write(|stamp| WriteOp::Put { key, value, content_type, condition, stamp }, bytes, target)
            .await?
        {
            WriteResult::Put(put) => Ok(put_response(&put)),
            WriteResult::Unmet { current, .. } => {
                Err(RequestError { refusal: NodeRefusal::ConditionFailed, text: None, current }.into())
            }
            WriteResult::Forgotten => Err(ServeError::Forgotten),
            WriteResult::Deleted | WriteResult::Absent => Err(store_contract_error("a delete's result")),
        }
    }

    async fn delete(&self, target: RequestTarget<'_>) -> Result<Response<Body>, ServeError> {
        let condition = read_precondition(&target.parts.headers)?;
        let key = Bytes::copy_from_slice(&target.key.key);
        match self.write(|stamp| WriteOp::Delete { key, condition, stamp }, 0, target).await? {
            WriteResult::Deleted => Ok(empty_response(StatusCode::NO_CONTENT, None)),
            // An absent key is a 404 with or without a condition: conditions are skipped when the request would
            // fail anyway (RFC 9110 §13.2.1).
            WriteResult::Absent | WriteResult::Unmet { current: None, .. } => {
                Err(NodeRefusal::NoSuchKey.into())
            }
            WriteResult::Unmet { current, .. } => {
                Err(RequestError { refusal: NodeRefusal::ConditionFailed, text: None, current }.into())
            }
            WriteResult::Forgotten => Err(ServeError::Forgotten),
            WriteResult::Put(_) => Err(store_contract_error("a put's result")),
        }
    }

    /// Receives the whole value. The permit reserves memory for the value until the write has its response.
    async fn receive_value(
        &self,
        mut body: Body,
        bytes_max: u64,
    ) -> Result<(Bytes, ValuePermit), ServeError> {
        let (mut value, mut permit) = (BytesMut::new(), ValuePermit::default());
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| body_error(error.as_ref()))?;
            // Trailers are not part of a value.
            let Ok(bytes) = frame.into_data() else { continue };
            let length = value.len() + bytes.len();
            if length as u64 > bytes_max {
                return Err(RequestError::from(StoreError::TooLarge { bytes_max }).into());
            }
            // The other half of the timeout is left for the write itself.
            if !self.value_memory.reserve(&mut permit, length, self.write_timeout / 2).await {
                self.owner.counters.uploads_refused.add(1);
                return Err(NodeRefusal::PartitionBusy.into());
            }
            if value.is_empty() && body.is_end_stream() {
                // The value has arrived in one piece, which needs no copy.
                return Ok((bytes, permit));
            }
            value.extend_from_slice(&bytes);
        }
        Ok((value.freeze(), permit))
    }

    /// The stamp of the next entry of a partition. It follows from the entries before and from steady clocks: replicas
    /// must not forget a request because a wall clock has jumped.
    fn stamp(&self, partition: Partition) -> u64 {
        self.store.partition_time(partition).unwrap_or_else(|| self.first_stamps.now())
    }

    /// Appends a write with a value of `bytes`, and waits until it is applied, at most for `write_timeout`.
    async fn write(
        &self,
        op_with_stamp: impl FnOnce(u64) -> WriteOp,
        bytes: usize,
        target: RequestTarget<'_>,
    ) -> Result<WriteResult, ServeError> {
        let deadline = Instant::now() + self.write_timeout;
        // The other half of the timeout is left for the write itself.
        let Some(place) = self.log_window.enter(bytes, self.write_timeout / 2).await else {
            self.owner.counters.uploads_refused.add(1);
            return Err(NodeRefusal::PartitionBusy.into());
        };
        // A router closes its connection when the client has left, or the deadline has passed.
        if target.router.is_some_and(ClientHandle::has_closed) {
            return Err(NodeRefusal::from(Reason::ClientClosed).into());
        }
        let request = request_id(&target.parts.headers)?;
        let RequestTarget { partition, epoch, .. } = target;
        let payload = op_with_stamp(self.stamp(partition)).encode();
        let outcome = self.owner.write(WriteRequest { partition, epoch, request, payload })?;
        match tokio::time::timeout_at(deadline, place.keep_until(outcome)).await {
            Ok(Ok(WriteOutcome::Applied { result, .. })) => WriteResult::decode(&result)
                .map_err(|_| store_contract_error("a result that cannot be decoded")),
            Ok(Ok(WriteOutcome::NotServed(admission))) => Err(admission_error(admission, epoch)),
            // The write was submitted, then the protocol stopped or the timeout passed: the write may or may not
            // take effect.
            Ok(Ok(WriteOutcome::Unknown) | Err(_)) | Err(_) => Err(ServeError::Unknown),
        }
    }

    /// The map's claim of a partition, if its epoch is at least `epoch` and its owners are other nodes. The protocol
    /// may not know this claim: it ignores claims of partitions of which this node has no record.
    fn claim_of_other_owners(&self, partition: Partition, epoch: Epoch) -> Option<Claim> {
        let mut reader = self.context.map.borrow_mut();
        let map = reader.load();
        let claim = claim(map, partition);
        (claim.epoch >= epoch && !claim.owners.contains(&self.context.me)).then_some(claim)
    }

    fn refuse(&self, error: ServeError, partition: Partition) -> Response<Body> {
        let refuse = |refusal: NodeRefusal| self.context.refuse(refusal.into(), Some(partition));
        let with_outcome = |mut response: Response<Body>, outcome| {
            response.headers_mut().insert(RINGWAY_OUTCOME, HeaderValue::from_static(outcome));
            response
        };
        match error {
            ServeError::Refused(error) => {
                if matches!(error.refusal, NodeRefusal::StoreFailed | NodeRefusal::Corrupt) {
                    self.owner.counters.store_failures.add(1);
                }
                self.context.refuse(error, Some(partition))
            }
            ServeError::ClaimBehind(epoch) => match self.claim_of_other_owners(partition, epoch) {
                Some(claim) => self.refuse(ServeError::WrongOwner(Some(claim)), partition),
                None => refuse(NodeRefusal::ClaimBehind),
            },
            ServeError::WrongOwner(claim) => {
                self.context.metrics.misdirected(Misdirected::Answered);
                let mut response = refuse(NodeRefusal::WrongOwner);
                response.headers_mut().extend(claim.map(|claim| (RINGWAY_CLAIM, claim.to_header())));
                response
            }
            ServeError::Unknown => {
                self.owner.counters.writes_unknown.add(1);
                with_outcome(refuse(NodeRefusal::WriteUnknown), "unknown")
            }
            ServeError::Forgotten => with_outcome(refuse(NodeRefusal::RequestForgotten), "forgotten"),
        }
    }
}

/// A request without its body, with its key, the partition and epoch that the router named, and the position of the
/// client's session.
#[derive(Clone, Copy)]
struct RequestTarget<'a> {
    parts: &'a request::Parts,
    key: &'a RoutingKey<'a>,
    partition: Partition,
    epoch: Epoch,
    /// The newest log position that the client's session has seen, if the request belongs to a session.
    session: Option<LogPosition>,
    /// The connection on which a write has arrived.
    router: Option<&'a ClientHandle>,
}

/// The refusal for a store that has broken its contract.
fn store_contract_error(what: &str) -> ServeError {
    RequestError::from(StoreError::Failed(format!("the store returned {what}"))).into()
}

/// Turns every decision but [`ownership::Admission::Serve`] into an error.
fn check_admission(admission: ownership::Admission, epoch: Epoch) -> Result<(), ServeError> {
    if admission == ownership::Admission::Serve { Ok(()) } else { Err(admission_error(admission, epoch)) }
}

/// The error for a request at `epoch` that the protocol does not admit.
fn admission_error(admission: ownership::Admission, epoch: Epoch) -> ServeError {
    use ownership::Admission;
    match admission {
        Admission::Misdirected(claim) | Admission::Wait(Some(claim)) => {
            let (partition, epoch) = (claim.partition, claim.epoch);
            ServeError::WrongOwner(Some(Claim { partition, epoch, owners: claim.owners.to_vec() }))
        }
        Admission::Wait(None) => ServeError::WrongOwner(None),
        Admission::Behind => ServeError::ClaimBehind(epoch),
        Admission::Busy | Admission::Serve => NodeRefusal::PartitionBusy.into(),
        Admission::DiskFull => NodeRefusal::DiskFull.into(),
    }
}

impl From<RequestError> for ServeError {
    fn from(error: RequestError) -> Self {
        Self::Refused(error)
    }
}

impl From<NodeRefusal> for ServeError {
    fn from(refusal: NodeRefusal) -> Self {
        Self::Refused(refusal.into())
    }
}

impl From<StoreError> for ServeError {
    fn from(error: StoreError) -> Self {
        Self::Refused(error.into())
    }
}

/// The protocol's queue is full, or the protocol has stopped.
impl From<OwnerUnavailable> for ServeError {
    fn from(_: OwnerUnavailable) -> Self {
        NodeRefusal::PartitionBusy.into()
    }
}
