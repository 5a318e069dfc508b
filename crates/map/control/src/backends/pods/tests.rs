use std::sync::Arc;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use ringway_topology::{ClusterSettings, Health, Map, PartitionCount, Phase, ProxyRing};

use super::*;
use crate::backends::{BackendPlane, BackendPlaneOptions, Observation, resolve_conflicts};

const HOLD: Duration = Duration::from_secs(30);

fn pod(number: u16, host: u16) -> PodEndpoint {
    let [high, low] = host.to_be_bytes();
    PodEndpoint {
        id: format!("p{number}").parse().unwrap(),
        ip: [10, 0, high, low].into(),
        port: Some(80),
        zone: None,
        is_serving: true,
        is_terminating: false,
        slice_version: 1,
    }
}

/// Few names and addresses, so that they collide.
fn any_endpoints() -> impl Strategy<Value = Vec<PodEndpoint>> {
    let port = prop::option::weighted(0.8, Just(80));
    let entry = (0..4_u16, 0..5_u16, port, any::<[bool; 2]>(), 0..2_u64).prop_map(
        |(number, host, port, [is_serving, is_terminating], slice_version)| PodEndpoint {
            port,
            is_serving,
            is_terminating,
            slice_version,
            ..pod(number, host)
        },
    );
    vec(entry, 0..6)
}

/// The way from endpoints to maps, as in a proxy.
struct Router {
    list: PodList,
    plane: BackendPlane,
    map: Option<Arc<Map>>,
    now: Duration,
}

impl Router {
    fn new(have_data: bool) -> Self {
        let options = BackendPlaneOptions {
            settings: ClusterSettings::new("pods".parse().unwrap(), PartitionCount::new(64).unwrap()),
            id: "proxy".parse().unwrap(),
            admin: None,
            version: String::new(),
            source: String::new(),
            is_fixed: false,
            hold_removed: HOLD,
            checks: None,
            seed: 1,
        };
        let list = PodList::new(PodRules { have_data, ..PodRules::default() }, false);
        Self { list, plane: BackendPlane::new(options, Duration::ZERO), map: None, now: Duration::ZERO }
    }

    fn see(&mut self, endpoints: &[PodEndpoint], then_wait: Duration) {
        let (previous, result) = (self.list.backends().to_vec(), self.list.update(endpoints));
        if let Ok(usable) = resolve_conflicts(None, &previous, self.list.backends().to_vec(), Vec::new()) {
            assert_eq!(usable.unusable, []);
            self.plane.handle_observation(self.now, Observation::Backends(usable.backends));
        }
        if let Err(problem) = result {
            self.plane.handle_observation(self.now, Observation::Failed(format!("{problem:?}")));
        }
        self.now += then_wait;
        self.plane.handle_timeout(self.now);
        self.map = self.plane.poll_publish().or(self.map.take());
    }

    fn primaries(&self) -> Vec<NodeId> {
        let map = self.map.as_ref().unwrap();
        map.partitions().map(|it| map.node(map.owners(it).primary().unwrap()).unwrap().id.clone()).collect()
    }
}

