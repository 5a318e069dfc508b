//! Backends that refuse calls, die, or break the protocol.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use super::peers::{Channel, GrpcServer, sleep};
use super::{BY_ROOM, Front, HTTP2, list};
use crate::support::plain::Server;
use crate::support::relay::Relay;
use crate::support::{Client, addr_of, eventually};

const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// A field block with `:status: 200` and `grpc-status: 0`.
const SUCCESS: &[u8] = b"\x88\0\x0bgrpc-status\x010";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn go_away(last_stream: u32, code: u32) -> Vec<u8> {
    frame(GOAWAY, 0, 0, &[last_stream.to_be_bytes(), code.to_be_bytes()].concat())
}

/// What a server does in place of its response to the first call.
#[derive(Clone, Copy)]
enum Fault {
    Sends(fn(u32) -> Vec<u8>),
    SendsAndCloses(fn(u32) -> Vec<u8>),
    /// Nothing more comes from this connection.
    Silence,
    /// The server responds at each head, and pings. The reply to the ping counts like a whole request.
    RespondsFirst {
        has_body: bool,
        refuses_rest: bool,
    },
}

/// Returns a proxy in front of such a server, and the number of requests that have arrived whole.
fn faulty(fault: Fault) -> (Front, Arc<AtomicUsize>) {
    let (listener, arrived) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(AtomicUsize::new(0)));
    let (address, count) = (listener.local_addr().unwrap(), Arc::clone(&arrived));
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let count = Arc::clone(&count);
            std::thread::spawn(move || converse(socket, fault, &count));
        }
    });
    (in_front_of(address, HTTP2), arrived)
}

fn in_front_of(address: SocketAddr, upstream: &str) -> Front {
    Front::with_file(&format!("backends: {{ list: {{ a: '{address}' }} }}\n{upstream}\n{BY_ROOM}\n"))
}

fn converse(mut socket: TcpStream, fault: Fault, count: &AtomicUsize) -> std::io::Result<u64> {
    // Windows of 1 MiB.
    socket
        .write_all(&[frame(SETTINGS, 0, 0, &[0, 4, 0, 16, 0, 0]), frame(8, 0, 0, &[0, 16, 0, 0])].concat())?;
    socket.read_exact(&mut [0; 24])?;
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head)?;
        let [_, high, low, kind, flags, stream @ ..] = head;
        socket.read_exact(&mut vec![0; u16::from_be_bytes([high, low]).into()])?;
        let stream = u32::from_be_bytes(stream);
        match fault {
            _ if kind == SETTINGS && flags == 0 => socket.write_all(&frame(SETTINGS, 1, 0, b""))?,
            Fault::RespondsFirst { has_body, refuses_rest } if kind == HEADERS => {
                let head = frame(HEADERS, END_HEADERS | u8::from(!has_body), stream, b"\x88");
                let body = frame(0, END_STREAM, stream, b"ok").repeat(has_body.into());
                let last =
                    if refuses_rest { frame(RESET, 0, stream, &[0; 4]) } else { frame(PING, 0, 0, &[0; 8]) };
                socket.write_all(&[head, body, last].concat())?;
            }
            Fault::RespondsFirst { .. } => {
                _ = count.fetch_add(usize::from(kind != SETTINGS && flags == 1), SeqCst)
            }
            _ if kind > HEADERS || flags & END_STREAM == 0 => {}
            _ if count.fetch_add(1, SeqCst) > 0 => {
                socket.write_all(&frame(HEADERS, END_HEADERS | END_STREAM, stream, SUCCESS))?
            }
            Fault::Sends(frames) => socket.write_all(&frames(stream))?,
            Fault::SendsAndCloses(frames) => {
                socket.write_all(&frames(stream)).and_then(|()| socket.shutdown(Shutdown::Write))?
            }
            Fault::Silence => return std::io::copy(&mut socket, &mut std::io::sink()),
        }
    }
}

const REFUSAL: Fault = Fault::Sends(|id| frame(RESET, 0, id, &[0, 0, 0, 7]));

