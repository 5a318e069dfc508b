//! A client session of ZooKeeper that reads nodes and waits for their changes.
//!
//! Every message is a frame: its length as a 32-bit number, then its fields, all big-endian ("jute"). The server answers
//! requests in their order. Between the answers, it sends an event for each watched node that has changed.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};

use super::nodes::NodeData;
use crate::endpoint::ClientTls;
use crate::reachable::connect;

/// Longest time for opening a connection, and for its TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for an answer, and for the answer to a ping.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The server ends a session that is silent for this long, unless its own limits differ (`minSessionTimeout`).
const SESSION_TIMEOUT: Duration = Duration::from_secs(20);
/// Largest accepted frame, in bytes. ZooKeeper's own clients accept 4 MiB (`jute.maxbuffer`).
const FRAME_BYTES_MAX: usize = 4 << 20;
/// Number of requests that are sent before their answers are read.
const REQUESTS_AT_ONCE: usize = 128;

/// The types of requests that this client sends.
mod operation {
    pub(super) const EXISTS: i32 = 3;
    pub(super) const GET_DATA: i32 = 4;
    pub(super) const GET_CHILDREN: i32 = 8;
    pub(super) const PING: i32 = 11;
    pub(super) const LOGIN: i32 = 100;
}

/// Numbers in place of the request's own in messages that belong to no numbered request.
const EVENT: i32 = -1;
const PING: i32 = -2;
const LOGIN: i32 = -4;

/// Error codes that have a meaning here.
const NO_NODE: i32 = -101;
const NO_PERMISSION: i32 = -102;

/// A connection, with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// An open session.
pub(super) struct Session {
    server: String,
    stream: Box<dyn Stream>,
    /// Received bytes that are not yet a whole frame.
    unread: Vec<u8>,
    /// Time without messages after which a ping keeps the session alive.
    ping_interval: Duration,
    last_request: i32,
    /// The number of the last change that any server has shown.
    last_change: Arc<AtomicI64>,
    /// The paths of watched nodes that have changed.
    changed: Vec<String>,
}

/// The answer to a request.
struct Answer {
    /// The number of the request.
    request: i32,
    /// 0, or an error code.
    error: i32,
    body: Vec<u8>,
}

