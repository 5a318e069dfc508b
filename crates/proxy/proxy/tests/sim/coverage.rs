//! Shows that the seeds reach every decision of the request path, and that the debug log tells of each one.

use std::collections::BTreeSet;
use std::sync::Mutex;

use ringway_choice::{PickReason, Step};
use ringway_control::backends::BackendEvent;
use ringway_proxy::Reason;

use crate::history::{Event, Head, History, Record};
use crate::processes::{Input, Rules};
use crate::proxies::KEY_NAMES;
use crate::{on_all_cores, seeds, world};

/// Number of seeds in which the plans with owners must reach all of [`OWNER_CASES`].
const OWNER_SEEDS: u64 = 100;
/// Of the requests amid the disturbances, at least this share must succeed.
const SUCCESS_PERCENT_MIN: usize = 60;
/// At least this share of those requests must be reads that return a value.
const VALUE_PERCENT_MIN: usize = 15;

/// The name of a case, and whether a run has reached the case.
type Case = (&'static str, fn(&History) -> bool);

const OWNER_CASES: [Case; 7] = [
    ("a success after a wait for the owner", has_success_after_wait),
    ("`owner_down`", |run| run.records.iter().any(|it| it.head == Some(Head::Proxy(Reason::OwnerDown)))),
    ("a write that is applied and not acknowledged", |run| {
        run.records.iter().any(|it| it.has_effect && it.served_by().is_none())
    }),
    ("an ejection", |run| {
        run.metrics.iter().any(|(name, sum)| name == "ringway_ejections_total" && *sum > 0.0)
    }),
    ("a failing check", |run| has_plane_event(run, |it| matches!(it, BackendEvent::Down { .. }))),
    ("a pending change", |run| has_plane_event(run, |it| matches!(it, BackendEvent::ChangePending(_)))),
    ("a restart with a changed list", has_restart_with_changed_list),
];

/// The text of each variant in the debug log. The `match` does not compile if the list lacks a variant.
macro_rules! logged_variants {
    ($field:literal, $kind:ident: $($variant:ident),+) => {{
        let _ = |value: $kind| match value {
            $($kind::$variant { .. } => {})+
        };
        [$(concat!($field, "=", stringify!($variant))),+]
    }};
}

#[test]
fn seeds_reach_every_step_and_pick_reason() {
    let steps = logged_variants!("step", Step:
        Respond, Fail, Resend, NextOwner, Retry, Follow, Hold, AwaitRedial, AwaitOwner, ChangePool, UndoSpread);
    let reasons = logged_variants!("reason", PickReason:
        Primary, NextOwner, LeastOutstanding, OnlyOwner, StandIn, StickyCookie, LooksDead, Detour, Interim,
        Spread, Room, Busy, LeastConnections);
    let node_outcomes =
        ["outcome=Misdirected", "outcome=Behind", "outcome=Unknown", "outcome=Superseded", "NodeOverloaded"];
    let missing = Mutex::new(BTreeSet::from_iter([&steps[..], &reasons, &node_outcomes].concat()));
    on_all_cores(0..1_000, |seed| {
        if missing.lock().unwrap().is_empty() {
            return;
        }
        let mut plans = vec![seeds::plan(seed)];
        if missing.lock().unwrap().contains("step=AwaitOwner") {
            plans.push(seeds::owners::plan(seed, Rules::DEFAULT));
        }
        for history in plans.into_iter().map(world::run) {
            check_debug_log(&history);
            missing.lock().unwrap().retain(|text| !history.debug_lines().any(|line| line.contains(text)));
        }
    });
    assert_eq!(missing.into_inner().unwrap(), BTreeSet::new(), "no seed reaches these");
}

/// A proxy that refuses all requests would keep invariant 14. So would plans that disturb nothing.
#[test]
fn owner_seeds_reach_every_case_and_mostly_succeed() {
    let missing = Mutex::new(Vec::from(OWNER_CASES));
    let records = Mutex::new(Vec::new());
    on_all_cores(0..OWNER_SEEDS, |seed| {
        let history = world::run(seeds::owners::plan(seed, Rules::DEFAULT));
        missing.lock().unwrap().retain(|(_, is_reached)| !is_reached(&history));
        records.lock().unwrap().extend(history.records.into_iter().filter(|it| !it.request.is_calm));
    });
    let missing = Vec::from_iter(missing.into_inner().unwrap().into_iter().map(|(name, _)| name));
    assert!(missing.is_empty(), "no seed reaches {missing:?}");

    let records = records.into_inner().unwrap();
    let percent = |is_counted: fn(&Record) -> bool| {
        100 * records.iter().filter(|it| is_counted(it)).count() / records.len()
    };
    let successes = percent(Record::has_succeeded);
    let values = percent(|it| matches!(it.head, Some(Head::Backend { value: Some(_), .. })));
    println!("of {} requests, {successes} % succeed, and {values} % read a value", records.len());
    assert!(successes >= SUCCESS_PERCENT_MIN, "{successes} % succeed; expected {SUCCESS_PERCENT_MIN} %");
    assert!(values >= VALUE_PERCENT_MIN, "{values} % read a value; expected {VALUE_PERCENT_MIN} %");
}

fn has_success_after_wait(history: &History) -> bool {
    let waits = Vec::from_iter(history.debug_lines().filter(|line| line.contains("step=AwaitOwner")));
    history.records.iter().filter(|record| record.has_succeeded()).any(|record| {
        let id = format!(" request_id={} ", record.id);
        waits.iter().any(|line| line.contains(&id))
    })
}

fn has_plane_event(history: &History, is_wanted: fn(&BackendEvent) -> bool) -> bool {
    history.events.iter().any(|(_, it)| matches!(it, Event::InControlPlane { event, .. } if is_wanted(event)))
}

/// Whether the first list of a process, with unchanged settings, has differed from the restored list.
fn has_restart_with_changed_list(history: &History) -> bool {
    history.events.windows(2).any(|pair| {
        matches!(pair[0].1, Event::AtProxy { input: Input::Start { hash_seed: 0 }, .. })
            && matches!(pair[1].1, Event::InControlPlane { event: BackendEvent::ChangePending(_), .. })
    })
}

/// Each line names its request and no key. Each request that was sent has a choice, and each response a step.
fn check_debug_log(history: &History) {
    let mut logged = BTreeSet::new();
    for line in history.debug_lines() {
        assert!(!KEY_NAMES.iter().any(|key| line.contains(key)), "a key in `{line}`");
        let (kind, rest) = line.split_once(" request_id=").expect(line);
        let id: usize = rest.split(' ').next().unwrap().parse().expect(line);
        logged.insert((kind, id));
    }
    for record in &history.records {
        assert!(record.sends.is_empty() || logged.contains(&("choice", record.id)), "{record:?}");
        assert!(record.served_by().is_none() || logged.contains(&("step", record.id)), "{record:?}");
    }
}
