//! A reader of HTTP/1.1 without leniencies (RFC 9112). It shares no code with the proxy.

use std::fmt;

use super::find;

/// Name in lower case, and value.
pub(super) type Field = (String, Vec<u8>);

/// A message as the reader understands it.
#[derive(Clone, PartialEq, Eq, Default)]
pub(super) struct Message {
    /// Method and target of a request, or the status of a response.
    pub(super) first: Vec<u8>,
    pub(super) fields: Vec<Field>,
    pub(super) body: Vec<u8>,
    pub(super) trailers: Vec<Field>,
}

/// What some bytes begin with.
#[derive(Debug)]
pub(super) enum Reading {
    /// A whole message of this length.
    Complete(Message, usize),
    /// The beginning of a message, with the body so far. `None`: its head is incomplete.
    Partial(Option<Message>),
    /// Not HTTP. The message has the body so far. `None`: its head is malformed.
    Broken(Option<Message>),
}

/// Reads one message. `is_ended`: no more bytes follow.
pub(super) fn read(text: &[u8], is_ended: bool) -> Reading {
    let Some(end) = find(text, b"\r\n\r\n") else { return Reading::Partial(None) };
    let Some(mut message) = read_head(&text[..end]) else { return Reading::Broken(None) };
    let (start, rest) = (end + 4, &text[end + 4..]);
    let (length, coding) = (message.joined("content-length"), message.joined("transfer-encoding"));
    let length = match (length.as_deref(), coding.as_deref()) {
        _ if matches!(&message.first[..], b"204" | b"304") || message.is_interim() => 0,
        (None, Some(coding)) if coding.eq_ignore_ascii_case(b"chunked") => {
            let outcome = read_chunks(rest, &mut message);
            return match outcome {
                Some(length) if length <= rest.len() => Reading::Complete(message, start + length),
                Some(_) => Reading::Partial(Some(message)),
                None => Reading::Broken(Some(message)),
            };
        }
        (Some(length), None) if length.iter().all(u8::is_ascii_digit) => {
            match str::from_utf8(length).unwrap().parse() {
                Ok(length) => length,
                Err(_) => return Reading::Broken(None),
            }
        }
        (None, None) if !message.is_response() => 0,
        // The body ends with the connection.
        (None, None) => {
            if is_ended {
                rest.len()
            } else {
                usize::MAX
            }
        }
        _ => return Reading::Broken(None),
    };
    message.body = rest[..length.min(rest.len())].to_vec();
    if length <= rest.len() {
        Reading::Complete(message, start + length)
    } else {
        Reading::Partial(Some(message))
    }
}

/// Reads all messages of a connection that has ended, with whether each is complete. Stops where the bytes are not HTTP.
pub(super) fn read_all(mut text: &[u8]) -> Vec<(Message, bool)> {
    let mut messages = Vec::new();
    loop {
        // One empty line may precede a message (§2.2).
        text = text.strip_prefix(b"\r\n").unwrap_or(text);
        match read(text, true) {
            Reading::Complete(message, length) => {
                messages.push((message, true));
                text = &text[length..];
            }
            Reading::Partial(last) | Reading::Broken(last) => {
                messages.extend(last.map(|last| (last, false)));
                return messages;
            }
        }
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first.escape_ascii())?;
        for (name, value) in &self.fields {
            write!(f, " | {name}: {}", value.escape_ascii())?;
        }
        write!(f, " | {} bytes", self.body.len())?;
        for (name, value) in &self.trailers {
            write!(f, " | {name}: {}", value.escape_ascii())?;
        }
        Ok(())
    }
}

impl Message {
    pub(super) fn values<'m>(&'m self, name: &'m str) -> impl Iterator<Item = &'m [u8]> {
        self.fields.iter().filter(move |(known, _)| known == name).map(|(_, value)| &value[..])
    }

    /// The values of a field. Several are joined, which makes a length or a coding invalid.
    fn joined(&self, name: &str) -> Option<Vec<u8>> {
        let values: Vec<_> = self.values(name).collect();
        (!values.is_empty()).then(|| values.join(&b","[..]))
    }

    fn is_response(&self) -> bool {
        self.first.len() == 3 && self.first.iter().all(u8::is_ascii_digit)
    }

    pub(super) fn is_interim(&self) -> bool {
        self.is_response() && self.first[0] == b'1'
    }
}

fn read_head(head: &[u8]) -> Option<Message> {
    let is_control = |byte: &u8| matches!(byte, 0..=8 | 10..=31 | 127);
    if lines(head).any(|line| line.iter().any(is_control)) {
        return None;
    }
    let mut lines = lines(head);
    let words: Vec<_> = lines.next()?.split(|byte| *byte == b' ').collect();
    let is_version = |word: &[u8]| matches!(word, b"HTTP/1.1" | b"HTTP/1.0");
    let first = match &words[..] {
        [version, status, ..] if is_version(version) && status.len() == 3 => status.to_vec(),
        [method, target, version] if is_version(version) && is_token(method) && is_target(target) => {
            [method, &b" "[..], target].concat()
        }
        _ => return None,
    };
    Some(Message { first, fields: lines.map(read_field).collect::<Option<_>>()?, ..Message::default() })
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let text = rest?;
        let end = find(text, b"\r\n");
        rest = end.map(|end| &text[end + 2..]);
        Some(&text[..end.unwrap_or(text.len())])
    })
}

fn read_field(line: &[u8]) -> Option<Field> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    let (name, value) = (&line[..colon], line[colon + 1..].trim_ascii());
    is_token(name).then(|| (str::from_utf8(name).unwrap().to_ascii_lowercase(), value.to_vec()))
}

fn is_target(text: &[u8]) -> bool {
    !text.is_empty() && !text.contains(&b'\t')
}

fn is_token(text: &[u8]) -> bool {
    let is_valid = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    !text.is_empty() && text.iter().all(is_valid)
}

/// Adds the chunks to the message. Returns their length, which is greater than that of `text` if chunks are missing.
fn read_chunks(text: &[u8], message: &mut Message) -> Option<usize> {
    let mut at = 0;
    loop {
        let Some(line) = find(&text[at..], b"\r\n").map(|end| &text[at..at + end]) else {
            return Some(usize::MAX);
        };
        let size = line.split(|byte| *byte == b';').next().unwrap_or_default();
        let is_valid = !size.is_empty() && size.iter().all(u8::is_ascii_hexdigit);
        let size = is_valid.then(|| usize::from_str_radix(str::from_utf8(size).unwrap(), 16).ok())??;
        at += line.len() + 2;
        if size == 0 {
            let Some(end) = find(&text[at - 2..], b"\r\n\r\n") else { return Some(usize::MAX) };
            if end > 0 {
                message.trailers = lines(&text[at..at + end - 2]).map(read_field).collect::<Option<_>>()?;
            }
            return Some(at + end + 2);
        }
        let data = &text[at..];
        message.body.extend_from_slice(&data[..size.min(data.len())]);
        match data.get(size..).unwrap_or_default() {
            [b'\r', b'\n', ..] => at += size + 2,
            [] | [b'\r'] => return Some(usize::MAX),
            _ => return None,
        }
    }
}
