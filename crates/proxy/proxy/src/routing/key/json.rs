//! Keys in a JSON body: a member, or the beginning of a conversation. `serde_json` skips over values, so no tree is
//! built and nothing recurses.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use ringway_choice::Reason::{self, KeyAmbiguous, KeyMissing};
use serde::Deserializer as _;
use serde::de::{IgnoredAny, Visitor};
use serde_json::Deserializer;
use xxhash_rust::xxh3::Xxh3;

use crate::options::KeySource;
use crate::routing::pattern::SEARCHED_BYTES_MAX;
use crate::routing::template::TemplateError;

/// Each step of a pointer costs one pass over its value.
const STEPS_MAX: usize = 16;

/// The place of a value in a JSON document (RFC 6901), like `/Key/id/S`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JsonPointer {
    text: String,
    steps: Vec<String>,
}

/// A request's extension: its body, which has been read for its key.
#[derive(Clone)]
pub(crate) struct JsonBody {
    content: Bytes,
    /// Each reading of the path asks for the key again.
    found: Arc<Mutex<Vec<(KeySource, Found)>>>,
}

type Found = Result<Vec<u8>, Reason>;

impl JsonBody {
    pub(crate) fn new(content: Bytes) -> Self {
        Self { content, found: Arc::default() }
    }

    /// The key by [`KeySource::Json`] or [`KeySource::Conversation`].
    pub(super) fn key(&self, source: &KeySource) -> Found {
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, key)) = found.iter().find(|(known, _)| known == source) {
            return key.clone();
        }
        let document = self.content.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&self.content).trim_ascii();
        let key = match source {
            KeySource::Json(pointer) => pointer.find(document),
            _ => conversation(document),
        };
        found.push((source.clone(), key.clone()));
        key
    }
}

impl JsonPointer {
    /// The decoded text of a string, or the digits of an integer.
    fn find(&self, document: &[u8]) -> Found {
        let value = self.steps.iter().try_fold(document, |value, step| match step.parse::<usize>() {
            Ok(index) if value.starts_with(b"[") => values(value, *b"[,]").nth(index).ok_or(KeyMissing)?,
            _ => members(value, [step]).map(|[member]| member),
        })?;
        let is_integer = value.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-');
        match if is_integer { value.into() } else { text(value) } {
            key if key.len() > SEARCHED_BYTES_MAX => Err(Reason::KeyTooLong),
            key if key.is_empty() => Err(KeyMissing),
            key => Ok(key.into_owned()),
        }
    }
}

/// A hash of the model, and of roles and texts up to the first user message. Clients move other members between turns,
/// such as cache marks, and they turn a text into a list of parts.
fn conversation(document: &[u8]) -> Found {
    let [model, messages, input] = members(document, ["model", "messages", "input"])?;
    let mut hash = Xxh3::new();
    let mut add = |role: &[u8], content: &[u8]| {
        // No text has the byte 0xff.
        [b"\xff", role, b"\xff", &text(content)].into_iter().for_each(|piece| hash.update(piece));
        let parts = values(content, *b"[,]").map_while(Result::ok);
        parts.flat_map(|part| members(part, ["text"])).for_each(|[part]| hash.update(&text(part)));
        format!("{:016x}", hash.digest()).into_bytes()
    };
    add(b"", model);
    let messages = if messages.starts_with(b"[") { messages } else { input };
    if messages.starts_with(b"\"") {
        return Ok(add(b"user", messages));
    }
    for message in values(messages, *b"[,]") {
        let [role, content] = members(message?, ["role", "content"])?;
        let key = add(&text(role), content);
        if *text(role) == *b"user" {
            return Ok(key);
        }
    }
    Err(KeyMissing)
}

/// The values of these members of an object, as JSON. The value of a missing member is empty.
fn members<'j, const N: usize>(object: &'j [u8], names: [&str; N]) -> Result<[&'j [u8]; N], Reason> {
    let (mut found, mut values) = ([&object[..0]; N], values(object, *b"{:}"));
    while let Some(name) = values.next() {
        let (name, value) = (text(name?), values.next().ok_or(KeyMissing)??);
        if let Some(at) = names.iter().position(|wanted| wanted.as_bytes() == &*name)
            && !std::mem::replace(&mut found[at], value).is_empty()
        {
            return Err(KeyAmbiguous);
        }
    }
    Ok(found)
}

/// The items of an array, or the names and values of an object in turn. `between` stands before every second one.
fn values(json: &[u8], [open, between, close]: [u8; 3]) -> impl Iterator<Item = Result<&[u8], Reason>> {
    let (mut rest, mut separators) = (json, std::iter::once(open).chain([between, b','].into_iter().cycle()));
    std::iter::from_fn(move || {
        let start = std::mem::take(&mut rest).trim_ascii_start();
        let after = start.strip_prefix(&[separators.next()?]).unwrap_or_default().trim_ascii_start();
        if start == [close] || (start == json && after == [close]) {
            return None;
        }
        let mut stream = Deserializer::from_slice(after).into_iter::<IgnoredAny>();
        let Some(Ok(IgnoredAny)) = stream.next() else { return Some(Err(KeyMissing)) };
        let value;
        (value, rest) = after.split_at(stream.byte_offset());
        Some(Ok(value))
    })
}

