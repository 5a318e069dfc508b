//! Takes a running cluster from an earlier release to this build and back, one process after the other and under an
//! audited load: `cargo xtask long upgrade [COMMIT|PROGRAM]`. The default is the latest release.
//!
//! Five nodes hold three copies of every key, with two proxies in front. A third proxy, of this build, treats these two
//! proxies as ordinary servers. It stands for the load balancer that hides a proxy's restart from clients: it receives
//! the load, and forwards each request to one of the two proxies that is running.
//!
//! The balancer drains a proxy before it stops. Otherwise a write can meet an idle connection just as it closes.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::builds;
use crate::loopback_cluster::{ADMIN, DATA, LoopbackCluster, NODES, ROUTES, host, name, scrape, settle};
use crate::processes::{LoggedProcess, sleep, sum_of};
use crate::run;

const PROXIES: usize = 2;
const MEMBERS: usize = NODES + PROXIES;
/// The balancer has the host after those of the members.
const BALANCER: usize = MEMBERS;

/// Time for the balancer's requests to reach a proxy that it has drained.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// Duration of the load: longer than all replacements take. A load that ends by itself has missed some of them.
const LOAD_MAX: &str = "2h";

/// Replaces every process of the earlier release by this build, and then the other way round.
///
/// *Cost*: some minutes. The first run from a commit also compiles that commit.
/// Fails if the load got an error, a write was lost, a read was stale, a gossip packet was dropped, or a process did
/// not start, settle or end.
pub(crate) fn run(earlier: Option<&str>) -> Result<()> {
    let latest_release = builds::latest_release()?;
    let earlier = &builds::other_build(earlier.unwrap_or(&latest_release))?;
    let this_build = &builds::this_build()?;
    let mut cluster = LoopbackCluster::start("upgrade/run", earlier, PROXIES, None)?;
    println!("logs and data: {}", cluster.dir.display());
    cluster.write("balancer", &balancer_file(None))?;
    let _balancer = LoggedProcess::start(&cluster.dir, "balancer", this_build, &["proxy", "balancer.yaml"])?;
    settle(this_build, BALANCER + 1)?;
    let mut load = start_load(&cluster.dir, this_build)?;
    let mut is_earlier = [true; MEMBERS];
    for (build_name, build) in [("this build", this_build), ("the earlier release", earlier)] {
        for member in 0..MEMBERS {
            println!("{} is replaced by {build_name}", name(member));
            drain_at_balancer(&cluster, this_build, (member >= NODES).then_some(member))?;
            cluster.replace(member, build)?;
            settle(this_build, BALANCER + 1)?;
            is_earlier[member] = build == earlier;
            check_gossip(&mut load, is_earlier)?;
        }
    }
    let ended = load.end("INT");
    println!("{}", load.log_text());
    ended.context("the load found errors")
}

/// Lets the balancer send requests to all proxies but this one.
fn drain_at_balancer(cluster: &LoopbackCluster, program: &Path, drained: Option<usize>) -> Result<()> {
    cluster.write("balancer", &balancer_file(drained))?;
    let admin = format!("http://{}:{ADMIN}", host(BALANCER));
    run::capture(&program.to_string_lossy(), &["reload", "--admin", &admin])?;
    if drained.is_some() {
        sleep(DRAIN_TIME);
    }
    Ok(())
}

/// Checks that the members of both builds get the same claims, and that none has dropped a packet.
/// `is_earlier`: which members run the earlier release.
fn check_gossip(load: &mut LoggedProcess, is_earlier: [bool; MEMBERS]) -> Result<()> {
    let epochs = |member| scrape(member).map_or(0.0, |text| sum_of(&text, "ringway_map_epochs"));
    load.wait_until("all members have the same claims", |_| {
        let first = epochs(0);
        first > 0.0 && (1..MEMBERS).all(|member| epochs(member) == first)
    })?;
    for (member, is_earlier) in is_earlier.into_iter().enumerate() {
        let (text, dropped) = (scrape(member)?, "ringway_gossip_packets_total{event=\"dropped_");
        ensure!(text.contains(dropped), "{} does not count dropped gossip packets", name(member));
        let mut counted = Vec::from_iter(text.lines().filter(|line| sum_of(line, dropped) > 0.0));
        if is_earlier {
            // A ping with a late ack is repeated by stream. The first release ignores that repeat.
            counted.retain(|line| !line.contains("dropped_transport"));
        }
        ensure!(counted.is_empty(), "{} has dropped gossip packets: {}", name(member), counted.join(", "));
    }
    Ok(())
}

/// Starts the load, and waits until it has written every key once.
fn start_load(dir: &Path, program: &Path) -> Result<LoggedProcess> {
    let target = format!("http://{}:{DATA}", host(BALANCER));
    let shape = ["--rate", "500", "--keys", "5000", "--value-bytes", "512", "--preload"];
    let objectives = ["--audit", "--max-error-rate", "0", "--duration", LOAD_MAX];
    let args = [&["load", "--target", &target][..], &shape, &objectives].concat();
    let mut load = LoggedProcess::start(dir, "load", program, &args)?;
    load.wait_until("it is prepared", |load| load.log_text().contains("prepared"))?;
    Ok(load)
}

fn balancer_file(drained: Option<usize>) -> String {
    let entry = |proxy| {
        format!(
            "{}: {{ address: \"{}:{DATA}\", drain: {} }}",
            name(proxy),
            host(proxy),
            drained == Some(proxy)
        )
    };
    let (list, host) = ((NODES..MEMBERS).map(entry).collect::<Vec<_>>().join(", "), host(BALANCER));
    format!(
        "listen: {{ data: \"{host}:{DATA}\", admin: \"{host}:{ADMIN}\" }}\nbackends: {{ failover: true, list: {{ {list} }} }}\n{ROUTES}"
    )
}
