//! The key of a request.

mod derived;
mod json;
mod sample;

use std::borrow::Cow;
use std::net::IpAddr;

use http::{Extensions, header};
use ringway_choice::Reason;
use ringway_http::tls::{CertificateName, ClientCertificate};
use ringway_topology::KEY_BYTES_MAX;

use crate::layer;
use crate::options::{KeyPart, KeySource, RouteOptions};
use crate::routing::head::{cookie, host, raw_parameters, without_port};
use crate::routing::matching::{self, Routes};
use crate::routing::percent::{form_decoded, percent_decoded};

pub use crate::routing::front_door::OwnResponse;
pub use crate::routing::head::RoutingHead;
pub use derived::{KeyPattern, KeyPatternError};
pub(crate) use json::JsonBody;
pub use json::JsonPointer;
pub use sample::{RoutedSample, SampleClient, SampleVerdict};

/// A request's route and the bytes it is routed by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutingKey<'r> {
    /// The route's position in the list.
    pub route: usize,
    /// The whole key, decoded. Empty if the request has no key and its route needs none ([`KeySource::Unkeyed`]).
    pub key: Cow<'r, [u8]>,
    /// The range of `key` that is hashed.
    pub hashed: std::ops::Range<usize>,
}

impl RoutingKey<'_> {
    /// The bytes that are hashed.
    #[must_use]
    pub fn hashed(&self) -> &[u8] {
        &self.key[self.hashed.clone()]
    }
}

/// Why a request has no routing key: the reason, and the route that matched, if one did.
pub type Unroutable = (Reason, Option<usize>);

/// Finds the first route that matches and takes the request's key from where that route says.
///
/// The connection is unknown here, so a route whose key is the client's address finds no key: use [`routing_key_of`].
/// Only [`RoutingOptions::route_sample`](crate::RoutingOptions::route_sample) knows bodies and further conditions.
///
/// # Errors
/// No route; or the key is missing, empty, over [`KEY_BYTES_MAX`] or badly percent-encoded.
///
/// *Cost*: one pass over the path per route tried; allocates only for a key that is percent-encoded or a host
/// in upper case.
pub fn routing_key<'r>(routes: &[RouteOptions], head: RoutingHead<'r>) -> Result<RoutingKey<'r>, Unroutable> {
    routing_key_of(routes, head, &|| None)
}

/// As [`routing_key`], with the client's address from `client`.
///
/// # Errors
/// As [`routing_key`].
#[inline(always)]
pub fn routing_key_of<'r>(
    routes: &[RouteOptions],
    head: RoutingHead<'r>,
    client: &dyn Fn() -> Option<IpAddr>,
) -> Result<RoutingKey<'r>, Unroutable> {
    routing_key_from(
        Routes::without_conditions(routes),
        head,
        &Sender { address: client, port: 0, extensions: &Extensions::new() },
    )
}

/// What routing knows of a request besides its head.
pub(crate) struct Sender<'a> {
    pub(crate) address: &'a dyn Fn() -> Option<IpAddr>,
    /// The port of the listener.
    pub(crate) port: u16,
    /// These have the client's certificate, the [`JsonBody`] and the key that a layer has set.
    pub(crate) extensions: &'a Extensions,
}

impl Sender<'_> {
    #[inline(always)]
    fn has_key_of_layer(&self) -> bool {
        !self.extensions.is_empty() && self.extensions.get::<layer::RoutingKey>().is_some()
    }
}

/// How far the search for a request's key has come.
pub(crate) enum KeySearch<'r> {
    Found(RoutingKey<'r>),
    /// The key depends on the body, which has not been read.
    InBody {
        route: usize,
    },
}

/// As [`routing_key_from`], for a request whose body can still be read.
#[inline(always)]
pub(crate) fn search<'r>(
    routes: Routes<'_>,
    head: RoutingHead<'r>,
    sender: &Sender<'_>,
) -> Result<KeySearch<'r>, Unroutable> {
    let (route, segment) =
        matching::first_match(routes, head, sender.port).map_err(|reason| (reason, None))?;
    let source = &routes.list[route].key;
    let may_be_in_body = !matches!(source, KeySource::Path(_)) && source.has_body();
    if may_be_in_body
        && sender.extensions.get::<JsonBody>().is_none()
        && !sender.has_key_of_layer()
        && (KeyLookup { route: &routes.list[route], head, sender }).reaches_body(source)
    {
        return Ok(KeySearch::InBody { route });
    }
    key_in_route(routes.list, (route, segment), head, sender).map(KeySearch::Found)
}

