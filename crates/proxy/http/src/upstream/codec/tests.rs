use futures_util::stream;
use http::{HeaderValue, Method, Request};
use http_body::Frame;
use http_body_util::StreamBody;
use proptest::prelude::*;

use super::*;
use crate::body::replayable::ReplayableBody;
use crate::body::{Body, BoxError};
use crate::http1::head::FIELDS_MAX;

fn request(method: Method, target: &str, fields: &[(&str, &str)], body: Body) -> Request<AttemptBody> {
    let mut request = Request::new(ReplayableBody::new(body, 1 << 10).start_attempt());
    *request.method_mut() = method;
    *request.uri_mut() = target.parse().unwrap();
    for (name, value) in fields {
        let name = HeaderName::from_bytes(name.as_bytes()).unwrap();
        request.headers_mut().append(name, HeaderValue::from_str(value).unwrap());
    }
    request
}

fn unknown_length() -> Body {
    Body::boxed(StreamBody::new(stream::pending::<Result<Frame<Bytes>, BoxError>>()))
}

/// The value of one added field.
struct Added(&'static str);

impl AddedFields for Added {
    fn put(&self, out: &mut OutputBuffer) -> usize {
        out.put_field(b"Added", self.0.as_bytes());
        1
    }
}

/// The written head, without the fields that are added at its end.
fn written(request: Request<AttemptBody>) -> Result<(String, BodyFraming), RequestHeadError> {
    let (parts, body) = request.into_parts();
    let mut out = OutputBuffer::none();
    let request =
        UpstreamRequest { parts: &parts, lines: None, added_fields: Added("1"), body, upgrade: None };
    let framing = put_head(&mut out, &request)?;
    let text = String::from_utf8(out.to_vec()).unwrap();
    let head = text.strip_suffix("Added: 1\r\n\r\n").unwrap_or_else(|| panic!("nothing is added to {text}"));
    Ok((format!("{head}\r\n"), framing))
}

#[test]
fn upstream_request_target_is_in_origin_form() {
    for (method, target, line) in [
        (Method::GET, "/kv/a?x=1&y", "GET /kv/a?x=1&y HTTP/1.1\r\n"),
        (Method::DELETE, "/%2Fa//b", "DELETE /%2Fa//b HTTP/1.1\r\n"),
        (Method::OPTIONS, "*", "OPTIONS * HTTP/1.1\r\n"),
        (Method::from_bytes(b"BREW").unwrap(), "/", "BREW / HTTP/1.1\r\n"),
    ] {
        let (head, framing) =
            written(request(method, target, &[("host", "h"), ("x", "1")], Body::empty())).unwrap();
        assert_eq!(head, format!("{line}Host: h\r\nX: 1\r\n\r\n"));
        assert_eq!(framing, BodyFraming::Length(0));
    }
}

#[test]
fn upstream_request_is_chunked_only_if_its_body_length_is_unknown() {
    use BodyFraming::{Chunked, Length};
    let chunked = ("transfer-encoding", "chunked");
    let trailer = HeaderName::from_static("x-sum");
    for (fields, body, framing, length_line) in [
        (&[][..], Body::empty(), Length(0), ""),
        (&[("content-length", "0")], Body::empty(), Length(0), "Content-Length: 0\r\n"),
        (&[chunked], Body::empty(), Length(0), "Content-Length: 0\r\n"),
        (&[], Body::from("abc"), Length(3), "Content-Length: 3\r\n"),
        (&[("content-length", "3")], Body::from("abc"), Length(3), "Content-Length: 3\r\n"),
        (&[("content-length", "7")], unknown_length(), Length(7), "Content-Length: 7\r\n"),
        (&[], unknown_length(), Chunked(vec![]), "Transfer-Encoding: chunked\r\n"),
        (&[chunked], unknown_length(), Chunked(vec![]), "Transfer-Encoding: chunked\r\n"),
        (
            &[chunked, ("content-length", "7")],
            unknown_length(),
            Chunked(vec![]),
            "Transfer-Encoding: chunked\r\n",
        ),
        (
            &[chunked, ("trailer", "x-sum")],
            unknown_length(),
            Chunked(vec![trailer]),
            "Transfer-Encoding: chunked\r\nTrailer: x-sum\r\n",
        ),
    ] {
        let (head, written_framing) = written(request(Method::GET, "/", fields, body)).unwrap();
        assert_eq!(head, format!("GET / HTTP/1.1\r\n{length_line}\r\n"), "{fields:?}");
        assert_eq!(written_framing, framing, "{fields:?}");
    }
}

#[test]
fn request_with_wrong_content_length_is_not_sent() {
    for (method, length, body) in [
        (Method::PUT, "5", Body::empty()),
        (Method::HEAD, "5", Body::empty()),
        (Method::PUT, "-1", Body::from("abc")),
        (Method::PUT, "3, 3", Body::from("abc")),
    ] {
        assert_eq!(
            written(request(method, "/", &[("content-length", length)], body)),
            Err(RequestHeadError::BodyLength),
            "{length}"
        );
    }
}

/// No other check runs here, so this holds wherever the bytes come from.
#[test]
fn request_head_with_an_injected_line_is_not_sent() {
    let head = |target: &'static str, line: &'static str, added: &'static str| {
        let (mut parts, body) = request(Method::GET, "/", &[("a", "b")], Body::empty()).into_parts();
        parts.extensions.insert(RawTarget(Bytes::from_static(target.as_bytes())));
        let lines = FieldLines::new(Bytes::from_static(line.as_bytes()), 1, false);
        let (lines, added_fields) = (Some(&lines), Added(added));
        let mut out = OutputBuffer::none();
        out.put(b"earlier\r\n");
        put_head(&mut out, &UpstreamRequest { parts: &parts, lines, added_fields, body, upgrade: None })
            .map(|_| String::from_utf8(out.to_vec()).unwrap())
    };
    let long = "\t\u{e9}".repeat(1_000);
    let long: &'static str = long.leak();
    assert_eq!(
        head("/{\u{e9}}", "X: y\r\n", long).unwrap(),
        format!("earlier\r\nGET /{{\u{e9}}} HTTP/1.1\r\nX: y\r\nA: b\r\nAdded: {long}\r\n\r\n")
    );
    for bad in ["\r\nB: c", "\nB: c", "\r", "\0", "\x0b", "\x7f"] {
        let with = |text: &str| -> &'static str { text.replace('!', bad).leak() };
        for (target, line, added) in [
            (with("/a!"), "X: y\r\n", "1"),
            (with("/a HTTP/1.1!"), "X: y\r\n", "1"),
            ("/a", with("X: y!\r\n"), "1"),
            ("/a", with("X!: y\r\n"), "1"),
            ("/a", "X: y\r\n", with("1!")),
        ] {
            let result = head(target, line, added);
            assert_eq!(result, Err(RequestHeadError::DividedLine), "{target:?} {line:?} {added:?}");
        }
    }
    assert_eq!(head("/a HTTP/1.0", "X: y\r\n", "1"), Err(RequestHeadError::DividedLine), "a space");
}

