//! Processes that end when their value is dropped, and the processor time and memory that they use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::processes::start_without_state;
use crate::run;

pub(super) use crate::processes::{now, sleep};

/// Time for a process to end by itself.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// [`STOP_TIMEOUT`] for a program that writes its counts at the end.
const SLOW_STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Limit on open files for every process. It keeps tables small that have an entry for each possible file.
const FILES_MAX: u64 = 32_768;
/// Lines of a log that an error shows.
const LOG_LINES: usize = 20;
/// The system's clock ticks per second, in which it counts processor time; fixed on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// The part of the machine that a run's processes use.
pub(super) struct Machine {
    /// The core that only the peers use.
    pub(super) peer_core: usize,
    /// The core of the loader and the backends.
    pub(super) load_core: usize,
    /// Number of files that a process may have open.
    pub(super) files: u64,
    /// The directory for configuration files and logs.
    pub(super) dir: PathBuf,
}

impl Machine {
    /// The first two cores that this process may use. Fails if there is only one core, which the proxy and the load
    /// would have to share.
    pub(super) fn find(dir: &Path) -> Result<Self> {
        let machine = Self::find_any(dir)?;
        if machine.peer_core == machine.load_core {
            bail!("this needs two processor cores, one for the proxy and one for the load");
        }
        Ok(machine)
    }

    /// [`Self::find`] for a run that measures nothing. The proxy and the load may share the only core.
    pub(super) fn find_any(dir: &Path) -> Result<Self> {
        let cores = usable_cores()?;
        let (peer_core, load_core) = (cores[0], cores[cores.len() - 1]);
        let limits = fs::read_to_string("/proc/self/limits")?;
        let files =
            hard_file_limit(&limits).context("/proc/self/limits does not say how many files may be open")?;
        Ok(Self { peer_core, load_core, files: files.min(FILES_MAX), dir: dir.to_owned() })
    }

    /// A command that runs on one core and ends with this process, however this process ends.
    pub(super) fn pinned(&self, core: usize, words: &[String]) -> Command {
        self.on_cores(&core.to_string(), words)
    }

    /// [`Self::pinned`] to both cores.
    pub(super) fn on_both_cores(&self, words: &[String]) -> Command {
        self.on_cores(&format!("{},{}", self.peer_core, self.load_core), words)
    }

    fn on_cores(&self, cores: &str, words: &[String]) -> Command {
        let files = format!("--nofile={0}:{0}", self.files);
        let fixed = ["--pdeathsig", "TERM", "prlimit", &files, "taskset", "--cpu-list", cores];
        let mut command = run::command("setpriv", &fixed);
        command.args(words).current_dir(&self.dir);
        command
    }
}

/// One or two of the cores that this process may use.
pub(crate) fn usable_cores() -> Result<Vec<usize>> {
    let status = fs::read_to_string("/proc/self/status")?;
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap_or_default();
    Some(cores(list))
        .filter(|cores| !cores.is_empty())
        .with_context(|| format!("no processor core in {list:?}"))
}

/// The first two cores of a list: 0 and 1 for `0-3,8`.
fn cores(list: &str) -> Vec<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.trim().parse::<usize>().ok()?..=last.trim().parse().ok()?)
    };
    list.trim().split(',').filter_map(range).flatten().take(2).collect()
}

fn hard_file_limit(limits: &str) -> Option<u64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    let hard = line.split_whitespace().nth(1)?;
    if hard == "unlimited" { Some(u64::MAX) } else { hard.parse().ok() }
}

/// A process and all its descendants. Dropping this ends them.
pub(super) struct ProcessTree {
    name: String,
    child: Child,
    log: PathBuf,
    stop_timeout: Duration,
}

impl ProcessTree {
    /// Starts a command. Its output goes to `NAME.log` in the machine's directory. Fails if it cannot be started.
    pub(super) fn start(machine: &Machine, name: &str, mut command: Command) -> Result<Self> {
        let log = machine.dir.join(format!("{name}.log"));
        let file = File::create(&log).with_context(|| log.display().to_string())?;
        command.stdout(file.try_clone()?).stderr(file);
        start_without_state(&mut command, &log);
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        Ok(Self { name: name.to_owned(), child, log, stop_timeout: STOP_TIMEOUT })
    }

