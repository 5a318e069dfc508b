//! The part of the mover: it begins a hold, and ends it. Each machine names its next step, and is told the result.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{Move, Target, Version};

use super::record::{OpenRequestCount, PoolAnswer, ProxyRecord, Registry};

/// A row as the source has it now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRow {
    /// `None`: the key has no row.
    pub target: Option<Target>,
    /// A write that names this version fails if the row has changed since.
    pub version: Version,
}

/// The result of a conditional write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The row has the new value since this version.
    Written(Version),
    /// The version was not the present one, and nothing has changed.
    Conflict,
    /// The source did not answer. The write may still take effect, but only once.
    Unknown,
}

/// Why a step of a move is refused, or given up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveError {
    /// The key has no row that names a pool.
    NoRow,
    /// The row is on hold, for another move or by hand.
    OnHold(Option<Move>),
    /// The key lives in the new pool.
    AlreadyThere,
    /// This proxy cannot use the new pool.
    NotReady(String, PoolAnswer),
    /// These proxies did not answer the question.
    NoAnswer(Vec<String>),
    /// These proxies did not become quiet. `None`: the proxy did not report the hold.
    NotQuiet(BTreeMap<String, Option<OpenRequestCount>>),
    /// Another move has brought the key to this pool while the proxies were asked.
    MovedMeanwhile(String),
    /// The source did not answer in time.
    SourceSilent,
}

/// What [`HoldStart`] needs next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HoldStartStep {
    /// The newest row.
    ReadRow,
    /// The newest registry.
    ReadRegistry,
    /// A write of the row, if it still has this version.
    WriteRow(Version, Target),
    /// Nothing: every proxy is ready for the move. Only the result of [`HoldStart::check`].
    Checked(Move),
    /// Nothing: all proxies are quiet, and the command may copy. The version is that of the hold.
    Quiet(Move, Version),
    /// Nothing. [`HoldStart::may_hold`] says whether the hold must be cancelled.
    Failed(MoveError),
}

#[derive(Debug, Clone)]
enum StartPhase {
    Reading,
    /// The proxies that have not answered.
    Asking(Vec<String>),
    Writing,
    /// The version of the hold, and the proxies that are not quiet.
    Waiting(Version, BTreeMap<String, Option<OpenRequestCount>>),
    Ended(HoldStartStep),
}

/// Asks all proxies, puts a row on hold, and waits until all proxies are quiet.
///
/// The caller's record must have the question with [`Move::mover`] meanwhile.
#[derive(Debug, Clone)]
pub struct HoldStart {
    change: Move,
    is_check: bool,
    is_repeatable: bool,
    is_asked: bool,
    may_hold: bool,
    row_version: Version,
    /// The last report of the hold by each proxy. It counts also if the proxy's record vanishes.
    reports: BTreeMap<String, Option<OpenRequestCount>>,
    phase: StartPhase,
}

impl HoldStart {
    /// A move to the pool `to`. No other move has this `id`. `limit`: how long requests may wait.
    #[must_use]
    pub fn new(id: String, to: String, limit: Duration) -> Self {
        Self {
            change: Move { from: String::new(), to, limit, mover: id },
            is_check: false,
            is_repeatable: false,
            is_asked: false,
            may_hold: false,
            row_version: Version::default(),
            reports: BTreeMap::new(),
            phase: StartPhase::Reading,
        }
    }

    /// The same, but it ends before the hold.
    #[must_use]
    pub fn check(self) -> Self {
        Self { is_check: true, ..self }
    }

    /// The same, but it continues a hold with the same [name](Move::name) and the same new pool: the call is a repeat.
    #[must_use]
    pub fn repeatable(self) -> Self {
        Self { is_repeatable: true, ..self }
    }

    /// Whether the hold was written, or may have been.
    #[must_use]
    pub fn may_hold(&self) -> bool {
        self.may_hold
    }

