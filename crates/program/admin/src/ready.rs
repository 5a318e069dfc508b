//! `/readyz`: whether a load balancer should send requests to this process. All listeners give this verdict.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::StatusCode;
use ringway_control::Readiness;
use ringway_topology::{Health, Map, ServiceState};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::AdminState;
use super::answer::{AdminResponse, problem, text};

/// Largest number of nodes that are probed if all look dead.
const PROBES_MAX: usize = 8;
/// Longest wait for a probed node to accept a connection. Health checks usually give `/readyz` one second.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Pause between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn readyz(state: &AdminState) -> AdminResponse {
    probe_nodes(state).await;
    match why_not_ready(state) {
        Some((reason, detail)) => problem(StatusCode::SERVICE_UNAVAILABLE, reason, detail),
        None if state.sources.has_pools_only => text(StatusCode::OK, "ready\n".to_owned()),
        None => text(StatusCode::OK, readiness_words(&state.sources.snapshot.load())),
    }
}

/// The reason and its detail; `None` if the process is ready.
pub(super) fn why_not_ready(state: &AdminState) -> Option<(&'static str, String)> {
    if state.draining.load(Ordering::Relaxed) {
        return Some(("draining", "this process is finishing its last requests".to_owned()));
    }
    if let Readiness::NotReady { reason } = &state.sources.view().readiness {
        return Some(("not_ready", reason.clone()));
    }
    if let Some(reason) = super::protocols::why_not_ready(&state.sources) {
        return Some(("not_ready", reason));
    }
    if let Some(table) = (state.sources.routing)().unread_table() {
        return Some((
            "not_ready",
            format!("the table `{table}` has not been read; `ringway status` says why"),
        ));
    }
    state.reaches_no_node.load(Ordering::Relaxed).then(|| {
        let detail = format!(
            "none of the {} storage nodes responds: start them; this process looks for them at gossip.seeds and at \
             their last addresses",
            state.sources.snapshot.load().nodes().len()
        );
        ("no_node", detail)
    })
}

/// Keeps the verdict current for the data listener, whose health checks cannot wait for a probe.
pub(super) async fn keep_probing(state: Arc<AdminState>) {
    loop {
        probe_nodes(&state).await;
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

async fn probe_nodes(state: &AdminState) {
    // Do not probe listed backends, because they have their own health checks.
    if state.sources.view().backends.is_none() {
        let map = state.sources.snapshot.load();
        state.reaches_no_node.store(reaches_no_node(&map).await, Ordering::Relaxed);
    }
}

/// The body of a successful response. It mentions partitions that cannot be served. They do not change the status,
/// because this process still serves the other partitions.
fn readiness_words(map: &Map) -> String {
    let (counts, partitions) = (map.service_counts(), map.settings().partitions.get());
    let unserved = u64::from(partitions) - counts.of(ServiceState::Served);
    let mut words = "ready\n".to_owned();
    for (count, problem) in [(unserved, "cannot be served"), (counts.short_of_copies, "are short of copies")]
    {
        if count > 0 {
            words.push_str(&format!("{count} of {partitions} partitions {problem}: see `ringway status`\n"));
        }
    }
    words
}

/// All nodes may look dead although only gossip fails. Requests are then still sent to the nodes. So this process first
/// tries to connect to some nodes, and reports that it is not ready only if that fails, too.
async fn reaches_no_node(map: &Map) -> bool {
    let nodes = map.nodes();
    let is_dead_or_left = |health| matches!(health, Health::Dead | Health::Left);
    if nodes.is_empty() || !nodes.iter().all(|node| is_dead_or_left(node.health)) {
        return false;
    }
    let dead = nodes.iter().filter(|node| node.health == Health::Dead).take(PROBES_MAX);
    let mut probes: FuturesUnordered<_> = dead.map(|node| accepts_connections(node.data)).collect();
    while let Some(accepts) = probes.next().await {
        if accepts {
            return false;
        }
    }
    true
}

async fn accepts_connections(address: SocketAddr) -> bool {
    matches!(timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}
