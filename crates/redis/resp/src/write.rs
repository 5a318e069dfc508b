//! Writes commands and replies.

use std::io::Write as _;

use crate::Version;

/// The reply of most commands that return nothing.
pub const OK: &[u8] = b"+OK\r\n";
/// The reply to a command whose keys must be in one partition and are not. Clients look for these words.
pub const CROSSSLOT: &[u8] = b"-CROSSSLOT Keys in request don't hash to the same slot\r\n";
/// Longest part of a client's word that an error repeats.
const ECHO_BYTES_MAX: usize = 128;

/// A command with these words, or an array of strings.
#[must_use]
pub fn command<W: AsRef<[u8]>>(words: impl IntoIterator<Item = W, IntoIter: ExactSizeIterator>) -> Vec<u8> {
    let words = words.into_iter();
    let mut out = line('*', words.len());
    words.for_each(|word| push_string(&mut out, word.as_ref()));
    out
}

/// An array of values that are already written.
#[must_use]
pub fn array<V: AsRef<[u8]>>(values: &[V]) -> Vec<u8> {
    let mut out = line('*', values.len());
    values.iter().for_each(|value| out.extend_from_slice(value.as_ref()));
    out
}

/// A message that the client has not asked for, or that confirms a subscription.
#[must_use]
pub fn push(version: Version, values: &[Vec<u8>]) -> Vec<u8> {
    let mut out = array(values);
    out[0] = push_type(version);
    out
}

/// The first byte of a pushed message.
#[must_use]
pub fn push_type(version: Version) -> u8 {
    match version {
        Version::Resp2 => b'*',
        Version::Resp3 => b'>',
    }
}

/// A map. RESP2 has an array of keys and values instead.
#[must_use]
pub fn map(version: Version, fields: &[(impl AsRef<str>, Vec<u8>)]) -> Vec<u8> {
    let mut out = match version {
        Version::Resp2 => line('*', fields.len() * 2),
        Version::Resp3 => line('%', fields.len()),
    };
    for (name, value) in fields {
        push_string(&mut out, name.as_ref().as_bytes());
        out.extend_from_slice(value);
    }
    out
}

/// A string with any bytes.
#[must_use]
pub fn string(text: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    push_string(&mut out, text.as_ref());
    out
}

/// A text for people, such as that of `INFO`.
#[must_use]
pub fn verbatim(version: Version, text: &str) -> Vec<u8> {
    match version {
        Version::Resp2 => string(text),
        Version::Resp3 => format!("={}\r\ntxt:{text}\r\n", text.len() + 4).into_bytes(),
    }
}

/// An integer.
#[must_use]
pub fn integer(number: impl TryInto<i64>) -> Vec<u8> {
    line(':', number.try_into().unwrap_or(i64::MAX))
}

/// A missing string.
#[must_use]
pub fn null(version: Version) -> Vec<u8> {
    if version == Version::Resp2 { b"$-1\r\n".to_vec() } else { b"_\r\n".to_vec() }
}

/// A missing array.
#[must_use]
pub fn null_array(version: Version) -> Vec<u8> {
    if version == Version::Resp2 { b"*-1\r\n".to_vec() } else { null(version) }
}

/// An error. `text` begins with a code such as `ERR`. Line ends in it become spaces, so that it stays one reply.
#[must_use]
pub fn error(text: &str) -> Vec<u8> {
    line('-', text.replace(['\r', '\n'], " "))
}

/// The start of a client's word, for an error.
#[must_use]
pub fn echo(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(ECHO_BYTES_MAX)]).into_owned()
}

/// The error for a command with too few or too many words.
#[must_use]
pub fn wrong_arity(name: &str) -> Vec<u8> {
    error(&format!("ERR wrong number of arguments for '{name}' command"))
}

/// The error for a second word that a command such as `CLIENT` does not know.
#[must_use]
pub fn unknown_subcommand(command: &str, subcommand: &[u8]) -> Vec<u8> {
    error(&format!("ERR unknown subcommand '{}'. Try {command} HELP.", echo(subcommand)))
}

/// The error for a command that only a single server can answer.
#[must_use]
pub fn not_possible(name: &str) -> Vec<u8> {
    error(&format!("ERR '{name}' is not possible here: the keys are spread over several servers"))
}

fn line(kind: char, text: impl std::fmt::Display) -> Vec<u8> {
    format!("{kind}{text}\r\n").into_bytes()
}

fn push_string(out: &mut Vec<u8>, text: &[u8]) {
    // Writing to a vector does not fail.
    let _ = write!(out, "${}\r\n", text.len());
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_end_in_a_word_of_the_client_does_not_end_an_error() {
        let reply = unknown_subcommand("CLIENT", b"a\r\n+OK");
        assert_eq!(reply, b"-ERR unknown subcommand 'a  +OK'. Try CLIENT HELP.\r\n");
    }
}
