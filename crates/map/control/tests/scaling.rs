//! Where the keys are while an autoscaler lets a pool grow, halve, go to zero and return under new names. A seed drives the
//! shipped plane, ramp and order of candidates. `RINGWAY_SEEDS=17..18` chooses the seeds.
#![cfg(test)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_base::Rng;
use ringway_choice::HealthView;
use ringway_choice::candidates::PoolOrder;
use ringway_choice::ramp::{MOVE_SPREAD, Ramp};
use ringway_choice::room::delay;
use ringway_control::backends::{Backend, BackendPlane, BackendPlaneOptions, CheckRules, Observation};
use ringway_reason::failure::BackendError;
use ringway_topology::{
    ClusterSettings, Map, Membership, NodeIndex, Partition, PartitionCount, Phase, Placement, Weight,
};

const TICK: Duration = Duration::from_secs(1);
const SLOW_START: Duration = Duration::from_secs(6);
/// With this tolerance, no backend reaches the bound of its load.
const UNBOUNDED_PPM: u32 = 100_000_000;

/// The port of a backend, which also names it.
type Pod = u16;

#[test]
fn autoscaler_moves_only_the_keys_that_it_must() {
    let (mut moves, mut extra) = (0, 0);
    for seed in seeds() {
        let mut pool = Pool::of_seed(seed);
        for _ in 0..4 {
            match pool.rng.below(5) {
                0 => pool.go_to_zero_and_return(),
                _ if pool.pods.len() > 8 => pool.halve(),
                1 => pool.halve(),
                _ => pool.grow(),
            }
        }
        if pool.places.len() > 1_000 {
            (moves, extra) = (moves + pool.moves, extra + pool.extra_moves);
        }
    }
    println!(
        "seeds {:?}; with the default placement, the bound of the load has caused {extra} of {moves} moves",
        seeds()
    );
}

#[test]
fn under_random_changes_each_key_has_a_backend_and_a_warming_moves_it_once() {
    for seed in seeds() {
        let mut pool = Pool::new(seed, 64, SLOW_START);
        let mut taken = BTreeSet::new();
        for _ in 0..20 {
            let pod = *pool.pods.keys().nth(pool.rng.index(pool.pods.len())).unwrap();
            taken.retain(|(_, by)| *by != pod);
            match pool.rng.below(6) {
                0 => _ = pool.add(true),
                1 => pool.pods.get_mut(&pod).unwrap().drain ^= true,
                2 => pool.ramp.record_refusal(pool.now, &pool.pods[&pod].id),
                3 => _ = pool.ready.remove(&pod),
                _ => _ = pool.ready.insert(pod),
            }
            pool.publish();
            pool.tick();
            let warming = pool.warming();
            assert!(2 * pool.weight(&warming) <= pool.weight(&pool.serving()), "seed {seed}: too many warm");
            for Move { key, to, .. } in pool.tick() {
                assert!(
                    pool.is_bounded() || (warming.contains(&to) && taken.insert((key, to))),
                    "seed {seed}: key {key} moves to {to}"
                );
            }
        }
        pool.settle();
    }
}

#[test]
fn each_backend_has_its_own_clock_which_a_longer_setting_does_not_turn_back() {
    let mut pool = Pool::new(0, 256, SLOW_START);
    (0..10).for_each(|_| _ = pool.add(true));
    pool.publish();
    pool.settle();
    let mut joins = BTreeMap::new();
    for tick in 0..10 {
        if [0, 3].contains(&tick) {
            joins.insert(pool.add(true), pool.now);
            pool.publish();
        } else if tick == 5 {
            pool.ramp.set_slow_start(pool.now, SLOW_START * 10);
        }
        pool.tick();
        for (key, owner) in pool.placement(&pool.serving()).into_iter().enumerate() {
            let moment = joins.get(&owner.unwrap()).map(|at| *at + delay(Partition(key as u32), SLOW_START));
            assert_eq!(pool.places[key] == owner, moment.is_none_or(|it| it <= pool.now), "key {key}");
        }
    }
}

