//! `ringway status`: tells whether the cluster is ready and *whole*.
//!
//! The cluster is whole if every partition is served and has all its copies, and each copy has all committed writes.
//! Only then does the cluster survive the loss of one more disk. Every member knows the claims, so one member is asked
//! for them. Every live node is asked which partitions it serves and which copies lag behind.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use ringway_admin::api::{
    BackendsView, CauseView, ClaimsView, FindingView, HereView, Level, MapView, MemberRole, MembersView,
    MoveRow, NodeHealth, NodePhase, NodeView, OldProcessView, PartitionRole, PoolView, PoolsView, TableView,
    WaitingView, ZoneTrafficView,
};
use ringway_admin::client::AdminClient;
use ringway_admin::diagnosis::{Facts, NodeFacts, causes, diagnose};
use ringway_admin::hot::HotView;
use ringway_admin::reports::{NodeReports, add_up_waiting, clock_offset_ms, fetch_reports};
use ringway_admin::text::{bytes, printable, seconds, table, with_warming};
use ringway_control::Impairment;
use ringway_member::clock::{Clock, wall_generation};
use ringway_reason::finding::{Code, Finding, Subject};
use serde::Serialize;

use crate::cli::StatusArgs;
use crate::commands::watch::{self, Output, Repeat};
use crate::commands::{pools, print, stores};
use crate::exit::{self, Failure};
use crate::log;
use crate::progress_line::estimate;

/// Number of checks before a partition counts as unserved. Every move and every hand-over leaves a partition unserved
/// for a few milliseconds.
const ATTEMPTS_MAX: usize = 6;
/// Pause between two of these checks.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Pause between two checks of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Every proxy knows of a commit after this time. It inspects its servers each second.
const COMMIT_SEEN_WITHIN: Duration = Duration::from_millis(1_500);
/// Shortest time between two lines of `--wait` that differ only in the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Largest number of moves that are listed.
const MOVES_LISTED_MAX: usize = 10;

/// The verdict, and the responses from which it follows. This is the output of `--json`.
#[derive(Debug, Serialize)]
struct Status {
    ok: bool,
    /// The problems among `findings`, as sentences.
    problems: Vec<String>,
    /// The warnings among `findings`, as sentences.
    warnings: Vec<String>,
    findings: Vec<FindingView>,
    causes: Vec<CauseView>,
    /// `None` for a proxy with nothing but several pools.
    #[serde(flatten)]
    cluster: Option<Cluster>,
    /// The pools of a proxy, besides its own cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pools: Vec<PoolView>,
    /// The tables that say in which pool a key lives.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tables: Vec<TableView>,
    /// The processes that hot restarts have replaced, and that still finish requests.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    old_processes: Vec<OldProcessView>,
}

/// A storage cluster, a list of backends or one pool.
#[derive(Debug, Serialize)]
struct Cluster {
    members: MembersView,
    map: MapView,
    /// Each node's own report, by node id. Only in `claimed` ownership.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    nodes: BTreeMap<String, HereView>,
    /// The partitions and keys with the most requests at the process that was asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    hot: Option<HotView>,
}

