//! Calls to healthy backends, and what the views say of them.

use std::sync::atomic::Ordering::SeqCst;

use super::peers::{Channel, GrpcServer, STREAMS_MAX};
use super::{BY_ROOM, Front, HTTP2, list};
use crate::support::dashboard::Dashboard;
use crate::support::plain::{Server, wait_until_ready};
use crate::support::{Client, Process, eventually, manual};
use crate::upstream_tls::certificate;

#[test]
fn streams_share_connections_up_to_the_limit_of_their_server() {
    let servers = [GrpcServer::start("a")];
    let front = Front::of(&servers);
    let mut talks: Vec<_> =
        (0..=2 * STREAMS_MAX).map(|_| front.channel.begin("Talk", "r", &[]).unwrap()).collect();
    assert!(talks.iter_mut().all(|talk| talk.echoes(b"")));
    assert!(talks[0].echoes(&vec![7; 3 << 20]));
    assert_eq!(servers[0].state.connections.load(SeqCst), 3);
    assert!(talks.into_iter().all(|talk| talk.end_with(b"bye").status() == "0"));
}

#[test]
fn call_waits_for_a_free_stream_at_the_limit_of_connections() {
    let servers = [GrpcServer::start("a")];
    let upstream = HTTP2.replace(" }", ", connections_per_node_max: 1 }");
    let front = Front::with_file(&format!(
        "backends: {{ failover: true, {} }}\n{upstream}\n{BY_ROOM}\n",
        list(&servers)
    ));
    let mut talks: Vec<_> = (0..STREAMS_MAX).map(|_| front.channel.talk("r").unwrap()).collect();
    let mut waiting = front.channel.send("Echo", "r", &[]);
    assert!(talks.pop().unwrap().echoes(b"after the call"));
    assert_eq!((waiting.status().as_str(), servers[0].state.connections.load(SeqCst)), ("0", 1));
}

#[test]
fn unread_requests_and_responses_stall_no_other_call() {
    let servers = [GrpcServer::start("a")];
    let front = Front::of(&servers);
    let mut floods: Vec<_> = (0..20).map(|_| front.channel.send("Flood", "r", &[])).collect();
    let upload = |_| front.channel.begin("Wait", "r", &[]).unwrap().end_with(&vec![0; 1 << 20]);
    let mut uploads: Vec<_> = (0..40).map(upload).collect();
    assert!(front.channel.talk("r").unwrap().echoes(&vec![7; 2 << 20]));
    assert!(front.metric(&["upstream_received_bytes_total"]) < 12 << 20, "the floods must be slowed down");
    servers[0].state.release.send_replace(true);
    assert!(floods.iter_mut().chain(&mut uploads).all(|call| call.status() == "0"));
}

#[test]
fn unread_response_has_the_idle_limit_of_its_call_and_not_that_of_the_listener() {
    let servers = [GrpcServer::start("a")];
    let patient =
        "[{ match: { path: /test.Rooms/slow/Flood }, key: { header: x-room }, timeouts: { idle: 1h } }, ";
    let front = Front::with_file(&format!(
        "backends: {{ failover: true, {} }}\n{HTTP2}\n{}\nedge: {{ body_idle_timeout: 2s }}\n",
        list(&servers),
        BY_ROOM.replace('[', patient)
    ));
    let mut slow = front.channel.send("slow/Flood", "r", &[]);
    assert_eq!(slow.field("x-server"), "a");
    let _other = front.channel.send("Flood", "r", &[]);
    eventually("the other call has ended", || (front.metric(&["grpc_calls_total"]) > 0).then_some(()));
    assert_eq!(slow.status(), "0");
}

#[test]
fn call_ends_at_its_deadline_although_its_client_neither_reads_nor_cancels() {
    let servers = [GrpcServer::start("a")];
    let front = Front::of(&servers);
    let begin = |method, timeout| front.channel.begin(method, "r", &[("grpc-timeout", timeout)]).unwrap();
    let calls = [
        begin("Flood", "2S").end_with(b"hello"),
        begin("Flood", "1500m"),
        begin("Echo", "3S").end_with(&vec![0; 1 << 20]),
    ];
    eventually("the calls have expired", || (front.metric(&["DEADLINE_EXCEEDED"]) == 3).then_some(()));
    calls.into_iter().for_each(|mut call| assert_eq!(call.status(), "4 deadline"));
}

#[test]
fn expired_call_is_no_failure_of_a_server_that_waits_for_its_request() {
    let servers = [GrpcServer::start("a")];
    let front = Front::of(&servers);
    assert_eq!(front.channel.send("Echo", "r", &[]).status(), "0");
    assert_eq!(front.channel.begin("Wait", "r", &[("grpc-timeout", "200m")]).unwrap().status(), "4 deadline");
    assert_eq!(front.metric(&["upstream_failures_total"]), 0);
}

