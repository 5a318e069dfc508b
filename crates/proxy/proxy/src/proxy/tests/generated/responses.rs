//! Responses: the client gets a well-formed response that holds nothing that the node did not send.

use std::sync::Mutex;

use bytes::Bytes;
use h2::client::SendRequest;
use http::Request;
use tokio::runtime::Runtime;

use super::super::*;
use super::strict::{Field, Message, Reading, read, read_all};
use super::{Random, SEED, message_count};

/// Fields that the proxy replaces, drops or adds.
const CHANGED_FIELDS: [&str; 9] = [
    "connection",
    "keep-alive",
    "content-length",
    "transfer-encoding",
    "via",
    "date",
    "x-request-id",
    "ringway-epoch",
    "ringway_epoch",
];
const FIELDS: &[&str] = &[
    "X-One",
    "X-Two",
    "X-Two",
    "ETag",
    "Set-Cookie",
    "Set-Cookie",
    "Content-Type",
    "Ringway-Epoch",
    "ringway_epoch",
];

/// What the node sends next, and whether it then closes the connection.
type NextResponse = Arc<Mutex<(Vec<u8>, bool)>>;

fn start_node() -> (SocketAddr, NextResponse) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (addr, next) = (listener.local_addr().unwrap(), NextResponse::default());
    let shared = Arc::clone(&next);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, next) = (stream.unwrap(), Arc::clone(&shared));
            std::thread::spawn(move || {
                let (mut received, mut buffer) = (Vec::new(), [0; 4_096]);
                while let Ok(count @ 1..) = stream.read(&mut buffer) {
                    received.extend_from_slice(&buffer[..count]);
                    if !received.ends_with(b"\r\n\r\n") {
                        continue;
                    }
                    received.clear();
                    let (response, closes) = next.lock().unwrap().clone();
                    if stream.write_all(&response).is_err() || closes {
                        return;
                    }
                }
            });
        }
    });
    (addr, next)
}

/// [`start_node`] for HTTP/2. It translates a valid response, and resets its stream where the other node closes its connection.
fn start_http2_node(runtime: &Runtime) -> (SocketAddr, NextResponse) {
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let (addr, next) = (listener.local_addr().unwrap(), NextResponse::default());
    let serve = |stream: tokio::net::TcpStream, next: NextResponse| async move {
        stream.set_nodelay(true).unwrap();
        let mut connection = h2::server::handshake(stream).await.unwrap();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            let (text, is_cut) = next.lock().unwrap().clone();
            let Message { first, fields, body, .. } = read_all(&text).pop().unwrap().0;
            let fields = fields.into_iter().filter(|(name, _)| name != "transfer-encoding");
            let head = fields.fold(http::Response::builder(), |head, (name, value)| head.header(name, value));
            let mut out = respond.send_response(head.status(&first[..]).body(()).unwrap(), false).unwrap();
            out.send_data(body[..body.len() >> u8::from(is_cut)].to_vec().into(), !is_cut).unwrap();
            // The reset follows the data.
            tokio::spawn(async move { drop((respond, out)) });
        }
    };
    let shared = Arc::clone(&next);
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, Arc::clone(&shared)));
        }
    });
    (addr, next)
}

/// A valid response.
fn response(random: &mut Random) -> Vec<u8> {
    let status = random.pick(&["200 OK", "200 ", "404 Not Found", "204 No Content", "503 Busy", "299 Other"]);
    let mut text = String::new();
    if random.is_one_in(10) {
        text += "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n";
    }
    text += &format!("HTTP/1.1 {status}\r\n");
    for _ in 0..random.below(6) {
        text += &format!("{}: {}\r\n", random.pick(FIELDS), random.text());
    }
    if status.starts_with("204") {
        return (text + "\r\n").into_bytes();
    }
    let body = random.body();
    match random.below(3) {
        0 => [text.as_bytes(), b"\r\n", &body].concat(),
        1 => [format!("{text}Content-Length: {}\r\n\r\n", body.len()).as_bytes(), &body].concat(),
        _ => [text.as_bytes(), b"Transfer-Encoding: chunked\r\n\r\n", &random.chunked(&body, "")].concat(),
    }
}

/// The fields of a response that pass the proxy unchanged.
fn passed_fields(mut fields: Vec<Field>) -> Vec<Field> {
    fields.retain(|(name, _)| !CHANGED_FIELDS.contains(&name.as_str()));
    fields.sort_by(|(one, _), (other, _)| one.cmp(other));
    fields
}

/// The client's side of one response. `None`: the proxy ended the response before its head was complete.
type Received = Option<(Message, IsComplete)>;
type IsComplete = bool;

