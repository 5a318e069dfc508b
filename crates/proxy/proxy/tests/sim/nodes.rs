//! The model of a storage cluster: what routers see of it, by part 1 of docs/reference/node-contract.md.
//!
//! The model has no replication protocol, which `ringway-sim` covers. A partition has one true claim and one committed
//! value, and each node knows that claim or an older one. `backends` gives the nodes their sockets and faults.

mod contract;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use ringway_topology::StoreId;
use tokio::time::{Instant, sleep_until};

use crate::faults::{FaultKind, Listing};
use crate::plan::{BackendId, KEYS, Key, Millis, RequestId, Setup, backend_name};
use crate::wire::{Fields, field};
use crate::world::sleep;

/// A node refuses requests while it has more work than this.
const BACKLOG_MAX: Duration = Duration::from_secs(3);
/// A replica applies a write this long after its primary.
const REPLICA_LAG: Duration = Duration::from_millis(100);
/// A node waits this long for a silent peer.
const PEER_TIMEOUT: Millis = 1_000;

pub(crate) struct Cluster {
    partitions: [RefCell<Partition>; KEYS],
    nodes: Vec<Node>,
    /// Each request occupies its node for this time.
    service_time: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) epoch: u64,
    /// The primary comes first.
    pub(crate) owners: Vec<BackendId>,
}

#[derive(Clone, Copy)]
pub(crate) struct NodeRequest<'a> {
    pub(crate) method: &'a str,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) key: Key,
    /// The value of a `PUT`.
    pub(crate) value: RequestId,
    /// The time of a lookup, or from a write's commit to its response.
    pub(crate) work: Millis,
    /// Learns at which node a write is applied, and whether it has an effect.
    pub(crate) on_apply: &'a dyn Fn(BackendId, bool),
}

struct Partition {
    claim: Claim,
    /// An election or a handover is under way, so no node serves.
    is_sealed: bool,
    /// Each committed value with its time.
    log: Vec<(Instant, Option<RequestId>)>,
    /// By the first part of the request id.
    routers: BTreeMap<String, RouterWrites>,
}

#[derive(Default)]
struct RouterWrites {
    /// The highest `open` that the router has sent. Lower counters are forgotten.
    floor: u64,
    results: BTreeMap<u64, StatusCode>,
}

struct Node {
    claims: RefCell<[Claim; KEYS]>,
    busy_until: Cell<Instant>,
    fault: Cell<Option<FaultKind>>,
}

struct Served {
    status: StatusCode,
    epoch: u64,
    value: Option<RequestId>,
}

enum Refusal {
    WrongOwner(Option<Claim>),
    ClaimBehind,
    Busy,
    Unknown,
    Forgotten,
}

impl Claim {
    pub(crate) fn first_of_all(setup: &Setup) -> [Self; KEYS] {
        let list = vec![Listing::Active; setup.backends];
        std::array::from_fn(|key| Self { epoch: 1, owners: setup.owners(key, &list) })
    }

    /// Takes another claim if that is newer.
    pub(crate) fn learn(&mut self, other: &Self) {
        if other.epoch > self.epoch {
            self.clone_from(other);
        }
    }

    fn header(&self, key: Key) -> String {
        let owner = |node: &BackendId| format!("{}:{}", backend_name(*node), StoreId(0));
        let owners = Vec::from_iter(self.owners.iter().map(owner));
        format!("{key};epoch={};owners=\"{}\"", self.epoch, owners.join(" "))
    }
}

impl Cluster {
    pub(crate) fn new(setup: &Setup) -> Self {
        let claims = Claim::first_of_all(setup);
        let node =
            |_| Node { claims: claims.clone().into(), busy_until: Instant::now().into(), fault: None.into() };
        let partition = |claim| {
            RefCell::new(Partition { claim, is_sealed: false, log: Vec::new(), routers: BTreeMap::new() })
        };
        Self {
            nodes: (0..=setup.spare()).map(node).collect(),
            partitions: claims.map(partition),
            service_time: Duration::from_millis(setup.service_time),
        }
    }

    pub(crate) fn set_fault(&self, node: BackendId, fault: Option<FaultKind>) {
        self.nodes[node].fault.set(fault);
    }

