//! docs/guide/recipes.md.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use super::{Site, block, replaced, with_servers};
use crate::support::plain::{Gate, Server, ok};
use crate::support::{TIMEOUT, addr_of, eventually, run_ok};

const NAMES: [&str; 4] = ["m1", "m2", "m3", "m4"];

/// Four servers. A request for `?slow` waits at the gate, and one for `?stream` gets an answer that never ends.
struct Models {
    servers: Vec<Server>,
    gate: Gate,
    /// The server of each slow request.
    slow: Arc<Mutex<Vec<&'static str>>>,
}

impl Models {
    fn start() -> Self {
        let (gate, slow) = (Gate::default(), Arc::<Mutex<Vec<_>>>::default());
        let server = |name: &'static str| {
            let (gate, slow) = (gate.clone(), Arc::clone(&slow));
            let respond = move |request: &str| {
                if request.contains("?slow") {
                    slow.lock().unwrap().push(name);
                    gate.wait();
                }
                match request.contains("?stream") {
                    true => format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\n{name}!\r\n"),
                    false => ok(name, ""),
                }
            };
            Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond))
        };
        Self { servers: NAMES.map(server).into(), gate, slow }
    }

    fn file(&self) -> String {
        with_servers(&block("guide/recipes.md#Model servers and bounded load", "yaml"), 8000, &self.servers)
            + "edge: { workers: 4 }\n"
    }

    /// Sends slow requests at once, and waits until all have arrived. Returns their number at each server.
    fn hold(&self, site: &Site, talks: impl Iterator<Item = String>) -> (Vec<TcpStream>, [usize; 4]) {
        let before = self.gate.waiting();
        let open: Vec<_> = talks.map(|talk| begin(site, "slow", &talk)).collect();
        eventually("all requests wait", || (self.gate.waiting() == before + open.len()).then_some(()));
        let slow = self.slow.lock().unwrap();
        (open, NAMES.map(|name| slow.iter().filter(|server| **server == name).count()))
    }
}

fn begin(site: &Site, query: &str, talk: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr_of(&site.proxy.url)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
        .write_all(
            format!("GET /v1/answer?{query} HTTP/1.1\r\nHost: a\r\nX-Session-ID: {talk}\r\n\r\n").as_bytes(),
        )
        .unwrap();
    stream
}

/// Opens a stream, and reads its first piece. Returns its server.
fn open_stream(site: &Site, talk: &str) -> (TcpStream, String) {
    let (mut stream, mut text, mut byte) = (begin(site, "stream", talk), String::new(), [0]);
    while byte != *b"!" {
        stream.read_exact(&mut byte).unwrap();
        text.push(byte[0].into());
    }
    (stream, text[text.len() - 3..text.len() - 1].to_owned())
}

fn server_of(site: &Site, talk: &str) -> String {
    site.server_of("/v1/answer", &[("X-Session-ID", talk)])
}

fn servers_of(site: &Site, prefix: &str) -> Vec<String> {
    (0..40).map(|number| server_of(site, &format!("{prefix}{number}"))).collect()
}

#[test]
fn new_talks_avoid_a_busy_server_and_stay_where_they_went() {
    let models = Models::start();
    let (site, other_proxy) = (Site::start(&models.file()), Site::start(&models.file()));
    let busy = server_of(&site, "long");
    assert!((0..20).all(|_| server_of(&site, "long") == busy));
    assert_eq!(servers_of(&site, "quiet"), servers_of(&other_proxy, "quiet"));

    let (open, counts) = models.hold(&site, std::iter::repeat_n("long".to_owned(), 10));
    assert!(counts.contains(&10), "a known talk stays: {counts:?}");
    let (during, owners) = (servers_of(&site, "new"), servers_of(&other_proxy, "new"));
    assert!(!during.contains(&busy) && owners.contains(&busy), "{during:?}");
    assert!(during.iter().zip(&owners).all(|(chosen, owner)| chosen == owner || *owner == busy));

    models.gate.open();
    open.into_iter().for_each(|mut stream| stream.read_exact(&mut [0]).unwrap());
    let file = site.dir.path().join("proxy.yaml");
    std::fs::write(&file, replaced(&std::fs::read_to_string(&file).unwrap(), &[("2m", "3m")])).unwrap();
    run_ok(&["reload", "--admin", &site.proxy.admin]);
    assert_eq!(servers_of(&site, "new"), during);
    assert_eq!(servers_of(&site, "later"), servers_of(&other_proxy, "later"));
}

#[test]
fn talk_that_is_forgotten_returns_to_its_owner() {
    let models = Models::start();
    let site = Site::start(&replaced(&models.file(), &[("remember: 10m", "remember: 1ms")]));
    let (stream, owner) = open_stream(&site, "talk");
    eventually("the talk avoids the server of its own stream", || {
        (server_of(&site, "talk") != owner).then_some(())
    });
    drop(stream);
    eventually("the talk returns", || (server_of(&site, "talk") == owner).then_some(()));
}

#[test]
fn no_server_gets_more_than_its_limit_of_100_new_talks_or_requests_without_a_key() {
    for (has_keys, limit) in [(true, 31), (false, 25)] {
        let models = Models::start();
        let site = Site::start(&models.file());
        // All these keys have one owner.
        let plain = Site::start(&replaced(&models.file(), &[("busy: { above: 1.25, remember: 10m }", "")]));
        let talks = (0..).map(|number| format!("t{number}")).filter(|talk| server_of(&plain, talk) == "m1");
        let talks: Vec<_> = if has_keys { talks.take(100).collect() } else { vec![String::new(); 100] };
        let (_open, counts) = models.hold(&site, talks.into_iter());
        assert_eq!(counts.into_iter().max(), Some(limit), "{counts:?}");
        models.gate.open();
    }
}

#[test]
fn stream_of_a_dead_server_breaks_off_and_its_talk_goes_to_one_other_server() {
    let mut models = Models::start();
    let site = Site::start(&models.file());
    let (mut stream, first) = open_stream(&site, "talk");
    models.servers.retain(|server| server.name != first);
    let mut rest = Vec::new();
    let _ = stream.read_to_end(&mut rest);
    assert!(!rest.ends_with(b"0\r\n\r\n"), "the answer must not look complete");
    let next: BTreeSet<_> = (0..10).map(|_| server_of(&site, "talk")).collect();
    assert!(next.len() == 1 && !next.contains(&first), "{next:?}");
}
