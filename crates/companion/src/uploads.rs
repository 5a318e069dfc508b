//! The open multipart uploads of S3. Only the store that has begun an upload can end it. So each one counts as an open write,
//! which keeps its bucket from being switched.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_store_moves::{Path, RequestId};

use crate::requests::UploadStep;

/// An upload without a request for this long keeps nothing back.
const IDLE_TIME_MAX: Duration = Duration::from_secs(300);
/// Largest number of uploads that are remembered.
const UPLOADS_MAX: usize = 16_384;

/// Uploads are known by their path, so no response is parsed.
#[derive(Debug, Default)]
pub(crate) struct Uploads {
    by_path: BTreeMap<Path, UploadsOfPath>,
    count: usize,
}

#[derive(Debug)]
struct UploadsOfPath {
    /// One open write for each upload.
    writes: Vec<RequestId>,
    active_at: Duration,
}

impl Uploads {
    pub(crate) fn is_full(&self) -> bool {
        self.count >= UPLOADS_MAX
    }

    /// Takes a request that has succeeded. Returns the writes that end now.
    pub(crate) fn note(
        &mut self,
        now: Duration,
        path: Path,
        step: UploadStep,
        request: RequestId,
    ) -> Vec<RequestId> {
        let open =
            self.by_path.entry(path.clone()).or_insert(UploadsOfPath { writes: Vec::new(), active_at: now });
        open.active_at = now;
        self.count -= open.writes.len();
        let mut ended = Vec::new();
        match step {
            UploadStep::Begin => open.writes.push(request),
            // The upload has begun before this process, or has paused for long.
            UploadStep::Part if open.writes.is_empty() => open.writes.push(request),
            UploadStep::Part => ended.push(request),
            UploadStep::End => ended.extend(open.writes.pop().into_iter().chain([request])),
        }
        self.count += open.writes.len();
        if open.writes.is_empty() {
            self.by_path.remove(&path);
        }
        ended
    }

    /// Forgets the idle uploads, and returns their writes.
    pub(crate) fn expire(&mut self, now: Duration) -> Vec<RequestId> {
        let mut ended = Vec::new();
        self.by_path.retain(|_, open| {
            if open.active_at + IDLE_TIME_MAX <= now {
                ended.append(&mut open.writes);
            }
            !open.writes.is_empty()
        });
        self.count -= ended.len();
        ended
    }
}
