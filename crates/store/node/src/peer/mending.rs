//! Replaces damaged values by the copies of other owners.
//!
//! A read that meets a damaged value waits for the copy. Values that a copy of the partition finds damaged are replaced
//! in the background. The copy fails, and succeeds when it is repeated.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::Full;
use ringway_ownership::Position;
use ringway_topology::{Owner, Partition};

use super::VALUE_PATH;
use super::client::{PeerConnection, address, response_error};
use super::import::FrameReader;
use super::seal::{Purpose, ValueRequest};
use crate::owner::OwnerHandle;
use crate::replica::{ExportFrame, ExportedValue, ReplicaStore};

/// Longest time until another owner begins its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two checks for damaged values.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Replaces the values that the store has found damaged, until the node stops.
pub(crate) async fn mend_found<S: ReplicaStore>(store: Arc<S>, owner: OwnerHandle) {
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        for (partition, key) in store.take_damaged() {
            if let Err(why) = mend(&*store, &owner, partition, &key).await {
                tracing::warn!(%partition, %why, "a damaged value could not be replaced by a copy of another owner");
            }
        }
    }
}

/// Replaces a damaged value by the copy of another owner.
///
/// *Errors*: no other owner has sent a whole copy, or the store cannot write it.
pub(crate) async fn mend<S: ReplicaStore>(
    store: &S,
    owner: &OwnerHandle,
    partition: Partition,
    key: &Bytes,
) -> Result<(), String> {
    let visible = owner.visible(partition).await.ok().flatten().filter(|_| owner.takes_part());
    let applied = visible.ok_or("this node does not own the partition")?.at_least;
    let claim = owner.claim(partition).await.ok_or("this node does not own the partition")?;
    let mut failure = "no other node owns the partition".to_owned();
    for peer in claim.owners.iter().filter(|peer| **peer != owner.sealer.me) {
        match fetch(owner, peer, partition, applied, key).await {
            // A later value belongs to an entry that this node has not applied. The entry replaces the damaged value.
            Ok(Some(value)) if value.etag.version <= applied.seq => {
                store.mend(partition, value).await.map_err(|error| error.to_string())?;
                tracing::info!(%partition, from = %peer, "a damaged value was replaced by a copy of another owner");
                return Ok(());
            }
            Ok(_) => failure = "a later write has changed the value".to_owned(),
            Err(why) => failure = format!("{peer}: {why}"),
        }
    }
    Err(failure)
}

/// Requests a value from another owner. `None` if there is no such key.
async fn fetch(
    owner: &OwnerHandle,
    peer: &Owner,
    partition: Partition,
    position: Position,
    key: &Bytes,
) -> Result<Option<ExportedValue>, String> {
    let (sealer, text) = (&owner.sealer, |error: &dyn std::fmt::Display| error.to_string());
    let addr = address(&owner.snapshot, peer).map_err(|error| text(&error))?;
    let request = ValueRequest::new(partition, position, key.clone()).map_err(|error| text(&error))?;
    let body = sealer.request(Purpose::Value, peer, 0, &request.encode()).map_err(|error| text(&error))?;
    let mut connection = PeerConnection::open(addr).await.map_err(|error| text(&error))?;
    let response = connection.post(VALUE_PATH, Full::new(Bytes::from(body)), RESPONSE_TIMEOUT).await;
    let response = response.map_err(|error| text(&error))?;
    if response.status() != StatusCode::OK {
        return Err(response_error(addr, response, RESPONSE_TIMEOUT).await.to_string());
    }
    let seal = sealer.stream(peer, &sealer.me, &request.random, None);
    match FrameReader::new(response.into_body(), seal).next().await?.0 {
        ExportFrame::Value(value) if value.key == *key => Ok(Some(value)),
        ExportFrame::End { .. } => Ok(None),
        _ => Err("the response is not about this value".to_owned()),
    }
}
