//! Measures the placement and prints each result beside its target:
//!
//! ```text
//! cargo test --profile dist -p ringway-topology --test targets -- --nocapture
//! ```
//!
//! The test fails if a target is missed. Times are measured in optimised builds only.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::fmt::Write as _;
use std::hint::black_box;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use ringway_topology::ids::{Epoch, NodeId, NodeIndex, Partition, StoreId, ZoneName};
use ringway_topology::map::{Health, Map, NodeEntry, Phase};
use ringway_topology::membership::{Membership, PlacementNode, Weight};
use ringway_topology::placement::{NodeLoad, Placement, PlacementParams};
use ringway_topology::settings::{Algorithm, ClusterSettings, PartitionCount};
use ringway_topology::{Plan, ProxyRing, SnapshotCell};

const ZONES: usize = 3;
const Q: u32 = 65_536;

#[test]
fn placement_meets_its_targets_for_balance_and_moved_partitions() {
    let mut report = Report::default();
    balance(&mut report);
    movement(&mut report);
    thousand_nodes(&mut report);
    failure_spread(&mut report);
    snapshot_size(&mut report);
    determinism(&mut report);
    if !cfg!(debug_assertions) {
        times(&mut report);
    }
    println!("\n{}", report.text);
    assert!(report.missed.is_empty(), "missed: {:#?}", report.missed);
}

fn balance(report: &mut Report) {
    for (count, partitions) in [(50, Q), (100, Q), (200, Q), (64, 16_384)] {
        for (weights, limit) in [("weight 1", 1.06), ("weights 1 to 4", 1.08)] {
            let weight = |n: usize| if limit < 1.07 { 1 } else { 1 + (n / ZONES) as u32 % 4 };
            let placement = Placement::whole(params(partitions), &cluster(count, weight));
            let (copies, primaries) = peaks(&placement.loads());
            let what = format!("max/mean, N={count}, Q={partitions}, {weights}");
            report.at_most(&format!("{what}: primaries"), primaries, limit);
            report.at_most(&format!("{what}: copies"), copies, limit);
        }
    }
}

fn movement(report: &mut Report) {
    for (count, primaries_limit) in [(50, 1.05), (200, 1.25)] {
        let membership = cluster(count, |_| 1);
        let before = Placement::whole(params(Q), &membership);
        for (what, changes) in changes(&membership) {
            let plans: Vec<Plan> =
                changes.iter().map(|to| Plan::between(&before, &updated(&before, to))).collect();
            let mean = |ratio: fn(&Plan) -> f64| plans.iter().map(ratio).sum::<f64>() / plans.len() as f64;
            let what = format!("moved ÷ minimum, N={count}, {what} (mean of {})", plans.len());
            report.at_most(&format!("{what}: sets"), mean(|plan| plan.copies.ratio()), 1.03);
            report.at_most(
                &format!("{what}: primaries"),
                mean(|plan| plan.primaries.ratio()),
                primaries_limit,
            );
        }
    }
}

/// Changes of one node, each at several positions: a join, a leave, another weight. Also the loss of a zone.
fn changes(membership: &Membership) -> Vec<(&'static str, Vec<Membership>)> {
    let count = membership.nodes().len();
    let id = |n: usize| NodeId::new(&format!("node-{n}")).unwrap();
    let sample_positions = || (0..12).map(|i| i * count / 12);
    let without_zone = |zone: usize| {
        let zone = zone_name(zone);
        Membership::new(membership.nodes().iter().filter(|node| node.zone != zone).cloned())
    };
    vec![
        ("join", sample_positions().map(|n| membership.with(node(count + n, 1))).collect()),
        ("leave", sample_positions().map(|n| membership.without(&id(n))).collect()),
        ("weight 1 to 2", sample_positions().map(|n| membership.with(node(n, 2))).collect()),
        ("rack down", (0..ZONES).map(without_zone).collect()),
    ]
}

fn thousand_nodes(report: &mut Report) {
    let membership = cluster(1_000, |_| 1);
    let before = Placement::whole(params(1 << 18), &membership);
    let (copies, primaries) = peaks(&before.loads());
    report.at_most("max/mean, N=1000, Q=256k: primaries", primaries, 1.06);
    report.at_most("max/mean, N=1000, Q=256k: copies", copies, 1.06);
    for (what, changes) in changes(&membership).into_iter().take(2) {
        let ratios =
            changes.iter().step_by(3).map(|to| Plan::between(&before, &updated(&before, to)).copies.ratio());
        let ratios: Vec<f64> = ratios.collect();
        let mean = ratios.iter().sum::<f64>() / ratios.len() as f64;
        report.at_most(
            &format!("moved ÷ minimum, N=1000, Q=256k, {what} (mean of {}): sets", ratios.len()),
            mean,
            1.10,
        );
    }
}

