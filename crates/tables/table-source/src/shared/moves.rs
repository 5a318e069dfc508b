//! Carries out the steps that the machines of [`ringway_table::row_move`] name.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use ringway_backends::etcd::WriteError;
use ringway_table::row_move::{
    HoldEnd, HoldEndStep, HoldStart, HoldStartStep, MOVES_MAX, MoveError, OpenRequestCount, PoolAnswer,
    StoredRow, WriteOutcome,
};
use ringway_table::{Lookup, Move, SourceRows, Table, TableChanges, Target, Update, Version, shown};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::registry::read_registry;
use super::{Follower, HeldMove, MoveOrder, RETRY_PAUSE, random};
use crate::client::{ABSENT, Part, RowClient};

/// Longest time for an order that changes one row.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time for which a switch waits for the registry.
const QUIET_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after a failure of the source within an order.
const ORDER_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A mover reads the registry again after this time, even if no change was reported.
const REGISTRY_PAUSE_MAX: Duration = Duration::from_millis(200);

/// Why an order was not carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveRefusal {
    /// A stable word for programs.
    pub reason: &'static str,
    /// The problem, for people.
    pub detail: String,
    /// The next step.
    pub next: String,
}

impl Follower {
    pub(super) async fn hold(&self, order: MoveOrder) -> Result<HeldMove, MoveRefusal> {
        let number = random().map_err(|error| MoveRefusal::of_source(&error.to_string()))?;
        let id = format!("{}.{number:016x}", order.name);
        let questions = &self.registry.questions;
        let is_of_other_proxy = |change: &Move| !questions.borrow().contains_key(&change.mover);
        let other_moves =
            self.rows.borrow().held.values().filter(|(change, _)| is_of_other_proxy(change)).count();
        if questions.borrow().len() + other_moves >= MOVES_MAX {
            let detail = format!("{MOVES_MAX} rows of this table are moving");
            return Err(MoveRefusal::new("too_many_moves", detail, "try again when some have ended"));
        }
        questions.borrow_mut().insert(id.clone(), order.to.clone());
        self.registry.note_question();
        self.registry.record_changed.notify_one();
        let start = HoldStart::new(id.clone(), order.to.clone(), order.limit);
        let mut start = if order.is_check { start.check() } else { start.repeatable() };
        let run = async |client: &mut RowClient| self.start_hold(client, &order, &mut start).await;
        let result = self.with_client(Part::Table, run).await;
        questions.borrow_mut().remove(&id);
        self.registry.record_changed.notify_one();
        if result.is_err() && start.may_hold() {
            // If this fails, too, the proxies end the hold when it expires.
            let _ = self.cancel_hold(&order.row, id).await;
        }
        result
    }

    async fn start_hold(
        &self,
        client: &mut RowClient,
        order: &MoveOrder,
        start: &mut HoldStart,
    ) -> Result<HeldMove, MoveRefusal> {
        let mut deadline = Instant::now() + order.limit;
        let (mut is_holding, mut source_problem) = (false, None);
        loop {
            let step = start.step();
            let remaining = deadline.saturating_duration_since(Instant::now());
            match step {
                HoldStartStep::Checked(change) => {
                    if self.is_bypassed(order.row.as_bytes(), &change) {
                        return Err(MoveRefusal::bypassed(&order.row, &change.from));
                    }
                    return Ok(HeldMove { change, version: 0, remaining: order.limit });
                }
                HoldStartStep::Quiet(change, version) => {
                    // The hold may be that of an earlier call.
                    let expiry =
                        self.rows.borrow().follower.expiry_of(order.row.as_bytes()).unwrap_or_default();
                    let remaining = remaining.min(expiry.saturating_sub(self.started.elapsed()));
                    return Ok(HeldMove { change, version: version.0, remaining });
                }
                HoldStartStep::Failed(error) => return Err(MoveRefusal::of(error, order, source_problem)),
                HoldStartStep::WriteRow(..) if !is_holding => {
                    (is_holding, deadline) = (true, Instant::now() + order.limit);
                }
                _ => {}
            }
            match timeout_at(deadline, self.take_step(client, &order.row, start, step)).await {
                Ok(Ok(())) => {}
                Ok(Err(problem)) => {
                    source_problem = Some(problem);
                    sleep(ORDER_RETRY_PAUSE).await;
                }
                Err(_) => start.handle_timeout(),
            }
            if Instant::now() >= deadline {
                start.handle_timeout();
            }
        }
    }

