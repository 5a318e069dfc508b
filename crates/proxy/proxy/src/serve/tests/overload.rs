//! Storage nodes that get more than they can serve. Tests that depend on time run on the simulator's network.

use ringway_net::sim::{self, Listener, NetworkOptions};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

use super::harness::*;
use super::*;

const SERVED: &str = "HTTP/1.1 204 No Content\r\nringway-epoch: 1\r\n\r\n";
const BUSY: &str = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nringway-outcome: busy\r\n\r\n";
/// A node serves 250 requests a second.
const WORK: Duration = Duration::from_millis(4);

#[test]
fn overloaded_node_never_sees_the_writes_that_are_refused() {
    simulate(async {
        let (primary, other) = (LimitedNode::start(1, SERVED), LimitedNode::start(2, SERVED));
        let cluster = Cluster::at_epoch_1(&[(primary.addr, Alive), (other.addr, Alive)]);
        let router = Rc::new(cluster.router(usual_options()));
        let peak = offer(&router, 4_000, WORK / 4, || put("v")).await;
        let calm = offer(&router, 500, WORK * 2, || put("v")).await;
        let (peak, calm) = (results(peak).await, results(calm).await);
        let refused = peak.iter().chain(&calm).filter(|(response, _)| response.status() == 503);
        for (response, time) in refused.clone() {
            let headers = response.headers();
            assert!(time.is_zero() && headers["retry-after"] == "1", "{time:?} {headers:?}");
        }
        let refused = refused.count();
        assert!((2_800..=3_050).contains(&refused), "{refused}");
        assert_eq!((primary.requests.get(), other.requests.get()), (4_500 - refused, 0));
        assert!(peak.iter().all(|(_, time)| time.as_secs() < 2));
        assert!(calm[100..].iter().all(|(response, _)| response.status() == 204));
        assert!(cluster.counted(&format!("ringway_errors_total{{reason=\"node_overloaded\"}} {refused}")));
        assert!(
            cluster.counted(&format!("ringway_upstream_overload_refusals_total{{node=\"n0\"}} {refused}"))
        );
    });
}

#[test]
fn burst_that_takes_a_node_six_seconds_causes_neither_refusals_nor_detours() {
    simulate(async {
        let (primary, other) = (LimitedNode::start(1, SERVED), LimitedNode::start(2, SERVED));
        let cluster = Cluster::at_epoch_1(&[(primary.addr, Alive), (other.addr, Alive)]);
        let burst = offer(&Rc::new(cluster.router(usual_options())), 1_500, Duration::ZERO, get).await;
        assert!(results(burst).await.iter().all(|(response, _)| response.status() == 204));
        assert_eq!((primary.requests.get(), other.requests.get()), (1_500, 0));
    });
}

#[test]
fn burst_of_reads_opens_few_connections_unless_the_node_is_distant() {
    for (first_work, connections) in [(Duration::ZERO, 64..=64), (WORK, 490..=500)] {
        simulate(async move {
            let node = LimitedNode::start(1, SERVED);
            let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
            let router = Rc::new(cluster.router(usual_options()));
            node.work.set(first_work);
            results(offer(&router, 3, Duration::from_secs(1), get).await).await;
            node.work.set(WORK);
            results(offer(&router, 500, Duration::ZERO, get).await).await;
            assert!(connections.contains(&node.connections.get()), "{:?}", node.connections);
            assert_eq!(node.requests.get(), 503);
        });
    }
}

#[test]
fn write_with_an_unknown_outcome_is_repeated_in_overload() {
    simulate(async {
        let node = LimitedNode::start(1, SERVED);
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        node.losses.set(20);
        let peak = offer(&Rc::new(cluster.router(usual_options())), 3_000, WORK / 4, || put("v")).await;
        assert!(
            results(peak).await.iter().all(|(response, _)| matches!(response.status().as_u16(), 204 | 503))
        );
        assert_eq!(node.losses.get(), 0);
    });
}

