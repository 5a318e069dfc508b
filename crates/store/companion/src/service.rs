//! A client's request, on a worker thread: plan it, ask the mover, and pass it to the store or to the owner's companion.

use std::cell::RefCell;
use std::collections::HashSet;
use std::fmt::Display;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Limited};
use ringway_http::body::{Body, UnparsedHead, UploadContinues};
use ringway_http::edge::{ConnectionInfo, InspectedHeaders, WorkerService};
use ringway_http::http1::unparsed_head;
use ringway_http::out_of_line;
use ringway_proxy::body::{follow_body, keep_until_end};
use ringway_proxy::{COMPANION_REFUSAL, UnansweredWrite};
use ringway_store_moves::{Access, Admission, Problem, RequestId};
use ringway_stores::StorePath;
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

use crate::object_names::{nests_with, with_aliases, with_bucket};
use crate::requests::{
    Dialect, KeyedRequest, Plan, Preparation, Refusal, RequestHead, UploadStep, access_of_batch_delete,
};
use crate::routers::WorkerRouters;
use crate::shared::{OpenRequest, Shared};
use crate::{inbox, tasks};

/// Longest wait for the owner of a key. A proxy waits 15 s by default.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// An upload waits this long for the switch of its key, which overlapping uploads would keep back for good.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(5);
/// A write with a shorter body is no upload in that sense, because it ends within a hold.
const UPLOAD_BYTES_MIN: u64 = 64 << 10;
/// A batch delete has at most 1,000 keys of 1,024 bytes, which XML may lengthen.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Largest number of collections that a worker remembers to exist.
const KNOWN_COLLECTIONS_MAX: usize = 65_536;

const NO_OWNER: Refusal =
    unavailable("the owner of this key does not serve; `ringway status` names the cause");

const NO_TURN: Refusal = unavailable("a write of an object above or below this name has not ended");

pub(crate) struct Service {
    shared: Arc<Shared>,
    routers: WorkerRouters,
    /// Hashes of collections above the keys. No client and no move deletes those.
    known_collections: RefCell<HashSet<u64>>,
}

enum Destination {
    Store(RequestId),
    Peer(SocketAddr),
}

type ServedRequest = OpenRequest<Arc<Shared>>;

const fn unavailable(cause: &'static str) -> Refusal {
    Refusal { status: StatusCode::SERVICE_UNAVAILABLE, cause }
}

impl WorkerService for Service {
    async fn call(self: Rc<Self>, request: Request<Body>, connection: ConnectionInfo) -> Response<Body> {
        if inbox::is_message(&request) {
            return out_of_line(inbox::receive(&self.shared, request)).await;
        }
        let refuse = if self.shared.rules.dialect == Dialect::S3 { refuse_as_s3 } else { refuse };
        self.serve(request, connection).await.unwrap_or_else(refuse)
    }

    fn isolates_streams(&self) -> bool {
        // The streams of a router belong to different clients.
        true
    }

    fn wants(&self) -> InspectedHeaders {
        self.routers.to_store.wants()
    }
}

impl Service {
    pub(crate) fn new(shared: Arc<Shared>, routers: WorkerRouters) -> Self {
        Self { shared, routers, known_collections: RefCell::default() }
    }

    async fn serve(
        &self,
        mut request: Request<Body>,
        connection: ConnectionInfo,
    ) -> Result<Response<Body>, Refusal> {
        let mut is_collection = false;
        let mut outer_object = None;
        let (router, served) = loop {
            let plan = match self.plan(&mut request, is_collection) {
                Err(refusal) if is_collection => {
                    return out_of_line(self.refuse_if_authorized(request, connection, refusal)).await;
                }
                plan => plan?,
            };
            let mut keyed = match plan {
                Plan::Keyed(keyed) => keyed,
                Plan::OwnStore => break (self.routers.to_store.clone(), None),
                Plan::Created => return Ok(with_status(Response::default(), StatusCode::CREATED)),
            };
            if let (Preparation::ReadBatchDelete, Access::WriteKey(bucket)) =
                (&keyed.preparation, &keyed.access)
            {
                let body = out_of_line(read_body(&mut request)).await?;
                keyed.access = access_of_batch_delete(bucket, &body)?;
            }
            keyed.is_nested = outer_object.is_some();
            let is_upload = begins_upload(&keyed, request.body());
            let destination = match self.admit(&keyed, is_upload) {
                Ok(destination) => destination,
                Err(_) => out_of_line(self.wait(&keyed, is_upload)).await?,
            };
            let mut open = match destination {
                Destination::Store(id) => OpenRequest::new(Arc::clone(&self.shared), id),
                Destination::Peer(address) => break (self.routers.to_peer(address), None),
            };
            if let Some(object) = &keyed.new_object
                && outer_object.is_none()
            {
                let found = out_of_line(self.shared.store.outer_object(&StorePath::new(object))).await;
                if !matches!(found, Ok(None)) {
                    open.settle();
                    outer_object = found.map_err(not_examined)?;
                    continue;
                }
            }
            match &keyed.preparation {
                Preparation::None | Preparation::ReadBatchDelete => {}
                Preparation::Upload(step) => {
                    if *step == UploadStep::Begin && self.shared.state().uploads.is_full() {
                        open.settle();
                        return Err(unavailable("too many multipart uploads are open"));
                    }
                }
                Preparation::CreateCollection(path) => {
                    if !self.known_collections.borrow().contains(&xxh3_64(path)) {
                        out_of_line(self.create_collection(path, &mut request)).await;
                    }
                }
                examination @ (Preparation::ExamineCollection | Preparation::ExamineCollectionOfPool) => {
                    let asks_pool = *examination == Preparation::ExamineCollectionOfPool;
                    let found = out_of_line(self.is_collection(request.uri().path(), asks_pool)).await;
                    if !matches!(found, Ok(false)) {
                        open.settle();
                        is_collection = found.map_err(not_examined)?;
                        continue;
                    }
                }
            }
            break (self.routers.to_store.clone(), Some((open, keyed)));
        };
        let mut response = router.serve(request, connection).await;
        if let Some((open, keyed)) = served {
            // The store judges the client first. So a client without rights neither learns of an object nor leaves a note.
            if let Some(outer) = &outer_object
                && response.status().is_success()
            {
                out_of_line(self.shared.store.note_outer_object(outer)).await.map_err(not_examined)?;
            }
            end_with_response(open, keyed, &mut response);
        }
        Ok(response)
    }