    /// Begins an election or a handover.
    pub(crate) fn seal(&self, key: Key) {
        self.partitions[key].borrow_mut().is_sealed = true;
    }

    /// Decides the next claim. No node knows it until it [learns](Self::learn) it.
    pub(crate) fn elect(&self, key: Key, primary: BackendId) -> Claim {
        let partition = &mut *self.partitions[key].borrow_mut();
        let owners = &mut partition.claim.owners;
        // A node that was no owner replaces the former primary.
        owners.remove(owners.iter().position(|owner| *owner == primary).unwrap_or(0));
        owners.insert(0, primary);
        partition.claim.epoch += 1;
        partition.is_sealed = false;
        partition.claim.clone()
    }

    pub(crate) fn learn(&self, node: BackendId, key: Key, claim: &Claim) {
        self.nodes[node].claims.borrow_mut()[key].learn(claim);
    }

    /// Handles a router's request, and returns the head of the response.
    pub(crate) async fn respond(&self, node: BackendId, request: NodeRequest<'_>) -> (StatusCode, Fields) {
        let number = |name| field(request.headers, name).unwrap().parse::<u64>().unwrap();
        assert_eq!(number("ringway-partition"), request.key as u64, "the partition of the key");
        let known = self.known_claim(node, request.key);
        let result = if request.headers.contains_key("ringway-forward") && known.owners[0] != node {
            self.forward(node, known, request).await
        } else {
            self.serve(node, number("ringway-epoch"), request).await
        };
        let outcome = |text: &str| vec![("ringway-outcome", text.to_owned())];
        match result {
            Ok(Served { status, epoch, value }) => {
                let mut fields = vec![("ringway-epoch", epoch.to_string())];
                fields.extend(value.map(|value| ("x-value", value.to_string())));
                (status, fields)
            }
            Err(Refusal::WrongOwner(claim)) => {
                let field = claim.map(|claim| ("ringway-claim", claim.header(request.key)));
                (StatusCode::MISDIRECTED_REQUEST, Fields::from_iter(field))
            }
            Err(Refusal::ClaimBehind) => (StatusCode::TOO_EARLY, Fields::new()),
            Err(Refusal::Busy) => (StatusCode::SERVICE_UNAVAILABLE, outcome("busy")),
            Err(Refusal::Unknown) => (StatusCode::SERVICE_UNAVAILABLE, outcome("unknown")),
            Err(Refusal::Forgotten) => (StatusCode::CONFLICT, outcome("forgotten")),
        }
    }

    /// Sends a request to the primary of `claim`, and follows newer claims. A node that forwards holds no request.
    async fn forward(
        &self,
        node: BackendId,
        mut claim: Claim,
        request: NodeRequest<'_>,
    ) -> Result<Served, Refusal> {
        loop {
            let primary = claim.owners[0];
            if !self.reaches_peers(node) || !self.reaches_peers(primary) {
                let is_silent = self.nodes[primary].fault.get() != Some(FaultKind::Restart);
                if is_silent {
                    sleep(PEER_TIMEOUT).await;
                }
                let may_have_arrived = is_silent && request.method != "GET";
                return Err(if may_have_arrived { Refusal::Unknown } else { Refusal::WrongOwner(None) });
            }
            match self.serve(primary, claim.epoch, request).await {
                Err(Refusal::WrongOwner(Some(newer))) if newer.epoch > claim.epoch => claim = newer,
                Err(Refusal::WrongOwner(_) | Refusal::ClaimBehind) => return Err(Refusal::WrongOwner(None)),
                Err(Refusal::Forgotten) => return Err(Refusal::Unknown),
                result => return result,
            }
        }
    }

    async fn serve(&self, node: BackendId, epoch: u64, request: NodeRequest<'_>) -> Result<Served, Refusal> {
        self.wait_for_turn(node).await?;
        self.admit(node, epoch, request)?;
        if request.method == "GET" {
            self.read(node, epoch, request).await
        } else {
            self.write(node, epoch, request).await
        }
    }

    async fn wait_for_turn(&self, node: BackendId) -> Result<(), Refusal> {
        let busy_until = &self.nodes[node].busy_until;
        let start = busy_until.get().max(Instant::now());
        if start > Instant::now() + BACKLOG_MAX {
            return Err(Refusal::Busy);
        }
        busy_until.set(start + self.service_time);
        sleep_until(busy_until.get()).await;
        Ok(())
    }

