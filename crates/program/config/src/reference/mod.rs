//! The reference: every setting with its meaning. Regular sections are described by their rows. Irregular sections are
//! described by the comments in `irregular.yaml` and config/backends.yaml.
//!
//! The JSON Schema takes its descriptions from here. The test in `files` writes config/reference-*.yaml and
//! docs/reference/configuration.md.

mod comments;
#[cfg(test)]
mod files;

use crate::read;
use crate::row::{Described, Role};

/// The irregular sections, as the proxy's reference file shows them. A node has none.
const IRREGULAR: &str = include_str!("irregular.yaml");
/// The irregular sections follow this section.
const BEFORE_IRREGULAR: &str = "gossip";
/// The file with every setting of `backends`. The proxy's reference file cannot contain them, because it has `gossip`.
const BACKENDS: &str = include_str!("backends.yaml");

/// The settings of one role, in the order of its reference file.
pub(crate) struct Reference(Vec<Setting>);

struct Setting {
    /// `section.key`; `section[].key` inside lists.
    path: String,
    /// The value as the file shows it.
    #[cfg_attr(not(test), expect(dead_code, reason = "a test writes the page"))]
    value: String,
    /// Line ends separate the items of a list.
    meaning: String,
}

impl Reference {
    pub(crate) fn of(role: Role) -> Self {
        let mut reference = Self(Vec::new());
        for section in read::describe(role) {
            reference.add("", &section);
            if role == Role::Proxy && section.name == BEFORE_IRREGULAR {
                reference.0.extend(comments::parse(IRREGULAR));
                reference.0.extend(
                    comments::parse(BACKENDS).into_iter().filter(|s| s.path.starts_with("backends.")),
                );
            }
        }
        reference
    }

    fn add(&mut self, prefix: &str, row: &Described) {
        let path = format!("{prefix}{}", row.name);
        if !row.meaning.is_empty() {
            self.0.push(Setting {
                path: path.clone(),
                value: row.value.clone(),
                meaning: row.meaning.clone(),
            });
        }
        row.settings.iter().for_each(|setting| self.add(&format!("{path}."), setting));
    }

    /// The meaning of a setting, or else of its list or section. Empty if none of them is described.
    pub(crate) fn description(&self, path: &str) -> &str {
        if let Some(setting) = path.strip_prefix("pools.*.") {
            // A pool has settings of these sections, and sections of the whole file.
            let paths = [format!("backends.{setting}"), format!("cluster.{setting}"), setting.to_owned()];
            return paths
                .iter()
                .find_map(|path| self.meaning(path))
                .unwrap_or_else(|| self.description("pools"));
        }
        let parent = path.strip_suffix("[]").or_else(|| path.rsplit_once('.').map(|(section, _)| section));
        self.meaning(path).or_else(|| parent.map(|parent| self.description(parent))).unwrap_or_default()
    }

    fn meaning(&self, path: &str) -> Option<&str> {
        self.0.iter().find(|setting| setting.path == path).map(|setting| setting.meaning.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_of_a_setting_can_differ_between_nodes_and_proxies() {
        let [proxy, node] = [Role::Proxy, Role::Node].map(Reference::of);
        assert!(proxy.description("listen.data").starts_with("Requests. One address"));
        assert!(node.description("listen.data").starts_with("Requests, from clients and routers"));
        assert!(proxy.description("routes[].key").contains("\npath: NAME"));
        assert_eq!(node.description("node.part.until"), node.description("node.part"));
        assert_eq!(proxy.description("listen.peer"), "");
    }
}
