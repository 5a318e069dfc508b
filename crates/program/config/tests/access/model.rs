//! Requests and `match` sections, with a meaning that does not rely on the proxy's code.

use std::fmt;

use ringway_base::Rng;

/// Paths as their backends understand them.
const PATHS: [&str; 16] = [
    "/",
    "/admin",
    "/admin/login",
    "/admin/users",
    "/admin/users.json",
    "/admin/static/a.css",
    "/api/admin/users",
    "/api/users",
    "/api/users.json",
    "/login",
    "/shop/site.css",
    "/t/acme/admin/users",
    "/t/acme/users",
    "/t/zeta/users",
    "/users",
    "/users/7",
];

/// A setting for the path, and the paths that it means.
type PathSetting = (&'static str, fn(&str) -> bool);

const PATH_SETTINGS: [PathSetting; 12] = [
    ("path: '/admin/**'", |path| is_below(path, "/admin")),
    ("path: '/admin/**', ignore_case: true", |path| is_below(path, "/admin")),
    ("path: /admin/login", |path| path == "/admin/login"),
    ("path: '/admin/{page}'", |path| path.starts_with("/admin/") && path.matches('/').count() == 2),
    ("path: '/api/**'", |path| is_below(path, "/api")),
    ("path: '/api/admin/**'", |path| is_below(path, "/api/admin")),
    ("path: [/login, '/users/{id}']", |path| path == "/login" || path == "/users/7"),
    ("path: '/{part}/users'", |path| path.ends_with("/users") && path.matches('/').count() == 2),
    ("path: '/t/{id}/admin/**'", |path| is_below(path, "/t/acme/admin")),
    (r"pattern: '\.(css|json)$'", |path| matches!(path.rsplit_once('.'), Some((_, "css" | "json")))),
    (r"pattern: '^/admin/static/.*\.css$'", |path| path == "/admin/static/a.css"),
    ("pattern: '^/admin(/|$)'", |path| is_below(path, "/admin")),
];

fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub(crate) fn pick<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.index(items.len())]
}

pub(crate) fn one_in(rng: &mut Rng, count: u64) -> bool {
    rng.below(count) == 0
}

pub(crate) fn shuffle<T>(rng: &mut Rng, items: &mut [T]) {
    for end in (1..items.len()).rev() {
        items.swap(end, rng.index(end + 1));
    }
}

/// A request as a backend understands it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Meaning {
    pub(crate) path: &'static str,
    method: &'static str,
    host: &'static str,
    canary: Option<&'static str>,
    action: Option<&'static str>,
}

const METHODS: [&str; 2] = ["GET", "POST"];
const HOSTS: [&str; 2] = ["www.example", "inner.example"];
const CANARIES: [Option<&str>; 3] = [None, Some("1"), Some("0")];
const ACTIONS: [Option<&str>; 3] = [None, Some("view"), Some("delete")];

/// A request as a client sends it.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) method: &'static str,
    pub(crate) target: String,
    pub(crate) headers: Vec<(&'static str, String)>,
}

impl Meaning {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        Self {
            path: pick(rng, &PATHS),
            method: pick(rng, &METHODS),
            host: pick(rng, &HOSTS),
            canary: pick(rng, &CANARIES),
            action: pick(rng, &ACTIONS),
        }
    }

    /// Every meaning that there is.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..PATHS.len() * 36).map(|number| Self {
            method: METHODS[number % 2],
            host: HOSTS[number / 2 % 2],
            canary: CANARIES[number / 4 % 3],
            action: ACTIONS[number / 12 % 3],
            path: PATHS[number / 36],
        })
    }

    /// The usual spelling.
    pub(crate) fn plain(&self) -> Request {
        let query = self.action.map(|action| format!("?action={action}")).unwrap_or_default();
        let mut headers = vec![("host", self.host.to_owned())];
        headers.extend(self.canary.map(|value| ("x-canary", value.to_owned())));
        Request { method: self.method, target: format!("{}{query}", self.path), headers }
    }

    /// A spelling that some common server understands in this way.
    pub(crate) fn spelled(&self, rng: &mut Rng) -> Request {
        let mut request = self.plain();
        let mut query = request.target.split_off(self.path.len());
        request.target = spelled_path(rng, self.path, true);
        // Some servers take the first value of a name, and others the last one.
        match (rng.below(12), self.action, self.canary) {
            (0, Some(_), _) => query += pick(rng, &["&action=view", "&action=delete", ";action=view"]),
            (1, Some(action), _) => {
                query = format!("?action={}&%61ction={action}", pick(rng, &["view", "delete"]))
            }
            (2, _, Some(_)) => request.headers.push(("x-canary", pick(rng, &["0", "1"]).to_owned())),
            (3, ..) => request.headers[0].1 = self.host.to_uppercase() + pick(rng, &[".", ":80"]),
            (4, ..) => {
                request.method = if self.method == "GET" { pick(rng, &["HEAD", "get"]) } else { "post" }
            }
            _ => {}
        }
        request.target += &query;
        request
    }
}

