//! The values of headers in the configuration, with their variables.

use std::net::IpAddr;
use std::str::FromStr;

use http::HeaderValue;
use http::uri::PathAndQuery;
use ringway_http::tls::ClientCertificate;

use crate::routing::template::PathTemplate;

/// The value of a header. `{client}`, `{host}`, `{scheme}`, `{request_id}`, `{target}`, `{path}` and `{query}` stand for
/// those of the request. `{certificate}` stands for [`ClientCertificate::main_name`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderTemplate(Vec<Piece>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Piece {
    Text(String),
    Client,
    Certificate,
    Host,
    Scheme,
    RequestId,
    Target,
    Path,
    /// The query with its `?`, or nothing.
    Query,
    /// The part of the path with this name, as the client sent it.
    Segment(PathTemplate, String),
}

/// A text that is no [`HeaderTemplate`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HeaderTemplateError(String);

/// What the variables of a template stand for.
#[derive(Debug, Default)]
pub(super) struct Variables {
    /// `None` if the client is not known.
    pub(super) client: Option<IpAddr>,
    pub(super) certificate: Option<ClientCertificate>,
    pub(super) host: String,
    pub(super) is_tls: bool,
    pub(super) request_id: Vec<u8>,
    pub(super) target: Option<PathAndQuery>,
    /// The path that has the named segments, if that is another reading of the target.
    pub(super) read_path: Option<String>,
}

impl FromStr for HeaderTemplate {
    type Err = HeaderTemplateError;

    fn from_str(text: &str) -> Result<Self, HeaderTemplateError> {
        Self::in_route(text, None)
    }
}

impl HeaderTemplate {
    /// Reads a value in a route with this path, whose named segments are further variables.
    ///
    /// # Errors
    /// The text has a control character or an unknown variable.
    pub fn in_route(text: &str, path: Option<&PathTemplate>) -> Result<Self, HeaderTemplateError> {
        if HeaderValue::from_bytes(text.as_bytes()).is_err() {
            return Err(HeaderTemplateError("it has a line end or another control character".to_owned()));
        }
        let (mut pieces, mut rest) = (Vec::new(), text.trim());
        while let Some((before, after)) = rest.split_once('{') {
            let (name, after_name) = after.split_once('}').unwrap_or_default();
            let segment = name.trim_end_matches("...");
            let piece = match (name, path.filter(|path| path.names(segment))) {
                ("client", _) => Some(Piece::Client),
                ("host", _) => Some(Piece::Host),
                ("scheme", _) => Some(Piece::Scheme),
                ("request_id", _) => Some(Piece::RequestId),
                (_, Some(path)) => Some(Piece::Segment(path.clone(), segment.to_owned())),
                ("certificate", _) => Some(Piece::Certificate),
                ("target", _) => Some(Piece::Target),
                ("path", _) => Some(Piece::Path),
                ("query", _) => Some(Piece::Query),
                _ if !name.is_empty()
                    && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_') =>
                {
                    return Err(HeaderTemplateError(format!("there is no variable `{{{name}}}`")));
                }
                // Other braces are text, as in JSON.
                _ => None,
            };
            rest = if piece.is_some() { after_name } else { after };
            pieces.extend([
                Piece::Text(before.to_owned()),
                piece.unwrap_or_else(|| Piece::Text("{".to_owned())),
            ]);
        }
        pieces.push(Piece::Text(rest.to_owned()));
        Ok(Self(pieces))
    }

    /// Whether the value names the client's certificate.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        self.0.contains(&Piece::Certificate)
    }

    /// Whether the value has no variable.
    pub(super) fn is_fixed(&self) -> bool {
        self.0.iter().all(|piece| matches!(piece, Piece::Text(_)))
    }

    /// `None` if a variable has no value, or the result cannot be the value of a header.
    pub(super) fn fill(&self, variables: &Variables) -> Option<HeaderValue> {
        let (mut value, target) = (Vec::new(), variables.target());
        let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
        for piece in &self.0 {
            match piece {
                Piece::Target => value.extend(target.as_bytes()),
                Piece::Path => value.extend(path.as_bytes()),
                Piece::Segment(template, name) => value.extend(
                    template.capture(variables.read_path.as_deref().unwrap_or(path), name)?.as_bytes(),
                ),
                Piece::Query => value.extend(query.as_bytes()),
                Piece::Text(text) => value.extend(text.as_bytes()),
                Piece::Client => value.extend(variables.client?.to_string().as_bytes()),
                Piece::Certificate => value.extend(variables.certificate.as_ref()?.main_name()?.as_bytes()),
                Piece::Host => value.extend(variables.host.as_bytes()),
                Piece::Scheme => value.extend(if variables.is_tls { &b"https"[..] } else { b"http" }),
                Piece::RequestId => value.extend(&variables.request_id),
            }
        }
        // As a `Location`, `//a.example` would lead to a site that the client has chosen.
        let slashes = value.iter().take_while(|byte| b"/\\".contains(byte)).count();
        if slashes > 1 && !matches!(self.0.first(), Some(Piece::Text(text)) if text.starts_with("//")) {
            value.splice(..slashes, *b"/");
        }
        HeaderValue::from_bytes(value.trim_ascii()).ok()
    }
}

impl Variables {
    /// The path and the query.
    pub(super) fn target(&self) -> &str {
        self.target.as_ref().map_or("/", PathAndQuery::as_str)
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
        let path = "/old/{a}/{b}".parse().unwrap();
        let variables = Variables { target: "/old//far.example".parse().ok(), ..variables };
        let filled = |text| HeaderTemplate::in_route(text, Some(&path)).unwrap().fill(&variables).unwrap();
        assert_eq!(
            ["/{a}/{b}", "//cdn.example/{b}"].map(filled),
            ["/far.example", "//cdn.example/far.example"]
        );
        assert!(["{remote_addr}", "a\r\nb: c"].iter().all(|text| text.parse::<HeaderTemplate>().is_err()));
    }

    #[test]
    fn variables_of_the_target_keep_its_encoding_and_never_name_another_site() {
        let path = "/{id}/{rest...}".parse().unwrap();
        for (text, target, expected) in [
            ("https://new.example{target}", "/7//a%20b?x=1", "https://new.example/7//a%20b?x=1"),
            ("/items/{id}/{rest...}{query}", "/7/a/b?x=1", "/items/7/a/b?x=1"),
            ("{path}.html{query}", "/7/a", "/7/a.html"),
            ("/{rest}", "/7//\\other.example/a", "/other.example/a"),
            ("{target}", "//other.example/a", "/other.example/a"),
        ] {
            let variables = Variables { target: Some(target.parse().unwrap()), ..Variables::default() };
            assert_eq!(
                HeaderTemplate::in_route(text, Some(&path)).unwrap().fill(&variables).unwrap(),
                expected
            );
        }
    }
}
