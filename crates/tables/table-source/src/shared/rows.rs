//! Follows the rows of a table, and publishes them to the workers.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use ringway_backends::etcd::KeyChange;
use ringway_proxy::HeldRow;
use ringway_table::file::{DOUBTS_SHOWN_MAX, doubt_of_key};
use ringway_table::row_move::{EndedMoves, FollowerStep, RowFollower};
use ringway_table::{Key, LoadCounts, Lookup, Move, SourceRows, Table, TableChanges, Target, Version, shown};
use tokio::time::{Instant, sleep};

use super::{Follower, RETRY_PAUSE};
use crate::client::{Part, RowClient, WatchEnd};
use crate::doubt_log::{self, DoubtLog};

/// A watch ends when its member stops, and another member may work. This many failures in a row are a problem.
const WATCH_FAILURES_REPORTED: u32 = 3;
const WORKING_WATCH_TIME: Duration = Duration::from_secs(2);

/// Pause between two checks of the rows with `=KEY`. A check is a pass over all rows.
const NAME_CHECK_PAUSE: Duration = Duration::from_secs(2);

/// What a proxy knows of the rows.
#[derive(Default)]
pub(super) struct RowsState {
    pub(super) follower: RowFollower,
    pub(super) changes: TableChanges,
    /// The holds in use, and the requests that each waits for. `None` while requests can bypass the hold.
    pub(super) held: BTreeMap<Key, (Move, Option<HeldRow>)>,
    pub(super) ended: EndedMoves,
    doubts: DoubtLog,
    /// A row with `=KEY` that leads to no pool.
    name_problem: Option<String>,
    /// Why the source cannot be read.
    source_problem: Option<String>,
    /// Number of watches in a row that failed soon, and the last problem.
    watch_failures: Option<(u32, String)>,
    /// Why the rows of the source are no table.
    table_problem: Option<String>,
    /// Set while the first rows wait for a commit.
    unconfirmed_first: Option<LoadCounts>,
}

impl RowsState {
    /// Whether a hold in the source would come into use.
    pub(super) fn is_following(&self) -> bool {
        self.follow_problem().is_none() && self.unconfirmed_first.is_none()
    }

    fn follow_problem(&self) -> Option<&String> {
        let of_watch = self.watch_failures.as_ref().filter(|(count, _)| *count >= WATCH_FAILURES_REPORTED);
        self.source_problem.as_ref().or(of_watch.map(|(_, problem)| problem)).or(self.table_problem.as_ref())
    }

    /// Returns the pause before the next attempt.
    fn handle_failure(&mut self, step: FollowerStep, problem: String) -> Duration {
        self.follower.handle_interruption();
        if step != FollowerStep::Watch {
            (self.source_problem, self.watch_failures) = (Some(problem), None);
            return RETRY_PAUSE;
        }
        let count = self.watch_failures.take().map_or(1, |(count, _)| count.saturating_add(1));
        self.watch_failures = Some((count, problem));
        if count < WATCH_FAILURES_REPORTED { RETRY_PAUSE / 10 } else { RETRY_PAUSE }
    }
}

impl Follower {
    pub(super) async fn follow_rows(&self) -> Infallible {
        let mut client = self.new_client(Part::Table);
        loop {
            let step = self.rows.borrow().follower.step();
            let result = match step {
                FollowerStep::Register => {
                    self.write_record().await.map(|()| self.rows.borrow_mut().follower.handle_registered())
                }
                FollowerStep::ReadNewest => self.read_rows(&mut client).await,
                FollowerStep::Watch => tokio::select! {
                    result = self.watch_rows(&mut client) => result,
                    () = self.registry.record_lost.notified() => {
                        self.rows.borrow_mut().follower.handle_interruption();
                        continue;
                    }
                    never = self.forget_watch_failures() => match never {},
                },
            };
            let Err(problem) = result else { continue };
            let pause = self.rows.borrow_mut().handle_failure(step, problem);
            self.report(0);
            sleep(pause).await;
        }
    }

    /// Reports rows with `=KEY` that lead to no pool. Their keys count as unlisted.
    pub(super) async fn check_names(&self) -> Infallible {
        let mut checked = Version::default();
        loop {
            sleep(NAME_CHECK_PAUSE).await;
            let table = self.source.table();
            // A hold must not wait for the check.
            if table.version() != checked && !self.is_moving() {
                checked = table.version();
                self.rows.borrow_mut().name_problem =
                    table.check_names().err().map(|problem| problem.to_string());
                self.report(0);
            }
        }
    }

    /// A watch that lasts for a while works.
    async fn forget_watch_failures(&self) -> Infallible {
        sleep(WORKING_WATCH_TIME).await;
        self.rows.borrow_mut().watch_failures = None;
        self.report(0);
        std::future::pending().await
    }

