//! The plane of listed backends: how readings and health checks change the map.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_control::backends::{
    Backend, BackendEvent, BackendPlane, BackendPlaneOptions, CheckConnection, CheckOrder, CheckRules,
    ConnectionReuse, HOLD_REMOVED_DEFAULT, KeptCheckOutcome, ListProblem, Observation, RING_NAME_LABEL,
};
use ringway_reason::failure::BackendError;
use ringway_topology::{
    Algorithm, ClusterSettings, Health, Map, Membership, PartitionCount, Phase, Placement, PlacementParams,
    ProxyRing, Weight,
};

const RULES: CheckRules = CheckRules {
    interval: Duration::from_secs(2),
    fast_interval: Duration::from_millis(500),
    rise: 2,
    fall: 3,
};

fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn plane(checks: Option<CheckRules>) -> BackendPlane {
    plane_by(Algorithm::Balanced, checks)
}

fn plane_by(algorithm: Algorithm, checks: Option<CheckRules>) -> BackendPlane {
    let settings = ClusterSettings::new("backends".parse().unwrap(), PartitionCount::new(1_024).unwrap());
    let settings = ClusterSettings { replicas: 3, algorithm, ..settings };
    let options = BackendPlaneOptions {
        settings,
        id: "proxy-1".parse().unwrap(),
        admin: None,
        version: "1".to_owned(),
        source: "backends.dns".to_owned(),
        is_fixed: false,
        hold_removed: HOLD_REMOVED_DEFAULT,
        checks,
        seed: 7,
    };
    BackendPlane::new(options, s(0))
}

fn backend(n: u8) -> Backend {
    Backend {
        id: format!("web-{n}").parse().unwrap(),
        address: SocketAddr::from(([10, 0, 0, n], 80)),
        host: None,
        weight: Weight::ONE,
        zone: None,
        drain: false,
        metadata: BTreeMap::new(),
        facts: Default::default(),
    }
}

fn listed(numbers: impl IntoIterator<Item = u8>) -> Observation {
    Observation::Backends(numbers.into_iter().map(backend).collect())
}

fn events(plane: &mut BackendPlane) -> Vec<BackendEvent> {
    std::iter::from_fn(|| plane.poll_event()).collect()
}

/// The primary of every partition.
fn primaries(map: &Map) -> Vec<String> {
    let primary = |partition| map.node(map.owners(partition).primary().unwrap()).unwrap().id.to_string();
    map.partitions().map(primary).collect()
}

fn after(plane: &mut BackendPlane, now: Duration, observation: Observation) -> Option<Arc<Map>> {
    plane.handle_observation(now, observation);
    plane.poll_publish()
}

#[test]
fn proxy_is_not_ready_before_the_first_backend_list() {
    let mut plane = plane(None);
    assert_eq!(plane.readiness().to_string(), "not ready: backends.dns has not been read yet");
    assert_eq!(after(&mut plane, s(1), Observation::Failed("no such name".to_owned())).map(drop), None);
    assert!(plane.readiness().to_string().ends_with("backends.dns cannot be used: no such name"));
    let map = after(&mut plane, s(2), listed(1..=3)).unwrap();
    assert!(plane.readiness().is_ready());
    assert_eq!(map.nodes().len(), 3);
    assert!(map.partitions().all(|partition| map.owners(partition).as_slice().len() == 3));
    assert_eq!(events(&mut plane).last(), Some(&BackendEvent::Ready));
}

