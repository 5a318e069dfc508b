//! Kills one of five nodes behind twenty proxies under load, and measures how the new claims spread:
//! `cargo xtask long claim-burst [PROGRAM]`. `PROGRAM` is another build, which is measured in turn with this one.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::loopback_cluster::{DATA, LoopbackCluster, NODES, host, name, scrape, settle};
use crate::processes::{LoggedProcess, now, sleep, sum_of};
use crate::profiles::RELEASE;
use crate::run::{check, target_dir};

const PROXIES: Range<usize> = NODES..NODES + 20;
/// The killed node is the primary of a fifth of them.
const PARTITIONS: u32 = 2_048;
const ROUNDS: usize = 5;
/// Requests per second at each proxy.
const RATE: &str = "50";
const WARM_UP: Duration = Duration::from_secs(5);
/// Time for which the proxies are watched: longer than a failover and a round of anti-entropy.
const WATCH_TIME: Duration = Duration::from_secs(18);
/// Pause between two scrapes of all proxies.
const SCRAPE_PAUSE: Duration = Duration::from_millis(50);

const EPOCHS: &str = "ringway_map_epochs";
/// Attempts at the killed node. They go on until the proxy has the new claim.
const AT_DEAD_NODE: &str = "ringway_upstream_failures_total";
/// Responses with 421, and those of them that name a newer claim. The others come from a primary that does not serve yet.
const MISDIRECTED: &str = "ringway_misdirected_total";
const NEWER_CLAIMS: &str = "ringway_claim_hints_total";
const HELD_SECONDS: &str = "ringway_hold_duration_seconds_sum";
const GOSSIP_BYTES: [&str; 2] = [
    "ringway_gossip_events_total{event=\"datagram_bytes_sent\"",
    "ringway_gossip_events_total{event=\"stream_bytes_sent\"",
];

/// Prints one row for each round and build. Fails if a proxy does not get the nodes' map.
pub(crate) fn run(other: Option<&str>) -> Result<()> {
    let other = other.map(|path| Path::new(path).canonicalize().context(path.to_owned())).transpose()?;
    check("cargo", &["build", "--profile", RELEASE, "--locked", "--package", "ringway"])?;
    let this_build = target_dir().join(RELEASE).join("ringway");
    println!(
        "| build | new epochs | first proxy, s | last proxy, s | at the dead node | 421 | with a newer claim | \
         all holds, s | gossip, kB per proxy |"
    );
    for _ in 0..ROUNDS {
        println!("| this | {} |", measure(&this_build, &this_build)?);
        if let Some(other) = &other {
            println!("| other | {} |", measure(other, &this_build)?);
        }
    }
    Ok(())
}

/// Runs a new cluster of `build` through one crash. Returns the cells of its row.
fn measure(build: &Path, this_build: &Path) -> Result<String> {
    let mut cluster = LoopbackCluster::start("claim-burst", build, PROXIES.len(), Some(PARTITIONS))?;
    settle(this_build, PROXIES.end)?;
    let start_load = |proxy| {
        let (target, seed) = (format!("http://{}:{DATA}/kv/{{key}}", host(proxy)), proxy.to_string());
        let args = ["load", "--target", &target, "--rate", RATE, "--seed", &seed, "--duration", "2m"];
        LoggedProcess::start(&cluster.dir, &format!("load-{}", name(proxy)), this_build, &args)
    };
    let mut loads = PROXIES.map(start_load).collect::<Result<Vec<_>>>()?;
    sleep(WARM_UP);
    let before = PROXIES.map(scrape).collect::<Result<String>>()?;
    cluster.members[NODES - 1].kill();
    let times = times_of_last_map()?;
    let after = PROXIES.map(scrape).collect::<Result<String>>()?;
    loads.iter_mut().try_for_each(LoggedProcess::check_running)?;
    let growth = |series| sum_of(&after, series) - sum_of(&before, series);
    ensure!(growth(EPOCHS) > 0.0, "no claim has changed: see {}", cluster.dir.display());
    let proxies = PROXIES.len() as f64;
    Ok(format!(
        "{:.0} | {:.2} | {:.2} | {:.0} | {:.0} | {:.0} | {:.0} | {:.0}",
        growth(EPOCHS) / proxies,
        times[0].as_secs_f64(),
        times[times.len() - 1].as_secs_f64(),
        growth(AT_DEAD_NODE),
        growth(MISDIRECTED),
        growth(NEWER_CLAIMS),
        growth(HELD_SECONDS),
        GOSSIP_BYTES.map(growth).iter().sum::<f64>() / proxies / 1_000.0
    ))
}

/// Watches the proxies. Returns the time at which each got the last of the nodes' claims, ascending.
fn times_of_last_map() -> Result<Vec<Duration>> {
    let start = now();
    let mut last_changes = vec![(0.0, Duration::ZERO); PROXIES.len()];
    while now() < start + WATCH_TIME {
        for (proxy, last_change) in PROXIES.zip(&mut last_changes) {
            let epochs = sum_of(&scrape(proxy)?, EPOCHS);
            if epochs != last_change.0 {
                *last_change = (epochs, now() - start);
            }
        }
        sleep(SCRAPE_PAUSE);
    }
    let at_node = sum_of(&scrape(0)?, EPOCHS);
    let (epochs, mut times): (Vec<f64>, Vec<Duration>) = last_changes.into_iter().unzip();
    ensure!(epochs.iter().all(|it| *it == at_node), "a node has {at_node} epochs, the proxies {epochs:?}");
    times.sort_unstable();
    Ok(times)
}