fn failure_spread(report: &mut Report) {
    for count in [50, 100, 200] {
        let placement = Placement::whole(params(Q), &cluster(count, |_| 1));
        let loads = placement.loads();
        // For each dead node: the load that each surviving node takes over.
        let mut taken = vec![vec![0_u32; count]; count];
        for row in placement.rows() {
            taken[usize::from(row[0].0)][usize::from(row[1].0)] += 1;
        }
        let fair = f64::from(Q) / (count - 1) as f64;
        let hottest = |dead: usize| {
            let survivors = (0..count).filter(|&node| node != dead);
            survivors.map(|node| loads[node].primaries + taken[dead][node]).max().unwrap()
        };
        let worst = (0..count).map(hottest).max().unwrap();
        let what = format!("hottest survivor ÷ fair share, N={count}, worst of {count} single failures");
        report.at_most(&what, f64::from(worst) / fair, 1.10);
    }
}

fn snapshot_size(report: &mut Report) {
    let (settings, nodes, placement) = map_parts(200);
    let derived = Map::derived(settings, nodes, &placement);
    // A single claim with a different epoch makes the table store one epoch per partition.
    let claimed = derived.with_claim(Partition(7), Epoch(9), &[NodeIndex(1), NodeIndex(2), NodeIndex(3)]);
    let kib = |map: &Map| map.claims().bytes() as f64 / 1024.0;
    report.at_most("snapshot, Q=64k, 3 owners, KiB: derived", kib(&derived), 512.0);
    report.at_most("snapshot, Q=64k, 3 owners, KiB: an epoch per partition", kib(&claimed), 512.0);
}

fn determinism(report: &mut Report) {
    let membership = cluster(200, |n| 1 + n as u32 % 3);
    let full_placement = Placement::whole(params(Q), &membership);
    let mut nodes = membership.nodes().to_vec();
    let mut differing = 0;
    for round in 0..4 {
        nodes.reverse();
        nodes.rotate_left(17 + round);
        differing +=
            difference(&full_placement, &Placement::whole(params(Q), &Membership::new(nodes.clone())));
    }
    report.at_most("partitions that differ over permutations", f64::from(differing), 0.0);

    let mut differing = 0;
    let mut grown = Placement::whole(params(Q), &membership.first(190));
    for count in 191..=200 {
        grown.update(&membership.first(count));
    }
    differing += difference(&full_placement, &grown);
    grown.update(&membership.with(node(3, 7)));
    grown.update(&membership);
    differing += difference(&full_placement, &grown);
    report.at_most("partitions that differ, updated against whole", f64::from(differing), 0.0);
}

fn times(report: &mut Report) {
    let membership = cluster(200, |_| 1);
    let whole = |params| fastest(9, || drop(black_box(Placement::whole(params, &membership))));
    report.at_most("whole build, N=200, Q=64k, ms", whole(params(Q)) * 1e3, 150.0);
    let partitions = PartitionCount::new(ProxyRing::PARTITIONS_DEFAULT).unwrap();
    let nginx = PlacementParams { partitions, algorithm: Algorithm::Ring(ProxyRing::Nginx), ..params(Q) };
    report.at_most("nginx's ring, N=200, Q=1M, ms", whole(nginx) * 1e3, 50.0);

    let many = cluster(1_000, |_| 1);
    let joined = many.with(node(1_000, 1));
    let mut placement = Placement::whole(params(Q), &many);
    let mut changes = [&joined, &many].into_iter().cycle();
    let one_node = fastest(20, || placement.update(changes.next().unwrap()));
    report.at_most("one node changed, N=1000, Q=64k, ms", one_node * 1e3, 15.0);

    let (settings, nodes, placement) = map_parts(200);
    let map = Map::derived(settings, nodes, &placement);
    let keys: Vec<String> =
        (0..COPIES).map(|n| format!("user:{:010}", n * 2_654_435_761 % 10_000_000)).collect();
    let mut reader = SnapshotCell::new(map.clone()).reader();
    let hot = fastest(201, || {
        for key in &keys {
            black_box(reader.load().locate(black_box(key.as_bytes())));
        }
    });
    report.at_most("key → owners, with hash and snapshot read, hot, ns", hot * 1e9 / COPIES as f64, 10.0);
    // A changed claim makes a copy of the table. Together the copies are larger than any processor cache.
    let owners = map.owners(Partition(0));
    let copy =
        |_| SnapshotCell::new(map.with_claim(Partition(0), Epoch::DERIVED, owners.as_slice())).reader();
    let mut copies: Vec<_> = (0..COPIES).map(copy).collect();
    let cold = fastest(51, || {
        for (copy, key) in copies.iter_mut().zip(&keys) {
            black_box(copy.load().locate(black_box(key.as_bytes())));
        }
    });
    report.at_most("key → owners, with hash and snapshot read, cold, ns", cold * 1e9 / COPIES as f64, 130.0);
}

