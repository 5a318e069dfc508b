//! How fresh the response to a read has to be.

use std::time::Duration;

use http::HeaderValue;
use ringway_http::http1::output_buffer::OutputBuffer;

/// Which owners may respond to a read, and what they have to check first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadConsistency {
    /// The primary, from its own state, which has every acknowledged write. Relies on the primary's clock.
    #[default]
    Primary,
    /// The primary, after a majority of the owners has confirmed that it still is the primary. As fresh as
    /// [`Self::Primary`] without relying on a clock. Costs a round trip between nodes.
    Confirmed,
    /// Any owner: the router's own zone first, then the less loaded of two. The response may be stale and says how
    /// stale.
    Any,
    /// As [`Self::Any`], but an owner that is further behind than this duration refuses the read.
    AnyWithin(Duration),
}

impl ReadConsistency {
    /// Whether owners other than the primary may respond.
    #[must_use]
    pub fn is_any(self) -> bool {
        matches!(self, Self::Any | Self::AnyWithin(_))
    }

    /// Reads the value of `Ringway-Reads`: `primary`, `confirmed`, `any` or `any;max_lag=MILLISECONDS`.
    #[must_use]
    pub fn from_header(value: &HeaderValue) -> Option<Self> {
        let text = value.to_str().ok()?.trim();
        let is_value = |word: &str| text.eq_ignore_ascii_case(word);
        match text.split_once(';') {
            Some((any, parameter)) if any.trim_end().eq_ignore_ascii_case("any") => {
                let lag = parameter.trim_start().strip_prefix("max_lag=")?;
                Some(Self::AnyWithin(Duration::from_millis(lag.parse().ok()?)))
            }
            _ if is_value("primary") => Some(Self::Primary),
            _ if is_value("confirmed") => Some(Self::Confirmed),
            _ if is_value("any") => Some(Self::Any),
            _ => None,
        }
    }

    /// Ends the line of the previous field, and writes `Ringway-Reads` for a node on a line of its own. `Primary` is
    /// the node's default, so no field is written for it.
    pub(crate) fn put(self, out: &mut OutputBuffer) {
        match self {
            Self::Primary => {}
            Self::Confirmed => out.put(b"\r\nRingway-Reads: confirmed"),
            Self::Any => out.put(b"\r\nRingway-Reads: any"),
            Self::AnyWithin(lag) => {
                out.put(b"\r\nRingway-Reads: any;max_lag=");
                out.put_decimal(u64::try_from(lag.as_millis()).unwrap_or(u64::MAX));
            }
        }
        out.put(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_consistency_header_accepts_only_defined_values() {
        let read = |text: &str| ReadConsistency::from_header(&HeaderValue::from_str(text).unwrap());
        for reads in [
            ReadConsistency::Confirmed,
            ReadConsistency::Any,
            ReadConsistency::AnyWithin(Duration::from_millis(1_500)),
        ] {
            let mut out = OutputBuffer::take();
            reads.put(&mut out);
            let text = String::from_utf8(out.to_vec()).unwrap();
            assert_eq!(read(text.trim().strip_prefix("Ringway-Reads: ").unwrap()), Some(reads));
        }
        assert_eq!(read("Primary"), Some(ReadConsistency::Primary));
        assert_eq!(read("any; max_lag=0"), Some(ReadConsistency::AnyWithin(Duration::ZERO)));
        for bad in
            ["", "fresh", "any;", "any;max_lag=", "any;max_lag=-1", "any;max_lag=1s", "confirmed;max_lag=1"]
        {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
