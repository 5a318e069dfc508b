//! `cargo xtask long companions`: what a large group costs, and how fast a join spreads in it.

use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use super::{Companion, Group};
use crate::support::{eventually, timed, wait_for};

const COMPANIONS: usize = 100;
const JOINS: usize = 9;
const IDLE_TIME: Duration = Duration::from_secs(60);

#[test]
#[ignore = "measures time and memory: cargo xtask long companions"]
fn join_reaches_both_proxies_among_a_hundred_companions() {
    let group = Group::new();
    let file = "pools: { web: { gossip: GROUP, failover: true, health: { check: none } } }\nroutes: [{ key: { target: true }, pool: web }]";
    let proxies = [group.proxy("p1", file), group.proxy("p2", file)];
    let mut all: Vec<Companion> =
        (1..=COMPANIONS + JOINS).map(|number| group.companion(number, "web")).collect();
    let _servers: Vec<_> = all.iter().map(|it| TcpListener::bind(("127.0.0.1", it.port)).unwrap()).collect();
    let wait_for_servers = |count: usize| {
        let has_all = || {
            proxies.iter().all(|it| it.map()["nodes"].as_array().is_some_and(|nodes| nodes.len() == count))
        };
        eventually("both proxies have all servers", || has_all().then_some(()));
    };
    all[..COMPANIONS].iter_mut().for_each(|companion| companion.start(&group));
    wait_for_servers(COMPANIONS);
    wait_for(IDLE_TIME / 4);

    let id = all[COMPANIONS / 2].process.as_ref().unwrap().id();
    let cpu_time = || {
        let threads = fs::read_dir(format!("/proc/{id}/task")).unwrap().flatten();
        let texts = threads.filter_map(|thread| fs::read_to_string(thread.path().join("schedstat")).ok());
        Duration::from_nanos(texts.filter_map(|text| text.split(' ').next()?.parse::<u64>().ok()).sum())
    };
    let before = cpu_time();
    wait_for(IDLE_TIME);
    let share = 100.0 * cpu_time().saturating_sub(before).div_duration_f64(IDLE_TIME);
    let memory = fs::read_to_string(format!("/proc/{id}/smaps_rollup")).unwrap();
    let lines =
        memory.lines().filter(|line| ["Rss:", "Pss:", "Anonymous:"].iter().any(|it| line.starts_with(it)));
    println!(
        "one idle companion: {share:.2} % of a core; {}",
        lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
    );

    let join = |count: usize| {
        let ((), time) = timed(|| {
            all[count - 1].spawn(&group);
            wait_for_servers(count);
        });
        wait_for(Duration::from_secs(2));
        time
    };
    let mut times: Vec<Duration> = (COMPANIONS + 1..=COMPANIONS + JOINS).map(join).collect();
    times.sort();
    println!(
        "from a companion's start to both proxies: median {:.2?}, longest {:.2?}",
        times[JOINS / 2],
        times[JOINS - 1]
    );
    assert_eq!(proxies[0].map()["digest"], proxies[1].map()["digest"]);
}
