//! `ringway restart`: replaces a proxy's process.

use std::process::ExitCode;

use ringway_admin::RestartView;
use ringway_admin::client::{AdminClient, TIMEOUT};

use crate::cli::AdminArgs;
use crate::commands::{print, print_json};
use crate::exit::Failure;
use crate::process::restart::START_TIME_MAX;

/// Waits until the new process serves, and prints its version and its process id.
///
/// # Errors
/// Exit code 5 if the old process still serves; 4 when the admin listener does not respond.
pub(crate) async fn run(args: &AdminArgs) -> Result<ExitCode, Failure> {
    let mut admin = AdminClient::connect(&args.admin).await?;
    let view: RestartView = admin.change("/v1/restart", String::new(), START_TIME_MAX + TIMEOUT).await?;
    match args.json {
        true => print_json(&view)?,
        false => print(&format!("restarted: ringway {} serves as process {}\n", view.version, view.pid))?,
    }
    Ok(ExitCode::SUCCESS)
}
