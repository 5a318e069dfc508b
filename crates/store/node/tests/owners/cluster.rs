//! A cluster of nodes in one process, on loopback. The test takes the place of gossip.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use http_body_util::Full;
use ringway_client::{Connection, read};
use ringway_member::{Key, Keyring};
use ringway_node::ownership::{Claim, Position, Timing, Wishes};
use ringway_node::{Node, NodeOptions, NodeParts, OwnerHandle, OwnerOptions, OwnerParts};
use ringway_proxy::ClaimHints;
use ringway_proxy::ClusterFeed;
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::metrics::Metrics;
pub(crate) use ringway_testkit::wait::until as wait_until;
use ringway_topology::settings::Ownership;
use ringway_topology::{
    ClusterSettings, Epoch, Health, Map, NodeEntry, NodeIndex, Owner, Partition, PartitionCount, Phase,
    SnapshotCell, StoreId, Weight,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::store::MemoryStore;

/// Longest time that a test waits for anything.
const WAIT_MAX: Duration = ringway_testkit::wait::TIMEOUT;
pub(crate) const PARTITIONS: u32 = 8;
/// Shorter than the configuration allows, so that the test is quick.
pub(crate) const DISK_SILENCE_MAX: Duration = Duration::from_secs(2);

/// A place for one node in the cluster: its store, which outlives restarts, and the running node, if there is one.
pub(crate) struct NodeSlot {
    pub(crate) owner: Owner,
    pub(crate) store: Arc<MemoryStore>,
    pub(crate) node: Option<Node>,
    pub(crate) metrics: Metrics,
    snapshot: SnapshotCell,
    maps: watch::Sender<u64>,
    generation: u64,
    claims_task: Option<AbortHandle>,
}

/// A substitute for gossip: everything that all nodes should know.
#[derive(Default)]
struct FakeGossip {
    claims: BTreeMap<Partition, Arc<Claim>>,
    nodes: Vec<NodeEntry>,
    owners: BTreeMap<usize, OwnerHandle>,
    maps: Vec<(SnapshotCell, watch::Sender<u64>)>,
}

pub(crate) struct Cluster {
    pub(crate) slots: Vec<NodeSlot>,
    pub(crate) settings: Arc<ClusterSettings>,
    gossip: Arc<Mutex<FakeGossip>>,
    pub(crate) keyring: Keyring,
    lease: Duration,
    /// The `imports_max` of nodes that are started later.
    pub(crate) imports_max: usize,
    /// The index of the node that starts in standby.
    stands_by: Option<usize>,
    /// The `early_crashes` of nodes that are started later.
    pub(crate) early_crashes: u32,
}

impl Cluster {
    /// Starts a cluster of `nodes` nodes. The first `replicas` of them own every partition, and the first one is
    /// the primary.
    ///
    /// The leases are so long that they do not expire on a busy machine.
    pub(crate) async fn start(nodes: u32, replicas: u8) -> Self {
        Self::with_lease(nodes, replicas, Duration::from_secs(10), None).await.served().await
    }

    /// Waits until the first node serves every partition. Before its first lease, a partition answers 421.
    async fn served(self) -> Self {
        for partition in 0..PARTITIONS {
            let mut keys = (0..).map(|number| format!("key-{number}"));
            let key = keys.find(|key| self.partition_of(key) == Partition(partition)).unwrap();
            wait_until("every partition is served", async || {
                self.routed(0, Method::HEAD, &key, "", 1, &[]).await.status == StatusCode::NOT_FOUND
            })
            .await;
        }
        self
    }

    /// Starts a cluster with short leases, so that takeovers are quick.
    pub(crate) async fn with_short_lease(nodes: u32, replicas: u8) -> Self {
        Self::with_lease(nodes, replicas, Duration::from_secs(1), None).await.served().await
    }

    /// Like [`Cluster::with_short_lease`], but the first node, which is the primary of every partition, starts in
    /// standby.
    pub(crate) async fn first_stands_by(nodes: u32, replicas: u8) -> Self {
        Self::with_lease(nodes, replicas, Duration::from_secs(1), Some(0)).await
    }

    async fn with_lease(nodes: u32, replicas: u8, lease: Duration, stands_by: Option<usize>) -> Self {
        let partitions = PartitionCount::new(PARTITIONS).unwrap();
        let settings = ClusterSettings::new("shop".parse().unwrap(), partitions);
        let settings = Arc::new(ClusterSettings { replicas, ownership: Ownership::Claimed, ..settings });
        let mut keyring = Keyring::none();
        keyring.install(Key::new([7; 32])).unwrap();
        let slot = |number: u32| NodeSlot {
            owner: Owner { node: format!("n{number}").parse().unwrap(), store: StoreId(number.into()) },
            store: Arc::default(),
            node: None,
            metrics: Metrics::new("test", vec!["/kv/{key}".to_owned()]).unwrap(),
            snapshot: SnapshotCell::new(Map::empty(Arc::clone(&settings))),
            maps: watch::channel(0).0,
            generation: 0,
            claims_task: None,
        };
        let slots: Vec<NodeSlot> = (1..=nodes).map(slot).collect();
        let imports_max = OwnerOptions::default().imports_max;
        let mut cluster = Self {
            slots,
            settings,
            gossip: Arc::default(),
            keyring,
            lease,
            imports_max,
            stands_by,
            early_crashes: 0,
        };
        for at in 0..cluster.slots.len() {
            cluster.start_node(at).await;
        }
        let owners: Vec<Owner> =
            cluster.slots.iter().take(replicas.into()).map(|slot| slot.owner.clone()).collect();
        let first = (0..PARTITIONS).map(|partition| {
            let (partition, epoch) = (Partition(partition), Epoch(1));
            Arc::new(Claim { partition, epoch, owners: owners.clone().into(), end: Position::ZERO })
        });
        let claims: Vec<_> = first.collect();
        cluster.gossip.lock().unwrap().learn(claims);
        cluster.set_desired_placement(&BTreeMap::new());
        cluster
    }

    /// Starts a node with the present content of its store.
    pub(crate) async fn start_node(&mut self, at: usize) {
        let slot = &mut self.slots[at];
        slot.generation += 1;
        let feed = ClusterFeed {
            snapshot: slot.snapshot.clone(),
            changed: slot.maps.subscribe(),
            ready: Arc::new(|| true),
            hints: ClaimHints::default(),
        };
        let edge =
            EdgeOptions { listen: "127.0.0.1:0".parse().unwrap(), workers: 1, ..EdgeOptions::default() };
        let options = NodeOptions { edge, ..NodeOptions::default() };
        slot.metrics = Metrics::new("test", vec!["/kv/{key}".to_owned()]).unwrap();
        let parts = NodeParts {
            store: Arc::clone(&slot.store),
            me: slot.owner.clone(),
            feed,
            metrics: slot.metrics.clone(),
        };
        let owner = OwnerOptions {
            timing: timing(self.lease),
            write_timeout: Duration::from_secs(3),
            disk_silence_max: DISK_SILENCE_MAX,
            imports_max: self.imports_max,
            ..OwnerOptions::default()
        };
        let owner_parts = OwnerParts {
            cluster: self.settings.name.clone(),
            generation: slot.generation,
            keyring: self.keyring.clone(),
            stands_by: self.stands_by == Some(at),
            early_crashes: self.early_crashes,
        };
        let node = Node::start_claimed(options, owner, parts, owner_parts).unwrap();
        let handle = node.owner().unwrap().clone();
        let entry = NodeEntry {
            id: slot.owner.node.clone(),
            zone: "z".parse().unwrap(),
            weight: Weight::ONE,
            store: slot.owner.store,
            data: node.addr(),
            peer: Some(handle.peer_addr()),
            phase: Phase::Active,
            health: Health::Alive,
            multiplexes: false,
        };
        slot.node = Some(node);
        let gossip = Arc::clone(&self.gossip);
        {
            let mut gossip = gossip.lock().unwrap();
            gossip.nodes.retain(|node| node.id != entry.id);
            gossip.nodes.push(entry);
            if gossip.owners.insert(at, handle.clone()).is_none() {
                gossip.maps.push((slot.snapshot.clone(), slot.maps.clone()));
            }
            let claims: Vec<_> = gossip.claims.values().cloned().collect();
            handle.learn(claims);
            gossip.publish();
        }
        let claims_task = tokio::spawn(async move {
            loop {
                let claims = handle.decided().await;
                gossip.lock().unwrap().learn(claims);
            }
        });
        slot.claims_task = Some(claims_task.abort_handle());
    }

    /// Stops a node without a hand-over and marks it as dead.
    pub(crate) async fn kill(&mut self, at: usize) {
        if let Some(claims_task) = self.slots[at].claims_task.take() {
            claims_task.abort();
        }
        if let Some(node) = self.slots[at].node.take() {
            node.shutdown(Duration::ZERO).await;
        }
        let mut gossip = self.gossip.lock().unwrap();
        let id = &self.slots[at].owner.node;
        gossip.nodes.iter_mut().filter(|node| node.id == *id).for_each(|node| node.health = Health::Dead);
        gossip.publish();
    }

    /// Sets the desired placement: for each partition the indices of its nodes, primary first. All running nodes
    /// are eligible.
    pub(crate) fn set_desired_placement(&self, desired: &BTreeMap<Partition, Vec<usize>>) {
        let owner = |at: &usize| self.slots[*at].owner.clone();
        let desired_placement = Arc::new(Wishes {
            owners: desired.iter().map(|(p, indices)| (*p, indices.iter().map(owner).collect())).collect(),
            eligible: self.running().map(|slot| slot.owner.clone()).collect(),
            ..Wishes::default()
        });
        for slot in self.running() {
            slot.owner_handle().wish(Arc::clone(&desired_placement));
        }
    }

    /// Makes all nodes use `to` as the address of a node's peer listener.
    pub(crate) fn redirect_peers_of(&self, at: usize, to: SocketAddr) {
        let mut gossip = self.gossip.lock().unwrap();
        let id = &self.slots[at].owner.node;
        gossip.nodes.iter_mut().filter(|node| node.id == *id).for_each(|node| node.peer = Some(to));
        gossip.publish();
    }

    /// Makes all nodes use `to` as the address of a node's data listener.
    pub(crate) fn redirect_data_of(&self, at: usize, to: SocketAddr) {
        let mut gossip = self.gossip.lock().unwrap();
        let id = &self.slots[at].owner.node;
        gossip.nodes.iter_mut().filter(|node| node.id == *id).for_each(|node| node.data = to);
        gossip.publish();
    }

    pub(crate) fn claim(&self, partition: Partition) -> Arc<Claim> {
        Arc::clone(&self.gossip.lock().unwrap().claims[&partition])
    }

    pub(crate) fn partition_of(&self, key: &str) -> Partition {
        self.slots[0].snapshot.load().locate(key.as_bytes()).partition
    }

    /// Sends a request to a node as a client does.
    pub(crate) async fn request(&self, at: usize, method: Method, key: &str, body: &str) -> WholeResponse {
        self.send(at, method, key, body.to_owned().into(), &[]).await
    }

    /// Sends a request to a node as a router does, with the headers of the contract.
    pub(crate) async fn routed(
        &self,
        at: usize,
        method: Method,
        key: &str,
        body: &str,
        epoch: u64,
        extra_headers: &[(&'static str, &str)],
    ) -> WholeResponse {
        let (partition, epoch) = (self.partition_of(key).to_string(), epoch.to_string());
        let mut headers = vec![("ringway-partition", partition.as_str()), ("ringway-epoch", epoch.as_str())];
        headers.extend_from_slice(extra_headers);
        self.send(at, method, key, body.to_owned().into(), &headers).await
    }

    pub(crate) async fn send(
        &self,
        at: usize,
        method: Method,
        key: &str,
        body: Bytes,
        headers: &[(&'static str, &str)],
    ) -> WholeResponse {
        send(self.addr(at), method, key, body, headers).await
    }

    /// The address of a node's data listener.
    pub(crate) fn addr(&self, at: usize) -> SocketAddr {
        self.slots[at].node.as_ref().expect("the node runs").addr()
    }

    /// Sends a router's request without the body that its headers announce. Returns the beginning of the response.
    pub(crate) async fn head(&self, at: usize, method: &str, key: &str, headers: &[(&str, &str)]) -> String {
        let mut stream = TcpStream::connect(self.addr(at)).await.unwrap();
        let partition = self.partition_of(key);
        let mut text = format!("{method} /kv/{key} HTTP/1.1\r\nhost: shop\r\n");
        text.push_str(&format!("ringway-partition: {partition}\r\nringway-epoch: 1\r\n"));
        headers.iter().for_each(|(name, value)| text.push_str(&format!("{name}: {value}\r\n")));
        text.push_str("\r\n");
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut response = vec![0; 64];
        let read = stream.read(&mut response).await.unwrap();
        String::from_utf8_lossy(&response[..read]).into_owned()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &NodeSlot> {
        self.slots.iter().filter(|slot| slot.node.is_some())
    }
}

impl NodeSlot {
    pub(crate) fn owner_handle(&self) -> &OwnerHandle {
        self.node.as_ref().and_then(Node::owner).expect("the node runs, in claimed ownership")
    }

    /// Waits until the metrics contain this line.
    pub(crate) async fn until_metric(&self, line: &str) {
        wait_until(line, async || self.metrics.encode().unwrap().lines().any(|found| found == line)).await;
    }
}

impl FakeGossip {
    fn learn(&mut self, claims: Vec<Arc<Claim>>) {
        for claim in claims {
            if self.claims.get(&claim.partition).is_none_or(|known| known.epoch < claim.epoch) {
                self.claims.insert(claim.partition, claim);
            }
        }
        for owner in self.owners.values() {
            owner.learn(self.claims.values().cloned());
        }
        self.publish();
    }

    fn publish(&mut self) {
        self.nodes.sort_by(|a, b| a.id.cmp(&b.id));
        let Some((cell, _)) = self.maps.first() else { return };
        let settings = Arc::new(cell.load().settings().clone());
        let unowned = Arc::new(ringway_topology::map::ClaimTable::unowned(&settings));
        let mut map = Map::new(settings, self.nodes.clone(), unowned);
        for claim in self.claims.values() {
            let index = |owner: &Owner| {
                let at = self.nodes.iter().position(|node| node.id == owner.node)?;
                Some(NodeIndex(at as u16))
            };
            let owners: Vec<NodeIndex> = claim.owners.iter().filter_map(index).collect();
            map = map.with_claim(claim.partition, claim.epoch, &owners);
        }
        let map = Arc::new(map);
        for (cell, changed) in &self.maps {
            cell.publish(Arc::clone(&map));
            changed.send_modify(|maps| *maps += 1);
        }
    }
}

/// A response with its whole body.
#[derive(Debug)]
pub(crate) struct WholeResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
    /// The raw body.
    pub(crate) bytes: Bytes,
}

impl WholeResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// The reason of a problem document.
    pub(crate) fn reason(&self) -> String {
        let document: serde_json::Value = serde_json::from_str(&self.body).unwrap_or_default();
        document["reason"].as_str().unwrap_or_default().to_owned()
    }
}

pub(crate) async fn send(
    addr: SocketAddr,
    method: Method,
    key: &str,
    body: Bytes,
    headers: &[(&'static str, &str)],
) -> WholeResponse {
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = method;
    *request.uri_mut() = format!("/kv/{key}").parse().unwrap();
    request.headers_mut().insert("host", HeaderValue::from_static("shop"));
    for (name, value) in headers {
        request.headers_mut().append(*name, HeaderValue::from_str(value).unwrap());
    }
    exchange(addr, request).await
}

pub(crate) async fn exchange(addr: SocketAddr, request: Request<Full<Bytes>>) -> WholeResponse {
    let stream = TcpStream::connect(addr).await.unwrap();
    let mut connection = Connection::new(stream, addr).await.unwrap();
    let response = tokio::time::timeout(WAIT_MAX, connection.send(request)).await;
    let response = read(response.expect("an answer comes").unwrap(), usize::MAX).await.unwrap();
    let (status, headers, body) = (response.status(), response.headers().clone(), response.into_body());
    WholeResponse { status, headers, body: String::from_utf8_lossy(&body).into_owned(), bytes: body }
}

fn timing(lease: Duration) -> Timing {
    let ms = Duration::from_millis;
    Timing {
        lease,
        ask_period: ms(200),
        retry_period: ms(50),
        heartbeat_max: ms(500),
        copy_timeout: ms(5_000),
        move_retry: ms(200),
        drop_grace: ms(200),
        ..Timing::default()
    }
}
