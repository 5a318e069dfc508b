//! Applies [`Spread`] to a request. The result is an affinity, so retries and failover need no further rule.

use ringway_choice::spread::{Spread, SpreadBackend, SpreadOptions};
use ringway_choice::{Affinity, AffinityCause, Chooser};
use ringway_topology::{Health, NodeIndex, Phase};

use crate::{Dispatcher, NamedAffinity, PreferredServer, RoutedRequest};

/// One worker's counts for one pool.
#[derive(Debug, Default)]
pub(crate) struct PoolSpread {
    rule: Spread,
    /// Identifies the map whose backends the rule has.
    map_stamp: u64,
}

impl RoutedRequest<'_> {
    /// Counts a request of a route with `spread`, just before [`Self::open`]. Returns an affinity if the request should
    /// leave the backend of its key. Without `options` it stays, as does a request for a room.
    pub fn count_for_spread(
        &self,
        dispatcher: &Dispatcher,
        options: Option<SpreadOptions>,
    ) -> Option<NamedAffinity> {
        let pool = self.pool;
        let key = self.progress.hash;
        self.with_chooser(dispatcher, |chooser, stamp| {
            let Chooser { map, health, now, .. } = *chooser;
            let home = chooser.choose().node()?;
            let has_failed = |node| pool.nodes.is_failing(node, now);
            let PoolSpread { rule, map_stamp } = &mut *pool.spread.borrow_mut();
            // No new map announces an ejection, or the end of a slow start.
            if *map_stamp != stamp || rule.is_new_window() {
                *map_stamp = stamp;
                rule.set_backends(map.nodes().iter().zip(0..).map(|(node, index)| SpreadBackend {
                    name: PreferredServer::hash_of(map, &node.id),
                    weight: node.weight.get(),
                    is_usable: node.phase == Phase::Active
                        && node.health != Health::Suspect
                        && health.admits(map, NodeIndex(index))
                        && !has_failed(NodeIndex(index))
                        && !pool.ramp.is_warming(node),
                }));
            }
            let is_hot = rule.count_key(key);
            let chosen = match options {
                Some(options) if is_hot && !self.has_session() => {
                    pool.sampler(&dispatcher.metrics).mark_next_as_spread();
                    let row = map.owners(self.partition);
                    let stand_in = map.stand_in(self.partition);
                    let owners = stand_in.iter().chain(row.as_slice()).copied();
                    rule.choose((key, home), owners, options, has_failed)
                }
                _ => home,
            };
            rule.count_backend(chosen);
            if chosen == home {
                return None;
            }
            Some(Affinity { backend: PreferredServer::at(map, chosen)?, cause: AffinityCause::Spread })
        })
    }
}
