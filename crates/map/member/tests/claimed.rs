//! Members in `claimed` ownership.

#![expect(clippy::unwrap_used, reason = "a test says what went wrong by panicking")]

mod members;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use ringway_control::ownership::{Claim, Position};
use ringway_member::{
    Binding, ClaimFeed, ClaimHint, Goodbye, Member, MemberOptions, Order, OrderPhase, PlaneEvent,
};
use ringway_topology::settings::CONTRACT_VERSION;
use ringway_topology::{ClusterSettings, ClusterUuid, Epoch, NodeId, Owner, Ownership, Partition, StoreId};

use self::members::{LIMIT, fast, id, is_ready, record, until};

/// Number of partitions: more than the number of claims that the channel to an engine holds.
const PARTITIONS: u32 = 4_096;
const LIST: [u16; 3] = [1, 2, 3];

fn settings() -> ClusterSettings {
    members::settings(PARTITIONS, 3, Ownership::Claimed)
}

fn owner(n: u16) -> Owner {
    Owner { node: id(n), store: StoreId(u128::from(n)) }
}

fn claim(partition: u32, epoch: u64, owners: [u16; 3]) -> Arc<Claim> {
    let end = Position { epoch: Epoch(epoch - 1), seq: 1 };
    let owners = owners.into_iter().map(owner).collect();
    Arc::new(Claim { partition: Partition(partition), epoch: Epoch(epoch), owners, end })
}

/// Options for node `n<n>` of the bootstrap list at its start number `generation`. The node stores its records in
/// `dir`.
fn node(n: u16, generation: u64, dir: &Path, seeds: &[SocketAddr]) -> MemberOptions {
    let local = record(n, "a");
    let list: Vec<NodeId> = LIST.map(id).to_vec();
    let Owner { node, store } = owner(n);
    let binding = Binding {
        node,
        store,
        zone: local.zone.clone(),
        weight: local.weight,
        list: list.clone(),
        contract: CONTRACT_VERSION,
    };
    MemberOptions {
        gossip: fast(),
        seeds: seeds.iter().map(ToString::to_string).collect(),
        bootstrap: list,
        binding: Some(binding),
        record_file: Some(dir.join(format!("records-{n}"))),
        ..MemberOptions::node(settings(), local, generation)
    }
}

/// Starts the nodes of the bootstrap list. Returns when they have formed a cluster and are ready.
async fn cluster(dir: &Path, generation: u64, cluster: Option<ClusterUuid>) -> Vec<Member> {
    let mut members: Vec<Member> = Vec::new();
    for n in LIST {
        let seeds: Vec<SocketAddr> = members.iter().map(Member::gossip_addr).collect();
        let options = MemberOptions { cluster_uuid: cluster, ..node(n, generation, dir, &seeds) };
        members.push(Member::start(options).await.unwrap());
    }
    until("all are ready", || members.iter().all(is_ready)).await;
    members
}

fn epoch(member: &Member, partition: u32) -> u64 {
    member.snapshot().load().epoch(Partition(partition)).0
}

/// Waits for the next `count` claims.
async fn next(feed: &mut ClaimFeed, count: u32) -> Vec<Arc<Claim>> {
    let mut claims = Vec::new();
    for _ in 0..count {
        claims.push(tokio::time::timeout(LIMIT, feed.next()).await.expect("another claim").unwrap());
    }
    claims
}

