//! Starts, watches and ends the processes of long runs.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::run;

/// Time limit for a process to end. It is longer than a node takes to hand over its partitions, a proxy to answer
/// pending requests, and the load to read every key once more.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);
/// Longest silence of an admin listener.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two polls of a process.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Gives a proxy an empty state directory beside its log. Runs reuse one file for lists and tables of every size, and the
/// proxy would wait for a commit of the difference.
pub(crate) fn start_without_state(command: &mut Command, log: &Path) {
    let directory = log.with_extension("state");
    let _ = fs::remove_dir_all(&directory);
    command.env("STATE_DIRECTORY", directory);
}

/// An empty directory in `target`, for logs and data.
pub(crate) fn new_dir(name: &str) -> Result<PathBuf> {
    let dir = run::target_dir().join(name);
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())?;
    }
    fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    Ok(dir)
}

/// A process with a log file. Dropping this kills the process.
pub(crate) struct LoggedProcess {
    name: String,
    child: Child,
    log: PathBuf,
}

impl LoggedProcess {
    /// Starts a program in a directory. Its output goes to `NAME.log` there.
    pub(crate) fn start(dir: &Path, name: &str, program: &Path, args: &[&str]) -> Result<Self> {
        let log = dir.join(format!("{name}.log"));
        let file = File::options().create(true).append(true).open(&log);
        let file = file.with_context(|| log.display().to_string())?;
        // With `setpriv` the kernel ends the process also when xtask is killed.
        let mut command = run::command("setpriv", &["--pdeathsig", "TERM"]);
        command.arg(program).args(args).current_dir(dir).stdout(file.try_clone()?).stderr(file);
        start_without_state(&mut command, &log);
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        Ok(Self { name: name.to_owned(), child, log })
    }

    /// The process id.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// The log, which also holds the output of earlier processes of the same name.
    pub(crate) fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Sends a signal to a running process, and waits until it has ended with success.
    pub(crate) fn end(&mut self, signal: &str) -> Result<()> {
        self.check_running()?;
        run::capture("sh", &["-c", &format!("kill -{signal} {}", self.child.id())])?;
        let mut status = None;
        let deadline = now() + STOP_TIMEOUT;
        while status.is_none() && now() < deadline {
            sleep(POLL_INTERVAL);
            status = self.child.try_wait()?;
        }
        match status {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!("{} ended with {status}: see {}", self.name, self.log.display()),
            None => bail!("{} does not end within {STOP_TIMEOUT:?}: see {}", self.name, self.log.display()),
        }
    }

    /// Kills the process, as a crash does.
    pub(crate) fn kill(&mut self) {
        // An error means that the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    pub(crate) fn wait_until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) -> Result<()> {
        let deadline = now() + STOP_TIMEOUT;
        while !condition(self) {
            self.check_running()?;
            if now() > deadline {
                bail!("{}: not within {STOP_TIMEOUT:?}: {what}: see {}", self.name, self.log.display());
            }
            sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    pub(crate) fn check_running(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            Some(status) => {
                bail!("{} has ended by itself with {status}: see {}", self.name, self.log.display())
            }
            None => Ok(()),
        }
    }
}

impl Drop for LoggedProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The response to a scrape of an admin listener.
pub(crate) fn metrics(admin: (&str, u16)) -> Result<String> {
    admin_page(admin, "/metrics")
}

/// The response of an admin listener, with its head.
pub(crate) fn admin_page(admin: (&str, u16), path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(admin)?;
    stream.set_read_timeout(Some(ADMIN_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(text)
}

/// The sum of all series in a scrape whose lines begin with this text.
pub(crate) fn sum_of(scrape: &str, start: &str) -> f64 {
    let lines = scrape.lines().filter(|line| line.starts_with(start));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).fold(0.0, |sum, value| sum + value)
}

#[expect(clippy::disallowed_methods, reason = "bounds a wait for real processes")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::disallowed_methods, reason = "waits for real processes")]
pub(crate) fn sleep(time: Duration) {
    std::thread::sleep(time);
}