    async fn take_step(
        &self,
        client: &mut RowClient,
        row: &str,
        start: &mut HoldStart,
        step: HoldStartStep,
    ) -> Result<(), String> {
        match step {
            HoldStartStep::ReadRow => start.handle_row(self.read_row(client, row).await?),
            HoldStartStep::WriteRow(version, target) => {
                let outcome = client.write(row, Some(&target.to_string()), version).await;
                start.handle_write(outcome_of(&outcome));
                outcome?;
            }
            HoldStartStep::ReadRegistry => {
                let mut changed = pin!(self.registry.seen_changed.notified());
                changed.as_mut().enable();
                let (_, registry) = self.with_client(Part::Registry, read_registry).await?;
                start.handle_registry(&self.registry.known.borrow().complete(registry));
                if start.step() == HoldStartStep::ReadRegistry {
                    let _ = timeout(REGISTRY_PAUSE_MAX, changed).await;
                }
            }
            HoldStartStep::Checked(_) | HoldStartStep::Quiet(..) | HoldStartStep::Failed(_) => {}
        }
        Ok(())
    }

    async fn read_row(&self, client: &mut RowClient, row: &str) -> Result<StoredRow, String> {
        let (text, version) = client.read(&self.pools(), row).await?;
        Ok(StoredRow { target: text.and_then(|text| text.parse().ok()), version })
    }

    /// `name`: that of the move, or the id of its hold. The order may be a repeat.
    pub(super) async fn end_hold_by_order(
        &self,
        row: &str,
        name: String,
        is_switch: bool,
        to: Option<&str>,
    ) -> Result<Move, MoveRefusal> {
        if is_switch {
            self.check_quiet(row, &name).await?;
        }
        let find_ended = |stored: Option<&Target>| {
            let rows = self.rows.borrow();
            let held = rows.held.get(row.as_bytes()).map(|(change, _)| change);
            rows.ended.find((row.as_bytes(), &name, is_switch), held, stored).cloned()
        };
        let to = to.filter(|_| is_switch);
        let change = self.end_hold(row, name.clone(), is_switch, to, find_ended).await?;
        check_pool(row, &change.to, to).map(|()| change)
    }

    /// Refuses the switch of a tool that has not waited for the result of its `hold`. A proxy without a report counts
    /// only if it was ready for the move: any other may have started during the hold.
    async fn check_quiet(&self, row: &str, name: &str) -> Result<(), MoveRefusal> {
        // A tool that has waited must not fail because of this check.
        let registry = timeout(QUIET_CHECK_TIMEOUT, self.with_client(Part::Registry, read_registry)).await;
        let Ok(Ok((_, registry))) = registry else { return Ok(()) };
        let busy = |mover: &String| {
            registry.iter().find_map(|(proxy, record)| {
                let open = record.holds.get(mover).copied();
                let was_ready = record.answers.get(mover) == Some(&PoolAnswer::Ready);
                open.map_or(was_ready, |open| !open.is_quiet()).then(|| busy_state(proxy, open))
            })
        };
        let movers = registry.values().flat_map(|record| record.holds.keys().chain(record.answers.keys()));
        if movers.filter(|mover| mover.starts_with(name)).find_map(busy).is_none() {
            return Ok(());
        }
        // The rows of this proxy may lack the hold, or still have one that has ended.
        let read = self.with_client(Part::Table, async |client| self.read_row(client, row).await);
        let held = match timeout(QUIET_CHECK_TIMEOUT, read).await {
            Ok(Ok(stored)) => stored.target.and_then(Target::into_move),
            _ => self.rows.borrow().held.get(row.as_bytes()).map(|(change, _)| change.clone()),
        };
        let held = held.filter(|change| change.mover == name || change.name() == name);
        held.and_then(|change| busy(&change.mover)).map_or(Ok(()), |state| {
            Err(MoveRefusal::new(
                "not_quiet",
                state,
                "wait until `hold` responds with 200, and copy afterwards",
            ))
        })
    }

    async fn cancel_hold(&self, row: &str, id: String) -> Result<Move, MoveRefusal> {
        self.end_hold(row, id, false, None, |_| None).await
    }

