//! `key:` of a route names the part of a request that is its key. `without_key:` decides what happens to requests
//! without a key.

use ringway_proxy::tls::CertificateName::{CommonName, Dns, Uri};
use ringway_proxy::{KeyPart, KeyPattern, KeySource, RouteMatch, RouteOptions, RoutePolicy, RoutingOptions};
use ringway_topology::ProxyRing;

use super::{key_of_former_proxy, sticky};
use crate::problem::echo;
use crate::section::{Field, Section};

/// Largest number of places in which one route looks for a key.
const SOURCES_MAX: usize = 8;
/// The names of these places in a configuration file.
const SOURCE_NAMES: [&str; 12] = [
    "path",
    "header",
    "query",
    "cookie",
    "host",
    "target",
    "client",
    "token",
    "certificate",
    "json",
    "conversation",
    "sticky_cookie",
];
const ACCEPTED: &str = "one of path, header, query, cookie, host, target, client, token, certificate, json, conversation or sticky_cookie";

/// Which requests without a key go to any healthy backend. The others are refused.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WithoutKey {
    Refuse,
    Reads,
    Any,
}

/// Reads the place of a route's key, and which part of the key is hashed.
pub(super) fn read(
    route: &Section<'_>,
    policy: &mut RoutePolicy,
    matching: Option<&RouteMatch>,
    former_proxy: Option<ProxyRing>,
) -> Option<(KeySource, Option<KeyPart>)> {
    let because = "without a key there is no partition and no owner";
    let field = route.required("key", ACCEPTED, because)?;
    let read_one = |section: &Section<'_>| read_joined(section, matching, former_proxy);
    let (mut sources, part) = if field.is_list() {
        (read_list(&field, &["join"], read_one)?, None)
    } else {
        let section = field.section(&[&keys()[..], &["part", "any", "join"]].concat())?;
        let part = part(&section);
        let sources = match section.field("any") {
            None => vec![read_one(&section)?],
            Some(list) => {
                refuse_beside(&section, "any")?;
                let (sources, changes) =
                    (read_list(&list, &["join"], read_one), ValueChanges::read(&section));
                sources?.into_iter().map(|source| changes.apply(source)).collect()
            }
        };
        (sources, part)
    };
    check_order(&field, &sources)?;
    // The first response sets the cookie, so a client's first request has none and must be accepted.
    let has_cookie = sources.iter().any(is_from_cookie);
    let because = "a request without a key is refused with 400, or goes to any healthy backend; with `reads`, only if it reads";
    let choices = [("refuse", WithoutKey::Refuse), ("reads", WithoutKey::Reads), ("any", WithoutKey::Any)];
    let without_key = route.choice("without_key", &choices, because);
    if !matches!(sources.last(), Some(KeySource::Sticky(_))) {
        if without_key.map_or(has_cookie, |choice| choice != WithoutKey::Refuse) {
            sources.push(KeySource::Unkeyed);
        }
        policy.writes_need_key = without_key == Some(WithoutKey::Reads);
    } else if without_key.is_some() {
        route
            .warn("without_key", "has no effect beside `sticky_cookie`")
            .accepted("one of the two")
            .because("a request without another key gets the cookie, and with it a key")
            .remedy("take it out");
    }
    let single_source = if sources.len() == 1 { sources.pop() } else { None };
    Some((single_source.unwrap_or(KeySource::First(sources)), part))
}

fn keys() -> Vec<&'static str> {
    [&SOURCE_NAMES[..], &["as", "as_written", "lower", "pattern"]].concat()
}

fn is_from_cookie(source: &KeySource) -> bool {
    match source {
        KeySource::AsWritten(inner)
        | KeySource::AsSent(inner)
        | KeySource::Lower(inner)
        | KeySource::Matched(inner, _) => is_from_cookie(inner),
        KeySource::Joined(sources) => sources.iter().any(is_from_cookie),
        source => matches!(source, KeySource::Cookie(_)),
    }
}

