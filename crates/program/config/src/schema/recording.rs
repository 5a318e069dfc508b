//! Collects the settings that the readers look up, and turns them into a JSON Schema.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::examples::ANY_NAME;
use crate::reference::Reference;

/// A duration as a pattern.
const DURATION_PATTERN: &str = r"^([0-9][0-9_]*(\.[0-9]+)? *(ns|us|ms|s|m|h|d) *)+$";
/// A size as a pattern.
const SIZE_PATTERN: &str = r"^[0-9][0-9_]*(\.[0-9]+)? *(B|KiB|MiB|GiB|KB|MB|GB)$";

/// A kind of value. A setting may accept several kinds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shape {
    /// A mapping with the settings that [`Recording::open`] has noted.
    Section,
    /// A mapping whose keys the user chooses.
    Names {
        max: usize,
    },
    /// The pattern of these keys.
    NamePattern(&'static str),
    List {
        max: usize,
    },
    /// The list must have an item.
    NotEmpty,
    Flag,
    Count {
        min: u64,
        max: u64,
    },
    Duration,
    Size,
    Choice(Vec<String>),
    /// Any single value.
    Text,
    /// A single value that matches a regular expression.
    Pattern(&'static str),
}

/// The settings by path, for example `routes[].match.path`. `*` stands for a name that the user chooses.
#[derive(Debug, Default)]
pub(crate) struct Recording {
    settings: RefCell<BTreeMap<String, Setting>>,
    sections: RefCell<BTreeMap<String, SectionKeys>>,
}

#[derive(Debug, Default)]
struct Setting {
    shapes: BTreeSet<Shape>,
    default: String,
    reason: String,
}

/// The keys of a section.
#[derive(Debug, Default)]
struct SectionKeys {
    known: BTreeSet<String>,
    /// How often the section was read.
    reads: usize,
    /// How often each key was required in these reads.
    required: BTreeMap<String, usize>,
}

impl SectionKeys {
    fn is_required(&self, key: &str) -> bool {
        self.required.get(key).is_some_and(|count| *count >= self.reads)
    }
}

impl Recording {
    /// Notes that the section at `path` is read, and its keys.
    pub(crate) fn open(&self, path: &str, keys: &[&str]) {
        self.add(path, Shape::Section, "", "");
        let mut sections = self.sections.borrow_mut();
        let section = sections.entry(general(path)).or_default();
        section.known.extend(keys.iter().map(|key| (*key).to_owned()));
        section.reads += 1;
    }

    /// Notes that the section at `path` needs `key`.
    pub(crate) fn require(&self, path: &str, key: &str, reason: &str) {
        let mut sections = self.sections.borrow_mut();
        *sections.entry(general(path)).or_default().required.entry(key.to_owned()).or_default() += 1;
        let mut settings = self.settings.borrow_mut();
        let setting = settings.entry(join(&general(path), key)).or_default();
        if setting.reason.is_empty() {
            reason.clone_into(&mut setting.reason);
        }
    }

    /// Notes a kind of value that the setting at `path` accepts. Empty texts add nothing.
    pub(crate) fn add(&self, path: &str, shape: Shape, default: &str, reason: &str) {
        let mut settings = self.settings.borrow_mut();
        let setting = settings.entry(general(path)).or_default();
        setting.shapes.insert(shape);
        for (known, text) in [(&mut setting.default, default), (&mut setting.reason, reason)] {
            if known.is_empty() {
                text.clone_into(known);
            }
        }
    }

    /// The schema of the whole file.
    pub(super) fn schema(&self, reference: &Reference) -> Value {
        Composer { settings: &self.settings.borrow(), sections: &self.sections.borrow(), reference }
            .section("")
    }

    /// Settings that are accepted, but that no reader has looked up.
    #[cfg(test)]
    pub(super) fn settings_without_shape(&self) -> Vec<String> {
        let settings = self.settings.borrow();
        let has_shape = |path: &String| settings.get(path).is_some_and(|setting| !setting.shapes.is_empty());
        self.accepted().into_iter().filter(|path| !has_shape(path)).collect()
    }

    /// Settings without a description. Sections are left out, because their names may say enough.
    #[cfg(test)]
    pub(super) fn undescribed(&self, reference: &Reference) -> Vec<String> {
        let settings = self.settings.borrow();
        let has_reason = |path: &String| settings.get(path).is_some_and(|setting| !setting.reason.is_empty());
        let is_section = |path: &String| {
            settings.get(path).is_some_and(|setting| setting.shapes == BTreeSet::from([Shape::Section]))
        };
        let is_described =
            |path: &String| is_section(path) || has_reason(path) || !reference.description(path).is_empty();
        self.accepted().into_iter().filter(|path| !is_described(path)).collect()
    }

    #[cfg(test)]
    pub(super) fn accepted(&self) -> Vec<String> {
        let sections = self.sections.borrow();
        let keys = sections.iter().flat_map(|(path, keys)| keys.known.iter().map(|key| join(path, key)));
        keys.collect()
    }
}

/// The path without the indexes of lists, and with `*` in place of names that the user chooses.
fn general(path: &str) -> String {
    let mut is_inside = false;
    let without_indexes = path.chars().filter(|c| {
        is_inside = (is_inside || *c == '[') && *c != ']';
        !(is_inside && c.is_ascii_digit())
    });
    without_indexes.collect::<String>().replace(ANY_NAME, "*")
}

fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// Makes the schema from a [`Recording`].
struct Composer<'r> {
    settings: &'r BTreeMap<String, Setting>,
    sections: &'r BTreeMap<String, SectionKeys>,
    reference: &'r Reference,
}

