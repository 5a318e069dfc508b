//! A network that loses, delays, duplicates and reorders messages, and whose links can be cut or narrow.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::rng::Rng;

/// Index of a process: first the world's nodes, then its routers.
pub type ProcessIndex = usize;

/// How the network treats messages. Probabilities are in parts per million.
#[derive(Debug, Clone)]
pub struct NetworkConditions {
    /// Share of messages that are lost.
    pub loss_ppm: u32,
    /// Share of messages that arrive twice.
    pub double_ppm: u32,
    /// Share of messages that take up to `late_max` instead of up to `delay_max`, so that later messages overtake them.
    pub late_ppm: u32,
    /// Longest delay of an ordinary message.
    pub delay_max: Duration,
    /// Longest delay of a late message.
    pub late_max: Duration,
}

impl NetworkConditions {
    /// Conditions in which no message is lost, duplicated or late.
    #[must_use]
    pub fn fair(delay_max: Duration) -> Self {
        Self { loss_ppm: 0, double_ppm: 0, late_ppm: 0, delay_max, late_max: delay_max }
    }
}

/// Shortest delay of any message.
const DELAY_MIN: Duration = Duration::from_micros(50);

/// The network conditions, and the links that are cut.
#[derive(Debug, Clone)]
pub struct Network {
    /// Conditions of all links.
    pub conditions: NetworkConditions,
    /// The bandwidth that the connections from one node to all others share. `None`: unlimited.
    pub bytes_per_second: Option<u64>,
    cut: BTreeSet<(ProcessIndex, ProcessIndex)>,
    /// When each node has sent all that it has queued.
    busy_until: BTreeMap<ProcessIndex, Duration>,
    /// When the last message of each connection arrives.
    last_arrivals: BTreeMap<(ProcessIndex, ProcessIndex), Duration>,
}

impl Network {
    /// Creates a network in which all links work.
    #[must_use]
    pub fn new(conditions: NetworkConditions) -> Self {
        let (busy_until, last_arrivals) = Default::default();
        Self { conditions, bytes_per_second: None, cut: BTreeSet::new(), busy_until, last_arrivals }
    }

    /// Delays of the copies of a message that is sent now: none when it is lost, two when it is duplicated. A message
    /// that was sent before a cut still arrives.
    pub fn send(&self, rng: &mut Rng, from: ProcessIndex, to: ProcessIndex) -> [Option<Duration>; 2] {
        if self.cut.contains(&(from, to)) || rng.chance(self.conditions.loss_ppm) {
            return [None, None];
        }
        let first = self.delay(rng);
        let second = rng.chance(self.conditions.double_ppm).then(|| self.delay(rng));
        [Some(first), second]
    }

    /// Adds to the `delay` of a message the time that it needs on a narrow link, behind the earlier ones. A narrow link
    /// keeps the order of its messages, as TCP does.
    pub fn queue(
        &mut self,
        now: Duration,
        link: (ProcessIndex, ProcessIndex),
        bytes: usize,
        delay: Duration,
    ) -> Duration {
        let Some(bytes_per_second) = self.bytes_per_second else { return delay };
        let sent = self.busy_until.entry(link.0).or_default();
        *sent = now.max(*sent) + Duration::from_nanos(bytes as u64 * 1_000_000_000 / bytes_per_second);
        let arrival = self.last_arrivals.entry(link).or_default();
        *arrival = (*sent + delay).max(*arrival);
        arrival.saturating_sub(now)
    }

    fn delay(&self, rng: &mut Rng) -> Duration {
        let is_late = rng.chance(self.conditions.late_ppm);
        let longest = if is_late { self.conditions.late_max } else { self.conditions.delay_max };
        rng.time(DELAY_MIN, longest)
    }

    /// Whether the link from `from` to `to` is cut.
    #[must_use]
    pub fn is_cut(&self, from: ProcessIndex, to: ProcessIndex) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Cuts every link from `from` to `to`; the opposite direction still works.
    pub(crate) fn cut_one_way(&mut self, from: &[ProcessIndex], to: &[ProcessIndex]) {
        let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
        self.cut.extend(pairs.filter(|(from, to)| from != to));
    }

    /// Cuts every link between `one_side` and `other_side`, in both directions.
    pub fn cut(&mut self, one_side: &[ProcessIndex], other_side: &[ProcessIndex]) {
        self.cut_one_way(one_side, other_side);
        self.cut_one_way(other_side, one_side);
    }

    /// Restores every link.
    pub fn mend(&mut self) {
        self.cut.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_link_can_be_cut_in_one_direction() {
        let mut network = Network::new(NetworkConditions::fair(Duration::from_millis(1)));
        let mut rng = Rng::new(0);
        network.cut_one_way(&[0], &[1, 2]);
        assert_eq!(network.send(&mut rng, 0, 1), [None, None]);
        assert!(network.send(&mut rng, 1, 0)[0].is_some());
        network.cut(&[1], &[0]);
        assert_eq!(network.send(&mut rng, 1, 0), [None, None]);
        network.mend();
        assert!(network.send(&mut rng, 0, 1)[0].is_some());
    }

    #[test]
    fn bad_network_loses_duplicates_and_reorders_messages() {
        let late = Duration::from_millis(100);
        let conditions = NetworkConditions {
            loss_ppm: 200_000,
            double_ppm: 200_000,
            late_ppm: 200_000,
            late_max: late,
            ..NetworkConditions::fair(Duration::from_millis(1))
        };
        let network = Network::new(conditions);
        let mut rng = Rng::new(3);
        let sent: Vec<_> = (0..1_000).map(|_| network.send(&mut rng, 0, 1)).collect();
        let count =
            |wanted: fn(&[Option<Duration>; 2]) -> bool| sent.iter().filter(|copies| wanted(copies)).count();
        assert!((100..300).contains(&count(|copies| copies[0].is_none())));
        assert!((100..300).contains(&count(|copies| copies[1].is_some())));
        assert!(
            (100..300).contains(&count(|copies| copies[0].is_some_and(|it| it > Duration::from_millis(1))))
        );
    }
}