#[test]
fn request_arrives_whole_while_its_response_is_unread() {
    let servers = [GrpcServer::start("a")];
    let front = Front::with_file(&format!(
        "backends: {{ failover: true, {} }}\n{HTTP2}\n{BY_ROOM}\nedge: {{ body_idle_timeout: 1h }}\n",
        list(&servers)
    ));
    let mut call = front.channel.begin("Echo", "r", &[]).unwrap().end_with(&vec![0; 2 << 20]);
    eventually("the server has read it", || (servers[0].state.ended.load(SeqCst) == 1).then_some(()));
    assert_eq!(call.status(), "0");
}

#[test]
fn deadlines_and_cancellations_reach_the_server_and_do_not_eject_it() {
    let servers = [GrpcServer::start("a")];
    let (front, state) = (Front::of(&servers), &servers[0].state);
    let seen = |metadata| front.channel.send("Echo", "r", metadata).field("x-timeout");
    let left: u32 = seen(&[("grpc-timeout", "1H")]).strip_suffix('m').unwrap().parse().unwrap();
    assert!((3_000_000..=3_600_000).contains(&left) && seen(&[]) == "none", "{left}");
    for method in ["Wait", "Watch"] {
        let began = state.began.load(SeqCst);
        let _cancelled = front.channel.send(method, "r", &[]);
        eventually("the call has arrived", || (state.began.load(SeqCst) > began).then_some(()));
    }
    for method in ["Wait", "Watch"].repeat(6) {
        assert_eq!(front.channel.send(method, "r", &[("grpc-timeout", "50m")]).status(), "4 deadline");
    }
    eventually("all calls have ended", || {
        (state.ended.load(SeqCst) == state.began.load(SeqCst)).then_some(())
    });
    assert_eq!(
        [&["DEADLINE_EXCEEDED"][..], &["ringway_requests_total", "5xx"], &["ejections_total"]]
            .map(|it| front.metric(it)),
        [12, 12, 0]
    );
    assert_eq!(front.metric(&["ringway_upstream_", "5xx"]), 0, "the server has sent no error");
}

#[test]
fn expired_calls_are_no_failures_on_a_route_that_expects_errors() {
    let (servers, routes) =
        ([GrpcServer::start("a")], BY_ROOM.replace("name:", "errors_expected: true, name:"));
    let front =
        Front::with_file(&format!("backends: {{ failover: true, {} }}\n{HTTP2}\n{routes}\n", list(&servers)));
    for method in ["Wait", "Watch"] {
        assert_eq!(front.channel.send(method, "r", &[("grpc-timeout", "100m")]).status(), "4 deadline");
    }
    assert_eq!(
        [front.metric(&["expected_errors_total"]), front.metric(&["upstream_failures_total"])],
        [2, 0]
    );
}

#[test]
fn timeouts_of_the_file_end_calls_as_deadline_exceeded() {
    let servers = [GrpcServer::start("a")];
    for (method, more) in
        [("Wait", ", total_timeout: 200ms }"), ("Watch", " }\nedge: { body_idle_timeout: 200ms }")]
    {
        let front = Front::with_file(&format!(
            "backends: {{ failover: true, {} }}\n{}\n{BY_ROOM}\n",
            list(&servers),
            HTTP2.replace(" }", more)
        ));
        assert!(front.channel.send(method, "r", &[]).status().starts_with("4 "), "{more}");
    }
}

#[test]
fn status_in_trailers_counts_in_metrics_the_access_log_and_the_diagnosis() {
    let (servers, log) = ([GrpcServer::start("a")], tempfile::NamedTempFile::new().unwrap());
    let access_log = format!("access_log: {{ to: {}, format: json }}", log.path().display());
    let front = Front::with_file(&format!(
        "backends: {{ failover: true, {} }}\n{HTTP2}\n{BY_ROOM}\n{access_log}\n",
        list(&servers)
    ));
    let call = |code| assert_eq!(front.channel.send("Echo", "r", &[("x-code", code)]).status(), code);
    for (code, name, class, count) in
        [("0", "OK", "2xx", 2), ("5", "NOT_FOUND", "4xx", 3), ("13", "INTERNAL", "5xx", 9)]
    {
        (0..count).for_each(|_| call(code));
        for parts in
            [["grpc_calls_total", name], ["ringway_requests_total", class], ["upstream_answers_total", class]]
        {
            assert_eq!(front.metric(&parts), count, "{parts:?}");
        }
        let lines =
            || std::fs::read_to_string(&log).unwrap().matches(&format!("\"grpc_status\":\"{name}\"")).count();
        eventually("the calls are logged", || (lines() as u64 == count).then_some(()));
    }
    front.wait_for_status("a ends calls with INTERNAL", || call("13"));
    assert_eq!(front.metric(&["ejections_total"]), 0);
}

