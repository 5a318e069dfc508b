//! The recent events of this process, numbered, for `/v1/events`.
//!
//! Each kind has its own buffer, so that frequent events do not displace rare ones. An operator must still find the
//! order that forced a partition after thousands of moves.

mod groups;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ringway_backends::{BackendEvent, Backends};
use ringway_control::ownership::{Event, MovePhase};
use ringway_control::{ClusterView, Order, OrderPhase, PlaneEvent};
use ringway_member::Member;
use ringway_node::OwnerHandle;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio::sync::watch;

use self::groups::{GroupView, Groups};
use crate::text;

/// Largest number of events of each kind that are kept. A gap in the event numbers tells a reader that older events
/// were dropped. The number of kinds is bounded, because the kinds are constants of this program.
pub(crate) const EVENTS_OF_A_KIND_MAX: usize = 1_024;

/// One event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventView {
    /// The event's number: from 1 without gaps since the start of the process.
    pub id: u64,
    /// Time in milliseconds since 1970, for people. Programs should use `id` instead.
    pub at_ms: u64,
    /// The kind, for example `member_dead`.
    pub kind: String,
    /// The subject of the event: a member's id, or for example `partition 4711`.
    pub subject: String,
    /// A description for people.
    pub text: String,
}

/// `/v1/events`: the events after a given number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsView {
    /// The events, oldest first.
    pub events: Vec<EventView>,
    /// The number for the next request: `after=<next>`.
    pub next: u64,
    /// The start of the process, in milliseconds since 1970. Event numbers begin anew when it changes.
    #[serde(default)]
    pub life: u64,
    /// Recent takeovers and moves of partitions in the whole cluster, grouped by kind and time, oldest first.
    #[serde(default)]
    pub groups: Vec<GroupView>,
}

/// The recent events of a process. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct EventLog {
    buffers: Arc<Mutex<EventBuffers>>,
    /// The pool that the events added by this handle are about; `None` if they are about the process's own cluster.
    pool: Option<Arc<str>>,
}

#[derive(Debug)]
struct EventBuffers {
    life: u64,
    last: u64,
    /// The events of each kind, oldest first.
    by_kind: BTreeMap<&'static str, VecDeque<EventView>>,
    groups: Groups,
}

impl Default for EventBuffers {
    fn default() -> Self {
        let life = ringway_member::clock::wall_generation();
        Self { life, last: 0, by_kind: BTreeMap::new(), groups: Groups::default() }
    }
}

impl EventLog {
    /// A handle that adds events about a pool.
    pub fn of_pool(&self, name: &str) -> Self {
        Self { buffers: Arc::clone(&self.buffers), pool: Some(name.into()) }
    }

    /// The name of the pool that this handle is about.
    pub fn pool(&self) -> Option<&str> {
        self.pool.as_deref()
    }

    /// Adds an event, and drops the oldest one of its kind if there are too many.
    pub fn add(&self, kind: &'static str, subject: impl Into<String>, text: impl Into<String>) {
        let at_ms = ringway_member::clock::wall_generation();
        let (mut subject, mut text) = (subject.into(), text.into());
        if let Some(pool) = &self.pool {
            subject = format!("{pool}/{subject}");
            text = format!("pool {pool}: {text}");
        }
        let mut buffers = self.buffers();
        buffers.last += 1;
        let id = buffers.last;
        let events = buffers.by_kind.entry(kind).or_default();
        if events.len() == EVENTS_OF_A_KIND_MAX {
            events.pop_front();
        }
        events.push_back(EventView { id, at_ms, kind: kind.to_owned(), subject, text });
    }

    /// Adds events that happened to many partitions between two times, in milliseconds since 1970. `counts` has the
    /// number of partitions for each node that gained some.
    pub(crate) fn add_group(
        &self,
        kind: &'static str,
        between: (u64, u64),
        counts: impl IntoIterator<Item = (String, u64)>,
    ) {
        self.buffers().groups.add(kind, between, counts);
    }

    /// The start of the log, and so of the process, in milliseconds since 1970.
    pub fn life(&self) -> u64 {
        self.buffers().life
    }

    /// The events with a number above `after`. Returns all events if `after` is above the last number.
    ///
    /// *Cost*: grows with the number of returned events, not with the number of stored ones.
    pub fn after(&self, after: u64) -> EventsView {
        let buffers = self.buffers();
        // Numbers start again with each process, so a number above the last one is from before a restart.
        let after = if after > buffers.last { 0 } else { after };
        let newer = buffers
            .by_kind
            .values()
            .flat_map(|events| events.range(events.partition_point(|event| event.id <= after)..));
        let mut events: Vec<EventView> = newer.cloned().collect();
        if let Some(pool) = &self.pool {
            events.retain(|event| event.subject.split_once('/').is_some_and(|(of, _)| *of == **pool));
        }
        events.sort_unstable_by_key(|event| event.id);
        EventsView { events, next: buffers.last, life: buffers.life, groups: buffers.groups.view() }
    }

