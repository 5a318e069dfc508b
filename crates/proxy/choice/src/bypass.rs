//! How long requests go around a node whose path connects, but loses packets.
//!
//! A path with a wrong MTU passes handshakes, gossip and small requests. So no probe shows that it works again, and only
//! time ends a bypass.

use std::time::Duration;

/// Length of the first bypass. Each further one lasts twice as long.
const TIME_MIN: Duration = Duration::from_secs(10);
const TIME_MAX: Duration = Duration::from_secs(160);
/// A path that has worked for this long begins again with [`TIME_MIN`].
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);

/// The bypasses of one node, as one process sees them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bypass {
    /// Length of the last bypass. Zero if there was none.
    time: Duration,
    until: Duration,
}

impl Bypass {
    /// Whether other nodes forward the requests for this node. Reads the clock only if there was a bypass.
    #[inline]
    pub fn is_active(&self, now: impl FnOnce() -> Duration) -> bool {
        !self.time.is_zero() && now() < self.until
    }

    /// Begins a bypass, unless one is active. Returns whether the new one follows another. A single one can come from a
    /// pause of the node.
    pub fn begin(&mut self, now: Duration) -> bool {
        if self.is_active(|| now) {
            return false;
        }
        let is_repeated = !self.time.is_zero() && now < self.until + FORGOTTEN_AFTER;
        self.time = if is_repeated { (self.time * 2).min(TIME_MAX) } else { TIME_MIN };
        self.until = now + self.time;
        is_repeated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bypass_doubles_while_the_path_stays_broken_and_is_forgotten_after_it_has_worked() {
        let (mut bypass, mut now) = (Bypass::default(), Duration::ZERO);
        let mut next = |pause: u64| {
            now += Duration::from_secs(pause);
            let (is_repeated, begin) = (bypass.begin(now), now);
            while bypass.is_active(|| now) {
                assert!(!bypass.begin(now), "evidence from before the bypass counts once");
                now += Duration::from_secs(1);
            }
            (is_repeated, now.abs_diff(begin).as_secs())
        };
        let lengths = [0, 3, 3, 3, 3, 3, 300].map(&mut next);
        assert_eq!(
            lengths,
            [(false, 10), (true, 20), (true, 40), (true, 80), (true, 160), (true, 160), (false, 10)]
        );
    }
}
