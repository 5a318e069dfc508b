//! Headers that the user adds to requests. Their values may be secrets, so no message or report shows them.

use std::fmt;
use std::str::FromStr;

use crate::options::OptionsError;
use crate::target::{KEY_PLACEHOLDER, Target, Template};

/// Headers whose values are no secrets.
const PUBLIC: [&str; 6] =
    ["accept", "accept-encoding", "cache-control", "connection", "content-type", "user-agent"];
/// Shorter words also occur in ordinary text, and are not hidden there.
const SECRET_BYTES_MIN: usize = 6;

/// A request header. The key replaces `{key}` in its value.
#[derive(Clone, PartialEq, Eq)]
pub struct Header {
    pub(crate) name: String,
    pub(crate) value: Template,
}

/// Texts that must not appear in a report, the longest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Secrets(Vec<String>);

impl Header {
    pub(crate) fn is(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name)
    }

    /// Whether HTTP/2 forbids the header (RFC 9113, 8.2.2).
    pub(crate) fn is_of_connection(&self) -> bool {
        ["connection", "keep-alive", "proxy-connection", "te", "upgrade"].iter().any(|name| self.is(name))
    }
}

/// `Name: value`.
impl FromStr for Header {
    type Err = OptionsError;

    fn from_str(text: &str) -> Result<Self, OptionsError> {
        let split = text.split_once(':').map(|(name, value)| (name.trim(), value.trim_matches([' ', '\t'])));
        let Some((name, value)) = split.filter(|(name, _)| name.parse::<http::HeaderName>().is_ok()) else {
            return Err(OptionsError("a header has no valid name; write it like 'X-User: {key}'".to_owned()));
        };
        let header = Self { name: name.to_owned(), value: Template::new(value) };
        let problem = if value.contains(['\r', '\n']) {
            "has a line end in its value; remove it, and give each header on its own"
        } else if value.contains(|c: char| c.is_ascii_control() && c != '\t') {
            "has a control character in its value; remove it"
        } else if header.is("content-length") || header.is("transfer-encoding") {
            "is set by the load; --value-bytes sets the size of a body"
        } else {
            return Ok(header);
        };
        Err(OptionsError(format!("the header {name} {problem}")))
    }
}

impl fmt::Debug for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Header").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Secrets {
    /// The passwords and header values of the targets, and the words of these values, such as a token after `Bearer`.
    pub(crate) fn of<'t>(targets: impl Iterator<Item = &'t Target>) -> Self {
        let mut secrets = Vec::new();
        for target in targets {
            secrets.extend(target.redis.as_ref().and_then(|session| session.password.clone()));
            for header in target.headers.iter().filter(|header| !PUBLIC.iter().any(|name| header.is(name))) {
                let value = header.value.with(KEY_PLACEHOLDER);
                for part in value.split(KEY_PLACEHOLDER) {
                    let words = part.split([' ', ';', ',', '=', ':', '"']).chain([part]);
                    secrets.extend(words.filter(|word| word.len() >= SECRET_BYTES_MIN).map(str::to_owned));
                }
            }
        }
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        Self(secrets)
    }

    /// A text as a report may show it: without the secrets, and without control characters but line ends and tabs.
    pub(crate) fn shown(&self, text: &str) -> String {
        let text =
            self.0.iter().fold(text.replace("\r\n", "\n"), |text, secret| text.replace(secret, "(hidden)"));
        text.replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), "\u{fffd}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_header_is_refused_without_its_value() {
        for (text, cause) in [
            ("X-Token: hunter22\r\nX-Admin: 1", "line end"),
            ("X-Token: hunter22\r", "line end"),
            ("X-Token: hunter22\0", "control character"),
            ("Bearer hunter22", "no valid name"),
            ("X Token: hunter22", "no valid name"),
            ("content-LENGTH: hunter22", "--value-bytes"),
        ] {
            let message = text.parse::<Header>().unwrap_err().to_string();
            assert!(message.contains(cause) && !message.contains("hunter22"), "{message}");
        }
    }

    #[test]
    fn header_values_and_their_words_are_hidden() {
        let headers = ["Authorization: Bearer hunter22", "Cookie: a=b; id=c2VjcmV0==", "Accept: text/plain"];
        let with_header = |target: Target, header: &&str| target.with_header(header.parse().unwrap());
        let target = headers.iter().fold("http://h".parse().unwrap(), with_header);
        let hidden =
            Secrets::of([&target].into_iter()).shown("Bearer hunter22, hunter22, c2VjcmV0, text/plain");
        assert_eq!(hidden, "(hidden), (hidden), (hidden), text/plain");
        assert!(!format!("{target:?}").contains("hunter22"));
    }
}
