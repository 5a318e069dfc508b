//! Typed access to the tree: a [`Section`] is a mapping with known keys, and a [`Field`] is a value.
//!
//! Opening a section refuses all keys that are not in the given list, so that no reader can forget this check. A
//! missing setting keeps its default. An invalid setting also keeps its default, and adds a problem to the report.
//! Reading then continues, so that all problems of a file are reported together.

mod field;

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use crate::colon::MissingColon;
use crate::problem::{Mark, Problem, Report, echo};
use crate::row::Role;
use crate::schema::{Recording, Shape};
use crate::suggest::{self, nearest};
use crate::tree::{Entry, Kind, Node};
use crate::units::{UnitError, parse_duration, parse_size, show_duration, show_size};

/// The units of a size, for messages.
const SIZE_UNITS: &str = "B, KiB, MiB, GiB, KB, MB or GB";

/// A mapping with settings.
pub(crate) struct Section<'t> {
    report: &'t Report,
    /// The name in messages, such as `upstream` or `routes[0].key`. Empty for the whole file.
    path: String,
    at: Mark,
    entries: &'t [Entry],
    /// Settings that the file has under a wrong name, which is reported. They are not missing, too.
    misspelt: Vec<String>,
}

/// A value in the file.
pub(crate) struct Field<'t> {
    report: &'t Report,
    pub(crate) path: String,
    pub(crate) at: Mark,
    node: &'t Node,
    /// The key, if this field is the key of an entry and not its value.
    name: Option<&'t str>,
}

/// An entry of a mapping whose keys the user chooses, such as the names of backends.
pub(crate) struct NamedEntry<'t> {
    /// The key, as a field of its own, so that problems with the key can be reported.
    pub(crate) name: Field<'t>,
    pub(crate) value: Field<'t>,
}

impl<'t> Section<'t> {
    /// The whole file as a section; `None` if the file is not a mapping.
    ///
    /// `foreign_remedy` returns the remedy for a key that belongs in the other kind of file.
    pub(crate) fn root(
        report: &'t Report,
        node: &'t Node,
        keys: &[&str],
        foreign_remedy: fn(&str) -> Option<&'static str>,
    ) -> Option<Self> {
        Field::root(report, node).section_with(keys, foreign_remedy)
    }

    /// The section under `key`; `None` if it is missing or is not a mapping.
    pub(crate) fn section(&self, key: &str, keys: &[&str]) -> Option<Self> {
        self.field(key)?.section(keys)
    }

    /// Like [`Section::section`], but reports an error if the section is missing.
    pub(crate) fn required_section(&self, key: &str, keys: &[&str], because: &str) -> Option<Self> {
        self.required(key, "a mapping", because)?.section(keys)
    }

    /// The section under `key`; an empty one if it is missing.
    pub(crate) fn section_or_empty(&self, key: &str, keys: &[&str]) -> Option<Self> {
        match self.field(key) {
            Some(field) => field.section(keys),
            None => {
                self.record(|recording| recording.open(&self.path_of(key), keys));
                Some(Section {
                    report: self.report,
                    path: self.path_of(key),
                    at: self.mark_of(key),
                    entries: &[],
                    misspelt: Vec::new(),
                })
            }
        }
    }

