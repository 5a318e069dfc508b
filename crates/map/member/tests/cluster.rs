//! Members in `derived` ownership.

#![expect(clippy::unwrap_used, reason = "a test says what went wrong by panicking")]

mod members;

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use ringway_base::Rng;
use ringway_gossip::State;
use ringway_member::clock::Clock;
use ringway_member::{Fatal, FatalReason, Goodbye, Member, MemberOptions, NodeRecord, StartError};
use ringway_topology::{ClusterName, ClusterSettings, Health, MapDigest, NodeId, Ownership};

use self::members::{LIMIT, fast, id, is_ready, until};

fn settings() -> ClusterSettings {
    members::settings(1_024, 1, Ownership::Derived)
}

fn record(n: u16) -> NodeRecord {
    members::record(n, ["a", "b", "c"][usize::from(n % 3)])
}

/// Options for node `n<n>` at its first start, joining through `seeds`.
fn node(n: u16, seeds: &[SocketAddr]) -> MemberOptions {
    let seeds = seeds.iter().map(ToString::to_string).collect();
    MemberOptions { gossip: fast(), seeds, ..MemberOptions::node(settings(), record(n), 1) }
}

/// Options for router `r<n>` at its first start, joining through `seeds`.
fn router(n: u16, seeds: &[SocketAddr]) -> MemberOptions {
    let id = NodeId::new(&format!("r{n}")).unwrap();
    let seeds = seeds.iter().map(ToString::to_string).collect();
    MemberOptions { gossip: fast(), seeds, ..MemberOptions::router(settings(), id, 1) }
}

async fn start(options: MemberOptions) -> Member {
    Member::start(options).await.unwrap()
}

fn digest(member: &Member) -> MapDigest {
    member.snapshot().load().digest()
}

/// Whether all members have the same map with `nodes` nodes, and consider `alive` members alive.
fn have_same_map<'a>(members: impl IntoIterator<Item = &'a Member>, nodes: usize, alive: usize) -> bool {
    let mut digests = Vec::new();
    for member in members {
        let map = member.snapshot().load();
        let seen = member.view().members.iter().filter(|other| other.state == State::Alive).count();
        if map.nodes().len() != nodes || seen != alive {
            return false;
        }
        digests.push(map.digest());
    }
    digests.windows(2).all(|pair| pair[0] == pair[1])
}

