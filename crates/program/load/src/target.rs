//! Where requests go, and where in a request the key stands.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use ringway_net::tls::{CertificateFiles, UpstreamTlsOptions};

use crate::body::Body;
use crate::header::{HIDDEN, Header, without_credentials};
use crate::logged_keys::KeyLines;
use crate::options::{OptionsError, Reads};

/// The placeholder for the key in a target's URL, headers and body.
pub(crate) const KEY_PLACEHOLDER: &str = "{key}";
/// The path of a target whose URL has none.
pub(crate) const PATH_DEFAULT: &str = "/kv/{key}";
/// The port of a `redis://` URL that has none.
const REDIS_PORT: u16 = 6379;
/// Maximum number of headers that a target adds to its requests.
pub(crate) const HEADERS_MAX: usize = 48;

/// An HTTP server with the form of its requests, or an address that speaks the protocol of Redis.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// `host:port`, as in the URL. The host may contain `{key}`.
    pub authority: String,
    /// The path with its query.
    pub(crate) path: Template,
    /// The value of `Host`.
    pub(crate) host: Template,
    /// Further headers.
    pub(crate) headers: Vec<Header>,
    /// The body and method that replace `GET`.
    pub(crate) body: Option<Box<Body>>,
    /// Whether the URL's path is `/`, for which `path` has the default.
    is_root: bool,
    /// Whether a 404 means that the key has no value. Otherwise the target is a page, and a 404 is an error.
    pub(crate) is_store: bool,
    /// The address to connect to instead of `authority`.
    pub(crate) connect_to: Option<String>,
    /// `None` for clear text.
    pub(crate) tls: Option<UpstreamTlsOptions>,
    pub(crate) speaks_http2: bool,
    /// Whether each key is a client that sends back its cookies.
    pub(crate) keeps_cookies: bool,
    /// The requested consistency; `None` sends no header, and the audit then expects `primary`.
    pub(crate) reads: Option<Reads>,
    /// Whether each connection is a client with a session, which sends back its last session token.
    pub(crate) keeps_sessions: bool,
    /// `None` for HTTP.
    pub(crate) redis: Option<RedisSession>,
}

/// How a connection to Redis begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RedisSession {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) database: u16,
}

/// A text in which the key replaces each `{key}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Template {
    /// The texts around the placeholders; at least one.
    parts: Vec<String>,
}

impl Target {
    /// An admin listener: a URL without a placeholder for the key.
    pub fn admin(url: &str) -> Result<Self, OptionsError> {
        let target = Self::of_http(url)?;
        match target.has_key() {
            true => Err(refusal(url, &format!("an admin listener has no {KEY_PLACEHOLDER}"))),
            false => Ok(target),
        }
    }

    /// Whether the target speaks the protocol of Redis.
    #[must_use]
    pub fn is_redis(&self) -> bool {
        self.redis.is_some()
    }

