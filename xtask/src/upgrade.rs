//! Takes a running cluster from the first release to this build and back, one process after the other and under an
//! audited load: `cargo xtask long upgrade`.
//!
//! Five nodes hold three copies of every key, with two proxies in front. A third proxy, of this build, treats these two
//! proxies as ordinary servers. It stands for the load balancer that hides a proxy's restart from clients: it receives
//! the load, and forwards each request to one of the two proxies that is running.
//!
//! The balancer drains a proxy before it stops. Otherwise a write can meet an idle connection just as it closes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::first_release;
use crate::processes::{LoggedProcess, new_dir, sleep};
use crate::profiles::SHIPPED;
use crate::run;

/// Every process has a loopback address of its own, so that all can use the same ports.
const NODES: [(&str, &str); 5] =
    [("n1", "127.0.7.1"), ("n2", "127.0.7.2"), ("n3", "127.0.7.3"), ("n4", "127.0.7.4"), ("n5", "127.0.7.5")];
const PROXIES: [(&str, &str); 2] = [("p1", "127.0.7.6"), ("p2", "127.0.7.7")];
const BALANCER: &str = "127.0.7.8";
const DATA: u16 = 7101;
const ADMIN: u16 = 7102;
const GOSSIP: u16 = 7103;
const PEER: u16 = 7104;
const ROUTES: &str = "routes: [{ match: { path: \"/kv/{key}\" }, key: { path: key } }]\n";

/// Time limit of `ringway status --wait`: longer than a busy machine takes to restore three copies.
const SETTLE_MAX: &str = "5m";
/// Time for the balancer's requests to reach a proxy that it has drained.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// Duration of the load: longer than all replacements take. A load that ends by itself has missed some of them.
const LOAD_MAX: &str = "2h";

/// Replaces every process of the first release by this build, and then the other way round.
///
/// *Cost*: some minutes. The first run also compiles two shipped builds.
/// Fails if the load got an error, a write was lost, a read was stale, or a process did not start, settle or end.
pub(crate) fn run() -> Result<()> {
    let builds = first_release::builds(SHIPPED)?;
    let [(_, this_build), (_, first)] = &builds;
    let mut cluster = Cluster::start(first, this_build)?;
    let mut load = cluster.load()?;
    for (name, build) in &builds {
        for (member, _) in NODES.into_iter().chain(PROXIES) {
            println!("{member} is replaced by {name}");
            let is_proxy = PROXIES.iter().any(|(proxy, _)| *proxy == member);
            cluster.drain_at_balancer(is_proxy.then_some(member))?;
            cluster.replace(member, build)?;
        }
    }
    let ended = load.end("INT");
    println!("{}", load.log_text());
    ended.context("the load found errors")
}

/// The processes, by name. Dropping this kills them.
struct Cluster {
    dir: PathBuf,
    running: BTreeMap<&'static str, LoggedProcess>,
    /// This build's program, which also runs the operators' commands.
    this_build: PathBuf,
}

impl Cluster {
    /// Starts all members on one build, and the balancer.
    fn start(build: &Path, this_build: &Path) -> Result<Self> {
        let dir = new_dir("upgrade/run")?;
        println!("logs and data: {}", dir.display());
        let mut cluster = Self { dir, running: BTreeMap::new(), this_build: this_build.to_owned() };
        for (name, host) in NODES {
            cluster.write(name, &node_file(name, host))?;
            cluster.start_member(name, build)?;
        }
        for (name, host) in PROXIES {
            cluster.write(name, &proxy_file(host))?;
            cluster.start_member(name, build)?;
        }
        cluster.write("balancer", &balancer_file(None))?;
        let args = ["proxy", "balancer.yaml"];
        cluster
            .running
            .insert("balancer", LoggedProcess::start(&cluster.dir, "balancer", this_build, &args)?);
        cluster.settle()?;
        Ok(cluster)
    }

