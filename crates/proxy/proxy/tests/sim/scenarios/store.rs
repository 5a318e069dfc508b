//! The way to storage nodes: takeovers, holds and detours. Node 0 is the first primary of key 0.

use std::collections::BTreeSet;

use super::*;
use crate::faults::FaultKind::{CutFromPeers, CutInput, CutOutput};
use crate::faults::Takeover;
use crate::plan::{BackendId, Conduct, STORE_HOLD_TIME};

/// A silent primary causes a detour within this time.
const DETOUR_TIME: Range<Millis> = 3_000..3_100;

#[test]
fn request_at_a_silent_primary_follows_a_newer_claim_at_once_and_no_other_map() {
    for operation in [Get, Put] {
        let plan = store().fault(Pause, 1..9_000).change(500, Change::List(2, Listing::Dead));
        let history = plan.change(1_000, takeover(1, 0)).request(10, operation).run();
        history.expect(0.., |it| it.has_succeeded() && it.way() == [0, 1] && it.ended == 1_000);
    }
}

#[test]
fn request_follows_a_421_while_the_map_is_late() {
    let history = store().change(0, takeover(1, 5_000)).series(50..7_000, Put).run();
    history.expect(0.., |it| it.time() == 0 && it.way() == if it.began < 5_000 { &[0, 1][..] } else { &[1] });
}

#[test]
fn debug_log_has_one_line_for_each_choice_wait_and_step() {
    let history = store().change(0, takeover(1, 5_000)).request(50, Put).run();
    let expected = [
        "choice request_id=0 backend=backend-0 address=127.0.2.0:60001 reason=Primary partition=0 epoch=1",
        "wait request_id=0 kind=connection",
        "step request_id=0 outcome=Misdirected { newer: true } step=Follow(Misdirected)",
        "choice request_id=0 backend=backend-1 address=127.0.2.1:60001 reason=Primary partition=0 epoch=2",
        "wait request_id=0 kind=connection",
        "step request_id=0 step=Respond",
    ];
    assert_eq!(Vec::from_iter(history.debug_lines()), expected);
}

#[test]
fn write_whose_response_is_lost_is_applied_once_although_a_later_write_overtakes_its_repeat() {
    let plan = store().request(0, Get).fault(CutOutput, 5..20_000).request(10, Put).request(20, Put);
    let history = plan.request(9_000, Get).run();
    let [_, first, second, read] = &history.records[..] else { unreachable!() };
    assert_eq!(first.applied, [10]);
    assert!(first.has_succeeded() && second.applied[0] < first.sends.last().unwrap().at, "{first:?}");
    assert!(matches!(read.head, Some(Head::Backend { value: Some(2), .. })), "{read:?}");
}

#[test]
fn primary_that_looks_dead_gets_one_request_and_after_its_response_all() {
    let slow = |at| Request { work: 100, ..Request::new(at, Put) };
    let plan = store().change(0, Change::List(0, Listing::Dead));
    let history = [10, 11, 600, 600].map(slow).into_iter().fold(plan, Plan::with).run();
    history.expect(0.., |it| it.has_succeeded() && it.way() == [0]);
    assert!(history.records[1].sends[0].at >= 110, "{:?}", history.records[1]);
    history.expect(2.., |it| it.time() == 100);
}

#[test]
fn requests_for_a_primary_out_of_reach_are_forwarded_and_later_ones_do_not_wait() {
    let history = store().request(0, Get).fault(CutInput, 5..30_000).series(10..12_000, Put).run();
    history.expect(1.., |it| matches!(it.served_by(), Some(1 | 2)) && it.time() < DETOUR_TIME.end);
    history.expect(1.., |it| it.sends.last().unwrap().at > CONNECT_TIMEOUT);
    history.expect(50.., |it| it.time() == 0);
}

