//! Compares the JSON Schema with [`load`] on every configuration file of the project. Python's `jsonschema` decides
//! what the schema accepts, because editors use libraries with the same rules.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use ringway_config::{json_schema, load};

/// Files that [`load`] refuses and the schema accepts, grouped by the rule that the schema cannot express.
const NOT_IN_THE_SCHEMA: [(&str, &[&str]); 8] = [
    (
        "the files and directories that a configuration names must exist",
        &["access-log-directory", "access-log-in-no-directory", "data-dir-is-a-file", "proxy-tls"],
    ),
    (
        "`claimed` and `derived` ownership have their own settings and limits",
        &[
            "claimed-peer-off-loopback",
            "claimed-relaxed",
            "claimed-settings-in-derived",
            "claimed-too-many-partitions",
            "claimed-without-peer",
            "reads-without-claims",
            "replicas-in-a-derived-node",
        ],
    ),
    (
        "some settings need or exclude another one",
        &[
            "backends-ring-names",
            "backends-without-list",
            "bootstrap-without-this-node",
            "gossip-timers",
            "placement-of-another-proxy",
            "pool-named-hold",
            "pools-and-routes",
            "redis-reads",
            "rewrite-passes-a-guard",
            "settings-that-need-another",
            "tables-in-a-circle",
        ],
    ),
    ("two listeners need two addresses", &["ports-clash", "ports-clash-with-a-default"]),
    (
        "listeners for other machines need a keyring",
        &["advertised-but-not-listened-on", "peer-off-loopback-without-keyring"],
    ),
    ("a backend's address names one host", &["backend-on-every-host"]),
    ("a share is a fraction from 0 to 1", &["tracing", "tracing-to-grpc-port"]),
    ("`upstream.tls` has no default value", &["upstream-tls-without-value"]),
];

/// Reads YAML as editors do (version 1.2: only `true` and `false` are booleans), and prints an error of each file.
const JUDGE: &str = r#"
import json, sys, yaml, jsonschema

class Loader(yaml.SafeLoader):
    pass

Loader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag != "tag:yaml.org,2002:bool" or first in "tTfF"]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}
schema, *files = sys.argv[1:]
with open(schema) as file:
    schema = json.load(file)
jsonschema.Draft7Validator.check_schema(schema)
validator = jsonschema.Draft7Validator(schema)
errors = {}
for name in files:
    try:
        with open(name, encoding="utf-8") as file:
            error = jsonschema.exceptions.best_match(validator.iter_errors(yaml.load(file, Loader)))
        errors[name] = error and f"{error.json_path}: {error.message}"[:200]
    except (yaml.YAMLError, RecursionError, UnicodeError) as error:
        errors[name] = "YAML: " + str(error)[:200]
print(json.dumps(errors))
"#;

fn yaml_files(dir: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> =
        entries.filter(|path| path.extension().is_some_and(|end| end == "yaml")).collect();
    files.sort();
    assert!(!files.is_empty(), "{dir}");
    files
}

/// The first error of each file according to the schema; `None` if the schema accepts the file.
fn judge(files: &[PathBuf]) -> BTreeMap<PathBuf, Option<String>> {
    let dir = tempfile::tempdir().unwrap();
    let schema = dir.path().join("schema.json");
    std::fs::write(&schema, json_schema().to_string()).unwrap();
    let output = Command::new("python3").args(["-c", JUDGE]).arg(&schema).args(files).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "python3 needs jsonschema and yaml (`cargo xtask test` installs them): {errors}"
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
#[ignore = "needs Python"]
fn json_schema_accepts_the_same_files_as_the_parser() {
    let shipped = yaml_files("../../../config");
    let rejected = yaml_files("tests/rejected");
    let judged = judge(&[shipped, rejected].concat());
    let excepted = |file: &Path| {
        let name = file.file_stem().and_then(|name| name.to_str()).unwrap();
        NOT_IN_THE_SCHEMA.iter().any(|(_, files)| files.contains(&name))
    };
    let mut differences = Vec::new();
    for (file, error) in &judged {
        let (is_read, name) = (load(file).is_ok(), file.display());
        match (is_read, error, excepted(file)) {
            (true, None, false) | (false, Some(_), false) | (false, None, true) => {}
            (true, Some(error), _) => {
                differences.push(format!("{name}: the schema refuses a valid file: {error}"))
            }
            (false, None, false) => differences.push(format!("{name}: the schema accepts an invalid file")),
            (_, _, true) => {
                differences.push(format!("{name}: is no difference any more: take it off the list"))
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
#[ignore = "needs Python"]
fn json_schema_accepts_addresses_under_the_list_of_a_pool() {
    let dir = tempfile::tempdir().unwrap();
    let files = [("one.yaml", "['10.0.0.1:80']"), ("empty.yaml", "[]")].map(|(name, list)| {
        let file = dir.path().join(name);
        let text = format!("pools: {{ api: {{ list: {list} }} }}\nroutes: [{{ pool: api }}]\n");
        std::fs::write(&file, text).unwrap();
        file
    });
    let judged = judge(&files);
    assert_eq!(judged[&files[0]], None);
    assert!(judged[&files[1]].is_some(), "the schema accepts an empty list");
}
