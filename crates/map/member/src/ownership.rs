//! The channels between a member, its ownership engine and the request path.
//!
//! | direction | call | if the queue is full |
//! |---|---|---|
//! | engine → member | [`MemberHandle::announce`] | cannot happen: only the latest claim of each partition is queued |
//! | router → member | [`MemberHandle::hint`] | the hint is dropped and counted; the next refusal brings another hint |
//! | operator → member | [`MemberHandle::order_keys`] | the call waits for space, and then for the outcome |
//! | operator → member | [`MemberHandle::order`], [`pause`](MemberHandle::pause), [`replicas`](MemberHandle::replicas), [`stopping`](MemberHandle::stopping) | the call waits for space |
//! | node → member | [`MemberHandle::impaired`], [`MemberHandle::started`], [`MemberHandle::refuse_store`] | the call waits for space |
//! | member → engine | [`ClaimFeed`] | the latest claim of each partition is queued in the plane |

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, PoisonError};

use ringway_control::ownership::Claim;
use ringway_control::{
    ClaimHint, ClusterView, Command, CompanionCommand, Impairment, KeyOrder, KeyRefusal, KeysOrdered, Nonce,
    Order, Pause, PlaneEvent, ReplicaOrder,
};
use ringway_topology::{Owner, Partition};
use tokio::sync::{Notify, broadcast, mpsc, oneshot, watch};

use crate::stats::Counters;

/// Largest number of hints that wait for the driver.
const HINTS_WAITING_MAX: usize = 256;
/// Largest number of orders and other commands that wait for the driver.
const COMMANDS_WAITING_MAX: usize = 16;
/// Largest number of claims queued in the channel to the engine. Further claims are queued in the plane, one per
/// partition.
const CLAIMS_IN_FLIGHT_MAX: usize = 1_024;
/// Largest number of announced claims that the driver handles per turn. The limit makes sure that the driver also reads
/// its sockets.
pub(crate) const ANNOUNCEMENTS_PER_TURN_MAX: usize = 1_024;
/// Largest number of events that a slow receiver can lag behind before it misses some.
const EVENTS_BEHIND_MAX: usize = 1_024;

/// Sends claims, hints and orders to a member. Cheap to clone. Calls have no effect once the member has
/// stopped.
#[derive(Debug, Clone)]
pub struct MemberHandle {
    announced: Arc<AnnouncedClaims>,
    hints: mpsc::Sender<ClaimHint>,
    commands: mpsc::Sender<Command>,
    keys: mpsc::Sender<KeysRequest>,
    counters: Arc<Counters>,
    views: watch::Receiver<Arc<ClusterView>>,
}

/// An order about the cluster's keys, and the channel for its outcome.
#[derive(Debug)]
pub(crate) struct KeysRequest {
    pub(crate) order: KeyOrder,
    pub(crate) force: bool,
    pub(crate) reply: oneshot::Sender<Result<KeysOrdered, KeyRefusal>>,
}

