//! Verdicts and limits belong to the process. Each test gives the same counts with 1 worker and with 32.

use std::time::Duration;

use ringway_choice::outlier::SPARED_AFTER;

use super::*;
use crate::RoutePolicy;
use crate::router::Routers;

const ERROR: &str = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";

/// The workers of one proxy, which get its requests in turn.
struct Workers {
    routers: Routers,
    all: Vec<Router>,
    turn: Cell<usize>,
}

impl Workers {
    fn new(count: usize, cluster: &Cluster, mut options: RoutingOptions) -> Self {
        options.headers.plain_backends = true;
        let routers = Routers::new(options, cluster.feed()).unwrap();
        let all = (0..count).map(|worker| routers.make(cluster.metrics.worker(worker))).collect();
        Self { routers, all, turn: Cell::new(0) }
    }

    fn next(&self) -> &Router {
        self.turn.update(|turn| turn + 1);
        &self.all[self.turn.get() % self.all.len()]
    }

    /// The status of a `GET` for a new key.
    async fn status(&self) -> u16 {
        call(self.next(), get_key(self.turn.get())).await.0
    }
}

/// An owner with this script, and a healthy next owner.
async fn owner_and_next(script: Vec<Act>) -> (FakeNode, FakeNode, Cluster) {
    let owner = FakeNode::start(script).await;
    let next = FakeNode::start([]).await;
    let cluster = Cluster::derived(&[(owner.addr, Alive), (next.addr, Alive)]);
    (owner, next, cluster)
}

fn with_each_count(test: impl AsyncFn(usize)) {
    for count in [1, 32] {
        run(test(count));
    }
}

/// Options with which a slow test does not reach the end of an ejection.
fn long_ejections() -> RoutingOptions {
    let mut options = options();
    options.outlier.ejection_min = Duration::from_secs(600);
    options.outlier.ejection_max = Duration::from_secs(600);
    options
}

fn retry_on_503(options: &mut RoutingOptions) {
    let policy =
        RoutePolicy { retry_statuses: vec![http::StatusCode::SERVICE_UNAVAILABLE], ..RoutePolicy::default() };
    options.routes[0].policy = policy;
}

/// Workers that spare the owner for ten minutes.
async fn sparing(count: usize, cluster: &Cluster) -> Workers {
    let workers = Workers::new(count, cluster, long_ejections());
    for _ in 0..5 {
        assert_eq!(workers.status().await, 503);
    }
    skip(SPARED_AFTER).await;
    workers
}

#[test]
fn all_workers_leave_a_failing_backend_together_and_return_together() {
    with_each_count(async |count| {
        let (owner, next, cluster) = owner_and_next(vec![reply(ERROR); 5]).await;
        let workers = sparing(count, &cluster).await;
        for pause in [Duration::ZERO, Duration::from_secs(600)] {
            skip(pause).await;
            for _ in 0..64 {
                assert_eq!(workers.status().await, 200);
            }
        }
        assert_eq!((owner.requests().len(), next.requests().len()), (5 + 64, 64), "{count} workers");
    });
}

#[test]
fn process_sends_one_probe_at_a_time_and_the_next_one_when_its_client_leaves() {
    with_each_count(async |count| {
        let script = [vec![reply(ERROR); 5], vec![Act::Hang]].concat();
        let (owner, next, cluster) = owner_and_next(script).await;
        let workers = sparing(count, &cluster).await;
        skip(Duration::from_secs(600)).await;
        let others = async {
            eventually(|| owner.requests().len() == 6).await;
            for _ in 0..8 {
                assert_eq!(workers.status().await, 200);
            }
        };
        tokio::select! {
            biased;
            status = workers.status() => panic!("the probe hangs: {status}"),
            () = others => {}
        }
        assert_eq!(workers.status().await, 200);
        assert_eq!((owner.requests().len(), next.requests().len()), (7, 8), "{count} workers");
    });
}

