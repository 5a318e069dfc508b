//! For which proxies a move waits when records vanish from the registry.

use std::time::Duration;

use ringway_table::row_move::{
    HoldStart, HoldStartStep, KnownProxies, ProxyRecord, Registry, StoredRow, WriteOutcome,
};
use ringway_table::{Target, Version};

/// Each letter of `proxies` is a proxy with this record.
fn registry(proxies: &str, record: &str) -> Registry {
    proxies.chars().map(|proxy| (proxy.to_string(), ProxyRecord::parse(record))).collect()
}

fn of(names: &str) -> Registry {
    names.split_whitespace().map(|name| (name.to_owned(), ProxyRecord::default())).collect()
}

#[test]
fn proxy_stays_known_only_if_its_record_was_lost() {
    for (case, history, expected) in [
        ("b leaves", &[(1, "abc"), (2, "ac")][..], "ac"),
        ("b leaves before a registers", &[(1, "bc"), (2, "c"), (3, "ac")], "ac"),
        ("deleted", &[(1, "abc"), (2, ""), (3, "a")], "abc"),
        ("deleted twice", &[(1, "ab"), (2, ""), (3, "b"), (4, ""), (5, "a")], "ab"),
        ("restored", &[(5, "abc"), (2, "a"), (9, "a")], "abc"),
        ("b returns and leaves", &[(1, "abc"), (2, ""), (3, "ab"), (4, "a")], "ac"),
    ] {
        let mut known = KnownProxies::new("a".to_owned());
        for (version, proxies) in history {
            known.handle_registry(Version(*version, 0), &registry(proxies, ""));
        }
        assert_eq!(known.complete(Registry::new()), registry(expected, ""), "{case}");
    }
}

#[test]
fn proxy_of_a_replaced_source_stays_known_until_its_process_registers_in_the_new_one() {
    for (case, [old, new, later], expected) in [
        ("another source", ["a-1 b-1", "a-2", "a-2"], "a-2 b-1"),
        ("not read before the reload", ["a-1 b-1", "", "a-2"], "a-2 b-1"),
        ("b follows", ["a-1 b-1", "a-2", "a-2 b-2"], "a-2 b-2"),
        ("b was first, and leaves", ["a-1 b-1", "a-2 b-2", "a-2"], "a-2"),
        ("the same source, which b has left", ["a-1", "a-1 a-2", "a-2"], "a-2"),
        ("a copy from before b started", ["a-1 b-1", "a-1 a-2", "a-2"], "a-2 b-1"),
        ("the same source, which has lost b", ["", "a-1 a-2", "a-2"], "a-2 b-1"),
    ] {
        let [mut earlier, mut known] = ["a-1", "a-2"].map(|name| KnownProxies::new(name.to_owned()));
        earlier.handle_registry(Version(1, 0), &of("a-1 b-1"));
        earlier.handle_registry(Version(2, 0), &of(old));
        known.handle_registry(Version(3, 0), &of(new));
        known.inherit(&earlier);
        known.handle_registry(Version(4, 0), &of(later));
        assert_eq!(known.complete(Registry::new()), of(expected), "{case}");
    }
}

#[test]
fn lost_proxy_stays_known_whichever_registries_were_read_around_a_reload() {
    let history = ["a-1 b-1", "a-1 a-2 b-1", "a-2 b-1", ""];
    let mut earlier = KnownProxies::new("a-1".to_owned());
    earlier.handle_registry(Version(1, 0), &of(history[0]));
    for reads in 0..1 << history.len() {
        for reload in 0..history.len() {
            let mut known = KnownProxies::new("a-2".to_owned());
            for (at, names) in history.iter().enumerate() {
                if at == reload {
                    known.inherit(&earlier);
                }
                if reads >> at & 1 == 1 {
                    known.handle_registry(Version(at as u64 + 1, 0), &of(names));
                }
            }
            known.handle_loss();
            known.handle_registry(Version(9, 0), &of("a-2"));
            assert!(
                known.complete(Registry::new()).contains_key("b-1"),
                "reads {reads:04b}, reload {reload}"
            );
        }
    }
}

#[test]
fn mover_waits_for_a_proxy_that_vanishes_during_the_hold_unless_it_was_quiet() {
    for (last_record, is_quiet) in [(None, false), (Some("hold=m,1,0"), false), (Some("hold=m,0,0"), true)] {
        let mut start = HoldStart::new("m".to_owned(), "south".to_owned(), Duration::from_secs(5));
        start
            .handle_row(StoredRow { target: Some(Target::Pool("north".to_owned())), version: Version(1, 0) });
        start.handle_registry(&registry("ab", "answer=m,ready"));
        start.handle_write(WriteOutcome::Written(Version(2, 0)));
        if let Some(record) = last_record {
            start.handle_registry(&registry("a", "").into_iter().chain(registry("b", record)).collect());
            start.handle_registry(&registry("ab", ""));
        }
        start.handle_registry(&registry("a", "hold=m,0,0"));
        assert_eq!(matches!(start.step(), HoldStartStep::Quiet(..)), is_quiet, "{last_record:?}");
    }
}
