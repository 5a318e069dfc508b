//! The line to write where a file has one value in place of a block: `health: /healthz`, `listen: 8080`.

use std::net::SocketAddr;

use crate::problem::echo;
use crate::tree::{Kind, Node};

/// The section `name` with `value` as its main setting, such as `health: { path: /healthz }`. `None` if the value fits
/// no setting of the section.
pub(crate) fn as_block(name: &str, value: &Node) -> Option<String> {
    let text = match &value.kind {
        Kind::Text(text) => text.as_str(),
        // The first item is enough to show how the others are written.
        Kind::Sequence(items) if matches!(name, "backends" | "gossip") => match &items.first()?.kind {
            Kind::Text(text) => text,
            _ => return None,
        },
        _ => return None,
    };
    let value = scalar(text);
    let settings = match name {
        "key" => match text.split_once(':') {
            Some((place @ ("header" | "query" | "cookie"), name)) => {
                format!("{place}: {}", scalar(name.trim()))
            }
            None if matches!(text, "host" | "target" | "client") => format!("{text}: true"),
            None => format!("path: {value}"),
            Some(_) => return None,
        },
        "match" if text.starts_with('/') => format!("path: {value}"),
        "match" => format!("host: {value}"),
        "health" if matches!(text, "http" | "tcp" | "none") => format!("check: {value}"),
        "health" if text.starts_with('/') => format!("path: {value}"),
        "listen" => format!("data: \"{}\"", listen_address(text)?),
        "backends" if is_address(text) => format!("list: {{ web-1: {value} }}"),
        "backends" if text.contains('/') => format!("file: {value}"),
        "gossip" if is_address(text) => format!("seeds: [{value}]"),
        "tls" if text == "true" => return Some("tls: {}".to_owned()),
        "cluster" => format!("name: {value}"),
        "node" | "router" => format!("id: {value}"),
        "consul" | "kubernetes" => format!("service: {value}"),
        "dns" if text.starts_with('_') => format!("srv: {value}"),
        "access_log" => format!("to: {value}"),
        "tracing" => "endpoint: \"http://collector:4318\"".to_owned(),
        "hold" => format!("time: {value}"),
        "queue" if text.parse::<u32>().is_ok() => format!("open_max: {value}"),
        "timeouts" => format!("total: {value}"),
        "part" => format!("until: {value}"),
        _ => return None,
    };
    Some(format!("{name}: {{ {settings} }}"))
}

/// The text as a value inside braces or brackets, in quotes where YAML needs them.
pub(crate) fn scalar(text: &str) -> String {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'/' | b'.' | b'-' | b'_');
    if text.bytes().all(is_plain) && !text.is_empty() { echo(text) } else { format!("\"{}\"", echo(text)) }
}

/// The address for `8080`, `:8080` or `10.0.0.1:8080`.
fn listen_address(text: &str) -> Option<SocketAddr> {
    let every_address =
        || Some(SocketAddr::from(([0, 0, 0, 0], text.trim_start_matches([':', '*']).parse().ok()?)));
    text.parse().ok().or_else(every_address)
}

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| !host.contains('/') && port.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    /// The line that the first remedy names.
    fn remedy_of(text: &str) -> String {
        let problems = crate::load_str("f.yaml", text).unwrap_err();
        let remedy = problems.list[0].remedy.clone().unwrap_or_default();
        remedy.split('`').nth(1).unwrap_or_default().to_owned()
    }

    #[test]
    fn error_for_a_value_in_place_of_a_section_suggests_the_valid_section() {
        const BACKENDS: &str = "backends: { list: { web-1: \"10.0.0.11:8080\" } }";
        const KEY: &str = "key: { target: true }";
        let file = |backends: &str, matching: &str, key: &str, more: &str| {
            format!("{backends}\nroutes: [{{ {matching}, {key} }}]\n{more}\n")
        };
        let users = "match: { path: \"/users/{id}/**\" }";
        for (wrong, right) in [
            ("key: id", "key: { path: id }"),
            ("key: target", "key: { target: true }"),
            ("key: \"header:X-Tenant\"", "key: { header: X-Tenant }"),
        ] {
            assert_eq!(remedy_of(&file(BACKENDS, users, wrong, "")), right);
            crate::load_str("f.yaml", &file(BACKENDS, users, right, "")).unwrap();
        }
        for (wrong, right) in [
            ("match: \"/users/{id}/**\"", "match: { path: \"/users/{id}/**\" }"),
            ("match: shop.example", "match: { host: shop.example }"),
        ] {
            assert_eq!(remedy_of(&file(BACKENDS, wrong, KEY, "")), right);
            crate::load_str("f.yaml", &file(BACKENDS, right, KEY, "")).unwrap();
        }
        for (wrong, right) in [
            ("backends: \"10.0.0.11:8080\"", BACKENDS),
            ("backends: [\"10.0.0.11:8080\", \"10.0.0.12:8080\"]", BACKENDS),
        ] {
            assert_eq!(remedy_of(&file(wrong, users, KEY, "")), right);
        }
        for (wrong, right) in [
            ("listen: 8080", "listen: { data: \"0.0.0.0:8080\" }"),
            ("listen: \":8080\"", "listen: { data: \"0.0.0.0:8080\" }"),
            ("hold: 5s", "hold: { time: 5s }"),
            ("trusted: 10.0.0.0/8", "trusted: [10.0.0.0/8]"),
        ] {
            assert_eq!(remedy_of(&file(BACKENDS, users, KEY, wrong)), right);
            crate::load_str("f.yaml", &file(BACKENDS, users, KEY, right)).unwrap();
        }
        let with_health = |health: &str| BACKENDS.replace("} }", &format!("}}, {health} }}"));
        for (wrong, right) in
            [("health: /healthz", "health: { path: /healthz }"), ("health: none", "health: { check: none }")]
        {
            assert_eq!(remedy_of(&file(&with_health(wrong), users, KEY, "")), right);
            crate::load_str("f.yaml", &file(&with_health(right), users, KEY, "")).unwrap();
        }
    }
}
