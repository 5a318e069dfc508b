//! Problem documents (RFC 9457): the JSON bodies of ringway's own error responses.

use std::fmt::Write as _;

use ringway_reason::Reason;

/// A problem document that is being written. Its members are in the order in which they were added.
#[derive(Debug)]
pub struct ProblemDocument {
    text: String,
}

impl ProblemDocument {
    /// The members that every problem with this reason has.
    #[must_use]
    pub fn new(reason: Reason) -> Self {
        let text = format!(
            r#"{{"type":"urn:ringway:problem:{reason}","title":"{}","status":{},"reason":"{reason}""#,
            reason.title(),
            reason.status()
        );
        Self { text }
    }

    /// Adds a member with a text, if there is one.
    #[must_use]
    pub fn with_text(mut self, member: &str, value: Option<&str>) -> Self {
        if let Some(value) = value {
            let _ = write!(self.text, r#","{member}":"#);
            push_json_string(&mut self.text, value);
        }
        self
    }

    /// Adds a member with a number, if there is one.
    #[must_use]
    pub fn with_number(mut self, member: &str, value: Option<u64>) -> Self {
        if let Some(value) = value {
            let _ = write!(self.text, r#","{member}":{value}"#);
        }
        self
    }

    /// The whole document.
    #[must_use]
    pub fn finish(mut self) -> String {
        self.text.push('}');
        self.text
    }
}

fn push_json_string(text: &mut String, value: &str) {
    text.push('"');
    for c in value.chars() {
        match c {
            '"' => text.push_str("\\\""),
            '\\' => text.push_str("\\\\"),
            c if c < ' ' => drop(write!(text, "\\u{:04x}", c as u32)),
            c => text.push(c),
        }
    }
    text.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_document_omits_missing_members_and_escapes_text() {
        let document = ProblemDocument::new(Reason::Overloaded)
            .with_text("detail", Some("a \"b\"\\\n"))
            .with_text("node", None)
            .with_number("partition", Some(7))
            .with_number("epoch", None);
        assert_eq!(
            document.finish(),
            r#"{"type":"urn:ringway:problem:overloaded","title":"Too many requests at once","status":503,"#
                .to_owned()
                + r#""reason":"overloaded","detail":"a \"b\"\\\u000a","partition":7}"#
        );
    }
}
