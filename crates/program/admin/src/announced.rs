//! The servers that companions announce, for operators' orders and views.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringway_control::servers::{self, AnnouncedServer, Suspension};
use ringway_control::{ClusterView, CompanionCommand, OrderPhase};
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_topology::{Health, Map, NodeEntry, Phase};
use serde::{Deserialize, Serialize};

use crate::answer::AdminRefusal;
use crate::api::{CompanionView, MapView, NodeHealth, NodePhase};
use crate::routes::AdminPage;
use crate::{AdminSources, AdminState, pools};

/// Largest number of backends that one finding names.
const NAMED_MAX: usize = 8;

/// The result of `ringway evict --vanished`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictedView {
    /// The names of the evicted backends.
    pub evicted: Vec<String>,
}

/// The pool that a page is about although the request names none. A server's name is unique in its group, and all pools
/// of the group have one keyring.
pub(super) fn pool_for(process: &Arc<AdminState>, page: &AdminPage<'_>) -> Option<String> {
    let is_meant = |view: &ClusterView| match (page, &view.servers) {
        (AdminPage::Order(id, _) | AdminPage::Stores(Some(id)), Some(all)) => {
            all.iter().any(|server| server.id().as_str() == *id)
        }
        (AdminPage::Pause(_), Some(all)) => all.iter().any(|server| server.store.is_some()),
        (_, all) => all.is_some(),
    };
    let is_of_keys = matches!(page, AdminPage::Keys | AdminPage::InstallKey | AdminPage::Key(..));
    // A storage cluster has orders and keys of its own.
    let is_order = matches!(page, AdminPage::Order(..) | AdminPage::Pause(_));
    let is_of_group = matches!(page, AdminPage::EvictVanished | AdminPage::Stores(Some(_)))
        || (process.sources.member.is_none() && (is_of_keys || is_order));
    if !is_of_group || is_meant(&process.sources.view()) {
        return None;
    }
    pools::awake(process).into_iter().find(|(_, pool)| is_meant(&pool.sources.view())).map(|(name, _)| name)
}

/// Only companions store orders. An order that reaches none would move keys at this proxy alone, until its restart.
pub(super) fn require_companion(view: &ClusterView) -> Result<(), AdminRefusal> {
    match &view.servers {
        Some(all) if !all.iter().any(AnnouncedServer::has_companion) => Err(AdminRefusal::conflict(
            "no_companion",
            "this proxy reaches no companion of the pool, so none would store the admin command",
            "give the admin command at another proxy, start a companion, or let UDP and TCP pass to their `--listen`",
        )),
        _ => Ok(()),
    }
}

/// Evicts the vanished servers of all pools. Those of pools that this proxy does not use count in the quorum, too.
pub(super) async fn evict_vanished(sources: &AdminSources, by: &str) -> Result<EvictedView, AdminRefusal> {
    let group = sources.group.as_ref().ok_or_else(|| {
        let detail = "--vanished is for announced backends, and this process has none";
        AdminRefusal::conflict("not_announced", detail, "name a dead node: `ringway evict NODE`")
    })?;
    let view = group.view();
    require_companion(&view)?;
    let vanished = view.servers.iter().flatten().filter(|server| server.has_vanished());
    let (ids, evicted) = vanished.map(|server| (server.id().clone(), server.id().to_string())).unzip();
    tracing::info!(?evicted, by, "admin command: evict --vanished");
    group.companion(CompanionCommand::EvictVanished(ids)).await;
    Ok(EvictedView { evicted })
}

/// An announced server that the map lacks: it is evicted, waits for a commit, or is left out by `own_zone`.
pub(super) fn outside_map(view: &ClusterView, map: &Map, id: &str) -> Option<NodeEntry> {
    all_outside_map(view, map).into_iter().find(|node| node.id.as_str() == id)
}

/// All such servers. They have no health checks, so their companions stand for them.
pub(super) fn all_outside_map(view: &ClusterView, map: &Map) -> Vec<NodeEntry> {
    let entry = |server: &AnnouncedServer| {
        let record = servers::node_record(&server.record.server);
        NodeEntry {
            id: record.id,
            zone: record.zone,
            weight: server.record.server.weight,
            store: record.store,
            data: record.data,
            peer: None,
            phase: Phase::Active,
            health: if server.has_companion() { Health::Alive } else { Health::Left },
            multiplexes: false,
        }
    };
    view.servers.iter().flatten().filter(|server| map.node_by_id(server.id()).is_none()).map(entry).collect()
}