#[test]
fn invalid_backend_list_is_reported_once_and_the_previous_list_stays_in_use() {
    let mut plane = plane(None);
    let map = after(&mut plane, s(0), listed(1..=3)).unwrap();
    events(&mut plane);
    let same_name =
        Observation::Backends(vec![backend(1), Backend { address: backend(2).address, ..backend(1) }]);
    let same_address =
        Observation::Backends(vec![backend(1), Backend { address: backend(1).address, ..backend(2) }]);
    for (reading, word) in [
        (listed([]), "empty"),
        (Observation::Failed("SERVFAIL".to_owned()), "SERVFAIL"),
        (same_name, "the name web-1"),
        (same_address, "web-1 and web-2 both have the address 10.0.0.1:80"),
    ] {
        for _ in 0..2 {
            assert!(after(&mut plane, s(5), reading.clone()).is_none(), "{word}");
        }
        let reported = events(&mut plane);
        let [BackendEvent::Unreadable { problem }] = reported.as_slice() else {
            panic!("told once: {reported:?}")
        };
        assert!(problem.contains(word), "{problem}");
        plane.handle_timeout(s(5_000));
        assert!(plane.poll_publish().is_none(), "{word}");
    }
    let view = plane.view(s(100));
    assert_eq!((view.confirmed_at, view.backends.unwrap().backends.len()), (Some(s(0)), 3));
    assert!(after(&mut plane, s(6), listed(1..=3)).is_none(), "the same list is no news");
    assert_eq!(events(&mut plane), [BackendEvent::ReadAgain]);
    assert_eq!(map.nodes().len(), 3);
}

#[test]
fn backend_missing_from_the_list_is_removed_only_after_a_delay() {
    let mut plane = plane(None);
    let full_map = after(&mut plane, s(0), listed(1..=4)).unwrap();
    assert!(after(&mut plane, s(10), listed(1..=3)).is_none(), "a truncated answer moves nothing");
    assert!(after(&mut plane, s(20), listed(1..=4)).is_none(), "and nor does its correction");
    assert!(after(&mut plane, s(30), listed(1..=3)).is_none());
    assert_eq!(plane.poll_timeout(), Some(s(60)));
    plane.handle_timeout(s(59));
    assert!(plane.poll_publish().is_none());
    plane.handle_timeout(s(60));
    let without = plane.poll_publish().unwrap();
    let moved =
        primaries(&full_map).into_iter().zip(primaries(&without)).filter(|(before, after)| before != after);
    let (from, others): (Vec<_>, Vec<_>) = moved.partition(|(before, _)| before == "web-4");
    assert!(!from.is_empty() && others.len() < 1_024 / 50, "{} keys of others moved", others.len());
    assert_eq!(plane.poll_timeout(), None);
}

#[test]
fn unlisted_backend_is_not_removed_while_the_backend_list_cannot_be_read() {
    let mut plane = plane(None);
    after(&mut plane, s(0), listed(1..=4)).unwrap();
    after(&mut plane, s(10), listed(1..=3));
    after(&mut plane, s(11), Observation::Failed("timeout".to_owned()));
    assert_eq!(plane.poll_timeout(), None);
    plane.handle_timeout(s(500));
    assert!(plane.poll_publish().is_none());
    assert!(after(&mut plane, s(501), listed(1..=3)).is_none(), "it was missing for a second only");
    plane.handle_timeout(s(530));
    assert_eq!(plane.poll_publish().unwrap().nodes().len(), 3);
}

#[test]
fn removal_delay_of_an_unlisted_backend_pauses_while_the_list_source_is_down() {
    let mut plane = plane(None);
    after(&mut plane, s(0), listed(1..=3)).unwrap();
    after(&mut plane, s(10), listed(1..=1));
    for (at, problem) in [(15, Observation::Failed("no connection".to_owned())), (20, listed([]))] {
        after(&mut plane, s(at), problem);
    }
    after(&mut plane, s(100), listed(1..=1));
    let removed = |plane: &mut BackendPlane, at| {
        plane.handle_timeout(s(at));
        plane.poll_publish().map(|map| map.nodes().len())
    };
    assert_eq!(removed(&mut plane, 124), None, "5 of the 30 seconds had passed before the failure");
    assert_eq!(removed(&mut plane, 125), Some(1));
}

