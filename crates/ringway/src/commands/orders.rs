//! `ringway drain`, `evict`, `activate`, `pause` and `resume`.

use std::process::ExitCode;

use ringway_admin::api::{MapView, MembersView, NodeHealth, NodePhase};
use ringway_admin::client::{AdminClient, TIMEOUT};
use ringway_admin::{EvictedView, OrderVerb, OrderView, PauseView};

use crate::cli::{AdminArgs, EvictArgs, OrderArgs};
use crate::commands::progress::{self, Goal};
use crate::commands::{print, print_json};
use crate::exit::Failure;

/// Drains, evicts or activates a node.
///
/// # Errors
/// Exit code 5 with the reason and the next step when the cluster refuses; 4 when the admin listener does not answer.
pub(crate) async fn run(verb: OrderVerb, args: &OrderArgs) -> Result<ExitCode, Failure> {
    let path = format!("/v1/members/{}/{}", args.node, verb.as_str());
    let mut admin = AdminClient::connect(&args.admin.admin).await?;
    let earlier_order = if args.wait { order_under_way(&mut admin, verb, &args.node).await? } else { None };
    let order = match earlier_order {
        Some(order) => order,
        None => admin.change(&path, String::new(), TIMEOUT).await?,
    };
    if args.admin.json {
        print_json(&order)?;
    } else {
        print(&order_text(verb, &order, args.wait))?;
    }
    if args.wait {
        let goal = match verb {
            OrderVerb::Drain => Goal::node_exited(&order),
            OrderVerb::Evict => Goal::owns_nothing(&order),
            OrderVerb::Activate => Goal::settled(std::slice::from_ref(&order)),
        };
        progress::wait_for(&mut admin, &goal, args.admin.json).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Evicts one node, or all vanished backends.
///
/// # Errors
/// Like [`run`].
pub(crate) async fn evict(EvictArgs { node, vanished, wait, admin }: EvictArgs) -> Result<ExitCode, Failure> {
    if let (Some(node), false) = (node, vanished) {
        return run(OrderVerb::Evict, &OrderArgs { node, wait, admin }).await;
    }
    let mut client = AdminClient::connect(&admin.admin).await?;
    let view: EvictedView = client.change("/v1/vanished/evict", String::new(), TIMEOUT).await?;
    match view.evicted.join(", ").as_str() {
        _ if admin.json => print_json(&view)?,
        "" => print("no backend with --evict-after has vanished; `ringway evict NAME` evicts another one\n")?,
        names => print(&format!(
            "evicted {names}; a backend that returns gets its keys back, unless it was drained\n"
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The same order, if it was given before. With `--wait`, the command then waits for it.
async fn order_under_way(
    admin: &mut AdminClient,
    verb: OrderVerb,
    id: &str,
) -> Result<Option<OrderView>, Failure> {
    let phase = match verb {
        OrderVerb::Drain => NodePhase::Leaving,
        OrderVerb::Evict => NodePhase::Evicted,
        OrderVerb::Activate => return Ok(None),
    };
    let map: MapView = admin.get("/v1/map").await?;
    let members: MembersView = admin.get("/v1/members").await?;
    let is_announced = members.backends.is_some();
    let is_store = members.backends.as_ref().is_some_and(|backends| backends.stores.is_some());
    // Only an operator's order keeps such a server out.
    if members.backends.is_some_and(|it| it.companions.get(id).is_some_and(|server| server.will_return)) {
        return Ok(None);
    }
    let node = map.nodes.into_iter().find(|node| node.id == id && node.phase == phase);
    Ok(node.map(|node| OrderView {
        is_without_data: map.claims.is_none() && !is_store,
        is_store,
        is_announced,
        needs_commit: false,
        node: node.id,
        phase: node.phase,
        weight: None,
        owned: node.owned,
        health: Some(node.health),
    }))
}

fn order_text(verb: OrderVerb, order: &OrderView, is_waiting: bool) -> String {
    let OrderView { node, owned, health, .. } = order;
    let follow_hint = if is_waiting { "" } else { "; follow it with `ringway status`" };
    match verb {
        _ if order.needs_commit => format!(
            "{node} is {} in the list, but no key moves before `ringway commit`; `ringway status` prints that command if keys would move. \
             A server with keys must run until their move has ended{}\n",
            order.phase,
            if is_waiting { ". This command waits until then" } else { "" }
        ),
        OrderVerb::Drain if order.is_store => {
            format!(
                "{node} is drained: its values move to the other stores. Stop it only when it is empty{follow_hint}\n"
            )
        }
        OrderVerb::Drain if order.is_announced => {
            format!(
                "{node} is drained: other backends get its keys. It runs on until you stop its companion{follow_hint}\n"
            )
        }
        OrderVerb::Evict if order.is_announced => {
            format!("{node} is evicted: other backends get its keys, without their values{follow_hint}\n")
        }
        OrderVerb::Activate if order.is_announced => {
            format!("{node} is active again: it gets its keys back{follow_hint}\n")
        }
        OrderVerb::Drain | OrderVerb::Evict if order.is_without_data => format!(
            "{node} leaves the cluster: its {owned} partitions get other owners at once. Their values are not copied, \
             and stay in its data_dir. A key that returns to a former owner has its old value again, also after \
             `ringway activate {node}`\n"
        ),
        OrderVerb::Drain => {
            format!("{node} is leaving: {owned} partitions move away, then the node ends{follow_hint}\n")
        }
        OrderVerb::Evict => {
            format!("{node} is evicted: its {owned} partitions are copied to other nodes{follow_hint}\n")
        }
        OrderVerb::Activate if is_not_running(*health) => format!(
            "{node} is active again, but does not run: start it (`ringway kv FILE`, in a demo `ringway demo start \
             {node}`), and partitions move back to it\n"
        ),
        OrderVerb::Activate => format!("{node} is active again: partitions move back to it{follow_hint}\n"),
    }
}

/// Whether a node with this health is not running.
fn is_not_running(health: Option<NodeHealth>) -> bool {
    matches!(health, Some(NodeHealth::Dead | NodeHealth::Left | NodeHealth::Unknown))
}

/// Pauses moves, or resumes them.
///
/// # Errors
/// Like [`run`].
pub(crate) async fn pause(paused: bool, args: &AdminArgs) -> Result<ExitCode, Failure> {
    let path = if paused { "/v1/pause" } else { "/v1/resume" };
    let mut admin = AdminClient::connect(&args.admin).await?;
    let view: PauseView = admin.change(path, String::new(), TIMEOUT).await?;
    if args.json {
        print_json(&view)?;
    } else if view.paused {
        print("paused: no move begins before `ringway resume`; failovers and copies between nodes go on\n")?;
    } else {
        print("resumed: moves begin again\n")?;
    }
    Ok(ExitCode::SUCCESS)
}