impl MemberHandle {
    /// The group as the member has last seen it.
    #[must_use]
    pub fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.views.borrow())
    }

    /// Spreads a claim that this node's engine decided or learned of
    /// ([`Event::Decided`](ringway_control::ownership::Event)). Never blocks. A later claim of the same
    /// partition replaces an earlier one that is still queued.
    pub fn announce(&self, claim: Arc<Claim>) {
        self.announced.put(claim);
    }

    /// Passes on the claim that a node sent with its refusal of a request. Never blocks: if too many hints are queued,
    /// this one is dropped and counted.
    pub fn hint(&self, hint: ClaimHint) {
        if self.hints.try_send(hint).is_err() {
            self.counters.hints_dropped.add_one();
        }
    }

    /// Spreads an operator's order for a node. The caller must already have checked that the order makes sense.
    pub async fn order(&self, order: Order) {
        self.command(Command::Order(order)).await;
    }

    /// Tells all members whether partitions may begin to move. `by` names the person or program that decided it.
    pub async fn pause(&self, paused: bool, by: &str) {
        self.command(Command::Pause(Pause { paused, by: by.to_owned() })).await;
    }

    /// Tells all members the new number of copies of each key. The caller must already have checked that there are
    /// enough nodes.
    pub async fn replicas(&self, replicas: u8, by: &str) {
        self.command(Command::Replicas(ReplicaOrder { replicas, by: by.to_owned() })).await;
    }

    /// Tells the other members that this node is about to stop. Also tells this node's ownership engine to hand over
    /// the partitions that the node leads. The node remains a member until it is shut down.
    pub async fn stopping(&self) {
        self.command(Command::Stopping).await;
    }

    /// Tells the other members about a fault of this node's disk, or that the disk works again. During a fault, other
    /// nodes lead the partitions that this node led.
    pub async fn impaired(&self, impairment: Option<Impairment>) {
        self.command(Command::Impaired(impairment)).await;
    }

    /// Tells the other members the nonce of this start, which must already be on disk. Call this only once the member
    /// is ready, because before that the member may not know the latest start.
    pub async fn started(&self, nonce: Nonce) {
        self.command(Command::Started(nonce)).await;
    }

    /// Makes the group refuse a node's store, whose disk was set back. The node ends, and needs an empty directory.
    pub async fn refuse_store(&self, owner: Owner) {
        self.command(Command::RefuseStore(owner)).await;
    }

    /// Passes on a step in the life of the server that this member announces.
    pub async fn companion(&self, command: CompanionCommand) {
        self.command(Command::Companion(command)).await;
    }

    /// Orders a change of the cluster's keys, based on the keyring that this member uses. Returns `None` if the member
    /// has stopped.
    ///
    /// With `force` the change is made even if it cuts off some members. The outcome names these members: each of them
    /// needs the keyring file of another member, copied by hand.
    ///
    /// # Errors
    /// The reason for the refusal. In that case, nothing was sent.
    pub async fn order_keys(&self, order: KeyOrder, force: bool) -> Option<Result<KeysOrdered, KeyRefusal>> {
        let (reply, response) = oneshot::channel();
        self.keys.send(KeysRequest { order, force, reply }).await.ok()?;
        response.await.ok()
    }

    async fn command(&self, command: Command) {
        // Sending fails if the member has stopped. It then needs no command.
        let _ = self.commands.send(command).await;
    }
}

/// The claims that the member learns of, for this node's ownership engine.
#[derive(Debug)]
pub struct ClaimFeed(mpsc::Receiver<Arc<Claim>>);

impl ClaimFeed {
    /// Waits for the next claim. A later claim of the same partition may already be queued behind it. Returns `None`
    /// once the member has stopped. The wait can be cancelled without losing a claim.
    pub async fn next(&mut self) -> Option<Arc<Claim>> {
        self.0.recv().await
    }

    /// Returns the next claim if one is already queued.
    pub fn try_next(&mut self) -> Option<Arc<Claim>> {
        self.0.try_recv().ok()
    }
}

/// The driver's ends of the channels.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) announced: Arc<AnnouncedClaims>,
    pub(crate) hints: mpsc::Receiver<ClaimHint>,
    pub(crate) commands: mpsc::Receiver<Command>,
    pub(crate) keys: mpsc::Receiver<KeysRequest>,
    pub(crate) claims: mpsc::Sender<Arc<Claim>>,
    pub(crate) events: broadcast::Sender<PlaneEvent>,
}

