//! The names of the keys: numbered ones, or the lines of a file.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use ringway_text::decode_text;

use crate::logged_keys::{KeyLines, has_escape, is_comment, is_heading};
use crate::options::KEYS_MAX;

/// Largest file of keys, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// Longest key of a file, in bytes.
const KEY_BYTES_MAX: usize = 1_024;
const TAKE_LITERALLY: &str = "--literal-keys takes each line as it stands";

/// The names of a run's keys, by index. An index beyond the listed names has a numbered name.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// The listed names, without separators.
    text: String,
    /// The end of each name in `text`.
    ends: Vec<u32>,
}

/// Room for a numbered name: `k` and eight digits.
pub(crate) type NameBuffer = [u8; 9];

/// A file with one key in each line. A repeated key stands for repeated requests.
#[derive(Debug, Default)]
pub struct KeysFile {
    /// Each key once, in the order of its first line.
    pub(crate) keys: Keys,
    /// The index of each line's key. Empty lines are left out.
    pub(crate) lines: Vec<u32>,
    /// Remarks for the user.
    pub notes: Vec<String>,
}

impl Keys {
    /// Number of listed names.
    pub(crate) fn listed(&self) -> u32 {
        self.ends.len() as u32
    }

    /// The name of a key. A numbered name is written into `buffer`.
    pub(crate) fn name<'k>(&'k self, key: u32, buffer: &'k mut NameBuffer) -> &'k str {
        if let Some(end) = self.ends.get(key as usize) {
            let start = key.checked_sub(1).map_or(0, |before| self.ends[before as usize]);
            return &self.text[start as usize..*end as usize];
        }
        buffer[0] = b'k';
        let mut rest = key;
        for digit in buffer[1..].iter_mut().rev() {
            (*digit, rest) = (b'0' + (rest % 10) as u8, rest / 10);
        }
        str::from_utf8(buffer).unwrap_or_default()
    }

    /// Like [`Self::name`], with an allocation.
    pub(crate) fn owned_name(&self, key: u32) -> String {
        self.name(key, &mut NameBuffer::default()).to_owned()
    }

    /// The first listed key that cannot be a part of a host name.
    pub(crate) fn unfit_for_host(&self) -> Option<String> {
        let at = self.text.find(|c: char| !c.is_ascii_alphanumeric() && !"-._".contains(c))?;
        Some(self.owned_name(self.ends.partition_point(|end| *end as usize <= at) as u32))
    }
}

impl KeysFile {
    /// Reads the bytes for [`Self::parse`]; `-` is standard input.
    ///
    /// # Errors
    /// The file is unreadable or too large.
    pub fn read_bytes(path: &Path) -> Result<Vec<u8>, String> {
        read_bytes(path, FILE_BYTES_MAX)
    }

    /// Parses UTF-8, or UTF-16 with a byte order mark.
    ///
    /// *Cost*: linear in the file.
    ///
    /// # Errors
    /// The file has no key or too many lines, or a line is no key. The text names the line.
    pub fn parse(bytes: Vec<u8>, form: KeyLines) -> Result<Self, String> {
        let text = decode_text(&bytes).map_err(|error| error.to_string())?;
        drop(bytes);
        Self::parse_text(&text, form, KEYS_MAX)
    }

    /// Each key once, with the number of its lines.
    #[must_use]
    pub fn counts(&self) -> Vec<(String, u64)> {
        let mut counts = Vec::from_iter((0..self.keys.listed()).map(|key| (self.keys.owned_name(key), 0)));
        for key in &self.lines {
            counts[*key as usize].1 += 1;
        }
        counts
    }

