//! Reads or writes values: of a ringway cluster by HTTP/1.1, or of etcd by gRPC. Each connection has one request in flight.
//!
//! Request number `n` goes to key `n mod keys`. Keys are in no order, as the ids of users or sessions are.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::{BufMut, Bytes};
use h2::client::SendRequest;
use http::Request;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::arguments::Arguments;
use crate::grpc::block_on;

/// An odd multiplier, which permutes the numbers of the keys.
const SCRAMBLE: u64 = 0x9e37_79b9_7f4a_7c15;
/// The largest window of HTTP/2, so that no response of etcd waits for the client.
const WINDOW_BYTES: u32 = u32::MAX >> 1;

/// The requests that all connections share.
struct Plan {
    is_reading: bool,
    next: AtomicU64,
    end: u64,
    deadline: Option<Instant>,
    keys: u64,
    value: Vec<u8>,
}

enum Connection {
    Ringway(BufReader<TcpStream>),
    Etcd(SendRequest<Bytes>),
}

/// `bench-peer reads|writes ...` prints the number of its requests. Fails if a request fails.
pub(crate) fn run(kind: &str, words: &[&str]) -> Result<()> {
    let known = ["store", "target", "connections", "keys", "body", "first", "count", "seconds"];
    let arguments = Arguments::read(words, &known)?;
    let first: u64 = arguments.required("first")?;
    let seconds = arguments.optional("seconds")?.map(Duration::from_secs);
    let plan = Arc::new(Plan {
        is_reading: kind == "reads",
        next: AtomicU64::new(first),
        end: if seconds.is_some() { u64::MAX } else { first + arguments.required::<u64>("count")? },
        deadline: seconds.map(|seconds| Instant::now() + seconds),
        keys: arguments.required("keys")?,
        value: (0..arguments.required("body")?)
            .map(|at: u64| (at.wrapping_mul(SCRAMBLE) >> 56) as u8)
            .collect(),
    });
    let store: String = arguments.required("store")?;
    block_on(async {
        let mut clients = JoinSet::new();
        for _ in 0..arguments.required::<usize>("connections")? {
            let connection = Connection::open(&store, arguments.required("target")?).await?;
            clients.spawn(send_all(connection, Arc::clone(&plan)));
        }
        let mut requests = 0;
        while let Some(count) = clients.join_next().await {
            requests += count??;
        }
        println!("{requests}");
        Ok(())
    })
}

async fn send_all(mut connection: Connection, plan: Arc<Plan>) -> Result<u64> {
    let mut count = 0;
    loop {
        let number = plan.next.fetch_add(1, Ordering::Relaxed);
        if number >= plan.end || plan.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(count);
        }
        // `bench-peer backend` has a small value for each key that begins with `a`.
        let key = format!("any-{:016x}", (number % plan.keys).wrapping_mul(SCRAMBLE));
        let value = &plan.value;
        match &mut connection {
            Connection::Ringway(socket) if plan.is_reading => get_by_http(socket, &key, value.len()).await?,
            Connection::Ringway(socket) => put_by_http(socket, &key, value).await?,
            Connection::Etcd(sender) if plan.is_reading => {
                let bytes = call_etcd(sender, "Range", &[key.as_bytes()]).await?;
                ensure!(bytes > value.len(), "{key} has no value of {} bytes", value.len());
            }
            Connection::Etcd(sender) => drop(call_etcd(sender, "Put", &[key.as_bytes(), value]).await?),
        }
        count += 1;
    }
}

impl Connection {
    async fn open(store: &str, target: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(target).await?;
        socket.set_nodelay(true)?;
        match store {
            "ringway" => Ok(Self::Ringway(BufReader::new(socket))),
            "etcd" => {
                let mut builder = h2::client::Builder::new();
                builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
                let (sender, connection) = builder.handshake(socket).await?;
                tokio::spawn(connection);
                Ok(Self::Etcd(sender))
            }
            other => bail!("--store {other}: say ringway or etcd"),
        }
    }
}

async fn get_by_http(socket: &mut BufReader<TcpStream>, key: &str, value_bytes: usize) -> Result<()> {
    socket.write_all(format!("GET /kv/{key} HTTP/1.1\r\nhost: store\r\n\r\n").as_bytes()).await?;
    let head = read_success(socket).await?.to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    ensure!(length.context("a value has no length")?.parse() == Ok(value_bytes), "a wrong length: {head}");
    socket.read_exact(&mut vec![0; value_bytes]).await?;
    Ok(())
}

/// A successful `PUT` has no body.
async fn put_by_http(socket: &mut BufReader<TcpStream>, key: &str, value: &[u8]) -> Result<()> {
    let head = format!("PUT /kv/{key} HTTP/1.1\r\nhost: store\r\ncontent-length: {}\r\n\r\n", value.len());
    socket.write_all(&[head.as_bytes(), value].concat()).await?;
    read_success(socket).await.map(drop)
}

/// Reads the head of a response.
async fn read_success(socket: &mut BufReader<TcpStream>) -> Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(socket.read_line(&mut head).await? > 0, "the store has closed the connection");
    }
    ensure!(head.starts_with("HTTP/1.1 20"), "a request has failed: {head}");
    Ok(head)
}

/// Returns the length of the response. etcd's requests have the key in field 1, and `Put` the value in field 2.
async fn call_etcd(sender: &mut SendRequest<Bytes>, method: &str, values: &[&[u8]]) -> Result<usize> {
    let mut fields = Vec::new();
    for (number, value) in (1..).zip(values) {
        put_field(&mut fields, number, value);
    }
    let mut message = vec![0];
    message.put_u32(u32::try_from(fields.len())?);
    message.extend(fields);
    let request = Request::post(format!("http://store/etcdserverpb.KV/{method}"));
    let request = request.header("content-type", "application/grpc");
    std::future::poll_fn(|cx| sender.poll_ready(cx)).await?;
    let (response, mut upload) = sender.send_request(request.header("te", "trailers").body(())?, false)?;
    upload.send_data(message.into(), true)?;
    let (head, mut body) = response.await?.into_parts();
    let mut bytes = 0;
    while let Some(data) = body.data().await.transpose()? {
        bytes += data.len();
        body.flow_control().release_capacity(data.len())?;
    }
    // An error comes in a head without trailers.
    let trailers = body.trailers().await?.unwrap_or(head.headers);
    ensure!(trailers.get("grpc-status").is_some_and(|code| code == "0"), "a call has failed: {trailers:?}");
    Ok(bytes)
}

/// Appends a field of bytes in the encoding of protobuf.
fn put_field(message: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    message.push(number << 3 | 2);
    let mut length = bytes.len();
    while length >= 0x80 {
        message.push(length as u8 | 0x80);
        length >>= 7;
    }
    message.push(length as u8);
    message.extend_from_slice(bytes);
}
