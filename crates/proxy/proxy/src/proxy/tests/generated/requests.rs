//! Requests: the node gets exactly what the client sent, once, or nothing.

use std::collections::BTreeMap;
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use super::super::*;
use super::strict::{Field, Message, Reading, read, read_all};
use super::{Random, SEED, SPOILERS, message_count};
use crate::options::UpstreamProtocol;

/// The protocol of the node, and whether the router adds `X-Forwarded-*`.
const SETUPS: [(UpstreamProtocol, bool); 4] = [
    (UpstreamProtocol::Http1, false),
    (UpstreamProtocol::Http1, true),
    (UpstreamProtocol::Http2, false),
    (UpstreamProtocol::Http2, true),
];
const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
/// Fields that a proxy replaces or drops: those of one hop, and the framing.
const HOP_FIELDS: [&str; 4] = ["connection", "keep-alive", "content-length", "transfer-encoding"];
/// Fields that the router adds to each request.
const ADDED_FIELDS: [&str; 5] =
    ["via", "x-request-id", "ringway-partition", "ringway-epoch", "ringway-request-id"];
/// Lines of requests. The last ones are dropped, because only the router may send them.
const FIELDS: &[&str] = &[
    "X-One",
    "X-Two",
    "X-Two",
    "User-Agent",
    "Cookie",
    "Cookie",
    "Accept",
    "Forwarded",
    "X-Forwarded-For",
    "X_Forwarded_Proto",
    "X-Forwarded-User",
    "Ringway-Epoch",
    "ringway_partition",
    "Ringway.Epoch",
];

/// A node that keeps every request, and panics at bytes that are not HTTP.
struct RecordingNode {
    addr: SocketAddr,
    is_stopped: Arc<AtomicBool>,
    accepting: JoinHandle<Vec<(Message, bool)>>,
}

impl RecordingNode {
    fn start(protocol: UpstreamProtocol) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (addr, is_stopped) = (listener.local_addr().unwrap(), Arc::new(AtomicBool::new(false)));
        let stopped = Arc::clone(&is_stopped);
        let accepting = std::thread::spawn(move || {
            let streams = listener.incoming().map(Result::unwrap);
            let connections: Vec<_> = streams
                .take_while(|_| !stopped.load(Ordering::Relaxed))
                .map(|stream| {
                    std::thread::spawn(move || match protocol {
                        UpstreamProtocol::Http1 => record(stream),
                        UpstreamProtocol::Http2 => record_http2(stream),
                    })
                })
                .collect();
            connections.into_iter().flat_map(|connection| connection.join().unwrap()).collect()
        });
        Self { addr, is_stopped, accepting }
    }

    /// All requests, with whether each is complete. The proxy must have closed its connections.
    fn stop(self) -> Vec<(Message, bool)> {
        self.is_stopped.store(true, Ordering::Relaxed);
        drop(TcpStream::connect(self.addr));
        self.accepting.join().unwrap()
    }
}

fn record(mut stream: TcpStream) -> Vec<(Message, bool)> {
    let (mut requests, mut received, mut buffer) = (Vec::new(), Vec::new(), vec![0; 64 << 10]);
    loop {
        let partial = match read(&received, false) {
            Reading::Complete(request, length) => {
                requests.push((request, true));
                received.drain(..length);
                // The proxy may have given the request up.
                let _ = stream.write_all(OK);
                continue;
            }
            Reading::Partial(partial) => partial,
            Reading::Broken(_) => panic!("not a request: {:?}", String::from_utf8_lossy(&received)),
        };
        match stream.read(&mut buffer) {
            Ok(count @ 1..) => received.extend_from_slice(&buffer[..count]),
            _ => {
                assert!(received.is_empty() || partial.is_some(), "a part of a head: {received:?}");
                requests.extend(partial.map(|partial| (partial, false)));
                return requests;
            }
        }
    }
}

/// [`record`] for HTTP/2. Refuses every seventh stream, which the proxy must then repeat.
fn record_http2(stream: TcpStream) -> Vec<(Message, bool)> {
    stream.set_nonblocking(true).unwrap();
    stream.set_nodelay(true).unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let Ok(mut connection) =
            h2::server::handshake(tokio::net::TcpStream::from_std(stream).unwrap()).await
        else {
            return Vec::new();
        };
        let mut requests = tokio::task::JoinSet::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            if respond.stream_id().as_u32() % 7 == 0 {
                respond.send_reset(h2::Reason::REFUSED_STREAM);
                continue;
            }
            requests.spawn(async move {
                let received = read_http2(request).await;
                let _ = respond.send_response(http::Response::new(()), true);
                received
            });
        }
        drop(connection);
        requests.join_all().await
    })
}