/// Number of keys, and of copies of the map.
const COPIES: u64 = 512;

/// The seconds of the fastest run, because other work of the machine can only make a run slower.
#[expect(clippy::disallowed_methods, reason = "measures elapsed time, which decides nothing")]
fn fastest(runs: usize, mut work: impl FnMut()) -> f64 {
    let timed = |_| {
        let start = Instant::now();
        work();
        start.elapsed().as_secs_f64()
    };
    (0..runs).map(timed).fold(f64::INFINITY, f64::min)
}

#[derive(Default)]
struct Report {
    text: String,
    missed: Vec<String>,
}

impl Report {
    fn at_most(&mut self, what: &str, measured: f64, target: f64) {
        let verdict = if measured <= target { "ok" } else { "MISSED" };
        let _ = writeln!(self.text, "{what:<82} {measured:>9.3}  ≤ {target:<6} {verdict}");
        if measured > target {
            self.missed.push(format!("{what}: {measured} > {target}"));
        }
    }
}

/// The highest ratio of load to fair share, for copies and for primaries.
fn peaks(loads: &[NodeLoad]) -> (f64, f64) {
    let peak = |load_count: fn(&NodeLoad) -> u32, fair: fn(&NodeLoad) -> u64| {
        loads.iter().map(|load| f64::from(load_count(load)) * 1e6 / fair(load) as f64).fold(0.0, f64::max)
    };
    (peak(|l| l.copies, |l| l.copies_fair_millionths), peak(|l| l.primaries, |l| l.primaries_fair_millionths))
}

fn difference(one: &Placement, other: &Placement) -> u32 {
    one.rows().zip(other.rows()).filter(|(a, b)| a != b).count() as u32
}

fn updated(placement: &Placement, membership: &Membership) -> Placement {
    let mut placement = placement.clone();
    placement.update(membership);
    placement
}

fn params(partitions: u32) -> PlacementParams {
    PlacementParams {
        partitions: PartitionCount::new(partitions).unwrap(),
        replicas: 3,
        epsilon_ppm: 50_000,
        algorithm: Algorithm::Balanced,
    }
}

fn cluster(count: usize, weight: impl Fn(usize) -> u32) -> Membership {
    Membership::new((0..count).map(|n| node(n, weight(n))))
}

fn node(n: usize, weight: u32) -> PlacementNode {
    PlacementNode {
        id: NodeId::new(&format!("node-{n}")).unwrap(),
        zone: zone_name(n % ZONES),
        weight: Weight::new(weight).unwrap(),
    }
}

fn zone_name(zone: usize) -> ZoneName {
    ZoneName::new(&format!("zone-{zone}")).unwrap()
}

fn map_parts(count: usize) -> (Arc<ClusterSettings>, Vec<NodeEntry>, Placement) {
    let settings = ClusterSettings::new("shop".parse().unwrap(), PartitionCount::new(Q).unwrap());
    let settings = ClusterSettings { replicas: 3, ..settings };
    let membership = cluster(count, |_| 1);
    let entry = |node: &PlacementNode| NodeEntry {
        id: node.id.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
        store: StoreId(1),
        data: SocketAddr::from(([127, 0, 0, 1], 8080)),
        peer: None,
        phase: Phase::Active,
        health: Health::Alive,
        multiplexes: false,
    };
    let nodes = membership.nodes().iter().map(entry).collect();
    let placement = Placement::whole(PlacementParams::from(&settings), &membership);
    (Arc::new(settings), nodes, placement)
}
