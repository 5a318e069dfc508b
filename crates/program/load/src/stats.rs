//! Counts and latencies of the requests of a run.

use std::collections::BTreeMap;

use crate::clock::SECOND;
use crate::cost::Periods;
use crate::histogram::Histogram;
use crate::lateness::Lateness;
use crate::moves::Sightings;
use crate::outcome::{Method, Outcome, TIMEOUT};

/// Maximum number of kinds of errors that are counted separately. Further ones are counted as `other`.
const KINDS_MAX: usize = 64;
/// Maximum number of servers that are counted separately.
pub(crate) const SERVERS_MAX: usize = 256;
/// The name under which further servers are counted.
pub(crate) const OTHER_SERVERS: &str = "others";
/// The name for responses that lack the header.
pub(crate) const UNNAMED_SERVER: &str = "(no header)";
/// A hash replaces the rest of a server's name after this many characters.
const SERVER_NAME_CHARS_MAX: usize = 64;

/// A phase of the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Before the load, every key is read once for the audit, and written once with `--preload`.
    Preparation,
    Warmup,
    /// The measured phase. Percentiles, errors and objectives refer to it.
    Load,
    /// After the load, the audit reads every key again.
    FinalReads,
}

impl Phase {
    /// The name in reports.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Preparation => "preparation",
            Self::Warmup => "warmup",
            Self::Load => "load",
            Self::FinalReads => "final_reads",
        }
    }
}

/// Counts of one phase, method or second.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tally {
    pub(crate) requests: u64,
    pub(crate) ok: u64,
    pub(crate) errors: u64,
    /// Latency of successful requests, from their scheduled time.
    pub(crate) latency: Histogram,
}

impl Tally {
    fn count(&mut self, ns: u64, is_ok: bool) {
        self.requests += 1;
        if is_ok {
            self.ok += 1;
            self.latency.record(ns);
        } else {
            self.errors += 1;
        }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.ok += other.ok;
        self.errors += other.errors;
        self.latency.add(&other.latency);
    }
}

/// The requests that were due in one second.
#[derive(Debug, Clone, Default)]
pub(crate) struct DueSecond {
    pub(crate) tally: Tally,
    /// Number of successful reads, and of those that found no value.
    pub(crate) reads: u64,
    pub(crate) misses: u64,
    /// The time at which the last of the requests ended.
    pub(crate) last_end: u64,
}

/// The successful responses that arrived in one second.
#[derive(Debug, Clone, Default)]
pub(crate) struct Responses {
    pub(crate) count: u64,
    /// By the number of the server, if responses name it.
    pub(crate) by_server: Vec<u64>,
}

/// A request that has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Finished<'r> {
    pub(crate) phase: Phase,
    pub(crate) due: u64,
    pub(crate) answered: u64,
    /// The wait without the generator's lateness.
    pub(crate) net_wait: u64,
    pub(crate) method: Method,
    pub(crate) key: u32,
    pub(crate) outcome: &'r Outcome,
    /// The value of the response's header that names the server.
    pub(crate) server: Option<&'r str>,
}

/// All counts of a run.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    pub(crate) phases: BTreeMap<Phase, Tally>,
    pub(crate) lateness: Lateness,
    /// The measured phase, with the net waits as latencies.
    pub(crate) without_lateness: Tally,
    /// By method, in the measured phase.
    pub(crate) methods: BTreeMap<Method, Tally>,
    /// Number of errors by kind, in the measured phase.
    pub(crate) kinds: BTreeMap<String, u64>,
    /// The waits of the failed requests of the measured phase. A timeout counts as endless.
    pub(crate) failed_waits: Histogram,
    /// By second of the schedule, from the first arrival on, warm-up included.
    pub(crate) seconds: Vec<DueSecond>,
    /// By the second in which the response arrived, from the first arrival on.
    pub(crate) responses: Vec<Responses>,
    /// The number of each server that a response has named.
    pub(crate) servers: BTreeMap<String, u16>,
    /// The successful responses to the requests of the measured phase, by the number of the server.
    pub(crate) measured_by_server: Vec<u64>,
    pub(crate) sightings: Sightings,
    /// `None` in a run without actions, and before the first arrival.
    pub(crate) periods: Option<Periods>,
    /// Number of writes and deletes of the whole run with an unknown outcome.
    pub(crate) unknown: u64,
    /// Number of reads of the measured phase that found no value.
    pub(crate) absent: u64,
    /// Number of conditional writes of the measured phase whose condition did not hold.
    pub(crate) unmet: u64,
    /// Read-modify-writes whose read gave no condition for the write.
    pub(crate) unwritten: u64,
    /// Number of keys that were replaced by another one, because the audit had paused them.
    pub(crate) redrawn: u64,
    /// Number of keys that the load has taken from a file in order, warm-up included.
    pub(crate) lines_taken: u64,
    /// Time of the first arrival.
    pub(crate) begin: u64,
    /// Time at which the schedule and its last request had ended.
    pub(crate) ended: u64,
    /// Length of the measured phase until its schedule and its last request have ended, in nanoseconds.
    pub(crate) measured_ns: u64,
}

