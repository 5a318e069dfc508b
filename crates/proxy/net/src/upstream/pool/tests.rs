//! Which connection a waiting request gets. The pool runs on simulated sockets, and requests only hold their leases.

use std::net::{IpAddr, Ipv4Addr};

use futures_util::FutureExt as _;
use ringway_base::Rng;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

use super::*;
use crate::sim::{self, Listener, NetworkOptions};

const MS: Duration = Duration::from_millis(1);
const BACKEND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 60_001);
/// A dial takes up to twice this time.
const DELAY_MAX: Duration = Duration::from_millis(20);

#[test]
fn pool_grows_to_the_size_of_its_bursts_although_responses_are_faster_than_dials() {
    for_each_seed(async |seed, pool| {
        let size = [2, 3, 8, 40][seed as usize % 4];
        for _ in 0..20 {
            for _ in 0..size {
                spawn_local(Rc::clone(&pool).request(MS, Duration::MAX));
            }
            sleep(200 * MS).await;
        }
        assert_eq!(pool.node.idle_count(), size, "seed {seed}");
    });
}

#[test]
fn no_dial_is_wasted_unless_it_is_late() {
    for_each_seed(async |seed, pool| {
        // After a dial of this length, no dial can be late.
        while Rc::clone(&pool).request(MS, Duration::MAX).await <= DELAY_MAX {
            pool.node.close_idle();
        }
        for request in [(); 8].map(|()| spawn_local(Rc::clone(&pool).request(MS, Duration::MAX))) {
            request.await.unwrap();
        }
        assert_eq!(pool.node.idle_count(), 8, "seed {seed}");
    });
}

#[test]
fn new_connection_is_closed_if_its_request_ends_before_taking_it() {
    for_each_seed(async |seed, pool| {
        let mut request = Box::pin(Rc::clone(&pool).request(MS, Duration::MAX));
        assert_eq!(request.as_mut().now_or_never(), None);
        sleep(3 * DELAY_MAX).await;
        assert_eq!(pool.node.idle_count(), 1, "seed {seed}");
        drop(request);
        assert_eq!(pool.node.idle_count(), 0, "seed {seed}");
    });
}

#[test]
fn request_takes_a_returned_connection_once_its_dial_is_late() {
    for_each_seed(async |seed, pool| {
        let dial_time = Rc::clone(&pool).request(MS, Duration::MAX).await;
        sim::lose_syns(BACKEND.ip(), 1);
        let [_, second] = [(); 2].map(|()| spawn_local(Rc::clone(&pool).request(MS, Duration::MAX)));
        assert_eq!(second.await.unwrap(), MS.max(2 * dial_time), "seed {seed}");
    });
}

#[test]
fn connections_that_return_during_awaited_dials_keep_the_order_of_requests() {
    for_each_seed(async |seed, pool| {
        Rc::clone(&pool).request(MS, Duration::MAX).await;
        sim::lose_syns(BACKEND.ip(), 16);
        let mut last_wait = Duration::ZERO;
        for request in [(); 20].map(|()| spawn_local(Rc::clone(&pool).request(MS, Duration::MAX))) {
            let wait = request.await.unwrap();
            assert!(wait >= last_wait, "seed {seed}: {wait:?} after {last_wait:?}");
            last_wait = wait;
        }
    });
}

#[test]
fn in_any_history_no_new_connection_stays_silent_and_no_wakeup_is_lost() {
    for_each_seed(async |seed, pool| {
        let (mut random, node) = (Rng::new(seed), &pool.node);
        for _ in 0..1_000 {
            match random.index(40) {
                0 => sim::lose_syns(BACKEND.ip(), 3),
                1 => node.close_idle(),
                2..6 => {
                    for _ in 0..[1, 2, 5, 25][random.index(4)] {
                        let hold = MS * [1, 1, 4, 50][random.index(4)];
                        let time = MS * [3, 30, 9_000, 9_000][random.index(4)];
                        // Most requests that end early have no deadline: their clients leave.
                        let time_left = if random.index(20) == 0 { time } else { Duration::MAX };
                        spawn_local(timeout(time, Rc::clone(&pool).request(hold, time_left)));
                    }
                }
                _ => {}
            }
            sleep(MS).await;
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            assert!(!node.idle.borrow().iter().any(|it| it.is_unused), "seed {seed}");
            assert_eq!(node.idle_count().min(node.requests_without_dial()), 0, "seed {seed}");
        }
    });
}

