//! One request at the front door: the checks before it is forwarded, and the changes of its response.

use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::Limited;
use ringway_http::body::Body;
use ringway_http::edge::ConnectionInfo;
use ringway_http::{client, clock};
use ringway_route::Reason;

use super::headers::Variables;
use super::rate_limit::Quota;
use super::{FrontDoor, path};
use crate::exchange::RequestFacts;
use crate::key::{self, RoutingHead};
use crate::router_core::RouterCore;

const HTTPS_PORT: u16 = 443;

/// What the front door keeps of a request until its response.
#[derive(Default)]
pub(crate) struct Visit {
    variables: Variables,
    origin: Option<HeaderValue>,
    is_preflight: bool,
    is_redirected: bool,
    quotas: Vec<Quota>,
    /// The proxy's own response, which is no error.
    pub(crate) response: Option<Response<Body>>,
}

/// Decides whether a request goes on. `facts` has its route, if it has one. `key` is empty if it has none.
///
/// *Errors*: why it does not. If [`Visit::response`] is set, the client gets that instead of an error.
#[cold]
pub(crate) fn admit(
    core: &RouterCore,
    head: RoutingHead<'_>,
    key: &[u8],
    connection: &ConnectionInfo,
    facts: &mut RequestFacts,
) -> Result<(), Reason> {
    if core.has_front_doors()
        && facts.route.is_some_and(|route| path::evades_a_route(&core.options, head, route))
    {
        return Err(Reason::MalformedRequest);
    }
    let Some(door) = core.front_door(facts.route) else { return Ok(()) };
    let client = client::address(head.headers, connection.peer.ip(), &core.options.trusted).to_canonical();
    let visit = facts.visit.insert(Box::default());
    visit.variables = Variables {
        client: Some(client),
        host: key::host(head).unwrap_or_default().to_owned(),
        is_tls: connection.tls,
        request_id: facts.request_id.as_ref().map(|id| id.as_bytes().to_vec()).unwrap_or_default(),
    };
    visit.origin = head.headers.get(header::ORIGIN).cloned();
    // A Unix socket has no port, and the program in front has ended TLS.
    let needs_tls = !connection.tls && connection.local.port() != 0 && !door.allows_plain;
    if let Some(port) = core.options.https_port.filter(|_| needs_tls) {
        visit.is_redirected = true;
        return visit.answer(redirect(head, port)?);
    }
    if !door.admits(client) {
        return Err(Reason::AddressDenied);
    }
    let asks_permission =
        head.method == Method::OPTIONS && head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    if asks_permission && door.cors.is_some() && visit.origin.is_some() {
        visit.is_preflight = true;
        return visit.answer(response(StatusCode::NO_CONTENT, Body::empty()));
    }
    for quota in door.rate_limits.iter().filter_map(|limit| limit.count(client, key, clock::now())) {
        let is_spent = quota.remaining.is_none();
        visit.quotas.push(quota);
        if is_spent {
            return Err(Reason::RateLimited);
        }
    }
    if let Some(answer) = &door.answer {
        let mut fixed = response(answer.status, Body::from(answer.body.clone()));
        fixed
            .headers_mut()
            .extend((!answer.body.is_empty()).then(|| (header::CONTENT_TYPE, answer.content_type.clone())));
        if let Some(line) = facts.log_line.take() {
            line.discard();
        }
        return visit.answer(fixed);
    }
    let length = head
        .headers
        .get(header::CONTENT_LENGTH)
        .and_then(|text| text.to_str().ok()?.trim().parse::<u64>().ok());
    if length.zip(door.body_bytes_max).is_some_and(|(length, max)| length > max) {
        return Err(Reason::BodyTooLarge);
    }
    Ok(())
}

impl Visit {
    fn answer(&mut self, response: Response<Body>) -> Result<(), Reason> {
        self.response = Some(response);
        Err(Reason::Internal)
    }

    /// Changes a request that is admitted. Returns whether its `Host` is set anew.
    #[cold]
    pub(crate) fn change_request(&self, door: &FrontDoor, headers: &mut HeaderMap, body: &mut Body) -> bool {
        door.request.iter().for_each(|change| change.apply(headers, &self.variables));
        if let Some(max) =
            door.body_bytes_max.filter(|max| body.size_hint().exact().is_none_or(|length| length > *max))
        {
            *body =
                Body::boxed(Limited::new(std::mem::take(body), usize::try_from(max).unwrap_or(usize::MAX)));
        }
        door.request.iter().any(|change| change.name() == header::HOST)
    }
}

/// Changes a response. `visit` is `None` if the request was refused before it had a route.
#[cold]
pub(crate) fn finish(door: &FrontDoor, visit: Option<&Visit>, response: &mut Response<Body>) {
    let unknown = Visit::default();
    let visit = visit.unwrap_or(&unknown);
    if let Some(cors) = &door.cors {
        cors.apply(response, visit.origin.as_ref(), visit.is_preflight);
    }
    visit.quotas.iter().for_each(|quota| quota.put_fields(response.headers_mut(), clock::now()));
    // An error of the proxy must stay out of caches, and the redirect to https must keep its target.
    let is_own_error = response.status().as_u16() >= 400
        && response.headers().get(header::CACHE_CONTROL).is_some_and(|value| value == "no-store");
    let kept = if visit.is_redirected {
        Some(header::LOCATION)
    } else {
        is_own_error.then_some(header::CACHE_CONTROL)
    };
    for change in door.response.iter().filter(|change| Some(change.name()) != kept.as_ref()) {
        change.apply_to_response(response, &visit.variables);
    }
}

/// The same URL with `https`. 308 keeps the method and the body.
fn redirect(head: RoutingHead<'_>, port: u16) -> Result<Response<Body>, Reason> {
    let host = key::host(head).ok_or(Reason::MalformedRequest)?;
    let port = if port == HTTPS_PORT { String::new() } else { format!(":{port}") };
    let target =
        head.uri.path_and_query().map(|target| target.as_str()).filter(|target| target.starts_with('/'));
    let location = HeaderValue::try_from(format!("https://{host}{port}{}", target.unwrap_or("/")));
    let mut redirect = response(StatusCode::PERMANENT_REDIRECT, Body::empty());
    redirect.headers_mut().insert(header::LOCATION, location.map_err(|_| Reason::MalformedRequest)?);
    Ok(redirect)
}

fn response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}