    fn plan(&self, request: &mut Request<Body>, is_collection: bool) -> Result<Plan, Refusal> {
        with_head(request, |request, lines| {
            self.shared.rules.plan(&RequestHead {
                method: request.method(),
                path: request.uri().path(),
                query: request.uri().query().unwrap_or_default(),
                field: |name| unparsed_head::values(request.headers(), lines, name),
                is_collection,
            })
        })
    }

    /// *Errors*: the request waits, and gets this refusal if that takes too long.
    fn admit(&self, request: &KeyedRequest, may_await_switch: bool) -> Result<Destination, Refusal> {
        let mut state = self.shared.state();
        if may_await_switch
            && state.mover.is_about_to_switch(request.partition)
            && state.uploads.resting_in(request.partition).is_none()
        {
            return Err(NO_OWNER);
        }
        // The store shows a nested name only after its write, so two such writes take turns.
        if let Some(object) = &request.new_object
            && state.mover.open_accesses(request.partition).any(|open| nests_with(open, object))
        {
            state.awaits_write = true;
            return Err(NO_TURN);
        }
        let is_s3 = self.shared.rules.dialect == Dialect::S3;
        let mut access = if is_s3 { with_aliases(&request.access) } else { request.access.clone() };
        if request.is_nested {
            access = with_bucket(&access);
        }
        match state.mover.admit(self.shared.now(), request.partition, access) {
            Admission::Serve(id) => {
                state.served_count += 1;
                Ok(Destination::Store(id))
            }
            Admission::Forward(owner) => {
                let link = state.peers.get(&owner).and_then(|peer| peer.link.as_ref());
                let address = link.ok_or(NO_OWNER)?.address();
                state.forwarded_count += 1;
                Ok(Destination::Peer(address))
            }
            Admission::Wait => Err(NO_OWNER),
        }
    }

    async fn wait(&self, request: &KeyedRequest, is_upload: bool) -> Result<Destination, Refusal> {
        let started = Instant::now();
        loop {
            let mut woken = pin!(self.shared.wake.notified());
            woken.as_mut().enable();
            let waited = started.elapsed();
            let admission = self.admit(request, is_upload && waited < UPLOAD_WAIT_MAX);
            if admission.is_ok() || waited >= WAIT_MAX {
                return admission;
            }
            let limit = if waited < UPLOAD_WAIT_MAX { UPLOAD_WAIT_MAX } else { WAIT_MAX };
            let _ = timeout_at(started + limit, woken).await;
        }
    }

    /// Only the stores with values of a collection above the keys have it. So the owner of its name may have to ask them.
    async fn is_collection(&self, path: &str, asks_pool: bool) -> Result<bool, Problem> {
        let path = StorePath::from_encoded(path);
        match self.shared.store.find(&path).await.map_err(tasks::failed)? {
            Some(found) => Ok(found.has_final_slash()),
            None if asks_pool => tasks::has_any_collection(&self.shared, &path).await,
            None => Ok(false),
        }
    }

    /// The refusal reveals a collection. So a client that may not read its path gets the store's refusal of that read.
    async fn refuse_if_authorized(
        &self,
        mut request: Request<Body>,
        connection: ConnectionInfo,
        refusal: Refusal,
    ) -> Result<Response<Body>, Refusal> {
        *request.method_mut() = Method::GET;
        let response = self.routers.to_store.serve(request, connection).await;
        let is_denied = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&response.status());
        if is_denied { Ok(response) } else { Err(refusal) }
    }

    /// Uses the client's credentials, so that a client without rights creates nothing. After a failure, the store's response
    /// to the request itself names the cause.
    async fn create_collection(&self, path: &[u8], request: &mut Request<Body>) {
        let authorization = with_head(request, |request, lines| {
            let value = unparsed_head::values(request.headers(), lines, header::AUTHORIZATION).next()?;
            HeaderValue::from_bytes(value).ok()
        });
        let collection = StorePath::new(path);
        let result = if authorization == self.shared.options.authorization {
            self.shared.store.create_collections(&collection).await
        } else {
            self.shared.options.store(authorization).create_collections(&collection).await
        };
        if let Err(error) = result {
            return tracing::debug!(%collection, %error, "a collection above the keys was not created");
        }
        let mut known = self.known_collections.borrow_mut();
        if known.len() == KNOWN_COLLECTIONS_MAX {
            known.clear();
        }
        known.insert(xxh3_64(path));
    }
}

