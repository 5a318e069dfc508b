//! `front_door:`, and the same settings in a route: what the proxy does itself before and after it forwards a request.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode, header};
use ipnet::IpNet;
use ringway_proxy::{
    Cors, Exemption, FixedAnswer, FrontDoor, HeaderChange, HeaderTemplate, PathTemplate, RateLimit,
    RateLimitSubject, is_protected_header,
};

use crate::problem::{Severity, echo};
use crate::section::{Field, Section};

/// The settings that all routes together can have, and each route.
pub(super) const KEYS: [&str; 7] = ["request", "response", "allow", "deny", "rate_limit", "body_max", "cors"];

/// Largest number of headers, origins or methods in one setting.
const ITEMS_MAX: usize = 64;
const NETWORKS_MAX: usize = 1_024;
const RATE_LIMITS_MAX: usize = 4;
pub(super) const REFUSED: &str = "clients that are denied, or are not allowed, get 403";
/// The usual variables of nginx that have no `_` in their names.
const NGINX_VARIABLES: [&str; 6] = ["host", "scheme", "uri", "args", "hostname", "status"];
const NGINX_STARTS: [&str; 7] = ["remote_", "http_", "proxy_", "request_", "server_", "ssl_", "connection_"];
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3_600);

/// `front_door:` at the top of the file.
pub(super) fn section<'t>(root: &Section<'t>) -> Option<Section<'t>> {
    root.section("front_door", &[&KEYS[..], &["rules"]].concat())
}

/// Reads the settings of that section, except its rules.
pub(super) fn of_all(section: &Section<'_>) -> FrontDoor {
    read(section, None)
}

/// Whether a route has a setting that refuses or limits requests.
pub(super) fn has_guard(route: &Section<'_>) -> bool {
    let settings = ["allow", "deny", "answer", "rate_limit", "body_max"].map(|setting| ("", setting));
    let mut all =
        settings.into_iter().chain([("request", "set"), ("request", "remove"), ("key", "certificate")]);
    all.any(|(section, setting)| route.has(section, setting))
}

/// Reads the settings in a route. `None` if it has none of them.
pub(super) fn of_route(
    route: &Section<'_>,
    path: Option<&PathTemplate>,
    all: Option<&FrontDoor>,
) -> Option<FrontDoor> {
    let mut door = FrontDoor { answer: answer(route), exemptions: exemptions(route), ..read(route, path) };
    if let Some(all) = all.filter(|all| all.admits_anybody() && door.admits_anybody())
        && !door.behind(all).admits_anybody()
    {
        route
            .warn(
                if door.allow.is_empty() { "deny" } else { "allow" },
                "admits no client, together with `front_door`",
            )
            .accepted("lists that some address passes")
            .because("a client must pass the lists of `front_door` and those of its route")
            .remedy("add `exempt: [allow, deny]` to the route");
    }
    let because = "`true` serves requests at `listen.plain` instead of redirecting them";
    route.flag("allow_plain", &mut door.allows_plain, because);
    let sets_location = door.response.iter().any(|change| change.name() == header::LOCATION);
    let is_redirect = |answer: &FixedAnswer| matches!(answer.status.as_u16(), 301..=303 | 307 | 308);
    if door.answer.as_ref().is_some_and(is_redirect) && !sets_location {
        route
            .warn("answer", "is a redirect without a target")
            .accepted("a header `Location` in the route")
            .because("clients do not know where to go")
            .remedy("add `response: { set: { Location: \"https://…\" } }`");
    }
    if !route.has("", "key") && door.rate_limits.iter().any(|limit| limit.subject() == RateLimitSubject::Key)
    {
        route
            .refuse("rate_limit", "counts by key, and the route has no `key`")
            .accepted("`by: client`, or a route with a key")
            .because("no request would count")
            .remedy("add `key:`");
    }
    (door != FrontDoor::default()).then_some(door)
}

