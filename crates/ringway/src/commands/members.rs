//! `ringway members`: the gossip group, or the backends of all lists and pools, as one process sees them.

use std::process::ExitCode;

use ringway_admin::api::{BackendsView, CompanionView, MemberRole, MemberView, MembersView};
use ringway_admin::client::AdminClient;
use ringway_admin::text::{table, with_warming};

use crate::cli::WatchArgs;
use crate::commands::pools;
use crate::commands::watch::{self, Output, Repeat};
use crate::exit::Failure;

/// Prints every member.
///
/// # Errors
/// The admin listener does not answer, or its response is invalid.
pub(crate) async fn run(args: &WatchArgs) -> Result<ExitCode, Failure> {
    let json = args.admin.json;
    let output = || async {
        let mut admin = AdminClient::connect(&args.admin.admin).await?;
        let pools = pools::fetch(&mut admin).await;
        if let Some(pools) = pools.as_ref().filter(|pools| pools::has_several_only(pools)) {
            return Ok(Output::of(pools, json, pools::render_servers)?);
        }
        let view: MembersView = admin.get("/v1/members").await?;
        let mut output = Output::of(&view, json, render)?;
        let others = pools.iter().filter(|pools| !pools.only && !json);
        output.text.extend(others.map(|pools| format!("\n{}", pools::render_servers(pools))));
        Ok(output)
    };
    watch::show(Repeat::of(args.watch, json), output).await
}

fn render(view: &MembersView) -> String {
    let table = match &view.backends {
        Some(backends) if !backends.companions.is_empty() => announced(&view.members, backends),
        Some(backends) => servers(&view.members, backends),
        None => members(&view.members),
    };
    format!("{table}\nas {} sees it, map {}\n", view.asked, view.digest)
}

fn members(members: &[MemberView]) -> String {
    let row = |member: &MemberView| {
        [
            member.id.clone(),
            member.kind.to_string(),
            member.state.to_string(),
            format!("{:.0} s", member.since_seconds),
            if member.ready { "yes" } else { "no" }.to_owned(),
            format!("{}.{}", member.generation, member.incarnation),
            if member.gossip.is_empty() { "-".to_owned() } else { member.gossip.clone() },
            member.admin.clone().unwrap_or_else(|| "-".to_owned()),
            member.version.clone(),
        ]
    };
    let header = ["member", "kind", "state", "for", "ready", "generation", "gossip", "admin", "version"];
    table(header, &members.iter().map(row).collect::<Vec<_>>())
}

/// Ordinary servers take no part in gossip, so most columns of [`members`] would be empty.
fn servers(members: &[MemberView], list: &BackendsView) -> String {
    let row = |member: &MemberView| {
        let problem = list.failing.get(&member.id).map_or("-", String::as_str);
        let since = format!("{:.0} s", member.since_seconds);
        [
            member.id.clone(),
            with_warming(member.state.as_str(), list.warming.get(&member.id)),
            since,
            problem.to_owned(),
        ]
    };
    let servers = members.iter().filter(|member| member.kind == MemberRole::Node);
    table(
        ["backend", "state", "for", "problem of the last health check"],
        &servers.map(row).collect::<Vec<_>>(),
    )
}

/// Servers with their companions. An evicted server has no state, because no proxy checks it.
fn announced(members: &[MemberView], list: &BackendsView) -> String {
    let row = |(id, companion): (&String, &CompanionView)| {
        let member = members.iter().find(|member| member.id == *id && member.kind == MemberRole::Node);
        let (state, since) = member
            .map_or(("-", "-".to_owned()), |it| (it.state.as_str(), format!("{:.0} s", it.since_seconds)));
        let problem = list.failing.get(id).map_or("-", String::as_str);
        let state = with_warming(state, list.warming.get(id));
        [id, &companion.address, companion.phase.as_str(), &state, &since, &companion.state, problem]
            .map(str::to_owned)
    };
    let header = ["backend", "address", "phase", "state", "for", "companion", "problem"];
    table(header, &list.companions.iter().map(row).collect::<Vec<_>>())
}
