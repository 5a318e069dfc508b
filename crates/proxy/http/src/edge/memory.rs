//! Connections over in-memory streams, for tests and fuzzers that compare our HTTP with other implementations byte by
//! byte.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use ringway_net::edge::tasks::Tasks;
use ringway_net::edge::{Transport, WorkerHandle};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::connection::{ConnectionContext, serve_opened};
use super::gate::gate;
use super::options::EdgeOptions;
use super::{ConnectionInfo, WorkerId, WorkerService};
use crate::counters::{EdgeCounters, Label as _};

/// Serves one connection of HTTP/2 or HTTP/1.1 on `stream` until it ends. Returns why the connection ended, as in the
/// label of `connections_ended_total`.
///
/// Must be called inside a [`tokio::task::LocalSet`] on a current-thread runtime with a timer. The options for the
/// listening socket, workers, TLS, PROXY headers, number of connections and shutdown have no effect.
pub async fn serve_in_memory<T, S>(
    stream: T,
    http2: bool,
    options: EdgeOptions,
    counters: impl Into<Arc<EdgeCounters>>,
    service: S,
) -> &'static str
where
    T: AsyncRead + AsyncWrite + Unpin + 'static,
    S: WorkerService,
{
    let (service, counters): (_, Arc<EdgeCounters>) = (Rc::new(service), counters.into());
    let gate = gate(Rc::clone(&service), options.concurrency_max);
    let handle =
        WorkerHandle { id: WorkerId(0), tasks: Tasks::counted(&counters.worker), drain: Rc::default() };
    let worker = ConnectionContext::new(Arc::new(options), counters, &handle, service);
    let WorkerHandle { tasks, drain, .. } = handle;
    let info = ConnectionInfo { http2, ..ConnectionInfo::without_network() };
    let serving = serve_opened(AlwaysReadable(stream), &[], info, Rc::new(worker), gate, drain.watch());
    let end = tokio::select! {
        end = serving => end,
        never = tasks.run() => match never {},
    };
    // A stream's task may still exist.
    tasks.abort();
    end.text()
}

/// Serves the connections of `accept` as one worker, until the future is dropped. The connections share the worker's
/// tasks and its concurrency limit. The conditions of [`serve_in_memory`] apply.
pub async fn serve_worker_in_memory<T: Transport>(
    mut accept: impl AsyncFnMut() -> (T, ConnectionInfo),
    options: EdgeOptions,
    counters: Arc<EdgeCounters>,
    service: impl WorkerService,
) {
    /// The tasks and their worker refer to each other. Aborting the tasks breaks the cycle.
    struct AbortOnDrop(Tasks);

    impl Drop for AbortOnDrop {
        fn drop(&mut self) {
            self.0.abort();
        }
    }

    let (service, tasks) = (Rc::new(service), AbortOnDrop(Tasks::counted(&counters.worker)));
    let gate = gate(Rc::clone(&service), options.concurrency_max);
    let handle = WorkerHandle { id: WorkerId(0), tasks: tasks.0.clone(), drain: Rc::default() };
    let worker = Rc::new(ConnectionContext::new(Arc::new(options), counters, &handle, service));
    tokio::task::spawn_local(tasks.0.run());
    loop {
        let (stream, info) = accept().await;
        let (worker, drain) = (Rc::clone(&worker), handle.drain.watch());
        tasks.0.spawn(serve_opened(stream, &[], info, worker, gate.clone(), drain).map(drop));
    }
}

/// A stream without a readiness signal. It always claims to be readable, so each check costs a read.
pub(super) struct AlwaysReadable<T>(pub(super) T);

impl<T: AsyncRead + AsyncWrite + Unpin + 'static> Transport for AlwaysReadable<T> {
    fn poll_readable(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for AlwaysReadable<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for AlwaysReadable<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