/// As on a path with a wrong MTU, connections open, and requests get no response.
#[test]
fn fast_detour_around_a_silent_primary_bypasses_it_for_ten_seconds() {
    let plan = store().fault(Hang, 1..8_000).request(10, Put);
    let history = plan.series(3_200..13_000, Put).series(13_200..14_000, Put).run();
    assert!(DETOUR_TIME.contains(&history.records[0].time()), "{:?}", history.records[0]);
    history.expect(1.., |it| it.has_succeeded() && it.way().contains(&0) == (it.began > 13_000));
}

#[test]
fn held_request_goes_through_each_replica_and_gets_503_only_if_it_was_not_taken() {
    for (kind, operation, status) in [(Restart, Put, 503), (CutFromPeers, Get, 503), (CutFromPeers, Put, 504)]
    {
        let history = store().fault(kind, 1..30_000).request(10, operation).run();
        history.expect(0.., |it| matches!(it.head, Some(Head::Proxy(reason)) if reason.status() == status));
        history.expect(0.., |it| it.time() >= STORE_HOLD_TIME);
        history.expect(0.., |it| status == 504 || (it.way().contains(&1) && it.way().contains(&2)));
    }
}

#[test]
fn concurrent_requests_share_one_connection_for_reads_and_one_for_writes() {
    let burst = |plan: Plan, at| (0..20).fold(plan, |plan, _| plan.with(slow(at, Get)).with(slow(at, Put)));
    let history = burst(burst(multiplexed(), 100), 200).run();
    history.expect(0.., Record::has_succeeded);
    let ports = |is_write| {
        let others = history.records.iter().filter(|it| it.began == 200).skip(1);
        BTreeSet::from_iter(
            others.filter(|it| it.request.is_write() == is_write).map(|it| it.sends[0].link.port),
        )
    };
    assert_eq!((ports(false).len(), ports(true).len()), (1, 1));
    assert_ne!(ports(false), ports(true));
    assert!(history.metrics["ringway_multiplexed_attempts_total"] >= 39.0);
}

#[test]
fn multiplexed_write_of_a_client_that_has_left_is_not_delivered_after_an_outage() {
    let left = Request { conduct: Conduct::ResetsAfter(20), ..Request::new(110, Put) };
    let plan = multiplexed().with(Request { work: 500, ..Request::new(100, Get) }).with(left);
    let history = plan.fault(CutInput, 105..1_000).request(9_000, Get).run();
    let write = history.records.iter().find(|it| it.began == 110).unwrap();
    assert_eq!(history.metrics["ringway_multiplexed_attempts_total"], 1.0);
    assert!(!write.sends.is_empty() && write.applied.is_empty(), "{write:?}");
}

#[test]
fn multiplexed_requests_survive_the_restart_of_their_node() {
    let burst = (0..10).fold(multiplexed(), |plan, _| plan.with(slow(100, Get)).with(slow(100, Put)));
    let history = burst.fault(Restart, 110..300).run();
    assert!(history.metrics["ringway_multiplexed_attempts_total"] >= 19.0);
    history.expect(0.., |it| it.has_succeeded() && it.applied.len() <= 1);
}

/// The first requests open both lanes to node 0.
fn multiplexed() -> Plan {
    let plan = plan(Setup { multiplexes: true, ..Setup::store() });
    plan.with(slow(0, Get)).with(slow(1, Get)).with(slow(1, Put))
}

fn slow(at: Millis, operation: Operation) -> Request {
    Request { work: 20, ..Request::new(at, operation) }
}

fn store() -> Plan {
    plan(Setup::store())
}

fn takeover(primary: BackendId, map_delay: Millis) -> Change {
    Change::Takeover(Takeover { key: 0, primary, sealed_time: 0, gossip_delay_max: 0, map_delay })
}

impl Record {
    /// The nodes to which the request was sent.
    fn way(&self) -> Vec<BackendId> {
        self.sends.iter().map(|send| send.link.backend).collect()
    }
}