/// The companions of a list, by name. Those that have left it for good are left out.
pub(super) fn companions(view: &ClusterView) -> BTreeMap<String, CompanionView> {
    let companion = |server: &AnnouncedServer| CompanionView {
        state: server.companion.map_or(NodeHealth::Unknown, NodeHealth::from).to_string(),
        address: server.record.server.address.to_string(),
        phase: server.phase().into(),
        will_return: server.order.as_ref().is_some_and(servers::ends_with_return),
    };
    let shown = view.servers.iter().flatten().filter(|server| server.is_listed() || server.has_companion());
    shown.map(|server| (server.id().to_string(), companion(server))).collect()
}

/// The warnings about a server whose companion is in another state than the server itself.
pub(crate) fn findings(view: &ClusterView, map: &MapView) -> Vec<Finding> {
    let all = view.servers.as_deref().unwrap_or_default();
    // Without any companion, the finding about the list says so once.
    let has_any_companion = all.iter().any(AnnouncedServer::has_companion);
    let finding = |server: &AnnouncedServer| {
        let id = server.id();
        let is_up =
            || map.nodes.iter().any(|node| node.id == id.as_str() && node.health == NodeHealth::Alive);
        let (code, fault, remedy) = match (server.is_listed(), server.has_companion()) {
            (true, false) if has_any_companion && is_up() && server.phase() == OrderPhase::Active => (
                Code::CompanionDown,
                format!(
                    "the companion of {id} does not respond; the backend keeps its keys, and gets its requests"
                ),
                "start `ringway announce` there again; if it runs, let UDP and TCP pass to its `--listen`"
                    .to_owned(),
            ),
            (false, true) if server.phase() == OrderPhase::Evicted && !server.record.is_stopped => (
                Code::Drained,
                format!("{id} runs, and is evicted: it has no keys"),
                format!("stop it; or delete its outdated values, and run `ringway activate {id}`"),
            ),
            _ => return None,
        };
        let finding = Finding::warning(code, Subject::Backend(id.to_string()), fault, remedy);
        Some(if code == Code::Drained { finding.with_headline(format!("{id} is evicted")) } else { finding })
    };
    all.iter().filter_map(finding).collect()
}

/// The warning that `--evict-after` leaves vanished servers in the list of `view`.
pub(crate) fn suspended_eviction(view: &ClusterView, group: &ClusterView) -> Option<Finding> {
    // A proxy without any companion may be cut off, and the finding about the list says so.
    require_companion(group).ok()?;
    let (own, all) = (view.servers.as_ref()?, group.servers.as_ref()?);
    let cause = match Suspension::of(all, own.iter().find(|server| server.has_vanished())?)? {
        Suspension::NoQuorum { present, listed } => {
            format!(
                "{present} of the group's {listed} backends are no quorum, and cannot tell a loss from a split"
            )
        }
        Suspension::NoHeir => "no active backend of the pool runs".to_owned(),
    };
    let vanished = names(all.iter().filter(|it| it.has_vanished()).map(|it| it.id().as_str()));
    let fault = format!("--evict-after is suspended: {cause}");
    let remedy = format!("unless the network is split, `ringway evict --vanished` evicts {vanished}");
    Some(Finding::warning(Code::EvictionSuspended, Subject::Pool, fault, remedy))
}

/// The finding about a pool whose servers are all drained or evicted. See [`servers::fall_back`].
pub(crate) fn no_active_server(view: &ClusterView, map: &MapView) -> Option<Finding> {
    if view.servers.is_none()
        || map.nodes.is_empty()
        || map.nodes.iter().any(|it| it.phase == NodePhase::Active)
    {
        return None;
    }
    let running = || map.nodes.iter().filter(|node| node.health == NodeHealth::Alive);
    let activation = running().next().map(|it| format!(", or end a drain: `ringway activate {}`", it.id));
    let remedy = format!("start a backend{}", activation.unwrap_or_default());
    let in_use = names(running().filter(|node| node.owned > 0).map(|node| node.id.as_str()));
    Some(if in_use.is_empty() {
        Finding::problem(
            Code::NoActiveBackend,
            Subject::Pool,
            "no backend is active, so the pool serves no request",
            remedy,
        )
    } else {
        let fault = format!("no backend is active, so requests go to the drained {in_use}");
        Finding::warning(Code::NoActiveBackend, Subject::Pool, fault, remedy)
    })
}

fn names<'a>(mut all: impl Iterator<Item = &'a str>) -> String {
    let first = all.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match all.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
