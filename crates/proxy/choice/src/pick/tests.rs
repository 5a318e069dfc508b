use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proptest::prelude::*;
use ringway_topology::map::ClaimTable;
use ringway_topology::{ClusterSettings, NodeEntry, NodeId, PartitionCount, Phase, StoreId, Weight};

use super::*;

/// A map of nodes `n000`, `n001`, … with the given health and zone. All of them own partition 0, in this order.
fn map(ownership: Ownership, nodes: &[(Health, &str)]) -> Map {
    let settings = ClusterSettings::new("test".parse().unwrap(), PartitionCount::new(1).unwrap());
    let settings =
        Arc::new(ClusterSettings { replicas: nodes.len().clamp(1, 7) as u8, ownership, ..settings });
    let entries = nodes.iter().enumerate().map(|(i, (health, zone))| NodeEntry {
        id: NodeId::new(&format!("n{i:03}")).unwrap(),
        zone: ZoneName::new(zone).unwrap(),
        weight: Weight::ONE,
        store: StoreId(i as u128),
        data: ([127, 0, 0, 1], 1_000 + i as u16).into(),
        peer: None,
        phase: Phase::Active,
        health: *health,
        multiplexes: false,
    });
    let row: Vec<_> = (0..nodes.len().min(7)).map(|i| NodeIndex(i as u16)).collect();
    let claims = ClaimTable::derived(row.len().max(1), [row.as_slice()]);
    Map::new(settings, entries.collect(), Arc::new(claims))
}

#[derive(Default)]
struct Known {
    outstanding: BTreeMap<u16, u32>,
    ejected: BTreeSet<u16>,
}

impl NodeLoads for Known {
    fn outstanding(&self, node: NodeIndex) -> u32 {
        self.outstanding.get(&node.0).copied().unwrap_or_default()
    }
    fn admits(&self, node: NodeIndex, _: Duration) -> bool {
        !self.ejected.contains(&node.0)
    }
}

fn context<'a>(map: &'a Map, owners: &'a [NodeIndex], access: Access) -> PickContext<'a> {
    PickContext {
        map,
        owners,
        access,
        health: HealthView::of(map),
        tried: TriedOwners::default(),
        zone: None,
        now: Duration::ZERO,
        coin: 0,
    }
}

fn chosen_node(pick: PickOutcome) -> u16 {
    match pick {
        PickOutcome::Owner { node, .. } => node.0,
        other => panic!("{other:?}"),
    }
}

use Health::{Alive, Dead, Left, Suspect};

#[test]
fn writes_go_to_the_primary_even_if_loaded_or_ejected() {
    let nodes = [(Alive, "a"), (Alive, "b"), (Alive, "c")];
    let loads = Known { outstanding: [(0, 900)].into(), ejected: [0].into() };
    for ownership in [Ownership::Claimed, Ownership::Derived] {
        let map = map(ownership, &nodes);
        let row = map.owners(ringway_topology::Partition(0));
        for access in [Access::Write, Access::ReadPrimary] {
            assert_eq!(chosen_node(pick(&context(&map, row.as_slice(), access), &loads)), 0, "{ownership:?}");
        }
        assert_ne!(chosen_node(pick(&context(&map, row.as_slice(), Access::ReadAny), &loads)), 0);
    }
}

#[test]
fn write_skips_a_dead_primary_only_if_partitions_are_not_replicated() {
    let nodes = [(Dead, "a"), (Alive, "b"), (Alive, "c"), (Alive, "d")];
    let claimed = map(Ownership::Claimed, &nodes);
    let row = claimed.owners(ringway_topology::Partition(0));
    let picked = pick(&context(&claimed, row.as_slice(), Access::Write), &Known::default());
    assert_eq!(picked, PickOutcome::NoLiveOwner);
    let derived = map(Ownership::Derived, &nodes);
    assert_eq!(
        pick(&context(&derived, row.as_slice(), Access::Write), &Known::default()),
        PickOutcome::Owner { position: 1, node: NodeIndex(1), why: PickReason::NextOwner }
    );
}

