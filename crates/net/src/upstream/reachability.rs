//! Decides from the results of earlier connects whether a request may connect to a node. No sockets and no clock.

use std::time::Duration;

use ringway_reason::Reason;
use tokio::time::Instant;

/// Maximum number of connections that one worker opens to one node at the same time. When a node comes back, all
/// requests that waited for it arrive at once. For most of them, an existing connection returns to the pool before a
/// new one would be open.
pub const CONNECTS_PER_NODE_MAX: usize = 16;

/// What one worker knows about connecting to one node.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    refusal: Option<ConnectRefusal>,
}

/// The last connect failed. The next probe is due at `until`.
#[derive(Debug, Clone, Copy)]
struct ConnectRefusal {
    reason: Reason,
    until: Instant,
    failed_probes: u32,
    /// The last probe began long after it was due, so `reason` says little about the node.
    is_stale: bool,
    /// Requests wait for a probe only once after each failure. With short deadlines, no probe ever has a result.
    may_wait: bool,
}

/// How a node's limit of connections is used.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionUse {
    pub(super) open: usize,
    pub(super) connecting: usize,
    pub(super) limit: usize,
}

/// Permission to open one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ConnectAttempt {
    is_probe: bool,
}

/// What a request without a connection does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectDecision {
    Connect(ConnectAttempt),
    /// Ask again when an attempt ends, or a connection is returned.
    Wait,
    /// Ask again when an attempt ends, or fail at `until`.
    WaitForProbe {
        until: Instant,
        reason: Reason,
    },
    Fail(Reason),
}

impl Reachability {
    #[inline]
    pub(super) fn is_unreachable(&self) -> bool {
        self.refusal.is_some()
    }

    /// A probe without a result is followed by the next after `pause_max`.
    pub(super) fn decide(
        &mut self,
        now: Instant,
        used: ConnectionUse,
        pause_max: Duration,
    ) -> ConnectDecision {
        let ConnectionUse { open, connecting, limit } = used;
        let is_full = open + connecting >= limit;
        let may_connect = !is_full && connecting < CONNECTS_PER_NODE_MAX;
        match &mut self.refusal {
            // An open connection will be returned, whatever happens to new ones.
            _ if is_full && open > 0 => return ConnectDecision::Wait,
            Some(refusal) => {
                let ConnectRefusal { reason, until, is_stale, .. } = *refusal;
                if now < until && is_stale {
                    if connecting > 0 {
                        return ConnectDecision::WaitForProbe { until, reason };
                    }
                    // This request replaces a cancelled probe. `until` stays, or requests with short deadlines would
                    // keep each other waiting at a hanging node.
                } else if now < until || !may_connect {
                    return ConnectDecision::Fail(reason);
                } else {
                    refusal.is_stale = now >= until + pause_max && std::mem::take(&mut refusal.may_wait);
                    refusal.until = now + pause_max;
                }
            }
            _ if may_connect => {}
            _ => return ConnectDecision::Wait,
        }
        ConnectDecision::Connect(ConnectAttempt { is_probe: self.is_unreachable() })
    }

    /// Returns whether the node was unreachable.
    pub(super) fn record_success(&mut self) -> bool {
        self.refusal.take().is_some()
    }

    /// A failure also counts if a later attempt has succeeded: an overloaded node accepts only some connections.
    /// `next_probe` gets the number of failed probes since the first refusal.
    pub(super) fn record_failure(
        &mut self,
        attempt: ConnectAttempt,
        reason: Reason,
        next_probe: impl FnOnce(u32) -> Instant,
    ) {
        // Of several simultaneous refusals only the first counts. The pause grows from probe to probe.
        if self.is_unreachable() && !attempt.is_probe {
            return;
        }
        let failed_probes = self.refusal.map_or(0, |refusal| refusal.failed_probes.saturating_add(1));
        let until = next_probe(failed_probes);
        self.refusal = Some(ConnectRefusal { reason, until, failed_probes, is_stale: false, may_wait: true });
    }
}

#[cfg(test)]
mod tests {
    use ringway_base::Rng;

    use super::ConnectDecision::{Connect, Fail, Wait, WaitForProbe};
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const PAUSE_MAX: Duration = Duration::from_millis(250);
    const REFUSED: Reason = Reason::UpstreamRefused;

    fn connecting(connecting: usize) -> ConnectionUse {
        ConnectionUse { open: 0, connecting, limit: 9 }
    }

