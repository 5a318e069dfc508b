//! Applies [`Spread`] to a request. The result is an affinity, so retries and failover need no further rule.

use ringway_choice::spread::{Spread, SpreadBackend, SpreadOptions};
use ringway_choice::{Chooser, Usability, usability};
use ringway_topology::NodeIndex;

use crate::{Pool, PreferredServer, WorkerView};

/// One worker's counts for one pool.
#[derive(Debug, Default)]
pub(crate) struct PoolSpread {
    rule: Spread,
    /// Identifies the map whose backends the rule has.
    map_stamp: u64,
}

impl Pool {
    /// Counts a request of a route with `spread` for the key with this hash. `stamp` identifies the chooser's map.
    ///
    /// Returns another backend if the request should leave the one that the chooser gives. Without `options` it stays.
    pub fn count_for_spread(
        &self,
        (chooser, stamp): (&Chooser<'_, WorkerView<'_>>, u64),
        key: u64,
        options: Option<SpreadOptions>,
    ) -> Option<PreferredServer> {
        let Chooser { map, health, partition, now, backends, .. } = *chooser;
        let home = chooser.choose().node()?;
        let has_failed = |node| self.nodes.is_failing(node, now);
        let PoolSpread { rule, map_stamp } = &mut *self.spread.borrow_mut();
        // No new map announces an ejection, or the end of a slow start.
        if *map_stamp != stamp || rule.is_new_window() {
            *map_stamp = stamp;
            rule.set_backends(map.nodes().iter().zip(0..).map(|(node, index)| SpreadBackend {
                name: PreferredServer::hash_of(map, &node.id),
                weight: node.weight.get(),
                is_usable: usability((map, health), NodeIndex(index), backends, now)
                    == Usability::AllRequests
                    && !has_failed(NodeIndex(index))
                    && !self.ramp.is_warming(node),
            }));
        }
        let is_hot = rule.count_key(key);
        let chosen = match options {
            Some(options) if is_hot => {
                self.sampler(&backends.dispatcher.metrics).mark_next_as_spread();
                let row = map.owners(partition);
                let stand_in = map.stand_in(partition);
                let owners = stand_in.iter().chain(row.as_slice()).copied();
                rule.choose((key, home), owners, options, has_failed)
            }
            _ => home,
        };
        rule.count_backend(chosen);
        if chosen == home {
            return None;
        }
        PreferredServer::at(map, chosen)
    }
}