fn read(section: &Section<'_>, path: Option<&PathTemplate>) -> FrontDoor {
    let request = section.section("request", &["set", "add", "remove"]);
    let mut door = FrontDoor {
        request: request.map(|request| header_changes(&request, path)).unwrap_or_default(),
        response: response_changes(section, path),
        allow: networks(section, "allow", REFUSED).into_iter().collect(),
        deny: networks(section, "deny", REFUSED).unwrap_or_default(),
        cors: cors(section),
        ..FrontDoor::default()
    };
    if section.is_left_empty("allow") {
        section
            .refuse("allow", "has no value")
            .accepted("a list of addresses and ranges")
            .because("a setting without a value counts as missing, so every client would be admitted")
            .remedy("list the addresses, or write `[0.0.0.0/0, \"::/0\"]` for all; `answer: { status: 403 }` refuses all");
    }
    warn_of_shut_door(section, &door);
    if let Some(field) = section.field("rate_limit") {
        let limits = if field.is_list() { field.items(RATE_LIMITS_MAX) } else { vec![field] };
        door.rate_limits = limits.iter().filter_map(rate_limit).map(Arc::new).collect();
    }
    let because = "a request with a longer body gets 413";
    if section
        .field("body_max")
        .is_some_and(|field| !field.is_list() && !field.is_mapping() && field.text() == Some("0"))
    {
        section
            .refuse("body_max", "`0` would refuse every body, while it means no limit in nginx")
            .accepted("a size with a unit, like `10MB`")
            .because(because)
            .remedy("for no limit, take the line out; to refuse every body, write `0B`");
    } else {
        section.optional_size("body_max", &mut door.body_bytes_max, 0..=1 << 50, because);
    }
    door
}

pub(super) fn warn_of_shut_door(section: &Section<'_>, door: &FrontDoor) {
    if !door.admits_anybody() {
        section
            .warn("deny", "covers every address of `allow`, so no client is admitted")
            .accepted("`allow` alone, which refuses all other clients")
            .because("`deny` counts first, unlike in nginx")
            .remedy("take `deny` out");
    }
}

fn exemptions(route: &Section<'_>) -> Vec<Exemption> {
    const NAMES: [(&str, Exemption); 4] = [
        ("allow", Exemption::Allow),
        ("deny", Exemption::Deny),
        ("rate_limit", Exemption::RateLimit),
        ("body_max", Exemption::BodyMax),
    ];
    let exemption = |item: &Field<'_>| {
        item.has_pattern("^(allow|deny|rate_limit|body_max)$");
        let text = item.text()?;
        let known = NAMES.iter().find(|(name, _)| *name == text);
        if known.is_none() {
            item.refuse(format!("`{}` is no list or limit of `front_door`", echo(text)))
                .accepted("`allow`, `deny`, `rate_limit` and `body_max`")
                .because("these settings of `front_door` do not hold for the route")
                .remedy("write for example `exempt: [allow]`");
        }
        known.map(|(_, exemption)| *exemption)
    };
    route
        .field("exempt")
        .iter()
        .flat_map(|field| field.items(NAMES.len()))
        .filter_map(|item| exemption(&item))
        .collect()
}

/// Reads `response`: one set of changes or a list of them, each for all statuses or for some.
fn response_changes(parent: &Section<'_>, path: Option<&PathTemplate>) -> Vec<HeaderChange> {
    let Some(field) = parent.field("response") else { return Vec::new() };
    let (fields, mut changes) =
        (if field.is_list() { field.items(ITEMS_MAX) } else { vec![field] }, Vec::new());
    for section in fields.iter().filter_map(|field| field.section(&["set", "add", "remove", "status"])) {
        let statuses = section.field("status").map(|field| {
            let because = "the headers are changed only in responses with these statuses";
            let items = if field.is_list() { field.non_empty_items(ITEMS_MAX, because) } else { vec![field] };
            items.iter().filter_map(|item| status_range(item, because)).collect::<Vec<_>>()
        });
        changes.extend(header_changes(&section, path).into_iter().map(|change| match &statuses {
            Some(statuses) => HeaderChange::ForStatus(statuses.clone(), Box::new(change)),
            None => change,
        }));
    }
    changes
}

fn status_range(field: &Field<'_>, because: &str) -> Option<RangeInclusive<u16>> {
    field.has_pattern("^[1-5]([0-9]{2}|[xX]{2})$");
    let text = field.text()?.to_ascii_lowercase();
    let [first, last] = ["00", "99"].map(|digits| text.replace("xx", digits).parse().ok());
    let range =
        first.zip(last).filter(|(first, _)| (100..600).contains(first)).map(|(first, last)| first..=last);
    if range.is_none() {
        field
            .refuse(format!("`{}` is no status", echo(&text)))
            .accepted("a status like `304`, or a class like `2xx`")
            .because(because)
            .remedy("write for example `status: [2xx, 304]`");
    }
    range
}

