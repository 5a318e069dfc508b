//! Decodes the text files that users save: configuration, lists of backends, keys and secrets.

use thiserror::Error;

/// A file with bytes that its encoding does not allow.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("line {line} is not {encoding}; save the file as UTF-8")]
pub struct InvalidText {
    /// The line of the first invalid byte, from 1.
    pub line: usize,
    /// The position of that byte in its line, in characters from 1.
    pub column: usize,
    /// The name of the encoding.
    pub encoding: &'static str,
    /// The text, with U+FFFD in place of each invalid sequence.
    pub lossy: String,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. The text has no such mark.
///
/// # Errors
/// The bytes are not valid in that encoding.
pub fn decode_text(bytes: &[u8]) -> Result<String, InvalidText> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if !has_errors {
        return Ok(text.into_owned());
    }
    let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
    let last_line = valid.rsplit('\n').next().unwrap_or_default();
    Err(InvalidText {
        line: valid.matches('\n').count() + 1,
        column: last_line.chars().count() + 1,
        encoding: encoding.name(),
        lossy: text.into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unicode_encoding_of_an_editor_gives_the_same_text() {
        let text = "müller\r\n東京\n";
        let marked = format!("\u{feff}{text}");
        let utf_16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect::<Vec<_>>();
        for bytes in [text.into(), marked.clone().into(), utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes)]
        {
            assert_eq!(decode_text(&bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn invalid_byte_is_named_with_its_line_and_column() {
        let error = decode_text(b"a\n\xc3\xa4m\xfcller\n").unwrap_err();
        assert_eq!(error.to_string(), "line 2 is not UTF-8; save the file as UTF-8");
        assert_eq!(error.column, 3);
        assert_eq!(decode_text(b"\xff\xfea\0b").unwrap_err().encoding, "UTF-16LE");
    }
}
