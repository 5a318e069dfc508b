//! `match:` of a route or an access rule: which requests it is for.

use std::fmt::Display;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::str::FromStr;

use http::Method;
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::{HostPattern, PathTemplate, RouteConditions, RouteMatch, ValueCondition};

use crate::problem::{Severity, echo};
use crate::section::{Field, NamedEntry, Section};

/// Largest numbers of patterns in a file, of entries in another list, and of headers or parameters in a route.
const PATTERNS_MAX: usize = 256;
const ENTRIES_MAX: usize = 16;
const CONDITIONS_MAX: usize = 8;

const KEYS: [&str; 10] = [
    "path",
    "pattern",
    "host",
    "method",
    "port",
    "headers",
    "query",
    "ignore_case",
    "ignore_final_slash",
    "ignore_suffix",
];
const BECAUSE: &str = "it says which requests take the route";

/// What the requests of a `match` are chosen for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MatchUse {
    Route,
    GuardedRoute,
    Rule,
    Exception,
}

impl MatchUse {
    /// How bad it is if the `match` lacks requests that it is meant to have.
    fn severity(self) -> Severity {
        match self {
            Self::GuardedRoute | Self::Rule => Severity::Error,
            Self::Route | Self::Exception => Severity::Warning,
        }
    }
}

/// Reads `match` in the routes of one file, or in its rules.
pub(super) struct MatchReader {
    /// The ports of the listeners. 0 stands for any.
    ports: Vec<u16>,
    pattern_count: usize,
}

impl MatchReader {
    pub(super) fn new(edge: &EdgeOptions) -> Self {
        let listeners = [&edge.listen].into_iter().chain(&edge.listen_also).chain(&edge.listen_plain);
        Self { ports: listeners.map(SocketAddr::port).collect(), pattern_count: 0 }
    }

    /// `None` if a condition is invalid, because without that condition the route would match too many requests.
    pub(super) fn read(
        &mut self,
        route: &Section<'_>,
        usage: MatchUse,
    ) -> Option<(RouteMatch, RouteConditions)> {
        route.field("match").map_or_else(|| Some(Default::default()), |field| self.read_field(&field, usage))
    }

    /// Like [`Self::read`], for the value of `match` or of `except`.
    pub(super) fn read_field(
        &mut self,
        field: &Field<'_>,
        usage: MatchUse,
    ) -> Option<(RouteMatch, RouteConditions)> {
        let section = field.section(&KEYS)?;
        if usage == MatchUse::Exception {
            refuse_empty_conditions(&section);
        }
        let severity = usage.severity();
        let paths = self.paths(&section, usage);
        let hosts = one_or_list(&section, "host", ENTRIES_MAX, |field| host(field, severity));
        let methods = one_or_list(&section, "method", ENTRIES_MAX, |field| method(field, severity));
        let ports = one_or_list(&section, "port", ENTRIES_MAX, |field| self.port(field, severity));
        let (headers, query) = (self.conditions(&section, "headers"), self.conditions(&section, "query"));
        let mut methods = methods?;
        let matching = RouteMatch {
            path: paths?.into_iter().reduce(PathTemplate::or),
            host: hosts?.into_iter().reduce(HostPattern::or),
            method: if methods.len() == 1 { methods.pop() } else { None },
        };
        Some((matching, RouteConditions { methods, ports: ports?, headers: headers?, query: query? }))
    }

    /// Reads `path` or `pattern`.
    fn paths(&mut self, section: &Section<'_>, usage: MatchUse) -> Option<Vec<PathTemplate>> {
        let mut ignores_case = usage == MatchUse::Rule && !section.has("", "pattern");
        let mut ignores_final_slash = ignores_case;
        let mut ignores_suffix = false;
        section.flag("ignore_case", &mut ignores_case, "Express and other servers read `/Admin` as `/admin`");
        section.flag(
            "ignore_final_slash",
            &mut ignores_final_slash,
            "Express and other servers read `/login/` as `/login`",
        );
        section.flag("ignore_suffix", &mut ignores_suffix, "Rails reads `/login.json` as `/login`");
        if !section.has("", "pattern") {
            return one_or_list(section, "path", ENTRIES_MAX, |field| {
                let path = template(field, usage.severity())?;
                let path = if ignores_case { path.ignoring_case() } else { path };
                let path = if ignores_suffix { path.ignoring_suffix() } else { path };
                Some(if ignores_final_slash { path.ignoring_final_slash() } else { path })
            });
        }
        let conflicts = [
            ("path", section.has("", "path"), "take one of the two out"),
            ("ignore_final_slash", ignores_final_slash, "end the pattern with `/?$` instead"),
            ("ignore_suffix", ignores_suffix, r"end the pattern with `(\.[^/]*)?/?$` instead"),
        ];
        for (key, _, remedy) in conflicts.into_iter().filter(|(_, is_set, _)| *is_set) {
            section
                .refuse(key, "cannot stand beside `pattern`")
                .accepted("`ignore_case` beside `pattern`")
                .because("the pattern alone says which paths match")
                .remedy(remedy);
        }
        one_or_list(section, "pattern", PATTERNS_MAX, |field| {
            let path = self.pattern(field, |text| PathTemplate::pattern(text, ignores_case))?;
            check_spelling(field, &path.to_string(), usage.severity());
            Some(path)
        })
    }

