//! Compacts this node's database while the other owners serve its partitions: when the store says that a compaction is
//! due, and for `POST /v1/compact`.
//!
//! The node takes the cluster's turn, hands its partitions over, compacts, and catches up. `obstacle` decides when each
//! step may begin.

mod obstacle;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringway_control::Impairment;
use ringway_kv::DiskSpace;
use ringway_member::clock::Clock;
use ringway_node::{CompactionStage, OwnerHandle, StoreError};

use self::obstacle::{Obstacle, Step, find_obstacle};
use crate::answer::AdminRefusal;
use crate::api::{CompactedView, CompactionOrder, DiskView};
use crate::reports::fetch_reports;
use crate::{AdminSources, AdminState, NodeSources, handlers, views};

/// Longest wait for each step.
const WAIT_MAX: Duration = Duration::from_secs(120);
/// The least pause between two looks at the cluster. A random part of up to the same length follows, so that two nodes
/// that have asked for the turn together do not meet again.
const POLL_PAUSE: Duration = Duration::from_millis(250);
/// How often the node checks its own store and partitions.
const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// How often it checks a disk that has enough space.
const SPACE_CHECK_PERIOD: Duration = Duration::from_secs(1);
/// A forced compaction begins when no partition has left this node for so long.
const HAND_OVER_STALL_MAX: Duration = Duration::from_secs(3);
/// The least pause before a due compaction is tried again: after an obstacle, and after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The pause after a failed compaction as a multiple of its duration.
const FAILURE_PAUSE_FACTOR: u32 = 10;

/// The disk of this node, for its report.
pub(super) fn disk_view(sources: &AdminSources, node: &NodeSources) -> Option<DiskView> {
    let space = node.store.disk_space()?;
    Some(DiskView {
        free_bytes: space.free_bytes,
        database_bytes: space.database_bytes,
        unused_bytes: Some(space.unused_bytes),
        spare_bytes: space.spare_bytes,
        low: space.is_low,
        compacting: sources.is_compacting.load(Ordering::SeqCst),
    })
}

/// Compacts the store whenever that is due.
///
/// A node that has refused values since then waits only for the turn. Any other node waits until no request depends on
/// it.
pub(super) async fn compact_when_due(state: Arc<AdminState>) {
    let sources = &state.sources;
    let Some(node) = &sources.store else { return };
    let mut next_look_at = Duration::ZERO;
    let mut has_refused = false;
    loop {
        let is_low = node.store.disk_space().is_some_and(|space| space.is_low);
        tokio::time::sleep(if is_low { CHECK_PERIOD } else { SPACE_CHECK_PERIOD }).await;
        let Some(space) = node.store.disk_space().filter(|space| space.is_compaction_due) else {
            has_refused = false;
            continue;
        };
        // Large values may not fit although the disk is not full, and then the node is full only for moments.
        let impairment = node.owner.as_ref().and_then(|owner| *owner.impaired().borrow());
        has_refused |= space.is_full || impairment == Some(Impairment::DiskFull);
        let order = CompactionOrder { force: has_refused };
        if state.draining.load(Ordering::Relaxed) || (!order.force && Clock::now() < next_look_at) {
            continue;
        }
        let (turn, obstacle) = ask_for_turn(sources).await;
        let may_begin = turn.is_some() && (obstacle.is_none() || order.force);
        if !may_begin {
            drop(turn);
            tracing::debug!(?obstacle, "a compaction is due, and waits");
            next_look_at = Clock::now() + RETRY_PAUSE;
            pause().await;
            continue;
        }
        let DiskSpace { free_bytes, unused_bytes, .. } = space;
        tracing::info!(free_bytes, unused_bytes, "disk space is low, so this node compacts its database");
        let began = Clock::now();
        if let Err(refusal) = compact_in_turn(sources, node, order).await {
            drop(turn);
            tracing::warn!(why = refusal.detail, "the database was not compacted; the node will try again");
            let took = Clock::now().saturating_sub(began);
            let pause = RETRY_PAUSE.max(took * FAILURE_PAUSE_FACTOR);
            next_look_at = Clock::now() + pause;
            // A hand-over that has failed does not delay the compaction of a full disk.
            if order.force {
                tokio::time::sleep(pause).await;
            }
        }
    }
}

/// Handles the request. The compaction runs to its end even if the client leaves.
pub(super) async fn compact(
    state: &Arc<AdminState>,
    body: &[u8],
    by: &str,
) -> Result<CompactedView, AdminRefusal> {
    let order = parse(body)?;
    let node = state.sources.store.clone().ok_or_else(|| {
        AdminRefusal::not_found(
            "stores_nothing",
            "this process stores nothing",
            "ask the admin listener of a storage node; `ringway members` names them",
        )
    })?;
    tracing::info!(by, force = order.force, "an operator has ordered a compaction");
    let state = Arc::clone(state);
    let task = tokio::spawn(async move {
        let _turn = wait_for_turn(&state.sources, order).await?;
        compact_in_turn(&state.sources, &node, order).await
    });
    task.await.unwrap_or_else(|error| Err(failure(&StoreError::Failed(error.to_string()))))
}

fn parse(body: &[u8]) -> Result<CompactionOrder, AdminRefusal> {
    if body.trim_ascii().is_empty() {
        return Ok(CompactionOrder::default());
    }
    serde_json::from_slice(body).map_err(|error| {
        AdminRefusal::bad_request("bad_body", error.to_string(), r#"send no body, or {"force":true}"#)
    })
}

/// The caller has the turn.
async fn compact_in_turn(
    sources: &AdminSources,
    node: &NodeSources,
    order: CompactionOrder,
) -> Result<CompactedView, AdminRefusal> {
    let Some(owner) = &node.owner else { return compact_store(node).await };
    let stage = hand_over(sources, owner, order).await?;
    owner.set_compaction(stage).await;
    let compacted = compact_store(node).await;
    owner.set_compaction(CompactionStage::Idle).await;
    if stage == CompactionStage::Replaced {
        // The compaction is done whether or not the node catches up in time. `ringway status` shows a lag.
        let _ = wait_for(sources, Step::End).await;
    }
    compacted
}

/// This node's claim to be the only one that compacts. Dropping it withdraws the claim.
struct Turn<'a>(&'a AtomicBool);

