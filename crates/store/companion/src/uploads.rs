//! The open multipart uploads of S3. Only the store that has begun an upload can end it. So each one counts as an open write,
//! which keeps its bucket from being switched.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_store_moves::{Path, RequestId};
use ringway_topology::Partition;

use crate::requests::UploadStep;

/// An upload without a request for this long *rests*. Its client may have ended.
const REST_TIME: Duration = Duration::from_secs(300);
/// An upload without a request for this long keeps nothing back. MinIO deletes it then.
const IDLE_TIME_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Largest number of uploads that are remembered.
const UPLOADS_MAX: usize = 16_384;

/// Uploads are known by their path, so no response is parsed.
#[derive(Debug, Default)]
pub(crate) struct Uploads {
    by_path: BTreeMap<Path, UploadsOfPath>,
    count: usize,
    /// One resting upload of each partition, as of the last [`Self::expire`].
    resting: BTreeMap<Partition, Path>,
}

#[derive(Debug)]
struct UploadsOfPath {
    partition: Partition,
    /// One open write for each upload.
    writes: Vec<RequestId>,
    active_at: Duration,
}

impl Uploads {
    pub(crate) fn is_full(&self) -> bool {
        self.count >= UPLOADS_MAX
    }

    pub(crate) fn resting_in(&self, partition: Partition) -> Option<&Path> {
        self.resting.get(&partition)
    }

    /// Takes a request that has succeeded. Returns the writes that end now.
    pub(crate) fn note(
        &mut self,
        now: Duration,
        path: Path,
        step: UploadStep,
        request: RequestId,
    ) -> Vec<RequestId> {
        let new = UploadsOfPath { partition: request.partition(), writes: Vec::new(), active_at: now };
        let open = self.by_path.entry(path.clone()).or_insert(new);
        open.active_at = now;
        self.count -= open.writes.len();
        let mut ended = Vec::new();
        match step {
            UploadStep::Begin => open.writes.push(request),
            // The upload has begun before this process, or has expired.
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

    /// Forgets the idle uploads, and returns their writes. Resting uploads make room for new ones.
    pub(crate) fn expire(&mut self, now: Duration) -> Vec<RequestId> {
        let idle_time_max = if self.is_full() { REST_TIME } else { IDLE_TIME_MAX };
        let mut ended = Vec::new();
        self.resting.clear();
        self.by_path.retain(|path, open| {
            if open.active_at + idle_time_max <= now {
                ended.append(&mut open.writes);
            } else if open.active_at + REST_TIME <= now {
                self.resting.entry(open.partition).or_insert_with(|| path.clone());
            }
            !open.writes.is_empty()
        });
        self.count -= ended.len();
        ended
    }
}

#[cfg(test)]
mod tests {
    use ringway_store_moves::{
        Access, Admission, Input, Ledger, Options, Output, Start, StoreMover, TaskResult,
    };
    use ringway_topology::StoreId;

    use super::*;

    /// Writes that a mover has admitted.
    fn requests<const N: usize>() -> [RequestId; N] {
        let start = Start::Clean(Ledger::founded(&[StoreId(1)]));
        let mut mover = StoreMover::new(Duration::ZERO, StoreId(1), start, Options::default(), 0);
        mover.handle(Duration::ZERO, Input::Tick);
        while let Some(output) = mover.poll_output() {
            if let Output::Start(check, _) = output {
                mover.handle(Duration::ZERO, Input::Finished(check, Ok(TaskResult::Done)));
            }
        }
        [(); N].map(|()| {
            match mover.admit(Duration::ZERO, Partition(0), Access::WriteValue(Path::default())) {
                Admission::Serve(id) => id,
                other => panic!("the write gets {other:?}"),
            }
        })
    }

    #[test]
    fn resting_upload_keeps_its_bucket_back_until_its_end_or_for_a_day() {
        let [begin, part, end, abandoned] = requests();
        let path = Path::from(&b"/b/a"[..]);
        let mut uploads = Uploads::default();
        assert_eq!(uploads.note(Duration::ZERO, path.clone(), UploadStep::Begin, begin), []);
        assert_eq!(uploads.expire(REST_TIME), []);
        assert_eq!(uploads.resting_in(Partition(0)), Some(&path));
        assert_eq!(uploads.note(REST_TIME, path.clone(), UploadStep::Part, part), [part]);
        assert_eq!(uploads.expire(REST_TIME), []);
        assert_eq!(uploads.resting_in(Partition(0)), None);
        assert_eq!(uploads.note(REST_TIME, path.clone(), UploadStep::End, end), [begin, end]);

        uploads.note(REST_TIME, path, UploadStep::Begin, abandoned);
        assert_eq!(uploads.expire(IDLE_TIME_MAX), []);
        assert_eq!(uploads.expire(REST_TIME + IDLE_TIME_MAX), [abandoned]);
    }
}
