//! docs/guide/recipes.md: long connections follow their key.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use super::{Site, echoing};
use crate::support::plain::{Server, list, ok};
use crate::support::{TIMEOUT, addr_of, eventually};

/// A server that opens WebSockets and endless event streams. Its responses have its name and the request.
fn room_server(name: &'static str, address: SocketAddr) -> Server {
    let respond = move |request: &str| match request.to_lowercase() {
        request if request.contains("upgrade: websocket") => format!(
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nAt: {name}\r\n\r\n"
        ),
        request if request.contains("/events") => format!(
            "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\nAt: {name}\r\n\r\n\
             3\r\n:\n\n\r\n"
        ),
        request if request.contains(&format!("/cut-{name}")) => "no HTTP\r\n\r\n".to_owned(),
        request if request.starts_with("ping") => "pong\n".to_owned(),
        request => ok(&format!("{name}\n{request}"), ""),
    };
    Server::answering(name, address, Arc::new(respond))
}

fn start(name: &'static str) -> Server {
    room_server(name, ([127, 0, 0, 1], 0).into())
}

/// A long connection.
struct Member {
    reader: BufReader<TcpStream>,
    server: String,
}

impl Member {
    /// Opens an event stream if the target has `/events`, and else a WebSocket.
    fn join(site: &Site, target: &str) -> Self {
        Self::join_with(site, target, "")
    }

