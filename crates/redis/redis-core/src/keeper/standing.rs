//! Which of the servers' editions prevails, and how each server stands to it.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::Keeper;
use crate::record::{Edition, StoredRecord};
use crate::watcher::Watcher;

/// How a server stands to an edition of the pool's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing<'a> {
    /// Its last inspection has failed.
    Unknown,
    /// It has no record, and may have lost its data.
    Empty,
    /// It has lost only the record, by eviction or a deletion.
    Forgetful,
    OfAnotherPool,
    /// It has the record of the server with this name.
    Named(&'a str),
    /// It is the right server, and has another edition, or only the offer.
    Outdated,
    /// It has an earlier step of a move, which gives it no key that this edition does not. Its connections stay valid.
    Behind,
    /// It is the target of a move, and has lost keys that the source still has. Or its last inspection precedes them.
    Incomplete,
    /// It is the target of a move, and has lost keys that the source has begun to delete.
    RolledBack,
    /// It has the edition, and takes no connections yet.
    Holding,
    Current,
}

impl Standing<'_> {
    /// Whether the keeper is still to bring the server to the edition.
    pub(crate) fn needs_repair(self) -> bool {
        matches!(self, Self::Outdated | Self::Behind | Self::Holding | Self::Forgetful)
    }

    /// Whether a member gets no commands until its data are restored, or a commit accepts their loss.
    pub(crate) fn has_lost_data(self) -> bool {
        matches!(self, Self::Empty | Self::RolledBack)
    }
}

/// As many servers belong to one pool as to another.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MixedPools;

impl Keeper {
    pub(crate) fn standing<'a>(&self, watcher: &'a Watcher, edition: &Edition) -> Standing<'a> {
        if watcher.report.is_err() {
            return Standing::Unknown;
        }
        let has_offer = |stored: &StoredRecord| {
            stored
                .offer
                .as_ref()
                .is_some_and(|offer| offer.stamp() == edition.stamp() && offer.server == watcher.name())
        };
        match watcher.stored() {
            Some(stored) if has_offer(stored) => Standing::Outdated,
            Some(StoredRecord { server, edition: Some(own), .. }) => match own {
                _ if own.record.pool != edition.record.pool => Standing::OfAnotherPool,
                _ if server != watcher.name() => Standing::Named(server),
                _ if edition.has_copies_missing_at(server, own) => {
                    if self.is_rolled_back(watcher, own, edition) {
                        Standing::RolledBack
                    } else {
                        Standing::Incomplete
                    }
                }
                _ if own.stamp() != edition.stamp() => {
                    let has_same_keys = own.is_in_force() && own.stamp_of(server) == edition.stamp_of(server);
                    if has_same_keys { Standing::Behind } else { Standing::Outdated }
                }
                _ if own.is_in_force() => Standing::Current,
                _ => Standing::Holding,
            },
            // A record that is written back could end a hold unnoticed. Only a mover of caches watches for that.
            _ if edition.record.moving.as_ref().is_some_and(|state| !state.allows_eviction) => {
                Standing::Empty
            }
            _ if self.has_kept_data(watcher, edition) => Standing::Forgetful,
            _ => Standing::Empty,
        }
    }

    /// Whether a target without its copies needs an operator. An inspection from before the switch proves nothing.
    fn is_rolled_back(&self, target: &Watcher, own: &Edition, edition: &Edition) -> bool {
        let (copied_in, seen_in) = self.last_switch;
        edition.record.moving.as_ref().is_some_and(|state| {
            !state.may_revert(own.record.moving.as_deref())
                && state.copied_in == copied_in
                && target.has_reported_since(seen_in + 1)
        })
    }

    /// Whether a member without a record has the history under which it had one.
    pub(super) fn has_kept_data(&self, watcher: &Watcher, edition: &Edition) -> bool {
        let Ok(report) = &watcher.report else { return false };
        let known = self.servers.get(&watcher.listed.id).and_then(|state| state.known.as_ref());
        let known = known.filter(|known| !known.is_offer || known.stamp == edition.stamp());
        known.is_some_and(|known| !known.history.is_empty() && known.history == report.history)
            && edition.record.has_member(watcher.name())
    }
}

/// The edition that prevails: the newest one of the pool. A proxy that has none in use takes the pool of most servers.
/// `stored` has each server's edition, and whether the server has it under the name by which it is watched.
pub(super) fn newest<'a>(
    in_use: Option<&'a Edition>,
    stored: &[(bool, &'a Edition)],
) -> Result<Option<&'a Edition>, MixedPools> {
    // A server with the record of another name may be a restored copy, whose commits were not meant for this pool.
    let is_any_known = in_use.is_some() || stored.iter().any(|(is_own, _)| *is_own);
    let stored = stored.iter().filter(|(is_own, _)| *is_own || !is_any_known).map(|(_, edition)| *edition);
    let pool = match in_use {
        Some(edition) => edition.record.pool.as_str(),
        None => {
            let mut servers_of_pool: BTreeMap<&str, usize> = BTreeMap::new();
            stored.clone().for_each(|edition| *servers_of_pool.entry(&edition.record.pool).or_default() += 1);
            let most = servers_of_pool.values().max().copied();
            servers_of_pool.retain(|_, count| Some(*count) == most);
            match servers_of_pool.into_keys().collect::<Vec<_>>()[..] {
                [] => return Ok(None),
                [pool] => pool,
                _ => return Err(MixedPools),
            }
        }
    };
    let of_pool = in_use.into_iter().chain(stored).filter(|edition| edition.record.pool == pool);
    Ok(of_pool.reduce(|best, other| if other.precedence(best) == Ordering::Greater { other } else { best }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Layout;
    use crate::record::{Phase, Record};

    fn edition(pool: &str, version: u64) -> Edition {
        let (placement, hash, together, spread_databases, servers) = Default::default();
        let layout = Layout { placement, hash, together, spread_databases, servers };
        Edition::of_format_1(Record {
            pool: pool.to_owned(),
            version,
            layout,
            addresses: BTreeMap::new(),
            moving: None,
        })
    }

    #[test]
    fn newer_record_of_another_pool_is_never_in_force() {
        let editions = [edition("a", 1), edition("a", 2), edition("b", 9)];
        let [old, new, foreign] = editions.each_ref().map(|edition| (true, edition));
        assert_eq!(newest(None, &[old, foreign, new]), Ok(Some(new.1)));
        assert_eq!(newest(Some(new.1), &[old, foreign, foreign]), Ok(Some(new.1)));
        assert_eq!(newest(None, &[old, foreign]), Err(MixedPools));
        assert_eq!(newest(None, &[]), Ok(None));
    }

    #[test]
    fn newer_record_of_a_server_with_another_name_counts_only_if_there_is_no_other() {
        let [own, copy] = [edition("a", 1), edition("a", 2)];
        assert_eq!(newest(None, &[(true, &own), (false, &copy)]), Ok(Some(&own)));
        assert_eq!(newest(Some(&own), &[(false, &copy)]), Ok(Some(&own)));
        assert_eq!(newest(None, &[(false, &copy)]), Ok(Some(&copy)));
    }

    #[test]
    fn settled_edition_prevails_over_an_accepted_one_and_that_over_format_1() {
        let format_1 = edition("a", 2);
        let accepted = format_1.with_phase(Phase::Accepted { sources: BTreeMap::new() });
        let settled = format_1.with_phase(Phase::Settled);
        assert_eq!(newest(Some(&format_1), &[(true, &accepted)]), Ok(Some(&accepted)));
        assert_eq!(newest(Some(&settled), &[(true, &accepted), (true, &format_1)]), Ok(Some(&settled)));
    }
}
