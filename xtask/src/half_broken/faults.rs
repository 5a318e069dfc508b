//! The faults, and how each of them is made.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::cluster::{Cluster, DATA, GOSSIP, PEER};
use crate::processes::{LoggedProcess, sleep};
use crate::run;

/// How long a node runs that crashes again and again.
const RUN_BEFORE_CRASH: Duration = Duration::from_secs(5);
/// While this file is in the directory of the cluster, the disk of the broken node is slow.
const SLOW_DISK_FILE: &str = "slow-disk";
/// The file with the clock's error, for libfaketime.
const CLOCK_FILE: &str = "clock";

/// Gives a process a twentieth of its time. The last signal lets it run on.
const STARVE: &str = "\
trap 'kill -CONT \"$1\"; exit 0' TERM
while kill -STOP \"$1\"; do sleep 0.285; kill -CONT \"$1\"; sleep 0.015; done";

/// A fault of the node `n1`, which leads a third of the partitions.
pub(super) struct Fault {
    /// The name, also in the table of docs/internals/replication.md.
    pub(super) name: &'static str,
    /// How long a client may wait for an answer.
    pub(super) wait_max: Duration,
    pub(super) kind: FaultKind,
}

/// What is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// Packets to this port of the node are lost.
    Port(&'static str, u16),
    /// Packets from the node to this member are lost.
    LinkTo(&'static str),
    /// Packets from this member to the node are lost.
    LinkFrom(&'static str),
    Starved,
    SlowDisk,
    ClockJumps,
    CrashLoop,
}

const fn fault(name: &'static str, wait_max: u64, kind: FaultKind) -> Fault {
    Fault { name, wait_max: Duration::from_secs(wait_max), kind }
}

/// All faults, in the order in which they are played.
pub(super) const FAULTS: [Fault; 12] = [
    fault("gossip port blocked, UDP", 5, FaultKind::Port("udp", GOSSIP)),
    fault("gossip port blocked, TCP", 5, FaultKind::Port("tcp", GOSSIP)),
    fault("peer port blocked", 10, FaultKind::Port("tcp", PEER)),
    fault("data port blocked", 10, FaultKind::Port("tcp", DATA)),
    fault("node does not reach another node", 5, FaultKind::LinkTo("n2")),
    fault("node is not reached by another node", 5, FaultKind::LinkFrom("n2")),
    fault("node does not reach the proxy", 10, FaultKind::LinkTo("proxy")),
    fault("node is not reached by the proxy", 10, FaultKind::LinkFrom("proxy")),
    fault("a twentieth of the CPU time", 5, FaultKind::Starved),
    fault("disk takes 0.8 s for each sync", 10, FaultKind::SlowDisk),
    fault("clock jumps ahead by a day, and back", 5, FaultKind::ClockJumps),
    fault("crash every 5 s", 10, FaultKind::CrashLoop),
];

impl FaultKind {
    /// The variables with which the node must run so that it can have this fault.
    pub(super) fn environment(self, dir: &Path) -> Result<Vec<String>> {
        Ok(match self {
            Self::SlowDisk => {
                let (source, library) = (dir.join("slow_disk.c"), dir.join("slow_disk.so"));
                fs::write(&source, include_str!("slow_disk.c"))?;
                let (source, library) = (source.to_string_lossy(), library.to_string_lossy());
                run::check("cc", &["-shared", "-fPIC", "-o", &library, &source])?;
                vec![format!("LD_PRELOAD={library}")]
            }
            Self::ClockJumps => {
                fs::write(dir.join(CLOCK_FILE), "+0\n")?;
                let library = run::capture("faketime", &["now", "printenv", "LD_PRELOAD"])?;
                vec![
                    format!("LD_PRELOAD={}", library.trim()),
                    format!("FAKETIME_TIMESTAMP_FILE={}", dir.join(CLOCK_FILE).display()),
                    "FAKETIME_CACHE_DURATION=1".to_owned(),
                    "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
                ]
            }
            _ => Vec::new(),
        })
    }

    /// Causes the fault, waits for this time, and ends it.
    pub(super) fn play(self, cluster: &mut Cluster, time: Duration) -> Result<()> {
        match self {
            Self::Port(protocol, port) => {
                cluster.drop_packets(&[("input", format!("{protocol} dport {port}"))], time)
            }
            Self::LinkTo(member) => {
                let rule = format!("ip daddr {}", cluster.host(member));
                cluster.drop_packets(&[("output", rule)], time)
            }
            Self::LinkFrom(member) => {
                let rule = format!("ip saddr {}", cluster.host(member));
                cluster.drop_packets(&[("input", rule)], time)
            }
            Self::Starved => {
                let id = cluster.broken_node().id().to_string();
                let args = ["-c", STARVE, "starve", &id];
                let mut starving = LoggedProcess::start(cluster.dir(), "starve", Path::new("sh"), &args)?;
                sleep(time);
                starving.end("TERM")
            }
            Self::SlowDisk => {
                let file = cluster.dir().join(SLOW_DISK_FILE);
                fs::write(&file, "")?;
                sleep(time);
                Ok(fs::remove_file(file)?)
            }
            Self::ClockJumps => {
                let file = cluster.dir().join(CLOCK_FILE);
                for offset in ["+1d\n", "+0\n"] {
                    fs::write(&file, offset)?;
                    sleep(time / 2);
                }
                Ok(())
            }
            Self::CrashLoop => {
                for _ in 0..time.as_secs() / RUN_BEFORE_CRASH.as_secs() {
                    cluster.crash_broken_node()?;
                    sleep(RUN_BEFORE_CRASH);
                }
                Ok(())
            }
        }
    }
}
