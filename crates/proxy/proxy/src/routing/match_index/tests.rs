//! The index beside the plain search, which judges every route and every rule.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use http::{Extensions, HeaderMap, Method, Uri, header};
use ringway_base::Rng;
use ringway_choice::Reason;

use super::*;
use crate::options::{KeySource, RouteMatch, RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;
use crate::routing::front_door::{
    AccessControl, AccessRule, Applicant, ClientAddress, FrontDoor, RequestMatch, own_response,
};
use crate::routing::head;
use crate::routing::head::RoutingHead;
use crate::routing::key::Sender;
use crate::routing::matching::{self, Routes, ValueCondition};
use crate::routing::pattern::Pattern;
use crate::routing::rewrite::PathRewrite;

const FILES: u64 = 150;
const REQUESTS_PER_FILE: usize = 60;

/// The segments of templates. Requests have them, too.
const SEGMENTS: [&str; 12] =
    ["a", "a", "b", "Ab", "v1.0", "a.json", "Körbe", "a%20b", "a%2Fb", "%61", "5%", ""];
/// Further segments of requests: other spellings of the same texts, and a step of each reading.
const SPELLINGS: [&str; 26] = [
    "A",
    "aB",
    "%41b",
    "%u0061",
    "K%C3%B6rbe",
    "k%c3%b6rbe",
    "a%2fb",
    "a%2Ejson",
    "v1%2e0",
    "v1.0.xml",
    "a.x.y",
    "5%.x",
    "5%25",
    "K%C3%B6rbe.x",
    ".x",
    ".",
    "..",
    "%2e%2E",
    "a;x",
    "..;",
    "a\\b",
    "a%5Cb",
    "a.",
    "a%20",
    "a%0A",
    "other",
];
const PATTERNS: [&str; 10] =
    ["^/a/", "^/a/b$", "^/a", "^/Ab/(a|b)/", "^/(a|b)/a", "/b$", r"\.json$", "^/a%20b/", "^/%61/", "^//a/"];
const HOST_PATTERNS: [&str; 7] =
    ["a.test", "B.test.", "*.test", "*.a.test", "x.a.test", "[::1]", "localhost"];
const HOSTS: [&str; 13] = [
    "a.test",
    "A.TEST:80",
    "b.test.",
    "a.test..",
    "%61.test",
    "x.a.test",
    "y.x.a.test",
    ".test",
    "test",
    "xa.test",
    "[::1]:80",
    "localhost",
    "",
];
const METHODS: [&str; 5] = ["GET", "HEAD", "POST", "post", "OPTIONS"];
const PORTS: [u16; 3] = [0, 80, 81];
static VALUE_PATTERN: LazyLock<Pattern> = LazyLock::new(|| "^1".parse().unwrap());

#[test]
fn index_finds_every_entry_that_fits() {
    let patterns = compiled_patterns();
    let mut fitting_count = 0;
    let mut skipped_count = 0;
    for seed in 0..FILES {
        let rng = &mut Rng::new(seed);
        let all: Vec<_> = (0..8 + rng.index(130)).map(|_| random_match(rng, &patterns).matching).collect();
        let entries = all.iter().map(|it| IndexEntry { host: it.host.as_ref(), path: it.path.as_ref() });
        let index = MatchIndex::new(entries).unwrap();
        for _ in 0..REQUESTS_PER_FILE {
            let host = head::without_port(pick(rng, &HOSTS));
            let path = random_path(rng);
            let found = Some(index.lookup(host, &path));
            let candidates: BTreeSet<_> = Candidates { range: 0..all.len(), found }.collect();
            skipped_count += all.len() - candidates.len();
            for (position, entry) in all.iter().enumerate() {
                let fits_host =
                    entry.host.as_ref().is_none_or(|it| host.is_some_and(|host| it.matches(host)));
                if fits_host && entry.path.as_ref().is_none_or(|it| it.matches(&path)) {
                    assert!(candidates.contains(&position), "seed {seed}: {host:?} {path} misses {entry:?}");
                    fitting_count += 1;
                }
            }
        }
    }
    assert!(
        fitting_count > 10_000 && skipped_count > 100_000,
        "{fitting_count} fit, {skipped_count} skipped"
    );
}

#[test]
fn index_and_plain_search_give_the_same_route_and_the_same_verdict() {
    let patterns = compiled_patterns();
    let mut statuses = BTreeSet::new();
    let mut routes = BTreeSet::new();
    for seed in 0..FILES {
        let rng = &mut Rng::new(seed);
        let options = Arc::new(random_options(rng, &patterns));
        let indexed = AccessControl::new(Arc::clone(&options));
        let mut plain = AccessControl::new(options);
        assert!(plain.route_index.take().is_some());
        for list in [&mut plain.rules.of_file, &mut plain.rules.of_guards, &mut plain.rules.of_routing] {
            list.index = None;
        }
        for _ in 0..REQUESTS_PER_FILE {
            let request = Request::random(rng);
            let expected = request.outcome(&plain);
            assert_eq!(request.outcome(&indexed), expected, "seed {seed}: {request:?}");
            routes.extend(expected.route);
            statuses.insert(expected.own_response.map(|own| own.status));
        }
    }
    assert!(routes.len() > 50, "only the routes {routes:?} were taken");
    assert!([None, Some(400), Some(403), Some(404)].iter().all(|it| statuses.contains(it)), "{statuses:?}");
}

#[test]
fn one_of_a_thousand_routes_is_judged() {
    let shapes = [
        ("/service-N/**", None, "/service-999/a"),
        ("/api/v1/{tenant}/thing-N/{id}", None, "/api/v1/acme/thing-999/7"),
        ("/shop.ServiceN/{method}", None, "/shop.Service999/Get"),
        ("/K%C3%B6rbe-N/**", None, "/K%c3%b6rbe-999/a"),
        ("/api/**", Some("site-N.example"), "/api/a"),
        ("/api/**", Some("*.site-N.example"), "/api/a"),
    ];
    for (path, host, target) in shapes {
        let routes = (0..1_000).map(|number| route(number, numbered_match(number, path, host))).collect();
        let access = AccessControl::new(Arc::new(RoutingOptions { routes, ..RoutingOptions::default() }));
        let request = Request::get(&host.unwrap_or("a.test").replace('N', "999").replace('*', "a.b"), target);
        assert_eq!(Vec::from_iter(access.routes().candidates(request.head())), [999], "{path} {host:?}");
        assert_eq!(request.outcome(&access).route, Ok(999), "{path} {host:?}");
        assert_eq!(access.routes().candidates(Request::get("a.test", "/api/v1").head()).count(), 0, "{path}");
    }
}

#[test]
fn routes_and_rules_outside_the_lookup_are_not_judged() {
    let access_with = |path: fn(usize) -> &'static str| {
        let matches = || (0..1_000).map(|number| numbered_match(number, path(number), None));
        let rule = |matching| AccessRule {
            requests: RequestMatch { matching, ..RequestMatch::default() },
            requires_certificate: true,
            ..AccessRule::default()
        };
        AccessControl::new(Arc::new(RoutingOptions {
            routes: matches().enumerate().map(|(number, matching)| route(number, matching)).collect(),
            access_rules: matches().map(rule).collect(),
            ..RoutingOptions::default()
        }))
    };
    let request = Request::get("a.test", "/service-999/a");
    // All entries but the first one fit. The index of other entries names only the last one.
    let mut access = access_with(|number| if number == 0 { "/other" } else { "/**" });
    let AccessControl { route_index, rules, .. } = access_with(|_| "/service-N/**");
    access.route_index = route_index;
    access.rules.of_file.index = rules.of_file.index;
    let outcome = request.outcome(&access);
    assert_eq!(outcome.route, Ok(999));
    let cause = outcome.own_response.unwrap().cause;
    assert!(cause.starts_with("front_door.rules[999] "), "{cause}");
}

