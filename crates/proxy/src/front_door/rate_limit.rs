//! A limit on the requests of a client or of a key. The window of each begins with its first request.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use ringway_dispatch::RecentMap;
use tokio::time::Instant;

/// The counters have this many locks, so that workers seldom wait for each other.
const SHARDS: usize = 16;
/// A limit keeps the counters of about this many clients or keys, and of at most twice as many.
const COUNTERS_MIN: usize = 128 << 10;
/// *Source* of both fields: draft-ietf-httpapi-ratelimit-headers.
const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// Whose requests a limit counts together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RateLimitSubject {
    /// An IPv4 address, or the first 64 bits of an IPv6 address.
    Client,
    /// The key of the request. Requests without a key do not count.
    Key,
}

/// A limit with its counters, which all workers of the process share.
#[derive(Debug)]
pub struct RateLimit {
    subject: RateLimitSubject,
    requests: u32,
    window: Duration,
    /// Clients cannot choose keys that share a counter.
    hasher: RandomState,
    /// The end of each window, and the number of its requests.
    counters: [Mutex<RecentMap<(Instant, u32)>>; SHARDS],
}

/// The state of a limit after a request.
#[derive(Debug)]
pub(super) struct Quota {
    subject: RateLimitSubject,
    requests: u32,
    window: Duration,
    /// `None`: the request was above the limit.
    pub(super) remaining: Option<u32>,
    until: Instant,
}

impl RateLimit {
    /// At most `requests` in each `window`, which is a whole number of seconds.
    #[must_use]
    pub fn new(subject: RateLimitSubject, requests: u32, window: Duration) -> Self {
        Self { subject, requests, window, hasher: RandomState::new(), counters: Default::default() }
    }

    /// Whose requests count together.
    #[must_use]
    pub fn subject(&self) -> RateLimitSubject {
        self.subject
    }

    /// Counts a request. `None` if the limit does not apply to it.
    pub(super) fn count(&self, client: IpAddr, key: &[u8], now: Instant) -> Option<Quota> {
        let hash = match (self.subject, client) {
            (RateLimitSubject::Key, _) if key.is_empty() => return None,
            (RateLimitSubject::Key, _) => self.hasher.hash_one(key),
            (RateLimitSubject::Client, IpAddr::V4(address)) => self.hasher.hash_one(address),
            (RateLimitSubject::Client, IpAddr::V6(address)) => self.hasher.hash_one(address.to_bits() >> 64),
        };
        let mut counters =
            self.counters[hash as usize % SHARDS].lock().unwrap_or_else(PoisonError::into_inner);
        let (until, count) =
            counters.take(hash).filter(|(until, _)| now < *until).unwrap_or((now + self.window, 0));
        let count = count.saturating_add(1);
        counters.put(hash, (until, count), now, (self.window, COUNTERS_MIN / SHARDS));
        let Self { subject, requests, window, .. } = *self;
        Some(Quota { subject, requests, window, remaining: requests.checked_sub(count), until })
    }
}

impl PartialEq for RateLimit {
    fn eq(&self, other: &Self) -> bool {
        (self.subject, self.requests, self.window) == (other.subject, other.requests, other.window)
    }
}

impl Eq for RateLimit {}

impl Quota {
    /// Tells the client how many requests it has left, and when it gets new ones.
    pub(super) fn put_fields(&self, headers: &mut HeaderMap, now: Instant) {
        let (subject, window) =
            (if self.subject == RateLimitSubject::Key { "key" } else { "client" }, self.window.as_secs());
        let seconds = self.until.saturating_duration_since(now).as_nanos().div_ceil(1_000_000_000) as u64;
        let name = format!("\"{subject}-{window}s\"");
        let fields = [
            (RATE_LIMIT_POLICY, format!("{name};q={};w={window}", self.requests)),
            (RATE_LIMIT, format!("{name};r={};t={seconds}", self.remaining.unwrap_or(0))),
        ];
        for (name, text) in fields {
            headers.append(name, HeaderValue::try_from(text).expect("names and numbers"));
        }
        if self.remaining.is_none() {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_begins_anew_after_its_window_and_counts_an_ipv6_network_as_one_client() {
        let (limit, start) =
            (RateLimit::new(RateLimitSubject::Client, 2, Duration::from_secs(10)), Instant::now());
        let remaining = |client: &str, second| {
            limit.count(client.parse().unwrap(), b"", start + Duration::from_secs(second)).unwrap().remaining
        };
        assert_eq!([remaining("2001:db8::1", 0), remaining("2001:db8::2", 5)], [Some(1), Some(0)]);
        assert_eq!([remaining("2001:db8::3", 9), remaining("2001:db8:0:1::1", 9)], [None, Some(1)]);
        assert_eq!(remaining("2001:db8::1", 10), Some(1));
    }
}
