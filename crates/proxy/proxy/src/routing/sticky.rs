//! Sticky cookies: a client stays at the server that answered its first request.
//!
//! The cookie's value is `KEY.SERVER`, each as 16 hex digits. The key is random. It decides which server gets a new
//! client, and which one replaces a server that is gone. `SERVER` is a hash of the server's name. So proxies with the
//! same list of servers agree, without shared state.

use std::fmt::Write as _;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Response, header};
use ringway_dispatch::PreferredServer;
use ringway_http::body::Body;
use ringway_http::http1::unparsed_head::response_values;
use ringway_topology::{Map, NodeIndex};

use crate::options::{RouteOptions, RoutingOptions};
use crate::routing::front_door::remove_from_response;
use crate::routing::head;

/// Number of hex digits of the key, and of the server's hash.
const HASH_DIGITS: usize = 16;

/// The settings of the cookie that keeps a client at one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StickyCookie {
    /// The cookie's name. No server may use a cookie of this name.
    pub name: String,
    /// How long a browser keeps the cookie after a response. `None`: until the browser is closed.
    pub max_age: Option<Duration>,
    /// On which requests from other sites a browser sends the cookie. Default: `Lax`.
    pub same_site: SameSite,
    /// Whether browsers send the cookie over TLS only, even if this proxy speaks no TLS itself. It always applies to
    /// clients that use TLS, and to [`SameSite::None`].
    pub secure: bool,
    /// The domain whose subdomains also get the cookie. `None`: only the host of the request.
    pub domain: Option<String>,
    /// The path below which browsers send the cookie. `None`: `/`.
    pub path: Option<String>,
    /// Whether browsers keep the cookie apart for each site that embeds this one. It is then sent over TLS only.
    pub is_partitioned: bool,
    /// Whether a response that sets the cookie gets `Cache-Control: private`, so that no shared cache passes it on.
    pub is_private: bool,
}

/// The sticky cookie of one route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RouteCookie {
    cookie: StickyCookie,
    /// The name of the cookie and of the route's pool.
    name_in_pool: String,
    /// Another pool has a cookie of the same name, which would replace this one.
    is_shared: bool,
}

/// The attribute `SameSite` of a cookie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SameSite {
    /// Browsers send the cookie with requests of the same site, and when the user follows a link from another site.
    #[default]
    Lax,
    /// Only with requests of the same site.
    Strict,
    /// With all requests. Browsers accept this only together with `Secure`.
    None,
}

impl StickyCookie {
    /// A cookie with default settings.
    #[must_use]
    pub fn new(name: &str) -> Self {
        let (max_age, same_site, secure, domain, path, is_partitioned, is_private) = Default::default();
        Self { name: name.to_owned(), max_age, same_site, secure, domain, path, is_partitioned, is_private }
    }

    /// Whether browsers accept a cookie of this name and domain.
    pub(crate) fn is_sound(&self) -> bool {
        let is_name_byte = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
        let is_domain_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.');
        let is_domain = |domain: &String| !domain.is_empty() && domain.bytes().all(is_domain_byte);
        !self.name.is_empty()
            && self.name.bytes().all(is_name_byte)
            && self.domain.as_ref().is_none_or(is_domain)
            && self.path.as_deref().is_none_or(Self::is_path)
    }

    /// Whether a text can be the path of a cookie.
    #[must_use]
    pub fn is_path(text: &str) -> bool {
        text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic() && !b";*{}".contains(&byte))
    }

    /// Whether the name begins with `__Host-`. Browsers then drop a cookie with a domain, or with another path than `/`.
    #[must_use]
    pub fn is_for_host_only(&self) -> bool {
        self.name.to_ascii_lowercase().starts_with("__host-")
    }

    /// The attributes in `Set-Cookie`. *Source* of the prefixes: RFC 6265bis §4.1.3.
    fn attributes(&self, is_tls: bool) -> String {
        let is_for_host = self.is_for_host_only();
        let same_site = match self.same_site {
            SameSite::Lax => "Lax",
            SameSite::Strict => "Strict",
            SameSite::None => "None",
        };
        let path = self.path.as_deref().filter(|_| !is_for_host).unwrap_or("/");
        let mut text = format!("Path={path}; HttpOnly; SameSite={same_site}");
        if let Some(max_age) = self.max_age {
            let _ = write!(text, "; Max-Age={}", max_age.as_secs());
        }
        if let Some(domain) = self.domain.as_ref().filter(|_| !is_for_host) {
            let _ = write!(text, "; Domain={domain}");
        }
        let needs_tls =
            is_for_host || self.is_partitioned || self.name.to_ascii_lowercase().starts_with("__secure-");
        if self.secure || is_tls || needs_tls || self.same_site == SameSite::None {
            text.push_str("; Secure");
        }
        text + if self.is_partitioned { "; Partitioned" } else { "" }
    }
}

