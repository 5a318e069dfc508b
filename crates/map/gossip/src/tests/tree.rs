//! The broadcast tree. Most groups here have no anti-entropy, which would hide a record that the tree loses.

use ringway_base::Rng;

use super::harness::*;
use crate::records::RecordId;
use crate::timers::Timer;
use crate::tree::signal::{IDS_MAX, Signal};
use crate::tree::{FLUSH_BYTES_MAX, FLUSH_GAP, TRACKED_MAX};
use crate::wire::{self, Body};
use crate::{Keyring, State, Stats};

/// Bytes before the payload of a plain packet.
const HEADER_BYTES: usize = 6;

fn group(count: usize, make: &Make, seed: u64) -> Cluster {
    let mut group = Cluster::joined(count, make, seed);
    group.run(S(1));
    (0..count).for_each(|at| group.with(at, |gossip, _| gossip.timers.cancel(&Timer::AntiEntropy)));
    group
}

fn plain() -> Make {
    Make { keyring: Keyring::none(), ..Make::default() }
}

fn total(group: &Cluster, counter: fn(&Stats) -> u64) -> u64 {
    group.nodes.iter().map(|node| counter(node.gossip.stats())).sum()
}

fn neighbours(group: &Cluster, of: usize) -> Vec<usize> {
    let is_peer = |at: &usize| group.nodes[of].gossip.tree.peers().any(|peer| peer.addr == addr(*at));
    (0..group.nodes.len()).filter(is_peer).collect()
}

fn all_have(key: &str) -> impl Fn(&Cluster) -> bool {
    move |group| group.running().all(|(at, _)| group.value(at, key).is_some())
}

fn set_claims(group: &mut Cluster, at: usize, claims: std::ops::Range<usize>) {
    claims.for_each(|claim| group.set_record(at, &format!("claim/{claim}"), 1, &[7; 90]));
}

/// The member with the most edges of the spanning tree.
fn hub(group: &Cluster) -> usize {
    group.running().max_by_key(|(_, node)| node.gossip.tree_links().eager).unwrap().0
}

#[test]
fn burst_from_several_members_reaches_each_member_exactly_once() {
    let mut group = group(40, &Make::default(), 1);
    (0..8).for_each(|at| set_claims(&mut group, at, 50 * at..50 * (at + 1)));
    group.run_until(MS(200), Cluster::agrees);
    group.run(S(2));
    assert_eq!(total(&group, |stats| stats.records_received), 39 * 400);
    assert!(group.running().all(|(_, node)| node.gossip.tree.next_flush(group.now).is_none()), "idle again");
}

#[test]
fn graft_bypasses_a_stalled_member_until_a_prune() {
    let mut group = group(40, &Make::default(), 2);
    let (hub, eager) =
        (hub(&group), |it: &Cluster| it.nodes.iter().map(|n| n.gossip.tree_links().eager).sum());
    let source = neighbours(&group, hub)[0];
    group.sleep(hub, MS(450));
    for (key, time_max) in [("repaired", MS(200)), ("pushed", MS(45))] {
        group.set_record(source, key, 1, b"x");
        group.run_until(time_max, |it| (0..40).all(|at| at == hub || it.value(at, key).is_some()));
        group.run(MS(60));
    }
    let grafted: u64 = eager(&group);
    assert!(grafted > 2 * 39 && total(&group, |stats| stats.tree_repairs) > 0, "{grafted} eager links");
    for claim in 0..200 {
        group.run(MS(100));
        set_claims(&mut group, claim % 40, claim..claim + 1);
    }
    assert_eq!(eager(&group), 2 * 39, "only the spanning tree is left");
}

