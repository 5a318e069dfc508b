//! Audited loads that run until they are stopped.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::measured::Measured;
use crate::processes::LoggedProcess;
use crate::run;

/// Values of one size, under keys of their own.
struct LargeValues {
    bytes: u32,
    keys: u32,
    /// The share of all requests for large values.
    share: f64,
}

/// 4 MiB is the most that the store takes. These values come first, so that their preload disturbs no other load.
const LARGE_VALUES: [LargeValues; 2] = [
    LargeValues { bytes: 4 << 20, keys: 6, share: 0.1 },
    LargeValues { bytes: 200_000, keys: 24, share: 0.9 },
];

/// Processes of `ringway load` that run side by side.
pub(crate) struct AuditedLoad {
    dir: PathBuf,
    program: PathBuf,
    /// The proxy, as `http://HOST:PORT`.
    url: String,
    processes: Vec<LoggedProcess>,
}

impl AuditedLoad {
    pub(crate) fn new(dir: &Path, program: &Path, url: String) -> Self {
        Self { dir: dir.to_owned(), program: program.to_owned(), url, processes: Vec::new() }
    }

    /// Adds a load with these flags, and waits until it has prepared its keys. `name` is that of a new log.
    pub(crate) fn add(&mut self, name: &str, flags: &str) -> Result<()> {
        self.start(name, &format!("{}/kv/{{key}}", self.url), flags)
    }

    /// Adds `rate` requests per second for values of 200 kB and 4 MiB.
    pub(crate) fn add_large_values(&mut self, name: &str, rate: f64, read_ratio: f64) -> Result<()> {
        for LargeValues { bytes, keys, share } in LARGE_VALUES {
            let target = format!("{}/kv/large-{bytes}-{{key}}", self.url);
            let values = format!("--keys {keys} --value-bytes {bytes}");
            self.preload(&target, &values)?;
            let flags = format!("{values} --rate {} --read-ratio {read_ratio}", rate * share);
            self.start(&format!("{name}-{bytes}"), &target, &flags)?;
        }
        Ok(())
    }

    /// Ends the loads, and adds their figures up.
    pub(crate) fn stop(self) -> Result<Measured> {
        let mut total = Measured::default();
        for mut process in self.processes {
            let ended = process.end("INT");
            let measured = match Measured::read(&process.log_text()) {
                Ok(measured) => measured,
                Err(unreadable) => return ended.and(Err(unreadable)),
            };
            total.requests += measured.requests;
            total.errors += measured.errors;
            total.longest = total.longest.max(measured.longest);
            total.violations.extend(measured.violations);
            if let Err(error) = ended {
                total.violations.push(format!("{error:#}"));
            }
        }
        Ok(total)
    }

    /// Writes all keys at once. The store may refuse a part of such a burst, so the retries count as no errors.
    fn preload(&self, target: &str, flags: &str) -> Result<()> {
        let mut args = vec!["load", "--target", target];
        args.extend("--preload --rate 1 --duration 1s --read-ratio 1 --max-error-rate 1".split(' '));
        args.extend(flags.split(' '));
        run::capture(&self.program.to_string_lossy(), &args).map(drop)
    }

    fn start(&mut self, name: &str, target: &str, flags: &str) -> Result<()> {
        let mut args = vec!["load", "--target", target, "--audit", "--duration", "1h"];
        args.extend(flags.split_whitespace());
        let mut process = LoggedProcess::start(&self.dir, name, &self.program, &args)?;
        process.wait_until("it is prepared", |load| load.log_text().contains("prepared:"))?;
        self.processes.push(process);
        Ok(())
    }
}