/// Reads a response that arrives in pieces of `piece` bytes. Returns the head and the remaining input.
fn read(
    text: &[u8],
    piece: usize,
    to_head: bool,
) -> Result<Option<(UpstreamResponseHead, Vec<u8>)>, UpstreamResponseError> {
    let mut reader = UpstreamHeadReader::new(to_head, false, None);
    let mut input = BytesMut::new();
    for (turn, part) in text.chunks(piece).enumerate() {
        input.extend_from_slice(part);
        if let Some(head) = reader.read(&mut input)? {
            input.extend_from_slice(&text[((turn + 1) * piece).min(text.len())..]);
            return Ok(Some((head, input.to_vec())));
        }
    }
    Ok(None)
}

fn fails(text: &[u8]) -> UpstreamResponseError {
    let at_once = read(text, text.len(), false).unwrap_err();
    assert_eq!(read(text, 1, false).unwrap_err(), at_once, "byte by byte");
    at_once
}

#[test]
fn response_head_is_parsed_at_every_split_of_its_bytes() {
    use ResponseBodyEnd::{Chunks, Close, Length};
    for (text, to_head, status, end, persists) in [
        ("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok", false, 200, Length(2), true),
        ("HTTP/1.1 200\r\ncontent-length: 2\r\n\r\nok", false, 200, Length(2), true),
        ("HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok", false, 200, Length(2), false),
        (
            "HTTP/1.0 200 OK\r\ncontent-length: 2\r\nconnection: keep-alive\r\n\r\nok",
            false,
            200,
            Length(2),
            false,
        ),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n", false, 200, Chunks, true),
        ("HTTP/1.1 200 OK\r\nconnection: x\r\n\r\nto the end", false, 200, Close, false),
        ("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n", true, 200, Length(0), true),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n", true, 200, Length(0), true),
        ("HTTP/1.1 204 No Content\r\ncontent-length: 9\r\n\r\n", false, 204, Length(0), true),
        ("HTTP/1.1 304 Not Modified\r\ncontent-length: 9\r\n\r\n", false, 304, Length(0), true),
        (
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nlink: x\r\n\r\nHTTP/1.1 404 No\r\ncontent-length: 0\r\n\r\n",
            false,
            404,
            Length(0),
            true,
        ),
    ] {
        for piece in 1..=text.len() {
            let (head, rest) = read(text.as_bytes(), piece, to_head).unwrap().unwrap();
            assert_eq!(
                (head.status.as_u16(), head.end, !head.idle_max.is_zero()),
                (status, end, persists),
                "{text} by {piece}"
            );
            let body = text.rsplit("\r\n\r\n").next().unwrap();
            match head.end {
                // A chunked or unlimited body is still in the input. Any other body came with the head or is still in
                // the input.
                Chunks => assert_eq!(rest, b"0\r\n\r\n"),
                Close => assert_eq!(rest, body.as_bytes()),
                ResponseBodyEnd::Tunnel => panic!("nobody asked for one"),
                Length(_) => {
                    let received = head.body.map(|body| body.to_vec()).unwrap_or_default();
                    assert_eq!([received, rest].concat(), body.as_bytes());
                }
            }
        }
    }
}