    /// Whether the URL begins with `https://` or `rediss://`.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Whether requests depend on the key. Only such a target can store values.
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.has_key_in_path()
            || self.host.has_key()
            || self.headers.iter().any(|it| it.value.has_key())
            || self.body.as_ref().is_some_and(|it| it.text.has_key())
    }

    /// Whether the path or the query depends on the key.
    #[must_use]
    pub fn has_key_in_path(&self) -> bool {
        self.path.has_key()
    }

    /// The form in which a log of this target's requests has their keys.
    pub(crate) fn key_lines(&self) -> KeyLines {
        match &self.path.parts[..] {
            [before_key, _, ..] if before_key.contains('?') => KeyLines::OfQuery,
            [_, _, ..] if !self.is_redis() => KeyLines::OfPath,
            _ => KeyLines::Plain,
        }
    }

    /// The path of a key. The key must already be percent-encoded.
    #[must_use]
    pub fn path(&self, key: &str) -> String {
        self.path.with(key)
    }

    /// Whether the target has no key, but something like `{id}`.
    pub(crate) fn has_mistyped_key(&self) -> bool {
        let texts = self.headers.iter().map(|header| header.value.with("")).chain([self.to_string()]);
        let has_brace = |text: String| (text.contains('{') && !text.contains('"')) || text.contains("%7B");
        !self.has_key() && texts.into_iter().any(has_brace)
    }

    /// For a load without writes: a URL that ends with `/` means that page, and not `/kv/{key}`.
    #[must_use]
    pub fn for_reads_only(self) -> Self {
        if self.is_root { Self { path: Template::new("/"), is_store: false, ..self } } else { self }
    }

    /// Counts a 404 as a key without a value, even if the key is not in the path.
    #[must_use]
    pub fn with_misses(self) -> Self {
        Self { is_store: self.has_key(), ..self }
    }

    /// Adds a header to every request. `Host` and `User-Agent` replace the default.
    #[must_use]
    pub fn with_header(mut self, header: Header) -> Self {
        if header.is("host") && !self.is_redis() {
            self.host = header.value;
        } else {
            self.headers.push(header);
        }
        self
    }

    /// Sends this body with its method in place of each `GET`. The target is then a page, whose 404 is an error.
    #[must_use]
    pub fn with_body(self, body: Body) -> Self {
        Self { body: Some(Box::new(body)), is_store: false, ..self }
    }

    /// Trusts the authorities in this PEM file, and not those of the system, if the target uses TLS.
    #[must_use]
    pub fn with_authorities(self, ca: Option<PathBuf>) -> Self {
        Self { tls: self.tls.map(|tls| UpstreamTlsOptions { ca, ..tls }), ..self }
    }

    /// Presents the certificate and the private key in this PEM file, if the target uses TLS.
    #[must_use]
    pub fn with_certificate(self, file: Option<PathBuf>) -> Self {
        let identity = file.map(|file| CertificateFiles { certificate: file.clone(), key: file });
        Self { tls: self.tls.map(|tls| UpstreamTlsOptions { identity, ..tls }), ..self }
    }

    /// Connects to this `HOST[:PORT]`. `Host` and the expected certificate stay those of the URL.
    ///
    /// # Errors
    /// The text is no address.
    pub fn with_address(self, address: &str) -> Result<Self, OptionsError> {
        let port = self.authority.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let connect_to = with_port(address, port.unwrap_or_default())
            .ok_or_else(|| refusal(address, "--connect-to takes HOST or HOST:PORT"))?;
        Ok(Self { connect_to: Some(connect_to), ..self })
    }

    /// Speaks HTTP/2: by ALPN with TLS, and with prior knowledge in clear text.
    #[must_use]
    pub fn with_http2(self) -> Self {
        Self { speaks_http2: true, ..self }
    }

    /// Makes each key a client, which sends back the cookies that it has received.
    #[must_use]
    pub fn with_cookies(self) -> Self {
        Self { keeps_cookies: true, ..self }
    }

    /// Logs in with this password, if the target speaks the protocol of Redis.
    #[must_use]
    pub fn with_redis_password(self, password: Option<String>) -> Self {
        Self { redis: self.redis.map(|session| RedisSession { password, ..session }), ..self }
    }

    /// Requests reads with this consistency, and audits them accordingly.
    #[must_use]
    pub fn with_reads(self, reads: Reads) -> Self {
        Self { reads: Some(reads), ..self }
    }

    /// Makes each connection a session, and audits it: a session reads its own writes and never an older state than
    /// before.
    #[must_use]
    pub fn with_sessions(self) -> Self {
        Self { keeps_sessions: true, ..self }
    }

    pub(crate) fn check(&self) -> Result<(), OptionsError> {
        let has_http_options = !self.headers.is_empty() || self.speaks_http2 || self.keeps_cookies;
        let problem = match &self.redis {
            Some(_) if self.reads.is_some() || self.keeps_sessions => "--reads and --sessions are for HTTP",
            Some(_) if self.body.is_some() => "--body is for HTTP",
            Some(_) if has_http_options => "--header, --cookies and --http2 are for HTTP",
            Some(RedisSession { user: Some(_), password: None, .. }) => {
                "set REDISCLI_AUTH to the user's password"
            }
            None if self.speaks_http2 && self.headers.iter().any(Header::is_of_connection) => {
                "HTTP/2 has no headers about the connection; remove --http2 or that --header"
            }
            None if self.headers.len() > HEADERS_MAX => {
                &format!("at most {HEADERS_MAX} headers are accepted")
            }
            None if self.content_type().is_none()
                && self.body.as_deref().is_some_and(Body::is_broken_json) =>
            {
                "--body begins with `{` but is no JSON; correct it, or set Content-Type with --header"
            }
            _ => return Ok(()),
        };
        Err(OptionsError(format!("{self}: {problem}")))
    }

    /// The method of the reads.
    pub(crate) fn read_method(&self) -> &'static str {
        self.body.as_ref().map_or("GET", |body| body.method)
    }

    /// The user's body for this key.
    pub(crate) fn body_with(&self, key: &str) -> Option<String> {
        let body = self.body.as_ref()?;
        Some(body.with(key, &self.content_type().map(|it| it.value.with(key)).unwrap_or_default()))
    }

    /// The media type of the user's body, unless a header names one.
    pub(crate) fn implied_content_type(&self) -> Option<&'static str> {
        self.body.as_deref().filter(|_| self.content_type().is_none()).map(Body::media_type)
    }

    fn content_type(&self) -> Option<&Header> {
        self.headers.iter().find(|header| header.is("content-type"))
    }

    /// Whether any owner may respond to the reads of the load.
    pub(crate) fn reads_any(&self) -> bool {
        matches!(self.reads, Some(Reads::Any(_)))
    }

    /// The path before the key, as prefix for other paths on the same server.
    pub(crate) fn base(&self) -> &str {
        self.path.parts[0].trim_end_matches('/')
    }

    fn new(authority: String, path: &str, uses_tls: bool) -> Self {
        Self {
            path: Template::new(path),
            host: Template::new(&authority),
            authority,
            headers: Vec::new(),
            body: None,
            is_root: false,
            is_store: path.contains(KEY_PLACEHOLDER),
            connect_to: None,
            tls: uses_tls.then(UpstreamTlsOptions::default),
            speaks_http2: false,
            keeps_cookies: false,
            reads: None,
            keeps_sessions: false,
            redis: None,
        }
    }

    fn of_http(url: &str) -> Result<Self, OptionsError> {
        let refuse = |why: &str| refusal(url, why);
        let (port, rest) = match url.split_once("://") {
            Some(("http", rest)) => (80, rest),
            Some(("https", rest)) => (443, rest),
            _ => return Err(refuse("the URL must begin with http://, https://, redis:// or rediss://")),
        };
        let rest = rest.split_once('#').map_or(rest, |(before_fragment, _)| before_fragment);
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        if authority.contains('@') {
            return Err(refuse("a user name is not accepted; send `Authorization` with --header"));
        }
        // Some proxies match `Host` literally, so it has a port only if the URL has one.
        let host = Template::new(authority.trim_end_matches(':'));
        let authority = with_port(authority, port).ok_or_else(|| refuse("no host and port"))?;
        if !path.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(refuse("the path holds what must be percent-encoded"));
        }
        let slash = if path.starts_with('?') { "/" } else { "" };
        Ok(Self { host, ..Self::new(authority, &format!("{slash}{path}"), port == 443) })
    }

    /// Parses `[USER@]HOST[:PORT][/DATABASE]`.
    fn of_redis(rest: &str, uses_tls: bool) -> Result<Self, OptionsError> {
        let (user, rest) = rest.rsplit_once('@').map_or((None, rest), |(user, rest)| (Some(user), rest));
        if user.is_some_and(|user| user.is_empty() || user.contains(':')) {
            return Err(OptionsError(
                "write `USER@` or nothing before the host; a password goes into REDISCLI_AUTH".to_owned(),
            ));
        }
        let refuse = || OptionsError("write redis://[USER@]HOST[:PORT][/DATABASE]".to_owned());
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        let database = if database.is_empty() { 0 } else { database.parse().map_err(|_| refuse())? };
        let authority = with_port(authority, REDIS_PORT).filter(|it| !it.contains(KEY_PLACEHOLDER));
        let redis = Some(RedisSession { user: user.map(str::to_owned), password: None, database });
        Ok(Self { redis, ..Self::new(authority.ok_or_else(refuse)?, KEY_PLACEHOLDER, uses_tls) })
    }
}

