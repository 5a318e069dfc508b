//! Five nodes with three copies of every key, and their proxies, as processes of any released build.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::processes::{LoggedProcess, metrics, new_dir};
use crate::run;

pub(crate) const NODES: usize = 5;
pub(crate) const DATA: u16 = 7101;
pub(crate) const ADMIN: u16 = 7102;
pub(crate) const GOSSIP: u16 = 7103;
const PEER: u16 = 7104;
pub(crate) const ROUTES: &str = "routes: [{ match: { path: \"/kv/{key}\" }, key: { path: key } }]\n";

/// Time limit of `ringway status --wait`: longer than a busy machine takes to restore three copies.
const SETTLE_MAX: &str = "5m";

/// The processes. Dropping this kills them.
pub(crate) struct LoopbackCluster {
    pub(crate) dir: PathBuf,
    /// The nodes, and then the proxies.
    pub(crate) members: Vec<LoggedProcess>,
}

impl LoopbackCluster {
    /// Starts all members on one build, in this folder of `target`.
    pub(crate) fn start(folder: &str, build: &Path, proxies: usize, partitions: Option<u32>) -> Result<Self> {
        let mut cluster = Self { dir: new_dir(folder)?, members: Vec::new() };
        for member in 0..NODES + proxies {
            cluster.write(&name(member), &member_file(member, NODES, partitions))?;
            cluster.members.push(cluster.start_member(member, build)?);
        }
        Ok(cluster)
    }

    pub(crate) fn write(&self, name: &str, yaml: &str) -> Result<()> {
        let file = self.dir.join(format!("{name}.yaml"));
        fs::write(&file, yaml).with_context(|| file.display().to_string())
    }

    /// Stops a member as operators do, and starts it on another build.
    pub(crate) fn replace(&mut self, member: usize, build: &Path) -> Result<()> {
        self.members[member].end("TERM")?;
        self.members[member] = self.start_member(member, build)?;
        Ok(())
    }

    fn start_member(&self, member: usize, build: &Path) -> Result<LoggedProcess> {
        let (name, command) = (name(member), if member < NODES { "kv" } else { "proxy" });
        LoggedProcess::start(&self.dir, &name, build, &[command, &format!("{name}.yaml")])
    }
}

pub(crate) fn name(member: usize) -> String {
    if member < NODES { format!("n{}", member + 1) } else { format!("p{}", member - NODES + 1) }
}

/// Every process has a loopback address of its own, so that all can use the same ports.
pub(crate) fn host(member: usize) -> String {
    format!("127.0.7.{}", member + 1)
}

pub(crate) fn scrape(member: usize) -> Result<String> {
    metrics((&host(member), ADMIN)).with_context(|| format!("scraping {}", name(member)))
}

/// Waits until `ringway status` of `program` reports `ok` at each of the first `count` hosts.
pub(crate) fn settle(program: &Path, count: usize) -> Result<()> {
    for member in 0..count {
        let admin = format!("http://{}:{ADMIN}", host(member));
        let status = ["status", "--wait", "--timeout", SETTLE_MAX, "--admin", &admin];
        run::capture(&program.to_string_lossy(), &status)?;
    }
    Ok(())
}

/// All builds read this file, so the first release must know each of its settings. Without `partitions`, the
/// cluster has the default number.
pub(crate) fn member_file(member: usize, nodes: usize, partitions: Option<u32>) -> String {
    if member >= nodes {
        return format!("{} }}\n{ROUTES}", start_of_file(member, nodes, partitions));
    }
    let bootstrap = (0..nodes).map(name).collect::<Vec<_>>().join(", ");
    node_file(member, nodes, partitions, &format!(", bootstrap: [{bootstrap}]"))
}

/// The file of a node that joins the cluster of the first `nodes` members.
pub(crate) fn joiner_file(member: usize, nodes: usize, partitions: Option<u32>) -> String {
    node_file(member, nodes, partitions, "")
}

fn node_file(member: usize, nodes: usize, partitions: Option<u32>, bootstrap: &str) -> String {
    let (name, host) = (name(member), host(member));
    format!(
        "{}, peer: \"{host}:{PEER}\" }}\nnode: {{ id: {name}, zone: zone-{name}, data_dir: ./{name}{bootstrap} }}\n",
        start_of_file(member, nodes, partitions)
    )
}

/// The lines that nodes and proxies share. The section `listen` is still open at the end.
fn start_of_file(member: usize, nodes: usize, partitions: Option<u32>) -> String {
    let seeds = (0..nodes).map(|node| format!("\"{}:{GOSSIP}\"", host(node))).collect::<Vec<_>>().join(", ");
    let host = host(member);
    let partitions = partitions.map_or_else(String::new, |count| format!(", partitions: {count}"));
    format!(
        "cluster: {{ name: loopback{partitions}, replicas: 3, ownership: claimed }}\n\
         gossip: {{ seeds: [{seeds}] }}\n\
         listen: {{ data: \"{host}:{DATA}\", admin: \"{host}:{ADMIN}\", gossip: \"{host}:{GOSSIP}\""
    )
}
