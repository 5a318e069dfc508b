//! Generated clusters, second by second. All CPU times are in thousandths of a core.

use ringway_base::Rng;

use super::*;

const SEEDS: u64 = 300;

struct Cluster {
    rng: Rng,
    limits: Vec<u32>,
    /// The need of each node as a replica, and for the partitions that it leads when all nodes are healthy.
    replica_need: u32,
    primary_needs: Vec<u32>,
    watches: Vec<Weakness>,
    has_handed_over: Vec<bool>,
    /// How often a node has handed over, or has taken its partitions back.
    moves: u32,
}

impl Cluster {
    /// Equal nodes with equal shares, whose limits are three times their need.
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = 3 + rng.below(6) as usize;
        let primary_need = 100 + rng.below(2_000) as u32;
        // Reads cost a replica nothing, and writes cost it most of what they cost the primary.
        let replica_need = rng.below(2 * u64::from(primary_need)) as u32;
        Self {
            rng,
            limits: vec![3 * (primary_need + replica_need); nodes],
            replica_need,
            primary_needs: vec![primary_need; nodes],
            watches: (0..nodes).map(|_| Weakness::default()).collect(),
            has_handed_over: vec![false; nodes],
            moves: 0,
        }
    }

    /// A cluster whose first node gets 30 to 80 % of its need.
    fn with_weak_node(seed: u64) -> Self {
        let mut cluster = Self::new(seed);
        cluster.limits[0] = cluster.need(0) * (30 + cluster.rng.below(51) as u32) / 100;
        cluster
    }

    fn need(&self, node: usize) -> u32 {
        if self.has_handed_over[node] {
            return self.replica_need;
        }
        let nodes = self.primary_needs.iter().zip(&self.has_handed_over);
        let handed_over: u32 =
            nodes.filter(|(_, has_handed_over)| **has_handed_over).map(|(need, _)| need).sum();
        let primaries =
            self.has_handed_over.iter().filter(|has_handed_over| !**has_handed_over).count() as u32;
        self.replica_need + self.primary_needs[node] + handed_over / primaries
    }

    /// The load varies by a tenth from second to second.
    fn measure(&mut self, node: usize) -> CpuUse {
        let need = self.need(node) * (90 + self.rng.below(21) as u32) / 100;
        let limit = self.limits[node];
        let wait_percent = if need > limit { 60 + self.rng.below(40) } else { self.rng.below(15) };
        CpuUse { millicores: need.min(limit), wait_percent: wait_percent as u8 }
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds {
            let uses: Vec<_> = (0..self.limits.len()).map(|node| self.measure(node)).collect();
            for (node, watch) in self.watches.iter_mut().enumerate() {
                let mut others = uses.clone();
                let own = others.remove(node);
                let has_handed_over = watch.check(own, &others, false);
                self.moves += u32::from(has_handed_over != self.has_handed_over[node]);
                self.has_handed_over[node] = has_handed_over;
            }
        }
    }

    fn scale_load(&mut self, percent: u32) {
        self.replica_need = self.replica_need * percent / 100;
        for need in &mut self.primary_needs {
            *need = *need * percent / 100;
        }
    }
}

#[test]
fn weak_node_hands_over_and_no_primary_moves_back_under_the_same_load() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::with_weak_node(seed);
        cluster.run(15);
        assert!(cluster.has_handed_over[0], "seed {seed}");
        cluster.run(300);
        assert_eq!(cluster.moves, 1, "seed {seed}");
    }
}

#[test]
fn weak_node_leads_again_when_the_load_has_fallen() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::with_weak_node(seed);
        cluster.run(15);
        cluster.scale_load(20);
        cluster.run(120);
        assert_eq!((cluster.moves, cluster.has_handed_over[0]), (2, false), "seed {seed}");
    }
}

#[test]
fn weak_node_leads_again_by_its_next_trial_when_its_limit_has_gone() {
    for seed in 0..SEEDS / 10 {
        let mut cluster = Cluster::with_weak_node(seed);
        cluster.run(15);
        cluster.limits[0] = cluster.limits[1];
        cluster.run(TRIAL_CHECKS + 60);
        assert_eq!((cluster.moves, cluster.has_handed_over[0]), (2, false), "seed {seed}");
    }
}

#[test]
fn no_primary_moves_if_all_nodes_are_overloaded_or_nearly_so() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed);
        let percent = 250 + cluster.rng.below(200) as u32;
        cluster.scale_load(percent);
        cluster.run(120);
        assert_eq!(cluster.moves, 0, "seed {seed}");
    }
}

#[test]
fn no_primary_moves_for_a_hot_partition() {
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed);
        cluster.primary_needs[0] += cluster.rng.below(3 * u64::from(cluster.limits[0])) as u32;
        cluster.run(120);
        assert_eq!(cluster.moves, 0, "seed {seed}");
    }
}

#[test]
fn node_that_takes_part_in_moves_is_not_weak() {
    let own = CpuUse { millicores: 100, wait_percent: 90 };
    let others = [CpuUse { millicores: 300, wait_percent: 5 }; 2];
    let mut weakness = Weakness::default();
    assert!((0..100).all(|check| !weakness.check(own, &others, check % 3 == 0)));
}