    async fn read_rows(&self, client: &mut RowClient) -> Result<(), String> {
        let in_use = self.source.table();
        let add = |(all, doubts): &mut (SourceRows, Vec<String>), key: &[u8], value: &[u8]| {
            all.add(key, value);
            if doubts.len() < DOUBTS_SHOWN_MAX {
                doubts.extend(self.doubt_of_new_key(&in_use, key));
            }
        };
        let (version, (all, key_doubts)) = client.read_all(&self.pools(), add).await?;
        {
            let mut rows = self.rows.borrow_mut();
            if !rows.follower.handle_rows(version) {
                return Err(format!(
                    "{} has no rows, or older ones than this proxy; write them again, or restart the proxy if a backup \
                     was restored",
                    self.origin
                ));
            }
            rows.changes.set_rows(&self.source.table(), all).map_err(|problem| problem.to_string())?;
            rows.source_problem = None;
            let doubts =
                client.doubts().iter().filter(|it| in_use.lookup() == Lookup::Key || !it.is_about_numbers);
            rows.doubts.report(&self.name, doubts.cloned().collect());
            key_doubts.iter().for_each(|doubt| doubt_log::warn(&self.name, doubt));
        }
        self.apply_changes(false);
        Ok(())
    }

    async fn watch_rows(&self, client: &mut RowClient) -> Result<(), String> {
        let on_change = |version, changes: Vec<KeyChange>| {
            let mut rows = self.rows.borrow_mut();
            if rows.follower.handle_rows(version) {
                changes.iter().for_each(|KeyChange { key, value }| rows.changes.add(key, value.as_deref()));
                drop(rows);
                let in_use = self.source.table();
                let doubts = changes.iter().filter_map(|change| self.doubt_of_new_key(&in_use, &change.key));
                doubts.take(DOUBTS_SHOWN_MAX).for_each(|doubt| doubt_log::warn(&self.name, &doubt));
                self.apply_changes(false);
            }
        };
        let version = self.rows.borrow().follower.version();
        let end = client.watch(version, || self.look_pause(), on_change).await?;
        self.rows.borrow_mut().watch_failures = None;
        match end {
            WatchEnd::Silent => Ok(()),
            WatchEnd::Outdated => self.read_rows(client).await,
        }
    }

    fn doubt_of_new_key(&self, in_use: &Table, key: &[u8]) -> Option<String> {
        if in_use.lookup() != Lookup::Key || in_use.find(key).is_some() {
            return None;
        }
        let (cause, remedy) = doubt_of_key(&String::from_utf8_lossy(key), &self.rules.borrow().pools)?;
        Some(format!("the key `{}` {cause}; {remedy}", shown(key)))
    }

    /// Publishes the changes that can be used. `is_confirmed`: also the removal of most rows.
    pub(super) fn apply_changes(&self, is_confirmed: bool) {
        let (in_use, mut rows) = (self.source.table(), self.rows.borrow_mut());
        let (Version(major, minor), newest) = (in_use.version(), rows.follower.version());
        if newest == Version::default() {
            return;
        }
        let is_first = in_use.version() == Version::default();
        rows.unconfirmed_first = None;
        if is_first && !is_confirmed {
            rows.unconfirmed_first = rows.changes.unconfirmed_first(self.rules.borrow().recorded_rows);
        }
        if rows.unconfirmed_first.is_some() {
            drop(rows);
            return self.report(0);
        }
        let mut changed_rows = 0;
        rows.table_problem =
            match rows.changes.apply(&in_use, newest.max(Version(major, minor + 1)), is_confirmed) {
                Err(problem) => Some(format!("{}: {problem}", self.origin)),
                Ok((table, _)) if is_first && table.is_empty() && self.rules.borrow().refuses_unlisted => {
                    Some(format!("{} has no rows, so all keys would be refused", self.origin))
                }
                Ok((_, 0)) if !is_first => None,
                Ok((table, changed)) => {
                    changed_rows = changed;
                    drop(self.source.publish(table));
                    self.apply_holds(&mut rows);
                    None
                }
            };
        drop(rows);
        self.report(changed_rows);
    }

    /// Finds the open requests of new holds. The table with these holds is published.
    fn apply_holds(&self, rows: &mut RowsState) {
        let (table, holds) = (self.source.table(), rows.changes.holds());
        rows.follower.handle_holds(holds, self.started.elapsed());
        rows.held.retain(|row, (change, _)| {
            let is_held = holds.get(row) == Some(change);
            if !is_held {
                let is_switched = self.add_end_event(row, change, &table);
                rows.ended.add(row, change, is_switched);
            }
            is_held
        });
        for (row, change) in holds {
            rows.held.entry(row.clone()).or_insert_with(|| {
                self.add_event("row_held", row, describe_hold(row, change));
                (change.clone(), None)
            });
        }
        self.count_open_requests(rows);
        self.holds_changed.notify_one();
        self.registry.record_changed.notify_one();
    }

