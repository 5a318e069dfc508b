//! Detects a disk that is slow or fails requests, a process that gets too little processor time, and a data port that is
//! blocked. Other owners then lead this node's partitions until it has recovered. A node that has crashed again and again
//! recovers in the same way. [`ringway_control::flapping`] has the rule for a link that comes and goes.

use std::collections::VecDeque;
use std::time::Duration;

use ringway_control::Impairment;
use ringway_control::early_crashes::STEADY_AFTER;
use ringway_proxy::edge::CpuUse;

use super::weakness::Weakness;

/// A batch that takes at least this long is slow: clients wait for seconds.
const SLOW_MIN: Duration = Duration::from_secs(2);
/// A batch that takes at least this long is slow if another owner stores entries in a fraction of the time. If all owners
/// are equally slow, none of them would lead better.
const SLOWER_MIN: Duration = Duration::from_millis(400);
/// How many times as long as at another owner a batch must take to be slow.
const SLOWER_FACTOR: u32 = 4;
/// A disk is busy, and not slower than others, if it completes this many batches of a check within [`SLOWER_MIN`]. In an
/// overload, some owner is always the last one.
const BUSY_BATCHES_MIN: u32 = 8;
/// A check without a batch of this duration or longer counts towards recovery.
const QUICK_MAX: Duration = Duration::from_millis(200);
/// A timer that fires this late shows that the process does not get the processor when it needs it.
const LATE_MIN: Duration = Duration::from_millis(150);
/// The number of consecutive checks with a slow batch or a late timer before the node counts as slow. Bursts of writes and
/// short stalls are no reason to move partitions. Checks without any batch do not count.
const SLOW_CHECKS: u32 = 10;
/// The number of consecutive checks with new failures before the store counts as failing.
const FAILING_CHECKS: u32 = 3;
/// The number of consecutive checks with a blocked data port before the node hands over. Clients wait meanwhile.
const BLOCKED_CHECKS: u32 = 2;
/// The number of consecutive good checks before a fault counts as over.
const RECOVERY_CHECKS: u32 = STEADY_AFTER.as_secs() as u32;
/// How many times [`RECOVERY_CHECKS`] may double. It doubles with each relapse, because a value that cannot be read is
/// requested again and again, so that its fault keeps returning.
const RELAPSES_MAX: u32 = 6;

/// The health of a node: of the disk under its store, and of its process. The caller must check it once a second.
#[derive(Debug, Default)]
pub(crate) struct DiskWatch {
    /// Start times of the batches in flight, oldest first. The store completes batches in this order.
    in_flight: VecDeque<Duration>,
    /// The longest duration of a batch since the last check.
    longest: Duration,
    /// The number of batches since the last check that took less than [`SLOWER_MIN`].
    timely_batches: u32,
    /// The greatest delay of a timer since the last check.
    latest_timer: Duration,
    /// The number of claims that were decided since the last check.
    decided_claims: u32,
    /// The number of failures at the last check.
    failures: u64,
    /// Whether other nodes cannot connect to the data port.
    is_data_port_blocked: bool,
    /// The last result of `weakness`.
    is_weak: bool,
    weakness: Weakness,
    slowness: Symptom,
    starvation: Symptom,
    failing: Symptom,
    blocked: Symptom,
    /// The process follows others that crashed soon after their start.
    crashing: Symptom,
}

impl DiskWatch {
    /// `starts_impaired`: whether the node has crashed so often that it must run for a while before it leads.
    pub(crate) fn new(starts_impaired: bool) -> Self {
        Self { crashing: Symptom { is_present: starts_impaired, ..Symptom::default() }, ..Self::default() }
    }

    /// Records that the store was given a batch.
    pub(crate) fn batch_started(&mut self, now: Duration) {
        self.in_flight.push_back(now);
    }

