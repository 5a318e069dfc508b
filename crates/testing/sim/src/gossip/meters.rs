//! Measurements of durations and traffic. Nothing here judges a run.

use std::collections::BTreeMap;
use std::time::Duration;

use super::member::{MemberIndex, Note};
use super::views::Views;

texts! {
    /// A measured quantity. Durations are in seconds, and infinite if the end was not reached.
    pub enum Metric, name {
        /// From a crash until the first member considers the crashed one dead.
        Detection = "detection_s",
        /// From a crash until every healthy member knows of it.
        Told = "told_s",
        /// Number of healthy members that never learned of a crash, summed over all crashes.
        NeverTold = "never_told",
        /// From the first verdict that a member is dead until 99 % of the members know it.
        SpreadP99 = "spread_p99_s",
        /// Number of reports that violated [`super::checkers::MembershipRule::FalseDeath`].
        FalseDeaths = "false_deaths",
        /// Number of times a member began to consider a running one dead, with or without a fault. Each observer
        /// counts, not only the one that declared the death.
        LivingDeclared = "living_declared_dead",
        /// Bytes sent per member and second while nothing happens.
        IdleBytes = "idle_bytes_per_s",
        /// From setting a record until every member has it.
        Record = "record_s",
        /// From a burst of claims until the last member has all of them.
        BurstLast = "last_seconds",
        /// All that a member sends on average, from a burst until no member spreads a claim, in kB.
        BurstKilobytes = "kilobytes_per_member",
        /// Share of the received copies of claims that were not new.
        BurstRedundant = "redundant_percent",
        /// From the start of a new member until it knows all members and has all records.
        Joiner = "joiner_s",
        /// From the end of a cut until 99 % of the pairs consider each other alive.
        Heal99 = "heal_99_s",
        /// From the end of a cut until all pairs consider each other alive.
        HealAll = "heal_all_s",
        /// Bytes that the busiest member sent from the end of a cut until all pairs consider each other alive.
        HealBytes = "heal_bytes",
        /// From a restart until every member knows the new restart count.
        Accepted = "accepted_s",
        /// From the last fault until all members agree on which members are alive.
        Settled = "settled_s",
    }
}

/// Samples of one run or of several.
pub type Samples = BTreeMap<Metric, Vec<f64>>;

/// The smallest sample that this share of the samples does not exceed. Infinite samples come last. `None` without
/// samples.
#[must_use]
pub fn quantile(samples: &[f64], share: f64) -> Option<f64> {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    let at = (share * sorted.len() as f64).ceil() as usize;
    sorted.get(at.clamp(1, sorted.len().max(1)) - 1).copied()
}

/// The spread of one update through the group.
#[derive(Debug)]
struct Spreading {
    since: Duration,
    first_received: Option<Duration>,
    awaiting: Vec<bool>,
    remaining: usize,
    received_at: Vec<Duration>,
}

impl Spreading {
    fn new(since: Duration, awaiting: Vec<bool>) -> Self {
        let remaining = awaiting.iter().filter(|it| **it).count();
        Self { since, first_received: None, awaiting, remaining, received_at: Vec::with_capacity(remaining) }
    }

    fn received(&mut self, at: Duration, index: MemberIndex) {
        self.first_received.get_or_insert(at);
        if self.awaiting.get_mut(index as usize).is_some_and(std::mem::take) {
            self.remaining -= 1;
            self.received_at.push(at);
        }
    }

    fn remove(&mut self, index: MemberIndex) {
        self.remaining -= usize::from(self.awaiting.get_mut(index as usize).is_some_and(std::mem::take));
    }

    /// Seconds until the last member knew the update.
    fn duration(&self) -> f64 {
        let last = self.received_at.iter().max().copied().unwrap_or(self.since);
        if self.remaining > 0 { f64::INFINITY } else { last.saturating_sub(self.since).as_secs_f64() }
    }

    /// Seconds from when the first member knew the update until 99 % of the members knew it.
    fn spread_p99(&self) -> Option<f64> {
        let first = self.first_received?;
        let mut times: Vec<f64> = self.received_at.iter().map(|at| (*at - first).as_secs_f64()).collect();
        times.extend(std::iter::repeat_n(f64::INFINITY, self.remaining));
        quantile(&times, 0.99)
    }
}

#[derive(Debug)]
struct Healing {
    since: Duration,
    nearly_healed_at: Option<Duration>,
    sent_before: Vec<u64>,
}

/// All measurements in progress.
#[derive(Debug, Default)]
pub struct Meters {
    deaths: BTreeMap<MemberIndex, Spreading>,
    returns: BTreeMap<(MemberIndex, u64), Spreading>,
    records: BTreeMap<(u32, u64), Spreading>,
    joiners: BTreeMap<MemberIndex, Duration>,
    healing: Option<Healing>,
    settling: Option<Duration>,
    idle: Option<(Duration, u64)>,
    samples: Samples,
}

