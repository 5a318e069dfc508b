//! Protects the admin listener against cross-site requests: web pages of other sites can neither change nor read
//! anything.
//!
//! Browsers add the header `Origin` to requests that may change something, and `Sec-Fetch-Site` to requests to
//! trustworthy addresses (`https`, loopback). Other programs send neither header, and nor does a browser's `GET` to
//! a plain host name. The `Host` header reveals DNS rebinding, an attack in which the attacker's host name resolves to
//! this listener.

use std::net::IpAddr;

use hyper::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderName, ORIGIN};
use hyper::http::uri::Authority;
use hyper::{Method, Request, StatusCode};
use ringway_proxy::HostPattern;

use super::answer::AdminRefusal;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// Refuses requests of other sites' web pages. `names` are the host names under which operators open this listener in a
/// browser.
///
/// # Errors
/// A refusal with status 403. Its next step names the setting that allows a site.
pub(super) fn refuse_foreign_page<B>(
    request: &Request<B>,
    names: &[HostPattern],
) -> Result<(), AdminRefusal> {
    let headers = request.headers();
    if !headers.contains_key(ORIGIN) && !headers.contains_key(&FETCH_SITE) {
        return Ok(());
    }
    let host = single_value(headers, &HOST).and_then(authority);
    let Some(host) = host.filter(|host| is_known(host, names)) else {
        return Err(refusal("a browser sent this request to a host name that is not configured"));
    };
    let is_own = match headers.contains_key(ORIGIN) {
        true => single_value(headers, &ORIGIN).is_some_and(|origin| is_allowed_origin(origin, &host, names)),
        false => single_value(headers, &FETCH_SITE).is_some_and(|site| {
            // Allow a link that the user followed: it only shows the page to the user, and the other site cannot read
            // it.
            let is_navigation =
                || single_value(headers, &FETCH_MODE) == Some("navigate") && *request.method() == Method::GET;
            matches!(site, "same-origin" | "none") || is_navigation()
        }),
    };
    if is_own { Ok(()) } else { Err(refusal("the request comes from a web page of another site")) }
}

/// Refuses a request without credentials whose host name an attacker may have made resolve to this listener.
///
/// # Errors
/// A refusal with status 403.
pub(super) fn refuse_foreign_host(headers: &HeaderMap, names: &[HostPattern]) -> Result<(), AdminRefusal> {
    let host = single_value(headers, &HOST).and_then(authority);
    // Only a client of HTTP/1.0 names no host, and no browser is one.
    if !headers.contains_key(HOST) || host.is_some_and(|host| is_known(&host, names)) {
        return Ok(());
    }
    Err(refusal("this request has no token, and names a host that is not configured"))
}

/// Whether the `Content-Type` is JSON. Another site's web page cannot make a browser send such a body.
pub(super) fn is_json(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case("application/json")
}

fn refusal(detail: &str) -> AdminRefusal {
    AdminRefusal {
        status: StatusCode::FORBIDDEN,
        reason: "foreign_page",
        detail: detail.to_owned(),
        next: "open this listener by its IP address or as `localhost`, or add the host name to `listen.admin_hosts`"
            .to_owned(),
    }
}

/// The value of a header that occurs exactly once.
fn single_value<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h str> {
    let mut values = headers.get_all(name).iter();
    values.next().filter(|_| values.next().is_none())?.to_str().ok()
}

fn authority(text: &str) -> Option<Authority> {
    text.parse().ok().filter(|authority: &Authority| !authority.as_str().contains('@'))
}

/// Whether an attacker cannot use this host name for DNS rebinding, because it is an IP address, `localhost` or a
/// configured name.
fn is_known(host: &Authority, names: &[HostPattern]) -> bool {
    let name = host.host();
    let ip = name.trim_start_matches('[').trim_end_matches(']');
    ip.parse::<IpAddr>().is_ok()
        || name.eq_ignore_ascii_case("localhost")
        || names.iter().any(|known| known.matches(name))
}

