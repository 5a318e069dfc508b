//! The body that the user gives to every request. It may hold secrets, so no message or report shows it.

use std::borrow::Cow;
use std::fmt;
use std::path::Path;

use serde::de::IgnoredAny;

use crate::keys::read_text;
use crate::options::OptionsError;
use crate::request::encode;
use crate::target::Template;

/// Largest body, in bytes: twice a route's default bound, so that a load can exceed that bound.
const BYTES_MAX: usize = 16 << 20;
/// Each connection has its own copy of the body. All copies together have at most this many bytes.
const COPIES_BYTES_MAX: usize = 1 << 30;
/// The methods of a request with a body. The first one is the default.
const METHODS: [&str; 6] = ["POST", "PUT", "PATCH", "DELETE", "GET", "QUERY"];

/// A request body with its method. The key replaces `{key}` in its text.
#[derive(Clone, PartialEq, Eq)]
pub struct Body {
    pub(crate) method: &'static str,
    pub(crate) text: Template,
    /// Whether the text is a JSON object or array.
    is_json: bool,
}

impl Body {
    /// Takes a text, or reads `@FILE`; `@-` is standard input. The default method is `POST`.
    ///
    /// # Errors
    /// The file is unreadable, too long or no text, or the method is unknown.
    pub fn read(argument: &str, method: Option<&str>) -> Result<Self, OptionsError> {
        let name = method.unwrap_or(METHODS[0]);
        let method = METHODS.into_iter().find(|known| known.eq_ignore_ascii_case(name));
        let method = method
            .ok_or_else(|| OptionsError(format!("--method {name}: {} are accepted", METHODS.join(", "))))?;
        let text = match argument.strip_prefix('@') {
            Some(file) => read_text(Path::new(file), BYTES_MAX as u64)
                .map_err(|problem| OptionsError(format!("--body @{file}: {problem}")))?,
            None => argument.to_owned(),
        };
        let text = Template::new(&text);
        Ok(Self { method, is_json: is_json(&text.with("1")), text })
    }

    /// The length without the keys.
    pub(crate) fn bytes(&self) -> usize {
        self.text.with("").len()
    }

    pub(crate) fn connections_max(&self) -> usize {
        COPIES_BYTES_MAX / self.bytes().max(1)
    }

    pub(crate) fn media_type(&self) -> &'static str {
        if self.is_json { "application/json" } else { "text/plain; charset=utf-8" }
    }

    /// Whether the text begins like a JSON object, but is none.
    pub(crate) fn is_broken_json(&self) -> bool {
        !self.is_json && self.text.with("1").trim_start().starts_with('{')
    }

    /// Whether `{key}` stands in JSON without quotes.
    pub(crate) fn needs_numbers(&self) -> bool {
        self.is_json && !is_json(&self.text.with("k"))
    }

    /// The body for one key, which is escaped so that a reader of this media type gets the key's own text.
    pub(crate) fn with(&self, key: &str, media_type: &str) -> String {
        let media_type = media_type.to_ascii_lowercase();
        self.text.with(&if self.is_json || media_type.contains("json") {
            // A key has no control characters.
            Cow::Owned(key.replace('\\', r"\\").replace('"', r#"\""#))
        } else if media_type.contains("x-www-form-urlencoded") {
            encode(key)
        } else {
            Cow::Borrowed(key)
        })
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Body").field("method", &self.method).finish_non_exhaustive()
    }
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_base::mix;

    #[test]
    fn json_parser_reads_the_same_key_from_the_body() {
        let body = Body::read(r#"{"{key}": ["<{key}>"]}"#, None).unwrap();
        let pieces = ["\"", "\\", "\\u0041", "{key}", "é", "😀", "%2F", " ", "n", "}"];
        for seed in 0..1_000 {
            let key = String::from_iter((0..5).map(|at| pieces[mix(seed * 5 + at) as usize % pieces.len()]));
            let parsed: serde_json::Value = serde_json::from_str(&body.with(&key, "text/plain")).unwrap();
            assert_eq!(parsed[&key][0], format!("<{key}>"));
        }
    }

    #[test]
    fn media_type_decides_the_escaping_in_other_bodies() {
        let body = Body::read("{key}", None).unwrap();
        for (media_type, expected) in [
            (body.media_type(), r#"a&"b"#),
            ("application/x-NDJSON", r#"a&\"b"#),
            ("application/x-www-form-urlencoded", "a%26%22b"),
        ] {
            assert_eq!(body.with(r#"a&"b"#, media_type), expected);
        }
    }

    #[test]
    fn body_file_is_decoded_and_bounded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: Vec<u8>| {
            std::fs::write(&file, bytes).unwrap();
            Body::read(&format!("@{}", file.path().display()), None).map_err(|error| error.0)
        };
        let text = "\u{feff}{\"é\": \"{key}\"}\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        for bytes in [text.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            let body = read(bytes).unwrap();
            assert_eq!((body.media_type(), &*body.with("k", "")), ("application/json", "{\"é\": \"k\"}\r\n"));
        }
        assert!(read(b"\xe9".into()).unwrap_err().contains("not UTF-8"));
        assert_eq!(read(vec![b'x'; BYTES_MAX]).unwrap().connections_max(), 64);
        assert!(read(vec![b'x'; BYTES_MAX + 1]).unwrap_err().contains("more than 16 MiB"));
    }
}
