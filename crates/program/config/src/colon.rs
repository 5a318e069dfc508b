//! Finds names whose colon is missing: `web-2 "10.0.0.12:8080"`, and `interval:5s`, which YAML takes for one word.

use crate::problem::{Mark, Problem, echo};

/// A name and its value without the colon, or without the space, that must be between them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MissingColon<'t> {
    pub(crate) name: &'t str,
    value: &'t str,
    /// Whether only the space after the colon is missing.
    has_colon: bool,
}

impl<'t> MissingColon<'t> {
    /// Splits `NAME VALUE` and `NAME:VALUE`. `None` for other texts, such as `HOST:PORT` and URLs.
    pub(crate) fn find(text: &'t str) -> Option<Self> {
        let text = text.split(" #").next()?.trim();
        let (name, rest) = text.split_at(name_end(text));
        let has_colon = rest.starts_with(':');
        let value = if has_colon { &rest[1..] } else { rest.trim_start() };
        if has_colon && value.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
        // `web-1: x` is complete, and `http://a` is a URL.
        let is_other_text = has_colon && value.starts_with([' ', ':', '/']);
        let is_separate = has_colon || rest.starts_with(' ');
        (!name.is_empty() && !value.is_empty() && !is_other_text && is_separate).then(|| Self {
            name,
            value: value.trim(),
            has_colon,
        })
    }

    /// The text with the colon and the space.
    pub(crate) fn corrected(&self) -> String {
        format!("{}: {}", self.name, echo(self.value))
    }

    /// The problem, with `corrected` as the text to write.
    pub(crate) fn problem(&self, at: Mark, path: &str, corrected: &str) -> Problem {
        let message = match self.has_colon {
            true => format!("the space after `{}:` is missing", self.name),
            false => format!("the colon after `{}` is missing", self.name),
        };
        problem(at, path, message, corrected)
    }
}

/// The missing colon that caused a syntax error at `error_at`. YAML may notice it only on the next line.
///
/// *Cost*: linear in the text.
pub(crate) fn before_syntax_error(text: &str, error_at: Mark) -> Option<Problem> {
    let is_blank = |line: &str| line.trim_start().is_empty() || line.trim_start().starts_with('#');
    let lines = (1..).zip(text.lines()).take(error_at.line).filter(|(_, line)| !is_blank(line));
    let [previous, last] = lines.fold([None; 2], |[_, previous], line| [previous, Some(line)]);
    let error_line = last.filter(|(number, _)| *number == error_at.line);
    let previous = if error_line.is_some() { previous } else { last };
    let missing_in = |(number, line): (usize, &str)| {
        let (column, content) = content(line);
        let missing = MissingColon::find(content)?;
        Some(missing.problem(Mark { line: number, column }, "", &missing.corrected()))
    };
    if let Some(problem) = error_line.and_then(missing_in) {
        return Some(problem);
    }
    // A colon before the error belongs to a name in the same line, so the previous line was complete.
    let before_error = error_line.map_or("", |(_, line)| line);
    if before_error.chars().take(error_at.column - 1).any(|c| c == ':') {
        return None;
    }
    let (number, line) = previous?;
    let (column, name) = content(line);
    // A name without a value, above lines that are indented below it.
    let is_block_name =
        name_end(name) == name.len() && error_line.is_some_and(|(_, line)| content(line).0 > column);
    missing_in((number, line)).or_else(|| {
        let message = format!("the colon after `{name}` is missing");
        is_block_name.then(|| problem(Mark { line: number, column }, "", message, &format!("{name}:")))
    })
}

fn problem(at: Mark, path: &str, message: String, corrected: &str) -> Problem {
    Problem::error(at, path, message)
        .accepted("`NAME: VALUE`")
        .consequence("without it, YAML takes the name and the value for one text")
        .remedy(format!("write `{corrected}`"))
}

/// The column of the first name or value in a line, and the line from there on.
fn content(line: &str) -> (usize, &str) {
    let content = line.trim_start_matches([' ', '-']);
    (line.len() - content.len() + 1, content.trim_end())
}

/// The length of the name at the beginning of the text.
fn name_end(text: &str) -> usize {
    let is_name_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    text.bytes().position(|b| !is_name_byte(b)).unwrap_or(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_colon_is_found_between_name_and_value() {
        for (text, corrected) in [
            ("web-2 \"10.0.0.12:8080\"", "web-2: \"10.0.0.12:8080\""),
            ("web-2:\"10.0.0.12:8080\"", "web-2: \"10.0.0.12:8080\""),
            ("path /healthz # checks", "path: /healthz"),
            ("interval:5s", "interval: 5s"),
        ] {
            assert_eq!(
                MissingColon::find(text).map(|missing| missing.corrected()).as_deref(),
                Some(corrected)
            );
        }
        for text in ["", "web-2", "web-2:", "web-2: x", "localhost:8080", "http://a:1", "::1", "{ a b }"] {
            assert_eq!(MissingColon::find(text), None, "{text}");
        }
    }

    #[test]
    fn syntax_error_is_traced_to_the_line_without_colon() {
        let line_of = |text: &str, line, column| {
            before_syntax_error(text, Mark { line, column })
                .map(|problem| (problem.at.line, problem.at.column))
        };
        assert_eq!(line_of("list:\n  a: x\n  b y\n\n  # c\n  c: z\n", 6, 3), Some((3, 3)));
        assert_eq!(line_of("list:\n  a: x\n  b y\n", 4, 1), Some((3, 3)), "at the end of the file");
        assert_eq!(line_of("- list\n    a: x\n", 2, 6), Some((1, 3)), "a name above a block");
        assert_eq!(line_of("list:\n  a b\n  c: d: e\n", 3, 7), None, "another error");
        assert_eq!(line_of("", 1, 1), None);
    }
}