impl RouteCookie {
    /// `None` if the route has no sticky cookie.
    pub(crate) fn of(options: &RoutingOptions, route: &RouteOptions) -> Option<Self> {
        let cookie = route.key.sticky_cookie()?;
        let replaces = |other: &RouteOptions| {
            let hosts = route.matching.host.as_ref().zip(other.matching.host.as_ref());
            let may_meet = cookie.domain.is_some() || hosts.is_none_or(|(a, b)| a.overlaps(b));
            let is_same = |it: &StickyCookie| it.name == cookie.name;
            may_meet
                && other.policy.pool.as_deref() != route.policy.pool.as_deref()
                && other.key.sticky_cookie().is_some_and(is_same)
        };
        let name_in_pool = name_in_pool(&cookie.name, route.policy.pool.as_deref());
        Some(Self { cookie: cookie.clone(), name_in_pool, is_shared: options.routes.iter().any(replaces) })
    }

    /// The session in a request's cookies.
    pub(crate) fn session(&self, headers: &HeaderMap) -> Option<StickySession> {
        StickySession::of_either(headers, &self.name_in_pool, &self.cookie.name)
    }

    /// Takes the session out of a request, because servers do not need the cookie.
    #[cold]
    pub(crate) fn take_session(&self, headers: &mut HeaderMap) -> Option<StickySession> {
        let session = self.session(headers);
        remove_cookie(headers, &self.cookie.name);
        if session.is_some_and(|session| session.has_name_of_pool) {
            remove_cookie(headers, &self.name_in_pool);
        }
        session
    }

    /// Sets the cookie in a response of the server with this hash, unless the client's cookie is still right.
    #[cold]
    pub(crate) fn put(&self, response: &mut Response<Body>, session: &StickySession, server: u64) {
        // Each response extends the life of a cookie that expires. Otherwise a client would lose its server while it
        // is active.
        if session.server == Some(server) && self.cookie.max_age.is_none() {
            return;
        }
        let name =
            if self.is_shared || session.has_name_of_pool { &self.name_in_pool } else { &self.cookie.name };
        let text =
            format!("{name}={:016x}.{server:016x}; {}", session.key, self.cookie.attributes(session.is_tls));
        response
            .headers_mut()
            .extend(HeaderValue::try_from(text).ok().map(|value| (header::SET_COOKIE, value)));
        if self.cookie.is_private {
            make_private(response);
        }
    }
}

fn name_in_pool(name: &str, pool: Option<&str>) -> String {
    let pool = pool
        .unwrap_or("backends")
        .replace(|it: char| !it.is_ascii_alphanumeric() && !"-._".contains(it), "_");
    format!("{name}-{pool}")
}

/// Keeps a response out of shared caches, and keeps its other directives.
fn make_private(response: &mut Response<Body>) {
    let values = response_values(response, header::CACHE_CONTROL);
    let directives = values.flat_map(|value| value.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    let is_kept = |directive: &&[u8]| {
        let name = directive.split(|byte| *byte == b'=').next().unwrap_or_default();
        !["", "public", "private", "s-maxage"].iter().any(|own| name.eq_ignore_ascii_case(own.as_bytes()))
    };
    let value = [b"private".as_slice()]
        .into_iter()
        .chain(directives.filter(is_kept))
        .collect::<Vec<_>>()
        .join(b", ".as_slice());
    remove_from_response(response, &header::CACHE_CONTROL);
    response
        .headers_mut()
        .extend(HeaderValue::from_bytes(&value).ok().map(|value| (header::CACHE_CONTROL, value)));
}

/// What a client's sticky cookie says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StickySession {
    key: u64,
    /// The hash of the name of the server that answered last. `None`: the client is new.
    server: Option<u64>,
    /// The client came by TLS.
    is_tls: bool,
    /// The cookie has the name that is for one pool.
    has_name_of_pool: bool,
}

impl StickySession {
    /// The session of a new client. Its key says nothing about those of others.
    pub(crate) fn random() -> Self {
        Self::new(ringway_http::random::word())
    }

    fn new(key: u64) -> Self {
        Self { key, server: None, is_tls: false, has_name_of_pool: false }
    }

    /// The server that answered last. It may have a session of the client in memory.
    #[must_use]
    pub fn preferred_server(&self) -> Option<PreferredServer> {
        self.server.map(PreferredServer)
    }

    pub(crate) fn with_tls(self, is_tls: bool) -> Self {
        Self { is_tls, ..self }
    }

    /// Reads the session from a request's cookies. `None` if no cookie of this name has a value that a proxy wrote.
    #[must_use]
    pub fn of_request(headers: &HeaderMap, name: &str) -> Option<Self> {
        head::cookies(headers, name).find_map(Self::parse)
    }