async fn read_http2(request: http::Request<h2::RecvStream>) -> (Message, bool) {
    let fields = |map: &http::HeaderMap| {
        Vec::from_iter(map.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())))
    };
    let (head, mut body) = request.into_parts();
    let first = format!("{} {}", head.method, head.uri.path_and_query().unwrap()).into_bytes();
    let mut message = Message { first, fields: fields(&head.headers), ..Message::default() };
    // The node's address takes the place of an empty host.
    let host = Some(head.uri.authority().unwrap().as_str()).filter(|host| !host.starts_with("127.0.0.1:"));
    message.fields.push(("host".to_owned(), host.unwrap_or_default().into()));
    while let Some(data) = body.data().await {
        let Ok(data) = data else { return (message, false) };
        let _ = body.flow_control().release_capacity(data.len());
        message.body.extend(data);
    }
    let trailers = body.trailers().await;
    message.trailers = trailers.iter().flatten().flat_map(fields).collect();
    (message, trailers.is_ok())
}

/// What the node may get, by method and target. Each target occurs once.
#[derive(Default)]
struct Expectations {
    protocol: UpstreamProtocol,
    requests: BTreeMap<Vec<u8>, Expected>,
}

struct Expected {
    request: Message,
    is_complete: bool,
    /// The node must get the request.
    is_due: bool,
}

impl Expectations {
    fn add(&mut self, mut request: Message, is_complete: bool, is_due: bool) {
        if self.protocol == UpstreamProtocol::Http2 {
            request.first = with_valid_target(&request.first);
        }
        let expected = Expected { request, is_complete, is_due };
        assert!(self.requests.insert(expected.request.first.clone(), expected).is_none(), "a target twice");
    }

    /// Compares what the node got. `adds_forwarded`: the router adds `X-Forwarded-*`.
    fn check(mut self, received: Vec<(Message, bool)>, adds_forwarded: bool) {
        for (mut request, is_complete) in received {
            let expected = self.requests.remove(&request.first);
            let Some(expected) = expected else { panic!("not sent, or received twice: {request:?}") };
            let mut sent = as_forwarded(expected.request, adds_forwarded);
            remove_added_fields(&mut request);
            if !is_complete {
                assert!(sent.body.starts_with(&request.body), "{request:?}");
                request.body.clone_from(&sent.body);
                sent.trailers.clear();
            }
            assert!(expected.is_complete || !is_complete, "the client never completed {request:?}");
            assert_eq!(request, sent);
        }
        let missing = self.requests.values().find(|expected| expected.is_due);
        assert!(missing.is_none(), "not received: {:?}", missing.map(|expected| &expected.request));
    }
}

/// Over HTTP/2, bytes beyond ASCII are percent-encoded, and so are the invalid bytes of a target that is no valid URI.
fn with_valid_target(first: &[u8]) -> Vec<u8> {
    let (method, target) = first.split_at(first.iter().position(|byte| *byte == b' ').unwrap() + 1);
    let is_uri = http::Uri::try_from(target).is_ok();
    let encode = |byte: &u8| {
        if byte.is_ascii() && (is_uri || !b"\"<>\\^`{|}".contains(byte)) {
            vec![*byte]
        } else {
            format!("%{byte:02X}").into_bytes()
        }
    };
    method.iter().copied().chain(target.iter().flat_map(encode)).collect()
}

/// The request as a node must see it, apart from the added fields.
fn as_forwarded(mut request: Message, adds_forwarded: bool) -> Message {
    let text = |value: &[u8]| String::from_utf8_lossy(value).to_lowercase();
    let list = |name| -> Vec<String> {
        let values = request.values(name).map(text).collect::<Vec<_>>().join(",");
        values.split(',').map(|item| item.trim().to_owned()).collect()
    };
    let (named, announced) = (list("connection"), list("trailer"));
    let host = request.values("host").next().map(<[u8]>::to_vec);
    let cookies: Vec<_> = request.values("cookie").collect();
    let cookie = (!cookies.is_empty()).then(|| cookies.join(&b"; "[..]));
    let is_dropped = |name: &str| {
        let name = name.replace(|c: char| c.is_ascii_punctuation(), "-");
        name.starts_with("ringway-")
            || (adds_forwarded && (name.starts_with("x-forwarded") || name == "forwarded"))
    };
    request.fields.retain(|(name, _)| {
        let is_of_hop = HOP_FIELDS.contains(&name.as_str()) || (named.contains(name) && name != "host");
        !is_of_hop && name != "cookie" && !is_dropped(name)
    });
    let mut add = |name: &str, value: &[u8]| request.fields.push((name.to_owned(), value.to_vec()));
    if let Some(cookie) = cookie {
        add("cookie", cookie.trim_ascii());
    }
    if adds_forwarded {
        add("x-forwarded-for", b"127.0.0.1");
        add("x-forwarded-proto", b"http");
        add("x-forwarded-host", host.as_deref().unwrap_or_default());
    }
    if host.is_none() {
        add("host", b"");
    }
    request.fields.sort_by(|(one, _), (other, _)| one.cmp(other));
    request.trailers.retain(|(name, _)| announced.contains(name) && !is_dropped(name));
    request
}

