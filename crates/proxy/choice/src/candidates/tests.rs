use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use ringway_topology::map::ClaimTable;
use ringway_topology::{ClusterSettings, Health, NodeEntry, NodeId, PartitionCount, StoreId, Weight};

use super::*;
use crate::next_step::tests::POST;
use crate::pick::{Access, PickContext, PickOutcome, TriedOwners, pick};
use crate::{AttemptOutcome, Reason, RetryFacts, StatusRule, Step, VerdictContext, next_step};

const PARTITIONS: usize = 8;

/// What a server does with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Behaviour {
    Serves,
    /// It answers with a status of `retry_on`.
    Errs,
    Refuses,
    BreaksOff,
}

#[derive(Debug, Clone, Copy)]
struct Server {
    behaviour: Behaviour,
    fails_checks: bool,
    is_spared: bool,
}

#[derive(Debug)]
struct Pool {
    map: Map,
    servers: Vec<Server>,
}

#[derive(Debug)]
struct Request {
    partition: Partition,
    reach: Reach,
    /// A cookie's server has a session, and that of `busy` has none.
    preferred: Option<Preferred>,
    is_idempotent: bool,
    has_retry_on: bool,
    retries_max: u32,
}

impl NodeLoads for Pool {
    fn outstanding(&self, _: NodeIndex) -> u32 {
        0
    }

    fn admits(&self, _: NodeIndex, _: Duration) -> bool {
        true
    }

    fn is_spared(&self, node: NodeIndex, _: Duration) -> bool {
        self.server(node).is_spared
    }
}

impl Pool {
    fn new(servers: Vec<Server>, replicas: usize) -> Self {
        let partitions = PartitionCount::new(PARTITIONS as u32).unwrap();
        let settings = ClusterSettings::new("test".parse().unwrap(), partitions);
        let entry = |(at, server): (usize, &Server)| NodeEntry {
            id: NodeId::new(&format!("n{at}")).unwrap(),
            zone: "a".parse().unwrap(),
            weight: Weight::ONE,
            store: StoreId(0),
            data: ([127, 0, 0, 1], 1).into(),
            peer: None,
            phase: Phase::Active,
            health: if server.fails_checks { Health::Dead } else { Health::Alive },
            multiplexes: false,
        };
        let (count, replicas) = (servers.len(), replicas.min(servers.len()));
        let row = |first| (first..first + replicas).map(|at| NodeIndex((at % count) as u16)).collect();
        let rows: Vec<Vec<_>> = (0..PARTITIONS).map(row).collect();
        let claims = Arc::new(ClaimTable::derived(replicas, rows.iter().map(Vec::as_slice)));
        Self {
            map: Map::new(Arc::new(settings), servers.iter().enumerate().map(entry).collect(), claims),
            servers,
        }
    }

    fn server(&self, node: NodeIndex) -> Server {
        self.servers[usize::from(node.0)]
    }

    fn order(&self, request: &Request, side: Side) -> PoolOrder<'_, Self> {
        let preferred =
            request.preferred.filter(|it| side == Side::Own && usize::from(it.node.0) < self.servers.len());
        let Request { partition, reach, .. } = *request;
        let health = HealthView::judge(&self.map, 100);
        PoolOrder {
            map: &self.map,
            partition,
            health,
            preferred,
            interim: None,
            reach,
            is_primary_only: false,
            loads: self,
            now: Duration::ZERO,
        }
    }
}

