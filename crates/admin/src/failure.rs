//! The failure of a command, and its exit code. Exit codes are part of the interface for scripts.

use std::fmt;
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

    /// The error with its causes as one line, then the next step if the error does not name it.
    pub fn message(&self) -> String {
        let message = format!("{:#}", self.error);
        let step = next_step(&message).map_or_else(String::new, |step| format!("\n  next: {step}"));
        format!("{message}{step}")
    }

    /// The exit code.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code)
    }
}

/// Errors of the system that many commands can have, and the next step for each. Most libraries return such an error only
/// as text.
const SYSTEM_ERRORS: [(&str, &str); 9] = [
    ("another process listens there", "stop that process, or choose another address"),
    ("Address already in use", "stop the process that uses it, or choose another address"),
    ("this machine has no such address", "choose an address of this machine; 0.0.0.0 stands for all of them"),
    ("Cannot assign requested address", "choose an address of this machine; 0.0.0.0 stands for all of them"),
    ("Permission denied", "let this user do it, or choose another place"),
    ("No such file or directory", "check the name, and the directory in which you type the command"),
    ("Not a directory", "check the name"),
    ("No space left on device", "free space on the disk, then type the command again"),
    ("Too many open files", "raise the limit of open files (`ulimit -n`)"),
];

/// The next step for a system error. `None` if the message already has a next step: after a semicolon, `next:` or
/// `remedy:`.
fn next_step(message: &str) -> Option<&'static str> {
    let has_step = message.contains(';') || message.contains("next:") || message.contains("remedy:");
    let known = SYSTEM_ERRORS.iter().find(|(error, _)| message.contains(error));
    known.filter(|_| !has_step).map(|(_, step)| *step)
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
    fn system_error_message_gets_a_suggested_remedy_unless_it_has_one() {
        let error = std::io::Error::from_raw_os_error(28);
        assert!(next_step(&format!("a.yaml: {error}")).unwrap().starts_with("free space"));
        assert_eq!(next_step(&format!("a.yaml cannot be written; name another file: {error}")), None);
        assert_eq!(next_step("the map differs"), None);
    }
}