#[test]
#[ignore = "needs Prometheus"]
fn dashboard_counts_calls_by_their_grpc_status() {
    let servers = [GrpcServer::start("a")];
    let front = Front::of(&servers);
    let dashboard = Dashboard::start(&[&front.proxy.admin]);
    let (_, window) = dashboard.assert_shows(&[&front.proxy.admin], |counts| {
        for (code, like) in [("0", 200), ("0", 200), ("5", 404), ("13", 500)].repeat(5) {
            assert_eq!(front.channel.send("Echo", "r", &[("x-code", code)]).status(), code);
            counts.add("", "rooms", like);
        }
    });
    dashboard.assert_filled(window, &["gRPC"]);
}

#[test]
fn server_that_says_unavailable_for_several_keys_loses_its_keys() {
    let servers = ["a", "b"].map(GrpcServer::start);
    let front = Front::of(&servers);
    let call = |room: &String| front.channel.send("Echo", room, &[]);
    let all_rooms = (0..).map(|number: u32| number.to_string());
    let rooms: Vec<String> = all_rooms.filter(|room| call(room).field("x-server") == "a").take(2).collect();
    servers[0].state.is_sick.store(true, SeqCst);
    assert!((0..20).all(|_| call(&rooms[0]).status() == "14"), "one key ejects no server");
    eventually("the other server responds", || {
        let statuses: Vec<_> = rooms.iter().map(|room| call(room).status()).collect();
        (statuses == ["0", "0"]).then_some(())
    });
}

#[test]
fn file_of_the_guide_checks_health_by_grpc() {
    let servers = ["a", "b"].map(GrpcServer::start);
    let file = manual::blocks("guide/grpc.md", "yaml").remove(0);
    let file = file.replace("10.0.0.1:50051", &servers[0].address.to_string());
    let front = Front::with_file(&file.replace("10.0.0.2:50051", &servers[1].address.to_string()));
    servers[0].state.is_sick.store(true, SeqCst);
    front.wait_for_status("other backends get its requests (grpc.health.v1", || ());
    assert!((0..20).all(|room| front.channel.send("Echo", &room.to_string(), &[]).status() == "0"));
}

#[test]
fn pools_speak_their_own_protocols_and_tls_names_h2() {
    let (servers, web, dir) = ([GrpcServer::start("a")], Server::start("web"), tempfile::tempdir().unwrap());
    certificate(dir.path(), "web");
    let pair = dir.path().join("web").display().to_string();
    let tls = format!("tls: [{{ certificate: {pair}.pem, key: {pair}.key }}]");
    let encrypted = crate::support::plain::with_file(
        dir.path(),
        &format!("backends: {{ failover: true, {} }}\n{HTTP2}\n{BY_ROOM}\n{tls}\n", list(&servers)),
    );
    let front = Front::with_file(&format!(
        "{HTTP2}\npools:\n  web: {{ list: {{ w: '{}' }}, upstream: {{ protocol: http1 }} }}\n  \
         rooms: {{ list: {{ web-1: '{}' }}, health: {{ path: /Echo }}, upstream: {{ tls: {{ ca: {pair}.pem, name: '{{id}}.nodes.example' }} }} }}\n\
         routes: [{{ match: {{ path: /web }}, pool: web, key: {{ target: true }} }}, {{ pool: rooms, key: {{ target: true }} }}]\n",
        web.address,
        &encrypted.url["https://".len()..]
    ));
    assert!(front.channel.talk("r").unwrap().echoes(&vec![7; 100_000]));
    assert_eq!(Client::new().get(&format!("{}/web", front.proxy.url)).text(), "web");
    assert_eq!(
        Client::new().put(&format!("{}/Echo", front.proxy.url), b"over HTTP/1.1").text(),
        "over HTTP/1.1"
    );
    eventually("a health check has arrived", || (servers[0].state.ended.load(SeqCst) > 2).then_some(()));
}

#[test]
fn command_line_names_grpc_servers() {
    let (server, dir) = (GrpcServer::start("a"), tempfile::tempdir().unwrap());
    let line = format!(
        "proxy --to grpc://{} --key header:x-room --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0",
        server.address
    );
    let proxy = wait_until_ready(Process::start(dir.path(), "proxy", &Vec::from_iter(line.split(' '))));
    eventually("a stream works", || Channel::open(&proxy.url)?.talk("r"));
}

#[test]
#[ignore = "needs Prometheus"]
fn alert_fires_for_refusing_grpc_codes_only() {
    for (code, alerts) in [("UNAUTHENTICATED", &["RingwayGrpcCallsRefused"][..]), ("NOT_FOUND", &[])] {
        let series = |code| serde_json::json!({ "series": format!("ringway_grpc_calls_total{{code=\"{code}\"}}"), "values": "0+60x60" });
        crate::support::alerts::assert_firing(&["OK", code].map(series), alerts);
    }
}
