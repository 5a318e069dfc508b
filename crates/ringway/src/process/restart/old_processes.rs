//! The processes that hot restarts have replaced, and that still finish requests.
//!
//! Each one has a *lifeline* to the process that serves: a Unix stream that carries no bytes. A restart passes all lifelines
//! on. The end of its stream tells the serving process that the old process has ended, and tells the old process to stop.
//! A signal would not do: a process id can be reused, and a second SIGTERM cuts requests off.

use std::io::{self, ErrorKind, Read as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::bail;
use ringway_admin::api::OldProcessView;
use ringway_member::clock::wall_generation;
use ringway_proxy::edge::handover;
use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};

/// So many old processes get `edge.restart_drain_time`. Older ones are told to stop.
const LINGERING_MAX: usize = 8;
/// With so many old processes, a restart fails. Each has the memory of a proxy.
const PROCESSES_MAX: usize = 32;

/// The old processes of this proxy, the oldest first. Clones share them.
#[derive(Clone, Default)]
pub(in crate::process) struct OldProcesses(Arc<Mutex<Vec<OldProcess>>>);

struct OldProcess {
    view: OldProcessView,
    lifeline: UnixStream,
}

/// The name of a lifeline among the sockets of a restart.
pub(super) fn socket_name(pid: u32) -> String {
    format!("lifeline {pid}")
}

/// A lifeline. The first end is for the old process.
pub(super) fn new_lifeline() -> io::Result<(tokio::net::UnixStream, OwnedFd)> {
    let (own, other) = UnixStream::pair()?;
    own.set_nonblocking(true)?;
    other.set_nonblocking(true)?;
    Ok((own.try_into()?, other.into()))
}

impl OldProcesses {
    /// Takes the lifelines of these processes from the predecessor's sockets.
    pub(in crate::process) fn inherit(views: Vec<OldProcessView>) -> Self {
        let mut processes = Vec::new();
        for view in views {
            if let Some(lifeline) = handover::take(&socket_name(view.pid)).pop() {
                processes.push(OldProcess { view, lifeline: lifeline.into() });
            }
        }
        Self(Arc::new(Mutex::new(processes)))
    }

    pub(in crate::process) fn observe(&self, metrics: &Metrics) -> Result<(), RegisterError> {
        let help = "Processes that hot restarts have replaced, and that still finish requests.";
        let metric = Metric::<u64>::gauge("old_processes", help, |count| vec![Series::new(*count as f64)]);
        let processes = self.clone();
        metrics.declare([metric], move || processes.running().len() as u64)
    }

    pub(in crate::process) fn views(&self) -> Vec<OldProcessView> {
        self.running().iter().map(|process| process.view.clone()).collect()
    }

    /// The lifelines under their names, for a successor.
    pub(super) fn lifelines(&self) -> io::Result<Vec<(String, OwnedFd)>> {
        let mut lifelines = Vec::new();
        for OldProcess { view, lifeline } in self.running().iter() {
            lifelines.push((socket_name(view.pid), lifeline.try_clone()?.into()));
        }
        Ok(lifelines)
    }

    /// Fails if a restart would leave too many old processes.
    pub(super) fn check_room(&self) -> anyhow::Result<()> {
        let views = self.views();
        if views.len() < PROCESSES_MAX {
            return Ok(());
        }
        let first_end = views.iter().map(|view| view.ends_at_ms).min().unwrap_or_default();
        let seconds = first_end.saturating_sub(wall_generation()).div_ceil(1_000);
        bail!(
            "{} old processes still finish their requests; the first one ends within {seconds} s",
            views.len()
        )
    }

    /// Records that the predecessor is replaced only now. It has noted the time at which this process started.
    pub(in crate::process) fn note_takeover(&self) {
        if let Some(predecessor) = self.running().last_mut() {
            predecessor.view.replaced_at_ms = wall_generation();
        }
    }

    /// Tells all but the newest [`LINGERING_MAX`] processes to stop. Call this once this process serves.
    pub(in crate::process) fn stop_oldest(&self) {
        let mut processes = self.running();
        let count = processes.len().saturating_sub(LINGERING_MAX);
        processes[..count].iter_mut().for_each(OldProcess::stop);
    }

    /// Tells all processes to stop.
    pub(in crate::process) fn stop_all(&self) {
        self.running().iter_mut().for_each(OldProcess::stop);
    }

    /// Leaves the processes to a successor. A lifeline ends only when no process holds its other end.
    pub(in crate::process) fn hand_over(&self) {
        self.running().clear();
    }

    fn running(&self) -> MutexGuard<'_, Vec<OldProcess>> {
        let mut processes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        processes.retain(OldProcess::is_running);
        processes
    }
}

impl OldProcess {
    fn is_running(&self) -> bool {
        (&self.lifeline).read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    fn stop(&mut self) {
        // The process may just have ended.
        let _ = self.lifeline.shutdown(Shutdown::Write);
        self.view.ends_at_ms = self.view.ends_at_ms.min(wall_generation() + self.view.drain_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the old process at this end has been told to stop.
    fn is_told(mut lifeline: &UnixStream) -> bool {
        matches!(lifeline.read(&mut [0]), Ok(0))
    }

    #[test]
    fn only_the_newest_processes_linger_and_too_many_refuse_a_restart() {
        let processes = OldProcesses::default();
        let mut ends = Vec::new();
        for pid in 0..PROCESSES_MAX {
            processes.check_room().unwrap();
            let (end, lifeline) = UnixStream::pair().unwrap();
            end.set_nonblocking(true).unwrap();
            lifeline.set_nonblocking(true).unwrap();
            ends.push(end);
            let view = OldProcessView {
                pid: pid as u32,
                version: String::new(),
                replaced_at_ms: 0,
                ends_at_ms: u64::MAX,
                drain_ms: 60_000,
            };
            processes.running().push(OldProcess { view, lifeline });
            processes.stop_oldest();
            for (at, (end, view)) in ends.iter().zip(processes.views()).enumerate() {
                let must_stop = at + LINGERING_MAX <= pid;
                assert_eq!(
                    (is_told(end), view.ends_at_ms < u64::MAX),
                    (must_stop, must_stop),
                    "{at} of {pid}"
                );
            }
        }
        let refusal = processes.check_room().unwrap_err().to_string();
        assert!(refusal.starts_with("32 old processes"), "{refusal}");

        ends.remove(5);
        processes.check_room().unwrap();
        assert!(processes.views().iter().all(|view| view.pid != 5));
        processes.stop_all();
        assert!(ends.iter().all(is_told));
    }
}