#[test]
fn new_address_starts_a_warming_and_a_new_weight_does_not() {
    let mut pool = Pool::new(0, 64, SLOW_START);
    pool.pods.get_mut(&1).unwrap().address.set_ip([10, 0, 0, 2].into());
    pool.pods.get_mut(&2).unwrap().weight = Weight::new(9).unwrap();
    pool.publish();
    assert_eq!(pool.warming(), [1].into());
}

#[test]
fn backends_that_have_all_failed_together_return_warm_unless_they_are_late() {
    for seed in 0..20 {
        let mut pool = Pool::new(7 * seed, 64, SLOW_START);
        let mut down = std::mem::take(&mut pool.ready);
        let late = down.pop_last().unwrap();
        pool.publish();
        pool.settle();
        for pod in down {
            pool.ready.insert(pod);
            pool.publish();
            pool.tick();
            assert_eq!(pool.warming(), [].into(), "seed {seed}");
        }
        pool.now += SLOW_START;
        pool.ready.insert(late);
        pool.publish();
        pool.tick();
        assert_eq!(pool.warming(), [late].into(), "seed {seed}");
    }
}

#[test]
fn room_never_leaves_an_owner_that_has_returned_within_its_delay() {
    for absence in 1..12 {
        let mut pool = Pool { has_rooms: true, ..Pool::new(0, 64, Duration::ZERO) };
        let (before, mut moves) = (pool.places.clone(), Vec::new());
        for (drain, ticks) in [(true, absence), (false, 11)] {
            pool.pods.get_mut(&1).unwrap().drain = drain;
            moves.extend(pool.publish());
            moves.extend((0..ticks).flat_map(|_| pool.tick()));
        }
        for (key, owner) in before.into_iter().enumerate() {
            let leaves = owner == Some(1) && delay(Partition(key as u32), MOVE_SPREAD) <= TICK * absence;
            let count = moves.iter().filter(|it| it.key == key).count();
            assert_eq!(count, 2 * usize::from(leaves), "key {key}, {absence} s");
        }
    }
}

fn seeds() -> std::ops::Range<u64> {
    let text = std::env::var("RINGWAY_SEEDS").unwrap_or_else(|_| "0..60".to_owned());
    let (start, end) = text.split_once("..").expect("RINGWAY_SEEDS is like `0..1000`");
    start.parse().unwrap()..end.parse().unwrap()
}

#[derive(Debug)]
struct Move {
    key: usize,
    from: Pod,
    to: Pod,
}

struct Pool {
    seed: u64,
    rng: Rng,
    now: Duration,
    zones: u64,
    /// The source says which pods are ready. Otherwise only health checks find out.
    lists_readiness: bool,
    has_rooms: bool,
    pods: BTreeMap<Pod, Backend>,
    ready: BTreeSet<Pod>,
    last_pod: Pod,
    plane: BackendPlane,
    map: Arc<Map>,
    ramp: Ramp,
    /// The backend of each partition's key.
    places: Vec<Option<Pod>>,
    moves: usize,
    /// Moves to an old backend that only a placement between the first and the final one demands.
    extra_moves: usize,
}

impl Pool {
    fn of_seed(seed: u64) -> Self {
        let partitions = if seed % 200 == 199 { 16_384 } else { 128 };
        Self::new(seed, partitions, if seed % 3 == 1 { Duration::ZERO } else { SLOW_START })
    }

    /// Odd seeds bound the load of a backend, as the default does.
    fn new(seed: u64, partitions: u32, slow_start: Duration) -> Self {
        let mut rng = Rng::new(seed);
        let settings = ClusterSettings {
            replicas: 2 + rng.below(2) as u8,
            epsilon_ppm: if seed % 2 == 1 { 50_000 } else { UNBOUNDED_PPM },
            ..ClusterSettings::new("pool".parse().unwrap(), PartitionCount::new(partitions).unwrap())
        };
        let options = BackendPlaneOptions {
            settings: settings.clone(),
            id: "proxy".parse().unwrap(),
            admin: None,
            version: String::new(),
            source: String::new(),
            is_fixed: false,
            hold_removed: Duration::ZERO,
            checks: Some(CheckRules { interval: TICK, fast_interval: TICK, rise: 1, fall: 1 }),
            seed,
        };
        let mut pool = Self {
            seed,
            now: Duration::ZERO,
            zones: 1 + rng.below(4),
            lists_readiness: rng.below(2) == 0,
            rng,
            has_rooms: false,
            pods: BTreeMap::new(),
            ready: BTreeSet::new(),
            last_pod: 0,
            plane: BackendPlane::new(options, Duration::ZERO),
            map: Arc::new(Map::empty(Arc::new(settings))),
            ramp: Ramp::default(),
            places: Vec::new(),
            moves: 0,
            extra_moves: 0,
        };
        pool.ramp.set_slow_start(pool.now, slow_start);
        pool.ramp.follow(pool.now, &pool.map, false);
        (0..2 + pool.rng.below(5)).for_each(|_| _ = pool.add(true));
        pool.publish();
        assert_eq!(pool.warming(), [].into(), "the first list is warm");
        pool
    }

