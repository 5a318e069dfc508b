//! `kill -9` of a node under load.

use std::collections::BTreeSet;
use std::time::Duration;

use super::shop::{ChaosCluster, Scale, is_led_by, rest_after_listing};
use super::steady::SteadyWriter;
use super::traffic::{AuditedLoad, UNTIL_STOPPED};
use crate::support::{eventually, timed};

/// Limit on the longest client request at full scale: within this time another node takes over the dead node's
/// partitions.
const TAKEOVER_MAX: Duration = Duration::from_secs(4);
/// Limit on the longest write at full scale where the dead node was only a replica. Half of a lease, so the write
/// cannot have waited for the dead node.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Where the dead node was a replica, writes continue. Where it was the primary, a replica takes over while the router
/// holds the requests. No write is lost or applied twice, no client sees an error, and the node leads its partitions
/// again in the end. The load runs until then, and for [`Scale::seconds`] at least.
///
/// Durations are printed. They are checked at full scale only, because otherwise other tests keep the machine busy.
#[test]
fn killed_node_loses_no_write_and_causes_no_client_error() {
    let scale = Scale::chosen();
    let mut cluster = ChaosCluster::start();
    let mut load = AuditedLoad::start(&cluster, "crash", scale, UNTIL_STOPPED);
    load.wait_until_sending();
    let writer = SteadyWriter::start(&cluster, |row| {
        let owners = row["owners"].as_array().expect("owners");
        owners.iter().skip(1).any(|owner| owner == "n3")
    });
    let led = led_by(&cluster, "n3");
    assert!(!led.is_empty(), "n3 leads some partitions");

    let (stats, took) = timed(|| {
        cluster.node_mut("n3").process.kill();
        eventually("others serve the partitions of n3", || {
            rest_after_listing();
            let rows = cluster.partitions(&cluster.proxy.admin);
            (!rows.is_empty() && !rows.iter().any(|row| is_led_by(row, "n3"))).then_some(())
        });
        // The node is still dead, so each of these writes was acknowledged without it.
        writer.wait_for_every_key();
        let stats = writer.stop();
        cluster.start_again("n3");
        // The planned moves back are part of this wait.
        cluster.wait_until_whole("the killed node leads again what it led");
        stats
    });
    assert_eq!(led_by(&cluster, "n3"), led, "n3 leads the same partitions as before");
    load.run_for(Duration::from_secs(u64::from(scale.seconds)).saturating_sub(took));
    let outcome = load.stop();
    outcome.is_flawless("kill -9");
    assert_eq!(stats.refused, Vec::<String>::new(), "writes where the dead node was a replica");
    eprintln!("longest write where the dead node was a replica: {:?}", stats.longest);
    if Scale::is_full() {
        assert!(stats.longest <= PAUSE_MAX, "a write waited for a dead replica: {:?}", stats.longest);
        assert!(outcome.longest() <= TAKEOVER_MAX, "the longest request: {:?}", outcome.longest());
    }
}

/// The partitions that a node leads, as the proxy sees them.
fn led_by(cluster: &ChaosCluster, id: &str) -> BTreeSet<u64> {
    let rows = cluster.partitions(&cluster.proxy.admin);
    rows.iter().filter(|row| is_led_by(row, id)).filter_map(|row| row["partition"].as_u64()).collect()
}