    fn parse_text(text: &str, form: KeyLines, keys_max: u32) -> Result<Self, String> {
        let line_end = if text.contains('\n') { '\n' } else { '\r' };
        let all_lines = || {
            let trimmed = text.split(line_end).map(|line| line.trim_start_matches('\u{feff}').trim());
            (1..).zip(trimmed).filter(|(_, line)| !line.is_empty())
        };
        let first = all_lines().find(|(_, line)| !is_comment(line));
        // A heading stands once. A key of the same spelling in further lines is a key.
        let heading =
            first.filter(|(_, it)| is_heading(it) && all_lines().filter(|(_, line)| line == it).count() == 1);
        let is_key =
            |it: &(usize, &str)| form == KeyLines::Literal || !(is_comment(it.1) || Some(*it) == heading);
        let lines = || all_lines().filter(is_key);
        let mut notes = Vec::new();
        if let Some((number, _)) = all_lines().find(|line| !is_key(line)) {
            notes.push(format!(
                "a heading and comments are left out, from line {number} on; {TAKE_LITERALLY}"
            ));
        }
        let is_encoded = form.is_of_url() && lines().any(|(_, line)| has_escape(line));
        if is_encoded {
            notes.push(format!("the keys are percent-encoded, and count as decoded; {TAKE_LITERALLY}"));
        }
        let count = lines().count();
        if count > keys_max as usize {
            return Err(format!("the file has {count} keys; at most {keys_max} are accepted"));
        }
        // A spreadsheet or a database may put each value of an exported column in quotes.
        let unquoted = |line| str::strip_prefix(line, '"')?.strip_suffix('"').filter(|it| !it.contains('"'));
        let is_quoted = lines().all(|(_, line)| unquoted(line).is_some());
        let mut keys = Keys::default();
        let mut line_keys = Vec::with_capacity(count);
        // The audit would take two indexes with one name for two keys.
        let mut indexes = HashMap::new();
        for (number, line) in lines() {
            let key = unquoted(line).filter(|_| is_quoted).unwrap_or(line);
            let key = if is_encoded { form.decode(key) } else { Some(Cow::Borrowed(key)) };
            let key =
                key.ok_or_else(|| format!("line {number} is not UTF-8 once it is decoded; remove it"))?;
            check_key(&key).map_err(|problem| format!("line {number} {problem}"))?;
            if key.is_empty() {
                continue;
            }
            let index = *indexes.entry(key).or_insert_with_key(|key| {
                keys.text.push_str(key);
                keys.ends.push(keys.text.len() as u32);
                keys.listed() - 1
            });
            line_keys.push(index);
        }
        if keys.ends.is_empty() {
            return Err("the file has no key; write one key in each line".to_owned());
        }
        if let Some(separator) =
            [',', ';', '|', ' '].into_iter().find(|it| lines().all(|l| l.1.contains(*it)))
        {
            notes.push(format!(
                "every key contains `{separator}`; if the file is a table, take one column: cut -d'{separator}' -f1"
            ));
        }
        let is_markup = |line: &str| line.starts_with(['"', '[', '{', '|']) || line.contains("---");
        if let Some((number, _)) = lines().find(|(_, line)| !is_quoted && is_markup(line)) {
            notes.push(format!("line {number} is used as a key; quotes and rules are not removed"));
        }
        Ok(Self { keys, lines: line_keys, notes })
    }
}

fn check_key(key: &str) -> Result<(), String> {
    if key.len() > KEY_BYTES_MAX {
        return Err(format!("has {} bytes; a key has at most {KEY_BYTES_MAX}", key.len()));
    }
    match key.bytes().find(u8::is_ascii_control) {
        Some(b'\t') => Err("has a tab; if the file is a table, take one column: cut -f1".to_owned()),
        Some(byte) => Err(format!("has the control character {byte:#04x}; write one key in each line")),
        None => Ok(()),
    }
}

/// Reads UTF-8, or UTF-16 with a byte order mark.
pub(crate) fn read_text(path: &Path, bytes_max: u64) -> Result<String, String> {
    decode_text(&read_bytes(path, bytes_max)?).map_err(|error| error.to_string())
}

