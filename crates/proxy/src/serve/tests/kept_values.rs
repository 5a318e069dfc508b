//! Every value of servers that keep values, checked while the servers fail and their list changes
//! (`RoutingOptions::ask_former_owner`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use ringway_topology::map::ClaimTable;
use ringway_topology::{NodeEntry, Phase};

use super::harness::*;
use super::*;

const STORES: usize = 4;
/// Number of copies in the list of owners: fewer than stores, so that a store can lose a key completely.
const OWNERS: usize = 3;
const KEYS: u8 = 4;

/// An ordinary server that keeps values.
#[derive(Clone)]
struct Store {
    addr: SocketAddr,
    state: Arc<Mutex<StoreState>>,
}

#[derive(Default)]
struct StoreState {
    values: BTreeMap<String, Vec<u8>>,
    is_down: bool,
    is_hanging: bool,
}

impl Store {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let store = Self { addr: listener.local_addr().unwrap(), state: Arc::default() };
        let accepting = store.clone();
        tokio::task::spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::task::spawn_local(accepting.clone().converse(stream));
            }
        });
        store
    }

    async fn converse(self, mut stream: tokio::net::TcpStream) {
        let mut buffer = Vec::new();
        while let Some((head, body)) = read_request(&mut stream, &mut buffer).await {
            while self.state.lock().unwrap().is_hanging {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            if self.state.lock().unwrap().is_down {
                return;
            }
            let (status, text) = self.answer(&head, body);
            let head = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n", text.len());
            if stream.write_all(&[head.as_bytes(), &text].concat()).await.is_err() {
                return;
            }
        }
    }

    fn answer(&self, head: &str, body: Vec<u8>) -> (&'static str, Vec<u8>) {
        let values = &mut self.state.lock().unwrap().values;
        let (method, rest) = head.split_once(' ').unwrap();
        let key = rest.split(' ').next().unwrap().to_owned();
        let found = values.get(&key).cloned();
        match (method, found) {
            ("put", Some(_)) if head.contains("if-none-match: *") => ("412 Precondition Failed", Vec::new()),
            ("put", _) => {
                values.insert(key, body);
                ("201 Created", Vec::new())
            }
            ("get", Some(value)) => ("200 OK", value),
            ("delete", Some(_)) => {
                values.remove(&key);
                ("200 OK", Vec::new())
            }
            _ => ("404 Not Found", Vec::new()),
        }
    }
}

#[derive(Debug, Clone)]
enum Step {
    Put(u8),
    /// A `PUT` with `If-None-Match: *`.
    Create(u8),
    Delete(u8),
    /// Puts the servers that take keys into another order: after a join, or with other weights.
    Reorder(usize),
    /// A server gives its keys away, or takes them back.
    Drain(usize),
    Fail(usize),
    Hang(usize),
    /// All servers are up again.
    Recover,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..KEYS).prop_map(Step::Put),
        1 => (0..KEYS).prop_map(Step::Create),
        2 => (0..KEYS).prop_map(Step::Delete),
        2 => (1..24_usize).prop_map(Step::Reorder),
        1 => (0..STORES).prop_map(Step::Drain),
        1 => (0..STORES).prop_map(Step::Fail),
        1 => (0..STORES).prop_map(Step::Hang),
        2 => Just(Step::Recover),
    ]
}

/// The value that a client expects for a key.
#[derive(Debug, Clone, PartialEq)]
enum Expected {
    Value(Option<String>),
    /// The key was written or deleted while a server was down, or the outcome is unknown (docs/guide/rebalancing.md).
    Open,
}

struct World {
    stores: Vec<Store>,
    order: Vec<usize>,
    draining: BTreeSet<usize>,
    cluster: Cluster,
    router: Router,
    expected: BTreeMap<u8, Expected>,
    /// Keys whose value was acknowledged since a server last failed.
    fresh: BTreeSet<u8>,
    /// Keys that were written or deleted while a server was down.
    changed_in_failure: BTreeSet<u8>,
    writes: u32,
}

impl World {
    async fn new() -> Self {
        let mut stores = Vec::new();
        for _ in 0..STORES {
            stores.push(Store::start().await);
        }
        let cluster = Cluster::derived(&[]);
        let mut options = options();
        (options.headers.plain_backends, options.ask_former_owner) = (true, Some(Duration::from_secs(3_600)));
        options.outlier.dead_percent_max = 100;
        let order = (0..STORES).collect();
        let router = cluster.router(options);
        let expected = (0..KEYS).map(|key| (key, Expected::Value(None))).collect();
        let (draining, fresh, changed_in_failure) = Default::default();
        let world =
            Self { stores, order, draining, cluster, router, expected, fresh, changed_in_failure, writes: 0 };
        world.publish();
        world
    }

    fn is(&self, store: usize, state: impl Fn(&StoreState) -> bool) -> bool {
        state(&self.stores[store].state.lock().unwrap())
    }

    fn are_all_up(&self) -> bool {
        (0..STORES).all(|at| !self.is(at, |state| state.is_down || state.is_hanging))
    }