    /// Lists new pods, which become ready one after the other.
    fn grow(&mut self) {
        let (seed, old) = (self.seed, self.serving());
        let new = Vec::from_iter((0..=self.rng.below(5)).map(|_| self.add(false)));
        let owners = self.placement(&self.pods.keys().copied().collect());
        let mut moves = self.publish();
        moves.extend(self.tick());
        assert!(
            moves.iter().all(|it| owners[it.key] == Some(it.to)),
            "seed {seed}: no pod is ready: {moves:?}"
        );
        let mut between = Vec::new();
        for pod in &new {
            self.ready.insert(*pod);
            between.push(self.placement(&self.serving()));
            moves.extend(self.publish());
            moves.extend((0..=self.rng.below(4)).flat_map(|_| self.tick()));
        }
        moves.extend(self.settle());
        let mut counts = vec![0; owners.len()];
        for step @ &Move { key, to, .. } in &moves {
            counts[key] += 1;
            assert!(counts[key] <= new.len(), "seed {seed}: more moves than new pods: {step:?}");
            if old.contains(&to) && owners[key] != Some(to) {
                let is_demanded = self.is_bounded() && between.iter().any(|owners| owners[key] == Some(to));
                assert!(is_demanded, "seed {seed}: needless {step:?}");
                self.extra_moves += 1;
            }
        }
        self.moves += moves.len();
    }

    /// Half of the pods stop, and leave the list later.
    fn halve(&mut self) {
        let gone = Vec::from_iter(self.pods.keys().copied().skip(1).step_by(2));
        self.ready.retain(|pod| !gone.contains(pod));
        let mut moves = self.publish();
        moves.extend(self.settle());
        assert!(
            moves.iter().all(|it| gone.contains(&it.from) || !self.lists_readiness),
            "seed {}",
            self.seed
        );
        self.pods.retain(|pod, _| !gone.contains(pod));
        let again = self.publish().into_iter().find(|it| moves.iter().any(|first| first.key == it.key));
        assert!(again.is_none(), "seed {}: the removal of a stopped pod causes {again:?}", self.seed);
        self.settle();
    }

    fn go_to_zero_and_return(&mut self) {
        self.ready.clear();
        self.publish();
        self.settle();
        self.pods.clear();
        (0..=self.rng.below(3)).for_each(|_| _ = self.add(true));
        self.publish();
        self.settle();
    }

    fn add(&mut self, is_ready: bool) -> Pod {
        self.last_pod += 1;
        let pod = self.last_pod;
        let backend = Backend {
            id: format!("pod-{:x}-{pod}", self.rng.bits_u32()).parse().unwrap(),
            address: ([10, 0, 0, 1], pod).into(),
            host: None,
            weight: Weight::new(if self.seed % 7 == 6 { 1 + u32::from(pod % 3) } else { 1 }).unwrap(),
            zone: Some(format!("z{}", u64::from(pod) % self.zones).parse().unwrap()),
            drain: false,
            metadata: BTreeMap::new(),
            facts: Default::default(),
        };
        self.pods.insert(pod, backend);
        self.ready.extend(is_ready.then_some(pod));
        pod
    }

    fn publish(&mut self) -> Vec<Move> {
        let listed =
            self.pods.iter().map(|(pod, backend)| match self.lists_readiness && !self.ready.contains(pod) {
                true => backend.clone().stopped("its pod is not ready"),
                false => backend.clone(),
            });
        self.plane.handle_observation(self.now, Observation::Backends(listed.collect()));
        self.route()
    }

