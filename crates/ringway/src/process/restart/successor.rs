//! The old process's handle of the new one.
//!
//! A *launcher* is the parent of the new process until that serves. Then the launcher is killed, and the service manager
//! adopts the new process. Unless a main process is its child, systemd misses its crash, and does not wait for its drain.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use ringway_proxy::edge::handover;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::channel::{self, Report, Takeover};
use super::old_processes;
use crate::exit::Failure;
use crate::process::proxy::RunningProxy;

/// Time from SIGTERM to SIGKILL, in which a new process leaves the registries of its tables.
const END_TIME_MAX: Duration = Duration::from_secs(3);

/// Arguments of `launch-successor`.
#[derive(Debug, Args)]
pub(crate) struct LaunchArgs {
    /// The command.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// A new process that has not taken over yet.
pub(super) struct Successor {
    launcher: Child,
    reports: Lines<BufReader<UnixStream>>,
    pid: Option<Pid>,
    has_ended: bool,
    /// This process's end of its lifeline ([`old_processes`]).
    pub(super) lifeline: Option<UnixStream>,
}

impl Successor {
    /// Repeats the command of this process. Its first word is looked up anew, so a changed symbolic link counts.
    pub(super) fn start() -> anyhow::Result<Self> {
        let (own, other) = std::os::unix::net::UnixStream::pair()?;
        own.set_nonblocking(true)?;
        let reports = BufReader::new(UnixStream::from_std(own)?).lines();
        // This path works even after an upgrade has replaced the program's file.
        let launcher = Command::new("/proc/self/exe")
            .arg0("ringway")
            .args(["launch-successor", "--"])
            .args(std::env::args_os())
            .env(channel::VARIABLE, "1")
            .stdin(OwnedFd::from(other))
            .spawn()
            .context("cannot start a process")?;
        Ok(Self { launcher, reports, pid: None, has_ended: false, lifeline: None })
    }

    /// Sends the sockets, and waits for [`Report::Accepting`].
    pub(super) async fn until_accepting(&mut self, proxy: &RunningProxy) -> anyhow::Result<Takeover> {
        let mut hint = " before it asked for the sockets";
        loop {
            match self.next_report().await {
                Report::Started(_) => {}
                Report::Hello => {
                    hint = "; see the log";
                    self.send_inheritance(proxy).await.context("the new process did not take the sockets")?;
                }
                Report::Accepting(takeover) => return Ok(takeover),
                Report::Failed(cause) => bail!(cause),
                Report::Ended(status) => bail!("the new process has ended ({status}){hint}"),
            }
        }
    }

    async fn send_inheritance(&mut self, proxy: &RunningProxy) -> anyhow::Result<()> {
        let inheritance = proxy.inheritance().await?;
        let mut sockets = handover::offered()?;
        sockets.extend(proxy.restarts.old_processes.lifelines()?);
        let (own_end, other_end) = old_processes::new_lifeline()?;
        self.lifeline = Some(own_end);
        sockets.push((old_processes::socket_name(std::process::id()), other_end));
        Ok(inheritance.send(self.reports.get_mut().get_mut(), sockets).await?)
    }

    /// Ends the launcher, so that the service manager adopts the new process.
    pub(super) fn detach(&mut self) {
        // The launcher may have ended already.
        let _ = self.launcher.kill().and_then(|()| self.launcher.wait());
    }

    /// Ends the new process.
    pub(super) async fn end(&mut self) {
        for signal in [Signal::TERM, Signal::KILL] {
            let ended = async {
                let mut is_sent = false;
                while !self.has_ended {
                    is_sent = is_sent || self.pid.is_some_and(|pid| kill_process(pid, signal).is_ok());
                    if matches!(self.next_report().await, Report::Accepting(_)) && is_sent {
                        // The process has accepted clients just before SIGTERM, and ends after their requests.
                        self.has_ended = true;
                    }
                }
            };
            let _ = timeout(END_TIME_MAX, ended).await;
        }
        self.detach();
    }

    async fn next_report(&mut self) -> Report {
        let report = match self.reports.next_line().await {
            Ok(Some(line)) => serde_json::from_str(&line).unwrap_or_else(|error| {
                Report::Failed(format!("the new process sends an unknown message: {error}"))
            }),
            Ok(None) | Err(_) => Report::Ended("unknown status".to_owned()),
        };
        match report {
            Report::Started(pid) => self.pid = Pid::from_raw(pid),
            Report::Ended(_) => self.has_ended = true,
            _ => {}
        }
        report
    }
}

/// The launcher: runs the new process, and reports its id and its end.
///
/// # Errors
/// The old process has ended.
pub(crate) fn launch(args: &LaunchArgs) -> Result<ExitCode, Failure> {
    let (program, arguments) = args.command.split_first().context("no command")?;
    match Command::new(program).args(arguments).spawn() {
        Ok(mut child) => {
            Report::Started(child.id().cast_signed()).send()?;
            Report::Ended(child.wait()?.to_string()).send()?;
        }
        Err(error) => Report::Failed(format!("cannot start {}: {error}", program.display())).send()?,
    }
    Ok(ExitCode::SUCCESS)
}
