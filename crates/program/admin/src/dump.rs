//! `/v1/dump`: streams a node's data as JSON lines. Each partition is a consistent snapshot.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::body::{Body, Frame};
use ringway_kv::dump_format::DumpCluster;
use ringway_kv::{DumpScope, LiveDump, NodeDump};
use ringway_topology::{Map, NodeEntry, Partition};
use tokio::sync::{mpsc, oneshot};

use super::answer::{AdminRefusal, AdminResponse, stream};
use super::{AdminSources, NodeSources};

/// Largest number of pieces in memory. If the client is slow, the dump waits.
const CHUNKS_MAX: usize = 4;
/// Time after which a client that reads nothing is disconnected. A dump occupies disk space.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// What a dump in derived ownership does with the values of partitions that another node owns now.
#[derive(Debug, Clone, Copy)]
pub(super) enum Leftovers {
    Included,
    LeftOut,
}

/// This node's data. The node keeps serving.
pub(super) async fn respond(sources: &AdminSources, map: &Map, leftovers: Leftovers) -> AdminResponse {
    let node = match node_sources(sources) {
        Ok(node) => node,
        Err(refusal) => return refusal.into_response(),
    };
    let is_foreign =
        |partition: &Partition| primary(map, *partition).is_some_and(|it| it.id.as_str() != sources.id);
    let left_out = match leftovers {
        Leftovers::Included => BTreeSet::new(),
        Leftovers::LeftOut => map.partitions().filter(is_foreign).collect(),
    };
    let owned = derived_partitions(sources, node, map);
    let dump = NodeDump { cluster: cluster(sources, map), store: node.id, owned, left_out };
    stream_of(node, DumpScope::Node(dump)).await.unwrap_or_else(AdminRefusal::into_response)
}

pub(super) fn node_sources(sources: &AdminSources) -> Result<&NodeSources, AdminRefusal> {
    sources.store.as_ref().ok_or_else(|| {
        AdminRefusal::not_found(
            "stores_nothing",
            "this process stores nothing",
            "ask the admin listener of a storage node; `ringway members` names them",
        )
    })
}

pub(super) fn cluster(sources: &AdminSources, map: &Map) -> DumpCluster {
    let settings = map.settings();
    let id = sources.view().ownership.formed.map(|uuid| uuid.to_string());
    DumpCluster { name: settings.name.to_string(), id, partitions: settings.partitions.get() }
}

/// The partitions that this node owns in derived ownership. Empty in claimed ownership, and while the node is not
/// ready: a node that knows only some members would take their partitions for its own.
pub(super) fn derived_partitions(
    sources: &AdminSources,
    node: &NodeSources,
    map: &Map,
) -> BTreeSet<Partition> {
    if node.owner.is_some() || !sources.view().readiness.is_ready() {
        return BTreeSet::new();
    }
    map.partitions()
        .filter(|partition| primary(map, *partition).is_some_and(|it| it.store == node.id))
        .collect()
}

fn primary(map: &Map, partition: Partition) -> Option<&NodeEntry> {
    map.node(map.owners(partition).primary()?)
}

pub(super) async fn stream_of(node: &NodeSources, scope: DumpScope) -> Result<AdminResponse, AdminRefusal> {
    match node.store.dump_scope(scope).await {
        Ok(dump) => Ok(stream("application/jsonl", body(dump))),
        Err(error) => Err(AdminRefusal {
            status: StatusCode::SERVICE_UNAVAILABLE,
            reason: "store",
            detail: error.to_string(),
            next: String::new(),
        }),
    }
}

/// A body that is read from the store while the client reads it. If the dump fails half-way, the response is aborted,
/// so that the client does not mistake the incomplete dump for a complete one.
fn body(dump: LiveDump) -> DumpBody {
    DumpBody::of(|chunks| async move {
        send(dump, &chunks).await.inspect_err(|error| tracing::warn!(%error, "a dump ended early"))
    })
}

async fn send(mut dump: LiveDump, chunks: &mpsc::Sender<Bytes>) -> io::Result<()> {
    while let Some(lines) = dump.next().await.map_err(io::Error::other)? {
        match tokio::time::timeout(STALL_TIMEOUT, chunks.send(lines)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
    let dumped = dump.dumped();
    tracing::info!(values = dumped.values, corrupt = dumped.corrupt, "dumped");
    Ok(())
}

/// See [`body`].
struct DumpBody {
    chunks: mpsc::Receiver<Bytes>,
    /// The result of the whole dump. It has a channel of its own, because a client that stalls fills the other one.
    result: oneshot::Receiver<io::Result<()>>,
}

impl DumpBody {
    /// Runs `produce` as a task, which sends the chunks.
    fn of<F>(produce: impl FnOnce(mpsc::Sender<Bytes>) -> F) -> Self
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let (chunk_sender, chunks) = mpsc::channel(CHUNKS_MAX);
        let (result_sender, result) = oneshot::channel();
        let producing = produce(chunk_sender.clone());
        tokio::spawn(async move {
            // Sending fails if the client has disconnected.
            let _ = result_sender.send(producing.await);
            drop(chunk_sender); // This ends the chunks. The result was sent before.
        });
        Self { chunks, result }
    }
}

impl Body for DumpBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        self.chunks.poll_recv(context).map(|chunk| match chunk {
            Some(chunk) => Some(Ok(Frame::data(chunk))),
            None => match self.result.try_recv() {
                Ok(Ok(())) => None,
                Ok(Err(error)) => Some(Err(error)),
                Err(_) => Some(Err(io::Error::other("the dump ended without a result"))),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn response_body_of_a_failed_dump_ends_with_an_error_even_for_a_slow_client() {
        let chunk = || Bytes::from_static(b"{}\n");
        let failing = DumpBody::of(|chunks| async move {
            (0..CHUNKS_MAX).for_each(|_| chunks.try_send(chunk()).unwrap());
            Err(io::ErrorKind::TimedOut.into())
        });
        assert_eq!(failing.collect().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let whole = DumpBody::of(|chunks| async move {
            chunks.try_send(chunk()).unwrap();
            Ok(())
        });
        assert_eq!(whole.collect().await.unwrap().to_bytes(), chunk());
    }
}