fn read_bytes(path: &Path, bytes_max: u64) -> Result<Vec<u8>, String> {
    let too_long = || format!("the file has more than {} MiB", bytes_max >> 20);
    let file: Box<dyn Read> = match path.to_str() {
        Some("-") if io::stdin().is_terminal() => {
            return Err("standard input is a terminal; pipe the text into it, or name a file".to_owned());
        }
        Some("-") => Box::new(io::stdin()),
        _ if path.metadata().is_ok_and(|metadata| metadata.len() > bytes_max) => return Err(too_long()),
        _ => Box::new(File::open(path).map_err(|error| error.to_string())?),
    };
    let mut bytes = Vec::new();
    if file.take(bytes_max + 1).read_to_end(&mut bytes).map_err(|it| it.to_string())? as u64 > bytes_max {
        return Err(too_long());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::key_name;

    fn names(bytes: &[u8]) -> Result<(Vec<String>, Vec<String>), String> {
        let KeysFile { keys, notes, .. } = KeysFile::parse(bytes.to_vec(), KeyLines::OfPath)?;
        Ok(((0..keys.listed()).map(|key| keys.owned_name(key)).collect(), notes))
    }

    #[test]
    fn key_file_gives_the_same_keys_however_it_was_saved() {
        let clean = ["acme", "müller & söhne", "#general", "a,b"];
        let encodings: [fn(&str) -> Vec<u8>; 4] = [
            |text| text.into(),
            |text| format!("\u{feff}{text}").into(),
            |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ];
        for line_end in ["\n", "\r\n", "\r", "\n\n", " \r\n\t"] {
            for (quote, last) in [("", ""), ("", line_end), ("\"", line_end)] {
                let text = clean.map(|key| format!("{quote}{key}{quote}")).join(line_end) + last;
                for encode in encodings {
                    assert_eq!(
                        names(&encode(&text)),
                        Ok((clean.map(String::from).into(), vec![])),
                        "{text:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn keys_of_a_log_count_as_the_route_reads_them() {
        let log = "# exported\nuser_id\nann%40x.org\nann@x.org\n#Fields: uri\na+b%20c\n100%\n#general\n";
        let counts = |text: &str, form| {
            let counts = KeysFile::parse(text.into(), form).unwrap().counts();
            Vec::from_iter(counts.iter().map(|(key, count)| format!("{count} {key}"))).join(",")
        };
        assert_eq!(counts(log, KeyLines::OfPath), "2 ann@x.org,1 a+b c,1 100%,1 #general");
        assert_eq!(counts(log, KeyLines::OfQuery), "2 ann@x.org,1 a b c,1 100%,1 #general");
        assert_eq!(counts(log, KeyLines::Plain), "1 ann%40x.org,1 ann@x.org,1 a+b%20c,1 100%,1 #general");
        assert!(counts(log, KeyLines::Literal).starts_with("1 # exported,1 user_id,1 ann%40x.org"));
        assert_eq!(
            counts("ann+tag@x.org\n", KeyLines::OfQuery),
            "1 ann+tag@x.org",
            "the file is not encoded"
        );
        assert_eq!(counts("key\na\nkey\n", KeyLines::Plain), "2 key,1 a");
        assert!(names(b"a\n%ff\n").unwrap_err().starts_with("line 2 is not UTF-8 once it is decoded"));
    }

    #[test]
    fn unusable_key_file_is_refused_with_its_cause() {
        for (bytes, cause) in [
            (&b""[..], "has no key"),
            (b"\xef\xbb\xbf\r\n \r\n", "has no key"),
            (b"a\nb\tnorth\n", "line 2 has a tab"),
            (b"a\nb\rc\n", "line 2 has the control character 0x0d"),
            (b"a\n\nm\xfcller\n", "line 3 is not UTF-8"),
            (b"\xff\xfea\0b", "line 1 is not UTF-16LE"),
            (&[b'a'; KEY_BYTES_MAX + 1], "line 1 has 1025 bytes"),
        ] {
            let problem = names(bytes).unwrap_err();
            assert!(problem.contains(cause), "{problem}");
        }
    }

    #[test]
    fn key_file_with_too_many_keys_is_refused() {
        assert!(KeysFile::parse_text("a\n\nb\n", KeyLines::Plain, 2).is_ok());
        assert_eq!(
            KeysFile::parse_text("a\nb\nc\n", KeyLines::Plain, 2).unwrap_err(),
            "the file has 3 keys; at most 2 are accepted"
        );
    }

    #[test]
    fn key_file_with_too_many_bytes_is_refused() {
        let sparse = tempfile::NamedTempFile::new().unwrap();
        sparse.as_file().set_len(FILE_BYTES_MAX + 1).unwrap();
        assert_eq!(
            read_text(sparse.path(), FILE_BYTES_MAX).err().as_deref(),
            Some("the file has more than 1024 MiB")
        );
    }

    #[test]
    fn rows_of_a_table_get_a_note() {
        let (keys, notes) = names(b"acme,north\nglobex,south\nacme,north\n").unwrap();
        assert_eq!(keys, ["acme,north", "globex,south"]);
        assert!(notes[0].contains("cut -d','"), "{notes:?}");
    }

    #[test]
    fn repeated_key_has_one_index_and_keeps_its_lines() {
        let file =
            KeysFile::parse("\"b\"\n\"a\"\n\n\"\"\n \"b\"\r\n\"c\"\n\"b\"".into(), KeyLines::Plain).unwrap();
        assert_eq!(file.lines, [0, 1, 0, 2, 0]);
        assert_eq!(file.counts(), [("b".to_owned(), 3), ("a".to_owned(), 1), ("c".to_owned(), 1)]);
    }

    #[test]
    fn markup_of_an_export_gets_a_note() {
        for text in ["name\n\"a\"\n\"b\"\n", "[\"a\"]", " id\n----\n a\n(1 row)\n"] {
            let (_, notes) = names(text.as_bytes()).unwrap();
            assert!(notes.iter().any(|note| note.ends_with("are not removed")), "{text}: {notes:?}");
        }
    }

    #[test]
    fn key_beyond_the_list_has_a_numbered_name() {
        let keys = KeysFile::parse("acme\nglobex corp\n".into(), KeyLines::Plain).unwrap().keys;
        for key in [2, 10, 1_234_567, KEYS_MAX] {
            assert_eq!(keys.owned_name(key), key_name(key));
        }
        assert_eq!(keys.unfit_for_host().as_deref(), Some("globex corp"));
    }
}
