//! `ringway kv compact`: lets the storage nodes compact their databases, one after the other.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::process::ExitCode;
use std::time::Duration;

use ringway_admin::api::{CompactedView, CompactionOrder, MemberView, MembersView};
use ringway_admin::client::{AdminClient, member_url};
use ringway_admin::text::{bytes, printable, seconds};

use crate::cli::CompactArgs;
use crate::commands::{print, print_json};
use crate::exit::Failure;
use crate::progress_line::ProgressLine;

/// Longest wait for one node. A compaction reads all data several times.
const NODE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// Time between two updates of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Compacts the named nodes, or all, and prints the space that each has returned.
///
/// # Errors
/// Exit code 2 for an unknown node, 4 when an admin listener does not respond, 5 when a node refuses or its compaction
/// fails. Later nodes are not compacted then.
pub(crate) async fn run(args: &CompactArgs) -> Result<ExitCode, Failure> {
    let members: MembersView = AdminClient::connect(&args.admin.admin).await?.get("/v1/members").await?;
    let order = serde_json::to_string(&CompactionOrder { force: args.force })?;
    let mut results = BTreeMap::new();
    for node in choose_nodes(&members, &args.nodes)? {
        // Behind NAT, only the given address reaches the member that has responded.
        let url = match &node.admin {
            Some(address) if node.id != members.asked => member_url(address),
            _ => args.admin.admin.clone(),
        };
        let mut admin = AdminClient::connect(&url).await?;
        let compacted: CompactedView = tokio::select! {
            compacted = admin.change("/v1/compact", order.clone(), NODE_TIMEOUT) => compacted?,
            never = show_progress(&node.id) => match never {},
        };
        if !args.admin.json {
            print(&render(&node.id, &compacted))?;
        }
        results.insert(&node.id, compacted);
    }
    if args.admin.json {
        print_json(&results)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The live storage nodes with these names. Without names, all of them.
fn choose_nodes<'m>(members: &'m MembersView, names: &[String]) -> Result<Vec<&'m MemberView>, Failure> {
    let is_live_node = |member: &&MemberView| member.is_live_node() && member.admin.is_some();
    let nodes: Vec<_> = members.members.iter().filter(is_live_node).collect();
    if members.backends.is_some() || nodes.is_empty() {
        return Err(Failure::bad_input(format!(
            "{} knows no live storage node; name a member of a storage cluster with --admin URL",
            members.asked
        )));
    }
    if let Some(name) = names.iter().find(|name| !nodes.iter().any(|node| node.id == **name)) {
        return Err(Failure::bad_input(format!(
            "no live storage node is named {}; `ringway members` lists them",
            printable(name)
        )));
    }
    Ok(nodes.into_iter().filter(|node| names.is_empty() || names.contains(&node.id)).collect())
}

/// Reports on standard error until this future is dropped.
async fn show_progress(node: &str) -> Infallible {
    let mut line = ProgressLine::new();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let elapsed = seconds(line.elapsed().as_secs_f64());
        line.show(format_args!("{node}: compacting, or waiting for its turn ({elapsed})"));
    }
}

fn render(node: &str, compacted: &CompactedView) -> String {
    let before = bytes(compacted.bytes_before);
    let after = bytes(compacted.bytes_after);
    let mut line = format!("{node}: from {before} to {after} in {}", seconds(compacted.seconds));
    if !compacted.packed {
        line.push_str("; half-empty pages stay, because the disk has no space for a copy of the data");
    }
    line + "\n"
}