impl Session {
    /// Connects to a server and starts a session. A server that does not know `last_change` yet closes the connection, so
    /// that no session sees an older state than the one before. If no server knows it, because the ensemble was restored
    /// from a backup, the next attempt succeeds.
    pub(super) async fn open(
        server: &str,
        tls: Option<&ClientTls>,
        login: Option<&(String, String)>,
        last_change: Arc<AtomicI64>,
    ) -> Result<Self, String> {
        let named = |problem: String| format!("ZooKeeper at {server}: {problem}");
        let stream = connect(server, CONNECT_TIMEOUT).await.map_err(|error| named(error.to_string()))?;
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => {
                let host = server.rsplit_once(':').map_or("", |(host, _)| host);
                let handshake = timeout(CONNECT_TIMEOUT, tls.connect(host, stream)).await;
                let no_answer = || Err("no TLS handshake; is this port the `secureClientPort`?".to_owned());
                Box::new(handshake.unwrap_or_else(|_| no_answer()).map_err(named)?)
            }
            None => Box::new(stream),
        };
        let server = server.to_owned();
        let mut session = Self {
            server,
            stream,
            unread: Vec::new(),
            ping_interval: SESSION_TIMEOUT / 4,
            last_request: 0,
            last_change,
            changed: Vec::new(),
        };
        session.begin().await?;
        if let Some((user, password)) = login {
            let mut fields = Fields::default();
            fields.int(0).text("digest").bytes(format!("{user}:{password}").as_bytes());
            session.send(&frame(LOGIN, operation::LOGIN, &fields.0)).await?;
            let answer = session.answer(LOGIN).await?;
            if answer.error != 0 {
                return Err(
                    session.problem(format!("the login of `{user}` fails with error {}", answer.error))
                );
            }
        }
        Ok(session)
    }

    /// Exchanges the first messages, which have no header.
    async fn begin(&mut self) -> Result<(), String> {
        let mut fields = Fields::default();
        let milliseconds = i32::try_from(SESSION_TIMEOUT.as_millis()).unwrap_or(i32::MAX);
        // Version of the protocol, last change, time-out, no earlier session, not at a server that only reads.
        let last_change = self.last_change.load(Ordering::Relaxed);
        fields.int(0).long(last_change).int(milliseconds).long(0).bytes(&[0; 16]).0.push(0);
        self.send(&with_length(&fields.0)).await?;
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        match self.frame(deadline).await {
            Ok(Some(frame)) => {
                // The server may have chosen another time-out. It follows the version of the protocol.
                let mut answer = Reader(&frame);
                let milliseconds = answer.int().and(answer.int()).and_then(|time| u64::try_from(time).ok());
                let milliseconds =
                    milliseconds.ok_or_else(|| self.problem("the first response is damaged".to_owned()))?;
                self.ping_interval = Duration::from_millis(milliseconds) / 4;
                Ok(())
            }
            Ok(None) => Err(self.problem(format!("no response within {} s", ANSWER_TIMEOUT.as_secs()))),
            Err(FrameError::Closed) => {
                self.last_change.store(0, Ordering::Relaxed);
                Err(self.problem(
                    "the server closes new connections: its ensemble has no quorum, the server is still starting, or \
                     this port needs `tls`"
                        .to_owned(),
                ))
            }
            Err(FrameError::Other(problem)) => Err(self.problem(problem)),
        }
    }

    /// The names of a node's children. `None`: the node does not exist. [`Self::changed_nodes`] reports when this answer
    /// is no longer valid.
    pub(super) async fn children(&mut self, path: &str) -> Result<Option<Vec<String>>, String> {
        let mut answer = self.request(operation::GET_CHILDREN, path).await?;
        while answer.error == NO_NODE {
            // This request also watches nodes that do not exist.
            if self.request(operation::EXISTS, path).await?.error == NO_NODE {
                return Ok(None);
            }
            answer = self.request(operation::GET_CHILDREN, path).await?;
        }
        self.check(path, &answer)?;
        let mut body = Reader(&answer.body);
        let names = (|| (0..body.int()?).map(|_| body.text()).collect::<Option<Vec<String>>>())();
        names.map(Some).ok_or_else(|| self.problem("a list of children is damaged".to_owned()))
    }

    /// The data of some children of `path`. Children that have ended meanwhile are left out. A child whose ACL
    /// refuses this proxy has the reason in place of data, and is not watched.
    pub(super) async fn data(
        &mut self,
        path: &str,
        names: Vec<String>,
    ) -> Result<Vec<(String, NodeData)>, String> {
        let mut nodes = Vec::new();
        for names in names.chunks(REQUESTS_AT_ONCE) {
            let paths: Vec<String> = names.iter().map(|name| format!("{path}/{name}")).collect();
            let first = self.last_request + 1;
            let requests: Vec<u8> =
                paths.iter().flat_map(|path| self.numbered(operation::GET_DATA, path)).collect();
            self.send(&requests).await?;
            for ((name, path), request) in names.iter().zip(&paths).zip(first..) {
                let answer = self.answer(request).await?;
                if answer.error == NO_NODE {
                    continue;
                }
                if answer.error == NO_PERMISSION {
                    nodes.push((name.clone(), Err(no_permission(path))));
                    continue;
                }
                self.check(path, &answer)?;
                let data = Reader(&answer.body).bytes().map(<[u8]>::to_vec);
                nodes.push((
                    name.clone(),
                    Ok(data.ok_or_else(|| self.problem(format!("the data of `{path}` is damaged")))?),
                ));
            }
        }
        Ok(nodes)
    }

    /// Waits until watched nodes change, and returns their paths. Returns an empty list at `deadline`. Keeps the session
    /// alive.
    pub(super) async fn changed_nodes(&mut self, deadline: Instant) -> Result<Vec<String>, String> {
        while self.changed.is_empty() && Instant::now() < deadline {
            let next_ping = Instant::now() + self.ping_interval;
            match self.frame(next_ping.min(deadline)).await {
                Ok(Some(frame)) => drop(self.read(&frame)?),
                Ok(None) => {
                    self.send(&frame(PING, operation::PING, &[])).await?;
                    self.answer(PING).await?;
                }
                Err(error) => return Err(self.lost(error)),
            }
        }
        Ok(std::mem::take(&mut self.changed))
    }

    async fn request(&mut self, operation: i32, path: &str) -> Result<Answer, String> {
        let request = self.numbered(operation, path);
        self.send(&request).await?;
        self.answer(self.last_request).await
    }

    /// A request with the next number. All requests with numbers read a node, and watch it.
    fn numbered(&mut self, operation: i32, path: &str) -> Vec<u8> {
        self.last_request = self.last_request.checked_add(1).unwrap_or(1);
        let mut fields = Fields::default();
        fields.text(path).0.push(1);
        frame(self.last_request, operation, &fields.0)
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<(), String> {
        let sent = async {
            self.stream.write_all(bytes).await?;
            self.stream.flush().await
        };
        match timeout(ANSWER_TIMEOUT, sent).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(self.problem(format!("the connection broke off: {error}"))),
            Err(_) => Err(self.problem(format!("it takes no data for {} s", ANSWER_TIMEOUT.as_secs()))),
        }
    }

    /// Waits for the answer to a request. Events before the answer are kept for [`Self::changed_nodes`].
    async fn answer(&mut self, request: i32) -> Result<Answer, String> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        loop {
            let frame = match self.frame(deadline).await {
                Ok(Some(frame)) => frame,
                Ok(None) => {
                    return Err(self.problem(format!("no response within {} s", ANSWER_TIMEOUT.as_secs())));
                }
                Err(error) => return Err(self.lost(error)),
            };
            match self.read(&frame)? {
                Some(answer) if answer.request == request => return Ok(answer),
                Some(answer) => {
                    let problem = format!("a response to request {} instead of {request}", answer.request);
                    return Err(self.problem(problem));
                }
                None => {}
            }
        }
    }

    /// Reads a message. Returns `None` for an event.
    fn read(&mut self, frame: &[u8]) -> Result<Option<Answer>, String> {
        let mut reader = Reader(frame);
        let header = (|| Some((reader.int()?, reader.long()?, reader.int()?)))();
        let (request, change, error) =
            header.ok_or_else(|| self.problem("a message without a header".to_owned()))?;
        if request != EVENT {
            self.last_change.fetch_max(change, Ordering::Relaxed);
            return Ok(Some(Answer { request, error, body: reader.0.to_vec() }));
        }
        // Kind of the event, state of the session, path.
        let path = reader.int().and(reader.int()).and(reader.text());
        self.changed.push(path.ok_or_else(|| self.problem("an event is damaged".to_owned()))?);
        Ok(None)
    }

    /// Waits for a whole frame until `deadline`. `None`: it has not arrived yet.
    async fn frame(&mut self, deadline: Instant) -> Result<Option<Vec<u8>>, FrameError> {
        loop {
            if let Some(length) = self.unread.first_chunk() {
                let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(usize::MAX);
                if length > FRAME_BYTES_MAX {
                    let text =
                        String::from_utf8_lossy(&self.unread[..self.unread.len().min(40)]).into_owned();
                    return Err(FrameError::Other(format!(
                        "this is not ZooKeeper's protocol: `{}`; check the address and port",
                        text.escape_debug()
                    )));
                }
                if self.unread.len() >= 4 + length {
                    let frame = self.unread[4..4 + length].to_vec();
                    self.unread.drain(..4 + length);
                    return Ok(Some(frame));
                }
            }
            match timeout_at(deadline, self.stream.read_buf(&mut self.unread)).await {
                Err(_) => return Ok(None),
                Ok(Ok(0)) => return Err(FrameError::Closed),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    return Err(FrameError::Other(format!("the connection broke off: {error}")));
                }
            }
        }
    }

    /// Fails if the answer is an error.
    fn check(&self, path: &str, answer: &Answer) -> Result<(), String> {
        match answer.error {
            0 => Ok(()),
            NO_PERMISSION => Err(self.problem(no_permission(path))),
            code => Err(self.problem(format!("reading the node `{path}` fails with error {code}"))),
        }
    }

    fn lost(&self, error: FrameError) -> String {
        self.problem(match error {
            FrameError::Closed => "the server has closed the connection".to_owned(),
            FrameError::Other(problem) => problem,
        })
    }

    fn problem(&self, problem: String) -> String {
        format!("ZooKeeper at {}: {problem}", self.server)
    }
}