proptest! {
    #[test]
    fn map_has_a_live_backend_only_where_a_pod_of_its_name_serves(
        steps in vec((any_endpoints(), 0..40_u64), 1..8),
        have_data: bool,
    ) {
        let mut router = Router::new(have_data);
        for (endpoints, seconds) in steps {
            router.see(&endpoints, Duration::from_secs(seconds));
            let live: Vec<_> = router.map.iter().flat_map(|map| map.nodes()).filter(|it| it.health != Health::Left).collect();
            for node in &live {
                let is_its_pod = |pod: &PodEndpoint| (&pod.id, pod.ip, pod.is_serving) == (&node.id, node.data.ip(), true);
                prop_assert!(endpoints.iter().any(is_its_pod), "{node:?}");
            }
            prop_assert_eq!(live.iter().map(|node| node.data).collect::<BTreeSet<_>>().len(), live.len());
            prop_assert!(live.is_empty() || live.iter().any(|node| node.phase == Phase::Active), "all are drained");
        }
    }

    #[test]
    fn pods_with_data_keep_their_keys_through_any_changes_within_the_hold(steps in vec(any_endpoints(), 1..8)) {
        let mut router = Router::new(true);
        router.see(&[0, 1, 2, 3].map(|number| pod(number, number)), HOLD);
        let primaries = router.primaries();
        for endpoints in steps {
            router.see(&endpoints, if endpoints.is_empty() { HOLD * 100 } else { HOLD / 10 });
            prop_assert_eq!(&router.primaries(), &primaries);
        }
    }

    #[test]
    fn pods_are_followed_whichever_of_their_ring_names_are_unusable(
        steps in vec((any_endpoints(), any::<[bool; 4]>()), 1..8),
    ) {
        let (mut list, mut in_use) = (PodList::new(PodRules::default(), false), Vec::new());
        for (endpoints, has_number) in steps {
            let _ = list.update(&endpoints);
            let mut listed = list.backends().to_vec();
            for (backend, has_number) in listed.iter_mut().zip(has_number) {
                let name = backend.id.as_str().replace('p', if has_number { "1" } else { "p" });
                backend.metadata.insert(RING_NAME_LABEL.to_owned(), name);
            }
            let usable = resolve_conflicts(Some(ProxyRing::HaProxy), &in_use, listed, Vec::new());
            in_use = usable.map_or(in_use, |usable| usable.backends);
            for live in in_use.iter().filter(|it| it.stop_reason().is_none()) {
                let is_its_pod = |pod: &PodEndpoint| (&pod.id, pod.ip, pod.is_serving) == (&live.id, live.address.ip(), true);
                prop_assert!(endpoints.iter().any(is_its_pod), "{live:?}");
            }
        }
    }

    #[test]
    fn order_of_the_endpoints_does_not_matter(mut endpoints in any_endpoints()) {
        let list = |endpoints: &[PodEndpoint]| {
            let mut list = PodList::new(PodRules::default(), false);
            (list.update(endpoints), list.backends)
        };
        let first = list(&endpoints);
        endpoints.reverse();
        prop_assert_eq!(list(&endpoints), first);
    }
}

#[test]
fn address_of_a_terminating_pod_belongs_to_the_new_pod_even_before_that_is_ready() {
    let mut list = PodList::new(PodRules::default(), false);
    let old = PodEndpoint { is_terminating: true, ..pod(0, 7) };
    list.update(&[old, PodEndpoint { is_serving: false, ..pod(1, 7) }]).unwrap();
    let reasons: Vec<_> = list.backends().iter().filter_map(Backend::stop_reason).collect();
    assert_eq!(reasons, ["its address has passed to p1", "its pod is not ready"]);
}

#[test]
fn address_of_several_pods_is_unused_until_one_is_left() {
    let mut list = PodList::new(PodRules::default(), false);
    let mut in_use = |endpoints: &[PodEndpoint]| {
        list.update(endpoints).unwrap();
        Vec::from_iter(list.backends().iter().map(|it| it.stop_reason().is_none()))
    };
    assert_eq!(in_use(&[pod(0, 7), pod(1, 7), pod(2, 7), pod(3, 8)]), [false, false, false, true]);
    assert_eq!(in_use(&[pod(0, 7), PodEndpoint { slice_version: 2, ..pod(1, 7) }]), [false, false]);
    assert_eq!(in_use(&[PodEndpoint { is_serving: false, ..pod(0, 7) }, pod(1, 7)]), [false, false]);
    assert_eq!(in_use(&[PodEndpoint { is_terminating: true, ..pod(0, 7) }, pod(1, 7)]), [false, true]);
}

#[test]
fn newer_slice_has_the_address_of_a_name_even_before_its_pod_is_ready() {
    let mut list = PodList::new(PodRules::default(), false);
    list.update(&[pod(0, 1), PodEndpoint { is_serving: false, slice_version: 2, ..pod(0, 2) }]).unwrap();
    assert_eq!(list.backends()[0].stop_reason(), Some("its pod is not ready"));
}