#[test]
fn backend_keeps_its_keys_when_its_address_changes() {
    let mut plane = plane(None);
    let before = after(&mut plane, s(0), listed(1..=3)).unwrap();
    let moved = Backend { address: "10.0.9.9:80".parse().unwrap(), ..backend(1) };
    let map = after(&mut plane, s(1), Observation::Backends(vec![backend(3), backend(2), moved])).unwrap();
    assert_eq!(primaries(&before), primaries(&map));
    assert_eq!(map.nodes()[0].data, "10.0.9.9:80".parse().unwrap());

    // web-4 has the former address of web-2, so requests for web-2 must not go there any more.
    let successor = Backend { address: backend(2).address, ..backend(4) };
    let map =
        after(&mut plane, s(2), Observation::Backends(vec![backend(1), backend(3), successor])).unwrap();
    let names: Vec<&str> = map.nodes().iter().map(|node| node.id.as_str()).collect();
    assert_eq!(names, ["web-1", "web-3", "web-4"]);
}

#[test]
fn equal_backend_sets_give_equal_partition_maps_in_any_list_order() {
    let [mut one, mut other] = [plane(None), plane(None)];
    after(&mut one, s(0), listed([3, 1]));
    let one = after(&mut one, s(1), listed([1, 2, 3])).unwrap();
    let other = after(&mut other, s(9), listed([3, 2, 1])).unwrap();
    assert_eq!(one.digest(), other.digest());
}

#[test]
fn backend_gets_partitions_by_its_listed_weight_and_none_if_drained() {
    let mut plane = plane(None);
    after(&mut plane, s(0), listed(1..=3)).unwrap();
    let heavy = Backend { weight: Weight::new(3).unwrap(), zone: Some("b".parse().unwrap()), ..backend(2) };
    let drained = Backend { drain: true, ..backend(3) };
    let map = after(&mut plane, s(1), Observation::Backends(vec![backend(1), heavy, drained])).unwrap();
    let of = |name: &str| primaries(&map).into_iter().filter(|primary| primary == name).count();
    assert!((700..830).contains(&of("web-2")), "{}", of("web-2"));
    assert_eq!((of("web-3"), map.nodes()[2].phase), (0, Phase::Leaving));
    assert_eq!(map.nodes()[1].zone.as_str(), "b");
}

/// How long a check takes.
const CHECK_DURATION: Duration = Duration::from_millis(3);

/// Waits for the next check and reports its result.
fn check(plane: &mut BackendPlane, result: Result<(), String>) -> (Duration, CheckOrder) {
    let at = plane.poll_timeout().unwrap();
    let order = plane.poll_check(at).unwrap();
    plane.handle_check(at + CHECK_DURATION, &order, result.map_err(|text| BackendError::new(None, text)));
    (at, order)
}

#[test]
fn first_health_check_sets_backend_health_and_later_changes_need_several_results() {
    let failed = || Err("refused".to_owned());
    let mut plane = plane(Some(RULES));
    let map = after(&mut plane, s(0), listed([1])).unwrap();
    assert_eq!(map.nodes()[0].health, Health::Alive, "until it is checked");
    check(&mut plane, failed());
    let dead = plane.poll_publish().unwrap();
    assert_eq!((dead.nodes()[0].health, dead.digest()), (Health::Dead, map.digest()));

    let (first, _) = check(&mut plane, Ok(()));
    assert!(plane.poll_publish().is_none(), "one success is not enough");
    let (second, _) = check(&mut plane, Ok(()));
    assert!(second - first <= RULES.fast_interval, "an open state is checked faster");
    assert_eq!(plane.poll_publish().unwrap().nodes()[0].health, Health::Alive);

    let mut began_at = s(0);
    for result in [failed(), failed(), Ok(()), failed(), failed()] {
        (began_at, _) = check(&mut plane, result);
        assert!(plane.poll_publish().is_none(), "three failures in a row are wanted");
    }
    let view = plane.view(s(60)).backends.unwrap();
    assert_eq!(view.backends[0].check_problem.as_deref(), Some("refused"));
    let last_check = view.backends[0].last_check.unwrap();
    assert_eq!((last_check.ended_at, last_check.duration), (began_at + CHECK_DURATION, CHECK_DURATION));
    events(&mut plane);
    check(&mut plane, failed());
    assert_eq!(plane.poll_publish().unwrap().nodes()[0].health, Health::Dead);
    let down = BackendEvent::Down { id: backend(1).id, problem: "refused".to_owned() };
    assert_eq!(events(&mut plane), [down]);
}

