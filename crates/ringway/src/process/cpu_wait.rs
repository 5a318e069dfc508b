//! Measures how long a process waits for CPU time.
//!
//! Linux counts the time for which each thread is runnable and does not run. That time grows under the CPU limit of a
//! control group, and on a crowded machine. Each sample counts the thread that has waited longest.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use ringway_admin::api::CpuWaitView;
use ringway_member::clock::Clock;
use ringway_proxy::edge::CpuUse;
use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};
use rustix::process::{Pid, getpid, getpriority_process};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The time over which the wait is averaged.
const WINDOW: Duration = Duration::from_secs(5);
/// The time for which a peak is reported. The impairment `link_flaps` outlasts its cause by up to four minutes.
const PEAK_TIME: Duration = Duration::from_secs(300);

const METRICS: &[Metric<Duration>] = &[Metric::counter(
    "cpu_wait_seconds_total",
    "Time that the most delayed thread waited for a CPU. At a rate of 0.5 or more, the process lacks CPU time.",
    |total| vec![Series::new(total.as_secs_f64())],
)];

/// The wait of each thread since its start, by thread id.
type ThreadWaits = BTreeMap<i32, Duration>;

/// Starts the measurement, and registers its metric. The measurement ends when the metrics and the result are dropped.
/// `on_sample` gets the use of each second.
///
/// # Errors
/// The metric is already registered.
pub(super) fn observe(
    metrics: &Metrics,
    on_sample: fn(CpuUse),
) -> Result<Arc<dyn Fn() -> Option<CpuWaitView> + Send + Sync>, RegisterError> {
    let (sender, history) = watch::channel(WaitHistory::default());
    let scraped = history.clone();
    metrics.declare(METRICS, move || scraped.borrow().total)?;
    tokio::spawn(async move {
        while !sender.is_closed() {
            let threads = read_thread_waits().unwrap_or_default();
            sender.send_modify(|history| history.add(Clock::now(), cpu_time(), threads));
            if let Some(cpu_use) = sender.borrow().last_use() {
                on_sample(cpu_use);
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    });
    Ok(Arc::new(move || history.borrow().view()))
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Leaves out the threads with a lowered priority, which are meant to wait.
fn read_thread_waits() -> Option<ThreadWaits> {
    let usual_niceness = getpriority_process(Some(getpid())).ok()?;
    let read = |thread: fs::DirEntry| {
        let id = thread.file_name().to_str()?.parse().ok()?;
        if getpriority_process(Pid::from_raw(id)).ok()? > usual_niceness {
            return None;
        }
        let schedstat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((id, parse_wait(&schedstat)?))
    };
    Some(fs::read_dir("/proc/self/task").ok()?.flatten().filter_map(read).collect())
}

/// The fields are the nanoseconds on a CPU, the nanoseconds in a run queue, and the number of time slices.
fn parse_wait(schedstat: &str) -> Option<Duration> {
    schedstat.split(' ').nth(1)?.parse().ok().map(Duration::from_nanos)
}

#[derive(Default)]
struct WaitHistory {
    threads: ThreadWaits,
    total: Duration,
    /// The samples of the last [`PEAK_TIME`], oldest first.
    samples: VecDeque<WaitSample>,
}

struct WaitSample {
    at: Duration,
    total: Duration,
    /// The CPU time of the process so far.
    used: Duration,
    /// The share of the [`WINDOW`] before this sample.
    percent: u8,
}

impl WaitHistory {
    fn add(&mut self, now: Duration, used: Duration, threads: ThreadWaits) {
        let waits = threads.iter().filter_map(|(id, wait)| wait.checked_sub(*self.threads.get(id)?));
        self.total += waits.max().unwrap_or_default();
        self.threads = threads;
        let percent = self.percent_at(now);
        self.samples.retain(|sample| now < sample.at + PEAK_TIME);
        self.samples.push_back(WaitSample { at: now, total: self.total, used, percent });
    }

    fn percent_at(&self, now: Duration) -> u8 {
        let start = self.samples.iter().rfind(|sample| sample.at + WINDOW <= now);
        let Some(start) = start.or(self.samples.front()) else { return 0 };
        let elapsed = now.saturating_sub(start.at).max(WINDOW);
        let waited = self.total.saturating_sub(start.total).min(elapsed);
        (100 * waited.as_millis() / elapsed.as_millis()) as u8
    }

    /// The time between the last two samples.
    fn last_use(&self) -> Option<CpuUse> {
        let mut samples = self.samples.iter().rev();
        let last = samples.next()?;
        let before = samples.next()?;
        let share = |time: Duration| time.div_duration_f64(last.at - before.at);
        Some(CpuUse {
            millicores: (1_000.0 * share(last.used.saturating_sub(before.used))) as u32,
            wait_percent: (100.0 * share(last.total - before.total)).min(100.0) as u8,
        })
    }

    /// `None` if the kernel does not report the waits.
    fn view(&self) -> Option<CpuWaitView> {
        if self.threads.is_empty() {
            return None;
        }
        let percent = self.samples.back()?.percent;
        let peak_percent = self.samples.iter().map(|sample| sample.percent).max()?;
        Some(CpuWaitView { percent, peak_percent })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The percentage and its peak after one sample a second, in which two threads each waited these milliseconds.
    fn percentages(waits_ms: &[u64]) -> (u8, u8) {
        let mut history = WaitHistory::default();
        let mut wait = Duration::from_secs(77);
        for (second, wait_ms) in (0..).zip([0].iter().chain(waits_ms)) {
            wait += Duration::from_millis(*wait_ms);
            history.add(
                Duration::from_secs(second),
                Duration::ZERO,
                [(1, wait), (2, wait), (3, Duration::ZERO)].into(),
            );
        }
        let view = history.view().unwrap();
        (view.percent, view.peak_percent)
    }

    #[test]
    fn cpu_wait_is_that_of_the_most_delayed_thread() {
        assert_eq!(percentages(&[400; 20]), (40, 40));
    }

    #[test]
    fn brief_cpu_wait_is_averaged_over_the_whole_window() {
        assert_eq!(percentages(&[900]), (18, 18));
    }

    #[test]
    fn peak_of_the_cpu_wait_is_reported_for_five_minutes() {
        assert_eq!(percentages(&[&[900; 5][..], &[0; 290]].concat()), (0, 90));
        assert_eq!(percentages(&[&[900; 5][..], &[0; 310]].concat()), (0, 0));
    }

    #[test]
    fn cpu_use_is_that_of_the_time_between_the_last_two_samples() {
        let ms = Duration::from_millis;
        let mut history = WaitHistory::default();
        history.add(ms(1_000), ms(700), [(1, ms(5_000))].into());
        assert_eq!(history.last_use(), None);
        history.add(ms(3_000), ms(1_200), [(1, ms(6_500))].into());
        assert_eq!(history.last_use(), Some(CpuUse { millicores: 250, wait_percent: 75 }));
    }

    #[test]
    fn cpu_wait_is_unknown_without_schedstat() {
        let mut history = WaitHistory::default();
        history.add(Duration::ZERO, Duration::ZERO, ThreadWaits::new());
        assert_eq!(history.view(), None);
    }

    #[test]
    fn cpu_wait_is_the_second_field_of_schedstat() {
        assert_eq!(parse_wait("283800 3694673 2\n"), Some(Duration::from_nanos(3_694_673)));
    }

    #[test]
    fn cpu_wait_leaves_out_background_threads() {
        let Ok(_) = fs::metadata("/proc/self/schedstat") else { return };
        let is_measured = || {
            let id = rustix::thread::gettid().as_raw_nonzero().get();
            read_thread_waits().unwrap().contains_key(&id)
        };
        assert!(is_measured());
        let usual_niceness = getpriority_process(None).unwrap();
        ringway_node::priority::run_at_low_priority(|| {
            // Under `nice`, the whole process may have a low priority.
            let is_lowered = getpriority_process(None).unwrap() > usual_niceness;
            assert_eq!(is_measured(), !is_lowered);
        });
    }
}
