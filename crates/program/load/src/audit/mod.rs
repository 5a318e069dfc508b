//! The audit: is every acknowledged write still there, and did every read return a current value?
//!
//! The load's thread only records operations (`Recorder`). It collects the operations of a key until none is in flight.
//! These operations are a *window*. A second thread (`Auditor`) checks each window (`ringway-linearizability`), and
//! remembers only the possible contents of the key after the window. So memory depends on the number of operations in
//! flight, and not on the length of the run.

mod any_reads;
mod recorder;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use ringway_linearizability::{KeyState, Offence};
use serde::Serialize;

use crate::keys::Keys;

pub(crate) use any_reads::Session;
pub(crate) use recorder::{ReadResponse, Recorder};
pub use ringway_linearizability::{Action, Content, Op, UNANSWERED, ViolationKind};

/// Maximum number of violations that are described. All violations are counted.
pub(crate) const VIOLATIONS_KEPT: usize = 100;
/// Maximum number of operations of a window that are shown with a violation.
const HISTORY_KEPT: usize = 24;
/// Maximum number of operations that may wait for the check, about 100 MB. Further ones are not checked, and the audit
/// is reported as incomplete.
pub(crate) const BACKLOG_OPS_MAX: usize = 4_000_000;

/// The result of the audit.
#[derive(Debug, Clone, Default, Serialize)]
pub struct AuditReport {
    /// Number of keys whose last acknowledged write was missing at the end.
    pub lost: u64,
    /// Number of reads that returned an older state than allowed.
    pub stale: u64,
    /// Number of reads of a value that was never written to the key, or whose write was refused.
    pub phantom: u64,
    /// Number of conditional writes whose result contradicts the content of the key.
    pub condition: u64,
    /// Number of checked operations.
    pub operations: u64,
    /// Number of checked windows.
    pub windows: u64,
    /// Number of windows without a result: there were too many possible orders or too many unknown outcomes.
    pub undecided: u64,
    /// Number of keys that could not be read at the end.
    pub unread: u64,
    /// Number of operations that were not checked because the audit fell behind.
    pub unchecked: u64,
    /// The first violations, in the order in which they were found.
    pub violations: Vec<Violation>,
}

impl AuditReport {
    /// Whether everything was checked and no violation was found.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violated() == 0 && self.undecided + self.unread + self.unchecked == 0
    }

    /// Number of violations of all kinds.
    #[must_use]
    pub fn violated(&self) -> u64 {
        self.lost + self.stale + self.phantom + self.condition
    }
}

/// One violation.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Violation {
    /// `lost`, `stale`, `phantom` or `condition`.
    pub kind: &'static str,
    /// The key's name.
    pub key: String,
    /// When the operation was answered, in seconds on the run's clock.
    pub at_seconds: f64,
    /// The operation that fits into no order, and the reason.
    pub text: String,
    /// The operations of its window, in order of invocation.
    pub history: Vec<String>,
}

/// Counts that both threads share, for the progress line.
#[derive(Debug, Default)]
pub(crate) struct AuditCounters {
    pub(crate) violated: AtomicU64,
    pub(crate) undecided: AtomicU64,
    /// Number of operations that wait for the check.
    backlog: AtomicUsize,
}

/// A message from the recorder to the auditor's thread.
#[derive(Debug)]
enum Message {
    /// The content of a key before the load.
    Begin { key: u32, content: Content },
    /// A complete window of a key.
    Window { key: u32, ops: Vec<Op>, is_last: bool },
    /// A read returned a value that this run never wrote to the key.
    Foreign { key: u32, answered: u64, what: String },
    /// A read to which any owner could respond was too old.
    Old { key: u32, answered: u64, text: String },
    /// A key could not be read at the end.
    Unread,
}

/// The load's handle of the thread that checks the windows.
#[derive(Debug)]
pub(crate) struct Auditor {
    messages: mpsc::Sender<Message>,
    counters: Arc<AuditCounters>,
    thread: JoinHandle<AuditReport>,
    names: Arc<Keys>,
    unchecked: u64,
    /// Number of reads to which any owner could respond.
    any_reads: u64,
}