    /// Records that the store has completed the oldest batch.
    pub(crate) fn batch_finished(&mut self, now: Duration) {
        if let Some(since) = self.in_flight.pop_front() {
            let duration = now.saturating_sub(since);
            self.longest = self.longest.max(duration);
            self.timely_batches += u32::from(duration < SLOWER_MIN);
        }
    }

    /// Records how late a timer fired.
    pub(crate) fn timer_fired(&mut self, delay: Duration) {
        self.latest_timer = self.latest_timer.max(delay);
    }

    /// Records that this node has taken part in an election or a move.
    pub(crate) fn claim_decided(&mut self) {
        self.decided_claims += 1;
    }

    /// Records whether other nodes cannot connect to the data port.
    pub(crate) fn data_port_checked(&mut self, is_blocked: bool) {
        self.is_data_port_blocked = is_blocked;
    }

    /// Records the CPU time of this node and of others. Call it before each [`Self::check`].
    pub(crate) fn cpu_measured(&mut self, own: CpuUse, others: &[CpuUse]) {
        self.is_weak = self.weakness.check(own, others, self.decided_claims > 0);
    }

    /// The present fault, if there is one. `failures` is the total number of requests that the store has failed,
    /// `quickest_other` the time that the quickest other owner takes to store entries.
    pub(crate) fn check(
        &mut self,
        now: Duration,
        failures: u64,
        quickest_other: Option<Duration>,
    ) -> Option<Impairment> {
        let oldest = self.in_flight.front().map_or(Duration::ZERO, |since| now.saturating_sub(*since));
        let longest_finished = std::mem::take(&mut self.longest);
        let longest = longest_finished.max(oldest);
        let has_failed = std::mem::replace(&mut self.failures, failures) != failures;
        let is_busy = std::mem::take(&mut self.timely_batches) >= BUSY_BATCHES_MIN;
        let is_slower = longest >= SLOWER_MIN
            && !is_busy
            && quickest_other.is_some_and(|other| other.saturating_mul(SLOWER_FACTOR) <= longest);
        // A batch that began a moment ago says nothing yet.
        let is_inconclusive = longest_finished.is_zero() && oldest < SLOWER_MIN;
        let is_slow = if is_inconclusive && !self.slowness.is_present {
            false
        } else {
            self.slowness.check(longest >= SLOW_MIN || is_slower, longest < QUICK_MAX, SLOW_CHECKS)
        };
        let is_late = std::mem::take(&mut self.latest_timer) >= LATE_MIN;
        // A recovery takes all CPU time that a node gets. Handing partitions over would only add to that work.
        let is_recovering = std::mem::take(&mut self.decided_claims) > 0;
        let is_starved = self.starvation.check(is_late && !is_recovering, !is_late, SLOW_CHECKS);
        let is_failing = self.failing.check(has_failed, !has_failed, FAILING_CHECKS);
        let is_blocked = self.is_data_port_blocked;
        let is_blocked = self.blocked.check(is_blocked, !is_blocked, BLOCKED_CHECKS);
        // A process does not outlive its own crash, so the symptom only ends.
        let is_crashing = self.crashing.check(false, true, SLOW_CHECKS);
        // A process without CPU time is slow at its disk, too.
        let faults = [
            (is_failing, Impairment::StoreFails),
            (is_blocked, Impairment::DataPortBlocked),
            (is_starved || self.is_weak, Impairment::CpuStarved),
            (is_slow, Impairment::DiskSlow),
            (is_crashing, Impairment::CrashLoop),
        ];
        faults.into_iter().find_map(|(is_present, fault)| is_present.then_some(fault))
    }
}

/// A fault with hysteresis. The fault must last for some time before it counts, and must be absent for a longer time
/// before it is over.
#[derive(Debug, Default)]
struct Symptom {
    is_present: bool,
    /// The number of consecutive checks that contradict `is_present`.
    contradicting_checks: u32,
    /// The number of times that the fault has ended so far. After each time, the next end of the fault needs twice as
    /// many checks, up to a limit.
    relapses: u32,
}