    fn pattern<T, E: Display>(
        &mut self,
        field: &Field<'_>,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        self.pattern_count += 1;
        if self.pattern_count == PATTERNS_MAX + 1 {
            field
                .refuse("there are too many patterns")
                .accepted(format!("at most {PATTERNS_MAX} in the routes, and as many in the rules"))
                .because("a request may try all of them")
                .remedy("join some with `|`, or write them as `path`");
        }
        let accepted = "a regular expression in single quotes, without look-around and backreferences";
        let parse = |text: &str| parse(field.without_block_end(text));
        (self.pattern_count <= PATTERNS_MAX).then(|| field.parsed_by(parse, accepted, BECAUSE))?
    }

    fn port(&self, field: &Field<'_>, severity: Severity) -> Option<u16> {
        let port = field.parsed::<NonZeroU16>("a port from 1 to 65535", BECAUSE)?.get();
        if !self.ports.contains(&port) && !self.ports.contains(&0) {
            field
                .report(severity, format!("no listener has the port {port}"))
                .accepted("a port of `listen.data` or `listen.plain`; the port in `Host` does not count")
                .because("no request takes the route, or meets its guards")
                .remedy("correct the port, or add it to `listen.data`");
        }
        Some(port)
    }

    /// Reads `headers` or `query`.
    fn conditions<N: FromStr<Err: Display>>(
        &mut self,
        section: &Section<'_>,
        key: &str,
    ) -> Option<Vec<(N, ValueCondition)>> {
        let Some(field) = section.field(key) else { return Some(Vec::new()) };
        let accepted = "for each name a text, `true` (present), `false` (absent) or `{ pattern: … }`";
        let read = |NamedEntry { name, value }: &NamedEntry<'_>| {
            let condition = if value.is_mapping() {
                let pattern = value.section(&["pattern"])?.required("pattern", accepted, BECAUSE)?;
                ValueCondition::Matching(self.pattern(&pattern, str::parse)?)
            } else if value.is_list() {
                value
                    .refuse("a list stands here")
                    .accepted(accepted)
                    .because(BECAUSE)
                    .remedy("for one of several values, write `{ pattern: '^(a|b)$' }`");
                return None;
            } else {
                match (value.text()?, value.is_quoted()) {
                    ("true" | "True" | "TRUE", false) => ValueCondition::Present,
                    ("false" | "False" | "FALSE", false) => ValueCondition::Absent,
                    (text, _) => ValueCondition::Equal(value.without_block_end(text).to_owned()),
                }
            };
            Some((name.parsed("a name", BECAUSE)?, condition))
        };
        let conditions: Vec<_> = field.entries(CONDITIONS_MAX, accepted).iter().map(read).collect();
        conditions.into_iter().collect()
    }
}