#[test]
fn checks_of_a_large_pool_share_wakeups_and_keep_their_interval() {
    let mut plane = plane(Some(RULES));
    after(&mut plane, s(0), listed(1..=200)).unwrap();
    let mut checks: Vec<_> = (0..4_000).map(|_| check(&mut plane, Ok(()))).skip(600).collect();
    let batches: Vec<_> = checks.chunk_by(|a, b| a.0 == b.0).map(<[_]>::len).collect();
    assert!(batches.len() < 400 && batches.iter().all(|checks| *checks < 30), "{batches:?}");
    checks.sort_by_key(|(_, order)| order.address);
    for pair in checks.windows(2).filter(|pair| pair[0].1.id == pair[1].1.id) {
        let pause = pair[1].0 - pair[0].0 - CHECK_DURATION;
        assert!((RULES.interval * 9 / 10..=RULES.interval).contains(&pause), "{pause:?}");
    }
}

#[test]
fn only_frequent_checks_of_a_large_pool_keep_connections() {
    for (backends, interval, idle_timeout, keeps) in
        [(32, 2, 20, true), (31, 2, 20, false), (32, 2, 1, false), (32, 2, 0, false), (32, 60, 90, false)]
    {
        let mut plane = plane(Some(CheckRules { interval: s(interval), ..RULES }));
        after(&mut plane, s(0), listed(1..=backends)).unwrap();
        let (_, order) = check(&mut plane, Ok(()));
        assert_eq!(plane.may_keep_connection(&order.id, s(idle_timeout)), keeps);
    }
}

#[test]
fn kept_connection_fails_no_check_and_hides_a_closed_listener_for_at_most_60_s_without_requests() {
    #[derive(Default)]
    struct Server {
        reuse: ConnectionReuse,
        refuses_since: Option<Duration>,
        /// The checks that the backend must pass until it is neither down nor suspect.
        passes_owed: u32,
        failures: u32,
        lost_attempts: u64,
    }
    for seed in 0..10 {
        let (mut plane, mut random) = (plane(Some(RULES)), ringway_base::Rng::new(seed));
        after(&mut plane, s(0), listed(1..=32)).unwrap();
        let (mut servers, mut reused) = (std::collections::BTreeMap::<_, Server>::new(), 0);
        for _ in 0..10_000 {
            let now = plane.poll_timeout().unwrap();
            let order = plane.poll_check(now).unwrap();
            let server = servers.entry(order.id.clone()).or_default();
            if random.below(if server.refuses_since.is_some() { 30 } else { 200 }) == 0 {
                server.refuses_since = server.refuses_since.xor(Some(now));
            }
            let (accepts, is_dropped) = (server.refuses_since.is_none(), random.below(200) == 0);
            let (is_open, is_lost) = (random.below(30) == 0, random.below(30) == 0);
            server.lost_attempts += u64::from(is_lost);
            server.reuse.handle_lost_attempts((!is_open).then_some(server.lost_attempts));
            let choice = server.reuse.begin(now, plane.may_keep_connection(&order.id, s(20)), random.bits());
            assert!(server.passes_owed == 0 || choice == CheckConnection::Single, "seed {seed}: {choice:?}");
            reused += usize::from(choice == CheckConnection::Kept);
            let outcome = match choice {
                CheckConnection::Single => None,
                CheckConnection::Kept if !is_dropped => Some(KeptCheckOutcome::Kept),
                CheckConnection::First | CheckConnection::Renewed if accepts => Some(KeptCheckOutcome::Kept),
                _ => Some(KeptCheckOutcome::NoResponse),
            };
            let result = outcome.and_then(|outcome| server.reuse.end(now, outcome));
            let result = result
                .unwrap_or_else(|| accepts.then_some(()).ok_or_else(|| BackendError::new(None, "refused")));
            match server.refuses_since {
                None => assert_eq!(result, Ok(()), "seed {seed}"),
                Some(since) => {
                    assert!(result.is_err() || (now < since + s(60) && !is_open && !is_lost), "seed {seed}")
                }
            }
            (server.failures, server.passes_owed) = match result {
                Ok(()) => (0, server.passes_owed.saturating_sub(1)),
                Err(_) => {
                    (server.failures + 1, if server.failures + 1 < RULES.fall { 1 } else { RULES.rise })
                }
            };
            plane.handle_check(now, &order, result);
        }
        assert!(reused > 5_000, "seed {seed}: only {reused} checks on kept connections");
    }
}

