//! Nodes that serve a limited number of requests a second, and routers with admission in front of them.
//!
//! Requests wait in the order of their arrival. Messages of peers and gossip do not wait: a node has other threads for them.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_choice::{AdmissionControl, ServiceTimes};

use super::World;
use crate::network::ProcessIndex;
use crate::router::{Answer, Ask, Wanted};

/// The name under which refusals by admission are counted.
pub const REFUSED_AS_OVERLOAD: &str = "refused as overload";
/// The name under which operations are counted that were served within two seconds.
pub const SERVED_IN_TIME: &str = "served in time";
const PATIENCE: Duration = Duration::from_secs(2);
/// A node that is down refuses connections, and the router tries again after this time.
const REDIAL_PAUSE: Duration = Duration::from_millis(200);

/// A router, a node, and whether the requests are writes.
type Queue = (ProcessIndex, ProcessIndex, bool);
/// A router, and the numbers of an operation and of its attempt.
type Attempt = (ProcessIndex, (u64, u32));

/// What only a world with limited nodes needs.
#[derive(Debug, Default)]
pub(super) struct LimitedWork {
    time_per_request: Duration,
    busy_until: BTreeMap<ProcessIndex, Duration>,
    admission: BTreeMap<Queue, AdmissionControl>,
    /// With the time of sending.
    open: BTreeMap<Attempt, (Queue, Ask, Duration)>,
}

impl World {
    /// From now on each request takes this time of its node, and clients do not wait for each other.
    pub(crate) fn limit_work(&mut self, time_per_request: Duration) {
        self.limited_work = Some(LimitedWork { time_per_request, ..LimitedWork::default() });
        self.options.timeouts.attempt = 2 * PATIENCE;
        self.routers.iter_mut().for_each(|router| router.open_max = usize::MAX);
    }

    /// How long an attempt waits at its node, and when it times out. `None`: its operation was refused.
    pub(super) fn admit(&mut self, node: ProcessIndex, ask: &Ask) -> Option<(Duration, Duration)> {
        let timeout = self.options.timeouts.attempt;
        let Some(work) = &mut self.limited_work else { return Some((Duration::ZERO, timeout)) };
        let router = &mut self.routers[ask.router - self.options.nodes];
        let queue = (ask.router, node, matches!(ask.wanted, Wanted::Write(_)));
        let admission = work.admission.entry(queue).or_default();
        if !router.may_have_applied(ask.operation) && !admission.admits(ask.partition, || self.now) {
            router.give_up(&mut self.checkers, ask.operation);
            self.tally.count(REFUSED_AS_OVERLOAD);
            return None;
        }
        if self.nodes[node].engine.is_none() {
            return Some((Duration::ZERO, REDIAL_PAUSE));
        }
        admission.begin(ask.partition, ask.attempt == 1);
        work.open.insert((ask.router, (ask.operation, ask.attempt)), (queue, ask.clone(), self.now));
        let busy_until = work.busy_until.entry(node).or_default();
        *busy_until = self.now.max(*busy_until) + work.time_per_request;
        Some((*busy_until - self.now, timeout))
    }

    /// Tells the admission how an attempt has ended. `None`: by its timeout.
    pub(super) fn end_attempt(&mut self, router: ProcessIndex, attempt: (u64, u32), answer: Option<&Answer>) {
        let Some(work) = &mut self.limited_work else { return };
        let Some((queue, ask, sent_at)) = work.open.remove(&(router, attempt)) else { return };
        let admission = work.admission.entry(queue).or_default();
        admission.end(ask.partition);
        if matches!(answer, Some(Answer::Written(_) | Answer::Found(_))) {
            admission
                .record_service(self.now, ServiceTimes { upload: Duration::ZERO, wait: self.now - sent_at });
            if self.now <= ask.began + PATIENCE {
                self.tally.count(SERVED_IN_TIME);
            }
        }
    }
}
