use std::sync::Arc;

use ringway_base::Rng;
use ringway_topology::map::ClaimTable;
use ringway_topology::{ClusterSettings, PartitionCount, StoreId, Weight};

use super::AffinityCause::{Busy, Room, Spread, StickyCookie, StickyCookieOfSilentPage};
use super::PoolKind::{Backends, BackendsWithoutFailover, ClaimedNodes, DerivedNodes};
use super::*;

const BACKENDS: usize = 4;
const PARTITION: Partition = Partition(0);

struct States {
    open: [u32; BACKENDS],
    spared: Option<NodeIndex>,
    hanging: Option<NodeIndex>,
}

impl NodeLoads for States {
    fn outstanding(&self, node: NodeIndex) -> u32 {
        self.open[usize::from(node.0)]
    }

    fn admits(&self, node: NodeIndex, _: Duration) -> bool {
        self.spared != Some(node)
    }

    fn is_spared(&self, node: NodeIndex, _: Duration) -> bool {
        self.spared == Some(node)
    }
}

impl BackendStates for States {
    fn is_hanging(&self, node: NodeIndex) -> bool {
        self.hanging == Some(node)
    }
}

#[test]
fn fast_path_agrees_with_all_rules() {
    for_each_choice(|chooser| assert_eq!(chooser.choose(), chooser.choose_by_all_rules()));
}

#[test]
fn busy_gives_a_new_key_to_its_first_usable_candidate_with_room() {
    for_each_choice(|chooser| {
        let open = |node: NodeIndex| u64::from(chooser.backends.outstanding(node));
        let open_at = |entry: &NodeEntry| open(chooser.map.node_by_id(&entry.id).unwrap().0);
        let is_usable = |node: &NodeIndex| {
            chooser.map.node(*node).unwrap().health == Health::Alive && chooser.backends.spared != Some(*node)
        };
        let usable: Vec<_> = (0..BACKENDS as u16).map(NodeIndex).filter(is_usable).collect();
        let Some(chosen) = chooser.unless_busy(Some(chooser.coin), 100, open_at) else {
            return assert_eq!(usable, []);
        };
        assert!(usable.contains(&chosen), "{chosen:?} is not among {usable:?}");

        let all_open: u64 = usable.iter().copied().map(open).sum();
        let has_room =
            |node: &NodeIndex| open(*node) == 0 || (open(*node) + 1) * usable.len() as u64 <= all_open + 1;
        let mut candidates =
            chooser.order().near(None).map(|it| it.node).filter(is_usable).collect::<Vec<_>>();
        candidates.retain(has_room);
        match candidates.first() {
            Some(first) => assert_eq!(chosen, *first),
            None if usable.iter().any(has_room) => assert!(has_room(&chosen)),
            None => assert_eq!(Some(open(chosen)), usable.iter().copied().map(open).min()),
        }
    });
}

#[test]
fn reason_of_a_choice_is_true() {
    for_each_choice(|chooser| {
        let PickOutcome::Owner { node, why, .. } = chooser.choose() else { return };
        let owners = owners_of(chooser);
        let has_affinity = |cause| chooser.affinity == Some(Affinity { backend: node, cause });
        let is_true = match why {
            PickReason::Primary => node == owners[0],
            PickReason::NextOwner => owners[1..].contains(&node),
            PickReason::LeastOutstanding | PickReason::OnlyOwner => {
                chooser.request.access == Access::ReadAny && owners.contains(&node)
            }
            PickReason::StandIn => !owners.contains(&node),
            PickReason::StickyCookie => has_affinity(StickyCookie) || has_affinity(StickyCookieOfSilentPage),
            PickReason::Room => has_affinity(Room),
            PickReason::Busy => has_affinity(Busy),
            PickReason::Spread => has_affinity(Spread),
            PickReason::Interim => chooser.interim == Some(node),
            PickReason::LeastConnections => chooser.request.is_keyless,
            PickReason::LooksDead => chooser.map.node(node).unwrap().health == Health::Dead,
            PickReason::Detour => chooser.failed.is_replica_forwarding,
        };
        assert!(is_true, "{node:?} is chosen as {why:?}, and the owners are {owners:?}");
    });
}

#[test]
fn storage_node_gets_only_its_own_partitions_and_a_replica_only_any_reads() {
    for_each_choice(|chooser| {
        let Some(node) = chooser.choose().node() else { return };
        match chooser.kind {
            ClaimedNodes if chooser.request.access != Access::ReadAny => {
                assert_eq!(node, owners_of(chooser)[0])
            }
            ClaimedNodes | DerivedNodes => assert!(owners_of(chooser).contains(&node)),
            BackendsWithoutFailover | Backends => {
                assert!(chooser.health.admits(chooser.map, node))
            }
        }
    });
}

