//! What a response, or its absence, says about the effect of a request.

use std::io;

use crate::wire::{ExchangeError, Reply};

/// The kind of every timeout begins with this word.
pub(crate) const TIMEOUT: &str = "timeout";

/// Longest reason of a problem document that is shown, in bytes.
const REASON_BYTES_MAX: usize = 40;

/// Reasons of a 503 response for which the request certainly had no effect, because nothing was forwarded. Other
/// reasons, such as `hold_expired`, may follow an attempt with an unknown outcome.
const NOT_PROCESSED_REASONS: [&str; 8] = [
    "not_ready",
    "no_owner",
    "hold_full",
    "overloaded",
    "node_overloaded",
    "queue_full",
    "queue_timeout",
    "body_memory_full",
];

/// The kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Method {
    Read,
    Write,
    ConditionalWrite,
    Delete,
}

impl Method {
    /// Whether the request carries a value.
    pub(crate) fn has_value(self) -> bool {
        matches!(self, Self::Write | Self::ConditionalWrite)
    }

    /// The name in reports.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::ConditionalWrite => "conditional_write",
            Self::Delete => "delete",
        }
    }
}

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The request succeeded. A read found a value.
    Done,
    /// A read found no value.
    Absent,
    /// The condition of a write did not hold.
    Unmet,
    /// The request failed.
    Failed {
        /// A short description of the error.
        kind: String,
        /// Whether the request may have taken effect or may still take effect.
        unknown: bool,
    },
}

/// The outcome that a response reports.
///
/// If the response has `Ringway-Outcome: unknown`, the outcome is unknown. Otherwise, a write took effect if its
/// response is a success. A write certainly had no effect if its response is a 4xx, or a 503 with one of the reasons
/// in [`NOT_PROCESSED_REASONS`]. After any other response the outcome is unknown.
pub(crate) fn of_reply(method: Method, reply: &Reply, body: &[u8]) -> Outcome {
    let reason = reply.problem.then(|| reason(body));
    let no_such_key = reason.as_deref().is_none_or(|reason| reason == "no_such_key");
    let failed = |unknown: bool| failed(reply, reason.as_deref(), unknown);
    match (reply.status, method) {
        _ if reply.outcome_unknown => failed(true),
        (200, Method::Read)
        | (200 | 201 | 204, Method::Write | Method::ConditionalWrite | Method::Delete) => Outcome::Done,
        (404, Method::Read) if no_such_key => Outcome::Absent,
        (404, Method::Delete) if no_such_key => Outcome::Done,
        (412, Method::ConditionalWrite) => Outcome::Unmet,
        (400..=499, _) => failed(false),
        (503, _) => failed(!reason.as_deref().is_some_and(|reason| NOT_PROCESSED_REASONS.contains(&reason))),
        _ => failed(true),
    }
}

/// The outcome of a `GET` for a page: 2xx and 3xx are successes, as for browsers.
pub(crate) fn of_page(reply: &Reply, body: &[u8]) -> Outcome {
    match reply.status {
        200..400 => Outcome::Done,
        _ => failed(reply, reply.problem.then(|| reason(body)).as_deref(), false),
    }
}

fn failed(reply: &Reply, reason: Option<&str>, unknown: bool) -> Outcome {
    let status = reply.status;
    let kind = reason.map_or_else(|| status.to_string(), |reason| format!("{status} {reason}"));
    Outcome::Failed { kind, unknown }
}

/// The outcome after a failed exchange. A request that was not sent had no effect; otherwise the outcome is unknown.
pub(crate) fn of_fault(fault: &ExchangeError) -> Outcome {
    let (kind, unknown) = match fault {
        ExchangeError::Connect(error) => (format!("connect: {}", error_text(error)), false),
        ExchangeError::Tls(_) => ("connect: TLS handshake failed".to_owned(), false),
        ExchangeError::Unprocessed => ("stream refused".to_owned(), false),
        ExchangeError::Broken(error) => (format!("broken connection: {}", error_text(error)), true),
        ExchangeError::Protocol(what) => (format!("no HTTP: {what}"), true),
        ExchangeError::NoRedis => ("no reply of Redis".to_owned(), true),
    };
    Outcome::Failed { kind, unknown }
}

