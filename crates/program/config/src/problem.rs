//! The problems of a file, and the report that collects them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::schema::Recording;
use crate::variables::HiddenValue;

/// Largest number of problems that are listed for a file. Further problems are only counted.
pub const PROBLEMS_MAX: usize = 100;
/// Longest part of a file that a message quotes, in characters.
const ECHO_CHARS_MAX: usize = 80;

/// A place in a file. Line and column start at 1, and the column counts characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    /// The line number.
    pub line: usize,
    /// The column number.
    pub column: usize,
}

impl Mark {
    /// The place of the first character.
    pub const START: Self = Self { line: 1, column: 1 };
}

/// The severity of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The file cannot be used.
    Error,
    /// The file can be used, but a setting probably does not do what was intended.
    Warning,
}

impl Severity {
    /// The word for this severity in messages and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

/// A problem in a file. `ringway check --json` prints these fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The severity.
    pub severity: Severity,
    /// The file's name, as given to [`crate::load`].
    pub file: String,
    /// The place in the file.
    pub at: Mark,
    /// The setting, such as `routes[0].key.path`. Empty for the whole file.
    pub path: String,
    /// The problem, with the value in the file. The text never contains a secret.
    pub message: String,
    /// The accepted values.
    pub accepted: Option<String>,
    /// The consequence of the problem, or the reason for the rule.
    pub consequence: Option<String>,
    /// The next step.
    pub remedy: Option<String>,
}

impl Problem {
    pub(crate) fn error(at: Mark, path: &str, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Error,
            file: String::new(),
            at,
            path: path.to_owned(),
            message: message.into(),
            accepted: None,
            consequence: None,
            remedy: None,
        }
    }

    pub(crate) fn warning(at: Mark, path: &str, message: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::error(at, path, message) }
    }

    pub(crate) fn accepted(mut self, text: impl Into<String>) -> Self {
        self.accepted = Some(text.into());
        self
    }

    pub(crate) fn consequence(mut self, text: impl Into<String>) -> Self {
        self.consequence = Some(text.into());
        self
    }

    pub(crate) fn remedy(mut self, text: impl Into<String>) -> Self {
        self.remedy = Some(text.into());
        self
    }
}

impl Problem {
    /// `FILE:LINE:COLUMN: error: SETTING: MESSAGE`, a format that editors can jump to.
    #[must_use]
    pub fn summary(&self) -> String {
        let Mark { line, column } = self.at;
        let setting = if self.path.is_empty() { String::new() } else { format!("{}: ", self.path) };
        format!("{}:{line}:{column}: {}: {setting}{}", self.file, self.severity.as_str(), self.message)
    }
}

impl fmt::Display for Problem {
    /// Writes [`Self::summary`], and then the other fields on indented lines.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
        let rest = [("accepted", &self.accepted), ("because", &self.consequence), ("remedy", &self.remedy)];
        for (title, text) in rest {
            if let Some(text) = text {
                write!(f, "\n    {title}: {text}")?;
            }
        }
        Ok(())
    }
}

/// All problems of an invalid file: at least one error, and the warnings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problems {
    /// The problems in the order of the file; at most [`PROBLEMS_MAX`].
    pub list: Vec<Problem>,
    /// The number of problems beyond [`PROBLEMS_MAX`], which are not listed.
    pub dropped: usize,
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.list.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            problem.fmt(f)?;
        }
        if self.dropped > 0 {
            write!(f, "\n… and {} more", self.dropped)?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}

/// Collects the problems of a file while it is read.
#[derive(Debug, Default)]
pub(crate) struct Report {
    problems: RefCell<Vec<Problem>>,
    dropped: Cell<usize>,
    errors: Cell<usize>,
    /// For each place in the file, a value that contains environment variables, which may be secret.
    hidden: RefCell<BTreeMap<Mark, HiddenValue>>,
    /// Places at which further problems are dropped.
    silent: RefCell<BTreeSet<Mark>>,
    /// Collects the settings for the JSON Schema. `None` while a configuration is read.
    pub(crate) recording: Option<Recording>,
    /// Whether the files of tables are read and checked, too.
    pub(crate) reads_tables: bool,
}

impl Report {
    /// A report that also collects the settings that are read.
    pub(crate) fn recording_to(recording: Recording) -> Self {
        Self { recording: Some(recording), ..Self::default() }
    }

    /// A report for which the files of tables are read, too.
    pub(crate) fn reading_tables() -> Self {
        Self { reads_tables: true, ..Self::default() }
    }

