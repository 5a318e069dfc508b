use ringway_gossip::State;
use ringway_topology::Weight;

use super::*;
use crate::records::{Announcement, GoneStore, Order, Record, ServerRecord};
use crate::servers;

const KEY: &str = "/{key...}";

/// `NAME`, then any of `plain`, `drained`, `gone`, `founded`, `refounded` and `other-key`, with `:` between them.
fn server(number: usize, text: &str) -> AnnouncedServer {
    let words = Vec::from_iter(text.split(':'));
    let has = |word| words.contains(&word);
    let name: NodeId = words[0].parse().unwrap();
    let record = StoreRecord {
        name: name.clone(),
        store: StoreId(number as u128 + 1),
        terms: if has("other-key") { "/{key}/**" } else { KEY }.to_owned(),
        token: 7,
        founding: has("founded").then_some(Founding(1)).or(has("refounded").then_some(Founding(2))),
    };
    let standing = if has("gone") { Standing::Gone } else { Standing::Member };
    let drain = Order {
        node: name.clone(),
        store: servers::STORE,
        phase: OrderPhase::Leaving,
        weight: None,
        by: String::new(),
    };
    let server = Announcement {
        id: name,
        pool: "blobs".parse().unwrap(),
        address: ([10, 0, 0, 1], 1 + number as u16).into(),
        zone: None,
        weight: Weight::ONE,
        evict_after: None,
        name_turn: 1,
    };
    AnnouncedServer {
        record: ServerRecord { server, address_turn: 1, is_stopped: false },
        order: has("drained").then_some(drain),
        companion: Some(State::Alive),
        has_moved: false,
        displaced_by: None,
        store: (!has("plain")).then(|| AnnouncedStore { record, report: StoreReport::default(), standing }),
        multiplexes: false,
    }
}

fn group(text: &str) -> Vec<AnnouncedServer> {
    let mut all = Vec::from_iter(text.split(' ').enumerate().map(|(number, text)| server(number, text)));
    settle_foundings(&mut all);
    all
}

fn report(all: &mut [AnnouncedServer], at: usize) -> &mut StoreReport {
    &mut all[at].store.as_mut().unwrap().report
}

fn check(text: &str) -> Result<(), String> {
    let founders = ["a", "b"].map(|name| name.parse().unwrap()).into();
    StorePool::of(&group(text)).check_founders(&founders, KEY)
}

#[test]
fn pool_is_founded_only_by_exactly_its_founders() {
    assert_eq!(check("a b"), Ok(()));
    assert_eq!(check("a b:drained c:gone"), Ok(()));
    for (text, cause) in [
        ("a", "waits for its founder b"),
        ("a b:plain", "waits for its founder b"),
        ("a b c:plain", "has the backend c"),
        ("a b c", "has the backend c"),
        ("a b:other-key", "use one --key"),
        ("a:drained b:drained", "all founders are drained"),
    ] {
        assert!(check(text).is_err_and(|error| error.contains(cause)), "{text}: {:?}", check(text));
    }
}

#[test]
fn only_the_first_founder_makes_claims_and_only_after_every_survey() {
    let mut all = group("a b");
    let placement = StorePool::of(&all).placement();
    let founds =
        |all: &[AnnouncedServer], name: &str| StorePool::of(all).is_founded_by(&name.parse().unwrap());
    report(&mut all, 0).surveyed = Some(placement);
    report(&mut all, 1).surveyed = Some(placement ^ 2);
    assert!(!founds(&all, "a"), "b has surveyed another placement");
    report(&mut all, 1).surveyed = Some(placement);
    assert!(founds(&all, "a") && !founds(&all, "b"));
    all[1].store.as_mut().unwrap().record.founding = Some(Founding(1));
    assert!(!founds(&all, "a"), "b has claims already");
}

#[test]
fn stores_of_a_second_founding_and_gone_ones_are_in_no_list() {
    let all = group("a:refounded b:founded c d:founded:gone");
    let listed = Vec::from_iter(servers::list(&all).into_iter().map(|backend| backend.id.to_string()));
    assert_eq!(listed, ["b", "c"]);
    assert_eq!(StorePool::of(&all).founding(), Some(Founding(1)));
    let successors = group("a:refounded b:founded:gone");
    assert_eq!(StorePool::of(&successors).founding(), Some(Founding(2)));
}

#[test]
fn drained_and_gone_stores_are_desired_nowhere() {
    let all = group("a b:drained c:gone d");
    let desired = StorePool::of(&all).desired();
    assert_eq!(desired.len(), 16_384, "stored claims depend on this number");
    assert_eq!(BTreeSet::from_iter(desired), [StoreId(1), StoreId(4)].into());
    assert_eq!(StorePool::of(&group("a:drained")).desired(), []);
}

#[test]
fn pool_is_settled_only_by_current_reports_that_cover_all_partitions() {
    let mut settled = group("a b:drained");
    let placement = StorePool::of(&settled).placement();
    *report(&mut settled, 0) = StoreReport { placement, partitions: 16_384, ..StoreReport::default() };
    report(&mut settled, 1).placement = placement;
    assert!(StorePool::of(&settled).is_settled());
    let mut switched_off = settled.clone();
    switched_off[1].companion = Some(State::Dead);
    report(&mut switched_off, 1).placement ^= 2;
    assert!(StorePool::of(&switched_off).is_settled());
    let changes: [fn(&mut [AnnouncedServer]); 4] = [
        |all| report(all, 0).partitions -= 1,
        |all| report(all, 0).partitions_to_move = 1,
        |all| report(all, 1).partitions_to_clean = 1,
        |all| all[1].order = None,
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut all = settled.clone();
        change(&mut all);
        assert!(!StorePool::of(&all).is_settled(), "change {number}");
    }
}

#[test]
fn records_of_stores_are_read_as_written() {
    let record = server(0, "a:founded").store.unwrap().record;
    assert_eq!(StoreRecord::decode(&record.encode()), Ok(record));
    let report = StoreReport {
        placement: u64::MAX,
        claims: 2,
        surveyed: Some(3),
        partitions: 4,
        partitions_to_move: 5,
        partitions_to_clean: 6,
        values_left: 7,
        values_copied: 8,
        bytes_copied: 9,
        is_serving: true,
        is_empty: false,
        has_evicted_values: true,
        is_misrouted: true,
        problem: Some("ü".repeat(1_000)),
    };
    assert_eq!(StoreReport::decode(&report.encode()), Ok(report));
    assert_eq!(GoneStore::decode(&GoneStore(StoreId(5)).encode()), Ok(GoneStore(StoreId(5))));
}
