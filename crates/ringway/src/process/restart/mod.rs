//! Hot restart: a new process takes over the sockets of a proxy. docs/internals/restart.md has the steps.
//!
//! [`successor`] is the old process's handle of the new one, and [`predecessor`] is the reverse. [`channel`] has their
//! messages, and [`baseline`] says when the new process is ready. [`old_processes`] follows the replaced ones.

pub(super) mod baseline;
pub(crate) mod channel;
pub(super) mod old_processes;
pub(crate) mod predecessor;
pub(crate) mod successor;

use std::future::pending;
use std::os::unix::process::parent_id;
use std::time::Duration;
use std::{fs, io};

use anyhow::{anyhow, ensure};
use ringway_admin::events::EventLog;
use ringway_admin::{RestartHandle, RestartState, RestartView};
use ringway_proxy::edge::handover::{self, Role};
use ringway_proxy::metrics::{Metrics, RegisterError};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use self::old_processes::OldProcesses;
use self::successor::Successor;
use super::proxy::RunningProxy;
use super::ready_file::ReadyFile;
use super::reload_counts::ReloadCounts;
use super::{RunningProcess as _, service_manager};

/// A successor that does not accept connections after this time is ended.
pub(crate) const START_TIME_MAX: Duration = Duration::from_secs(30);

/// Where operators request and see the restarts of a proxy.
pub(super) struct RestartStatus {
    pub(super) handle: RestartHandle,
    pub(super) old_processes: OldProcesses,
    events: EventLog,
    counts: std::sync::Arc<ReloadCounts>,
}

impl RestartStatus {
    pub(super) fn new(
        events: EventLog,
        old_processes: OldProcesses,
        metrics: &Metrics,
    ) -> Result<Self, RegisterError> {
        old_processes.observe(metrics)?;
        let help = "Hot restarts, by outcome. The old process counts a failure, and the new one a success.";
        let counts = ReloadCounts::register("restarts_total", help, metrics)?;
        if handover::role() == Role::Successor {
            counts.add(true);
            events.add("restarted", "", format!("process {} has taken over", std::process::id()));
        }
        Ok(Self { handle: RestartHandle::default(), old_processes, events, counts })
    }

    fn fail(&self, cause: String) {
        tracing::error!("the restart has failed, and this process still serves: {cause}");
        self.counts.add(false);
        self.events.add("restart_failed", "", "a restart has failed; the log has the cause");
        self.handle.0.send_replace(RestartState::Failed(cause));
    }
}

/// Carries out the restarts of a process.
pub(super) struct Restarts {
    signal: Signal,
    successor: Option<Successor>,
    /// This process's end of its lifeline, once it is replaced.
    lifeline: Option<UnixStream>,
}

impl Restarts {
    /// Installs the handler of SIGUSR2. Call this before the process starts: without a handler, the signal ends it.
    pub(super) fn install() -> io::Result<Self> {
        Ok(Self { signal: signal(SignalKind::user_defined2())?, successor: None, lifeline: None })
    }

    /// Returns when a successor serves. Call [`Self::cancel`] after dropping the future.
    pub(super) async fn until_replaced(&mut self, proxy: Option<&RunningProxy>, file: Option<&ReadyFile>) {
        let Some(proxy) = proxy else {
            while self.signal.recv().await.is_some() {
                tracing::warn!("SIGUSR2 restarts only `ringway proxy`; stop and start this process instead");
            }
            return pending().await;
        };
        let follow_signals = async {
            while self.signal.recv().await.is_some() {
                if !proxy.restarts.handle.request("SIGUSR2") {
                    tracing::warn!("SIGUSR2 is ignored, because a restart is under way");
                }
            }
            pending().await
        };
        tokio::select! {
            () = follow_signals => {}
            lifeline = follow_requests(&mut self.successor, proxy, file) => self.lifeline = lifeline,
        }
    }

    /// Returns when the serving process has told this replaced one to stop, or has ended.
    pub(super) async fn until_told_to_stop(&mut self) {
        match &mut self.lifeline {
            Some(lifeline) => _ = lifeline.read_u8().await,
            None => pending().await,
        }
    }

    /// Ends a successor that is starting, and refuses further restarts.
    pub(super) async fn cancel(&mut self, proxy: &RunningProxy) {
        if handover::role() == Role::Owner {
            proxy.restarts.handle.0.send_replace(RestartState::Stopping);
            handover::set_role(Role::Final);
            end(&mut self.successor).await;
        }
    }
}

/// Returns this process's lifeline when a successor serves.
async fn follow_requests(
    successor: &mut Option<Successor>,
    proxy: &RunningProxy,
    file: Option<&ReadyFile>,
) -> Option<UnixStream> {
    let mut state = proxy.restarts.handle.0.subscribe();
    loop {
        let is_requested = |state: &RestartState| matches!(state, RestartState::Running(_));
        if let Ok(RestartState::Running(by)) = state.wait_for(is_requested).await.as_deref() {
            tracing::info!(by, "restarting");
        }
        match replace(successor, proxy).await {
            Ok(view) => {
                tracing::info!(pid = view.pid, version = view.version, "the new process serves; draining");
                // The successor waits for the end of the channel.
                let lifeline = successor.take().and_then(|successor| successor.lifeline);
                proxy.restarts.handle.0.send_replace(RestartState::Replaced(view));
                return lifeline;
            }
            Err(error) => {
                end(successor).await;
                proxy.resume();
                // The successor may have replaced or removed the file.
                let file = file.filter(|_| proxy.readiness().borrow().is_ready());
                if let Some(Err(error)) = file.map(|file| file.write(&proxy.addresses())) {
                    tracing::warn!("{error:#}");
                }
                proxy.restarts.fail(format!("{error:#}"));
            }
        }
    }
}

async fn replace(successor: &mut Option<Successor>, proxy: &RunningProxy) -> anyhow::Result<RestartView> {
    ensure!(
        !is_main_process_of_container(),
        "this proxy's container would end with this process; replace pods by a rollout instead"
    );
    proxy.restarts.old_processes.check_room()?;
    let successor = successor.insert(Successor::start()?);
    let accepting = timeout(START_TIME_MAX, successor.until_accepting(proxy)).await;
    let channel::Takeover { process: view, member, client_files } = accepting.map_err(|_| {
        anyhow!("the new process did not take over within {START_TIME_MAX:?}, and was ended")
    })??;
    handover::set_role(Role::Replaced);
    successor.detach();
    service_manager::hand_over(view.pid);
    if let Some(files) = client_files
        && proxy.certificates.client_files().is_some_and(|own| own != files)
    {
        proxy.certificates.adopt_client_files(files);
        // No message reaches the earlier processes, so they would trust their clients by the old files.
        proxy.restarts.old_processes.stop_all();
    }
    proxy.hand_over(member.as_deref()).await;
    Ok(view)
}

/// Whether this is process 1, or the program that an init such as tini has started: its oldest child. A successor is
/// neither, although process 1 has adopted it.
fn is_main_process_of_container() -> bool {
    let is_oldest_child = || {
        // The ids in /proc may be those of an outer namespace.
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", field("PPid:")?)).ok()?;
        Some(children.split_whitespace().next() == field("Pid:"))
    };
    let is_successor = std::env::var_os(channel::VARIABLE).is_some();
    std::process::id() == 1 || (parent_id() == 1 && !is_successor && is_oldest_child() == Some(true))
}

async fn end(successor: &mut Option<Successor>) {
    if let Some(successor) = successor {
        successor.end().await;
    }
    *successor = None;
}