    /// Whether the node takes a request, by the claim that it knows.
    fn admit(&self, node: BackendId, epoch: u64, request: NodeRequest<'_>) -> Result<(), Refusal> {
        let known = self.known_claim(node, request.key);
        if epoch > known.epoch {
            return Err(Refusal::ClaimBehind);
        }
        let servers = if request.is_any_read() { &known.owners[..] } else { &known.owners[..1] };
        if epoch < known.epoch || !servers.contains(&node) || self.partitions[request.key].borrow().is_sealed
        {
            return Err(Refusal::WrongOwner(Some(known)));
        }
        Ok(())
    }

    async fn read(&self, node: BackendId, epoch: u64, request: NodeRequest<'_>) -> Result<Served, Refusal> {
        sleep(request.work).await;
        let partition = self.partitions[request.key].borrow();
        let value = if self.has_quorum(node, epoch, request.key) {
            partition.value_before(Duration::ZERO)
        } else if request.is_any_read() {
            partition.value_before(REPLICA_LAG)
        } else {
            return Err(Refusal::WrongOwner(Some(self.known_claim(node, request.key))));
        };
        let status = if value.is_some() { StatusCode::OK } else { StatusCode::NOT_FOUND };
        Ok(Served { status, epoch, value })
    }

    /// The outcome is unknown if the quorum is lost before the commit, and also if it is lost afterwards.
    async fn write(&self, node: BackendId, epoch: u64, request: NodeRequest<'_>) -> Result<Served, Refusal> {
        if !self.has_quorum(node, epoch, request.key) {
            sleep(PEER_TIMEOUT).await;
            return Err(Refusal::Unknown);
        }
        let status = self.partitions[request.key].borrow_mut().commit(node, request)?;
        sleep(request.work).await;
        if !self.has_quorum(node, epoch, request.key) {
            return Err(Refusal::Unknown);
        }
        Ok(Served { status, epoch, value: None })
    }

    /// Whether the node is the true primary, and its replicas hear it.
    fn has_quorum(&self, node: BackendId, epoch: u64, key: Key) -> bool {
        let Partition { claim, is_sealed, .. } = &*self.partitions[key].borrow();
        claim.epoch == epoch && claim.owners[0] == node && !is_sealed && self.reaches_peers(node)
    }

    fn reaches_peers(&self, node: BackendId) -> bool {
        !self.nodes[node].fault.get().is_some_and(FaultKind::separates_peers)
    }

    fn known_claim(&self, node: BackendId, key: Key) -> Claim {
        self.nodes[node].claims.borrow()[key].clone()
    }
}

impl Partition {
    /// Applies a write, unless its request id is known or forgotten.
    fn commit(&mut self, node: BackendId, request: NodeRequest<'_>) -> Result<StatusCode, Refusal> {
        let id = field(request.headers, "ringway-request-id").expect("every write has an id");
        let (router, counters) = id.split_once(";n=").unwrap();
        let (counter, open) = counters.split_once(";open=").unwrap();
        let counter: u64 = counter.parse().unwrap();
        let has_value = self.value_before(Duration::ZERO).is_some();
        let writes = self.routers.entry(router.to_owned()).or_default();
        if counter < writes.floor {
            return Err(Refusal::Forgotten);
        }
        if let Some(status) = writes.results.get(&counter) {
            return Ok(*status);
        }
        let is_put = request.method == "PUT";
        let status = match (has_value, is_put) {
            (true, _) => StatusCode::NO_CONTENT,
            (false, true) => StatusCode::CREATED,
            (false, false) => StatusCode::NOT_FOUND,
        };
        writes.floor = writes.floor.max(open.parse().unwrap());
        writes.results.insert(counter, status);
        self.log.push((Instant::now(), is_put.then_some(request.value)));
        (request.on_apply)(node, status.is_success());
        Ok(status)
    }

    fn value_before(&self, lag: Duration) -> Option<RequestId> {
        self.log.iter().rfind(|(at, _)| at.elapsed() >= lag)?.1
    }
}

impl NodeRequest<'_> {
    fn is_any_read(&self) -> bool {
        self.method == "GET" && field(self.headers, "ringway-reads") == Some("any")
    }
}
