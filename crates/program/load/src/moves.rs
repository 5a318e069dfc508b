//! Which keys changed their server. This module has no clock and no sockets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cost::share;

/// Maximum number of keys whose server is remembered from responses: those with the lowest indexes.
const SIGHTED_KEYS_MAX: u32 = 100_000;
/// Keys have no fixed server if more than this share of their repeated requests reached another one.
const CHANGES_MAX: f64 = 0.1;
/// Fewer repeated requests do not show whether keys have a fixed server.
const REPEATS_MIN: u64 = 20;
/// Fewer compared keys give no share, unless they are most of the requested keys.
const COMPARED_MIN: u64 = 20;

/// The keys that changed their server between two moments.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyMoves {
    /// Number of keys whose server is known at both moments.
    pub compared: u64,
    /// Number of compared keys that have another server.
    pub moved: u64,
    /// `moved / compared`.
    pub share: f64,
    /// The least share of the keys that must move to give each server its new number of keys.
    pub least_share: f64,
}

/// The servers that responses have named, by period and key.
#[derive(Debug, Default)]
pub(crate) struct Sightings {
    periods: Vec<PeriodSightings>,
}

#[derive(Debug, Default)]
struct PeriodSightings {
    /// By key: the latest request's time in milliseconds, and its server.
    last: Vec<Option<(u32, u16)>>,
    /// The time of the latest request that reached a server which its key had left later in the period.
    unsettled_until_ms: u32,
    /// Number of requests for a key that was seen before, and of those that reached another server.
    repeats: u64,
    changes: u64,
}

impl KeyMoves {
    /// Compares the former and the new server of each key. `None` without a key.
    pub(crate) fn of<S: Ord>(servers: impl Iterator<Item = (S, S)>) -> Option<Self> {
        let (mut compared, mut moved, mut gains) = (0, 0, BTreeMap::<S, i64>::new());
        for (before, after) in servers {
            compared += 1;
            moved += u64::from(before != after);
            *gains.entry(before).or_default() -= 1;
            *gains.entry(after).or_default() += 1;
        }
        let least = gains.values().map(|gain| gain.max(&0).unsigned_abs()).sum();
        let moves =
            Self { compared, moved, share: share(moved, compared), least_share: share(least, compared) };
        (compared > 0).then_some(moves)
    }
}

impl Sightings {
    /// Remembers that a request, which was due at this time, reached this server.
    pub(crate) fn see(&mut self, period: usize, key: u32, server: u16, due: u64) {
        if key >= SIGHTED_KEYS_MAX {
            return;
        }
        self.periods.resize_with(self.periods.len().max(period + 1), PeriodSightings::default);
        let (period, key, seen) = (&mut self.periods[period], key as usize, (millis(due), server));
        period.last.resize(period.last.len().max(key + 1), None);
        let Some(known) = period.last[key].replace(seen) else { return };
        // Responses may arrive out of order.
        let (earlier, later) = if known.0 <= seen.0 { (known, seen) } else { (seen, known) };
        period.last[key] = Some(later);
        period.repeats += 1;
        if earlier.1 != later.1 {
            period.changes += 1;
            period.unsettled_until_ms = period.unsettled_until_ms.max(earlier.0);
        }
    }

    /// Whether keys are seen to stay at one server. They do not with round robin or reads from replicas. The baseline
    /// decides, or the whole run if the baseline has repeated too few keys.
    pub(crate) fn has_affinity(&self) -> bool {
        let counts = |periods: usize| {
            let periods = self.periods.iter().take(periods);
            periods.fold((0, 0), |(changes, repeats), it| (changes + it.changes, repeats + it.repeats))
        };
        let evidence =
            [counts(1), counts(usize::MAX)].into_iter().find(|(_, repeats)| *repeats >= REPEATS_MIN);
        evidence.is_some_and(|(changes, repeats)| share(changes, repeats) <= CHANGES_MAX)
    }

    /// The time until which requests of a period still reached a former server of their key; 0 if none did.
    pub(crate) fn unsettled_until(&self, period: usize) -> u64 {
        let period = self.periods.get(period).filter(|_| self.has_affinity());
        period.map_or(0, |period| u64::from(period.unsettled_until_ms) * 1_000_000)
    }

    /// Compares a period with the one before it. A key is left out if it was last requested while keys still moved, or
    /// before `errors_end` of its period: the keys of a failing server would be missing among those keys.
    pub(crate) fn moves(&self, period: usize, errors_end: impl Fn(usize) -> u64) -> Option<KeyMoves> {
        let settled = |period: usize| Some(self.periods.get(period)?.settled(millis(errors_end(period))));
        let servers =
            settled(period - 1)?.zip(settled(period)?).filter_map(|(before, after)| before.zip(after));
        let requested = self.periods.iter().map(|it| it.last.iter().flatten().count() as u64).max()?;
        let is_enough = |compared| compared >= COMPARED_MIN || 2 * compared > requested;
        KeyMoves::of(servers).filter(|moves| is_enough(moves.compared) && self.has_affinity())
    }
}

