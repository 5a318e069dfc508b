//! `/v1/restart`: the state of a proxy's hot restart. The program watches this state, and does the work.

use ringway_reason::finding::{Code, Finding, Subject};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::answer::AdminRefusal;

const AFTER_FAILURE: &str = "the old process still serves; correct the cause, then run `ringway restart`";

/// The process that serves after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartView {
    /// Its process id.
    pub pid: u32,
    /// Its version.
    pub version: String,
}

/// How far a restart is.
#[derive(Debug, Clone, Default)]
pub enum RestartState {
    /// No restart is under way.
    #[default]
    Idle,
    /// A successor is starting. The text names the operator or the signal.
    Running(String),
    /// The last restart has failed for this reason.
    Failed(String),
    /// This successor serves.
    Replaced(RestartView),
    /// The process stops.
    Stopping,
}

/// The [`RestartState`] of a process. Clones are handles of the same state.
#[derive(Debug, Clone, Default)]
pub struct RestartHandle(pub watch::Sender<RestartState>);

impl RestartHandle {
    /// Requests a restart. `false`: the process already restarts, or stops.
    pub fn request(&self, by: &str) -> bool {
        self.0.send_if_modified(|state| {
            let is_free = matches!(state, RestartState::Idle | RestartState::Failed(_));
            is_free.then(|| *state = RestartState::Running(by.to_owned())).is_some()
        })
    }

    /// Refuses a reload that would reach the old process alone. Otherwise the reload's verdict on the file replaces that
    /// of a failed restart.
    pub(crate) fn admit_reload(&self) -> Result<(), AdminRefusal> {
        let mut result = Ok(());
        self.0.send_modify(|state| match state {
            RestartState::Running(_) | RestartState::Replaced(_) => result = Err(busy()),
            RestartState::Failed(_) => *state = RestartState::Idle,
            RestartState::Idle | RestartState::Stopping => {}
        });
        result
    }

    pub(crate) fn finding(&self) -> Option<Finding> {
        let RestartState::Failed(cause) = &*self.0.borrow() else { return None };
        let cause = Vec::from_iter(cause.lines().take(2)).join(" ");
        let fault = format!("the last restart has failed: {cause}");
        Some(Finding::warning(Code::RestartFailed, Subject::Process, fault, AFTER_FAILURE))
    }
}

/// Requests a restart, and waits for its result.
pub(crate) async fn restart(handle: Option<&RestartHandle>, by: &str) -> Result<RestartView, AdminRefusal> {
    let handle = handle.ok_or_else(|| {
        let next = "stop and start this process; a storage node hands its partitions over first";
        AdminRefusal::conflict("no_hot_restart", "only `ringway proxy` can replace its process", next)
    })?;
    if !handle.request(by) {
        return Err(busy());
    }
    match handle.0.subscribe().wait_for(|state| !matches!(state, RestartState::Running(_))).await.as_deref() {
        Ok(RestartState::Replaced(view)) => Ok(view.clone()),
        Ok(RestartState::Failed(cause)) => {
            Err(AdminRefusal::conflict("restart_failed", cause, AFTER_FAILURE))
        }
        _ => Err(busy()),
    }
}

fn busy() -> AdminRefusal {
    let next = "wait until that has ended, then see `ringway status`";
    AdminRefusal::conflict("restarting", "this process is already restarting, or stopping", next)
}