#[test]
fn list_beyond_the_capacity_is_searched_without_an_index() {
    for count in [Positions::CAPACITY, Positions::CAPACITY + 1] {
        let routes = (0..count).map(|number| route(number, numbered_match(number, "/N/**", None))).collect();
        let access = AccessControl::new(Arc::new(RoutingOptions { routes, ..RoutingOptions::default() }));
        let request = Request::get("a.test", &format!("/{}", count - 1));
        assert_eq!(request.outcome(&access).route, Ok(count - 1));
        let after_last = Routes { first: count, ..access.routes() };
        assert_eq!(matching::first_match(after_last, request.head(), 80), Err(Reason::NoRoute));
    }
}

#[derive(Debug)]
struct Request {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    port: u16,
    is_trusted: bool,
    has_certificate: bool,
}

#[derive(Debug, PartialEq)]
struct Outcome {
    route: Result<usize, Reason>,
    /// The status, and the cause with the deciding rule or route and its path.
    own_response: Option<crate::routing::key::OwnResponse>,
}

impl Request {
    fn get(host: &str, target: &str) -> Self {
        Self {
            method: Method::GET,
            uri: target.parse().unwrap(),
            headers: HeaderMap::from_iter([(header::HOST, host.parse().unwrap())]),
            port: 80,
            is_trusted: false,
            has_certificate: false,
        }
    }

