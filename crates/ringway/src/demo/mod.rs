//! `ringway demo`: a whole cluster in one process, with real sockets and gossip.
//!
//! The nodes and the proxy are the same as in `ringway kv` and `ringway proxy`. Only their configuration comes from
//! [`settings`] and not from files.

mod dataset;
mod directory;
pub(crate) mod redis;
mod settings;

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringway_admin::DemoVerb;
use ringway_admin::demo::{self as control, DemoHandle, DemoNode, NodeOrder, RefusalText};
use ringway_member::Member;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::cli::{DemoArgs, admin_option};
use crate::commands::{print, restore};
use crate::exit::Failure;
use crate::log;
use crate::process::kv::RunningNode;
use crate::process::proxy::RunningProxy;
use crate::process::ready_file::ReadyFile;
use crate::process::{self, RunningProcess, StopSignals};
use crate::progress_line::ProgressLine;

use directory::{DemoDirectory, DemoLog};
use settings::NodeAddresses;

/// The content of `--ready-file`.
#[derive(Debug, Serialize)]
struct Ready {
    proxy: String,
    admin: String,
    nodes: Vec<ReadyNode>,
}

#[derive(Debug, Serialize)]
struct ReadyNode {
    id: String,
    url: String,
    admin: String,
}

/// Runs the demo until Ctrl-C or SIGTERM.
///
/// # Errors
/// The directory belongs to another demo, a port is in use, or a part of the demo fails.
pub(crate) async fn run(args: DemoArgs) -> Result<ExitCode, Failure> {
    let mut signals = StopSignals::install()?;
    let ready_file = args.ready_file.as_deref().map(ReadyFile::claim).transpose()?;
    let directory = DemoDirectory::open(args.dir.as_deref(), args.nodes)?;
    // Users who set a log filter want to see the log on the terminal.
    let log = match std::env::var_os(log::FILTER_VARIABLE) {
        Some(_) => None,
        None => {
            let (log, file) = directory.open_log()?;
            log::continue_in_file(file);
            Some(log)
        }
    };
    let mut progress = ProgressLine::new();
    progress.show(format_args!("starting {} nodes and a proxy", args.nodes));
    let (handle, mut requests) = control::channel();
    let started = DemoCluster::start(&args, &directory, handle);
    let mut cluster = tokio::select! {
        cluster = started => cluster?,
        _ = signals.next() => return Ok(ExitCode::SUCCESS),
    };
    drop(progress);
    let ready = cluster.addresses();
    if let Some(file) = &ready_file {
        file.write(&ready)?;
    }
    let gossip = cluster.proxy.member().map(Member::advertised_addr);
    let log_file = log.as_ref().map(DemoLog::path);
    print(&greeting(&ready, gossip, log_file, &args, std::io::stdout().is_terminal()))?;

    let failed = tokio::select! {
        _ = signals.next() => None,
        error = cluster.live(&mut requests) => Some(error),
    };
    drop(ready_file);
    tokio::select! {
        () = cluster.stop() => {}
        // A second Ctrl-C ends the process at once.
        _ = signals.next() => {}
    }
    let Some(error) = failed else { return Ok(ExitCode::SUCCESS) };
    Err(match log {
        Some(log) => {
            error.context(format!("the demo has failed; its log is {}", log.keep().display())).into()
        }
        None => error.into(),
    })
}

/// The running demo: its nodes and its proxy.
struct DemoCluster<'d> {
    directory: &'d DemoDirectory,
    nodes: Vec<DemoNodeSlot>,
    proxy: RunningProxy,
}

/// A node of the demo, running or stopped.
struct DemoNodeSlot {
    id: String,
    /// The node's addresses, which stay the same after a restart if they are still free.
    addresses: NodeAddresses,
    running: Option<RunningNode>,
}

impl<'d> DemoCluster<'d> {
    /// Starts all nodes and the proxy, waits until they are ready, and stores the data set.
    async fn start(
        args: &DemoArgs,
        directory: &'d DemoDirectory,
        handle: DemoHandle,
    ) -> Result<Self, Failure> {
        let mut nodes: Vec<DemoNodeSlot> = Vec::new();
        let mut seeds = Vec::new();
        for id in directory.ids() {
            let config = settings::node(&id, directory, NodeAddresses::any(), &seeds)?;
            let node = process::kv::start(config).await?;
            seeds.push(node.gossip().to_string());
            nodes.push(DemoNodeSlot { id, addresses: NodeAddresses::of(&node), running: Some(node) });
        }
        let proxy = start_proxy(args, directory, &seeds, handle).await?;
        let cluster = Self { directory, nodes, proxy };
        tokio::select! {
            ready = cluster.wait_until_ready() => ready?,
            error = cluster.failure() => return Err(error.into()),
        }
        // Changes that a user has made to the data in `--dir` are kept.
        restore::write_missing(cluster.proxy.data(), dataset::entries()).await?;
        Ok(cluster)
    }

