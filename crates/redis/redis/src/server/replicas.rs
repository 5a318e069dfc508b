//! One worker's connections to the replicas of one server.

use std::rc::Rc;

use ringway_redis_core::replicas::zones::{Offer, nearest};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Server, Target};
use crate::view::View;

impl Server {
    /// Follows the leases. A replica without one stays until its links have given their reads back.
    pub(crate) fn update_replicas(&self, view: &View) {
        let (primary, mut replicas) = (self.target.borrow(), self.replicas.borrow_mut());
        replicas.iter().for_each(|replica| replica.target.borrow_mut().facts = None);
        let all = view.shared.replicas.borrow();
        for lease in all.get(&primary.node.id).into_iter().flatten().flat_map(|replica| &replica.lease) {
            let Some(facts) = primary.facts.as_ref().and_then(|facts| lease.facts(facts)) else { continue };
            let node = || {
                view.pool().nodes.at_other_address(
                    &primary.node,
                    facts.address,
                    lease.endpoint.host.as_deref(),
                )
            };
            let position =
                replicas.iter().position(|it| it.node().addr == facts.address).unwrap_or_else(|| {
                    let replica = Self::new(node(), super::Purpose::ReplicaReads);
                    replica.target.borrow_mut().avoidance = view.shared.reads.avoidance_of(facts.address);
                    replicas.push(Rc::new(replica));
                    replicas.len() - 1
                });
            let mut target = replicas[position].target.borrow_mut();
            // A reload may have changed the settings of TLS.
            if target.avoidance.is_active(view.shared.now()) {
                target.node = node();
            }
            target.facts = Some(facts);
        }
        replicas.retain(|replica| replica.facts().is_some() || replica.has_links());
    }

    /// The replica for a client's reads: the same one while it can serve, and no nearer one can. `None`: this primary.
    pub(crate) fn replica_for(&self, client: u64, view: &View) -> Option<Rc<Self>> {
        let now = view.shared.now();
        let can_serve = |replica: &&Rc<Self>| {
            !replica.target.borrow().avoidance.is_active(now)
                && replica.facts().is_some_and(|it| it.has_lease(now))
        };
        let replicas = self.replicas.borrow();
        let offers = replicas.iter().filter(can_serve).map(|replica| Offer {
            replica,
            is_local: replica.is_local(view),
            score: xxh3_64_with_seed(&Rc::as_ptr(replica).addr().to_le_bytes(), client),
        });
        nearest(self.is_local(view), offers).cloned()
    }

    /// Whether the server is in the proxy's zone.
    pub(crate) fn is_local(&self, view: &View) -> bool {
        self.target.borrow().is_local(view)
    }
}

impl Target {
    pub(super) fn is_local(&self, view: &View) -> bool {
        self.facts.as_ref().is_some_and(|facts| facts.is_local(view.options.own_zone.as_ref()))
    }
}
