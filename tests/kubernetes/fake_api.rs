//! An API server that has only EndpointSlices, in the namespace `shop`. It responds as kube-apiserver 1.34 does.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use percent_encoding::percent_decode_str;
use ringway_member::clock::Clock;
use serde_json::{Value, json};

use crate::support::eventually;

const PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices";
const LABEL: &str = "kubernetes.io/service-name";
/// A server may return fewer items than the `limit` of a request.
const PAGE_SLICES: usize = 2;

#[derive(Debug, Clone, Copy)]
pub(super) enum PodState {
    Starting,
    Ready,
    /// The pod is deleted, and still serves.
    Terminating,
    /// The pod is deleted, and fails its probe.
    Ending,
}

pub(super) struct FakeApi {
    address: SocketAddr,
    state: Arc<Mutex<ApiState>>,
}

#[derive(Default)]
pub(super) struct ApiState {
    slices: BTreeMap<String, Value>,
    /// All changes. The version of one is its position, from 1.
    events: Vec<Value>,
    /// The open watches with their selectors, by the client's address.
    pub(super) watches: BTreeMap<SocketAddr, (TcpStream, String)>,
    pub(super) token: Option<&'static str>,
    pub(super) forbidden_verb: Option<&'static str>,
    /// Every connection is closed without a response.
    pub(super) is_away: bool,
    /// The next request gets 429 with this `Retry-After`.
    pub(super) retry_after: Option<u64>,
    /// When each request has arrived.
    pub(super) requests: Vec<Duration>,
}

/// The entry of a pod in a Service with `publishNotReadyAddresses`.
pub(super) fn entry(name: &str, ip: &str, state: PodState) -> Value {
    let serving = matches!(state, PodState::Ready | PodState::Terminating);
    let terminating = matches!(state, PodState::Terminating | PodState::Ending);
    json!({
        "addresses": [ip],
        "conditions": { "ready": true, "serving": serving, "terminating": terminating },
        "targetRef": { "kind": "Pod", "name": name },
    })
}

/// A slice whose only port has the name `http`.
pub(super) fn slice(service: &str, name: &str, port: u16, entries: &[Value]) -> Value {
    let has_pods = !entries.is_empty();
    json!({
        "metadata": { "name": name, "labels": { LABEL: service } },
        "addressType": "IPv4",
        "endpoints": has_pods.then_some(entries),
        "ports": has_pods.then(|| [json!({ "name": "http", "port": port, "protocol": "TCP" })]),
    })
}

impl FakeApi {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let api = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        let state = Arc::clone(&api.state);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let state = Arc::clone(&state);
                std::thread::spawn(move || serve(&state, &stream));
            }
        });
        api
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ApiState> {
        self.state.lock().unwrap()
    }

    /// The setting `kubernetes` for this server, with further settings.
    pub(super) fn source(&self, more: &str) -> String {
        format!("kubernetes: {{ endpoint: 'http://{}', namespace: shop, {more} }}", self.address)
    }

    /// Gives a pod of the Service `cache` a slice of its own, as a named target port with another number does.
    pub(super) fn set_pod(&self, name: &str, address: SocketAddr, state: PodState) {
        self.put(slice("cache", name, address.port(), &[entry(name, &address.ip().to_string(), state)]));
    }

    /// Leaves the pod's slice without endpoints.
    pub(super) fn remove_pod(&self, name: &str) {
        self.put(slice("cache", name, 0, &[]));
    }

    pub(super) fn put(&self, mut slice: Value) {
        let mut state = self.state();
        slice["metadata"]["resourceVersion"] = json!((state.events.len() + 1).to_string());
        let previous =
            state.slices.insert(slice["metadata"]["name"].as_str().unwrap().to_owned(), slice.clone());
        state.publish(if previous.is_some() { "MODIFIED" } else { "ADDED" }, &slice);
    }

    pub(super) fn delete(&self, name: &str) {
        let mut state = self.state();
        let slice = state.slices.remove(name).unwrap();
        state.publish("DELETED", &slice);
    }

    /// Waits for a watch, and returns its connection, which gets no further event.
    pub(super) fn take_watch(&self) -> TcpStream {
        eventually("a watch", || self.state().watches.pop_first().map(|(_, (stream, _))| stream)).0
    }

    pub(super) fn end_watches(&self) {
        self.state().watches.values().for_each(|(stream, _)| _ = stream.shutdown(Shutdown::Both));
    }
}

