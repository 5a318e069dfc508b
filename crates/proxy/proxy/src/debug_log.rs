//! The lines by which an operator follows one request: one for each choice, wait and step.
//!
//! Each line has the request's id. No line has a key, a path or a pool's name, which may be a key.
//!
//! *Cost*: one load and one comparison while the level `debug` is off.

use ringway_choice::{AttemptOutcome, Reason, Step, Verdict};
use ringway_dispatch::Node;
use tracing::debug;
use tracing::field::debug as name_of;
use tracing::level_filters::LevelFilter;

use crate::attempts::choose::AttemptTarget;
use crate::request::RequestProgress;

/// Why a request is not being sent.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wait<'n> {
    /// No node serves the partition.
    Hold(Reason),
    /// The key is moving to another pool.
    Move,
    /// A directory is asked for the key's pool.
    Lookup,
    /// A hold has ended, and its requests go to this node one after another.
    Release(&'n Node),
    /// This node has as many open requests as its queue allows.
    Queue(&'n Node),
    /// The pause before a retry.
    Backoff,
    /// The client is still sending the request.
    Upload,
}

/// `RINGWAY_LOG=info,request=debug` shows these lines and no other debug lines.
pub const TARGET: &str = "request";

/// Whether any line of the level `debug` may be written.
#[inline(always)]
pub(crate) fn is_enabled() -> bool {
    LevelFilter::current() >= LevelFilter::DEBUG
}

/// Logs the target of the next attempt, or why there is none.
#[cold]
pub(crate) fn choice(request_id: &str, progress: &RequestProgress, choice: &Result<AttemptTarget, Verdict>) {
    let partition = progress.partition.map(|partition| partition.0);
    match choice {
        Ok(AttemptTarget { node, epoch, claimed, .. }) => {
            let reason = progress.pick_reason.map(name_of);
            let epoch = claimed.then_some(epoch.0);
            let backend = node.id.as_str();
            debug!(target: TARGET, request_id, backend, address = %node.addr, reason, partition, epoch, "choice");
        }
        Err(verdict) => debug!(target: TARGET, request_id, ?verdict, partition, "choice"),
    }
}

/// Reports that a wait begins.
#[cold]
pub(crate) fn wait(request_id: &str, wait: Wait<'_>) {
    let (kind, cause, node) = match wait {
        Wait::Hold(cause) => ("hold", Some(cause.label()), None),
        Wait::Move => ("move", None, None),
        Wait::Lookup => ("lookup", None, None),
        Wait::Release(node) => ("release", None, Some(node)),
        Wait::Queue(node) => ("queue", None, Some(node)),
        Wait::Backoff => ("backoff", None, None),
        Wait::Upload => ("upload", None, None),
    };
    let backend = node.map(|node| node.id.as_str());
    debug!(target: TARGET, request_id, kind, cause, backend, "wait");
}

/// Reports a wait that is a part of an attempt or an upload, such as that for a `connection`.
#[cold]
pub(crate) fn wait_for(request_id: &str, kind: &str) {
    debug!(target: TARGET, request_id, kind, "wait");
}

/// Reports what follows an attempt. `outcome` is `None` if the attempt has ended the request by itself.
#[cold]
pub(crate) fn step(request_id: &str, outcome: Option<AttemptOutcome>, step: Step) {
    // This outcome stands for every failure of the request itself, also for a refusal by admission. The step names it.
    let outcome = outcome.filter(|it| !matches!(it, AttemptOutcome::RequestBody(_))).map(name_of);
    debug!(target: TARGET, request_id, outcome, ?step, "step");
}