/// As [`routing_key_of`], with all conditions and all places of a key.
#[inline(always)]
pub(crate) fn routing_key_from<'r>(
    routes: Routes<'_>,
    head: RoutingHead<'r>,
    sender: &Sender<'_>,
) -> Result<RoutingKey<'r>, Unroutable> {
    let found = matching::first_match(routes, head, sender.port);
    key_in_route(routes.list, found.map_err(|reason| (reason, None))?, head, sender)
}

/// The key of a request with this route. `segment`: the raw key in the path, if it is known already.
#[inline(always)]
pub(crate) fn key_in_route<'r>(
    routes: &[RouteOptions],
    (route, segment): (usize, Option<&'r str>),
    head: RoutingHead<'r>,
    sender: &Sender<'_>,
) -> Result<RoutingKey<'r>, Unroutable> {
    let options = &routes[route];
    let result = match (&options.key, segment) {
        _ if sender.has_key_of_layer() => KeyLookup { route: options, head, sender }.key_of_layer(),
        (KeySource::Path(_), Some(segment)) => percent_decoded(segment.as_bytes()),
        _ => KeyLookup { route: options, head, sender }.find(&options.key),
    };
    let key = match result {
        Ok(key) if !key.is_empty() => key,
        Ok(_) | Err(Reason::KeyMissing) if options.key.may_be_missing() => {
            return Ok(RoutingKey { route, key: Cow::Borrowed(&[]), hashed: 0..0 });
        }
        Ok(_) => return Err((Reason::KeyMissing, Some(route))),
        Err(reason) => return Err((reason, Some(route))),
    };
    if key.len() > KEY_BYTES_MAX && !(options.key.has_target() && *key == *target(head)) {
        return Err((Reason::KeyTooLong, Some(route)));
    }
    let hashed = hashed_range(options.part.as_ref(), &key);
    Ok(RoutingKey { route, key, hashed })
}

/// Advice for a path without a route, if the store's route has missed it because of a slash in the key.
#[cold]
pub(crate) fn slash_advice(routes: &[RouteOptions], path: &str) -> Option<Box<str>> {
    if !path.strip_prefix("/kv/")?.contains('/') {
        return None;
    }
    let mut templates = routes.iter().filter_map(|route| route.matching.path.as_ref());
    templates.any(|template| template.to_string() == "/kv/{key}").then(|| {
        "`/kv/{key}` matches no key with a slash: change the route to `/kv/{key...}`, or send `%2F`".into()
    })
}

type KeyResult<'r> = Result<Cow<'r, [u8]>, Reason>;

fn is_missing(result: &KeyResult<'_>) -> bool {
    match result {
        Ok(key) => key.is_empty(),
        Err(reason) => *reason == Reason::KeyMissing,
    }
}

fn is_found(result: &KeyResult<'_>) -> bool {
    result.as_ref().is_ok_and(|key| !key.is_empty())
}

/// Looks a key up once the route is known.
#[derive(Clone, Copy)]
struct KeyLookup<'r, 'c> {
    route: &'c RouteOptions,
    head: RoutingHead<'r>,
    sender: &'c Sender<'c>,
}

