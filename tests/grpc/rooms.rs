//! Streams follow their keys.

use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Mutex, RwLock};

use super::peers::{Call, Channel, GrpcServer};
use super::{BY_ROOM, Front, HTTP2, list};
use crate::support::etcd::Etcd;
use crate::support::relay::Relay;
use crate::support::{Answer, Client, Finally, eventually};

#[test]
fn streams_and_watches_follow_their_row_and_responses_to_complete_writes_stay() {
    let (servers, table) = (["a", "b"].map(GrpcServer::start), tempfile::tempdir().unwrap());
    let table = table.path().join("rooms.csv");
    fs::write(&table, "key,pool\nr,a\nother,a\n").unwrap();
    let route = "key: { header: x-room }, table: rooms";
    let front = Front::with_file(&format!(
        "{HTTP2}\npools: {{ a: ['{}'], b: ['{}'] }}\ntables: {{ rooms: {{ file: {} }} }}\n\
         routes: [{{ match: {{ path: /test.Rooms/read/Watch }}, access: read, {route} }}, {{ {route} }}]\n",
        servers[0].address,
        servers[1].address,
        table.display()
    ));
    let [mut talk, mut other] = ["r", "other"].map(|room| front.channel.talk(room).unwrap());
    let [mut read, mut write] = ["read/Watch", "Watch"].map(|method| front.channel.send(method, "r", &[]));
    let mut completed_later = front.channel.begin("Watch", "r", &[]).unwrap();
    assert_eq!([&mut read, &mut write, &mut completed_later].map(|call| call.field("x-server")), ["a"; 3]);
    let mut completed_later = completed_later.end_with(b"bye");
    assert!(other.echoes(b"behind that end"));

    fs::write(&table, "key,pool\nr,b\nother,a\n").unwrap();
    assert_eq!([talk.status(), read.status()], ["14 moved"; 2]);
    assert_eq!(front.channel.talk("r").unwrap().field("x-server"), "b");
    assert!(other.echoes(b"still here"));
    servers[0].state.release.send_replace(true);
    assert_eq!([write.status(), completed_later.status()], ["0"; 2]);
    assert_eq!(front.metric(&["ringway_requests_total", "5xx"]), 0, "a move is no failure");
}

#[test]
fn stream_leaves_a_drained_server() {
    let servers = ["a", "b"].map(GrpcServer::start);
    let file = tempfile::NamedTempFile::with_suffix(".yaml").unwrap();
    let drain = |name| {
        let entry = |it: &GrpcServer| {
            format!("{}: {{ address: '{}', drain: {} }}\n", it.name, it.address, it.name == name)
        };
        fs::write(&file, servers.each_ref().map(entry).concat()).unwrap();
    };
    drain("b");
    let front = Front::with_file(&format!(
        "backends: {{ file: {}, failover: true }}\n{HTTP2}\n{BY_ROOM}\n",
        file.path().display()
    ));
    let mut talk = front.channel.talk("r").unwrap();
    drain("a");
    assert_eq!(talk.status(), "14 moved");
}

/// A proxy whose table in etcd has the row `r`.
struct MovableRow {
    front: Front,
    _target: GrpcServer,
    _etcd: Etcd,
    _dir: tempfile::TempDir,
}

impl MovableRow {
    fn at(server: SocketAddr) -> Self {
        let (target, dir) = (GrpcServer::start("b"), tempfile::tempdir().unwrap());
        let mut etcd = Etcd::new(dir.path());
        etcd.change(&[("/rooms/r".to_owned(), Some("a".to_owned()))]);
        let front = Front::with_file(&format!(
            "{HTTP2}\npools: {{ a: ['{server}'], b: ['{}'] }}\nroutes: [{{ key: {{ header: x-room }}, table: rooms }}]\n\
             tables: {{ rooms: {{ etcd: {{ endpoints: ['{}'], prefix: /rooms/ }} }} }}\nhold: {{ time: 10m }}\n",
            target.address, etcd.url
        ));
        Self { front, _target: target, _etcd: etcd, _dir: dir }
    }

    fn hold(&self, time: &str) -> Answer {
        let url = format!(
            "{}/v1/tables/rooms/hold?key=r&to=b&mover=for-{time}&hold_max={time}",
            self.front.proxy.admin
        );
        Client::new().send("POST", &url, &[("ringway-admin", "1")], b"")
    }

    fn wait_for_refusal(&self, write_count: usize) {
        eventually("the move names the writes", || {
            let refusal = self.hold("1s");
            assert_eq!(refusal.status, 409);
            refusal.text().contains(&format!("lost their client: {write_count})")).then_some(())
        });
    }
}

#[test]
#[ignore = "needs etcd"]
fn move_waits_for_the_writes_on_a_connection_that_has_timed_out() {
    let server = GrpcServer::start("a");
    let relay = Relay::start(server.address);
    let row = MovableRow::at(relay.address);
    let channel = &row.front.channel;
    let (mut talk, _) = eventually("the row is known", || channel.talk("r"));
    let mut writes = ["Wait", "Watch"].map(|method| channel.send(method, "r", &[]));
    assert_eq!(writes[1].field("x-server"), "a");
    let mut plain = channel.send("Watch", "r", &[("content-type", "text/plain")]);
    assert_eq!(plain.field("x-server"), "a");
    assert!(talk.echoes(b"the last bytes"));
    relay.freeze();
    assert_eq!(channel.begin("Talk", "r", &[("grpc-timeout", "3S")]).unwrap().status(), "4 deadline");
    assert!(writes.iter_mut().all(|write| write.status() == "14 upstream_reset"));
    row.wait_for_refusal(3);
}

