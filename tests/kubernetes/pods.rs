//! Which pod gets a request, in each state of the pods and with each form of slices.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::json;

use super::fake_api::PodState::{Ending, Ready, Starting, Terminating};
use super::fake_api::{FakeApi, entry, slice};
use super::{PodProxy, ROUTES};
use crate::redis::client::assert_has;
use crate::support::plain::{Gate, Server, ok};
use crate::support::{Client, eventually};

const KEYS: usize = 60;
const ONE_PATIENT_WORKER: &str = "edge: { workers: 1 }\nupstream: { total_timeout: 2m, head_timeout: 2m }";
const NO_CHECKS: &str = "health: { check: none }";

/// The pods `a`, `b` and `c`, and a proxy with further settings of `backends`. A gone pod keeps its keys for an hour.
fn three_pods(failover: bool, routes: &str) -> (FakeApi, [Server; 3], PodProxy) {
    let (api, pods) = (FakeApi::start(), ["a", "b", "c"].map(Server::start));
    pods.iter().for_each(|pod| api.set_pod(pod.name, pod.address, Ready));
    let backends = format!("{}, hold_removed: 1h", api.source("service: cache, port: http"));
    let mut proxy = PodProxy::with_file(&format!(
        "backends: {{ failover: {failover}, {backends} }}\nhold: {{ time: 10ms }}\n{routes}"
    ));
    proxy.wait_for_backends("a b c");
    // The map shows a moment before the proxy is ready, and the hold is too short to hide that.
    proxy.process.ready();
    (api, pods, proxy)
}

/// The distinct responders to reads and writes.
fn responders(proxy: &PodProxy) -> String {
    let all: BTreeSet<_> = ["GET", "POST"].iter().flat_map(|method| proxy.responders(method, KEYS)).collect();
    Vec::from_iter(all).join(" ")
}

#[test]
fn restarted_pod_gets_no_request_until_it_is_ready_and_then_all_its_keys() {
    let (api, [_a, old, _c], proxy) = three_pods(true, ROUTES);
    let (owners, new) = (proxy.responders("GET", KEYS), Server::start("b"));
    for (state, expected, status) in [
        (Some((old.address, Terminating)), "a b:drained c", "b"),
        (Some((old.address, Ending)), "a b:drained:stopped c", "b gets no requests: its pod is terminating"),
        (None, "a b:drained:stopped c", "b gets no requests: its pod is gone"),
        (Some((new.address, Starting)), "a b:stopped c", "kubectl describe pod b"),
    ] {
        state.map_or_else(|| api.remove_pod("b"), |(address, state)| api.set_pod("b", address, state));
        proxy.wait_for_backends(expected);
        proxy.wait_for_status(status);
        assert_eq!(responders(&proxy), "a c", "{state:?}");
    }
    drop(old);
    api.set_pod("b", new.address, Ready);
    proxy.wait_for_backends("a b c");
    assert_eq!(proxy.responders("GET", KEYS), owners);
}

#[test]
fn gone_pod_gets_no_request_although_its_address_responds_and_all_others_are_down() {
    let (api, [a, _b, c], proxy) = three_pods(true, ROUTES);
    api.delete("b");
    proxy.wait_for_backends("a b:stopped c");
    drop((a, c));
    proxy.wait_for_status("look dead, so all are tried");
    assert!(!responders(&proxy).contains('b'));
}

/// The pod `b`. It holds the first request for `/k0` at the gate, and then makes the proxy repeat it.
fn pod_that_resets(gate: Gate) -> Server {
    let respond = move |head: &str| {
        if head.contains("/k0 ") && gate.waiting() == 0 {
            gate.wait();
            return "no response\r\n\r\n".to_owned();
        }
        ok("b", "")
    };
    Server::answering("b", ([127, 0, 0, 1], 0).into(), Arc::new(respond))
}