fn header_changes(section: &Section<'_>, path: Option<&PathTemplate>) -> Vec<HeaderChange> {
    let removed = section.field("remove").map(|field| field.items(ITEMS_MAX)).unwrap_or_default();
    let mut changes: Vec<_> =
        removed.iter().filter_map(|name| header_name(name, false)).map(HeaderChange::Remove).collect();
    for (key, is_set) in [("set", true), ("add", false)] {
        for entry in
            section.field(key).iter().flat_map(|field| field.entries(ITEMS_MAX, "`NAME: VALUE` lines"))
        {
            let (value, change) = (
                header_value(&entry.value, path),
                if is_set { HeaderChange::Set } else { HeaderChange::Add },
            );
            changes
                .extend(header_name(&entry.name, is_set).zip(value).map(|(name, value)| change(name, value)));
        }
    }
    changes
}

fn header_value(field: &Field<'_>, path: Option<&PathTemplate>) -> Option<HeaderTemplate> {
    let accepted = "a text in quotes, with `{client}`, `{host}`, `{scheme}`, `{request_id}`, `{target}`, `{path}`, \
                    `{query}`, `{certificate}` or a named segment of the route's path if needed";
    let template = field.parsed_by(
        |text| HeaderTemplate::in_route(text, path),
        accepted,
        "it is the value of the header",
    )?;
    let text = field.text()?;
    let has_nginx_variable = text.split('$').skip(1).any(|name| {
        let word = name.split(|it: char| !it.is_ascii_alphanumeric() && it != '_').next().unwrap_or_default();
        word.contains('_')
            || NGINX_VARIABLES.contains(&word)
            || (text.starts_with('$') && word.starts_with(char::is_lowercase))
    });
    if has_nginx_variable {
        // A secret can have a `$`, too.
        let is_certain =
            text.split('$').skip(1).any(|name| NGINX_STARTS.iter().any(|start| name.starts_with(start)))
                || text.strip_prefix('$').is_some_and(|name| NGINX_VARIABLES.contains(&name));
        field
            .report(if is_certain { Severity::Error } else { Severity::Warning }, "looks like a variable of nginx")
            .accepted(accepted)
            .because("it is sent as it is written")
            .remedy("write `{client}` for `$remote_addr`, `{host}` for `$host`, and `{target}` for `$request_uri`");
    } else if text.is_empty() {
        field
            .warn("sends a header with an empty value")
            .accepted(accepted)
            .because("an empty value removes the header in nginx, and not here")
            .remedy("to remove the header, name it in `remove`");
    }
    Some(template)
}

/// The name of a header that may be changed. A request needs exactly one `Host`, so that one may only be set.
fn header_name(field: &Field<'_>, is_set: bool) -> Option<HeaderName> {
    let name: HeaderName = field.parsed("the name of a header", "it says which header is changed")?;
    if name.as_str().contains('*') {
        field
            .refuse("`*` is no wildcard here")
            .accepted("the whole name of a header")
            .because("no header would match")
            .remedy("list each name");
    }
    if is_protected_header(&name) || (name == header::HOST && !is_set) {
        field
            .refuse(format!("`{name}` belongs to the connection, or the proxy writes it"))
            .accepted("another header; `Host` only in `set`")
            .because("the message would be broken, or be read differently by the two sides")
            .remedy("take it out");
        return None;
    }
    Some(name)
}

pub(super) fn networks(section: &Section<'_>, key: &str, because: &str) -> Option<Vec<IpNet>> {
    let items = section.field(key)?.non_empty_items(NETWORKS_MAX, because);
    let network = |item: &Field<'_>| match item.text()?.parse::<IpAddr>() {
        Ok(address) => Some(address.to_canonical().into()),
        Err(_) => item.parsed("an address, or a range like `10.0.0.0/8`", because).map(canonical_range),
    };
    Some(items.iter().filter_map(network).collect())
}

/// A range of IPv4 addresses that is written as `::ffff:10.0.0.0/104`, in the form in which clients' addresses are compared.
pub(super) fn canonical_range(range: IpNet) -> IpNet {
    let mapped = range.prefix_len().checked_sub(96).filter(|_| range.addr().to_canonical().is_ipv4());
    mapped.and_then(|length| IpNet::new(range.addr().to_canonical(), length).ok()).unwrap_or(range)
}