    /// Makes problems at this place show the value as it is in the file, and not the values of its environment
    /// variables.
    pub(crate) fn hide(&self, at: Mark, value: HiddenValue) {
        self.hidden.borrow_mut().insert(at, value);
    }

    /// Drops further problems at this place, because they are consequences of an earlier one.
    pub(crate) fn silence(&self, at: Mark) {
        self.silent.borrow_mut().insert(at);
    }

    pub(crate) fn add(&self, problem: Problem) {
        if self.silent.borrow().contains(&problem.at) {
            return;
        }
        if problem.severity == Severity::Error {
            self.errors.set(self.errors.get() + 1);
        }
        let mut problems = self.problems.borrow_mut();
        if problems.len() < PROBLEMS_MAX {
            problems.push(problem);
        } else {
            self.dropped.set(self.dropped.get() + 1);
        }
    }

    /// The number of errors so far, listed or not.
    pub(crate) fn errors(&self) -> usize {
        self.errors.get()
    }

    /// All problems in the order of the file, whose name is `file`.
    pub(crate) fn finish(self, file: &str) -> Problems {
        let mut list = self.problems.into_inner();
        for problem in &mut list {
            problem.file = file.to_owned();
            if let Some(value) = self.hidden.borrow().get(&problem.at) {
                value.redact(problem);
            }
        }
        list.sort_by_key(|problem| problem.at);
        Problems { list, dropped: self.dropped.get() }
    }
}

/// Quotes a part of the file for a message: short, on one line, and hidden if it looks like a key that was pasted in
/// place of a file name. The login in a URL is hidden, too.
pub(crate) fn echo(text: &str) -> String {
    if looks_secret(text) {
        return "(hidden: it looks like a key)".to_owned();
    }
    let login = text.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1)));
    let text = login.map_or_else(|| text.to_owned(), |(scheme, host)| format!("{scheme}://(hidden)@{host}"));
    let mut out: String = text.chars().take(ECHO_CHARS_MAX).flat_map(visible).collect();
    if text.chars().nth(ECHO_CHARS_MAX).is_some() {
        out.push('…');
    }
    out
}

fn visible(c: char) -> impl Iterator<Item = char> {
    let printable = (!c.is_control()).then_some(c);
    let escaped = c.is_control().then(|| c.escape_default());
    printable.into_iter().chain(escaped.into_iter().flatten())
}

/// Whether the text looks like a key: PEM, or one long word of hex or base64.
fn looks_secret(text: &str) -> bool {
    if text.contains("-----BEGIN") {
        return true;
    }
    let encoded = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/' | b'=' | b'_');
    let hex = text.len() >= 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
    // 32 bytes are 43 characters in base64. Paths and words of that length rarely mix upper case, lower case and
    // digits.
    let base64 = text.len() >= 40
        && text.bytes().all(encoded)
        && text.bytes().any(|b| b.is_ascii_digit())
        && text.bytes().any(|b| b.is_ascii_uppercase())
        && text.bytes().any(|b| b.is_ascii_lowercase());
    hex || base64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_values_are_not_echoed_in_messages() {
        for secret in [
            "-----BEGIN PRIVATE KEY-----\nMIIE",
            "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff",
            "q83vEjRWeJq83vEjRWeJq83vEjRWeJq83vEjRWeJq80=",
        ] {
            assert!(!echo(secret).contains(&secret[..8]), "{secret}");
        }
        for plain in ["./keyring", "127.0.0.1:7946", "/etc/ringway/keys/of-the-first-cluster/keyring.txt"] {
            assert_eq!(echo(plain), plain);
        }
    }

    #[test]
    fn echoed_values_are_truncated_and_escaped() {
        assert_eq!(echo("a\nb\u{1b}"), "a\\nb\\u{1b}");
        assert_eq!(echo(&"ä ".repeat(100)).chars().count(), ECHO_CHARS_MAX + 1);
    }

    #[test]
    fn configuration_problems_beyond_the_maximum_are_counted_but_not_listed() {
        let report = Report::default();
        for line in 0..PROBLEMS_MAX + 5 {
            report.add(Problem::error(Mark { line: 1_000 - line, column: 1 }, "", "x"));
        }
        let problems = report.finish("f");
        assert_eq!((problems.list.len(), problems.dropped), (PROBLEMS_MAX, 5));
        assert!(problems.list.is_sorted_by_key(|p| p.at));
        assert!(problems.to_string().ends_with("… and 5 more"));
    }
}
