//! Runs the user's commands, and ends the processes that they leave in the background.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{self, Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process_group, test_kill_process_group, waitid,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::header::Secrets;

/// Time between two checks whether a process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time that background processes have between SIGTERM and SIGKILL.
const STOP_TIME_MAX: Duration = Duration::from_secs(10);
/// Bytes at the end of a command's output that are kept.
const OUTPUT_BYTES_MAX: usize = 4 << 10;
/// Bytes before the kept ones that are searched for secrets, so that the cut exposes no part of one.
const OUTPUT_OVERLAP_BYTES: usize = 16 << 10;

/// The environment of a run's commands, and their processes.
#[derive(Debug)]
pub(crate) struct Shell {
    variables: Vec<(&'static str, OsString)>,
    pub(crate) secrets: Secrets,
    /// The `sh` of each command, which leads a process group. It is reaped only in [`Self::end`], so that no other
    /// process can get the id of the group.
    leaders: Mutex<Vec<Child>>,
    directory: TempDir,
}

/// The result of a command.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CommandResult {
    /// Why the command failed.
    pub(crate) failure: Option<String>,
    /// The end of its standard output and standard error, without secrets and control characters.
    pub(crate) output: String,
}

impl Shell {
    /// In commands, `ringway` is the running program if that has this name, and asks the listener `admin`.
    pub(crate) fn new(scenario: Option<&Path>, admin: Option<String>, secrets: Secrets) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("ringway-load-").tempdir()?;
        let (programs, run_dir) = (directory.path().join("bin"), directory.path().join("run"));
        fs::create_dir(&programs)?;
        fs::create_dir(&run_dir)?;
        let program = std::env::current_exe()?;
        if program.file_name().is_some_and(|name| name.to_string_lossy().starts_with("ringway")) {
            symlink(program, programs.join("ringway"))?;
        }
        let scenario = scenario.map(path::absolute).transpose()?;
        let scenario_dir = scenario.as_deref().and_then(Path::parent).map(PathBuf::from);
        let inherited = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
        let search =
            [programs].into_iter().chain(std::env::split_paths(&inherited)).chain(scenario_dir.clone());
        let search = std::env::join_paths(search).map_err(io::Error::other)?;
        let mut variables = vec![("PATH", search), ("RUN_DIR", run_dir.into())];
        variables.extend(scenario_dir.map(|dir| ("SCENARIO_DIR", dir.into())));
        variables.extend(admin.map(|url| ("RINGWAY_ADMIN", url.into())));
        Ok(Self { variables, secrets, leaders: Mutex::default(), directory })
    }

    /// Runs a command until it ends. If `give_up` completes first, its text is the failure, and the command is killed.
    pub(crate) async fn run(&self, command: &str, give_up: impl Future<Output = String>) -> CommandResult {
        let (leader, output) = match self.start(command) {
            Ok(started) => started,
            Err(error) => {
                return CommandResult {
                    failure: Some(format!("did not start: {error}")),
                    output: String::new(),
                };
            }
        };
        let failure = tokio::select! {
            biased;
            failure = failure_of(leader) => failure,
            reason = give_up => {
                let _ = kill_process_group(leader, Signal::KILL);
                Some(reason)
            }
        };
        CommandResult { failure, output: self.tail(&output) }
    }

    /// Ends the processes that commands have left in the background.
    pub(crate) async fn end(&self) {
        let mut leaders = std::mem::take(&mut *self.leaders.lock().unwrap_or_else(PoisonError::into_inner));
        let mut groups: Vec<Pid> = leaders.iter().map(Pid::from_child).collect();
        // A process that an action has frozen must wake up to end.
        for signal in [Signal::TERM, Signal::CONT] {
            groups.iter().for_each(|group| _ = kill_process_group(*group, signal));
        }
        let deadline = Instant::now() + STOP_TIME_MAX;
        while !groups.is_empty() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            leaders.retain_mut(|leader| matches!(leader.try_wait(), Ok(None)));
            groups.retain(|group| test_kill_process_group(*group).is_ok());
        }
        groups.iter().for_each(|group| _ = kill_process_group(*group, Signal::KILL));
    }

    /// The output goes to a file, because a background process would keep a pipe open.
    fn start(&self, command: &str) -> io::Result<(Pid, File)> {
        let output = tempfile::tempfile_in(self.directory.path())?;
        let mut sh = Command::new("/bin/sh");
        sh.args(["-eu", "-c", "--", command]).envs(self.variables.iter().cloned()).process_group(0);
        let child =
            sh.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?).spawn()?;
        let leader = Pid::from_child(&child);
        self.leaders.lock().unwrap_or_else(PoisonError::into_inner).push(child);
        Ok((leader, output))
    }

    fn tail(&self, output: &File) -> String {
        let mut bytes = vec![0; OUTPUT_BYTES_MAX + OUTPUT_OVERLAP_BYTES];
        let start = output.metadata().map_or(0, |metadata| metadata.len()).saturating_sub(bytes.len() as u64);
        let read = output.read_at(&mut bytes, start).unwrap_or(0);
        let text = self.secrets.shown_output(&String::from_utf8_lossy(&bytes[..read]));
        // Hidden secrets shorten the text, so its start may be kept.
        let text = if start > 0 { self.secrets.after_cut_secret(&text) } else { &text }.trim_end();
        let cut = (text.len().saturating_sub(OUTPUT_BYTES_MAX)..).find(|at| text.is_char_boundary(*at));
        match cut {
            Some(cut) if cut > 0 || start > 0 => format!("…{}", &text[cut..]),
            _ => text.to_owned(),
        }
    }
}

/// Waits until a process has ended, without reaping it. Returns `None` if it has succeeded.
async fn failure_of(process: Pid) -> Option<String> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    loop {
        match waitid(WaitId::Pid(process), options) {
            Ok(None) => sleep(POLL_INTERVAL).await,
            Ok(Some(status)) => {
                return match (status.exit_status(), status.terminating_signal()) {
                    (Some(0), _) => None,
                    (Some(code), _) => Some(format!("ended with exit code {code}")),
                    (None, signal) => Some(format!("was ended by signal {}", signal.unwrap_or_default())),
                };
            }
            Err(error) => return Some(format!("cannot be waited for: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Target;

    #[test]
    fn cut_of_a_long_output_exposes_no_part_of_a_secret() {
        for length in [100, 963, 5_000] {
            let token = "7é".repeat(length);
            let header = format!("X-Token: a{token}").parse().unwrap();
            let target = "http://h".parse::<Target>().unwrap().with_header(header);
            let shell = Shell::new(None, None, Secrets::of([&target].into_iter(), [].iter())).unwrap();
            let output = tempfile::tempfile().unwrap();
            output.write_all_at(format!("a{token}\n").repeat(99).as_bytes(), 0).unwrap();
            let tail = shell.tail(&output);
            assert!(tail.ends_with("(hidden)") && !tail.contains(['7', 'é']), "{tail}");
            assert_eq!(shell.secrets.shown_output(&format!("< {} >", &token[..60])), "< (hidden) >");
        }
    }
}
