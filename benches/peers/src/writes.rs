//! Writes values to a ringway cluster by HTTP/1.1, or to etcd by gRPC. Each connection has one write in flight.
//!
//! Write number `n` goes to key `n mod keys`. Keys are in no order, as the ids of users or sessions are.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::{BufMut, Bytes};
use h2::client::SendRequest;
use http::Request;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::arguments::Arguments;
use crate::grpc::block_on;

/// An odd multiplier, which permutes the numbers of the keys.
const SCRAMBLE: u64 = 0x9e37_79b9_7f4a_7c15;

/// The writes that all connections share.
struct Plan {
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

/// `bench-peer writes ...` prints the number of its writes. Fails if a write fails.
pub(crate) fn run(words: &[&str]) -> Result<()> {
    let known = ["store", "target", "connections", "keys", "body", "first", "count", "seconds"];
    let arguments = Arguments::read(words, &known)?;
    let first: u64 = arguments.required("first")?;
    let seconds = arguments.optional("seconds")?.map(Duration::from_secs);
    let plan = Arc::new(Plan {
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
        let mut writers = JoinSet::new();
        for _ in 0..arguments.required::<usize>("connections")? {
            let connection = Connection::open(&store, arguments.required("target")?).await?;
            writers.spawn(write_all(connection, Arc::clone(&plan)));
        }
        let mut writes = 0;
        while let Some(count) = writers.join_next().await {
            writes += count??;
        }
        println!("{writes}");
        Ok(())
    })
}

async fn write_all(mut connection: Connection, plan: Arc<Plan>) -> Result<u64> {
    let mut count = 0;
    loop {
        let number = plan.next.fetch_add(1, Ordering::Relaxed);
        if number >= plan.end || plan.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(count);
        }
        let key = format!("key-{:016x}", (number % plan.keys).wrapping_mul(SCRAMBLE));
        match &mut connection {
            Connection::Ringway(socket) => put_by_http(socket, &key, &plan.value).await?,
            Connection::Etcd(sender) => put_by_grpc(sender, &key, &plan.value).await?,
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
                let (sender, connection) = h2::client::handshake(socket).await?;
                tokio::spawn(connection);
                Ok(Self::Etcd(sender))
            }
            other => bail!("--store {other}: say ringway or etcd"),
        }
    }
}

/// A successful `PUT` has no body.
async fn put_by_http(socket: &mut BufReader<TcpStream>, key: &str, value: &[u8]) -> Result<()> {
    let head = format!("PUT /kv/{key} HTTP/1.1\r\nhost: store\r\ncontent-length: {}\r\n\r\n", value.len());
    socket.write_all(&[head.as_bytes(), value].concat()).await?;
    let mut response = String::new();
    while !response.ends_with("\r\n\r\n") {
        ensure!(socket.read_line(&mut response).await? > 0, "the store has closed the connection");
    }
    ensure!(response.starts_with("HTTP/1.1 20"), "a write has failed: {response}");
    Ok(())
}

/// etcd's `PutRequest` has the key in field 1, and the value in field 2.
async fn put_by_grpc(sender: &mut SendRequest<Bytes>, key: &str, value: &[u8]) -> Result<()> {
    let mut fields = Vec::new();
    put_field(&mut fields, 1, key.as_bytes());
    put_field(&mut fields, 2, value);
    let mut message = vec![0];
    message.put_u32(u32::try_from(fields.len())?);
    message.extend(fields);
    let request =
        Request::post("http://store/etcdserverpb.KV/Put").header("content-type", "application/grpc");
    std::future::poll_fn(|cx| sender.poll_ready(cx)).await?;
    let (response, mut upload) = sender.send_request(request.header("te", "trailers").body(())?, false)?;
    upload.send_data(message.into(), true)?;
    let (head, mut body) = response.await?.into_parts();
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
    }
    // An error comes in a head without trailers.
    let trailers = body.trailers().await?.unwrap_or(head.headers);
    ensure!(trailers.get("grpc-status").is_some_and(|code| code == "0"), "a write has failed: {trailers:?}");
    Ok(())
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
