//! The replies of servers. Most are forwarded as they are, so only their end must be found.

use thiserror::Error;

use crate::number::{NumberLine, number_line, parse_integer};

/// The input is no reply of RESP2 or RESP3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the reply is not in the protocol of Redis")]
pub struct InvalidReply;

/// Finds the end of one reply after the other. Nesting needs no stack, because only the number of missing values counts.
#[derive(Debug, Clone, Copy)]
pub struct ReplyScanner {
    /// Number of bytes that are read.
    position: usize,
    missing_values: u64,
    /// Bytes of a string that [`Self::skip`] has not seen yet.
    missing_bytes: u64,
}

impl Default for ReplyScanner {
    fn default() -> Self {
        Self { position: 0, missing_values: 1, missing_bytes: 0 }
    }
}

impl ReplyScanner {
    /// Continues to read the reply at the start of `input`. Returns its length when it is complete, and then starts anew.
    ///
    /// # Errors
    /// The input is no reply.
    #[inline]
    pub fn scan(&mut self, input: &[u8]) -> Result<Option<usize>, InvalidReply> {
        while self.missing_values > 0 {
            let Some((end, children)) = value_head(input, self.position)? else { return Ok(None) };
            self.position = end;
            self.missing_values = (self.missing_values - 1).checked_add(children).ok_or(InvalidReply)?;
        }
        Ok(Some(std::mem::take(self).position))
    }

    /// Continues to read a reply that is not needed. Returns how many bytes at the start of `input` can be dropped, and
    /// whether the reply ends with them. The next call must get the input without these bytes.
    ///
    /// # Errors
    /// The input is no reply.
    pub fn skip(&mut self, input: &[u8]) -> Result<(usize, bool), InvalidReply> {
        let mut done = std::mem::take(&mut self.position);
        loop {
            let present = self.missing_bytes.min((input.len() - done) as u64);
            (done, self.missing_bytes) = (done + present as usize, self.missing_bytes - present);
            if self.missing_bytes > 0 {
                return Ok((done, false));
            }
            if self.missing_values == 0 {
                *self = Self::default();
                return Ok((done, true));
            }
            let children;
            (done, children) = match (value_head(input, done)?, input.get(done), number_line(input, done + 1))
            {
                (Some(head), ..) => head,
                (None, Some(b'$' | b'=' | b'!'), NumberLine::Complete(length, end)) => {
                    self.missing_bytes = length as u64 + 2;
                    (end, 0)
                }
                (None, ..) => return Ok((done, false)),
            };
            self.missing_values = (self.missing_values - 1).checked_add(children).ok_or(InvalidReply)?;
        }
    }
}

