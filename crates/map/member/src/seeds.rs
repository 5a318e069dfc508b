//! Resolves the names of the seeds whenever the plane asks for their addresses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::bind::canonical;
use crate::lookup::lookup;
use crate::stats::Counters;

/// Largest number of addresses used per attempt, because a name may resolve to many.
const ADDRESSES_MAX: usize = 64;

/// Sends the seeds' addresses to `addresses_tx` each time that the plane raises the number of requested `lookups`.
/// Names are resolved every time, because the machines behind them change. Requests that arrive during a lookup lead to
/// only one more lookup.
pub(crate) async fn resolve_on_request(
    seeds: Vec<String>,
    mut lookups: watch::Receiver<u64>,
    addresses_tx: mpsc::Sender<Vec<SocketAddr>>,
    counters: Arc<Counters>,
) {
    let mut failing: Vec<bool> = vec![false; seeds.len()];
    // Both channels close when the driver ends, which also ends this task.
    while lookups.changed().await.is_ok() {
        let mut addresses = Vec::new();
        for ((seed, is_failing), found) in seeds.iter().zip(&mut failing).zip(begin_lookups(&seeds)) {
            match found.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(found) => {
                    addresses.extend(found.into_iter().map(canonical));
                    *is_failing = false;
                }
                Err(error) => {
                    counters.seed_lookups_failed.add_one();
                    // Log only the first of several consecutive failures; the counter shows the others.
                    if !std::mem::replace(is_failing, true) {
                        tracing::warn!(seed, %error, "cannot resolve a seed; it is tried again");
                    }
                }
            }
        }
        addresses.truncate(ADDRESSES_MAX);
        if !addresses.is_empty() {
            counters.seed_joins.add_one();
            if addresses_tx.send(addresses).await.is_err() {
                return;
            }
        }
    }
}

/// Resolves every seed once, to choose the address to advertise. Seeds that do not resolve are skipped.
pub(crate) async fn resolve_once(seeds: &[String]) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for found in begin_lookups(seeds) {
        addresses.extend(found.await.ok().and_then(Result::ok).into_iter().flatten().map(canonical));
    }
    addresses
}

/// Looks up all seeds at the same time, because a lookup can take long while a DNS server is down.
fn begin_lookups(seeds: &[String]) -> Vec<JoinHandle<io::Result<Vec<SocketAddr>>>> {
    seeds.iter().map(|seed| tokio::spawn(lookup(seed.clone()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn seed_names_are_resolved_exactly_once_per_request_of_the_control_plane() {
        let (lookups_tx, lookups) = watch::channel(0);
        let (addresses_tx, mut addresses) = mpsc::channel(1);
        let counters = Arc::new(Counters::default());
        let seeds = vec!["127.0.0.1:7946".to_owned(), "no port".to_owned()];
        let task = tokio::spawn(resolve_on_request(seeds, lookups, addresses_tx, Arc::clone(&counters)));
        for times in 1..=3 {
            lookups_tx.send_modify(|count| *count += 1);
            assert_eq!(addresses.recv().await, Some(vec!["127.0.0.1:7946".parse().unwrap()]));
            assert_eq!(
                (counters.snapshot().seed_joins, counters.snapshot().seed_lookups_failed),
                (times, times)
            );
        }
        tokio::task::yield_now().await;
        assert!(addresses.try_recv().is_err(), "no lookup without a request");
        drop(lookups_tx);
        task.await.unwrap();
    }
}