#[test]
#[ignore = "needs etcd"]
fn move_waits_for_a_write_whose_client_has_left_and_ends_streams() {
    for method in ["Wait", "Watch"] {
        let server = GrpcServer::start("a");
        let (row, state) = (MovableRow::at(server.address), &server.state);
        let front = &row.front;
        let (mut talk, _) = eventually("the row is known", || front.channel.talk("r"));
        assert_eq!(front.channel.send("Echo", "r", &[("grpc-timeout", "1H")]).field("x-timeout"), "none");
        let mut unread = front.channel.begin("Flood", "r", &[]).unwrap();
        assert_eq!(unread.field("x-server"), "a");
        let write = front.channel.send(method, "r", &[]);
        eventually("the write has arrived", || (state.began.load(SeqCst) == 4).then_some(()));
        assert!(talk.echoes(b"behind the head of the write"));
        drop(write);
        row.wait_for_refusal(1);
        assert_eq!(talk.status(), "14 moved");
        state.release.send_replace(true);
        eventually("the row is held", || (row.hold("5m").status == 200).then_some(()));
        assert_eq!(unread.status(), "14 moved");
        assert_eq!(front.channel.send("Echo", "r", &[("grpc-timeout", "50m")]).status(), "4 deadline");
    }
}

/// Clients that use the other proxy while one takes no calls.
struct Clients {
    channels: RwLock<[Channel; 2]>,
    calls: AtomicUsize,
    /// Two members of each room.
    members: Mutex<Vec<Option<Call>>>,
}

impl Clients {
    fn channels(&self, first: usize) -> [Channel; 2] {
        [first, first + 1].map(|at| self.channels.read().unwrap()[at % 2].clone())
    }

    fn call(&self) {
        let number = self.calls.fetch_add(1, SeqCst);
        let send = |channel: &Channel| {
            let mut call = channel.begin("Echo", &format!("room-{}", number % 97), &[])?.end_with(b"hello");
            (!call.is_refused()).then_some(call)
        };
        assert_eq!(self.channels(number).iter().find_map(send).unwrap().status(), "0", "call {number}");
    }

    /// Connects the members again whose streams have ended. Returns the server of each.
    fn servers(&self) -> Vec<Option<String>> {
        let server = |(number, member): (usize, &mut Option<Call>)| {
            if !member.as_mut().is_some_and(|call| call.echoes(b"there?")) {
                *member =
                    self.channels(number).iter().find_map(|it| it.talk(&format!("room-{}", number / 2)));
            }
            member.as_mut().map(|call| call.field("x-server"))
        };
        self.members.lock().unwrap().iter_mut().enumerate().map(server).collect()
    }

    fn wait_for_calls(&self, count: usize) {
        let end = self.calls.load(SeqCst) + count;
        eventually("the calls go on", || (self.calls.load(SeqCst) >= end).then_some(()));
    }
}

#[test]
fn rolling_restarts_fail_no_unary_call_and_leave_each_room_at_one_server() {
    let mut servers = ["a", "b", "c"].map(GrpcServer::start);
    // A proxy that did not end its streams would outlast the test.
    let edge = "edge: { accept_grace: 0s, drain_time: 10m }";
    let file = format!("backends: {{ failover: true, {} }}\n{HTTP2}\n{BY_ROOM}\n{edge}\n", list(&servers));
    let mut fronts = [(); 2].map(|()| Front::with_file(&file));
    let clients = Clients {
        channels: RwLock::new(fronts.each_ref().map(|front| front.channel.clone())),
        calls: AtomicUsize::new(0),
        members: Mutex::new((0..100).map(|_| None).collect()),
    };
    let (owners, is_over) = (clients.servers(), AtomicBool::new(false));
    assert!(owners.chunks(2).all(|room| room[0].is_some() && room[0] == room[1]));
    let settle = || {
        clients.wait_for_calls(1_250);
        eventually("each room is at its owner", || (clients.servers() == owners).then_some(()));
    };
    std::thread::scope(|scope| {
        let _finally = Finally(&is_over);
        for _ in 0..4 {
            scope.spawn(|| {
                while !is_over.load(SeqCst) {
                    clients.call();
                    #[expect(clippy::disallowed_methods, reason = "paces the load")]
                    std::thread::sleep(std::time::Duration::from_millis(5));
                }
            });
        }
        for server in &mut servers {
            server.stop();
            assert_ne!(clients.servers(), owners);
            clients.wait_for_calls(1_250);
            server.start_again();
            settle();
        }
        for (at, front) in fronts.iter_mut().enumerate() {
            front.proxy.process.signal("TERM");
            assert!(front.proxy.process.wait().success());
            *front = Front::with_file(&file);
            clients.channels.write().unwrap()[at] = front.channel.clone();
            settle();
        }
    });
    eprintln!("{} unary calls, 0 failed; 100 streams are at their owners", clients.calls.load(SeqCst));
}
