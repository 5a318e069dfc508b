//! `ringway reload`: lets a proxy read its configuration file again.

use std::fmt::Write as _;
use std::process::ExitCode;

use ringway_admin::api::ReloadView;
use ringway_admin::client::{AdminClient, TIMEOUT};

use crate::cli::AdminArgs;
use crate::commands::{print, print_json};
use crate::exit::Failure;

/// Lets a proxy read its configuration file again, and prints the changes.
///
/// # Errors
/// Exit code 5 with every problem of an invalid file; 4 when the admin listener does not answer.
pub(crate) async fn run(args: &AdminArgs) -> Result<ExitCode, Failure> {
    let mut admin = AdminClient::connect(&args.admin).await?;
    let view: ReloadView = admin.change("/v1/reload", String::new(), TIMEOUT).await?;
    if args.json {
        print_json(&view)?;
    } else {
        print(&render(&view))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn render(view: &ReloadView) -> String {
    let mut out = String::new();
    for warning in &view.warnings {
        let _ = writeln!(out, "{warning}");
    }
    let state = if view.needs_commit { "changed" } else { "active" };
    for change in &view.changed {
        let _ = writeln!(out, "{state}: {change}");
    }
    for setting in &view.needs_restart {
        let _ = writeln!(out, "needs a restart: {setting}");
    }
    if !view.needs_restart.is_empty() {
        out.push_str("next: run `ringway restart`, which refuses no connection\n");
    }
    if view.changed.is_empty() && view.needs_restart.is_empty() {
        out.push_str("nothing has changed\n");
    }
    out
}