impl PeriodSightings {
    fn settled(&self, errors_end_ms: u32) -> impl Iterator<Item = Option<u16>> {
        let unsettled_ms = self.unsettled_until_ms + u32::from(self.changes > 0);
        let is_settled = move |(at, _): &(u32, u16)| *at >= unsettled_ms.max(errors_end_ms);
        self.last.iter().map(move |last| last.filter(is_settled).map(|(_, server)| server))
    }
}

fn millis(nanos: u64) -> u32 {
    u32::try_from(nanos / 1_000_000).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_base::{Rng, mix};

    /// Rendezvous hashing, which moves no more keys than necessary.
    fn consistent(key: u32, servers: u16) -> u16 {
        (0..servers).max_by_key(|server| mix(u64::from(key) << 16 | u64::from(*server))).unwrap()
    }

    #[test]
    fn join_moves_the_least_share_with_consistent_hashing_and_three_times_that_with_modulo() {
        let moves = KeyMoves::of((0..12_000).map(|key| (key % 3, key % 4))).unwrap();
        assert_eq!((moves.compared, moves.share, moves.least_share), (12_000, 0.75, 0.25));
        let moves = KeyMoves::of((0..12_000).map(|key| (consistent(key, 3), consistent(key, 4)))).unwrap();
        assert!(moves.share == moves.least_share && (0.24..0.26).contains(&moves.share), "{moves:?}");
        assert_eq!(KeyMoves::of(std::iter::empty::<(u8, u8)>()), None);
    }

    #[test]
    fn late_effect_of_an_action_does_not_count_for_the_next_action() {
        for seed in 0..20 {
            // A server joins at 5 s, and gets keys from 8 s on. The action at 10 s changes nothing.
            let mut sightings = Sightings::default();
            let mut random = Rng::new(seed);
            for ms in 0..15_000 {
                let key = random.below(2_000) as u32;
                let server = consistent(key, if ms < 8_000 { 3 } else { 4 });
                sightings.see(ms as usize / 5_000, key, server, ms * 1_000_000);
            }
            let (join, nothing) = (sightings.moves(1, |_| 0).unwrap(), sightings.moves(2, |_| 0).unwrap());
            assert!(
                (0.2..0.3).contains(&join.share) && join.share == join.least_share,
                "seed {seed}: {join:?}"
            );
            assert!(nothing.compared > 1_000 && nothing.share < 0.005, "seed {seed}: {nothing:?}");
            assert!((7_900..8_000).contains(&(sightings.unsettled_until(1) / 1_000_000)), "seed {seed}");
        }
    }

    #[test]
    fn keys_of_a_failing_server_are_not_underrepresented() {
        // The server 2 fails from 5 s on. Its keys go to the others from 13 s on.
        let mut sightings = Sightings::default();
        let mut random = Rng::new(1);
        for ms in 0..16_000 {
            let key = random.below(10_000) as u32;
            let server = consistent(key, if ms < 13_000 { 3 } else { 2 });
            if ms < 5_000 || server != 2 {
                sightings.see(usize::from(ms >= 5_000), key, server, ms * 1_000_000);
            }
        }
        let moves = sightings.moves(1, |period| period as u64 * 13_000_000_000).unwrap();
        assert!((0.29..0.38).contains(&moves.share), "{moves:?}");
    }

    #[test]
    fn round_robin_has_no_figure_of_moved_keys_however_short_the_baseline_is() {
        for (baseline_ms, keys) in [(1_000, 100), (100, 10_000), (1, 100), (1_000, 100_000)] {
            let mut sightings = Sightings::default();
            let mut random = Rng::new(1);
            for ms in 0..2_000 {
                sightings.see(
                    usize::from(ms >= baseline_ms),
                    random.below(keys) as u32,
                    ms as u16 % 3,
                    ms * 1_000_000,
                );
            }
            assert_eq!((sightings.moves(1, |_| 0), sightings.unsettled_until(1)), (None, 0), "{keys} keys");
        }
    }

    #[test]
    fn few_of_many_keys_give_no_share_of_moved_keys() {
        for (keys, again, compared) in [(500, 1, None), (500, 19, None), (500, 20, Some(20)), (5, 5, Some(5))]
        {
            let mut sightings = Sightings::default();
            (0..1_000).for_each(|request| sightings.see(0, request % keys, 0, 0));
            (0..again).for_each(|key| sightings.see(1, key, 0, 0));
            assert_eq!(sightings.moves(1, |_| 0).map(|it| it.compared), compared, "{again} of {keys}");
        }
    }
}