    /// Whether the file has a value for `key` in the section `name`, or in this section if `name` is empty.
    pub(crate) fn has(&self, name: &str, key: &str) -> bool {
        let value = |entries: &'t [Entry], key: &str| {
            let entry = entries.iter().find(|entry| entry.key == key)?;
            (!matches!(entry.value.kind, Kind::Null)).then_some(&entry.value)
        };
        match (name, value(self.entries, name)) {
            ("", _) => value(self.entries, key).is_some(),
            (_, Some(Node { kind: Kind::Mapping(entries), .. })) => value(entries, key).is_some(),
            _ => false,
        }
    }

    /// The role whose settings the sections in this one have. The sections of a pool are a proxy's.
    pub(crate) fn role(&self) -> Role {
        let has_node = self.path.is_empty() && self.entries.iter().any(|entry| entry.key == "node");
        if has_node { Role::Node } else { Role::Proxy }
    }

    /// Whether the file has `key` under a wrong name.
    pub(crate) fn is_misspelt(&self, key: &str) -> bool {
        self.misspelt.iter().any(|misspelt| misspelt == key)
    }

    /// Whether the file has `key` without a value.
    pub(crate) fn is_left_empty(&self, key: &str) -> bool {
        self.entries.iter().any(|entry| entry.key == key && matches!(entry.value.kind, Kind::Null))
    }

    /// The value under `key`; `None` if it is missing or empty.
    pub(crate) fn field(&self, key: &str) -> Option<Field<'t>> {
        let entry = self.entries.iter().find(|entry| entry.key == key)?;
        let field = Field {
            report: self.report,
            path: self.path_of(key),
            at: entry.value.at,
            node: &entry.value,
            name: None,
        };
        (!matches!(entry.value.kind, Kind::Null)).then_some(field)
    }

    /// Like [`Section::field`], but reports an error if the value is missing.
    pub(crate) fn required(&self, key: &str, accepted: &str, because: &str) -> Option<Field<'t>> {
        self.record(|recording| recording.require(&self.path, key, because));
        let field = self.field(key);
        if field.is_none() && !self.is_misspelt(key) {
            let missing = Problem::error(self.mark_of(key), &self.path_of(key), "is missing")
                .accepted(accepted)
                .consequence(because)
                .remedy(format!("add `{key}:`{}", self.location_suffix()));
            self.report.add(missing);
        }
        field
    }

    /// The place for messages about `key`: its value, or the section if the key is missing.
    pub(crate) fn mark_of(&self, key: &str) -> Mark {
        self.entries.iter().find(|entry| entry.key == key).map_or(self.at, |entry| entry.value.at)
    }

    /// The name of `key` in messages, such as `upstream.retries`. An empty `key` means the section itself.
    pub(crate) fn path_of(&self, key: &str) -> String {
        match (self.path.as_str(), key) {
            ("", key) => key.to_owned(),
            (path, "") => path.to_owned(),
            (path, key) => format!("{path}.{key}"),
        }
    }

    /// Reports an error at `key`.
    pub(crate) fn refuse(&self, key: &str, message: impl Into<String>) -> ProblemBuilder<'t> {
        ProblemBuilder {
            report: self.report,
            problem: Some(Problem::error(self.mark_of(key), &self.path_of(key), message)),
        }
    }

    /// Reports a warning at `key`.
    pub(crate) fn warn(&self, key: &str, message: impl Into<String>) -> ProblemBuilder<'t> {
        ProblemBuilder {
            report: self.report,
            problem: Some(Problem::warning(self.mark_of(key), &self.path_of(key), message)),
        }
    }

    /// Reports an error at `key` of the section `name`, or of this section if `name` is empty. The section or the key may
    /// be missing from the file.
    pub(crate) fn refuse_in(&self, name: &str, key: &str, message: impl Into<String>) -> ProblemBuilder<'t> {
        let problem = Problem::error(self.mark_in(name, key), &self.path_in(name, key), message);
        ProblemBuilder { report: self.report, problem: Some(problem) }
    }

    /// Reports a warning, like [`Self::refuse_in`].
    pub(crate) fn warn_in(&self, name: &str, key: &str, message: impl Into<String>) -> ProblemBuilder<'t> {
        let problem = Problem::warning(self.mark_in(name, key), &self.path_in(name, key), message);
        ProblemBuilder { report: self.report, problem: Some(problem) }
    }

    fn path_in(&self, name: &str, key: &str) -> String {
        if name.is_empty() { self.path_of(key) } else { self.path_of(&format!("{name}.{key}")) }
    }

    fn mark_in(&self, name: &str, key: &str) -> Mark {
        if name.is_empty() {
            return self.mark_of(key);
        }
        let Some(section) = self.entries.iter().find(|entry| entry.key == name) else { return self.at };
        let Kind::Mapping(entries) = &section.value.kind else { return section.key_at };
        entries.iter().find(|entry| entry.key == key).map_or(section.key_at, |entry| entry.value.at)
    }

    /// [`Report::reads_tables`]
    pub(crate) fn reads_tables(&self) -> bool {
        self.report.reads_tables
    }

    /// Notes what kind of value `key` has, for the JSON Schema.
    fn record(&self, note: impl FnOnce(&Recording)) {
        if let Some(recording) = &self.report.recording {
            note(recording);
        }
    }

    fn record_value(&self, key: &str, shape: Shape, default: &str, because: &str) {
        self.record(|recording| recording.add(&self.path_of(key), shape, default, because));
    }

    fn location_suffix(&self) -> String {
        if self.path.is_empty() { String::new() } else { format!(" under `{}`", self.path) }
    }

    /// Reads the duration under `key` into `target`. Refuses values outside `range`.
    pub(crate) fn time(
        &self,
        key: &str,
        target: &mut Duration,
        range: RangeInclusive<Duration>,
        because: &str,
    ) {
        let description = SettingDescription {
            accepted: format!("{} to {}", show_duration(*range.start()), show_duration(*range.end())),
            default: show_duration(*target),
            because,
        };
        self.record_value(key, Shape::Duration, &description.default, because);
        if let Some(value) = self.quantity(key, &description, parse_duration, "s", "ms, s, m, h or d") {
            match range.contains(&value) {
                true => *target = value,
                false => self.out_of_range(key, &description),
            }
        }
    }

    /// Reads the size in bytes under `key` into `target`. Refuses values outside `range`.
    pub(crate) fn size<T: Copy + TryFrom<u64> + TryInto<u64>>(
        &self,
        key: &str,
        target: &mut T,
        range: RangeInclusive<u64>,
        because: &str,
    ) {
        let default = (*target).try_into().map_or_else(|_| String::new(), show_size);
        let accepted = format!("{} to {}", show_size(*range.start()), show_size(*range.end()));
        let description = SettingDescription { accepted, default, because };
        self.record_value(key, Shape::Size, &description.default, because);
        let parsed = self.quantity(key, &description, parse_size, "B", SIZE_UNITS);
        if let Some(bytes) = parsed {
            match T::try_from(bytes) {
                Ok(value) if range.contains(&bytes) => *target = value,
                _ => self.out_of_range(key, &description),
            }
        }
    }

    /// Like [`Self::size`], for a limit that is off by default.
    pub(crate) fn optional_size(
        &self,
        key: &str,
        target: &mut Option<u64>,
        range: RangeInclusive<u64>,
        because: &str,
    ) {
        let accepted = format!("{} to {}", show_size(*range.start()), show_size(*range.end()));
        let description = SettingDescription { accepted, default: "no bound".to_owned(), because };
        self.record_value(key, Shape::Size, "", because);
        if let Some(bytes) = self.quantity(key, &description, parse_size, "B", SIZE_UNITS) {
            match range.contains(&bytes) {
                true => *target = Some(bytes),
                false => self.out_of_range(key, &description),
            }
        }
    }

    /// Reads the whole number under `key` into `target`. Refuses values outside `range`.
    pub(crate) fn count<T: Copy + TryFrom<u64> + TryInto<u64>>(
        &self,
        key: &str,
        target: &mut T,
        range: RangeInclusive<u64>,
        because: &str,
    ) {
        // A required setting has no default, so its initial value is outside the range.
        let default = (*target).try_into().ok().filter(|default| range.contains(default));
        let shown_default = default.map_or_else(String::new, |default| default.to_string());
        let shape = Shape::Count { min: *range.start(), max: *range.end() };
        self.record_value(key, shape, &shown_default, because);
        let Some((text, _)) = self.value_text(key) else { return };
        let description = SettingDescription {
            accepted: format!("a whole number from {} to {}", range.start(), range.end()),
            default: shown_default,
            because,
        };
        match text.replace('_', "").parse::<u64>() {
            Ok(number) => match T::try_from(number) {
                Ok(value) if range.contains(&number) => *target = value,
                _ => self.out_of_range(key, &description),
            },
            Err(_) => self.report_invalid_value(
                key,
                format!("`{}` is not a whole number", echo(text)),
                &description,
                None,
            ),
        }
    }

    /// Reads the boolean (`true` or `false`) under `key` into `target`.
    pub(crate) fn flag(&self, key: &str, target: &mut bool, because: &str) {
        self.record_value(key, Shape::Flag, &target.to_string(), because);
        // The other spellings of YAML 1.2's core schema.
        let capitals = [("True", true), ("TRUE", true), ("False", false), ("FALSE", false)];
        let field = self.field(key).filter(|field| !field.is_list() && !field.is_mapping());
        let text = field.and_then(|field| field.value_text());
        let in_capitals = capitals.iter().find(|(name, _)| Some(*name) == text).map(|(_, value)| *value);
        if let Some(value) =
            in_capitals.or_else(|| self.chosen(key, &[("true", true), ("false", false)], because))
        {
            *target = value;
        }
    }

    /// Returns the choice whose name is the value under `key`.
    pub(crate) fn choice<T: Clone>(&self, key: &str, choices: &[(&str, T)], because: &str) -> Option<T> {
        let names = choices.iter().map(|(name, _)| (*name).to_owned()).collect();
        self.record_value(key, Shape::Choice(names), "", because);
        self.chosen(key, choices, because)
    }

    fn chosen<T: Clone>(&self, key: &str, choices: &[(&str, T)], because: &str) -> Option<T> {
        let (text, _) = self.value_text(key)?;
        if let Some((_, value)) = choices.iter().find(|(name, _)| *name == text) {
            return Some(value.clone());
        }
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        let description = SettingDescription { accepted: names.join(", "), default: String::new(), because };
        let remedy = nearest(text, &names).map(|name| format!("did you mean `{name}`?"));
        let remedy = remedy.or_else(|| Some(format!("write one of {}", names.join(", "))));
        self.report_invalid_value(
            key,
            format!("`{}` is not one of its values", echo(text)),
            &description,
            remedy,
        );
        None
    }

    /// The value under `key`, parsed by its type. The type's error becomes the message.
    pub(crate) fn parsed<T: FromStr<Err: Display>>(
        &self,
        key: &str,
        accepted: &str,
        because: &str,
    ) -> Option<T> {
        self.record_value(key, Shape::Text, "", because);
        self.field(key)?.parsed(accepted, because)
    }

    /// The text under `key`. Refuses lists and mappings.
    pub(crate) fn text(&self, key: &str) -> Option<(&'t str, Mark)> {
        self.record_value(key, Shape::Text, "", "");
        self.value_text(key)
    }

    /// Notes the pattern of the texts that are accepted under `key`, for the JSON Schema.
    pub(crate) fn has_pattern(&self, key: &str, pattern: &'static str) {
        self.record_value(key, Shape::Pattern(pattern), "", "");
    }

    fn value_text(&self, key: &str) -> Option<(&'t str, Mark)> {
        let field = self.field(key)?;
        field.value_text().map(|text| (text, field.at))
    }

    /// The number with a unit under `key`.
    fn quantity<T>(
        &self,
        key: &str,
        description: &SettingDescription<'_>,
        parse: fn(&str) -> Result<T, UnitError>,
        unit: &str,
        units: &str,
    ) -> Option<T> {
        let (text, _) = self.value_text(key)?;
        let quoted = echo(text);
        let (message, remedy) = match parse(text) {
            Ok(value) => return Some(value),
            Err(UnitError::NoUnit) => (
                format!("`{quoted}` has no unit ({units})"),
                Some(format!("write `{quoted}{unit}` or another unit")),
            ),
            Err(UnitError::UnknownUnit(suggestion)) => (
                format!("`{quoted}` has an unknown unit; there are {units}"),
                suggestion.map(|suggestion| format!("did you mean `{suggestion}`?")),
            ),
            Err(UnitError::NoNumber) => (format!("`{quoted}` is not a number with a unit ({units})"), None),
            Err(UnitError::TooLarge) => (format!("`{quoted}` is more than can be counted"), None),
        };
        self.report_invalid_value(key, message, description, remedy);
        None
    }

    fn out_of_range(&self, key: &str, description: &SettingDescription<'_>) {
        if let Some((text, _)) = self.text(key) {
            self.report_invalid_value(key, format!("`{}` is out of range", echo(text)), description, None);
        }
    }

    fn report_invalid_value(
        &self,
        key: &str,
        message: String,
        description: &SettingDescription<'_>,
        remedy: Option<String>,
    ) {
        let remedy = remedy.unwrap_or_else(|| match description.default.as_str() {
            "" => format!("write {}", description.accepted),
            default => {
                format!("write {}, or leave the line out for the default, {default}", description.accepted)
            }
        });
        self.report.add(
            Problem::error(self.mark_of(key), &self.path_of(key), message)
                .accepted(&description.accepted)
                .consequence(description.because)
                .remedy(remedy),
        );
    }
}

