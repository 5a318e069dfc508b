//! Memory, CPU time and open files of this process, under the standard names of Prometheus client libraries.
//!
//! The collector of the crate `prometheus` counts CPU time in whole seconds, and lacks the limit of virtual memory.

use std::fs;
use std::sync::{Mutex, PoisonError};

use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// Clock ticks per second in `/proc` (`USER_HZ`). Linux uses 100 on all common architectures.
const TICKS_PER_SECOND: f64 = 100.0;
/// Index of the start time among the fields after the program's name in `/proc/self/stat`. The start time is field 22,
/// and the name is field 2.
const START_FIELD: usize = 22 - 3;

const METRICS: &[Metric<Usage>] = &[
    Metric::counter("process_cpu_seconds_total", "User and system CPU time, in seconds.", |usage: &Usage| {
        vec![Series::new(usage.cpu_seconds)]
    })
    .without_prefix(),
    Metric::gauge("process_resident_memory_bytes", "Resident memory, in bytes.", |usage: &Usage| {
        vec![Series::new(usage.resident_bytes)]
    })
    .without_prefix(),
    Metric::gauge("process_virtual_memory_bytes", "Virtual memory, in bytes.", |usage: &Usage| {
        vec![Series::new(usage.virtual_bytes)]
    })
    .without_prefix(),
    Metric::gauge("process_virtual_memory_max_bytes", "Limit of virtual memory, in bytes.", |_| {
        limit(Resource::As)
    })
    .without_prefix(),
    Metric::gauge("process_open_fds", "Open file descriptors.", |usage: &Usage| {
        Series::single(usage.open_files)
    })
    .without_prefix(),
    Metric::gauge("process_max_fds", "Limit of open file descriptors.", |_| limit(Resource::Nofile))
        .without_prefix(),
    Metric::gauge("process_threads", "Threads.", |usage: &Usage| vec![Series::new(usage.threads)])
        .without_prefix(),
    Metric::gauge("process_start_time_seconds", "Start time since 1970, in seconds.", |usage: &Usage| {
        vec![Series::new(usage.start_seconds)]
    })
    .without_prefix(),
];

/// Registers the `process_` metrics, which are read at each scrape.
///
/// # Errors
/// The metrics are already registered.
pub(super) fn observe(metrics: &Metrics) -> Result<(), RegisterError> {
    let usage = Mutex::new(Usage { start_seconds: start_time().unwrap_or_default(), ..Usage::default() });
    metrics.declare(METRICS, move || {
        let mut usage = usage.lock().unwrap_or_else(PoisonError::into_inner);
        usage.update();
        *usage
    })
}

#[derive(Clone, Copy, Default)]
struct Usage {
    cpu_seconds: f64,
    resident_bytes: f64,
    virtual_bytes: f64,
    open_files: u64,
    threads: f64,
    start_seconds: f64,
}

impl Usage {
    /// A process without a free file descriptor cannot read `/proc`, and keeps the last values.
    fn update(&mut self) {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        self.cpu_seconds = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
        if let Ok(files) = fs::read_dir("/proc/self/fd") {
            // Do not count the descriptor with which this directory is being read.
            self.open_files = files.count().saturating_sub(1) as u64;
        }
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let set = |field: &mut f64, name: &str, unit: f64| {
            if let Some(value) = number_of(&status, name) {
                *field = value * unit;
            }
        };
        set(&mut self.resident_bytes, "VmRSS:", 1024.0);
        set(&mut self.virtual_bytes, "VmSize:", 1024.0);
        set(&mut self.threads, "Threads:", 1.0);
    }
}

fn limit(resource: Resource) -> Vec<Series> {
    Series::single(getrlimit(resource).current.unwrap_or(u64::MAX))
}

/// The number after `name` at the start of a line.
fn number_of(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Start of this process in seconds since 1970.
fn start_time() -> Option<f64> {
    let boot = number_of(&fs::read_to_string("/proc/stat").ok()?, "btime ")?;
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The program's name is in parentheses, and may contain spaces and parentheses.
    let ticks: f64 = stat.rsplit_once(')')?.1.split_whitespace().nth(START_FIELD)?.parse().ok()?;
    Some(boot + ticks / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn process_metrics_report_start_time_open_files_memory_and_cpu_time() {
        let metrics = Metrics::new("test", Vec::new()).unwrap();
        observe(&metrics).unwrap();
        let value = |name: &str| number_of(&metrics.encode().unwrap(), name).unwrap();
        // `/proc/self` is about as old as the process. The boot time is rounded to seconds, so allow a small
        // difference.
        let started_at = fs::metadata("/proc/self").unwrap().mtime() as f64;
        assert!((value("process_start_time_seconds") - started_at).abs() < 3_600.0, "{started_at}");
        let files = value("process_open_fds");
        let more: Vec<_> = (0..50).map(|_| fs::File::open("/proc/self/stat").unwrap()).collect();
        assert!(value("process_open_fds") >= files + 25.0, "other tests may have closed some meanwhile");
        drop(more);
        assert!(value("process_max_fds") >= files && value("process_threads") >= 1.0);
        assert!(value("process_cpu_seconds_total") > 0.0);
        let resident = value("process_resident_memory_bytes");
        assert!(resident > 1e6 && resident < value("process_virtual_memory_bytes"), "{resident}");
        assert!(observe(&metrics).is_err(), "one collector a process");
    }
}