#[test]
fn health_check_result_for_an_old_address_is_ignored() {
    let mut plane = plane(Some(RULES));
    after(&mut plane, s(0), listed([1])).unwrap();
    let at = plane.poll_timeout().unwrap();
    let order = plane.poll_check(at).unwrap();
    assert_eq!(plane.poll_check(s(100)), None, "one check of a backend at a time");
    let moved = Backend { address: "10.0.9.9:80".parse().unwrap(), ..backend(1) };
    after(&mut plane, at, Observation::Backends(vec![moved])).unwrap();
    plane.handle_check(at, &order, Err(BackendError::new(None, "refused")));
    assert!(plane.poll_publish().is_none());
    assert_eq!(plane.poll_check(s(100)).unwrap().address, "10.0.9.9:80".parse().unwrap());
}

#[test]
fn backend_list_with_too_many_entries_is_refused() {
    let many = (0..=ringway_control::backends::BACKENDS_MAX).map(|n| Backend {
        id: format!("web-{n}").parse().unwrap(),
        address: SocketAddr::from(([10, 0, (n >> 8) as u8, n as u8], 80)),
        ..backend(1)
    });
    let many: Vec<Backend> = many.collect();
    assert_eq!(ListProblem::check(&many), Err(ListProblem::TooMany(many.len())));
    assert_eq!(ListProblem::check(&many[1..]), Ok(()));
}

#[test]
fn old_backend_list_stays_in_use_until_a_newly_configured_source_answers() {
    let mut plane = plane(None);
    let before = after(&mut plane, s(0), listed(1..=3)).unwrap();
    after(&mut plane, s(10), listed(1..=2));
    plane.set_source(s(15), "backends.etcd".to_owned(), false);
    events(&mut plane);
    assert_eq!(plane.reading(), None);
    assert!(after(&mut plane, s(16), Observation::Failed("refused".to_owned())).is_none());
    assert_eq!(plane.reading(), Some(Err("refused".to_owned())));
    plane.handle_timeout(s(500));
    assert!(plane.poll_publish().is_none(), "nothing confirms that web-3 is gone");
    let view = plane.view(s(500));
    let listed_view = view.backends.unwrap();
    assert!(plane.readiness().is_ready() && listed_view.is_former_list);
    assert_eq!((listed_view.source.as_str(), view.confirmed_at), ("backends.etcd", Some(s(10))));

    assert!(after(&mut plane, s(501), listed(1..=3)).is_none(), "names that stay keep their keys");
    assert_eq!((plane.reading(), before.nodes().len()), (Some(Ok(())), 3));
    let replaced = BackendEvent::SourceReplaced { source: "backends.etcd".to_owned() };
    assert!(events(&mut plane).contains(&replaced));
}

#[test]
fn backend_keeps_its_health_when_health_check_settings_change() {
    let mut plane = plane(Some(RULES));
    after(&mut plane, s(0), listed([1])).unwrap();
    check(&mut plane, Err("refused".to_owned()));
    plane.poll_publish().unwrap();
    let (at, order) = {
        let at = plane.poll_timeout().unwrap();
        (at, plane.poll_check(at).unwrap())
    };
    plane.set_checks(at, Some(CheckRules { rise: 1, ..RULES }));
    assert!(plane.poll_publish().is_none(), "it is still dead");
    plane.handle_check(at, &order, Ok(()));
    assert!(plane.poll_publish().is_none(), "a result of the former checks counts for nothing");
    let (checked_at, _) = check(&mut plane, Ok(()));
    assert!(checked_at <= at + RULES.fast_interval, "it is checked soon");
    assert_eq!(plane.poll_publish().unwrap().nodes()[0].health, Health::Alive);

    check(&mut plane, Err("refused".to_owned()));
    check(&mut plane, Err("refused".to_owned()));
    check(&mut plane, Err("refused".to_owned()));
    assert_eq!(plane.poll_publish().unwrap().nodes()[0].health, Health::Dead);
    plane.set_checks(s(100), None);
    assert_eq!(plane.poll_publish().unwrap().nodes()[0].health, Health::Alive, "nothing says otherwise");
    assert_eq!(plane.poll_check(s(200)), None);
}

