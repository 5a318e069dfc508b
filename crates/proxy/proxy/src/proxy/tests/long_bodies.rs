//! Long bodies over real sockets, because the simulator's sockets cannot splice.
//!
//! A body with a length is spliced, and a chunked one is copied. Each trouble must end alike for both.

use std::io::{self, BufRead as _, BufReader};
use std::net::Shutdown;
use std::thread;

use ringway_base::Rng;
use socket2::SockRef;

use super::*;

/// More than all socket buffers between a sender and its receiver hold.
const ENDLESS: usize = 1 << 30;
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
const SPLICED: &str = "ringway_upstream_spliced_bytes_total";
const GET: &str = "GET /kv/a HTTP/1.1\r\nhost: h\r\n";
const PUT: &str = "PUT /kv/a HTTP/1.1\r\nhost: h\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Framing {
    Length,
    Chunked,
}

const FRAMINGS: [Framing; 2] = [Framing::Length, Framing::Chunked];

/// How a sender stops inside its body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Break {
    Close,
    Reset,
    Stall,
}

/// One end of a connection to the proxy.
struct End(BufReader<TcpStream>);

impl End {
    fn new(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        Self(BufReader::new(stream))
    }

    fn client(proxy: &Proxy) -> Self {
        Self::new(TcpStream::connect(proxy.addr()).unwrap())
    }

    fn backend(listener: &TcpListener) -> Self {
        Self::new(listener.accept().unwrap().0)
    }

    /// Takes the connection to the backend on which the next request arrives: an idle one, or a new one.
    fn with_next_request(listener: &TcpListener, idle: &mut Vec<Self>) -> Self {
        listener.set_nonblocking(true).unwrap();
        loop {
            idle.extend(listener.accept().ok().map(|(stream, _)| Self::new(stream)));
            if let Some(at) = idle.iter().position(Self::has_input) {
                return idle.swap_remove(at);
            }
            thread::yield_now();
        }
    }

    fn has_input(&self) -> bool {
        self.socket().set_nonblocking(true).unwrap();
        let peeked = self.socket().peek(&mut [0]);
        self.socket().set_nonblocking(false).unwrap();
        peeked.is_ok_and(|bytes| bytes > 0)
    }

    fn socket(&self) -> &TcpStream {
        self.0.get_ref()
    }

    fn send(&self, bytes: &[u8]) {
        self.socket().write_all(bytes).unwrap();
    }

    /// Sends a body until the connection fails or the write times out.
    fn flood(&self, start: &str, framing: Framing) -> io::ErrorKind {
        self.send(&message(start, framing, ENDLESS, b""));
        let filler = vec![b'!'; 1 << 20];
        (0..ENDLESS / filler.len()).find_map(|_| self.socket().write_all(&filler).err()).unwrap().kind()
    }

    /// Reads a message. Returns its body, or the part that arrived before the connection ended.
    fn receive(&mut self) -> Result<Vec<u8>, Vec<u8>> {
        let (head, mut body) = (read_head(&mut self.0).to_lowercase(), Vec::new());
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let is_whole = match head.contains("chunked") {
            true => self.read_chunks(&mut body).is_some(),
            false => self.read_exactly(length.unwrap_or(0), &mut body).is_some(),
        };
        if is_whole { Ok(body) } else { Err(body) }
    }

    fn read_chunks(&mut self, body: &mut Vec<u8>) -> Option<()> {
        loop {
            let size = usize::from_str_radix(&(&mut self.0).lines().next()?.ok()?, 16).ok()?;
            self.read_exactly(size, body)?;
            self.read_exactly(2, &mut Vec::new())?;
            if size == 0 {
                return Some(());
            }
        }
    }

    fn read_exactly(&mut self, length: usize, body: &mut Vec<u8>) -> Option<()> {
        ((&mut self.0).take(length as u64).read_to_end(body).ok()? == length).then_some(())
    }

