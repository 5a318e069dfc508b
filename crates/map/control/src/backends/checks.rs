//! Health checks of backends: when each one is due, and when results change a backend's health.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use ringway_reason::failure::{BackendError, Failure};
use ringway_topology::{Health, NodeId};

use super::Backend;
use super::reuse::{KEEPING_BACKENDS_MIN, KEPT_CHECK_TIMEOUT, RENEWAL_PERIOD};
use super::view::LastCheck;

impl Backend {
    /// The same backend, of which its source knows that it does not run. It keeps its keys, and gets neither requests nor
    /// health checks.
    #[must_use]
    pub fn stopped(mut self, reason: &str) -> Self {
        self.facts.stop_reason = Some(reason.to_owned());
        self
    }

    /// Why the backend does not run, if its source says so.
    #[must_use]
    pub fn stop_reason(&self) -> Option<&str> {
        self.facts.stop_reason.as_deref()
    }
}

/// The schedule of health checks, and the thresholds for their results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckRules {
    /// Pause between two checks of one backend. *Range*: 100 ms – 1 h. *Default*: 2 s.
    pub interval: Duration,
    /// Pause between two checks while results contradict the present health. *Range*: 10 ms – `interval`. *Default*:
    /// 500 ms.
    pub fast_interval: Duration,
    /// The number of successes in a row that make a dead backend alive. *Range*: 1 – 100. *Default*: 2.
    pub rise: u32,
    /// The number of failures in a row that make a live backend dead. *Range*: 1 – 100. *Default*: 3.
    pub fall: u32,
}

impl Default for CheckRules {
    fn default() -> Self {
        Self { interval: Duration::from_secs(2), fast_interval: Duration::from_millis(500), rise: 2, fall: 3 }
    }
}

/// A health check to make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckOrder {
    /// The backend.
    pub id: NodeId,
    /// The address to check.
    pub address: SocketAddr,
    /// The host name in the list, if the list has one.
    pub host: Option<String>,
    /// The number of the check, which must be returned with the result. It identifies late results for an earlier
    /// address.
    pub round: u64,
}

/// The health of one backend by its checks.
#[derive(Debug)]
pub(super) struct BackendHealth {
    address: SocketAddr,
    host: Option<String>,
    is_alive: bool,
    /// [`Backend::stop_reason`] is set.
    is_stopped: bool,
    /// Whether the backend has had a check result. The first result decides the health by itself. Otherwise a backend
    /// that is down at the start would be used until `fall` checks have failed.
    is_decided: bool,
    /// The backend has joined after the first list, and awaits its first result. It may still be starting.
    is_new: bool,
    /// The number of results in a row that contradict `is_alive`.
    contradictions: u32,
    /// The number of the check in progress.
    round: Option<u64>,
    /// When the last check began.
    check_began: Duration,
    /// The last check that has ended.
    pub(super) last_check: Option<LastCheck>,
    /// Why the last check failed, if it did.
    pub(super) problem: Option<BackendError>,
    /// When its health last changed.
    pub(super) since: Duration,
}

/// The checks of all backends.
#[derive(Debug)]
pub(super) struct Checks {
    rules: Option<CheckRules>,
    backends: BTreeMap<NodeId, BackendHealth>,
    /// When the next check of each backend without a check in progress is due.
    schedule: BTreeSet<(Duration, NodeId)>,
    rounds: u64,
    random: u64,
}

impl Checks {
    /// Without rules nothing is checked, and every backend counts as alive.
    pub(super) fn new(rules: Option<CheckRules>, seed: u64) -> Self {
        Self { rules, backends: BTreeMap::new(), schedule: BTreeSet::new(), rounds: 0, random: seed | 1 }
    }

    /// Changes the rules. Without rules nothing is checked, and every backend counts as alive. With rules, every
    /// backend is checked soon, and keeps its present health until enough new results contradict that health.
    ///
    /// Results of checks in progress are ignored.
    pub(super) fn set_rules(&mut self, now: Duration, rules: Option<CheckRules>) {
        self.rules = rules;
        let mut backends = std::mem::take(&mut self.backends);
        self.schedule.clear();
        for (id, backend) in backends.iter_mut().filter(|(_, backend)| !backend.is_stopped) {
            let is_alive = backend.is_alive || rules.is_none();
            if is_alive != backend.is_alive {
                backend.since = now;
            }
            let due = self.first_check_due(now);
            self.schedule.insert((due, id.clone()));
            (backend.is_alive, backend.round, backend.contradictions) = (is_alive, None, 0);
            backend.is_decided &= rules.is_some();
            backend.is_new &= rules.is_some();
            backend.problem = backend.problem.take().filter(|_| rules.is_some());
        }
        self.backends = backends;
    }

    /// The time of the first check of a backend: random, so that a long list does not open all connections at once.
    fn first_check_due(&mut self, now: Duration) -> Duration {
        let delay_max = self.rules.map_or(Duration::ZERO, |rules| rules.fast_interval / 2);
        now + random_part(delay_max, self.next_random())
    }