fn health_of(member: &Member, n: u16) -> Option<Health> {
    member.snapshot().load().node_by_id(&id(n)).map(|(_, node)| node.health)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twenty_members_converge_after_joins_kills_and_restarts() {
    let first = start(node(1, &[])).await;
    let seed = first.gossip_addr();
    let mut members = vec![first];
    for n in 2..=15 {
        members.push(start(node(n, &[seed])).await);
    }
    for n in 16..=20 {
        members.push(start(router(n, &[seed])).await);
    }
    until("20 members, 15 of them nodes, agree", || have_same_map(&members, 15, 20)).await;
    assert!(members.iter().all(is_ready));
    let full_digest = digest(&members[0]);

    // Two nodes and a router crash.
    let mut addresses = Vec::new();
    for at in [16, 6, 2] {
        let victim = members.remove(at);
        addresses.push(victim.gossip_addr());
        victim.shutdown(Goodbye::Vanish).await;
    }
    until("the 17 others know of the 3 dead", || {
        let dead = |member, n| health_of(member, n) == Some(Health::Dead);
        have_same_map(&members, 15, 17) && members.iter().all(|member| dead(member, 3) && dead(member, 7))
    })
    .await;
    assert!(members.iter().all(|member| digest(member) == full_digest), "a crash moves no partition");

    // The three members restart at the same addresses. One node has another data port.
    let moved = NodeRecord { data: SocketAddr::from(([127, 0, 0, 1], 30_007)), ..record(7) };
    let restarted = [
        MemberOptions { gossip_listen: addresses[2], generation: 2, ..node(3, &[seed]) },
        MemberOptions { gossip_listen: addresses[1], generation: 2, local: Some(moved), ..node(7, &[seed]) },
        MemberOptions { gossip_listen: addresses[0], generation: 2, ..router(17, &[seed]) },
    ];
    for options in restarted {
        members.push(start(options).await);
    }
    until("all 20 agree again", || {
        have_same_map(&members, 15, 20) && members.iter().all(|member| digest(member) != full_digest)
    })
    .await;
    for member in &members {
        let map = member.snapshot().load();
        assert_eq!(map.node_by_id(&id(7)).unwrap().1.data.port(), 30_007);
    }

    let before = Clock::now();
    let last = start(router(21, &[seed])).await;
    until("a router started last is ready", || is_ready(&last)).await;
    println!("a router started last was ready after {} ms in all", (Clock::now() - before).as_millis());
    assert_eq!(digest(&last), digest(&members[0]), "its first map equals that of the others");
    for member in members {
        assert_eq!(member.stats().receive_errors, 0);
        member.shutdown(Goodbye::Vanish).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_leave_of_a_node_is_reported_and_moves_no_partition() {
    let n1 = start(node(1, &[])).await;
    let n2 = start(node(2, &[n1.gossip_addr()])).await;
    until("both agree", || have_same_map([&n1, &n2], 2, 2)).await;
    let before = digest(&n1);
    n2.shutdown(Goodbye::Leave).await;
    until("n1 hears the goodbye", || health_of(&n1, 2) == Some(Health::Left)).await;
    assert_eq!(digest(&n1), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_packets_are_counted_and_do_not_affect_healthy_members() {
    let n1 = start(node(1, &[])).await;
    let target = n1.gossip_addr();
    let n2 = start(node(2, &[target])).await;
    until("both agree", || have_same_map([&n1, &n2], 2, 2)).await;
    let before = digest(&n1);
    let dropped = |member: &Member| {
        let fields = member.view().stats.fields();
        fields.iter().filter(|(name, _)| name.starts_with("dropped")).map(|(_, count)| count).sum::<u64>()
    };
    let dropped_before = dropped(&n1);

    // A member of another cluster, configured with the wrong seed.
    let bank = ClusterSettings { name: ClusterName::new("bank").unwrap(), ..settings() };
    let foreign = start(MemberOptions { settings: bank, ..router(9, &[target]) }).await;

    let mut rng = Rng::new(1);
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for round in 0..600_u32 {
        let len = [0, 1, 20, 300, 1_400, 1_401, 9_000][(rng.bits() % 7) as usize];
        socket.send_to(&noise(&mut rng, len), target).await.unwrap();
        if round % 64 == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    for len in [0, 3, 4, 100, 5_000] {
        let bytes = noise(&mut rng, len);
        tcp(target, &bytes);
        // The same noise, but inside a well-formed frame.
        tcp(target, &[&(len as u32).to_be_bytes(), bytes.as_slice()].concat());
    }
    tcp(target, &u32::MAX.to_be_bytes());
    tcp(target, &[0, 0, 1, 0, 7]);

    until("the noise is counted", || dropped(&n1) > dropped_before + 100).await;
    until("oversized and broken streams are counted", || {
        let stats = n1.stats();
        stats.streams_in_oversized >= 1 && stats.streams_in_failed >= 1
    })
    .await;
    assert!(have_same_map([&n1, &n2], 2, 2), "{:?}", n1.view().members);
    assert_eq!(digest(&n1), before);
    assert!(!is_ready(&foreign), "a member of another cluster does not become ready");
    assert!(is_ready(&n1) && is_ready(&n2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_gossip_streams_do_not_block_other_members() {
    let n1 = start(node(1, &[])).await;
    let target = n1.gossip_addr();
    // Opens more streams than are served at a time. Half of them send nothing; the others stop within a message.
    let mut open_streams = Vec::new();
    for i in 0..80 {
        let mut stream = std::net::TcpStream::connect(target).unwrap();
        if i % 2 == 0 {
            stream.write_all(&[0, 0, 16, 0, 1, 2, 3]).unwrap();
        }
        open_streams.push(stream);
    }
    until("the oldest streams make room", || n1.stats().streams_in_evicted >= 10).await;

    // One seed accepts connections but never replies; the other is real.
    let silent_listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let r1 = start(router(1, &[silent_listener.local_addr().unwrap(), target])).await;
    until("a router becomes ready all the same", || is_ready(&r1)).await;
    assert_eq!(digest(&r1), digest(&n1));
    drop(open_streams);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_port_in_use_is_a_start_error_naming_the_address() {
    let n1 = start(node(1, &[])).await;
    let taken = n1.gossip_addr();
    let error = Member::start(MemberOptions { gossip_listen: taken, ..node(2, &[]) }).await.unwrap_err();
    assert!(matches!(error, StartError::Bind { .. }));
    let text = error.to_string();
    assert!(
        text.starts_with(&format!("cannot listen for gossip on {taken} (UDP): Address already in use")),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_conflicting_settings_or_id_is_refused_and_reports_both_values() {
    let n1 = start(node(1, &[])).await;
    let seed = n1.gossip_addr();
    let n2 = start(node(2, &[seed])).await;
    until("both agree", || have_same_map([&n1, &n2], 2, 2)).await;

    let other = ClusterSettings { replicas: 3, ..settings() };
    let refused = start(MemberOptions { settings: other, ..node(3, &[seed]) }).await;
    let fatal = tokio::time::timeout(LIMIT, refused.fatal()).await.expect("the member is told");
    let expected =
        format!("the cluster at {seed} runs under other settings: replicas is \"3\" here and \"1\" there");
    assert_eq!(fatal.to_string(), expected);
    assert_eq!(refused.readiness().borrow().to_string(), format!("not ready: {expected}"));

    let twin = start(node(2, &[seed])).await;
    let fatal = tokio::time::timeout(LIMIT, twin.fatal()).await.expect("the newcomer is told");
    let Fatal::Refused(FatalReason::IdConflict { id, here, there }) = &fatal else { panic!("{fatal}") };
    assert_eq!((id.as_str(), *here, *there), ("n2", twin.gossip_addr(), n2.gossip_addr()));
    until("the standing process counts it", || n2.view().plane.id_conflicts > 0).await;
    assert!(is_ready(&n1) && is_ready(&n2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_restarts_from_its_record_files_with_one_node_still_down() {
    let dir = tempfile::tempdir().unwrap();
    let bootstrap: Vec<NodeId> = [1, 2, 3].map(id).to_vec();
    let with_file = |n, generation, seeds: &[SocketAddr]| MemberOptions {
        bootstrap: bootstrap.clone(),
        record_file: Some(dir.path().join(format!("records-{n}"))),
        generation,
        ..node(n, seeds)
    };
    let n1 = start(with_file(1, 1, &[])).await;
    assert!(!is_ready(&n1), "n2 and n3 have not been seen");
    let seed = n1.gossip_addr();
    let n2 = start(with_file(2, 1, &[seed])).await;
    let n3 = start(with_file(3, 1, &[seed])).await;
    until("the cluster forms", || {
        [&n1, &n2, &n3].into_iter().all(is_ready) && have_same_map([&n1, &n2, &n3], 3, 3)
    })
    .await;
    let before = digest(&n1);
    for member in [n1, n2, n3] {
        member.shutdown(Goodbye::Vanish).await;
    }

    let n1 = start(with_file(1, 2, &[])).await;
    let n2 = start(with_file(2, 2, &[n1.gossip_addr()])).await;
    until("two of three are back", || have_same_map([&n1, &n2], 3, 2)).await;
    assert_eq!((digest(&n1), digest(&n2)), (before, before), "the third node keeps its partitions");
    assert_eq!(health_of(&n2, 3), Some(Health::Unknown));

    let corrupt = dir.path().join("records-4");
    std::fs::write(&corrupt, b"ringway records 1\nnot really").unwrap();
    let error = Member::start(with_file(4, 1, &[])).await.unwrap_err().to_string();
    assert!(error.starts_with(&format!("record file {}: it is corrupt", corrupt.display())), "{error}");
    assert!(Path::new(&corrupt).exists(), "left as it is");
}

/// Opens a new stream, writes `bytes` and closes the stream.
fn tcp(target: SocketAddr, bytes: &[u8]) {
    let mut stream = std::net::TcpStream::connect(target).unwrap();
    // The member may close the stream first.
    let _ = stream.write_all(bytes);
}

fn noise(rng: &mut Rng, len: usize) -> Vec<u8> {
    (0..len).map(|_| rng.bits() as u8).collect()
}
