//! Cross-origin resource sharing. *Source*: the Fetch Standard, "CORS protocol".

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, header};
use ringway_http::body::Body;

use super::headers::remove_from_response;
use crate::routing::head::RoutingHead;

/// Which pages of other sites may send requests and read the responses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cors {
    /// Origins like `https://app.example` or `https://*.app.example`. `None`: all.
    pub origins: Option<Vec<String>>,
    /// Methods besides those that browsers always allow.
    pub methods: Vec<Method>,
    /// Headers that pages may send.
    pub headers: Vec<HeaderName>,
    /// Headers of responses that pages may read.
    pub exposed: Vec<HeaderName>,
    /// Pages may send cookies. Needs `origins`.
    pub has_credentials: bool,
    /// How long a browser may keep the answer to a preflight request.
    pub max_age: Duration,
}

/// What CORS reads of a request.
#[derive(Debug, Default)]
pub(super) struct CorsRequest {
    origin: Option<HeaderValue>,
    /// The method that a preflight request asks for.
    method: Option<HeaderValue>,
    headers: Option<HeaderValue>,
}

/// Whether a browser asks with this request before it sends another one.
pub(crate) fn is_preflight(head: RoutingHead<'_>) -> bool {
    head.method == Method::OPTIONS && CorsRequest::of(head).is_preflight()
}

impl CorsRequest {
    pub(super) fn of(head: RoutingHead<'_>) -> Self {
        let origin = head.headers.get(header::ORIGIN).cloned();
        let asked = |name| head.headers.get(name).cloned();
        if origin.is_none() || head.method != Method::OPTIONS {
            return Self { origin, ..Self::default() };
        }
        let method = asked(header::ACCESS_CONTROL_REQUEST_METHOD);
        Self { origin, method, headers: asked(header::ACCESS_CONTROL_REQUEST_HEADERS) }
    }

    pub(super) fn is_preflight(&self) -> bool {
        self.method.is_some()
    }
}

impl Cors {
    /// Replaces the server's own headers of CORS in the response to a request.
    pub(super) fn apply(&self, response: &mut Response<Body>, request: &CorsRequest) {
        let is_listed = |origins: &[String]| {
            request.origin.clone().filter(|origin| origins.iter().any(|listed| is_origin(listed, origin)))
        };
        let allowed = self.origins.as_deref().map_or(Some(HeaderValue::from_static("*")), is_listed);
        // With cookies, browsers take `*` for a name. It never stands for `Authorization`.
        let list = |texts: Vec<&str>, asked: Option<&HeaderValue>| {
            let asked = asked.filter(|_| texts.contains(&"*")).cloned();
            asked.or_else(|| HeaderValue::try_from(texts.join(", ")).ok()).filter(|list| !list.is_empty())
        };
        let names = |names: &[HeaderName], asked| list(names.iter().map(HeaderName::as_str).collect(), asked);
        let mut fields = vec![
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed.clone()),
            (
                header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
                self.has_credentials.then(|| HeaderValue::from_static("true")),
            ),
        ];
        fields.extend(match request.is_preflight() {
            false => vec![(header::ACCESS_CONTROL_EXPOSE_HEADERS, names(&self.exposed, None))],
            true => vec![
                (
                    header::ACCESS_CONTROL_ALLOW_METHODS,
                    list(self.methods.iter().map(Method::as_str).collect(), request.method.as_ref()),
                ),
                (header::ACCESS_CONTROL_ALLOW_HEADERS, names(&self.headers, request.headers.as_ref())),
                (header::ACCESS_CONTROL_MAX_AGE, Some(self.max_age.as_secs().into())),
            ],
        });
        for (name, value) in fields {
            remove_from_response(response, &name);
            response.headers_mut().extend(value.filter(|_| allowed.is_some()).map(|value| (name, value)));
        }
    }

    /// Keeps caches from giving one request the response for another one.
    pub(super) fn put_vary(&self, headers: &mut HeaderMap, request: &CorsRequest) {
        if self.origins.is_some() {
            headers.append(header::VARY, HeaderValue::from_static("Origin"));
        }
        if request.is_preflight() {
            let asked = "Access-Control-Request-Method, Access-Control-Request-Headers";
            headers.append(header::VARY, HeaderValue::from_static(asked));
        }
    }
}

/// Whether an origin is the listed one. `*` stands for one or more labels of the host.
fn is_origin(listed: &str, origin: &HeaderValue) -> bool {
    let Some((scheme, domain)) = listed.split_once('*') else { return origin == listed };
    let labels = origin.to_str().ok().and_then(|text| text.strip_prefix(scheme)?.strip_suffix(domain));
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    labels.is_some_and(|labels| labels.split('.').all(is_label))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_origin_matches_only_subdomains_with_the_same_scheme_and_port() {
        let matches = |origin| is_origin("https://*.a.example", &HeaderValue::from_static(origin));
        assert!(matches("https://app.a.example") && matches("https://x.y.a.example"));
        for other in [
            "https://a.example",
            "https://.a.example",
            "https://xa.example",
            "http://app.a.example",
            "https://app.a.example:8443",
            "https://app.a.example.b.example",
            "https://b.example/.a.example",
        ] {
            assert!(!matches(other), "{other}");
        }
    }
}
