//! Brings each server to the newest edition. This completes a commit of any proxy, withdraws offers that were given up,
//! and repairs a server that has missed a commit or lost its record.

use std::collections::BTreeMap;

use super::{Keeper, Standing, Watchers, offer_of};
use crate::mover::Stage;
use crate::probe::Io;
use crate::record::{Edition, Offer, Phase, StoredRecord};
use crate::watcher::{Job, Watcher};

impl Keeper {
    /// Begins the next job of each server that needs one. `own_change`: the commit that this proxy is making.
    pub(crate) fn repair(&mut self, io: &mut Io, watchers: &mut Watchers, own_change: Option<u64>) {
        let is_live = |offer: &&Offer| Some(offer.change) != own_change && !self.is_stale(io.now, offer);
        let live_offers = || self.open_offers(watchers).map(|(_, offer)| offer).filter(is_live);
        let has_live_offer = live_offers().next().is_some();
        let may_be_accepted = live_offers().any(|offer| !is_undecided(watchers, offer));
        let unfenced: Vec<String> = self.unfenced_sources(watchers).into_iter().map(str::to_owned).collect();
        let (mut jobs, mut is_urgent) = (Vec::new(), has_live_offer || self.accepted.is_some());
        for (id, watcher) in watchers.iter() {
            let standing = self.newest().map(|newest| (newest, self.standing(watcher, newest)));
            let is_in_step = matches!(standing, Some((_, Standing::Behind)));
            let job = match standing {
                Some((newest, Standing::Outdated)) => Some(update(watcher, newest)),
                // Only the mover gives a hold to the target, behind the last keys.
                Some((newest, Standing::Behind)) => {
                    let is_hold =
                        newest.record.moving.as_ref().is_some_and(|state| state.stage == Stage::Held);
                    (!is_hold || newest.holds(watcher.name())).then(|| store(watcher, newest.clone()))
                }
                Some((_, Standing::Incomplete | Standing::RolledBack)) => None,
                Some((newest, Standing::Empty)) if unfenced.iter().any(|name| name == watcher.name()) => {
                    Some(Job::Fence { stamp: newest.stamp_of(watcher.name()), is_repeat: false })
                }
                Some((newest, Standing::Forgetful)) => {
                    is_urgent = true;
                    self.write_back(watchers, watcher, newest).filter(|_| !may_be_accepted)
                }
                Some((newest, Standing::Holding))
                    if !self.is_fenced(watcher, newest) && newest.record.version > 1 =>
                {
                    Some(Job::Fence { stamp: newest.stamp_of(watcher.name()), is_repeat: false })
                }
                Some((newest, Standing::Holding)) => {
                    unfenced.is_empty().then(|| store(watcher, newest.with_phase(Phase::Settled)))
                }
                _ => match offer_of(watcher).filter(|offer| Some(offer.change) != own_change) {
                    Some(offer) => self.is_withdrawn(io, watchers, offer).then(|| withdraw(watcher)),
                    None if standing.is_some_and(|(_, it)| it == Standing::Current) => {
                        self.clear_remains(watcher)
                    }
                    None => None,
                },
            };
            let Some(state) = self.servers.get_mut(id) else { continue };
            match job {
                Some(job) if watcher.is_idle() && io.is_due(state.retry_at) => {
                    // Connections may be opened before the hold is written, so an earlier fence does not count.
                    let keeps_connections = matches!(job, Job::Fence { .. }) || is_in_step;
                    state.fenced.take_if(|_| !keeps_connections && is_behind(watcher));
                    jobs.push((id.clone(), job));
                }
                Some(_) => {}
                None => state.problem = None,
            }
        }
        for (id, job) in jobs {
            watchers.entry(id).and_modify(|watcher| watcher.begin(io.now, job));
        }
        if is_urgent {
            watchers.values_mut().for_each(Watcher::hurry);
        }
    }

    /// The record for a server that has lost only that. An older edition would let connections in that a commit has
    /// fenced, so all members that answer must have been asked since the loss.
    fn write_back(&self, watchers: &Watchers, watcher: &Watcher, newest: &Edition) -> Option<Job> {
        let state = self.servers.get(&watcher.listed.id)?;
        let missed_in = state.missed_in.unwrap_or(0);
        let mut others =
            watchers.values().filter(|other| other.name() != watcher.name() && other.report.is_ok());
        if !others.all(|other| other.has_reported_since(missed_in)) {
            return None;
        }
        let had_newest =
            state.known.as_ref().is_some_and(|known| known.is_in_force && known.stamp == newest.stamp());
        Some(if had_newest { store(watcher, newest.clone()) } else { update(watcher, newest) })
    }

