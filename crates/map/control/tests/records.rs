//! The records that members gossip: exact bytes, round trips, and refusals. Any bytes are decoded or refused.

#![expect(clippy::unwrap_used, reason = "a test says what went wrong by panicking")]

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use proptest::prelude::*;
use ringway_control::bootstrap::form;
use ringway_control::ownership::{Claim, Position};
use ringway_control::records::{
    BOOTSTRAP_KEY, BOOTSTRAP_NODES_MAX, BY_TEXT_BYTES_MAX, EndedRecord, Founder, KEYRING_KEY, PAUSE_KEY,
    REPLICAS_KEY, Record, claim, is_lasting, keyring,
};
use ringway_control::{
    Binding, BindingRecord, BootstrapRecord, ConditionRecord, Impairment, KeptKeys, MemberKind, MemberRecord,
    NodeRecord, Nonce, Order, OrderPhase, Pause, RecordProblem, ReplicaOrder, StartRecord,
};
use ringway_gossip::wire::record_bytes;
use ringway_gossip::{KEYS_MAX, Key, KeyMark, Keyring, RECORD_VALUE_BYTES_MAX};
use ringway_testkit::document::{CONTROL, hex};
use ringway_topology::{
    ClusterSettings, ClusterUuid, Epoch, NodeId, Owner, Ownership, Partition, PartitionCount, Phase,
    PlacementDigest, REPLICAS_MAX, StoreId, Weight, ZoneName,
};

fn id() -> impl Strategy<Value = NodeId> {
    "[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?".prop_map(|name| NodeId::new(&name).unwrap())
}

fn zone() -> impl Strategy<Value = ZoneName> {
    id().prop_map(|id| ZoneName::new(id.as_str()).unwrap())
}

fn weight() -> impl Strategy<Value = Weight> {
    (1..=Weight::MAX).prop_map(|weight| Weight::new(weight).unwrap())
}

fn by() -> impl Strategy<Value = String> {
    "[ -~]{0,128}"
}

fn phase() -> impl Strategy<Value = OrderPhase> {
    prop_oneof![Just(OrderPhase::Active), Just(OrderPhase::Leaving), Just(OrderPhase::Evicted)]
}

fn address() -> impl Strategy<Value = SocketAddr> {
    let ip = prop_oneof![any::<[u8; 4]>().prop_map(IpAddr::from), any::<[u8; 16]>().prop_map(IpAddr::from)];
    (ip.prop_filter("reachable", |ip| !ip.is_unspecified()), 1..=u16::MAX)
        .prop_map(|(ip, port)| SocketAddr::new(ip, port))
}

prop_compose! {
    fn node_record()(
        id in id(), zone in zone(), weight in weight(), store: u128, data in address(),
        peer in prop::option::of(address()), leaving: bool,
    ) -> NodeRecord {
        let phase = if leaving { Phase::Leaving } else { Phase::Active };
        NodeRecord { id, zone, weight, store: StoreId(store), data, peer, phase }
    }
}

prop_compose! {
    fn member_record()(
        router: bool, generation: u64, ready: bool, admin in prop::option::of(address()), version in "[ -~]{0,64}",
    ) -> MemberRecord {
        let kind = if router { MemberKind::Router } else { MemberKind::Node };
        MemberRecord { kind, generation, ready, admin, version }
    }
}

prop_compose! {
    fn binding()(
        node in id(), store: u128, zone in zone(), weight in weight(), contract: u16,
        others in prop::collection::vec(id(), 0..9),
    ) -> Binding {
        let list = [others, vec![node.clone()]].concat();
        Binding { node, store: StoreId(store), zone, weight, list, contract }.canonical()
    }
}

