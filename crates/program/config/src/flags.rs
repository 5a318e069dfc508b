//! Files whose settings are the flags of a command, such as a scenario of `ringway load`.
//!
//! The command describes its flags, so a file can say everything that they can.

use std::path::Path;

use crate::problem::{Mark, Problem, Problems, Report, echo};
use crate::tree::{self, Entry, Kind, Node};
use crate::{read_text, spaces, suggest, variables};

/// A flag that a file may set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flag {
    /// The name without the leading dashes. A file may write `_` for `-`.
    pub name: String,
    /// The form of its value.
    pub form: FlagForm,
    /// Whether the values are commands for a shell, which replaces their variables itself.
    pub is_command: bool,
}

/// The form of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlagForm {
    /// `true` or `false`.
    Switch,
    /// One value.
    Single,
    /// One value, or a list.
    List,
    /// Like `List`, or a mapping. Each entry becomes a value, with this text between its key and its value.
    Pairs(&'static str),
    /// Like `Pairs("=")`. A value may also be a mapping of `run` and options, and becomes `KEY(OPTION=VALUE,...)=RUN`.
    Actions,
}

/// The key of the command in the mapping of an action.
const RUN: &str = "run";

/// Checks a value of the flag with this name. The message must not contain a secret.
pub type CheckValue<'c> = &'c dyn Fn(&str, &str) -> Result<(), String>;

/// Reads a file. Returns the name of each flag that it sets, with each value. A switch that is on has no value.
///
/// # Errors
/// All [`Problems`] of the file.
pub fn read_flags(
    path: &Path,
    flags: &[Flag],
    check: CheckValue<'_>,
) -> Result<Vec<(String, Option<String>)>, Problems> {
    let report = Report::default();
    let text = read_text(path, &report).ok_or_else(|| report.finish(&path.display().to_string()))?;
    parse_flags(path, &text, flags, check)
}

/// Like [`read_flags`], for the text of a file.
///
/// # Errors
/// All [`Problems`] of the text.
pub fn parse_flags(
    path: &Path,
    text: &str,
    flags: &[Flag],
    check: CheckValue<'_>,
) -> Result<Vec<(String, Option<String>)>, Problems> {
    let report = Report::default();
    let mut reader = Reader { flags, check, report: &report, found: Vec::new() };
    tree::parse(text.trim_start_matches('\u{feff}'), &report).into_iter().for_each(|root| reader.file(root));
    if report.errors() > 0 {
        spaces::warn_of_unusual_space(text, &report);
    }
    let found = reader.found;
    if report.errors() == 0 { Ok(found) } else { Err(report.finish(&path.display().to_string())) }
}

struct Reader<'r> {
    flags: &'r [Flag],
    check: CheckValue<'r>,
    report: &'r Report,
    found: Vec<(String, Option<String>)>,
}

impl Reader<'_> {
    fn file(&mut self, root: Node) {
        let kind = root.kind_name();
        let Kind::Mapping(entries) = root.kind else {
            let problem = Problem::error(root.at, "", format!("the file has {kind}"));
            return self.report.add(problem.accepted("lines like `rate: 500`, with the names of the flags"));
        };
        for Entry { key, key_at, mut value } in entries {
            let Some(flag) = self.flags.iter().find(|flag| flag.name == key.replace('_', "-")) else {
                self.refuse_unknown(&key, key_at);
                continue;
            };
            if self.found.iter().any(|(name, _)| *name == flag.name) {
                self.report.add(Problem::error(key_at, &echo(&key), "is set twice").remedy("remove one"));
            }
            // This check precedes the variables, because `${NAME:-}` asks for an optional setting.
            let is_empty = |node: &Node| matches!(node.kind, Kind::Null);
            if is_empty(&value) || matches!(&value.kind, Kind::Sequence(items) if items.iter().any(is_empty))
            {
                let problem = Problem::error(key_at, &echo(&key), "has an empty value");
                self.report.add(problem.remedy("write a value, or remove the line"));
            }
            if !flag.is_command {
                variables::replace(&mut value, &variables::process_variable, self.report);
            }
            self.values(flag, None, &value);
        }
    }

    /// `key` is the key of a mapping's entry, if `node` is its value.
    fn values(&mut self, flag: &Flag, key: Option<&str>, node: &Node) {
        let error = |message: String| Problem::error(node.at, &flag.name.replace('-', "_"), message);
        match (&node.kind, flag.form, key) {
            (Kind::Null, _, None) => {}
            (Kind::Text(text), FlagForm::Switch, _) => match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" => self.found.push((flag.name.clone(), None)),
                "false" | "no" | "off" => {}
                _ => self.report.add(error(format!("is `{}`", echo(text))).accepted("`true` or `false`")),
            },
            (Kind::Text(text), form, _) => {
                let value = match (key, form) {
                    (Some(key), FlagForm::Pairs(separator)) => format!("{key}{separator}{text}"),
                    (Some(key), FlagForm::Actions) => format!("{key}={text}"),
                    _ => text.clone(),
                };
                match (self.check)(&flag.name, &value) {
                    Ok(()) => self.found.push((flag.name.clone(), Some(value))),
                    Err(message) => self.report.add(error(message)),
                }
            }
            (Kind::Sequence(items), FlagForm::List | FlagForm::Pairs(_) | FlagForm::Actions, _) => {
                items.iter().for_each(|item| self.values(flag, key, item));
            }
            (Kind::Mapping(entries), FlagForm::Pairs(_) | FlagForm::Actions, None) => {
                entries.iter().for_each(|entry| self.values(flag, Some(&entry.key), &entry.value));
            }
            (Kind::Mapping(entries), FlagForm::Actions, Some(key)) => {
                match entries.iter().find(|it| it.key == RUN) {
                    Some(run) => {
                        let key = format!("{key}({})", self.options(entries).join(","));
                        self.values(flag, Some(&key), &run.value);
                    }
                    None => {
                        self.report.add(error(format!("has a mapping without `{RUN}`")).remedy(
                            "write the command after `run:`; put a command with `{` or `: ` in quotes",
                        ))
                    }
                }
            }
            (kind, ..) => {
                let problem = error(format!("has {}", node.kind_name())).accepted("a single value");
                let is_mapping = matches!(kind, Kind::Mapping(_));
                self.report.add(if is_mapping {
                    problem.remedy("put text with `{` or `: ` in quotes")
                } else {
                    problem
                });
            }
        }
    }

    /// The entries of an action besides its command, each as `OPTION=VALUE`. No shell replaces their variables.
    fn options(&self, entries: &[Entry]) -> Vec<String> {
        let mut options = Vec::new();
        for Entry { key, key_at, value } in entries.iter().filter(|entry| entry.key != RUN) {
            let mut value = value.clone();
            variables::replace(&mut value, &variables::process_variable, self.report);
            match value.kind {
                Kind::Text(text) if !text.contains([',', ')']) => options.push(format!("{key}={text}")),
                _ => self.report.add(Problem::error(
                    *key_at,
                    &echo(key),
                    "needs one value, without `,` or `)`",
                )),
            }
        }
        options
    }

    fn refuse_unknown(&self, key: &str, at: Mark) {
        let names = Vec::from_iter(self.flags.iter().map(|flag| flag.name.replace('-', "_")));
        let problem = Problem::error(at, &echo(key), "is unknown").accepted(names.join(", "));
        self.report.add(match suggest::nearest(key, &Vec::from_iter(names.iter().map(String::as_str))) {
            Some(name) => problem.remedy(format!("write `{name}`")),
            None => problem,
        });
    }
}