    /// Starts to count the open requests of each hold, once no earlier table sends its key to the old pool. Returns
    /// whether all holds have a count.
    pub(super) fn count_open_requests(&self, rows: &mut RowsState) -> bool {
        let table = self.source.table();
        for (row, (change, open)) in rows.held.iter_mut().filter(|(_, (_, open))| open.is_none()) {
            if !self.is_bypassed(row, change) {
                let is_of_row = |key: &[u8]| table.find(key).is_some_and(|found| found.row == &**row);
                *open = Some(self.source.hold_requests(is_of_row));
            }
        }
        rows.held.values().all(|(_, open)| open.is_some())
    }

    /// Whether an earlier table may send the key of a moving row to its old pool.
    pub(super) fn is_bypassed(&self, row: &[u8], change: &Move) -> bool {
        // The exceptions to a row of shards or of a range are meant to stay.
        self.source.table().lookup() == Lookup::Key && self.source.is_bypassed(row, &change.from)
    }

    /// Returns whether the key has moved.
    fn add_end_event(&self, row: &[u8], change: &Move, table: &Table) -> bool {
        let (key, name, Move { from, to, .. }) = (shown(row), change.name(), change);
        // A second move may have begun since.
        let pool = target_of_row(table, row).and_then(|target| match target {
            Target::Pool(pool) => Some(pool),
            other => Some(other.into_move()?.from),
        });
        let is_switched = pool.as_ref() == Some(to);
        match is_switched {
            true => {
                self.add_event("row_moved", row, format!("{key} was moved from {from} to {to} by {name}"))
            }
            false => {
                let text = format!("the move of {key} to {to} by {name} was given up");
                self.add_event("row_move_cancelled", row, text);
            }
        }
        is_switched
    }

    pub(super) fn add_event(&self, kind: &'static str, subject: &[u8], text: String) {
        tracing::info!(table = self.name, "{text}");
        (self.context.add_event)(kind, shown(subject), format!("table {}: {text}", self.name));
    }

    /// Updates the status, and logs a new problem.
    fn report(&self, changed_rows: usize) {
        let (table, rows) = (self.source.table(), self.rows.borrow());
        let unconfirmed = rows.unconfirmed_first.or_else(|| rows.changes.unconfirmed(&table));
        let digest = unconfirmed.map(|_| format!("{}-{:016x}", self.name, rows.changes.digest()));
        let lost_rows = unconfirmed.zip(digest.as_ref()).map(|(LoadCounts { before, after, .. }, digest)| {
            format!(
                "{} has {after} rows in place of {before}; correct it, or run `ringway commit {digest}` to use it",
                self.origin
            )
        });
        let problem = (rows.follow_problem().cloned())
            .or(lost_rows)
            .or_else(|| Some(format!("{}: {}", self.origin, rows.changes.invalid_row()?)))
            .or_else(|| Some(format!("{}: {}", self.origin, rows.name_problem.as_ref()?)));
        let missing_pool = self.missing_pool(&table);
        self.status.send_modify(|status| {
            if let Some(problem) = problem.as_ref().filter(|_| problem != status.problem) {
                tracing::error!(table = self.name, "the table differs from its source: {problem}");
            }
            let is_read = table.version() != Version::default();
            if is_read && (changed_rows > 0 || status.read_at.is_none()) {
                status.read_at = Some(Instant::now().into_std());
            }
            status.rows_changed += changed_rows as u64;
            status.holds = rows.held.iter().map(|(row, (change, _))| describe_hold(row, change)).collect();
            (status.problem, status.missing_pool, status.waiting) = (problem, missing_pool, digest);
        });
    }

    fn missing_pool(&self, table: &Table) -> Option<(String, String)> {
        let pools = self.pools();
        // The targets are few, but rows need not have all of them.
        table.targets().iter().filter_map(Target::pool).find(|pool| !pools.contains(*pool))?;
        let missing = table.pools().into_iter().find(|pool| !pools.contains(*pool))?;
        Some((missing.to_owned(), shown(table.row_of_pool(missing)?)))
    }
}

/// What a row says. The name of a row of shards, such as `0-7`, is no key.
fn target_of_row(table: &Table, row: &[u8]) -> Option<Target> {
    match table.lookup() {
        Lookup::Shard(_) => {
            table.page(0, usize::MAX).iter().find(|(name, _)| name.as_bytes() == row)?.1.parse().ok()
        }
        Lookup::Key | Lookup::Order => table.row(row).map(|(_, target)| target),
    }
}

fn describe_hold(row: &[u8], change: &Move) -> String {
    let Move { from, to, limit, .. } = change;
    format!("{} is on hold for at most {limit:?}: {} moves it from {from} to {to}", shown(row), change.name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_that_fails_again_and_again_is_reported_although_reads_work() {
        let mut rows = RowsState::default();
        rows.handle_failure(FollowerStep::Watch, "403".to_owned());
        assert!(rows.is_following(), "a single failure is the end of one member");
        rows.handle_failure(FollowerStep::Watch, "403".to_owned());
        assert_eq!(rows.handle_failure(FollowerStep::Watch, "403".to_owned()), RETRY_PAUSE);
        assert_eq!(rows.follow_problem().unwrap(), "403");
    }
}
