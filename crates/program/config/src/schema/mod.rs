//! The JSON Schema of configuration files, with which editors complete and check them.
//!
//! The schema is made from the code that reads the files. `read` runs on the [`examples`]. For each setting that
//! `read` looks up, `section` adds the kind, range, default and reason to a [`Recording`]. The descriptions are those
//! of the [`Reference`].
//!
//! A schema cannot say everything that [`crate::load`] checks, such as how two settings depend on each other.
//! `tests/schema.rs` compares the two on many files, and lists the differences.

mod examples;
mod recording;

pub(crate) use recording::{Recording, Shape};

use serde_json::{Value, json};

use self::examples::FileKind;
use crate::problem::Report;
use crate::reference::Reference;
use crate::row::Role;

/// The JSON Schema (draft 7) of all configuration files.
#[must_use]
pub fn json_schema() -> Value {
    let [of_proxy, of_node] = [Role::Proxy, Role::Node].map(Reference::of);
    let [node, mut backends, gossip] =
        [FileKind::Node, FileKind::ProxyWithBackends, FileKind::ProxyWithGossip]
            .map(|kind| recorded(kind).schema(if kind == FileKind::Node { &of_node } else { &of_proxy }));
    // Only a file whose pools all have `redis` needs no routes.
    let only_redis = json!({ "additionalProperties": { "type": "object", "required": ["redis"] } });
    backends["if"] =
        json!({ "required": ["pools"], "properties": { "pools": only_redis, "backends": false } });
    backends["else"] = json!({ "required": ["routes"] });
    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "A configuration file of ringway",
        "type": "object",
        // These settings decide which definition applies. They are listed here so that editors suggest them even
        // if the file does not have them yet.
        "properties": {
            "node": { "description": of_node.description("node") },
            "backends": { "description": of_proxy.description("backends") },
            "pools": { "description": of_proxy.description("pools") },
        },
        "if": { "required": ["node"] },
        "then": { "$ref": "#/definitions/node" },
        "else": choose("backends", "proxy_with_backends", choose(
            "gossip",
            "proxy",
            // All servers are in pools, so the other sections are as optional as beside `backends`.
            choose("pools", "proxy_with_backends", json!({ "$ref": "#/definitions/proxy" })),
        )),
        "definitions": {
            "node": node,
            "proxy": gossip,
            "proxy_with_backends": backends,
            "variable": {
                "description": "An environment variable: ${NAME}, or ${NAME:-default}.",
                "type": "string",
                "pattern": r"\$\{",
            },
        },
    })
}

/// Applies a definition to files that have this section, and `otherwise` to all others. `anyOf` and `not` would do the
/// same, but validators copy the whole file into their messages.
fn choose(section: &str, definition: &str, otherwise: Value) -> Value {
    json!({
        "if": { "required": [section] },
        "then": { "$ref": format!("#/definitions/{definition}") },
        "else": otherwise,
    })
}

/// All settings that the readers look up in files of this kind.
fn recorded(kind: FileKind) -> Recording {
    let mut recording = Recording::default();
    for text in kind.examples() {
        let report = Report::recording_to(recording);
        // The examples show every setting and make no sense as a whole, so the result and its problems are ignored.
        let _ = crate::read::file(&text, &|_| None, &report);
        recording = report.recording.unwrap_or_default();
    }
    recording
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_examples_cover_every_setting() {
        for kind in [FileKind::Node, FileKind::ProxyWithBackends, FileKind::ProxyWithGossip] {
            let recording = recorded(kind);
            let unknown = recording.settings_without_shape();
            // A proxy's file has either `gossip` or `backends`. The missing section is not read.
            let expected: &[&str] = match kind {
                FileKind::Node => &[],
                FileKind::ProxyWithBackends => &["gossip"],
                FileKind::ProxyWithGossip => &["backends"],
            };
            assert_eq!(unknown, expected, "{kind:?}: extend src/schema/examples.rs");
            let undescribed = recording.undescribed(&Reference::of(kind.role()));
            assert_eq!(
                undescribed,
                Vec::<String>::new(),
                "{kind:?}: describe it in its row or in irregular.yaml"
            );
        }
    }

    /// The settings that are known in the sections of a file.
    fn accepted_in(text: &str) -> Vec<String> {
        let report = Report::recording_to(Recording::default());
        assert!(crate::read::file(text, &|_| None, &report).is_some());
        report.recording.unwrap().accepted()
    }

    #[test]
    fn reference_files_name_every_setting() {
        for text in [
            include_str!("../../../../../config/reference-proxy.yaml"),
            include_str!("../../../../../config/reference-kv.yaml"),
        ] {
            let words: Vec<&str> = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').collect();
            let mut unnamed = accepted_in(text);
            unnamed.retain(|path| !words.contains(&path.rsplit('.').next().unwrap()));
            assert!(unnamed.is_empty(), "{unnamed:?}");
        }
    }

    #[test]
    fn every_setting_suggested_for_a_name_from_another_proxy_exists() {
        let settings = recorded(FileKind::ProxyWithBackends).accepted();
        let settings = [settings, recorded(FileKind::ProxyWithGossip).accepted()].concat();
        for (.., setting) in crate::suggest::NAMES_ELSEWHERE {
            assert!(settings.iter().any(|known| known == setting), "there is no setting {setting}");
        }
    }

    #[test]
    fn json_schema_states_range_default_and_description_of_a_setting() {
        let schema = json_schema();
        let upstream = &schema["definitions"]["proxy"]["properties"]["upstream"]["anyOf"][0]["properties"];
        let retries = &upstream["retries"];
        assert_eq!(
            (&retries["default"], &retries["anyOf"][0]["maximum"]),
            (&json!(1), &json!(10)),
            "{retries}"
        );
        let text = retries["description"].as_str().unwrap();
        assert!(text.contains("more load for backends that may be failing"), "{text}");
        assert_eq!(upstream["connect_timeout"]["default"], json!("1s"));
        assert!(schema["definitions"]["node"]["required"].as_array().unwrap().contains(&json!("cluster")));
    }
}
