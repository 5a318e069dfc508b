//! Reads the body of a request whose key is in it.
//!
//! [`Exchange::open`](crate::exchange::Exchange::open) stops when routing asks for the body. The request has then been
//! screened, and has passed the guards that need no key. [`serve_with_body`] reads the body and serves the request
//! again from there, so other requests pay nothing.

use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, header, request};
use ringway_http::body::replayable::ReplayableBody;
use ringway_http::body::{Body, ClientHandle, UnparsedHead};
use ringway_http::client::Client;
use ringway_http::edge::ConnectionInfo;
use ringway_http::http1::unparsed_head::FieldLines;
use ringway_route::Reason;
use tokio::time::{Instant, timeout};

use crate::body_memory::BodyMemory;
use crate::exchange::{AppendedFields, RejectedRequest, RequestFacts, RequestOrigin};
use crate::key::JsonBody;
use crate::router_core::RouterCore;
use crate::serve::serve_request;
use crate::{headers, trace};

/// Longest body that is read for its key, unless the route has a `body_max`.
const BODY_BYTES_DEFAULT: u64 = 8 << 20;

/// A screened request that waits for its body.
pub(crate) struct SuspendedRequest {
    pub(crate) parts: request::Parts,
    pub(crate) lines: Option<FieldLines>,
    pub(crate) body: Body,
    pub(crate) client: Client,
    pub(crate) appended_fields: AppendedFields,
}

/// What a request keeps from before its body was read.
pub(crate) struct ResumedRequest {
    /// When the head arrived.
    pub(crate) arrived: Instant,
    pub(crate) facts: RequestFacts,
    pub(crate) client: Client,
    pub(crate) appended_fields: AppendedFields,
    pub(crate) memory: Rc<BodyMemory>,
    /// The whole body and its sender. `None`: the body can have no key, and is streamed.
    pub(crate) upload: Option<(ReplayableBody, Option<ClientHandle>)>,
}

/// Reads the body of a request, and responds to it. `rejected` has what is known of the request so far.
#[cold]
pub(crate) fn serve_with_body(
    core: Rc<RouterCore>,
    mut rejected: Box<RejectedRequest>,
    request: Box<SuspendedRequest>,
    connection: ConnectionInfo,
) -> Pin<Box<dyn Future<Output = Response<Body>>>> {
    Box::pin(async move {
        let SuspendedRequest { mut parts, mut lines, mut body, client, appended_fields } = *request;
        let mut memory = BodyMemory::new(&core);
        let facts = &mut rejected.facts;
        let (mut content, mut upload, arrived) = (Bytes::new(), None, rejected.progress.started);
        if may_be_json(&parts.headers) && !facts.screened.grpc && facts.tunnel.is_none() {
            if !std::mem::replace(&mut facts.screened.length, true) {
                headers::frame_body(&mut parts.headers, &parts.method, facts.http2, &body);
            }
            let writer = body.client();
            match read(&core, std::mem::take(&mut body), facts, &mut memory).await {
                Ok((whole, replayable)) => (content, upload) = (whole, Some((replayable, writer))),
                Err((reason, detail)) => {
                    trace::begin(
                        &core,
                        (&mut parts, &mut lines),
                        facts,
                        &connection,
                        arrived..Instant::now(),
                    );
                    (rejected.facts.detail, rejected.reason) = (detail.map(Into::into), reason);
                    return core.respond_to_rejected(&mut rejected);
                }
            }
        }
        parts.extensions.insert(JsonBody::new(content));
        let request = Request::from_parts(parts, body.with_unparsed_head(lines.map(UnparsedHead::Request)));
        let memory = Rc::new(memory);
        let kept = upload.as_ref().map(|(body, _)| body.clone());
        let resumed = Box::new(ResumedRequest {
            arrived,
            facts: rejected.facts,
            client,
            appended_fields,
            memory: Rc::clone(&memory),
            upload,
        });
        let response =
            serve_request(Rc::clone(&core), request, connection, RequestOrigin::Client, Some(resumed)).await;
        // A response may stream for minutes.
        kept.inspect(ReplayableBody::free_sent_frames);
        response
    })
}

/// Other media types prove nothing: `curl -d` sends JSON as a form.
pub(crate) fn may_be_json(headers: &HeaderMap) -> bool {
    let value = |name| headers.get(name).map(|it| it.as_bytes().trim_ascii().to_ascii_lowercase());
    // Some clients send `utf-8` as an encoding.
    value(header::CONTENT_ENCODING).is_none_or(|it| matches!(&it[..], b"" | b"identity" | b"utf-8"))
        && value(header::CONTENT_TYPE).is_none_or(|it| !it.starts_with(b"multipart/"))
}

/// The reason for the client, with the setting that is its cause.
type Refusal = (Reason, Option<String>);

/// Reads a body within the limits of its route. It takes memory meanwhile, so its progress gives it no more time.
async fn read(
    core: &RouterCore,
    mut body: Body,
    facts: &RequestFacts,
    memory: &mut BodyMemory,
) -> Result<(Bytes, ReplayableBody), Refusal> {
    let limits = &core.limits[facts.route.ok_or((Reason::Internal, None))?];
    limits.client_idle.inspect(|pause_max| body.set_client_pause_max(*pause_max));
    let of_route = facts.visit.as_ref().and_then(|visit| visit.body_bytes_max).unwrap_or(BODY_BYTES_DEFAULT);
    let of_all = memory.max() as u64;
    let limit = (of_route, "`body_max` of the route").min((of_all, "`upstream.body_memory_max`"));
    let body = ReplayableBody::new(body, 0);
    let content = timeout(limits.time.total, collect(&body, limit, memory)).await.map_err(|_| {
        let detail = "the key is in the body, which must arrive within `timeouts.total` of the route";
        (Reason::RequestTimeout, Some(detail.to_owned()))
    })??;
    body.restore(content.clone());
    Ok((content, body))
}

async fn collect(
    body: &ReplayableBody,
    (bytes_max, setting): (u64, &str),
    memory: &mut BodyMemory,
) -> Result<Bytes, Refusal> {
    let check = |length: u64| {
        let detail = || format!("the key is in the body, which may have {bytes_max} bytes by {setting}");
        if length <= bytes_max { Ok(length as usize) } else { Err((Reason::BodyTooLarge, Some(detail()))) }
    };
    let length_max = check(if body.is_open_ended() { bytes_max } else { body.length_min() })?;
    let mut content = Vec::new();
    while let Some(data) = body.take_data().await.map_err(|reason| (reason, None))? {
        let length = check((content.len() + data.len()) as u64)?;
        if length > memory.bytes() {
            // Memory follows the bytes that came, and not those that were announced.
            if !memory.try_grow_to((2 * length).min(length_max).max(length), memory.max()) {
                let detail = format!("`upstream.body_memory_max` allows {} bytes", memory.max());
                return Err((Reason::BodyMemoryFull, Some(detail)));
            }
            content.reserve_exact(memory.bytes() - content.len());
        }
        content.extend_from_slice(&data);
    }
    Ok(content.into())
}
