//! The methods of [`Field`]: a value as text, list, mapping or section.

use std::fmt::Display;
use std::path::Path;
use std::str::FromStr;

use saphyr_parser::ScalarStyle;

use super::{Field, NamedEntry, ProblemBuilder, Section};
use crate::colon::MissingColon;
use crate::problem::{Problem, Report, Severity, echo};
use crate::schema::{Recording, Shape};
use crate::short_forms::{as_block, scalar};
use crate::tree::{Entry, Kind, Node};

/// A path that does not begin with `~/`, as a pattern for the JSON Schema.
const PATH_PATTERN: &str = "^(?!~/)";

impl<'t> Field<'t> {
    /// The value as a section with these keys.
    pub(crate) fn section(&self, keys: &[&str]) -> Option<Section<'t>> {
        self.section_with(keys, |_| None)
    }

    /// A section with these keys and none of them set, for a value in a short form.
    pub(crate) fn empty_section(&self, keys: &[&str]) -> Section<'t> {
        self.record(|recording| recording.open(&self.path, keys));
        self.section_of(&[])
    }

    /// [`Self::section`], with remedies for keys that belong elsewhere.
    pub(crate) fn section_with(
        &self,
        keys: &[&str],
        foreign_remedy: fn(&str) -> Option<&'static str>,
    ) -> Option<Section<'t>> {
        self.record(|recording| recording.open(&self.path, keys));
        match &self.node.kind {
            Kind::Mapping(entries) => {
                let mut section = self.section_of(entries);
                section.check_keys(keys, foreign_remedy);
                Some(section)
            }
            Kind::Null => Some(self.section_of(&[])),
            kind => {
                let key = self.key();
                let block = as_block(key, self.node);
                let may_lack_colon =
                    block.is_none() || matches!(kind, Kind::Text(text) if text.contains(' '));
                if may_lack_colon && self.refuse_missing_colon(|name| keys.contains(&name)) {
                    return None;
                }
                let remedy = match block {
                    // An item of a list has no name.
                    Some(block) if self.path.ends_with(']') => format!("write `{}`", &block[key.len() + 2..]),
                    Some(block) => format!("write `{block}`"),
                    None => "indent `name: value` lines below it, or write `{ name: value }`".to_owned(),
                };
                self.refuse(format!("{} stands here", self.node.kind_name()))
                    .accepted(format!("a mapping with {}", keys.join(", ")))
                    .because("its settings have names")
                    .remedy(remedy);
                None
            }
        }
    }

    fn section_of(&self, entries: &'t [Entry]) -> Section<'t> {
        let (report, path, at) = (self.report, self.path.clone(), self.at);
        Section { report, path, at, entries, misspelt: Vec::new() }
    }

    fn record(&self, note: impl FnOnce(&Recording)) {
        if let Some(recording) = &self.report.recording {
            note(recording);
        }
    }

    /// Notes the pattern of the accepted texts, for the JSON Schema.
    pub(crate) fn has_pattern(&self, pattern: &'static str) {
        let shape = if self.name.is_some() { Shape::NamePattern(pattern) } else { Shape::Pattern(pattern) };
        self.record(|recording| recording.add(&self.path, shape, "", ""));
    }

    /// The last part of the path, without an index: the name under which the value is in the file.
    fn key(&self) -> &str {
        let key = self.path.rsplit('.').next().unwrap_or_default();
        key.split('[').next().unwrap_or_default()
    }

    /// Whether there is no value.
    pub(crate) fn is_null(&self) -> bool {
        matches!(self.node.kind, Kind::Null)
    }

    /// Whether the value is a text in any case, like `"true"`.
    pub(crate) fn is_quoted(&self) -> bool {
        self.node.style != ScalarStyle::Plain
    }

    /// This value's text without the line ends that YAML leaves after a `>` or `|` block.
    pub(crate) fn without_block_end<'s>(&self, text: &'s str) -> &'s str {
        match self.node.style {
            ScalarStyle::Folded | ScalarStyle::Literal => text.trim_end_matches('\n'),
            _ => text,
        }
    }

    /// Whether the value is a list.
    pub(crate) fn is_list(&self) -> bool {
        matches!(self.node.kind, Kind::Sequence(_))
    }

    /// The items of a list with at most `max` items. Refuses other values, and returns no items for them.
    pub(crate) fn items(&self, max: usize) -> Vec<Field<'t>> {
        self.record(|recording| recording.add(&self.path, Shape::List { max }, "", ""));
        let Kind::Sequence(items) = &self.node.kind else {
            let remedy = match &self.node.kind {
                Kind::Text(text) => format!("write `{}: [{}]`", self.key(), scalar(text)),
                _ => "write `[…]`, or one item a line after `- `".to_owned(),
            };
            self.refuse(format!("{} stands here", self.node.kind_name()))
                .accepted("a list")
                .because("there may be several")
                .remedy(remedy);
            return Vec::new();
        };
        if items.len() > max {
            self.refuse(format!("the list has {} items", items.len()))
                .accepted(format!("at most {max}"))
                .because("every one of them costs time or memory while requests are served")
                .remedy("take some out");
        }
        let field = |(index, node): (usize, &'t Node)| Field {
            report: self.report,
            path: format!("{}[{index}]", self.path),
            at: node.at,
            node,
            name: None,
        };
        items.iter().take(max).enumerate().map(field).collect()
    }

    /// Like [`Field::items`], but reports an error if the list is empty.
    pub(crate) fn non_empty_items(&self, max: usize, because: &str) -> Vec<Field<'t>> {
        self.record(|recording| recording.add(&self.path, Shape::NotEmpty, "", because));
        if matches!(&self.node.kind, Kind::Sequence(items) if items.is_empty()) {
            self.refuse("the list is empty")
                .accepted(format!("1 to {max} items"))
                .because(because)
                .remedy("write at least one, or take the line out");
        }
        self.items(max)
    }

    /// The whole file as a value.
    pub(crate) fn root(report: &'t Report, node: &'t Node) -> Self {
        Field { report, path: String::new(), at: node.at, node, name: None }
    }

    /// Whether the value is a mapping.
    pub(crate) fn is_mapping(&self) -> bool {
        matches!(self.node.kind, Kind::Mapping(_))
    }

    /// Whether the value is a mapping with this key.
    pub(crate) fn has_key(&self, key: &str) -> bool {
        matches!(&self.node.kind, Kind::Mapping(entries) if entries.iter().any(|entry| entry.key == key))
    }

    /// The mapping under this key, for a second reader. The first one has reported its unknown keys.
    pub(crate) fn checked_section(&self, key: &str) -> Option<Section<'t>> {
        let Kind::Mapping(entries) = &self.node.kind else { return None };
        let field = self.section_of(entries).field(key)?;
        let Kind::Mapping(entries) = &field.node.kind else { return None };
        Some(field.section_of(entries))
    }

    /// The entries of a mapping with at most `max` keys, which the user chooses. Refuses other values, and returns no
    /// entries for them.
    pub(crate) fn entries(&self, max: usize, accepted: &str) -> Vec<NamedEntry<'t>> {
        self.record(|recording| recording.add(&self.path, Shape::Names { max }, "", ""));
        let Kind::Mapping(entries) = &self.node.kind else {
            self.refuse(format!("{} stands here", self.node.kind_name()))
                .accepted(accepted)
                .because("each has a name")
                .remedy("indent `name: value` lines below it, or write `{ name: value }`");
            return Vec::new();
        };
        if entries.len() > max {
            self.refuse(format!("{} names stand here", entries.len()))
                .accepted(format!("at most {max}"))
                .because("every one of them costs time or memory while requests are served")
                .remedy("take some out");
        }
        let named_entry = |entry: &'t Entry| {
            let dot = if self.path.is_empty() { "" } else { "." };
            let path = format!("{}{dot}{}", self.path, echo(&entry.key));
            let field = |node, at| Field { report: self.report, path: path.clone(), at, node, name: None };
            let name = Field { name: Some(&entry.key), ..field(&entry.value, entry.key_at) };
            NamedEntry { name, value: field(&entry.value, entry.value.at) }
        };
        entries.iter().take(max).map(named_entry).collect()
    }

    /// Reports a missing colon if this is the text `NAME VALUE`, as a value or as a key without a value.
    pub(crate) fn refuse_missing_colon(&self, is_known: impl Fn(&str) -> bool) -> bool {
        let text = match (self.name, &self.node.kind) {
            (Some(name), Kind::Null) => name,
            (None, Kind::Text(text)) => text,
            _ => return false,
        };
        let Some(missing) = MissingColon::find(text).filter(|missing| is_known(missing.name)) else {
            return false;
        };
        let corrected = missing.corrected();
        let (path, corrected) = match (self.name, self.key()) {
            (Some(name), _) => {
                let section = self.path.strip_suffix(&echo(name)).unwrap_or_default();
                (format!("{section}{}", missing.name), corrected)
            }
            // The whole file.
            (None, "") => (String::new(), corrected),
            (None, key) => (self.path.clone(), format!("{key}: {{ {corrected} }}")),
        };
        self.report.add(missing.problem(self.at, &path, &corrected));
        true
    }

    /// The text. Refuses lists and mappings.
    pub(crate) fn text(&self) -> Option<&'t str> {
        if self.name.is_none() {
            self.record(|recording| recording.add(&self.path, Shape::Text, "", ""));
        }
        self.value_text()
    }

    pub(super) fn value_text(&self) -> Option<&'t str> {
        if let Some(name) = self.name {
            return Some(name);
        }
        if let Kind::Text(text) = &self.node.kind {
            return Some(text);
        }
        let remedy = match &self.node.kind {
            Kind::Null => "write the value after the name and a colon",
            _ => "text with `{`, `[`, `: ` or ` #` in it goes in quotes",
        };
        self.refuse(format!("{} stands here", self.node.kind_name()))
            .accepted("a single value")
            .because("the setting has one value")
            .remedy(remedy);
        None
    }

    /// The text as a path. Refuses `~/`, which only a shell replaces.
    pub(crate) fn path(&self) -> Option<&'t Path> {
        self.has_pattern(PATH_PATTERN);
        let text = self.text()?;
        let Some(relative_path) = text.strip_prefix("~/") else { return Some(Path::new(text)) };
        self.refuse(format!("`{}` begins with `~`", echo(text)))
            .accepted("a path; `${HOME}` is the home directory")
            .because("only a shell takes `~` for the home directory: a directory named `~` would be used")
            .remedy(format!("write `\"${{HOME}}/{}\"`", echo(relative_path)));
        None
    }

    /// The value, parsed by its type. The type's error becomes the message.
    pub(crate) fn parsed<T: FromStr<Err: Display>>(&self, accepted: &str, because: &str) -> Option<T> {
        self.parsed_by(str::parse, accepted, because)
    }

    /// The value, parsed by `parse`. Its error becomes the message.
    pub(crate) fn parsed_by<T, E: Display>(
        &self,
        parse: impl FnOnce(&str) -> Result<T, E>,
        accepted: &str,
        because: &str,
    ) -> Option<T> {
        self.record(|recording| recording.add(&self.path, Shape::Text, "", because));
        let text = self.text()?;
        match parse(text) {
            Ok(value) => Some(value),
            Err(error) => {
                let error = echo_error(text, &error);
                self.refuse(error).accepted(accepted).because(because).remedy(format!("write {accepted}"));
                None
            }
        }
    }

    /// Reports an error at this value.
    pub(crate) fn refuse(&self, message: impl Into<String>) -> ProblemBuilder<'t> {
        ProblemBuilder { report: self.report, problem: Some(Problem::error(self.at, &self.path, message)) }
    }

    /// Reports an error or a warning at this value.
    pub(crate) fn report(&self, severity: Severity, message: impl Into<String>) -> ProblemBuilder<'t> {
        let problem = Problem { severity, ..Problem::error(self.at, &self.path, message) };
        ProblemBuilder { report: self.report, problem: Some(problem) }
    }

    /// Reports a warning at this value.
    pub(crate) fn warn(&self, message: impl Into<String>) -> ProblemBuilder<'t> {
        ProblemBuilder { report: self.report, problem: Some(Problem::warning(self.at, &self.path, message)) }
    }
}

/// The message of an error, including the value. [`echo`] hides a value that looks like a key.
fn echo_error(text: &str, error: &dyn Display) -> String {
    let quoted = echo(text);
    let message = error.to_string();
    if message.contains(text) && !text.is_empty() {
        message.replace(text, &quoted)
    } else {
        format!("`{quoted}`: {message}")
    }
}
