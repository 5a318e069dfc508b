//! The peer listener's handling of foreign, malformed and interrupted requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::{Buf, Bytes};
use http::{Method, Request, StatusCode};
use http_body_util::Full;
use ringway_member::{Key, Keyring};
use ringway_node::ownership::CopyTag;
use ringway_node::ownership::wire::{Head, put_export};
use ringway_node::replica::ExportFrame;
use ringway_node::{EXPORT_PATH, MESSAGES_PATH};
use ringway_topology::{Epoch, Owner, StoreId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::{Cluster, NodeSlot, WholeResponse, exchange, wait_until};

/// Sends a request to the first node's peer listener.
pub(crate) async fn post(cluster: &Cluster, path: &str, body: Vec<u8>) -> WholeResponse {
    let mut request = Request::new(Full::new(Bytes::from(body)));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = path.parse().unwrap();
    request.headers_mut().insert("host", "peer".parse().unwrap());
    exchange(cluster.slots[0].owner_handle().peer_addr(), request).await
}

/// Sends batches to the first node, in one request.
pub(crate) async fn send_batches(cluster: &Cluster, batches: &[Vec<u8>]) -> WholeResponse {
    post(cluster, MESSAGES_PATH, framed(batches)).await
}

/// A second implementation of the stream of batches in docs/reference/node-contract.md, to check the first one.
fn framed(batches: &[Vec<u8>]) -> Vec<u8> {
    let frames = batches.iter().map(|batch| [&(batch.len() as u32).to_be_bytes(), batch.as_slice()].concat());
    frames.collect::<Vec<_>>().concat()
}

/// The head of a request that `n2` sends.
pub(crate) fn head(cluster: &str, to: &Owner) -> Vec<u8> {
    let from = Owner { node: "n2".parse().unwrap(), store: StoreId(2) };
    let mut out = Vec::new();
    Head { cluster: cluster.parse().unwrap(), from, to: to.clone() }.put(&mut out);
    out
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_message_that_is_unencrypted_or_for_another_receiver_is_refused() {
    let cluster = Cluster::start(3, 3).await;
    let me = cluster.slots[0].owner.clone();
    let reasons = async |head: Vec<u8>, rest: &[u8]| {
        let response = send_batches(&cluster, &[[head.as_slice(), rest].concat()]).await;
        assert_eq!(response.header("content-type"), Some("application/problem+json"));
        (response.status.as_u16(), response.reason())
    };
    assert_eq!(reasons(head("shop", &me), b"\0plain").await, (401, "unsealed".into()));
    let refused = reasons(head("shop", &me), &[&[1], [9; 60].as_slice()].concat()).await;
    assert_eq!(refused, (401, "seal_broken".into()));
    assert_eq!(reasons(head("other", &me), b"\0").await, (403, "wrong_cluster".into()));
    let disk = Owner { store: StoreId(99), ..me.clone() };
    assert_eq!(reasons(head("shop", &disk), b"\0").await, (421, "wrong_receiver".into()));
    assert_eq!(reasons(vec![9], b"").await, (400, "peer_version".into()));
    assert_eq!(reasons(vec![1, 200], b"").await, (400, "peer_malformed".into()));
    assert_eq!(reasons(head("shop", &me), b"").await, (400, "peer_malformed".into()));
    assert_eq!(post(&cluster, "/elsewhere", vec![]).await.status, StatusCode::NOT_FOUND);
    let slot = &cluster.slots[0];
    slot.until_metric("ringway_peer_refused_total{reason=\"unsealed\"} 1").await;
    slot.until_metric("ringway_peer_refused_total{reason=\"wrong_receiver\"} 1").await;
}

/// A keyring with keys that are named by numbers. The cluster starts with key 7.
fn keyring(keys: &[u8]) -> Keyring {
    let mut keyring = Keyring::none();
    keys.iter().for_each(|key| keyring.install(Key::new([*key; 32])).unwrap());
    keyring
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_owners_replicate_writes_throughout_a_key_rotation() {
    let cluster = Cluster::start(3, 3).await;
    let written = async |value: &str| {
        let response = cluster.request(0, Method::PUT, "a", value).await;
        assert!(response.status.is_success(), "{value}: {response:?}");
    };
    written("before").await;
    let set = |at: usize, keys: &[u8]| cluster.slots[at].owner_handle().set_keyring(&keyring(keys));
    set(0, &[9, 7]);
    for attempt in 0..5 {
        written(&format!("while only the first one knows: {attempt}")).await;
    }
    let refused = |at: usize| {
        let metrics = cluster.slots[at].metrics.encode().unwrap();
        !metrics.contains("ringway_peer_refused_total{reason=\"seal_broken\"} 0")
    };
    assert!(refused(1) && refused(2) && !refused(0), "it tried the new key first");
    let epoch = cluster.claim(cluster.partition_of("a")).epoch;
    assert_eq!(epoch, Epoch(1), "nobody had to take over: the first one reached them all the time");
    (1..3).for_each(|at| set(at, &[9, 7]));
    written("when all know").await;
    (0..3).for_each(|at| set(at, &[9]));
    written("without the old key").await;
    let response = cluster.request(0, Method::GET, "a", "").await;
    assert_eq!(response.body, "without the old key");
    // A node that has only the old key is refused.
    let stale = sealed(&cluster, b"messages", head("shop", &cluster.slots[0].owner), b"");
    assert_eq!(send_batches(&cluster, &[stale]).await.reason(), "seal_broken");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_request_without_length_or_with_an_excessive_one_is_refused() {
    let cluster = Cluster::start(1, 1).await;
    let send_raw = async |text: &str| {
        let addr = cluster.slots[0].owner_handle().peer_addr();
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut response = vec![0; 64];
        let read = stream.read(&mut response).await.unwrap();
        String::from_utf8_lossy(&response[..read]).into_owned()
    };
    let post = format!("POST {EXPORT_PATH} HTTP/1.1\r\nhost: a\r\n");
    let chunked = send_raw(&format!("{post}transfer-encoding: chunked\r\n\r\n0\r\n\r\n")).await;
    assert!(chunked.starts_with("HTTP/1.1 411 "), "{chunked}");
    let long = send_raw(&format!("{post}content-length: 99999999\r\n\r\n")).await;
    assert!(long.starts_with("HTTP/1.1 413 "), "{long}");
    let stream = format!("POST {MESSAGES_PATH} HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n");
    let long = send_raw(&format!("{stream}4\r\n\x01\x04sh\r\n")).await;
    assert!(long.starts_with("HTTP/1.1 413 "), "a batch of 17 MB, or one without its length: {long}");
    let cut = send_raw(&format!("{stream}2\r\n\0\0\r\n0\r\n\r\n")).await;
    assert!(cut.starts_with("HTTP/1.1 408 "), "a length that ends too early: {cut}");
    let response = send_raw(&format!("GET {MESSAGES_PATH} HTTP/1.1\r\nhost: a\r\n\r\n")).await;
    assert!(response.starts_with("HTTP/1.1 405 "), "{response}");
}

/// A second implementation of the encryption in docs/reference/node-contract.md, to check the first one.
pub(crate) fn sealed(cluster: &Cluster, purpose: &[u8], head: Vec<u8>, text: &[u8]) -> Vec<u8> {
    let keys = cluster.keyring.derive(b"ringway peers v1");
    let clear = [head, vec![1]].concat();
    let sealed = keys.seal([42; 24], &[purpose, &clear].concat(), text).unwrap();
    [clear, sealed].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_is_exported_only_to_a_request_with_the_current_epoch() {
    let cluster = Cluster::start(3, 3).await;
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    let (me, partition) = (cluster.slots[0].owner.clone(), cluster.partition_of("a"));
    let request_copy = async |epoch: u64, source: &Owner| {
        let tag = CopyTag { epoch: Epoch(epoch), source: source.clone(), import: 1 };
        let mut text = vec![5; 16];
        put_export(&mut text, partition, &tag);
        post(&cluster, EXPORT_PATH, sealed(&cluster, b"export", head("shop", &me), &text)).await
    };
    let refusal = request_copy(2, &me).await;
    assert_eq!((refusal.status, refusal.reason().as_str()), (StatusCode::CONFLICT, "copy_outdated"));
    assert!(refusal.body.contains("the copy is of epoch 2, and the epoch here is 1"), "{}", refusal.body);
    let refusal = request_copy(1, &cluster.slots[1].owner).await;
    assert_eq!((refusal.status, refusal.reason().as_str()), (StatusCode::CONFLICT, "copy_outdated"));

    let export = request_copy(1, &me).await;
    assert_eq!(export.status, StatusCode::OK, "{export:?}");
    let keys = cluster.keyring.derive(b"ringway peers v1");
    let mut context = b"frame".to_vec();
    let to = Owner { node: "n2".parse().unwrap(), store: StoreId(2) };
    Head { cluster: "shop".parse().unwrap(), from: me.clone(), to }.put(&mut context);
    context.extend_from_slice(&[5; 16]);
    let mut rest = export.bytes.clone();
    let mut frames = Vec::new();
    while !rest.is_empty() {
        let len = rest.get_u32() as usize;
        let context = [context.as_slice(), &(frames.len() as u64).to_be_bytes()].concat();
        let text = keys.open(&context, &rest.split_to(len)).unwrap();
        frames.push(ExportFrame::decode(&text.into()).unwrap());
    }
    assert!(matches!(frames.first(), Some(ExportFrame::Start { .. })), "{frames:?}");
    assert!(matches!(frames.last(), Some(ExportFrame::End { keys: 1, bytes: 4, .. })), "{frames:?}");
    let values =
        frames.iter().filter(|frame| matches!(frame, ExportFrame::Value(value) if value.value == "one"));
    assert_eq!(values.count(), 1);

    let wrong_purpose = sealed(&cluster, b"messages", head("shop", &me), b"");
    let reason = post(&cluster, EXPORT_PATH, wrong_purpose).await.reason();
    assert_eq!(reason, "seal_broken", "a batch is no export");
    let malformed = sealed(&cluster, b"messages", head("shop", &me), &[99, 0, 0]);
    assert_eq!(send_batches(&cluster, &[malformed]).await.reason(), "peer_malformed");
    let threads = cluster.slots[0].store.export_threads();
    assert_eq!(threads, ["ringway-peers"], "the engine's thread moves no copies");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_after_a_refused_one_in_the_same_peer_request_are_not_processed() {
    let cluster = Cluster::start(1, 1).await;
    let (me, slot) = (cluster.slots[0].owner.clone(), &cluster.slots[0]);
    let good = sealed(&cluster, b"messages", head("shop", &me), b"");
    let broken = [good.as_slice(), &[0]].concat();
    assert_eq!(send_batches(&cluster, &[]).await.status, StatusCode::NO_CONTENT);
    assert_eq!(send_batches(&cluster, &[good.clone(), good.clone()]).await.status, StatusCode::NO_CONTENT);
    slot.until_metric("ringway_peer_batches_total{direction=\"received\"} 2").await;
    let refused = send_batches(&cluster, &[good.clone(), broken, good.clone()]).await;
    assert_eq!(refused.reason(), "seal_broken");
    slot.until_metric("ringway_peer_batches_total{direction=\"received\"} 3").await;
    slot.until_metric("ringway_peer_refused_total{reason=\"seal_broken\"} 1").await;

    // A batch is processed when it has arrived, long before the request ends.
    let mut stream = TcpStream::connect(slot.owner_handle().peer_addr()).await.unwrap();
    let head = format!("POST {MESSAGES_PATH} HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    for batch_count in 4..6 {
        for half in framed(std::slice::from_ref(&good)).chunks(50) {
            let chunk = [format!("{:x}\r\n", half.len()).as_bytes(), half, b"\r\n"].concat();
            stream.write_all(&chunk).await.unwrap();
            stream.flush().await.unwrap();
        }
        slot.until_metric(&format!("ringway_peer_batches_total{{direction=\"received\"}} {batch_count}"))
            .await;
    }
    stream.write_all(b"0\r\n\r\n").await.unwrap();
    let mut response = [0; 12];
    stream.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 204");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_of_peer_messages_share_http_requests() {
    let cluster = Cluster::start(3, 3).await;
    let proxy = PeerProxy::start(cluster.slots[1].owner_handle().peer_addr()).await;
    cluster.redirect_peers_of(1, proxy.addr);
    wait_until("they speak through it", async || proxy.streams() > 0).await;
    let received = || metric(&cluster.slots[1], "ringway_peer_batches_total{direction=\"received\"}");
    let (streams, batches) = (proxy.streams(), received());
    for number in 0..256 {
        let put = cluster.request(0, Method::PUT, &format!("k{number}"), "v").await;
        assert!(put.status.is_success(), "{put:?}");
    }
    let (streams, batches) = (proxy.streams() - streams, received() - batches);
    assert!(streams * 4 < batches, "{streams} requests for {batches} batches");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_messages_lost_to_a_timeout_are_counted_and_sent_again() {
    let cluster = Cluster::start(3, 3).await;
    let proxy = PeerProxy::start(cluster.slots[1].owner_handle().peer_addr()).await;
    cluster.redirect_peers_of(1, proxy.addr);
    wait_until("they speak through it", async || proxy.streams() > 0).await;
    // From here on the peer does not respond, and its connections stay open.
    let unsent = || metric(&cluster.slots[0], "ringway_peer_unsent_total{reason=\"timeout\"}");
    assert_eq!(unsent(), 0);
    proxy.silent.store(true, Ordering::Relaxed);
    let put = cluster.request(0, Method::PUT, "a", "one").await;
    assert!(put.status.is_success(), "the others are a majority: {put:?}");
    wait_until("the first node gives up", async || unsent() > 0).await;
    proxy.silent.store(false, Ordering::Relaxed);
    let partition = cluster.partition_of("a");
    let value = || cluster.slots[1].store.value(partition, b"a");
    wait_until("the lost messages are repeated", async || value().is_some_and(|value| value == "one")).await;
}

/// The value of one line of a node's metrics.
fn metric(slot: &NodeSlot, name: &str) -> u64 {
    let text = slot.metrics.encode().unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("{name} is missing in\n{text}")).parse().unwrap()
}

/// A proxy in front of a peer listener. It counts requests with messages, and can stop forwarding them.
struct PeerProxy {
    addr: SocketAddr,
    streams: Arc<AtomicU64>,
    silent: Arc<AtomicBool>,
}

impl PeerProxy {
    async fn start(to: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (streams, silent) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (stream_count, is_silent) = (Arc::clone(&streams), Arc::clone(&silent));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (stream_count, is_silent) = (Arc::clone(&stream_count), Arc::clone(&is_silent));
                tokio::spawn(async move {
                    let Ok(server) = TcpStream::connect(to).await else { return };
                    let (mut from_client, mut to_client) = client.into_split();
                    let (mut from_server, mut to_server) = server.into_split();
                    tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
                    let mut data = vec![0; 1 << 16];
                    while let Ok(read @ 1..) = from_client.read(&mut data).await {
                        let data = &data[..read];
                        let begins =
                            data.windows(MESSAGES_PATH.len()).filter(|at| *at == MESSAGES_PATH.as_bytes());
                        stream_count.fetch_add(begins.count() as u64, Ordering::Relaxed);
                        if is_silent.load(Ordering::Relaxed) || to_server.write_all(data).await.is_err() {
                            // The connection stays open, so that the sender does not notice.
                            return std::future::pending().await;
                        }
                    }
                });
            }
        });
        Self { addr, streams, silent }
    }

    fn streams(&self) -> u64 {
        self.streams.load(Ordering::Relaxed)
    }
}