    fn tick(&mut self) -> Vec<Move> {
        self.now += TICK;
        while let Some(order) = self.plane.poll_check(self.now) {
            let result = self
                .ready
                .contains(&order.address.port())
                .then_some(())
                .ok_or_else(|| BackendError::new(None, "not ready"));
            self.plane.handle_check(self.now, &order, result);
        }
        self.route()
    }

    /// Waits for the end of all warmings. The keys must then be where a proxy without any history sends them.
    fn settle(&mut self) -> Vec<Move> {
        let mut moves = self.tick();
        while self.ramp.is_running(self.now) {
            moves.extend(self.tick());
        }
        let listed = self.pods.iter().filter(|(_, it)| !it.drain).map(|(pod, _)| *pod).collect();
        let both = self.placement(&listed).into_iter().zip(self.placement(&self.serving()));
        let wanted = both.map(|(owner, without)| owner.filter(|it| self.ready.contains(it)).or(without));
        assert!(wanted.eq(self.places.iter().copied()), "seed {}: a key is not at its backend", self.seed);
        moves
    }

    /// Sends a request for each key. A pod that is not ready refuses the connection.
    fn route(&mut self) -> Vec<Move> {
        self.plane.handle_timeout(self.now);
        if let Some(map) = self.plane.poll_publish() {
            self.ramp.follow(self.now, &map, self.has_rooms);
            self.map = map;
        }
        let (map, health) = (&*self.map, HealthView::judge(&self.map, 100));
        let pod = |node: NodeIndex| map.node(node).unwrap().data.port();
        let places = Vec::from_iter(map.partitions().map(|partition| {
            let interim = self.ramp.interim(self.now, (map, health), partition, true).map(|it| it.node);
            let is_drained = interim.is_some_and(|it| map.node(it).unwrap().phase == Phase::Leaving);
            assert!(self.has_rooms || !is_drained, "seed {}: a drained backend keeps a key", self.seed);
            let order = PoolOrder { interim, ..PoolOrder::by_health(map, health, partition) };
            order.servers().map(|it| pod(it.node)).find(|pod| self.ready.contains(pod))
        }));
        let is_usable = |pod: &Pod| !map.node_by_id(&self.pods[pod].id).unwrap().1.health.is_down();
        assert!(
            !places.contains(&None) || !self.serving().iter().any(is_usable),
            "seed {}: no backend",
            self.seed
        );
        let pairs = std::mem::replace(&mut self.places, places).into_iter().zip(&self.places).enumerate();
        let all = pairs.filter_map(|(key, (from, to))| Some(Move { key, from: from?, to: (*to)? }));
        all.filter(|it| it.from != it.to).collect()
    }

    /// The owners in a pool that has only these pods.
    fn placement(&self, pods: &BTreeSet<Pod>) -> Vec<Option<Pod>> {
        let nodes = pods.iter().map(|pod| self.pods[pod].clone());
        let nodes = nodes.map(|it| ringway_topology::PlacementNode {
            id: it.id,
            zone: it.zone.unwrap(),
            weight: it.weight,
        });
        let placement = Placement::whole(self.map.settings().into(), &Membership::new(Vec::from_iter(nodes)));
        let by_id: BTreeMap<_, _> = self.pods.iter().map(|(pod, it)| (&it.id, *pod)).collect();
        placement.rows().map(|row| Some(by_id[placement.node_id(*row.first()?)?])).collect()
    }

    fn serving(&self) -> BTreeSet<Pod> {
        self.ready.iter().copied().filter(|pod| !self.pods[pod].drain).collect()
    }

    fn warming(&self) -> BTreeSet<Pod> {
        self.pods
            .keys()
            .copied()
            .filter(|pod| self.ramp.percent(self.now, &self.pods[pod].id).is_some())
            .collect()
    }

    fn weight(&self, pods: &BTreeSet<Pod>) -> u32 {
        pods.iter().map(|pod| self.pods[pod].weight.get()).sum()
    }

    fn is_bounded(&self) -> bool {
        self.map.settings().epsilon_ppm != UNBOUNDED_PPM
    }
}