/// Reads a setting with one value or a list. A missing setting has no values. `None` if a value is invalid.
fn one_or_list<T>(
    section: &Section<'_>,
    key: &str,
    max: usize,
    read: impl FnMut(&Field<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let Some(field) = section.field(key) else { return Some(Vec::new()) };
    let items = if field.is_list() { field.non_empty_items(max, BECAUSE) } else { vec![field] };
    let values: Vec<T> = items.iter().filter_map(read).collect();
    (!values.is_empty() && values.len() == items.len()).then_some(values)
}

/// A condition without a value counts as missing, as after an empty variable.
fn refuse_empty_conditions(exception: &Section<'_>) {
    for key in KEYS.into_iter().filter(|key| exception.is_left_empty(key)) {
        exception
            .refuse(key, "has no value")
            .accepted("a value for each condition of an exception")
            .because("a setting without a value counts as missing, so the exception would free more requests than meant")
            .remedy("write the value, or take the line out");
    }
}

fn template(field: &Field<'_>, severity: Severity) -> Option<PathTemplate> {
    field.has_pattern("^/");
    let is_pattern = field.text()?.contains(['(', '|', '^', '$']);
    let accepted = match is_pattern {
        true => "a regular expression under `pattern`, or a path like `/kv/{key}`",
        false => "a path like `/kv/{key}`, `/blobs/{object...}` or `/tenants/{tenant}/**`",
    };
    let path = field.parsed(accepted, BECAUSE)?;
    if is_pattern {
        // OData has paths like `/$batch`.
        let is_usual = !field.text()?.contains(['(', '|', '^']) && !field.text()?.ends_with('$');
        let severity = if is_usual { Severity::Warning } else { severity };
        report_foreign_pattern(
            field,
            severity,
            "write `{id}` for `:id(…)`, and a regular expression under `pattern`",
        );
    }
    Some(path)
}

fn host(field: &Field<'_>, severity: Severity) -> Option<HostPattern> {
    field.has_pattern("^[^:/ ]+$");
    let host = field.parsed("a host like `shop.example` or `*.example`, without a port", BECAUSE)?;
    if field.text()?.starts_with('.') {
        report_foreign_pattern(field, severity, "write `*.example` for `.example`, in a list with `example`");
    }
    Some(host)
}

fn report_foreign_pattern(field: &Field<'_>, severity: Severity, remedy: &str) {
    field
        .report(severity, "is a pattern of another program, and is taken as plain text")
        .accepted("`*.` before a host, and `{name}` or `/**` in a path")
        .because("no usual request takes the route, or meets its guards")
        .remedy(remedy);
}

/// Reports a character that a pattern has only in another spelling than the readings of a path.
fn check_spelling(field: &Field<'_>, pattern: &str, severity: Severity) {
    let encoded = pattern.split('%').skip(1).filter_map(|it| u8::from_str_radix(it.get(..2)?, 16).ok());
    let escaped =
        pattern.split('\\').skip(1).filter_map(|it| it.bytes().next().filter(|it| b"|[]{}^".contains(it)));
    let usual = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    if let Some(missing) = encoded.chain(escaped).map(usual).find(|it| !pattern.contains(it)) {
        field
            .report(severity, format!("lacks the spelling `{missing}`"))
            .accepted("a pattern that also has the usual spelling of each character")
            .because(
                "other spellings of a path are compared in that form; they would miss the guards, or get 404",
            )
            .remedy(format!("write `(…|{missing})` for that character"));
    }
}

/// Checks a method. Methods are case-sensitive (RFC 9110 §9.1). Standard methods in lower case are accepted and
/// converted.
fn method(field: &Field<'_>, severity: Severity) -> Option<Method> {
    let method: Method = field.parsed("a method like `GET`", BECAUSE)?;
    if method == Method::CONNECT {
        field
            .refuse("the proxy responds to every `CONNECT` with 501")
            .accepted("any other method")
            .because("no request would take the route")
            .remedy("take the route out");
        return None;
    }
    let upper_case = method.as_str().to_ascii_uppercase();
    if upper_case.contains(['|', '*']) || ["ANY", "ALL"].contains(&upper_case.as_str()) {
        field
            .report(severity, format!("`{}` is taken as the name of one method", echo(method.as_str())))
            .accepted("one method, like `POST`")
            .because("no usual request takes the route, or meets its guards")
            .remedy("write a list like `[GET, HEAD]`, or take `method` out for all");
        return Some(method);
    }
    if method.as_str() == upper_case {
        return Some(method);
    }
    let known = upper_case.parse().unwrap_or_else(|_| method.clone());
    let standard = [
        Method::GET,
        Method::HEAD,
        Method::POST,
        Method::PUT,
        Method::DELETE,
        Method::PATCH,
        Method::OPTIONS,
        Method::TRACE,
    ];
    if standard.contains(&known) {
        return Some(known);
    }
    field
        .report(severity, format!("`{}` is not in capitals", echo(method.as_str())))
        .accepted(format!("`{}`, if clients send that", echo(&upper_case)))
        .because("methods are told apart by their case, and usual ones are in capitals")
        .remedy(format!("write `{}`", echo(&upper_case)));
    Some(method)
}

#[cfg(test)]
mod tests {
    use crate::{Config, load_str};

    /// The routes of a file whose only route has these lines under `match`.
    fn routes(lines: &str) -> String {
        let lines = lines.replace('\n', "\n      ");
        let text = format!(
            "backends: {{ list: {{ a: '10.0.0.1:80' }} }}\nroutes:\n  - key: {{ host: true }}\n    match:\n      {lines}\n"
        );
        let Config::Proxy(config) = load_str("f.yaml", &text).unwrap().config else { panic!("{text}") };
        format!("{:?}", config.proxy.routing.routes)
    }

    #[test]
    fn condition_in_a_yaml_block_loses_its_final_line_end() {
        for setting in
            ["pattern:", "headers:\n  a:", "headers:\n  a:\n    pattern:", "query:\n  a:\n    pattern:"]
        {
            let expected = routes(&format!("{setting} '^/b$'"));
            for block in [">", "|", "|+"] {
                assert_eq!(
                    routes(&format!("{setting} {block}\n      ^/b$\n")),
                    expected,
                    "{setting} {block}"
                );
            }
        }
        assert_ne!(
            routes(r#"query: { a: "b\n" }"#),
            routes("query: { a: b }"),
            "an escaped line end is meant"
        );
    }
}
