//! The options of worlds with control planes.

use std::time::Duration;

use ringway_gossip::Config;
use ringway_ownership::Timing;
use ringway_topology::{ClusterSettings, Ownership, PartitionCount};

use super::{ClusterSizes, ROUTERS, ms};
use crate::explorer::ExploreOptions;
use crate::network::NetworkConditions;
use crate::node::NodeOptions;
use crate::plane::ClusterOptions;
use crate::rng::Rng;
use crate::router::RouterTimeouts;
use crate::world::WorldOptions;

/// Draws the options of a cluster with random faults.
pub(super) fn draw_options(
    rng: &mut Rng,
    founders: usize,
    nodes: usize,
    span: ClusterSizes,
    options: ExploreOptions,
) -> WorldOptions {
    let partitions = [16, 32][rng.below(2)];
    let replicas = span.replicas[rng.below(span.replicas.len())];
    let weather = draw_conditions(rng);
    let disk_delay_max = ms([2, 20][rng.below(2)]);
    let operation_gap_max = ms([40, 200][rng.below(2)]);
    let import_delay_max = ms([20, 500][rng.below(2)]);
    let import_failure_ppm = [0, 100_000][rng.below(2)];
    let replace_after = Duration::from_secs([15, 40][rng.below(2)]);
    WorldOptions {
        conditions: weather,
        disk_delay_max,
        operation_gap_max,
        import_delay_max,
        import_failure_ppm,
        ..world_options(options, (founders, nodes), partitions, replicas, replace_after)
    }
}

/// The options of a world with control planes. Options that the arguments do not determine get short delays and no
/// faults.
pub(super) fn world_options(
    options: ExploreOptions,
    (founders, nodes): (usize, usize),
    partitions: u32,
    replicas: usize,
    replace_after: Duration,
) -> WorldOptions {
    #[expect(clippy::expect_used, reason = "the name is valid, and all callers pass a power of two")]
    let (name, count) =
        ("sim".parse().expect("a name"), PartitionCount::new(partitions).expect("a power of two"));
    let settings = ClusterSettings::new(name, count);
    let settings = ClusterSettings { replicas: replicas as u8, ownership: Ownership::Claimed, ..settings };
    let (gossip, search) = (Config::default(), options.search);
    WorldOptions {
        seed: options.seed,
        nodes,
        routers: ROUTERS,
        partitions,
        replicas,
        node: NodeOptions { timing: Timing::default() },
        drift_ppm: Timing::default().drift_ppm,
        conditions: NetworkConditions::fair(ms(1)),
        disk_delay_max: ms(5),
        operation_gap_max: ms(20),
        keys: 2,
        timeouts: RouterTimeouts { attempt: ms(500), pause_max: ms(50), client: Duration::from_secs(10) },
        gossip_gap_max: Duration::ZERO,
        import_delay_max: ms(20),
        import_failure_ppm: 0,
        timer_late_max: ms(1),
        cluster: Some(ClusterOptions { settings, founders, replace_after, gossip, search }),
        inbox_max: usize::MAX,
        trace: options.trace,
        digest: options.digest,
    }
}

pub(super) fn draw_conditions(rng: &mut Rng) -> NetworkConditions {
    NetworkConditions {
        loss_ppm: [0, 5_000, 50_000][rng.below(3)],
        double_ppm: [0, 20_000][rng.below(2)],
        late_ppm: [0, 20_000][rng.below(2)],
        delay_max: ms([2, 20][rng.below(2)]),
        late_max: ms([200, 2_000][rng.below(2)]),
    }
}