impl<'a> Turn<'a> {
    /// `None` if another compaction of this node has the claim.
    fn claim(is_compacting: &'a AtomicBool) -> Option<Self> {
        let is_taken = is_compacting.swap(true, Ordering::SeqCst);
        if is_taken { None } else { Some(Self(is_compacting)) }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

/// Returns the turn unless another compaction has it, and the first obstacle.
///
/// A node shows its claim before it reads the claims of the others. So of two nodes, at least one sees the other.
async fn ask_for_turn(sources: &AdminSources) -> (Option<Turn<'_>>, Option<Obstacle>) {
    let Some(turn) = Turn::claim(&sources.is_compacting) else {
        return (None, Some(Obstacle::Compacting(sources.id.clone())));
    };
    match look(sources, Step::HandOver).await {
        obstacle @ Some(Obstacle::Compacting(_)) => (None, obstacle),
        obstacle => (Some(turn), obstacle),
    }
}

/// Waits until this node may begin an operator's compaction.
async fn wait_for_turn(sources: &AdminSources, order: CompactionOrder) -> Result<Turn<'_>, AdminRefusal> {
    let mut deadline = Clock::now() + WAIT_MAX;
    loop {
        match ask_for_turn(sources).await {
            // A compaction takes as long as its data needs.
            (None, _) => deadline = Clock::now() + WAIT_MAX,
            (Some(turn), None) => return Ok(turn),
            (Some(_), Some(obstacle)) if obstacle.may_pass() && Clock::now() < deadline => {
                tracing::debug!(%obstacle, "the compaction waits");
            }
            (Some(turn), Some(_)) if order.force => return Ok(turn),
            (Some(_), Some(obstacle)) => return Err(refusal(&obstacle)),
        }
        pause().await;
    }
}

/// Hands all partitions over, and returns the stage in which the compaction runs. After a refusal, the node leads again.
async fn hand_over(
    sources: &AdminSources,
    owner: &OwnerHandle,
    order: CompactionOrder,
) -> Result<CompactionStage, AdminRefusal> {
    owner.set_compaction(CompactionStage::HandingOver).await;
    if order.force {
        wait_for_successors(owner).await;
        let obstacle = look(sources, Step::Compact).await;
        return Ok(if obstacle.is_none() { CompactionStage::Replaced } else { CompactionStage::Blocking });
    }
    if let Err(obstacle) = wait_for(sources, Step::Compact).await {
        owner.set_compaction(CompactionStage::Idle).await;
        return Err(refusal(&obstacle));
    }
    Ok(CompactionStage::Replaced)
}

/// Waits until this node leads no partition, or until no other owner takes any more of them.
async fn wait_for_successors(owner: &OwnerHandle) {
    let mut led = owner.led().await;
    let mut deadline = Clock::now() + HAND_OVER_STALL_MAX;
    while led > 0 && Clock::now() < deadline {
        tokio::time::sleep(CHECK_PERIOD).await;
        let still_led = owner.led().await;
        if still_led < led {
            led = still_led;
            deadline = Clock::now() + HAND_OVER_STALL_MAX;
        }
    }
}

async fn wait_for(sources: &AdminSources, step: Step) -> Result<(), Obstacle> {
    let deadline = Clock::now() + WAIT_MAX;
    loop {
        pause().await;
        let Some(obstacle) = look(sources, step).await else { return Ok(()) };
        if !obstacle.may_pass() || Clock::now() >= deadline {
            return Err(obstacle);
        }
    }
}

/// Asks all nodes for their reports, and judges them.
async fn look(sources: &AdminSources, step: Step) -> Option<Obstacle> {
    let map = sources.snapshot.load();
    let members = views::members(&sources.id, &map, &sources.view());
    let reports = fetch_reports(&members, handlers::report(sources, &map).await).await;
    let placement = handlers::desired_placement(sources, &map);
    let map = views::map(&map, &sources.view(), placement.as_deref(), None);
    find_obstacle(step, &sources.id, &map, &reports)
}

async fn pause() {
    let mut random = [0];
    // Without randomness, the nodes' clocks still drift apart.
    let _ = aws_lc_rs::rand::fill(&mut random);
    tokio::time::sleep(POLL_PAUSE + POLL_PAUSE * u32::from(random[0]) / 256).await;
}

async fn compact_store(node: &NodeSources) -> Result<CompactedView, AdminRefusal> {
    let began = Clock::now();
    let compacted = node.store.compact().await.map_err(|error| failure(&error))?;
    Ok(CompactedView {
        bytes_before: compacted.bytes_before,
        bytes_after: compacted.bytes_after,
        packed: compacted.is_packed,
        seconds: Clock::now().saturating_sub(began).as_secs_f64(),
    })
}

fn refusal(obstacle: &Obstacle) -> AdminRefusal {
    AdminRefusal::conflict("cannot_compact", obstacle.to_string(), obstacle.next_step())
}

fn failure(error: &StoreError) -> AdminRefusal {
    let next = match error {
        StoreError::DiskFull => "free some space on the disk, and compact again",
        _ => "see the messages of this node",
    };
    AdminRefusal::conflict("compaction_failed", format!("{error}; the data is unchanged"), next)
}
