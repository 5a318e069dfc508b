//! Session tokens. A client that sends its latest token with each request reads its own writes, and never an older
//! state than before, whichever owner responds.
//!
//! For each partition, a token lists the latest position in the partition's log that the client has read or written. An
//! owner responds to an `any` read only after it has applied the log up to that position.

use std::fmt::{self, Display};
use std::str::FromStr;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use ringway_choice::Reason;
use ringway_topology::{Epoch, Partition};

use crate::routing::head;
use crate::routing::reads::ReadConsistency;

/// Client → router → client: the session's token.
const RINGWAY_SESSION: HeaderName = HeaderName::from_static("ringway-session");
/// Router → node: the log position that the response must not be behind.
const RINGWAY_AFTER: HeaderName = HeaderName::from_static("ringway-after");
/// Node → router: a log position that the response is not behind.
const RINGWAY_POSITION: HeaderName = HeaderName::from_static("ringway-position");

/// Maximum number of partitions in a token. With usual numbers this many partitions take 1 KB; a cookie can hold 4 KB.
const PARTITIONS_MAX: usize = 64;
/// Longest text that is parsed. Clients may join several tokens.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// A position in a partition's log. Later entries have greater positions, also across epochs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// The epoch at which the entry was appended.
    pub epoch: Epoch,
    /// The entry's number.
    pub seq: u64,
}

impl LogPosition {
    /// The position before the first entry.
    const START: Self = Self { epoch: Epoch(0), seq: 0 };
}

/// `EPOCH.SEQ`
impl Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch.0, self.seq)
    }
}

/// The text is not `EPOCH.SEQ`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a log position: expected `EPOCH.SEQ`, two decimal numbers")]
pub struct LogPositionError;

impl FromStr for LogPosition {
    type Err = LogPositionError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (epoch, seq) = text.split_once('.').ok_or(LogPositionError)?;
        let (epoch, seq) = (number(epoch).ok_or(LogPositionError)?, number(seq).ok_or(LogPositionError)?);
        Ok(Self { epoch: Epoch(epoch), seq })
    }
}

fn number(text: &str) -> Option<u64> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok()).flatten()
}

/// The log positions that a client has seen.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct SessionToken {
    /// Each partition once, the most recently used one first.
    positions: Vec<(Partition, LogPosition)>,
    /// The client has seen partitions that are not listed.
    is_truncated: bool,
}

impl SessionToken {
    /// Parses `PARTITION-EPOCH-SEQ` items, joined by dots. `more` marks a truncated list, and `new` an empty one.
    /// Several tokens may be joined by dots or commas; the greatest position of each partition counts.
    fn parse(text: &str) -> Option<Self> {
        if text.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let mut token = Self::default();
        for item in text.split(['.', ',']).map(str::trim) {
            match item {
                "" | "new" => {}
                "more" => token.is_truncated = true,
                item => {
                    let mut numbers = item.splitn(3, '-').map(number);
                    let mut next = || numbers.next().flatten();
                    let (partition, epoch, seq) = (u32::try_from(next()?).ok()?, next()?, next()?);
                    token.merge(Partition(partition), LogPosition { epoch: Epoch(epoch), seq });
                }
            }
        }
        Some(token)
    }

    /// Adds what another token of the same client contains.
    fn join(&mut self, other: &Self) {
        other.positions.iter().for_each(|(partition, position)| self.merge(*partition, *position));
        self.is_truncated |= other.is_truncated;
    }

    /// Adds a position that another token of the same client lists.
    fn merge(&mut self, partition: Partition, position: LogPosition) {
        if let Some((_, known)) = self.positions.iter_mut().find(|(listed, _)| *listed == partition) {
            *known = position.max(*known);
        } else if self.positions.len() < PARTITIONS_MAX {
            self.positions.push((partition, position));
        } else {
            self.is_truncated = true;
        }
    }