/// The decoded text of a string. Other values give none. Half a surrogate pair is text, too, as it is in JavaScript.
fn text(json: &[u8]) -> Cow<'_, [u8]> {
    struct Text;

    impl<'j> Visitor<'j> for Text {
        type Value = Cow<'j, [u8]>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a string")
        }

        fn visit_borrowed_bytes<E>(self, text: &'j [u8]) -> Result<Self::Value, E> {
            Ok(text.into())
        }

        fn visit_bytes<E>(self, text: &[u8]) -> Result<Self::Value, E> {
            Ok(text.to_vec().into())
        }
    }

    let string = Some(json).filter(|json| json.starts_with(b"\""));
    string.and_then(|json| Deserializer::from_slice(json).deserialize_bytes(Text).ok()).unwrap_or_default()
}

impl FromStr for JsonPointer {
    type Err = TemplateError;

    fn from_str(text: &str) -> Result<Self, TemplateError> {
        let steps: Vec<_> =
            text.split('/').skip(1).map(|it| it.replace("~1", "/").replace("~0", "~")).collect();
        let problem = if !text.starts_with('/') {
            "a `/` stands before each name, as in `/user/id`"
        } else if text.split('~').skip(1).any(|after| !after.starts_with(['0', '1'])) {
            "inside a name, write `~0` for `~` and `~1` for `/`"
        } else if steps.len() > STEPS_MAX {
            "it has more than 16 names"
        } else {
            return Ok(Self { text: text.to_owned(), steps });
        };
        Err(TemplateError { template: text.to_owned(), problem })
    }
}

impl fmt::Display for JsonPointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn key(pointer: &str, body: &str) -> Found {
        let source = pointer.parse().map_or(KeySource::Conversation, KeySource::Json);
        JsonBody::new(body.to_owned().into()).key(&source)
    }

    fn documents() -> impl Strategy<Value = Value> {
        let scalars = prop_oneof![
            r#"[é"\\,:{}\]\n]{0,4}"#.prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            prop::sample::select(vec![json!(null), json!(true), json!(-1.5)]),
        ];
        scalars.prop_recursive(3, 40, 5, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                prop::collection::vec(("[é/~0]", inner), 0..5).prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #[test]
        fn json_key_is_the_value_at_the_pointer_in_every_spelling(
            document in documents(),
            pointers in prop::collection::vec("(/(é|~1|~0|0|1)){1,3}", 30),
        ) {
            let escaped = format!("\u{feff} {document:#}\r\n").replace('é', r"\u00E9").replace('/', r"\/");
            for pointer in pointers {
                let expected = match document.pointer(&pointer) {
                    Some(Value::String(text)) if !text.is_empty() => Ok(text.clone().into_bytes()),
                    Some(Value::Number(number)) if !number.is_f64() => Ok(number.to_string().into_bytes()),
                    _ => Err(KeyMissing),
                };
                prop_assert_eq!(&key(&pointer, &document.to_string()), &expected);
                prop_assert_eq!(key(&pointer, &escaped), expected);
            }
        }
    }

    #[test]
    fn json_key_must_appear_once_in_a_whole_document() {
        let deep = format!(r#"{{"x":{}{},"a":{{"b":1}}}}"#, "[".repeat(100_000), "]".repeat(100_000));
        for (body, expected) in [
            (r#"{"a":{"b":1,"\u0062":2}}"#, Err(KeyAmbiguous)),
            (r#"{"a":null,"a":{"b":1}}"#, Err(KeyAmbiguous)),
            (r#"{"x":1,"x":"\ud83d","a":{"b":123456789012345678901234}}"#, Ok("123456789012345678901234")),
            (&deep, Ok("1")),
            (r#"{"a":{"b":1}"#, Err(KeyMissing)),
            (r#"{"a":{"b":1},}"#, Err(KeyMissing)),
            (r#"{"a":{"b":1}}{"a":{"b":2}}"#, Err(KeyMissing)),
            (r#"[{"a":{"b":1}}]"#, Err(KeyMissing)),
            ("a=1", Err(KeyMissing)),
            ("", Err(KeyMissing)),
        ] {
            assert_eq!(key("/a/b", body), expected.map(Vec::from), "{body:.80}");
        }
    }

    #[test]
    fn conversation_key_is_the_same_for_all_turns_and_differs_between_conversations() {
        let of = |body: Value| key("conversation", &body.to_string());
        let said = |role, content| json!({ "role": role, "content": content });
        let (system, user) = (said("system", json!("Be brief.")), said("user", json!("Café?")));
        let marked =
            said("user", json!([{ "type": "text", "text": "Café?", "cache_control": {} }, { "image": 1 }]));
        let first = of(json!({ "model": "m", "messages": [system, user] })).unwrap();
        // Proxies of different versions must agree.
        assert_eq!(str::from_utf8(&first), Ok("73db8c56c1fda329"));
        for same in [
            json!({ "model": "m", "messages": [system, user, said("assistant", json!(null)), user], "n": 2 }),
            json!({ "model": "m", "input": [system, marked] }),
        ] {
            assert_eq!(of(same).unwrap(), first);
        }
        for other in [
            json!({ "model": "n", "messages": [system, user] }),
            json!({ "model": "m", "messages": [user] }),
            json!({ "model": "m", "messages": [system, said("user", json!("Tea?"))] }),
        ] {
            assert_ne!(of(other).unwrap(), first);
        }
        assert_eq!(of(json!({ "input": "Café?" })).unwrap(), of(json!({ "input": [user] })).unwrap());
        for none in [json!({ "messages": [system] }), json!({ "input": ["a"] }), json!({ "model": "m" })] {
            assert_eq!(of(none), Err(KeyMissing));
        }
    }
}
