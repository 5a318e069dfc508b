//! Tells the service manager (systemd) about the state of this process, as `sd_notify(3)` describes. Without a service
//! manager, nothing is sent.

use std::convert::Infallible;
use std::time::Duration;

use ringway_member::Readiness;
use sd_notify::NotifyState;
use tokio::sync::watch;

/// Longest time that a process needs to stop after it has finished its requests: it leaves the gossip group, commits
/// queued writes and closes its store.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(30);

/// Says that the process is opening its store and its listeners.
pub(super) fn starting() {
    send(&[NotifyState::Status("starting")]);
}

/// Says that the process has started, and then keeps its status up to date.
///
/// A process counts as started as soon as it listens. It may become ready only when other members have started, and a
/// service manager that starts one member after the other would wait for ever.
pub(crate) async fn report_readiness(mut readiness: watch::Receiver<Readiness>) -> Infallible {
    send(&[NotifyState::Ready, NotifyState::Status(&status(&readiness.borrow_and_update()))]);
    while readiness.changed().await.is_ok() {
        send(&[NotifyState::Status(&status(&readiness.borrow_and_update()))]);
    }
    std::future::pending().await
}

/// Names the process that is the service from now on. The service manager ignores later messages of this process.
pub(super) fn hand_over(pid: u32) {
    send(&[NotifyState::MainPid(pid)]);
}

/// Runs a reload, and reports its begin and its end. `systemctl reload` waits for the end.
pub(super) fn report_reload(reload: impl FnOnce()) {
    match NotifyState::monotonic_usec_now() {
        // systemd 253 and later ignore a reload without the time at which it began.
        Ok(began_at) => send(&[NotifyState::Reloading, began_at]),
        Err(error) => tracing::warn!(%error, "the service manager is not told about this reload"),
    }
    reload();
    send(&[NotifyState::Ready]);
}

/// Says that the process is stopping, and how long that may take, so that the service manager does not kill the
/// process earlier. `requests_max` is the longest time that the settings allow for requests and partitions.
pub(crate) fn stopping(requests_max: Duration) {
    let time = format!("EXTEND_TIMEOUT_USEC={}", (requests_max + CLOSE_TIME_MAX).as_micros());
    send(&[
        NotifyState::Stopping,
        NotifyState::Status("stopping: finishing requests in flight"),
        NotifyState::Custom(&time),
    ]);
}

fn status(readiness: &Readiness) -> String {
    match readiness {
        // A line break would end the status and begin another message.
        Readiness::NotReady { reason } => format!("not ready: {}", reason.replace(char::is_control, " ")),
        Readiness::Ready => "ready".to_owned(),
    }
}

fn send(messages: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(messages) {
        tracing::warn!(%error, "the service manager cannot be told about the state of this process");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_status_is_a_single_line() {
        let reason = "n1\nREADY=1".to_owned();
        assert_eq!(status(&Readiness::NotReady { reason }), "not ready: n1 READY=1");
        assert_eq!(status(&Readiness::Ready), "ready");
    }
}