    fn running(&self) -> impl Iterator<Item = &RunningNode> {
        self.nodes.iter().filter_map(|slot| slot.running.as_ref())
    }

    /// Waits until every member sees all nodes alive and ready, so that the first request succeeds.
    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let members = self.running().map(RunningNode::member).chain(self.proxy.member());
        for member in members {
            process::wait_until_ready(member).await?;
            process::wait_until_all_alive(member, self.nodes.len()).await?;
        }
        Ok(())
    }

    /// Carries out orders and stops drained nodes, until a part of the demo fails. Returns the failure.
    async fn live(&mut self, requests: &mut mpsc::Receiver<NodeOrder>) -> anyhow::Error {
        loop {
            let event = {
                let mut ended: FuturesUnordered<_> = self.running().map(ended).collect();
                tokio::select! {
                    error = self.failure() => return error,
                    Some(request) = requests.recv() => DemoEvent::Asked(request),
                    Some(id) = ended.next() => DemoEvent::Drained(id),
                }
            };
            match event {
                DemoEvent::Asked(request) => {
                    let outcome = self.carry_out(&request.id, request.verb).await;
                    // Sending fails if the caller has disconnected.
                    let _ = request.reply.send(outcome);
                }
                DemoEvent::Drained(id) => {
                    tracing::info!(node = id, "drained: this node owns nothing, and ends");
                    if let Some(node) = self.take(&id) {
                        node.stop().await;
                    }
                }
            }
        }
    }

    async fn carry_out(&mut self, id: &str, verb: DemoVerb) -> Result<DemoNode, RefusalText> {
        let states = self.nodes.iter().map(|slot| (slot.running.is_some(), slot.id.as_str()));
        check_order(&Vec::from_iter(states), id, verb)?;
        match verb {
            DemoVerb::Stop => {
                if let Some(node) = self.take(id) {
                    node.stop().await;
                }
                Ok(DemoNode::stopped(id))
            }
            DemoVerb::Start => self.start_again(id).await.map_err(|error| {
                let next =
                    "see the log, which the demo's first lines name, and check that the disk of `--dir` has free space".to_owned();
                ("not_started", format!("{id} does not start: {error:#}"), next)
            }),
        }
    }

    fn take(&mut self, id: &str) -> Option<RunningNode> {
        self.nodes.iter_mut().find(|slot| slot.id == id).and_then(|slot| slot.running.take())
    }

    async fn start_again(&mut self, id: &str) -> anyhow::Result<DemoNode> {
        let proxy = self.proxy.member().map(Member::advertised_addr);
        let gossip = self.running().map(RunningNode::gossip).chain(proxy);
        let seeds: Vec<String> = gossip.map(|addr| addr.to_string()).collect();
        let Some(slot) = self.nodes.iter_mut().find(|slot| slot.id == id) else {
            anyhow::bail!("the demo has no node {id}");
        };
        let config_at = |addresses| settings::node(id, self.directory, addresses, &seeds);
        let node = match process::kv::start(config_at(slot.addresses)?).await {
            Ok(node) => node,
            // The system may have given a port of the stopped node to another socket.
            Err(_) => process::kv::start(config_at(NodeAddresses::any())?).await?,
        };
        slot.addresses = NodeAddresses::of(&node);
        process::wait_until_ready(node.member()).await?;
        let view = DemoNode::running(id, &url(node.data()), &url(node.admin()));
        slot.running = Some(node);
        Ok(view)
    }

    /// Waits until a part of the demo fails, and returns the reason.
    async fn failure(&self) -> anyhow::Error {
        let mut nodes: FuturesUnordered<_> = self.running().map(RunningNode::failure).collect();
        tokio::select! {
            error = self.proxy.failure() => error,
            Some(error) = nodes.next() => error,
        }
    }

    fn addresses(&self) -> Ready {
        let node = |node: &RunningNode| ReadyNode {
            id: node.id().to_string(),
            url: url(node.data()),
            admin: url(node.admin()),
        };
        Ready {
            proxy: url(self.proxy.data()),
            admin: url(self.proxy.admin()),
            nodes: self.running().map(node).collect(),
        }
    }

    /// Stops the proxy first, so that no request fails because its node is gone. Then stops all nodes together, without
    /// handing over partitions.
    async fn stop(self) {
        self.proxy.stop().await;
        let nodes = self.nodes.into_iter().filter_map(|slot| slot.running);
        let mut stopping: FuturesUnordered<_> = nodes.map(RunningNode::stop_with_the_cluster).collect();
        while stopping.next().await.is_some() {}
    }
}

/// The index of the node that an order is about. `nodes` says whether each node runs, and has its id.
fn check_order(nodes: &[(bool, &str)], id: &str, verb: DemoVerb) -> Result<usize, RefusalText> {
    let Some(index) = nodes.iter().position(|(_, name)| *name == id) else {
        let names = Vec::from_iter(nodes.iter().map(|(_, name)| *name)).join(", ");
        return Err(("unknown_node", format!("the demo has no node {id}"), format!("name one of {names}")));
    };
    match (verb, nodes[index].0) {
        (DemoVerb::Stop, false) => Err((
            "already_stopped",
            format!("{id} does not run"),
            format!("start it with `ringway demo start {id}`"),
        )),
        (DemoVerb::Start, true) => Err((
            "already_running",
            format!("{id} runs already"),
            format!("stop it with `ringway demo stop {id}`"),
        )),
        _ => Ok(index),
    }
}

