//! The load's requests as commands of Redis, and what the replies say about their effect.

use ringway_resp::reply::Reply;
use ringway_resp::write;

use crate::outcome::{Method, Outcome};
use crate::target::RedisSession;

/// Writes `ARGV[2]` if the key has the value `ARGV[1]`. Answers like `SET` with `NX`.
const COMPARE_AND_SET: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('SET', KEYS[1], ARGV[2]) end";
/// Codes of errors that a server sends instead of executing a command, beside [`Reply::is_server_error`].
const REFUSALS: [&str; 6] = ["NOAUTH", "WRONGPASS", "NOPERM", "WRONGTYPE", "MOVED", "ASK"];
/// Longest code of an error that is shown, in bytes.
const CODE_BYTES_MAX: usize = 20;

/// The first commands of a connection, each with its name.
pub(crate) fn greeting(session: &RedisSession) -> Vec<(&'static str, Vec<u8>)> {
    let mut commands = Vec::new();
    if let Some(password) = &session.password {
        let words = ["AUTH"].into_iter().chain(session.user.as_deref()).chain([password.as_str()]);
        commands.push(("AUTH", write::command(words.collect::<Vec<_>>())));
    }
    if session.database != 0 {
        commands.push(("SELECT", write::command(["SELECT", &session.database.to_string()])));
    }
    commands
}

/// The command of a request. A conditional write without an `expected` value needs a key that does not exist.
pub(crate) fn command(method: Method, key: &[u8], value: &[u8], expected: Option<&[u8]>) -> Vec<u8> {
    let words: &[&[u8]] = match (method, expected) {
        (Method::Read, _) => &[b"GET", key],
        (Method::Delete, _) => &[b"DEL", key],
        (Method::Write, _) => &[b"SET", key, value],
        (Method::ConditionalWrite, None) => &[b"SET", key, value, b"NX"],
        (Method::ConditionalWrite, Some(expected)) => {
            &[b"EVAL", COMPARE_AND_SET.as_bytes(), b"1", key, expected, value]
        }
    };
    write::command(words)
}

/// The outcome that a reply in RESP2 reports. After `ERR`, which proxies also send for a timeout, it is unknown.
pub(crate) fn outcome(method: Method, reply: Reply<'_>) -> Outcome {
    match (method, reply.0) {
        (Method::Read, b"$-1\r\n") => Outcome::Absent,
        (Method::ConditionalWrite, b"$-1\r\n") => Outcome::Unmet,
        (Method::Read, [b'$', ..])
        | (Method::Write | Method::ConditionalWrite, write::OK)
        | (Method::Delete, [b':', ..]) => Outcome::Done,
        _ => {
            let kind = error_code(reply).to_owned();
            let is_refused = reply.is_server_error() || REFUSALS.contains(&kind.as_str());
            Outcome::Failed { kind, unknown: !is_refused }
        }
    }
}

/// The first word of an error, so that there are few different kinds.
pub(crate) fn error_code(reply: Reply<'_>) -> &str {
    let text = reply.text().filter(|_| reply.is_error()).unwrap_or_default();
    if text.starts_with(b"ERR ringway: ") {
        return "ERR ringway";
    }
    let word = text.split(|byte| *byte == b' ').next().unwrap_or_default();
    let is_code = (1..=CODE_BYTES_MAX).contains(&word.len()) && word.iter().all(u8::is_ascii_uppercase);
    str::from_utf8(word).ok().filter(|_| is_code).unwrap_or("unexpected reply")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_has_an_unknown_outcome_unless_the_server_has_refused_it() {
        for (reply, kind, unknown) in [
            ("-OOM command not allowed\r\n", "OOM", false),
            ("-NOAUTH Authentication required.\r\n", "NOAUTH", false),
            ("-ERR ringway: r1 does not answer\r\n", "ERR ringway", true),
            ("-ERR Connection timed out\r\n", "ERR", true),
            ("-<b>\x1b[2J\r\n", "unexpected reply", true),
            ("+QUEUED\r\n", "unexpected reply", true),
            ("$-1\r\n", "unexpected reply", true),
        ] {
            let expected = Outcome::Failed { kind: kind.to_owned(), unknown };
            assert_eq!(outcome(Method::Write, Reply(reply.as_bytes())), expected, "{reply}");
        }
    }
}
