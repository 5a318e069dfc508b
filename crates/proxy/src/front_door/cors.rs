//! Cross-origin resource sharing. *Source*: the Fetch Standard, "CORS protocol".

use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, Response, header};
use ringway_http::body::Body;

use super::headers::remove_from_response;

/// Which pages of other sites may send requests and read the responses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cors {
    /// Origins like `https://app.example`. `None`: all.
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

impl Cors {
    /// Replaces the server's own headers of CORS in the response to a request from this origin.
    pub(super) fn apply(
        &self,
        response: &mut Response<Body>,
        origin: Option<&HeaderValue>,
        is_preflight: bool,
    ) {
        let is_listed = |origins: &[String]| {
            origin.filter(|origin| origins.iter().any(|listed| *origin == listed)).cloned()
        };
        let allowed = self.origins.as_deref().map_or(Some(HeaderValue::from_static("*")), is_listed);
        let list =
            |texts: Vec<&str>| HeaderValue::try_from(texts.join(", ")).ok().filter(|list| !list.is_empty());
        let names = |names: &[HeaderName]| list(names.iter().map(HeaderName::as_str).collect());
        let mut fields = vec![
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed.clone()),
            (
                header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
                self.has_credentials.then(|| HeaderValue::from_static("true")),
            ),
        ];
        fields.extend(match is_preflight {
            false => vec![(header::ACCESS_CONTROL_EXPOSE_HEADERS, names(&self.exposed))],
            true => vec![
                (
                    header::ACCESS_CONTROL_ALLOW_METHODS,
                    list(self.methods.iter().map(Method::as_str).collect()),
                ),
                (header::ACCESS_CONTROL_ALLOW_HEADERS, names(&self.headers)),
                (header::ACCESS_CONTROL_MAX_AGE, Some(self.max_age.as_secs().into())),
            ],
        });
        for (name, value) in fields {
            remove_from_response(response, &name);
            response.headers_mut().extend(value.filter(|_| allowed.is_some()).map(|value| (name, value)));
        }
        if self.origins.is_some() {
            // Caches must not give one origin the response for another one.
            response.headers_mut().append(header::VARY, HeaderValue::from_static("Origin"));
        }
    }
}