impl<'r> KeyLookup<'r, '_> {
    fn find(self, source: &KeySource) -> Result<Cow<'r, [u8]>, Reason> {
        let head = self.head;
        match source {
            KeySource::Path(name) => percent_decoded(self.raw_segment(name)?),
            KeySource::Query(name) => form_decoded(raw_parameter(head, name)?),
            KeySource::Header(name) => {
                let value = head.headers.get(name).ok_or(Reason::KeyMissing)?;
                Ok(Cow::Borrowed(value.as_bytes().trim_ascii()))
            }
            KeySource::Cookie(name) => {
                let value = cookie(head.headers, name).ok_or(Reason::KeyMissing)?;
                // RFC 6265 §4.1.1 allows quotes around a value. Some clients leave them out, so they are removed
                // here.
                let unquoted = value.strip_prefix(b"\"").and_then(|value| value.strip_suffix(b"\""));
                Ok(Cow::Borrowed(unquoted.unwrap_or(value)))
            }
            KeySource::Host => {
                let host = host(head).ok_or(Reason::KeyMissing)?;
                Ok(lower_case(host.strip_suffix('.').unwrap_or(host)))
            }
            KeySource::Target => Ok(Cow::Borrowed(target(head))),
            KeySource::Client => {
                let address = (self.sender.address)().ok_or(Reason::KeyMissing)?;
                Ok(Cow::Owned(address.to_canonical().to_string().into_bytes()))
            }
            // The exchange reads the sticky cookie, because a client without one gets a new key.
            KeySource::Unkeyed | KeySource::Sticky(_) => Err(Reason::KeyMissing),
            KeySource::First(sources) => {
                let mut results = sources.iter().map(|source| self.find(source));
                results.find(|result| !is_missing(result)).unwrap_or(Err(Reason::KeyMissing))
            }
            KeySource::Certificate(_)
            | KeySource::Token(_)
            | KeySource::Json(_)
            | KeySource::Conversation
            | KeySource::Joined(_)
            | KeySource::Lower(_)
            | KeySource::Matched(..) => self.derive(source).map(Cow::Owned),
            KeySource::AsWritten(source) => self.find_as_written(source),
            KeySource::AsSent(source) => match &**source {
                KeySource::Path(name) => self.raw_segment(name).map(Cow::Borrowed),
                KeySource::Query(name) => raw_parameter(head, name).map(Cow::Borrowed),
                other => self.find_as_written(other),
            },
        }
    }

    #[cold]
    fn key_of_layer(self) -> KeyResult<'r> {
        let source = &self.route.key;
        // Such a source also keeps clients out.
        if source.demands_certificate() && is_missing(&self.find(source)) {
            return Err(Reason::KeyMissing);
        }
        let key = self.sender.extensions.get::<layer::RoutingKey>().ok_or(Reason::KeyMissing)?;
        Ok(Cow::Owned(key.as_bytes().to_vec()))
    }

    /// Whether [`Self::find`] would look into the body. An earlier place may end the search before that.
    #[cold]
    fn reaches_body(self, source: &KeySource) -> bool {
        let (places, goes_on): (_, fn(&KeyResult<'_>) -> bool) = match source {
            KeySource::Json(_) | KeySource::Conversation => return true,
            KeySource::AsWritten(inner)
            | KeySource::AsSent(inner)
            | KeySource::Lower(inner)
            | KeySource::Matched(inner, _) => return self.reaches_body(inner),
            KeySource::First(places) => (places, is_missing),
            KeySource::Joined(places) => (places, is_found),
            _ => return false,
        };
        for place in places {
            if self.reaches_body(place) {
                return true;
            }
            if !goes_on(&self.find(place)) {
                break;
            }
        }
        false
    }

    /// As [`Self::find`], for a key that is made of other values.
    #[inline(never)]
    fn derive(self, source: &KeySource) -> Result<Vec<u8>, Reason> {
        match source {
            KeySource::Certificate(kind) => {
                let certificate = self.sender.extensions.get::<ClientCertificate>();
                certificate.and_then(|it| it.name(*kind)).map(Vec::from).ok_or(Reason::KeyMissing)
            }
            KeySource::Json(_) | KeySource::Conversation => {
                self.sender.extensions.get::<JsonBody>().ok_or(Reason::RequestBody)?.key(source)
            }
            KeySource::Token(claim) => {
                let value = self.head.headers.get(header::AUTHORIZATION).ok_or(Reason::KeyMissing)?;
                derived::token_claim(value.as_bytes().trim_ascii(), claim)
            }
            KeySource::Joined(sources) => sources.iter().try_fold(Vec::new(), |mut key, source| {
                let value = Some(self.find(source)?).filter(|value| !value.is_empty());
                derived::join(&mut key, &value.ok_or(Reason::KeyMissing)?);
                Ok(key)
            }),
            KeySource::Lower(source) => Ok(self.find(source)?.to_ascii_lowercase()),
            KeySource::Matched(source, pattern) => pattern.find(&self.find(source)?),
            other => self.find(other).map(Cow::into_owned),
        }
    }

    /// The path segment with this name, as the client sent it.
    fn raw_segment(self, name: &str) -> Result<&'r [u8], Reason> {
        let template = self.route.matching.path.as_ref();
        let raw = template.and_then(|path| path.capture(self.head.uri.path(), name));
        raw.map(str::as_bytes).ok_or(Reason::KeyMissing)
    }

    /// As [`Self::find`], for the source inside [`KeySource::AsWritten`].
    fn find_as_written(self, source: &KeySource) -> Result<Cow<'r, [u8]>, Reason> {
        match source {
            KeySource::Query(name) => percent_decoded(raw_parameter(self.head, name)?),
            KeySource::Cookie(name) => {
                cookie(self.head.headers, name).map(Cow::Borrowed).ok_or(Reason::KeyMissing)
            }
            KeySource::Host => host(self.head).map(lower_case).ok_or(Reason::KeyMissing),
            other => self.find(other),
        }
    }
}