    /// What to do next.
    #[must_use]
    pub fn step(&self) -> HoldStartStep {
        match &self.phase {
            StartPhase::Reading => HoldStartStep::ReadRow,
            StartPhase::Asking(_) | StartPhase::Waiting(..) => HoldStartStep::ReadRegistry,
            StartPhase::Writing => {
                HoldStartStep::WriteRow(self.row_version, Target::Hold(Some(self.change.clone())))
            }
            StartPhase::Ended(step) => step.clone(),
        }
    }

    /// The result of [`HoldStartStep::ReadRow`].
    pub fn handle_row(&mut self, row: StoredRow) {
        self.row_version = row.version;
        self.phase = match row.target {
            // The write whose outcome was unknown.
            Some(Target::Hold(Some(change))) if change.mover == self.change.mover => {
                StartPhase::Waiting(row.version, BTreeMap::new())
            }
            Some(Target::Hold(Some(change)))
                if self.is_repeatable
                    && (change.name(), &change.to) == (self.change.name(), &self.change.to) =>
            {
                self.change = change;
                StartPhase::Waiting(row.version, BTreeMap::new())
            }
            Some(Target::Hold(other)) => failed(MoveError::OnHold(other)),
            // A second write could bring back a hold that has ended.
            _ if self.may_hold => failed(MoveError::SourceSilent),
            None | Some(Target::SameAs(_)) => failed(MoveError::NoRow),
            Some(Target::Pool(pool)) if pool == self.change.to => failed(MoveError::AlreadyThere),
            Some(Target::Pool(pool)) if self.is_asked && pool != self.change.from => {
                failed(MoveError::MovedMeanwhile(pool))
            }
            Some(Target::Pool(pool)) => {
                self.change.from = pool;
                if self.is_asked { StartPhase::Writing } else { StartPhase::Asking(Vec::new()) }
            }
        };
    }

    /// The result of [`HoldStartStep::ReadRegistry`].
    pub fn handle_registry(&mut self, registry: &Registry) {
        match self.phase {
            StartPhase::Asking(_) => self.handle_answers(registry),
            StartPhase::Waiting(version, _) => self.handle_holds(registry, version),
            StartPhase::Reading | StartPhase::Writing | StartPhase::Ended(_) => {}
        }
    }

    fn handle_answers(&mut self, registry: &Registry) {
        let mut silent = Vec::new();
        for (proxy, record) in registry {
            match record.answers.get(&self.change.mover) {
                Some(PoolAnswer::Ready) => {}
                Some(answer) => {
                    self.phase = failed(MoveError::NotReady(proxy.clone(), *answer));
                    return;
                }
                None => silent.push(proxy.clone()),
            }
        }
        self.reports = registry.keys().map(|proxy| (proxy.clone(), None)).collect();
        // The registry has at least the proxy that asks.
        self.is_asked = silent.is_empty() && !registry.is_empty();
        self.phase = match (self.is_asked, self.is_check) {
            (false, _) => StartPhase::Asking(silent),
            (true, true) => StartPhase::Ended(HoldStartStep::Checked(self.change.clone())),
            (true, false) => StartPhase::Writing,
        };
    }

    fn handle_holds(&mut self, registry: &Registry, version: Version) {
        for (proxy, record) in registry {
            let open = record.holds.get(&self.change.mover).copied();
            let report = self.reports.entry(proxy.clone()).or_default();
            // An empty record stands for one that has vanished.
            if *record != ProxyRecord::default() {
                *report = open;
            }
        }
        let mut busy = self.reports.clone();
        busy.retain(|_, open| !open.is_some_and(OpenRequestCount::is_quiet));
        self.phase = match busy.is_empty() && !registry.is_empty() {
            true => StartPhase::Ended(HoldStartStep::Quiet(self.change.clone(), version)),
            false => StartPhase::Waiting(version, busy),
        };
    }