    /// `mover`: the id of the move, or its name. `to`: the only pool that may be written.
    /// `find_ended`: the result if the row has no hold of this move.
    async fn end_hold(
        &self,
        row: &str,
        mover: String,
        is_switch: bool,
        to: Option<&str>,
        find_ended: impl Fn(Option<&Target>) -> Option<Move>,
    ) -> Result<Move, MoveRefusal> {
        let mut end = if is_switch { HoldEnd::switch(mover) } else { HoldEnd::cancel(mover) };
        let (mut source_problem, mut may_have_switched) = (None, false);
        let run = async |client: &mut RowClient| loop {
            let result = match end.step() {
                HoldEndStep::ReadRow => self.read_row(client, row).await.map(|row| end.handle_row(row)),
                HoldEndStep::WriteRow(version, target) => {
                    check_pool(row, &target.to_string(), to)?;
                    let outcome = client.write(row, Some(&target.to_string()), version).await;
                    end.handle_write(outcome_of(&outcome));
                    may_have_switched |= is_switch && outcome_of(&outcome) == WriteOutcome::Unknown;
                    outcome.map(drop).map_err(String::from)
                }
                HoldEndStep::Ended(change) => return Ok(change),
                // Another move may have changed the row since.
                HoldEndStep::Failed(_) if may_have_switched => {
                    return Err(MoveRefusal::unknown_outcome(row, source_problem.take()));
                }
                HoldEndStep::Failed(target) => {
                    return find_ended(target.as_ref()).ok_or_else(|| MoveRefusal::hold_ended(row, target));
                }
            };
            if let Err(problem) = result {
                source_problem = Some(problem);
                sleep(ORDER_RETRY_PAUSE).await;
            }
        };
        let result = timeout(ORDER_TIMEOUT, self.with_client(Part::Table, run)).await;
        result.unwrap_or_else(|_| Err(MoveRefusal::unknown_outcome(row, source_problem)))
    }

    pub(super) async fn end_expired_holds(&self) -> Infallible {
        loop {
            let next = self.rows.borrow().follower.next_expiry();
            tokio::select! {
                () = sleep_until(self.started + next.unwrap_or_default()), if next.is_some() => {}
                () = self.holds_changed.notified() => continue,
            }
            let expired: Vec<_> = (self.rows.borrow().follower.expired_holds(self.started.elapsed()))
                .map(|(row, change)| (String::from_utf8_lossy(row).into_owned(), change.mover.clone()))
                .collect();
            for (row, id) in expired {
                // Another proxy may have been first.
                if self.cancel_hold(&row, id).await.is_ok() {
                    tracing::warn!(table = self.name, "the hold of {} has expired", shown(row.as_bytes()));
                }
            }
            let _ = timeout(RETRY_PAUSE, self.holds_changed.notified()).await;
        }
    }

    pub(super) async fn set_row(&self, row: &str, target: Option<Target>) -> Result<(), MoveRefusal> {
        self.check_change(row, target.as_ref())?;
        let text = target.as_ref().map(Target::to_string);
        let failed = |problem: String| MoveRefusal::of_source(&problem);
        let write = async |client: &mut RowClient| loop {
            if let Some(Target::SameAs(main)) = &target {
                let of_main = self.read_row(client, main).await.map_err(failed)?.target;
                if main == row || matches!(of_main, None | Some(Target::SameAs(_))) {
                    return Err(MoveRefusal::no_main_name(main));
                }
                self.check_names_after([(row, target.clone()), (main, of_main)])?;
            }
            let stored = self.read_row(client, row).await.map_err(failed)?;
            // A table with only this row would send all other keys elsewhere.
            if stored.version == ABSENT && !self.source.table().is_empty() {
                return Err(failed(format!("{} has been deleted; write all of its rows again", self.origin)));
            }
            if let Some(change) = stored.target.and_then(Target::into_move) {
                return Err(MoveRefusal::on_hold(row, Some(change)));
            }
            if target.is_none() {
                // Before the removal, so that no proxy takes it for an accident.
                self.registry.removed.borrow_mut().add(row.as_bytes());
                self.write_record().await.map_err(failed)?;
            }
            match client.write(row, text.as_deref(), stored.version).await {
                Ok(WriteOutcome::Written(_)) => return Ok(()),
                Ok(_) => {}
                Err(WriteError { problem, is_refused: true }) => return Err(failed(problem)),
                Err(WriteError { problem, .. }) => {
                    return Err(MoveRefusal::unknown_outcome(row, Some(problem)));
                }
            }
        };
        let result = timeout(ORDER_TIMEOUT, self.with_client(Part::Table, write)).await;
        result.unwrap_or_else(|_| Err(MoveRefusal::unknown_outcome(row, None)))
    }

    /// The gap or overlap of the shards in the source. A range is split by several orders, so none of them is refused.
    pub(super) async fn shard_problem(&self) -> Option<String> {
        let lookup @ Lookup::Shard(_) = self.source.table().lookup() else { return None };
        let read = async |client: &mut RowClient| client.read_all(&self.pools(), SourceRows::add).await;
        let (version, rows) = timeout(ORDER_TIMEOUT, self.with_client(Part::Table, read)).await.ok()?.ok()?;
        let (empty, mut changes) = (Table::new(lookup), TableChanges::default());
        let problem =
            changes.set_rows(&empty, rows).and_then(|()| changes.apply(&empty, version, true)).err()?;
        Some(format!(
            "{problem}; no proxy applies a change or becomes ready until each shard has exactly one row"
        ))
    }