impl Symptom {
    fn check(&mut self, is_bad: bool, is_good: bool, required_checks: u32) -> bool {
        let recovery_checks = RECOVERY_CHECKS * 2_u32.pow(self.relapses.min(RELAPSES_MAX));
        let (is_contradicting, required_checks) =
            if self.is_present { (is_good, recovery_checks) } else { (is_bad, required_checks) };
        self.contradicting_checks = if is_contradicting { self.contradicting_checks + 1 } else { 0 };
        if self.contradicting_checks >= required_checks {
            self.contradicting_checks = 0;
            self.relapses += u32::from(self.is_present);
            self.is_present = !self.is_present;
        }
        self.is_present
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: Duration = Duration::from_secs(3);
    const QUICK: Duration = Duration::from_millis(5);

    #[test]
    fn disk_counts_as_slow_after_several_slow_checks_until_enough_quick_ones() {
        let mut watch = DiskWatch::default();
        let mut now = Duration::from_secs(100);
        let mut is_slow = |duration: Duration| {
            watch.batch_started(now);
            watch.batch_finished(now + duration);
            now += Duration::from_secs(4);
            watch.check(now, 0, None) == Some(Impairment::DiskSlow)
        };
        // A stall that ends before the limit changes nothing.
        assert!((1..SLOW_CHECKS).all(|_| !is_slow(SLOW)) && !is_slow(QUICK));
        assert!((1..SLOW_CHECKS).all(|_| !is_slow(SLOW)) && is_slow(SLOW));
        assert!((1..RECOVERY_CHECKS).all(|_| is_slow(QUICK)), "one slow batch restarts the recovery");
        assert!(is_slow(SLOW), "one slow batch restarts the recovery");
        assert!((1..RECOVERY_CHECKS).all(|_| is_slow(QUICK)) && !is_slow(QUICK));
    }

    #[test]
    fn hanging_disk_write_counts_as_slow_at_every_check() {
        let mut watch = DiskWatch::default();
        watch.batch_started(Duration::ZERO);
        let faults = (1..60).map(|second| watch.check(Duration::from_secs(second), 0, None));
        // At the first check the batch is not slow yet.
        assert_eq!(faults.take_while(Option::is_none).count(), SLOW_CHECKS as usize);
    }

    /// The number of checks until a disk counts as slow that takes 800 ms for each batch, with a batch in every second
    /// check. `None`: it never does.
    fn checks_until_slow(quickest_other: Duration) -> Option<u32> {
        let mut watch = DiskWatch::default();
        (0..60).find(|second| {
            let now = Duration::from_secs((*second).into());
            if second % 2 == 0 {
                watch.batch_started(now);
                watch.batch_finished(now + Duration::from_millis(800));
            }
            watch.check(now + Duration::from_millis(900), 0, Some(quickest_other)).is_some()
        })
    }

    #[test]
    fn disk_counts_as_slow_if_the_disk_of_another_owner_is_much_faster() {
        assert_eq!(checks_until_slow(Duration::from_millis(20)), Some(2 * (SLOW_CHECKS - 1)));
        assert_eq!(checks_until_slow(Duration::from_millis(500)), None, "another owner would lead no better");
    }

    #[test]
    fn disk_with_a_queue_is_not_slow_while_many_of_its_batches_are_timely() {
        for (timely, expected) in [(BUSY_BATCHES_MIN - 1, true), (BUSY_BATCHES_MIN, false)] {
            let (mut watch, ms) = (DiskWatch::default(), Duration::from_millis);
            let is_slow = (0..60).map(Duration::from_secs).any(|now| {
                (0..50).for_each(|_| watch.batch_started(now));
                (0..50)
                    .for_each(|batch| watch.batch_finished(now + ms(if batch < timely { 300 } else { 800 })));
                watch.check(now + ms(900), 0, Some(ms(20))).is_some()
            });
            assert_eq!(is_slow, expected, "{timely} timely batches");
        }
    }

    #[test]
    fn disk_write_that_has_just_begun_does_not_reset_the_count_of_slow_checks() {
        let mut watch = DiskWatch::default();
        let ms = Duration::from_millis;
        // Each batch takes 800 ms, and begins 300 ms before a check.
        let is_slow = |round: u32| {
            let began = ms(700) + ms(2_000) * round;
            watch.batch_started(began);
            let before = watch.check(began + ms(300), 0, Some(ms(20)));
            watch.batch_finished(began + ms(800));
            before.or(watch.check(began + ms(1_300), 0, Some(ms(20)))).is_some()
        };
        assert_eq!((0..60).position(is_slow), Some(SLOW_CHECKS as usize - 1));
    }

    #[test]
    fn process_starved_of_cpu_time_counts_as_slow_until_its_timers_are_punctual() {
        let mut watch = DiskWatch::default();
        let mut checks_until = |is_slow: bool, delay: Duration| {
            let mut is_slow_now = || {
                watch.timer_fired(delay);
                watch.check(Duration::ZERO, 0, None).is_some()
            };
            (1..200).find(|_| is_slow_now() == is_slow)
        };
        assert_eq!(checks_until(true, Duration::from_millis(250)), Some(SLOW_CHECKS));
        assert_eq!(checks_until(false, Duration::from_millis(3)), Some(RECOVERY_CHECKS));
        assert_eq!(checks_until(true, Duration::from_millis(100)), None);
    }

    #[test]
    fn late_timers_during_a_recovery_are_no_starvation() {
        for checks_per_claim in 1..=SLOW_CHECKS {
            let mut watch = DiskWatch::default();
            for check in 0..100 {
                watch.timer_fired(Duration::from_millis(250));
                if check % checks_per_claim == 0 {
                    watch.claim_decided();
                }
                assert_eq!(
                    watch.check(Duration::ZERO, 0, None),
                    None,
                    "a claim in {checks_per_claim} checks"
                );
            }
        }
    }

    #[test]
    fn node_with_a_blocked_data_port_counts_as_impaired_after_a_few_checks() {
        let mut watch = DiskWatch::default();
        let mut checks_until = |is_impaired: bool, is_blocked: bool| {
            watch.data_port_checked(is_blocked);
            (1..200).find(|_| watch.check(Duration::ZERO, 0, None).is_some() == is_impaired)
        };
        assert_eq!(checks_until(true, true), Some(BLOCKED_CHECKS));
        assert_eq!(checks_until(false, false), Some(RECOVERY_CHECKS));
    }

    #[test]
    fn node_that_starts_impaired_recovers_after_enough_checks() {
        let checks = |starts_impaired: bool| {
            let mut watch = DiskWatch::new(starts_impaired);
            (0..100).take_while(|_| watch.check(Duration::ZERO, 0, None).is_some()).count()
        };
        assert_eq!((checks(false), checks(true)), (0, RECOVERY_CHECKS as usize - 1));
    }

    #[test]
    fn repeated_store_failures_lengthen_the_time_until_a_node_counts_as_healthy() {
        let mut watch = DiskWatch::default();
        let mut failures = 0;
        let mut checks_until = |is_failing: bool, fails: bool| {
            let mut checks = 1;
            while watch.check(Duration::ZERO, failures, None).is_some() != is_failing {
                failures += u64::from(fails);
                checks += 1;
            }
            checks
        };
        let first = [checks_until(true, true), checks_until(false, false)];
        let second = [checks_until(true, true), checks_until(false, false)];
        assert!(first[0] <= FAILING_CHECKS + 1 && second[0] <= FAILING_CHECKS + 1, "{first:?} {second:?}");
        assert!(second[1] > first[1] + RECOVERY_CHECKS / 2, "{first:?} {second:?}");
    }
}
