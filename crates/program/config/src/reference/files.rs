//! Writes config/reference-*.yaml and docs/reference/configuration.md, and tests that they are up to date.

use std::fs;
use std::path::Path;

use super::{BEFORE_IRREGULAR, IRREGULAR, Reference, Setting};
use crate::read;
use crate::row::{Described, Role};

/// Longest line of a generated comment.
const LINE_CHARS_MAX: usize = 120;

const PROXY_INTRODUCTION: &str = "\
Every setting of a proxy (`ringway proxy FILE`), with its default where it has one. A setting left out keeps its \
default; the short file to start from is config/proxy.yaml. Check any file with `ringway check FILE`.
`ringway reload` applies changes of routes, front_door, pools, tables, upstream, retry_budget, hold, outlier, \
headers (except the pseudonym), trusted, tracing, tls, confirm and backends to a running proxy. Other changes need a restart, and the command names them.";

const NODE_INTRODUCTION: &str = "\
Every setting of a storage node (`ringway kv FILE`), with its default where it has one. A setting left out keeps its \
default; the short file to start from is config/kv-1.yaml. Check any file with `ringway check FILE`.";

const PAGE_INTRODUCTION: &str = "\
# Configuration

Every setting of a proxy (`ringway proxy FILE`) and of a storage node (`ringway kv FILE`). The same text stands as comments in
[config/reference-proxy.yaml](../../config/reference-proxy.yaml), [config/reference-kv.yaml](../../config/reference-kv.yaml) and
[config/backends.yaml](../../config/backends.yaml). The settings of Redis pools are in
[config/redis.yaml](../../config/redis.yaml). `cargo xtask docs` writes this page. `ringway check FILE` checks a file.";

const SYNTAX: &str = "\
Relative paths are relative to the working directory of the process.
`${NAME}` in a value is an environment variable, `${NAME:-default}` one with a default. In a YAML list `[…]` or map \
`{…}` such a value needs quotes. `$${` writes a plain `${`. An unset variable is an error, and so is `~/`: write \
`\"${HOME}/…\"`.
Durations are a number and a unit: ms, s, m, h or d. Sizes: B, KiB, MiB, GiB, KB, MB or GB.
Addresses are IP:PORT; port 0 takes any free port, and the log line `ready` says which.";

#[test]
fn generated_reference_is_up_to_date() {
    for (name, text) in [
        ("config/reference-proxy.yaml", yaml_file(Role::Proxy, PROXY_INTRODUCTION)),
        ("config/reference-kv.yaml", yaml_file(Role::Node, NODE_INTRODUCTION)),
        ("docs/reference/configuration.md", page()),
    ] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(name);
        if std::env::var_os("RINGWAY_REGENERATE").is_some() {
            fs::write(&path, &text).unwrap();
        }
        assert!(fs::read_to_string(path).unwrap() == text, "{name} is outdated: run `cargo xtask docs`");
    }
}

fn yaml_file(role: Role, introduction: &str) -> String {
    let mut file = comment("", &format!("{introduction}\n{SYNTAX}\n`cargo xtask docs` writes this file."));
    for section in read::describe(role) {
        file += &format!("\n{}", yaml("", &section));
        if role == Role::Proxy && section.name == BEFORE_IRREGULAR {
            file += &format!("\n{IRREGULAR}");
        }
    }
    file
}

/// The lines of a setting or a section. Each begins with `indent`.
fn yaml(indent: &str, row: &Described) -> String {
    let own_indent = format!("{indent}{}", if row.is_commented_out { "# " } else { "" });
    let line = format!("{own_indent}{}: {}", row.name, row.value);
    let settings: String = row.settings.iter().map(|row| yaml(&format!("{own_indent}  "), row)).collect();
    format!("{}{}\n{settings}", comment(indent, &row.meaning), line.trim_end())
}

/// Wraps each line of the text into comment lines.
fn comment(indent: &str, text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for paragraph in text.lines() {
        lines.push(format!("{indent}#"));
        // Text in backticks is not wrapped.
        let mut is_code = false;
        for word in paragraph.split(|c| {
            is_code ^= c == '`';
            c == ' ' && !is_code
        }) {
            if lines.last().unwrap().chars().count() + 1 + word.chars().count() > LINE_CHARS_MAX {
                lines.push(format!("{indent}#"));
            }
            lines.last_mut().unwrap().extend([" ", word]);
        }
    }
    lines.iter().flat_map(|line| [line, "\n"]).collect()
}

fn page() -> String {
    let [proxy, node] = [Role::Proxy, Role::Node].map(Reference::of);
    let only_of_node = node.0.iter().filter(|setting| proxy.meaning(&setting.path).is_none());
    let settings: Vec<&Setting> = proxy.0.iter().chain(only_of_node).collect();
    let mut page = format!("{PAGE_INTRODUCTION}\n\n{}\n", SYNTAX.replace('\n', " "));
    for (index, first) in settings.iter().enumerate() {
        let section = section_of(first);
        if settings[..index].iter().any(|earlier| section_of(earlier) == section) {
            continue;
        }
        let only = match [&proxy, &node].map(|of| of.0.iter().any(|s| section_of(s) == section)) {
            [true, true] => "",
            [true, false] => "*Proxy only.*\n\n",
            [false, _] => "*Storage node only.*\n\n",
        };
        let meaning = |path: &str| match (proxy.meaning(path), node.meaning(path)) {
            (Some(proxy), Some(node)) if proxy != node => format!("*Proxy:* {proxy} *Node:* {node}"),
            (Some(proxy), None) if only.is_empty() => format!("*Proxy only.* {proxy}"),
            (None, Some(node)) if only.is_empty() => format!("*Node only.* {node}"),
            (proxy, node) => proxy.or(node).unwrap_or_default().to_owned(),
        };
        page += &format!("\n## `{section}`\n\n{only}");
        if first.path == section {
            page += &format!("{}\n\n", meaning(section));
        }
        let rows = settings.iter().filter(|s| section_of(s) == section && s.path != section);
        for (index, Setting { path, value, .. }) in rows.enumerate() {
            if index == 0 {
                page += "| setting | example | meaning |\n|---|---|---|\n";
            }
            let value = if value.is_empty() { String::new() } else { format!("`{value}`") };
            page += &format!("| `{path}` | {} | {} |\n", cell(&value), cell(&meaning(path)));
        }
    }
    page
}

fn section_of(setting: &Setting) -> &str {
    setting.path.split(['.', '[']).next().unwrap_or_default()
}

/// Escapes bars and line ends, which would end a table cell.
fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', "<br>")
}
