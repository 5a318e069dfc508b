//! The backend of a pair.

use std::future::pending;
use std::rc::Rc;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use ringway_net::sim::{Listener, Socket};
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::task::spawn_local;

use super::Scene;
use super::client::NEXT_MARK;
use super::pair::{Mishap, Pair};
use super::transfer::{Input, Output, Source, framing, read_head};
use crate::plan::{Host, Protocol};
use crate::wire::{RESET_STREAM_MEMORY, Result};
use crate::world::sleep;

pub(super) async fn run(scene: Rc<Scene>) {
    let protocol = scene.pair.backend.protocol;
    let listener = Listener::bind(Host::Backend(0).address(protocol), usize::MAX);
    listener.set_receive_buffer(scene.pair.backend.receive_buffer_bytes);
    loop {
        let socket = listener.accept().await;
        socket.set_zero_linger(scene.pair.mishap == Some(Mishap::BackendLeaves { resets: true }));
        match protocol {
            Protocol::Http1 => spawn_local(serve_http1(Rc::clone(&scene), socket)),
            Protocol::Http2 => spawn_local(serve_http2(Rc::clone(&scene), socket)),
        };
    }
}

async fn serve_http1(scene: Rc<Scene>, socket: Socket) -> Result<()> {
    let Pair { backend, upload, download, .. } = scene.pair;
    let (input, mut output) = tokio::io::split(socket);
    let mut input = BufReader::new(input);
    loop {
        let head = read_head(&mut input).await?;
        if head.contains(NEXT_MARK) {
            output.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await?;
            continue;
        }
        if backend.sends_continue && head.contains("\nexpect: 100-continue") {
            output.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
        }
        let respond = async {
            let says_close = backend.ignores_rest && backend.announces_close;
            let close = if says_close { "connection: close\r\n" } else { "" };
            let head = format!("HTTP/1.1 {} X\r\n{close}{}\r\n", backend.status, framing(download));
            output.write_all(head.as_bytes()).await?;
            send_body(&scene, Output::Http1 { socket: &mut output, is_chunked: !download.has_length }).await
        };
        handle(&scene, Input::new(Source::of_http1(&mut input, &head, true), upload.read_rate), respond)
            .await?;
        if let Some(time) = backend.closes_after {
            sleep(time).await;
            return Ok(());
        }
    }
}

async fn serve_http2(scene: Rc<Scene>, socket: Socket) -> Result<()> {
    let mut connection =
        h2::server::Builder::new().reset_stream_duration(RESET_STREAM_MEMORY).handshake(socket).await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        spawn_local(serve_stream(Rc::clone(&scene), request, respond));
    }
    Ok(())
}

async fn serve_stream(
    scene: Rc<Scene>,
    request: http::Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<()> {
    let Pair { backend, upload, download, .. } = scene.pair;
    if request.uri().to_string().contains(NEXT_MARK) {
        respond.send_response(http::Response::new(()), true)?;
        return Ok(());
    }
    let respond = async {
        let mut response = http::Response::builder().status(backend.status);
        if download.has_length {
            response = response.header("content-length", download.bytes);
        }
        let output = respond.send_response(response.body(())?, false)?;
        send_body(&scene, Output::Http2(output)).await
    };
    handle(&scene, Input::new(Source::Http2(request.into_body()), upload.read_rate), respond).await
}

/// Reads the request's body, and responds before, during or after that.
async fn handle(
    scene: &Scene,
    mut input: Input<'_>,
    respond: impl Future<Output = Result<()>>,
) -> Result<()> {
    let Pair { backend, upload, mishap, .. } = scene.pair;
    if mishap == Some(Mishap::BackendStopsReading) {
        if backend.responds_after_bytes.is_some() {
            respond.await?;
        }
        return pending().await;
    }
    input.read_until(backend.responds_after_bytes.unwrap_or(usize::MAX)).await?;
    if backend.ignores_rest {
        respond.await?;
        // Go's server waits as long, so that the reset does not overtake the response.
        sleep(500).await;
        return Err("the backend ignores the rest of the body".into());
    }
    let read_rest = async {
        let received = input.finish(upload).await?;
        scene.outcome.borrow_mut().upload = received;
        Ok(())
    };
    if backend.is_duplex || backend.responds_after_bytes.is_none() {
        return tokio::try_join!(biased; read_rest, respond).map(drop);
    }
    respond.await?;
    read_rest.await
}

async fn send_body(scene: &Scene, mut output: Output<'_>) -> Result<()> {
    let Pair { download, mishap, .. } = scene.pair;
    let _responding = Rc::clone(&scene.responding);
    output.send(download, 0..download.bytes / 2).await?;
    if matches!(mishap, Some(Mishap::BackendLeaves { .. })) && download.bytes > 0 {
        sleep(700).await;
        return Err("the backend leaves".into());
    }
    output.send(download, download.bytes / 2..download.bytes).await?;
    output.end().await
}
