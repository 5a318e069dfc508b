//! Counts the instructions that a read and a write cost a proxy and a storage node, in all their threads.
//!
//! The processes are those of the real program. One of three nodes is counted. It is the primary of a third of the keys,
//! and a replica of the others.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::instructions::total;
use crate::loopback_cluster::{DATA, host, member_file, name, settle};
use crate::processes::{LoggedProcess, new_dir};
use crate::{builds, peers, run};

const FOLDER: &str = "store-instructions";
const NODES: usize = 3;
/// The number of the member that is the proxy.
const PROXY: usize = NODES;
/// The members under callgrind, and their names in the figures.
const COUNTED: [(usize, &str); 2] = [(0, "node"), (PROXY, "proxy")];
/// The loads of `bench-peer`, and their names in the figures. Writes come first, because reads need their values.
const LOADS: [(&str, &str); 2] = [("writes", "put"), ("reads", "get")];
const REQUESTS: u64 = 10_000;
const CONNECTIONS: u32 = 16;
const VALUE_BYTES: u32 = 1_024;

/// Returns the instructions per request, by the names in benches/instructions.txt.
pub(crate) fn count() -> Result<BTreeMap<String, u64>> {
    let program = builds::this_build()?;
    let loader = peers::bench_peer()?;
    let dir = new_dir(FOLDER)?;
    let members: Vec<_> = (0..=PROXY).map(|member| start(&dir, &program, member)).collect::<Result<_>>()?;
    settle(&program, members.len())?;
    let order_all = |order: &str| {
        COUNTED.iter().try_for_each(|(member, _)| {
            let process = format!("--pid={}", members[*member].id());
            run::capture("vgdb", &[&process, order]).map(drop)
        })
    };
    // Opens the connections, and lets callgrind translate the code.
    for (kind, _) in LOADS {
        send(&loader, kind)?;
    }
    let mut figures = BTreeMap::new();
    for (earlier_dumps, (kind, method)) in LOADS.into_iter().enumerate() {
        order_all("zero")?;
        send(&loader, kind)?;
        order_all("dump")?;
        for (member, role) in COUNTED {
            let dump = format!("{}.{}", profile_path(&dir, member).display(), earlier_dumps + 1);
            let profile = fs::read_to_string(&dump).context(dump)?;
            let instructions = total(&profile, "Ir").context("callgrind wrote no `totals:`")?;
            figures.insert(format!("store-{method}-{role}"), instructions / REQUESTS);
        }
    }
    Ok(figures)
}

fn start(dir: &Path, program: &Path, member: usize) -> Result<LoggedProcess> {
    let file = format!("{}.yaml", name(member));
    fs::write(dir.join(&file), member_file(member, NODES, None) + "edge: { workers: 1 }\n")?;
    let command = if member == PROXY { "proxy" } else { "kv" };
    if COUNTED.iter().all(|(counted, _)| *counted != member) {
        return LoggedProcess::start(dir, &name(member), program, &[command, &file]);
    }
    let output = format!("--callgrind-out-file={}", profile_path(dir, member).display());
    // Valgrind runs one thread at a time. With fair turns, the thread of gossip is not starved.
    let words = ["--tool=callgrind", "--fair-sched=yes", &output, &program.to_string_lossy(), command, &file];
    LoggedProcess::start(dir, &name(member), Path::new("valgrind"), &words)
}

fn profile_path(dir: &Path, member: usize) -> PathBuf {
    dir.join(format!("callgrind-{}", name(member)))
}

/// Reads or writes each key once, through the proxy.
fn send(loader: &Path, kind: &str) -> Result<()> {
    let server = format!("--store ringway --target {}:{DATA} --connections {CONNECTIONS}", host(PROXY));
    let words =
        format!("{kind} {server} --keys {REQUESTS} --body {VALUE_BYTES} --first 0 --count {REQUESTS}");
    run::capture(&loader.to_string_lossy(), &Vec::from_iter(words.split(' '))).map(drop)
}
