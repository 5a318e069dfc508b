//! The plane of a pool without failover: owners change only by a commit.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_base::Rng;
use ringway_control::backends::{
    Backend, BackendPlane, BackendPlaneOptions, HOLD_REMOVED_DEFAULT, Observation, OwnerChanges,
    PendingChange,
};
use ringway_topology::{Algorithm, ClusterSettings, Map, PartitionCount, ProxyRing, Weight};

const KEYS: usize = 400;
const ALGORITHMS: [Algorithm; 3] =
    [Algorithm::Balanced, Algorithm::Ring(ProxyRing::Nginx), Algorithm::Ring(ProxyRing::Envoy)];

/// A plane, its clock and its last map.
struct Proxy {
    plane: BackendPlane,
    now: Duration,
    map: Option<Arc<Map>>,
}

impl Proxy {
    fn new(settings: ClusterSettings) -> Self {
        let options = BackendPlaneOptions {
            settings,
            id: "proxy-1".parse().unwrap(),
            admin: None,
            version: "1".to_owned(),
            source: "backends.file".to_owned(),
            is_fixed: false,
            hold_removed: HOLD_REMOVED_DEFAULT,
            checks: None,
            seed: 7,
        };
        let mut plane = BackendPlane::new(options, Duration::ZERO);
        plane.set_owner_changes(OwnerChanges::ByCommit);
        Self { plane, now: Duration::ZERO, map: None }
    }

    fn with_list(list: Vec<Backend>) -> Self {
        let mut proxy = Self::new(settings(Algorithm::Balanced));
        proxy.read(list);
        proxy
    }

    /// The next process, before its first reading.
    fn restarted(&self, settings: ClusterSettings) -> Self {
        let mut next = Self::new(settings);
        next.plane.restore(self.plane.committed().unwrap().clone(), true);
        next
    }

    /// Reads a list, and lets every delay pass. A delay changes no owner.
    fn read(&mut self, list: Vec<Backend>) {
        self.plane.handle_observation(self.now, Observation::Backends(list));
        self.publish();
        let first_owners = self.map.is_some().then(|| self.owners());
        self.now += 2 * HOLD_REMOVED_DEFAULT;
        self.plane.handle_timeout(self.now);
        self.publish();
        assert_eq!(self.map.is_some().then(|| self.owners()), first_owners);
    }

    fn commit(&mut self, digest: &str) {
        self.plane.commit(self.now, digest);
        self.publish();
    }

    fn publish(&mut self) {
        self.map = self.plane.poll_publish().or(self.map.take());
    }

    fn pending(&self) -> Option<PendingChange> {
        self.plane.view(self.now).backends.unwrap().pending
    }

    fn owners(&self) -> Vec<String> {
        let map = self.map.as_ref().unwrap();
        let owner = |key: usize| map.locate(format!("file-{key}").as_bytes()).owners.primary().unwrap();
        (0..KEYS).map(|key| map.node(owner(key)).unwrap().id.to_string()).collect()
    }

    fn backends_that_are_down(&self) -> Vec<&str> {
        let nodes = self.map.as_ref().unwrap().nodes().iter();
        nodes.filter(|node| node.health.is_down()).map(|node| node.id.as_str()).collect()
    }
}

fn settings(algorithm: Algorithm) -> ClusterSettings {
    let settings = ClusterSettings::new("files".parse().unwrap(), PartitionCount::new(256).unwrap());
    ClusterSettings { replicas: 2, algorithm, ..settings }
}

fn backend(number: u8) -> Backend {
    Backend {
        id: format!("dav-{number}").parse().unwrap(),
        address: SocketAddr::from(([10, 0, 0, number], 80)),
        host: None,
        weight: Weight::ONE,
        zone: None,
        drain: false,
        metadata: BTreeMap::new(),
        facts: Default::default(),
    }
}

fn backends(numbers: impl IntoIterator<Item = u8>) -> Vec<Backend> {
    numbers.into_iter().map(backend).collect()
}

/// A list with `dav-1`, and with any fault or change of five further backends.
fn generated_list(rng: &mut Rng) -> Vec<Backend> {
    let mut list = vec![backend(1)];
    for number in 2..=6 {
        let plain = backend(number);
        list.push(match rng.below(12) {
            0..=2 => continue,
            3 => Backend { weight: Weight::new(2).unwrap(), ..plain },
            4 => Backend { drain: true, ..plain },
            5 => Backend { zone: Some("east".parse().unwrap()), ..plain },
            6 => Backend { address: SocketAddr::from(([10, 0, 1, number], 80)), ..plain },
            7 => Backend { address: Backend::NO_ADDRESS, ..plain }.absent("its name does not resolve"),
            8 => Backend::unusable(plain.id, "the port is missing"),
            _ => plain,
        });
    }
    list
}

