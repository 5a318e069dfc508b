//! Network partitions. Every member runs in a network namespace of its own, and nft rules cut members off.
//!
//! Needs root, `ip` and `nft`. `cargo xtask long cuts` installs the programs and runs these tests.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::direct::{self, KeyRoute};
use super::shop::{ChaosCluster, MemberNetwork, Scale, is_led_by, rest};
use super::steady::SteadyWriter;
use super::traffic::{AuditedLoad, UNTIL_STOPPED};
use crate::support::{Answer, Client, eventually, now, ringway};
use ringway_testkit::namespaces::{NamespaceNames, Namespaces};

/// How long a cut lasts.
const CUT: Duration = Duration::from_secs(30);
/// `ownership.lease` of the nodes, which is the default. A primary may serve reads for this long after its last contact
/// with a majority of the owners.
const LEASE: Duration = Duration::from_secs(2);
/// Minimum time that a client waits for an answer of a cut node. A request that is sent more than this long before the
/// end of the cut waits until the end.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Number of partitions for which clients send requests to the cut nodes under the old epochs.
const ROUTES_MAX: usize = 16;
/// The first three bytes of every member's address.
const SUBNET: &str = "10.77.0";

impl MemberNetwork for NamespaceNames {
    fn host(&self, id: &str) -> String {
        self.host(id)
    }

    fn ringway(&self, id: &str) -> Command {
        let [program, words @ ..] = self.enter(id);
        let mut command = Command::new(program);
        command.args(words).arg(ringway().get_program()).stdin(std::process::Stdio::null());
        command
    }
}

/// Drops every packet between `id` and `others`, in both directions.
fn cut(spaces: &Namespaces, id: &str, others: &[&str]) {
    let hosts = others.iter().map(|other| spaces.names().host(other));
    let rules = hosts
        .flat_map(|host| [("input", format!("ip saddr {host}")), ("output", format!("ip daddr {host}"))]);
    spaces.drop_packets(id, &rules.collect::<Vec<_>>()).expect("nft");
}

/// Cuts `minority` off from the other nodes and the proxy for [`CUT`], under an audited load. Meanwhile, clients send
/// requests to the minority for partitions that the other nodes own by then, and a steady client writes on the
/// majority's side.
fn cut_off(minority: &[&str]) {
    let scale = Scale::chosen();
    let ids = ["n1", "n2", "n3", "n4", "n5"];
    let spaces = Namespaces::new(SUBNET, &[&ids[..], &["proxy"]].concat()).expect("namespaces");
    let cluster = ChaosCluster::start_in(Box::new(spaces.names().clone()), ids.len());
    let mut load = AuditedLoad::start(&cluster, "cut", scale, UNTIL_STOPPED);
    load.wait_until_sending();

    let before = cluster.partitions(&cluster.proxy.admin);
    let of_others: Vec<&Value> = before.iter().filter(|row| is_owned_by_others(row, minority)).collect();
    let led_here = of_others.iter().copied().filter(|row| minority.iter().any(|id| is_led_by(row, id)));
    let led_routes = KeyRoute::at(led_here, "cut", ROUTES_MAX);
    direct::write_all(&cluster, &led_routes, "before");
    direct::assert_all_served(&cluster, &led_routes, "before");
    let writer = SteadyWriter::start(&cluster, |row| is_owned_by_others(row, minority));

    let majority: Vec<&str> = ids.into_iter().filter(|id| !minority.contains(id)).collect();
    for id in minority {
        cut(&spaces, id, &[&majority[..], &["proxy"]].concat());
    }
    let cut = now();
    // `probe_as_client` uses separate keys: a cut node may forward its writes when the cut has ended, and they would
    // then overwrite the values that are checked at the end.
    let led_keys = KeyRoute::at(
        before.iter().filter(|row| led_routes.iter().any(|route| row["partition"] == route.partition)),
        "led",
        ROUTES_MAX,
    );
    let other_keys = KeyRoute::at(of_others.iter().copied(), "other", ROUTES_MAX);
    let (overwritten, healing) = (AtomicBool::new(false), AtomicBool::new(false));
    let probe =
        MinorityProbe { cluster: &cluster, minority, cut, overwritten: &overwritten, healing: &healing };
    let (as_router, as_client) = std::thread::scope(|scope| {
        // Dropping `end` stops the clients, also when a check below panics.
        let end = SetWhenDropped(&healing);
        let [mut routers, mut clients] = [Vec::new(), Vec::new()];
        for method in ["PUT", "GET"] {
            routers
                .extend(led_routes.iter().map(|route| scope.spawn(|| probe.probe_as_router(method, route))));
            let keys = led_keys.iter().chain(&other_keys);
            clients.extend(keys.map(|route| scope.spawn(|| probe.probe_as_client(method, route))));
        }
        // After these writes, a value from the minority is a stale read.
        direct::write_all(&cluster, &led_routes, "after");
        overwritten.store(true, Ordering::Relaxed);
        eprintln!(
            "the other side had overwritten the keys of {minority:?} {:?} after the cut",
            cut.elapsed()
        );
        eventually("the end of the cut", || (cut.elapsed() >= CUT).then_some(()));
        // All of these writes are sent and acknowledged while the network is still cut.
        writer.wait_for_every_key();
        drop(end);
        (ProbeResult::of(routers), ProbeResult::of(clients))
    });
    for id in minority {
        spaces.heal(id).expect("nft");
    }
    let stats = writer.stop();
    eprintln!(
        "{minority:?} cut off: it answered a router {:?} and clients {:?}; on the other side the longest write took {:?}, \
         and {} were refused and repeated",
        as_router.answers,
        as_client.answers,
        stats.longest,
        stats.refused.len()
    );
    for result in [as_router, as_client] {
        assert_eq!(result.served, Vec::<String>::new(), "served without a majority of the owners");
        assert!(result.writes > 0 && result.reads > 0, "{} writes, {} reads", result.writes, result.reads);
    }
    cluster.wait_until_whole("one map after the cut");
    direct::assert_all_hold(&cluster, &led_routes, "after");
    load.stop().is_linearizable(&format!("{minority:?} cut off"));
}