impl FromStr for Target {
    type Err = OptionsError;

    /// Parses `http://host:port` or `https://host:port`, optionally with a path. `{key}` may stand in the host, the
    /// path and the query. Also parses `redis://host:port` and `rediss://host:port`, optionally with a user and a
    /// database.
    fn from_str(url: &str) -> Result<Self, OptionsError> {
        if let Some((scheme @ ("redis" | "rediss"), rest)) = url.split_once("://") {
            return Self::of_redis(rest, scheme == "rediss");
        }
        let target = Self::of_http(url)?;
        if !target.base().is_empty() || target.has_key_in_path() {
            return Ok(target);
        }
        let is_root = !target.path("").is_empty();
        Ok(Self { path: Template::new(PATH_DEFAULT), is_store: true, is_root, ..target })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secure = if self.uses_tls() { "s" } else { "" };
        match &self.redis {
            Some(session) => write!(f, "redis{secure}://{}/{}", self.authority, session.database),
            None => match self.path(KEY_PLACEHOLDER).split_once('?') {
                // A query may have a token or a signature.
                Some((path, _)) => write!(f, "http{secure}://{}{path}?{HIDDEN}", self.authority),
                None => write!(f, "http{secure}://{}{}", self.authority, self.path(KEY_PLACEHOLDER)),
            },
        }
    }
}

impl Template {
    pub(crate) fn new(text: &str) -> Self {
        Self { parts: text.split(KEY_PLACEHOLDER).map(str::to_owned).collect() }
    }