    fn publish(&self) {
        let health = |at| if self.is(at, |state| state.is_down) { Dead } else { Alive };
        let nodes: Vec<_> =
            self.stores.iter().enumerate().map(|(at, store)| (store.addr, health(at))).collect();
        let owners = self.order.iter().filter(|at| !self.draining.contains(at)).take(OWNERS);
        let owners: Vec<_> = owners.map(|at| NodeIndex(*at as u16)).collect();
        let all = map(Ownership::Derived, 0, &nodes);
        let leaving = |at: usize| self.draining.contains(&at);
        let nodes = all.nodes().iter().cloned().enumerate().map(|(at, node)| NodeEntry {
            phase: if leaving(at) { Phase::Leaving } else { Phase::Active },
            ..node
        });
        let claims = ClaimTable::derived(OWNERS, [owners.as_slice()]);
        let settings = Arc::new(all.settings().clone());
        self.cluster.publish(Map::new(settings, nodes.collect(), Arc::new(claims)));
    }

    /// The status and text of the answer; `None` if the client gave up because a server hangs.
    async fn ask(&self, method: Method, key: u8, value: &str, creates: bool) -> Option<(u16, String)> {
        let mut request = Request::builder().method(method).uri(format!("/kv/k{key}")).header("host", "h");
        if creates {
            request = request.header("if-none-match", "*");
        }
        let body = if value.is_empty() { Body::empty() } else { value.to_owned().into() };
        let answer = call(&self.router, request.body(body).unwrap());
        if (0..STORES).any(|at| self.is(at, |state| state.is_hanging)) {
            tokio::time::timeout(Duration::from_millis(20), answer).await.ok()
        } else {
            Some(answer.await)
        }
    }

    async fn write(&mut self, method: Method, key: u8, creates: bool) {
        self.writes += 1;
        if !self.are_all_up() {
            self.changed_in_failure.insert(key);
        }
        let value = if method == Method::PUT { format!("v{}", self.writes) } else { String::new() };
        let answer = self.ask(method, key, &value, creates).await;
        let status = answer.map_or(0, |(status, _)| status);
        let before = self.expected[&key].clone();
        if creates && self.are_all_up() && before != Expected::Open {
            let has_value = before != Expected::Value(None);
            assert_eq!(status, if has_value { 412 } else { 201 }, "creates {key}, which is {before:?}");
        }
        let after = match status {
            200 | 201 => Expected::Value(Some(value).filter(|value| !value.is_empty())),
            404 => Expected::Value(None),
            412 => before,
            _ => Expected::Open,
        };
        self.fresh.remove(&key);
        if matches!(after, Expected::Value(Some(_))) && status == 201 {
            self.fresh.insert(key);
        }
        self.expected.insert(key, after);
    }

    /// Reads every key, and compares those whose value docs/guide/rebalancing.md promises.
    async fn check(&mut self, after: &Step) {
        for key in 0..KEYS {
            let expected = self.expected[&key].clone();
            let is_promised = self.are_all_up() || self.fresh.contains(&key);
            let (true, Expected::Value(expected)) = (is_promised, expected) else { continue };
            let Some((status, text)) = self.ask(Method::GET, key, "", false).await else { continue };
            if status >= 500 && !self.are_all_up() {
                continue;
            }
            let found = (status == 200).then_some(text);
            assert_eq!(found, expected, "key {key} after {after:?}, status {status}");
        }
    }

    async fn take(&mut self, step: &Step) {
        match *step {
            Step::Put(key) => self.write(Method::PUT, key, false).await,
            Step::Create(key) => self.write(Method::PUT, key, true).await,
            Step::Delete(key) => self.write(Method::DELETE, key, false).await,
            Step::Reorder(by) => {
                self.order.rotate_left(by % STORES);
                self.order.swap(0, by % (STORES - 1) + 1);
            }
            Step::Drain(at) => {
                if !self.draining.remove(&at) && self.draining.len() + 2 < STORES {
                    self.draining.insert(at);
                }
            }
            Step::Fail(at) => {
                self.fresh.clear();
                self.stores[at].state.lock().unwrap().is_down = true;
            }
            Step::Hang(at) => {
                self.fresh.clear();
                self.stores[at].state.lock().unwrap().is_hanging = true;
            }
            Step::Recover => {
                for store in &self.stores {
                    let mut state = store.state.lock().unwrap();
                    (state.is_down, state.is_hanging) = (false, false);
                }
                // A server that was down has the values that it had before.
                let changed = std::mem::take(&mut self.changed_in_failure);
                self.expected.extend(changed.into_iter().map(|key| (key, Expected::Open)));
                // The requests that a server did not answer are carried out late.
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        if !matches!(step, Step::Put(_) | Step::Create(_) | Step::Delete(_)) {
            self.publish();
        }
    }
}

#[test]
fn values_survive_owner_changes_and_deleted_ones_stay_deleted() {
    // 64 cases, or more with `PROPTEST_CASES`.
    let config =
        Config { cases: Config::default().cases / 4, failure_persistence: None, ..Config::default() };
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let steps = proptest::collection::vec(step(), 1..40);
    let outcome = TestRunner::new_with_rng(config, rng).run(&steps, |steps| {
        run(async {
            let mut world = World::new().await;
            for step in &steps {
                world.take(step).await;
                world.check(step).await;
            }
        });
        Ok(())
    });
    outcome.unwrap();
}