prop_compose! {
    fn bootstrap()(
        cluster: u128, terms in "[ -~]{0,300}", contract: u16, digest: u64,
        nodes in prop::collection::btree_map(id(), (any::<u128>(), zone(), weight()), 1..9),
    ) -> BootstrapRecord {
        let founder = |(node, (store, zone, weight))| Founder { node, store: StoreId(store), zone, weight };
        let nodes = nodes.into_iter().map(founder).collect();
        BootstrapRecord { cluster: ClusterUuid(cluster), terms, contract, nodes, digest: PlacementDigest(digest) }
    }
}

prop_compose! {
    fn order()(node in id(), store: u128, phase in phase(), weight in prop::option::of(weight()), by in by()) -> Order {
        Order { node, store: StoreId(store), phase, weight, by }
    }
}

prop_compose! {
    fn start()(node in id(), store: u128, generation: u64, nonce: u128) -> StartRecord {
        StartRecord { node, store: StoreId(store), generation, nonce: Nonce(nonce) }
    }
}

prop_compose! {
    fn any_keyring()(secrets in prop::collection::btree_set(any::<[u8; 32]>(), 1..=KEYS_MAX)) -> Keyring {
        let mut keyring = Keyring::none();
        secrets.into_iter().for_each(|secret| keyring.install(Key::new(secret)).unwrap());
        keyring
    }
}

prop_compose! {
    fn kept_keys()(version: u64, marks in prop::collection::vec(any::<u64>(), 1..=KEYS_MAX)) -> KeptKeys {
        KeptKeys { version, marks: marks.into_iter().map(KeyMark).collect() }
    }
}

prop_compose! {
    fn any_claim()(
        partition in 0..1u32 << 20, epoch in 2u64.., behind in 1u64.., seq: u64,
        owners in prop::collection::btree_map(id(), any::<u128>(), 1..=REPLICAS_MAX),
    ) -> Claim {
        let owners = owners.into_iter().map(|(node, store)| Owner { node, store: StoreId(store) });
        let end = Position { epoch: Epoch(epoch.saturating_sub(behind)), seq };
        Claim { partition: Partition(partition), epoch: Epoch(epoch), owners: owners.collect(), end }
    }
}

/// Decodes bytes as a record of this `kind`, a number below [`KINDS`], and encodes the record again.
fn read(kind: usize, bytes: &[u8]) -> Result<Vec<u8>, RecordProblem> {
    fn again<R: Record>(bytes: &[u8]) -> Result<Vec<u8>, RecordProblem> {
        R::decode(bytes).map(|record| record.encode())
    }
    match kind {
        0 => again::<Binding>(bytes),
        1 => again::<BindingRecord>(bytes),
        2 => again::<BootstrapRecord>(bytes),
        3 => again::<Order>(bytes),
        4 => again::<Pause>(bytes),
        5 => again::<StartRecord>(bytes),
        6 => keyring::decode(bytes).map(|keyring| keyring::encode(&keyring)),
        7 => again::<KeptKeys>(bytes),
        8 => again::<EndedRecord>(bytes),
        9 => again::<ReplicaOrder>(bytes),
        10 => again::<NodeRecord>(bytes),
        11 => again::<MemberRecord>(bytes),
        _ => claim::decode(Partition(7), Epoch(u64::MAX), bytes).map(|claim| claim::encode(&claim)),
    }
}

const KINDS: usize = 13;

fn written() -> impl Strategy<Value = [Vec<u8>; KINDS]> {
    let formed = prop::option::of(any::<u128>().prop_map(ClusterUuid));
    let keys = (any_keyring(), kept_keys());
    let members = (node_record(), member_record());
    (binding(), formed, bootstrap(), order(), any::<bool>(), by(), start(), keys, members, any_claim())
        .prop_map(
            |(
                binding,
                formed,
                bootstrap,
                order,
                paused,
                by,
                start,
                (keyring, kept),
                (node, member),
                claim,
            )| {
                [
                    binding.encode(),
                    BindingRecord { binding, formed }.encode(),
                    bootstrap.encode(),
                    order.encode(),
                    Pause { paused, by: by.clone() }.encode(),
                    start.encode(),
                    keyring::encode(&keyring),
                    kept.encode(),
                    EndedRecord { node: start.node, store: start.store }.encode(),
                    ReplicaOrder { replicas: 1 + (by.len() % REPLICAS_MAX) as u8, by }.encode(),
                    node.encode(),
                    member.encode(),
                    claim::encode(&claim),
                ]
            },
        )
}

