//! The pools of a proxy in `ringway status`: one line each.

use ringway_admin::api::{PoolView, PoolsView, TableView};
use ringway_admin::client::{AdminClient, names_pool};
use ringway_admin::problems::Problem;
use ringway_admin::text::{printable, table};
use serde::Serialize;

/// The verdict on a proxy whose servers are all in pools. This is the output of `--json`.
#[derive(Debug, Serialize)]
pub(super) struct PoolsStatus {
    pub(super) ok: bool,
    pub(super) problems: Vec<String>,
    pub(super) warnings: Vec<String>,
    pub(super) pools: Vec<PoolView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) tables: Vec<TableView>,
}

/// Asks for the pools. `None` if there are none, the process is of an earlier version, or `--pool` names one.
pub(super) async fn fetch(admin: &mut AdminClient) -> Option<PoolsView> {
    if names_pool() {
        return None;
    }
    admin.get("/v1/pools").await.ok().filter(|view: &PoolsView| !view.pools.is_empty())
}

/// `tolerates_failures`: failed requests are only a warning.
pub(super) fn status(view: PoolsView, tolerates_failures: bool) -> PoolsStatus {
    let PoolsView { pools, tables, failures, warnings, .. } = view;
    let (mut problems, mut warnings) =
        (Vec::new(), warnings.iter().map(Problem::to_string).collect::<Vec<_>>());
    let of_answers = if tolerates_failures { &mut warnings } else { &mut problems };
    of_answers.extend(failures.iter().map(Problem::to_string));
    for PoolView { name, problems: own, failures, warnings: own_warnings, .. } in &pools {
        let of_pool = |problem: &Problem| format!("pool {name}: {problem}");
        problems.extend(own.iter().map(of_pool));
        let of_answers = if tolerates_failures { &mut warnings } else { &mut problems };
        of_answers.extend(failures.iter().map(of_pool));
        warnings.extend(own_warnings.iter().map(of_pool));
    }
    for TableView { name, seconds, problem, holds, .. } in &tables {
        warnings.extend(holds.iter().map(|hold| format!("table {name}: {hold}")));
        // With rows in use, only changes are missing. But a hold cannot end without them.
        let list = if seconds.is_some() && holds.is_empty() { &mut warnings } else { &mut problems };
        list.extend(problem.iter().map(|problem| format!("table {name}: {problem}")));
    }
    PoolsStatus { ok: problems.is_empty(), problems, warnings, pools, tables }
}

/// The table of all pools.
pub(super) fn render(pools: &[PoolView]) -> String {
    let row = |pool: &PoolView| {
        let servers = pool.servers.map_or_else(|| "-".to_owned(), |servers| servers.to_string());
        let state = match pool {
            PoolView { idle: true, .. } => {
                "idle: gets no requests, so its servers are not checked".to_owned()
            }
            PoolView { down, .. } if !down.is_empty() => format!("down: {}", down.join(", ")),
            PoolView { problems, failures, .. } if !(problems.is_empty() && failures.is_empty()) => {
                "not ok".to_owned()
            }
            _ => "ok".to_owned(),
        };
        [pool.name.clone(), servers, format!("{:.1}", pool.per_second), state]
    };
    table(["pool", "servers", "requests/s", "state"], &pools.iter().map(row).collect::<Vec<_>>())
        + "\n`ringway status --pool NAME` shows the servers of a pool\n"
}

/// The list of all tables, or nothing if there are none.
pub(super) fn render_tables(tables: &[TableView]) -> String {
    if tables.is_empty() {
        return String::new();
    }
    let row = |TableView { name, source, rows, seconds, problem, .. }: &TableView| {
        let read = seconds.map_or_else(|| "not yet".to_owned(), |seconds| format!("{seconds:.0} s ago"));
        let state = if problem.is_some() { "see below" } else { "ok" };
        [name.clone(), rows.to_string(), read, source.clone(), state.to_owned()]
    };
    let proxies =
        |table: &TableView| format!("proxies of {}: {}\n", table.name, printable(&table.proxies.join(", ")));
    let proxies: String = tables.iter().filter(|table| !table.proxies.is_empty()).map(proxies).collect();
    let rows: Vec<_> = tables.iter().map(row).collect();
    format!("\n{}{proxies}", table(["table", "rows", "read", "source", "state"], &rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_status_has_one_line_per_pool_and_names_problems() {
        let busy = PoolView {
            down: vec!["web-2".to_owned()],
            problems: vec![Problem::new("web-2 is down", "start it")],
            failures: vec![Problem::new("half of all requests fail", "look at web-1")],
            idle: false,
            ..PoolView::idle("web".to_owned(), Some(2))
        };
        let pools = vec![PoolView::idle("chat".to_owned(), Some(3)), busy];
        let table = render(&pools);
        assert!(table.contains("chat") && table.contains("idle") && table.contains("down: web-2"), "{table}");
        let judged = status(PoolsView { pools: pools.clone(), ..PoolsView::default() }, false);
        assert_eq!(judged.problems[0], "pool web: web-2 is down; start it");
        assert!(!judged.ok && judged.problems.len() == 2);
        let refused = vec![Problem::new("requests are refused", "raise the limit")];
        let view = PoolsView { pools, failures: refused.clone(), warnings: refused, ..PoolsView::default() };
        let counts = |status: PoolsStatus| (status.problems.len(), status.warnings.len());
        assert_eq!((counts(status(view.clone(), false)), counts(status(view, true))), ((3, 1), (1, 3)));
    }
}
