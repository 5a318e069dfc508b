//! Requests stay in the zone of their proxy. `redis::zones` has the same for Redis.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tempfile::TempDir;

use crate::redis::client::assert_has;
use crate::support::dashboard::Dashboard;
use crate::support::plain::{Gate, Proxy, Server, ok, with_file};
use crate::support::restart::Successor;
use crate::support::{Client, Finally, eventually, run, run_ok};

/// The first letter of a backend's name is its zone.
const IN_TWO_ZONES: [&str; 12] = ["a1", "a2", "a3", "a4", "a5", "a6", "b1", "b2", "b3", "b4", "b5", "b6"];
const IN_THREE_ZONES: [&str; 12] = ["a1", "a2", "a3", "a4", "b1", "b2", "b3", "b4", "c1", "c2", "c3", "c4"];
const IN_FOUR_ZONES: [&str; 12] = ["a1", "a2", "a3", "b1", "b2", "b3", "c1", "c2", "c3", "d1", "d2", "d3"];
const KEYS: usize = 60;

struct ZonedProxy {
    proxy: Proxy,
    dir: TempDir,
}

impl ZonedProxy {
    fn start(file: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { proxy: with_file(dir.path(), file), dir }
    }

    /// Reads each key three times. Returns the backends of each key.
    fn read_keys(&self) -> BTreeMap<usize, BTreeSet<String>> {
        let client = Client::new();
        let mut backends = BTreeMap::<usize, BTreeSet<String>>::new();
        for key in (0..KEYS).cycle().take(3 * KEYS) {
            let response = client.get(&format!("{}/{key}", self.proxy.url));
            assert_eq!(response.status, 200, "{}", response.text());
            backends.entry(key).or_default().insert(response.text());
        }
        backends
    }

    /// The zones that serve the keys, such as `ab`.
    fn serving_zones(&self) -> String {
        let names = self.read_keys().into_values().flatten();
        names.map(|name| name[..1].to_owned()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn wait_for_status(&self, part: &str) -> String {
        let status = || String::from_utf8(run(&["status", "--admin", &self.proxy.admin]).stdout).unwrap();
        eventually(part, || {
            self.read_keys();
            Some(status()).filter(|status| status.contains(part))
        })
        .0
    }

    fn write(&self, file: &str) {
        let listen = "listen: { data: '127.0.0.1:0', admin: '127.0.0.1:0' }\n";
        fs::write(self.dir.path().join("proxy.yaml"), format!("{file}{listen}")).unwrap();
    }

    fn reload(&self, file: &str) {
        self.write(file);
        run_ok(&["reload", "--admin", &self.proxy.admin]);
    }
}

/// The file of the guide, with `has_own_zone` as the value of `own_zone`.
fn file(zone: &str, backends: &[Server], has_own_zone: bool) -> String {
    let entry =
        |it: &Server| format!("{}: {{ address: '{}', zone: {} }}", it.name, it.address, &it.name[..1]);
    let list = backends.iter().map(entry).collect::<Vec<_>>().join(", ");
    format!(
        "router: {{ zone: {zone} }}\n\
         pools:\n  near: {{ list: {{ {list} }}, failover: true, own_zone: {has_own_zone} }}\n  all: {{ list: {{ {list} }}, failover: true }}\n\
         routes: [{{ pool: near, backup: all, key: {{ target: true }} }}]\n"
    )
}

#[test]
fn each_key_has_one_backend_in_the_own_zone_for_any_number_of_zones() {
    for names in [IN_TWO_ZONES, IN_THREE_ZONES, IN_FOUR_ZONES] {
        let backends = names.map(Server::start);
        let proxy = ZonedProxy::start(&file("b", &backends, true));
        let by_key = proxy.read_keys();
        assert!(by_key.values().all(|backends| backends.len() == 1), "{by_key:?}");
        let used: BTreeSet<&str> = by_key.values().flatten().map(String::as_str).collect();
        assert_eq!(used, names.into_iter().filter(|name| name.starts_with('b')).collect());
    }
}

#[test]
fn no_read_fails_when_a_zone_dies_and_reads_return_with_it() {
    let mut backends = Vec::from(IN_THREE_ZONES.map(Server::start));
    let proxy = ZonedProxy::start(&file("a", &backends, true));
    let local: Vec<Server> = backends.drain(..4).collect();
    let addresses: Vec<_> = local.iter().map(|backend| (backend.name, backend.address)).collect();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _end = Finally(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                proxy.read_keys();
            }
        });
        let status = proxy.wait_for_status("pool near: 0.0 % of the bytes in the last");
        assert!(status.ends_with("ok\n") && !status.contains("warning"), "{status}");
        drop(local);
        assert_eq!(proxy.serving_zones(), "bc");
        proxy.wait_for_status("pool all: 100.0 % of the bytes in the last");
        let _back = Vec::from_iter(addresses.iter().map(|(name, address)| Server::start_at(name, *address)));
        eventually("reads are local again", || (proxy.serving_zones() == "a").then_some(()));
        is_over.store(true, Ordering::SeqCst);
    });
}

/// A backend that accepts connections, and responds to nothing once `hangs` is set.
fn hanging_backend(name: &'static str, hangs: &Arc<AtomicBool>, gate: &Gate) -> Server {
    let hangs = Arc::clone(hangs);
    let gate = gate.clone();
    let respond = move |_: &str| {
        if hangs.load(Ordering::SeqCst) {
            gate.wait();
        }
        ok(name, "")
    };
    Server::answering(name, SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(respond))
}