/// The attempts of a request, as `ringway-dispatch` and `ringway-proxy` make them.
fn attempts(request: &Request, own: &Pool, backup: Option<&Pool>) -> Vec<(Side, NodeIndex, Behaviour)> {
    let orders = (own.order(request, Side::Own), backup.map(|pool| pool.order(request, Side::Backup)));
    let list: Vec<_> =
        candidates(&orders.0, orders.1.as_ref(), false).map(|(side, it)| (side, it.node)).collect();
    let order_of = |side| orders.1.as_ref().filter(|_| side == Side::Backup).unwrap_or(&orders.0);
    let (mut made, mut retries, mut next) =
        (Vec::<(Side, NodeIndex, Behaviour)>::new(), 0, list.first().copied());
    while let Some((side, node)) = next {
        let behaviour = order_of(side).loads.server(node).behaviour;
        made.push((side, node, behaviour));
        let untried =
            list.iter().copied().find(|it| it.0 == side && !made.iter().any(|made| (made.0, made.1) == *it));
        let other = list.iter().copied().find(|it| it.0 != side && !made.iter().any(|made| made.0 == it.0));
        let reached =
            made.iter().find(|it| it.0 == side && it.2 != Behaviour::Refuses).map(|it| (it.0, it.1));
        let outcome = match behaviour {
            Behaviour::Errs if request.has_retry_on => AttemptOutcome::Answered,
            Behaviour::Serves | Behaviour::Errs => break,
            Behaviour::Refuses => AttemptOutcome::NotSent(Reason::UpstreamRefused),
            Behaviour::BreaksOff => AttemptOutcome::Lost(Reason::UpstreamReset),
        };
        let Request { reach, is_idempotent, retries_max, .. } = *request;
        let safe = reach == Reach::AllServers && is_idempotent;
        let facts = RetryFacts {
            pool: VerdictContext { safe, others_left: untried.is_some(), retries, retries_max, ..POST.pool },
            status: StatusRule::Retried,
            is_idempotent,
            reach,
            is_at_session: order_of(side).preferred == Some(Preferred { node, has_session: true }),
            has_reached_backend: reached.is_some(),
            other_pool: other.map(|(side, _)| order_of(side).pool_health()),
            ..POST
        };
        (next, retries) = match next_step(outcome, &facts) {
            Step::NextOwner(_) => (untried.or(reached), retries),
            Step::Retry(_) if facts.is_at_session => (next, retries + 1),
            Step::Retry(_) => (untried.or(reached), retries + 1),
            Step::ChangePool(..) => (other, retries),
            _ => (None, retries),
        };
    }
    made
}

fn pools() -> impl Strategy<Value = Pool> {
    use Behaviour::{BreaksOff, Errs, Refuses, Serves};
    let server = (prop::sample::select(&[Serves, Errs, Refuses, BreaksOff][..]), any::<[bool; 2]>())
        .prop_map(|(behaviour, [fails_checks, is_spared])| Server { behaviour, fails_checks, is_spared });
    (prop::collection::vec(server, 1..5), 1..4_usize)
        .prop_map(|(servers, replicas)| Pool::new(servers, replicas))
}

/// A request of each combination of cookie, `busy`, `retry_on`, reach and idempotence.
fn requests(partition: Partition, server: NodeIndex, retries_max: u32) -> impl Iterator<Item = Request> {
    (0..24).map(move |number: usize| Request {
        partition,
        reach: [Reach::AllServers, Reach::Owners][number % 2],
        preferred: [None, Some(true), Some(false)][number / 2 % 3]
            .map(|has_session| Preferred { node: server, has_session }),
        is_idempotent: number / 6 % 2 == 1,
        has_retry_on: number / 12 == 1,
        retries_max,
    })
}