impl Meters {
    /// Adds a sample.
    pub fn add(&mut self, metric: Metric, sample: f64) {
        self.samples.entry(metric).or_default().push(sample);
    }

    /// Records that a process crashed. The members in `awaiting` must learn of it.
    pub fn died(&mut self, at: Duration, index: MemberIndex, awaiting: Vec<bool>) {
        self.deaths.insert(index, Spreading::new(at, awaiting));
    }

    /// Records that a process will be back at this time, with the restart count `generation`. The members in `awaiting`
    /// must learn of it.
    pub fn returned(&mut self, at: Duration, index: MemberIndex, generation: u64, awaiting: Vec<bool>) {
        self.returns.insert((index, generation), Spreading::new(at, awaiting));
    }

    /// Sets which members must learn the latest restart counts of these processes.
    pub(crate) fn await_returned(&mut self, members: &[MemberIndex], awaiting: &[bool]) {
        for ((index, _), spreading) in &mut self.returns {
            if members.contains(index) && spreading.awaiting.is_empty() {
                *spreading = Spreading::new(spreading.since, awaiting.to_vec());
            }
        }
    }

    /// Records that a record was set. The members in `awaiting` must receive it.
    pub(crate) fn record_set(&mut self, at: Duration, key: u32, version: u64, awaiting: Vec<bool>) {
        self.records.insert((key, version), Spreading::new(at, awaiting));
    }

    /// Seconds that the slowest record took to reach every member. Infinite while a member lacks a record.
    #[must_use]
    pub(crate) fn slowest_record(&self) -> f64 {
        self.records.values().map(Spreading::duration).fold(0.0, f64::max)
    }

    /// Records that a new member started.
    pub fn joined(&mut self, at: Duration, index: MemberIndex) {
        self.joiners.insert(index, at);
    }

    /// Records that all links work again. `sent_before`: the number of bytes that each member had sent by then.
    pub fn mended(&mut self, at: Duration, sent_before: Vec<u64>) {
        self.healing = Some(Healing { since: at, nearly_healed_at: None, sent_before });
    }

    /// Records that a fault began or ended. The time until agreement counts from here.
    pub fn disturbed(&mut self, at: Duration) {
        self.settling = Some(at);
    }

    /// Whether some members still disagree after a fault.
    #[must_use]
    pub(crate) fn is_settling(&self) -> bool {
        self.settling.is_some()
    }

    /// Records that an idle time starts. `sent`: the number of bytes that all members have sent so far.
    pub(crate) fn idle_begins(&mut self, at: Duration, sent: u64) {
        self.idle = Some((at, sent));
    }

    /// Records that the idle time ends.
    pub(crate) fn idle_ends(&mut self, at: Duration, sent: u64, members: usize) {
        if let Some((since, before)) = self.idle.take() {
            let member_seconds = (at - since).as_secs_f64() * members as f64;
            self.add(Metric::IdleBytes, (sent - before) as f64 / member_seconds);
        }
    }

    /// Records that a member reported a change of what it knows.
    pub(crate) fn on_note(&mut self, at: Duration, observer: MemberIndex, note: Note) {
        match note {
            Note::Dead(subject) => {
                if let Some(death) = self.deaths.get_mut(&subject) {
                    death.received(at, observer);
                }
            }
            Note::Up { index, generation } => {
                for (_, spreading) in self.returns.range_mut((index, 0)..=(index, generation)) {
                    spreading.received(at, observer);
                }
            }
            Note::Record { key, version } => {
                for (_, spreading) in self.records.range_mut((key, 0)..=(key, version)) {
                    spreading.received(at, observer);
                }
            }
            Note::Suspect(_) | Note::Expired(_) | Note::Left(_) | Note::Synced => {}
        }
    }

    /// Records that a process ended, so that no measurement waits for it any longer.
    pub fn stopped(&mut self, index: MemberIndex) {
        self.deaths.values_mut().for_each(|it| it.remove(index));
        self.returns.values_mut().for_each(|it| it.remove(index));
        self.records.values_mut().for_each(|it| it.remove(index));
        self.joiners.remove(&index);
    }

    /// New members that do not know everything yet.
    #[must_use]
    pub fn joining(&self) -> Vec<MemberIndex> {
        self.joiners.keys().copied().collect()
    }

    /// Records that a new member knows everything.
    pub(crate) fn caught_up(&mut self, at: Duration, index: MemberIndex) {
        if let Some(since) = self.joiners.remove(&index) {
            self.add(Metric::Joiner, (at - since).as_secs_f64());
        }
    }