#[test]
fn links_follow_a_crash_and_a_join() {
    let mut group = group(20, &Make::default(), 3);
    let hub = hub(&group);
    group.crash(hub);
    let joiner = group.add("joiner", 1, 20, &Make::default());
    group.join(joiner, (hub + 1) % 20);
    group.run_until(S(10), |it| it.running().all(|(at, _)| it.state(at, &name(hub)) == Some(State::Suspect)));
    group.run(MS(50));
    group.set_record(joiner, "k", 1, b"x");
    group.run_until(MS(45), all_have("k"));
    assert_eq!(total(&group, |stats| stats.tree_grafts + stats.tree_fallbacks), 0);
}

#[test]
fn generated_bursts_survive_loss_and_crashes() {
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let count = 2 + rng.index(30);
        let mut group = group(count, &plain(), seed);
        group.loss_percent = rng.index(20);
        let running = count - count / 10;
        (running..count).for_each(|at| group.crash(at));
        for version in 1..200 {
            let (key, value) = (format!("claim/{}", rng.index(60)), vec![1; rng.index(1_200)]);
            group.set_record(rng.index(running), &key, version, &value);
            group.run(MS(rng.below(4)));
        }
        group.run(S(2));
        let versions = |at: usize| group.nodes[at].gossip.records().map(|it| it.version).collect::<Vec<_>>();
        for (at, node) in group.running() {
            node.gossip.check_invariants();
            assert_eq!(versions(at), versions(0), "seed {seed}, member {at}");
            let fields = node.gossip.stats().fields();
            assert!(
                fields.iter().all(|(name, count)| !name.starts_with("dropped_") || *count == 0),
                "{fields:?}"
            );
        }
    }
}

#[test]
fn announcement_is_repeated_after_a_short_cut() {
    let mut group = group(40, &Make::default(), 6);
    (1..40).for_each(|at| group.cut(0, at));
    group.set_record(9, "k", 1, b"x");
    group.run(MS(450));
    group.cuts.clear();
    group.run_until(MS(400), all_have("k"));
}

#[test]
fn member_that_is_cut_off_from_its_neighbours_sends_and_receives_records() {
    let mut group = group(30, &Make::default(), 7);
    neighbours(&group, 0).into_iter().for_each(|at| group.cut(0, at));
    group.set_record(0, "sent", 1, b"x");
    group.run_until(S(1), all_have("sent"));
    for key in ["relayed", "relayed again"] {
        group.set_record(9, key, 1, b"x");
        group.run_until(MS(1_300), all_have(key));
    }
    // A new generation begins new links, which are never confirmed.
    group.with(0, |gossip, now| gossip.exceed_generation(now, 1));
    group.run(S(60));
    group.set_record(9, "received", 1, b"x");
    group.run_until(S(4), all_have("received"));
}

#[test]
fn record_that_is_set_just_before_a_departure_travels_with_it() {
    let mut group = group(20, &Make::default(), 8);
    group.set_record(0, "last", 1, b"x");
    group.with(0, |gossip, now| gossip.leave(now));
    group.crash(0);
    group.run_until(S(1), all_have("last"));
}

#[test]
fn ack_leaves_before_the_packets_of_a_burst() {
    let mut pair = group(2, &plain(), 9);
    let ping = pair.packet(1, &Body::Ping { seq: 5, target: "n000" });
    set_claims(&mut pair, 0, 0..500);
    pair.with(0, |gossip, now| {
        gossip.on_flush_due(now);
        gossip.handle_datagram(now, addr(1), &ping);
        let first = gossip.poll_transmit().unwrap();
        assert_eq!(wire::decode(&first.bytes[HEADER_BYTES..]).unwrap().body, Body::Ack { seq: 5 });
        assert!(gossip.poll_transmit().is_some(), "the burst was queued");
    });
}