/// The outcome of a request that timed out.
pub(crate) fn timeout(sent: bool) -> Outcome {
    let kind = if sent { TIMEOUT } else { "timeout before it was sent" };
    Outcome::Failed { kind: kind.to_owned(), unknown: sent }
}

/// A short description of an error, without numbers or addresses, so that there are few different kinds.
fn error_text(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "refused".to_owned(),
        io::ErrorKind::ConnectionReset => "reset".to_owned(),
        io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof => "closed".to_owned(),
        // EMFILE and ENFILE have no stable kind of their own.
        _ if matches!(error.raw_os_error(), Some(23 | 24)) => "too many open files".to_owned(),
        kind => kind.to_string(),
    }
}

/// The `reason` field of a problem document.
fn reason(body: &[u8]) -> String {
    let document: Option<serde_json::Value> = serde_json::from_slice(body).ok();
    let reason = document.as_ref().and_then(|document| document["reason"].as_str()).unwrap_or_default();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    if reason.is_empty() || reason.len() > REASON_BYTES_MAX || !reason.chars().all(is_plain) {
        return "without a readable reason".to_owned();
    }
    reason.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unknown(method: Method, status: u16, reason: &str) -> Option<bool> {
        let reply = Reply { status, problem: !reason.is_empty(), ..Reply::default() };
        match of_reply(method, &reply, format!(r#"{{"reason":"{reason}"}}"#).as_bytes()) {
            Outcome::Failed { unknown, .. } => Some(unknown),
            _ => None,
        }
    }

    #[test]
    fn outcome_of_a_write_is_unknown_only_after_ambiguous_errors() {
        use Method::{ConditionalWrite, Delete, Read, Write};
        assert_eq!(unknown(Write, 201, ""), None);
        assert_eq!(unknown(Write, 204, ""), None);
        assert_eq!(unknown(Delete, 404, "no_such_key"), None);
        assert_eq!(unknown(Delete, 404, "no_route"), Some(false));
        assert_eq!(unknown(Read, 404, "no_such_key"), None);
        assert_eq!(unknown(Read, 404, "no_route"), Some(false));
        assert_eq!(unknown(ConditionalWrite, 412, "condition_failed"), None);
        assert_eq!(unknown(Write, 412, "condition_failed"), Some(false));
        assert_eq!(unknown(Write, 413, "body_too_large"), Some(false));
        assert_eq!(unknown(Write, 503, "overloaded"), Some(false));
        assert_eq!(unknown(Write, 503, "node_overloaded"), Some(false));
        for (status, reason) in [
            (503, "hold_expired"),
            (503, ""),
            (503, "<b>"),
            (500, "internal"),
            (502, "upstream_reset"),
            (504, "deadline"),
            (507, "disk_full"),
            (302, ""),
        ] {
            assert_eq!(unknown(Write, status, reason), Some(true), "{status} {reason}");
        }
        let reply = Reply { status: 409, outcome_unknown: true, ..Reply::default() };
        assert!(matches!(of_reply(Write, &reply, b""), Outcome::Failed { unknown: true, .. }));
    }

    #[test]
    fn load_run_on_a_web_page_counts_404_as_an_error_and_redirects_as_successes() {
        let of_page = |status| of_page(&Reply { status, ..Reply::default() }, b"");
        for status in [200, 204, 302, 304] {
            assert_eq!(of_page(status), Outcome::Done, "{status}");
        }
        for status in [404, 500] {
            assert_eq!(of_page(status), Outcome::Failed { kind: status.to_string(), unknown: false });
        }
    }

    #[test]
    fn error_responses_without_a_readable_reason_in_the_body_are_counted_together() {
        let kind = |body: &str| match of_reply(
            Method::Read,
            &Reply { status: 503, problem: true, ..Reply::default() },
            body.as_bytes(),
        ) {
            Outcome::Failed { kind, .. } => kind,
            other => panic!("{other:?}"),
        };
        assert_eq!(kind(r#"{"reason":"hold_full"}"#), "503 hold_full");
        for odd in ["", "{", r#"{"reason":"<script>"}"#, r#"{"reason":7}"#] {
            assert_eq!(kind(odd), "503 without a readable reason");
        }
        let refused = ExchangeError::Connect(io::ErrorKind::ConnectionRefused.into());
        let expected = Outcome::Failed { kind: "connect: refused".to_owned(), unknown: false };
        assert_eq!(of_fault(&refused), expected);
    }
}
