//! Slow clients of a storage node take a bounded memory, and other clients do not notice them.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Runtime;

use crate::machine::{ready, start_with};
use crate::support::{Client, Mode, addr_of, wait_for};

const READERS: usize = 400;
const UPLOADS: usize = 80;
/// The longest value of a replicated partition.
const VALUE_BYTES: usize = 4 << 20;
/// Different values that the readers read. Together they are larger than the memory for them.
const VALUES: usize = 24;
/// The bounds in docs/reference/limits.md: for values that arrive, and for values that clients read.
const VALUES_MEMORY: usize = (256 << 20) + (64 << 20) + READERS * (64 << 10);
/// Memory for the connections, the requests and the two hops of each of them.
const OTHER_MEMORY: usize = 64 << 20;

/// Memory of a process that is no file's, in bytes.
fn memory(process: u32) -> usize {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("status");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("RssAnon");
    line.trim().trim_end_matches(" kB").parse::<usize>().expect("number") << 10
}

/// A connection that takes few bytes before its client reads them.
async fn connect(addr: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("socket");
    socket.set_recv_buffer_size(4_096).expect("buffer size");
    socket.connect(addr).await.expect("connect")
}

/// Begins to read a value.
async fn read(addr: SocketAddr, key: usize) -> TcpStream {
    let mut client = connect(addr).await;
    client
        .write_all(format!("GET /kv/v{key} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes())
        .await
        .expect("request");
    let mut status = [0; 12];
    client.read_exact(&mut status).await.expect("response");
    assert_eq!(&status, b"HTTP/1.1 200", "{}", String::from_utf8_lossy(&status));
    client
}

/// Sends all bytes of a value but the last one, as far as the node takes them.
async fn upload(addr: SocketAddr, key: usize) {
    let mut client = connect(addr).await;
    let head = format!("PUT /kv/u{key} HTTP/1.1\r\nHost: a\r\nContent-Length: {VALUE_BYTES}\r\n\r\n");
    client.write_all(head.as_bytes()).await.expect("request");
    // The node may refuse the upload.
    let _ = client.write_all(&vec![7; VALUE_BYTES - 1]).await;
    std::future::pending::<()>().await;
}

#[test]
#[ignore = "measures a resource: cargo xtask long resources"]
fn slow_clients_use_limited_memory_and_do_not_delay_other_clients() {
    let dir = tempfile::tempdir().expect("directory");
    let mut node = start_with(dir.path(), ":", Mode::Claimed(1), &dir.path().join("data"));
    let (url, _) = ready(&mut node);
    let (client, addr) = (Client::new(), addr_of(&url));
    for key in 0..VALUES {
        let value = vec![key as u8; VALUE_BYTES];
        assert_eq!(client.put(&format!("{url}/kv/v{key}"), &value).status, 201);
    }
    let before = memory(node.id());
    let runtime = Runtime::new().expect("runtime");
    let readers = runtime.block_on(async {
        let mut readers = Vec::new();
        for key in 0..READERS {
            readers.push(read(addr, key % VALUES).await);
        }
        readers
    });
    let uploads: Vec<_> = (0..UPLOADS).map(|key| runtime.spawn(upload(addr, key))).collect();
    let mut most = 0;
    for round in 0..40 {
        most = most.max(memory(node.id()));
        let put = client.put(&format!("{url}/kv/small{round}"), b"x");
        assert_eq!(put.status, 201, "{}", put.text());
        wait_for(Duration::from_millis(100));
    }
    let taken = most.saturating_sub(before);
    assert!(taken < VALUES_MEMORY + OTHER_MEMORY, "slow clients take {} MiB of memory", taken >> 20);
    drop((readers, uploads));
    node.stop();
}