#[test]
fn errors_and_broken_bodies_of_one_key_move_no_other_key() {
    let half = Act::ReplyAndClose("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf".to_owned());
    with_each_count(async |count| {
        for failure in [reply(ERROR), half.clone()] {
            let (_owner, next, cluster) = owner_and_next(vec![failure; 40]).await;
            let workers = Workers::new(count, &cluster, long_ejections());
            for _ in 0..40 {
                let _ = workers.next().serve(get(), info()).await.into_body().collect().await;
                skip(SPARED_AFTER / 4).await;
            }
            assert_eq!(workers.status().await, 200);
            assert_eq!(next.requests().len(), 0, "{count} workers");
        }
    });
}

#[test]
fn errors_of_one_key_eject_a_backend_if_the_next_owner_serves_their_retries() {
    with_each_count(async |count| {
        let (owner, _next, cluster) = owner_and_next(vec![reply(ERROR); 40]).await;
        let mut options = long_ejections();
        retry_on_503(&mut options);
        let workers = Workers::new(count, &cluster, options);
        for _ in 0..20 {
            assert_eq!(call(workers.next(), get()).await.0, 200);
            skip(SPARED_AFTER).await;
        }
        assert_eq!(owner.requests().len(), 5, "{count} workers");
    });
}

#[test]
fn reload_keeps_a_verdict_unless_it_changes_outlier_detection() {
    with_each_count(async |count| {
        let (owner, _next, cluster) = owner_and_next(vec![reply(ERROR); 5]).await;
        let workers = sparing(count, &cluster).await;
        let mut options = RoutingOptions::clone(&workers.routers.options());
        options.upstream.idle_per_node_max += 1;
        for expected in [5, 5 + 32] {
            workers.routers.reload(options.clone()).unwrap();
            for _ in 0..32 {
                assert_eq!(workers.status().await, 200);
            }
            assert_eq!(owner.requests().len(), expected, "{count} workers");
            options.outlier.failures += 1;
        }
    });
}

#[test]
fn backend_that_passes_its_checks_again_is_forgiven_once() {
    with_each_count(async |count| {
        let (owner, next, cluster) = owner_and_next(vec![reply(ERROR); 99]).await;
        let workers = Workers::new(count, &cluster, long_ejections());
        let publish =
            |health| cluster.publish(map(Ownership::Derived, 0, &[(owner.addr, health), (next.addr, Alive)]));
        for round in 1..=2 {
            publish(Dead);
            for _ in 0..32 {
                assert_eq!(workers.status().await, 200);
            }
            publish(Alive);
            for _ in 0..5 {
                assert_eq!(workers.status().await, 503);
            }
            skip(SPARED_AFTER).await;
            // Most workers see the new map only now.
            for _ in 0..32 {
                assert_eq!(workers.status().await, 200);
            }
            assert_eq!(owner.requests().len(), 5 * round, "{count} workers");
        }
    });
}

#[test]
fn floor_of_the_retry_budget_is_that_of_the_process() {
    with_each_count(async |count| {
        let backend = FakeNode::start(vec![reply(ERROR); 999]).await;
        let mut options = options();
        options.budget = BudgetOptions { percent: 0, per_second: 1, window: Duration::from_secs(60) };
        retry_on_503(&mut options);
        let workers = Workers::new(count, &Cluster::derived(&[(backend.addr, Alive)]), options);
        for _ in 0..80 {
            assert_eq!(workers.status().await, 503);
        }
        assert_eq!(backend.requests().len(), 80 + 60, "{count} workers");
    });
}

#[test]
fn least_connections_counts_the_requests_of_all_workers() {
    with_each_count(async |count| {
        let mut backends = Vec::new();
        for _ in 0..4 {
            backends.push(FakeNode::start(vec![Act::Hang; 99]).await);
        }
        let cluster = Cluster::derived(&Vec::from_iter(backends.iter().map(|backend| (backend.addr, Alive))));
        let mut options = options();
        options.routes[0].key = KeySource::Unkeyed;
        let workers = Workers::new(count, &cluster, options);
        for sent in 1..=24 {
            let router = workers.next().clone();
            tokio::task::spawn_local(async move { call(&router, get()).await });
            let counts = || backends.iter().map(|backend| backend.requests().len());
            eventually(|| counts().sum::<usize>() == sent).await;
            assert_eq!(counts().max(), Some(sent.div_ceil(4)), "{count} workers");
        }
    });
}