    /// Refuses to make a row another name if its own other names would then lead too far.
    fn check_names_after(&self, changed: [(&str, Option<Target>); 2]) -> Result<(), MoveRefusal> {
        let table = self.source.table();
        if table.row(changed[0].0.as_bytes()).is_none() || table.check_names().is_err() {
            return Ok(());
        }
        let changed = changed.map(|(row, target)| (row.as_bytes().into(), target)).into();
        let after = table.apply(Update::Rows { version: Version(u64::MAX, 0), changed });
        let checked = after.and_then(|table| table.check_names());
        checked.map_err(|problem| MoveRefusal::new("bad_row", problem.to_string(), "change that row first"))
    }

    /// Refuses a row that would stop all changes of the table, or would take keys out of a hold or into it.
    fn check_change(&self, row: &str, target: Option<&Target>) -> Result<(), MoveRefusal> {
        let (table, rows) = (self.source.table(), self.rows.borrow());
        if let Some(problem) = target.and_then(|target| table.check_row(row.as_bytes(), target).err()) {
            return Err(MoveRefusal::new("bad_row", problem, "correct `key` or `to`"));
        }
        let held = match table.lookup() {
            // The source knows better about the row itself.
            Lookup::Key => table
                .find(row.as_bytes())
                .filter(|found| found.is_other_name)
                .and_then(|found| rows.held.get_key_value(found.row)),
            Lookup::Shard(_) | Lookup::Order => rows.held.first_key_value(),
        };
        held.map_or(Ok(()), |(row, (change, _))| {
            Err(MoveRefusal::on_hold(&String::from_utf8_lossy(row), Some(change.clone())))
        })
    }

    pub(super) async fn forget_proxy(&self, proxy: &str) -> Result<bool, MoveRefusal> {
        let removed = timeout(ORDER_TIMEOUT, self.replace_record(proxy, None)).await;
        let removed = removed.unwrap_or_else(|_| Err(SILENT.to_owned()));
        let had_record = removed.map_err(|problem| MoveRefusal::of_source(&problem))?.is_some();
        let was_known = self.registry.known.borrow_mut().forget(proxy) || had_record;
        if was_known {
            let text = format!("an operator has said that the proxy {} has ended", shown(proxy.as_bytes()));
            self.add_event("proxy_forgotten", proxy.as_bytes(), text);
            self.report_proxies();
        }
        Ok(was_known)
    }
}

/// Refuses a switch whose caller expects another pool, and so may have copied the data elsewhere.
fn check_pool(row: &str, pool: &str, expected: Option<&str>) -> Result<(), MoveRefusal> {
    let Some(expected) = expected.filter(|expected| *expected != pool) else { return Ok(()) };
    let [row, expected] = [row, expected].map(|text| shown(text.as_bytes()));
    let detail = format!("this move takes {row} to {pool}, and not to {expected}; nothing was changed");
    Err(MoveRefusal::new("other_pool", detail, "correct `to`, or cancel the move and begin another one"))
}

/// A refused write has changed nothing, like one with a conflict.
fn outcome_of(result: &Result<WriteOutcome, WriteError>) -> WriteOutcome {
    match result {
        Ok(outcome) => *outcome,
        Err(WriteError { is_refused: true, .. }) => WriteOutcome::Conflict,
        Err(_) => WriteOutcome::Unknown,
    }
}

const SILENT: &str = "the source of the table does not respond";

impl MoveRefusal {
    fn new(reason: &'static str, detail: impl Into<String>, next: impl Into<String>) -> Self {
        Self { reason, detail: detail.into(), next: next.into() }
    }

    pub(super) fn table_closed() -> Self {
        Self::new("table_closed", "this proxy no longer follows the table", "ask another proxy")
    }

    fn of_source(problem: &str) -> Self {
        Self::new("source_failed", problem, "repair the source of the table, or ask another proxy")
    }

    fn unknown_outcome(row: &str, problem: Option<String>) -> Self {
        let row = shown(row.as_bytes());
        let detail =
            format!("it is unknown whether the row has changed: {}", problem.as_deref().unwrap_or(SILENT));
        Self::new(
            "outcome_unknown",
            detail,
            format!("when the source works again, see `ringway explain {row}`"),
        )
    }

