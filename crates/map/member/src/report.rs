//! Log lines for the events of the plane.

use std::time::Duration;

use ringway_control::{HeldBack, PlaneEvent};
use ringway_gossip::Stats;

/// Shortest time between two log lines about packets that cannot be decrypted. Any process can send such
/// packets in any number.
const REPORT_PERIOD: Duration = Duration::from_secs(60);

/// Logs when packets arrive that the keyring cannot decrypt. Without this log line, a member with other keys would look
/// like a member that is down.
#[derive(Debug, Default)]
pub(crate) struct KeyringWatch {
    last_reported: Unopened,
    silent_until: Duration,
}

/// Number of packets dropped since the start because of their encryption, by cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Unopened {
    unsealed: u64,
    key: u64,
    tag: u64,
}

impl KeyringWatch {
    /// Writes a log line if more packets have been dropped than the last line reported.
    pub(crate) fn log_dropped(&mut self, now: Duration, stats: &Stats) {
        if let Some(Unopened { unsealed, key, tag }) = self.unreported(now, stats) {
            tracing::warn!(
                unsealed,
                other_key = key,
                changed = tag,
                "gossip packets are dropped, as the keyring does not open them; if they come from a member of this \
                 cluster, give all members the same keys in gossip.keyring_file"
            );
        }
    }

    fn unreported(&mut self, now: Duration, stats: &Stats) -> Option<Unopened> {
        let dropped =
            Unopened { unsealed: stats.dropped_unsealed, key: stats.dropped_key, tag: stats.dropped_tag };
        if dropped == self.last_reported || now < self.silent_until {
            return None;
        }
        self.last_reported = dropped;
        self.silent_until = now + REPORT_PERIOD;
        Some(dropped)
    }
}

