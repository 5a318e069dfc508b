//! `ringway demo --redis`: the installed Redis or Valkey, started several times, behind one proxy.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::future::pending;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use futures_util::future::try_join_all;
use ringway_admin::DemoVerb;
use ringway_admin::demo::{self as control, DemoNode, RefusalText};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{check_order, dataset, free_address, settings};
use crate::cli::{DemoArgs, admin_option};
use crate::commands::print;
use crate::commands::proxy::load_text;
use crate::exit::Failure;
use crate::process::{self, Addresses, RunningProcess as _};

/// The programs that can be the servers. The first one that runs is used.
const PROGRAMS: [&str; 2] = ["redis-server", "valkey-server"];
/// Longest time until the servers take the data set.
const START_TIME_MAX: Duration = Duration::from_secs(60);
/// The list of the servers, which the proxy watches.
const LIST_FILE: &str = "servers.yaml";
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A server. Dropping this ends it, and waits until it has saved its data.
struct Server {
    name: String,
    address: SocketAddr,
    dir: PathBuf,
    /// `None` while the server is stopped.
    process: Option<Child>,
}

/// Runs the demo until Ctrl-C or SIGTERM.
///
/// # Errors
/// No server is installed, a port is in use, or a server does not start.
pub(crate) async fn run(args: &DemoArgs) -> Result<ExitCode, Failure> {
    let runs = |program: &&str| Command::new(program).arg("--version").output().is_ok();
    let Some(program) = PROGRAMS.into_iter().find(runs) else {
        return Err(Failure::bad_input(
            "this demo needs the program redis-server or valkey-server; on Debian and Ubuntu, install it with \
             `sudo apt install redis-server`",
        ));
    };
    let temporary = tempfile::Builder::new().prefix("ringway-demo-").tempdir()?;
    let dir = args.dir.as_deref().unwrap_or(temporary.path());
    let existing = (1..=u16::MAX).take_while(|number| dir.join(format!("r{number}")).exists()).count();
    // The record of the servers has their number.
    let count = if existing > 0 { existing } else { usize::from(args.nodes) };
    let mut servers = Vec::new();
    for number in 1..=count {
        servers.push(Server::new(program, dir, format!("r{number}"), &servers)?);
    }
    write_list(dir, &servers)?;
    let listen = free_address(args.listen, SocketAddr::from(([127, 0, 0, 1], 6379)));
    let config = load_text(&format!(
        "pools: {{ redis: {{ file: {}, redis: {{ listen: \"{listen}\" }} }} }}\nlisten: {{ admin: \"{}\" }}\n",
        // Every JSON string is a valid YAML string.
        serde_json::Value::from(std::path::absolute(dir.join(LIST_FILE))?.to_string_lossy()),
        free_address(args.admin_listen, settings::PROXY_ADMIN)
    ))?;
    let own_urls: String =
        servers.iter().map(|server| format!("  {:<7} redis://{}\n", server.name, server.address)).collect();
    let (handle, mut orders) = control::channel();
    let (is_listening, listens) = oneshot::channel();
    let start = async {
        listens.await??;
        let proxy = process::proxy::start(config, None, Default::default(), Some(handle), None, None).await?;
        let address = url(&proxy.addresses()).trim_start_matches("redis://").to_owned();
        let stored = timeout(START_TIME_MAX, store_dataset(&address));
        stored.await.context("the servers do not take the data")??;
        Ok(proxy)
    };
    let keep_servers = async {
        let _ = is_listening.send(try_join_all(servers.iter_mut().map(Server::wait_until_listening)).await);
        while let Some(order) = orders.recv().await {
            // Sending fails if the caller has disconnected.
            let _ = order.reply.send(carry_out(program, dir, &mut servers, &order.id, order.verb).await);
        }
        pending().await
    };
    let greet =
        |addresses: &Addresses| _ = print(&greeting(addresses, program, &own_urls, args.dir.is_some()));
    tokio::select! {
        ended = process::run(start, args.ready_file.as_deref(), greet) => ended,
        never = keep_servers => never,
    }
}

async fn carry_out(
    program: &str,
    dir: &Path,
    servers: &mut Vec<Server>,
    id: &str,
    verb: DemoVerb,
) -> Result<DemoNode, RefusalText> {
    let next_name = format!("r{}", servers.len() + 1);
    let states = servers.iter_mut().map(|server| (server.is_running(), server.name.as_str()));
    let index = check_order(&Vec::from_iter(states.chain([(false, next_name.as_str())])), id, verb)?;
    if matches!(verb, DemoVerb::Stop) {
        let server = &mut servers[index];
        server.terminate();
        while server.is_running() {
            sleep(RETRY_PAUSE).await;
        }
        return Ok(DemoNode::stopped(id));
    }
    let started = async {
        match servers.get_mut(index) {
            Some(server) => server.start(program)?,
            None => servers.push(Server::new(program, dir, next_name, servers)?),
        }
        servers[index].wait_until_listening().await?;
        write_list(dir, servers)
    };
    let next = || "check that its port is free, and that the disk of `--dir` has space".to_owned();
    started.await.map_err(|error| ("not_started", format!("{id} does not start: {error:#}"), next()))?;
    Ok(DemoNode {
        running: true,
        url: Some(format!("redis://{}", servers[index].address)),
        ..DemoNode::stopped(id)
    })
}

