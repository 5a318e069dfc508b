//! Routers in front of one model node, in steps of a millisecond.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::*;

const SEEDS: u64 = 24;
const HOT: Partition = Partition(7);
/// A later response is of no use to its client.
const PATIENCE_MS: u64 = 2_000;

/// The conditions of one millisecond. Loads are multiples of the node's rate.
#[derive(Clone, Copy, Default)]
struct Moment {
    load: f64,
    hot_load: f64,
    held_load: f64,
    is_paused: bool,
    /// The time of a response without a queue.
    delay_ms: u64,
    upload_ms: u64,
    /// Responses leave at multiples of this time.
    commit_ms: u64,
    /// Another limit on the open requests of each worker.
    open_max: Option<u32>,
}

#[derive(Clone, Copy)]
struct Request {
    at: u64,
    uploaded_at: u64,
    worker: usize,
    partition: Partition,
}

struct Run {
    per_second: u64,
    /// With the times of their responses.
    served: Vec<(Request, u64)>,
    refused: Vec<Request>,
}

fn load(load: f64) -> Moment {
    Moment { load, ..Moment::default() }
}

fn run(seed: u64, end_ms: u64, moment_at: impl Fn(u64) -> Moment) -> Run {
    run_with(AdmissionControl::default(), seed, end_ms, moment_at)
}

/// The seed chooses the node's rate, the numbers of routers and of their workers, and the arrivals.
fn run_with(control: AdmissionControl, seed: u64, end_ms: u64, moment_at: impl Fn(u64) -> Moment) -> Run {
    let mut state = seed;
    let mut below = move |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    };
    let (per_second, ms) = (600 + below(3_000), Duration::from_millis);
    let workers_per_router = [1, 8, 32][seed as usize / 4 % 3];
    let routers = (0..1 << (seed % 4)).map(|_| ProcessAdmission::default());
    let processes = routers.flat_map(|process| vec![process; workers_per_router]);
    let mut workers: Vec<_> =
        processes.map(|process| WorkerAdmission::new(control.clone(), process)).collect();
    let routers = (0..1 << (seed % 4)).map(|_| RouterClients::default());
    let mut clients: Vec<_> =
        routers.flat_map(|router| vec![router; workers_per_router]).map(WorkerClients::new).collect();
    let mut open = vec![0; workers.len()];
    let mut run = Run { per_second, served: Vec::new(), refused: Vec::new() };
    let (mut queue, mut responses) = (VecDeque::new(), BTreeMap::<u64, Vec<Request>>::new());
    for at in 0..end_ms {
        let moment = moment_at(at);
        for (load, is_hot, is_new) in
            [(moment.hot_load, true, true), (moment.load, false, true), (moment.held_load, false, false)]
        {
            for _ in 0..((load * per_second as f64) as u64 + below(1_000)) / 1_000 {
                let partition = if is_hot { HOT } else { Partition(8 + below(200) as u32) };
                let worker = below(workers.len() as u64) as usize;
                let request = Request { at, uploaded_at: at + moment.upload_ms, worker, partition };
                let is_full = moment.open_max.is_some_and(|max| open[worker] >= max);
                if is_full {
                    workers[worker].record_full();
                }
                clients[worker].record_request(|| false);
                if workers[worker].admits(partition, || ms(at)) && !is_full {
                    workers[worker].begin(partition, is_new);
                    open[worker] += 1;
                    queue.push_back(request);
                } else {
                    run.refused.push(request);
                }
            }
        }
        for _ in 0..if moment.is_paused { 0 } else { (per_second + below(1_000)) / 1_000 } {
            let due = (at + moment.delay_ms).next_multiple_of(moment.commit_ms.max(1));
            if queue.front().is_some_and(|request| request.uploaded_at <= at) {
                responses.entry(due).or_default().extend(queue.pop_front());
            }
        }
        for request in responses.remove(&at).unwrap_or_default() {
            let (upload, wait) = (ms(request.uploaded_at - request.at), ms(at - request.uploaded_at));
            open[request.worker] -= 1;
            workers[request.worker].end(request.partition);
            let times = ServiceTimes { upload, wait };
            workers[request.worker].record_service_of(&mut clients[request.worker], ms(at), times);
            run.served.push((request, at));
        }
    }
    run
}

