//! Keys that are made of a value: a part of it by a pattern, several values joined, a claim of a token.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use regex_lite::{Regex, RegexBuilder};
use ringway_choice::Reason;
use serde_json::Value;

use crate::routing::pattern::SEARCHED_BYTES_MAX;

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
    let mut words = authorization.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    let is_scheme = |word: &[u8]| word.eq_ignore_ascii_case(b"bearer") || word.eq_ignore_ascii_case(b"dpop");
    let token = words.next().filter(|word| is_scheme(word)).and(words.next()).ok_or(Reason::KeyMissing)?;
    let decode = |part: &[u8]| {
        URL_SAFE_NO_PAD.decode(part.strip_suffix(b"==").or(part.strip_suffix(b"=")).unwrap_or(part))
    };
    let parts: Vec<&[u8]> = token.splitn(4, |byte| *byte == b'.').collect();
    let [header, payload, _] = parts[..] else { return Err(Reason::KeyMissing) };
    if !header.starts_with(b"ey")
        && !decode(header).is_ok_and(|json| json.trim_ascii_start().starts_with(b"{"))
    {
        return Err(Reason::KeyMissing);
    }
    let json = decode(payload).map_err(|_| Reason::KeyMalformed)?;
    let claims: Value = serde_json::from_slice(&json).map_err(|_| Reason::KeyMissing)?;
    match member(&claims, claim) {
        Some(Value::String(text)) => Ok(text.clone().into()),
        Some(Value::Number(number)) => Ok(number.to_string().into()),
        _ => Err(Reason::KeyMissing),
    }
}

/// The member with this name, or the one that its dots lead to. A name may have dots itself, as a URL has.
fn member<'v>(object: &'v Value, name: &str) -> Option<&'v Value> {
    let nested = |(at, _)| member(object.get(&name[..at])?, &name[at + 1..]);
    object.get(name).or_else(|| name.match_indices('.').find_map(nested))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_may_be_a_number_or_nested_in_a_token_of_any_length() {
        let claims = format!(
            r#"{{"id":42,"org":{{"id":"a"}},"https://x.example/app":{{"n":7}},"a.b":"c","list":[1],"long":"{}"}}"#,
            "x".repeat(9_000)
        );
        let token = [" {\"alg\":\"none\"}", &claims, ""].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
        for scheme in ["Bearer", "DPoP "] {
            let key =
                |claim| token_claim(format!("{scheme} {token}").as_bytes(), claim).map(String::from_utf8);
            let keys =
                ["id", "org.id", "https://x.example/app.n", "a.b"].map(|claim| key(claim).unwrap().unwrap());
            assert_eq!(keys, ["42", "a", "7", "c"]);
            assert_eq!(["org", "list", "org.none"].map(key), [const { Err(Reason::KeyMissing) }; 3]);
        }
    }
}
