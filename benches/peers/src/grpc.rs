//! gRPC: a backend that returns each message, and its loads. They are controlled like those of [`crate::load`].
//!
//! - `calls`: each stream is a unary call, and the next one follows at its end.
//! - `streams`: each stream stays open, and sends its next message when the last one has returned.
//! - `quiet`: opens the streams, and sends one message on each.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, spawn_blocking};

use crate::arguments::Arguments;

/// Number of streams on each connection of a load.
const STREAMS: usize = 25;
/// A message of 128 bytes behind its prefix.
const MESSAGE: &[u8; 133] = &{
    let mut message = [0; 133];
    message[4] = 128;
    message
};
const WINDOW_BYTES: u32 = 16 << 20;
const WARM_UP: Duration = Duration::from_millis(100);

pub(crate) fn block_on(future: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(future)
}

/// `bench-peer grpc-backend --listen A,B,C`
pub(crate) fn backend(words: &[&str]) -> Result<()> {
    block_on(async {
        for address in Arguments::read(words, &["listen"])?.list::<SocketAddr>("listen")? {
            let listener = TcpListener::bind(address).await?;
            tokio::spawn(async move {
                while let Ok((socket, _)) = listener.accept().await {
                    tokio::spawn(serve(socket));
                }
            });
        }
        std::future::pending().await
    })
}

async fn serve(socket: TcpStream) -> Result<()> {
    socket.set_nodelay(true)?;
    let mut connection =
        h2::server::Builder::new().initial_connection_window_size(WINDOW_BYTES).handshake(socket).await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        tokio::spawn(echo(request.into_body(), respond));
    }
    Ok(())
}

async fn echo(mut body: RecvStream, mut respond: SendResponse<Bytes>) -> Result<()> {
    let mut data = read(&mut body).await?;
    let mut out = respond
        .send_response(Response::builder().header("content-type", "application/grpc").body(())?, false)?;
    while let Some(piece) = data {
        if !piece.is_empty() {
            out.send_data(piece, false)?;
        }
        data = read(&mut body).await?;
    }
    Ok(out.send_trailers(HeaderMap::from_iter([("grpc-status".parse()?, 0.into())]))?)
}

async fn read(body: &mut RecvStream) -> Result<Option<Bytes>> {
    let data = body.data().await.transpose()?;
    body.flow_control().release_capacity(data.as_ref().map_or(0, Bytes::len))?;
    Ok(data)
}

/// One of the concurrent streams of a load.
struct Caller {
    sender: SendRequest<Bytes>,
    target: http::Uri,
    is_unary: bool,
    open: Option<(SendStream<Bytes>, RecvStream)>,
}

impl Caller {
    /// Sends a message, and checks that it returns.
    async fn exchange(&mut self) -> Result<()> {
        let (upload, mut body) = match self.open.take() {
            Some((mut upload, body)) => {
                upload.send_data(Bytes::from_static(MESSAGE), false).map(|()| (upload, body))?
            }
            None => {
                let request = Request::post(&self.target)
                    .header("content-type", "application/grpc")
                    .header("te", "trailers");
                let (response, mut upload) = self
                    .sender
                    .clone()
                    .send_request(request.header("user-agent", "bench-peer").body(())?, false)?;
                upload.send_data(Bytes::from_static(MESSAGE), self.is_unary)?;
                (upload, response.await?.into_body())
            }
        };
        let mut expected = &MESSAGE[..];
        while !expected.is_empty() {
            let data = read(&mut body).await?.context("a message is missing")?;
            expected = expected.strip_prefix(&data[..]).context("a message has changed")?;
        }
        if self.is_unary {
            let trailers = body.trailers().await?.unwrap_or_default();
            ensure!(
                trailers.get("grpc-status").is_some_and(|code| code == "0"),
                "a call has failed: {trailers:?}"
            );
        } else {
            self.open = Some((upload, body));
        }
        Ok(())
    }
}

/// Lets each caller exchange messages for this time, at least once. Returns the number of messages.
async fn run_for(callers: &mut Vec<Caller>, time: Duration) -> Result<u64> {
    let (end, mut tasks, mut total) = (Instant::now() + time, JoinSet::new(), 0);
    for mut caller in callers.drain(..) {
        tasks.spawn(async move {
            let mut count = 0;
            while count == 0 || Instant::now() < end {
                caller.exchange().await?;
                count += 1;
            }
            anyhow::Ok((caller, count))
        });
    }
    while let Some(result) = tasks.join_next().await {
        let (caller, count) = result??;
        callers.push(caller);
        total += count;
    }
    Ok(total)
}

/// Prints a line, and waits for one.
async fn report(line: &str) -> Result<()> {
    println!("{line}");
    spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;
    Ok(())
}

/// `bench-peer load calls|streams|quiet ...`
pub(crate) fn load(kind: &str, words: &[&str]) -> Result<()> {
    let arguments = Arguments::read(words, &["target", "connections", "seconds"])?;
    block_on(async {
        let mut callers = Vec::new();
        for _ in 0..arguments.required::<usize>("connections")? {
            let socket = TcpStream::connect(arguments.required::<SocketAddr>("target")?).await?;
            socket.set_nodelay(true)?;
            let (sender, connection) = h2::client::Builder::new()
                .initial_connection_window_size(WINDOW_BYTES)
                .handshake(socket)
                .await?;
            tokio::spawn(connection);
            for _ in 0..STREAMS {
                let target = format!("http://bench.example/kv/key-{:06}", callers.len()).parse()?;
                let mut caller =
                    Caller { sender: sender.clone(), target, is_unary: kind == "calls", open: None };
                caller.exchange().await?;
                callers.push(caller);
            }
        }
        if kind == "quiet" {
            return report(&format!("ready {}", callers.len())).await;
        }
        run_for(&mut callers, WARM_UP).await?;
        report("ready").await?;
        let started = Instant::now();
        let count =
            run_for(&mut callers, Duration::try_from_secs_f64(arguments.required("seconds")?)?).await?;
        report(&format!(
            "result requests={count} seconds={} p50_ns=0 p99_ns=0",
            started.elapsed().as_secs_f64()
        ))
        .await
    })
}
