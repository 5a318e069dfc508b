//! The IO of the mover's tasks, apart from listings.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use http::HeaderValue;
use ringway_store_moves::{Access, Admission, CopyHeader, Path, Problem, Request, Response, TaskResult};
use ringway_stores::{EVICTED_DIRECTORY, Fingerprint, StoreError, StorePath, Value};
use ringway_topology::{Partition, StoreId};
use tokio::time::timeout;

use crate::identity::Marker;
use crate::inbox::{MESSAGE, TOKEN, token_text};
use crate::object_names::nests_with;
use crate::shared::{OpenRequest, Shared};
use crate::wire::{self, Claims, Message, Reply};

/// Longest wait of a client's request for the replies of other companions.
const QUESTION_TIME_MAX: Duration = Duration::from_secs(5);

pub(crate) fn failed(cause: impl ToString) -> Problem {
    Problem::Failed(cause.to_string())
}

pub(crate) async fn check_marker(shared: &Shared) -> Result<TaskResult, Problem> {
    let text = shared.store.read_marker().await.map_err(failed)?;
    let marker = text.as_deref().and_then(Marker::parse);
    if marker.is_some_and(|marker| marker.store == shared.me) {
        Ok(TaskResult::Done)
    } else {
        Err(Problem::WrongMarker)
    }
}

pub(crate) async fn call(shared: &Shared, to: StoreId, request: Request) -> Result<TaskResult, Problem> {
    match send(shared, to, &Message::Call(shared.me, request), None).await? {
        (Reply::Response(response), _) => Ok(TaskResult::Response(response)),
        (other, _) => Err(unexpected(&other)),
    }
}

pub(crate) async fn fetch_claims(shared: &Shared, from: StoreId) -> Result<Claims, Problem> {
    match send(shared, from, &Message::FetchClaims, None).await? {
        (Reply::Response(Response::Claims(claims)), _) => Ok(claims),
        (other, _) => Err(unexpected(&other)),
    }
}

/// Whether another store has a collection. *Errors*: a store with partitions does not say so in time. A store that joins
/// or has been drained fails no request.
pub(crate) async fn has_any_collection(shared: &Shared, path: &StorePath) -> Result<bool, Problem> {
    let message = Message::FindCollection(path.as_bytes().into());
    let others = Vec::from_iter(shared.state().peers.keys().copied().filter(|store| *store != shared.me));
    let has_partitions =
        |store: &StoreId| shared.state().peers.get(store).is_some_and(|it| it.owns_partitions);
    let ask = |store| {
        timeout(QUESTION_TIME_MAX, send(shared, store, &message, None)).map(move |reply| (store, reply))
    };
    let mut replies = FuturesUnordered::from_iter(others.into_iter().filter(has_partitions).map(ask));
    let mut result = Ok(false);
    while let Some((store, reply)) = replies.next().await {
        match reply.map_err(failed).flatten() {
            Ok((Reply::HasCollection(true), _)) => return Ok(true),
            Ok((Reply::HasCollection(false), _)) => {}
            _ if !has_partitions(&store) => {}
            Ok((other, _)) => result = Err(unexpected(&other)),
            Err(problem) => result = Err(problem),
        }
    }
    result
}

pub(crate) async fn copy(
    shared: &Arc<Shared>,
    target: StoreId,
    header: CopyHeader,
    path: Path,
) -> Result<TaskResult, Problem> {
    let store_path = StorePath::new(&path);
    let at_source = |error| failed(format!("a read at {} has failed: {error}", shared.options.name));
    let mut value = match shared.store.read(&store_path).await {
        Err(StoreError::Revealed(outer)) => {
            list_again(shared, header.partition, path, &outer).await.map_err(at_source)?;
            return Err(Problem::Busy);
        }
        read => read.map_err(at_source)?,
    };
    let bytes = value.as_ref().map(|value| value.length);
    let metadata = value.as_mut().map(|value| std::mem::take(&mut value.headers));
    match send(shared, target, &Message::Copy { header, path, metadata }, value).await? {
        (Reply::Stored(stored), sent) if Some(stored) == sent => Ok(TaskResult::Copied { bytes }),
        (Reply::Stored(_), _) => {
            Err(failed(format!("the copy of {store_path} has other bytes than the value")))
        }
        (Reply::Response(Response::Done), _) if bytes.is_none() => Ok(TaskResult::Copied { bytes }),
        (other, _) => Err(unexpected(&other)),
    }
}