/// Whether this origin is the listener itself, or a configured name (of a reverse proxy, for example).
fn is_allowed_origin(origin: &str, host: &Authority, names: &[HostPattern]) -> bool {
    let (rest, default_port) = match (origin.strip_prefix("http://"), origin.strip_prefix("https://")) {
        (Some(rest), _) => (rest, 80),
        (_, Some(rest)) => (rest, 443),
        _ => return false,
    };
    let Some(origin) = authority(rest) else { return false };
    let port = |of: &Authority| of.port_u16().unwrap_or(default_port);
    let is_same = origin.host().eq_ignore_ascii_case(host.host()) && port(&origin) == port(host);
    is_same || names.iter().any(|known| known.matches(origin.host()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_answered(method: Method, fields: &[(&str, &str)]) -> bool {
        let names: Vec<HostPattern> = vec!["ops.example".parse().unwrap()];
        let request = fields
            .iter()
            .fold(Request::builder().method(method), |request, (name, value)| request.header(*name, *value));
        refuse_foreign_page(&request.body(()).unwrap(), &names).is_ok()
    }

    #[test]
    fn requests_without_browser_headers_are_accepted_for_any_host() {
        for host in ["127.0.0.1:8081", "node-1.example:8081", "evil.example"] {
            assert!(is_answered(Method::POST, &[("host", host)]), "{host}");
        }
        assert!(is_answered(Method::GET, &[]), "HTTP/1.0 names none");
    }

    #[test]
    fn same_origin_browser_requests_are_accepted() {
        for (host, origin) in [
            ("127.0.0.1:8081", "http://127.0.0.1:8081"),
            ("[::1]:8081", "http://[::1]:8081"),
            ("LocalHost:8081", "http://localhost:8081"),
            ("localhost", "http://localhost:80"),
            ("ops.example", "https://ops.example"),
            ("10.0.0.7:8081", "https://ops.example"),
        ] {
            assert!(is_answered(Method::POST, &[("host", host), ("origin", origin)]), "{host} {origin}");
        }
        for site in ["same-origin", "none"] {
            assert!(
                is_answered(Method::GET, &[("host", "localhost:8081"), ("sec-fetch-site", site)]),
                "{site}"
            );
        }
        let navigation =
            [("host", "[::1]:1"), ("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")];
        assert!(is_answered(Method::GET, &navigation), "a link in a wiki");
        assert!(!is_answered(Method::POST, &navigation), "a form in a page");
    }

    #[test]
    fn cross_site_browser_requests_are_refused() {
        for (host, origin) in [
            // DNS rebinding: the page's own name resolves to this listener.
            ("evil.example:8081", "http://evil.example:8081"),
            ("127.0.0.1.evil.example:8081", "http://127.0.0.1.evil.example:8081"),
            ("ops.example.evil.example", "http://ops.example.evil.example"),
            // A cross-site request.
            ("127.0.0.1:8081", "http://evil.example"),
            ("127.0.0.1:8081", "http://127.0.0.1:3000"),
            ("127.0.0.1:8081", "null"),
            ("127.0.0.1:8081", "file://"),
            ("127.0.0.1:8081", "http://x@127.0.0.1:8081"),
            ("", "http://127.0.0.1:8081"),
        ] {
            assert!(!is_answered(Method::POST, &[("host", host), ("origin", origin)]), "{host} {origin}");
        }
        for site in ["cross-site", "same-site", ""] {
            let image = [("host", "127.0.0.1:8081"), ("sec-fetch-site", site), ("sec-fetch-mode", "no-cors")];
            assert!(!is_answered(Method::GET, &image), "{site}");
        }
        let twice =
            [("host", "127.0.0.1:1"), ("origin", "http://127.0.0.1:1"), ("origin", "http://evil.example")];
        assert!(!is_answered(Method::POST, &twice));
        assert!(!is_answered(Method::POST, &[("origin", "http://127.0.0.1:1")]), "without a host");
    }
}