fn get_over_http1(proxy: &Proxy) -> Received {
    let mut stream = TcpStream::connect(proxy.addr()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(b"GET /kv/a HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = Vec::new();
    let ended = stream.read_to_end(&mut text);
    let mut messages = read_all(&text);
    let (last, is_complete) = messages.pop()?;
    let shown = String::from_utf8_lossy(&text);
    assert!(ended.is_ok() || !is_complete, "{ended:?} after {shown:?}");
    assert!(messages.iter().all(|(message, _)| message.is_interim()), "two responses: {shown:?}");
    assert!(!last.is_interim(), "no response: {shown:?}");
    Some((last, is_complete))
}

async fn get_over_http2(client: &mut SendRequest<Bytes>) -> Received {
    let request = Request::get("http://h/kv/a").body(()).unwrap();
    let (response, _) = client.send_request(request, true).unwrap();
    // The crate `h2` refuses malformed responses itself.
    let by_proxy = |error: h2::Error| assert!(error.is_remote(), "a malformed response: {error}");
    let response = response.await.map_err(by_proxy).ok()?;
    let (parts, mut stream) = response.into_parts();
    let fields = parts.headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()));
    let mut message = Message {
        first: parts.status.as_str().as_bytes().to_vec(),
        fields: fields.collect(),
        ..Message::default()
    };
    while let Some(data) = stream.data().await {
        let Ok(data) = data.map_err(by_proxy) else { return Some((message, false)) };
        stream.flow_control().release_capacity(data.len()).unwrap();
        message.body.extend_from_slice(&data);
    }
    let is_complete = stream.trailers().await.map_err(by_proxy).is_ok();
    Some((message, is_complete))
}

/// Compares a response that the client got with the bytes that the node sent.
fn check(received: Received, sent: &[u8], is_valid: bool) {
    let shown = String::from_utf8_lossy(sent);
    let Some((received, is_complete)) = received else {
        return assert!(!is_valid, "lost: {shown:?}");
    };
    if received.values("proxy-status").next().is_some() {
        return assert!(!is_valid, "refused: {shown:?}");
    }
    let fields = passed_fields(received.fields);
    if is_valid {
        let sent = read_all(sent).pop().unwrap().0;
        assert!(is_complete, "cut: {shown:?}");
        assert_eq!((&received.first, &fields), (&sent.first, &passed_fields(sent.fields)), "{shown:?}");
        return assert!(received.body == sent.body, "another body: {shown:?}");
    }
    let lower = sent.to_ascii_lowercase();
    for (name, value) in fields {
        let line = [name.as_bytes(), b":"].concat();
        let has_line =
            super::find(&lower, &line).is_some() && (value.is_empty() || super::find(sent, &value).is_some());
        assert!(has_line, "{name} was not sent: {shown:?}");
    }
    let mut rest = sent.iter();
    assert!(received.body.iter().all(|byte| rest.any(|sent| sent == byte)), "not sent as body: {shown:?}");
}

/// Half of the responses are valid, and the others are spoiled somewhere. The node may keep its connection open after
/// surplus bytes: they must not reach the next client.
fn send_responses(mut get: impl FnMut(&Proxy) -> Received) {
    let (node, next) = start_node();
    let (proxy, _version, _) = proxy_on(node, |options| {
        // Retries pause, and get the same response.
        (options.budget.percent, options.budget.per_second) = (0, 0);
    });
    let mut random = Random(SEED);
    for _ in 0..message_count() / 2 {
        let mut text = response(&mut random);
        let is_valid = random.is_one_in(2);
        if !is_valid {
            random.spoil(&mut text);
        }
        let is_delimited =
            matches!(read(&text, false), Reading::Complete(message, _) if !message.is_interim());
        *next.lock().unwrap() = (text.clone(), !is_delimited || random.is_one_in(4));
        check(get(&proxy), &text, is_valid);
    }
}

/// A quarter of the responses break off. No client may take a part of a body for the whole.
fn send_http2_responses(mut get: impl FnMut(&Proxy) -> Received) {
    let runtime = Runtime::new().unwrap();
    let (node, next) = start_http2_node(&runtime);
    let (proxy, _version, _) = proxy_on(node, |options| {
        (options.budget.percent, options.budget.per_second) = (0, 0);
        options.headers.plain_backends = true;
        options.upstream.protocol = crate::options::UpstreamProtocol::Http2;
        options.upstream.connect_timeout = Duration::from_secs(60);
    });
    let mut random = Random(SEED);
    for _ in 0..message_count() / 4 {
        let (text, is_cut) = (response(&mut random), random.is_one_in(4));
        *next.lock().unwrap() = (text.clone(), is_cut);
        let received = get(&proxy);
        let looks_whole = matches!(&received, Some((it, true)) if it.values("proxy-status").next().is_none());
        check(received, &text, !is_cut || looks_whole);
    }
}

/// [`get_over_http2`] on one connection.
fn http2_client() -> impl FnMut(&Proxy) -> Received {
    let runtime = Runtime::new().unwrap();
    let mut client = None;
    move |proxy| {
        let client = client.get_or_insert_with(|| {
            runtime.block_on(async {
                let stream = tokio::net::TcpStream::connect(proxy.addr()).await.unwrap();
                let (client, connection) = h2::client::handshake(stream).await.unwrap();
                tokio::spawn(connection);
                client
            })
        });
        runtime.block_on(get_over_http2(client))
    }
}

#[test]
fn http1_client_gets_only_well_formed_responses_of_the_node() {
    send_responses(get_over_http1);
    send_http2_responses(get_over_http1);
}

#[test]
fn http2_client_gets_only_well_formed_responses_of_the_node() {
    send_responses(http2_client());
    send_http2_responses(http2_client());
}