    /// Polls `check` until it returns a value. Fails if the process ended, or it takes too long; the error shows its
    /// log.
    pub(super) fn wait_for<T>(
        &mut self,
        what: &str,
        timeout: Duration,
        mut check: impl FnMut() -> Option<T>,
    ) -> Result<T> {
        let deadline = now() + timeout;
        loop {
            if let Some(found) = check() {
                return Ok(found);
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("{} ended with {status}:\n{}", self.name, self.log_tail());
            }
            if now() > deadline {
                bail!("{}: {what}: not within {timeout:?}:\n{}", self.name, self.log_tail());
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// The end of its log.
    pub(super) fn log_tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }

    /// The process ids of the process and its descendants.
    pub(super) fn pids(&self) -> BTreeSet<u32> {
        Self::tree(self.child.id())
    }

    fn tree(root: u32) -> BTreeSet<u32> {
        let mut pids = BTreeSet::from([root]);
        let mut new = vec![root];
        while let Some(pid) = new.pop() {
            let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
            for task in tasks {
                let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
                new.extend(
                    children
                        .split_whitespace()
                        .filter_map(|pid| pid.parse().ok())
                        .filter(|pid| pids.insert(*pid)),
                );
            }
        }
        pids
    }

    /// The processor time of all threads so far.
    pub(super) fn usage(&self) -> Usage {
        Usage::of(&self.pids())
    }

    /// Resident memory in KiB. Memory that processes share counts for each of them.
    pub(super) fn resident_kib(&self) -> u64 {
        let of = |pid: &u32| resident(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?);
        self.pids().iter().filter_map(of).sum()
    }

    /// Waits until it ends by itself. Fails if it ends with a failure, or takes longer than [`SLOW_STOP_TIMEOUT`]; the
    /// error shows its log.
    pub(super) fn wait_for_end(mut self) -> Result<()> {
        let deadline = now() + SLOW_STOP_TIMEOUT;
        let status = loop {
            if let Some(status) = self.child.try_wait()? {
                break status;
            }
            if now() > deadline {
                bail!("{} has not ended within {SLOW_STOP_TIMEOUT:?}:\n{}", self.name, self.log_tail());
            }
            sleep(POLL_INTERVAL);
        };
        if !status.success() {
            bail!("{} ended with {status}:\n{}", self.name, self.log_tail());
        }
        Ok(())
    }

    /// Sends SIGTERM and waits. Kills all of the processes if that takes too long.
    fn stop(&mut self) {
        let pids = self.pids();
        if !matches!(self.child.try_wait(), Ok(None)) {
            return;
        }
        signal("TERM", [self.child.id()]);
        let deadline = now() + self.stop_timeout;
        while now() < deadline {
            if !matches!(self.child.try_wait(), Ok(None)) {
                break;
            }
            sleep(POLL_INTERVAL);
        }
        if matches!(self.child.try_wait(), Ok(None)) {
            signal("KILL", pids);
            let _ = self.child.wait();
        }
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Sends a signal by the shell's own `kill`, because not every system has the program.
pub(super) fn signal(name: &str, pids: impl IntoIterator<Item = u32>) {
    let line = pids.into_iter().fold(format!("kill -{name}"), |line, pid| format!("{line} {pid}"));
    // A failure means that the process has already ended.
    let _ = run::succeeds("sh", &["-c", &line]);
}

fn resident(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// Processor time of the threads of a process, since they began.
#[derive(Debug, Clone, Default)]
pub(super) struct Usage(BTreeMap<(u32, u32), Thread>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Thread {
    /// Nanoseconds on a core, from the scheduler; 0 where it does not count them.
    nanos: u64,
    /// User and system time in clock ticks, from the kernel's statistics.
    user: u64,
    system: u64,
}

impl Usage {
    fn of(pids: &BTreeSet<u32>) -> Self {
        let mut threads = BTreeMap::new();
        for pid in pids {
            for task in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
                let read = |name| fs::read_to_string(task.path().join(name)).unwrap_or_default();
                let Some(id) = task.file_name().to_str().and_then(|id| id.parse().ok()) else { continue };
                threads.extend(thread(&read("stat"), &read("schedstat")).map(|thread| ((*pid, id), thread)));
            }
        }
        Self(threads)
    }

    /// Seconds of user and of system time since `earlier`.
    ///
    /// The sum comes from the scheduler and is exact. Its division follows the kernel's statistics.
    pub(super) fn since(&self, earlier: &Self) -> (f64, f64) {
        let (mut nanos, mut user, mut system) = (0, 0, 0);
        for (id, thread) in &self.0 {
            let before = earlier.0.get(id).copied().unwrap_or_default();
            nanos += thread.nanos.saturating_sub(before.nanos);
            user += thread.user.saturating_sub(before.user);
            system += thread.system.saturating_sub(before.system);
        }
        let ticks = (user + system) as f64;
        let total = if nanos > 0 { nanos as f64 / 1e9 } else { ticks / TICKS_PER_SECOND };
        let share = if ticks > 0.0 { user as f64 / ticks } else { 0.0 };
        (total * share, total * (1.0 - share))
    }
}

/// Reads a thread's `stat` and `schedstat`.
fn thread(stat: &str, schedstat: &str) -> Option<Thread> {
    // The name, in parentheses, may itself contain spaces and parentheses. The fields after the name are the third and
    // following ones.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_whitespace().skip(11);
    let user = fields.next()?.parse().ok()?;
    let system = fields.next()?.parse().ok()?;
    let nanos = schedstat.split_whitespace().next().and_then(|nanos| nanos.parse().ok()).unwrap_or(0);
    Some(Thread { nanos, user, system })
}

/// A process that is controlled by lines on its stdin and stdout.
pub(super) struct InteractiveProcess {
    name: String,
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    log: PathBuf,
}

impl InteractiveProcess {
    /// Starts a process on the core of the load. Its stderr goes to `NAME.log`. Fails if it cannot be started.
    pub(super) fn start(machine: &Machine, name: &str, words: &[String]) -> Result<Self> {
        let log = machine.dir.join(format!("{name}.log"));
        let file = File::create(&log).with_context(|| log.display().to_string())?;
        let mut command = machine.pinned(machine.load_core, words);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        let stdin = child.stdin.take();
        let stdout = BufReader::new(child.stdout.take().context("stdout was piped")?);
        Ok(Self { name: name.to_owned(), child, stdin, stdout, log })
    }

    /// Reads the next line, which must begin with `word`. Returns the rest of the line. Fails if the line begins with
    /// something else, or the process has ended. The error shows its stderr.
    pub(super) fn read_reply(&mut self, word: &str) -> Result<String> {
        let mut line = String::new();
        self.stdout.read_line(&mut line)?;
        let Some(rest) = line.trim_end().strip_prefix(word) else {
            // The process is about to end, and its stderr has the reason.
            let _ = self.child.wait();
            let error_output = fs::read_to_string(&self.log).unwrap_or_default();
            bail!("{}: no `{word}` but {:?}: {}", self.name, line.trim_end(), error_output.trim_end());
        };
        Ok(rest.trim().to_owned())
    }

    /// Tells the process to continue. Fails if it has ended.
    pub(super) fn go(&mut self) -> Result<()> {
        let stdin = self.stdin.as_mut().context("its stdin was piped")?;
        stdin.write_all(b"go\n").with_context(|| format!("{} has ended", self.name))
    }
}

impl Drop for InteractiveProcess {
    fn drop(&mut self) {
        // The end of its stdin tells the process to close its connections and end.
        self.stdin = None;
        let deadline = now() + STOP_TIMEOUT;
        while now() < deadline && matches!(self.child.try_wait(), Ok(None)) {
            sleep(POLL_INTERVAL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_two_cores_are_read_from_a_list_of_ranges() {
        assert_eq!(cores("\t0-7\n"), [0, 1]);
        assert_eq!(cores("3,9-11"), [3, 9]);
        assert_eq!(cores("5"), [5]);
    }

    #[test]
    fn open_file_limit_is_read_from_proc() {
        let limits = "Limit  Soft Limit  Hard Limit  Units\nMax open files            1024                 20000                files\n";
        assert_eq!(hard_file_limit(limits), Some(20_000));
        assert_eq!(hard_file_limit(&limits.replace("20000", "unlimited")), Some(u64::MAX));
        assert_eq!(hard_file_limit("nothing of the kind"), None);
    }

    #[test]
    fn resident_memory_is_read_from_proc() {
        assert_eq!(resident("Name:\tx\nVmRSS:\t    5212 kB\n"), Some(5_212));
        assert_eq!(resident("Name:\tx\n"), None);
    }

    const STAT: &str = "42 (a name) with)) S 1 42 42 0 -1 4194560 1 2 3 4 1050 3120 0 0 20 0 1 0 100 1000 10";

    #[test]
    fn cpu_times_are_read_for_a_thread_with_spaces_and_parentheses_in_its_name() {
        let found = thread(STAT, "41700000000 5 9\n");
        assert_eq!(found, Some(Thread { nanos: 41_700_000_000, user: 1_050, system: 3_120 }));
        assert_eq!(thread("42 (short) S 1", ""), None);
    }

    #[test]
    fn scheduler_cpu_time_is_split_by_the_ratio_of_user_and_system_ticks() {
        let usage = |threads: &[(u32, u64, u64, u64)]| {
            let thread =
                |&(id, nanos, user, system): &(u32, u64, u64, u64)| ((1, id), Thread { nanos, user, system });
            Usage(threads.iter().map(thread).collect())
        };
        let before = usage(&[(1, 1_000_000_000, 50, 50), (2, 7, 7, 7)]);
        // Thread 2 is gone, thread 3 is new.
        let after = usage(&[(1, 2_000_000_000, 100, 200), (3, 1_000_000_000, 0, 200)]);
        let (user, system) = after.since(&before);
        assert!((user - 0.25).abs() < 1e-9 && (system - 1.75).abs() < 1e-9, "{user} {system}");
        // Without the scheduler's figures, the ticks are all there is.
        let (user, system) = usage(&[(1, 0, 100, 200)]).since(&usage(&[(1, 0, 50, 50)]));
        assert!((user - 0.5).abs() < 1e-9 && (system - 1.5).abs() < 1e-9, "{user} {system}");
    }

    #[test]
    fn dropping_a_process_tree_ends_its_children_too() {
        let machine = Machine { peer_core: 0, load_core: 0, files: 64, dir: std::env::temp_dir() };
        let mut command = Command::new("sh");
        // Both shells ignore SIGTERM.
        command.args(["-c", "trap '' TERM; sh -c \"trap '' TERM; sleep 600; true\"; true"]);
        let name = format!("xtask-running-{}", std::process::id());
        let mut running = ProcessTree::start(&machine, &name, command).unwrap();
        running.stop_timeout = Duration::ZERO;
        let (id, log) = (running.child.id(), running.log.clone());
        let tree = || {
            let pids = ProcessTree::tree(id);
            (pids.len() == 3).then_some(pids)
        };
        let pids = running.wait_for("its children", Duration::from_secs(60), tree).unwrap();
        drop(running);
        std::fs::remove_file(log).unwrap();
        let deadline = now() + Duration::from_secs(60);
        while pids.iter().any(|pid| is_alive(*pid)) {
            assert!(now() < deadline, "{pids:?}");
            sleep(POLL_INTERVAL);
        }
    }

    /// Whether a process runs. A zombie does not.
    fn is_alive(pid: u32) -> bool {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with('Z'))
    }
}
