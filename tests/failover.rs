//! Plain servers that fail under load. `lists.rs` uses the load of this module, too.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::support::plain::{Proxy, Server, in_front_of, ok};
use crate::support::{Client, eventually, now, pause, wait_for};

/// Number of keys. Each key has a client of its own, so that a slow answer delays no other key. Together the clients
/// send up to 1,000 requests a second.
const KEYS: usize = 100;
const INTERVAL: Duration = Duration::from_millis(100);

/// An answer: the key, the status, and the name of the server.
pub(crate) type KeyAnswer = (usize, u16, String);

/// Clients that read keys again and again.
pub(crate) struct ReadLoad {
    is_over: Arc<AtomicBool>,
    seen: Arc<Mutex<Vec<KeyAnswer>>>,
    clients: Vec<JoinHandle<()>>,
}

impl ReadLoad {
    pub(crate) fn start(proxy: &Proxy) -> Self {
        Self::with_interval(proxy, INTERVAL)
    }

    /// Each client sends one request in `interval`.
    pub(crate) fn with_interval(proxy: &Proxy, interval: Duration) -> Self {
        let (is_over, seen) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Vec::new())));
        let clients = (0..KEYS).map(|key| {
            let (url, is_over, seen) = (key_url(proxy, key), Arc::clone(&is_over), Arc::clone(&seen));
            std::thread::spawn(move || {
                let client = Client::new();
                while !is_over.load(Ordering::SeqCst) {
                    let begun = now();
                    let answer = client.get(&url);
                    seen.lock().expect("no panic").push((key, answer.status, answer.text()));
                    wait_for(interval.saturating_sub(begun.elapsed()));
                }
            })
        });
        let clients = clients.collect();
        Self { is_over, seen, clients }
    }

    /// The answers since the last call.
    pub(crate) fn take(&self) -> Vec<KeyAnswer> {
        std::mem::take(&mut *self.seen.lock().expect("no panic"))
    }

    /// Waits until every key has an answer. Returns the answers since the last call.
    fn answers_for_every_key(&self) -> Vec<KeyAnswer> {
        eventually("an answer for every key", || {
            let seen = self.seen.lock().expect("no panic");
            (0..KEYS).all(|key| seen.iter().any(|(of, ..)| *of == key)).then_some(())
        });
        self.take()
    }

    /// Waits for answers to requests that were sent after this call began, at least one for every key.
    fn answers_to_new_requests(&self) -> Vec<KeyAnswer> {
        self.take();
        // A request of each key may have been sent before this call. The first round contains the answers to those
        // requests.
        self.answers_for_every_key();
        self.answers_for_every_key()
    }
}

impl Drop for ReadLoad {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::SeqCst);
        for client in self.clients.drain(..) {
            // A client that panicked has already printed the reason.
            let _ = client.join();
        }
    }
}

fn key_url(proxy: &Proxy, key: usize) -> String {
    format!("{}/users/u{key}/profile", proxy.url)
}

/// The name of the server that answers for each key.
pub(crate) fn owners(proxy: &Proxy) -> Vec<String> {
    let client = Client::new();
    (0..KEYS).map(|key| client.get(&key_url(proxy, key)).text()).collect()
}

pub(crate) fn failures(seen: &[KeyAnswer]) -> BTreeMap<u16, usize> {
    seen.iter().filter(|(_, status, _)| *status != 200).fold(BTreeMap::new(), |mut counts, (_, status, _)| {
        *counts.entry(*status).or_default() += 1;
        counts
    })
}

fn wait_for_health(proxy: &Proxy, node: usize, wanted: &str) {
    eventually(wanted, || {
        let map = Client::new().get(&format!("{}/v1/map", proxy.admin)).json();
        (map["nodes"][node]["health"] == wanted).then_some(())
    });
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    Killed,
    Hangs,
    Fails,
}

/// A server that hangs or fails while `fault` says so. For `Fault::Killed`, the test must drop the server.
fn faulty(name: &'static str, address: SocketAddr, fault: &Arc<Mutex<Fault>>) -> Server {
    let fault = Arc::clone(fault);
    let current = move || *fault.lock().expect("no panic");
    let respond = move |_: &str| {
        while current() == Fault::Hangs {
            pause();
        }
        if current() == Fault::Fails { ok(name, "").replace("200 OK", "500 Failure") } else { ok(name, "") }
    };
    Server::answering(name, address, Arc::new(respond))
}

#[test]
fn only_keys_of_a_failed_backend_move_to_other_backends() {
    let [one, three] = ["web-1", "web-3"].map(Server::start);
    let current = Arc::new(Mutex::new(Fault::None));
    let two = faulty("web-2", SocketAddr::from(([127, 0, 0, 1], 0)), &current);
    let address = two.address;
    let dir = tempfile::tempdir().expect("a directory");
    let health = "  failover: true\n  health: { interval: 200ms, fast_interval: 100ms, timeout: 3s, path: /healthz }\n";
    let proxy = in_front_of(dir.path(), &[&one, &two, &three], health);
    let before = owners(&proxy);
    let load = ReadLoad::start(&proxy);
    assert_eq!(failures(&load.answers_to_new_requests()), BTreeMap::new());
    let mut two = Some(two);
    for fault in [Fault::Killed, Fault::Hangs, Fault::Fails] {
        *current.lock().expect("no panic") = fault;
        if fault == Fault::Killed {
            two = None;
        }
        wait_for_health(&proxy, 1, "dead");
        // These answers include those to requests that waited while the server failed.
        let meanwhile = [load.take(), load.answers_for_every_key()].concat();
        let is_harmed = |(key, status, by): &&KeyAnswer| {
            before[*key] != "web-2" && (*status != 200 || *by != before[*key])
        };
        assert_eq!(meanwhile.iter().find(is_harmed), None, "{fault:?}: the key of another server");
        if fault == Fault::Fails {
            // The proxy passes on the server's 500 until the health check has failed.
            assert!(failures(&meanwhile).keys().all(|status| *status == 500), "{:?}", failures(&meanwhile));
        } else {
            assert_eq!(failures(&meanwhile), BTreeMap::new(), "{fault:?}");
        }
        let without = load.answers_to_new_requests();
        assert_eq!(failures(&without), BTreeMap::new(), "{fault:?}");
        assert!(
            without
                .iter()
                .all(|(key, _, by)| by != "web-2" && (before[*key] == "web-2" || *by == before[*key]))
        );

        *current.lock().expect("no panic") = Fault::None;
        two = two.or_else(|| Some(faulty("web-2", address, &current)));
        wait_for_health(&proxy, 1, "alive");
        assert!(
            load.answers_to_new_requests()
                .iter()
                .all(|(key, status, by)| *status == 200 && *by == before[*key]),
            "{fault:?}"
        );
    }
}