    #[track_caller]
    fn attempt(node: &mut Reachability, now: Instant) -> ConnectAttempt {
        match node.decide(now, connecting(0), PAUSE_MAX) {
            Connect(attempt) => attempt,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn node_that_refuses_connections_gets_single_attempts_after_growing_pauses() {
        let (mut node, mut now) = (Reachability::default(), Instant::now());
        let [first, second] = [(); 2].map(|()| attempt(&mut node, now));
        node.record_failure(first, REFUSED, |_| now + MS);
        node.record_failure(second, REFUSED, |_| panic!("a connection of the same moment adds nothing"));
        for pause in 1..9 {
            now += pause * MS;
            assert_eq!(node.decide(now - MS, connecting(0), PAUSE_MAX), Fail(REFUSED));
            let probe = attempt(&mut node, now);
            assert_eq!(node.decide(now, connecting(1), PAUSE_MAX), Fail(REFUSED), "one probe at a time");
            node.record_failure(probe, REFUSED, |failed_probes| now + (failed_probes + 1) * MS);
        }
    }

    #[test]
    fn old_refusal_makes_requests_wait_for_one_probe_which_is_replaced_if_cancelled() {
        for reason in [REFUSED, Reason::UpstreamConnectTimeout, Reason::UpstreamTls] {
            let (mut node, mut now) = (Reachability::default(), Instant::now());
            let mut probe = attempt(&mut node, now);
            for age in [2 * PAUSE_MAX, Duration::from_secs(5), Duration::from_secs(86_400)] {
                node.record_failure(probe, reason, |_| now + PAUSE_MAX);
                assert_eq!(node.decide(now, connecting(0), PAUSE_MAX), Fail(reason));
                now += age;
                let until = now + PAUSE_MAX;
                for delay in [0, 1, 248] {
                    now += delay * MS;
                    probe = attempt(&mut node, now);
                    assert_eq!(node.decide(now, connecting(1), PAUSE_MAX), WaitForProbe { until, reason });
                }
            }
        }
    }

    #[test]
    fn requests_stop_waiting_at_a_hanging_node_whenever_their_probes_are_cancelled() {
        for deadline in (10..1000).step_by(30) {
            let (mut node, start) = (Reachability::default(), Instant::now());
            let first = attempt(&mut node, start);
            node.record_failure(first, REFUSED, |_| start);
            let mut probe_ends = Vec::new();
            for time in (1000..5000).chain(9000..9500).step_by(10) {
                probe_ends.retain(|end| *end > time);
                let decision = node.decide(start + time * MS, connecting(probe_ends.len()), PAUSE_MAX);
                probe_ends.extend(matches!(decision, Connect(_)).then_some(time + deadline));
                assert_eq!(decision == Fail(REFUSED), time > 1250 && time % 250 != 0, "{deadline} {time}");
            }
        }
    }

    #[test]
    fn in_any_history_an_old_failure_alone_fails_no_request_and_probes_do_not_pile_up() {
        let mut seen = [0; 4];
        for seed in 0..300 {
            let mut random = Rng::new(seed);
            let (mut node, mut now) = (Reachability::default(), Instant::now());
            let (mut pending, limit) = (Vec::new(), [1, 3, 1024][random.index(3)]);
            let mut has_failed = false;
            let (mut failed_at, mut probes_since_failure) = (now, 0);
            // The start of a probe, until an attempt ends.
            let mut probing_since = None;
            for _ in 0..500 {
                now += MS * [0, 0, 0, 1, 5, 40, 240, 600][random.index(8)];
                if !pending.is_empty() && random.fraction() < 0.3 {
                    let ended: ConnectAttempt = pending.swap_remove(random.index(pending.len()));
                    probing_since = None;
                    if random.fraction() < 0.3 {
                        node.record_success();
                        has_failed = false;
                    } else {
                        node.record_failure(ended, REFUSED, |_| {
                            (failed_at, probes_since_failure) = (now, 0);
                            now + MS * (1 + random.bits_u32() % 250)
                        });
                        has_failed = true;
                    }
                }
                assert_eq!(node.is_unreachable(), has_failed, "seed {seed}");
                let full = ConnectionUse { open: 1, connecting: pending.len(), limit: pending.len() + 1 };
                assert_eq!(node.decide(now, full, PAUSE_MAX), Wait, "seed {seed}");
                let decision = node.decide(now, ConnectionUse { open: 0, limit, ..full }, PAUSE_MAX);
                let is_at_limit = pending.len() == limit.min(CONNECTS_PER_NODE_MAX);
                let (kind, is_right) = match decision {
                    Connect(attempt) => {
                        let is_due = probing_since.is_none_or(|since| now >= since + PAUSE_MAX);
                        if node.is_unreachable() {
                            probing_since = Some(now);
                            probes_since_failure += 1;
                        }
                        pending.push(attempt);
                        (0, is_due && !is_at_limit)
                    }
                    Wait => (1, is_at_limit && !node.is_unreachable()),
                    WaitForProbe { until, .. } => (2, !pending.is_empty() && until <= now + PAUSE_MAX),
                    Fail(_) => {
                        (3, is_at_limit || probes_since_failure > 1 || now < failed_at + 3 * PAUSE_MAX)
                    }
                };
                assert!(is_right, "seed {seed}: {decision:?}");
                seen[kind] += 1;
            }
        }
        assert!(seen.iter().all(|count| *count > 100), "{seen:?}");
    }
}