/// Reads a list of places, whose entries may have `more_keys`. `None` if one of them is invalid.
fn read_list(
    field: &Field<'_>,
    more_keys: &[&str],
    read: impl Fn(&Section<'_>) -> Option<KeySource>,
) -> Option<Vec<KeySource>> {
    let items = field.non_empty_items(SOURCES_MAX, "without a key there is no partition and no owner");
    let keys = [&keys()[..], more_keys].concat();
    let sources: Vec<_> = items.iter().filter_map(|item| read(&item.section(&keys)?)).collect();
    (!sources.is_empty() && sources.len() == items.len()).then_some(sources)
}

/// Reads a place, or `join` with several.
fn read_joined(
    key: &Section<'_>,
    matching: Option<&RouteMatch>,
    former_proxy: Option<ProxyRing>,
) -> Option<KeySource> {
    let read_one = |section: &Section<'_>| {
        let (source, changes) = (read_source(section, matching, former_proxy), ValueChanges::read(section));
        Some(changes.apply(source?))
    };
    let Some(list) = key.field("join") else { return read_one(key) };
    refuse_beside(key, "join")?;
    let (sources, changes) = (read_list(&list, &[], read_one), ValueChanges::read(key));
    let sources = sources?;
    if sources.iter().any(|source| matches!(source, KeySource::Sticky(_))) {
        list.refuse("`sticky_cookie` cannot be joined")
            .accepted("places that the client fills")
            .because("the proxy makes that cookie only for requests without a key")
            .remedy("take it out");
        return None;
    }
    Some(changes.apply(KeySource::Joined(sources)))
}

/// Refuses a place beside the list `any` or `join`.
fn refuse_beside(key: &Section<'_>, list: &str) -> Option<()> {
    let mut names = SOURCE_NAMES.into_iter().chain(["as", "as_written", "join"]);
    let Some(other) = names.find(|name| *name != list && key.has("", name)) else { return Some(()) };
    key.refuse(other, format!("cannot stand beside `{list}`"))
        .accepted(format!("`lower` and `pattern` beside `{list}`"))
        .because("the list has all places of the key")
        .remedy("move it into an entry of the list");
    None
}

/// `pattern` and `lower`, which make the key of a place's value.
struct ValueChanges {
    pattern: Option<KeyPattern>,
    is_lower: bool,
}

impl ValueChanges {
    fn read(key: &Section<'_>) -> Self {
        let accepted = "a regular expression with one group, like `^user-(\\d+)`, without look-around and backreferences";
        let mut changes =
            Self { pattern: key.parsed("pattern", accepted, "the group is the key"), is_lower: false };
        key.flag(
            "lower",
            &mut changes.is_lower,
            "`true` makes one key of all spellings in upper and lower case",
        );
        changes
    }

    /// The proxy writes a sticky cookie itself, so that stays as it is.
    fn apply(&self, mut source: KeySource) -> KeySource {
        if matches!(source, KeySource::Sticky(_)) {
            return source;
        }
        if let Some(pattern) = &self.pattern {
            source = KeySource::Matched(Box::new(source), pattern.clone());
        }
        if self.is_lower { KeySource::Lower(Box::new(source)) } else { source }
    }
}