    fn random(rng: &mut Rng) -> Self {
        let too_long = "x".repeat(SEARCHED_BYTES_MAX + 1);
        let origin = pick(rng, &["", "", "", "", "http://x.a.test"]);
        let query = pick(rng, &["", "", "?q=1", "?q=2&q=1", "?r=1;q=1"]);
        let target = match rng.below(60) {
            0 => "*".to_owned(),
            1 => format!("{}/{too_long}", random_path(rng)),
            _ => format!("{origin}{}{query}", random_path(rng)),
        };
        let mut request = Self::get(pick(rng, &HOSTS), &target);
        for _ in 0..rng.below(3) {
            let value = if one_in(rng, 20) { &too_long } else { pick(rng, &["1", "2"]) };
            request.headers.append("x-role", value.parse().unwrap());
        }
        request.method = pick(rng, &METHODS).parse().unwrap();
        if request.method == Method::OPTIONS {
            request.headers.insert(header::ORIGIN, "https://a.test".parse().unwrap());
            request.headers.insert(header::ACCESS_CONTROL_REQUEST_METHOD, "GET".parse().unwrap());
            request.headers.insert(header::ACCESS_CONTROL_REQUEST_HEADERS, "x-role".parse().unwrap());
        }
        request.port = pick(rng, &PORTS);
        request.is_trusted = one_in(rng, 3);
        request.has_certificate = one_in(rng, 3);
        request
    }

    fn head(&self) -> RoutingHead<'_> {
        RoutingHead { method: &self.method, uri: &self.uri, headers: &self.headers }
    }

    fn outcome(&self, access: &AccessControl) -> Outcome {
        let head = self.head();
        let route = matching::first_match(access.routes(), head, self.port).map(|(route, _)| route);
        let applicant = Applicant {
            head,
            sender: &Sender { address: &|| None, port: self.port, extensions: &Extensions::new() },
            address: if self.is_trusted {
                ClientAddress::PassingEveryList
            } else {
                ClientAddress::PassingNoList
            },
            has_certificate: self.has_certificate,
            route: route.ok(),
            key: Some(&[]),
        };
        Outcome { route, own_response: own_response(access, &applicant) }
    }
}

fn route(number: usize, matching: RouteMatch) -> RouteOptions {
    let name = format!("r{number}");
    RouteOptions { name, matching, key: KeySource::Unkeyed, ..RouteOptions::path("/{key}", "key").unwrap() }
}

/// `number` replaces each `N`.
fn numbered_match(number: usize, path: &str, host: Option<&str>) -> RouteMatch {
    let numbered = |text: &str| text.replace('N', &number.to_string());
    RouteMatch {
        path: Some(numbered(path).parse().unwrap()),
        host: host.map(|host| numbered(host).parse().unwrap()),
        method: None,
    }
}

