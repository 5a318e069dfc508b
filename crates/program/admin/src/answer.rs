//! The responses of the admin listener: JSON, text, RFC 9457 problems and streams.

use std::convert::Infallible;
use std::io;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Body;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH, REFERRER_POLICY,
    WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Request, Response, StatusCode};
use ringway_topology::Map;
use serde::Serialize;

use crate::ui::PageDocument;

/// A response. Only a dump is streamed, so only a dump can fail after its head was sent.
pub(super) type AdminResponse = Response<UnsyncBoxBody<Bytes, io::Error>>;

/// A refused request: the reason, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AdminRefusal {
    /// The HTTP status.
    pub(super) status: StatusCode,
    /// A stable word for programs.
    pub(super) reason: &'static str,
    /// The problem, for people.
    pub(super) detail: String,
    /// The next step. May be empty.
    pub(super) next: String,
}

impl AdminRefusal {
    /// 409: the current state of the cluster does not allow the request.
    pub(super) fn conflict(reason: &'static str, detail: impl Into<String>, next: impl Into<String>) -> Self {
        Self { status: StatusCode::CONFLICT, reason, detail: detail.into(), next: next.into() }
    }

    /// 400: the request is invalid.
    pub(super) fn bad_request(
        reason: &'static str,
        detail: impl Into<String>,
        next: impl Into<String>,
    ) -> Self {
        Self { status: StatusCode::BAD_REQUEST, ..Self::conflict(reason, detail, next) }
    }

    /// 404: the named thing does not exist.
    pub(super) fn not_found(
        reason: &'static str,
        detail: impl Into<String>,
        next: impl Into<String>,
    ) -> Self {
        Self { status: StatusCode::NOT_FOUND, ..Self::conflict(reason, detail, next) }
    }

    /// The refusal as an RFC 9457 problem.
    pub(super) fn into_response(self) -> AdminResponse {
        let mut body = serde_json::json!({
            "type": "about:blank",
            "title": self.status.canonical_reason().unwrap_or("error"),
            "status": self.status.as_u16(),
            "reason": self.reason,
            "detail": self.detail,
        });
        if !self.next.is_empty() {
            body["next"] = self.next.into();
        }
        let mut response = with_type(self.status, "application/problem+json", format!("{body}\n"));
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Bearer realm=\"ringway\"");
            response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

/// A response with the value as JSON, or with the refusal.
pub(super) fn json_or_refusal<T: Serialize>(outcome: Result<T, AdminRefusal>) -> AdminResponse {
    outcome.map_or_else(AdminRefusal::into_response, |value| json(&value))
}

/// A JSON response whose `ETag` covers the map and the nodes' health, or 304 when the client has this version.
pub(super) fn json_with_etag<T: Serialize, B>(
    request: &Request<B>,
    map: &Map,
    view: impl FnOnce() -> T,
) -> AdminResponse {
    // The digest does not cover the nodes' health, which the response shows. So add the health to the tag.
    let health: u64 = map.nodes().iter().fold(0, |sum, n| sum.wrapping_mul(7).wrapping_add(n.health as u64));
    let etag = format!("\"{}-{health:x}\"", map.digest());
    let is_unchanged =
        request.headers().get_all(IF_NONE_MATCH).iter().any(|condition| matches_etag(condition, &etag));
    let mut response =
        if is_unchanged { text(StatusCode::NOT_MODIFIED, Bytes::new()) } else { json(&view()) };
    if let Ok(etag) = HeaderValue::from_str(&etag) {
        response.headers_mut().insert(ETAG, etag);
    }
    response
}

/// Whether an `If-None-Match` contains this tag, by the weak comparison of RFC 9110 §13.1.2. Splitting at commas is
/// safe, because tags of this listener contain none.
fn matches_etag(condition: &HeaderValue, etag: &str) -> bool {
    let mut tags = condition.to_str().unwrap_or_default().split(',').map(str::trim);
    tags.any(|tag| tag == "*" || tag.strip_prefix("W/").unwrap_or(tag) == etag)
}

/// A value as a line of JSON.
pub(super) fn json<T: Serialize>(value: &T) -> AdminResponse {
    match serde_json::to_vec(value) {
        Ok(mut body) => {
            body.push(b'\n');
            with_type(StatusCode::OK, "application/json", body)
        }
        Err(error) => problem(StatusCode::INTERNAL_SERVER_ERROR, "encoding", error.to_string()),
    }
}

/// JSON that is already encoded.
pub(super) fn json_bytes(body: Bytes) -> AdminResponse {
    with_type(StatusCode::OK, "application/json", body)
}

/// Plain text.
pub(super) fn text(status: StatusCode, body: impl Into<Bytes>) -> AdminResponse {
    with_type(status, "text/plain; charset=utf-8", body)
}

/// The page for people. Its headers protect it from other sites, and forbid browsers to cache it.
pub(super) fn html_page(page: &'static PageDocument) -> AdminResponse {
    let mut response = with_type(StatusCode::OK, "text/html; charset=utf-8", page.html.as_str());
    let headers = response.headers_mut();
    if let Ok(policy) = HeaderValue::from_str(&page.policy) {
        headers.insert(CONTENT_SECURITY_POLICY, policy);
    }
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    response
}

/// An RFC 9457 problem without a next step.
pub(super) fn problem(status: StatusCode, reason: &'static str, detail: String) -> AdminResponse {
    AdminRefusal { status, reason, detail, next: String::new() }.into_response()
}

/// A response whose body is produced while the client reads it.
pub(super) fn stream<B>(content_type: &'static str, body: B) -> AdminResponse
where
    B: Body<Data = Bytes, Error = io::Error> + Send + 'static,
{
    let mut response = Response::new(body.boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn with_type(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> AdminResponse {
    let full_body = Full::new(body.into()).map_err(|never: Infallible| match never {});
    let mut response = stream(content_type, full_body);
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn if_none_match_header_matches_strong_weak_and_listed_etags() {
        for condition in ["\"a-0\"", "W/\"a-0\"", "*", "\"b\", W/\"a-0\"", " \"b\",\"a-0\" "] {
            assert!(matches_etag(&HeaderValue::from_str(condition).unwrap(), "\"a-0\""), "{condition}");
        }
        for condition in ["", "\"a-1\"", "a-0", "\"a-0", "\"xa-0\"", "w/\"a-0\""] {
            assert!(!matches_etag(&HeaderValue::from_str(condition).unwrap(), "\"a-0\""), "{condition}");
        }
    }
}