#[test]
fn nothing_is_refused_without_overload_wait_or_for_an_announced_backend() {
    for (response, overload_wait) in [(SERVED, Duration::ZERO), (OK, Duration::from_secs(1))] {
        simulate(async move {
            let node = LimitedNode::start(1, response);
            let (cluster, mut options) = (Cluster::derived(&[(node.addr, Alive)]), usual_options());
            options.upstream.overload_wait = overload_wait;
            results(offer(&Rc::new(cluster.router(options)), 1_000, WORK / 4, get).await).await;
            assert_eq!(node.requests.get(), 1_000, "{response}");
        });
    }
}

#[test]
fn forwarded_request_is_refused_as_busy_so_that_its_router_does_not_hold_it() {
    simulate(async {
        let cluster = Cluster::at_epoch_1(&[(LimitedNode::start(1, SERVED).addr, Alive)]);
        let router = Rc::new(cluster.router(usual_options()));
        offer(&router, 1_000, WORK / 4, get).await;
        let response = router.forward(get(), info()).await;
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()["ringway-outcome"], "busy");
    });
}

#[test]
fn busy_node_is_neither_retried_nor_ejected() {
    run(async {
        let node = FakeNode::start(vec![reply(BUSY); 30]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(options());
        for _ in 0..30 {
            assert_eq!(call(&router, put("v")).await.0, 503);
        }
        let totals = cluster.metrics.traffic()();
        let found =
            (node.requests().len(), totals.nodes["n0"].overload_refusals, totals.nodes["n0"].ejections);
        assert_eq!(found, (30, 30, 0));
    });
}

/// Serves one request after the other.
struct LimitedNode {
    addr: SocketAddr,
    work: Cell<Duration>,
    connections: Cell<usize>,
    requests: Cell<usize>,
    busy_until: Cell<Instant>,
    /// Number of times that the response to each 20th request is still to be lost.
    losses: Cell<usize>,
}

impl LimitedNode {
    fn start(host: u8, response: &'static str) -> Rc<Self> {
        let (addr, busy_until) = (SocketAddr::from(([10, 0, 0, host], 80)), Instant::now().into());
        let node = Rc::new(Self {
            addr,
            work: WORK.into(),
            connections: 0.into(),
            requests: 0.into(),
            busy_until,
            losses: 0.into(),
        });
        let (listener, accepting) = (Listener::bind(addr, usize::MAX), Rc::clone(&node));
        spawn_local(async move {
            loop {
                spawn_local(Rc::clone(&accepting).serve(listener.accept().await, response));
            }
        });
        node
    }

    async fn serve(self: Rc<Self>, mut socket: sim::Socket, response: &str) {
        self.connections.update(|count| count + 1);
        let mut buffer = Vec::new();
        while read_request(&mut socket, &mut buffer).await.is_some() {
            let number = self.requests.replace(self.requests.get() + 1);
            self.busy_until.update(|until| until.max(Instant::now()) + self.work.get());
            sleep_until(self.busy_until.get()).await;
            if number.is_multiple_of(20) && self.losses.get() > 0 {
                return self.losses.update(|losses| losses - 1);
            }
            let _ = socket.write_all(response.as_bytes()).await;
        }
    }
}

/// With the default timeouts, which allow detours.
fn usual_options() -> RoutingOptions {
    RoutingOptions { upstream: crate::UpstreamOptions::default(), ..options() }
}

/// A response, and the time that it took.
type Timed = (Response<Body>, Duration);

async fn offer(
    router: &Rc<Router>,
    count: usize,
    gap: Duration,
    request: fn() -> Request<Body>,
) -> Vec<JoinHandle<Timed>> {
    let mut tasks = Vec::new();
    for _ in 0..count {
        let (router, began) = (Rc::clone(router), Instant::now());
        tasks.push(spawn_local(async move { (router.serve(request(), info()).await, began.elapsed()) }));
        sleep(gap).await;
    }
    tasks
}

async fn results(tasks: Vec<JoinHandle<Timed>>) -> Vec<Timed> {
    futures_util::future::try_join_all(tasks).await.unwrap()
}

fn simulate(test: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        sim::start(NetworkOptions { seed: 0, delay_max: Duration::ZERO, buffer_bytes: 4_096 }, |_, _| {});
        test.await;
    });
}
