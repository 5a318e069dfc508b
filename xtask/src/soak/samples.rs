//! What the processes of a run take, and how it changed.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context, Result};

use crate::processes::{metrics, sum_of};

/// Growth of an average that counts as none, in percent, because samples vary.
const GROWTH_MAX: f64 = 10.0;

/// The unit of processor times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// The samples of each quantity of each process, in the order in which they were taken.
#[derive(Debug, Default)]
pub(super) struct Samples {
    values: BTreeMap<(&'static str, &'static str), Vec<f64>>,
    /// What each process has done until each sample.
    work: BTreeMap<&'static str, Vec<Work>>,
    /// The same for the load generator. Its requests always cost the same, so it shows how fast the machine is.
    reference: Vec<Work>,
}

/// What a process has done since its start.
#[derive(Debug, Clone, Copy)]
struct Work {
    processor_seconds: f64,
    requests: f64,
}

/// The smallest growth that counts, for quantities of which a few more mean nothing.
fn least_growth(quantity: &str) -> f64 {
    match quantity {
        "memory, MB" => 8.0,
        "files on disk, MB" => 32.0,
        "open files" | "open connections" => 30.0,
        "series" => 100.0,
        _ => 2.0,
    }
}

impl Samples {
    pub(super) fn add_value(&mut self, process: &'static str, quantity: &'static str, value: f64) {
        self.values.entry((process, quantity)).or_default().push(value);
    }

    /// Samples a process, and the metrics of its admin listener.
    pub(super) fn add(&mut self, process: &'static str, id: u32, admin: (&str, u16)) -> Result<()> {
        let status = fs::read_to_string(format!("/proc/{id}/status"))?;
        let number = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let value = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
            value.with_context(|| format!("/proc/{id}/status has no {name}"))
        };
        self.add_value(process, "memory, MB", number("RssAnon:")? / 1e3);
        self.add_value(process, "threads", number("Threads:")?);
        self.add_value(process, "open files", fs::read_dir(format!("/proc/{id}/fd"))?.count() as f64);

        let metrics = metrics(admin)?;
        let series = metrics.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
        self.add_value(process, "series", series.count() as f64);
        let work = Work {
            processor_seconds: sum_of(&metrics, "process_cpu_seconds_total"),
            requests: sum_of(&metrics, "ringway_requests_total"),
        };
        self.work.entry(process).or_default().push(work);
        Ok(())
    }

    /// Samples the load generator, which has sent `requests` since its start.
    pub(super) fn add_reference(&mut self, id: u32, requests: f64) -> Result<()> {
        let stat = fs::read_to_string(format!("/proc/{id}/stat"))?;
        // The name of the program, in brackets, may contain spaces. User and system time are fields 14 and 15.
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
        let ticks = fields.map(str::parse::<f64>).sum::<Result<f64, _>>()?;
        self.reference.push(Work { processor_seconds: ticks / TICKS_PER_SECOND, requests });
        Ok(())
    }

    /// Samples the space that the files of a directory take.
    pub(super) fn add_files(&mut self, process: &'static str, dir: &Path) -> Result<()> {
        let mut blocks = 0;
        for entry in fs::read_dir(dir)? {
            // A file can be gone again.
            blocks += entry?.metadata().map_or(0, |file| file.blocks());
        }
        self.add_value(process, "files on disk, MB", blocks as f64 * 512.0 / 1e6);
        Ok(())
    }

    /// Prints the averages of the first and the last third, and returns what grew.
    pub(super) fn report(&self) -> Vec<String> {
        println!("| process | quantity | first third | last third | |\n|---|---|---|---|---|");
        let mut grown = Vec::new();
        let mut judge = |process: &str, quantity: &str, (first, last): (f64, f64)| {
            let limit = first + least_growth(quantity).max(first * GROWTH_MAX / 100.0);
            // Without samples there is no number.
            let has_grown = last.is_nan() || last > limit;
            let verdict = if has_grown { "**grew**" } else { "" };
            println!("| {process} | {quantity} | {first:.1} | {last:.1} | {verdict} |");
            if has_grown {
                grown.push(format!("{quantity} of {process} ({first:.1} to {last:.1})"));
            }
        };
        for ((process, quantity), values) in &self.values {
            judge(process, quantity, thirds(values));
        }
        let reference = times_per_request(&self.reference);
        for (process, work) in &self.work {
            let (first, last) = times_per_request(work);
            // Other programs on the machine make every process slower. Only the ratio tells that this one has changed.
            let ratios = (first / reference.0 * 100.0, last / reference.1 * 100.0);
            judge(process, "processor time per request, % of the load generator's", ratios);
        }
        grown
    }
}

/// Processor time per request in the first and in the last third.
fn times_per_request(work: &[Work]) -> (f64, f64) {
    let third = work.len() / 3;
    let time = |part: &[Work]| match part {
        [first, .., last] => {
            (last.processor_seconds - first.processor_seconds) / (last.requests - first.requests)
        }
        _ => f64::NAN,
    };
    (time(&work[..third]), time(&work[work.len() - third..]))
}

/// The averages of the first and the last third.
fn thirds(values: &[f64]) -> (f64, f64) {
    let third = (values.len() / 3).max(1).min(values.len());
    let average = |part: &[f64]| part.iter().sum::<f64>() / part.len().max(1) as f64;
    (average(&values[..third]), average(&values[values.len() - third..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_growth_above_its_limit_is_reported() {
        let mut samples = Samples::default();
        for at in 0..30 {
            samples.add_value("a", "series", 1_000.0 + f64::from(at));
            samples.add_value("a", "memory, MB", 50.0 + f64::from(at));
            samples.add_value("b", "threads", 4.0);
        }
        assert_eq!(samples.report(), ["memory, MB of a (54.5 to 74.5)"]);
    }

    #[test]
    fn processor_time_growth_is_reported_only_if_beyond_that_of_the_load_generator() {
        let mut samples = Samples::default();
        let (mut reference, mut steady, mut growing) = (0.0, 0.0, 0.0);
        for at in 0..30 {
            let requests = f64::from(at) * 100.0;
            let work = |processor_seconds| Work { processor_seconds, requests };
            samples.reference.push(work(reference));
            samples.work.entry("steady").or_default().push(work(steady));
            samples.work.entry("growing").or_default().push(work(growing));
            // The machine is half as fast in the second half.
            let slowness = if at < 15 { 1.0 } else { 2.0 };
            reference += slowness;
            steady += slowness * 3.0;
            growing += slowness * if at < 15 { 3.0 } else { 4.0 };
        }
        let quantity = "processor time per request, % of the load generator's";
        assert_eq!(samples.report(), [format!("{quantity} of growing (300.0 to 400.0)")]);
    }
}