    fn buffers(&self) -> MutexGuard<'_, EventBuffers> {
        // The buffer is consistent even after a panic.
        self.buffers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds the events of a member to the log, from the member's start until it stops.
pub fn follow(member: &Member, log: EventLog) {
    tokio::spawn(log_each(member.events_since_start(), log, plane_event));
}

/// Adds the events of listed backends to the log.
pub(crate) fn follow_backends(backends: &Backends, log: EventLog) {
    tokio::spawn(log_orders(backends.views(), log.clone()));
    tokio::spawn(log_each(backends.events_since_start(), log, backend_event));
}

/// Adds the orders about announced servers that arrive after the first list.
async fn log_orders(mut views: watch::Receiver<Arc<ClusterView>>, log: EventLog) {
    let mut known: Option<Vec<Order>> = None;
    while views.changed().await.is_ok() {
        let view = Arc::clone(&views.borrow_and_update());
        let orders = &view.ownership.orders;
        let new = orders.iter().filter(|order| known.as_ref().is_some_and(|known| !known.contains(order)));
        let describe = |order: &Order| {
            let former = known.iter().flatten().find(|known| known.node == order.node);
            let (phase, weight) = former.map_or((OrderPhase::Active, None), |it| (it.phase, it.weight));
            match order.weight.filter(|_| order.phase == phase && order.weight != weight) {
                // `by` belongs to the phase.
                Some(weight) => {
                    let text =
                        format!("{} was set to weight {} by an admin command", order.node, weight.get());
                    Some(("ordered", order.node.to_string(), text))
                }
                None => plane_event(&PlaneEvent::Ordered(order.clone())),
            }
        };
        for (kind, subject, text) in new.filter_map(describe) {
            log.add(kind, subject, text);
        }
        known = view.readiness.is_ready().then(|| orders.clone());
    }
}

/// Adds the events of a node's partitions to the log.
pub fn follow_owner(owner: &OwnerHandle, log: EventLog) {
    tokio::spawn(log_each(owner.events(), log, owner_event));
}

async fn log_each<E: Clone>(mut events: Receiver<E>, log: EventLog, describe: fn(&E) -> Option<EventText>) {
    loop {
        match events.recv().await {
            Ok(event) => {
                if let Some((kind, subject, text)) = describe(&event) {
                    log.add(kind, subject, text);
                }
            }
            Err(RecvError::Lagged(missed)) => {
                log.add("events_missed", "", format!("{missed} events came too fast to be recorded"));
            }
            Err(RecvError::Closed) => return,
        }
    }
}

/// The kind, subject and text of an event.
type EventText = (&'static str, String, String);

/// Describes an event of membership. `None` for internal events.
fn plane_event(event: &PlaneEvent) -> Option<EventText> {
    let entry = |kind, id: &dyn ToString, text: String| Some((kind, id.to_string(), text));
    match event {
        PlaneEvent::Changed
        | PlaneEvent::RecordsChanged
        | PlaneEvent::RecordOverLimit { .. }
        | PlaneEvent::RecordRefused { .. }
        | PlaneEvent::RecordConflict { .. }
        | PlaneEvent::RecordNotSpread { .. }
        | PlaneEvent::OwnRecordReasserted { .. } => None,
        PlaneEvent::Fatal(reason) => entry("fatal", &"", reason.to_string()),
        PlaneEvent::Ready => entry("ready", &"", "the map is complete: this process serves".to_owned()),
        PlaneEvent::MemberUp { id, address, generation } => {
            entry("member_up", id, format!("{id} is alive at {address}, with generation {generation}"))
        }
        PlaneEvent::MemberSuspect { id } => entry("member_suspect", id, format!("{id} does not respond")),
        PlaneEvent::MemberDead { id, .. } => entry("member_dead", id, format!("{id} is dead")),
        PlaneEvent::PathBroken(broken) => entry("path_broken", &broken.id, broken.to_string()),
        PlaneEvent::PathMended { id } => entry("path_mended", id, format!("{id} is fully reachable again")),
        PlaneEvent::MemberLeft { id } => entry("member_left", id, format!("{id} has left the cluster")),
        PlaneEvent::MemberForgotten { id } => entry("member_forgotten", id, format!("{id} is forgotten")),
        PlaneEvent::Isolated(true) => entry("isolated", &"", "no other member can be reached".to_owned()),
        PlaneEvent::Isolated(false) => entry("connected", &"", "other members respond again".to_owned()),
        PlaneEvent::Conflict { id, here, there } => {
            entry("id_conflict", id, format!("{there} has the id of the member at {here}"))
        }
        PlaneEvent::TermsDiffer { by, .. } => entry("terms_differ", by, format!("{by} has other settings")),
        PlaneEvent::JoinRefused { total } => {
            entry("join_refused", &"", format!("a process with other settings was refused; {total} so far"))
        }
        PlaneEvent::Formed(uuid) => entry("formed", &"", format!("the cluster has formed: {uuid}")),
        PlaneEvent::BindingDiffers { node, difference } => {
            entry("binding_differs", node, format!("{node} is bound to another bootstrap list: {difference}"))
        }
        PlaneEvent::OtherCluster { theirs } => {
            entry("other_cluster", theirs, format!("another cluster has the same name: {theirs}"))
        }
        PlaneEvent::ClaimConflict { known, other } => {
            entry("claim_conflict", &"", format!("two claims of one epoch: {known} and {other}"))
        }
        PlaneEvent::ClaimHeldBack(held) => entry(
            "claim_held_back",
            &format!("partition {}", held.partition),
            format!(
                "its claim of epoch {} names {}, which is unknown here: the map keeps epoch {}",
                held.epoch, held.primary.node, held.shown
            ),
        ),
        PlaneEvent::NoClaimHeldBack => {
            entry("claims_followed", &"", "the primary of every claim is known again".to_owned())
        }
        PlaneEvent::Ordered(order) => {
            let weight = order.weight.map_or_else(String::new, |weight| format!(", weight {}", weight.get()));
            let cause =
                if ringway_control::servers::is_automatic(order) { "" } else { "an admin command from " };
            entry(
                "ordered",
                &order.node,
                format!("{} was set to {}{weight} by {cause}{}", order.node, order.phase, order.by),
            )
        }
        PlaneEvent::Paused(pause) if pause.paused => {
            entry("paused", &"", format!("moves were paused by {}", pause.by))
        }
        PlaneEvent::Paused(pause) => entry("resumed", &"", format!("moves were resumed by {}", pause.by)),
        PlaneEvent::ReplicasOrdered(order) => entry(
            "replicas_ordered",
            &"",
            format!("every key is to have {}, by {}", text::copies(order.replicas), order.by),
        ),
        PlaneEvent::ReplicasDiffer { file, cluster } => entry(
            "replicas_differ",
            &"",
            format!(
                "the file of this member says `replicas: {file}`, and the cluster keeps {}",
                text::copies(*cluster)
            ),
        ),
        PlaneEvent::KeyringChanged { version, keys } => {
            let keys = keys.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            let text =
                format!("version {version} of the keyring is in use here: {keys}; the first key encrypts");
            entry("keyring_changed", &"", text)
        }
        PlaneEvent::KeyringNotKept { version, error } => {
            let text = format!(
                "version {version} of the keyring is in use, but could not be written to the keyring file: {error}; after a \
                 restart, this process would have the old keys"
            );
            entry("keyring_not_kept", &"", text)
        }
        PlaneEvent::KeyringKept { version } => {
            entry("keyring_kept", &"", format!("version {version} of the keyring is in the keyring file"))
        }
        PlaneEvent::EvictedReturned { id } => entry(
            "evicted_returned",
            id,
            format!("{id} was evicted and runs again; `ringway activate {id}` gives it partitions"),
        ),
        PlaneEvent::Drained => entry("drained", &"", "this node was drained and owns nothing".to_owned()),
        PlaneEvent::Replaced { id } => {
            entry("replaced", id, format!("{id} was away for too long: other nodes get copies of its data"))
        }
    }
}

/// Describes an event of a listed backend.
fn backend_event(event: &BackendEvent) -> Option<EventText> {
    let entry = |kind, id: &dyn ToString, text: String| Some((kind, id.to_string(), text));
    match event {
        BackendEvent::Ready => {
            entry("ready", &"", "the list of backends was read: this process serves".to_owned())
        }
        BackendEvent::Added { id, address } => {
            entry("backend_added", id, format!("{id} is listed at {address}"))
        }
        BackendEvent::Changed { id, address } => {
            entry("backend_changed", id, format!("{id} is listed with other settings, at {address}"))
        }
        BackendEvent::Missing { id, keeps_keys_for } => {
            let seconds = keeps_keys_for.as_secs();
            entry(
                "backend_missing",
                id,
                format!("{id} is not in the list; it keeps its keys for {seconds} s"),
            )
        }
        BackendEvent::Returned { id, address } => {
            entry("backend_returned", id, format!("{id} is listed again, at {address}"))
        }
        BackendEvent::Removed { id } => {
            entry("backend_removed", id, format!("{id} is gone: its keys go to the others"))
        }
        BackendEvent::Unreadable { problem } => entry(
            "backends_unreadable",
            &"",
            format!("the list cannot be used, the last one stays: {problem}"),
        ),
        BackendEvent::ReadAgain => entry("backends_read_again", &"", "the list can be used again".to_owned()),
        BackendEvent::SourceReplaced { source } => {
            entry("backends_source", &"", format!("the list of {source} is in use, after a reload"))
        }
        BackendEvent::ChangePending(change) => entry("change_pending", &change.digest, change.to_string()),
        BackendEvent::Up { id } => entry("backend_up", id, format!("{id} passes its health checks")),
        BackendEvent::Down { id, problem } => {
            entry("backend_down", id, format!("{id} fails its health checks: {problem}"))
        }
        BackendEvent::Stopped { id, reason } => {
            entry("backend_stopped", id, format!("{id} gets no requests, and keeps its keys: {reason}"))
        }
    }
}

/// Describes an event of a partition. `None` for internal events.
fn owner_event(event: &Event) -> Option<EventText> {
    let entry = |kind, partition: ringway_topology::Partition, text: String| {
        Some((kind, format!("partition {partition}"), text))
    };
    match event {
        // These events are not shown: the map shows decided claims, and `Event::Move` covers copies.
        Event::Decided(_) | Event::Import(_) | Event::CancelImport(_) => None,
        Event::Serving { partition, epoch } => {
            entry("serving", *partition, format!("served here at epoch {epoch}"))
        }
        Event::Deposed { partition, epoch } => {
            entry("deposed", *partition, format!("no longer served here: epoch {epoch} has ended"))
        }
        Event::Takeover { partition, epoch } => {
            entry("takeover", *partition, format!("its primary is gone; election for epoch {epoch} begins"))
        }
        Event::Forced(claim) => {
            let owners: Vec<&str> = claim.owners.iter().map(|owner| owner.node.as_str()).collect();
            let text = format!(
                "forced without a quorum at epoch {}, owned by {}: what only the lost owners had is lost",
                claim.epoch,
                owners.join(", ")
            );
            entry("forced", claim.partition, text)
        }
        Event::StoreSetBack { partition, owner } => entry(
            "store_set_back",
            *partition,
            format!("the disk of {} was set back: it lacks confirmed writes, and is refused", owner.node),
        ),
        Event::Alarm { known, other } => entry(
            "alarm",
            known.partition,
            format!(
                "two decided claims of epoch {}: its data is in danger: {known:?} and {other:?}",
                other.epoch
            ),
        ),
        Event::Move(progress) => {
            let to: Vec<&str> = progress.to.iter().map(|owner| owner.node.as_str()).collect();
            let why = progress.why.as_ref().map_or_else(String::new, |why| format!(": {why}"));
            let text = format!("{} to {}{why}", crate::text::move_phase(progress.phase), to.join(", "));
            let kind = match progress.phase {
                MovePhase::Preparing => "move_preparing",
                MovePhase::Copying => "move_copying",
                MovePhase::Fenced => "move_fenced",
                MovePhase::Proposed => "move_proposed",
                MovePhase::Committed => "move_committed",
                MovePhase::Aborted => "move_aborted",
            };
            entry(kind, progress.partition, text)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_log_returns_only_events_after_the_given_id() {
        let log = EventLog::default();
        let empty = EventsView { events: Vec::new(), next: 0, life: log.life(), groups: Vec::new() };
        assert_eq!(log.after(0), empty);
        log.add("member_up", "n1", "member up");
        log.add("member_dead", "n1", "member dead");
        let all = log.after(0);
        assert_eq!(all.events.iter().map(|event| event.id).collect::<Vec<_>>(), [1, 2]);
        assert_eq!((log.after(1).events[0].kind.as_str(), all.next), ("member_dead", 2));
        assert!(log.after(2).events.is_empty());
        assert_eq!(log.after(500).events.len(), 2, "a number from before a restart");
    }

    #[test]
    fn frequent_events_do_not_displace_rare_events_from_the_event_log() {
        let log = EventLog::default();
        log.add("move_committed", "partition 7", "first of many");
        log.add("force_ordered", "partition 7", "by an operator");
        for _ in 0..EVENTS_OF_A_KIND_MAX {
            log.add("move_committed", "partition 7", "moved");
            log.add("move_copying", "partition 8", "copied");
        }
        let page = log.after(0);
        assert_eq!(
            page.events.len(),
            2 * EVENTS_OF_A_KIND_MAX + 1,
            "only the oldest events of the frequent kind were dropped"
        );
        assert_eq!((page.events[0].id, page.events[0].kind.as_str()), (2, "force_ordered"));
        assert!(page.events.is_sorted_by(|a, b| a.id < b.id), "in the order in which it happened");
        let last: Vec<u64> = log.after(page.next - 3).events.iter().map(|event| event.id).collect();
        assert_eq!(last, [page.next - 2, page.next - 1, page.next]);
    }
}
