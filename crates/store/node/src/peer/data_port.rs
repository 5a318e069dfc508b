//! Detects that a firewall blocks a node's data port alone.
//!
//! Such a node keeps its leases, but gets no requests. So each node tries to connect to the data ports of some nodes that
//! send it messages, and tells them the result in its responses. A node whose port most of the others cannot reach hands
//! over its partitions.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use ringway_member::clock::Clock;
use ringway_topology::{Owner, SnapshotCell};
use tokio::net::TcpStream;

/// The field of a response to messages that says whether the receiver can connect to the sender's data port.
const DATA_PORT: HeaderName = HeaderName::from_static("ringway-data-port");
const REACHABLE: HeaderValue = HeaderValue::from_static("reachable");
const UNREACHABLE: HeaderValue = HeaderValue::from_static("unreachable");

/// The maximum number of nodes that a node checks. In a large cluster others check the rest.
const CHECKED_MAX: usize = 8;
/// Pause between the beginnings of two checks of a port.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Longest time to open a connection. A network that loses one packet in twenty seldom needs as long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A result counts for this long. A node that has sent no messages for as long is forgotten.
const RESULT_TIME: Duration = Duration::from_secs(5);

/// The checks of other nodes' data ports.
#[derive(Debug, Clone)]
pub(crate) struct DataPortChecks {
    snapshot: SnapshotCell,
    checks: Arc<Mutex<BTreeMap<Owner, PortCheck>>>,
}

#[derive(Debug, Clone, Copy)]
struct PortCheck {
    started_at: Duration,
    /// The last result, if there is one.
    result: Option<PortResult>,
}

#[derive(Debug, Clone, Copy)]
struct PortResult {
    ip: IpAddr,
    reached: Option<Reached>,
}

/// A data port that takes connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reached {
    /// The port of another node on this machine. Firewalls seldom block such connections.
    OnThisMachine,
    Elsewhere,
}

impl DataPortChecks {
    pub(crate) fn new(snapshot: SnapshotCell) -> Self {
        Self { snapshot, checks: Arc::default() }
    }

    /// Checks the data port of a node that has sent messages, unless its last check is recent. Returns at once.
    pub(crate) fn check(&self, owner: &Owner) {
        let map = self.snapshot.load();
        let node = map.node_by_id(&owner.node).filter(|(_, node)| node.store == owner.store);
        let Some(addr) = node.map(|(_, node)| node.data) else { return };
        if self.begin(owner, Clock::now()) {
            let (this, owner) = (self.clone(), owner.clone());
            tokio::spawn(async move {
                let reached = connect(addr).await;
                if let Some(check) = this.lock().get_mut(&owner) {
                    check.result = Some(PortResult { ip: addr.ip(), reached });
                }
            });
        }
    }

    /// Whether a check should start.
    fn begin(&self, owner: &Owner, now: Duration) -> bool {
        let mut checks = self.lock();
        checks.retain(|_, check| now < check.started_at + RESULT_TIME);
        let is_full = checks.len() >= CHECKED_MAX;
        match checks.get_mut(owner) {
            Some(check) if now < check.started_at + CHECK_PAUSE => false,
            Some(check) => {
                check.started_at = now;
                true
            }
            None if is_full => false,
            None => {
                checks.insert(owner.clone(), PortCheck { started_at: now, result: None });
                true
            }
        }
    }