#[test]
fn open_request_of_a_removed_pool_is_not_repeated() {
    let (api, gate) = (FakeApi::start(), Gate::default());
    let b = pod_that_resets(gate.clone());
    api.set_pod("b", b.address, Ready);
    let pools = format!("pools: {{ former: {{ failover: true, {} }} }}", api.source("service: cache"));
    let routes = "routes: [{ pool: former, key: { target: true } }]";
    let proxy = PodProxy::with_file(&format!("{pools}\n{ONE_PATIENT_WORKER}\n{routes}"));
    eventually("the pod responds", || (Client::new().get(&proxy.url).text() == "b").then_some(()));
    std::thread::scope(|scope| {
        let open = scope.spawn(|| proxy.responders("PUT", 1));
        eventually("the request is at the pod", || (gate.waiting() == 1).then_some(()));
        proxy.reload_with("former", "renamed");
        proxy.process.log_with("the pods of a removed pool get no further requests");
        gate.open();
        assert_eq!(open.join().unwrap(), ["502"]);
    });
    assert_eq!(responders(&proxy), "b");
}

#[test]
fn open_request_is_not_repeated_at_the_address_of_a_gone_pod() {
    for (method, is_reset, expected) in [("GET", true, "a"), ("PUT", true, "502"), ("GET", false, "a")] {
        let (api, gate, a) = (FakeApi::start(), Gate::default(), Server::start("a"));
        let b = pod_that_resets(gate.clone());
        api.set_pod("a", a.address, Starting);
        api.set_pod("b", b.address, Ready);
        let backends =
            format!("backends: {{ {}, failover: true, hold_removed: 1h }}", api.source("service: cache"));
        let proxy = PodProxy::with_file(&format!("{backends}\n{ONE_PATIENT_WORKER}\n{ROUTES}"));
        proxy.wait_for_backends("a:stopped b");
        assert_eq!(Client::new().get(&proxy.url).text(), "b");
        std::thread::scope(|scope| {
            let open = scope.spawn(|| proxy.responders(method, 1));
            eventually("the request is at the pod", || (gate.waiting() == 1).then_some(()));
            api.set_pod("a", a.address, Ready);
            api.remove_pod("b");
            proxy.wait_for_backends("a b:stopped");
            if is_reset {
                gate.open();
            }
            assert_eq!(open.join().unwrap(), [expected], "{method}");
        });
    }
}

#[test]
fn pods_are_still_followed_after_a_reload_with_a_wrong_port() {
    let (api, pods, proxy) = three_pods(true, ROUTES);
    api.remove_pod("c");
    proxy.wait_for_backends("a b c:stopped");
    assert_has(&proxy.reload_with("port: http", "port: htpp"), "has no port `htpp`");
    api.set_pod("c", pods[2].address, Ready);
    proxy.wait_for_status("has no port `htpp`");
    api.remove_pod("b");
    proxy.wait_for_backends("a b:stopped c");
    assert_eq!(responders(&proxy), "a c");
}

#[test]
fn pool_with_a_new_placement_and_no_usable_list_does_not_keep_its_former_pods() {
    let (api, pod) = (FakeApi::start(), Server::start("a"));
    api.set_pod("a", pod.address, Ready);
    let (right, wrong) = (api.source("service: cache"), api.source("service: cache, port: htpp"));
    let routes = "routes: [{ pool: p, key: { target: true } }]\nhold: { time: 10ms }";
    let proxy = PodProxy::with_file(&format!("pools: {{ p: {{ failover: true, {right} }} }}\n{routes}"));
    for faulty in
        [format!("{wrong}, replicas: 2"), format!("{right}, placement: haproxy, ring_name: '{{id}}'")]
    {
        eventually("the pod responds", || (proxy.responders("POST", 1) == ["a"]).then_some(()));
        assert_has(&proxy.reload_with(&right, &faulty), "the pool responds with 503");
        assert_eq!(proxy.responders("POST", 1), ["503"]);
        proxy.reload_with(&faulty, &right);
    }
}

#[test]
fn service_without_pods_sends_no_request_and_its_names_keep_their_keys() {
    let (api, pods, proxy) = three_pods(true, ROUTES);
    let owners = proxy.responders("GET", KEYS);
    pods.iter().for_each(|pod| api.remove_pod(pod.name));
    proxy.wait_for_status("the Service `cache` in the namespace `shop` has no pods");
    proxy.wait_for_backends("a:stopped b:stopped c:stopped");
    assert_eq!(responders(&proxy), "503");
    pods.iter().for_each(|pod| api.set_pod(pod.name, pod.address, Ready));
    proxy.wait_for_backends("a b c");
    assert_eq!(proxy.responders("GET", KEYS), owners);
}

