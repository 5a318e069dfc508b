//! Percent-decoding of paths and form fields.

use std::borrow::Cow;

use percent_encoding::percent_decode;
use ringway_choice::Reason;

/// Decodes `%XX` and nothing else: a plus stays a plus.
///
/// *Errors*: [`Reason::KeyMalformed`] when a `%` is not followed by two hex digits.
#[inline]
pub(crate) fn percent_decoded(raw: &[u8]) -> Result<Cow<'_, [u8]>, Reason> {
    if raw.contains(&b'%') { decoded(raw, false) } else { Ok(Cow::Borrowed(raw)) }
}

/// Decodes `%XX`, and a plus to a space, as in forms (the URL standard's `application/x-www-form-urlencoded`).
///
/// *Errors*: as [`percent_decoded`].
pub(crate) fn form_decoded(raw: &[u8]) -> Result<Cow<'_, [u8]>, Reason> {
    decoded(raw, true)
}

/// Decodes `%XX`, and keeps any other `%`, as most servers do.
pub(crate) fn leniently_decoded(raw: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(raw.len());
    decoded.extend(percent_decode(raw));
    decoded
}

fn decoded(raw: &[u8], plus_is_space: bool) -> Result<Cow<'_, [u8]>, Reason> {
    let is_encoded = |byte: u8| byte == b'%' || (plus_is_space && byte == b'+');
    let Some(first) = raw.iter().position(|b| is_encoded(*b)) else { return Ok(Cow::Borrowed(raw)) };
    let mut decoded = Vec::with_capacity(raw.len());
    decoded.extend_from_slice(&raw[..first]);
    let mut rest = &raw[first..];
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        if *byte != b'%' {
            decoded.push(if is_encoded(*byte) { b' ' } else { *byte });
            continue;
        }
        let [high, low, after @ ..] = rest else { return Err(Reason::KeyMalformed) };
        let (Some(high), Some(low)) = (hex_digit(*high), hex_digit(*low)) else {
            return Err(Reason::KeyMalformed);
        };
        decoded.push(high << 4 | low);
        rest = after;
    }
    Ok(Cow::Owned(decoded))
}

fn hex_digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).map(|digit| digit as u8)
}