impl Composer<'_> {
    fn section(&self, path: &str) -> Value {
        let Some(keys) = self.sections.get(path) else { return json!({ "type": "object" }) };
        let property = |key: &String| (key.clone(), self.setting(&join(path, key), keys.is_required(key)));
        let properties: Map<String, Value> = keys.known.iter().map(property).collect();
        let required: Vec<&String> = keys.known.iter().filter(|key| keys.is_required(key)).collect();
        json!({
            "type": "object",
            "properties": properties,
            "required": required,
            "additionalProperties": false,
        })
    }

    fn setting(&self, path: &str, is_required: bool) -> Value {
        let Some(setting) = self.settings.get(path) else { return json!({}) };
        let mut kinds = self.kinds(path, &setting.shapes);
        let is_single = setting.shapes.iter().any(|shape| {
            let is_collection = matches!(shape, Shape::Section | Shape::Names { .. } | Shape::List { .. });
            !is_collection && !matches!(shape, Shape::NotEmpty | Shape::NamePattern(_))
        });
        if is_single {
            kinds.push(json!({ "$ref": "#/definitions/variable" }));
        }
        if !is_required {
            // A setting without a value has its default.
            kinds.push(json!({ "type": "null" }));
        }
        let mut schema = Map::from_iter([("anyOf".to_owned(), Value::Array(kinds))]);
        let description = self.description(path, &setting.reason);
        if !description.is_empty() {
            schema.insert("description".to_owned(), description.into());
        }
        if !setting.default.is_empty() {
            // If the default is a number or a boolean, it has that type in the schema, too.
            let default = setting.default.parse().unwrap_or_else(|_| Value::from(setting.default.as_str()));
            schema.insert("default".to_owned(), default);
        }
        Value::Object(schema)
    }

    fn description(&self, path: &str, reason: &str) -> String {
        let meaning = self.reference.description(path);
        match (meaning.is_empty(), reason.is_empty()) {
            (false, false) => format!("{meaning}\n\nWhy: {reason}."),
            (true, false) => format!("Why: {reason}."),
            _ => meaning.to_owned(),
        }
    }

    /// The alternatives for a value.
    fn kinds(&self, path: &str, shapes: &BTreeSet<Shape>) -> Vec<Value> {
        let pattern = shapes.iter().find_map(|shape| match shape {
            Shape::Pattern(pattern) => Some(*pattern),
            _ => None,
        });
        let kind = |shape: &Shape| {
            Some(match shape {
                Shape::Section => self.section(path),
                Shape::Names { max } => self.names(path, *max),
                Shape::List { max } => json!({
                    "type": "array",
                    "items": self.setting(&format!("{path}[]"), true),
                    "minItems": usize::from(shapes.contains(&Shape::NotEmpty)),
                    "maxItems": max,
                }),
                Shape::Flag => json!({ "type": "boolean" }),
                Shape::Count { min, max } => json!({ "type": "integer", "minimum": min, "maximum": max }),
                Shape::Duration => json!({ "type": "string", "pattern": DURATION_PATTERN }),
                Shape::Size => json!({ "type": "string", "pattern": SIZE_PATTERN }),
                Shape::Choice(names) => json!({ "enum": names }),
                // The pattern says more.
                Shape::Text if pattern.is_some() => return None,
                // YAML takes some texts for numbers or booleans.
                Shape::Text => json!({ "type": ["string", "number", "boolean"] }),
                Shape::Pattern(pattern) => {
                    json!({ "type": ["string", "number", "boolean"], "pattern": pattern })
                }
                Shape::NamePattern(_) | Shape::NotEmpty => return None,
            })
        };
        shapes.iter().filter_map(kind).collect()
    }

    fn names(&self, path: &str, max: usize) -> Value {
        let child = format!("{path}.*");
        let pattern = self.settings.get(&child).and_then(|setting| {
            setting.shapes.iter().find_map(|shape| match shape {
                Shape::NamePattern(pattern) => Some(*pattern),
                _ => None,
            })
        });
        json!({
            "type": "object",
            "propertyNames": pattern.map_or_else(|| json!({}), |pattern| json!({ "pattern": pattern })),
            "additionalProperties": self.setting(&child, true),
            "maxProperties": max,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_indexes_and_user_chosen_names_become_wildcards_in_schema_paths() {
        assert_eq!(general("routes[12].key[3].path"), "routes[].key[].path");
        assert_eq!(general(&format!("backends.list.{ANY_NAME}.weight")), "backends.list.*.weight");
        assert_eq!(general("edge.http2"), "edge.http2");
    }

    #[test]
    fn schema_marks_a_setting_as_required_only_if_the_parser_always_requires_it() {
        let recording = Recording::default();
        for _ in 0..2 {
            recording.open("a", &["always", "once"]);
            recording.require("a", "always", "");
        }
        recording.require("a", "once", "");
        let sections = recording.sections.borrow();
        assert!(sections["a"].is_required("always") && !sections["a"].is_required("once"));
    }
}