fn read_source(
    key: &Section<'_>,
    matching: Option<&RouteMatch>,
    former_proxy: Option<ProxyRing>,
) -> Option<KeySource> {
    let source_names: Vec<&str> = SOURCE_NAMES.into_iter().filter(|name| key.field(name).is_some()).collect();
    let because = "each entry names one place; several places are written as a list, in the order in which they are tried";
    let [source] = source_names.as_slice() else {
        let (message, remedy) = match source_names.as_slice() {
            [] => (
                "names no place of the key".to_owned(),
                "write for example `key: { path: key }` for a `{key}` in the path".to_owned(),
            ),
            several => (
                format!("names {} places of the key: {}", several.len(), several.join(", ")),
                format!(
                    "write `key: [ {{ {}: … }}, {{ {}: … }} ]` to try one after the other",
                    several[0], several[1]
                ),
            ),
        };
        key.refuse(source_names.get(1).copied().unwrap_or(""), message)
            .accepted(ACCEPTED)
            .because(because)
            .remedy(remedy);
        return None;
    };
    let key_source = match *source {
        "host" => read_flag(key, source, KeySource::Host)?,
        "target" => read_flag(key, source, KeySource::Target)?,
        "client" => read_flag(key, source, KeySource::Client)?,
        "conversation" => read_flag(key, source, KeySource::Conversation)?,
        "json" => KeySource::Json(key.parsed(
            source,
            "a JSON pointer like `/user/id`",
            "this member of the body is the key",
        )?),
        "header" => key.parsed("header", "a header name", because).map(KeySource::Header)?,
        "path" => KeySource::Path(segment(key, matching)?),
        "sticky_cookie" => KeySource::Sticky(sticky::read(key)?),
        "token" => KeySource::Token(read_name(key, source)?),
        "certificate" => {
            let names = [("uri", Uri), ("dns", Dns), ("common_name", CommonName)];
            KeySource::Certificate(key.choice(source, &names, "this name in the certificate is the key")?)
        }
        "query" => KeySource::Query(read_name(key, source)?),
        _ => KeySource::Cookie(read_name(key, source)?),
    };
    let because = "`sent` takes the bytes that the client sent, as nginx and HAProxy do; `decoded` makes all spellings of a value one key";
    let is_sent = key.choice("as", &[("decoded", false), ("sent", true)], because);
    if is_sent.is_some() {
        return read_spelled(key, source, key_source, is_sent == Some(true));
    }
    let mut as_written = false;
    let because = "it keeps the plus, quotes and final dot of keys, so that data already stored under such keys keeps its owners";
    key.flag("as_written", &mut as_written, because);
    if let (false, Some(ring)) = (as_written, former_proxy) {
        key_of_former_proxy::warn_of_encoded_values(key, ring, &key_source);
    }
    match (as_written, &key_source) {
        (false, _) => Some(key_source),
        (true, KeySource::Query(_) | KeySource::Cookie(_) | KeySource::Host) => {
            Some(KeySource::AsWritten(Box::new(key_source)))
        }
        (true, _) => {
            key.refuse("as_written", format!("has no effect with `{source}`"))
                .accepted("with `query`, `cookie` or `host`")
                .because("only these are written in more than one way")
                .remedy("take it out");
            None
        }
    }
}

/// The source for `as: sent` or `as: decoded`.
fn read_spelled(key: &Section<'_>, source: &str, key_source: KeySource, is_sent: bool) -> Option<KeySource> {
    let refuse = |at: &str, message: String| {
        key.refuse(at, message)
            .accepted("`as` beside `query`, `cookie` or `path`, without `as_written`")
            .because("other keys are never decoded")
            .remedy("take it out");
        None
    };
    if key.field("as_written").is_some() {
        return refuse("as_written", "cannot be used together with `as`".to_owned());
    }
    match key_source {
        KeySource::Query(_) | KeySource::Cookie(_) | KeySource::Path(_) if is_sent => {
            Some(KeySource::AsSent(Box::new(key_source)))
        }
        KeySource::Query(_) | KeySource::Cookie(_) | KeySource::Path(_) => Some(key_source),
        _ => refuse("as", format!("has no effect with `{source}`")),
    }
}

/// Reads a place without a name, such as `host: true`.
fn read_flag(key: &Section<'_>, name: &str, source: KeySource) -> Option<KeySource> {
    let mut is_set = true;
    key.flag(name, &mut is_set, "a route needs a place for its key");
    if !is_set {
        key.refuse(name, "is `false`, and no other place of the key is named")
            .accepted("true")
            .because("a route needs a place for its key")
            .remedy(format!("write `{name}: true`, or another place"));
    }
    is_set.then_some(source)
}

/// Reads the name of a path segment, query parameter or cookie.
fn read_name(key: &Section<'_>, source: &str) -> Option<String> {
    let (text, _) = key.text(source)?;
    if !text.is_empty() {
        return Some(text.to_owned());
    }
    key.refuse(source, "is empty")
        .accepted("a name")
        .because("the key is found by it")
        .remedy(format!("write `{source}: NAME` with the name under which requests have the key"));
    None
}