fn random_options(rng: &mut Rng, patterns: &[PathTemplate]) -> RoutingOptions {
    let everybody = || vec!["0.0.0.0/0".parse().unwrap()];
    // A file without conditions and patterns takes another branch of the search.
    let has_conditions = !one_in(rng, 4);
    let mut options = RoutingOptions { routes: Vec::new(), ..RoutingOptions::default() };
    for number in 0..8 + rng.index(70) {
        let RequestMatch { matching, conditions } =
            random_match(rng, if has_conditions { patterns } else { &[] });
        let mut route = route(number, matching);
        let mut policy =
            RoutePolicy { pool: Some(pick(rng, &["a", "b"]).to_owned()), ..RoutePolicy::default() };
        if has_conditions {
            policy.conditions = conditions;
        }
        if one_in(rng, 4) {
            policy.front_door = Some(FrontDoor { deny: everybody(), ..FrontDoor::default() });
        } else if one_in(rng, 10) {
            let path: PathTemplate = "/b/{rest...}".parse().unwrap();
            policy.rewrite = Some(PathRewrite::new("/{rest}", Some(&path), 1 << 16).unwrap());
            route.matching.path = Some(path);
        }
        options.routes.push(RouteOptions { policy, ..route });
    }
    // Many rules with one demand leave some clients without an objection for long.
    let certificate_share = pick(rng, &[2, 30]);
    for _ in 0..pick(rng, &[0, 8, 20, 70]) {
        let requires_certificate = one_in(rng, certificate_share);
        options.access_rules.push(AccessRule {
            requests: random_match(rng, patterns),
            exceptions: (0..rng.below(2)).map(|_| random_match(rng, patterns)).collect(),
            allow: None,
            deny: if requires_certificate { Vec::new() } else { everybody() },
            requires_certificate,
        });
    }
    options
}

fn random_match(rng: &mut Rng, patterns: &[PathTemplate]) -> RequestMatch {
    let mut it = RequestMatch::default();
    if !one_in(rng, 30) {
        let list = (0..pick(rng, &[1, 1, 1, 2, 3])).map(|_| random_template(rng, patterns));
        it.matching.path = list.reduce(PathTemplate::or);
    }
    let hosts = (0..pick(rng, &[0, 0, 1, 1, 2])).map(|_| pick(rng, &HOST_PATTERNS).parse().unwrap());
    it.matching.host = hosts.reduce(HostPattern::or);
    let value = match rng.below(4) {
        0 => ValueCondition::Present,
        1 => ValueCondition::Absent,
        2 => ValueCondition::Equal("1".to_owned()),
        _ => ValueCondition::Matching(VALUE_PATTERN.clone()),
    };
    match rng.below(10) {
        0 => it.matching.method = Some(Method::GET),
        1 => it.conditions.methods = vec![Method::HEAD, Method::POST],
        2 => it.conditions.ports = vec![80],
        3 => it.conditions.headers = vec![("x-role".parse().unwrap(), value)],
        4 => it.conditions.query = vec![("q".to_owned(), value)],
        _ => {}
    }
    it
}

fn random_template(rng: &mut Rng, patterns: &[PathTemplate]) -> PathTemplate {
    if !patterns.is_empty() && one_in(rng, 8) {
        return patterns[rng.index(patterns.len())].clone();
    }
    let mut text = String::new();
    for depth in 0..=rng.below(3) {
        let named = format!("{{part{depth}}}");
        text.push('/');
        text.push_str(if one_in(rng, 5) { &named } else { pick(rng, &SEGMENTS) });
    }
    text.push_str(pick(rng, &["", "", "/", "/**", "/{rest...}"]));
    let mut template: PathTemplate = text.parse().unwrap();
    for loosen in
        [PathTemplate::ignoring_case, PathTemplate::ignoring_final_slash, PathTemplate::ignoring_suffix]
    {
        if one_in(rng, 4) {
            template = loosen(template);
        }
    }
    template
}

fn compiled_patterns() -> Vec<PathTemplate> {
    let in_both_modes =
        |text| [false, true].map(|ignores_case| PathTemplate::pattern(text, ignores_case).unwrap());
    PATTERNS.into_iter().flat_map(in_both_modes).collect()
}

fn random_path(rng: &mut Rng) -> String {
    let mut path = String::new();
    for _ in 0..=rng.below(4) {
        path.push('/');
        path.push_str(if one_in(rng, 3) { pick(rng, &SPELLINGS) } else { pick(rng, &SEGMENTS) });
    }
    path
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.index(choices.len())]
}

fn one_in(rng: &mut Rng, count: u64) -> bool {
    rng.below(count) == 0
}
