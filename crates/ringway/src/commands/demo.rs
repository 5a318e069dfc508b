//! `ringway demo stop` and `ringway demo start`: stop a node of a running demo as SIGTERM would, and start it again.

use std::process::ExitCode;
use std::time::Duration;

use ringway_admin::client::AdminClient;
use ringway_admin::demo::DemoNode;
use ringway_admin::{DemoVerb, percent_encode};

use crate::cli::DemoCommand;
use crate::commands::{print, print_json};
use crate::exit::Failure;

/// Longest wait for a node. A stopping node first hands over its partitions and finishes its requests; a starting node
/// must first become ready.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends the command to the admin listener of the demo's proxy.
///
/// # Errors
/// Exit code 5 when the node does not exist, or is already stopped or running; 4 when the admin listener does not
/// answer.
pub(crate) async fn run(command: &DemoCommand) -> Result<ExitCode, Failure> {
    let (args, verb) = match command {
        DemoCommand::Stop(args) => (args, DemoVerb::Stop),
        DemoCommand::Start(args) => (args, DemoVerb::Start),
    };
    let path = format!("/v1/demo/nodes/{}/{}", percent_encode(args.node.as_bytes()), verb.as_str());
    let mut admin = AdminClient::connect(&args.admin.admin).await?;
    let node: DemoNode = admin.change(&path, String::new(), REQUEST_TIMEOUT).await?;
    if args.admin.json {
        print_json(&node)?;
    } else if let Some(url) = &node.url {
        let admin = node.admin.map(|admin| format!(" (admin {admin})")).unwrap_or_default();
        print(&format!("{} runs: {url}{admin}\n", node.id))?;
    } else {
        print(&format!("{} is stopped\n", node.id))?;
    }
    Ok(ExitCode::SUCCESS)
}