fn assert_comes_back<R: Record + PartialEq + Debug>(record: &R) {
    let bytes = record.encode();
    assert!(bytes.len() <= R::BYTES_MAX, "{record:?} takes {} bytes", bytes.len());
    assert_eq!(R::decode(&bytes).as_ref(), Ok(record));
}

proptest! {
    #[test]
    fn gossip_records_survive_an_encoding_round_trip(
        binding in binding(), formed: Option<u128>, bootstrap in bootstrap(), order in order(), paused: bool, by in by(),
        start in start(), node in node_record(), member in member_record(), kept in kept_keys(),
    ) {
        assert_comes_back(&binding);
        assert_comes_back(&BindingRecord { binding, formed: formed.map(ClusterUuid) });
        assert_comes_back(&bootstrap);
        assert_comes_back(&order);
        assert_comes_back(&ReplicaOrder { replicas: 1 + (by.len() % REPLICAS_MAX) as u8, by: by.clone() });
        assert_comes_back(&Pause { paused, by });
        assert_comes_back(&start);
        assert_comes_back(&EndedRecord { node: start.node, store: start.store });
        assert_comes_back(&node);
        assert_comes_back(&member);
        assert_comes_back(&kept);
    }

    #[test]
    fn keyring_and_ownership_records_survive_an_encoding_round_trip(
        keyring in any_keyring(), any_claim in any_claim(),
    ) {
        let value = keyring::encode(&keyring);
        prop_assert!(value.len() <= 258, "the documented size");
        prop_assert_eq!(keyring::decode(&value), Ok(keyring));
        let key = claim::key(any_claim.partition);
        prop_assert_eq!(claim::partition_of(&key), Some(any_claim.partition));
        let value = claim::encode(&any_claim);
        prop_assert!(value.len() <= 582, "the documented size");
        prop_assert_eq!(claim::decode(any_claim.partition, any_claim.epoch, &value), Ok(any_claim));
    }

    #[test]
    fn truncated_or_extended_gossip_records_are_refused(written in written(), at: prop::sample::Index) {
        for (kind, bytes) in written.into_iter().enumerate() {
            prop_assert_eq!(read(kind, &bytes[..at.index(bytes.len())]), Err(RecordProblem::Truncated), "{}", kind);
            let longer = [bytes.as_slice(), &[0]].concat();
            prop_assert_eq!(read(kind, &longer), Err(RecordProblem::TrailingBytes), "{}", kind);
        }
    }

    /// Every accepted value is canonical: no two byte strings encode the same record.
    #[test]
    fn gossip_record_is_accepted_only_in_its_canonical_encoding(
        written in written(),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        noise in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        for (kind, mut bytes) in written.into_iter().enumerate() {
            for (at, byte) in &damage {
                let at = at.index(bytes.len());
                bytes[at] = *byte;
            }
            for bytes in [bytes, noise.clone()] {
                if let Ok(again) = read(kind, &bytes) {
                    prop_assert_eq!(again, bytes, "{}", kind);
                }
            }
        }
    }
}

fn node(name: &str) -> NodeId {
    name.parse().unwrap()
}

/// The settings of the examples in docs/internals/control-plane.md.
fn documented_settings() -> ClusterSettings {
    let settings = ClusterSettings::new("shop".parse().unwrap(), PartitionCount::new(8_192).unwrap());
    ClusterSettings { replicas: 2, ownership: Ownership::Claimed, ..settings }
}

/// A node of the examples, with its store.
fn documented(name: &str) -> Owner {
    let store = if name == "n1" { 0x3f9c } else { 0x09aa };
    Owner { node: node(name), store: StoreId(store << 112) }
}

