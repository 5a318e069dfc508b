//! The pools and tables of a proxy in `ringway status` and `ringway members`.

use ringway_admin::api::{FindingView, Level, OverviewNode, PoolView, PoolsView, TableView};
use ringway_admin::client::{AdminClient, names_pool};
use ringway_admin::text::{printable, table, with_warming};

/// Asks for the pools. `None` if there are none, or if `--pool` names one.
pub(super) async fn fetch(admin: &mut AdminClient) -> Option<PoolsView> {
    if names_pool() {
        return None;
    }
    admin.get("/v1/pools").await.ok().filter(|view: &PoolsView| !view.pools.is_empty())
}

/// Whether the proxy has nothing but several pools. Then it has no map and no members of its own.
pub(super) fn has_several_only(view: &PoolsView) -> bool {
    view.only && view.pools.len() > 1
}

/// A pool's state in a few words.
pub(super) fn state(pool: &PoolView) -> &'static str {
    match pool {
        PoolView { idle: true, .. } => "idle",
        PoolView { level: Level::Problem, .. } => "not ok",
        PoolView { level: Level::Warning, .. } => "warning",
        _ => "ok",
    }
}

/// A figure, or `-`.
pub(super) fn figure(value: Option<f64>, digits: usize) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.digits$}"))
}

/// The table of all pools.
pub(super) fn render(pools: &[PoolView]) -> String {
    let row = |pool: &PoolView| {
        let servers = pool.servers.map_or_else(|| "-".to_owned(), |servers| servers.to_string());
        let state = match pool {
            PoolView { idle: true, .. } => {
                "idle: gets no requests, so its backends are not checked".to_owned()
            }
            PoolView { down, .. } if !down.is_empty() => format!("down: {}", down.join(", ")),
            _ => state(pool).to_owned(),
        };
        let [all, failed] = [pool.per_second, pool.failed_per_second].map(|rate| format!("{rate:.1}"));
        [pool.name.clone(), servers, all, failed, figure(pool.p99_ms, 1), state]
    };
    let header = ["pool", "backends", "requests/s", "failed/s", "p99 ms", "state"];
    table(header, &pools.iter().map(row).collect::<Vec<_>>())
        + "\n`ringway status --pool NAME` shows the backends of a pool\n"
}

/// The table of the servers of all pools.
pub(super) fn render_servers(view: &PoolsView) -> String {
    let none = || "-".to_owned();
    let mut rows = Vec::new();
    for pool in &view.pools {
        let row = |OverviewNode { node, state, since_ms, check_problem, warming, .. }: &OverviewNode| {
            let seconds = since_ms.map(|since| format!("{} s", view.at_ms.saturating_sub(since) / 1_000));
            let problem = check_problem.as_deref().map_or_else(none, printable);
            [
                pool.name.clone(),
                node.id.clone(),
                with_warming(state, warming.as_ref()),
                seconds.unwrap_or_else(none),
                node.data.clone(),
                problem,
            ]
        };
        rows.extend(pool.nodes.iter().map(row));
        if pool.nodes.is_empty() {
            rows.push([pool.name.clone(), none(), state(pool).to_owned(), none(), none(), none()]);
        }
    }
    table(["pool", "backend", "state", "for", "address", "problem of the last health check"], &rows)
}

/// The list of all tables, or nothing if there are none.
pub(super) fn render_tables(tables: &[TableView], findings: &[FindingView]) -> String {
    if tables.is_empty() {
        return String::new();
    }
    let row = |TableView { name, source, rows, seconds, .. }: &TableView| {
        let read = seconds.map_or_else(|| "not yet".to_owned(), |seconds| format!("{seconds:.0} s ago"));
        let state = if findings.iter().any(|finding| finding.table.as_ref() == Some(name)) {
            "see below"
        } else {
            "ok"
        };
        [name.clone(), rows.to_string(), read, source.clone(), state.to_owned()]
    };
    let proxies = |table: &TableView| {
        let name = |proxy: &String| match table.silent_proxies.contains(proxy) {
            true => format!("{} (did not respond to the last move)", printable(proxy)),
            false => printable(proxy),
        };
        let names: Vec<_> = table.proxies.iter().map(name).collect();
        format!("proxies of {}: {}\n", table.name, names.join(", "))
    };
    let proxies: String = tables.iter().filter(|table| !table.proxies.is_empty()).map(proxies).collect();
    let rows: Vec<_> = tables.iter().map(row).collect();
    format!("\n{}{proxies}", table(["table", "rows", "read", "source", "state"], &rows))
}
