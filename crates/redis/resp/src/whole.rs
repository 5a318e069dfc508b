//! Reads the usual commands and replies without state, if they have arrived whole.
//!
//! `None` never means an error here. It leaves the input to the [parser](crate::request::RequestParser) or the
//! [scanner](crate::reply::ReplyScanner), which read every form and continue where they have stopped.

use crate::number::{NumberLine, number_line};

/// The start of a command, up to the end of its name. Commands of a pipeline often have the same one.
#[derive(Debug, Clone, Copy)]
pub struct CommandHead<'a> {
    /// The head as it has arrived.
    pub bytes: &'a [u8],
    /// The first word.
    pub name: &'a [u8],
    /// Number of words in the command, at least two.
    pub word_count: usize,
}

impl<'a> CommandHead<'a> {
    /// The head at the start of `input`.
    #[inline]
    #[must_use]
    pub fn read(input: &'a [u8]) -> Option<Self> {
        let (word_count @ 2.., rest) = length_line(b'*', input)? else { return None };
        let (name, rest) = string(rest)?;
        Some(Self { bytes: &input[..input.len() - rest.len()], name, word_count })
    }

    /// The second word and the length of the command at the start of `input`, which begins with this head.
    /// The caller must bound that length, because the limits of the parser do not apply here.
    #[inline(always)]
    #[must_use]
    pub fn read_arguments<'i>(&self, input: &'i [u8]) -> Option<(&'i [u8], usize)> {
        let (first, mut rest) = string(input.get(self.bytes.len()..)?)?;
        for _ in 2..self.word_count {
            rest = string(rest)?.1;
        }
        Some((first, input.len() - rest.len()))
    }
}

/// The length of the reply at the start of `input`, if it is a string, an integer or a null.
#[inline(always)]
#[must_use]
pub fn scalar_length(input: &[u8]) -> Option<usize> {
    if let Some((_, rest)) = string(input) {
        return Some(input.len() - rest.len());
    }
    match input {
        [b'+', b'O', b'K', b'\r', b'\n', ..] | [b'$', b'-', b'1', b'\r', b'\n', ..] => Some(5),
        [b'+' | b':' | b'_', ..] => Some(input.iter().position(|byte| *byte == b'\n')? + 1),
        _ => None,
    }
}

/// The text of a bulk string, and the input after it.
#[inline(always)]
fn string(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = length_line(b'$', input)?;
    let (text, rest) = rest.split_at_checked(length)?;
    Some((text, rest.strip_prefix(b"\r\n")?))
}

/// The number in a line of this kind, and the input after the line.
#[inline(always)]
fn length_line(kind: u8, input: &[u8]) -> Option<(usize, &[u8])> {
    // Every whole string has at least six bytes. So one check of the length serves all short numbers.
    if input.first_chunk::<6>()?[0] != kind {
        return None;
    }
    let NumberLine::Complete(length, end) = number_line(input, 1) else { return None };
    Some((usize::try_from(length).ok()?, input.get(end..)?))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::*;
    use crate::reply::{Reply, ReplyScanner};
    use crate::request::RequestParser;
    use crate::write;

    /// The input, each start of it, and the input with one byte replaced at each of some positions.
    fn damaged(input: &[u8], damages: &[(Index, u8)]) -> Vec<Vec<u8>> {
        let mut all: Vec<_> = (0..=input.len()).map(|end| input[..end].to_vec()).collect();
        for (position, byte) in damages {
            let mut changed = input.to_vec();
            *position.get_mut(&mut changed) = *byte;
            all.push(changed);
        }
        all
    }

    fn damages() -> impl Strategy<Value = Vec<(Index, u8)>> {
        vec((any::<Index>(), select(&b"*$+-!>:_0129\r\na"[..])), 40)
    }

    fn word() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![20 => 0..12_usize, 2 => 98..102_usize, 1 => 998..1_002_usize]
            .prop_flat_map(|length| vec(select(&b"a$1\r\n"[..]), length))
    }

    proptest! {
        #[test]
        fn command_is_read_exactly_as_the_parser_reads_it(words in vec(word(), 0..12), damages in damages()) {
            let pipeline = [write::command(&words), b"$1\r\na\r\n".to_vec()].concat();
            for input in damaged(&pipeline, &damages).iter().filter(|input| input.starts_with(b"*")) {
                let mut parser = RequestParser::default();
                let parsed = parser.parse(input).ok().flatten().map(|_| parser.request(input));
                let expected = parsed.filter(|it| it.word_count() >= 2).map(|it| {
                    (it.word(0), it.word_count(), (it.word(1), it.bytes().len()))
                });
                let read = CommandHead::read(input)
                    .and_then(|head| Some((head.name, head.word_count, head.read_arguments(input)?)));
                prop_assert_eq!(read, expected);
            }
        }

        #[test]
        fn scalar_ends_where_the_scanner_ends_it_and_is_no_error(text in word(), damages in damages()) {
            let string = write::command([text]).split_off(4);
            for reply in [&string[..], b"+OK\r\n", b"+QUEUED\r\n", b":-12\r\n", b"_\r\n", b"$-1\r\n"] {
                prop_assert_eq!(scalar_length(reply), Some(reply.len()));
                for input in damaged(&[reply, write::OK].concat(), &damages) {
                    let Some(length) = scalar_length(&input) else { continue };
                    prop_assert_eq!(ReplyScanner::default().scan(&input), Ok(Some(length)));
                    prop_assert!(!Reply(&input).is_error() && input[0] != b'>');
                }
            }
        }
    }
}
