//! Headers that the configuration sets, adds and removes.

use std::ops::RangeInclusive;

use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::Body as _;
use ringway_http::body::{Body, UnparsedHead};
use ringway_http::fields::{self, is_same_variable};
use ringway_http::http1::unparsed_head::FieldLines;

use super::variables::{HeaderTemplate, Variables};
use crate::response::follow_body::follow_body;

/// A change of the headers of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HeaderChange {
    /// Replaces all fields with this name.
    Set(HeaderName, HeaderTemplate),
    /// Adds a field, and keeps the others.
    Add(HeaderName, HeaderTemplate),
    /// Removes all fields with this name.
    Remove(HeaderName),
    /// Changes only a response whose status is in one of these ranges.
    ForStatus(Vec<RangeInclusive<u16>>, Box<HeaderChange>),
}

/// Whether a header belongs to the connection, frames the message, or is written by the proxy. It must not be changed.
#[must_use]
pub fn is_protected_header(name: &HeaderName) -> bool {
    const NAMES: [&str; 12] = [
        "connection",
        "content-length",
        "date",
        "expect",
        "keep-alive",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "via",
        "x-request-id",
    ];
    NAMES.contains(&name.as_str()) || name.as_str().starts_with("ringway-")
}

impl HeaderChange {
    /// The name of the header.
    #[must_use]
    pub fn name(&self) -> &HeaderName {
        match self {
            Self::Set(name, _) | Self::Add(name, _) | Self::Remove(name) => name,
            Self::ForStatus(_, change) => change.name(),
        }
    }

    /// Whether the change keeps the other side's fields with this name out.
    pub(crate) fn is_guard(&self) -> bool {
        matches!(self, Self::Set(..) | Self::Remove(_))
    }

    pub(super) fn writes(&self) -> bool {
        matches!(self, Self::Set(..) | Self::Add(..))
    }

    pub(super) fn writes_fixed_text(&self) -> bool {
        matches!(self, Self::Set(_, template) | Self::Add(_, template) if template.is_fixed())
    }

    pub(super) fn apply(&self, headers: &mut HeaderMap, variables: &Variables) {
        if self.is_guard() {
            headers.remove(self.name());
        }
        let (Self::Set(name, template) | Self::Add(name, template)) = self else { return };
        let Some(value) = template.fill(variables) else { return };
        // A request has one `Cookie` line (RFC 6265 §5.4).
        let cookies = headers.get(name).filter(|_| name == header::COOKIE);
        let joined = cookies.map(|cookies| [cookies.as_bytes(), b"; ", value.as_bytes()].concat());
        // A map that is full takes no more fields.
        _ = match joined.and_then(|joined| HeaderValue::from_bytes(&joined).ok()) {
            Some(joined) => headers.try_insert(name, joined).map(drop),
            None => headers.try_append(name, value).map(drop),
        };
    }

    fn for_status(&self, status: StatusCode) -> Option<&Self> {
        let Self::ForStatus(statuses, change) = self else { return Some(self) };
        statuses.iter().any(|range| range.contains(&status.as_u16())).then(|| change.for_status(status))?
    }
}

/// Removes what a server could take for one of these fields: `X_User` for `X-User`, and a trailer with that name.
pub(super) fn remove_lookalikes(
    headers: &mut HeaderMap,
    lines: &mut Option<FieldLines>,
    names: &[&HeaderName],
) {
    if names.is_empty() {
        return;
    }
    let is_guarded = |name: &[u8]| names.iter().any(|own| is_same_variable(name, own.as_ref()));
    let is_lookalike = |name: &[u8]| {
        let is_needed = |name: HeaderName| names.contains(&&name) || is_protected_header(&name);
        is_guarded(name) && !HeaderName::from_bytes(name).is_ok_and(is_needed)
    };
    fields::remove_fields(headers, |name| is_lookalike(name.as_bytes()));
    if let Some(lines) = lines.as_mut().filter(|lines| lines.names().any(is_lookalike)) {
        *lines = lines.without(is_lookalike);
    }
    // Only the trailers that a request announces are forwarded.
    let announced =
        headers.get_all(header::TRAILER).iter().flat_map(|it| it.as_bytes().split(|byte| *byte == b','));
    let kept: Vec<&[u8]> = announced.map(<[u8]>::trim_ascii).filter(|name| !is_guarded(name)).collect();
    match HeaderValue::from_bytes(&kept.join(b", ".as_slice())) {
        Ok(kept) if !kept.is_empty() => _ = headers.insert(header::TRAILER, kept),
        _ => _ = headers.remove(header::TRAILER),
    }
}

/// Applies changes to the head of a response, and keeps the replaced fields out of its trailers.
pub(super) fn change_response<'c>(
    response: &mut Response<Body>,
    changes: impl Iterator<Item = &'c HeaderChange>,
    variables: &Variables,
) {
    let (status, may_have_trailers) = (response.status(), response.body().size_hint().exact().is_none());
    let mut replaced = Vec::new();
    for change in changes.filter_map(|change| change.for_status(status)) {
        if change.is_guard() {
            remove_from_response(response, change.name());
            replaced.extend(may_have_trailers.then(|| change.name().clone()));
        }
        change.apply(response.headers_mut(), variables);
    }
    if !replaced.is_empty() {
        follow_body(response, move |body, cx| {
            body.poll_frame(cx).map_ok(|mut frame| {
                frame
                    .trailers_mut()
                    .into_iter()
                    .for_each(|it| replaced.iter().for_each(|name| _ = it.remove(name)));
                frame
            })
        });
    }
}

/// Removes a header, also from the fields that are forwarded unparsed.
pub(crate) fn remove_from_response(response: &mut Response<Body>, name: &HeaderName) {
    response.headers_mut().remove(name);
    if let Some(UnparsedHead::Answer(opening)) = response.body_mut().unparsed_head_mut() {
        opening.remove_field(name);
    }
}