    /// Updates the set of backends. New backends and new addresses are checked soon, and count as alive until then.
    pub(super) fn set_backends<'a>(&mut self, now: Duration, backends: impl Iterator<Item = &'a Backend>) {
        let mut previous = std::mem::take(&mut self.backends);
        let mut schedule: BTreeMap<NodeId, Duration> =
            std::mem::take(&mut self.schedule).into_iter().map(|(due, id)| (id, due)).collect();
        let checks_joins = self.rules.is_some() && !previous.is_empty();
        for listed @ Backend { id, address, host, .. } in backends {
            let is_stopped = listed.stop_reason().is_some();
            let is_same = |it: &BackendHealth| {
                let stop_reason = match &it.problem {
                    Some(problem) if it.is_stopped => Some(problem.message.as_str()),
                    _ => None,
                };
                (it.address, &it.host, stop_reason) == (*address, host, listed.stop_reason())
            };
            let is_new = checks_joins && !is_stopped && !previous.contains_key(id);
            let known = previous.remove(id).filter(is_same);
            let due = match &known {
                Some(_) => schedule.remove(id),
                None => (!is_stopped).then(|| self.first_check_due(now)),
            };
            self.schedule.extend(due.map(|due| (due, id.clone())));
            let backend = known.unwrap_or_else(|| BackendHealth {
                address: *address,
                host: host.clone(),
                is_alive: true,
                is_stopped,
                is_decided: false,
                is_new,
                contradictions: 0,
                round: None,
                check_began: now,
                last_check: None,
                problem: listed.stop_reason().map(|reason| BackendError::new(Failure::Down, reason)),
                since: now,
            });
            self.backends.insert(id.clone(), backend);
        }
    }

    /// The next check that is due.
    pub(super) fn next_order(&mut self, now: Duration) -> Option<CheckOrder> {
        if self.due()? > now {
            return None;
        }
        let (_, id) = self.schedule.pop_first()?;
        let backend = self.backends.get_mut(&id)?;
        self.rounds += 1;
        (backend.round, backend.check_began) = (Some(self.rounds), now);
        let (address, host) = (backend.address, backend.host.clone());
        Some(CheckOrder { id, address, host, round: self.rounds })
    }

    /// When the next check is due.
    pub(super) fn due(&self) -> Option<Duration> {
        self.rules?;
        self.schedule.first().map(|(due, _)| *due)
    }

    /// Processes a result. Returns the backend's new health if it changed.
    pub(super) fn handle_result(
        &mut self,
        now: Duration,
        order: &CheckOrder,
        result: Result<(), BackendError>,
    ) -> Option<Health> {
        let rules = self.rules?;
        let random = self.next_random();
        let is_large_pool = self.backends.len() >= KEEPING_BACKENDS_MIN;
        let backend = self.backends.get_mut(&order.id)?;
        backend.round.take_if(|round| *round == order.round)?;
        let succeeded = result.is_ok();
        backend.problem = result.err();
        backend.last_check =
            Some(LastCheck { ended_at: now, duration: now.saturating_sub(backend.check_began) });
        backend.contradictions = if succeeded == backend.is_alive { 0 } else { backend.contradictions + 1 };
        let threshold = match (backend.is_decided, backend.is_alive) {
            (false, _) => 1,
            (true, true) => rules.fall,
            (true, false) => rules.rise,
        };
        let is_first = !backend.is_decided;
        (backend.is_decided, backend.is_new) = (true, false);
        let has_changed = backend.contradictions >= threshold;
        if has_changed {
            backend.is_alive = succeeded;
            backend.contradictions = 0;
            backend.since = now;
        }
        let interval = match backend.contradictions {
            // The first checks come in a burst, which a random pause spreads over the whole interval.
            0 if is_first && is_large_pool => random_part(rules.interval, random),
            0 => rules.interval,
            _ => rules.fast_interval,
        };
        self.schedule.insert((next_check_due(now, interval, random), order.id.clone()));
        has_changed.then(|| backend.health())
    }

    pub(super) fn may_keep_connection(&self, id: &NodeId, idle_timeout: Duration) -> bool {
        let is_quick = |check: LastCheck| check.duration < KEPT_CHECK_TIMEOUT;
        let is_well =
            |it: &BackendHealth| it.is_alive && it.problem.is_none() && it.last_check.is_some_and(is_quick);
        self.backends.len() >= KEEPING_BACKENDS_MIN
            && self.rules.is_some_and(|rules| rules.interval < idle_timeout.min(RENEWAL_PERIOD))
            && self.backends.get(id).is_some_and(is_well)
    }

    pub(super) fn health(&self, id: &NodeId) -> Health {
        self.backends.get(id).map_or(Health::Alive, BackendHealth::health)
    }

    pub(super) fn is_new(&self, id: &NodeId) -> bool {
        self.backends.get(id).is_some_and(|backend| backend.is_new)
    }

    pub(super) fn get(&self, id: &NodeId) -> Option<&BackendHealth> {
        self.backends.get(id)
    }

    /// A random number for jitter (xorshift64, Marsaglia 2003).
    fn next_random(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random
    }
}

impl BackendHealth {
    fn health(&self) -> Health {
        match (self.is_stopped, self.is_alive) {
            (true, _) => Health::Left,
            (false, true) => Health::Alive,
            (false, false) => Health::Dead,
        }
    }
}

/// Up to a tenth of the interval early. The time is random, so that proxies that started together do not check together.
/// It is rounded down to a tick, so that the checks of a large pool share their wakeups.
fn next_check_due(now: Duration, interval: Duration, random: u64) -> Duration {
    let tick = interval / 20;
    let due = now + interval - tick * u32::from(random & 1 == 1);
    due - Duration::from_nanos(due.as_nanos().checked_rem(tick.as_nanos()).unwrap_or(0) as u64)
}

/// A random part of a duration.
pub(super) fn random_part(max: Duration, random: u64) -> Duration {
    max.mul_f64((random >> 11) as f64 / (1_u64 << 53) as f64)
}
