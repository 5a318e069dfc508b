//! Shows that the seeds reach every decision of the request path, and that the debug log tells of each one.

use std::collections::BTreeSet;
use std::sync::Mutex;

use ringway_route::{PickReason, Step};

use crate::history::History;
use crate::proxies::KEY_NAMES;
use crate::{on_all_cores, seeds, world};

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
        Respond, Fail, Resend, NextOwner, Retry, Follow, Hold, AwaitRedial, ChangePool, UndoSpread);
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
        let history = world::run(seeds::plan(seed));
        check_debug_log(&history);
        missing.lock().unwrap().retain(|text| !history.debug_lines().any(|line| line.contains(text)));
    });
    assert_eq!(missing.into_inner().unwrap(), BTreeSet::new(), "no seed reaches these");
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
