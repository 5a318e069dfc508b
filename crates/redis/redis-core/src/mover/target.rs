//! What the target's `INFO` tells a copier: its clock, and whether it evicts keys to make room for the copies.

use std::time::Duration;

use ringway_resp::reply::info_field;

/// A target that would evict keys gets no further copies from this share of its `maxmemory` on, in percent.
const EVICTING_FILL_MAX: u64 = 90;
/// Hash fields that expire move only between clocks that differ by at most this. A reading includes the network's delay.
const CLOCK_SKEW_MAX: Duration = Duration::from_millis(500);
/// How `INFO keyspace` of Redis and of Valkey counts the hashes with such fields.
const EXPIRING_FIELD_COUNTS: [&str; 2] = ["subexpiry=", "keys_with_volatile_items="];

/// How far a server's clock is ahead of the proxy's. A reply takes time, so the greatest reading is the best.
#[derive(Default)]
pub(super) struct ClockLead(Option<Duration>);

impl ClockLead {
    /// Takes a reply to `INFO`. Returns the proxy's time at which the server has written it.
    pub(super) fn observe(&mut self, now: Duration, info: &str) -> Duration {
        let time = info_field(info, "server_time_usec")
            .and_then(|text| text.parse().ok())
            .map(Duration::from_micros);
        self.0 = self.0.max(time.map(|time| time.saturating_sub(now)));
        time.zip(self.0).map_or(now, |(time, lead)| time.saturating_sub(lead))
    }
}

#[derive(Default)]
pub(super) struct Target {
    clock_lead: ClockLead,
    /// `evicted_keys` before the first copy.
    evicted_keys: u64,
}

impl Target {
    /// Takes a reply to `INFO`. The error is a sentence about the server.
    pub(super) fn observe(&mut self, now: Duration, info: &str, needs_its_keys: bool) -> Result<(), String> {
        let number = |name| info_field(info, name).and_then(|text| text.parse::<u64>().ok());
        self.clock_lead.observe(now, info);
        let [evicted_keys, used, limit] =
            ["evicted_keys", "used_memory", "maxmemory"].map(|it| number(it).unwrap_or(0));
        let may_evict =
            limit > 0 && info_field(info, "maxmemory_policy").is_some_and(|it| it != "noeviction");
        if !needs_its_keys {
            self.evicted_keys = evicted_keys;
        } else if evicted_keys != self.evicted_keys || (may_evict && used > limit / 100 * EVICTING_FILL_MAX) {
            return Err("it is nearly full, and evicts keys then; raise its `maxmemory`".to_owned());
        }
        Ok(())
    }

    /// Fails if hash fields would expire at another moment, because a dump has their expiry by the source's clock. The
    /// error is a sentence about the source.
    pub(super) fn check_clock(&self, source: &ClockLead, source_info: &str) -> Result<(), String> {
        let skew = self.clock_lead.0.zip(source.0).map_or(Duration::ZERO, |(own, other)| own.abs_diff(other));
        let is_count = |part: &str| {
            EXPIRING_FIELD_COUNTS.iter().any(|name| part.strip_prefix(name).is_some_and(|count| count != "0"))
        };
        if skew > CLOCK_SKEW_MAX && source_info.split([',', '\r']).any(is_count) {
            return Err(format!(
                "it has hash fields that expire, and its clock differs from the target's by {:.1} s; synchronise the clocks",
                skew.as_secs_f64()
            ));
        }
        Ok(())
    }

    /// The time by the target's clock at which a key expires, in milliseconds. So a copy that waits lives no longer.
    pub(super) fn expiry(&self, read_at: Duration, time_to_live_ms: i64) -> Result<i64, String> {
        let lead = self
            .clock_lead
            .0
            .ok_or("it has keys that expire, and the target's `INFO` lacks `server_time_usec`")?;
        Ok(time_to_live_ms.saturating_add((read_at + lead).as_millis() as i64 + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_follows_the_clock_of_the_target_and_not_a_late_reply() {
        let mut target = Target::default();
        assert!(target.expiry(Duration::ZERO, 1).is_err());
        for (now, clock) in [(1, 101), (5, 102)] {
            let info = format!("server_time_usec:{clock}000000\r\n");
            target.observe(Duration::from_secs(now), &info, false).unwrap();
        }
        assert_eq!(target.expiry(Duration::from_secs(7), 500), Ok(107_501));
        let late = target.clock_lead.observe(Duration::from_secs(9), "server_time_usec:103000000\r\n");
        assert_eq!(late, Duration::from_secs(3));
    }

    #[test]
    fn hash_fields_that_expire_are_copied_only_between_equal_clocks() {
        let is_copied = |source_ms: u64, count: &str| {
            let (mut source, mut target) = (ClockLead::default(), Target::default());
            let info =
                format!("server_time_usec:{source_ms}000\r\ndb0:keys=20,expires=3,avg_ttl=9,{count}\r\n");
            source.observe(Duration::from_secs(9), &info);
            target.observe(Duration::ZERO, "server_time_usec:91000000\r\n", false).unwrap();
            target.check_clock(&source, &info).is_ok()
        };
        assert!(is_copied(100_100, "subexpiry=1") && is_copied(900_000, "subexpiry=0"));
        assert!(!is_copied(101_000, "subexpiry=10") && !is_copied(99_000, "keys_with_volatile_items=1"));
    }

    #[test]
    fn copies_end_when_the_target_has_evicted_a_key_or_soon_would() {
        let goes_on = |policy: &str, used: u64, evicted: u64| {
            let info = |used, evicted| {
                format!(
                    "maxmemory:1000\r\nmaxmemory_policy:{policy}\r\nused_memory:{used}\r\nevicted_keys:{evicted}\r\n"
                )
            };
            let mut target = Target::default();
            target.observe(Duration::ZERO, &info(990, 7), false).unwrap();
            target.observe(Duration::ZERO, &info(used, evicted), true).is_ok()
        };
        assert!(goes_on("volatile-lru", 800, 7) && goes_on("noeviction", 990, 7));
        assert!(!goes_on("volatile-lru", 950, 7) && !goes_on("volatile-lru", 800, 8));
    }
}
