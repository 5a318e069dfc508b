//! Reads and writes rows in a shared source. The registry of proxies has the same form as a table: keys with texts.

mod etcd;
mod store;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ringway_backends::etcd::{KeyChange, WriteError};
use ringway_table::Version;
use ringway_table::file::Doubt;
use ringway_table::row_move::WriteOutcome;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::options::SharedSource;
use etcd::EtcdRows;
use store::StoreRows;

pub(crate) use etcd::LastWrite;
pub(crate) use store::ABSENT;

/// The name of the registry is that of the table with this ending. It is outside the table, so that a program that replaces
/// all rows leaves it alone.
const REGISTRY_ENDING: &str = ".proxies";
/// How long each of several members has for a small read, in each round. A frozen member must not use up a hold. In the
/// last round, only the timeouts of the source apply.
const READ_ROUNDS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::MAX];

/// The position of the member that worked last. All clients of a table share it.
pub(crate) type CurrentMember = watch::Sender<usize>;

/// Which keys of a source a client is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Table,
    Registry,
}

/// Why a watch has ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatchEnd {
    /// Nothing has been missed.
    Silent,
    /// All rows must be read again.
    Outdated,
}

/// A client of one source. After a failure, it uses the next member of the source.
pub(crate) struct RowClient {
    members: Vec<Member>,
    part: Part,
    current: CurrentMember,
    /// The member that gave the last answer.
    used: usize,
}

enum Member {
    Etcd(EtcdRows),
    Store(StoreRows),
}

impl RowClient {
    pub(crate) fn new(
        source: &SharedSource,
        part: Part,
        current: CurrentMember,
        last_write: &Rc<LastWrite>,
    ) -> Self {
        let members = match source {
            SharedSource::Etcd(etcd) => {
                let last_write = if part == Part::Table { Rc::clone(last_write) } else { Rc::default() };
                etcd.endpoints
                    .iter()
                    .map(|at| Member::Etcd(EtcdRows::new(etcd, at, part, &last_write)))
                    .collect()
            }
            SharedSource::Store(urls, tls) => {
                urls.iter().map(|url| Member::Store(StoreRows::new(url, tls, part))).collect()
            }
        };
        let used = *current.borrow();
        Self { members, part, current, used }
    }

    pub(crate) fn has_several_members(&self) -> bool {
        self.members.len() > 1
    }

    /// The newest rows, collected in `T`. `pools`: the names that no header has.
    pub(crate) async fn read_all<T: Default>(
        &mut self,
        pools: &BTreeSet<String>,
        add: impl Fn(&mut T, &[u8], &[u8]),
    ) -> Result<(Version, T), String> {
        self.at_any_member(self.part == Part::Registry, async |member| {
            let mut rows = T::default();
            let add = |key: &[u8], value: &[u8]| add(&mut rows, key, value);
            let version = match member {
                Member::Etcd(etcd) => etcd.read_all(add).await?,
                Member::Store(store) => store.read_all(pools, add).await?,
            };
            Ok((version, rows))
        })
        .await
    }

    /// The doubts about the lines that [`Self::read_all`] has just read.
    pub(crate) fn doubts(&self) -> &[Doubt] {
        match &self.members[self.used] {
            Member::Etcd(_) => &[],
            Member::Store(store) => &store.doubts,
        }
    }

    /// The newest value of a key, and the version for [`Self::write`].
    pub(crate) async fn read(
        &mut self,
        pools: &BTreeSet<String>,
        key: &str,
    ) -> Result<(Option<String>, Version), String> {
        self.at_any_member(true, async |member| match member {
            Member::Etcd(etcd) => etcd.read(key).await,
            Member::Store(store) => store.read(pools, key).await,
        })
        .await
    }

    /// Writes or removes a key, if it has the version that [`Self::read`] has just returned.
    pub(crate) async fn write(
        &mut self,
        key: &str,
        value: Option<&str>,
        version: Version,
    ) -> Result<WriteOutcome, WriteError> {
        let outcome = match &mut self.members[self.used] {
            Member::Etcd(etcd) => etcd.write(key, value, version).await,
            Member::Store(store) => store.write(key, value, version).await,
        };
        outcome.inspect_err(|_| self.leave_member())
    }

    /// Reports the changes after a version. `pause`: the time between two looks at a source that reports nothing by itself.
    pub(crate) async fn watch(
        &mut self,
        after: Version,
        pause: impl Fn() -> Duration,
        on_change: impl FnMut(Version, Vec<KeyChange>),
    ) -> Result<WatchEnd, String> {
        let (mut current, used) = (self.current.subscribe(), *self.current.borrow());
        self.used = used;
        let watch = async {
            match &mut self.members[used] {
                Member::Etcd(etcd) => etcd.watch(after, on_change).await,
                Member::Store(store) => store.watch(after, pause).await,
            }
        };
        let end = tokio::select! {
            end = watch => end,
            // Another client has found that this member fails.
            _ = current.wait_for(|current| *current != used) => Ok(WatchEnd::Silent),
        };
        end.inspect_err(|_| self.leave_member())
    }

    /// Tries each member, and again with more time if one was too slow. The error has the problems of all.
    async fn at_any_member<T>(
        &mut self,
        is_small: bool,
        mut call: impl AsyncFnMut(&mut Member) -> Result<T, String>,
    ) -> Result<T, String> {
        let (mut problems, first) = (BTreeSet::new(), *self.current.borrow());
        let rounds = if is_small && self.has_several_members() { &READ_ROUNDS[..] } else { &[Duration::MAX] };
        for limit in rounds {
            let mut was_slow = false;
            for at in (first..self.members.len()).chain(0..first) {
                self.used = at;
                match timeout(*limit, call(&mut self.members[at])).await {
                    Ok(Ok(result)) => {
                        self.current.send_replace(at);
                        return Ok(result);
                    }
                    Ok(Err(problem)) => drop(problems.insert(problem)),
                    Err(_) => was_slow = true,
                }
                self.leave_member();
            }
            if !was_slow {
                break;
            }
        }
        Err(problems.into_iter().collect::<Vec<_>>().join("; "))
    }

    fn leave_member(&self) {
        if *self.current.borrow() == self.used {
            self.current.send_replace((self.used + 1) % self.members.len());
        }
    }
}