fn write_list(dir: &Path, servers: &[Server]) -> anyhow::Result<()> {
    let lines: Vec<_> =
        servers.iter().map(|server| format!("{}: \"{}\"\n", server.name, server.address)).collect();
    let (file, new) = (dir.join(LIST_FILE), dir.join("servers.new"));
    let written = fs::write(&new, lines.concat()).and_then(|()| fs::rename(&new, &file));
    written.with_context(|| format!("cannot write {}", file.display()))
}

impl Server {
    /// Starts a server on a free port, with its data below `dir`.
    fn new(program: &str, dir: &Path, name: String, others: &[Self]) -> anyhow::Result<Self> {
        let dir = dir.join(&name);
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let address = unused_address(|address| others.iter().any(|other| other.address == address))?;
        let mut server = Self { name, address, dir, process: None };
        server.start(program).map(|()| server)
    }

    fn start(&mut self, program: &str) -> anyhow::Result<()> {
        let dir = &self.dir;
        let log =
            File::create(dir.join("log")).with_context(|| format!("cannot write to {}", dir.display()))?;
        let options = ["--bind", "127.0.0.1", "--port", &self.address.port().to_string(), "--save", "60 1"];
        let process =
            Command::new(program).args(options).current_dir(dir).stdin(Stdio::null()).stdout(log).spawn();
        self.process = Some(process.with_context(|| format!("cannot start {program}"))?);
        Ok(())
    }

    fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| matches!(process.try_wait(), Ok(None)))
    }

    async fn wait_until_listening(&mut self) -> anyhow::Result<()> {
        while TcpStream::connect(self.address).await.is_err() {
            if !self.is_running() {
                let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
                bail!("the server {} has ended: {}", self.name, log.lines().last().unwrap_or_default());
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Tells the server to save its data and to end.
    fn terminate(&mut self) {
        if self.is_running()
            && let Some(process) = &self.process
        {
            // A server that the user has frozen must wake up to end.
            for signal in [Signal::TERM, Signal::CONT] {
                let _ = kill_process(Pid::from_child(process), signal);
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.terminate();
        let _ = self.process.as_mut().map(Child::wait);
    }
}

/// A free address. The system also offers that of a server that is stopped, or does not listen yet.
fn unused_address(is_taken: impl Fn(SocketAddr) -> bool) -> std::io::Result<SocketAddr> {
    loop {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        if !is_taken(address) {
            return Ok(address);
        }
    }
}

fn url(addresses: &Addresses) -> &str {
    addresses.redis.values().flatten().next().map_or("", String::as_str)
}

/// Writes the keys that are missing, as soon as the proxy serves.
async fn store_dataset(proxy: &str) -> anyhow::Result<()> {
    let commands = dataset::entries().fold(String::new(), |mut commands, (key, value)| {
        let _ = write!(commands, "SET {key} '{}' NX\r\n", value.trim_end());
        commands
    });
    loop {
        let mut connection = TcpStream::connect(proxy).await?;
        connection.write_all(commands.as_bytes()).await?;
        connection.shutdown().await?;
        let (mut replies, mut has_error) = (BufReader::new(connection).lines(), false);
        while let Some(reply) = replies.next_line().await? {
            has_error |= reply.starts_with('-');
        }
        if !has_error {
            return Ok(());
        }
        sleep(RETRY_PAUSE).await;
    }
}

fn greeting(addresses: &Addresses, program: &str, servers: &str, keeps_data: bool) -> String {
    let (url, admin, client) = (url(addresses), &addresses.admin, program.replace("server", "cli"));
    let admin_option = admin_option(admin);
    let end =
        if keeps_data { "; the data stays" } else { " and deletes the data (keep the data with --dir DIR)" };
    format!(
        "A proxy in front of several {program} is ready.\n\n  proxy   {url}\n  admin   {admin}\n{servers}\n\
         Open the admin address in a browser to watch the servers.\n\
         They hold the chemical elements. Read two, ask where one is, send a load,\n\
         stop a server and start it again:\n\n  \
         {client} -u {url} MGET element:Au element:Fe\n  ringway explain element:Au{admin_option}\n  \
         ringway load --target {url} --audit\n  \
         ringway demo stop r1{admin_option}\n  ringway demo start r1{admin_option}\n\nCtrl-C ends it{end}.\n"
    )
}
