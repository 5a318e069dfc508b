//! Network paths that are partly broken: for one kind of packet, or in one direction.

use super::harness::*;
use crate::{Event, PathFault, State};

fn faults(cluster: &Cluster, at: usize) -> Vec<(String, PathFault)> {
    let fault = |event: &Event| match event {
        Event::PathFault { id, fault, .. } => Some((id.to_string(), *fault)),
        _ => None,
    };
    cluster.events(at).filter_map(fault).collect()
}

#[test]
fn member_whose_udp_is_blocked_is_reported_once_and_stays_alive() {
    let mut four = Cluster::joined(4, &Make::default(), 5);
    four.clear_events();
    for other in 1..4 {
        four.datagram_cuts.extend([(0, other), (other, 0)]);
    }
    four.run(S(300));
    for at in 1..4 {
        assert_eq!(faults(&four, at), [(name(0), PathFault::Datagrams)], "one fault, of this member only");
        assert!(!four.has_event(at, |event| matches!(event, Event::Suspect { .. } | Event::Dead { .. })));
    }
    assert_eq!(faults(&four, 0).len(), 3);
    // Updates still reach the member, and the member's own updates reach the others.
    four.set_record(1, "k", 1, b"theirs");
    four.set_record(0, "l", 1, b"its own");
    four.run(S(60));
    assert_eq!(four.value(0, "k"), Some(b"theirs".to_vec()));
    assert_eq!(four.value(3, "l"), Some(b"its own".to_vec()));

    four.datagram_cuts.clear();
    four.run(S(60));
    for at in 0..4 {
        let mended = four.events(at).filter(|event| matches!(event, Event::PathMended { .. })).count();
        assert_eq!(mended, faults(&four, at).len());
    }
    four.check_agreement();
}

#[test]
fn member_that_receives_no_packets_is_reported_once() {
    let mut four = Cluster::joined(4, &Make::default(), 6);
    four.clear_events();
    four.cuts.extend([(1, 0), (2, 0), (3, 0)]);
    four.run(S(300));
    for at in 1..4 {
        assert_eq!(four.state(at, &name(0)), Some(State::Dead));
        let one_way_faults = faults(&four, at).into_iter().filter(|(_, fault)| *fault == PathFault::OneWay);
        assert_eq!(one_way_faults.collect::<Vec<_>>(), [(name(0), PathFault::OneWay)]);
    }
    four.cuts.clear();
    four.run(S(60));
    assert!(four.has_event(1, |event| matches!(event, Event::PathMended { .. })));
    four.check_agreement();
}

#[test]
fn member_with_a_wrong_advertised_address_is_reported_once() {
    let mut four = Cluster::joined(3, &Make::default(), 9);
    four.clear_events();
    let late = four.add(&name(3), 1, 3, &Make::default());
    four.move_unnoticed(late, addr(77));
    four.join(late, 0);
    four.run(S(120));
    for at in 0..3 {
        assert_eq!(faults(&four, at), [(name(3), PathFault::OneWay)]);
    }
    four.move_unnoticed(late, addr(3));
    four.run(S(60));
    assert!(four.has_event(0, |event| matches!(event, Event::PathMended { .. })));
    four.check_agreement();
}

#[test]
fn slow_member_is_not_reported_as_a_partly_broken_network_path() {
    let mut four = Cluster::joined(4, &Make::default(), 10);
    four.clear_events();
    for _ in 0..30 {
        four.sleep(3, MS(2_500));
        four.run(S(4));
    }
    assert!(
        four.has_event(0, |event| matches!(event, Event::Suspect { .. })),
        "it was slow enough to be suspected"
    );
    assert_eq!((0..4).flat_map(|at| faults(&four, at)).collect::<Vec<_>>(), []);
}

#[test]
fn crash_and_packet_loss_are_not_reported_as_partly_broken_network_paths() {
    let mut eight = Cluster::joined(8, &Make::default(), 7);
    eight.clear_events();
    eight.loss_percent = 5;
    eight.crash(7);
    eight.run(S(600));
    for at in 0..7 {
        assert_eq!(faults(&eight, at), []);
    }
}

#[test]
fn member_unreachable_by_udp_that_ignores_tcp_pings_becomes_suspect() {
    let mut three = Cluster::joined(3, &Make::default(), 8);
    three.drops_stream_pings.insert(2);
    three.datagram_cuts.extend([(0, 2), (2, 0), (1, 2), (2, 1)]);
    three.run(S(60));
    assert!(three.has_event(0, |event| matches!(event, Event::Suspect { id } if **id == *name(2))));
}