fn not_examined(error: impl Display) -> Refusal {
    tracing::debug!(%error, "a store has failed a request about a client's path");
    unavailable("a store does not say what the path is; `ringway status` names the cause")
}

/// Whether a write may stay open for long. The parts of a multipart upload belong to one that is open already.
fn begins_upload(request: &KeyedRequest, body: &Body) -> bool {
    match request.preparation {
        Preparation::Upload(step) => step == UploadStep::Begin,
        _ => {
            request.access != Access::Read
                && body.size_hint().upper().is_none_or(|bytes| bytes >= UPLOAD_BYTES_MIN)
        }
    }
}

/// Returns the body of a batch delete, and leaves it in the request.
async fn read_body(request: &mut Request<Body>) -> Result<Bytes, Refusal> {
    let unparsed = request.body_mut().unparsed_head_mut().take();
    let body = Limited::new(request.body_mut(), BATCH_BYTES_MAX).collect().await;
    let broken =
        Refusal { status: StatusCode::BAD_REQUEST, cause: "the body is too long, or has broken off" };
    let bytes = body.map_err(|_| broken)?.to_bytes();
    *request.body_mut() = Body::from(bytes.clone()).with_unparsed_head(unparsed);
    Ok(bytes)
}

/// Lends a request with the header lines that its body carries.
fn with_head<T>(
    request: &mut Request<Body>,
    look: impl FnOnce(&Request<Body>, Option<&unparsed_head::FieldLines>) -> T,
) -> T {
    let unparsed = request.body_mut().unparsed_head_mut().take();
    let lines = match &unparsed {
        Some(UnparsedHead::Request(lines)) => Some(lines),
        _ => None,
    };
    let result = look(request, lines);
    *request.body_mut().unparsed_head_mut() = unparsed;
    result
}

/// Ends a request when the store can do nothing more for it.
fn end_with_response(mut open: ServedRequest, request: KeyedRequest, response: &mut Response<Body>) {
    if request.access == Access::Read {
        return keep_until_end(response, open);
    }
    let status = response.status();
    let extensions = response.extensions();
    // A gateway's error says nothing of the server behind it.
    let may_follow = extensions.get::<UnansweredWrite>().is_some()
        || (status.is_success() && extensions.get::<UploadContinues>().is_some())
        || [StatusCode::BAD_GATEWAY, StatusCode::GATEWAY_TIMEOUT].contains(&status);
    if may_follow {
        return;
    }
    if let (Preparation::Upload(step), Access::WriteValue(path)) = (request.preparation, request.access)
        && status.is_success()
    {
        open.note_upload(path, step);
    }
    if response.body().size_hint().exact().is_some() {
        return open.settle();
    }
    // S3 sends the head of a long copy or completion first, and works until the end of the body.
    let mut open = Some(open);
    follow_body(response, move |mut body, context| {
        let frame = body.as_mut().poll_frame(context);
        let has_ended = match &frame {
            Poll::Ready(None) => true,
            Poll::Ready(Some(Ok(_))) => body.is_end_stream(),
            Poll::Ready(Some(Err(_))) | Poll::Pending => false,
        };
        if has_ended && let Some(mut open) = open.take() {
            open.settle();
        }
        frame
    });
}

/// A problem document (RFC 9457).
pub(crate) fn refuse(Refusal { status, cause }: Refusal) -> Response<Body> {
    let document =
        serde_json::json!({ "title": status.canonical_reason(), "status": status.as_u16(), "detail": cause });
    refusal_with(status, "application/problem+json", document.to_string())
}

/// An error document of the S3 API, which its clients expect. No cause has a character that XML escapes.
fn refuse_as_s3(Refusal { status, cause }: Refusal) -> Response<Body> {
    let code = status.canonical_reason().unwrap_or_default().replace(' ', "");
    refusal_with(
        status,
        "application/xml",
        format!("<Error><Code>{code}</Code><Message>{cause}</Message></Error>"),
    )
}

fn refusal_with(status: StatusCode, content_type: &'static str, document: String) -> Response<Body> {
    let mut response = Response::new(Body::from(document));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    if status == StatusCode::NOT_IMPLEMENTED {
        response.headers_mut().insert("proxy-status", HeaderValue::from_static(COMPANION_REFUSAL));
    }
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    with_status(response, status)
}

fn with_status(mut response: Response<Body>, status: StatusCode) -> Response<Body> {
    *response.status_mut() = status;
    response
}
