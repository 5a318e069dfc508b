//! The plan against simulated clusters in which partitions move, and nodes die and stall.

use ringway_base::Rng;

use super::*;

const SEEDS: u64 = 500;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time after which a request to a stalled node fails.
const STALL: Duration = Duration::from_secs(30);
const NODES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeState {
    Up,
    Dead,
    Stalled,
}

/// A cluster in claimed ownership, and a backup of it.
struct Simulation {
    rng: Rng,
    now: Duration,
    plan: BackupPlan,
    nodes: [NodeState; NODES],
    primaries: Vec<usize>,
    /// The map of the first member that the backup asks, if that member is cut off.
    frozen_map: Option<Vec<usize>>,
    faults_left: u64,
    /// A partition that no node ever serves.
    lost: Option<u32>,
    /// How often each partition was written to the output.
    written: Vec<u32>,
    last_arrival: Duration,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let count = 1 << rng.below(8);
        let primaries: Vec<usize> = (0..count).map(|_| rng.index(NODES)).collect();
        let is_cut_off = rng.below(4) == 0;
        Self {
            now: Duration::ZERO,
            plan: BackupPlan::new(count, Ownership::Claimed, TIMEOUT),
            nodes: [NodeState::Up; NODES],
            frozen_map: is_cut_off.then(|| primaries.clone()),
            primaries,
            faults_left: rng.below(12),
            lost: None,
            written: vec![0; count as usize],
            last_arrival: Duration::ZERO,
            rng,
        }
    }

    /// Runs the backup, and returns its last step.
    fn run(&mut self) -> Step {
        for _ in 0..10_000 {
            match self.plan.next(self.now) {
                Step::Locate => self.locate(),
                Step::LocateElsewhere { pause } => {
                    self.now += pause;
                    self.frozen_map = None;
                    self.fail_over();
                    self.locate();
                }
                Step::Read(read) => self.read(&read),
                last => return last,
            }
        }
        panic!("the backup does not end");
    }

    fn locate(&mut self) {
        let map = self.frozen_map.as_ref().unwrap_or(&self.primaries);
        self.plan.locate((0..).zip(map.iter().map(usize::to_string)));
    }

    fn read(&mut self, read: &NodeRead) {
        let node: usize = read.node.parse().unwrap();
        for &partition in &read.partitions {
            assert_eq!(self.written[partition as usize], 0, "partition {partition} is requested again");
            self.maybe_cause_fault();
            if self.nodes[node] == NodeState::Stalled {
                self.now += STALL;
            }
            if self.nodes[node] != NodeState::Up {
                self.plan.record_failure(&read.node);
                return;
            }
            if self.primaries[partition as usize] == node && self.lost != Some(partition) {
                // A whole backup takes much longer than the timeout.
                self.now += Duration::from_secs(self.rng.below(20));
                self.written[partition as usize] += 1;
                self.last_arrival = self.now;
                self.plan.record_arrival(partition);
            }
        }
    }

    /// Node 0 stays up, so that it can take partitions over.
    fn maybe_cause_fault(&mut self) {
        if self.faults_left == 0 || self.rng.below(8) != 0 {
            return;
        }
        self.faults_left -= 1;
        let node = 1 + self.rng.index(NODES - 1);
        match self.rng.below(3) {
            0 => self.nodes[node] = NodeState::Dead,
            1 => self.nodes[node] = NodeState::Stalled,
            _ if self.nodes[node] == NodeState::Up => {
                for primary in &mut self.primaries {
                    if self.rng.below(3) == 0 {
                        *primary = node;
                    }
                }
            }
            _ => self.nodes[node] = NodeState::Up,
        }
    }

    fn fail_over(&mut self) {
        for primary in &mut self.primaries {
            if self.nodes[*primary] != NodeState::Up {
                *primary = 0;
            }
        }
        // Faults that never end would rightly make the backup give up.
        if self.now > self.last_arrival + STALL {
            self.faults_left = 0;
        }
    }
}

#[test]
fn backup_has_each_partition_once_despite_moves_deaths_and_stalls() {
    for seed in 0..SEEDS {
        let mut simulation = Simulation::new(seed);
        assert_eq!(simulation.run(), Step::Finish, "seed {seed}");
        assert!(simulation.written.iter().all(|count| *count == 1), "seed {seed}: {:?}", simulation.written);
    }
}

#[test]
fn backup_gives_up_after_the_timeout_and_lacks_only_the_partition_that_is_not_served() {
    for seed in 0..SEEDS {
        let mut simulation = Simulation::new(seed);
        let lost = simulation.rng.index(simulation.written.len()) as u32;
        simulation.lost = Some(lost);
        assert_eq!(simulation.run(), Step::GiveUp(GiveUpReason::Stuck), "seed {seed}");
        assert_eq!(*simulation.plan.missing(), BTreeSet::from([lost]), "seed {seed}");
        let waited = simulation.now - simulation.last_arrival;
        assert!(waited >= TIMEOUT && waited <= TIMEOUT + STALL * 10, "seed {seed}: {waited:?}");
    }
}

#[test]
fn node_that_has_failed_gets_no_further_request_in_the_round() {
    let count = 4 * BACKUP_PARTITIONS_MAX as u32;
    let mut plan = BackupPlan::new(count, Ownership::Claimed, TIMEOUT);
    assert_eq!(plan.next(Duration::ZERO), Step::Locate);
    plan.locate((0..count).map(|partition| (partition, format!("n{}", partition % 2))));
    let mut requests = Vec::new();
    while let Step::Read(read) = plan.next(Duration::ZERO) {
        requests.push(format!("{} {}", read.node, read.partitions.len()));
        plan.record_failure("n0");
    }
    assert_eq!(requests, ["n0 4096", "n1 4096", "n1 4096"]);
}

#[test]
fn derived_backup_gives_up_if_a_missing_partition_gets_another_owner() {
    let after_move_of = |moved: u32| {
        let mut plan = BackupPlan::new(2, Ownership::Derived, TIMEOUT);
        plan.locate([(0, "n1".to_owned()), (1, "n1".to_owned())]);
        assert!(matches!(plan.next(Duration::ZERO), Step::Read(_)));
        plan.record_arrival(0);
        plan.locate([(moved, "n2".to_owned()), (1 - moved, "n1".to_owned())]);
        plan.next(Duration::ZERO)
    };
    assert_eq!(after_move_of(0), Step::Read(NodeRead { node: "n1".to_owned(), partitions: vec![1] }));
    let reason = GiveUpReason::MovedWithoutData { partition: 1, from: "n1".to_owned(), to: "n2".to_owned() };
    assert_eq!(after_move_of(1), Step::GiveUp(reason));
}
