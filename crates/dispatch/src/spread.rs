//! Applies [`Spread`] to a request. The result is a preferred backend, so retries and failover need no further rule.

use ringway_route::spread::{Spread, SpreadBackend, SpreadOptions};
use ringway_topology::{Health, NodeIndex, Phase};

use crate::{Dispatcher, PreferredServer, RoutedRequest};

/// One worker's counts for one pool.
#[derive(Debug, Default)]
pub(crate) struct PoolSpread {
    rule: Spread,
    /// Identifies the map whose backends the rule has.
    map_stamp: u64,
}

impl RoutedRequest<'_> {
    /// Counts a request of a route with `spread`, just before [`Self::open`]. Returns whether the request leaves the
    /// backend of its key. Without `options` it stays, as does a request for a room.
    pub fn spread(&mut self, dispatcher: &Dispatcher, options: Option<SpreadOptions>) -> bool {
        let (pool, key, now) = (self.pool, self.progress.hash, dispatcher.now());
        let other = pool.with_map_and_health(|map, stamp, health| {
            let order = self.order(dispatcher, map, health);
            let home = order.servers().next()?.node;
            let has_failed = |node| pool.nodes.is_failing(node, now);
            let PoolSpread { rule, map_stamp } = &mut *pool.spread.borrow_mut();
            // No new map announces an ejection, or the end of a slow start.
            if std::mem::replace(map_stamp, stamp) != stamp || rule.is_new_window() {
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
            let chosen = options.filter(|_| is_hot && !self.has_session).map_or(home, |options| {
                pool.sampler(&dispatcher.metrics).mark_next_as_spread();
                let owners = map.owners(self.partition);
                let owners = order.stand_in.iter().chain(owners.as_slice()).copied();
                rule.choose((key, home), owners, options, has_failed)
            });
            rule.count_backend(chosen);
            let other = map.node(chosen).filter(|_| chosen != home)?;
            Some(PreferredServer(PreferredServer::hash_of(map, &other.id)))
        });
        other.inspect(|server| self.prefer(*server)).is_some()
    }

    /// Takes back [`Self::spread`] after a response, so that the request can be dispatched again.
    pub fn undo_spread(&mut self) {
        (self.preferred_server, self.progress.pick_reason) = (None, None);
        (self.tried, self.resends, self.place) = Default::default();
    }
}
