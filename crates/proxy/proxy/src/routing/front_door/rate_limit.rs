//! A limit on the requests of a client or of a key. The window of each begins with its first request.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use ipnet::IpNet;
use ringway_dispatch::RecentMap;
use ringway_http::client::Client;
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
    /// The clients whose requests do not count.
    exempt: Vec<IpNet>,
    /// Clients cannot choose keys that share a counter.
    hasher: RandomState,
    /// The end of each window, and the number of its requests.
    counters: [Mutex<RecentMap<(Instant, u32)>>; SHARDS],
}

/// The count of one client or key in one limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Counter<'l>(&'l RateLimit, u64);

/// The state of a counter after a request.
#[derive(Debug)]
pub(super) struct Quota {
    subject: RateLimitSubject,
    requests: u32,
    window: Duration,
    /// `None`: the request was above the limit.
    remaining: Option<u32>,
    until: Instant,
}

impl RateLimit {
    /// At most `requests` in each `window`, which is a whole number of seconds.
    #[must_use]
    pub fn new(subject: RateLimitSubject, requests: u32, window: Duration) -> Self {
        let (exempt, hasher, counters) = Default::default();
        Self { subject, requests, window, exempt, hasher, counters }
    }

    /// The same limit, which does not count the requests of these clients.
    #[must_use]
    pub fn except(self, exempt: Vec<IpNet>) -> Self {
        Self { exempt, ..self }
    }

    /// Whose requests count together.
    #[must_use]
    pub fn subject(&self) -> RateLimitSubject {
        self.subject
    }

    /// The counter for a request. `None` if the limit does not apply to it.
    pub(super) fn counter(&self, client: &Client, key: &[u8]) -> Option<Counter<'_>> {
        let hash = match (self.subject, client.address) {
            (_, address) if client.is_known && self.exempt.iter().any(|it| it.contains(&address)) => {
                return None;
            }
            (RateLimitSubject::Key, _) if key.is_empty() => return None,
            (RateLimitSubject::Key, _) => self.hasher.hash_one(key),
            (RateLimitSubject::Client, IpAddr::V4(address)) => self.hasher.hash_one(address),
            (RateLimitSubject::Client, IpAddr::V6(address)) => self.hasher.hash_one(address.to_bits() >> 64),
        };
        Some(Counter(self, hash))
    }
}

impl PartialEq for RateLimit {
    fn eq(&self, other: &Self) -> bool {
        (self.subject, self.requests, self.window, &self.exempt)
            == (other.subject, other.requests, other.window, &other.exempt)
    }
}

impl Eq for RateLimit {}

/// Counts a request in all counters, or in none if one has no room.
pub(super) fn count(counters: &[Counter<'_>], now: Instant) -> Vec<Quota> {
    let add_to_all = |change| counters.iter().map(|counter| counter.add(change, now)).collect::<Vec<_>>();
    if counters.len() > 1 {
        let before = add_to_all(0);
        if before.iter().any(Quota::is_spent) {
            return before;
        }
    }
    let mut quotas = add_to_all(1);
    // Another worker may have taken the last place meanwhile.
    if quotas.iter().any(Quota::is_spent) {
        for (counter, quota) in counters.iter().zip(&mut quotas).filter(|(_, quota)| !quota.is_spent()) {
            *quota = counter.add(-1, now);
        }
    }
    quotas
}

impl Counter<'_> {
    pub(super) fn is_of_client(self) -> bool {
        self.0.subject == RateLimitSubject::Client
    }

    /// Changes the count, unless that would exceed the limit.
    pub(super) fn add(self, change: i32, now: Instant) -> Quota {
        let Self(limit @ &RateLimit { subject, requests, window, .. }, hash) = self;
        let mut counters =
            limit.counters[hash as usize % SHARDS].lock().unwrap_or_else(PoisonError::into_inner);
        let (until, count) =
            counters.take(hash).filter(|(until, _)| now < *until).unwrap_or((now + window, 0));
        let has_room = count < requests || change < 0;
        let count = if has_room { count.saturating_add_signed(change) } else { count };
        if count > 0 {
            counters.put(hash, (until, count), now, (window, COUNTERS_MIN / SHARDS));
        }
        Quota { subject, requests, window, remaining: has_room.then(|| requests - count), until }
    }
}

