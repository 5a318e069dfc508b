//! Writes the events of backends to the log.

use ringway_control::backends::{BackendEvent, UnusableEntry};

/// Logs an entry that has become unusable.
pub(crate) fn log_unusable(UnusableEntry { problem, keeps_previous, .. }: &UnusableEntry) {
    if *keeps_previous {
        tracing::warn!(problem, "an entry of the list is unusable; its last valid form stays in use");
    } else {
        tracing::warn!(problem, "an entry of the list is unusable, and is left out");
    }
}

/// Logs an event.
pub(crate) fn log(event: &BackendEvent) {
    match event {
        BackendEvent::Ready => tracing::info!("the list of backends was read: this process may serve"),
        BackendEvent::Added { id, address } => tracing::info!(backend = %id, %address, "backend listed"),
        BackendEvent::Changed { id, address } => {
            tracing::info!(backend = %id, %address, "backend listed with other settings");
        }
        BackendEvent::Missing { id, keeps_keys_for } => {
            tracing::warn!(backend = %id, ?keeps_keys_for, "backend missing from the list; it keeps its keys for a while");
        }
        BackendEvent::Returned { id, address } => {
            tracing::info!(backend = %id, %address, "backend listed again")
        }
        BackendEvent::Removed { id } => {
            tracing::info!(backend = %id, "backend removed; its keys go to the others")
        }
        BackendEvent::Unreadable { problem } => {
            tracing::warn!(problem, "the list of backends cannot be used; the last one stays in use");
        }
        BackendEvent::ReadAgain => tracing::info!("the list of backends can be used again"),
        BackendEvent::SourceReplaced { source } => {
            tracing::info!(source, "the list of another source is in use");
        }
        BackendEvent::ChangePending(change) => tracing::warn!(digest = change.digest, "{change}"),
        BackendEvent::Stopped { id, reason } => {
            tracing::info!(backend = %id, reason, "backend stopped; it keeps its keys")
        }
        BackendEvent::Up { id } => tracing::info!(backend = %id, "backend up: its health checks succeed"),
        BackendEvent::Down { id, problem } => {
            tracing::warn!(backend = %id, problem, "backend down: its health checks fail");
        }
    }
}