#[test]
fn rate_on_a_link_is_bounded_even_if_the_neighbour_requests_everything() {
    let mut pair = group(2, &plain(), 10);
    set_claims(&mut pair, 0, 0..1_000);
    let ids: Vec<RecordId> = pair.nodes[0].gossip.records.iter().map(|entry| RecordId::of(&entry)).collect();
    let grafts: Vec<_> = ids.chunks(IDS_MAX).map(|ids| pair.packet(1, &Signal::Graft.encode(ids))).collect();
    for _ in 0..20 {
        let before = pair.nodes[0].gossip.stats().datagram_bytes_sent;
        grafts
            .iter()
            .for_each(|graft| pair.with(0, |gossip, now| gossip.handle_datagram(now, addr(1), graft)));
        pair.run(FLUSH_GAP);
        let sent = (pair.nodes[0].gossip.stats().datagram_bytes_sent - before) as usize;
        assert!((FLUSH_BYTES_MAX / 2..FLUSH_BYTES_MAX * 5 / 4).contains(&sent), "{sent} bytes");
    }
}

#[test]
fn announcements_of_records_that_never_arrive_take_bounded_memory_and_time() {
    let mut pair = group(2, &plain(), 11);
    let ids: Vec<RecordId> = (0..TRACKED_MAX as u64 + 100).map(RecordId).collect();
    for ids in ids.chunks(IDS_MAX) {
        let packet = pair.packet(1, &Signal::IHave.encode(ids));
        pair.with(0, |gossip, now| gossip.handle_datagram(now, addr(1), &packet));
    }
    pair.run_until(S(15), |pair| !pair.nodes[0].gossip.is_spreading_records());
    let stats = pair.nodes[0].gossip.stats();
    assert_eq!((stats.tree_announcements_refused, stats.tree_repairs_abandoned), (100, TRACKED_MAX as u64));
    assert_eq!((stats.probes_failed, stats.pauses), (0, 0));
}

#[test]
fn large_record_and_large_burst_reach_every_member_by_stream() {
    for seed in 0..10 {
        let mut group = group(12, &plain(), seed);
        group.crash(hub(&group));
        let source = group.running().next().unwrap().0;
        group.set_record(source, "large", 1, &[7; 5_000]);
        set_claims(&mut group, source, 0..2_000);
        group.run_until(MS(100), Cluster::agrees);
        assert_eq!(total(&group, |stats| stats.tree_pushes), 0);
    }
}

#[test]
fn steady_flood_of_records_overflows_to_streams() {
    let mut pair = group(2, &plain(), 12);
    for round in 0..200 {
        (0..120).for_each(|at| pair.set_record(0, &format!("{round}/{at}"), 1, b"x"));
        pair.run(FLUSH_GAP);
        pair.nodes[0].gossip.tree.check_invariants();
    }
    assert!(pair.nodes[0].gossip.stats().backlogs_streamed > 0);
    pair.run_until(S(10), Cluster::agrees);
}

#[test]
fn tree_is_encrypted_and_works_in_each_step_of_a_key_rotation() {
    let mut group = group(12, &Make::default(), 13);
    group.capture = Some(Vec::new());
    for (step, keys) in [&[1, 2][..], &[2, 1], &[2]].into_iter().enumerate() {
        for at in 0..12 {
            group.with(at, |gossip, _| gossip.set_keyring(keyring(keys)));
            let key = format!("claim/{step}/{at}");
            group.set_record(at, &key, 1, b"x");
            group.run_until(MS(45), all_have(&key));
        }
    }
    let is_readable =
        |packet: &Packet| packet.bytes.windows(5).any(|part| part == b"tree:" || part == b"claim");
    assert!(!group.capture.take().unwrap().iter().any(is_readable));
    assert_eq!(total(&group, |stats| stats.dropped_key + stats.dropped_unsealed), 0);
}

#[test]
fn signal_has_the_documented_bytes() {
    let bytes = wire::encode("a", 1, &Signal::Graft.encode(&[RecordId(0x0102_0304_0506_0708)]));
    assert_eq!(bytes, b"\x08\x01a\x01\x01\x02tree:grf\x01\x02\x03\x04\x05\x06\x07\x08");
}