impl Auditor {
    /// Starts the thread that checks the windows. Fails if the system refuses a thread.
    pub(crate) fn start(names: Arc<Keys>) -> std::io::Result<Self> {
        let (messages, inbox) = mpsc::channel();
        let counters = Arc::new(AuditCounters::default());
        let worker = AuditWorker {
            keys: BTreeMap::new(),
            names: names.clone(),
            report: AuditReport::default(),
            counters: counters.clone(),
        };
        let thread =
            thread::Builder::new().name("ringway-audit".to_owned()).spawn(move || worker.run(&inbox))?;
        Ok(Self { messages, counters, thread, names, unchecked: 0, any_reads: 0 })
    }

    pub(crate) fn counters(&self) -> Arc<AuditCounters> {
        self.counters.clone()
    }

    fn send(&mut self, message: Message) {
        if let Message::Window { ops, .. } = &message {
            let backlog = self.counters.backlog.fetch_add(ops.len(), Ordering::Relaxed);
            if backlog + ops.len() > BACKLOG_OPS_MAX {
                self.counters.backlog.fetch_sub(ops.len(), Ordering::Relaxed);
                self.unchecked += ops.len() as u64;
                return;
            }
        }
        // The receiver is gone only if its thread has panicked; `finish` reports that.
        let _ = self.messages.send(message);
    }

    /// Waits until all windows are checked.
    pub(crate) fn finish(self) -> AuditReport {
        drop(self.messages);
        let mut report = match self.thread.join() {
            Ok(report) => report,
            Err(panic) => std::panic::resume_unwind(panic),
        };
        report.unchecked = self.unchecked;
        report.operations += self.any_reads;
        report
    }
}

/// The state of the auditor's thread.
struct AuditWorker {
    names: Arc<Keys>,
    keys: BTreeMap<u32, KeyState>,
    report: AuditReport,
    counters: Arc<AuditCounters>,
}

impl AuditWorker {
    fn run(mut self, inbox: &mpsc::Receiver<Message>) -> AuditReport {
        while let Ok(message) = inbox.recv() {
            match message {
                Message::Begin { key, content } => drop(self.keys.insert(key, KeyState::holding(content))),
                Message::Window { key, ops, is_last } => {
                    self.judge(key, &ops, is_last);
                    self.counters.backlog.fetch_sub(ops.len(), Ordering::Relaxed);
                }
                Message::Foreign { key, answered, what } => {
                    let text = format!("read {what}, which was never written to this key");
                    self.violation(ViolationKind::Phantom, key, answered, text, Vec::new());
                }
                Message::Old { key, answered, text } => {
                    self.violation(ViolationKind::Stale, key, answered, text, Vec::new());
                }
                Message::Unread => self.report.unread += 1,
            }
        }
        self.report
    }

    fn judge(&mut self, index: u32, ops: &[Op], is_last: bool) {
        let Some(key) = self.keys.get_mut(&index) else { return };
        let result = key.judge(ops, is_last);
        self.report.windows += 1;
        self.report.operations += ops.len() as u64;
        if result.undecided {
            self.report.undecided += 1;
            self.counters.undecided.fetch_add(1, Ordering::Relaxed);
        }
        for offence in result.offences {
            let Offence { kind, op, .. } = offence;
            self.violation(kind, index, op.answered, offence.to_string(), history(ops, &op));
        }
    }

    fn violation(
        &mut self,
        kind: ViolationKind,
        key: u32,
        answered: u64,
        text: String,
        history: Vec<String>,
    ) {
        let report = &mut self.report;
        *match kind {
            ViolationKind::Lost => &mut report.lost,
            ViolationKind::Stale => &mut report.stale,
            ViolationKind::Phantom => &mut report.phantom,
            ViolationKind::Condition => &mut report.condition,
        } += 1;
        self.counters.violated.fetch_add(1, Ordering::Relaxed);
        if report.violations.len() < VIOLATIONS_KEPT {
            report.violations.push(Violation {
                kind: kind.label(),
                key: self.names.owned_name(key),
                at_seconds: answered as f64 / 1e9,
                text,
                history,
            });
        }
    }
}

/// The operations of a window as text; in a long window, only those around the offender.
fn history(ops: &[Op], offender: &Op) -> Vec<String> {
    let mut ops = ops.to_vec();
    ops.sort_by_key(|op| op.invoked);
    let at = ops.iter().position(|op| op == offender).unwrap_or(0);
    let first = at.saturating_sub(HISTORY_KEPT / 2).min(ops.len().saturating_sub(HISTORY_KEPT));
    ops.iter().skip(first).take(HISTORY_KEPT).map(Op::to_string).collect()
}