fn lower_case(host: &str) -> Cow<'_, [u8]> {
    if host.bytes().any(|b| b.is_ascii_uppercase()) {
        Cow::Owned(host.to_ascii_lowercase().into_bytes())
    } else {
        host.as_bytes().into()
    }
}

/// Path and query as the client sent them.
fn target<'r>(head: RoutingHead<'r>) -> &'r [u8] {
    head.uri.path_and_query().map_or("/", |target| target.as_str()).as_bytes()
}

/// The raw value of the query's first parameter with this name.
fn raw_parameter<'r>(head: RoutingHead<'r>, name: &str) -> Result<&'r [u8], Reason> {
    raw_parameters(head.uri.query().unwrap_or_default(), name).next().ok_or(Reason::KeyMissing)
}

impl KeySource {
    /// A typed key in the spelling that requests get here. A pattern is not applied again, and a join is not taken apart.
    pub(crate) fn spelling(&self, key: &str) -> String {
        // No host has a `/`, so such a key is a URL.
        let without_scheme =
            key.split_once("://").filter(|(scheme, _)| !scheme.contains('/')).map_or(key, |it| it.1);
        let authority = without_scheme.split(['/', '?', '#']).next().unwrap_or_default();
        let host = || without_port(authority).unwrap_or(key);
        match self {
            Self::Lower(source) => source.spelling(key).to_ascii_lowercase(),
            Self::Certificate(CertificateName::Dns) => key.to_ascii_lowercase(),
            Self::Host => host().strip_suffix('.').unwrap_or(host()).to_ascii_lowercase(),
            Self::Matched(source, _) | Self::AsWritten(source) | Self::AsSent(source)
                if **source == Self::Host =>
            {
                key.to_ascii_lowercase()
            }
            Self::Client => {
                key.parse::<IpAddr>().map_or_else(|_| key.to_owned(), |it| it.to_canonical().to_string())
            }
            _ => key.to_owned(),
        }
    }
}

impl RouteOptions {
    /// The part of a key of this route that is hashed.
    #[must_use]
    pub fn hashed<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        &key[hashed_range(self.part.as_ref(), key)]
    }
}

/// The range of the key that is hashed: the whole key if the part is not found or is empty.
#[inline(always)]
fn hashed_range(part: Option<&KeyPart>, key: &[u8]) -> std::ops::Range<usize> {
    let range = match part {
        None => None,
        Some(KeyPart::Until(end)) => position(key, end.as_bytes()).map(|end| 0..end),
        Some(KeyPart::Between(open, close)) => position(key, open.as_bytes()).and_then(|at| {
            let start = at + open.len();
            position(&key[start..], close.as_bytes()).map(|length| start..start + length)
        }),
    };
    range.filter(|range| !range.is_empty()).unwrap_or(0..key.len())
}