/// Prints the status. Exit code 0 when the cluster is ready and whole, else 3 with the reasons. With `--wait`, repeats
/// the check until the cluster is ready and whole, or until the timeout.
///
/// # Errors
/// The admin listener does not answer, or its response is invalid.
pub(crate) async fn run(args: &StatusArgs) -> Result<ExitCode, Failure> {
    if args.watch {
        let json = args.admin.json;
        let output = || async { output(&fetch_status(&args.admin.admin, false).await?, json) };
        return watch::show(Repeat::of(true, json), output).await;
    }
    let deadline = args.timeout.map(|timeout| Clock::now() + timeout);
    let mut last_reported = String::new();
    let mut copying = CopyProgress::default();
    let (mut rechecks, mut fine_since) = (1..ATTEMPTS_MAX, None);
    loop {
        let result = fetch_status(&args.admin.admin, args.wait).await;
        // A proxy is ready a moment before the first health checks end.
        if result.as_ref().is_ok_and(Status::has_unchecked_servers) && rechecks.next().is_some() {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        let is_waiting = args.wait && deadline.is_none_or(|deadline| Clock::now() < deadline);
        let reason = match &result {
            Ok(status) => status
                .causes
                .first()
                .filter(|_| !status.ok)
                .map(|it| it.summary.to_string())
                .unwrap_or_default(),
            Err(failure) if failure.is_unreachable() => failure.to_string(),
            Err(_) => String::new(),
        };
        // A proxy learns of another proxy's commit only when it asks its servers again.
        let may_be_outdated = result.as_ref().is_ok_and(Status::has_commits);
        let since = *fine_since.get_or_insert_with(Clock::now);
        if is_waiting && reason.is_empty() && may_be_outdated && Clock::now() < since + COMMIT_SEEN_WITHIN {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        fine_since = None;
        if !is_waiting || reason.is_empty() {
            let Output { text, code } = output(&result?, args.admin.json)?;
            print(&text)?;
            return Ok(code);
        }
        let progress = result
            .ok()
            .and_then(|status| copying.describe(Clock::now(), status.cluster?.unfinished_copies()));
        if (reason != last_reported || progress.is_some()) && !args.admin.json {
            let progress = progress.map_or_else(String::new, |progress| format!(" ({progress})"));
            log::write_line(format_args!("waiting: {reason}{progress}"));
            last_reported = reason;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Cluster {
    /// The move of a storage cluster. A disk that lacks space may stop the move for good, and scripts must go on then.
    fn moving_partitions(&self, findings: &[FindingView]) -> Option<FindingView> {
        let to_move = self.map.claims.as_ref()?.to_move;
        let lacks_space =
            |finding: &FindingView| matches!(Code::of_label(&finding.code), Code::DiskLow | Code::DiskFull);
        if to_move == 0 || findings.iter().any(lacks_space) {
            return None;
        }
        let finding = Finding::warning(Code::KeysMoving, Subject::Pool, "partitions are moving", "wait");
        Some(FindingView::from(&finding.without_remedy()))
    }

    /// The number of copies that are missing, incomplete or in the wrong place.
    fn unfinished_copies(&self) -> u64 {
        let missing = self.map.service.as_ref().map_or(0, |service| service.short_of_copies);
        let to_move = self.map.claims.as_ref().map_or(0, |claims| claims.to_move);
        let lagging = self.nodes.values().flat_map(|report| report.behind.values()).sum::<u64>();
        // A missing copy also counts as a partition to move.
        missing.max(to_move) + lagging
    }
}

/// Estimates how long the cluster will need to complete its copies.
#[derive(Debug, Default)]
struct CopyProgress {
    /// The largest number of unfinished copies so far, and the time at which it was first seen.
    first: Option<(Duration, u64)>,
    reported_at: Duration,
}

impl CopyProgress {
    /// Returns the progress if it is time to report it again.
    fn describe(&mut self, now: Duration, unfinished: u64) -> Option<String> {
        let (since, most) = self.first.filter(|(_, most)| *most >= unfinished).unwrap_or((now, unfinished));
        self.first = Some((since, most));
        if unfinished == 0 || now.saturating_sub(self.reported_at) < PROGRESS_INTERVAL {
            return None;
        }
        let progress = estimate(now.saturating_sub(since), 1.0 - unfinished as f64 / most as f64)?;
        self.reported_at = now;
        Some(progress)
    }
}

fn output(status: &Status, json: bool) -> Result<Output, Failure> {
    let output = Output::of(status, json, render)?;
    Ok(if status.ok { output } else { Output { code: ExitCode::from(exit::NOT_READY), ..output } })
}

async fn fetch_status(url: &str, is_waiting: bool) -> Result<Status, Failure> {
    let mut admin = AdminClient::connect(url).await?;
    let mut pools = pools::fetch(&mut admin).await.unwrap_or_default();
    let mut of_pools = pools.findings.clone();
    if pools::has_several_only(&pools) {
        return Ok(Status::new(of_pools, None, pools, is_waiting));
    }
    if pools.only {
        // A proxy with a single pool looks like one with a list of servers: the pages below are about this pool.
        pools.pools.clear();
        of_pools.retain(|finding| finding.pool.is_none());
    }
    let (cluster, mut findings) = fetch_cluster(&mut admin).await?;
    of_pools.retain(|finding| !findings.iter().any(|known| known.is_same_as(finding)));
    findings.extend(of_pools);
    Ok(Status::new(findings, Some(cluster), pools, is_waiting))
}

impl Status {
    /// Whether a pool changes its layout by commits, which any proxy can make.
    fn has_commits(&self) -> bool {
        self.pools.iter().any(|pool| pool.protocol.supervises_backends())
            || self.cluster.as_ref().is_some_and(|cluster| cluster.members.protocol().supervises_backends())
    }

    fn has_unchecked_servers(&self) -> bool {
        self.findings.iter().any(|finding| Code::of_label(&finding.code) == Code::NotChecked)
    }

    /// `is_waiting`: failed requests are only a warning, unless most requests still fail. Scripts wait between two restarts,
    /// and the failures of the last minutes must not stop them. A move of keys must, because a server may be switched off afterwards.
    fn new(
        mut findings: Vec<FindingView>,
        cluster: Option<Cluster>,
        view: PoolsView,
        is_waiting: bool,
    ) -> Self {
        if is_waiting && let Some(cluster) = &cluster {
            findings.extend(cluster.moving_partitions(&findings));
        }
        for finding in &mut findings {
            match Code::of_label(&finding.code) {
                code if is_waiting && code.is_of_past_requests() && !finding.is_ongoing_outage => {
                    finding.level = Level::Warning
                }
                Code::KeysMoving | Code::MoveStalled if is_waiting => finding.level = Level::Problem,
                _ => {}
            }
        }
        findings.sort_by_key(|finding| finding.level);
        let sentences = |are_problems| {
            findings
                .iter()
                .filter(|finding| finding.is_problem() == are_problems)
                .map(ToString::to_string)
                .collect()
        };
        let (problems, warnings): (Vec<_>, _) = (sentences(true), sentences(false));
        Self {
            ok: problems.is_empty(),
            problems,
            warnings,
            causes: causes(&findings),
            findings,
            cluster,
            pools: view.pools,
            tables: view.tables,
            old_processes: view.old_processes,
        }
    }
}

/// Asks one member for the map, and every live node for its report.
async fn fetch_cluster(admin: &mut AdminClient) -> Result<(Cluster, Vec<FindingView>), Failure> {
    let mut unserved_before: Option<Vec<u32>> = None;
    let mut attempts = 0;
    loop {
        attempts += 1;
        let members: MembersView = admin.get("/v1/members").await?;
        let asked_at = wall_generation();
        let map: MapView = admin.get("/v1/map").await?;
        let asked = asked_at..=wall_generation();
        let hot = admin.get("/v1/hot").await.ok();
        let (mut reports, mut unserved) = (NodeReports::default(), Vec::new());
        let has_storage_nodes = members.backends.is_none();
        if has_storage_nodes {
            reports = fetch_reports(&members, map.own_report()).await;
            let at_ms = map.own_report().and_then(|report| report.at_ms);
            let offset = at_ms.map(|at_ms| (members.asked.clone(), clock_offset_ms(at_ms, &asked)));
            reports.clock_offsets_ms.extend(offset);
        }
        if map.claims.is_some() {
            unserved = reports.unserved(map.cluster.partitions);
            // Only partitions that are unserved in every check are a problem.
            unserved
                .retain(|it| unserved_before.as_ref().is_none_or(|before| before.binary_search(it).is_ok()));
        }
        let nodes =
            NodeFacts { reports: &reports, fetched_by: "this machine", unserved: &unserved, lagging: None };
        let nodes = has_storage_nodes.then_some(nodes);
        let findings = diagnose(Facts { members: &members, map: &map, own: None, nodes }).findings;
        let mut problems = findings.iter().filter(|finding| !finding.is_warning());
        let is_passing =
            |code| matches!(code, Code::NoPrimary | Code::CopiesLag | Code::DiskUnknown | Code::CpuShortage);
        let may_pass = problems.clone().any(|problem| is_passing(problem.code))
            && problems.all(|problem| is_passing(problem.code) || problem.code.is_of_past_requests());
        if !may_pass || attempts == ATTEMPTS_MAX {
            let findings = findings.iter().map(FindingView::from).collect();
            return Ok((Cluster { members, map, nodes: reports.by_node, hot }, findings));
        }
        unserved_before = Some(unserved);
        tokio::time::sleep(RETRY_INTERVAL).await;
        admin.reconnect().await?;
    }
}

fn render(status: &Status) -> String {
    let mut parts: Vec<String> = status.cluster.iter().map(render_cluster).collect();
    parts.extend((!status.pools.is_empty()).then(|| pools::render(&status.pools)));
    let mut out = parts.join("\n") + &pools::render_tables(&status.tables, &status.findings);
    for PoolView { name, notes, nodes, zone_traffic, .. } in &status.pools {
        let warming = nodes.iter().filter_map(|it| Some((&it.node.id, it.warming?)));
        out.extend(warming.map(|(id, percent)| format!("pool {name}: {id} is warming, {percent} %\n")));
        out.extend(notes.iter().map(|note| format!("pool {name}: {}\n", printable(note))));
        out.extend(
            zone_traffic.iter().map(|traffic| format!("pool {name}: {}", render_zone_traffic(traffic))),
        );
    }
    out.extend(status.old_processes.iter().map(|process| render_old_process(process, wall_generation())));
    for CauseView { summary, effects, .. } in &status.causes {
        let level = if summary.is_problem() { "NOT OK" } else { "warning" };
        out += &format!("{level}: {}\n", printable(&summary.to_string()));
        out.extend(effects.iter().map(|effect| format!("  effect: {}\n", printable(effect))));
    }
    if status.ok { out + "ok\n" } else { out }
}

fn render_old_process(process: &OldProcessView, now_ms: u64) -> String {
    let duration = |from: u64, to: u64| seconds(Duration::from_millis(to.saturating_sub(from)).as_secs_f64());
    format!(
        "old process {} ({}), replaced {} ago, finishes its requests and ends within {}\n",
        process.pid,
        printable(&process.version),
        duration(process.replaced_at_ms, now_ms),
        duration(now_ms, process.ends_at_ms)
    )
}

fn render_cluster(Cluster { members, map, nodes, hot }: &Cluster) -> String {
    let mut out = match &members.backends {
        Some(backends) => render_servers(members, map) + &render_backends(backends, map),
        None => render_nodes(members, map),
    };
    out.extend(map.claims.iter().map(|claims| render_moves(claims, nodes)));
    out.extend(members.zone_traffic.iter().map(render_zone_traffic));
    out.extend(hot.iter().map(HotView::render));
    out
}

fn render_zone_traffic(
    ZoneTrafficView { zone, seconds, own_bytes, other_bytes }: &ZoneTrafficView,
) -> String {
    let percent = 100.0 * *other_bytes as f64 / (own_bytes + other_bytes).max(1) as f64;
    format!("{percent:.1} % of the bytes in the last {seconds} s have left the zone {}\n", printable(zone))
}

/// A node's health, and its phase unless it is `active`.
fn state(node: &NodeView) -> String {
    if node.phase == NodePhase::Active {
        node.health.to_string()
    } else {
        format!("{}, {}", node.health, node.phase)
    }
}

/// Ordinary servers. The digest lets operators compare proxies.
fn render_servers(members: &MembersView, map: &MapView) -> String {
    let count = map.nodes.len();
    if count == 0 {
        return format!("no backend is in use, asked {}\n", members.asked);
    }
    let servers = if count == 1 { "backend" } else { "backends" };
    let share = |node: &NodeView| 100.0 * node.primaries as f64 / f64::from(map.cluster.partitions);
    let rows: Vec<_> = map
        .nodes
        .iter()
        .map(|n| {
            let share = format!("{:.1} %", share(n));
            let warming = members.backends.as_ref().and_then(|list| list.warming.get(&n.id));
            [
                n.id.clone(),
                with_warming(&state(n), warming),
                n.zone.clone(),
                n.weight.to_string(),
                share,
                n.data.clone(),
            ]
        })
        .collect();
    format!("{count} {servers}, map {}, asked {}\n\n", map.digest, members.asked)
        + &table(["backend", "health", "zone", "weight", "keys", "address"], &rows)
}

/// Storage nodes, and the number of routers.
fn render_nodes(members: &MembersView, map: &MapView) -> String {
    let cluster = &map.cluster;
    let mut out = format!(
        "cluster {} ({} ownership, {} partitions, {} owner{} each), map {}, asked {}\n\n",
        cluster.name,
        cluster.ownership,
        cluster.partitions,
        cluster.replicas,
        if cluster.replicas == 1 { "" } else { "s" },
        map.digest,
        members.asked,
    );
    let rows: Vec<_> = map
        .nodes
        .iter()
        .map(|n| {
            let share = 100.0 * n.primaries as f64 / f64::from(cluster.partitions);
            [
                n.id.clone(),
                state(n),
                n.zone.clone(),
                n.weight.to_string(),
                format!("{} ({share:.1} %)", n.primaries),
                n.owned.to_string(),
                n.data.clone(),
            ]
        })
        .collect();
    out.push_str(&table(["node", "health", "zone", "weight", "primaries", "owned", "data"], &rows));
    for NodeView { id, weight, file_weight, .. } in &map.nodes {
        if let Some(own) = file_weight {
            out.push_str(&format!(
                "\n{id} has weight {weight} by an admin command, which overrides the {own} in its file (`node.weight`); \
                 `ringway plan --weight {id}={own} --commit` restores the weight in the file\n"
            ));
        }
    }
    let routers = members
        .members
        .iter()
        .filter(|m| m.kind == MemberRole::Router && m.state == NodeHealth::Alive)
        .count();
    out.push_str(&format!("\nrouters alive: {routers}\n"));
    out
}

/// The source of the backends, and the backends that are missing or fail. Warnings name the problem of the source.
fn render_backends(backends: &BackendsView, map: &MapView) -> String {
    let BackendsView { source, is_former_list, problem, age_seconds, missing, failing, .. } = backends;
    let age = age_seconds
        .filter(|age| *age >= 1.0)
        .map_or_else(String::new, |age| format!(", read {age:.0} s ago"));
    let source_text = if *is_former_list { "the list before the last reload" } else { source };
    let mut out = format!("\nbackends from {source_text}{age}\n");
    if *is_former_list && problem.is_none() {
        out.push_str(&format!("{source} has given no list yet\n"));
    }
    for id in missing {
        out.push_str(&format!("{id} is missing from the list and keeps its keys for a while\n"));
    }
    for (id, problem) in failing {
        let is_stopped = map.nodes.iter().any(|node| node.health == NodeHealth::Left && node.id == *id);
        let state = if is_stopped { "gets no requests" } else { "fails its health check" };
        out.push_str(&format!("{id} {state}: {problem}\n"));
    }
    out.extend(backends.stores.iter().map(|view| format!("\n{}", stores::render(view))));
    out.extend(backends.notes.iter().map(|note| format!("{}\n", printable(note))));
    out
}

/// Moves, elections and pauses.
fn render_moves(claims: &ClaimsView, nodes: &BTreeMap<String, HereView>) -> String {
    let count =
        |role: PartitionRole| nodes.values().filter_map(|report| report.roles.get(&role)).sum::<u64>();
    let mut out = format!(
        "partitions to move: {}, moving: {}, electing a primary: {}\n",
        claims.to_move,
        nodes.values().map(|here| here.moving).sum::<u64>(),
        count(PartitionRole::TakingOffice) + count(PartitionRole::Sealed),
    );
    let rows = nodes.iter().flat_map(|(id, report)| report.moves.iter().map(move |row| (id, row)));
    for (id, MoveRow { partition, moving }) in rows.take(MOVES_LISTED_MAX) {
        out.push_str(&format!(
            "  partition {partition} of {id} to {}: {}, {:.0} %, {} in {:.0} s\n",
            moving.to.join(", "),
            moving.phase,
            100.0 * moving.progress,
            bytes(moving.bytes),
            moving.seconds,
        ));
    }
    let waiting = nodes.values().flat_map(|report| report.waiting.iter().cloned());
    // Paused moves have a line of their own below, with the name of the operator.
    for row in add_up_waiting(waiting).iter().filter(|row| !row.is_paused()) {
        out.push_str(&format!("{}\n", waiting_line(row)));
    }
    if claims.paused {
        out.push_str(&format!(
            "moves are paused by {}\n",
            claims.paused_by.as_deref().unwrap_or("an operator")
        ));
    }
    for id in &claims.replaced {
        out.push_str(&format!(
            "{id} has been away for longer than node.replace_after: its partitions are copied to other nodes\n"
        ));
    }
    out
}

/// Why partitions do not start to move, and what to do.
pub(super) fn waiting_line(row: &WaitingView) -> String {
    let (partitions, wait) =
        if row.partitions == 1 { ("partition", "waits") } else { ("partitions", "wait") };
    format!("{} {partitions} {wait} {}", row.partitions, waits_for(row))
}

/// The rest of a sentence that begins with "the partition waits".
pub(super) fn waits_for(row: &WaitingView) -> String {
    let Some(node) = &row.node else {
        let detail = row.detail.as_deref().unwrap_or("the log of its primary has the reason");
        return match row.why.as_str() {
            "paused" => "until `ringway resume` lets moves start".to_owned(),
            "failed" => format!("for the next attempt, because the last move failed: {detail}"),
            "new_primary" => "for a moment, because its primary is new".to_owned(),
            "queued" => "for other moves before a copy or the primary can change; `ownership.copies_max` limits how many run at once".to_owned(),
            "no_successor" => "for an owner that can lead it, because its primary is stopping".to_owned(),
            why => format!("({why})"),
        };
    };
    if row.why == Impairment::LinkFlaps.as_str() {
        // Only the findings can tell a broken network from a lack of CPU time.
        return format!("for {node}: it fell silent again and again");
    }
    if let Some((fault, remedy)) = Impairment::named(&row.why).map(Impairment::words) {
        return format!("for {node}: {fault}; {remedy}");
    }
    let (what, next) = match row.why.as_str() {
        "not_ready" | "suspect" | "unknown" => {
            ("it is not ready yet", "the move starts as soon as it is ready".to_owned())
        }
        _ => ("it is down", format!("start it, or remove it for good with `ringway evict {node}`")),
    };
    format!("for {node}: {what}; {next}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_admin::api::MovingView;

    #[test]
    fn remaining_copy_time_is_estimated_from_the_progress_so_far() {
        let at = Duration::from_secs;
        let mut progress = CopyProgress::default();
        assert_eq!(progress.describe(at(100), 400), None, "nothing is done yet");
        assert_eq!(progress.describe(at(110), 300).as_deref(), Some("25 % done, about 30 s more"));
        assert_eq!(progress.describe(at(112), 280), None, "too soon");
        assert_eq!(progress.describe(at(120), 200).as_deref(), Some("50 % done, about 20 s more"));
        assert_eq!(
            progress.describe(at(130), 800),
            None,
            "another node has failed: the estimate starts again"
        );
        assert_eq!(progress.describe(at(140), 400).as_deref(), Some("50 % done, about 10 s more"));
        assert_eq!(progress.describe(at(150), 0), None);
    }

    #[test]
    fn waiting_tolerates_only_failed_requests() {
        let findings = [
            Finding::problem(Code::Refusals, Subject::Pool, "requests are refused", "mend it"),
            Finding::problem(Code::RequestsFail, Subject::Pool, "requests fail", "mend it"),
            Finding::problem(Code::BackendDown, Subject::Pool, "web-2 is down", "mend it"),
            Finding::warning(Code::ReloadRefused, Subject::Process, "a reload was refused", "mend it"),
        ];
        let findings: Vec<_> =
            findings.iter().map(|finding| FindingView::from(finding).in_pool("web")).collect();
        let status = |is_waiting| Status::new(findings.clone(), None, PoolsView::default(), is_waiting);
        assert_eq!((status(false).problems.len(), status(false).warnings.len()), (3, 1));
        assert_eq!(status(true).problems, ["pool web: web-2 is down; mend it"]);
    }

    #[test]
    fn waiting_does_not_tolerate_an_ongoing_outage() {
        for is_ongoing_outage in [false, true] {
            let code = Code::RequestsFail.label().to_owned();
            let finding =
                FindingView { code, level: Level::Problem, is_ongoing_outage, ..FindingView::default() };
            assert_eq!(Status::new(vec![finding], None, PoolsView::default(), true).ok, !is_ongoing_outage);
        }
    }

    #[test]
    fn partition_moves_are_listed_with_their_progress() {
        let claims: ClaimsView =
            serde_json::from_str(r#"{"formed":null,"to_move":0,"paused":false,"replaced":[]}"#).unwrap();
        let moving = MovingView {
            phase: "copying".into(),
            to: vec!["n6".into(), "n1".into()],
            bytes: 1 << 20,
            progress: 0.5,
            seconds: 2.0,
            why: None,
        };
        let here = HereView {
            roles: [(PartitionRole::TakingOffice, 2)].into(),
            moves: vec![MoveRow { partition: 7, moving }],
            moving: 1,
            ..HereView::default()
        };
        let waiting = |why: &str, node: Option<&str>, partitions| WaitingView {
            why: why.to_owned(),
            node: node.map(str::to_owned),
            detail: None,
            partitions,
        };
        let there = HereView {
            waiting: vec![waiting("dead", Some("n6"), 2), waiting("queued", None, 1)],
            ..HereView::default()
        };
        let here = HereView { waiting: vec![waiting("dead", Some("n6"), 3)], ..here };
        let text = render_moves(&claims, &[("n2".to_owned(), here), ("n3".to_owned(), there)].into());
        assert!(text.contains("\n5 partitions wait for n6: it is down; start it"), "{text}");
        assert!(text.contains("\n1 partition waits for other moves"), "{text}");
        assert!(text.contains("moving: 1, electing a primary: 2"), "{text}");
        assert!(text.contains("partition 7 of n2 to n6, n1: copying, 50 %, 1.0 MiB in 2 s"), "{text}");
    }
}
