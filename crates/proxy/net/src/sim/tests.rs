//! Each test runs against the model and against Linux's loopback, so that the model cannot drift.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::{Instant, sleep, timeout};

use super::{Listener, NetworkOptions, Socket};
use crate::edge::ClientStream as Stream;

const BUFFER_BYTES: u32 = 16 << 10;
/// An operation that is still pending after this time is blocked.
const BLOCKED: Duration = Duration::from_millis(300);
const SOON: Duration = Duration::from_secs(60);

macro_rules! on_model_and_linux {
    ($(async fn $name:ident() $body:block)*) => {$(
        mod $name {
            use super::*;

            #[tokio::test(start_paused = true)]
            async fn model() {
                start_model();
                timeout(SOON, async $body).await.unwrap();
            }

            #[tokio::test]
            async fn linux() {
                timeout(SOON, async $body).await.unwrap();
            }
        }
    )*};
}

on_model_and_linux! {
    async fn half_closed_socket_still_receives() {
        let (mut client, mut server) = pair().await;
        client.shutdown().await.unwrap();
        assert_eq!(drain(&mut server).await, (0, None));
        server.write_all(b"late").await.unwrap();
        drop(server);
        assert_eq!(drain(&mut client).await, (4, None));
    }

    async fn fin_is_visible_behind_unread_bytes() {
        let (mut client, mut server) = pair().await;
        client.write_all(b"unread").await.unwrap();
        poll_fn(|cx| server.poll_readable(cx)).await.unwrap();
        assert!(!server.readiness().is_read_closed());
        drop(client);
        until(|| server.readiness().is_read_closed()).await;
        assert!(!server.readiness().is_write_closed());
    }

    async fn orderly_close_delivers_queued_bytes_and_hides_behind_them() {
        let (mut client, mut server) = pair().await;
        let written = fill(&mut client).await;
        client.reset();
        client.cancel_reset();
        drop(client);
        sleep(BLOCKED).await;
        assert!(!server.readiness().is_read_closed());
        assert_eq!(drain(&mut server).await, (written, None));
    }

    async fn reset_drops_unsent_bytes_and_keeps_received_ones() {
        let (mut client, mut server) = pair().await;
        let written = fill(&mut client).await;
        client.reset();
        drop(client);
        until(|| server.readiness().is_write_closed()).await;
        let (received, error) = drain(&mut server).await;
        assert!((1..written).contains(&received), "{received} of {written} bytes");
        assert_eq!(error, Some(ErrorKind::ConnectionReset));
        assert_eq!(server.write(b"x").await.unwrap_err().kind(), ErrorKind::BrokenPipe);
    }

    async fn close_with_unread_bytes_is_a_reset() {
        let (mut client, mut server) = pair().await;
        client.write_all(b"unread").await.unwrap();
        poll_fn(|cx| server.poll_readable(cx)).await.unwrap();
        drop(server);
        assert_eq!(drain(&mut client).await, (0, Some(ErrorKind::ConnectionReset)));
    }

    async fn second_write_to_a_closed_peer_fails() {
        let (client, mut server) = pair().await;
        drop(client);
        assert_eq!(drain(&mut server).await, (0, None));
        server.write_all(b"x").await.unwrap();
        until(|| server.readiness().is_write_closed()).await;
        assert_eq!(server.write(b"x").await.unwrap_err().kind(), ErrorKind::BrokenPipe);
    }

    async fn user_timeout_ends_a_connection_whose_peer_takes_nothing() {
        let (mut client, _server) = pair().await;
        fill(&mut client).await;
        client.limit_unacknowledged_time(Duration::from_millis(1));
        assert_eq!(drain(&mut client).await, (0, Some(ErrorKind::TimedOut)));
    }

    async fn full_accept_queue_drops_the_syn_until_its_retransmission() {
        let (acceptor, address) = Acceptor::listen(1);
        let _queued = [connect(address).await.unwrap(), connect(address).await.unwrap()];
        let started = Instant::now();
        let mut third = Box::pin(connect(address));
        assert!(timeout(BLOCKED, &mut third).await.is_err());
        let _accepted = acceptor.accept().await;
        third.await.unwrap();
        assert!(started.elapsed() >= Duration::from_millis(950), "{:?}", started.elapsed());
    }

    async fn closed_listener_resets_its_queue_and_refuses_connects() {
        let (acceptor, address) = Acceptor::listen(1);
        // The accepted connection keeps other tests from getting the port.
        let _open = (connect(address).await.unwrap(), acceptor.accept().await);
        let mut queued = connect(address).await.unwrap();
        drop(acceptor);
        assert_eq!(drain(&mut queued).await, (0, Some(ErrorKind::ConnectionReset)));
        assert_eq!(connect(address).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}

/// A socket with the default buffers of Linux takes megabytes.
#[tokio::test]
async fn limit_of_unsent_bytes_keeps_the_writer_close_to_its_reader() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let linux = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut writers = vec![Stream::Plain(linux)];
    super::start(NetworkOptions { seed: 1, delay_max: Duration::ZERO, buffer_bytes: 4 << 20 }, |_, _| {});
    let address = SocketAddr::from(([127, 0, 0, 1], 80));
    let model = Listener::bind(address, 1);
    model.set_receive_buffer(128 << 10);
    writers.push(Stream::Sim(Socket::connect(address).await.unwrap()));
    for mut writer in writers {
        writer.limit_unsent_bytes(crate::socket::UnsentLimit::Narrow);
        let written = fill(&mut writer).await;
        assert!((128 << 10..512 << 10).contains(&written), "{written} bytes");
    }
}

/// Loopback loses no packet, so only the model runs this test.
#[tokio::test(start_paused = true)]
async fn lost_bytes_are_retransmitted_after_a_close_but_not_after_a_reset() {
    start_model();
    for (is_reset, expected) in [(false, Some(4)), (true, None)] {
        let (mut client, mut server) = pair().await;
        super::set_cut([127, 0, 0, 1].into(), true);
        client.write_all(b"lost").await.unwrap();
        if is_reset {
            client.reset();
        }
        drop(client);
        sleep(Duration::from_secs(20)).await;
        super::set_cut([127, 0, 0, 1].into(), false);
        assert_eq!(timeout(SOON, server.read(&mut [0; 9])).await.ok().map(Result::unwrap), expected);
    }
}

fn start_model() {
    let (delay_max, buffer_bytes) = (Duration::from_millis(3), BUFFER_BYTES as usize);
    super::start(NetworkOptions { seed: 1, delay_max, buffer_bytes }, |_, _| {});
}

enum Acceptor {
    Model(Listener),
    Linux(TcpListener),
}

impl Acceptor {
    fn listen(backlog: u32) -> (Self, SocketAddr) {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        if super::is_running() {
            return (Self::Model(Listener::bind(address, backlog as usize)), address);
        }
        let socket = linux_socket();
        socket.bind(address).unwrap();
        let address = socket.local_addr().unwrap();
        (Self::Linux(socket.listen(backlog).unwrap()), address)
    }

    async fn accept(&self) -> Stream {
        match self {
            Self::Model(listener) => Stream::Sim(listener.accept().await),
            Self::Linux(listener) => Stream::Plain(listener.accept().await.unwrap().0),
        }
    }
}

fn linux_socket() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_send_buffer_size(BUFFER_BYTES).unwrap();
    socket.set_recv_buffer_size(BUFFER_BYTES).unwrap();
    socket
}

async fn connect(address: SocketAddr) -> io::Result<Stream> {
    match super::is_running() {
        true => Socket::connect(address).await.map(Stream::Sim),
        false => linux_socket().connect(address).await.map(Stream::Plain),
    }
}

async fn pair() -> (Stream, Stream) {
    let (acceptor, address) = Acceptor::listen(1);
    (connect(address).await.unwrap(), acceptor.accept().await)
}

/// Writes until both buffers are full, and returns the number of bytes.
async fn fill(stream: &mut Stream) -> usize {
    let mut total = 0;
    while let Ok(written) = timeout(BLOCKED, stream.write(&[0; 50_000])).await {
        total += written.unwrap();
    }
    total
}

/// Reads to the end, and returns the number of bytes and the error.
async fn drain(stream: &mut Stream) -> (usize, Option<ErrorKind>) {
    let mut bytes = Vec::new();
    let error = stream.read_to_end(&mut bytes).await.err();
    (bytes.len(), error.map(|error| error.kind()))
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(1)).await;
    }
}
