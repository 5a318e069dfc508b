//! Bursts of claims, as after a crash or a drain: their scenarios, and what a burst costs.

use std::time::Duration;

use super::links::{FAIR, LinkConditions};
use super::member::Member;
use super::meters::Metric;
use super::scenario::{MembershipAction, MembershipScenario, MembershipTarget};
use super::world::MembershipWorld;

/// Number of members that set the claims of a burst together.
pub(super) const SOURCES: usize = 16;
/// With key and version, such a record takes 101 bytes, like a claim of three owners with names of ten bytes.
pub(super) const CLAIM_VALUE_BYTES: usize = 92;
/// Time between two checks whether a burst has ended.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a measurement ends, and the network loses no more datagrams.
const DURATION_MAX: Duration = Duration::from_secs(30);

/// A burst of claims, and the faults that it meets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Burst {
    /// Number of claims.
    pub claims: usize,
    /// Share of the datagrams that are lost, in percent.
    pub lost_percent: u32,
    /// Share of the members that crash in the moment before the burst, in percent.
    pub gone_percent: usize,
}

impl Burst {
    /// 512 claims in a healthy group.
    pub(crate) const HEALTHY: Self = Self { claims: 512, lost_percent: 0, gone_percent: 0 };

    /// The scenario that plays this burst.
    #[must_use]
    pub fn scenario(self, name: &str, about: &'static str) -> MembershipScenario {
        let mut scenario = MembershipScenario::new(name, about);
        if self.gone_percent > 0 {
            let gone = MembershipTarget::Percent(self.gone_percent);
            scenario = scenario.at(Duration::ZERO, MembershipAction::Crash(gone));
        }
        scenario = scenario.at(Duration::ZERO, MembershipAction::Claims(self.claims));
        if self.lost_percent > 0 {
            scenario.conditions = LinkConditions { loss_ppm: self.lost_percent * 10_000, ..FAIR };
            scenario = scenario.at(DURATION_MAX, MembershipAction::Weather(FAIR));
        }
        scenario
    }
}

pub(super) fn scenarios() -> [MembershipScenario; 3] {
    let burst = Burst::HEALTHY;
    [
        burst.scenario("claim-burst", "16 members set 512 claims at once"),
        Burst { lost_percent: 10, ..burst }
            .scenario("claim-burst-loss", "512 claims, while a tenth of all datagrams is lost"),
        Burst { gone_percent: 10, ..burst }
            .scenario("claim-burst-crash", "512 claims, just after a tenth of all members has crashed"),
    ]
}

/// The measurement of the only burst of a run.
#[derive(Debug, Clone, Copy)]
pub(super) struct BurstMeter {
    started_at: Duration,
    bytes_before: u64,
}

impl BurstMeter {
    pub(super) fn start(world: &MembershipWorld) -> Self {
        Self { started_at: world.now, bytes_before: world.sent_bytes_of_all() }
    }

    /// Adds the figures once all members have all claims and send none of them. Returns whether it did.
    pub(super) fn try_finish(self, world: &mut MembershipWorld) -> bool {
        let members = || world.up().filter_map(|index| world.member(index));
        let last = world.meters.slowest_record();
        let is_spreading = last.is_infinite() || members().any(Member::is_spreading_records);
        if is_spreading && world.now < self.started_at + DURATION_MAX {
            return false;
        }
        let bytes = (world.sent_bytes_of_all() - self.bytes_before) as f64 / members().count() as f64;
        let received: u64 = members().map(|member| member.stats().records_received).sum();
        let redundant: u64 = members().map(|member| member.stats().records_redundant).sum();
        world.meters.add(Metric::BurstLast, last);
        world.meters.add(Metric::BurstKilobytes, bytes / 1_000.0);
        world.meters.add(Metric::BurstRedundant, 100.0 * redundant as f64 / received.max(1) as f64);
        true
    }
}
