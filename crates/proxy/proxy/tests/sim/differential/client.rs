//! The client of a pair.

use std::rc::Rc;
use std::time::Duration;

use ringway_net::sim::Socket;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::Notify;
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::Scene;
use super::pair::{ClientOrder, Expect, Mishap, Pair, SMALL_BUFFER_BYTES, SMALL_WINDOW_BYTES};
use super::transfer::{Input, Output, PacedSocket, Source, framing, read_head};
use crate::plan::{Host, Millis, Protocol};
use crate::proxies::KEY_NAMES;
use crate::wire::{RESET_STREAM_MEMORY, Result};
use crate::world::sleep;

/// `edge.body_idle_timeout`, and some time for filling the buffers.
const CUT_TIME_MAX: Millis = 35_000;
/// The same for a client with a large receive buffer, which looks like one that has taken a burst.
const CUT_TIME_AFTER_BURST_MAX: Millis = 125_000;
/// The query of another client's request.
pub(super) const NEXT_MARK: &str = "?next";

/// Makes the pair's request, and closes the connection.
pub(super) async fn run(scene: &Scene, host: Host) {
    let client = scene.pair.client;
    let socket = Socket::connect(host.address(client.protocol)).await.unwrap();
    socket.set_receive_buffer(client.receive_buffer_bytes);
    socket.set_zero_linger(scene.pair.mishap == Some(Mishap::ClientLeaves { resets: true }));
    // The outcome shows how far the exchange has come.
    let _ = match client.protocol {
        Protocol::Http1 => exchange_http1(scene, socket).await,
        Protocol::Http2 => exchange_http2(scene, socket).await,
    };
}

/// Returns the status.
pub(super) async fn post_of_another_client(host: Host) -> Result<u16> {
    let (input, mut output) = tokio::io::split(Socket::connect(host.address(Protocol::Http1)).await?);
    output.write_all(next_post().as_bytes()).await?;
    Ok(status_of(&read_head(&mut BufReader::new(input)).await?))
}

fn next_post() -> String {
    format!("POST /values/{}{NEXT_MARK} HTTP/1.1\r\nhost: sim\r\ncontent-length: 0\r\n\r\n", KEY_NAMES[0])
}

async fn exchange_http1(scene: &Scene, socket: Socket) -> Result<()> {
    let Pair { client, upload, download, .. } = scene.pair;
    let (input, mut output) = tokio::io::split(socket);
    let mut input = BufReader::new(input);
    let expect = if client.expect == Expect::No { "" } else { "expect: 100-continue\r\n" };
    let close = if client.wants_close { "connection: close\r\n" } else { "" };
    let head = format!(
        "POST /values/{} HTTP/1.1\r\nhost: sim\r\n{expect}{close}{}\r\n",
        KEY_NAMES[0],
        framing(upload)
    );
    output.write_all(head.as_bytes()).await?;
    let mut final_head = None;
    if let Expect::WaitsFor(time) = client.expect
        && let Ok(head) = timeout(Duration::from_millis(time), read_head(&mut input)).await
    {
        final_head = Some(head?).filter(|head| status_of(head) != 100);
    }
    // A backend that has sent no `100 Continue` does not count on the body, so only the proxy could lose it here.
    let is_body_unwanted = scene.pair.backend.sends_continue
        && final_head.as_ref().is_some_and(|head| head.contains("\nconnection: close"));
    let receive = async {
        let head = loop {
            match final_head.take() {
                Some(head) if status_of(&head) != 100 => break head,
                _ => final_head = Some(read_head(&mut input).await?),
            }
        };
        scene.outcome.borrow_mut().status = Some(status_of(&head));
        let mut body = Input::new(Source::of_http1(&mut input, &head, false), download.read_rate);
        body.read_until(client.burst_bytes).await?;
        sleep(client.pause).await;
        receive_body(scene, body).await?;
        // Over TLS, an early close makes a client reset its connection, and so lose the rest of its upload.
        let is_uploading = client.order == ClientOrder::AwaitsResponse && upload.bytes > 1;
        if is_uploading
            && status_of(&head) < 300
            && timeout(Duration::from_millis(1), input.fill_buf()).await.is_ok()
        {
            return Err("the connection has ended before the upload".into());
        }
        Ok(())
    };
    if is_body_unwanted {
        return receive.await;
    }
    let body_output = Output::Http1 { socket: &mut output, is_chunked: !upload.has_length };
    send_and_receive(scene, body_output, receive).await?;
    if scene.pair.backend.ignores_rest {
        output.write_all(next_post().as_bytes()).await?;
        let status = status_of(&read_head(&mut input).await?);
        scene.outcome.borrow_mut().own_next_status = Some(status);
    }
    Ok(())
}