    /// The result of [`HoldStartStep::WriteRow`].
    pub fn handle_write(&mut self, outcome: WriteOutcome) {
        self.may_hold = outcome != WriteOutcome::Conflict;
        self.phase = match outcome {
            WriteOutcome::Written(version) => StartPhase::Waiting(version, BTreeMap::new()),
            WriteOutcome::Conflict | WriteOutcome::Unknown => StartPhase::Reading,
        };
    }

    /// The time for the present step is over.
    pub fn handle_timeout(&mut self) {
        self.phase = match std::mem::replace(&mut self.phase, StartPhase::Reading) {
            StartPhase::Asking(silent) if !silent.is_empty() => failed(MoveError::NoAnswer(silent)),
            StartPhase::Waiting(_, busy) if !busy.is_empty() => failed(MoveError::NotQuiet(busy)),
            ended @ StartPhase::Ended(_) => ended,
            StartPhase::Writing => {
                self.may_hold = true;
                failed(MoveError::SourceSilent)
            }
            _ => failed(MoveError::SourceSilent),
        };
    }
}

fn failed(error: MoveError) -> StartPhase {
    StartPhase::Ended(HoldStartStep::Failed(error))
}

/// What [`HoldEnd`] needs next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HoldEndStep {
    /// The newest row.
    ReadRow,
    /// A write of the row, if it still has this version.
    WriteRow(Version, Target),
    /// Nothing: the hold of this move has ended as wanted.
    Ended(Move),
    /// Nothing: the row has no hold of this move, but says this.
    Failed(Option<Target>),
}

/// Ends a hold: the row names the new pool, or the old one again.
#[derive(Debug, Clone)]
pub struct HoldEnd {
    /// The id of the move, or its part before the last `.`, which is the name that the operator gave it.
    mover: String,
    is_switch: bool,
    /// The hold that was found.
    change: Option<Move>,
    /// A write got no answer, so the row may have changed.
    is_outcome_unknown: bool,
    step: HoldEndStep,
}

impl HoldEnd {
    /// Lets the row name the new pool. `mover`: the id of the move, or its name.
    #[must_use]
    pub fn switch(mover: String) -> Self {
        Self { mover, is_switch: true, change: None, is_outcome_unknown: false, step: HoldEndStep::ReadRow }
    }

    /// Lets the row name the old pool. `mover`: the id of the move, or its name.
    #[must_use]
    pub fn cancel(mover: String) -> Self {
        Self { is_switch: false, ..Self::switch(mover) }
    }

    /// What to do next.
    #[must_use]
    pub fn step(&self) -> HoldEndStep {
        self.step.clone()
    }

    /// The result of [`HoldEndStep::ReadRow`].
    pub fn handle_row(&mut self, row: StoredRow) {
        let is_own = |change: &Move| match &self.change {
            Some(found) => found == change,
            None => change.mover == self.mover || change.name() == self.mover,
        };
        self.step = match (row.target, &self.change) {
            (Some(Target::Hold(Some(change))), _) if is_own(&change) => {
                let target = self.target(&change);
                self.change = Some(change);
                HoldEndStep::WriteRow(row.version, target)
            }
            (Some(target), Some(change)) if self.is_outcome_unknown && target == self.target(change) => {
                HoldEndStep::Ended(change.clone())
            }
            (target, _) => HoldEndStep::Failed(target),
        };
    }

    /// The result of [`HoldEndStep::WriteRow`].
    pub fn handle_write(&mut self, outcome: WriteOutcome) {
        self.is_outcome_unknown |= outcome == WriteOutcome::Unknown;
        self.step = match (outcome, &self.change) {
            (WriteOutcome::Written(_), Some(change)) => HoldEndStep::Ended(change.clone()),
            _ => HoldEndStep::ReadRow,
        };
    }

    fn target(&self, change: &Move) -> Target {
        Target::Pool(if self.is_switch { &change.to } else { &change.from }.clone())
    }
}