/// Reads the name of a path segment, which `match.path` must contain.
fn segment(key: &Section<'_>, matching: Option<&RouteMatch>) -> Option<String> {
    let segment = read_name(key, "path")?;
    let path = match matching {
        // `match` is invalid, which has already been reported.
        None => return None,
        Some(matching) => matching.path.as_ref(),
    };
    if path.is_some_and(|path| path.names(&segment)) {
        return Some(segment);
    }
    let name = echo(&segment);
    let (message, remedy) = match path {
        Some(path) if path.has_pattern() => (
            format!("a pattern of `match` has no group `{name}`"),
            format!("write `(?<{name}>…)` into each pattern"),
        ),
        Some(path) => (
            format!("the path `{path}` has no segment `{{{name}}}`"),
            format!("write `{{{name}}}` into `match.path`, or name a segment that is there"),
        ),
        None => (
            "the key is taken from the path, and `match` has no `path`".to_owned(),
            format!("add `match: {{ path: \"/…/{{{name}}}\" }}`"),
        ),
    };
    key.refuse("path", message)
        .accepted("the name of a `{segment}` of `match.path`")
        .because("every request of this route would get 400: no key")
        .remedy(remedy);
    None
}

/// Refuses places after `sticky_cookie`, and warns of places after `target` or `client`. Every request has one of these,
/// so later places are never used.
fn check_order(field: &Field<'_>, sources: &[KeySource]) -> Option<()> {
    let before_last = sources.split_last().map_or(&[][..], |(_, before)| before);
    if before_last.iter().any(|source| matches!(source, KeySource::Sticky(_))) {
        field
            .refuse("`sticky_cookie` is not the last place")
            .accepted("`sticky_cookie` as the last place")
            .because("only requests without another key get the cookie")
            .remedy("move it to the end");
        return None;
    }
    let is_always_present = |source: &KeySource| matches!(source, KeySource::Target | KeySource::Client);
    let Some(index) = sources.iter().position(is_always_present).filter(|index| index + 1 < sources.len())
    else {
        return Some(());
    };
    field
        .warn(format!("the places after {} are never used", sources[index]))
        .accepted("`target` or `client` as the last place")
        .because("every request has one")
        .remedy("move it to the end");
    Some(())
}

/// Refuses a key in the body for storage nodes, which must find the key in the head.
pub(super) fn check_body(item: &Field<'_>, route: &RouteOptions, routing: &RoutingOptions) {
    let policy = &route.policy;
    let has_storage_nodes = !policy.has_pool() && !routing.headers.plain_backends;
    if has_storage_nodes && route.key.has_body() {
        item.refuse("a key in the body cannot be used with the nodes of `gossip`")
            .accepted("`json` and `conversation` for `backends` or a pool")
            .because("a storage node reads the key from the path")
            .remedy("take the key from the path");
    }
}

/// Reads `part:` of a route's key or of a node.
pub(super) fn part(parent: &Section<'_>) -> Option<KeyPart> {
    let section = parent.section("part", &["until", "between"])?;
    let because = "keys with the same part stay together in one partition";
    let between = section.field("between").map(|field| {
        let texts: Vec<_> = field.items(2).iter().filter_map(|item| item.text()).map(str::to_owned).collect();
        <[String; 2]>::try_from(texts).ok()
    });
    let until = section.text("until").map(|(text, _)| text.to_owned());
    let refuse = |at: &str, message: &str| {
        section
            .refuse(at, message)
            .accepted("`until: \":\"` or `between: [\"{\", \"}\"]`, with texts that are not empty")
            .because(because)
            .remedy("write one of the two");
        None
    };
    match (until, between) {
        (Some(_), Some(_)) => refuse("between", "cannot be used together with `until`"),
        (None, None) => refuse("", "says neither `until` nor `between`"),
        (Some(end), None) if end.is_empty() => refuse("until", "is empty"),
        (Some(end), None) => Some(KeyPart::Until(end)),
        (None, Some(Some([start, end]))) if !start.is_empty() && !end.is_empty() => {
            Some(KeyPart::Between(start, end))
        }
        (None, Some(_)) => refuse("between", "is not two texts"),
    }
}