/// The binding of a node of the examples.
fn documented_binding(name: &str, zone: &str, weight: u32) -> Binding {
    let Owner { node: id, store } = documented(name);
    let list = vec![node("n1"), node("n4")];
    Binding {
        node: id,
        store,
        zone: zone.parse().unwrap(),
        weight: Weight::new(weight).unwrap(),
        list,
        contract: 1,
    }
}

/// The bytes must not change: other versions read them, and docs/internals/control-plane.md shows them to other programs. A change
/// needs a new format.
#[test]
fn encoded_gossip_records_match_the_documentation() {
    let settings = documented_settings();
    CONTROL.shows("terms", &settings.fields());

    let bindings = [documented_binding("n1", "a", 2), documented_binding("n4", "b", 1)];
    let bound = bindings.clone().map(|binding| BindingRecord { binding, formed: None });
    let bootstrap =
        form(&settings, &bindings[0], None, |id| bound.iter().find(|bound| bound.binding.node == *id))
            .unwrap();
    let formed = BindingRecord { binding: bindings[0].clone(), formed: Some(bootstrap.cluster) };

    let n1 = NodeRecord {
        id: node("n1"),
        zone: "a".parse().unwrap(),
        weight: Weight::new(2).unwrap(),
        store: documented("n1").store,
        data: "10.0.0.1:8080".parse().unwrap(),
        peer: Some("10.0.0.1:8082".parse().unwrap()),
        phase: Phase::Active,
    };
    let member = MemberRecord {
        kind: MemberKind::Node,
        generation: 7,
        ready: true,
        admin: Some("10.0.0.1:8081".parse().unwrap()),
        version: "1.0.0".to_owned(),
    };
    let order = Order {
        node: node("n1"),
        store: documented("n1").store,
        phase: OrderPhase::Leaving,
        weight: Weight::new(3),
        by: "root@ops".to_owned(),
    };
    let pause = Pause { paused: true, by: "root@ops".to_owned() };
    let replicas = ReplicaOrder { replicas: 5, by: "root@ops".to_owned() };
    let start = StartRecord {
        node: node("n1"),
        store: documented("n1").store,
        generation: 7,
        nonce: Nonce(0x5a << 120),
    };
    let ended = EndedRecord { node: node("n1"), store: documented("n1").store };
    let condition = ConditionRecord {
        node: node("n1"),
        store: documented("n1").store,
        generation: 7,
        impairment: Some(Impairment::DiskFull),
    };
    let mut keys = Keyring::none();
    [0x22, 0x11].into_iter().for_each(|byte| keys.install(Key::new([byte; 32])).unwrap());
    let keys_on_disk = KeptKeys { version: 2, marks: keys.marks().collect() };
    let decided = Claim {
        partition: Partition(4_711),
        epoch: Epoch(9),
        owners: Arc::new([documented("n4"), documented("n1")]),
        end: Position { epoch: Epoch(8), seq: 301 },
    };
    let records = [
        (n1.key(), n1.encode()),
        (MemberRecord::key("n1"), member.encode()),
        (bindings[0].key(), bound[0].encode()),
        (format!("{}, formed", bindings[0].key()), formed.encode()),
        (BOOTSTRAP_KEY.to_owned(), bootstrap.encode()),
        (claim::key(decided.partition), claim::encode(&decided)),
        (order.key(), order.encode()),
        (PAUSE_KEY.to_owned(), pause.encode()),
        (REPLICAS_KEY.to_owned(), replicas.encode()),
        (start.key(), start.encode()),
        (EndedRecord::key(&ended.node), ended.encode()),
        (condition.key(), condition.encode()),
        (KEYRING_KEY.to_owned(), keyring::encode(&keys)),
        (KeptKeys::key("n1"), keys_on_disk.encode()),
    ];
    let shown: Vec<(&str, String)> = records.iter().map(|(key, bytes)| (key.as_str(), hex(bytes))).collect();
    CONTROL.shows("records", &shown);
}