/// Reads a value without the values inside it. Returns its end, and the number of values inside it.
#[inline]
fn value_head(input: &[u8], start: usize) -> Result<Option<(usize, u64)>, InvalidReply> {
    let Some(kind) = input.get(start) else { return Ok(None) };
    if matches!(kind, b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(') {
        return Ok(input[start..].iter().position(|byte| *byte == b'\n').map(|end| (start + end + 1, 0)));
    }
    if !matches!(kind, b'$' | b'=' | b'!' | b'*' | b'~' | b'>' | b'%' | b'|') {
        return Err(InvalidReply);
    }
    let (count, end) = match number_line(input, start + 1) {
        NumberLine::Complete(-1, end) => return Ok(Some((end, 0))),
        NumberLine::Complete(count @ 0.., end) => (count as u64, end),
        NumberLine::Incomplete => return Ok(None),
        _ => return Err(InvalidReply),
    };
    Ok(match kind {
        b'*' | b'~' | b'>' => Some((end, count)),
        b'%' => Some((end, count * 2)),
        // Attributes stand before the value that they describe.
        b'|' => Some((end, count * 2 + 1)),
        _ => (count + 2 <= (input.len() - end) as u64).then(|| (end + count as usize + 2, 0)),
    })
}

/// A complete reply, or a value inside one. A value of another type than the expected one reads as `None` or as empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reply<'a>(pub &'a [u8]);

impl<'a> Reply<'a> {
    /// Whether the reply is an error.
    #[inline]
    #[must_use]
    pub fn is_error(self) -> bool {
        matches!(self.0.first(), Some(b'-' | b'!'))
    }

    /// The text of a string or of an error.
    #[must_use]
    pub fn text(self) -> Option<&'a [u8]> {
        let (kind, rest) = self.0.strip_suffix(b"\r\n")?.split_first()?;
        let after_length = || rest.get(rest.iter().position(|byte| *byte == b'\n')? + 1..);
        match kind {
            b'+' | b'-' => Some(rest),
            b'$' | b'!' => after_length(),
            // The text follows a format such as `txt:`.
            b'=' => after_length()?.get(4..),
            _ => None,
        }
    }

    /// The value of an integer.
    #[must_use]
    pub fn integer(self) -> Option<i64> {
        parse_integer(self.0.strip_prefix(b":")?.strip_suffix(b"\r\n")?)
    }

    /// The values in an array, a set or a pushed message. Of a map, each key and then its value.
    pub fn items(self) -> impl Iterator<Item = Self> + Clone {
        let (start, count) = value_head(self.0, 0).ok().flatten().unwrap_or_default();
        let mut rest = &self.0[start..];
        (0..count).map_while(move |_| {
            let item;
            (item, rest) = rest.split_at(ReplyScanner::default().scan(rest).ok()??);
            Some(Self(item))
        })
    }

    /// The value of a key in a map, or in an array of keys and values.
    #[must_use]
    pub fn field(self, name: &str) -> Option<Self> {
        let position = self.items().step_by(2).position(|key| key.text() == Some(name.as_bytes()))?;
        self.items().nth(position * 2 + 1)
    }

    /// Whether an array or a set has this string.
    #[must_use]
    pub fn contains(self, text: &str) -> bool {
        self.items().any(|item| item.text() == Some(text.as_bytes()))
    }

    /// Whether a read may have got this reply because its key, or one of its keys, does not exist.
    #[must_use]
    pub fn may_mean_missing_key(self) -> bool {
        self.is_blank() || self.text() == Some(b"") || self.items().any(Self::is_blank)
    }

    /// An error, nil, false, an empty collection, a number below 1, or the type of a missing key.
    fn is_blank(self) -> bool {
        const BLANKS: [&[u8]; 8] =
            [b"_\r\n", b"$-1\r\n", b"*-1\r\n", b"#f\r\n", b"*0\r\n", b"%0\r\n", b"~0\r\n", b"+none\r\n"];
        self.is_error() || BLANKS.contains(&self.0) || self.integer().is_some_and(|number| number <= 0)
    }

    /// Whether the server has refused a command because it is not a leader. The command has changed nothing.
    #[must_use]
    pub fn is_refusal_of_replica(self) -> bool {
        let Some(text) = self.text().filter(|_| self.is_error()) else { return false };
        let text = text.strip_prefix(b"EXECABORT Transaction discarded because of: ").unwrap_or(text);
        let is_read_only = || text.windows(11).any(|part| part == b": -READONLY");
        text.starts_with(b"READONLY You can't write against a read only replica")
            || text.starts_with(b"READONLY Can not run script with write flag on readonly replica")
            || text.starts_with(b"MASTERDOWN Link with MASTER is down")
            || text.starts_with(b"UNBLOCKED force unblock from blocking operation, instance state changed")
            // Redis 6 wraps the errors of scripts.
            || (text.starts_with(b"ERR Error running script") && is_read_only())
    }

    /// Whether the reply reports a problem of the server, and not of the command.
    #[must_use]
    pub fn is_server_error(self) -> bool {
        const CODES: [&[u8]; 9] = [
            b"-CLUSTERDOWN ",
            b"-TRYAGAIN ",
            b"-OOM ",
            b"-BUSY ",
            b"-LOADING ",
            b"-MISCONF ",
            b"-NOREPLICAS ",
            b"-READONLY ",
            b"-MASTERDOWN ",
        ];
        CODES.iter().any(|code| self.0.starts_with(code))
    }
}

/// The value of a line `name:value` in the text of `INFO`.
#[must_use]
pub fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_each_type_of_reply_is_found_in_pieces() {
        let mut scanner = ReplyScanner::default();
        for reply in [
            "+OK\r\n",
            "-ERR no\r\n",
            "$-1\r\n",
            "*-1\r\n",
            "*0\r\n",
            "$0\r\n\r\n",
            "$6\r\n\r\n+a\r\n\r\n",
            "*3\r\n:1\r\n*2\r\n_\r\n#t\r\n,1.5\r\n",
            "%1\r\n+a\r\n~1\r\n(12\r\n",
            "|1\r\n+ttl\r\n:3\r\n=7\r\ntxt:abc\r\n",
            ">2\r\n$1\r\na\r\n!1\r\nb\r\n",
        ] {
            let input = format!("{reply}+next\r\n").into_bytes();
            (0..reply.len()).for_each(|end| assert_eq!(scanner.scan(&input[..end]), Ok(None), "{reply:?}"));
            assert_eq!(scanner.scan(&input), Ok(Some(reply.len())), "{reply:?}");
            for scanned in 0..reply.len() {
                assert_eq!(scanner.scan(&input[..scanned]), Ok(None));
                let mut dropped = 0;
                let end = (scanned..input.len()).find(|end| {
                    let (length, is_complete) = scanner.skip(&input[dropped..*end]).unwrap();
                    dropped += length;
                    is_complete
                });
                assert_eq!((end, dropped), (Some(reply.len()), reply.len()), "{reply:?} is skipped");
            }
        }
    }

    #[test]
    fn other_protocols_and_impossible_lengths_are_invalid() {
        let huge = "%9223372036854775807\r\n".repeat(2);
        for input in ["HTTP/1.1 400", "$-2\r\n", "*x\r\n", &huge] {
            assert_eq!(ReplyScanner::default().scan(input.as_bytes()), Err(InvalidReply), "{input:?}");
        }
    }

    #[test]
    fn fields_are_read_from_maps_and_from_arrays() {
        for head in ["%3", "*6"] {
            let bytes = format!("{head}\r\n+a\r\n$1\r\nb\r\n+b\r\n:7\r\n+c\r\n=6\r\ntxt:hi\r\n");
            let reply = Reply(bytes.as_bytes());
            assert_eq!(reply.field("b").and_then(Reply::integer), Some(7));
            assert_eq!(reply.field("c").and_then(Reply::text), Some(&b"hi"[..]));
            assert_eq!(reply.field("d"), None);
        }
    }
}