fn position(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    haystack.windows(needle.len().max(1)).position(|window| window == needle)
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method, Uri};

    use http::{HeaderName, HeaderValue};

    use super::*;
    use crate::options::{ReadConsistency, RouteMatch};

    fn route(path: Option<&str>, key: KeySource, part: Option<KeyPart>) -> RouteOptions {
        let path = path.map(|p| p.parse().unwrap());
        let matching = RouteMatch { path, ..RouteMatch::default() };
        RouteOptions {
            name: "r".into(),
            matching,
            key,
            part,
            reads: ReadConsistency::Primary,
            policy: Default::default(),
        }
    }

    fn key_of(route: &RouteOptions, uri: &str, headers: &[(&str, &[u8])]) -> Result<Vec<u8>, Reason> {
        let uri: Uri = uri.parse().unwrap();
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(name.parse::<HeaderName>().unwrap(), HeaderValue::from_bytes(value).unwrap());
        }
        let head = RoutingHead { method: &Method::GET, uri: &uri, headers: &map };
        match routing_key(std::slice::from_ref(route), head) {
            Ok(found) => Ok(found.hashed().to_vec()),
            Err((reason, _)) => Err(reason),
        }
    }

    #[test]
    fn search_asks_for_the_body_exactly_if_the_lookup_would_read_it() {
        let query = |name: &str| KeySource::Query(name.to_owned());
        let mut sources =
            vec![query("present"), query("absent"), query("empty"), query("broken"), KeySource::Conversation];
        for _depth in 0..2 {
            let inner = sources.clone();
            for first in &inner {
                sources.push(KeySource::Lower(Box::new(first.clone())));
                for second in &inner {
                    sources.push(KeySource::First(vec![first.clone(), second.clone()]));
                    sources.push(KeySource::Joined(vec![first.clone(), second.clone()]));
                }
            }
        }
        let uri = &Uri::from_static("/a?present=1&empty=&broken=%z");
        let head = RoutingHead { method: &Method::POST, uri, headers: &HeaderMap::new() };
        let sender = &Sender { address: &|| None, port: 0, extensions: &Extensions::new() };
        for key in sources {
            let routes = [RouteOptions { key, ..RouteOptions::path("/{key}", "key").unwrap() }];
            let lacks_body = routing_key(&routes, head) == Err((Reason::RequestBody, Some(0)));
            let asks_for_body = matches!(
                search(Routes::without_conditions(&routes), head, sender),
                Ok(KeySearch::InBody { .. })
            );
            assert_eq!(asks_for_body, lacks_body, "{:?}", routes[0].key);
        }
    }

    #[test]
    fn routing_key_from_the_path_is_percent_decoded() {
        let kv = route(Some("/kv/{key}"), KeySource::Path("key".into()), None);
        let long = "x".repeat(KEY_BYTES_MAX);
        let table: [(&str, Result<&[u8], Reason>); 12] = [
            ("/kv/a", Ok(b"a")),
            ("/kv/a%2Fb", Ok(b"a/b")),
            ("/kv/%2f%00%ff", Ok(b"/\x00\xff")),
            ("/kv/a+b", Ok(b"a+b")),
            ("/kv/a?x=1", Ok(b"a")),
            ("/kv/%C3%A9", Ok("é".as_bytes())),
            ("/kv/a%", Err(Reason::KeyMalformed)),
            ("/kv/a%2", Err(Reason::KeyMalformed)),
            ("/kv/a%zz", Err(Reason::KeyMalformed)),
            ("/kv/", Err(Reason::KeyMissing)),
            ("/other", Err(Reason::NoRoute)),
            ("/kv/a/b", Err(Reason::NoRoute)),
        ];
        for (uri, expected) in table {
            assert_eq!(key_of(&kv, uri, &[]), expected.map(<[u8]>::to_vec), "{uri}");
        }
        assert_eq!(key_of(&kv, &format!("/kv/{long}"), &[]).map(|k| k.len()), Ok(KEY_BYTES_MAX));
        assert_eq!(key_of(&kv, &format!("/kv/{long}y"), &[]), Err(Reason::KeyTooLong));
        let encoded = "%78".repeat(KEY_BYTES_MAX);
        assert_eq!(key_of(&kv, &format!("/kv/{encoded}"), &[]).map(|k| k.len()), Ok(KEY_BYTES_MAX));
    }

    #[test]
    fn routing_key_from_the_query_is_decoded_as_form_data() {
        let by_id = route(None, KeySource::Query("id".into()), None);
        let table: [(&str, Result<&[u8], Reason>); 11] = [
            ("/x?id=7", Ok(b"7")),
            ("/x?a=1&id=a+b&id=c", Ok(b"a b")),
            ("/x?id=a%20b", Ok(b"a b")),
            ("/x?id=a%2Bb", Ok(b"a+b")),
            ("/x?%69d=7", Ok(b"7")),
            ("/x?id=a%26b", Ok(b"a&b")),
            ("/x?id=a=b", Ok(b"a=b")),
            ("/x?id", Err(Reason::KeyMissing)),
            ("/x?id=", Err(Reason::KeyMissing)),
            ("/x", Err(Reason::KeyMissing)),
            ("/x?id=%", Err(Reason::KeyMalformed)),
        ];
        for (uri, expected) in table {
            assert_eq!(key_of(&by_id, uri, &[]), expected.map(<[u8]>::to_vec), "{uri}");
        }
        let by_name = route(None, KeySource::Query("first name".into()), None);
        assert_eq!(key_of(&by_name, "/x?first+name=Ann", &[]), Ok(b"Ann".to_vec()));
    }

    #[test]
    fn routing_key_option_as_written_keeps_plus_signs_and_quotes() {
        let as_written = |place: KeySource| route(None, KeySource::AsWritten(place.into()), None);
        assert_eq!(
            key_of(&as_written(KeySource::Query("id".into())), "/?id=a+b%20", &[]),
            Ok(b"a+b ".to_vec())
        );
        let cookie = as_written(KeySource::Cookie("id".into()));
        assert_eq!(key_of(&cookie, "/", &[("cookie", b"id=\"a\"")]), Ok(b"\"a\"".to_vec()));
        let host = as_written(KeySource::Host);
        assert_eq!(key_of(&host, "/", &[("host", b"Shop.Example.:80")]), Ok(b"shop.example.".to_vec()));
    }

    #[test]
    fn routing_key_option_as_sent_keeps_the_percent_encoding() {
        let as_sent = |place: KeySource| route(Some("/kv/{key}"), KeySource::AsSent(place.into()), None);
        let query = as_sent(KeySource::Query("doc".into()));
        let uri = "/kv/a?x=1&doc=https%3A%2F%2Ffiles.example%2fs+1%&y";
        assert_eq!(key_of(&query, uri, &[]), Ok(b"https%3A%2F%2Ffiles.example%2fs+1%".to_vec()));
        assert_eq!(key_of(&query, "/kv/a?doc=", &[]), Err(Reason::KeyMissing));
        let path = as_sent(KeySource::Path("key".into()));
        assert_eq!(key_of(&path, "/kv/a%2Fb", &[]), Ok(b"a%2Fb".to_vec()));
        let cookie = as_sent(KeySource::Cookie("id".into()));
        assert_eq!(key_of(&cookie, "/kv/a", &[("cookie", b"id=\"a%20\"")]), Ok(b"\"a%20\"".to_vec()));
    }

    #[test]
    fn routing_key_from_the_whole_request_target_may_have_any_length() {
        let pages = route(None, KeySource::Target, None);
        assert_eq!(key_of(&pages, "/a%2fb?x=+1&y", &[]), Ok(b"/a%2fb?x=+1&y".to_vec()));
        assert_eq!(key_of(&pages, "http://shop.example", &[]), Ok(b"/".to_vec()));
        let long = format!("/{}", "x".repeat(KEY_BYTES_MAX));
        assert_eq!(key_of(&pages, &long, &[]), Ok(long.clone().into_bytes()));
        let tenant =
            KeySource::First(vec![KeySource::Header("x-tenant".parse().unwrap()), KeySource::Target]);
        let tenant = route(None, tenant, None);
        assert_eq!(
            key_of(&tenant, &long, &[("x-tenant", &vec![b'x'; KEY_BYTES_MAX + 1])]),
            Err(Reason::KeyTooLong)
        );
        assert_eq!(key_of(&tenant, &long, &[]), Ok(long.into_bytes()));
    }

    #[test]
    fn routing_key_comes_from_the_first_source_with_a_value() {
        let sources = vec![
            KeySource::Cookie("session".into()),
            KeySource::Header("x-user".parse().unwrap()),
            KeySource::Path("id".into()),
        ];
        let several = route(Some("/cart/{id}"), KeySource::First(sources), None);
        let cookie: (&str, &[u8]) = ("cookie", b"session=s");
        let user: (&str, &[u8]) = ("x-user", b"u");
        assert_eq!(key_of(&several, "/cart/7", &[user, cookie]), Ok(b"s".to_vec()));
        assert_eq!(key_of(&several, "/cart/7", &[user, ("cookie", b"session=")]), Ok(b"u".to_vec()));
        assert_eq!(key_of(&several, "/cart/%37", &[]), Ok(b"7".to_vec()));
        assert_eq!(key_of(&several, "/cart/", &[]), Err(Reason::KeyMissing));
        assert_eq!(key_of(&several, "/cart/%", &[]), Err(Reason::KeyMalformed));
    }

    #[test]
    fn routing_key_may_be_missing_if_the_route_allows_unkeyed_requests() {
        let session = KeySource::First(vec![KeySource::Cookie("session".into()), KeySource::Unkeyed]);
        let session = route(None, session, None);
        assert_eq!(key_of(&session, "/", &[("cookie", b"session=s")]), Ok(b"s".to_vec()));
        assert_eq!(key_of(&session, "/", &[]), Ok(Vec::new()));
        assert_eq!(key_of(&route(None, KeySource::Unkeyed, None), "/", &[]), Ok(Vec::new()));
        let query = KeySource::First(vec![KeySource::Query("id".into()), KeySource::Unkeyed]);
        assert_eq!(key_of(&route(None, query, None), "/?id=%", &[]), Err(Reason::KeyMalformed));
    }

    #[test]
    fn routing_key_can_be_the_client_address() {
        let routes = [route(None, KeySource::Client, None)];
        let (uri, headers) = (Uri::from_static("/"), HeaderMap::new());
        let head = RoutingHead { method: &Method::GET, uri: &uri, headers: &headers };
        let hashed_key = |address: &str| {
            let address = address.parse().ok();
            routing_key_of(&routes, head, &|| address).map(|found| found.hashed().to_vec())
        };
        assert_eq!(hashed_key("192.0.2.1"), Ok(b"192.0.2.1".to_vec()));
        assert_eq!(hashed_key("::ffff:192.0.2.1"), Ok(b"192.0.2.1".to_vec()));
        assert_eq!(hashed_key("2001:DB8:0::1"), Ok(b"2001:db8::1".to_vec()));
        assert_eq!(routing_key(&routes, head), Err((Reason::KeyMissing, Some(0))));
    }

    #[test]
    fn routing_key_from_a_header_or_cookie_is_trimmed() {
        let tenant = route(None, KeySource::Header("x-tenant".parse().unwrap()), None);
        assert_eq!(key_of(&tenant, "/", &[("x-tenant", b" a%2Fb ")]), Ok(b"a%2Fb".to_vec()));
        assert_eq!(key_of(&tenant, "/", &[("x-tenant", b"\xe9"), ("x-tenant", b"b")]), Ok(b"\xe9".to_vec()));
        assert_eq!(key_of(&tenant, "/", &[("x-tenant", b"  ")]), Err(Reason::KeyMissing));
        assert_eq!(key_of(&tenant, "/", &[]), Err(Reason::KeyMissing));

        let session = route(None, KeySource::Cookie("sid".into()), None);
        type Row = (&'static [(&'static str, &'static [u8])], Result<&'static [u8], Reason>);
        let table: [Row; 7] = [
            (&[("cookie", b"a=1; sid=x; sid=y")], Ok(b"x")),
            (&[("cookie", b"a=1"), ("cookie", b"sid=x")], Ok(b"x")),
            (&[("cookie", b"sid = x ;b=2")], Ok(b"x")),
            (&[("cookie", b"sid=\"q\"")], Ok(b"q")),
            (&[("cookie", b"sid=\"")], Ok(b"\"")),
            (&[("cookie", b"sidx=1; xsid=2")], Err(Reason::KeyMissing)),
            (&[("cookie", b"sid=")], Err(Reason::KeyMissing)),
        ];
        for (headers, expected) in table {
            assert_eq!(key_of(&session, "/", headers), expected.map(<[u8]>::to_vec), "{headers:?}");
        }
    }

    #[test]
    fn typed_key_gets_the_spelling_of_requests() {
        let lower = || KeySource::Lower(Box::new(KeySource::Target));
        for (source, typed, expected) in [
            (KeySource::Host, "Shop.Example.:8080", "shop.example"),
            (KeySource::Host, "[::A]", "[::a]"),
            (KeySource::Client, "2001:0DB8::1", "2001:db8::1"),
            (KeySource::Client, "::ffff:10.0.0.1", "10.0.0.1"),
            (lower(), "A:1.", "a:1."),
            (KeySource::Joined(vec![lower(), lower()]), "a%2Fb/c", "a%2Fb/c"),
        ] {
            assert_eq!(source.spelling(typed), expected);
        }
    }

    #[test]
    fn routing_key_from_the_host_is_lower_case_without_port() {
        let by_host = route(None, KeySource::Host, None);
        let table: [(&str, &[u8], &[u8]); 7] = [
            ("/", b"Shop.Example:8080", b"shop.example"),
            ("/", b"shop", b"shop"),
            ("/", b"[::1]:80", b"[::1]"),
            ("/", b"[::1]", b"[::1]"),
            ("http://Other.Example:81/x", b"shop", b"other.example"),
            ("/", b"127.0.0.1:1", b"127.0.0.1"),
            ("/", b"Shop.Example.:80", b"shop.example"),
        ];
        for (uri, host, expected) in table {
            assert_eq!(key_of(&by_host, uri, &[("host", host)]), Ok(expected.to_vec()), "{uri}");
        }
        assert_eq!(key_of(&by_host, "/", &[]), Err(Reason::KeyMissing));
        assert_eq!(key_of(&by_host, "/", &[("host", b":80")]), Err(Reason::KeyMissing));
    }

    #[test]
    fn only_the_configured_part_of_a_routing_key_is_hashed() {
        let cut = |part, uri: &str| {
            key_of(&route(Some("/kv/{key}"), KeySource::Path("key".into()), Some(part)), uri, &[]).unwrap()
        };
        let until = || KeyPart::Until(":".into());
        assert_eq!(cut(until(), "/kv/user:1:x"), b"user");
        assert_eq!(cut(until(), "/kv/user"), b"user");
        assert_eq!(cut(until(), "/kv/:x"), b":x", "nothing stands before it: the whole key");
        let between = || KeyPart::Between("{".into(), "}".into());
        assert_eq!(cut(between(), "/kv/a%7Btag%7Db"), b"tag");
        assert_eq!(cut(between(), "/kv/a%7B%7Db"), b"a{}b");
        assert_eq!(cut(between(), "/kv/a%7Bb"), b"a{b");
        assert_eq!(cut(between(), "/kv/%7Dx%7By%7D"), b"y");
    }

    #[test]
    fn request_uses_the_first_matching_route() {
        let mut routes = [
            route(Some("/kv/{key}"), KeySource::Path("key".into()), None),
            route(None, KeySource::Host, None),
        ];
        routes[0].matching.method = Some(Method::PUT);
        routes[1].matching.host = Some("*.example".parse().unwrap());
        let uri: Uri = "http://a.example/kv/x".parse().unwrap();
        let headers = HeaderMap::new();
        let matched_route = |method: &Method| {
            routing_key(&routes, RoutingHead { method, uri: &uri, headers: &headers })
                .map(|found| found.route)
        };
        assert_eq!(matched_route(&Method::PUT), Ok(0));
        assert_eq!(matched_route(&Method::GET), Ok(1));
        let uri: Uri = "http://else.where/kv/x".parse().unwrap();
        let head = RoutingHead { method: &Method::GET, uri: &uri, headers: &headers };
        assert_eq!(routing_key(&routes, head), Err((Reason::NoRoute, None)));
    }
}