impl PartialEq for Counter<'_> {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self.0, other.0) && self.1 == other.1
    }
}

impl Quota {
    pub(super) fn is_spent(&self) -> bool {
        self.remaining.is_none()
    }
}

/// Tells the client how many requests it has left, and when it gets new ones.
pub(super) fn put_fields(quotas: &[Quota], headers: &mut HeaderMap, now: Instant) {
    let seconds =
        |quota: &Quota| quota.until.saturating_duration_since(now).as_nanos().div_ceil(1_000_000_000) as u64;
    for (position, quota) in quotas.iter().enumerate() {
        let subject = if quota.subject == RateLimitSubject::Key { "key" } else { "client" };
        let window = quota.window.as_secs();
        let is_namesake = |other: &&Quota| (other.subject, other.window) == (quota.subject, quota.window);
        let name = match quotas[..position].iter().filter(is_namesake).count() {
            0 => format!("\"{subject}-{window}s\""),
            namesakes => format!("\"{subject}-{window}s-{}\"", namesakes + 1),
        };
        let fields = [
            (RATE_LIMIT_POLICY, format!("{name};q={};w={window}", quota.requests)),
            (RATE_LIMIT, format!("{name};r={};t={}", quota.remaining.unwrap_or(0), seconds(quota))),
        ];
        for (name, text) in fields {
            headers.append(name, HeaderValue::try_from(text).expect("names and numbers"));
        }
    }
    if let Some(longest) = quotas.iter().filter(|quota| quota.is_spent()).map(seconds).max() {
        headers.insert(header::RETRY_AFTER, longest.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counter<'l>(limit: &'l RateLimit, client: &str) -> Counter<'l> {
        limit.counter(&Client::of_peer(client.parse().unwrap()), b"").unwrap()
    }

    fn limit(requests: u32, seconds: u64) -> RateLimit {
        RateLimit::new(RateLimitSubject::Client, requests, Duration::from_secs(seconds))
    }

    #[test]
    fn rate_limit_begins_anew_after_its_window_and_counts_an_ipv6_network_as_one_client() {
        let (limit, start) = (limit(2, 10), Instant::now());
        let remaining = |client, second| {
            count(&[counter(&limit, client)], start + Duration::from_secs(second))[0].remaining
        };
        assert_eq!([remaining("2001:db8::1", 0), remaining("2001:db8::2", 5)], [Some(1), Some(0)]);
        assert_eq!([remaining("2001:db8::3", 9), remaining("2001:db8:0:1::1", 9)], [None, Some(1)]);
        assert_eq!(remaining("2001:db8::1", 10), Some(1));
    }

    #[test]
    fn refused_request_uses_up_no_limit_and_learns_the_longest_wait() {
        let (limits, start) = ([limit(4, 3_600), limit(2, 1), limit(9, 1)], Instant::now());
        let counters = limits.each_ref().map(|limit| counter(limit, "192.0.2.1"));
        let at = |second| start + Duration::from_secs(second);
        let served =
            |second| (0..10).filter(|_| !count(&counters, at(second)).iter().any(Quota::is_spent)).count();
        assert_eq!([served(0), served(1)], [2, 2]);
        let mut headers = HeaderMap::new();
        put_fields(&count(&counters, at(1)), &mut headers, at(1));
        assert_eq!(headers[header::RETRY_AFTER], "3599");
        let fields: Vec<_> = headers.get_all(RATE_LIMIT).iter().collect();
        assert_eq!(
            fields,
            ["\"client-3600s\";r=0;t=3599", "\"client-1s\";r=0;t=1", "\"client-1s-2\";r=7;t=1"]
        );
    }
}
