//! Requests sent straight to a node, as a router with an outdated map would send them.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::Value;

use super::shop::{ChaosCluster, partition_of, rest};
use crate::support::{Answer, Client, TIMEOUT, now};

/// The router id in the request ids of this module.
const ROUTER: u128 = 0xd1;

/// A key, with the primary and the epoch of its partition at some earlier time.
#[derive(Debug, Clone)]
pub(crate) struct KeyRoute {
    pub(crate) key: String,
    /// The primary at that time.
    pub(crate) primary: String,
    pub(crate) partition: u64,
    /// The partition's epoch at that time.
    pub(crate) epoch: u64,
}

impl KeyRoute {
    /// Chooses a key in each of these partitions, up to `count` partitions. The rows give the primary and the epoch of
    /// each.
    pub(crate) fn at<'r>(rows: impl Iterator<Item = &'r Value>, name: &str, count: usize) -> Vec<Self> {
        let rows: Vec<&Value> = rows.take(count).collect();
        let mut taken = BTreeSet::new();
        let keys = (0..1_000_000).map(|number| format!("{name}-{number}"));
        let routes = keys.filter_map(|key| {
            let partition = u64::from(partition_of(&key));
            let row = rows.iter().find(|row| row["partition"] == partition)?;
            taken.insert(partition).then(|| Self {
                key,
                primary: row["owners"][0].as_str().expect("a primary").to_owned(),
                partition,
                epoch: row["epoch"].as_u64().expect("an epoch"),
            })
        });
        let routes: Vec<Self> = routes.take(rows.len()).collect();
        assert!(!routes.is_empty(), "{name}: no partition to choose keys for");
        assert_eq!(routes.len(), rows.len(), "{name}: a partition has no key");
        routes
    }

    /// Sends a request for the key to its recorded primary, under the recorded epoch. `None` when no answer came in
    /// time.
    pub(crate) fn send_to_primary(
        &self,
        client: &Client,
        cluster: &ChaosCluster,
        method: &str,
        body: &[u8],
    ) -> Option<Answer> {
        self.send_to_node(client, &cluster.node(&self.primary).url, method, body)
    }

    /// [`Self::send_to_primary`] for a node's URL.
    pub(crate) fn send_to_node(
        &self,
        client: &Client,
        node: &str,
        method: &str,
        body: &[u8],
    ) -> Option<Answer> {
        static COUNTER: AtomicU64 = AtomicU64::new(1);
        let counter = COUNTER.fetch_add(1, Ordering::Relaxed);
        let (partition, epoch) = (self.partition.to_string(), self.epoch.to_string());
        let id = format!("{ROUTER:032x};n={counter};open=1");
        let headers =
            [("ringway-partition", &*partition), ("ringway-epoch", &epoch), ("ringway-request-id", &id)];
        client.try_send(method, &format!("{node}/kv/{}", self.key), &headers, body).ok()
    }
}

/// Whether a node answered as the partition's primary. Such an answer names the epoch, whether it is a value, a missing
/// key or a condition that does not hold.
pub(crate) fn is_served(answer: &Answer) -> bool {
    !answer.header("ringway-epoch").is_empty() || (200..300).contains(&answer.status)
}

/// Fails unless each recorded primary serves a read of its key under the recorded epoch.
pub(crate) fn assert_all_served(cluster: &ChaosCluster, routes: &[KeyRoute], value: &str) {
    let client = Client::new();
    for route in routes {
        let answer = route.send_to_primary(&client, cluster, "GET", b"").expect("an answer");
        let response = (answer.status, answer.text(), answer.header("ringway-epoch").to_owned());
        assert_eq!(response, (200, value.to_owned(), route.epoch.to_string()), "{route:?}");
    }
}

/// Writes the value to every key through the proxy. Repeats each write until it is acknowledged.
pub(crate) fn write_all(cluster: &ChaosCluster, routes: &[KeyRoute], value: &str) {
    let client = Client::new();
    let deadline = now() + TIMEOUT;
    for route in routes {
        let url = format!("{}/kv/{}", cluster.proxy.url, route.key);
        let stored =
            |answer: Result<Answer, _>| answer.is_ok_and(|answer| (200..300).contains(&answer.status));
        while !stored(client.try_send("PUT", &url, &[], value.as_bytes())) {
            assert!(now() < deadline, "{route:?} could not be written through the proxy");
            rest();
        }
    }
}

/// Fails unless the proxy reads this value for every key.
pub(crate) fn assert_all_hold(cluster: &ChaosCluster, routes: &[KeyRoute], value: &str) {
    let client = Client::new();
    for route in routes {
        let answer = client.get(&format!("{}/kv/{}", cluster.proxy.url, route.key));
        assert_eq!((answer.status, answer.text()), (200, value.to_owned()), "{route:?}");
    }
}
