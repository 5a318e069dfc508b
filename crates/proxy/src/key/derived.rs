//! Keys that are made of a value: a part of it by a pattern, several values joined, a claim of a token.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use regex_lite::{Regex, RegexBuilder};
use ringway_route::Reason;

/// Longest value of `Authorization` that is read as a token.
const TOKEN_BYTES_MAX: usize = 8 << 10;
/// Longest value in which a pattern is searched.
const SEARCHED_BYTES_MAX: usize = 4 << 10;
/// Largest size of a compiled pattern.
const PATTERN_BYTES_MAX: usize = 16 << 10;

/// A regular expression with one group, which is the key.
///
/// *Cost*: at most its size times the length of the value. It never backtracks.
#[derive(Debug, Clone)]
pub struct KeyPattern(Regex);

/// A text that is no [`KeyPattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct KeyPatternError(String);

impl KeyPattern {
    /// The group of the first match.
    pub(super) fn find(&self, value: &[u8]) -> Result<Vec<u8>, Reason> {
        if value.len() > SEARCHED_BYTES_MAX {
            return Err(Reason::KeyTooLong);
        }
        let group = str::from_utf8(value).ok().and_then(|text| self.0.captures(text)?.get(1));
        group.map(|group| group.as_str().into()).ok_or(Reason::KeyMissing)
    }
}

impl FromStr for KeyPattern {
    type Err = KeyPatternError;

    fn from_str(text: &str) -> Result<Self, KeyPatternError> {
        let built = RegexBuilder::new(text).size_limit(PATTERN_BYTES_MAX).build();
        let regex = built.map_err(|error| KeyPatternError(error.to_string()))?;
        match regex.captures_len() - 1 {
            1 => Ok(Self(regex)),
            count => Err(KeyPatternError(format!(
                "it has {count} groups; write `(?:…)` for those that are not the key"
            ))),
        }
    }
}

impl PartialEq for KeyPattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for KeyPattern {}

impl fmt::Display for KeyPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_str())
    }
}

/// Adds a value to a joined key. `/` separates the values, so it is escaped inside them.
pub(super) fn join(key: &mut Vec<u8>, value: &[u8]) {
    key.extend((!key.is_empty()).then_some(b'/'));
    for byte in value {
        match byte {
            b'/' => key.extend(b"%2F"),
            b'%' => key.extend(b"%25"),
            _ => key.push(*byte),
        }
    }
}

/// A claim of the JSON Web Token (RFC 7519) in this value of `Authorization`. The signature is not verified.
pub(super) fn token_claim(authorization: &[u8], claim: &str) -> Result<Vec<u8>, Reason> {
    let is_bearer = |(scheme, _): &(&[u8], &[u8])| scheme.eq_ignore_ascii_case(b"bearer ");
    let (_, token) = authorization.split_at_checked(7).filter(is_bearer).ok_or(Reason::KeyMissing)?;
    if token.len() > TOKEN_BYTES_MAX {
        return Err(Reason::KeyTooLong);
    }
    let parts: Vec<&[u8]> = token.trim_ascii_start().splitn(4, |byte| *byte == b'.').collect();
    // The first part is a JSON object in base64.
    let [[b'e', b'y' | b'w', ..], payload, _] = parts.as_slice() else { return Err(Reason::KeyMissing) };
    let unpadded = payload.strip_suffix(b"==").or(payload.strip_suffix(b"=")).unwrap_or(payload);
    let json = URL_SAFE_NO_PAD.decode(unpadded).map_err(|_| Reason::KeyMalformed)?;
    let claims: serde_json::Value = serde_json::from_slice(&json).map_err(|_| Reason::KeyMissing)?;
    claims.get(claim).and_then(|value| value.as_str()).map(Into::into).ok_or(Reason::KeyMissing)
}