#[test]
fn without_failover_a_key_goes_to_its_primary_or_nowhere() {
    for_each_choice(|chooser| {
        if chooser.kind != BackendsWithoutFailover || chooser.request.is_keyless {
            return;
        }
        let primary = owners_of(chooser)[0];
        let is_available = chooser.health.admits(chooser.map, primary);
        assert_eq!(chooser.choose().node(), is_available.then_some(primary));
        assert!(chooser.order().servers().all(|candidate| candidate.node == primary));
        assert!(!chooser.has_alternative(0));
    });
}

#[test]
fn backend_that_has_failed_is_chosen_only_without_an_untried_candidate() {
    for_each_choice(|chooser| {
        if chooser.kind == Backends && chooser.has_candidate(LastAttempt::Untried) {
            assert_eq!(chooser.last_attempt(chooser.choose().node().unwrap()), LastAttempt::Untried);
        }
    });
}

#[test]
fn ejected_backend_keeps_its_sessions_and_rooms_unless_it_hangs() {
    let map = map(Backends, [Health::Alive; BACKENDS]);
    let backend = NodeIndex(3);
    let causes = [
        (StickyCookie, true),
        (Room, true),
        (StickyCookieOfSilentPage, false),
        (Busy, false),
        (Spread, false),
    ];
    for (cause, stays) in causes {
        for hanging in [None, Some(backend)] {
            let states = States { open: [0; BACKENDS], spared: Some(backend), hanging };
            let mut chooser = Chooser::for_read(Backends, (&map, HealthView::Trusted), PARTITION, &states);
            chooser.affinity = Some(Affinity { backend, cause });
            let expected = if stays && hanging.is_none() { backend } else { NodeIndex(0) };
            assert_eq!(chooser.choose().node(), Some(expected), "{cause:?}, {hanging:?}");
        }
    }
}

/// Generates choices with every kind of pool, request and failure.
fn for_each_choice(check: impl Fn(&Chooser<'_, States>)) {
    for seed in 0..10_000 {
        let rng = &mut Rng::new(seed);
        let kind = one_of(rng, [BackendsWithoutFailover, Backends, DerivedNodes, ClaimedNodes]);
        let healths = [Health::Alive, Health::Alive, Health::Suspect, Health::Dead, Health::Left];
        let map = map(kind, std::array::from_fn(|_| one_of(rng, healths)));
        let open = std::array::from_fn(|_| rng.below(3) as u32);
        let states = States { open, spared: sometimes(rng), hanging: sometimes(rng) };
        let failed = sometimes(rng).map(|node| FailedBackend { node, was_reached: rng.below(2) == 0 });
        let newer_primary = sometimes(rng);
        let cause = one_of(rng, [StickyCookie, StickyCookieOfSilentPage, Room, Busy, Spread]);

        let mut chooser = Chooser::for_read(kind, (&map, HealthView::of(&map)), PARTITION, &states);
        chooser.request.access = one_of(rng, [Access::Write, Access::ReadPrimary, Access::ReadAny]);
        chooser.request.is_keyless = rng.below(5) == 0;
        chooser.interim = sometimes(rng);
        chooser.affinity = sometimes(rng).map(|backend| Affinity { backend, cause });
        chooser.coin = rng.below(u64::MAX);
        if matches!(kind, BackendsWithoutFailover | Backends) {
            chooser.failed.backends = failed.as_slice();
        } else {
            chooser.failed.newer_owners = newer_primary.as_ref().map(std::slice::from_ref);
            chooser.failed.is_replica_forwarding = kind == ClaimedNodes && rng.below(5) == 0;
            if let Some(failed) = failed {
                chooser.failed.owners.insert(failed.node.0 as u8);
            }
        }
        check(&chooser);
    }
}

/// Backends 0 and 1 own the only partition.
fn map(kind: PoolKind, healths: [Health; BACKENDS]) -> Map {
    let mut settings = ClusterSettings::new("test".parse().unwrap(), PartitionCount::new(1).unwrap());
    settings.replicas = 2;
    settings.ownership = if kind == ClaimedNodes { Ownership::Claimed } else { Ownership::Derived };
    let entry = |(at, health)| NodeEntry {
        id: format!("n{at}").parse().unwrap(),
        zone: "a".parse().unwrap(),
        weight: Weight::ONE,
        store: StoreId(0),
        data: ([127, 0, 0, 1], 1).into(),
        peer: None,
        phase: Phase::Active,
        health,
        multiplexes: false,
    };
    let claims = ClaimTable::derived(2, [&[NodeIndex(0), NodeIndex(1)][..]]);
    Map::new(Arc::new(settings), healths.into_iter().enumerate().map(entry).collect(), Arc::new(claims))
}

fn owners_of(chooser: &Chooser<'_, States>) -> Vec<NodeIndex> {
    chooser.failed.newer_owners.unwrap_or(chooser.map.owners(PARTITION).as_slice()).to_vec()
}

fn one_of<T: Copy, const N: usize>(rng: &mut Rng, choices: [T; N]) -> T {
    choices[rng.index(N)]
}

/// A backend in a third of the cases.
fn sometimes(rng: &mut Rng) -> Option<NodeIndex> {
    let index = rng.index(3 * BACKENDS);
    (index < BACKENDS).then_some(NodeIndex(index as u16))
}