fn rate_limit(field: &Field<'_>) -> Option<RateLimit> {
    let section = field.section(&["requests", "per", "by", "except"])?;
    let because = "further requests get 429; to refuse all, write `answer: { status: 403 }`";
    section.required("requests", "a number of requests", because)?;
    let (mut requests, mut window) = (0_u32, SECOND);
    section.count("requests", &mut requests, 1..=u32::MAX.into(), because);
    section.time("per", &mut window, SECOND..=DAY, "the count begins anew after this time");
    if window.subsec_nanos() != 0 {
        section
            .refuse("per", "is not a whole number of seconds")
            .accepted("1s to 24h, in whole seconds")
            .because("the field `RateLimit-Policy` has seconds")
            .remedy("write for example `per: 2s`");
    }
    let choices = [("client", RateLimitSubject::Client), ("key", RateLimitSubject::Key)];
    let subject = section.choice("by", &choices, "each address or each key has a count of its own");
    let exempt =
        networks(&section, "except", "the requests of these clients do not count").unwrap_or_default();
    Some(RateLimit::new(subject.unwrap_or(RateLimitSubject::Client), requests, window).except(exempt))
}

fn cors(parent: &Section<'_>) -> Option<Cors> {
    let section =
        parent.section("cors", &["origins", "methods", "headers", "expose", "credentials", "max_age"])?;
    let because = "pages of these origins may read the responses";
    let origins =
        section.required("origins", "a list like `[\"https://app.example\"]`, or `[\"*\"]`", because)?;
    let origins: Vec<String> =
        origins.non_empty_items(ITEMS_MAX, because).iter().filter_map(origin).collect();
    let items = |key| section.field(key).map(|field| field.items(ITEMS_MAX)).unwrap_or_default();
    let names = |key| {
        items(key)
            .iter()
            .filter_map(|item| item.parsed("the name of a header", "browsers allow only these"))
            .collect()
    };
    let method =
        |item: &Field<'_>| item.parsed::<http::Method>("a method like `PUT`", "browsers allow only these");
    let mut cors = Cors {
        origins: Some(origins).filter(|origins| !origins.iter().any(|origin| origin == "*")),
        methods: items("methods")
            .iter()
            .filter_map(|item| method(item)?.as_str().to_ascii_uppercase().parse().ok())
            .collect(),
        headers: names("headers"),
        exposed: names("expose"),
        has_credentials: false,
        max_age: Duration::from_secs(600),
    };
    section.flag("credentials", &mut cors.has_credentials, "pages may then send the user's cookies");
    section.time(
        "max_age",
        &mut cors.max_age,
        Duration::ZERO..=DAY,
        "browsers keep the permission for this long",
    );
    if cors.has_credentials && cors.origins.is_none() {
        section
            .refuse("credentials", "cannot be used with the origin `*`")
            .accepted("named origins")
            .because("every site could act in the name of your users")
            .remedy("list the origins");
    }
    if cors.has_credentials && cors.exposed.iter().any(|name| name == "*") {
        section
            .warn("expose", "`*` exposes no header to a page that sends cookies")
            .accepted("the names of the headers")
            .because("browsers then take `*` for a name")
            .remedy("list the names");
    }
    Some(cors)
}

/// An origin as browsers send it.
fn origin(field: &Field<'_>) -> Option<String> {
    let text = field.text()?.trim_end_matches('/').to_ascii_lowercase();
    let is_plain = |rest: &str| {
        !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_graphic() && !b"/*".contains(&byte))
    };
    match text.split_once("://") {
        None if text == "*" => Some(text),
        Some((scheme, rest)) if is_plain(rest.strip_prefix("*.").unwrap_or(rest)) => {
            let usual_port = if scheme == "https" { ":443" } else { ":80" };
            Some(text.strip_suffix(usual_port).unwrap_or(&text).to_owned())
        }
        _ => {
            field
                .refuse(format!("`{}` is no origin", echo(&text)))
                .accepted("a scheme and a host without a path, with `*.` before the host for its subdomains; or `*` alone")
                .because("it is compared with the header `Origin`")
                .remedy("write for example `https://app.example`");
            None
        }
    }
}

fn answer(route: &Section<'_>) -> Option<FixedAnswer> {
    let section = route.section("answer", &["status", "body", "type"])?;
    let mut status = 200_u16;
    section.count("status", &mut status, 200..=599, "it is the status of the response");
    let body = section.text("body").map_or("", |(text, _)| text);
    if !body.is_empty() && matches!(status, 204 | 205 | 304) {
        section
            .refuse("body", format!("a response with the status {status} has no body"))
            .accepted("another status, or no `body`")
            .because("clients would not read it")
            .remedy("take it out");
    }
    let content_type =
        section.parsed("type", "a media type like `application/json`", "it is the `Content-Type`");
    Some(FixedAnswer {
        status: StatusCode::from_u16(status).ok()?,
        body: body.to_owned().into(),
        content_type: content_type.unwrap_or(HeaderValue::from_static("text/plain; charset=utf-8")),
    })
}