/// An event that the running demo handles.
enum DemoEvent {
    Asked(NodeOrder),
    Drained(String),
}

async fn ended(node: &RunningNode) -> String {
    node.ended().await;
    node.id().to_string()
}

fn url(addr: SocketAddr) -> String {
    format!("http://{addr}")
}

/// Starts the proxy on the addresses in `args`. Without them, it uses the default ports, or free ones if those are in
/// use.
async fn start_proxy(
    args: &DemoArgs,
    directory: &DemoDirectory,
    seeds: &[String],
    handle: DemoHandle,
) -> anyhow::Result<RunningProxy> {
    let data = free_address(args.listen, settings::PROXY_DATA);
    let admin = free_address(args.admin_listen, settings::PROXY_ADMIN);
    process::proxy::start(
        settings::proxy(directory, data, admin, seeds)?,
        None,
        Default::default(),
        Some(handle),
        None,
        None,
    )
    .await
}

fn free_address(requested: Option<SocketAddr>, default_address: SocketAddr) -> SocketAddr {
    requested.unwrap_or_else(|| match std::net::TcpListener::bind(default_address) {
        Ok(_) => default_address,
        Err(_) => SocketAddr::new(default_address.ip(), 0),
    })
}

/// The first lines that the demo prints. With the default ports, they fit on a terminal of 80×24.
///
/// Scripts read the addresses, so each address ends its line. Only scripts get the addresses of the nodes, because a
/// terminal has no room for them.
fn greeting(
    ready: &Ready,
    gossip: Option<SocketAddr>,
    log: Option<&Path>,
    args: &DemoArgs,
    is_terminal: bool,
) -> String {
    let Ready { proxy, admin, nodes } = ready;
    let mut out =
        format!("A cluster of {} nodes is ready.\n\n  proxy   {proxy}\n  admin   {admin}\n", nodes.len());
    out.extend(gossip.map(|gossip| format!("  gossip  {gossip}\n")));
    if !is_terminal {
        out.extend(
            nodes.iter().map(|node| format!("  {:<7} {}  (admin {})\n", node.id, node.url, node.admin)),
        );
    }
    out.extend(log.map(|log| format!("  log     {}\n", log.display())));
    out.push_str(&format!(
        "\nOpen the admin address in a browser to watch the cluster.\n\
         It holds the chemical elements. Read one, store a key, ask where it is:\n\n  \
         curl {proxy}/kv/element:Au\n  \
         curl -X PUT --data-binary 'hello' {proxy}/kv/greeting\n  \
         curl '{admin}/v1/explain?key=greeting'\n\n"
    ));
    let admin_option = admin_option(admin);
    let last = nodes.last().map_or("n1", |node| node.id.as_str());
    out.push_str("Every key has up to three copies. None is lost when a node goes:\n\n");
    for (command, effect) in [
        ("top".to_owned(), "watch nodes, moves and requests"),
        (format!("drain {last} --wait"), "move its data to the others; then it ends"),
        (format!("activate {last}"), "take that back, and"),
        (format!("demo start {last}"), "start it again: it gets its share"),
        ("demo stop n1".to_owned(), "stop a node; `demo start n1` starts it"),
    ] {
        out.push_str(&format!("  ringway {:<18}  {effect}\n", command + &admin_option));
    }
    out.push_str(match args.dir {
        Some(_) => "\nCtrl-C ends it; the data stays.\n",
        None => "\nCtrl-C ends it and deletes the data (keep the data with --dir DIR).\n",
    });
    out
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{ADMIN_DEFAULT, Cli, Command};

    #[test]
    fn demo_greeting_fits_into_80_by_24_characters() {
        let Command::Demo(args) = Cli::parse_from(["ringway", "demo"]).command else { panic!("a demo") };
        let node = |n| ReadyNode { id: format!("n{n}"), url: String::new(), admin: String::new() };
        let ready = Ready {
            proxy: "http://127.0.0.1:8080".to_owned(),
            admin: ADMIN_DEFAULT.to_owned(),
            nodes: (1..=32).map(node).collect(),
        };
        let log = Path::new("/tmp/ringway-demo-abcdef.log");
        let greeting = greeting(&ready, Some(settings::PROXY_DATA), Some(log), &args, true);
        // One row is left for the cursor.
        assert!(greeting.lines().count() <= 23, "{greeting}");
        assert!(greeting.lines().all(|line| line.chars().count() <= 80), "{greeting}");
        assert!(greeting.lines().take(6).any(|line| line.ends_with("ringway-demo-abcdef.log")), "{greeting}");
    }
}
