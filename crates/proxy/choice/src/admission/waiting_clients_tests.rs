//! Clients that wait for each response, in front of several model nodes, in steps of a millisecond.

use std::collections::VecDeque;

use ringway_base::Rng;

use super::*;

const SEEDS: u64 = 200;
const NODES: usize = 3;
/// Half of the default of `upstream.total_timeout`.
const WAIT_MS_MAX: u64 = 7_500;
/// A CPU limit lets a node run once in this time.
const PERIOD_MS: u64 = 100;

struct Worker {
    controls: [WorkerAdmission; NODES],
    clients: WorkerClients,
}

struct Node {
    per_second: u64,
    /// The node serves only at multiples of this time.
    period_ms: u64,
    queue: VecDeque<Request>,
}

struct Request {
    client: usize,
    at: u64,
    partition: Partition,
}

/// One router with its nodes.
struct Cluster {
    rng: Rng,
    workers: Vec<Worker>,
    nodes: [Node; NODES],
    refusals: u64,
    /// The router lacks CPU time.
    is_delayed: bool,
}

impl Cluster {
    /// The slowest node serves `per_second` requests, and the others up to three times as many.
    fn new(mut rng: Rng, per_second: u64) -> Self {
        let shared: [ProcessAdmission; NODES] = Default::default();
        let clients = RouterClients::default();
        let new_worker = |_| Worker {
            controls: shared.clone().map(|it| WorkerAdmission::new(AdmissionControl::default(), it)),
            clients: WorkerClients::new(clients.clone()),
        };
        let workers = (0..[1, 2, 8, 32][rng.index(4)]).map(new_worker).collect();
        let nodes = std::array::from_fn(|at| Node {
            per_second: per_second + at as u64 * rng.below(per_second),
            period_ms: [1, PERIOD_MS][rng.index(2)],
            queue: VecDeque::new(),
        });
        Self { rng, workers, nodes, refusals: 0, is_delayed: false }
    }

    /// Sends a client's request to any node. `false` if it is refused.
    fn send(&mut self, client: usize, now: u64) -> bool {
        let node = self.rng.index(NODES);
        let partition = Partition(self.rng.bits_u32() % 256);
        let count = self.workers.len();
        let worker = &mut self.workers[client % count];
        let control = &mut worker.controls[node];
        if worker.clients.record_request(|| self.is_delayed) {
            control.record_delayed_client();
        }
        if !control.admits(partition, || Duration::from_millis(now)) {
            self.refusals += 1;
            return false;
        }
        control.begin(partition, true);
        self.nodes[node].queue.push_back(Request { client, at: now, partition });
        true
    }

    /// The clients of older requests leave.
    fn give_up_before(&mut self, time: u64) {
        let count = self.workers.len();
        for (at, node) in self.nodes.iter_mut().enumerate() {
            let late = node.queue.partition_point(|request| request.at < time);
            for request in node.queue.drain(..late) {
                self.workers[request.client % count].controls[at].end(request.partition);
            }
        }
    }

    /// Returns the requests that get their responses in this millisecond.
    fn serve(&mut self, now: u64) -> Vec<Request> {
        let count = self.workers.len();
        let mut served = Vec::new();
        for (at, node) in self.nodes.iter_mut().enumerate() {
            if !now.is_multiple_of(node.period_ms) {
                continue;
            }
            let work = (node.per_second * node.period_ms + self.rng.below(1_000)) / 1_000;
            for request in node.queue.drain(..node.queue.len().min(work as usize)) {
                let worker = &mut self.workers[request.client % count];
                let wait = Duration::from_millis(now - request.at);
                let times = ServiceTimes { upload: Duration::ZERO, wait };
                worker.controls[at].record_service_of(&mut worker.clients, Duration::from_millis(now), times);
                worker.controls[at].end(request.partition);
                served.push(request);
            }
        }
        served
    }
}

#[test]
fn clients_that_wait_for_each_response_get_no_refusal() {
    for seed in 0..SEEDS {
        let mut rng = Rng::new(seed);
        let clients = 1 + rng.index(2_000);
        // All clients end up at the slowest node.
        let wait_ms = 200 + rng.below(WAIT_MS_MAX - 1_000);
        let per_second = (clients as u64 * 1_000 / wait_ms).max(20);
        // A router without CPU time needs seconds to take all clients.
        let is_delayed = seed % 2 == 1;
        let start_ms = 1 + rng.below(if is_delayed { 10_000 } else { 150 });
        let mut cluster = Cluster::new(rng, per_second);
        cluster.is_delayed = is_delayed;
        let mut next_sends = vec![Vec::new(); 20_010];
        for client in 0..clients {
            next_sends[5_000 + cluster.rng.below(start_ms) as usize].push(client);
        }
        for now in 0..20_000 {
            for request in cluster.serve(now as u64) {
                next_sends[now + cluster.rng.index(5)].push(request.client);
            }
            for client in std::mem::take(&mut next_sends[now]) {
                cluster.send(client, now as u64);
            }
        }
        assert_eq!(cluster.refusals, 0, "seed {seed}: {clients} clients, {per_second} requests a second");
    }
}