fn partitions(claims: &[Arc<Claim>]) -> BTreeSet<u32> {
    claims.iter().map(|claim| claim.partition.0).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn announced_ownership_claims_reach_every_member() {
    let dir = tempfile::tempdir().unwrap();
    let members = cluster(dir.path(), 1, None).await;
    let formed = (*members[0].formed().borrow()).expect("the cluster has formed");
    assert!(members.iter().all(|member| *member.formed().borrow() == Some(formed)));
    let mut feeds: Vec<ClaimFeed> = members.iter().map(|member| member.claims().unwrap()).collect();
    assert!(members[0].claims().is_none(), "the feed can be taken once");
    for feed in &mut feeds {
        let first = next(feed, PARTITIONS).await;
        assert_eq!(partitions(&first).len(), PARTITIONS as usize);
        assert!(first.iter().all(|claim| claim.epoch == Epoch(1)));
    }

    // Announce more claims at once than any queue holds.
    let handle = members[0].handle();
    for partition in 0..PARTITIONS {
        handle.announce(claim(partition, 2, [2, 1, 3]));
    }
    for feed in &mut feeds[1..] {
        let claims = next(feed, PARTITIONS).await;
        assert_eq!(partitions(&claims).len(), PARTITIONS as usize, "each partition once");
    }
    let all = |members: &[Member], expected| {
        members.iter().all(|member| (0..PARTITIONS).all(|partition| epoch(member, partition) == expected))
    };
    until("all maps show them", || all(&members, 2)).await;
    assert!(feeds[0].try_next().is_none(), "the announcer does not get its own claims");

    // After all members restart, they know the cluster but not the claims, until the engines announce them
    // again.
    for member in members {
        member.shutdown(Goodbye::Vanish).await;
    }
    let members = cluster(dir.path(), 2, Some(formed)).await;
    assert!(members.iter().all(|member| *member.formed().borrow() == Some(formed)));
    assert!(all(&members, 1));
    members[2].handle().announce(claim(7, 2, [2, 1, 3]));
    until("it is known again", || members.iter().all(|member| epoch(member, 7) == 2)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_orders_reach_every_member_but_ownership_hints_stay_on_one_router() {
    let dir = tempfile::tempdir().unwrap();
    let members = cluster(dir.path(), 1, None).await;
    let seeds = vec![members[0].gossip_addr().to_string()];
    let options = MemberOptions {
        gossip: fast(),
        seeds,
        ..MemberOptions::router(settings(), "r1".parse().unwrap(), 1)
    };
    let router = Member::start(options).await.unwrap();
    until("the router is ready", || is_ready(&router)).await;
    let owners = [2, 1, 3].into_iter().map(owner).collect();
    router.handle().hint(ClaimHint { partition: Partition(7), epoch: Epoch(9), owners });
    until("the hint is followed", || epoch(&router, 7) == 9).await;
    assert!(members.iter().all(|member| epoch(member, 7) == 1), "only the router follows a hint");

    // With three copies, none of the three nodes could leave.
    router.handle().replicas(2, "test").await;
    until("two copies are enough", || {
        members.iter().all(|member| member.snapshot().load().settings().replicas == 2)
    })
    .await;
    let mut events = members[1].events();
    let order = Order {
        node: id(3),
        store: StoreId(3),
        phase: OrderPhase::Leaving,
        weight: None,
        by: "test".to_owned(),
    };
    router.handle().order(order.clone()).await;
    router.handle().pause(true, "test").await;
    let mut desired_placement = members[1].wishes();
    let paused = desired_placement.wait_for(|desired_placement| desired_placement.paused);
    tokio::time::timeout(LIMIT, paused).await.expect("the engines are told").unwrap();
    let ordered = async { while events.recv().await.unwrap() != PlaneEvent::Ordered(order.clone()) {} };
    tokio::time::timeout(LIMIT, ordered).await.expect("the order is an event");

    // No engine runs here. The test announces the claims that the engines would decide.
    assert!(!*members[2].drained().borrow());
    for partition in 0..PARTITIONS {
        let epoch = Epoch(epoch(&members[0], partition) + 1);
        let owners: Arc<[Owner]> = Arc::new([owner(1), owner(2)]);
        let end = Position { epoch: Epoch(1), seq: 1 };
        members[0].handle().announce(Arc::new(Claim { partition: Partition(partition), epoch, owners, end }));
    }
    let mut drained = members[2].drained();
    tokio::time::timeout(LIMIT, drained.wait_for(|drained| *drained))
        .await
        .expect("it owns nothing")
        .unwrap();

    members[1].handle().stopping().await;
    let mut desired_placement = members[1].wishes();
    let stopping = desired_placement.wait_for(|desired_placement| desired_placement.stopping);
    tokio::time::timeout(LIMIT, stopping).await.expect("the engine is told").unwrap();
    let mut desired_placement = members[0].wishes();
    let left_out =
        desired_placement.wait_for(|desired_placement| !desired_placement.eligible.contains(&owner(2)));
    tokio::time::timeout(LIMIT, left_out).await.expect("a stopping node is not eligible").unwrap();
}