#[test]
fn pods_serve_their_keys_while_all_of_them_terminate() {
    let (api, pods, proxy) = three_pods(true, ROUTES);
    let owners = proxy.responders("GET", KEYS);
    for (pod, expected) in pods.iter().zip(["a:drained b c", "a:drained b:drained c", "a b c"]) {
        api.set_pod(pod.name, pod.address, Terminating);
        proxy.wait_for_backends(expected);
    }
    assert_eq!(proxy.responders("GET", KEYS), owners);
}

#[test]
fn sticky_session_stays_at_a_terminating_pod_until_that_is_gone() {
    let (api, pods, proxy) = three_pods(true, "routes: [{ key: { sticky_cookie: visit } }]");
    let (login, _) =
        eventually("a session at b", || Some(Client::new().get(&proxy.url)).filter(|it| it.text() == "b"));
    let cookie = login.header("set-cookie").split(';').next().unwrap();
    let responder = || Client::new().send("GET", &proxy.url, &[("cookie", cookie)], b"").text();
    api.set_pod("b", pods[1].address, Terminating);
    proxy.wait_for_backends("a b:drained c");
    assert_eq!(responder(), "b");
    api.remove_pod("b");
    proxy.wait_for_backends("a b:drained:stopped c");
    assert!(["a", "c"].contains(&responder().as_str()));
}

#[test]
fn writes_to_a_store_with_one_copy_never_reach_another_pod() {
    let (api, pods, proxy) = three_pods(false, &format!("{ROUTES}\ncluster: {{ replicas: 1 }}"));
    let owners = proxy.responders("POST", KEYS);
    api.set_pod("a", pods[0].address, Terminating);
    api.remove_pod("b");
    proxy.wait_for_backends("a b:stopped c");
    let expected: Vec<_> = owners.iter().map(|owner| owner.replace('b', "503")).collect();
    assert_eq!(proxy.responders("POST", KEYS), expected);
}

#[test]
fn every_form_of_slices_gives_each_pod_one_backend() {
    let (api, service) = (FakeApi::start(), "s".repeat(63));
    let mut in_zone = entry("pod", "127.0.0.1", Ready);
    (in_zone["zone"], in_zone["hostname"]) = (json!("EU_West"), json!("other"));
    let by_hand = [
        json!({ "addresses": ["127.0.0.2", "127.0.0.9"], "conditions": {} }),
        json!({ "addresses": ["127.0.0.3"], "hostname": "named" }),
        json!({ "addresses": ["127.0.0.4"], "hostname": "mirrored", "conditions": { "ready": false } }),
        json!({ "addresses": ["db.example"] }),
    ];
    let mut ipv6 = slice(&service, "ipv6", 81, &[entry("pod", "::1", Ready)]);
    ipv6["addressType"] = json!("IPv6");
    let mut without_port = slice(&service, "without-port", 0, &[entry("portless", "127.0.0.5", Ready)]);
    without_port["ports"] = json!(null);
    for slice in [
        slice(&service, "first", 81, &[in_zone.clone()]),
        slice(&service, "twice", 81, &[in_zone, entry("pod", "127.0.0.6", Terminating)]),
        slice(&service, "by-hand", 82, &by_hand),
        slice(&service[1..], &service, 81, &[entry("foreign", "127.0.0.7", Ready)]),
        ipv6,
        without_port,
    ] {
        api.put(slice);
    }
    let proxy = PodProxy::start(&format!("{}, {NO_CHECKS}", api.source(&format!("service: {service}"))));
    proxy.wait_for_backends("127.0.0.2-82 mirrored:stopped named pod");
    let nodes = proxy.nodes();
    assert_eq!(
        [&nodes[2]["data"], &nodes[3]["data"], &nodes[3]["zone"]],
        ["127.0.0.3:82", "127.0.0.1:81", "eu-west"]
    );
    proxy.wait_for_status("`db.example` is no IP address");
    proxy.wait_for_status("the pod portless: no container declares");
}

