//! The requests that the own store may still carry out.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ringway_topology::Partition;

use crate::task::{Key, Path};

/// Largest number of ended requests that count as recent. A move has no higher concurrency.
const RECENT_MAX: usize = 64;

/// What a request does at the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// It changes nothing.
    Read,
    /// It writes or deletes this one value.
    WriteValue(Path),
    /// It writes or deletes these values, as a batch delete does.
    WriteValues(Vec<Path>),
    /// It may change any value under this key or directory, as a `POST` or a `COPY` does.
    WriteKey(Key),
    /// It may change any value at or below these two paths, as a `MOVE` does.
    Rename(Key, Key),
}

/// How a request has ended at the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The store has responded, or has certainly not got the whole request.
    Settled,
    /// The store may yet carry the request out.
    Unknown,
}

/// Names an admitted request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId {
    partition: Partition,
    number: u64,
}

#[derive(Debug)]
struct OpenRequest {
    access: Access,
    opened_at: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct OpenRequests {
    open: BTreeMap<RequestId, OpenRequest>,
    /// The open writes with an unknown outcome, by the time at which each can no longer be applied.
    late: BTreeSet<(Duration, RequestId)>,
    /// The open requests of clients that wait for their response.
    of_clients: BTreeSet<RequestId>,
    /// When the last requests of clients have ended, the oldest first.
    client_ends: VecDeque<Duration>,
    last_number: u64,
}

impl RequestId {
    /// The partition of the request.
    #[must_use]
    pub fn partition(self) -> Partition {
        self.partition
    }
}

impl OpenRequests {
    pub(crate) fn begin_for_client(
        &mut self,
        now: Duration,
        partition: Partition,
        access: Access,
    ) -> RequestId {
        let id = self.begin(now, partition, access);
        self.of_clients.insert(id);
        id
    }

    pub(crate) fn begin(&mut self, now: Duration, partition: Partition, access: Access) -> RequestId {
        self.last_number += 1;
        let id = RequestId { partition, number: self.last_number };
        self.open.insert(id, OpenRequest { access, opened_at: now });
        id
    }

    /// Notes that no client waits for a request any more.
    pub(crate) fn release_client(&mut self, now: Duration, id: RequestId) {
        if !self.of_clients.remove(&id) {
            return;
        }
        if self.client_ends.len() == RECENT_MAX {
            self.client_ends.pop_front();
        }
        self.client_ends.push_back(now);
    }

    /// Ends a request that the store will not carry out any more, and returns what it may have done.
    pub(crate) fn end(&mut self, id: RequestId) -> Option<(Partition, Access)> {
        let request = self.open.remove(&id)?;
        Some((id.partition, request.access))
    }

    /// Keeps a write open until a time. A read ends at once.
    pub(crate) fn keep_open(&mut self, id: RequestId, until: Duration) {
        if self.open.get(&id).is_some_and(OpenRequest::is_write) {
            self.late.insert((until, id));
        } else {
            self.open.remove(&id);
        }
    }

    /// When the next write of [`Self::keep_open`] ends.
    pub(crate) fn next_expiry(&self) -> Option<Duration> {
        self.late.first().map(|(until, _)| *until)
    }

    /// Ends that write.
    pub(crate) fn expire_next(&mut self) -> Option<(Partition, Access)> {
        let (_, id) = self.late.pop_first()?;
        self.end(id)
    }

    /// The number of the clients' requests that are open, or have ended after a time.
    pub(crate) fn client_count(&self, since: Duration) -> usize {
        let earlier_count = self.client_ends.partition_point(|at| *at <= since);
        self.of_clients.len() + self.client_ends.len() - earlier_count
    }

    pub(crate) fn has_writes(&self) -> bool {
        self.open.values().any(OpenRequest::is_write)
    }

    pub(crate) fn has_request_in(&self, partition: Partition) -> bool {
        self.in_partition(partition).next().is_some()
    }

    /// When the oldest open write of a partition has begun.
    pub(crate) fn oldest_write_in(&self, partition: Partition) -> Option<Duration> {
        self.in_partition(partition).find(|request| request.is_write()).map(|request| request.opened_at)
    }

    pub(crate) fn accesses_in(&self, partition: Partition) -> impl Iterator<Item = &Access> {
        self.in_partition(partition).map(|request| &request.access)
    }

    fn in_partition(&self, partition: Partition) -> impl Iterator<Item = &OpenRequest> {
        let [first, last] = [0, u64::MAX].map(|number| RequestId { partition, number });
        self.open.range(first..=last).map(|(_, request)| request)
    }
}

impl OpenRequest {
    fn is_write(&self) -> bool {
        self.access != Access::Read
    }
}
