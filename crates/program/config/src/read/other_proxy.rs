//! Recognises the configuration file of another proxy.

use crate::problem::{Mark, Problem, Report};

/// Reports a file of another proxy. Returns whether the text is one.
pub(super) fn report(text: &str, report: &Report) -> bool {
    let is_own = |line: &str| {
        let line = line.trim_start_matches('\u{feff}');
        ["routes:", "pools:", "backends:", "cluster:", "node:"]
            .iter()
            .any(|section| line.starts_with(section))
    };
    let Some((proxy, page)) = text.lines().find_map(proxy_of_line).filter(|_| !text.lines().any(is_own))
    else {
        return false;
    };
    report.add(
        Problem::error(Mark::START, "", format!("this is a configuration file of {proxy}"))
            .accepted("a YAML file for ringway, such as `ringway init` writes")
            .consequence("ringway reads no other proxy's files")
            .remedy(format!("read docs/{page}, which has the same settings for ringway")),
    );
    true
}

/// The proxy that has lines like this one, and the page for its users.
fn proxy_of_line(line: &str) -> Option<(&'static str, &'static str)> {
    let words: Vec<&str> = line.trim_start_matches('\u{feff}').split_whitespace().collect();
    let proxy = match words.as_slice() {
        ["upstream", _, "{", ..]
        | ["location", .., "{"]
        | ["proxy_pass", ..]
        | ["http" | "server" | "events", "{", ..] => "nginx",
        ["frontend" | "backend" | "listen", _] | ["defaults"] => "HAProxy",
        ["reverse_proxy", ..] => "Caddy",
        ["static_resources:" | "dynamic_resources:"] | ["\"static_resources\":", ..] => "Envoy",
        ["entryPoints:" | "routers:" | "[entryPoints]"] => "Traefik",
        [table] if table.starts_with("[http.") => "Traefik",
        ["distribution:", _] => return Some(("twemproxy", "guide/redis-layout.md")),
        _ => return None,
    };
    Some((proxy, "guide/migrating.md"))
}