    fn write(&self, name: &str, yaml: &str) -> Result<()> {
        let file = self.dir.join(format!("{name}.yaml"));
        fs::write(&file, yaml).with_context(|| file.display().to_string())
    }

    fn start_member(&mut self, name: &'static str, build: &Path) -> Result<()> {
        let command = if NODES.iter().any(|(node, _)| *node == name) { "kv" } else { "proxy" };
        let process = LoggedProcess::start(&self.dir, name, build, &[command, &format!("{name}.yaml")])?;
        self.running.insert(name, process);
        Ok(())
    }

    /// Lets the balancer send requests to all proxies but this one.
    fn drain_at_balancer(&self, drained: Option<&str>) -> Result<()> {
        self.write("balancer", &balancer_file(drained))?;
        let admin = format!("http://{BALANCER}:{ADMIN}");
        run::capture(&self.this_build.to_string_lossy(), &["reload", "--admin", &admin])?;
        if drained.is_some() {
            sleep(DRAIN_TIME);
        }
        Ok(())
    }

    /// Stops a member as operators do, starts it on another build, and waits until the cluster is whole.
    fn replace(&mut self, name: &'static str, build: &Path) -> Result<()> {
        self.running.get_mut(name).context("it was started")?.end("TERM")?;
        self.start_member(name, build)?;
        self.settle()
    }

    /// Waits until `ringway status` reports `ok` at every member, whatever its build.
    fn settle(&self) -> Result<()> {
        let hosts = NODES.into_iter().chain(PROXIES).map(|(_, host)| host).chain([BALANCER]);
        for host in hosts {
            let admin = format!("http://{host}:{ADMIN}");
            let status = ["status", "--wait", "--timeout", SETTLE_MAX, "--admin", &admin];
            run::capture(&self.this_build.to_string_lossy(), &status)?;
        }
        Ok(())
    }

    /// Starts the load, and waits until it has written every key once.
    fn load(&self) -> Result<LoggedProcess> {
        let target = format!("http://{BALANCER}:{DATA}");
        let shape = ["--rate", "500", "--keys", "5000", "--value-bytes", "512", "--preload"];
        let objectives = ["--audit", "--max-error-rate", "0", "--duration", LOAD_MAX];
        let args = [&["load", "--target", &target][..], &shape, &objectives].concat();
        let mut load = LoggedProcess::start(&self.dir, "load", &self.this_build, &args)?;
        load.wait_until("it is prepared", |load| load.log_text().contains("prepared"))?;
        Ok(load)
    }
}

/// The settings that all members share. Both builds read them, so the first release must know each of them.
fn shared(host: &str) -> String {
    let seeds = NODES.map(|(_, host)| format!("\"{host}:{GOSSIP}\"")).join(", ");
    format!(
        "cluster: {{ name: upgrade, partitions: 512, replicas: 3, ownership: claimed }}\n\
         gossip: {{ seeds: [{seeds}] }}\n\
         listen: {{ data: \"{host}:{DATA}\", admin: \"{host}:{ADMIN}\", gossip: \"{host}:{GOSSIP}\""
    )
}

fn node_file(name: &str, host: &str) -> String {
    let bootstrap = NODES.map(|(name, _)| name).join(", ");
    format!(
        "{}, peer: \"{host}:{PEER}\" }}\nnode: {{ id: {name}, data_dir: ./{name}, bootstrap: [{bootstrap}] }}\n",
        shared(host)
    )
}

fn proxy_file(host: &str) -> String {
    format!("{} }}\n{ROUTES}", shared(host))
}

fn balancer_file(drained: Option<&str>) -> String {
    let list = PROXIES.map(|(name, host)| {
        format!("{name}: {{ address: \"{host}:{DATA}\", drain: {} }}", drained == Some(name))
    });
    format!(
        "listen: {{ data: \"{BALANCER}:{DATA}\", admin: \"{BALANCER}:{ADMIN}\" }}\nbackends: {{ list: {{ {} }} }}\n{ROUTES}",
        list.join(", ")
    )
}
