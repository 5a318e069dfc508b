//! Whether this node gets too little CPU time for its share, while others have enough. This decision reads no clock.
//!
//! A node is *weak* if it waits for a CPU, while most other nodes use more CPU time than it gets, and wait far less.
//! The
//! comparison needs no count of requests. A node with a hot partition uses more than the others, and in an overload of
//! the whole cluster the others wait, too. So equal nodes are never weak.
//!
//! A weak node that has handed over looks healthy. It leads again only after a sign that it would keep up, or as a rare
//! trial.

use ringway_control::early_crashes::STEADY_AFTER;
use ringway_proxy::edge::CpuUse;

/// The node hands over if it was weak in this many of the last [`RECENT_CHECKS`].
const WEAK_CHECKS_MIN: u32 = 8;
const RECENT_CHECKS: u32 = 10;
/// A node that waits for a smaller share of the time has enough CPU time.
const SPARE_WAIT_PERCENT_MAX: u8 = 25;
/// Another node uses more CPU time if it uses this percentage of this node's.
const MORE_PERCENT: u64 = 110;
/// A use of CPU time has changed if it has become this factor higher or lower.
const CHANGE_FACTOR: u32 = 2;
/// The number of consecutive checks with a sign of recovery before the node leads again.
const RECOVERY_CHECKS: u32 = STEADY_AFTER.as_secs() as u32;
/// The number of checks after which the node leads again without such a sign, once it has enough CPU time.
const TRIAL_CHECKS: u32 = 1_800;

/// The caller must check once a second.
#[derive(Debug, Default)]
pub(super) struct Weakness {
    /// A bit for each recent check, which is set if the node was weak. The lowest bit is the last check.
    weak_checks: u32,
    handover: Option<Handover>,
}

#[derive(Debug)]
struct Handover {
    /// The CPU time of this node and of the others, when it handed over.
    own_millicores: u32,
    others_millicores: u32,
    checks: u32,
    recovered_checks: u32,
}

impl Weakness {
    /// Whether other nodes should lead this node's partitions. `is_moving`: the node takes part in an election or a move,
    /// which needs all CPU time that it gets.
    pub(super) fn check(&mut self, own: CpuUse, others: &[CpuUse], is_moving: bool) -> bool {
        if let Some(handover) = &mut self.handover {
            if handover.has_ended(own, others) {
                *self = Self::default();
            }
            return self.handover.is_some();
        }
        let is_weak = !is_moving && is_weak(own, others);
        self.weak_checks = (self.weak_checks << 1 | u32::from(is_weak)) % (1 << RECENT_CHECKS);
        if self.weak_checks.count_ones() >= WEAK_CHECKS_MIN {
            self.handover = Some(Handover {
                own_millicores: own.millicores,
                others_millicores: median_millicores(others).unwrap_or_default(),
                checks: 0,
                recovered_checks: 0,
            });
        }
        self.handover.is_some()
    }
}

impl Handover {
    fn has_ended(&mut self, own: CpuUse, others: &[CpuUse]) -> bool {
        let gets_more = own.millicores / CHANGE_FACTOR > self.own_millicores;
        let has_load_fallen =
            median_millicores(others).is_none_or(|median| median < self.others_millicores / CHANGE_FACTOR);
        let is_recovered = has_spare_time(own) && (gets_more || has_load_fallen);
        self.recovered_checks = if is_recovered { self.recovered_checks + 1 } else { 0 };
        self.checks = self.checks.saturating_add(1);
        self.recovered_checks >= RECOVERY_CHECKS || (self.checks >= TRIAL_CHECKS && has_spare_time(own))
    }
}

fn is_weak(own: CpuUse, others: &[CpuUse]) -> bool {
    let uses_more =
        |other: CpuUse| 100 * u64::from(other.millicores) > MORE_PERCENT * u64::from(own.millicores);
    let waits_less = |other: CpuUse| other.wait_percent < own.wait_percent / 2;
    let stronger = others.iter().filter(|other| waits_less(**other) && uses_more(**other));
    own.is_short() && 2 * stronger.count() > others.len()
}

fn has_spare_time(cpu_use: CpuUse) -> bool {
    cpu_use.wait_percent < SPARE_WAIT_PERCENT_MAX
}

fn median_millicores(nodes: &[CpuUse]) -> Option<u32> {
    let mut millicores: Vec<_> = nodes.iter().map(|node| node.millicores).collect();
    millicores.sort_unstable();
    millicores.get(millicores.len() / 2).copied()
}

#[cfg(test)]
mod tests;