    /// Returns the end if it can still read.
    fn stop(self, how: Break) -> Option<Self> {
        match how {
            Break::Close => drop(self.socket().shutdown(Shutdown::Write)),
            Break::Reset => SockRef::from(self.socket()).set_linger(Some(Duration::ZERO)).unwrap(),
            Break::Stall => {}
        }
        (how != Break::Reset).then_some(self)
    }
}

/// A message that announces `length` bytes. It is incomplete if `body` is shorter.
fn message(start: &str, framing: Framing, length: usize, body: &[u8]) -> Vec<u8> {
    let (head, end) = match framing {
        Framing::Length => (format!("{start}content-length: {length}\r\n\r\n"), ""),
        Framing::Chunked => {
            (format!("{start}transfer-encoding: chunked\r\n\r\n{length:x}\r\n"), "\r\n0\r\n\r\n")
        }
    };
    [head.as_bytes(), body, if body.len() == length { end.as_bytes() } else { b"" }].concat()
}

fn whole(start: &str, body: &[u8]) -> Vec<u8> {
    message(start, Framing::Length, body.len(), body)
}

fn noise(length: usize) -> Vec<u8> {
    let (mut rng, mut bytes) = (Rng::new(1), vec![0; length]);
    bytes.as_chunks_mut().0.iter_mut().for_each(|word| *word = rng.bits().to_le_bytes());
    bytes
}

/// A proxy whose only backend is played by the test.
struct Bench {
    listener: TcpListener,
    proxy: Proxy,
    metrics: Metrics,
    _version: watch::Sender<u64>,
}

impl Bench {
    fn new(change: impl FnOnce(&mut ProxyOptions)) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (proxy, _version, metrics) = proxy_with(listener.local_addr().unwrap(), change);
        Self { listener, proxy, metrics, _version }
    }

    fn for_break(how: Break) -> Self {
        Self::new(|options| {
            if how == Break::Stall {
                options.edge.body_idle_timeout = SHORT_TIMEOUT;
            }
        })
    }

    /// A client, and a new connection of the backend that has received this client's `GET`.
    fn get(&self) -> (End, End) {
        let client = End::client(&self.proxy);
        client.send(&whole(GET, b""));
        let mut backend = End::backend(&self.listener);
        backend.receive().unwrap();
        (client, backend)
    }

    /// The sum of all series that begin like this.
    fn metric(&self, name: &str) -> usize {
        let text = self.metrics.encode().unwrap();
        let series = text.lines().filter(|line| line.starts_with(name));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
    }
}

/// Sends `bytes` in writes of random sizes.
fn send_in_pieces(mut socket: &TcpStream, mut bytes: &[u8], rng: &mut Rng) {
    while !bytes.is_empty() {
        let size_max = 1 << (8 + rng.index(14));
        socket.write_all(bytes.split_off(..bytes.len().min(1 + rng.index(size_max))).unwrap()).unwrap();
    }
}