    /// Adds the result for a node to a response. An unreachable port is reported only if this node reaches another one on
    /// the same machine, or elsewhere than here: otherwise perhaps only routers may connect to data ports.
    pub(crate) fn add_result(&self, owner: &Owner, headers: &mut HeaderMap) {
        let checks = self.lock();
        let Some(PortResult { ip, reached }) = checks.get(owner).and_then(|check| check.result) else {
            return;
        };
        let is_comparable = |other: PortResult| match other.reached {
            Some(Reached::Elsewhere) => true,
            Some(Reached::OnThisMachine) => other.ip == ip,
            None => false,
        };
        if reached.is_some() {
            headers.insert(DATA_PORT, REACHABLE);
        } else if checks.values().filter_map(|check| check.result).any(is_comparable) {
            headers.insert(DATA_PORT, UNREACHABLE);
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<Owner, PortCheck>> {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn connect(addr: SocketAddr) -> Option<Reached> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await.ok()?.ok()?;
    // The kernel connects to an address of this machine from the same address.
    let is_here = stream.local_addr().is_ok_and(|local| local.ip() == addr.ip());
    Some(if is_here { Reached::OnThisMachine } else { Reached::Elsewhere })
}

/// What other nodes say about this node's data port.
#[derive(Debug, Default)]
pub(crate) struct DataPortReports(Mutex<BTreeMap<Owner, (Duration, bool)>>);

impl DataPortReports {
    /// Reads the result in a peer's response. A peer that has not checked the port sends none.
    pub(crate) fn read(&self, from: &Owner, headers: &HeaderMap, now: Duration) {
        if let Some(result) = headers.get(DATA_PORT) {
            let mut reports = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            reports.retain(|_, (at, _)| now < *at + RESULT_TIME);
            reports.insert(from.clone(), (now, result == REACHABLE));
        }
    }

    /// Whether most of the nodes that have checked the port could not connect to it.
    pub(crate) fn is_blocked(&self, now: Duration) -> bool {
        let reports = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = || reports.values().filter(|(at, _)| now < *at + RESULT_TIME);
        let reachable_count = recent().filter(|(_, is_reachable)| *is_reachable).count();
        recent().count() > 2 * reachable_count
    }
}

#[cfg(test)]
mod tests {
    use ringway_topology::{ClusterSettings, Map, NodeId, PartitionCount, StoreId};

    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    fn owner(n: usize) -> Owner {
        Owner { node: NodeId::new(&format!("n{n}")).unwrap(), store: StoreId(n as u128) }
    }

    fn checks() -> DataPortChecks {
        let settings = ClusterSettings::new("shop".parse().unwrap(), PartitionCount::new(16).unwrap());
        DataPortChecks::new(SnapshotCell::new(Map::empty(Arc::new(settings))))
    }

    fn response(result: HeaderValue) -> HeaderMap {
        HeaderMap::from_iter([(DATA_PORT, result)])
    }

    #[test]
    fn data_port_counts_as_blocked_if_most_peers_cannot_connect() {
        let reports = DataPortReports::default();
        assert!(!reports.is_blocked(S(10)));
        reports.read(&owner(2), &response(UNREACHABLE), S(10));
        reports.read(&owner(3), &HeaderMap::new(), S(10));
        assert!(reports.is_blocked(S(10)), "a node without a result has no vote");
        reports.read(&owner(3), &response(REACHABLE), S(10));
        assert!(!reports.is_blocked(S(10)), "one of two");
        reports.read(&owner(4), &response(UNREACHABLE), S(12));
        assert!(reports.is_blocked(S(12)), "two of three");
        assert!(!reports.is_blocked(S(12) + RESULT_TIME), "reports get old");
    }

    #[test]
    fn data_port_of_a_peer_is_reported_blocked_only_if_other_ports_are_reachable() {
        let checks = checks();
        let result = |n: usize| {
            let mut headers = HeaderMap::new();
            checks.add_result(&owner(n), &mut headers);
            headers.remove(DATA_PORT)
        };
        let set = |n: usize, machine: u8, reached: Option<Reached>| {
            assert!(checks.begin(&owner(n), S(10)));
            let result = PortResult { ip: [10, 0, 0, machine].into(), reached };
            checks.lock().get_mut(&owner(n)).unwrap().result = Some(result);
        };
        set(1, 7, None);
        set(2, 8, None);
        assert_eq!((result(1), result(2)), (None, None));
        set(3, 8, Some(Reached::OnThisMachine));
        let expected = (None, Some(UNREACHABLE), Some(REACHABLE), None);
        assert_eq!(
            (result(1), result(2), result(3), result(4)),
            expected,
            "a firewall may protect machine 7"
        );
        set(5, 9, Some(Reached::Elsewhere));
        assert_eq!(result(1), Some(UNREACHABLE));
    }

    #[tokio::test]
    async fn data_port_reached_on_the_same_machine_is_reported_as_local() {
        let listener =
            tokio::net::TcpListener::bind(("127.0.0.1", ringway_testkit::ports::free_port())).await.unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(connect(address).await, Some(Reached::OnThisMachine));
        drop(listener);
        assert_eq!(connect(address).await, None);
    }

    #[test]
    fn data_port_checks_are_limited_in_number_and_rate() {
        let checks = checks();
        let started = |at: Duration| (0..20).filter(|n| checks.begin(&owner(*n), at)).count();
        assert_eq!((started(S(10)), started(S(10)), started(S(11))), (CHECKED_MAX, 0, CHECKED_MAX));
    }
}