/// A proxy whose pool `near` has these backends in the zone `a` and this `health`, and whose backup has only `b1`.
fn proxy_with_backup(local: &[Server], b1: &Server, health: &str, timeout: &str) -> ZonedProxy {
    let list = Vec::from_iter(local.iter().map(|it| format!("{}: '{}'", it.name, it.address))).join(", ");
    ZonedProxy::start(&format!(
        "pools:\n  near: {{ list: {{ {list} }}, failover: true, health: {health} }}\n  far: ['{}']\n\
         routes: [{{ pool: near, backup: far, key: {{ target: true }}, timeouts: {{ total: {timeout} }} }}]\n",
        b1.address
    ))
}

#[test]
fn waiting_reads_go_to_the_backup_when_all_local_backends_hang_and_fail_their_checks() {
    for names in [&["a1"][..], &["a1", "a2", "a3"]] {
        let hangs = Arc::default();
        let gate = Gate::default();
        let local = Vec::from_iter(names.iter().map(|name| hanging_backend(name, &hangs, &gate)));
        let b1 = Server::start("b1");
        let proxy = proxy_with_backup(&local, &b1, "{ path: /up }", "10m");
        assert_eq!(proxy.serving_zones(), "a");
        hangs.store(true, Ordering::SeqCst);
        let url = &proxy.proxy.url;
        std::thread::scope(|scope| {
            for key in 0..12 {
                scope.spawn(move || assert_eq!(Client::new().get(&format!("{url}/{key}")).text(), "b1"));
            }
        });
        gate.open();
    }
}

#[test]
fn reads_go_to_the_backup_while_all_local_backends_hang_and_pass_their_checks() {
    let hangs = Arc::new(AtomicBool::new(true));
    let gate = Gate::default();
    let local = ["a1", "a2"].map(|name| hanging_backend(name, &hangs, &gate));
    let b1 = Server::start("b1");
    let proxy = proxy_with_backup(&local, &b1, "{}", "200ms");
    let mut key = 0;
    let mut is_served_by = |zone: char| {
        key += 1;
        let response = Client::new().get(&format!("{}/{key}", proxy.proxy.url));
        (response.status == 200 && response.text().starts_with(zone)).then_some(())
    };
    eventually("the backup serves", || is_served_by('b'));
    gate.open();
    eventually("the local backends serve again", || is_served_by('a'));
}

#[test]
fn restart_may_leave_out_the_backends_of_other_zones() {
    let backends = IN_THREE_ZONES.map(Server::start);
    let source = tempfile::tempdir().unwrap();
    let path = source.path().join("backends.yaml");
    let entry =
        |it: &Server| format!("{}: {{ address: '{}', zone: {} }}\n", it.name, it.address, &it.name[..1]);
    fs::write(&path, String::from_iter(backends.iter().map(entry))).unwrap();
    let file = |zone: &str, has_own_zone: bool| {
        format!(
            "router: {{ zone: {zone} }}\npools: {{ near: {{ file: '{}', failover: true, own_zone: {has_own_zone} }} }}\n\
             routes: [{{ pool: near, key: {{ target: true }} }}]\n",
            path.display()
        )
    };
    let proxy = ZonedProxy::start(&file("a", false));
    proxy.write(&file("a", true));
    let mut successor = Successor::at(&proxy.proxy.admin);
    eventually("the zone a serves", || (proxy.serving_zones() == "a").then_some(()));
    proxy.write(&file("b", true));
    successor.restart(&proxy.proxy.admin);
    eventually("the zone b serves", || (proxy.serving_zones() == "b").then_some(()));
}

#[test]
fn zone_without_backends_uses_all_and_gets_a_warning() {
    let backends = IN_THREE_ZONES.map(Server::start);
    let proxy = ZonedProxy::start(&file("x", &backends, true));
    assert_eq!(proxy.serving_zones(), "abc");
    let status = proxy.wait_for_status("no active backend is in this proxy's zone `x`");
    assert_has(&status, "the backends are in a, b, c");
}

#[test]
fn reload_switches_own_zone_and_keeps_the_zone_of_the_proxy() {
    let backends = IN_THREE_ZONES.map(Server::start);
    let proxy = ZonedProxy::start(&file("a", &backends, false));
    assert_eq!(proxy.serving_zones(), "abc");
    proxy.reload(&file("b", &backends, true));
    assert_eq!(proxy.serving_zones(), "a");
    proxy.reload(&file("a", &backends, false));
    assert_eq!(proxy.serving_zones(), "abc");
}

#[test]
#[ignore = "needs Prometheus"]
fn dashboard_shows_the_share_of_the_bytes_that_leave_the_zone() {
    let backends = IN_THREE_ZONES.map(Server::start);
    let proxy = ZonedProxy::start(&file("a", &backends, false));
    let foreign = proxy.read_keys().into_values().flatten().filter(|name| !name.starts_with('a')).count();
    let dashboard = Dashboard::start(&[&proxy.proxy.admin]);
    let window = dashboard.window_around(&[&proxy.proxy.admin], || drop(proxy.read_keys()));
    let shown = dashboard.totals("Bytes that leave their zone", "near", window);
    let counted = foreign as f64 / KEYS as f64;
    assert!((shown["near"] - counted).abs() < 0.03, "the panel shows {shown:?}, clients counted {counted}");
}