/// Logs an event. Events that concern only the driver are not logged.
pub(crate) fn log(event: &PlaneEvent) {
    match event {
        // No line is needed here for a fatal reason, because the supervisor logs every reason that ends a member.
        PlaneEvent::Changed | PlaneEvent::RecordsChanged | PlaneEvent::Fatal(_) => {}
        PlaneEvent::Ready => tracing::info!("the map is complete: this member may serve"),
        PlaneEvent::MemberUp { id, address, generation } => {
            tracing::info!(member = %id, %address, generation, "member up");
        }
        PlaneEvent::MemberSuspect { id } => tracing::info!(member = %id, "member suspect"),
        PlaneEvent::MemberDead { id, cause } => tracing::warn!(member = %id, ?cause, "member dead"),
        PlaneEvent::MemberLeft { id } => tracing::info!(member = %id, "member left"),
        PlaneEvent::MemberForgotten { id } => tracing::info!(member = %id, "member forgotten"),
        PlaneEvent::PathBroken(broken) => tracing::warn!(member = %broken.id, "{broken}"),
        PlaneEvent::PathMended { id } => tracing::info!(member = %id, "the path to a member works again"),
        PlaneEvent::Isolated(true) => tracing::warn!("isolated: no message arrives from any other member"),
        PlaneEvent::Isolated(false) => tracing::info!("no longer isolated"),
        PlaneEvent::Conflict { id, here, there } => {
            tracing::error!(member = %id, %here, %there, "a second process has this member's id, and must stop");
        }
        PlaneEvent::TermsDiffer { by, differences } => {
            for (setting, ours, theirs) in differences {
                tracing::error!(%by, setting, ours, theirs, "a member has other settings");
            }
        }
        PlaneEvent::JoinRefused { total } => {
            tracing::warn!(
                total,
                "a process of another cluster or with other settings wanted to join and was refused"
            );
        }
        PlaneEvent::RecordRefused { key, problem } => {
            tracing::warn!(key, %problem, "a record cannot be read and is ignored");
        }
        PlaneEvent::RecordOverLimit { key } => {
            tracing::warn!(key, "there are too many records of this kind; this one is ignored");
        }
        PlaneEvent::RecordConflict { key, version } => {
            tracing::warn!(key, version, "two different values of a record have the same version");
        }
        PlaneEvent::RecordNotSpread { key, error } => {
            tracing::error!(key, error, "gossip refused a record, which is not spread");
        }
        PlaneEvent::Formed(cluster) => tracing::info!(%cluster, "the cluster has formed"),
        PlaneEvent::BindingDiffers { node, difference } => {
            tracing::error!(%node, difference, "a node of the bootstrap list has another binding");
        }
        PlaneEvent::OtherCluster { theirs } => {
            tracing::error!(%theirs, "a member belongs to another cluster of the same name; its record is ignored");
        }
        PlaneEvent::ClaimConflict { known, other } => {
            tracing::error!(known, other, "two claims of one epoch differ: this must never happen");
        }
        PlaneEvent::ClaimHeldBack(held) => {
            let HeldBack { partition, epoch, primary, shown } = held;
            tracing::warn!(
                %partition, %epoch, %primary, %shown,
                "a claim names a primary that is not known here; the map keeps the claim before it"
            );
        }
        PlaneEvent::NoClaimHeldBack => tracing::info!("the primary of every claim is known again"),
        PlaneEvent::Ordered(order) => {
            let (weight, by) = (order.weight.map(|weight| weight.get()), &order.by);
            tracing::info!(node = %order.node, phase = %order.phase, weight, by, "a node was given an admin command");
        }
        PlaneEvent::Paused(pause) => tracing::info!(paused = pause.paused, by = pause.by, "pause of moves"),
        PlaneEvent::ReplicasOrdered(order) => {
            let (replicas, by) = (order.replicas, &order.by);
            tracing::info!(replicas, by, "the number of copies per key was set by an admin command");
        }
        PlaneEvent::ReplicasDiffer { file, cluster } => tracing::warn!(
            file,
            cluster,
            "the cluster does not use the cluster.replicas of this member's file: correct the file"
        ),
        PlaneEvent::KeyringChanged { version, keys } => {
            let keys = keys.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            tracing::info!(version, keys, "the cluster's keyring changed; the first key seals");
        }
        PlaneEvent::KeyringNotKept { version, error } => {
            tracing::error!(
                version,
                error,
                "the cluster's keyring is in use but could not be written to gossip.keyring_file: a restart would \
                 begin with the old keys, and admin commands for keys wait for this member; make the file and its \
                 directory writable for this process; the write is repeated"
            );
        }
        PlaneEvent::KeyringKept { version } => {
            tracing::info!(version, "the cluster's keyring was written to gossip.keyring_file");
        }
        PlaneEvent::EvictedReturned { id } => {
            tracing::warn!(node = %id, "an evicted node has returned; it gets no partitions until an admin command activates it");
        }
        PlaneEvent::Drained => tracing::info!("this node was drained: no claim names it any more"),
        PlaneEvent::Replaced { id } => {
            tracing::warn!(node = %id, "a node has been away for too long; its partitions are copied elsewhere");
        }
        PlaneEvent::OwnRecordReasserted { key, version } => {
            tracing::warn!(key, version, "overwriting a record of this member that another process wrote");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecryptable_packets_are_reported_at_most_once_a_minute() {
        let mut watch = KeyringWatch::default();
        let mut stats = Stats::default();
        let at = Duration::from_secs;
        assert_eq!(watch.unreported(at(0), &stats), None, "nothing was dropped");
        stats.dropped_key = 1;
        assert_eq!(watch.unreported(at(1), &stats), Some(Unopened { unsealed: 0, key: 1, tag: 0 }));
        stats.dropped_unsealed = 5;
        assert_eq!(watch.unreported(at(60), &stats), None, "the log is not flooded");
        assert_eq!(watch.unreported(at(61), &stats), Some(Unopened { unsealed: 5, key: 1, tag: 0 }));
        assert_eq!(watch.unreported(at(1_000), &stats), None, "no line without new drops");
    }
}
