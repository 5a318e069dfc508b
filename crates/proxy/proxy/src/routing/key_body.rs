//! Reads the body of a request whose key is in it.
//!
//! [`Arrival::route`] stops when it needs the body. The request has then been screened, and has passed the guards that
//! need no key. [`read_and_route`] reads the body and routes the request again, so other requests pay nothing.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use http::{HeaderMap, header};
use ringway_choice::Reason;
use ringway_http::body::replayable::ReplayableBody;
use ringway_http::body::{Body, ClientHandle};
use ringway_http::clock;
use tokio::time::{Instant, timeout};

use crate::debug_log;
use crate::debug_log::Wait;
use crate::exchange::RequestFacts;
use crate::router_core::RouterCore;
use crate::routing::arrival::{Arrival, Opening};
use crate::routing::body_memory::BodyMemory;
use crate::routing::key::JsonBody;
use crate::screening::headers;

/// Longest body that is read for its key, unless the route has a `body_max`.
const BODY_BYTES_DEFAULT: u64 = 8 << 20;

/// A body that routing has asked for. It is dropped when the response begins.
pub(crate) struct KeyBody {
    /// `None`: the body can have no key, and is streamed.
    pub(crate) whole: Option<ReplayableBody>,
    pub(crate) client: Option<ClientHandle>,
    pub(crate) memory: BodyMemory,
    pub(crate) upload_time: Range<Instant>,
}

/// Reads the body of a request, and routes the request with it.
#[cold]
pub(crate) async fn read_and_route<'r>(core: &Rc<RouterCore>, mut arrival: Box<Arrival<'r>>) -> Opening<'r> {
    let Arrival { parts, body, facts, started, key_body, .. } = &mut *arrival;
    let key_body = key_body.insert(Box::new(KeyBody {
        whole: None,
        client: body.client(),
        memory: BodyMemory::new(core),
        upload_time: *started..*started,
    }));
    let mut content = Bytes::new();
    if may_be_json(&parts.headers) && !facts.screened.grpc && facts.tunnel.is_none() {
        if !facts.screened.length {
            headers::frame_body(&mut parts.headers, &parts.method, facts.http2, body);
            facts.screened.length = true;
        }
        debug_log::wait(facts.id(), Wait::Upload);
        let result = read(core, std::mem::take(body), facts, &mut key_body.memory).await;
        key_body.upload_time.end = clock::now();
        match result {
            Ok((bytes, whole)) => {
                content = bytes;
                key_body.whole = Some(whole);
            }
            Err((reason, detail)) => {
                facts.detail = detail.map(Into::into);
                return Opening::Ended(Box::new(arrival.refuse(reason)));
            }
        }
    }
    parts.extensions.insert(JsonBody::new(content));
    *started = key_body.upload_time.end;
    arrival.route()
}

impl Drop for KeyBody {
    /// The attempt keeps the body for as long as its response streams, which may be minutes.
    fn drop(&mut self) {
        if let Some(whole) = &self.whole {
            whole.free_sent_frames();
        }
    }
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
