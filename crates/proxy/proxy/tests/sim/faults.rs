//! What disturbs a run: the faults of backends and links, and the changes that an operator makes.

use std::rc::Rc;

use ringway_net::random;
use ringway_proxy::HeldRow;
use tokio::task::spawn_local;

use crate::history::Event;
use crate::plan::{BackendId, CONNECT_TIMEOUT, Key, Millis};
use crate::world::{World, sleep};

/// The longest pause between two redials of a backend that is down.
const REDIAL_PAUSE_MAX: Millis = 250;
/// A move is cancelled if the old pool is not quiet after this time.
const QUIET_WAIT_MAX: Millis = 2_000;
const QUIET_CHECK_PAUSE: Millis = 25;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) at: Millis,
    pub(crate) length: Millis,
    pub(crate) backend: BackendId,
    pub(crate) kind: FaultKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// The process is killed, and its port refuses connections. Its values survive.
    Restart,
    /// The process stands still. Its kernel takes connections and bytes.
    Pause,
    /// The process reads requests, and applies them when the fault ends.
    Hang,
    /// Each request takes up to 700 ms longer.
    Slow,
    /// The process accepts few connections, and its full accept queue drops SYNs.
    Overload,
    /// Each request gets 503.
    Errors,
    /// The handler applies its request, and crashes before the response.
    CrashAfterApply,
    /// Each response breaks off in its body.
    Truncate,
    /// The process closes its idle HTTP/1.1 connections, or sends GOAWAY.
    CloseIdle,
    /// The link loses all packets.
    Cut,
    /// The packets from the proxies are lost. Other nodes still reach the backend.
    CutInput,
    /// The packets to the proxies are lost, so open connections deliver requests and no responses.
    CutOutput,
    /// A storage node reaches the proxies, and no other node.
    CutFromPeers,
    /// The link loses this many SYNs.
    LoseSyns(u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    List(BackendId, Listing),
    /// A key moves to the other pool of its table.
    Move {
        key: Key,
        copy_time: Millis,
    },
    Reload {
        renews_connections: bool,
    },
    Takeover(Takeover),
}

/// A storage node becomes the primary of a key's partition, by an election or a handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Takeover {
    pub(crate) key: Key,
    pub(crate) primary: BackendId,
    /// No node serves for this time.
    pub(crate) sealed_time: Millis,
    /// Then each node learns the claim within this time.
    pub(crate) gossip_delay_max: Millis,
    /// The first proxy gets its map after this time, and the second one after half of it.
    pub(crate) map_delay: Millis,
}

/// What the list says about a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    Active,
    /// The health checks fail, rightly or not.
    Dead,
    Drained,
    /// The backend keeps its keys, but its address is withdrawn.
    Stopped,
    Removed,
}

impl Fault {
    pub(crate) fn end(&self) -> Millis {
        self.at + self.length
    }

    /// The time from which the fault may cost no request.
    pub(crate) fn forgotten_at(&self) -> Millis {
        let aftermath = match self.kind {
            // TCP doubles its pauses, so the next retransmission can take as long as the cut has lasted.
            FaultKind::Cut | FaultKind::CutInput | FaultKind::CutOutput => {
                self.length + CONNECT_TIMEOUT + REDIAL_PAUSE_MAX
            }
            FaultKind::Overload | FaultKind::Slow => CONNECT_TIMEOUT + REDIAL_PAUSE_MAX,
            FaultKind::Restart | FaultKind::Pause | FaultKind::LoseSyns(_) => REDIAL_PAUSE_MAX,
            _ => 0,
        };
        self.end() + aftermath
    }

    pub(crate) fn delays_dials(&self) -> bool {
        use FaultKind::*;
        matches!(self.kind, Pause | Overload | Cut | CutInput | CutOutput | LoseSyns(_))
    }
}

impl FaultKind {
    /// Whether the other storage nodes lose the node. All other faults are on its way to the proxies.
    pub(crate) fn separates_peers(self) -> bool {
        matches!(self, Self::Restart | Self::Pause | Self::Cut | Self::CutFromPeers)
    }
}

impl Takeover {
    /// The time until all nodes and proxies know the claim.
    pub(crate) fn length(&self) -> Millis {
        self.sealed_time + self.gossip_delay_max.max(self.map_delay)
    }
}

impl Listing {
    pub(crate) fn has_keys(self) -> bool {
        !matches!(self, Self::Drained | Self::Removed)
    }

    pub(crate) fn is_withdrawn(self) -> bool {
        matches!(self, Self::Stopped | Self::Removed)
    }
}

/// Makes the plan's changes, one after the other.
pub(crate) async fn operate(world: Rc<World>) {
    for &(at, change) in &world.plan.changes {
        world.sleep_until(at).await;
        world.record(Event::Changed(change));
        match change {
            Change::List(backend, listing) => world.proxies.list(backend, listing),
            Change::Move { key, copy_time } => move_key(&world, key, copy_time).await,
            Change::Reload { renews_connections } => world.proxies.reload(renews_connections),
            Change::Takeover(takeover) => take_over(&world, takeover).await,
        }
    }
}

/// Decides a claim. Each node and each proxy then learns it at a time of its own.
async fn take_over(world: &Rc<World>, takeover: Takeover) {
    let key = takeover.key;
    world.cluster.seal(key);
    sleep(takeover.sealed_time).await;
    let claim = world.cluster.elect(key, takeover.primary);
    for node in 0..world.plan.setup.backends {
        let world = Rc::clone(world);
        let claim = claim.clone();
        spawn_local(async move {
            sleep(random::word() % (takeover.gossip_delay_max + 1)).await;
            world.cluster.learn(node, key, &claim);
        });
    }
    for proxy in 0..world.plan.setup.proxies {
        let world = Rc::clone(world);
        let claim = claim.clone();
        spawn_local(async move {
            sleep(takeover.map_delay / (proxy as Millis + 1)).await;
            world.record(Event::MapArrived { proxy, key, epoch: claim.epoch });
            world.proxies.learn(proxy, key, &claim);
        });
    }
}

/// Holds the key's requests, waits until the old pool is quiet, copies the value, and publishes the new pool.
async fn move_key(world: &World, key: Key, copy_time: Millis) {
    let (was_at_spare, rows) = world.proxies.hold(key);
    let is_quiet = || rows.iter().map(HeldRow::open_requests).all(|open| open == (0, 0));
    let given_up_at = world.now() + QUIET_WAIT_MAX;
    while !is_quiet() && world.now() < given_up_at {
        sleep(QUIET_CHECK_PAUSE).await;
    }
    let mut is_at_spare = was_at_spare;
    if is_quiet() {
        world.record(Event::Quiet { key });
        is_at_spare = !was_at_spare;
        world.stores.move_value(key, is_at_spare);
        sleep(copy_time).await;
    }
    world.record(Event::Released { key, is_at_spare });
    world.proxies.release(key, is_at_spare);
}
