//! When a room moves. A room is the long connections of one key: its WebSockets and event streams.
//!
//! All requests of a key go to the server of its room. So a room moves at one moment: its connections are closed, and
//! its requests go to its *home* from then on. The home is the first of the key's [candidates](crate::candidates()).

use std::time::Duration;

use ringway_topology::Partition;

/// A server must have taken connections for this long before rooms return to it. So a server that flaps closes no room.
pub const RETURN_TIME: Duration = Duration::from_secs(2);

/// What decides whether a room moves.
#[derive(Debug, Clone, Copy)]
pub struct RoomContext {
    /// The partition of the key.
    pub partition: Partition,
    /// The room's server is listed at its address, and counts as alive.
    pub is_server_up: bool,
    /// The room's server is its home.
    pub is_at_home: bool,
    /// The room's server was the key's first owner or interim backend when it was last its home. The other home is then
    /// due to a change that has had its [`delay`], and not to the end of an outage.
    pub was_at_owner: bool,
    /// For how long the home has been taking connections, if that has been tried.
    pub home_up_for: Option<Duration>,
}

/// What happens to a room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoomVerdict {
    /// The room is where it belongs.
    Stay,
    /// The room belongs elsewhere, now or soon. Try connections to its home, and ask again.
    Wait,
    /// Close the room's connections now.
    Move,
}

/// Decides whether a room moves.
#[must_use]
pub fn room_verdict(context: &RoomContext) -> RoomVerdict {
    let has_waited = |time| time >= RETURN_TIME + delay(context.partition, RETURN_TIME);
    match context {
        RoomContext { is_server_up: false, .. } => RoomVerdict::Move,
        RoomContext { is_at_home: true, .. } => RoomVerdict::Stay,
        RoomContext { was_at_owner: true, .. } => RoomVerdict::Move,
        RoomContext { home_up_for, .. } if home_up_for.is_some_and(has_waited) => RoomVerdict::Move,
        RoomContext { .. } => RoomVerdict::Wait,
    }
}

/// How long a partition waits before it follows a change. The partitions are spread evenly over `spread`, so that their
/// clients do not all connect at once. Every proxy has the same delays.
#[must_use]
pub fn delay(partition: Partition, spread: Duration) -> Duration {
    // Fibonacci hashing: neighbours, which often have the same owner, get distant delays.
    spread * (partition.0.wrapping_mul(0x9e37_79b1) >> 22) / 1_024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_of_neighbouring_partitions_fill_the_spread_evenly() {
        let mut per_second = [0; 10];
        (500..1_500)
            .for_each(|at| per_second[delay(Partition(at), Duration::from_secs(10)).as_secs() as usize] += 1);
        assert!(per_second.iter().all(|count| (90..=110).contains(count)), "{per_second:?}");
    }

    #[test]
    fn room_returns_only_to_a_server_that_has_been_up_for_a_while() {
        let waiting = RoomContext {
            partition: Partition(7),
            is_server_up: true,
            is_at_home: false,
            was_at_owner: false,
            home_up_for: None,
        };
        let after = |millis| {
            room_verdict(&RoomContext { home_up_for: Some(Duration::from_millis(millis)), ..waiting })
        };
        assert_eq!(
            [room_verdict(&waiting), after(1_999), after(4_000)],
            [RoomVerdict::Wait, RoomVerdict::Wait, RoomVerdict::Move]
        );
        assert_eq!(room_verdict(&RoomContext { was_at_owner: true, ..waiting }), RoomVerdict::Move);
        assert_eq!(room_verdict(&RoomContext { is_at_home: true, ..waiting }), RoomVerdict::Stay);
        assert_eq!(
            room_verdict(&RoomContext { is_server_up: false, is_at_home: true, ..waiting }),
            RoomVerdict::Move
        );
    }
}