    /// Whether an offer can no longer be accepted, or is old enough for its decider to end it.
    fn is_withdrawn(&self, io: &Io, watchers: &Watchers, offer: &Offer) -> bool {
        let decider = offer.record.decider();
        if offer.server == decider {
            return self.is_stale(io.now, offer);
        }
        let seen_in = self.offers.get(&offer.change).map_or(io.tick, |seen| seen.first_seen_in);
        let has_forgotten = |decider: &Watcher| {
            let accepted = decider.stored().and_then(|stored| stored.edition.as_ref()).map(Edition::stamp);
            let has_offer = accepted == Some(offer.stamp())
                || offer_of(decider).is_some_and(|it| it.change == offer.change);
            decider.report.is_ok() && decider.has_reported_since(seen_in) && !has_offer
        };
        let is_overtaken = self.newest().is_some_and(|newest| {
            newest.record.pool == offer.record.pool && newest.record.version >= offer.record.version
        });
        is_overtaken || watchers.values().any(|watcher| watcher.name() == decider && has_forgotten(watcher))
    }

    /// Removes the library of format 1, and in each term the connections of earlier editions. In format 1,
    /// the record leaves the library only for the clients' functions.
    fn clear_remains(&self, watcher: &Watcher) -> Option<Job> {
        let (texts, stored) = (&watcher.report.as_ref().ok()?.record, watcher.stored()?);
        if let Some(edition) = stored.edition.as_ref().filter(|_| !stored.is_format_1()) {
            let is_needed = match self.is_fenced(watcher, edition) {
                true => {
                    texts.library.is_some() && self.servers.get(&watcher.listed.id)?.missing_right.is_none()
                }
                false => texts.library.is_some() || edition.record.version > 1,
            };
            let stamp = edition.stamp_of(watcher.name());
            return (is_needed && !edition.holds(watcher.name()))
                .then_some(Job::Fence { stamp, is_repeat: true });
        }
        let key = texts.library.as_ref().and(texts.key.as_ref())?;
        let text = self.needs_functions.then(|| stored.text())?;
        Some(if *key == text.as_bytes() {
            Job::DeleteLibrary
        } else {
            Job::ReplaceKey { old: key.clone(), new: text }
        })
    }
}

/// Whether the decider has shown in its last inspection that it has not accepted an offer yet.
pub(crate) fn is_undecided(watchers: &Watchers, offer: &Offer) -> bool {
    let mut deciders = watchers.values().filter(|watcher| watcher.name() == offer.record.decider());
    deciders.any(|decider| offer_of(decider).is_some_and(|own| own.change == offer.change))
}

/// Whether a server's record lets connections in, or is missing.
fn is_behind(watcher: &Watcher) -> bool {
    watcher.stored().and_then(|stored| stored.edition.as_ref()).is_none_or(Edition::is_in_force)
}

/// The first step towards an edition, for a server that may have connections of another one.
fn update(watcher: &Watcher, newest: &Edition) -> Job {
    match newest.phase {
        Phase::Settled => store(watcher, newest.with_phase(Phase::Accepted { sources: BTreeMap::new() })),
        _ => store(watcher, newest.clone()),
    }
}

/// Gives a server an edition.
pub(crate) fn store(watcher: &Watcher, edition: Edition) -> Job {
    replace(watcher, &StoredRecord::new(watcher.name(), edition))
}

/// Restores what a server had before an offer.
fn withdraw(watcher: &Watcher) -> Job {
    let edition = watcher.stored().and_then(|stored| stored.edition.clone());
    let server = watcher.stored().map(|stored| stored.server.clone()).unwrap_or_default();
    replace(watcher, &StoredRecord { server, edition, offer: None })
}

/// Replaces the record that a server has shown last.
pub(super) fn replace(watcher: &Watcher, stored: &StoredRecord) -> Job {
    let (texts, text) = (watcher.report.as_ref().ok().map(|report| &report.record), stored.text());
    let library = texts.and_then(|texts| texts.library.as_deref());
    match texts.and_then(|texts| texts.key.clone()) {
        None if stored.is_format_1() => Job::WriteLibrary { text, replaces: library.is_some() },
        old => {
            let new = if library == Some(text.as_bytes()) { String::new() } else { text };
            Job::ReplaceKey { old: old.unwrap_or_default(), new }
        }
    }
}