#[test]
fn node_health_is_ignored_when_too_many_nodes_look_dead() {
    let map = map(Ownership::Derived, &[(Dead, "a"), (Dead, "a"), (Alive, "a")]);
    assert_eq!(HealthView::of(&map), HealthView::Ignored, "two of three");
    assert_eq!(HealthView::judge(&map, 100), HealthView::Trusted, "not all");
    let row = map.owners(ringway_topology::Partition(0));
    assert_eq!(chosen_node(pick(&context(&map, row.as_slice(), Access::Write), &Known::default())), 0);

    for alive in 1..4 {
        let nodes = [&[(Dead, "a")][..], &vec![(Alive, "a"); alive]].concat();
        let map = self::map(Ownership::Derived, &nodes);
        assert_eq!(HealthView::judge(&map, 0), HealthView::Trusted, "one of {}", nodes.len());
    }
    let map = self::map(Ownership::Derived, &[(Dead, "a")]);
    assert_eq!(HealthView::judge(&map, 100), HealthView::Ignored, "all of them");
    let map = self::map(Ownership::Derived, &[(Left, "a"), (Left, "a"), (Alive, "a")]);
    assert_eq!(HealthView::of(&map), HealthView::Trusted, "goodbyes are no deaths");
    assert_eq!(chosen_node(pick(&context(&map, row.as_slice(), Access::Write), &Known::default())), 2);
}

#[test]
fn owner_already_tried_is_picked_only_if_no_other_is_left() {
    let map = map(Ownership::Derived, &[(Alive, "a"), (Alive, "a")]);
    let row = map.owners(ringway_topology::Partition(0));
    let mut context = context(&map, row.as_slice(), Access::ReadPrimary);
    context.tried.insert(0);
    assert!(context.others_left());
    assert_eq!(chosen_node(pick(&context, &Known::default())), 1);
    context.tried.insert(1);
    assert!(!context.others_left());
    assert_eq!(chosen_node(pick(&context, &Known::default())), 0);
}

#[test]
fn read_from_any_replica_prefers_the_zone_of_the_router_then_lower_load() {
    let map = map(Ownership::Claimed, &[(Alive, "a"), (Alive, "b"), (Alive, "b")]);
    let row = map.owners(ringway_topology::Partition(0));
    let zone = ZoneName::new("b").unwrap();
    let loads = Known { outstanding: [(0, 0), (1, 7), (2, 3)].into(), ..Known::default() };
    for coin in 0..64 {
        let context =
            PickContext { zone: Some(&zone), coin, ..context(&map, row.as_slice(), Access::ReadAny) };
        assert_eq!(chosen_node(pick(&context, &loads)), 2, "own zone, and of its two the less loaded");
    }
    let suspect =
        self::map(Ownership::Claimed, &[(Alive, "a"), (Suspect, "b"), (Suspect, "b"), (Alive, "a")]);
    let row = suspect.owners(ringway_topology::Partition(0));
    let context = PickContext { zone: Some(&zone), ..context(&suspect, row.as_slice(), Access::ReadAny) };
    assert!([0, 3].contains(&chosen_node(pick(&context, &loads))), "a suspect is worse than another zone");
}

#[test]
fn read_goes_to_an_ejected_owner_if_all_are_ejected() {
    let map = map(Ownership::Claimed, &[(Alive, "a"), (Alive, "a")]);
    let row = map.owners(ringway_topology::Partition(0));
    let loads = Known { ejected: [0, 1].into(), ..Known::default() };
    assert!(matches!(
        pick(&context(&map, row.as_slice(), Access::ReadAny), &loads),
        PickOutcome::Owner { .. }
    ));
    let empty = context(&map, &[], Access::ReadAny);
    assert_eq!(pick(&empty, &loads), PickOutcome::NoOwner);
}

fn health() -> impl Strategy<Value = Health> {
    prop_oneof![Just(Alive), Just(Suspect), Just(Dead), Just(Left), Just(Health::Unknown)]
}

