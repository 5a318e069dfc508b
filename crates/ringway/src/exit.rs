//! The end of the program.

pub(crate) use ringway_admin::failure::{BAD_INPUT, FAILED, Failure, NOT_READY, VIOLATED};

use crate::log;

/// Prints a failure to stderr, and returns its exit code.
pub(crate) fn report(failure: &Failure) -> std::process::ExitCode {
    log::write_error(format_args!("ringway: {}", failure.message()));
    failure.exit_code()
}

/// Ends the process without a shutdown. Queued log lines are written first, unless stderr blocks.
pub(crate) fn exit_now(code: i32) {
    log::flush();
    std::process::exit(code)
}