#[test]
fn response_may_repeat_content_length_or_combine_it_with_transfer_encoding() {
    use ResponseBodyEnd::{Chunks, Close, Length};
    for (fields, end, length, persists) in [
        ("content-length: 5\r\nContent-Length: 5\r\n", Length(5), Some("5"), true),
        ("content-length: 5, 5\r\n", Length(5), Some("5"), true),
        ("content-length: 05\r\ncontent-length: 5,5\r\n", Length(5), Some("5"), true),
        ("content-length: 5\r\ntransfer-encoding: chunked\r\n", Chunks, None, false),
        ("transfer-encoding: identity\r\ncontent-length: 5\r\n", Length(5), Some("5"), true),
        ("transfer-encoding: identity, chunked\r\n", Chunks, None, true),
        ("transfer-encoding: identity\r\n", Close, None, false),
    ] {
        for (to_head, takes_opening) in [(false, false), (true, false), (false, true), (true, true)] {
            let text = format!("HTTP/1.1 200 OK\r\n{fields}\r\n");
            let mut reader = UpstreamHeadReader::new(to_head, takes_opening, None);
            let head = reader.read(&mut BytesMut::from(text.as_bytes())).unwrap().unwrap();
            // The node's `Content-Length` is left out where the edge writes its own.
            let expected = length.filter(|_| to_head || !takes_opening);
            let headers = head.headers.unwrap_or_default();
            let lengths: Vec<_> = headers.get_all("content-length").iter().collect();
            assert_eq!(lengths, expected.into_iter().collect::<Vec<_>>(), "{fields:?}");
            assert_eq!(head.end, if to_head { Length(0) } else { end }, "{fields:?}");
            let persists = persists || (to_head && end == Close);
            assert_eq!(!head.idle_max.is_zero(), persists, "{fields:?}");
        }
    }
}

#[test]
fn upgrade_response_must_name_the_requested_protocol() {
    for (fields, agreed) in [
        ("upgrade: websocket\r\nconnection: upgrade\r\n", true),
        ("upgrade: WebSocket \r\n", true),
        ("upgrade: h2c\r\n", false),
        ("upgrade: websocket, h2c\r\n", false),
        ("upgrade: websocket\r\nupgrade: h2c\r\n", false),
        ("", false),
    ] {
        let text = format!("HTTP/1.1 101 Switching Protocols\r\n{fields}\r\nbytes");
        let mut reader = UpstreamHeadReader::new(false, false, Some("websocket".into()));
        let mut input = BytesMut::from(text.as_bytes());
        match reader.read(&mut input) {
            Ok(Some(head)) => {
                assert!(
                    agreed && head.end == ResponseBodyEnd::Tunnel && head.idle_max.is_zero(),
                    "{fields:?}"
                );
                assert_eq!(input, "bytes");
            }
            other => assert!(
                !agreed && other.unwrap_err() == UpstreamResponseError::UnexpectedUpgrade,
                "{fields:?}"
            ),
        }
    }
}