    /// The log position that an owner must have applied to respond. `None`: unknown, so only the primary may respond.
    fn position(&self, partition: Partition) -> Option<LogPosition> {
        let listed = self.positions.iter().find(|(listed, _)| *listed == partition);
        listed.map(|(_, position)| *position).or((!self.is_truncated).then_some(LogPosition::START))
    }

    /// Records the position of a response. `None`: the node named no position.
    fn record_position(&mut self, partition: Partition, position: Option<LogPosition>) {
        let known = self.positions.iter().position(|(listed, _)| *listed == partition);
        let known = known.map(|at| self.positions.remove(at).1);
        match position {
            Some(position) => {
                self.positions.insert(0, (partition, position.max(known.unwrap_or(LogPosition::START))))
            }
            None => self.is_truncated = true,
        }
        if self.positions.len() > PARTITIONS_MAX {
            self.positions.truncate(PARTITIONS_MAX);
            self.is_truncated = true;
        }
    }
}

impl Display for SessionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (partition, LogPosition { epoch, seq }) in &self.positions {
            write!(f, "{separator}{}-{}-{seq}", partition.0, epoch.0)?;
            separator = ".";
        }
        match (self.is_truncated, self.positions.is_empty()) {
            (true, _) => write!(f, "{separator}more"),
            (false, true) => f.write_str("new"),
            (false, false) => Ok(()),
        }
    }
}

/// The session of one request.
#[derive(Debug)]
pub(crate) struct ClientSession {
    token: SessionToken,
    /// The client sent `Ringway-Session`, and gets one back.
    uses_header: bool,
    cookie: Option<SessionCookie>,
}

/// The cookie in which a route keeps session tokens.
#[derive(Debug)]
struct SessionCookie {
    name: Box<str>,
    /// The value that the client sent.
    value: Option<HeaderValue>,
    /// The client came by TLS, so its cookie is marked `Secure`.
    is_secure: bool,
}

impl ClientSession {
    /// The session in a request's `Ringway-Session`, if there is one.
    ///
    /// *Errors*: the header's value is not a token. If the header were ignored, the response could show the client an
    /// older state.
    #[cold]
    pub(crate) fn of_header(headers: &HeaderMap) -> Result<Option<Box<Self>>, Reason> {
        let mut token = None;
        for line in headers.get_all(RINGWAY_SESSION) {
            let text = line.to_str().map_err(|_| Reason::MalformedRequest)?;
            let parsed = SessionToken::parse(text).ok_or(Reason::MalformedRequest)?;
            let joined: &mut SessionToken = token.get_or_insert_default();
            joined.join(&parsed);
        }
        Ok(token.map(|token| Box::new(Self { token, uses_header: true, cookie: None })))
    }

    /// Adds a route's session cookie to the session, so that the response updates the cookie. If the client also sent
    /// `Ringway-Session`, the greatest position of each partition counts.
    ///
    /// The cookie may come from another program, so a value that is no token is not refused. Without `Ringway-Session`,
    /// it counts as a truncated empty list, so that only primaries respond.
    #[cold]
    pub(crate) fn with_cookie(
        session: Option<Box<Self>>,
        headers: &HeaderMap,
        name: &str,
        is_secure: bool,
    ) -> Box<Self> {
        let value = head::cookie(headers, name).and_then(|value| HeaderValue::from_bytes(value).ok());
        let in_cookie = value.as_ref().map(|value| value.to_str().ok().and_then(SessionToken::parse));
        if let Some(mut session) = session {
            in_cookie.flatten().iter().for_each(|token| session.token.join(token));
            session.cookie = Some(SessionCookie { name: name.into(), value, is_secure });
            return session;
        }
        let truncated = || SessionToken { positions: Vec::new(), is_truncated: true };
        let token = in_cookie.map_or_else(SessionToken::default, |token| token.unwrap_or_else(truncated));
        let cookie = Some(SessionCookie { name: name.into(), value, is_secure });
        Box::new(Self { token, uses_header: false, cookie })
    }

