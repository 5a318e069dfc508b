//! Keeps the heads of messages right on their way into a layer and out of it.

use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, Response, StatusCode, header, request};
use http_body::Body as _;
use ringway_http::body::Body;
use ringway_http::http1::unparsed_head::{MayTunnel, RawTarget};

/// Names in `Connection` whose fields screening must still see.
const SCREENED_FIELDS: [HeaderName; 5] =
    [header::UPGRADE, header::TE, header::TRANSFER_ENCODING, header::HOST, header::CONTENT_LENGTH];

/// What the edge knows of a client's head. It is kept from the layer, and returns only to requests that it still fits.
#[derive(Default)]
pub(super) struct ClientHead {
    /// The target as the client wrote it, and as the layer sees it.
    raw_target: Option<(RawTarget, Option<PathAndQuery>)>,
    may_tunnel: Option<MayTunnel>,
}

impl ClientHead {
    pub(super) fn take(parts: &mut request::Parts) -> Self {
        remove_fields_of_connection(&mut parts.headers);
        let raw_target = parts.extensions.remove::<RawTarget>();
        Self {
            raw_target: raw_target.map(|raw| (raw, parts.uri.path_and_query().cloned())),
            may_tunnel: parts.extensions.remove(),
        }
    }

    /// Whether the client takes any success for an open tunnel.
    pub(super) fn is_extended_connect(&self) -> bool {
        self.may_tunnel == Some(MayTunnel::Stream)
    }

    /// Completes the head of a request that the layer passes on.
    pub(super) fn restore(&self, parts: &mut request::Parts) {
        // The backend gets the raw target, so it must be the one that the access rules judge.
        if let Some((raw, target)) = &self.raw_target
            && target.as_ref() == parts.uri.path_and_query()
        {
            parts.extensions.insert(raw.clone());
        }
        if let Some(may_tunnel) = self.may_tunnel
            && parts.headers.contains_key(header::UPGRADE)
        {
            parts.extensions.insert(may_tunnel);
        }
    }
}

/// Removes the fields that `Connection` names, and their names. Otherwise a client could name a field that the layer
/// adds, and screening would remove that field.
fn remove_fields_of_connection(headers: &mut HeaderMap) {
    let values = headers.get_all(header::CONNECTION);
    let tokens = values.iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let names = tokens.filter_map(|token| HeaderName::from_bytes(token.trim_ascii()).ok());
    let (kept, removed): (Vec<_>, Vec<_>) = names.partition(|name| SCREENED_FIELDS.contains(name));
    if removed.is_empty() {
        return;
    }
    for name in removed {
        headers.remove(name);
    }
    headers.remove(header::CONNECTION);
    for name in kept {
        headers.append(header::CONNECTION, name.into());
    }
}

/// Makes the framing fields of a request agree with its body, whose length the layer may have changed.
pub(super) fn frame_request(headers: &mut HeaderMap, body: &Body) {
    let was_chunked = headers.remove(header::TRANSFER_ENCODING).is_some();
    let had_length = headers.contains_key(header::CONTENT_LENGTH);
    match body.size_hint().exact() {
        Some(0) if !had_length && !was_chunked => {}
        Some(length) => _ = headers.insert(header::CONTENT_LENGTH, length.into()),
        None => _ = headers.remove(header::CONTENT_LENGTH),
    }
}

/// The same for a response. The edge writes the length of the body.
pub(super) fn frame_response(response: &mut Response<Body>, is_head_request: bool) {
    // These responses have the length of a body that is not sent.
    if !is_head_request && response.status() != StatusCode::NOT_MODIFIED {
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
}
