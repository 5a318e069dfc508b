//! File sizes, leftovers, lint settings, the one crate that may name the YAML library, and the crates that may name no
//! protocol.

use anyhow::Result;

use super::ProjectFile;
use crate::run;
use crate::tools::GIT_TRUSTS_CHECKOUT;

/// Longest source file, without exceptions. A longer one has several subjects; split it by subject.
const LINES_MAX: usize = 900;

/// Directories with separate workspaces, which cannot inherit the lint settings of the main workspace.
const SEPARATE_WORKSPACES: [&str; 3] = ["fuzz/", "benches/peers/", "examples/layers/"];

/// The YAML library, as manifests and as sources name it.
const YAML_LIBRARY: [&str; 2] = ["saphyr-parser", "saphyr_parser"];

/// The crates that serve every protocol and know none.
const NEUTRAL_CRATES: [&str; 2] = ["crates/proxy/dispatch/", "crates/proxy/net/"];
/// Words of protocols, in lower case. Crates of a protocol have such a word in their name, too.
const PROTOCOL_WORDS: [&str; 6] = ["http", "hyper", "h2", "websocket", "grpc", "redis"];
/// The admin listener speaks HTTP itself, and names no other protocol of a pool. That includes its web UI.
const ADMIN_CRATE: &str = "crates/program/admin/";
const WORDS_UNKNOWN_TO_ADMIN: [&str; 6] = ["redis", "valkey", "sentinel", "memcache", "websocket", "grpc"];
/// Texts with such a word that mean no protocol of connections: links, and the library that writes dates.
const NOT_PROTOCOLS: [&str; 3] = ["https://", "httpdate", "http_date"];

pub(super) fn problems(files: &[ProjectFile]) -> Result<Vec<String>> {
    let mut problems: Vec<String> = files.iter().flat_map(file_problems).collect();
    if !run::succeeds("git", &["-c", GIT_TRUSTS_CHECKOUT, "ls-files", "--error-unmatch", "Cargo.lock"]) {
        problems.push("Cargo.lock is not committed".to_owned());
    }
    Ok(problems)
}

fn file_problems(file: &ProjectFile) -> Vec<String> {
    let path = file.path.as_str();
    let mut problems = Vec::new();
    if path.ends_with(".rs") {
        let lines = file.text.lines().count();
        if lines > LINES_MAX {
            problems.push(format!("{path}: {lines} lines, more than {LINES_MAX}; split it by subject"));
        }
    }
    // Written in two parts, because this check also reads this file.
    let leftovers = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    if has_leftovers_checked(path) {
        for (number, line) in file.text.lines().enumerate() {
            let words = || line.split(|c: char| !c.is_ascii_alphanumeric());
            if let Some(word) = leftovers.iter().find(|word| words().any(|found| found == **word)) {
                problems.push(format!("{path}:{}: `{word}` is work left undone", number + 1));
            }
        }
    }
    let has_own_workspace = SEPARATE_WORKSPACES.iter().any(|folder| path.starts_with(folder));
    if path.ends_with("Cargo.toml") && !has_own_workspace && file.text.contains("[package]") {
        problems.extend(manifest_problem(path, &file.text));
    }
    let names_yaml = YAML_LIBRARY.iter().any(|name| file.text.contains(name));
    let may_name_yaml = ["crates/program/config/", "xtask/", "docs/"].iter().any(|dir| path.starts_with(dir))
        || matches!(path, "Cargo.toml" | "Cargo.lock");
    if names_yaml && !may_name_yaml {
        problems.push(format!("{path}: names the YAML library; only crates/program/config may"));
    }
    if NEUTRAL_CRATES.iter().any(|folder| path.starts_with(folder)) {
        problems.extend(protocol_problem(path, &file.text, &PROTOCOL_WORDS));
    } else if path.starts_with(ADMIN_CRATE) {
        problems.extend(protocol_problem(path, &file.text, &WORDS_UNKNOWN_TO_ADMIN));
    }
    problems
}