/// The description of a setting for messages.
struct SettingDescription<'s> {
    accepted: String,
    /// The default in words. Empty if there is no default.
    default: String,
    because: &'s str,
}

impl Section<'_> {
    /// Refuses unknown settings, and notes what they were meant to be.
    fn check_keys(&mut self, keys: &[&str], foreign_remedy: fn(&str) -> Option<&'static str>) {
        for entry in self.entries {
            // `tree` has already refused keys that are not text, and has replaced them by an empty key.
            if keys.contains(&entry.key.as_str()) || entry.key.is_empty() {
                continue;
            }
            if let (Some(missing), Kind::Null) = (MissingColon::find(&entry.key), &entry.value.kind) {
                let path = self.path_of(missing.name);
                self.report.add(missing.problem(entry.key_at, &path, &missing.corrected()));
                continue;
            }
            let remedy = foreign_remedy(&entry.key).map(str::to_owned);
            let remedy =
                remedy.or_else(|| suggest::remedy(&self.path, &entry.key, keys)).unwrap_or_else(|| {
                    "take the line out, or look for the name in the reference files in config/".to_owned()
                });
            let meant = keys.iter().filter(|key| remedy == format!("did you mean `{key}`?"));
            self.misspelt.extend(meant.map(|key| (*key).to_owned()));
            let name = echo(&entry.key);
            self.report.add(
                Problem::error(entry.key_at, &self.path_of(&name), format!("there is no setting `{name}`"))
                    .accepted(keys.join(", "))
                    .consequence(
                        "it would be silently ignored, and what it was meant to change would not change",
                    )
                    .remedy(remedy),
            );
        }
    }
}

/// A builder for a problem. Dropping it adds the problem to the report.
pub(crate) struct ProblemBuilder<'t> {
    report: &'t Report,
    problem: Option<Problem>,
}

impl ProblemBuilder<'_> {
    pub(crate) fn accepted(mut self, text: impl Into<String>) -> Self {
        self.problem = self.problem.take().map(|problem| problem.accepted(text));
        self
    }

    pub(crate) fn because(mut self, text: impl Into<String>) -> Self {
        self.problem = self.problem.take().map(|problem| problem.consequence(text));
        self
    }

    pub(crate) fn remedy(mut self, text: impl Into<String>) {
        self.problem = self.problem.take().map(|problem| problem.remedy(text));
    }
}

impl Drop for ProblemBuilder<'_> {
    fn drop(&mut self) {
        if let Some(problem) = self.problem.take() {
            self.report.add(problem);
        }
    }
}