proptest! {
    #[test]
    fn live_owner_that_may_serve_the_request_is_picked_if_one_exists(
        healths in prop::collection::vec(health(), 1..8),
        access in prop_oneof![Just(Access::Write), Just(Access::ReadPrimary), Just(Access::ReadAny)],
        claimed in prop::bool::ANY,
        tried in 0u8..128,
        ejected in prop::collection::btree_set(0u16..8, 0..8),
        coin in any::<u64>(),
    ) {
        let ownership = if claimed { Ownership::Claimed } else { Ownership::Derived };
        let nodes: Vec<_> = healths.iter().map(|h| (*h, "z")).collect();
        let map = map(ownership, &nodes);
        let row = map.owners(ringway_topology::Partition(0));
        let context = PickContext { tried: TriedOwners(tried), coin, ..context(&map, row.as_slice(), access) };
        let allowed = if claimed && access != Access::ReadAny { 1 } else { nodes.len() };
        let usable = |h: Health| match h {
            Dead => HealthView::of(&map) == HealthView::Ignored,
            Left => false,
            _ => true,
        };
        match pick(&context, &Known { ejected, ..Known::default() }) {
            PickOutcome::Owner { position, node, .. } => {
                prop_assert_eq!(row.as_slice()[usize::from(position)], node);
                prop_assert!(usize::from(position) < allowed);
                prop_assert!(usable(healths[usize::from(position)]));
                if context.tried.contains(position) {
                    prop_assert!(!context.others_left());
                }
            }
            PickOutcome::NoLiveOwner => prop_assert!(healths[..allowed].iter().all(|h| !usable(*h))),
            PickOutcome::NoOwner => prop_assert!(false, "the row is not empty"),
        }
    }
}

#[test]
fn drained_nodes_do_not_count_as_dead() {
    let map = map(Ownership::Claimed, &[(Alive, "a"), (Dead, "a"), (Dead, "a")]);
    let mut nodes = map.nodes().to_vec();
    nodes[1..].iter_mut().for_each(|node| node.phase = Phase::Leaving);
    let drained = Map::new(Arc::new(map.settings().clone()), nodes, Arc::new(map.claims().clone()));
    assert_eq!([&map, &drained].map(HealthView::of), [HealthView::Ignored, HealthView::Trusted]);
}

#[test]
fn leaving_node_counts_as_alive_only_if_partitions_are_replicated() {
    let with_leaving = |ownership| {
        let map = map(ownership, &[(Alive, "a"), (Dead, "a"), (Dead, "a")]);
        let mut nodes = map.nodes().to_vec();
        nodes[0].phase = Phase::Leaving;
        Map::new(Arc::new(map.settings().clone()), nodes, Arc::new(map.claims().clone()))
    };
    assert_eq!(HealthView::judge(&with_leaving(Ownership::Derived), 100), HealthView::Ignored);
    assert_eq!(HealthView::judge(&with_leaving(Ownership::Claimed), 100), HealthView::Trusted);
}

#[test]
fn partition_without_live_owner_keeps_the_same_substitute_node() {
    let nodes = map(Ownership::Derived, &[(Dead, "a"), (Dead, "a"), (Alive, "a"), (Alive, "a")]);
    let settings = ClusterSettings {
        replicas: 1,
        partitions: PartitionCount::new(64).unwrap(),
        ..nodes.settings().clone()
    };
    let owner = |partition: u16| [NodeIndex(if partition < 32 { partition % 2 } else { partition % 4 })];
    let rows: Vec<_> = (0..64).map(owner).collect();
    let claims = ClaimTable::derived(1, rows.iter().map(|row| row.as_slice()));
    let map = Map::new(Arc::new(settings), nodes.nodes().to_vec(), Arc::new(claims));
    let loads = Known::default();
    let mut stand_ins = BTreeMap::<u16, u32>::new();
    for partition in (0..32).map(Partition) {
        let owners = map.owners(partition);
        let health = HealthView::judge(&map, 100);
        let context = PickContext { health, ..context(&map, owners.as_slice(), Access::Write) };
        assert_eq!(pick(&context, &loads), PickOutcome::NoLiveOwner);
        let choose = || stand_in(&map, partition, |node| context.is_eligible(node), |_| false).unwrap();
        assert_eq!(choose(), choose());
        *stand_ins.entry(choose().0).or_default() += 1;
    }
    assert!(stand_ins.keys().eq(&[2, 3]) && stand_ins.values().all(|count| *count > 6), "{stand_ins:?}");
}