    /// Checks the views: how far a group has healed after a cut, and whether all members agree.
    pub fn sample(&mut self, at: Duration, views: &Views, sent: impl Fn(MemberIndex) -> u64) {
        if let Some(since) = self.settling
            && views.is_accurate()
        {
            self.settling = None;
            self.add(Metric::Settled, at.saturating_sub(since).as_secs_f64());
        }
        let Some(healing) = self.healing.as_mut() else { return };
        let since = healing.since;
        if healing.nearly_healed_at.is_none() && views.share() >= 0.99 {
            healing.nearly_healed_at = Some(at);
            self.samples.entry(Metric::Heal99).or_default().push((at - since).as_secs_f64());
        }
        if views.wrong_pairs().0 == 0 {
            let before = healing.sent_before.iter().enumerate();
            let maximum =
                before.map(|(index, before)| sent(index as MemberIndex).saturating_sub(*before)).max();
            self.healing = None;
            self.add(Metric::HealAll, (at - since).as_secs_f64());
            self.add(Metric::HealBytes, maximum.unwrap_or(0) as f64);
        }
    }

    /// Ends all measurements. Those that are not complete become infinite.
    #[must_use]
    pub fn finish(mut self) -> Samples {
        for death in std::mem::take(&mut self.deaths).into_values() {
            let first = death.first_received.map_or(f64::INFINITY, |at| (at - death.since).as_secs_f64());
            self.add(Metric::Detection, first);
            self.add(Metric::Told, death.duration());
            self.add(Metric::NeverTold, death.remaining as f64);
            if let Some(spread) = death.spread_p99() {
                self.add(Metric::SpreadP99, spread);
            }
        }
        for spreading in std::mem::take(&mut self.returns).into_values() {
            self.add(Metric::Accepted, spreading.duration());
        }
        for record in std::mem::take(&mut self.records).into_values() {
            self.add(Metric::Record, record.duration());
        }
        for _ in std::mem::take(&mut self.joiners) {
            self.add(Metric::Joiner, f64::INFINITY);
        }
        if let Some(healing) = self.healing.take() {
            if healing.nearly_healed_at.is_none() {
                self.add(Metric::Heal99, f64::INFINITY);
            }
            self.add(Metric::HealAll, f64::INFINITY);
        }
        if self.settling.take().is_some() {
            self.add(Metric::Settled, f64::INFINITY);
        }
        self.samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    #[test]
    fn quantiles_include_infinite_samples() {
        assert_eq!(quantile(&[], 0.5), None);
        assert_eq!(quantile(&[3.0, 1.0, 2.0], 0.5), Some(2.0));
        assert_eq!(quantile(&[1.0, f64::INFINITY, 2.0], 0.99), Some(f64::INFINITY));
        let hundred: Vec<f64> = (1..=100).map(f64::from).collect();
        assert_eq!((quantile(&hundred, 0.99), quantile(&hundred, 1.0)), (Some(99.0), Some(100.0)));
    }

    #[test]
    fn crash_propagation_time_ends_when_every_running_member_is_informed() {
        let mut meters = Meters::default();
        meters.died(S(10), 3, vec![true, true, true, false, false]);
        meters.on_note(S(14), 4, Note::Dead(3));
        meters.on_note(S(15), 0, Note::Dead(3));
        meters.on_note(S(16), 1, Note::Dead(3));
        meters.stopped(2);
        let samples = meters.finish();
        assert_eq!(samples[&Metric::Detection], [4.0]);
        assert_eq!(samples[&Metric::Told], [6.0]);
        assert_eq!(samples[&Metric::NeverTold], [0.0]);
    }

    #[test]
    fn update_missed_by_one_member_has_an_infinite_propagation_time() {
        let mut meters = Meters::default();
        meters.died(S(10), 2, vec![true, true, false]);
        meters.record_set(S(10), 5, 2, vec![true, false, true]);
        meters.on_note(S(11), 0, Note::Dead(2));
        meters.on_note(S(11), 0, Note::Record { key: 5, version: 1 });
        meters.on_note(S(12), 0, Note::Record { key: 5, version: 3 });
        let samples = meters.finish();
        assert_eq!(
            (&samples[&Metric::Told][..], &samples[&Metric::NeverTold][..]),
            (&[f64::INFINITY][..], &[1.0][..])
        );
        assert_eq!(samples[&Metric::Record], [f64::INFINITY]);
    }

    #[test]
    fn metric_names_are_unique() {
        let names: std::collections::BTreeSet<_> = Metric::ALL.iter().map(|metric| metric.name()).collect();
        assert_eq!(names.len(), Metric::ALL.len());
    }
}