/// A worker notices its lack of CPU time late, and some workers have none.
#[test]
fn waiting_clients_get_no_refusal_if_only_some_are_known_to_be_delayed() {
    for seed in 0..SEEDS / 2 {
        let mut rng = Rng::new(seed);
        let clients = 200 + rng.index(1_800);
        let per_second = (clients as u64 * 1_000 / (2_000 + rng.below(4_000))).max(20);
        let start_ms = 300 + rng.index(1_000);
        let mut cluster = Cluster::new(rng, per_second);
        let mut next_sends = vec![Vec::new(); 10_010];
        for client in 0..clients {
            next_sends[5_000 + client * start_ms / clients].push(client);
        }
        for now in 0..10_000 {
            for request in cluster.serve(now as u64) {
                next_sends[now + cluster.rng.index(5)].push(request.client);
            }
            for client in std::mem::take(&mut next_sends[now]) {
                cluster.is_delayed = now > 5_100 && cluster.rng.below(2) == 0;
                cluster.send(client, now as u64);
            }
        }
        assert_eq!(cluster.refusals, 0, "seed {seed}: {clients} clients, {per_second} requests a second");
    }
}

#[test]
fn long_wait_in_the_router_ends_in_a_refusal_only_in_overload() {
    let mut cluster = Cluster::new(Rng::new(0), 100);
    let admits_after = |cluster: &Cluster, wait_ms| {
        cluster.workers[0].controls.iter().all(|control| control.admits_after(Duration::from_millis(wait_ms)))
    };
    assert!(admits_after(&cluster, WAIT_MS_MAX));
    for now in 0..5_000 {
        cluster.send(now as usize, now);
        cluster.serve(now);
    }
    assert!(cluster.refusals > 0);
    assert_eq!([500, 501].map(|wait_ms| admits_after(&cluster, wait_ms)), [true, false]);
}

#[test]
fn open_flood_of_several_nodes_is_refused_early() {
    for seed in 0..SEEDS {
        let mut rng = Rng::new(seed);
        let per_second = 300 + rng.below(2_000);
        let percent = 130 + rng.below(270);
        let mut cluster = Cluster::new(rng, per_second);
        let mut longest_ms = 0;
        for now in 0..8_000 {
            let percent = if now < 2_000 { 50 } else { percent };
            let arrivals = (NODES as u64 * per_second * percent / 100 + cluster.rng.below(1_000)) / 1_000;
            for _ in 0..arrivals {
                let client = cluster.rng.index(1_000);
                cluster.send(client, now);
            }
            let waits = cluster.serve(now).into_iter().map(|request| now - request.at);
            longest_ms = waits.fold(longest_ms, u64::max);
        }
        assert!(cluster.refusals > 0 && longest_ms <= 2_000, "seed {seed}, {percent} %: {longest_ms} ms");
    }
}

#[test]
fn open_flood_of_a_router_without_cpu_time_is_refused_when_its_clients_leave() {
    const PATIENCE_MS: u64 = 2_000;
    for seed in 0..SEEDS / 4 {
        let mut rng = Rng::new(seed);
        let per_second = 40 + rng.below(2_000);
        let percent = 200 + rng.below(200);
        let mut cluster = Cluster::new(rng, per_second);
        cluster.is_delayed = true;
        let first_refusal = (0..10_000).find(|&now| {
            let arrivals = (NODES as u64 * per_second * percent / 100 + cluster.rng.below(1_000)) / 1_000;
            for _ in 0..arrivals {
                let client = cluster.rng.index(1_000);
                cluster.send(client, now);
            }
            cluster.give_up_before(now.saturating_sub(PATIENCE_MS));
            cluster.serve(now);
            cluster.refusals > 0
        });
        assert!(
            matches!(first_refusal, Some(PATIENCE_MS..6_000)),
            "seed {seed}, {percent} %: {first_refusal:?}"
        );
    }
}