#[test]
fn keep_alive_timeout_of_a_node_limits_connection_reuse() {
    for (value, millis) in [
        ("timeout=5", Some(4_000)),
        ("max=100, Timeout = 60", Some(59_000)),
        ("timeout=1, max=1", Some(500)),
        ("timeout=0", Some(0)),
        ("max=5", None),
        ("timeout=soon", None),
        ("timeout", None),
        ("", None),
    ] {
        let text = format!("HTTP/1.1 200 OK\r\nkeep-alive: {value}\r\ncontent-length: 0\r\n\r\n");
        let (head, _) = read(text.as_bytes(), text.len(), false).unwrap().unwrap();
        assert_eq!(head.idle_max, millis.map_or(Duration::MAX, Duration::from_millis), "{value:?}");
    }
}

#[test]
fn response_body_that_has_arrived_completely_is_returned_with_its_head() {
    for (length, extra) in [(0, 0), (2, 0), (2, 3), (5_000, 0), (10_000, 1)] {
        let mut text = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\nx: y\r\n\r\n").into_bytes();
        text.resize(text.len() + length + extra, b'v');
        let (head, rest) = read(&text, text.len(), false).unwrap().unwrap();
        assert_eq!(head.body, Some(Bytes::from(vec![b'v'; length])));
        assert_eq!(
            (rest.len(), &head.headers.as_ref().unwrap()["x"]),
            (extra, &HeaderValue::from_static("y"))
        );
        let cut = &text[..text.len() - extra - 1];
        let cut = read(cut, cut.len(), false).unwrap();
        assert!(length == 0 || cut.unwrap().0.body.is_none(), "not whole yet");
    }
}

#[test]
fn malformed_response_head_is_refused() {
    for (text, error) in [
        ("SSH-2.0-nonsense\r\n\r\n", UpstreamResponseError::Beginning),
        ("\r\nHTTP/1.1 200 OK\r\n\r\n", UpstreamResponseError::Beginning),
        ("\0\0\0\0", UpstreamResponseError::Beginning),
        ("HTTX", UpstreamResponseError::Head(httparse::Error::Version)),
        ("HTTP/2.0 200 OK\r\n\r\n", UpstreamResponseError::Head(httparse::Error::Version)),
        ("HTTP/1.1 2x0 OK\r\n\r\n", UpstreamResponseError::Head(httparse::Error::Status)),
        ("HTTP/1.1 099 OK\r\n\r\n", UpstreamResponseError::Status),
        ("HTTP/1.1 200 OK\r\na b: c\r\n\r\n", UpstreamResponseError::Head(httparse::Error::HeaderName)),
        ("HTTP/1.1 200 OK\r\na : c\r\n\r\n", UpstreamResponseError::Head(httparse::Error::HeaderName)),
        ("HTTP/1.1 200 OK\r\na: b\r\n c\r\n\r\n", UpstreamResponseError::Head(httparse::Error::HeaderName)),
        ("HTTP/1.1 200 OK\r\na: b\rc\r\n\r\n", UpstreamResponseError::Head(httparse::Error::HeaderValue)),
        ("HTTP/1.1 200 OK\r\na: \0\r\n\r\n", UpstreamResponseError::Head(httparse::Error::HeaderValue)),
        ("HTTP/1.1 101 Switching\r\nupgrade: x\r\n\r\n", UpstreamResponseError::UnexpectedUpgrade),
        ("HTTP/1.1 200 OK\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n", HeadError::Length.into()),
        ("HTTP/1.1 200 OK\r\ncontent-length: 1, 2\r\n\r\n", HeadError::Length.into()),
        ("HTTP/1.1 200 OK\r\ncontent-length: 1,\r\n\r\n", HeadError::Length.into()),
        ("HTTP/1.1 200 OK\r\ncontent-length: -1\r\n\r\n", HeadError::Length.into()),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, chunked\r\n\r\n", HeadError::Coding.into()),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked, chunked\r\n\r\n", HeadError::Coding.into()),
        ("HTTP/1.1 304 Not Modified\r\ntransfer-encoding: x\r\n\r\n", HeadError::Coding.into()),
    ] {
        // If a head arrives byte by byte, some errors are found only when the head is complete, and the error may then
        // be another one.
        let actual = read(text.as_bytes(), text.len(), false).unwrap_err();
        assert_eq!(actual, error, "{text:?}");
        assert!(read(text.as_bytes(), 1, false).is_err(), "byte by byte: {text:?}");
    }
}