/// A path that Tomcat reads as `path`.
pub(crate) fn spelled_path(rng: &mut Rng, path: &str, may_have_parent: bool) -> String {
    const SEPARATORS: [&str; 7] = ["//", "/./", "%2F", "/;a=b/", "/%2e/", "/x/../", "/users/%2E%2e/"];
    let separators = if may_have_parent { &SEPARATORS[..] } else { &SEPARATORS[..5] };
    let mut spelled = String::new();
    for segment in path.split('/').skip(1) {
        let separator = if one_in(rng, 4) { pick(rng, separators) } else { "/" };
        if spelled.is_empty() && !separator.starts_with('/') {
            spelled.push('/');
        }
        spelled += separator;
        for letter in segment.chars() {
            spelled += &if one_in(rng, 15) { format!("%{:02x}", letter as u8) } else { letter.to_string() };
        }
    }
    spelled + if one_in(rng, 6) { pick(rng, &[";jsessionid=1", ";.css"]) } else { "" }
}

/// A `match` section.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Match {
    path: Option<PathSetting>,
    method: Option<&'static str>,
    host: Option<&'static str>,
    canary: Option<Condition>,
    action: Option<Condition>,
}

#[derive(Debug, Clone, Copy)]
enum Condition {
    Present(bool),
    Equal(&'static str),
}

impl Condition {
    fn random(rng: &mut Rng, values: &[Option<&'static str>]) -> Option<Self> {
        let condition = pick(rng, values).map_or_else(|| Self::Present(!one_in(rng, 3)), Self::Equal);
        one_in(rng, 5).then_some(condition)
    }

    fn is_met(self, value: Option<&str>) -> bool {
        match self {
            Self::Present(is_present) => value.is_some() == is_present,
            Self::Equal(text) => value == Some(text),
        }
    }

    fn in_yaml(self) -> String {
        match self {
            Self::Present(is_present) => is_present.to_string(),
            Self::Equal(text) => format!("'{text}'"),
        }
    }
}

impl Match {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        Self {
            path: (!one_in(rng, 5)).then(|| pick(rng, &PATH_SETTINGS)),
            method: one_in(rng, 6).then(|| pick(rng, &METHODS)),
            host: one_in(rng, 6).then(|| pick(rng, &HOSTS)),
            canary: Condition::random(rng, &CANARIES),
            action: Condition::random(rng, &ACTIONS),
        }
    }

    /// Whether the request fits, if its path is this one.
    pub(crate) fn fits(&self, request: &Meaning, path: &str) -> bool {
        self.path.is_none_or(|(_, means)| means(path))
            && self.method.is_none_or(|method| method == request.method)
            && self.host.is_none_or(|host| host == request.host)
            && self.canary.is_none_or(|it| it.is_met(request.canary))
            && self.action.is_none_or(|it| it.is_met(request.action))
    }
}

impl fmt::Display for Match {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let settings = [
            self.path.map(|(text, _)| text.to_owned()),
            self.method.map(|method| format!("method: {method}")),
            self.host.map(|host| format!("host: {host}")),
            self.canary.map(|it| format!("headers: {{ X-Canary: {} }}", it.in_yaml())),
            self.action.map(|it| format!("query: {{ action: {} }}", it.in_yaml())),
        ];
        write!(f, "{{ {} }}", settings.into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}
