//! The failure of a command, and its exit code. Exit codes are part of the interface for scripts.

use std::fmt;
use std::io::ErrorKind;
use std::process::ExitCode;

/// The command did not do what was asked.
pub const FAILED: u8 = 1;
/// The command line or the configuration is invalid; nothing was started. (clap uses the same code.)
pub const BAD_INPUT: u8 = 2;
/// The cluster answered, but it is not ready, does not serve some partition, or lacks copies.
pub const NOT_READY: u8 = 3;
/// The admin listener did not answer.
pub const UNREACHABLE: u8 = 4;
/// The cluster answered, but refuses the command in its current state.
pub const REFUSED: u8 = 5;

/// A simulated run violated a rule.
pub const VIOLATED: u8 = 6;

/// A command's failure: the error to print and the exit code.
#[derive(Debug)]
pub struct Failure {
    code: u8,
    error: anyhow::Error,
}

impl Failure {
    /// The command line or the configuration is invalid.
    pub fn bad_input(error: impl fmt::Display) -> Self {
        Self { code: BAD_INPUT, error: anyhow::anyhow!("{error}") }
    }

    /// The same failure, caused by invalid input. Unlike [`Self::bad_input`], it keeps the causes for the next step.
    #[must_use]
    pub fn of_input(self) -> Self {
        Self { code: BAD_INPUT, ..self }
    }

    /// The admin listener did not answer.
    pub fn unreachable(error: anyhow::Error) -> Self {
        Self { code: UNREACHABLE, error }
    }

    /// The cluster refuses the command.
    pub fn refused(error: impl fmt::Display) -> Self {
        Self { code: REFUSED, error: anyhow::anyhow!("{error}") }
    }

    /// Whether the admin listener did not answer. A process that is starting may answer later.
    pub fn is_unreachable(&self) -> bool {
        self.code == UNREACHABLE
    }

    /// Whether the write failed because the reader of the output has closed the pipe (`| head`).
    pub fn is_broken_pipe(&self) -> bool {
        let cause = self.error.downcast_ref::<std::io::Error>();
        cause.is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
    }

    /// The error with its causes as one line, then the next step for an error of the operating system.
    pub fn message(&self) -> String {
        let step = next_step(&self.error).filter(|_| matches!(self.code, FAILED | BAD_INPUT));
        format!("{self}{}", step.map_or_else(String::new, |step| format!("\n  next: {step}")))
    }

    /// The innermost cause, without the advice that the outer ones add.
    pub fn root_cause(&self) -> String {
        self.error.root_cause().to_string()
    }

    /// The exit code.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code)
    }
}

/// The next step for an error of the operating system that many commands can have.
fn next_step(error: &anyhow::Error) -> Option<&'static str> {
    /// `EMFILE`, for which [`ErrorKind`] has no name.
    const TOO_MANY_OPEN_FILES: i32 = 24;

    let error = error.chain().find_map(|cause| cause.downcast_ref::<std::io::Error>())?;
    Some(match error.kind() {
        ErrorKind::AddrInUse => "stop the process that uses it, or choose another address",
        ErrorKind::AddrNotAvailable => "choose an address of this machine; 0.0.0.0 stands for all of them",
        ErrorKind::PermissionDenied => "let this user do it, or choose another place",
        ErrorKind::NotFound => "check the name, and the directory in which you type the command",
        ErrorKind::NotADirectory => "check the name",
        ErrorKind::StorageFull => "free space on the disk, then type the command again",
        _ if error.raw_os_error() == Some(TOO_MANY_OPEN_FILES) => {
            "raise the limit of open files (`ulimit -n`)"
        }
        _ => return None,
    })
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#}", self.error)
    }
}

impl<E: Into<anyhow::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { code: FAILED, error: error.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_of_the_operating_system_gets_a_next_step() {
        let failure = |code| {
            Failure::from(anyhow::Error::new(std::io::Error::from_raw_os_error(code)).context("a.yaml"))
        };
        assert!(
            failure(28).message().ends_with("\n  next: free space on the disk, then type the command again")
        );
        assert!(failure(24).message().contains("ulimit"));
        assert_eq!(Failure::from(anyhow::anyhow!("Permission denied")).message(), "Permission denied");
    }
}