/// Sets a flag when it is dropped.
struct SetWhenDropped<'t>(&'t AtomicBool);

impl Drop for SetWhenDropped<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Whether a majority of a partition's owners is on the other side of the cut.
fn is_owned_by_others(row: &Value, minority: &[&str]) -> bool {
    let owners = row["owners"].as_array().expect("owners");
    let here = owners.iter().filter(|owner| minority.iter().any(|id| *owner == id)).count();
    2 * here < owners.len()
}

/// Clients on the minority's side. They request keys of partitions that have most of their owners on the other side.
struct MinorityProbe<'t> {
    cluster: &'t ChaosCluster,
    minority: &'t [&'t str],
    /// When the network was cut.
    cut: Instant,
    /// Set when the other side has acknowledged a new value for every key that [`Self::probe_as_router`] requests.
    overwritten: &'t AtomicBool,
    /// Set at the end of the cut.
    healing: &'t AtomicBool,
}

/// The minority's answers.
#[derive(Debug, Default)]
struct ProbeResult {
    /// Number of answered writes. None of them may be acknowledged.
    writes: usize,
    /// Number of answered reads of keys with a new value on the other side. None of them may be served.
    reads: usize,
    /// Number of answers by method and status.
    answers: BTreeMap<String, usize>,
    /// Answers that a node without a majority must not give.
    served: Vec<String>,
}

impl MinorityProbe<'_> {
    /// Requests one key under the epoch at which a cut node led it, like a router that was cut off together with that
    /// node.
    fn probe_as_router(&self, method: &str, route: &KeyRoute) -> ProbeResult {
        self.probe(method, &route.key, direct::is_served, |client, _| {
            route.send_to_primary(client, self.cluster, method, body_of(method))
        })
    }

    /// Requests one key from each cut node in turn, like any client: the nodes route such requests themselves. Every
    /// answer but a refusal counts as served.
    fn probe_as_client(&self, method: &str, route: &KeyRoute) -> ProbeResult {
        let is_served = |answer: &Answer| answer.status < 500 && answer.status != 421;
        self.probe(method, &route.key, is_served, |client, turn| {
            let node = self.cluster.node(self.minority[turn % self.minority.len()]);
            client.try_send(method, &format!("{}/kv/{}", node.url, route.key), &[], body_of(method)).ok()
        })
    }

    /// Repeats a request until the end of the cut. No write may be acknowledged at any time. Reads begin one lease
    /// after the cut, and none of them may be served.
    fn probe(
        &self,
        method: &str,
        key: &str,
        is_served: fn(&Answer) -> bool,
        send: impl Fn(&Client, usize) -> Option<Answer>,
    ) -> ProbeResult {
        let mut result = ProbeResult::default();
        for turn in 0.. {
            if method == "GET" && self.cut.elapsed() < LEASE {
                rest();
                continue;
            }
            if self.healing.load(Ordering::Relaxed) {
                break;
            }
            // Waits until the end of the cut, because a late answer counts, too.
            let timeout = CUT.saturating_sub(self.cut.elapsed()).max(TIMEOUT_MIN);
            let overwritten = self.overwritten.load(Ordering::Relaxed);
            let answer = send(&Client::with_timeout(timeout), turn);
            result.writes += usize::from(method == "PUT" && answer.is_some());
            result.reads += usize::from(method == "GET" && answer.is_some() && overwritten);
            let status_text =
                answer.as_ref().map_or("no answer".to_owned(), |answer| answer.status.to_string());
            *result.answers.entry(format!("{method}: {status_text}")).or_default() += 1;
            if let Some(answer) = answer.filter(is_served) {
                let (when, text) = (self.cut.elapsed(), answer.text());
                result.served.push(format!("{method} {key}: {status_text} {text:?}, {when:?} after the cut"));
            }
            rest();
        }
        result
    }
}

fn body_of(method: &str) -> &'static [u8] {
    if method == "PUT" { b"from the minority" } else { b"" }
}

impl ProbeResult {
    fn of(clients: Vec<ScopedJoinHandle<'_, Self>>) -> Self {
        let mut total = Self::default();
        for client in clients {
            let Self { writes, reads, answers, served } = client.join().expect("a client");
            total.writes += writes;
            total.reads += reads;
            for (answer, count) in answers {
                *total.answers.entry(answer).or_default() += count;
            }
            total.served.extend(served);
        }
        total
    }
}

#[test]
#[ignore = "needs root and network namespaces: cargo xtask long cuts"]
fn one_node_cut_off_from_the_quorum_serves_no_request() {
    cut_off(&["n5"]);
}

#[test]
#[ignore = "needs root and network namespaces: cargo xtask long cuts"]
fn two_nodes_cut_off_from_the_quorum_serve_no_request() {
    cut_off(&["n4", "n5"]);
}
