//! Replaces `${NAME}` and `${NAME:-default}` in values by environment variables, so that one file serves several
//! machines.
//!
//! Names of settings are never replaced. `$${` stands for a literal `${`, and any other `$` is literal. The value of a
//! variable may be a secret, so messages show the text in the file instead.

use std::collections::BTreeMap;

use crate::problem::{Mark, Problem, Report, Severity, echo};
use crate::tree::{Kind, Node};

/// Values shorter than this are hidden only if they are the whole quoted text, because such short values also occur in
/// ordinary words.
const HIDDEN_CHARS_MIN: usize = 3;

/// Returns the value of an environment variable.
pub(crate) type Environment<'e> = &'e dyn Fn(&str) -> Option<String>;

/// Reads the environment of this process. A value that is not UTF-8 counts as unset.
pub(crate) fn process_variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Replaces the variables in all values of a tree. A value with an invalid variable is reported and stays unchanged.
pub(crate) fn replace(root: &mut Node, environment: Environment<'_>, report: &Report) {
    Replacing { environment, report }.node(root, "");
}

struct Replacing<'r> {
    environment: Environment<'r>,
    report: &'r Report,
}

impl Replacing<'_> {
    fn node(&self, node: &mut Node, path: &str) {
        match &mut node.kind {
            Kind::Null => {}
            Kind::Text(text) => match expand_variables(text, self.environment) {
                Ok(None) => {}
                Ok(Some(values)) => {
                    if values.has_nested {
                        let problem =
                            Problem::error(node.at, path, "a variable in a default is not replaced")
                                .accepted("a default of plain text")
                                .consequence(
                                    "the setting would get the name of that variable, and not its value",
                                )
                                .remedy("use one variable");
                        self.report.add(problem);
                    }
                    let original = std::mem::replace(text, values.text.clone());
                    if !values.variables.is_empty() {
                        self.report.hide(node.at, HiddenValue { original, values });
                    }
                    if text.is_empty() {
                        // An empty result counts as a missing value, as in `advertise: ${POD_IP:-}`.
                        node.kind = Kind::Null;
                    }
                }
                Err(error) => {
                    self.report.add(error.problem(node.at, path));
                    self.report.silence(node.at);
                }
            },
            Kind::Sequence(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.node(item, &format!("{path}[{index}]"));
                }
            }
            Kind::Mapping(entries) => {
                for entry in entries {
                    let dot = if path.is_empty() { "" } else { "." };
                    self.node(&mut entry.value, &format!("{path}{dot}{}", echo(&entry.key)));
                }
            }
        }
    }
}

/// A text whose variables have been replaced, and the values of these variables by name.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Values {
    text: String,
    variables: BTreeMap<String, String>,
    /// Whether a default in use looks like a variable.
    has_nested: bool,
}

/// Why a variable cannot be replaced.
#[derive(Debug, PartialEq, Eq)]
enum VariableError {
    Unset(String),
    Empty(String),
    /// The text between the braces is neither a name nor a name with a default, or its braces are not paired.
    Malformed(String),
}

/// Replaces the variables in a text. Returns `None` if the text has none.
fn expand_variables(text: &str, environment: Environment<'_>) -> Result<Option<Values>, VariableError> {
    let (mut rest, mut out, mut variables) = (text, String::new(), BTreeMap::new());
    let mut has_nested = false;
    while let Some(start) = rest.find("${") {
        let (before, variable) = rest.split_at(start);
        if let Some(before) = before.strip_suffix('$') {
            out.push_str(before);
            out.push_str("${");
            rest = &variable[2..];
            continue;
        }
        // A `${` without a `}` in the same value is plain text. So the two values in `between: ["${", "}"]` have no
        // variable.
        let Some(first_end) = variable.find('}') else { break };
        let end = matching_brace(variable)
            .ok_or_else(|| VariableError::Malformed(variable[2..first_end].to_owned()))?;
        let (name, default) = name_and_default(&variable[2..end])?;
        // As in a shell, the default also replaces an empty value.
        let value = environment(name).filter(|value| default.is_none() || !value.is_empty());
        has_nested |= value.is_none() && default.is_some_and(|it| it.contains("${") && it.contains('}'));
        let value = match (value, default) {
            (Some(value), None) if value.is_empty() => return Err(VariableError::Empty(name.to_owned())),
            (Some(value), _) => value,
            (None, Some(default)) => default.to_owned(),
            (None, None) => return Err(VariableError::Unset(name.to_owned())),
        };
        out.push_str(before);
        out.push_str(&value);
        variables.insert(name.to_owned(), value);
        rest = &variable[end + 1..];
    }
    out.push_str(rest);
    Ok((out != text || !variables.is_empty()).then_some(Values { text: out, variables, has_nested }))
}

