//! Error responses that the router makes itself: `problem+json` (RFC 9457), `Proxy-Status` (RFC 9209), gRPC
//! trailers-only.

use http::{HeaderValue, Response, StatusCode, header};
use ringway_choice::Reason;
use ringway_http::body::Body;
use ringway_http::fields::mark_never_indexed;
use ringway_http::problem::ProblemDocument;
use ringway_topology::Partition;

use crate::screening::headers::{PROXY_STATUS, X_REQUEST_ID};
use crate::screening::ids::TraceId;

/// The contents of an error response.
#[derive(Debug, Clone, Copy)]
pub struct Problem<'a> {
    /// What went wrong.
    pub reason: Reason,
    /// More about this error, for people. Must not contain the request's key, which may be secret.
    pub detail: Option<&'a str>,
    /// The route that matched.
    pub route: Option<&'a str>,
    /// The partition the key belongs to.
    pub partition: Option<Partition>,
    /// The node that was tried last.
    pub node: Option<&'a str>,
}

impl<'a> Problem<'a> {
    /// A problem with a reason and no details.
    #[must_use]
    pub const fn new(reason: Reason) -> Self {
        Self { reason, detail: None, route: None, partition: None, node: None }
    }

    /// The JSON document.
    #[must_use]
    pub fn json(&self) -> String {
        ProblemDocument::new(self.reason)
            .with_text("detail", self.detail)
            .with_text("route", self.route)
            .with_text("node", self.node)
            .with_number("partition", self.partition.map(|partition| partition.0.into()))
            .finish()
    }

    /// The response of the router named `pseudonym`.
    #[must_use]
    pub fn response(&self, pseudonym: &str) -> Response<Body> {
        let status = StatusCode::from_u16(self.reason.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = Response::new(Body::from(self.json()));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        self.put_status(&mut response, pseudonym);
        response
    }

    /// The response for a gRPC client: HTTP 200 whose only header section is the trailers.
    #[must_use]
    pub(crate) fn grpc_response(&self, pseudonym: &str) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert("grpc-status", HeaderValue::from(u16::from(self.reason.grpc_status())));
        headers.insert("grpc-message", HeaderValue::from_static(self.reason.label()));
        self.put_status(&mut response, pseudonym);
        response
    }

    fn put_status(&self, response: &mut Response<Body>, pseudonym: &str) {
        let reason = self.reason;
        // A token begins with a letter (RFC 9651 §3.3.4), and other names are strings (RFC 9209 §2). A pseudonym contains
        // nothing that a string would have to escape.
        let quote = if pseudonym.starts_with(|c: char| c.is_ascii_alphabetic()) { "" } else { "\"" };
        let error = reason.proxy_status_error();
        let text = format!("{quote}{pseudonym}{quote}; error={error}; details=\"{reason}\"");
        let headers = response.headers_mut();
        headers.extend(HeaderValue::try_from(text).ok().map(|value| (PROXY_STATUS, value)));
        if let Some(seconds) = reason.retry_after_seconds() {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
    }
}

/// Adds `X-Request-Id`, by which the request can be found in the logs.
pub(crate) fn put_request_id(response: &mut Response<Body>, id: Option<&TraceId>) {
    if let Some(id) = id {
        let mut id = id.to_value();
        mark_never_indexed(&mut id);
        response.headers_mut().insert(X_REQUEST_ID, id);
    }
}

/// Whether a value of `Proxy-Status` says that the proxy with this pseudonym has met its own request.
pub(crate) fn reports_loop(proxy_status: &[u8], pseudonym: &str) -> bool {
    str::from_utf8(proxy_status).unwrap_or_default().split(',').any(|member| {
        let mut parts = member.split(';').map(str::trim);
        parts.next().is_some_and(|name| name.trim_matches('"') == pseudonym)
            && parts.any(|part| part.strip_prefix("error=") == Some(Reason::Loop.proxy_status_error()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_document_names_reason_route_and_partition() {
        let problem = Problem {
            detail: Some("say \"hi\"\n"),
            route: Some("/kv/{key}"),
            partition: Some(Partition(7)),
            node: Some("n1"),
            ..Problem::new(Reason::NoLiveOwner)
        };
        assert_eq!(
            problem.json(),
            r#"{"type":"urn:ringway:problem:no_live_owner","title":"No owner of the key's partition is alive","status":503,"reason":"no_live_owner","detail":"say \"hi\"\u000a","route":"/kv/{key}","node":"n1","partition":7}"#
        );
        let response = problem.response("me");
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()["content-type"], "application/problem+json");
        assert_eq!(response.headers()["retry-after"], "1");
        assert_eq!(
            response.headers()["proxy-status"],
            "me; error=destination_unavailable; details=\"no_live_owner\""
        );
    }

    #[test]
    fn loop_is_recognised_only_in_the_proxy_status_of_the_same_proxy() {
        for (reason, sender, expected) in
            [(Reason::Loop, "7", true), (Reason::Loop, "77", false), (Reason::UpstreamRefused, "7", false)]
        {
            let response = Problem::new(reason).response(sender);
            let status = [response.headers()["proxy-status"].as_bytes(), b", balancer"].concat();
            assert_eq!(reports_loop(&status, "7"), expected, "{reason} of {sender}");
        }
    }

    #[test]
    fn proxy_status_header_quotes_a_proxy_name_that_is_no_token() {
        for (pseudonym, name) in
            [("edge-1.eu", "edge-1.eu"), ("10.0.0.7", "\"10.0.0.7\""), ("7", "\"7\""), ("_a", "\"_a\"")]
        {
            let response = Problem::new(Reason::Deadline).response(pseudonym);
            let status = response.headers()["proxy-status"].to_str().unwrap();
            assert!(status.starts_with(&format!("{name}; error=")), "{status}");
        }
    }

    #[test]
    fn error_response_has_the_status_of_its_reason() {
        for reason in Reason::ALL {
            let response = Problem::new(reason).response("me");
            assert_eq!(response.status().as_u16(), reason.status());
            assert!(response.headers().contains_key("proxy-status"), "{reason}");
        }
    }

    #[test]
    fn grpc_client_gets_errors_as_trailers_only_response() {
        let response = Problem::new(Reason::Deadline).grpc_response("me");
        assert_eq!(
            (response.status().as_u16(), &response.headers()["grpc-status"]),
            (200, &"4".parse().unwrap())
        );
        assert!(http_body::Body::is_end_stream(response.body()));
    }
}
