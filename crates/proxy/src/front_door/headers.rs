//! Headers that the configuration sets, adds and removes.

use std::net::IpAddr;
use std::str::FromStr;

use http::{HeaderMap, HeaderName, HeaderValue, Response};
use ringway_http::body::{Body, UnparsedHead};

/// A change of the headers of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HeaderChange {
    /// Replaces all fields with this name.
    Set(HeaderName, HeaderTemplate),
    /// Adds a field, and keeps the others.
    Add(HeaderName, HeaderTemplate),
    /// Removes all fields with this name.
    Remove(HeaderName),
}

/// The value of a header. `{client}`, `{host}`, `{scheme}` and `{request_id}` stand for those of the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderTemplate(Vec<Piece>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Piece {
    Text(String),
    Client,
    Host,
    Scheme,
    RequestId,
}

/// A text that is no [`HeaderTemplate`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HeaderTemplateError(String);

/// What the variables of a template stand for.
#[derive(Debug, Default)]
pub(super) struct Variables {
    pub(super) client: Option<IpAddr>,
    pub(super) host: String,
    pub(super) is_tls: bool,
    pub(super) request_id: Vec<u8>,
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

impl FromStr for HeaderTemplate {
    type Err = HeaderTemplateError;

    fn from_str(text: &str) -> Result<Self, HeaderTemplateError> {
        if HeaderValue::from_bytes(text.as_bytes()).is_err() {
            return Err(HeaderTemplateError("it has a line end or another control character".to_owned()));
        }
        let (mut pieces, mut rest) = (Vec::new(), text.trim());
        while let Some((before, after)) = rest.split_once('{') {
            // Other braces are text, as in JSON.
            let is_name = |name: &str| {
                !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
            };
            let (piece, after) = match after.split_once('}').filter(|(name, _)| is_name(name)) {
                None => (Piece::Text("{".to_owned()), after),
                Some(("client", after)) => (Piece::Client, after),
                Some(("host", after)) => (Piece::Host, after),
                Some(("scheme", after)) => (Piece::Scheme, after),
                Some(("request_id", after)) => (Piece::RequestId, after),
                Some((name, _)) => {
                    return Err(HeaderTemplateError(format!("there is no variable `{{{name}}}`")));
                }
            };
            pieces.extend([Piece::Text(before.to_owned()), piece]);
            rest = after;
        }
        pieces.push(Piece::Text(rest.to_owned()));
        Ok(Self(pieces))
    }
}

impl HeaderTemplate {
    /// `None` if the result cannot be the value of a header.
    fn fill(&self, variables: &Variables) -> Option<HeaderValue> {
        let mut value = Vec::new();
        for piece in &self.0 {
            match piece {
                Piece::Text(text) => value.extend(text.as_bytes()),
                Piece::Client => value.extend(variables.client?.to_string().as_bytes()),
                Piece::Host => value.extend(variables.host.as_bytes()),
                Piece::Scheme => value.extend(if variables.is_tls { &b"https"[..] } else { b"http" }),
                Piece::RequestId => value.extend(&variables.request_id),
            }
        }
        HeaderValue::from_bytes(value.trim_ascii()).ok()
    }
}

impl HeaderChange {
    /// The name of the header.
    #[must_use]
    pub fn name(&self) -> &HeaderName {
        let (Self::Set(name, _) | Self::Add(name, _) | Self::Remove(name)) = self;
        name
    }

    pub(super) fn apply(&self, headers: &mut HeaderMap, variables: &Variables) {
        if !matches!(self, Self::Add(..)) {
            headers.remove(self.name());
        }
        if let Self::Set(name, template) | Self::Add(name, template) = self
            && let Some(value) = template.fill(variables)
        {
            // A map that is full takes no more fields.
            let _ = headers.try_append(name, value);
        }
    }

    pub(super) fn apply_to_response(&self, response: &mut Response<Body>, variables: &Variables) {
        if !matches!(self, Self::Add(..)) {
            remove_from_response(response, self.name());
        }
        self.apply(response.headers_mut(), variables);
    }
}

/// Removes a header, also from the fields that are forwarded unparsed.
pub(super) fn remove_from_response(response: &mut Response<Body>, name: &HeaderName) {
    response.headers_mut().remove(name);
    if let Some(UnparsedHead::Answer(opening)) = response.body_mut().unparsed_head_mut() {
        opening.remove_field(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_template_fills_in_its_variables_and_keeps_other_braces() {
        let variables =
            Variables { client: Some([10, 0, 0, 7].into()), is_tls: true, ..Variables::default() };
        let template: HeaderTemplate = r#"{"for":"{client}","by":{{scheme}}"#.parse().unwrap();
        assert_eq!(template.fill(&variables).unwrap(), r#"{"for":"10.0.0.7","by":{https}"#);
        assert!(["{remote_addr}", "a\r\nb: c"].iter().all(|text| text.parse::<HeaderTemplate>().is_err()));
    }
}