/// The end of the variable with which a text begins. A default may have braces, as in `${URL:-/kv/{key}}`.
fn matching_brace(variable: &str) -> Option<usize> {
    let mut depth = 0_usize;
    variable.bytes().position(|byte| {
        depth = depth + usize::from(byte == b'{') - usize::from(byte == b'}');
        byte == b'}' && depth == 0
    })
}

fn name_and_default(expression: &str) -> Result<(&str, Option<&str>), VariableError> {
    let end = expression.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(expression.len());
    let (name, rest) = expression.split_at(end);
    let is_name = name.starts_with(|c: char| !c.is_ascii_digit());
    match rest.strip_prefix(":-") {
        Some(default) if is_name => Ok((name, Some(default))),
        None if is_name && rest.is_empty() => Ok((name, None)),
        _ => Err(VariableError::Malformed(expression.to_owned())),
    }
}

impl VariableError {
    fn problem(&self, at: Mark, path: &str) -> Problem {
        let accepted = "`${NAME}` or `${NAME:-default}`; a plain `${` is written `$${`";
        let (message, remedy) = match self {
            Self::Unset(name) => (
                format!("the environment variable `{name}` is not set"),
                format!("set `{name}` for this process, or write a default: `${{{name}:-default}}`"),
            ),
            Self::Empty(name) => (
                format!("the environment variable `{name}` is empty"),
                format!("give `{name}` a value, or write `${{{name}:-}}` if the value may be empty"),
            ),
            Self::Malformed(expression) => (
                format!("`${{{}}}` names no environment variable", echo(expression)),
                "write a name of letters, digits and `_`".to_owned(),
            ),
        };
        Problem::error(at, path, message)
            .accepted(accepted)
            .consequence("the setting would get another value than the one that was meant")
            .remedy(remedy)
    }
}

/// A value with variables: the text in the file, and the text after the replacement.
#[derive(Debug)]
pub(crate) struct HiddenValue {
    original: String,
    values: Values,
}

impl HiddenValue {
    /// Replaces the values of variables in a problem by the text in the file.
    pub(crate) fn redact(&self, problem: &mut Problem) {
        let texts = [&mut problem.accepted, &mut problem.consequence, &mut problem.remedy];
        for text in texts.into_iter().flatten().chain([&mut problem.message]) {
            *text = self.redact_text(text);
        }
        if problem.severity == Severity::Error {
            let names: Vec<String> = self.values.variables.keys().map(|name| format!("`{name}`")).collect();
            // The original remedy may contain parts of the value, as in `did you mean …`.
            problem.remedy = Some(format!(
                "give the environment variable {} a value that makes the setting valid",
                names.join(" or ")
            ));
        }
    }