#[test]
fn call_is_repeated_only_if_its_server_has_not_processed_it() {
    use Fault::{Sends, SendsAndCloses};
    const LOST: &str = "14 upstream_reset";
    const BROKEN: &str = "13 upstream_protocol";
    fn after_head(id: u32, more: &[u8]) -> Vec<u8> {
        [&frame(HEADERS, END_HEADERS, id, b"\x88"), more].concat()
    }
    for (what, fault, status, copies) in [
        ("REFUSED_STREAM", REFUSAL, "0", 2),
        ("GOAWAY below the call", Sends(|_| go_away(0, 0)), "0", 2),
        ("GOAWAY with the call", SendsAndCloses(|id| go_away(id, 0)), LOST, 1),
        ("the same with an error", SendsAndCloses(|id| go_away(id, 2)), LOST, 1),
        ("an end without a word", SendsAndCloses(|_| Vec::new()), LOST, 1),
        ("a reset with NO_ERROR", Sends(|id| frame(RESET, 0, id, &[0; 4])), BROKEN, 1),
        (
            "REFUSED_STREAM after a head",
            Sends(|id| after_head(id, &frame(RESET, 0, id, &[0, 0, 0, 7]))),
            "14 upstream_protocol",
            1,
        ),
        ("CANCEL", Sends(|id| frame(RESET, 0, id, &[0, 0, 0, 8])), "1 upstream_protocol", 1),
        ("ENHANCE_YOUR_CALM", Sends(|id| frame(RESET, 0, id, &[0, 0, 0, 11])), "8 upstream_protocol", 1),
        ("INADEQUATE_SECURITY", Sends(|id| frame(RESET, 0, id, &[0, 0, 0, 12])), "7 upstream_protocol", 1),
        ("no status", Sends(|id| after_head(id, &frame(0, END_STREAM, id, b""))), "2 upstream_protocol", 1),
        ("a broken frame", Sends(|id| frame(SETTINGS, 0, id, b"x")), LOST, 1),
        (
            "endless interim responses",
            Sends(|id| frame(HEADERS, END_HEADERS, id, b"\x08\x03100").repeat(100)),
            BROKEN,
            1,
        ),
        (
            "an endless head",
            Sends(|id| {
                [frame(HEADERS, 0, id, b"\x88"), frame(CONTINUATION, 0, id, b"\x90").repeat(100)].concat()
            }),
            LOST,
            1,
        ),
    ] {
        let (front, arrived) = faulty(fault);
        assert_eq!(
            (front.channel.send("Echo", "r", &[]).status().as_str(), arrived.load(SeqCst)),
            (status, copies),
            "{what}"
        );
        assert_eq!(front.channel.send("Echo", "r", &[]).status(), "0", "after {what}");
    }
}

#[test]
fn response_with_another_http_status_counts_as_its_client_reads_it() {
    const ALL: u8 = END_HEADERS | END_STREAM;
    for (fault, code, class) in [
        (
            Fault::Sends(|id| frame(HEADERS, ALL, id, b"\x08\x03415\0\x0bgrpc-status\x013")),
            "INVALID_ARGUMENT",
            "4xx",
        ),
        (Fault::Sends(|id| frame(HEADERS, ALL, id, b"\x08\x03302")), "UNKNOWN", "5xx"),
        (Fault::Sends(|id| frame(HEADERS, ALL, id, b"\x08\x03503")), "UNAVAILABLE", "5xx"),
    ] {
        let (front, _) = faulty(fault);
        front.channel.send("Echo", "r", &[]).status();
        assert_eq!(
            [front.metric(&[code]), front.metric(&["ringway_requests_total", class])],
            [1, 1],
            "{code}"
        );
    }
}

#[test]
fn refused_call_above_replay_bytes_fails_and_is_not_sent_in_part() {
    let (front, arrived) = faulty(REFUSAL);
    let status = front.channel.begin("Echo", "r", &[]).unwrap().end_with(&vec![0; 100_000]).status();
    assert_eq!((status.as_str(), arrived.load(SeqCst)), ("14 upstream_protocol", 1));
}

#[test]
fn upload_arrives_whole_at_a_server_that_responds_first() {
    for (has_body, refuses_rest) in [(false, false), (true, false), (false, true)] {
        let (front, arrived) = faulty(Fault::RespondsFirst { has_body, refuses_rest });
        let mut client = TcpStream::connect(addr_of(&front.proxy.url)).unwrap();
        client
            .write_all(b"PUT / HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: 200000\r\n\r\n")
            .unwrap();
        client.write_all(&vec![0; 100_000]).unwrap();
        if !refuses_rest {
            eventually("the proxy has the response", || (arrived.load(SeqCst) == 1).then_some(()));
            client.write_all(&vec![0; 100_000]).unwrap();
            eventually("the server has the body", || (arrived.load(SeqCst) == 2).then_some(()));
        }
        let mut status = [0; 12];
        client.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }
}

