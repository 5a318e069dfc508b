//! The processes that a companion starts. Each has a process group of its own, so that Ctrl-C does not reach a server
//! before the proxies know of its stop.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus, Stdio};

use clap::Args;
use rustix::process::{
    Pid, Signal, getppid, kill_process, kill_process_group, set_parent_process_death_signal,
};
use tokio::signal::unix::{self, SignalKind};

use crate::exit::Failure;
use crate::log;

/// The exit code of a shell for a command that cannot be started.
const NOT_STARTED: u8 = 127;
/// The signals that a companion passes on to its server.
const PASSED: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];

/// Arguments of `announced-child`.
#[derive(Debug, Args)]
pub(crate) struct ChildArgs {
    /// The process id of the companion.
    parent: i32,
    /// The command.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// A running process. Its group is killed if this value is dropped before the process has ended.
pub(super) struct Child {
    process: std::process::Child,
    ended: unix::Signal,
    passed: [(unix::Signal, Signal); 3],
}

impl Child {
    /// Starts a command that gets SIGTERM when this process is killed. The child must ask for that itself, so it begins as
    /// this program: see [`become_child`]. The kernel watches the calling thread, which must be the main one.
    pub(super) fn start(command: &[OsString]) -> io::Result<Self> {
        let [hangup, first, second] = PASSED.map(listen);
        let (ended, passed) = (listen(Signal::CHILD)?.0, [hangup?, first?, second?]);
        // This path works even after an upgrade has replaced the program's file.
        let process = Command::new("/proc/self/exe")
            .arg0("ringway")
            .args(["announced-child", &std::process::id().to_string(), "--"])
            .args(command)
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .process_group(0)
            .spawn()?;
        Ok(Self { process, ended, passed })
    }

    /// Waits for the end of the process, and passes SIGHUP, SIGUSR1 and SIGUSR2 on meanwhile.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.process.try_wait()? {
                return Ok(status);
            }
            let [hangup, first, second] = &mut self.passed;
            let signal = tokio::select! {
                _ = self.ended.recv() => continue,
                _ = hangup.0.recv() => hangup.1,
                _ = first.0.recv() => first.1,
                _ = second.0.recv() => second.1,
            };
            kill_process(Pid::from_child(&self.process), signal)?;
        }
    }

    /// Sends SIGTERM, and SIGKILL when `patience` ends. Returns `None` if SIGTERM itself has ended the process.
    pub(super) async fn stop<T>(mut self, patience: impl Future<Output = T>) -> Option<ExitStatus> {
        self.signal_group(Signal::TERM);
        let status = tokio::select! {
            status = self.wait() => status,
            _ = patience => {
                tracing::error!("the backend has not ended at SIGTERM, and is killed; --stop-timeout gives it more time");
                self.signal_group(Signal::KILL);
                self.wait().await
            }
        };
        let status =
            status.inspect_err(|error| tracing::error!(%error, "the backend's exit status cannot be read"));
        status.ok().filter(|status| status.signal() != Some(Signal::TERM.as_raw()))
    }

    /// The id of a process that was waited for may belong to another one.
    fn signal_group(&mut self, signal: Signal) {
        if matches!(self.process.try_wait(), Ok(None)) {
            // The group may have ended just now.
            let _ = kill_process_group(Pid::from_child(&self.process), signal);
        }
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.signal_group(Signal::KILL);
    }
}

/// Keeps the signals that are meant for the server from ending a companion that has none. Handlers are never removed.
pub(super) fn outlive_passed_signals() -> io::Result<()> {
    PASSED.into_iter().try_for_each(|signal| listen(signal).map(drop))
}

fn listen(signal: Signal) -> io::Result<(unix::Signal, Signal)> {
    unix::signal(SignalKind::from_raw(signal.as_raw())).map(|it| (it, signal))
}

/// Replaces this process by a command, which gets SIGTERM when the parent ends.
///
/// # Errors
/// The kernel refuses that request.
pub(crate) fn become_child(args: &ChildArgs) -> Result<ExitCode, Failure> {
    set_parent_process_death_signal(Some(Signal::TERM))?;
    if let ([program, arguments @ ..], true) = (&args.command[..], getppid() == Pid::from_raw(args.parent)) {
        let error = Command::new(program).args(arguments).exec();
        log::write_error(format_args!("ringway: cannot start {program:?}: {error}"));
    }
    Ok(ExitCode::from(NOT_STARTED))
}