#[test]
fn outdated_entry_gets_no_requests_whatever_the_newer_entry_lacks() {
    let ending = PodEndpoint { is_terminating: true, ..pod(0, 1) };
    for (outdated, newer) in [
        (pod(0, 1), PodEndpoint { is_serving: false, ..ending.clone() }),
        (pod(0, 1), PodEndpoint { port: None, ..pod(0, 2) }),
        (pod(0, 1), PodEndpoint { port: None, is_serving: false, ..pod(0, 1) }),
        (ending, PodEndpoint { port: None, ..pod(1, 1) }),
    ] {
        let mut list = PodList::new(PodRules::default(), false);
        let newest = PodEndpoint {
            is_terminating: true,
            is_serving: false,
            slice_version: 3,
            ip: pod(0, 3).ip,
            ..newer.clone()
        };
        list.update(&[outdated, PodEndpoint { slice_version: 2, ..newer }, newest, pod(9, 9)]).unwrap();
        let in_use = list.backends().iter().filter(|it| it.stop_reason().is_none());
        assert_eq!(Vec::from_iter(in_use.map(|it| it.id.as_str())), ["p9"]);
    }
}

#[test]
fn list_with_too_many_pods_keeps_its_names_and_follows_their_addresses() {
    let mut list = PodList::new(PodRules::default(), false);
    list.update(&[pod(0, 0), pod(1, 1)]).unwrap();
    let crowd: Vec<_> = (1..=5_000).map(|number| pod(number, number + 1)).collect();
    assert_eq!(list.update(&crowd), Err(PodsProblem::TooMany(5_000)));
    let states: Vec<_> = list.backends().iter().map(|it| (it.address.ip(), it.stop_reason())).collect();
    assert_eq!(states, [(pod(0, 0).ip, Some(POD_IS_GONE)), (pod(1, 2).ip, None)]);
}

#[test]
fn dual_stack_pod_is_listed_once_and_a_single_family_needs_no_preference() {
    let both = [pod(0, 1), PodEndpoint { ip: "fd00::1".parse().unwrap(), ..pod(0, 1) }];
    for (endpoints, prefers_ipv6, is_ipv6) in [
        (&both[..], false, false),
        (&both[..], true, true),
        (&both[..1], true, false),
        (&both[1..], false, true),
    ] {
        let mut list = PodList::new(PodRules::default(), prefers_ipv6);
        list.update(endpoints).unwrap();
        assert_eq!(list.backends().iter().map(|it| it.address.is_ipv6()).collect::<Vec<_>>(), [is_ipv6]);
    }
}

#[test]
fn restarted_pod_returns_although_the_list_can_get_no_new_names() {
    let without_port = [0, 1, 2].map(|number| PodEndpoint { port: None, ..pod(number, number + 9) });
    let crowd: Vec<_> = (0..5_000).map(|number| pod(number, number + 9)).collect();
    for endpoints in [&without_port[..], &crowd] {
        let mut list = PodList::new(PodRules::default(), false);
        list.update(&[pod(0, 0), pod(1, 1)]).unwrap();
        list.update(&[pod(0, 0)]).unwrap();
        list.update(endpoints).unwrap_err();
        let states: Vec<_> = list.backends().iter().map(|it| (it.address, it.stop_reason())).collect();
        assert_eq!(states, [9, 10].map(|host| (SocketAddr::new(pod(0, host).ip, 80), None)));
    }
}

#[test]
fn pod_that_was_left_out_for_its_port_stays_out_when_the_others_go() {
    let (mut list, without_port) =
        (PodList::new(PodRules::default(), false), PodEndpoint { port: None, ..pod(1, 1) });
    list.update(&[pod(0, 0), pod(1, 1)]).unwrap();
    list.update(&[pod(0, 0), without_port.clone()]).unwrap();
    assert_eq!(list.update(&[without_port]), Err(PodsProblem::NoPort));
    assert!(list.backends().iter().all(|it| it.stop_reason().is_some()));
}