    fn join_with(site: &Site, target: &str, lines: &str) -> Self {
        let mut stream = TcpStream::connect(addr_of(&site.proxy.url)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let upgrade = "Upgrade: websocket\r\nConnection: Upgrade";
        let fields = if target.contains("/events") { "Connection: close" } else { upgrade };
        stream
            .write_all(format!("GET {target} HTTP/1.1\r\nHost: a\r\n{lines}{fields}\r\n\r\n").as_bytes())
            .unwrap();
        let mut reader = BufReader::new(stream);
        let head: Vec<String> =
            reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        let server = head.iter().find_map(|line| Some(line.to_lowercase().strip_prefix("at: ")?.to_owned()));
        Self { reader, server: server.unwrap_or_else(|| panic!("{head:?}")) }
    }

    /// Whether the WebSocket still reaches its server.
    fn is_open(&mut self) -> bool {
        let (is_sent, mut line) = (self.reader.get_mut().write_all(b"ping\r\n\r\n").is_ok(), String::new());
        is_sent && self.reader.read_line(&mut line).is_ok() && line == "pong\n"
    }

    /// Returns what has arrived until then.
    fn wait_for_end(mut self) -> String {
        let mut rest = String::new();
        self.reader.read_to_string(&mut rest).unwrap();
        rest
    }
}

const ROUTE: &str = "{ match: { path: '/{room}/**' }, key: { path: room }";

#[test]
fn room_returns_from_the_backup_together_with_its_requests() {
    let (own, spare) = (start("own"), start("spare"));
    let site = Site::start(&format!(
        "backends:\n  failover: true\n  list:\n{}pools: {{ spare: ['{}'] }}\nroutes: [{ROUTE}, backup: spare }}]\n",
        list(&[&own]),
        spare.address
    ));
    let address = own.address;
    drop(own);
    let [socket, events] = ["/alto/ws", "/alto/events"].map(|target| Member::join(&site, target));
    assert_eq!([&socket.server, &events.server], ["spare", "spare"]);
    let _own = room_server("own", address);
    eventually("the room's requests return", || (site.server_of("/alto/score", &[]) == "own").then_some(()));
    socket.wait_for_end();
    assert!(events.wait_for_end().ends_with("0\r\n\r\n"), "an event stream ends in order");
    assert_eq!(Member::join(&site, "/alto/ws").server, "own");
}

#[test]
fn websocket_stays_on_the_route_that_its_headers_and_its_query_have_chosen() {
    let servers = ["a", "b", "c"].map(start);
    let pools: String = servers.iter().map(|it| format!("{}: ['{}'], ", it.name, it.address)).collect();
    let site = Site::start(&format!(
        "pools: {{ {pools} }}
routes:
  - {{ match: {{ headers: {{ Env: a }} }}, key: {{ query: room }}, pool: a }}
  - {{ match: {{ query: {{ b: true }} }}, key: {{ query: room }}, pool: b }}
  - {{ match: {{ path: /moves }}, pool: a, key: {{ query: room }} }}
  - {{ key: {{ query: room }}, pool: c }}\n"
    ));
    let mut members = [("/?room=1", "Env: a\r\n"), ("/?room=1&b", ""), ("/?room=1", "Env: c\r\n")]
        .map(|(target, lines)| Member::join_with(&site, target, lines));
    assert_eq!(members.each_ref().map(|member| &member.server), ["a", "b", "c"]);
    let moving = Member::join(&site, "/moves?room=2");
    site.edit("/moves }, pool: a", "/moves }, pool: b");
    moving.wait_for_end();
    assert!(members.iter_mut().all(Member::is_open));
}

#[test]
fn drain_moves_only_the_rooms_of_its_server_and_names_their_former_owner() {
    let servers = ["a", "b"].map(start);
    let site = Site::in_front_of(&servers, &format!("routes: [{ROUTE}, owner_headers: true }}]"));
    let room_at = |server| (0..).find(|room| site.server_of(&format!("/{room}/"), &[]) == server).unwrap();
    let [moving, staying] = ["a", "b"].map(room_at);
    let [leaver, mut stayer] = [moving, staying].map(|room| Member::join(&site, &format!("/{room}/ws")));
    let request_of = |room| {
        site.get(
            &format!("/{room}/"),
            &[("Ringway-Former-Owner", "forged"), ("Ringway.Former.Owner", "forged")],
        )
        .text()
    };
    assert!(request_of(moving).contains("ringway-partition: ") && !request_of(moving).contains("former"));

    let address = servers[0].address;
    site.edit(&format!("a: \"{address}\""), &format!("a: {{ address: '{address}', drain: true }}"));
    leaver.wait_for_end();
    let moved = request_of(moving);
    assert!(
        moved.starts_with("b\n") && moved.contains(&format!("ringway-former-owner: {address}\r\n")),
        "{moved}"
    );
    assert!(stayer.is_open() && !request_of(staying).contains("former"));
}

#[test]
fn connection_without_follow_key_ends_at_a_backend_that_is_down_and_silent() {
    let servers = ["a", "b"].map(start);
    let site = Site::in_front_of(&servers, &format!("routes: [{ROUTE}, follow_key: false }}]"));
    let room = (0..).find(|room| site.server_of(&format!("/{room}/"), &[]) == "a").unwrap();
    let [socket, events] = ["ws", "events"].map(|kind| Member::join(&site, &format!("/{room}/{kind}")));
    site.edit("  list:", "  health: { path: /cut-a }\n  list:");
    socket.wait_for_end();
    assert!(events.wait_for_end().ends_with("0\r\n\r\n"), "an event stream ends in order");
}

#[test]
fn connection_follows_its_row_in_a_table_with_and_without_follow_key() {
    [true, false].into_iter().for_each(follow_rows);
}

fn follow_rows(follow_key: bool) {
    let (one, two, dir) = (start("one"), start("two"), tempfile::tempdir().unwrap());
    let write_rows = |rows: &str| {
        fs::write(dir.path().join("new.csv"), format!("bass,one\nsoprano,two\nmezzo,two\n{rows}")).unwrap();
        fs::rename(dir.path().join("new.csv"), dir.path().join("rooms.csv")).unwrap();
    };
    write_rows("alto,one\ntenor,one\nsolo,one\n");
    let site = Site::start(&format!(
        "pools: {{ one: ['{}'], two: ['{}'] }}\ntables: {{ rooms: {{ file: {} }} }}\nroutes: [{ROUTE}, table: rooms, follow_key: {follow_key} }}]\n",
        one.address,
        two.address,
        dir.path().join("rooms.csv").display()
    ));
    let [changed, removed, held, mut kept] =
        ["/alto/ws", "/tenor/events", "/solo/ws", "/bass/ws"].map(|target| Member::join(&site, target));
    write_rows("alto,two\nsolo,hold\n");
    changed.wait_for_end();
    removed.wait_for_end();
    held.wait_for_end();
    assert_eq!(Member::join(&site, "/alto/ws").server, "two");
    assert!(kept.is_open());
}

#[test]
fn room_follows_its_route_to_another_pool_and_outlives_other_reloads() {
    let (one, two) = (start("one"), echoing("two"));
    let site = Site::start(&format!(
        "pools: {{ one: ['{}'], two: ['{}'] }}\nroutes: [{ROUTE}, pool: one }}, {{ match: {{ path: / }}, pool: two }}, {{ pool: one }}]\n",
        one.address, two.address
    ));
    let mut member = Member::join(&site, "/alto/ws");
    site.edit("routes: [", "routes: [{ match: { path: /new }, answer: { body: new } }, ");
    assert!(member.is_open());
    site.edit("room }, pool: one", "room }, pool: two");
    member.wait_for_end();
}

#[test]
fn connection_ends_if_a_reload_gives_it_another_key() {
    let servers = ["a", "b"].map(start);
    let site = Site::in_front_of(&servers, &format!("routes: [{ROUTE} }}]"));
    let [upper, mut lower] = ["/Alto/ws", "/bass/ws"].map(|target| Member::join(&site, target));
    site.edit("path: room }", "path: room, lower: true }");
    upper.wait_for_end();
    assert!(lower.is_open());
}

#[test]
fn room_ends_when_another_server_gets_its_requests() {
    let servers = ["a", "b"].map(start);
    let site = Site::in_front_of(&servers, &format!("routes: [{ROUTE} }}]"));
    let member = Member::join(&site, "/alto/ws");
    let mut numbers = 0..;
    eventually("the room's server counts as silent", || {
        let server = site.get(&format!("/alto/cut-{}-{}", member.server, numbers.next()?), &[]);
        (server.status == 200).then_some(())
    });
    member.wait_for_end();
}

#[test]
fn room_whose_owner_is_down_names_it_as_the_former_owner() {
    let mut servers = Vec::from(["a", "b"].map(start));
    let site = Site::in_front_of(&servers, &format!("routes: [{ROUTE}, owner_headers: true }}]"));
    let name = site.server_of("/alto/", &[]);
    let address = servers.remove(usize::from(name == "b")).address;
    let _member = Member::join(&site, "/alto/ws");
    site.wait_until_down(&name);
    assert!(site.get("/alto/", &[]).text().contains(&format!("ringway-former-owner: {address}\r\n")));
}

#[test]
fn connections_end_when_a_reload_gives_their_route_rooms_or_their_pool_another_hash() {
    let servers = ["a", "b"].map(start);
    for (key, before, after) in [
        ("key: { sticky_cookie: v }, ", "sticky_cookie: v", "query: r"),
        ("", "pool: p", "pool: p, key: { query: r }"),
        ("key: { query: r }, ", "{ query: r }", "[{ header: R }, { query: r }]"),
        ("match: { path: '/{a}/**' }, key: { join: [{ host: true }, { path: a }] }, ", "/{a}/**", "/{b}/{a}"),
        ("key: { query: r }, ", "hash_seed: 1", "hash_seed: 2"),
        ("key: { client: true }, ", "hash_seed: 1", "hash_seed: 2"),
    ] {
        let list = list(&servers.each_ref());
        let site = Site::start(&format!(
            "pools:\n p:\n  failover: true\n  hash_seed: 1\n  list:\n{list}routes: [{{ {key}pool: p }}]\n"
        ));
        let member = Member::join(&site, "/ws/1?r=1");
        site.edit(before, after);
        member.wait_for_end();
    }
}

#[test]
fn client_that_accepts_any_read_joins_the_same_room() {
    let servers = ["a", "b", "c"].map(start);
    let site = Site::in_front_of(&servers, &format!("routes: [{ROUTE} }}]"));
    let owner = site.server_of("/alto/", &[]);
    (0..20).for_each(|_| {
        assert_eq!(Member::join_with(&site, "/alto/ws", "Ringway-Reads: any\r\n").server, owner)
    });
}