async fn exchange_http2(scene: &Scene, socket: Socket) -> Result<()> {
    let Pair { client, upload, download, .. } = scene.pair;
    let (input, output) = tokio::io::split(socket);
    let paces_socket = client.window_bytes > SMALL_WINDOW_BYTES;
    let input = match scene.pair.mishap {
        Some(Mishap::ClientStopsReading) if paces_socket => {
            PacedSocket::new(input, None, RESET_STREAM_MEMORY)
        }
        _ if paces_socket => PacedSocket::new(input, download.read_rate, Duration::from_millis(client.pause)),
        _ => PacedSocket::new(input, None, Duration::ZERO),
    };
    let (mut sender, connection) = h2::client::Builder::new()
        .reset_stream_duration(RESET_STREAM_MEMORY)
        .initial_window_size(client.window_bytes)
        .initial_connection_window_size(client.window_bytes)
        .handshake(tokio::io::join(input, output))
        .await?;
    // A client that leaves drops its connection with this set.
    let mut connections = JoinSet::new();
    connections.spawn_local(connection);
    let mut request = http::Request::post(format!("http://sim/values/{}", KEY_NAMES[0]));
    if upload.has_length {
        request = request.header("content-length", upload.bytes);
    }
    if client.expect != Expect::No {
        request = request.header("expect", "100-continue");
    }
    let (response, output) = sender.send_request(request.body(())?, false)?;
    yield_now().await;
    if let Expect::WaitsFor(time) = client.expect {
        sleep(time).await;
    }
    let receive = async {
        let response = response.await?;
        scene.outcome.borrow_mut().status = Some(response.status().as_u16());
        let rate = download.read_rate.filter(|_| !paces_socket);
        sleep(if paces_socket { 0 } else { client.pause }).await;
        receive_body(scene, Input::new(Source::Http2(response.into_body()), rate)).await
    };
    send_and_receive(scene, Output::Http2(output), receive).await?;
    // The connection sends its queued frames before it closes.
    drop(sender);
    connections.join_next().await;
    Ok(())
}

async fn send_and_receive(
    scene: &Scene,
    mut output: Output<'_>,
    receive: impl Future<Output = Result<()>>,
) -> Result<()> {
    let Pair { client, upload, mishap, .. } = scene.pair;
    let has_response = Notify::new();
    let send = async {
        output.send(upload, 0..upload.bytes / 2).await?;
        if matches!(mishap, Some(Mishap::ClientLeaves { .. })) && upload.bytes > 0 {
            sleep(700).await;
            return Err("the client leaves".into());
        }
        if client.order == ClientOrder::AwaitsResponse {
            has_response.notified().await;
        }
        output.send(upload, upload.bytes / 2..upload.bytes).await?;
        output.end().await
    };
    if client.order == ClientOrder::WritesFirst {
        send.await?;
        return receive.await;
    }
    let receive = async {
        receive.await?;
        has_response.notify_one();
        Ok(())
    };
    tokio::try_join!(biased; send, receive).map(drop)
}

async fn receive_body(scene: &Scene, mut input: Input<'_>) -> Result<()> {
    if scene.pair.mishap == Some(Mishap::ClientStopsReading) {
        let has_small_buffer = scene.pair.client.receive_buffer_bytes == SMALL_BUFFER_BYTES;
        sleep(if has_small_buffer { CUT_TIME_MAX } else { CUT_TIME_AFTER_BURST_MAX }).await;
        scene.outcome.borrow_mut().is_backend_busy = Rc::strong_count(&scene.responding) > 1;
        return Err("the client has read nothing".into());
    }
    let download = input.finish(scene.pair.download).await?;
    scene.outcome.borrow_mut().download = download;
    Ok(())
}

fn status_of(head: &str) -> u16 {
    head.split([' ', '\n']).nth(1).unwrap().parse().unwrap()
}