#[test]
fn generated_pipelined_bodies_arrive_unchanged_and_are_counted() {
    let (noise, mut rng, dir) = (noise(3 << 20), Rng::new(2), tempfile::tempdir().unwrap());
    for is_upload in [false, true] {
        let log = dir.path().join(format!("{is_upload}.log"));
        let bench = Bench::new(|options| {
            let to = AccessLogOutput::File(log.clone());
            options.routing.access_log = Some(AccessLogOptions { format: AccessLogFormat::Common, to });
        });
        // Lengths around each size at which the way of a body changes.
        let mut generate = |start, is_long: bool| {
            let around = [16, 17, 33, 64, 81, 128, 256, 1_024, 2_048][rng.index(9)] << 10;
            let length = if is_long { around - 300 + rng.index(600) } else { 1 + rng.index(9) };
            let body = &noise[rng.index(1 << 19)..][..length];
            (body, message(start, FRAMINGS[rng.index(5) / 4], length, body))
        };
        let (requests, responses): (Vec<_>, Vec<_>) =
            (0..150).map(|_| (generate(PUT, is_upload), generate(OK, !is_upload))).unzip();
        let mut client = End::client(&bench.proxy);
        let socket = client.socket().try_clone().unwrap();
        let pipeline = requests.iter().map(|(_, bytes)| &bytes[..]).collect::<Vec<_>>().concat();
        thread::spawn(move || send_in_pieces(&socket, &pipeline, &mut Rng::new(3)));
        let mut idle = Vec::new();
        for (at, ((upload, _), (download, bytes))) in requests.iter().zip(&responses).enumerate() {
            let mut backend = End::with_next_request(&bench.listener, &mut idle);
            assert!(backend.receive().as_deref() == Ok(upload), "request {at}");
            thread::scope(|scope| {
                scope.spawn(|| send_in_pieces(backend.socket(), bytes, &mut rng));
                assert!(client.receive().as_deref() == Ok(download), "response {at}");
            });
            idle.push(backend);
        }
        // After a large upload, a request that cannot be sent again takes another connection.
        assert!(idle.len() <= if is_upload { 32 } else { 1 }, "{} connections", idle.len());
        assert!(bench.metric(SPLICED) > 0, "upload: {is_upload}");
        let received: usize = responses.iter().map(|(_, bytes)| bytes.len()).sum();
        assert_eq!(bench.metric("ringway_upstream_received_bytes_total"), received);
        assert!(
            bench.metric("ringway_upstream_sent_bytes_total")
                > requests.iter().map(|(body, _)| body.len()).sum()
        );
        drop(client);
        ringway_net::edge::runtime().unwrap().block_on(bench.proxy.shutdown(Duration::from_secs(60)));
        let log = std::fs::read_to_string(log).unwrap();
        let logged: Vec<usize> =
            log.lines().map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect();
        assert_eq!(logged, responses.iter().map(|(body, _)| body.len()).collect::<Vec<_>>());
    }
}

/// A reset would be cheaper, but it ends a Node.js process that has refused a WebSocket with `socket.end()`.
#[test]
fn backend_that_closes_after_a_complete_response_gets_no_reset() {
    let with_length = whole(&format!("{OK}connection: close\r\n"), b"");
    let without_length = format!("{OK}\r\n").into_bytes();
    for request in [whole(GET, b""), whole(PUT, b"value")] {
        for response in [&with_length, &without_length] {
            let bench = Bench::new(|_| {});
            let client = End::client(&bench.proxy);
            client.send(&request);
            let mut backend = End::backend(&bench.listener);
            backend.receive().unwrap();
            // The response and the close leave in one segment.
            SockRef::from(backend.socket()).set_tcp_cork(true).unwrap();
            backend.send(response);
            backend.socket().shutdown(Shutdown::Write).unwrap();
            assert_eq!(backend.0.read(&mut [0]).map_err(|error| error.kind()), Ok(0));
        }
    }
}

#[test]
fn response_that_breaks_off_is_incomplete_for_the_client() {
    let sent = noise(1 << 20);
    for (framing, how) in troubles() {
        let bench = Bench::for_break(how);
        let (mut client, backend) = bench.get();
        let bytes = message(OK, framing, 2 << 20, &sent);
        let backend = thread::spawn(move || (backend.socket().write_all(&bytes), backend.stop(how)));
        let part = client.receive().map(|body| body.len()).unwrap_err();
        assert!(sent.starts_with(&part) && (how != Break::Close || part == sent), "{framing:?} {how:?}");
        let broken = bench.metric("ringway_upstream_broken_responses_total");
        assert_eq!(broken, usize::from(how != Break::Stall), "{framing:?} {how:?}");
        drop(backend);
    }
}

#[test]
fn upload_that_breaks_off_is_incomplete_for_the_backend() {
    let sent = noise(1 << 20);
    for (framing, how) in troubles() {
        let bench = Bench::for_break(how);
        let (client, bytes) = (End::client(&bench.proxy), message(PUT, framing, 2 << 20, &sent));
        let (begin, has_begun) = mpsc::channel();
        let client = thread::spawn(move || {
            let _ = client.socket().write_all(&bytes);
            has_begun.recv().map(|()| client.stop(how)).unwrap()
        });
        let mut backend = End::backend(&bench.listener);
        backend.0.fill_buf().unwrap();
        begin.send(()).unwrap();
        assert!(backend.receive().is_err_and(|part| sent.starts_with(&part)), "{framing:?} {how:?}");
        if let Some(mut client) = client.join().unwrap() {
            let status = if how == Break::Stall { "408" } else { "400" };
            assert_eq!(&read_head(&mut client.0)[9..12], status, "{framing:?} {how:?}");
        }
    }
}