#[test]
fn response_head_is_limited_in_size() {
    let interim = |count: usize| {
        let mut text = "HTTP/1.1 102 Processing\r\n\r\n".repeat(count);
        text.push_str("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n");
        text
    };
    assert!(read(interim(16).as_bytes(), 7, false).unwrap().is_some());
    assert_eq!(fails(interim(17).as_bytes()), UpstreamResponseError::Interim);

    let fields = |count: usize| format!("HTTP/1.1 200 OK\r\n{}\r\n", "x:\r\n".repeat(count));
    // The last count is the largest that fits into the maximum size.
    for count in [FIELDS_MAX, FIELDS_MAX + 1, (HEAD_BYTES_MAX - 19) / 4] {
        for piece in [999, 100_000] {
            let (head, _) = read(fields(count).as_bytes(), piece, false).unwrap().unwrap();
            assert_eq!(head.headers.unwrap().get_all("x").iter().count(), count);
        }
    }
    assert_eq!(fails(fields(HEAD_BYTES_MAX / 4).as_bytes()), UpstreamResponseError::HeadTooLarge);

    let begin = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\nx: ";
    let sized = |bytes: usize| format!("{begin}{}\r\n\r\n", "v".repeat(bytes - begin.len() - 4));
    let (head, rest) = read(sized(HEAD_BYTES_MAX).as_bytes(), 60_000, false).unwrap().unwrap();
    assert!(head.headers.unwrap()["x"].len() > 60_000 && rest.is_empty());
    for piece in [1, 1_000, HEAD_BYTES_MAX + 1] {
        let error = read(sized(HEAD_BYTES_MAX + 1).as_bytes(), piece, false).unwrap_err();
        assert_eq!(error, UpstreamResponseError::HeadTooLarge, "by {piece}");
    }
    // A head without an end is refused as soon as it reaches the maximum size.
    let endless = sized(HEAD_BYTES_MAX + 100);
    assert!(matches!(read(&endless.as_bytes()[..HEAD_BYTES_MAX - 1], 1_000, false), Ok(None)));
    let error = read(&endless.as_bytes()[..HEAD_BYTES_MAX], 1_000, false).unwrap_err();
    assert_eq!(error, UpstreamResponseError::HeadTooLarge);
}

proptest! {
    /// No input panics, and the way in which the bytes are split does not change the result.
    #[test]
    fn arbitrary_response_bytes_give_the_same_result_at_every_split(
        parts in prop::collection::vec(prop_oneof![
            Just(b"HTTP/1.1 200 OK\r\n".to_vec()), Just(b"HTTP/1.1 100 C\r\n\r\n".to_vec()),
            Just(b"content-length: 3\r\n".to_vec()), Just(b"transfer-encoding: chunked\r\n".to_vec()),
            Just(b"\r\n".to_vec()), Just(b"\n".to_vec()), Just(b"x: y\r\n".to_vec()), Just(b"abc".to_vec()),
            prop::collection::vec(any::<u8>(), 0..5),
        ], 0..8),
        piece in 1usize..9,
        to_head: bool,
    ) {
        let text = parts.concat();
        let read = |piece| match read(&text, piece, to_head) {
            Ok(found) => Ok(found.map(|(head, rest)| {
                let body = head.body.map(|body| body.to_vec()).unwrap_or_default();
                (head.status, head.end, head.idle_max, head.headers.unwrap_or_default(), [body, rest].concat())
            })),
            Err(_) => Err(()),
        };
        let (pieces, whole) = (read(piece), read(text.len().max(1)));
        // An error in a head that arrives in pieces may be detected only when the head is complete.
        prop_assert!(pieces == whole || (pieces == Ok(None) && whole.is_err()), "{pieces:?}, at once {whole:?}");
    }
}
