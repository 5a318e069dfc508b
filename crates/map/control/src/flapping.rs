//! When a node whose link comes and goes may lead again.
//!
//! Each time that a primary is cut off or suspended, its keys wait for a takeover. So a node that loses the lead twice within
//! a minute leads nothing for a while, and for twice as long after each relapse (route flap damping, RFC 2439).

use std::time::Duration;

/// A second loss within this time after the first one, or after the end of a pause, begins a pause.
const RELAPSE_WINDOW: Duration = Duration::from_secs(60);
const PAUSE_MIN: Duration = Duration::from_secs(30);
/// The longest time for which a node leads nothing after its link was repaired.
pub const PAUSE_MAX: Duration = Duration::from_secs(240);

/// The recent losses of the lead of one process.
#[derive(Debug, Default)]
pub struct FlapDamper {
    losses: u64,
    /// The length and the end of the pause after the last loss. The first loss has a pause of zero.
    pause: Option<(Duration, Duration)>,
}

impl FlapDamper {
    /// Whether other owners should lead. `losses`: how often they have taken over from this process since its start.
    pub fn is_flapping(&mut self, now: Duration, losses: u64) -> bool {
        if std::mem::replace(&mut self.losses, losses) != losses {
            let length = match self.pause {
                Some((length, end)) if now < end + RELAPSE_WINDOW => (length * 2).clamp(PAUSE_MIN, PAUSE_MAX),
                _ => Duration::ZERO,
            };
            self.pause = Some((length, now + length));
        }
        self.pause.is_some_and(|(_, end)| now < end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses, in seconds, of a node that loses the lead whenever it has led for this long.
    fn pauses(leads_for: u64) -> Vec<u64> {
        let (mut damper, mut now) = (FlapDamper::default(), 0);
        let pause = |losses| {
            now += leads_for;
            let pause =
                (0..).find(|wait| !damper.is_flapping(Duration::from_secs(now + wait), losses)).unwrap();
            now += pause;
            pause
        };
        (1..=6).map(pause).collect()
    }

    #[test]
    fn flapping_node_gets_the_lead_back_later_each_time() {
        assert_eq!(pauses(4), [0, 30, 60, 120, 240, 240]);
        assert_eq!(pauses(60), [0; 6], "single faults cost no pause");
    }
}