    fn redact_text(&self, text: &str) -> String {
        let whole_value = (&self.values.text, self.original.clone());
        let parts = self.values.variables.iter().map(|(name, value)| (value, format!("${{{name}}}")));
        let replacements: Vec<(&String, String)> = [whole_value].into_iter().chain(parts).collect();
        // First replace each value by a placeholder, because the text that replaces one value may contain another
        // value, such as a default.
        let placeholder = |at: usize| format!("\u{0}{at}\u{0}");
        let with_placeholders =
            replacements.iter().enumerate().fold(text.to_owned(), |text, (at, (value, _))| {
                if value.chars().count() < HIDDEN_CHARS_MIN {
                    return text.replace(&format!("`{value}`"), &format!("`{}`", placeholder(at)));
                }
                // `echo` shortens long values and escapes control characters, so this form must be replaced, too.
                text.replace(*value, &placeholder(at)).replace(&echo(value), &placeholder(at))
            });
        let restore = |text: String, (at, (_, original)): (usize, &(&String, String))| {
            text.replace(&placeholder(at), original)
        };
        replacements.iter().enumerate().fold(with_placeholders, restore)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(name: &str) -> Option<String> {
        let value = match name {
            "POD" => "n3",
            "SECRET" => "Hunter2 is my password",
            "LONG" => return Some("x!".repeat(200)),
            "EMPTY" => "",
            "A" => "a",
            "OPEN" => "/v2/{key",
            _ => return None,
        };
        Some(value.to_owned())
    }

    fn after(text: &str) -> Result<String, VariableError> {
        Ok(expand_variables(text, &environment)?.map_or_else(|| text.to_owned(), |values| values.text))
    }

    #[test]
    fn default_may_have_only_paired_braces() {
        for (text, expected) in
            [("${NONE:-{}}", "{}"), ("${NONE:-/kv/{key}}/x", "/kv/{key}/x"), ("{${A:-{x}}}", "{a}")]
        {
            assert_eq!(after(text).as_deref(), Ok(expected), "{text}");
        }
        for text in ["${NONE:-${}", "${A:-x{y}"] {
            assert!(matches!(after(text), Err(VariableError::Malformed(_))), "{text}");
        }
    }

    #[test]
    fn variable_in_a_default_is_refused() {
        let message = message_for("${NONE:-${A}}");
        assert!(message.contains("error: listen.data: a variable in a default is not replaced"), "{message}");
    }

    #[test]
    fn environment_variables_are_substituted_and_other_dollar_signs_kept() {
        for (text, expected) in [
            ("/data/${POD}", "/data/n3"),
            ("${POD:-/kv/{key}} ${NONE:-/kv/{key}} ${POD:-{}} ${POD:-${A}}", "n3 /kv/{key} n3 n3"),
            ("${POD}.${A}:${PORT:-7946}", "n3.a:7946"),
            ("${EMPTY:-b}${EMPTY:-}", "b"),
            ("$${POD} ${POD}", "${POD} n3"),
            ("pa$$word$1 $POD {POD}", "pa$$word$1 $POD {POD}"),
            ("${", "${"),
            ("user$${", "user${"),
        ] {
            assert_eq!(after(text).unwrap(), expected, "{text}");
        }
        assert_eq!(after("${NONE}/n1"), Err(VariableError::Unset("NONE".to_owned())));
        assert_eq!(
            after("${EMPTY}/n1"),
            Err(VariableError::Empty("EMPTY".to_owned())),
            "`/n1` is another directory"
        );
        for bad in ["${}", "${1A}", "${A-b}", "${a b}", "${A:=b}"] {
            assert!(matches!(after(bad), Err(VariableError::Malformed(_))), "{bad}");
        }
    }

    /// The problems of a proxy's file in which this is the data address.
    fn message_for(address: &str) -> String {
        let text = format!(
            "cluster: {{ name: shop, replicas: 1, ownership: derived }}\n\
             gossip: {{ seeds: ['127.0.0.1:7946'] }}\nlisten:\n  data: {address}\n\
             routes: [ {{ match: {{ path: '/kv/{{key}}', method: '${{METHOD:-GET}}' }}, key: {{ path: key }} }} ]\n"
        );
        let report = Report::default();
        let _ = crate::read::file(&text, &environment, &report);
        report.finish("f.yaml").to_string()
    }

    #[test]
    fn environment_variable_error_names_the_variable_without_its_value() {
        let unset = message_for("${DATA}");
        assert!(
            unset.starts_with("f.yaml:4:9: error: listen.data: the environment variable `DATA`"),
            "{unset}"
        );
        assert_eq!(unset.matches("error:").count(), 1, "one problem is told once: {unset}");
        for (written, value) in [("${SECRET}:80", "Hunter2"), ("${SECRET}", "password"), ("${LONG}", "x!x!")]
        {
            let message = message_for(written);
            assert!(message.contains(&format!("`{written}` is not an address")), "{message}");
            assert!(!message.contains(value), "{message}");
        }
        let default = message_for("${HOST:-10.0.0.7}");
        assert!(default.contains("`${HOST:-10.0.0.7}` is not an address"), "{default}");
        assert_eq!(message_for("${HOST:-127.0.0.1}:80"), "");
    }
}