impl Run {
    /// The timely responses of this time, in percent of the node's rate.
    fn served_percent(&self, time: Range<u64>) -> u64 {
        let timely =
            self.served.iter().filter(|(it, at)| time.contains(at) && at - it.uploaded_at <= PATIENCE_MS);
        timely.count() as u64 * 100_000 / (time.end - time.start) / self.per_second
    }

    fn longest_ms(&self, from: u64) -> u64 {
        self.served.iter().filter(|(it, _)| it.at >= from).map(|(it, at)| at - it.at).max().unwrap()
    }

    fn last_refusal(&self) -> Option<u64> {
        self.refused.last().map(|request| request.at)
    }
}

#[test]
fn overloaded_node_serves_at_its_rate_and_refusals_end_with_the_overload() {
    for (seed, factor) in (0..SEEDS).flat_map(|seed| [1.3, 2.0, 4.0, 7.0].map(|factor| (seed, factor))) {
        let run = run(seed, 12_000, |at| load(if (1_000..9_000).contains(&at) { factor } else { 0.7 }));
        let found =
            (run.served_percent(1_000..9_000), run.longest_ms(0), run.longest_ms(7_000), run.last_refusal());
        // Until it goes on, a flood looks like the start of clients that wait. The largest one adds 2 s in that time.
        let longest_ms_max = if factor > 4.0 { 2_200 } else { PATIENCE_MS };
        assert!(
            matches!(found, (95.., _, ..=700, Some(8_000..10_000))) && found.1 <= longest_ms_max,
            "seed {seed}, factor {factor}: {found:?}"
        );
    }
}

