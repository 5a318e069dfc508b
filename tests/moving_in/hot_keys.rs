//! docs/guide/hot-keys.md. The simulator checks the rules; these tests check the settings, the views and real threads.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use super::{Site, assert_refused, assert_route_refused, echoing};
use crate::support::plain::{Gate, Server, list, ok};
use crate::support::{TIMEOUT, addr_of, eventually, run};

impl Site {
    fn admin_page(&self, path: &str) -> String {
        self.client.get(&format!("{}{path}", self.proxy.admin)).text()
    }

    fn status_text(&self) -> String {
        String::from_utf8(run(&["status", "--admin", &self.proxy.admin]).stdout).unwrap()
    }

    fn begin_get(&self, target: &str) -> TcpStream {
        let mut stream = TcpStream::connect(addr_of(&self.proxy.url)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(format!("GET {target} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes()).unwrap();
        stream
    }

    fn wait_for_queue(&self, length: usize) {
        let is_gauge =
            |it: &str| it.starts_with("ringway_queue_waiting") && it.ends_with(&format!(" {length}"));
        eventually("requests wait", || self.admin_page("/metrics").lines().any(is_gauge).then_some(()));
    }
}

fn assert_is_served(stream: &mut TcpStream) {
    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
}

/// A backend whose requests with `slow` in their targets wait at the gate.
fn gated(name: &'static str, gate: &Gate) -> Server {
    let gate = gate.clone();
    let respond = move |request: &str| {
        if request.contains("slow") {
            gate.wait();
        }
        ok(name, "")
    };
    Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond))
}

#[test]
fn spread_key_shows_in_the_views_and_causes_no_warning() {
    let (servers, log) = (["a", "b", "c"].map(echoing), tempfile::NamedTempFile::new().unwrap());
    let lines = format!(
        "routes: [{{ key: {{ target: true }}, spread: true }}]\naccess_log: {{ to: {:?}, format: json }}",
        log.path()
    );
    let site = Site::in_front_of(&servers, &lines);
    assert_eq!(BTreeSet::from_iter((0..1_000).map(|_| site.server_of("/hot", &[]))).len(), 3);
    let delete =
        |_| super::name_in(&site.client.send("DELETE", &format!("{}/hot", site.proxy.url), &[], b""));
    assert_eq!(BTreeSet::from_iter((0..30).map(delete)).len(), 1);
    let status = site.status_text();
    assert!(status.contains("which is spread") && !status.contains("one key gets"), "{status}");
    assert!(!site.admin_page("/metrics").contains("ringway_hot_key_requests_ratio{"));
    eventually("the log names the pick", || fs::read_to_string(&log).unwrap().find(r#""pick":"spread""#));
}

#[test]
fn event_stream_that_its_request_does_not_announce_comes_from_the_owner() {
    const HEAD: &str =
        "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n";
    let servers = ["a", "b", "c"].map(|name| {
        let respond = move |request: &str| match request.contains("/events") {
            true => format!("{HEAD}1\r\n{name}\r\n"),
            false => ok(name, ""),
        };
        Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond))
    });
    let site =
        Site::in_front_of(&servers, "routes: [{ key: { query: k }, spread: true }]\nedge: { workers: 1 }");
    for room in 0..12 {
        let readers = Vec::from_iter((0..20 + room).map(|_| site.server_of(&format!("/?k={room}"), &[])));
        let lines = BufReader::new(site.begin_get(&format!("/events?k={room}"))).lines().map(Result::unwrap);
        let event = lines.skip_while(|line| !line.is_empty()).nth(2).unwrap();
        assert_eq!(event, readers[0], "{readers:?}");
    }
}

#[test]
fn upload_that_breaks_off_is_reset_at_a_backend_with_a_queue() {
    let backend = TcpListener::bind("127.0.0.1:0").unwrap();
    let site = Site::start(&format!(
        "backends: {{ list: {{ a: '{}' }}, queue: {{ open_max: 1 }} }}\nroutes: [{{ key: {{ target: true }} }}]\n",
        backend.local_addr().unwrap()
    ));
    for framing in [
        "content-length: 900\r\n\r\n",
        "content-length: 9000000\r\n\r\n",
        "transfer-encoding: chunked\r\n\r\n99\r\n",
    ] {
        let mut client = TcpStream::connect(addr_of(&site.proxy.url)).unwrap();
        client.write_all(format!("PUT /a HTTP/1.1\r\nhost: a\r\n{framing}half").as_bytes()).unwrap();
        // Health checks send nothing.
        let has_request = |stream: &TcpStream| matches!(stream.peek(&mut [0]), Ok(1));
        let mut upload = backend.incoming().map(Result::unwrap).find(has_request).unwrap();
        drop(client);
        let end = upload.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert_eq!(end, Err(ErrorKind::ConnectionReset), "{framing}");
    }
}

#[test]
fn keyless_requests_leave_the_queue_of_a_stuck_backend() {
    let gates = [Gate::default(), Gate::default()];
    let site_lines = "  queue: { open_max: 1, time: 1h }
routes: [{ key: { query: k }, without_key: any, timeouts: { total: 0s, head: 1h } }]";
    let servers = [gated("a", &gates[0]), gated("b", &gates[1])];
    let site = Site::in_front_of(&servers, &format!("{site_lines}\nedge: {{ workers: 1 }}"));
    let _open = [(); 2].map(|()| site.begin_get("/slow"));
    eventually("both backends are full", || gates.iter().all(|gate| gate.waiting() == 1).then_some(()));
    let waiting = [(); 4].map(|()| site.begin_get("/"));
    site.wait_for_queue(2);
    gates[0].open();
    for mut stream in waiting {
        assert_is_served(&mut stream);
    }
    gates[1].open();
}

#[test]
fn queue_limits_all_workers_names_the_loud_key_and_follows_reloads() {
    for (section, pool) in [("backends:", ""), ("pools:\n p:", "pool: p")] {
        let (gate, log) = (Gate::default(), tempfile::NamedTempFile::new().unwrap());
        let server = gated("a", &gate);
        let site = Site::start(&format!(
            "{section}\n  queue: {{ open_max: 2, waiting_max: 10, time: 1h }}\n  list:\n{}edge: {{ workers: 3 }}
routes: [{{ key: {{ query: k }}, timeouts: {{ total: 0s }}, {pool} }}]\naccess_log: {{ to: {:?}, format: json }}\n",
            list(&[&server]),
            log.path()
        ));
        let flood = Vec::from_iter((0..12).map(|_| site.begin_get("/slow?k=loud")));
        site.wait_for_queue(10);
        let explained = site.client.get(&format!("{}/v1/explain?key=loud", site.proxy.admin)).json();
        let finding = format!(
            "10 of 10 waiting requests had the key with the hash {}",
            explained["hash"].as_str().unwrap()
        );
        eventually(&finding, || {
            let refused = site.get("/?k=loud", &[]);
            assert!(refused.reason() == "queue_full" && refused.header("retry-after") == "1");
            Vec::from_iter(site.status_text().split_whitespace()).join(" ").find(&finding)
        });
        site.edit("open_max: 2", "open_max: 5");
        site.wait_for_queue(7);
        site.edit("queue:", "#");
        eventually("all requests are open", || (gate.waiting() == 12).then_some(()));
        gate.open();
        for mut stream in flood {
            assert_is_served(&mut stream);
        }
        eventually("the log has the wait", || fs::read_to_string(&log).unwrap().find(r#""queue_ms":"#));
    }
}

#[test]
fn full_backend_leaves_places_for_the_others_and_gets_no_keyless_request() {
    let gate = Gate::default();
    let servers = ["a", "b"].map(|name| gated(name, &gate));
    let site = Site::in_front_of(
        &servers,
        "  queue: { open_max: 1, time: 1h }\nedge: { workers: 1, concurrency_max: 16 }
routes: [{ key: { query: k }, without_key: any, timeouts: { total: 0s } }]",
    );
    let full = site.server_of("/?k=loud", &[]);
    let _flood = Vec::from_iter((0..8).map(|waiting| {
        let stream = site.begin_get("/slow?k=loud");
        (waiting > 0).then(|| site.wait_for_queue(waiting));
        stream
    }));
    assert_eq!(site.get("/?k=loud", &[]).reason(), "queue_full");
    assert!((0..20).all(|_| site.server_of("/", &[]) != full));
}

#[test]
fn spread_and_queue_are_refused_where_they_cannot_work() {
    for (route, words) in [
        ("key: { target: true }, spread: true, busy: {}", "together with `busy`"),
        ("key: [{ query: k }, { sticky_cookie: v }], spread: {}", "together with a sticky cookie"),
        ("key: { target: true }, spread: true, reads: any", "together with `reads: any`"),
        ("key: { target: true }, spread: { above: 110 }", "write 1.1"),
    ] {
        assert_route_refused(route, words);
    }
    let pool = |more, route| {
        format!("pools: {{ p: {{ list: ['127.0.0.1:1'], {more} }} }}\nroutes: [{{ pool: p, {route} }}]\n")
    };
    let spread = "key: { target: true }, spread: true";
    for (file, words) in [
        (
            format!("gossip: {{ seeds: ['127.0.0.1:1'] }}\nroutes: [{{ {spread} }}]"),
            "storage nodes serve only",
        ),
        (pool("", "spread: true"), "without a key"),
        (pool("queue: { time: 1s }", ""), "open_max"),
        (pool("queue: 8", ""), "queue: { open_max: 8 }"),
        (
            pool("queue: { open_max: 1 }, redis: { listen: '127.0.0.1:2' }", ""),
            "queue: has no effect beside `redis`",
        ),
    ] {
        assert_refused(&file, words);
    }
}