#[test]
fn proxy_follows_a_burst_of_changes_to_130_pods_and_refuses_5000() {
    let api = FakeApi::start();
    let put = |number: usize, pods: usize, net: usize| {
        let pod = |host| entry(&format!("p{number}-{host}"), &format!("127.{net}.{number}.{host}"), Ready);
        api.put(slice("cache", &number.to_string(), 81, &(1..=pods).map(pod).collect::<Vec<_>>()));
    };
    let proxy = PodProxy::start(&format!("{}, {NO_CHECKS}", api.source("service: cache")));
    let wait_for_net = |net: &str| {
        let count =
            || proxy.nodes().iter().filter(|node| node["data"].as_str().unwrap().starts_with(net)).count();
        eventually(&format!("130 pods in {net}"), || (count() == 130).then_some(()));
    };
    for net in 1..=100 {
        [100, 20, 10].into_iter().enumerate().for_each(|(number, pods)| put(number, pods, net));
    }
    wait_for_net("127.100.");
    let watch = api.take_watch();
    (0..50).for_each(|number| put(number, 100, 101));
    watch.shutdown(std::net::Shutdown::Both).unwrap();
    proxy.wait_for_status("has 5000 pods, and at most 4096 can be used");
    wait_for_net("127.101.");
}

#[test]
fn pools_share_one_watch_which_outlasts_reloads() {
    let (api, pods) = (FakeApi::start(), ["a", "b"].map(Server::start));
    let file = |numbers: std::ops::Range<usize>| {
        let pool = |number| {
            format!("p{number}: {{ failover: true, {} }}", api.source(&format!("service: s{number}")))
        };
        let route =
            |number| format!("{{ match: {{ path: /{number} }}, pool: p{number}, key: {{ target: true }} }}");
        let (pools, routes): (Vec<_>, Vec<_>) = numbers.map(|number| (pool(number), route(number))).unzip();
        format!("pools: {{ {} }}\nroutes: [{}]", pools.join(", "), routes.join(", "))
    };
    let proxy = PodProxy::with_file(&file(0..70));
    let move_to = |number: usize, pod: &Server| {
        api.put(slice(
            &format!("s{number}"),
            "moving",
            pod.address.port(),
            &[entry("p", "127.0.0.1", Ready)],
        ));
        let url = format!("{}/{number}", proxy.url);
        eventually("the pod responds", || (Client::new().get(&url).text() == pod.name).then_some(()));
        eventually("one watch is open", || (api.state().watches.len() == 1).then_some(()));
    };
    let readiness = || Client::new().get(&format!("{}/readyz", proxy.admin)).status;
    proxy.wait_for_status("there is no Service");
    assert_eq!(readiness(), 503);
    move_to(0, &pods[0]);
    eventually("one pool with pods makes the proxy ready", || (readiness() == 200).then_some(()));
    move_to(69, &pods[1]);
    proxy.process.log_with("its pod is gone");

    api.put(slice("s70", "staying", pods[1].address.port(), &[entry("q", "127.0.0.1", Starting)]));
    assert_has(&proxy.reload_with(&file(0..70), &file(69..71)), "active");
    move_to(69, &pods[0]);
    move_to(70, &pods[0]);
}

#[test]
fn pod_without_the_port_is_used_only_in_a_headless_service() {
    let (api, mut without_port) =
        (FakeApi::start(), slice("cache", "s", 0, &[entry("worker", "127.0.0.5", Ready)]));
    without_port["ports"] = json!(null);
    without_port["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"] =
        json!("endpointslice-controller.k8s.io");
    api.put(without_port.clone());
    let proxy = PodProxy::start(&format!("{}, {NO_CHECKS}", api.source("service: cache, port: 81")));
    proxy.wait_for_status("has no TCP port that a pod declares");
    without_port["metadata"]["labels"]["service.kubernetes.io/headless"] = json!("");
    api.put(without_port);
    proxy.wait_for_backends("worker");
}
