//! Which primary the replies of the sentinels prove.
//!
//! A failover gives the new primary a higher `config-epoch`. A sentinel that is cut off keeps the former primary and its
//! epoch. `SENTINEL REMOVE` and `MONITOR` set the epoch to 0, so an operator's change needs more than one sentinel.

use std::net::SocketAddr;

/// The primary that a sentinel names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NamedPrimary {
    pub(super) epoch: u64,
    pub(super) address: SocketAddr,
}

/// The primary after these replies. `replies` has an entry for each listed sentinel, and `None` for one that names none.
pub(super) fn follow(
    current: Option<NamedPrimary>,
    replies: &[Option<NamedPrimary>],
) -> Option<NamedPrimary> {
    let named = || replies.iter().flatten();
    let Some(epoch) = named().map(|primary| primary.epoch).max() else { return current };
    let newest = || named().filter(|primary| primary.epoch == epoch);
    let is_proven = |candidate: &&NamedPrimary| {
        let votes = newest().filter(|other| other == candidate).count();
        let has_majority = 2 * votes > replies.len();
        let is_unanimous =
            named().filter(|other| other.address == candidate.address).count() == replies.len();
        match current {
            Some(current) if epoch < current.epoch => is_unanimous,
            Some(current) if epoch == current.epoch => has_majority || is_unanimous,
            _ => has_majority || votes == newest().count(),
        }
    };
    newest().find(is_proven).copied().or(current)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// `b3` is the address `b` at epoch 3, and `-` is no primary.
    fn parse(text: &str) -> Option<NamedPrimary> {
        let address = SocketAddr::from(([10, 0, 0, text.as_bytes()[0]], 6379));
        Some(NamedPrimary { epoch: text[1..].parse().ok()?, address })
    }

    #[test]
    fn higher_epoch_needs_one_sentinel_the_same_epoch_a_majority_and_a_lower_one_all() {
        for (current, replies, expected) in [
            ("-", "a0 b1 b1", "b1"),
            ("-", "- - a0", "a0"),
            ("-", "a0 b0 -", "-"),
            ("-", "a0 b0 b0", "b0"),
            ("a0", "a0 a0 b1", "b1"),
            ("a0", "b1 c1 a0", "a0"),
            ("a0", "b0 - -", "a0"),
            ("a0", "b0 b0 a0", "b0"),
            ("a0", "b0 b0 - -", "a0"),
            ("b1", "a0 a0 -", "b1"),
            ("b1", "- - -", "b1"),
            ("b1", "a0 a0 a0", "a0"),
            ("b1", "b0 b0 b0", "b0"),
        ] {
            let parsed: Vec<_> = replies.split(' ').map(parse).collect();
            assert_eq!(follow(parse(current), &parsed), parse(expected), "{current}, then {replies}");
        }
    }

    proptest! {
        /// In each step, sentinels may learn the newest failover, and may be silent.
        #[test]
        fn stale_and_silent_sentinels_never_lead_back_to_a_former_primary(
            steps in prop::collection::vec((any::<bool>(), any::<[(bool, bool); 3]>()), 1..40),
        ) {
            let primary_at = |epoch: u64| NamedPrimary {
                epoch,
                address: SocketAddr::from(([10, 0, 0, (epoch % 3) as u8], 6379)),
            };
            let (mut newest, mut known, mut highest_named, mut current) = (0, [0; 3], None, None);
            for (has_failover, sentinels) in steps {
                newest += u64::from(has_failover);
                let replies: [_; 3] = std::array::from_fn(|at| {
                    let (learns, is_silent) = sentinels[at];
                    known[at] = if learns { newest } else { known[at] };
                    (!is_silent).then(|| primary_at(known[at]))
                });
                highest_named = replies.iter().flatten().map(|named| named.epoch).chain(highest_named).max();
                current = follow(current, &replies);
                prop_assert_eq!(current, highest_named.map(primary_at));
            }
        }
    }
}