    /// [`Self::of_request`] for a route to this pool. Pools whose cookies have the same name each add their own to it.
    #[must_use]
    pub fn in_pool(headers: &HeaderMap, name: &str, pool: Option<&str>) -> Option<Self> {
        Self::of_either(headers, &name_in_pool(name, pool), name)
    }

    fn of_either(headers: &HeaderMap, name_in_pool: &str, name: &str) -> Option<Self> {
        let of_pool = Self::of_request(headers, name_in_pool).map(|it| Self { has_name_of_pool: true, ..it });
        of_pool.or_else(|| Self::of_request(headers, name))
    }

    fn parse(value: &[u8]) -> Option<Self> {
        let (key, server) = std::str::from_utf8(value).ok()?.split_once('.')?;
        let hash = |text: &str| {
            let is_hash = text.len() == HASH_DIGITS && text.bytes().all(|b| b.is_ascii_hexdigit());
            is_hash.then(|| u64::from_str_radix(text, 16).ok()).flatten()
        };
        Some(Self { key: hash(key)?, server: Some(hash(server)?), is_tls: false, has_name_of_pool: false })
    }

    /// The key by which the client is routed until a server has answered.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{:016x}", self.key)
    }

    /// The servers to try if the client's server is listed but is not the first of the key's `owners`: the client's
    /// server, then the owners.
    #[must_use]
    pub fn owners(&self, map: &Map, owners: &[NodeIndex]) -> Option<Vec<NodeIndex>> {
        self.preferred_server()?.before(map, owners)
    }
}

/// Removes the cookies of this name from a request. The request's cookies are in one field.
fn remove_cookie(headers: &mut HeaderMap, name: &str) {
    let Some(field) = headers.get(header::COOKIE) else { return };
    let is_other = |pair: &&[u8]| !pair.trim_ascii().is_empty() && head::cookie_value(pair, name).is_none();
    let others: Vec<_> =
        field.as_bytes().split(|b| *b == b';').filter(is_other).map(<[u8]>::trim_ascii).collect();
    if others.is_empty() {
        headers.remove(header::COOKIE);
    } else if let Ok(others) = HeaderValue::from_bytes(&others.join(b"; ".as_slice())) {
        headers.insert(header::COOKIE, others);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cookies(text: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(header::COOKIE, HeaderValue::from_static(text))])
    }

    #[test]
    fn only_well_formed_sticky_cookies_are_accepted() {
        let session = |text| StickySession::of_request(&cookies(text), "visit");
        let valid = StickySession { key: 0xab, server: Some(0xcd), is_tls: false, has_name_of_pool: false };
        assert_eq!(session("a=b; visit=00000000000000ab.00000000000000cd"), Some(valid));
        assert_eq!(session("visit=old; visit=00000000000000ab.00000000000000cd"), Some(valid));
        for foreign in [
            "a=b",
            "visit=",
            "visit=web-1",
            "visit=ab.cd",
            "visit=00000000000000ab",
            "visit=00000000000000ab.00000000000000cd0",
            "visit=+0000000000000ab.00000000000000cd",
            "visit=00000000000000ab.00000000000000cd.1",
            "visits=00000000000000ab.00000000000000cd",
        ] {
            assert_eq!(session(foreign), None, "{foreign}");
        }
        let long = HeaderValue::try_from(format!("visit={}", "a".repeat(4 << 10))).unwrap();
        assert_eq!(StickySession::of_request(&HeaderMap::from_iter([(header::COOKIE, long)]), "visit"), None);
    }

    #[test]
    fn removing_the_sticky_cookie_keeps_the_other_cookies() {
        for (sent, forwarded) in [
            ("visit=1", None),
            ("visit=1; ", None),
            ("a=b; visit=1; c=\"d\"", Some("a=b; c=\"d\"")),
            ("visit=1;a=b;visit=2", Some("a=b")),
            ("visits=1; a", Some("visits=1; a")),
        ] {
            let mut headers = cookies(sent);
            remove_cookie(&mut headers, "visit");
            let left = headers.get(header::COOKIE).map(|value| value.to_str().unwrap());
            assert_eq!(left, forwarded, "{sent}");
        }
    }

    #[test]
    fn configured_sticky_cookie_with_an_invalid_name_or_domain_is_refused() {
        let domain =
            |domain: &str| StickyCookie { domain: Some(domain.into()), ..StickyCookie::new("visit") };
        assert!(StickyCookie::new("visit").is_sound() && domain("shop.example").is_sound());
        for bad in [StickyCookie::new(""), StickyCookie::new("a b"), domain(""), domain("a; Path=/x")] {
            assert!(!bad.is_sound(), "{bad:?}");
        }
    }
}
