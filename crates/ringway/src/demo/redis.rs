//! `ringway demo --redis`: the installed Redis or Valkey, started several times, behind one proxy.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::{dataset, free_address, settings};
use crate::cli::{DemoArgs, admin_option};
use crate::commands::print;
use crate::commands::proxy::load_text;
use crate::exit::Failure;
use crate::process::{self, Addresses, RunningProcess as _};

/// The programs that can be the servers. The first one that runs is used.
const PROGRAMS: [&str; 2] = ["redis-server", "valkey-server"];
/// Longest time until the servers take the data set.
const START_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A running server. Dropping this ends it, and waits until it has saved its data.
struct Server {
    name: String,
    address: SocketAddr,
    process: Child,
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
    let servers = (1..=count).map(|number| Server::start(program, dir, format!("r{number}")));
    let mut servers = servers.collect::<anyhow::Result<Vec<_>>>()?;
    let list: Vec<String> =
        servers.iter().map(|server| format!("{}: \"{}\"", server.name, server.address)).collect();
    let listen = free_address(args.listen, SocketAddr::from(([127, 0, 0, 1], 6379)));
    let config = load_text(&format!(
        "pools: {{ redis: {{ list: {{ {} }}, redis: {{ listen: \"{listen}\" }} }} }}\nlisten: {{ admin: \"{}\" }}\n",
        list.join(", "),
        free_address(args.admin_listen, settings::PROXY_ADMIN)
    ))?;
    let own_urls: String =
        servers.iter().map(|server| format!("  {:<7} redis://{}\n", server.name, server.address)).collect();
    let start = async {
        for server in &mut servers {
            server.wait_until_listening(dir).await?;
        }
        let proxy = process::proxy::start(config, None, None).await?;
        let address = url(&proxy.addresses()).trim_start_matches("redis://").to_owned();
        let stored = timeout(START_TIME_MAX, store_dataset(&address));
        stored.await.context("the servers do not take the data")??;
        Ok(proxy)
    };
    let greet =
        |addresses: &Addresses| _ = print(&greeting(addresses, program, &own_urls, args.dir.is_some()));
    process::run(start, args.ready_file.as_deref(), greet).await
}

impl Server {
    fn start(program: &str, dir: &Path, name: String) -> anyhow::Result<Self> {
        let dir = dir.join(&name);
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let log =
            File::create(dir.join("log")).with_context(|| format!("cannot write to {}", dir.display()))?;
        let options = ["--bind", "127.0.0.1", "--port", &address.port().to_string(), "--save", "60 1"];
        let process =
            Command::new(program).args(options).current_dir(&dir).stdin(Stdio::null()).stdout(log).spawn();
        Ok(Self { name, address, process: process.with_context(|| format!("cannot start {program}"))? })
    }

    async fn wait_until_listening(&mut self, dir: &Path) -> anyhow::Result<()> {
        while TcpStream::connect(self.address).await.is_err() {
            if self.process.try_wait()?.is_some() {
                let log = fs::read_to_string(dir.join(&self.name).join("log")).unwrap_or_default();
                bail!("the server {} has ended: {}", self.name, log.lines().last().unwrap_or_default());
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            // A server that the user has frozen must wake up to end.
            for signal in [Signal::TERM, Signal::CONT] {
                let _ = kill_process(Pid::from_child(&self.process), signal);
            }
            let _ = self.process.wait();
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
         They hold the chemical elements. Read two, ask where one is, send a load:\n\n  \
         {client} -u {url} MGET element:Au element:Fe\n  ringway explain element:Au{admin_option}\n  \
         ringway load --target {url} --audit\n\nCtrl-C ends it{end}.\n"
    )
}