/// Forgets an outer object within a write of its whole bucket, so that the move lists that bucket again.
async fn list_again(
    shared: &Arc<Shared>,
    partition: Partition,
    bucket: Path,
    outer: &StorePath,
) -> Result<(), StoreError> {
    let below = [outer.as_bytes(), b"/"].concat();
    let admission = shared.change(|state, now| {
        // An upload of the outer object is noted at its beginning.
        if state.mover.open_accesses(partition).any(|open| nests_with(open, &below)) {
            return Admission::Wait;
        }
        state.mover.admit(now, partition, Access::WriteKey(bucket))
    });
    let Admission::Serve(id) = admission else { return Ok(()) };
    let mut write = OpenRequest::new(Arc::clone(shared), id);
    shared.store.forget_outer_object(outer).await?;
    write.settle();
    Ok(())
}

/// Deletes a path of a [selection](crate::listings::select). The container of its key comes last, and takes the collections
/// within it along.
pub(crate) async fn delete(shared: &Shared, path: &[u8]) -> Result<(), StoreError> {
    let Some((partition, key)) = shared.rules.locate(path) else { return Ok(()) };
    if shared.rules.is_container(path) && path.len() > key.root.len() + 1 {
        return Ok(());
    }
    delete_in_turn(shared, partition, &StorePath::new(path)).await
}

/// Like [`delete`], but the store keeps a copy of a value.
pub(crate) async fn set_aside(shared: &Shared, path: &[u8]) -> Result<(), Problem> {
    let Some((partition, _)) = shared.rules.locate(path) else { return Ok(()) };
    if shared.rules.is_container(path) {
        return delete(shared, path).await.map_err(failed);
    }
    if !shared.directory.has_evicted_values() {
        tracing::warn!(
            directory = EVICTED_DIRECTORY,
            "the store keeps its former values of an evicted store; they may be outdated, and clients do not get them"
        );
        shared.directory.note_evicted_values().map_err(failed)?;
    }
    // The turn includes the copy, so that the deletion of the container comes later.
    let _turn = shared.turn(partition).read().await;
    let path = StorePath::new(path);
    shared.store.set_aside(&path).await.map_err(failed)?;
    shared.store.delete(&path).await.map_err(failed)
}

/// A container is examined, and then deleted with all below it. No copy may come in between, and earlier deletions end first.
pub(crate) async fn delete_in_turn(
    shared: &Shared,
    partition: Partition,
    path: &StorePath,
) -> Result<(), StoreError> {
    if shared.rules.is_container(path.as_bytes()) {
        let _turn = shared.turn(partition).write().await;
        shared.store.delete(path).await
    } else {
        let _turn = shared.turn(partition).read().await;
        shared.store.delete(path).await
    }
}

/// Returns the reply, and the fingerprint of the value if all of it was sent.
pub(crate) async fn send(
    shared: &Shared,
    to: StoreId,
    message: &Message,
    value: Option<Value>,
) -> Result<(Reply, Option<Fingerprint>), Problem> {
    let peer = shared.state().peers.get(&to).cloned().ok_or(Problem::Busy)?;
    let at_peer = |cause: &dyn Display| failed(format!("at {}: {cause}", peer.name));
    let link = peer.link.as_ref().ok_or_else(|| at_peer(&"its companion is stopped"))?;
    let header = |text: String| HeaderValue::try_from(text).expect("the text is ASCII");
    let mut value = match value {
        Some(mut value) => {
            value.headers.insert(MESSAGE, header(BASE64_STANDARD.encode(message.encode())));
            value
        }
        None => Value::of_bytes(message.encode()),
    };
    value.headers.insert(TOKEN, header(token_text(peer.token)));
    let (body, sent) = link.post(value).await.map_err(|error| match error {
        // Gossip has not brought the token of a new process yet.
        StoreError::Credentials(..) => Problem::Busy,
        StoreError::Unreachable(error) | StoreError::NoResponse(error) => {
            at_peer(&format!("its companion at {} does not respond: {error}", link.address()))
        }
        // The own store has broken the value off.
        StoreError::Incomplete(_, error) => match message {
            Message::Copy { path, .. } | Message::Adopt { path, .. } => {
                failed(StoreError::Incomplete(StorePath::new(path), error))
            }
            _ => failed(error),
        },
        error => at_peer(&error),
    })?;
    match wire::decode_result(&body) {
        Ok(Ok(reply)) => Ok((reply, sent)),
        Ok(Err(Problem::Failed(cause))) => Err(at_peer(&cause)),
        Ok(Err(problem)) => Err(problem),
        Err(cause) => Err(at_peer(&format!("its companion replies with {cause}"))),
    }
}

fn unexpected(reply: &Reply) -> Problem {
    failed(format!("another companion replies with {reply:?}"))
}