#[test]
fn changed_removal_delay_applies_to_backends_that_are_already_unlisted() {
    let mut plane = plane(None);
    after(&mut plane, s(0), listed(1..=4)).unwrap();
    after(&mut plane, s(10), listed(1..=3));
    plane.set_hold_removed(s(5));
    plane.handle_timeout(s(15));
    assert_eq!(plane.poll_publish().unwrap().nodes().len(), 3);
}

#[test]
fn fixed_partitions_replace_the_placement_only_if_every_backend_has_them() {
    let mut plane = plane(None);
    let mut list = vec![
        backend(1).with_partitions(&[0..=0, 1_000..=1_023]),
        backend(2).with_partitions(&[1..=999]),
        backend(3).with_partitions(&[]),
    ];
    assert_eq!(list[0].partitions(), Some(vec![0..=0, 1_000..=1_023]));
    assert_eq!((list[2].partitions(), backend(3).partitions()), (Some(Vec::new()), None));
    let fixed = primaries(&after(&mut plane, s(0), Observation::Backends(list.clone())).unwrap());
    assert_eq!(fixed, [vec!["web-1"], vec!["web-2"; 999], vec!["web-1"; 24]].concat());
    while plane.poll_event().is_some() {}
    (list[1], list[2]) = (backend(2).with_partitions(&[]), backend(3).with_partitions(&[1..=999]));
    let moved = primaries(&after(&mut plane, s(1), Observation::Backends(list.clone())).unwrap());
    assert_eq!((moved[1].as_str(), plane.poll_event()), ("web-3", None));
    list[2] = backend(3);
    let placed = primaries(&after(&mut plane, s(1), Observation::Backends(list)).unwrap());
    assert!(placed.contains(&"web-3".to_owned()));
}

fn named(n: u8, ring_name: &str) -> Backend {
    Backend { metadata: [(RING_NAME_LABEL.to_owned(), ring_name.to_owned())].into(), ..backend(n) }
}

#[test]
fn nginx_hash_ring_hashes_the_ring_name_of_a_backend_or_else_its_address() {
    let nginx = Algorithm::Ring(ProxyRing::Nginx);
    let mut plane = plane_by(nginx, None);
    let names = ["cache-a:80", "cache-b:80"];
    let list = Observation::Backends(vec![named(1, names[0]), named(2, names[1]), backend(3)]);
    let map = after(&mut plane, s(0), list).unwrap();
    let weighted = map.nodes().iter().map(|node| (node, node.weight));
    let given = [(backend(1).id, names[0].into()), (backend(2).id, names[1].into())].into();
    assert_eq!(*map.ring_names(), given);
    let membership = Membership::of_entries(nginx, &given, weighted);
    assert_eq!(membership.ring_name(&membership.nodes()[2]), "10.0.0.3:80", "by its address without a name");
    let expected = Placement::whole(PlacementParams::from(map.settings()), &membership);
    assert_eq!(
        map.digest(),
        Map::derived(Arc::new(map.settings().clone()), map.nodes().to_vec(), &expected).digest()
    );

    // A new address changes nothing for a backend with a ring name.
    let moved = Backend { address: "10.0.9.9:80".parse().unwrap(), ..named(1, names[0]) };
    let list = Observation::Backends(vec![moved, named(2, names[1]), backend(3)]);
    assert_eq!(primaries(&after(&mut plane, s(1), list).unwrap()), primaries(&map));
}