fn no_permission(path: &str) -> String {
    format!(
        "the ACL of the node `{path}` does not let this proxy read it; set `user` and `password` of a user who may, or \
         allow `r` to `world:anyone`"
    )
}

/// Why there is no frame.
enum FrameError {
    Closed,
    Other(String),
}

/// A request with its length and header.
fn frame(request: i32, operation: i32, body: &[u8]) -> Vec<u8> {
    with_length(&[&request.to_be_bytes(), &operation.to_be_bytes(), body].concat())
}

fn with_length(message: &[u8]) -> Vec<u8> {
    let mut fields = Fields::default();
    fields.bytes(message);
    fields.0
}

/// Encodes fields.
#[derive(Default)]
struct Fields(Vec<u8>);

impl Fields {
    fn int(&mut self, value: i32) -> &mut Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    fn long(&mut self, value: i64) -> &mut Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    fn bytes(&mut self, value: &[u8]) -> &mut Self {
        self.int(i32::try_from(value.len()).expect("requests are short")).0.extend(value);
        self
    }

    fn text(&mut self, value: &str) -> &mut Self {
        self.bytes(value.as_bytes())
    }
}

/// Decodes fields. Every method returns `None` if the message is too short.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn int(&mut self) -> Option<i32> {
        Some(i32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    fn long(&mut self) -> Option<i64> {
        Some(i64::from_be_bytes(self.take(8)?.try_into().ok()?))
    }

    /// Length -1 stands for "no data", as in a node that was created without any.
    fn bytes(&mut self) -> Option<&'a [u8]> {
        match self.int()? {
            -1 => Some(&[]),
            length => self.take(usize::try_from(length).ok()?),
        }
    }

    fn text(&mut self) -> Option<String> {
        Some(String::from_utf8_lossy(self.bytes()?).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// The error of a session with a server that answers its first message with `answer` and closes the connection.
    async fn problem(answer: &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 49];
            stream.read_exact(&mut request).await.unwrap();
            stream.write_all(answer).await.unwrap();
        });
        let mut session = match Session::open(&server, None, None, Arc::default()).await {
            Ok(session) => session,
            Err(problem) => return problem,
        };
        session.children("/web").await.unwrap_err()
    }

    /// A message that begins a session, followed by another message.
    macro_rules! begun {
        ($answer:literal) => {
            concat!("\0\0\0\x08\0\0\0\0\0\0N ", $answer).as_bytes()
        };
    }

    #[tokio::test]
    async fn invalid_response_of_a_zookeeper_server_is_reported_with_its_cause() {
        assert!(problem(b"").await.contains("has no quorum"));
        assert!(
            problem(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                .await
                .contains("not ZooKeeper's protocol: `HTTP/1.1 400")
        );
        assert!(
            problem(begun!("")).await.contains("closed") || problem(begun!("")).await.contains("broke off")
        );
        assert!(problem(begun!("\0\0\0\x02\0\0")).await.contains("without a header"));
        // The answer to request 1: no error, and a list of 9 names that ends after the first.
        let list = begun!("\0\0\0\x19\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09\0\0\0\x01a");
        assert!(problem(list).await.contains("list of children is damaged"));
        let refused = "ZooKeeper at 127.0.0.1:1: ";
        assert!(
            Session::open("127.0.0.1:1", None, None, Arc::default())
                .await
                .err()
                .unwrap()
                .starts_with(refused)
        );
    }
}
