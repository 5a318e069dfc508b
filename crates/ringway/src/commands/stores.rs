//! What `status` and `--wait` show of a pool whose companions move the values.

use std::time::Duration;

use ringway_admin::OrderView;
use ringway_admin::api::{NodePhase, StoreState, StoreView, StoresView};
use ringway_admin::client::AdminClient;
use ringway_admin::text::{bytes, table};
use ringway_member::clock::Clock;

use crate::exit::Failure;
use crate::log;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Shortest time between two progress lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which the asked proxy must know the orders.
const ORDERS_KNOWN_AFTER: Duration = Duration::from_secs(10);

pub(super) fn render(view: &StoresView) -> String {
    let row = |store: &StoreView| {
        [
            store.name.clone(),
            store.state.to_string(),
            store.partitions.to_string(),
            store.partitions_to_move.to_string(),
            store.partitions_to_clean.to_string(),
            store.values_left.to_string(),
            store.values_copied.to_string(),
            bytes(store.bytes_copied),
        ]
    };
    let header = ["store", "state", "partitions", "to move", "to clean", "values left", "copied", "bytes"];
    table(header, &Vec::from_iter(view.stores.iter().map(row)))
}

/// Waits until the store of a single drain is empty, or else until the pool has settled.
///
/// # Errors
/// Exit code 4 when the listener stops responding; 5 when another order replaces one of these.
pub(super) async fn wait_for(
    admin: &mut AdminClient,
    orders: &[OrderView],
    is_quiet: bool,
) -> Result<(), Failure> {
    let Some(first) = orders.first() else { return Ok(()) };
    let path = format!("/v1/members/{}/stores", first.node);
    let mut known_at = Clock::now();
    let mut reported = (Duration::ZERO, String::new());
    loop {
        let view: StoresView = admin.get(&path).await?;
        let now = Clock::now();
        if orders.iter().all(|order| is_in_force(order, &view)) {
            known_at = now;
            if let Some(closing_line) = end(orders, &view) {
                if !is_quiet {
                    log::write_line(closing_line);
                }
                return Ok(());
            }
        } else if now > known_at + ORDERS_KNOWN_AFTER {
            return Err(Failure::refused(
                "another admin command has replaced this one; see `ringway events`",
            ));
        }
        let line = progress(&view);
        if !is_quiet && !view.is_settled && line != reported.1 && now >= reported.0 + REPORT_INTERVAL {
            log::write_line(&line);
            reported = (now, line);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A store that is gone is not in the view.
fn is_in_force(order: &OrderView, view: &StoresView) -> bool {
    let Some(store) = view.stores.iter().find(|store| store.name == order.node) else { return true };
    order.phase != NodePhase::Evicted
        && store.phase == order.phase
        && order.weight.is_none_or(|weight| weight == store.weight)
}

fn end(orders: &[OrderView], view: &StoresView) -> Option<String> {
    match orders {
        [drain] if drain.phase == NodePhase::Leaving => {
            match view.stores.iter().find(|store| store.name == drain.node) {
                Some(store) => store.is_empty.then(|| match store.warning_before_stop() {
                    Some(warning) => format!("{} owns no value; {warning}", store.name),
                    None => format!("{} is empty, and may be switched off", store.name),
                }),
                None => view.is_settled.then(|| format!("{} has left the pool", drain.node)),
            }
        }
        _ => view.is_settled.then(|| "done".to_owned()),
    }
}

fn progress(view: &StoresView) -> String {
    let mut line = view.progress();
    if view.is_paused {
        line += " (paused: `ringway resume` lets moves go on)";
    }
    for store in &view.stores {
        match &store.problem {
            _ if store.state == StoreState::Down => line += &format!("\n{} is down", store.name),
            Some(problem) => line += &format!("\n{} waits: {problem}", store.name),
            None => {}
        }
    }
    line
}
