//! The network of a large group: common conditions, cuts between sides of the group, and cuts of single links.

use std::collections::BTreeSet;
use std::time::Duration;

use super::member::{MemberIndex, Via};
use crate::rng::Rng;

/// How the network treats packets. Probabilities are in parts per million.
#[derive(Debug, Clone, Copy)]
pub struct LinkConditions {
    /// Shortest one-way delay.
    pub delay_min: Duration,
    /// Longest one-way delay of an ordinary packet.
    pub delay_max: Duration,
    /// Share of datagrams that are lost. Connections retransmit instead.
    pub loss_ppm: u32,
    /// Share of datagrams that arrive twice.
    pub double_ppm: u32,
    /// Share of datagrams that take up to `late_max`, so that later ones overtake them.
    pub late_ppm: u32,
    /// Longest delay of a late datagram.
    pub late_max: Duration,
}

/// The conditions of a healthy LAN.
pub(crate) const FAIR: LinkConditions = LinkConditions {
    delay_min: Duration::from_micros(300),
    delay_max: Duration::from_micros(1_500),
    loss_ppm: 0,
    double_ppm: 0,
    late_ppm: 0,
    late_max: Duration::from_micros(1_500),
};

/// Time after which a connection retransmits a lost packet.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(200);
/// Number of retransmissions after which a connection fails.
const RETRANSMITS_MAX: u32 = 6;
/// Number of one-way delays that a request on a new connection takes: two for the handshake and one for the request.
const CONNECT_TRIPS: u32 = 3;
/// Maximum number of sides of a group between which links can be cut.
pub const SIDES_MAX: usize = 16;

/// The network conditions, and the links that are cut.
#[derive(Debug)]
pub struct Links {
    /// Conditions of all links.
    pub conditions: LinkConditions,
    sides: Vec<u8>,
    /// By side of the sender: a bit for each side of a receiver that cannot be reached.
    cut_sides: [u16; SIDES_MAX],
    cut_links: BTreeSet<(MemberIndex, MemberIndex)>,
}

impl Links {
    /// Creates a network in which all links work and all members are on side 0.
    #[must_use]
    pub fn new(members_max: usize, conditions: LinkConditions) -> Self {
        Self {
            conditions,
            sides: vec![0; members_max],
            cut_sides: [0; SIDES_MAX],
            cut_links: BTreeSet::new(),
        }
    }

    /// Moves a member to a side below [`SIDES_MAX`].
    pub(crate) fn set_side(&mut self, index: MemberIndex, side: usize) {
        self.sides[index as usize] = (side % SIDES_MAX) as u8;
    }

    /// Cuts the links from one side to another; the opposite direction still works.
    pub(crate) fn cut_side(&mut self, from: usize, to: usize) {
        self.cut_sides[from % SIDES_MAX] |= 1 << (to % SIDES_MAX);
    }

    /// Cuts the link from one member to another; the opposite direction still works.
    pub(crate) fn cut_link(&mut self, from: MemberIndex, to: MemberIndex) {
        self.cut_links.insert((from, to));
    }

    /// Restores all links.
    pub fn mend(&mut self) {
        self.cut_sides = [0; SIDES_MAX];
        self.cut_links.clear();
        self.sides.fill(0);
    }

    /// Whether packets from `from` do not reach `to`.
    #[must_use]
    pub fn is_cut(&self, from: MemberIndex, to: MemberIndex) -> bool {
        let (a, b) = (self.sides[from as usize], self.sides[to as usize]);
        self.cut_sides[a as usize] >> b & 1 == 1
            || !self.cut_links.is_empty() && self.cut_links.contains(&(from, to))
    }

    /// Delays of the copies of a packet that is sent now: none when it is lost, two when it is duplicated.
    pub fn send(&self, rng: &mut Rng, from: MemberIndex, to: MemberIndex, via: Via) -> [Option<Duration>; 2] {
        // A connection needs both directions of a link.
        if self.is_cut(from, to) || via != Via::Datagram && self.is_cut(to, from) {
            return [None, None];
        }
        match via {
            Via::Datagram if rng.chance(self.conditions.loss_ppm) => [None, None],
            Via::Datagram => {
                let first = self.delay(rng);
                [Some(first), rng.chance(self.conditions.double_ppm).then(|| self.delay(rng))]
            }
            Via::Request => [self.stream_delay(rng, CONNECT_TRIPS), None],
            Via::Response => [self.stream_delay(rng, 1), None],
        }
    }

    fn delay(&self, rng: &mut Rng) -> Duration {
        let is_late = rng.chance(self.conditions.late_ppm);
        rng.time(
            self.conditions.delay_min,
            if is_late { self.conditions.late_max } else { self.conditions.delay_max },
        )
    }

    fn stream_delay(&self, rng: &mut Rng, trips: u32) -> Option<Duration> {
        let retransmits = (0..=RETRANSMITS_MAX).find(|_| !rng.chance(self.conditions.loss_ppm))?;
        Some(self.delay(rng) * trips + RETRANSMIT_AFTER * retransmits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARRIVES: fn(&Links, MemberIndex, MemberIndex) -> bool =
        |links, from, to| links.send(&mut Rng::new(1), from, to, Via::Datagram)[0].is_some();

    #[test]
    fn network_cut_between_groups_or_members_is_one_way_and_can_be_repaired() {
        let mut links = Links::new(4, FAIR);
        links.set_side(2, 1);
        links.set_side(3, 1);
        links.cut_side(0, 1);
        links.cut_link(0, 1);
        assert!(!ARRIVES(&links, 0, 2) && !ARRIVES(&links, 1, 3) && !ARRIVES(&links, 0, 1));
        assert!(ARRIVES(&links, 2, 0) && ARRIVES(&links, 2, 3) && ARRIVES(&links, 1, 0));
        let stream = links.send(&mut Rng::new(1), 2, 0, Via::Request);
        assert_eq!(stream, [None, None], "a connection needs both ways");
        links.mend();
        assert!(ARRIVES(&links, 0, 2) && ARRIVES(&links, 0, 1));
    }

    #[test]
    fn bad_network_loses_duplicates_and_reorders_datagrams_and_delays_streams() {
        let late_max = Duration::from_millis(80);
        let conditions =
            LinkConditions { loss_ppm: 200_000, double_ppm: 200_000, late_ppm: 200_000, late_max, ..FAIR };
        let (links, mut rng) = (Links::new(2, conditions), Rng::new(3));
        let sent: Vec<_> = (0..1_000).map(|_| links.send(&mut rng, 0, 1, Via::Datagram)).collect();
        let count =
            |wanted: fn(&[Option<Duration>; 2]) -> bool| sent.iter().filter(|copies| wanted(copies)).count();
        assert!((150..250).contains(&count(|copies| copies[0].is_none())));
        assert!((100..250).contains(&count(|copies| copies[1].is_some())));
        assert!((100..250).contains(&count(|copies| copies[0].is_some_and(|it| it > FAIR.delay_max))));
        let streams: Vec<_> = (0..1_000).map(|_| links.send(&mut rng, 0, 1, Via::Request)[0]).collect();
        assert!(streams.iter().filter(|it| it.is_none()).count() < 10);
        assert!(streams.iter().flatten().filter(|it| **it > RETRANSMIT_AFTER).count() > 100);
    }
}