impl Stats {
    /// Counts a finished request.
    pub(crate) fn count(&mut self, request: &Finished<'_>) {
        let Finished { phase, due, answered, method, outcome, .. } = *request;
        let is_ok = !matches!(outcome, Outcome::Failed { .. });
        let ns = answered.saturating_sub(due);
        self.phases.entry(phase).or_default().count(ns, is_ok);
        if let Outcome::Failed { unknown: true, .. } = outcome
            && method != Method::Read
        {
            self.unknown += 1;
        }
        // Otherwise the keys that move to a server without the header would be left out.
        let unnamed = (!self.servers.is_empty()).then_some(UNNAMED_SERVER);
        let server = request.server.or(unnamed).filter(|_| is_ok).map(|name| self.server_number(name));
        if let Some(server) = server.filter(|_| phase != Phase::FinalReads) {
            let period = self.periods.as_ref().map_or(0, |periods| periods.of_request(due, answered));
            self.sightings.see(period, request.key, server, due);
        }
        if matches!(phase, Phase::Warmup | Phase::Load) {
            self.count_by_second(request, is_ok, server);
        }
        if phase != Phase::Load {
            return;
        }
        if let Some(server) = server {
            *grown_to(&mut self.measured_by_server, usize::from(server)) += 1;
        }
        // The service has not caused a timeout if the generator was late for most of the wait.
        let has_timed_out = matches!(outcome, Outcome::Failed { kind, .. } if kind.starts_with(TIMEOUT));
        if !has_timed_out || request.net_wait >= ns / 2 {
            self.periods.iter_mut().for_each(|periods| periods.count(request));
            self.without_lateness.count(request.net_wait, is_ok);
        }
        self.methods.entry(method).or_default().count(ns, is_ok);
        match outcome {
            Outcome::Done => {}
            Outcome::Absent => self.absent += 1,
            Outcome::Unmet => self.unmet += 1,
            Outcome::Failed { kind, .. } => {
                self.failed_waits.record(if has_timed_out { u64::MAX } else { ns });
                let is_listed = self.kinds.contains_key(kind) || self.kinds.len() < KINDS_MAX;
                let kind = if is_listed { kind.clone() } else { "other".to_owned() };
                *self.kinds.entry(kind).or_default() += 1;
            }
        }
    }

    fn count_by_second(&mut self, request: &Finished<'_>, is_ok: bool, server: Option<u16>) {
        let [due, answered] =
            [request.due, request.answered].map(|time| (time.saturating_sub(self.begin) / SECOND) as usize);
        let second = grown_to(&mut self.seconds, due);
        second.tally.count(request.answered.saturating_sub(request.due), is_ok);
        second.reads += u64::from(is_ok && request.method == Method::Read);
        second.misses += u64::from(*request.outcome == Outcome::Absent);
        second.last_end = second.last_end.max(request.answered);
        if is_ok {
            let responses = grown_to(&mut self.responses, answered);
            responses.count += 1;
            server.inspect(|server| *grown_to(&mut responses.by_server, usize::from(*server)) += 1);
        }
    }

    /// After a retry, nginx lists the servers that it has tried. The last one has responded.
    fn server_number(&mut self, header: &str) -> u16 {
        let last = header.rsplit(',').next().and_then(|last| last.rsplit(" : ").next()).unwrap_or(header);
        let mut name: String = last.trim().chars().filter(|c| !c.is_control()).collect();
        if let Some((cut, _)) = name.char_indices().nth(SERVER_NAME_CHARS_MAX) {
            let hash = name.bytes().fold(0, |hash, byte| ringway_base::mix(hash ^ u64::from(byte)));
            name.replace_range(cut.., &format!("…{:08x}", hash as u32));
        }
        let count = self.servers.len();
        let is_listed = count < SERVERS_MAX || self.servers.contains_key(&name);
        *self.servers.entry(if is_listed { name } else { OTHER_SERVERS.to_owned() }).or_insert(count as u16)
    }

    /// The number of measured requests that waited longer than `ns`, if they are over 1 %. Earlier failures are left
    /// out, because they would make a broken service look fast.
    pub(crate) fn slow_beyond_p99(&self, ns: u64) -> Option<u64> {
        let (successes, failures) =
            (&self.phases.get(&Phase::Load)?.latency, self.failed_waits.count_above(ns));
        let slow = successes.count_above(ns) + failures;
        (100 * slow > successes.count() + failures).then_some(slow)
    }

