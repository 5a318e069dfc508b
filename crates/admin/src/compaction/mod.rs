//! `POST /v1/compact`: compacts this node's database while the other owners serve its partitions.
//!
//! The node takes the cluster's turn, hands its partitions over, compacts, and catches up. `obstacle` decides when each
//! step may begin.

mod obstacle;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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

/// The disk of this node, for its report.
pub(super) fn disk_view(sources: &AdminSources, node: &NodeSources) -> Option<DiskView> {
    let space = node.store.disk_space()?;
    Some(DiskView {
        free_bytes: space.free_bytes,
        database_bytes: space.database_bytes,
        unused_bytes: space.unused_bytes,
        spare_bytes: space.spare_bytes,
        low: space.is_low,
        compacting: sources.is_compacting.load(Ordering::SeqCst),
    })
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
    let task = tokio::spawn(async move { run(&state.sources, &node, order).await });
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

async fn run(
    sources: &AdminSources,
    node: &NodeSources,
    order: CompactionOrder,
) -> Result<CompactedView, AdminRefusal> {
    let (_turn, obstacle) = take_turn(sources, order).await?;
    let Some(owner) = &node.owner else { return compact_store(node).await };
    let stage = match obstacle {
        Some(_) => CompactionStage::Blocking,
        None => hand_over(sources, owner, order).await?,
    };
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
    /// `None` if another request at this node has the claim.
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

/// Waits until this node may begin. Also returns the obstacle that a forced order ignores.
///
/// A node shows its claim before it reads the claims of the others. So of two nodes, at least one sees the other.
async fn take_turn(
    sources: &AdminSources,
    order: CompactionOrder,
) -> Result<(Turn<'_>, Option<Obstacle>), AdminRefusal> {
    let mut deadline = Clock::now() + WAIT_MAX;
    loop {
        let Some(turn) = Turn::claim(&sources.is_compacting) else {
            return Err(refusal(&Obstacle::Compacting(sources.id.clone())));
        };
        let Some(obstacle) = look(sources, Step::HandOver).await else { return Ok((turn, None)) };
        if let Obstacle::Compacting(_) = obstacle {
            // A compaction takes as long as its data needs.
            deadline = Clock::now() + WAIT_MAX;
        } else if !obstacle.may_pass() || Clock::now() >= deadline {
            return if order.force { Ok((turn, Some(obstacle))) } else { Err(refusal(&obstacle)) };
        }
        drop(turn);
        tracing::debug!(%obstacle, "the compaction waits");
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
    match wait_for(sources, Step::Compact).await {
        Ok(()) => Ok(CompactionStage::Replaced),
        Err(_) if order.force => Ok(CompactionStage::Blocking),
        Err(obstacle) => {
            owner.set_compaction(CompactionStage::Idle).await;
            Err(refusal(&obstacle))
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