#[test]
fn size_of_an_ownership_record_matches_its_estimate() {
    for (owners, name_bytes) in [(1, 1), (3, 10), (5, 10), (REPLICAS_MAX, 63)] {
        let owner = |at: usize| {
            let name = format!("{at}{}", "n".repeat(name_bytes - 1));
            Owner { node: node(&name), store: StoreId(u128::MAX) }
        };
        let claim = Claim {
            partition: Partition(65_535),
            epoch: Epoch(10_000),
            owners: (0..owners).map(owner).collect(),
            end: Position { epoch: Epoch(100), seq: 100 },
        };
        let value = claim::encode(&claim).len();
        let actual_bytes = record_bytes(&claim::key(claim.partition), claim.epoch.0, value);
        let estimated_bytes = claim::bytes_of(owners, name_bytes);
        // The length of a short value takes one byte and not two.
        let expected = if value < 128 { estimated_bytes - 1 } else { estimated_bytes };
        assert_eq!(actual_bytes, expected, "{owners} × {name_bytes}");
    }
}

#[test]
fn errors_of_invalid_gossip_records_name_the_field() {
    let owner = |name: &str| Owner { node: node(name), store: StoreId(1) };
    let decided = |owners: Vec<Owner>, end| Claim {
        partition: Partition(7),
        epoch: Epoch(9),
        owners: owners.into(),
        end: Position { epoch: Epoch(end), seq: 1 },
    };
    let read = |claim: &Claim, epoch| claim::decode(Partition(7), Epoch(epoch), &claim::encode(claim));
    let good = decided(vec![owner("n1"), owner("n2")], 8);
    assert_eq!(read(&good, 9).as_ref(), Ok(&good));
    assert_eq!(read(&good, 1), Err(RecordProblem::Field("epoch")), "first claims are derived, not gossiped");
    assert_eq!(read(&good, 8), Err(RecordProblem::Field("end")), "the epoch before ended in it");
    assert_eq!(read(&decided(vec![], 8), 9), Err(RecordProblem::Field("owners")));
    assert_eq!(read(&decided(vec![owner("n1"), owner("n1")], 8), 9), Err(RecordProblem::Field("owners")));
    // The number 8 with a superfluous byte.
    let padded = [&[1, 0x88, 0], &claim::encode(&good)[2..]].concat();
    assert_eq!(claim::decode(Partition(7), Epoch(9), &padded), Err(RecordProblem::Field("end")));

    for key in ["claim/", "claim/x", "claim/07", "claim/+7", "claim/4294967296", "claim/-1", "node/7"] {
        assert_eq!(claim::partition_of(key), None, "{key}");
    }
    let binding = Binding {
        node: node("n1"),
        store: StoreId(1),
        zone: "z".parse().unwrap(),
        weight: Weight::ONE,
        list: vec![node("n2"), node("n1")],
        contract: 1,
    };
    assert_eq!(Binding::decode(&binding.encode()), Err(RecordProblem::Field("list")), "not ascending");
    let without_itself = Binding { list: vec![node("n2")], ..binding.clone() };
    assert_eq!(Binding::decode(&without_itself.encode()), Err(RecordProblem::Field("list")));
    assert!(Binding::decode(&binding.canonical().encode()).is_ok());

    let twice = [&[1, 2][..], &[7; 64]].concat();
    for bad in [&[1, 0][..], &[1, 9], &twice] {
        assert_eq!(keyring::decode(bad), Err(RecordProblem::Field("keys")), "none, too many, and one twice");
    }

    let unprintable = Pause { paused: true, by: "\u{1b}[31mroot".to_owned() };
    assert_eq!(Pause::decode(&unprintable.encode()), Err(RecordProblem::Field("by")));
    let long = Pause { paused: true, by: "ä".repeat(BY_TEXT_BYTES_MAX) };
    assert_eq!(Pause::decode(&long.encode()).unwrap().by, "ä".repeat(BY_TEXT_BYTES_MAX / 2));
}

