//! Which data a Lua script uses, as far as its text shows. A script that computes the name of a command is not seen through.

/// The commands whose result depends on all keys of a database.
const OVER_ALL_KEYS: [&str; 6] = ["dbsize", "flushall", "flushdb", "keys", "randomkey", "scan"];
/// The commands that use no key.
const WITHOUT_DATA: [&str; 8] = ["command", "echo", "info", "ping", "publish", "pubsub", "spublish", "time"];

/// The data that a script uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// It uses no key.
    Nothing,
    /// It uses single keys.
    SomeKeys,
    /// It calls `KEYS`, `SCAN` or another command over all keys.
    AllKeys,
}

impl Reach {
    /// Looks at what follows each word `call`, and at each call of any function with the name of a command, because
    /// scripts give `redis.call` other names.
    #[must_use]
    pub fn of(script: &[u8]) -> Self {
        let calls = (0..script.len()).filter_map(|position| script[position..].strip_prefix(b"call"));
        let is_among = |rest: &[u8], names: &[&str]| {
            first_literal(rest)
                .is_some_and(|name| names.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes())))
        };
        let mut arguments = calls.clone().chain(script.split(|byte| *byte == b'(').skip(1));
        match calls.clone().all(|rest| is_among(rest, &WITHOUT_DATA)) {
            true => Self::Nothing,
            false if arguments.any(|rest| is_among(rest, &OVER_ALL_KEYS)) => Self::AllKeys,
            false => Self::SomeKeys,
        }
    }
}

/// The first argument of a call, if it is a string of letters.
fn first_literal(arguments: &[u8]) -> Option<&[u8]> {
    let start = arguments.iter().position(|byte| !byte.is_ascii_whitespace() && *byte != b'(')?;
    let ([b'\'' | b'"', literal @ ..] | [b'[', b'[', literal @ ..]) = &arguments[start..] else {
        return None;
    };
    let (name, rest) = literal.split_at(literal.iter().position(|byte| !byte.is_ascii_alphabetic())?);
    matches!(rest[0], b'\'' | b'"' | b']').then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_over_all_keys_is_found_in_every_spelling() {
        for call in ["redis.call", "redis.pcall", "server.call"] {
            for arguments in
                ["('KEYS', '*')", "(\"scan\", 0)", " (\n  'DbSize' )", "'flushdb'", "([[keys]], p)"]
            {
                let script = format!("local t = redis.call('TIME') return {call}{arguments}");
                assert_eq!(Reach::of(script.as_bytes()), Reach::AllKeys, "{script}");
            }
        }
    }

    #[test]
    fn table_of_keys_and_scan_of_one_key_are_no_commands_over_all_keys() {
        for (script, expected) in [
            ("return KEYS[1] .. 'scan'", Reach::Nothing),
            ("return redis.call('PUBLISH', 'keys', 1)", Reach::Nothing),
            ("return redis.call('HSCAN', 'a', 0)", Reach::SomeKeys),
            ("return redis['call']('SET', ARGV[1], f('keys:a'))", Reach::SomeKeys),
            ("local run = redis.call return run('KEYS', '*')", Reach::AllKeys),
            ("return redis.call(ARGV[1], KEYS[1])", Reach::SomeKeys),
        ] {
            assert_eq!(Reach::of(script.as_bytes()), expected, "{script}");
        }
    }
}
