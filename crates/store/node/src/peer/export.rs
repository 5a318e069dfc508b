//! Sending a copy of a partition: the response to a request on [`EXPORT_PATH`](super::EXPORT_PATH) or
//! [`CHANGES_PATH`](super::CHANGES_PATH).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::seal::{CopyRequest, FrameSeal};
use super::stream::FrameBody;
use crate::owner::stats::{CopyOutcome, Counters};
use crate::replica::{Export, ExportFrame};

/// The maximum number of sends that wait for the network.
const FRAMES_WAITING_MAX: usize = 4;
/// Smaller frames are sent together. A small copy is sent as a whole.
const SEND_BYTES_MIN: usize = 32 << 10;
/// The export ends when the receiver accepts no frame for this long, because an export occupies space in the store.
const RECEIVER_STALL_MAX: Duration = Duration::from_secs(15);

/// Starts a task on `runtime` that seals and sends the frames of `export`. The task holds `permit` until it ends.
///
/// When the store fails or the receiver stalls, the body ends early. The receiver notices the missing end frame.
pub(crate) fn send<E: Export + 'static>(
    runtime: &Handle,
    request: CopyRequest,
    export: E,
    seal: FrameSeal,
    counters: Arc<Counters>,
    permit: impl Send + 'static,
) -> FrameBody {
    let (frames, body) = FrameBody::channel(FRAMES_WAITING_MAX);
    runtime.spawn(async move {
        let outcome = match send_frames(&request, export, seal, &frames, &counters).await {
            Ok(outcome) => outcome,
            Err(why) => {
                tracing::warn!(%why, "sending a copy of a partition failed");
                CopyOutcome::Failed
            }
        };
        counters.export(outcome);
        drop(permit);
    });
    body
}

async fn send_frames<E: Export>(
    request: &CopyRequest,
    mut export: E,
    mut seal: FrameSeal,
    frames: &mpsc::Sender<Bytes>,
    counters: &Counters,
) -> Result<CopyOutcome, String> {
    let mut unsent = Vec::new();
    while let Some(mut frame) = export.next().await.map_err(|error| error.to_string())? {
        if let ExportFrame::Value(value) = &mut frame
            && request.omits(value)
        {
            value.value.clear();
        }
        seal.seal(&mut unsent, |out| frame.encode_to(out)).map_err(|error| error.to_string())?;
        let is_last = matches!(frame, ExportFrame::End { .. });
        if unsent.len() < SEND_BYTES_MIN && !is_last {
            continue;
        }
        counters.sent_bytes.add(unsent.len());
        match frames.send_timeout(Bytes::from(std::mem::take(&mut unsent)), RECEIVER_STALL_MAX).await {
            Ok(()) => {}
            // The receiver logs its reason. Often there is no fault: the receiver requests the copy again once it has
            // capacity for a large one.
            Err(mpsc::error::SendTimeoutError::Closed(_)) => return Ok(CopyOutcome::Cancelled),
            Err(mpsc::error::SendTimeoutError::Timeout(_)) => {
                return Err(format!("the receiver accepted nothing for {RECEIVER_STALL_MAX:?}"));
            }
        }
    }
    Ok(CopyOutcome::Done)
}