fn troubles() -> impl Iterator<Item = (Framing, Break)> {
    FRAMINGS
        .into_iter()
        .flat_map(|framing| [Break::Close, Break::Reset, Break::Stall].map(|how| (framing, how)))
}

#[test]
fn client_that_stops_reading_is_cut_off() {
    for framing in FRAMINGS {
        let bench = Bench::for_break(Break::Stall);
        let (mut client, backend) = bench.get();
        backend.flood(OK, framing);
        assert!(client.receive().is_err(), "{framing:?}");
        assert_eq!(bench.metric("ringway_upstream_broken_responses_total"), 0, "{framing:?}");
    }
}

#[test]
fn upload_to_a_backend_that_stops_reading_gets_504() {
    for framing in FRAMINGS {
        let bench = Bench::new(|options| options.routing.upstream.head_timeout = SHORT_TIMEOUT);
        let mut client = End::client(&bench.proxy);
        let sender = End::new(client.socket().try_clone().unwrap());
        sender.socket().set_write_timeout(Some(SHORT_TIMEOUT / 10)).unwrap();
        thread::spawn(move || sender.flood(PUT, framing));
        assert_eq!(&read_head(&mut client.0)[9..12], "504", "{framing:?}");
    }
}

#[test]
fn bytes_for_a_client_that_has_left_reach_no_other_client() {
    let (bench, body) = (Bench::new(|_| {}), noise(1 << 20));
    for _ in 0..5 {
        let (client, mut backend) = bench.get();
        backend.socket().set_write_timeout(Some(SHORT_TIMEOUT / 10)).unwrap();
        assert_eq!(backend.flood(OK, Framing::Length), io::ErrorKind::WouldBlock);
        client.stop(Break::Reset);
        assert!(!matches!(backend.0.fill_buf(), Ok([_, ..])), "the proxy ends the backend's connection");

        let (mut client, backend) = bench.get();
        let bytes = whole(&format!("{OK}connection: close\r\n"), &body);
        thread::spawn(move || backend.send(&bytes));
        assert!(client.receive().as_ref() == Ok(&body));
    }
}

#[test]
fn half_closed_client_gets_a_long_response_after_the_bytes_sent_ahead() {
    let (bench, body) = (Bench::new(|options| options.edge.abort_on_close = false), noise(1 << 20));
    let (client, backend) = bench.get();
    let mut client = client.stop(Break::Close).unwrap();
    client.0.fill_buf().unwrap();
    let bytes = whole(OK, &body);
    thread::spawn(move || backend.send(&bytes));
    assert!(read_head(&mut client.0).starts_with(OK));
    let mut received = Vec::new();
    client.0.read_to_end(&mut received).unwrap();
    assert!(received == body);
}

#[test]
fn upload_within_replay_bytes_is_sent_again() {
    for length in [40_000, 1 << 16, 1 << 20] {
        let bench = Bench::new(|options| options.routing.upstream.replay_bytes = length);
        let (mut client, mut backend) = bench.get();
        backend.send(&whole(OK, b""));
        client.receive().unwrap();
        let client = thread::spawn(move || (client.send(&whole(GET, &noise(length))), client.receive()).1);
        backend.receive().unwrap();
        drop(backend);
        assert_eq!(bench.metric(SPLICED), 0);
        let mut backend = End::backend(&bench.listener);
        assert!(backend.receive() == Ok(noise(length)));
        backend.send(&whole(OK, b"ok"));
        assert_eq!(client.join().unwrap().unwrap(), b"ok");
    }
}