    /// Numbers of requests and errors so far, in warm-up and measured phase.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let counts = |phase| self.phases.get(&phase).map_or((0, 0), |tally| (tally.requests, tally.errors));
        let (warmup, load) = (counts(Phase::Warmup), counts(Phase::Load));
        (warmup.0 + load.0, warmup.1 + load.1)
    }
}

/// The element at an index, after the vector has grown to contain it.
pub(crate) fn grown_to<T: Default>(list: &mut Vec<T>, index: usize) -> &mut T {
    if list.len() <= index {
        list.resize_with(index + 1, T::default);
    }
    &mut list[index]
}

#[cfg(test)]
mod tests {
    use super::*;

    impl<'r> Finished<'r> {
        pub(crate) fn read(due: u64, answered: u64, outcome: &'r Outcome) -> Self {
            let (phase, method, net_wait) = (Phase::Load, Method::Read, answered - due);
            Self { phase, due, answered, net_wait, method, key: 0, outcome, server: None }
        }
    }

    fn finished(due: u64, answered: u64, outcome: &Outcome) -> Finished<'_> {
        Finished { method: Method::Write, ..Finished::read(due, answered, outcome) }
    }

    #[test]
    fn timeout_by_the_generators_lateness_is_an_error_only_of_the_whole_run() {
        for (is_sent, net_wait, errors) in
            [(false, 0, 0), (true, SECOND / 9, 0), (true, SECOND - 9, 1), (false, SECOND, 1)]
        {
            let mut stats = Stats { periods: Some(Periods::new(0)), ..Stats::default() };
            stats.count(&Finished {
                net_wait,
                ..Finished::read(0, SECOND, &crate::outcome::timeout(is_sent))
            });
            assert_eq!((stats.totals(), stats.without_lateness.errors), ((1, 1), errors));
            assert_eq!(stats.periods.unwrap().baseline().errors, errors);
        }
    }

    #[test]
    fn server_is_the_last_one_that_a_header_lists_and_their_number_is_bounded() {
        let mut stats = Stats::default();
        let numbers = ["s1", "s2, s1", "s2 : s1", "s1\x1b"].map(|name| stats.server_number(name));
        assert_eq!(numbers, [0; 4]);
        assert_eq!(["1", "2", "1"].map(|end| stats.server_number(&("ä".repeat(80) + end))), [1, 2, 1]);
        (0..1_000).for_each(|number| _ = stats.server_number(&number.to_string()));
        assert_eq!((stats.servers.len(), stats.servers[OTHER_SERVERS]), (SERVERS_MAX + 1, 256));
    }

    #[test]
    fn errors_beyond_the_maximum_number_of_kinds_count_as_other() {
        let mut stats = Stats::default();
        for n in 0..KINDS_MAX + 5 {
            let outcome = Outcome::Failed { kind: format!("kind {n}"), unknown: true };
            stats.count(&finished(1, 2, &outcome));
        }
        assert_eq!((stats.kinds.len(), stats.kinds["other"], stats.unknown), (KINDS_MAX + 1, 5, 69));
    }

    #[test]
    fn latency_counts_at_the_scheduled_time_and_throughput_at_the_response() {
        let mut stats = Stats { begin: 5, ..Stats::default() };
        stats.count(&finished(5 + SECOND, 5 + 4 * SECOND, &Outcome::Done));
        assert_eq!(stats.seconds.len(), 2);
        assert_eq!(stats.seconds[1].tally.latency.max().as_secs(), 3);
        assert_eq!(Vec::from_iter(stats.responses.iter().map(|second| second.count)), [0, 0, 0, 0, 1]);
        assert_eq!(stats.totals(), (1, 0));
    }

    #[test]
    fn timeouts_and_slow_failures_count_against_the_p99_and_fast_failures_do_not() {
        for (kind, seconds, failures, slow) in [
            ("timeout", 20, 2, Some(3)),
            ("timeout before it was sent", 0, 2, Some(3)),
            ("504", 15, 2, Some(3)),
            ("504", 15, 1, None),
            ("503", 0, 500, None),
        ] {
            let (mut stats, failed) =
                (Stats::default(), Outcome::Failed { kind: kind.to_owned(), unknown: false });
            (0..198).for_each(|_| stats.count(&finished(0, 1, &Outcome::Done)));
            stats.count(&finished(0, 2 * SECOND, &Outcome::Done));
            (0..failures).for_each(|_| stats.count(&finished(0, seconds * SECOND, &failed)));
            assert_eq!(stats.slow_beyond_p99(SECOND), slow, "{failures} of {kind}");
        }
    }

    #[test]
    fn response_without_the_header_is_from_a_server_of_its_own_once_others_have_one() {
        let (mut stats, outcome) = (Stats::default(), &Outcome::Done);
        let counts = [None, Some("a"), None].map(|server| {
            stats.count(&Finished { server, ..Finished::read(0, 1, outcome) });
            stats.servers.len()
        });
        assert_eq!(counts, [0, 1, 2]);
    }
}