#[test]
fn largest_bootstrap_records_fit_into_a_gossip_message() {
    let names: Vec<NodeId> =
        (100..100 + BOOTSTRAP_NODES_MAX).map(|n| node(&format!("{n}{}", "x".repeat(60)))).collect();
    let zone: ZoneName = "z".repeat(63).parse().unwrap();
    let binding = Binding {
        node: names[0].clone(),
        store: StoreId(1),
        zone: zone.clone(),
        weight: Weight::ONE,
        list: names.clone(),
        contract: 1,
    };
    let founder = |node: &NodeId| Founder { node: node.clone(), ..Founder::from(&binding) };
    let bootstrap = BootstrapRecord {
        cluster: ClusterUuid(1),
        terms: "x".repeat(4_096),
        contract: 1,
        nodes: names.iter().map(founder).collect(),
        digest: PlacementDigest(1),
    };
    assert!(binding.encode().len() + 17 <= RECORD_VALUE_BYTES_MAX);
    assert!(bootstrap.encode().len() <= RECORD_VALUE_BYTES_MAX);
    assert_eq!(Binding::decode(&binding.encode()), Ok(binding));
    assert_eq!(BootstrapRecord::decode(&bootstrap.encode()), Ok(bootstrap));
}

#[test]
fn ownership_claims_and_member_states_are_not_persisted() {
    for key in ["node/n1", "binding/n1", "bootstrap", "order/n1", "pause", "replicas", "start/n1"] {
        assert!(is_lasting(key), "{key}");
    }
    for key in ["claim/7", "member/n1", "condition/n1", "pauses", "bootstrap/2", "later"] {
        assert!(!is_lasting(key), "{key}");
    }
}

#[test]
fn error_of_an_invalid_node_record_names_the_field() {
    let record = NodeRecord {
        id: node("n1"),
        zone: "a".parse().unwrap(),
        weight: Weight::ONE,
        store: StoreId(7),
        data: "10.0.0.1:80".parse().unwrap(),
        peer: None,
        phase: Phase::Active,
    };
    // format · 2 n1 · 1 a · weight · store · 4 address port · 0 · phase
    let good = record.encode();
    let with = |at: usize, byte: u8| {
        let mut bytes = good.clone();
        bytes[at] = byte;
        NodeRecord::decode(&bytes).unwrap_err()
    };
    assert_eq!(NodeRecord::decode(&[]).unwrap_err(), RecordProblem::Truncated);
    assert_eq!(with(0, 2), RecordProblem::UnknownFormat(2));
    assert_eq!(with(2, b'N'), RecordProblem::Field("id"));
    assert_eq!(with(5, b'_'), RecordProblem::Field("zone"));
    assert_eq!(with(5, 0xff), RecordProblem::Field("text"));
    assert_eq!(with(9, 0), RecordProblem::Field("weight"));
    assert_eq!(with(26, 5), RecordProblem::Field("data address"));
    assert_eq!(with(32, 0), RecordProblem::Field("data address"), "port 0 reaches nobody");
    assert_eq!(with(33, 9), RecordProblem::Field("peer address"));
    assert_eq!(with(34, 2), RecordProblem::Field("phase"));
}

fn router_record(version: String) -> MemberRecord {
    MemberRecord { kind: MemberKind::Router, generation: 1, ready: false, admin: None, version }
}

#[test]
fn member_record_truncates_the_software_version_to_64_bytes() {
    let record = router_record("ä".repeat(40));
    assert_eq!(MemberRecord::decode(&record.encode()).unwrap().version, "ä".repeat(32));
}

#[test]
fn member_record_with_control_characters_in_the_software_version_is_refused() {
    let shouting = router_record("1.0\n\u{1b}[31mroot".to_owned());
    let problem = MemberRecord::decode(&shouting.encode()).unwrap_err();
    let expected = RecordProblem::Field("version");
    assert_eq!(problem, expected, "nothing that is shown to people can steer a terminal");
}