fn assert_sound(request: &Request, own: &Pool, backup: Option<&Pool>) {
    let (made, order) = (attempts(request, own, backup), own.order(request, Side::Own));
    let context = format!("{request:?} makes {made:?}");
    let of_backup = backup.map(|pool| pool.order(request, Side::Backup));
    let list: Vec<_> =
        candidates(&order, of_backup.as_ref(), false).map(|(side, it)| (side, it.node)).collect();
    let distinct: BTreeSet<_> = list.iter().map(|(side, node)| (*side == Side::Own, *node)).collect();
    assert_eq!(distinct.len(), list.len(), "a server is listed twice: {context}");

    let session = order.preferred.filter(|it| it.has_session).map(|it| it.node);
    for (count, &(side, node, _)) in made.iter().enumerate() {
        let is_tried = |it: &(Side, NodeIndex)| made[..count].iter().any(|made| (made.0, made.1) == *it);
        let is_repeat = is_tried(&(side, node)) && (side, Some(node)) != (Side::Own, session);
        assert!(!is_repeat || list.iter().filter(|it| it.0 == side).all(is_tried), "tried twice: {context}");
    }
    let reached: Vec<_> = made.iter().filter(|made| made.2 != Behaviour::Refuses).collect();
    assert!(request.is_idempotent || reached.len() <= 1, "executed twice: {context}");

    let owners = own.map.owners(request.partition);
    let is_near =
        |node| owners.as_slice().contains(&node) || order.preferred.is_some_and(|it| it.node == node);
    let strangers: BTreeSet<_> =
        made.iter().filter(|it| it.0 == Side::Own && !is_near(it.1)).map(|it| it.1).collect();
    let are_owners_dead = owners.as_slice().iter().all(|owner| own.server(*owner).fails_checks);
    let strangers_max = match request.reach {
        Reach::AllServers => usize::MAX,
        Reach::Owners => usize::from(are_owners_dead),
    };
    assert!(strangers.len() <= strangers_max, "a write leaves its owners: {context}");

    let responds = |node: &NodeIndex| {
        !own.server(*node).fails_checks && own.server(*node).behaviour != Behaviour::Refuses
    };
    if let Some(server) = session.filter(responds) {
        assert!(
            made.iter().all(|made| (made.0, made.1) == (Side::Own, server)),
            "a session is lost: {context}"
        );
    }
    let all_do = |pool: &Pool, behaviour| pool.servers.iter().all(|server| server.behaviour == behaviour);
    let is_served = made.last().is_some_and(|last| last.2 == Behaviour::Serves);
    let is_hidden = all_do(own, Behaviour::Serves) && backup.is_none_or(|it| all_do(it, Behaviour::Refuses));
    assert!(!is_hidden || is_served, "a dead backup hides working servers: {context}");
    let is_well =
        |pool: &Pool| all_do(pool, Behaviour::Serves) && pool.servers.iter().any(|it| !it.fails_checks);
    if request.reach == Reach::AllServers
        && request.is_idempotent
        && request.has_retry_on
        && session.is_none()
    {
        assert!(!backup.is_some_and(is_well) || is_served, "the backup is not the last retry: {context}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]

    /// A table only says which pool is the request's own.
    #[test]
    fn candidates_keep_their_promises_in_every_combination_of_settings(
        own in pools(),
        backup in pools(),
        partition in 0..PARTITIONS as u32,
        server in 0..4_u16,
        retries_max in 0..3_u32,
    ) {
        for request in requests(Partition(partition), NodeIndex(server), retries_max) {
            assert_sound(&request, &own, None);
            assert_sound(&request, &own, Some(&backup));
        }
    }

    /// A first attempt without a preferred server takes the shorter way.
    #[test]
    fn first_candidate_is_the_owner_that_pick_chooses(pool in pools(), partition in 0..PARTITIONS as u32) {
        let request = requests(Partition(partition), NodeIndex(0), 1).next().unwrap();
        let (order, owners) = (pool.order(&request, Side::Own), pool.map.owners(request.partition));
        let context = PickContext {
            map: &pool.map,
            owners: owners.as_slice(),
            access: Access::Write,
            health: order.health,
            tried: TriedOwners::default(),
            zone: None,
            now: Duration::ZERO,
            coin: 0,
        };
        if let PickOutcome::Owner { position, node, why } = pick(&context, &pool) {
            prop_assert_eq!(order.servers().next(), Some(Candidate { node, position, why }));
        }
    }
}