    pub(crate) fn has_key(&self) -> bool {
        self.parts.len() > 1
    }

    pub(crate) fn with(&self, key: &str) -> String {
        self.parts.join(key)
    }

    /// Like [`Self::with`], without an allocation.
    pub(crate) fn write(&self, key: &str, out: &mut Vec<u8>) {
        out.extend_from_slice(self.parts[0].as_bytes());
        for part in &self.parts[1..] {
            out.extend_from_slice(key.as_bytes());
            out.extend_from_slice(part.as_bytes());
        }
    }
}

/// The error for an invalid URL or address. All text before an `@` may be a login, whatever its form.
fn refusal(url: &str, why: &str) -> OptionsError {
    let shown = url.rsplit_once('@').map_or(url.to_owned(), |(_, host)| format!("{HIDDEN}@{host}"));
    OptionsError(format!("{}: {why}", without_credentials(&shown)))
}

/// `HOST:PORT`. `None` without a host, or with a port that is no number from 0 to 65535.
fn with_port(authority: &str, default: u16) -> Option<String> {
    // A name of the same length stands in for the placeholder, which no host may contain.
    let sample = authority.replace(KEY_PLACEHOLDER, "k-e-y");
    let parsed: http::uri::Authority = sample.parse().ok()?;
    let host = Some(parsed.host()).filter(|host| !host.is_empty())?;
    let port = if matches!(sample.strip_prefix(host)?, "" | ":") { default } else { parsed.port_u16()? };
    Some(format!("{}:{port}", &authority[..host.len()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(url: &str) -> Target {
        url.parse().unwrap()
    }

    #[test]
    fn target_url_is_parsed_into_authority_and_path() {
        for (url, authority, path) in [
            ("http://127.0.0.1:8080", "127.0.0.1:8080", "/kv/a"),
            ("http://host/x/{key}/y?z={key}", "host:80", "/x/a/y?z=a"),
            ("http://[::1]:8080/{key}", "[::1]:8080", "/a"),
            ("http://shop/users/7/cart?all#top", "shop:80", "/users/7/cart?all"),
            ("https://shop?user={key}", "shop:443", "/?user=a"),
            ("https://{key}.shop:8443/cart", "{key}.shop:8443", "/cart"),
        ] {
            let target = target(url);
            assert_eq!((target.authority.as_str(), target.path("a").as_str()), (authority, path));
        }
        assert_eq!(target("https://host/x/{key}/y?z").to_string(), "https://host:443/x/{key}/y?(hidden)");
        let mistyped = ["http://h/{id}", "http://h/%7Bkey%7D", "http://h/{key}", "http://h/a"];
        assert_eq!(mistyped.map(|url| target(url).has_mistyped_key()), [true, true, false, false]);
        assert!(target("http://{key}.shop/cart").has_key() && !target("http://shop/cart").has_key());
        for wrong in [
            "ftp://h",
            "h:80",
            "http://",
            "http://u@h",
            "http://h/ {key}",
            "http://h:80800",
            "http://h:{key}",
        ] {
            assert!(wrong.parse::<Target>().is_err(), "{wrong}");
        }
        assert_eq!(["https://h/a", "http://h:80/a"].map(|url| target(url).host.with("")), ["h", "h:80"]);
        assert_eq!(Target::admin("http://h:1/").unwrap().base(), "");
    }

    #[test]
    fn trailing_slash_means_the_home_page_only_without_writes() {
        assert_eq!(target("http://h/").path("a"), "/kv/a");
        assert_eq!(target("http://h/").for_reads_only().path("a"), "/");
        assert_eq!(target("http://h").for_reads_only().path("a"), "/kv/a");
    }

    #[test]
    fn redis_url_has_a_default_port_and_database_and_no_password() {
        let shown = |url: &str| url.parse::<Target>().ok().map(|target| target.to_string());
        assert_eq!(shown("redis://h/").as_deref(), Some("redis://h:6379/0"));
        assert_eq!(shown("rediss://tester@[::1]:7000/3").as_deref(), Some("rediss://[::1]:7000/3"));
        for wrong in ["redis://", "redis://:secret@h", "redis://@h", "redis://h/{key}", "redis://h:63790x"] {
            assert_eq!(shown(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn invalid_url_is_refused_without_its_password() {
        for url in [
            "http://me:hunter22@h",
            "ftp://hunter22@h",
            "me:hunter22@h",
            "https://me:a/hunter22@h",
            "h?token=hunter22",
        ] {
            for result in [url.parse(), Target::admin(url), target("http://h").with_address(url)] {
                let message = result.unwrap_err().to_string();
                assert!(!message.contains("hunter22"), "{message}");
            }
        }
    }
}