#[test]
fn no_list_setting_or_restart_changes_an_owner_and_every_commit_does_what_it_says() {
    let mut commits = 0;
    for seed in 0..60 {
        let rng = &mut Rng::new(seed);
        let mut desired = settings(ALGORITHMS[rng.index(ALGORITHMS.len())]);
        let mut proxy = Proxy::new(desired.clone());
        proxy.read(backends(1..=4));
        let mut owners = proxy.owners();
        for step in 0..12 {
            if rng.below(4) == 0 {
                desired.hash_seed = rng.below(3) / 2;
                proxy = proxy.restarted(desired.clone());
            }
            proxy.read(generated_list(rng));
            assert_eq!(proxy.owners(), owners, "seed {seed}, step {step}");
            let Some(change) = proxy.pending().filter(|_| rng.below(3) == 0) else { continue };
            proxy.commit(&change.digest);
            assert_eq!(proxy.pending(), None, "seed {seed}, step {step}");
            let moved = proxy.owners().iter().zip(&owners).filter(|(new, old)| new != old).count();
            let error = (moved * 1_000_000 / KEYS).abs_diff(change.moved_ppm as usize);
            assert!(error < 150_000, "seed {seed}, step {step}: {moved} keys have moved, but {change}");
            owners = proxy.owners();
            commits += 1;
        }
    }
    assert!(commits > 100, "{commits}");
}

#[test]
fn commit_gives_the_owners_of_a_proxy_that_starts_with_the_new_list() {
    let mut proxy = Proxy::with_list(backends(1..=3));
    proxy.read(backends(2..=5));
    let change = proxy.pending().unwrap();
    assert_eq!(change.changes, ["dav-1 leaves", "dav-4 joins", "dav-5 joins"]);
    assert!(change.to_string().ends_with("% of the keys would move, and their data would not"), "{change}");
    proxy.commit(&change.digest);
    assert_eq!(proxy.owners(), Proxy::with_list(backends(2..=5)).owners());
    assert_eq!(proxy.map.unwrap().nodes().len(), 4);
}

#[test]
fn commit_of_an_outdated_change_does_nothing() {
    let mut proxy = Proxy::with_list(backends(1..=3));
    let owners = proxy.owners();
    proxy.read(backends(1..=4));
    let outdated = proxy.pending().unwrap().digest;
    proxy.read(backends([1]));
    assert_eq!(proxy.plane.preview_commit(&outdated), None);
    proxy.commit(&outdated);
    assert_eq!(proxy.owners(), owners);
}

#[test]
fn missing_backend_is_down_until_it_is_listed_again() {
    let mut proxy = Proxy::with_list(backends(1..=3));
    proxy.read(backends(1..=2));
    assert_eq!(proxy.backends_that_are_down(), ["dav-3"]);
    proxy.read(backends(1..=3));
    assert!(proxy.backends_that_are_down().is_empty());
    assert_eq!(proxy.pending(), None);
}

#[test]
fn removed_backend_that_has_had_no_keys_gets_none() {
    let partitions = PartitionCount::new(4).unwrap();
    let mut proxy = Proxy::new(ClusterSettings { partitions, ..settings(Algorithm::Balanced) });
    proxy.read(vec![Backend { weight: Weight::new(100).unwrap(), ..backend(1) }, backend(2)]);
    assert_eq!(proxy.owners(), ["dav-1"; KEYS]);
    proxy.read(backends([1]));
    assert_eq!(proxy.owners(), ["dav-1"; KEYS]);
    assert_eq!(proxy.pending(), None);
}

#[test]
fn new_address_is_used_without_a_commit() {
    let mut proxy = Proxy::with_list(backends(1..=2));
    let address = SocketAddr::from(([10, 9, 9, 9], 80));
    proxy.read(vec![backend(1), Backend { address, ..backend(2) }]);
    assert_eq!(proxy.pending(), None);
    assert_eq!(proxy.map.unwrap().nodes()[1].data, address);
}

#[test]
fn first_list_must_place_every_backend() {
    let proxy = Proxy::with_list(vec![backend(1), Backend::unusable(backend(2).id, "the port is missing")]);
    assert!(proxy.map.is_none());
    let readiness = proxy.plane.readiness().to_string();
    assert!(readiness.contains("the first list must place the keys of dav-2"), "{readiness}");
}

#[test]
fn only_a_start_with_names_that_were_never_listed_begins_a_new_pool() {
    let mut proxy = Proxy::with_list(backends(1..=2));
    let owners = proxy.owners();
    proxy.read(backends(3..=4));
    assert_eq!(proxy.owners(), owners, "a reload");

    let mut with_waiting_names = proxy.restarted(settings(Algorithm::Balanced));
    with_waiting_names.read(backends(3..=4));
    assert_eq!(with_waiting_names.owners(), owners, "a restart is no commit");

    let mut with_new_names = proxy.restarted(settings(Algorithm::Balanced));
    with_new_names.read(backends(5..=6));
    assert_eq!(with_new_names.owners(), Proxy::with_list(backends(5..=6)).owners());
}

#[test]
fn start_with_other_names_for_a_known_address_begins_no_new_pool() {
    let renamed = |number| Backend { id: format!("files-{number}").parse().unwrap(), ..backend(number) };
    let first = Proxy::with_list(backends(1..=3));
    for numbers in [vec![1, 2, 3], vec![3, 4, 5]] {
        let mut proxy = first.restarted(settings(Algorithm::Balanced));
        // The first start with these names must not make the second one forget the addresses.
        for _ in 0..2 {
            proxy.read(numbers.iter().copied().map(renamed).collect());
            assert_eq!(proxy.owners(), first.owners(), "{numbers:?}");
            proxy = proxy.restarted(settings(Algorithm::Balanced));
        }
        proxy.read(vec![Backend { id: "other".parse().unwrap(), ..backend(1) }]);
        assert_eq!(proxy.owners(), first.owners(), "{numbers:?}");
    }
}