#[test]
fn backlog_that_does_not_keep_growing_causes_no_refusal() {
    type Trouble = (&'static str, fn(u64) -> Moment);
    let troubles: [Trouble; 11] = [
        ("two seconds of work at once", |at| load(if at == 0 { 2_000.0 } else { 0.7 })),
        ("a peak of 200 ms", |at| load(if at < 200 { 3.0 } else { 0.7 })),
        ("a pause", |at| Moment { is_paused: at < 3_000, ..load(0.7) }),
        ("a slow start after a pause", |at| Moment {
            is_paused: at < 2_000 || (at < 4_000 && at % 3 > 0),
            ..load(0.7)
        }),
        ("a pause each second", |at| Moment { is_paused: at % 1_000 < 250, ..load(0.7) }),
        ("a third of the rate", |at| Moment { is_paused: at < 3_000 && at % 3 > 0, ..load(0.7) }),
        ("a failover", |at| Moment { held_load: if at < 500 { 4.0 } else { 0.0 }, ..load(0.7) }),
        ("the share of a lost node, at half of the rate", |at| Moment {
            is_paused: at < 3_000 && at % 2 > 0,
            ..load(if at < 3_000 { 0.95 } else { 0.7 })
        }),
        ("a distant quorum", |_| Moment { delay_ms: 400, ..load(0.7) }),
        ("a slow disk", |_| Moment { delay_ms: 800, commit_ms: 800, ..load(0.7) }),
        ("slow clients", |_| Moment { upload_ms: 3_000, delay_ms: 100, ..load(0.7) }),
    ];
    for (seed, (name, trouble)) in (0..SEEDS).flat_map(|seed| troubles.map(|it| (seed, it))) {
        let run = run(seed, 18_000, |at| at.checked_sub(8_000 + seed * 37).map_or(load(0.7), trouble));
        assert_eq!(run.refused.len(), 0, "seed {seed}: {name}");
    }
}

#[test]
fn node_that_stays_too_slow_for_its_usual_load_is_overloaded() {
    for (seed, divisor) in (0..SEEDS).flat_map(|seed| [2, 3].map(|divisor| (seed, divisor))) {
        let run = run(seed, 30_000, |at| Moment { is_paused: at > 6_000 && at % divisor > 0, ..load(0.7) });
        let found = (run.refused[0].at, run.served_percent(22_000..30_000) * divisor, run.longest_ms(22_000));
        assert!(matches!(found, (10_000..13_500, 90.., ..=1_000)), "seed {seed}, 1/{divisor}: {found:?}");
    }
}

#[test]
fn routers_keep_the_wait_short_in_a_long_overload_with_pauses() {
    for seed in 0..SEEDS {
        let run = run(seed, 40_000, |at| Moment { is_paused: at % 5_000 > 4_500, ..load(3.0) });
        let found = (run.served_percent(0..40_000), run.longest_ms(5_000));
        assert!(matches!(found, (85.., ..=PATIENCE_MS)), "seed {seed}: {found:?}");
    }
}

#[test]
fn hot_partition_gets_the_refusals_and_the_others_are_served() {
    for seed in 0..SEEDS {
        let run = run(seed, 8_000, |_| Moment { hot_load: 3.0, ..load(0.3) });
        let others = run.refused.iter().filter(|it| it.at >= 3_000 && it.partition != HOT).count() as u64;
        let found = (others * 1_000 / (run.per_second * 5 * 3), run.served_percent(0..8_000));
        assert!(
            matches!(found, (0, 95..)),
            "seed {seed}: percent of refused others and of service: {found:?}"
        );
    }
}

#[test]
fn node_that_is_slow_without_a_queue_keeps_its_rate_in_overload() {
    for seed in 0..SEEDS {
        let distant = run(seed, 6_000, |_| Moment { delay_ms: 300, ..load(2.0) });
        let slowed =
            run(seed, 35_000, |at| Moment { delay_ms: if at < 3_000 { 0 } else { 300 }, ..load(2.0) });
        let uploads = run(seed, 35_000, |_| Moment { upload_ms: 1_000, ..load(2.0) });
        let found = [
            distant.served_percent(1_000..6_000),
            slowed.served_percent(32_000..35_000),
            uploads.served_percent(25_000..35_000),
        ];
        assert!(found.iter().all(|percent| *percent >= 80), "seed {seed}: {found:?}");
    }
}

#[test]
fn light_load_below_the_floor_is_not_refused_for_a_wait_that_others_cause() {
    let refusals = |floor| -> usize {
        // The delay rises while the overload ends, so the responses never meet the target.
        let moment =
            |at: u64| Moment { delay_ms: (at / 10).min(1_000), ..load(if at < 4_000 { 3.0 } else { 0.012 }) };
        let runs = (0..SEEDS).map(|seed| run_with(AdmissionControl::with_floor(floor), seed, 20_000, moment));
        runs.map(|run| run.refused.iter().filter(|it| it.at > 6_000).count()).sum()
    };
    assert!(matches!([0, 64].map(refusals), [(100..), 0]), "{:?}", [0, 64].map(refusals));
}

#[test]
fn backlog_at_another_limit_counts_as_overload() {
    let run = run(0, 5_000, |_| Moment { open_max: Some(700), ..load(2.0) });
    assert!(run.longest_ms(3_000) < 200, "{} ms at {}/s", run.longest_ms(3_000), run.per_second);
}

/// The node serves 1,000 requests a second, stalls for 3 s, and then serves 40. It also works for clients that have left.
#[test]
fn limit_falls_when_all_clients_leave_before_their_responses() {
    let ms = Duration::from_millis;
    let mut control = AdmissionControl::default();
    let mut queue = VecDeque::new();
    let mut waiting = BTreeMap::new();
    let mut served_in_last_ten_seconds = 0;
    for now in 0..40_000 {
        for id in 3 * now..3 * (now + 1) {
            let partition = Partition(id as u32);
            if control.admits(partition, || ms(now)) {
                control.begin(partition, true);
                queue.push_back(id);
                waiting.insert(id, now);
            }
        }
        let has_finished_one = now < 5_000 || (now >= 8_000 && now % 25 == 0);
        if has_finished_one
            && let Some(id) = queue.pop_front()
            && let Some(sent) = waiting.remove(&id)
        {
            control.record_service(ms(now), ServiceTimes { upload: Duration::ZERO, wait: ms(now - sent) });
            control.end(Partition(id as u32));
            served_in_last_ten_seconds += u32::from(now >= 30_000);
        }
        while let Some(oldest) = waiting.first_entry().filter(|it| now >= it.get() + PATIENCE_MS) {
            control.end(Partition(oldest.remove_entry().0 as u32));
        }
    }
    assert!(served_in_last_ten_seconds >= 380, "{served_in_last_ten_seconds} of 400 requests were served");
}

/// The node serves 100 requests a second. Its load rises from 50 to 250.
#[test]
fn slow_node_is_protected_alike_with_any_number_of_workers() {
    let ms = Duration::from_millis;
    let longest_waits = |count: usize| {
        let process = ProcessAdmission::default();
        let new = |_| WorkerAdmission::new(AdmissionControl::default(), process.clone());
        let mut workers: Vec<_> = (0..count).map(new).collect();
        let mut queue = VecDeque::<(usize, Partition, u64)>::new();
        let mut longest = [0, 0];
        for now in 0..40_000 {
            if now % 10 == 5
                && let Some((worker, partition, sent)) = queue.pop_front()
            {
                let times = ServiceTimes { upload: Duration::ZERO, wait: ms(now - sent) };
                workers[worker].record_service(ms(now), times);
                workers[worker].end(partition);
                let phase = usize::from(now > 30_000);
                longest[phase] = longest[phase].max(now - sent);
            }
            let pause = if now < 10_000 { 20 } else { 4 };
            let worker = (now / pause) as usize % count;
            let partition = Partition(now as u32 / 4);
            if now % pause == 0 && workers[worker].admits(partition, || ms(now)) {
                workers[worker].begin(partition, true);
                queue.push_back((worker, partition, now));
            }
        }
        longest
    };
    let [first_alone, later_alone] = longest_waits(1);
    for count in [2, 8, 32] {
        let [first, later] = longest_waits(count);
        assert!(first < 2 * first_alone, "{count} workers: {first} ms; one worker: {first_alone} ms");
        assert!(later <= later_alone + 20, "{count} workers: {later} ms; one worker: {later_alone} ms");
    }
}

#[test]
fn node_is_backlogged_only_while_it_serves_slowly() {
    let (mut control, second) = (AdmissionControl::default(), Duration::from_secs(1));
    assert!(!control.is_backlogged(Duration::ZERO), "no response yet");
    control.record_service(5 * second, ServiceTimes { upload: Duration::ZERO, wait: 2 * second });
    assert_eq!([4, 6].map(|since| control.is_backlogged(since * second)), [true, false]);
    control.record_service(5 * second, ServiceTimes { upload: Duration::ZERO, wait: second / 100 });
    assert!(!control.is_backlogged(4 * second), "small requests pass a path that loses large packets");
}

/// The example in docs/internals/request-path.md. The node serves one request in each millisecond.
#[test]
fn example_of_the_manual_has_its_figures() {
    const SURGE: Range<u64> = 10_000..15_000;
    let ms = Duration::from_millis;
    let mut control = AdmissionControl::default();
    let mut queue = VecDeque::new();
    let mut partitions = (0..).map(Partition);
    // For each millisecond: the number of open requests, and whether the node is in overload.
    let mut states = Vec::new();
    for now in 0..16_000 {
        if let Some((partition, sent)) = queue.pop_front() {
            control.end(partition);
            control.record_service(ms(now), ServiceTimes { upload: Duration::ZERO, wait: ms(now - sent) });
        }
        let arrivals = if SURGE.contains(&now) { 3 } else { now as usize % 2 };
        for partition in partitions.by_ref().take(arrivals) {
            if control.admits(partition, || ms(now)) {
                control.begin(partition, true);
                queue.push_back((partition, now));
            }
        }
        states.push((queue.len(), control.overload.is_some()));
    }
    let states = &states[SURGE.start as usize..];
    let began = states.iter().position(|(_, is_overloaded)| *is_overloaded).unwrap();
    let ended = states.iter().rposition(|(_, is_overloaded)| *is_overloaded).unwrap();
    assert_eq!((began, states[began].0, states[4_000].0, ended), (425, 850, 127, 5_400));
}