/// The first line that names a protocol, as code, as a dependency or in a comment.
fn protocol_problem(path: &str, text: &str, words: &[&str]) -> Option<String> {
    text.lines().enumerate().find_map(|(number, line)| {
        let line = NOT_PROTOCOLS.iter().fold(line.to_lowercase(), |line, text| line.replace(text, ""));
        let word = words.iter().find(|word| line.contains(**word))?;
        Some(format!(
            "{path}:{}: names `{word}`; this crate serves every protocol and knows none",
            number + 1
        ))
    })
}

fn has_leftovers_checked(path: &str) -> bool {
    [".rs", ".md", ".toml", ".yaml", ".py", ".sh"].iter().any(|ext| path.ends_with(ext)) || path == ".ci/run"
}

/// Lints are configured once, for the workspace. A crate without these two lines gets none of them.
fn manifest_problem(path: &str, text: &str) -> Option<String> {
    let mut lines = text.lines().map(str::trim).skip_while(|line| *line != "[lints]").skip(1);
    let inherits = lines.next().is_some_and(|line| line.replace(' ', "") == "workspace=true");
    (!inherits).then(|| format!("{path}: lacks `[lints] workspace = true`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems_of(path: &str, text: &str) -> Vec<String> {
        file_problems(&ProjectFile { path: path.to_owned(), text: text.to_owned() })
    }

    #[test]
    fn source_file_with_too_many_lines_is_reported() {
        assert_eq!(problems_of("crates/a/src/lib.rs", &"\n".repeat(LINES_MAX)), Vec::<String>::new());
        assert_eq!(problems_of("crates/a/src/lib.rs", &"\n".repeat(LINES_MAX + 1)).len(), 1);
    }

    #[test]
    fn todo_markers_are_found_only_as_whole_words() {
        let word = concat!("TO", "DO");
        assert_eq!(problems_of("docs/A.md", &format!("a\n{word}: b\n")).len(), 1);
        assert_eq!(problems_of("docs/A.md", &format!("{word}S are not the word\n")).len(), 0);
    }

    #[test]
    fn crate_manifest_must_inherit_the_workspace_lints() {
        assert_eq!(problems_of("crates/a/Cargo.toml", "[package]\nname = \"a\"\n").len(), 1);
        assert_eq!(problems_of("crates/a/Cargo.toml", "[package]\n[lints]\nworkspace = true\n").len(), 0);
        assert_eq!(problems_of("benches/peers/pingora/Cargo.toml", "[package]\nname = \"a\"\n").len(), 0);
    }

    #[test]
    fn protocol_name_in_a_protocol_independent_crate_is_reported() {
        for named in ["http.workspace = true", "struct HttpHead;", "use hyper::http;", "// A Redis command."]
        {
            for path in ["crates/proxy/dispatch/src/lib.rs", "crates/proxy/net/src/lib.rs"] {
                let problems = problems_of(path, &format!("//! Text.\n{named}\n"));
                assert_eq!(problems.len(), 1, "{path}: {named}");
                assert!(problems[0].starts_with(&format!("{path}:2: ")), "{problems:?}");
            }
            assert_eq!(problems_of("crates/proxy/proxy/src/lib.rs", named).len(), 0, "{named}");
        }
        let neutral = "// <https://example.org/tcp>\nuse httpdate::HttpDate;";
        assert_eq!(problems_of("crates/proxy/net/src/lib.rs", neutral).len(), 0);
    }

    #[test]
    fn protocol_name_in_the_admin_crate_or_its_web_ui_is_reported() {
        assert_eq!(problems_of("crates/program/admin/src/lib.rs", "use ringway_redis::Service;").len(), 1);
        assert_eq!(problems_of("crates/program/admin/src/ui/main.js", "if (S.isRedis) return;").len(), 1);
        assert_eq!(problems_of("crates/program/admin/src/lib.rs", "use hyper::http;").len(), 0);
    }

    #[test]
    fn use_of_the_yaml_library_outside_the_config_crate_is_reported() {
        let text = "use saphyr_parser::Parser;";
        assert_eq!(problems_of("crates/proxy/proxy/src/lib.rs", text).len(), 1);
        assert_eq!(problems_of("crates/program/config/src/tree.rs", text).len(), 0);
    }
}