    fn bypassed(row: &str, pool: &str) -> Self {
        let row = shown(row.as_bytes());
        let detail =
            format!("an earlier table has a row for {row}, so a hold would not stop its requests to {pool}");
        Self::new("earlier_table", detail, "take the key out of that table first")
    }

    fn no_main_name(key: &str) -> Self {
        let detail =
            format!("after `=` must stand another key whose row names a pool, not {}", shown(key.as_bytes()));
        Self::new("no_row", detail, "write the row of that key first")
    }

    fn on_hold(row: &str, change: Option<Move>) -> Self {
        let row = shown(row.as_bytes());
        match change {
            Some(change) => Self::new(
                "row_on_hold",
                format!("{} is moving {row} to {}", change.name(), change.to),
                format!("wait for the end of that move, at most {:?}", change.limit),
            ),
            None => Self::new(
                "row_on_hold",
                format!("the row of {row} says `hold`"),
                "write its pool into the row",
            ),
        }
    }

    fn hold_ended(row: &str, target: Option<Target>) -> Self {
        let now = target.map_or_else(|| "is gone".to_owned(), |target| format!("says `{target}`"));
        let detail = format!(
            "{} is not on hold for this move, whose time may be over; the row {now}, and nothing was changed",
            shown(row.as_bytes())
        );
        let next = "if the row names the old pool, begin the move again, with more time if the copy needs it; if it names \
                    the new pool, copy nothing";
        Self::new("hold_ended", detail, next)
    }

    fn of(error: MoveError, order: &MoveOrder, source_problem: Option<String>) -> Self {
        let (row, to, limit) = (shown(order.row.as_bytes()), &order.to, order.limit);
        match error {
            MoveError::NoRow => Self::new(
                "no_row",
                format!("{row} has no row that names a pool"),
                "write a row with its present pool first; docs/guide/table-sources.md says how",
            ),
            MoveError::OnHold(change) => Self::on_hold(&order.row, change),
            MoveError::AlreadyThere => {
                Self::new("already_there", format!("{row} is in {to}"), "name another pool")
            }
            MoveError::MovedMeanwhile(pool) => Self::new(
                "row_changed",
                format!("{row} has just been moved to {pool}"),
                "copy its data from there",
            ),
            MoveError::NotReady(proxy, answer) => {
                let (problem, next) = match answer {
                    PoolAnswer::Missing => {
                        (format!("has no pool {to}"), "add the pool there, and run `ringway reload`")
                    }
                    PoolAnswer::Down => {
                        (format!("reaches no backend of {to}"), "start the backends of the pool")
                    }
                    PoolAnswer::OtherLookup => (
                        "has another `key` or `order` for this table".to_owned(),
                        "give the table the same settings in all proxies",
                    ),
                    PoolAnswer::UncountedRequests => (
                        "may have requests from before a reload that led a route to this table".to_owned(),
                        "run `ringway restart` there, and wait until the old process has ended",
                    ),
                    _ => ("cannot follow the table".to_owned(), "see `ringway status` at that proxy"),
                };
                Self::new(
                    "proxy_not_ready",
                    format!("the proxy {proxy} {problem}; no request has waited"),
                    next,
                )
            }
            MoveError::NoAnswer(proxies) => Self::new(
                "proxy_silent",
                format!(
                    "no response from the proxy {} within {limit:?}; no request has waited",
                    proxies.join(", ")
                ),
                format!(
                    "let the proxy reach the source of the table; if its process has ended, add `--without {}`",
                    proxies.join(",")
                ),
            ),
            MoveError::NotQuiet(proxies) => {
                let states: Vec<_> =
                    proxies.into_iter().map(|(proxy, open)| busy_state(&proxy, open)).collect();
                Self::new(
                    "not_quiet",
                    format!(
                        "the move was given up after {limit:?}, and {row} stays where it is: {}",
                        states.join("; ")
                    ),
                    "try again when these requests have ended, or allow more time; a route for long polls by POST needs \
                     `access: read`, and bodies within `upstream.replay_bytes`",
                )
            }
            MoveError::SourceSilent => Self::of_source(source_problem.as_deref().unwrap_or(SILENT)),
        }
    }
}

fn busy_state(proxy: &str, open: Option<OpenRequestCount>) -> String {
    match open {
        None => format!(
            "the proxy {proxy} has not reported the hold: it is late, or an earlier table there has the key"
        ),
        Some(OpenRequestCount { waiting, abandoned }) => format!(
            "the proxy {proxy} waits for the old pool, or for a client to read (open requests: {waiting}, writes that \
             timed out or lost their client: {abandoned})"
        ),
    }
}