/// Removes one of each field that the router adds, and the framing. A second one was injected.
fn remove_added_fields(request: &mut Message) {
    for added in ADDED_FIELDS {
        let at = request.fields.iter().rposition(|(name, _)| name == added);
        at.map(|at| request.fields.remove(at));
    }
    request.fields.retain(|(name, _)| !HOP_FIELDS.contains(&name.as_str()));
    request.fields.sort_by(|(one, _), (other, _)| one.cmp(other));
}

/// The parts of a valid request.
struct Parts {
    method: &'static str,
    target: String,
    fields: Vec<(&'static str, String)>,
    body: Option<Vec<u8>>,
    trailer: Option<String>,
}

impl Parts {
    fn new(random: &mut Random) -> Self {
        let (id, field_count) = (random.next(), random.below(6));
        let field = |_| match random.pick(FIELDS) {
            // Empty cookies may be dropped when cookies are joined.
            "Cookie" => ("Cookie", format!("c={}", random.text())),
            name => (name, random.text()),
        };
        let mut fields: Vec<_> = (0..field_count).map(field).collect();
        let body = random.is_one_in(3).then(|| random.body());
        let trailer = (body.is_some() && random.is_one_in(3)).then(|| random.text());
        if trailer.is_some() {
            fields.push(("Trailer", "X-Sum".to_owned()));
        }
        let method = if body.is_some() { "PUT" } else { "GET" };
        Self { method, target: format!("/{id:016x}/{}", random.text()), fields, body, trailer }
    }

    fn http1(&self, random: &mut Random) -> Vec<u8> {
        let Self { method, target, fields, body, trailer } = self;
        let mut text = format!("{method} {target} HTTP/1.1\r\nHost: h\r\n");
        for (name, value) in fields {
            text += &format!("{name}: {value}\r\n");
        }
        let Some(body) = body else { return (text + "\r\n").into_bytes() };
        if trailer.is_none() && random.is_one_in(2) {
            return [format!("{text}Content-Length: {}\r\n\r\n", body.len()).as_bytes(), body].concat();
        }
        let trailers = trailer.as_ref().map_or_else(String::new, |value| format!("X-Sum: {value}\r\n"));
        let head = text + "Transfer-Encoding: chunked\r\n\r\n";
        [head.as_bytes(), &random.chunked(body, &trailers)].concat()
    }