impl ApiState {
    fn publish(&mut self, kind: &str, slice: &Value) {
        let event = json!({ "type": kind, "object": slice });
        for (stream, _) in self.watches.values().filter(|(_, selector)| selects(selector, slice)) {
            send_event(stream, &event);
        }
        self.events.push(event);
    }

    fn refusal(&self, head: &[String], verb: &str) -> Option<(u16, String)> {
        if self.token.is_some_and(|token| !head.contains(&format!("authorization: Bearer {token}"))) {
            return Some((401, "Unauthorized".to_owned()));
        }
        let message =
            format!("forbidden: User \"system:serviceaccount:shop:proxy\" cannot {verb} this resource");
        (self.forbidden_verb == Some(verb)).then_some((403, message))
    }

    fn page(&self, selector: &str, version: usize, first: usize) -> Value {
        let mut slices = self.slices.values().filter(|slice| selects(selector, slice)).skip(first);
        let items: Vec<_> = slices.by_ref().take(PAGE_SLICES).collect();
        let next = slices.next().map(|_| format!("{version}&{}", first + PAGE_SLICES)).unwrap_or_default();
        json!({ "metadata": { "resourceVersion": version.to_string(), "continue": next }, "items": items })
    }
}

fn selects(selector: &str, slice: &Value) -> bool {
    let services = selector.strip_prefix(LABEL).unwrap();
    services.is_empty()
        || services.split(['=', '(', ',', ')']).any(|name| slice["metadata"]["labels"][LABEL] == name)
}

/// Sends an event in two chunks, because chunks and lines need not end together.
pub(super) fn send_event(mut stream: &TcpStream, event: &Value) {
    let line = format!("{event}\n");
    let chunks = [&line[..9], &line[9..]].map(|chunk| format!("{:x}\r\n{chunk}\r\n", chunk.len()));
    let _ = stream.write_all(chunks.concat().as_bytes());
}

fn respond(mut stream: &TcpStream, status: u16, body: &Value) -> Option<()> {
    let body = body.to_string();
    write!(stream, "HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n{body}", body.len()).ok()
}

fn serve(shared: &Mutex<ApiState>, mut stream: &TcpStream) -> Option<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let query = head.first()?.split(' ').nth(1)?.strip_prefix(PATH)?.strip_prefix('?')?;
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let query: BTreeMap<_, _> =
        pairs.map(|(name, value)| (name, percent_decode_str(value).decode_utf8_lossy())).collect();
    let (selector, verb) =
        (&query["labelSelector"], if query.contains_key("watch") { "watch" } else { "list" });
    let mut state = shared.lock().ok().filter(|state| !state.is_away)?;
    state.requests.push(Clock::now());
    if let Some(seconds) = state.retry_after.take() {
        return write!(stream, "HTTP/1.1 429 -\r\nRetry-After: {seconds}\r\ncontent-length: 0\r\n\r\n").ok();
    }
    if let Some((code, message)) = state.refusal(&head, verb) {
        return respond(stream, code, &json!({ "kind": "Status", "code": code, "message": message }));
    }
    if verb == "list" {
        let (version, first) = match query.get("continue").map(|token| token.split_once('&').unwrap()) {
            Some((version, first)) => (version.parse().ok()?, first.parse().ok()?),
            None => (state.events.len(), 0),
        };
        let status = if version == state.events.len() { 200 } else { 410 };
        return respond(stream, status, &state.page(selector, version, first));
    }
    stream.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").ok()?;
    let missed = state.events.iter().skip(query["resourceVersion"].parse().ok()?);
    missed.filter(|event| selects(selector, &event["object"])).for_each(|event| send_event(stream, event));
    let client = stream.peer_addr().ok()?;
    state.watches.insert(client, (stream.try_clone().ok()?, selector.to_string()));
    drop(state);
    let _closed = stream.read_to_end(&mut Vec::new());
    shared.lock().ok()?.watches.remove(&client).map(drop)
}