    /// Adds `Ringway-After` for the node, and returns which owners may respond to a read.
    #[cold]
    pub(crate) fn put_required_position(
        &self,
        headers: &mut HeaderMap,
        partition: Partition,
        reads: ReadConsistency,
    ) -> ReadConsistency {
        let position = self.token.position(partition);
        let text = position.unwrap_or(LogPosition::START).to_string();
        headers.extend(HeaderValue::try_from(text).ok().map(|value| (RINGWAY_AFTER, value)));
        if position.is_none() && reads.is_any() { ReadConsistency::Primary } else { reads }
    }

    /// Records the position in a node's response, and returns the fields with the new token for the client. Must run
    /// before `Ringway-*` fields are removed from the response.
    #[cold]
    pub(crate) fn response_fields(
        mut self,
        response_headers: &HeaderMap,
        partition: Partition,
    ) -> Vec<(HeaderName, HeaderValue)> {
        let position =
            response_headers.get(RINGWAY_POSITION).and_then(|value| value.to_str().ok()?.parse().ok());
        self.token.record_position(partition, position);
        let text = self.token.to_string();
        let mut fields = Vec::new();
        if let Some(SessionCookie { name, value, is_secure }) = &self.cookie
            && value.as_ref().is_none_or(|value| value.as_bytes() != text.as_bytes())
        {
            let secure = if *is_secure { "; Secure" } else { "" };
            let cookie = format!("{name}={text}; Path=/; HttpOnly; SameSite=Lax{secure}");
            fields.extend(HeaderValue::try_from(cookie).ok().map(|value| (header::SET_COOKIE, value)));
        }
        if self.uses_header {
            fields.extend(HeaderValue::try_from(text).ok().map(|value| (RINGWAY_SESSION, value)));
        }
        fields
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_testkit::document::NODE_CONTRACT;

    fn at(epoch: u64, seq: u64) -> LogPosition {
        LogPosition { epoch: Epoch(epoch), seq }
    }

    fn token(text: &str) -> SessionToken {
        SessionToken::parse(text).unwrap()
    }

    #[test]
    fn only_well_formed_session_tokens_are_accepted() {
        for text in ["new", "4711-8-301", "4711-8-301.17-3-5", "4711-8-301.more", "more"] {
            assert_eq!(token(text).to_string(), text);
        }
        assert_eq!(token(""), SessionToken::default());
        for bad in ["x", "1-2", "1-2-3-4", "-1-2-3", "1-2-+3", "4294967296-1-1", "1-2-18446744073709551616"] {
            assert_eq!(SessionToken::parse(bad), None, "{bad}");
        }
        assert_eq!(SessionToken::parse(&"1-1-1.".repeat(TOKEN_BYTES_MAX)), None, "quickly");
    }

    #[test]
    fn log_positions_are_ordered_by_epoch_then_index() {
        assert!(at(2, 5) > at(1, 9) && at(2, 6) > at(2, 5));
        assert_eq!("8.301".parse(), Ok(at(8, 301)));
        assert_eq!(at(8, 301).to_string(), "8.301");
        for bad in ["", "8", "8.", ".1", "8.-1", "8.1.2", "+8.1"] {
            assert_eq!(bad.parse::<LogPosition>(), Err(LogPositionError), "{bad}");
        }
    }

    #[test]
    fn merged_session_tokens_keep_the_highest_log_position_per_partition() {
        let merged = token("1-2-5.2-1-1.1-1-9, 3-1-1");
        assert_eq!(merged.position(Partition(1)), Some(at(2, 5)));
        assert_eq!(merged.to_string(), "1-2-5.2-1-1.3-1-1");
    }

    #[test]
    fn recorded_log_position_of_a_session_never_decreases() {
        let mut token = token("1-2-5.2-1-1");
        token.record_position(Partition(2), Some(at(1, 0)));
        assert_eq!(token.to_string(), "2-1-1.1-2-5");
        token.record_position(Partition(2), Some(at(3, 1)));
        assert_eq!(token.to_string(), "2-3-1.1-2-5");
    }

    #[test]
    fn full_session_token_drops_the_least_recently_used_partition() {
        let mut token = SessionToken::default();
        assert_eq!(token.position(Partition(0)), Some(LogPosition::START));
        for partition in 0..=PARTITIONS_MAX as u32 {
            token.record_position(Partition(partition), Some(at(1, 1)));
        }
        assert_eq!(token.position(Partition(0)), None, "the one that was asked longest ago");
        assert_eq!(token.position(Partition(1)), Some(at(1, 1)));
        assert_eq!(token.positions.len(), PARTITIONS_MAX);
        let longest = SessionToken {
            positions: vec![(Partition(u32::MAX), at(999_999, 999_999_999_999)); 64],
            is_truncated: true,
        };
        assert!(longest.to_string().len() < 4_000, "fits in a cookie");
    }

    #[test]
    fn response_without_log_position_removes_its_partition_from_the_session_token() {
        let mut token = token("1-2-5.2-1-1");
        token.record_position(Partition(1), None);
        assert_eq!((token.position(Partition(1)), token.position(Partition(2))), (None, Some(at(1, 1))));
    }

    #[test]
    fn required_log_position_header_for_nodes_matches_the_documentation() {
        let session = ClientSession { token: token("4711-8-301"), uses_header: true, cookie: None };
        let mut headers = HeaderMap::new();
        assert_eq!(
            session.put_required_position(&mut headers, Partition(4_711), ReadConsistency::Any),
            ReadConsistency::Any
        );
        let shown = NODE_CONTRACT.block("session");
        assert_eq!(shown.len(), headers.len());
        for (name, value) in shown {
            assert_eq!(headers[name.to_lowercase().as_str()], value);
        }
    }

    #[test]
    fn session_tokens_of_header_and_cookie_are_merged() {
        let mut request = HeaderMap::new();
        request.insert(RINGWAY_SESSION, HeaderValue::from_static("1-2-5.2-1-1"));
        for (cookie, expected) in [
            ("seen=2-3-4.3-1-1", "1-2-5.2-3-4.3-1-1"),
            ("a=b", "1-2-5.2-1-1"),
            ("seen=from-another-program", "1-2-5.2-1-1"),
        ] {
            request.insert(header::COOKIE, HeaderValue::from_static(cookie));
            let session = ClientSession::of_header(&request).unwrap();
            let session = ClientSession::with_cookie(session, &request, "seen", true);
            assert_eq!(session.token.to_string(), expected, "{cookie}");
        }
    }

    #[test]
    fn session_cookie_is_set_only_when_its_value_changes() {
        let mut request = HeaderMap::new();
        let response_fields = |request: &HeaderMap, position: &'static str| {
            let session = ClientSession::with_cookie(None, request, "seen", true);
            let mut response = HeaderMap::new();
            response.insert(RINGWAY_POSITION, HeaderValue::from_static(position));
            session.response_fields(&response, Partition(7))
        };
        let fields = response_fields(&request, "1.4");
        let cookie = "seen=7-1-4; Path=/; HttpOnly; SameSite=Lax; Secure";
        assert_eq!(fields, [(header::SET_COOKIE, HeaderValue::from_static(cookie))]);
        request.insert(header::COOKIE, HeaderValue::from_static("a=b; seen=7-1-4"));
        assert_eq!(response_fields(&request, "1.4"), []);
        request.insert(header::COOKIE, HeaderValue::from_static("seen=from-another-program"));
        let foreign = ClientSession::with_cookie(None, &request, "seen", true);
        assert_eq!(
            foreign.put_required_position(&mut HeaderMap::new(), Partition(7), ReadConsistency::Any),
            ReadConsistency::Primary
        );
    }
}