    fn http2(&self) -> Vec<Field> {
        let pseudo =
            [(":method", self.method), (":scheme", "http"), (":path", &self.target), (":authority", "h")];
        let fields = self.fields.iter().map(|(name, value)| (*name, value.as_str()));
        let field = |(name, value): (&str, &str)| (name.to_lowercase(), value.as_bytes().to_vec());
        pseudo.into_iter().chain(fields).map(field).collect()
    }
}

fn proxy_and_node(
    protocol: UpstreamProtocol,
    adds_forwarded: bool,
) -> (Proxy, watch::Sender<u64>, RecordingNode) {
    let node = RecordingNode::start(protocol);
    let (proxy, version, _) = proxy_with(node.addr, |all| {
        all.edge.abort_on_close = false;
        let options = &mut all.routing;
        options.routes[0].matching = crate::options::RouteMatch::default();
        options.routes[0].key = KeySource::Target;
        options.headers.x_forwarded = adds_forwarded;
        options.headers.plain_backends = protocol == UpstreamProtocol::Http2;
        options.upstream.protocol = protocol;
        options.upstream.connect_timeout = Duration::from_secs(60);
    });
    (proxy, version, node)
}

fn connect(proxy: &Proxy) -> TcpStream {
    let stream = TcpStream::connect(proxy.addr()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

fn stop(proxy: Proxy) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(proxy.shutdown(Duration::from_secs(60)));
}

/// Half of the requests are valid. The others are spoiled somewhere, and a valid request follows at once: the node may
/// get only what the strict reader finds in these bytes.
#[test]
fn generated_http1_requests_reach_the_node_unchanged_or_not_at_all() {
    let mut random = Random(SEED);
    for (protocol, adds_forwarded) in SETUPS {
        let (proxy, _version, node) = proxy_and_node(protocol, adds_forwarded);
        let mut expectations = Expectations { protocol, ..Expectations::default() };
        let mut stream = connect(&proxy);
        for _ in 0..message_count() / 4 {
            let mut request = Parts::new(&mut random).http1(&mut random);
            if random.is_one_in(2) {
                stream.write_all(&request).unwrap();
                let head = read_head(&mut stream);
                assert!(head.starts_with("HTTP/1.1 200 "), "{head}{:?}", String::from_utf8_lossy(&request));
                expectations.add(read_all(&request).remove(0).0, true, true);
                continue;
            }
            random.spoil(&mut request);
            let next =
                format!("GET /{:016x} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n", random.next());
            request.extend_from_slice(next.as_bytes());
            let mut stream = connect(&proxy);
            // The proxy may refuse the request before it has read all of it.
            let _ = stream.write_all(&request);
            let sent = read_all(&request);
            // The last request closes the connection, unless it has become a part of the spoiled one.
            let closes = |last: &Message| last.values("connection").any(|value| value == b"close");
            if !sent.last().is_some_and(|(last, is_complete)| *is_complete && closes(last)) {
                let _ = stream.shutdown(Shutdown::Write);
            }
            let ended = stream.read_to_end(&mut Vec::new());
            let has_waited = ended.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            assert!(!has_waited, "no end after {:?}", String::from_utf8_lossy(&request));
            sent.into_iter().for_each(|(request, is_complete)| expectations.add(request, is_complete, false));
        }
        drop(stream);
        stop(proxy);
        expectations.check(node.stop(), adds_forwarded);
    }
}

/// What is wrong with a request over HTTP/2.
#[derive(Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// The proxy must answer 400, and the node must get nothing.
    Head,
    /// The node may get a part of the request.
    Body,
}

/// Breaks one rule of RFC 9113 §8.
fn break_rule(random: &mut Random, fields: &mut Vec<Field>, trailers: &mut Vec<Field>) -> Fault {
    let (at, spoiler) = (random.below(fields.len()), random.pick(SPOILERS));
    let insert = |random: &mut Random, text: &mut Vec<u8>| {
        let at = random.below(text.len() + 1);
        text.splice(at..at, spoiler.bytes());
    };
    let mut add = |name: &str, value: &str| fields.push((name.to_owned(), value.as_bytes().to_vec()));
    match random.below(14) {
        0 => add(":path", "/second"),
        1 => add(":unknown", "x"),
        2 => add("connection", "x-one"),
        3 => add("transfer-encoding", "chunked"),
        4 => add("host", "other"),
        5 => add("X-Capital", "x"),
        6 => add("x-space", " x"),
        7 => add(&format!("x-name{spoiler}"), "x"),
        8 => drop(fields.remove(random.below(3))),
        9 => {
            add("content-length", "31000");
            return Fault::Body;
        }
        10 => {
            let mut value = b"x".to_vec();
            insert(random, &mut value);
            trailers.push(("x-sum".to_owned(), value));
            return Fault::Body;
        }
        _ => insert(random, &mut fields[at].1),
    }
    Fault::Head
}

/// A client of HTTP/2 that sends any bytes as fields.
struct Http2Client {
    stream: TcpStream,
    next_id: u32,
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

impl Http2Client {
    fn new(proxy: &Proxy) -> Self {
        let mut client = Self { stream: connect(proxy), next_id: 1 };
        client.stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        client.send(SETTINGS, 0, 0, b"");
        client
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = (payload.len() as u32).to_be_bytes();
        let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        // The proxy may have ended the connection.
        let _ = self.stream.write_all(&frame);
    }