#[test]
fn backend_list_is_refused_if_a_backend_has_an_invalid_or_repeated_ring_name() {
    let mut plane = plane_by(Algorithm::Ring(ProxyRing::HaProxy), None);
    after(&mut plane, s(0), listed(1..=3)).unwrap();
    for (list, words) in [
        (
            vec![backend(1), named(2, "cache-b:80")],
            ["web-2 has the ring name `cache-b:80`", "a number from 1"],
        ),
        (
            vec![backend(1), named(2, "1")],
            ["web-1 and web-2 have the same ring name `1`", "`ring_name` of its own"],
        ),
    ] {
        events(&mut plane);
        assert!(after(&mut plane, s(1), Observation::Backends(list)).is_none());
        let reported = events(&mut plane);
        let [BackendEvent::Unreadable { problem }] = reported.as_slice() else { panic!("{reported:?}") };
        assert!(words.iter().all(|word| problem.contains(word)), "{problem}");
    }
    // A drained backend has no points on the ring. A missing backend gives up its place on the ring to a listed backend
    // with the same ring name.
    let drained = Backend { drain: true, ..backend(1) };
    let list = Observation::Backends(vec![drained, named(4, "1"), named(5, "2"), backend(3)]);
    let map = after(&mut plane, s(2), list).unwrap();
    let names: Vec<&str> = map.nodes().iter().map(|node| node.id.as_str()).collect();
    assert_eq!(names, ["web-1", "web-3", "web-4", "web-5"]);
    assert!(primaries(&map).iter().any(|primary| primary == "web-5"));
}

/// A backend in one of three zones.
fn zoned(n: u8) -> Backend {
    Backend { zone: ["a", "b", "c"][usize::from(n % 3)].parse().ok(), ..backend(n) }
}

fn plane_of_zone_a() -> BackendPlane {
    let mut plane = plane(Some(RULES));
    plane.keep_only_zone("a".parse().unwrap());
    plane
}

#[test]
fn own_zone_gives_the_map_of_a_list_with_only_that_zone_unless_it_has_no_active_backend() {
    let mut filtering = plane_of_zone_a();
    filtering.set_hold_removed(s(0));
    let mut map = None;
    // Each of six backends is unlisted, listed or drained.
    for states in 1..3_u32.pow(6) {
        let state = |n: u8| states / 3_u32.pow(n.into()) % 3;
        let list = (0..6).filter(|n| state(*n) > 0).map(|n| Backend { drain: state(n) == 2, ..zoned(n) });
        let list: Vec<Backend> = list.collect();
        let local: Vec<Backend> = list.iter().filter(|it| it.zone == zoned(0).zone).cloned().collect();
        let expected = if local.iter().any(|it| !it.drain) { local } else { list.clone() };
        let expected = after(&mut plane(None), s(0), Observation::Backends(expected)).unwrap();
        map = after(&mut filtering, s(states.into()), Observation::Backends(list)).or(map);
        assert_eq!(map.as_ref().unwrap().digest(), expected.digest(), "{states}");
    }
}

#[test]
fn own_zone_keeps_its_keys_while_the_list_lacks_it_and_others_get_no_check_or_event() {
    let mut plane = plane_of_zone_a();
    let list = |numbers: &[u8]| Observation::Backends(numbers.iter().copied().map(zoned).collect());
    let map = after(&mut plane, s(0), list(&[0, 1, 2])).unwrap();
    assert_eq!(map.nodes().len(), 1);
    let added = BackendEvent::Added { id: zoned(0).id, address: zoned(0).address };
    assert_eq!(events(&mut plane), [added, BackendEvent::Ready]);
    let checked = Vec::from_iter(std::iter::from_fn(|| plane.poll_check(s(9))).map(|order| order.id));
    assert_eq!(checked, [zoned(0).id]);

    assert_eq!(after(&mut plane, s(10), list(&[1, 2])).map(|map| map.nodes().to_vec()), None);
    plane.handle_timeout(s(10) + HOLD_REMOVED_DEFAULT);
    assert_eq!(plane.poll_publish().unwrap().nodes().len(), 2);
    let returned = after(&mut plane, s(50), list(&[0, 1, 2])).unwrap();
    assert_eq!(primaries(&returned), primaries(&map));
}