/// Creates both ends of the channels.
pub(crate) fn create_channels(
    counters: &Arc<Counters>,
    views: watch::Receiver<Arc<ClusterView>>,
) -> (MemberHandle, ClaimFeed, Inbox) {
    let announced = Arc::new(AnnouncedClaims::default());
    let (hints_tx, hints) = mpsc::channel(HINTS_WAITING_MAX);
    let (commands_tx, commands) = mpsc::channel(COMMANDS_WAITING_MAX);
    let (keys_tx, keys) = mpsc::channel(COMMANDS_WAITING_MAX);
    let (claims, claims_rx) = mpsc::channel(CLAIMS_IN_FLIGHT_MAX);
    let handle = MemberHandle {
        announced: Arc::clone(&announced),
        hints: hints_tx,
        commands: commands_tx,
        keys: keys_tx,
        counters: Arc::clone(counters),
        views,
    };
    let events = broadcast::Sender::new(EVENTS_BEHIND_MAX);
    (handle, ClaimFeed(claims_rx), Inbox { announced, hints, commands, keys, claims, events })
}

/// Claims that wait to be spread: the latest claim of each partition.
#[derive(Debug, Default)]
pub(crate) struct AnnouncedClaims {
    queued: Mutex<BTreeMap<Partition, Arc<Claim>>>,
    notify: Notify,
}

impl AnnouncedClaims {
    fn put(&self, claim: Arc<Claim>) {
        let mut queued = self.queued.lock().unwrap_or_else(PoisonError::into_inner);
        match queued.entry(claim.partition) {
            Entry::Vacant(slot) => {
                slot.insert(claim);
            }
            Entry::Occupied(mut slot) if slot.get().epoch <= claim.epoch => {
                slot.insert(claim);
            }
            Entry::Occupied(_) => {}
        }
        drop(queued);
        self.notify.notify_one();
    }

    /// Waits until a claim was queued; it may have been taken since. The wait can be cancelled without losing a
    /// claim.
    pub(crate) async fn notified(&self) {
        self.notify.notified().await;
    }

    /// Takes the first `count_max` claims. If more are queued, the next wait ends at once.
    pub(crate) fn take(&self, count_max: usize) -> Vec<Arc<Claim>> {
        let mut queued = self.queued.lock().unwrap_or_else(PoisonError::into_inner);
        let taken = (0..count_max).map_while(|_| queued.pop_first()).map(|(_, claim)| claim).collect();
        if !queued.is_empty() {
            self.notify.notify_one();
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use ringway_control::ownership::Position;
    use ringway_control::servers::group_settings;
    use ringway_topology::{Epoch, Owner, StoreId};
    use tokio::time::timeout;

    fn claim(partition: u32, epoch: u64) -> Arc<Claim> {
        let owner = Owner { node: "n1".parse().unwrap(), store: StoreId(1) };
        Arc::new(Claim {
            partition: Partition(partition),
            epoch: Epoch(epoch),
            owners: vec![owner].into(),
            end: Position::ZERO,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn ownership_claim_queue_keeps_only_the_highest_epoch_per_partition() {
        let announced = AnnouncedClaims::default();
        for claim in [claim(2, 5), claim(1, 3), claim(2, 7), claim(2, 6), claim(3, 1)] {
            announced.put(claim);
        }
        announced.notified().await;
        assert_eq!(announced.take(2), [claim(1, 3), claim(2, 7)]);
        let result = timeout(Duration::from_secs(1), announced.notified()).await;
        result.expect("the remaining claims end the next wait");
        assert_eq!(announced.take(2), [claim(3, 1)]);
        assert_eq!(announced.take(2), Vec::<Arc<Claim>>::new());
    }

    #[tokio::test]
    async fn ownership_hints_beyond_the_queue_limit_are_dropped_and_counted() {
        let counters = Arc::new(Counters::default());
        let options = crate::MemberOptions::router(group_settings(), "r1".parse().unwrap(), 1);
        let views = crate::Member::start(options).await.unwrap().views();
        let (handle, _feed, _inbox) = create_channels(&counters, views);
        let hint = ClaimHint { partition: Partition(1), epoch: Epoch(2), owners: Vec::new().into() };
        for _ in 0..HINTS_WAITING_MAX + 3 {
            handle.hint(hint.clone());
        }
        assert_eq!(counters.snapshot().hints_dropped, 3);
    }
}
