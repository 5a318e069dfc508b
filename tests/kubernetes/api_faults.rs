//! The API refuses, fails, or lacks what the settings name.

use std::fs;
use std::time::Duration;

use serde_json::json;

use super::PodProxy;
use super::fake_api::PodState::{Ready, Starting};
use super::fake_api::{FakeApi, entry, send_event, slice};
use crate::redis::client::assert_has;
use crate::support::plain::Server;
use crate::support::{Client, eventually, wait_for};

/// A Service with the pod `a`, and a proxy with further settings of the source.
fn one_pod(api: &FakeApi, more: &str) -> (Server, PodProxy) {
    let pod = Server::start("a");
    api.set_pod("a", pod.address, Ready);
    (pod, PodProxy::start(&format!("{}, hold_removed: 0s", api.source(&format!("service: cache, {more}")))))
}

#[test]
fn status_tells_a_missing_service_from_missing_pods_and_ports() {
    let api = FakeApi::start();
    api.put(slice("empty", "empty", 0, &[]));
    let mut ports = slice("ports", "ports", 0, &[entry("a", "127.0.0.1", Starting)]);
    ports["ports"] = json!([
        { "name": "web", "port": 81 }, { "name": "metrics", "port": 82 }, { "name": "dns", "port": 53, "protocol": "UDP" }
    ]);
    api.put(ports);
    for (source, cause) in [
        (api.source("service: cahce"), "there is no Service `cahce` in the namespace `shop`"),
        (api.source("service: empty"), "has no pods"),
        (api.source("service: ports"), "has several ports; set `port` to one of: `metrics` (82), `web` (81)"),
        (api.source("service: ports, port: dns"), "has no port `dns`"),
        (api.source("service: ports, port: 80"), "has no port with the `targetPort` 80"),
        (api.source("service: ports, token_file: none"), "none: No such file"),
        ("kubernetes: { service: ports }".to_owned(), "this process runs in no pod"),
    ] {
        let proxy = PodProxy::start(&source);
        proxy.wait_for_status(cause);
        assert_eq!(Client::new().get(&format!("{}/readyz", proxy.admin)).status, 503, "{source}");
    }
    PodProxy::start(&api.source("service: ports, port: 82")).wait_for_backends("a:stopped");
}

#[test]
fn status_prints_the_role_if_a_verb_is_forbidden() {
    for verb in ["list", "watch"] {
        let api = FakeApi::start();
        api.state().forbidden_verb = Some(verb);
        let (_pod, proxy) = one_pod(&api, "");
        let status = proxy.wait_for_status("--verb=list,watch --resource=endpointslices.discovery.k8s.io");
        assert_has(&status, "--serviceaccount=shop:proxy");
        api.state().forbidden_verb = None;
        proxy.wait_until_list_is_readable();
    }
}

#[test]
fn expired_token_keeps_the_list_and_a_renewed_one_needs_no_reload() {
    let (api, file) = (FakeApi::start(), tempfile::NamedTempFile::new().unwrap());
    fs::write(&file, "first-secret").unwrap();
    api.state().token = Some("first-secret");
    let (pod, proxy) = one_pod(&api, &format!("token_file: '{}'", file.path().display()));
    proxy.wait_for_backends("a");
    api.state().token = Some("second-secret");
    api.end_watches();
    let status = proxy.wait_for_status("has expired or is wrong");
    api.set_pod("a", pod.address, Starting);
    assert_eq!(proxy.responders("GET", 1), ["a"]);
    fs::write(&file, "\u{feff}second-secret\r\n").unwrap();
    proxy.wait_for_backends("a:stopped");
    assert!(!(status + &proxy.process.log()).contains("-secret"));
}

#[test]
fn bookmark_and_410_are_no_problems_and_a_new_list_brings_the_missed_changes() {
    let api = FakeApi::start();
    let (pod, proxy) = one_pod(&api, "");
    let watch = api.take_watch();
    api.delete("a");
    api.set_pod("b", pod.address, Ready);
    let bookmark = json!({ "metadata": { "resourceVersion": "9" }, "addressType": "", "endpoints": null });
    send_event(&watch, &json!({ "type": "BOOKMARK", "object": bookmark }));
    send_event(&watch, &json!({ "type": "ERROR", "object": { "kind": "Status", "code": 410 } }));
    proxy.wait_for_backends("b");
    assert!(!proxy.process.log().contains("cannot be used"), "{}", proxy.process.log());
}

/// The proxy's own pauses after these two failures are at most 1 s and 2 s.
#[test]
fn retry_after_of_a_response_or_a_watch_delays_the_next_request() {
    let api = FakeApi::start();
    api.state().retry_after = Some(2);
    let (_pod, proxy) = one_pod(&api, "");
    let status = json!({ "kind": "Status", "code": 429, "details": { "retryAfterSeconds": 3 } });
    send_event(&api.take_watch(), &json!({ "type": "ERROR", "object": status }));
    proxy.process.log_with("Retry-After: 3 s");
    let _next = api.take_watch();
    let pauses: Vec<_> = api.state().requests.windows(2).map(|pair| (pair[1] - pair[0]).as_secs()).collect();
    assert!(pauses[0] >= 2 && pauses[2] >= 3, "seconds between the requests: {pauses:?}");
}

#[test]
fn silent_watch_is_replaced() {
    let api = FakeApi::start();
    let (pod, proxy) = one_pod(&api, "");
    let _silent = api.take_watch();
    api.set_pod("a", pod.address, Starting);
    proxy.wait_for_backends("a:stopped");
}

#[test]
fn last_list_stays_while_the_api_server_is_away() {
    let api = FakeApi::start();
    let (pod, proxy) = one_pod(&api, "");
    eventually("a watch", || (!api.state().watches.is_empty()).then_some(()));
    api.state().is_away = true;
    api.end_watches();
    proxy.wait_for_status("its last list stays in use: Kubernetes at http://");
    api.delete("a");
    api.set_pod("b", pod.address, Ready);
    // Time for further attempts.
    wait_for(Duration::from_secs(2));
    assert_eq!(proxy.responders("GET", 1), ["a"]);
    api.state().is_away = false;
    proxy.wait_for_backends("b");
    proxy.wait_until_list_is_readable();
}