    /// Sends a request, and returns the status of its response. `None`: the proxy reset the stream or ended the
    /// connection.
    fn exchange(&mut self, fields: &[Field], body: Option<&[u8]>, trailers: &[Field]) -> Option<u16> {
        let id = self.next_id;
        self.next_id += 2;
        let end_if = |is_end: bool| if is_end { END_STREAM } else { 0 };
        let has_trailers = !trailers.is_empty();
        self.send(HEADERS, END_HEADERS | end_if(body.is_none() && !has_trailers), id, &block(fields));
        if let Some(body) = body {
            let mut pieces = body.chunks(16 << 10).peekable();
            while let Some(piece) = pieces.next() {
                self.send(DATA, end_if(pieces.peek().is_none() && !has_trailers), id, piece);
            }
            if body.is_empty() && !has_trailers {
                self.send(DATA, END_STREAM, id, b"");
            }
        }
        if has_trailers {
            self.send(HEADERS, END_HEADERS | END_STREAM, id, &block(trailers));
        }
        self.status_of(id)
    }

    fn status_of(&mut self, id: u32) -> Option<u16> {
        let mut status = None;
        loop {
            let mut head = [0; 9];
            self.stream.read_exact(&mut head).ok()?;
            let [_, high, low, kind, flags, ..] = head;
            let mut payload = vec![0; usize::from(high) << 8 | usize::from(low)];
            self.stream.read_exact(&mut payload).ok()?;
            let is_of_stream = head[5..] == id.to_be_bytes();
            match kind {
                HEADERS if is_of_stream => status = Some(status_in(&payload)),
                DATA if !payload.is_empty() => {
                    self.send(WINDOW_UPDATE, 0, 0, &(payload.len() as u32).to_be_bytes())
                }
                RESET if is_of_stream => return status,
                GOAWAY => return status,
                _ => {}
            }
            if is_of_stream && matches!(kind, HEADERS | DATA) && flags & END_STREAM != 0 {
                return status;
            }
        }
    }
}

/// A field block without compression (RFC 7541 §6.2.2).
fn block(fields: &[Field]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        for text in [name.as_bytes(), value] {
            assert!(text.len() < 127 + 128, "a length of at most two bytes");
            match text.len() {
                length @ ..127 => block.push(length as u8),
                length => block.extend([127, (length - 127) as u8]),
            }
            block.extend_from_slice(text);
        }
    }
    block
}

/// `:status`, the first field of a block. It may follow a change of the table's size.
fn status_in(block: &[u8]) -> u16 {
    const IN_STATIC_TABLE: [u16; 7] = [200, 204, 206, 304, 400, 404, 500];
    match block.strip_prefix(&[0x20]).unwrap_or(block) {
        [0x08, 3, digits @ ..] => str::from_utf8(&digits[..3]).unwrap().parse().unwrap(),
        [index, ..] => IN_STATIC_TABLE[usize::from(index & 0x7f) - 8],
        [] => panic!("an empty block"),
    }
}

#[test]
fn generated_http2_requests_reach_the_node_unchanged_or_not_at_all() {
    let mut random = Random(SEED);
    for (protocol, adds_forwarded) in SETUPS {
        let (proxy, _version, node) = proxy_and_node(protocol, adds_forwarded);
        let mut expectations = Expectations { protocol, ..Expectations::default() };
        let mut client = Http2Client::new(&proxy);
        for _ in 0..message_count() / 4 {
            let parts = Parts::new(&mut random);
            let (mut fields, body) = (parts.http2(), parts.body.as_deref());
            let mut trailers: Vec<Field> =
                parts.trailer.iter().map(|value| ("x-sum".to_owned(), value.clone().into_bytes())).collect();
            let request = Message {
                first: format!("{} {}", parts.method, parts.target).into_bytes(),
                fields: [("host".to_owned(), b"h".to_vec())]
                    .into_iter()
                    .chain(fields[4..].iter().cloned())
                    .collect(),
                body: body.unwrap_or_default().to_vec(),
                trailers: trailers.clone(),
            };
            let is_valid = random.is_one_in(2);
            let fault =
                if is_valid { Fault::None } else { break_rule(&mut random, &mut fields, &mut trailers) };
            let status = client.exchange(&fields, body, &trailers);
            match fault {
                Fault::None => assert_eq!(status, Some(200), "{fields:?}"),
                Fault::Head => assert_eq!(status, Some(400), "{fields:?}"),
                Fault::Body => assert_ne!(status, Some(200), "{fields:?} {trailers:?}"),
            }
            if fault != Fault::Head {
                expectations.add(request, fault == Fault::None, fault == Fault::None);
            }
            if fault != Fault::None {
                client = Http2Client::new(&proxy);
            }
        }
        drop(client);
        stop(proxy);
        expectations.check(node.stop(), adds_forwarded);
    }
}