#[test]
fn silent_connection_is_replaced_and_its_calls_end() {
    let (front, arrived) = faulty(Fault::Silence);
    let mut patient = front.channel.send("Echo", "r", &[]);
    eventually("the call has arrived", || (arrived.load(SeqCst) == 1).then_some(()));
    let impatient = || front.channel.send("Echo", "r", &[("grpc-timeout", "500m")]).status();
    eventually("a new connection is used", || (impatient() == "0").then_some(()));
    assert_eq!(patient.status(), "14 upstream_reset");
}

#[test]
fn streams_that_cross_an_idle_timeout_last_until_the_proxy_stops() {
    let server = GrpcServer::start("a");
    let front = in_front_of(server.address, &format!("{HTTP2}\nedge: {{ idle_timeout: 2s }}"));
    let relay = Relay::start(addr_of(&front.proxy.url));
    let (mut talks, _) = eventually("streams arrive before the final GOAWAY", || {
        let channel = Channel::open(&format!("http://{}", relay.address))?;
        let pause = relay.pause();
        let mut talks = (0..20).map(|_| channel.begin("Talk", "r", &[])).collect::<Option<Vec<_>>>()?;
        sleep(Duration::from_millis(2_300));
        drop(pause);
        talks.iter_mut().all(|talk| talk.echoes(b"first")).then_some(talks)
    });
    sleep(Duration::from_secs(5));
    assert!(talks.iter_mut().all(|talk| talk.echoes(b"second")));
    front.proxy.process.signal("TERM");
    talks.iter_mut().for_each(|talk| assert_eq!(talk.status(), "14 moved"));
}

#[test]
fn calls_with_short_deadlines_leave_a_server_that_completes_no_handshake() {
    let (frozen, server) = (TcpListener::bind("127.0.0.1:0").unwrap(), GrpcServer::start("b"));
    let list = format!(
        "list: {{ a: '{}', b: '{}' }}, health: {{ check: none }}",
        frozen.local_addr().unwrap(),
        server.address
    );
    let front = Front::with_file(&format!(
        "backends: {{ failover: true, {list} }}\nupstream: {{ protocol: http2 }}\noutlier: {{ failures: 1000 }}\n{BY_ROOM}\n"
    ));
    let call =
        |room: u32| front.channel.send("Echo", &room.to_string(), &[("grpc-timeout", "300m")]).status();
    eventually("the other server responds to all", || (0..20).all(|room| call(room) == "0").then_some(()));
    assert!(front.metric(&["upstream_failures_total{node=\"a\""]) > 0);
}

#[test]
fn lost_connection_ends_its_calls_as_unavailable_and_is_one_failure_of_its_server() {
    let servers = [GrpcServer::start("a")];
    let front = Front::of(&servers);
    let mut calls: Vec<_> = (0..10)
        .flat_map(|_| [front.channel.send("Wait", "r", &[]), front.channel.talk("r").unwrap()])
        .collect();
    drop(servers);
    assert!(calls.iter_mut().all(|call| call.status() == "14 upstream_reset"));
    assert_eq!(
        [front.metric(&["ringway_requests_total", "5xx"]), front.metric(&["ejections_total"])],
        [20, 0]
    );
}

#[test]
fn server_of_the_other_protocol_gets_a_message_with_the_setting() {
    let (web, servers) = (Server::start("web"), [GrpcServer::start("a")]);
    for front in [
        in_front_of(web.address, HTTP2),
        Front::with_file(&format!("backends: {{ failover: true, {} }}\n{BY_ROOM}\n", list(&servers))),
    ] {
        eventually("the response names it", || {
            Client::new().get(&front.proxy.url).text().contains("`upstream.protocol").then_some(())
        });
        front.wait_for_status("`upstream.protocol", || {
            assert!(front.channel.send("Echo", "r", &[]).status().starts_with("14 "))
        });
    }
}
