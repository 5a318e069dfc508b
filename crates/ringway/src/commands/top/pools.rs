//! The table of all pools and their servers in `ringway top`.

use ringway_admin::api::{Level, OverviewNode, PoolView};
use ringway_admin::text;

use super::view::{short, styled_table};
use crate::commands::pools::{figure, state};
use crate::terminal::Line;

/// Each pool with its servers below it, those that need attention first. A pool's figures are what its clients get, and a
/// server's figures are its attempts.
pub(super) fn table(pools: &[PoolView]) -> Vec<Line> {
    let mut pools: Vec<&PoolView> = pools.iter().collect();
    pools.sort_by_key(|pool| pool.level);
    let (mut levels, mut rows): (Vec<Level>, Vec<_>) = Default::default();
    for pool in pools {
        let rate = figure((!pool.idle).then_some(pool.per_second), 0);
        let time = pool.p99_ms.map_or_else(|| "-".to_owned(), |time| format!("{time:.1} (p99)"));
        let failed = pool.minute.failed().to_string();
        rows.push([
            short(&pool.name),
            state(pool).to_owned(),
            rate,
            time,
            failed,
            pool.protocol.name.clone(),
        ]);
        levels.push(pool.level);
        let mut servers: Vec<&OverviewNode> = pool.nodes.iter().collect();
        servers.sort_by_key(|server| server.level);
        for OverviewNode { node, state, level, per_second, p90_ms, minute, .. } in servers {
            let (name, failed) =
                (format!("  {}", short(&node.id)), minute.unwrap_or_default().failed().to_string());
            let time = p90_ms.map_or_else(|| "-".to_owned(), |time| format!("{time:.1} (p90)"));
            rows.push([name, state.clone(), format!("{per_second:.0}"), time, failed, node.data.clone()]);
            levels.push(*level);
        }
    }
    let header = ["pool, backend", "state", "req/s", "ms", "failed in 1 min", "protocol, address"];
    styled_table(&text::table(header, &rows), levels)
}