#[test]
fn successful_dial_of_one_worker_ends_the_outage_for_all() {
    for_each_seed(async |seed, pool| {
        let address = SocketAddr::new(BACKEND.ip(), BACKEND.port() + 1);
        let all_workers = Arc::<AllWorkers>::default();
        let add = || pool.pools.add("backend", address, None, None, Arc::default(), Arc::clone(&all_workers));
        let [first, second] = [add(), add()];
        for node in [&first, &second] {
            assert!(
                pool.pools.lease(node, Fallback::OwnRule, Duration::MAX, Resend::Possible).await.is_err()
            );
            assert_eq!(node.outage(), Some(Reason::UpstreamRefused));
        }
        let _backend = Listener::bind(address, 100);
        let _lease = pool.pools.lease(&first, Fallback::Fail, Duration::MAX, Resend::Possible).await.unwrap();
        assert_eq!(second.outage(), None, "seed {seed}");
    });
}

#[test]
fn request_that_cannot_be_resent_gets_no_connection_that_has_just_carried_an_error() {
    for_each_seed(async |seed, pool| {
        let lease =
            async |resend| pool.pools.lease(&pool.node, Fallback::Fail, Duration::MAX, resend).await.unwrap();
        lease(Resend::Possible).await.release_after_error(Duration::MAX);
        assert!(!lease(Resend::Impossible).await.reused, "seed {seed}");
        let resendable = lease(Resend::Possible).await;
        assert!(resendable.reused, "seed {seed}");
        resendable.release_after_error(Duration::MAX);

        sleep(Duration::from_secs(1)).await;
        pool.pools.set_last_request(Instant::now());
        assert!(lease(Resend::Impossible).await.reused, "seed {seed}: the backend has kept the connection");
    });
}

#[test]
fn many_errors_cost_few_dials() {
    for_each_seed(async |seed, pool| {
        for (resend, dials_max) in [(Resend::Possible, 1), (Resend::Impossible, 32)] {
            let mut dials = 0;
            for _ in 0..500 {
                let lease =
                    pool.pools.lease(&pool.node, Fallback::Fail, Duration::MAX, resend).await.unwrap();
                dials += u32::from(!lease.reused);
                lease.release_after_error(Duration::MAX);
            }
            assert!(dials <= dials_max, "seed {seed}: {dials} dials for {resend:?}");
        }
    });
}

struct TestPool {
    pools: UpstreamPools,
    node: Rc<NodePool>,
}

impl TestPool {
    /// Holds a connection for this time. Returns how long the request has waited for it.
    async fn request(self: Rc<Self>, hold: Duration, time_left: Duration) -> Duration {
        let began = Instant::now();
        let lease = self.pools.lease(&self.node, Fallback::Fail, time_left, Resend::Possible).await.unwrap();
        let wait = began.elapsed();
        sleep(hold).await;
        lease.release(Duration::MAX);
        wait
    }
}

fn for_each_seed(test: impl AsyncFn(u64, Rc<TestPool>)) {
    let limits = PoolLimits {
        connect_timeout: Duration::from_secs(1),
        idle_timeout: Duration::from_secs(20),
        idle_per_node_max: 128,
        connections_per_node_max: 1_024,
        connections_max: 8_192,
    };
    for seed in 0..40 {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        LocalSet::new().block_on(&runtime.unwrap(), async {
            sim::start(NetworkOptions { seed, delay_max: DELAY_MAX, buffer_bytes: 1 }, |_, _| {});
            let _backend = Listener::bind(BACKEND, 10_000);
            let pools = UpstreamPools::new(limits, NodeProtocol { alpn: b"", refusal: "" });
            let node = pools.add("backend", BACKEND, None, None, Arc::default(), Arc::default());
            test(seed, Rc::new(TestPool { pools, node })).await;
        });
    }
}
