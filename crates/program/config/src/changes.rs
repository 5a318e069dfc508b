//! Compares the settings of two versions of a file.

use std::collections::BTreeMap;

use crate::problem::Report;
use crate::tree::{self, Kind, Node};

/// The settings of a file, for comparison with another version of the file. Values are compared as text, before
/// variables are replaced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileSettings {
    /// The values by name, such as `upstream.retries`. A list is one value.
    values: BTreeMap<String, String>,
}

impl FileSettings {
    /// Reads the settings of a text that [`crate::load_str`] has accepted.
    #[must_use]
    pub fn of(text: &str) -> Self {
        let mut settings = Self::default();
        if let Some(root) = tree::parse(text, &Report::default()) {
            settings.add("", &root);
        }
        settings
    }

    /// The names of all settings whose values differ, sorted.
    #[must_use]
    pub fn changed(&self, other: &Self) -> Vec<String> {
        let names = self.values.keys().chain(other.values.keys());
        let mut changed: Vec<String> =
            names.filter(|name| self.values.get(*name) != other.values.get(*name)).cloned().collect();
        changed.sort();
        changed.dedup();
        changed
    }

    /// These settings, but with those sections taken from `other` that `is_wanted` accepts.
    #[must_use]
    pub fn with_sections_of(mut self, other: &Self, is_wanted: impl Fn(&str) -> bool) -> Self {
        self.values.retain(|name, _| !is_wanted(Self::section(name)));
        let wanted = other.values.iter().filter(|(name, _)| is_wanted(Self::section(name)));
        self.values.extend(wanted.map(|(name, value)| (name.clone(), value.clone())));
        self
    }

    /// The section that a setting belongs to: `upstream` for `upstream.retries`.
    #[must_use]
    pub fn section(name: &str) -> &str {
        name.split('.').next().unwrap_or_default()
    }

    fn add(&mut self, path: &str, node: &Node) {
        match &node.kind {
            Kind::Mapping(entries) => {
                for entry in entries {
                    let dot = if path.is_empty() { "" } else { "." };
                    self.add(&format!("{path}{dot}{}", entry.key), &entry.value);
                }
            }
            Kind::Null => {}
            _ => {
                self.values.insert(path.to_owned(), normal_form(node));
            }
        }
    }
}

/// The normal form of a value on one line. It does not depend on the YAML style.
fn normal_form(node: &Node) -> String {
    match &node.kind {
        Kind::Null => "~".to_owned(),
        Kind::Text(text) => format!("{text:?}"),
        Kind::Sequence(items) => {
            format!("[{}]", items.iter().map(normal_form).collect::<Vec<_>>().join(", "))
        }
        Kind::Mapping(entries) => {
            let mut entries: Vec<_> = entries
                .iter()
                .map(|entry| format!("{:?}: {}", entry.key, normal_form(&entry.value)))
                .collect();
            entries.sort();
            format!("{{{}}}", entries.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_formatting_do_not_count_as_configuration_changes() {
        let before = FileSettings::of(
            "hold: { time: 1s }\nroutes:\n  - { name: a, key: { host: true } }\nupstream:\n",
        );
        let same =
            FileSettings::of("# a\nroutes: [ { key: { host: 'true' }, name: a } ]\nhold:\n  time: 1s\n");
        assert_eq!(before.changed(&same), Vec::<String>::new());
        let after = FileSettings::of("hold: { requests: 5 }\nroutes: []\n");
        assert_eq!(before.changed(&after), ["hold.requests", "hold.time", "routes"]);
        assert_eq!(after.changed(&before), before.changed(&after));
        let mixed = after.clone().with_sections_of(&before, |section| section == "hold");
        assert_eq!((mixed.changed(&before), mixed.changed(&after).len()), (vec!["routes".to_owned()], 2));
    }
}
