//! `ringway announce`: the *companion* of an ordinary server. It joins a gossip group, starts the server, announces it, and
//! tells the proxies before the server stops. [`ringway_control::servers`] decides what the proxies make of that.

mod child;
mod setup;
mod stop;
mod store;

use std::convert::Infallible;
use std::ffi::OsString;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use ringway_backends::{CheckConnector, CheckOrder, HealthOptions, HttpProbe, Probe};
use ringway_companion::{CompanionOptions, StoreCompanion};
use ringway_control::servers::{self, AnnouncedServer};
use ringway_control::{Announcement, CompanionCommand, OrderPhase, Readiness};
use ringway_member::clock::wall_generation;
use ringway_member::{Fatal, FatalReason, Member};
use ringway_topology::{ClusterName, NodeId, Weight, ZoneName};
use tokio::time::{Instant, sleep, timeout};

use self::child::Child;
pub(crate) use self::child::{ChildArgs, become_child};
use self::setup::StateDir;
use self::store::StoreArgs;
use super::addresses;
use crate::exit::Failure;
use crate::process::ready_file::ReadyFile;
use crate::process::{StopSignals, service_manager};

/// Pause between two checks of a server that starts, or of a port that must become free.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The server of a killed companion has this long to free its port.
const PORT_PATIENCE: Duration = Duration::from_secs(10);
/// Gossip brings an order within this time.
const ORDER_INTERVAL: Duration = Duration::from_secs(1);
/// Time until the first log line about a wait, and between later ones.
const WARNING_INTERVALS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(60)];

/// Arguments of `announce`.
#[derive(Debug, Args)]
pub(crate) struct AnnounceArgs {
    /// The backend's name, which is unique in the group. Keys belong to it, so it must stay the same in every start.
    #[arg(long, value_name = "NAME")]
    name: NodeId,
    /// Where the backend takes requests. A port alone is one at this companion's address; with --store, on loopback.
    #[arg(long, value_name = "[IP:]PORT", value_parser = setup::serve_address)]
    serve: SocketAddr,
    /// A directory for this companion alone, in which it remembers the group.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The --listen address of a companion. Repeat it for several. The companion at the first address founds the group,
    /// and so does one without this option.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = setup::seed)]
    join: Vec<String>,
    /// The address for gossip, UDP and TCP. Default: port 7946, on loopback if all --join addresses are.
    #[arg(long, value_name = "ADDR", value_parser = addresses::listen)]
    listen: Option<SocketAddr>,
    /// The address at which the others reach this machine, if --listen does not say it.
    #[arg(long, value_name = "IP")]
    advertise: Option<IpAddr>,
    /// The keys of the group, which it needs beyond loopback. Default: group.key in --dir, or in the working directory.
    #[arg(long, value_name = "FILE")]
    keyring_file: Option<PathBuf>,
    /// The backend's share of the keys, relative to the others.
    #[arg(long, value_name = "N", default_value = "1", value_parser = setup::weight)]
    weight: Weight,
    /// The backend's failure zone.
    #[arg(long, value_name = "NAME")]
    zone: Option<ZoneName>,
    /// Announce the backend only when a GET of this path succeeds. Default: when it accepts a connection.
    #[arg(long, value_name = "PATH", value_parser = setup::check_path)]
    check: Option<String>,
    /// How long the proxies have to notice a stop before the backend gets SIGTERM, or a changed address before it starts.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = setup::time)]
    grace: Duration,
    /// How long the backend may take to end after that signal. Then it is killed.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = setup::time)]
    stop_timeout: Duration,
    /// At SIGTERM, first give the backend's keys to the others. The next start takes them back.
    #[arg(long)]
    leave: bool,
    /// For caches: the others evict this backend after its companion has been gone for this long. Its return undoes that.
    #[arg(long, value_name = "TIME", value_parser = setup::eviction_time)]
    evict_after: Option<Duration>,
    /// Write the addresses to this file as JSON once the backend is announced.
    #[arg(long, value_name = "PATH")]
    ready_file: Option<PathBuf>,
    /// The backend's command, which must stay in the foreground. Without one, the backend runs by itself.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    store: StoreArgs,
}

/// Runs a companion until a signal arrives, or its server ends.
///
/// # Errors
/// Exit code 2: the options or the directory cannot be used; 5: the name or the address is taken; 1: the member has failed.
pub(crate) fn run(args: AnnounceArgs, pool: Option<ClusterName>) -> Result<ExitCode, Failure> {
    // One thread is enough. It also leaves the limit of open files alone, which the server inherits.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let mut signals = StopSignals::install()?;
        child::outlive_passed_signals()?;
        let dir = StateDir::claim(&args.dir, &args.name).map_err(Failure::bad_input)?;
        dir.check_refusal()?;
        let ready_file = args.ready_file.as_deref().map(ReadyFile::claim).transpose()?;
        let (mut options, server) =
            setup::member_options(&args, pool, &dir).await.map_err(Failure::bad_input)?;
        let store_options =
            store::options(&args, &server, options.gossip_listen).map_err(Failure::bad_input)?;
        options.multiplexes = store_options.as_ref().is_some_and(CompanionOptions::multiplexes);
        let member = Member::start(options).await.context("--listen and --dir")?;
        let mut companion = Companion {
            args: &args,
            server,
            store_options,
            member,
            child: None,
            store: None,
            is_announced: false,
        };
        let (readiness, failure) = (companion.member.readiness(), failure_of_member(&companion.member, &dir));
        let end = tokio::select! {
            end = companion.serve(&dir, ready_file.as_ref()) => end.map(Some),
            error = failure => Err(error),
            signal = signals.next() => {
                tracing::info!(%signal, "stopping; another signal skips the wait that is under way");
                Ok(None)
            }
            never = service_manager::report_readiness(readiness) => match never {},
        };
        drop(ready_file);
        let stopped = companion.stop(&end, &mut signals).await;
        Ok(end?.map_or(stopped, exit_code))
    });
    // A lookup of a seed's name may still block a thread.
    runtime.shutdown_background();
    result
}

struct Companion<'a> {
    args: &'a AnnounceArgs,
    server: Announcement,
    /// `None` without `--store`.
    store_options: Option<CompanionOptions>,
    member: Member,
    child: Option<Child>,
    /// Takes the store's requests, once the store runs.
    store: Option<StoreCompanion>,
    is_announced: bool,
}

impl Companion<'_> {
    /// Joins the group, starts the server and announces it. Returns only when the server has ended.
    async fn serve(&mut self, dir: &StateDir, ready_file: Option<&ReadyFile>) -> Result<ExitStatus, Failure> {
        self.member.handle().companion(CompanionCommand::Rank(self.server.name_turn)).await;
        self.member.handle().companion(CompanionCommand::Resume(self.server.clone())).await;
        self.join(!dir.is_guest() || self.args.join.is_empty()).await;
        if dir.is_new() {
            let known = self.member.view().servers.clone().unwrap_or_default();
            if !known.is_empty() {
                dir.note_group()?;
            }
            let unix_seconds = u32::try_from(wall_generation() / 1_000).unwrap_or(u32::MAX);
            self.server.name_turn = servers::next_name_turn(&known, &self.server.id, unix_seconds);
        }
        self.check_name_and_address(dir).await?;
        let backend = self.backend();
        if !self.args.command.is_empty() {
            wait_for_free_port(&backend).await?;
            self.claim_address().await;
            self.child = Some(Child::start(&self.args.command)?);
        } else if self.store_options.is_some() {
            self.claim_address().await;
        }
        let Self { args, server, store_options, member, store, is_announced, .. } = self;
        let announce = async {
            wait_for_server(&backend, args.check.as_deref()).await;
            if let Some(options) = store_options.clone() {
                *store = Some(StoreCompanion::start(options, member).await.map_err(store::failure)?);
            }
            let known = member.view().servers.clone().unwrap_or_default();
            servers::admit(&known, server, !dir.is_new()).map_err(Failure::refused)?;
            dir.keep_name(server)?;
            member.handle().companion(CompanionCommand::Rank(server.name_turn)).await;
            member.handle().companion(CompanionCommand::Announce(server.clone())).await;
            *is_announced = true;
            let others = known.iter().filter(|it| it.is_listed() && it.id() != &server.id);
            let others = others.filter(|it| it.record.server.pool == server.pool).count();
            tracing::info!(name = %server.id, pool = %server.pool, address = %server.address, others, "announced");
            let ordered =
                known.iter().find(|it| it.id() == &server.id).and_then(|it| it.order.as_ref()?.weight);
            if let Some(weight) = ordered.filter(|weight| *weight != server.weight) {
                tracing::warn!(
                    weight = weight.get(),
                    "a committed weight overrides --weight; `ringway plan --weight` changes it"
                );
            }
            let addresses = serde_json::json!({
                "id": server.id.as_str(), "pool": server.pool.as_str(), "address": server.address, "gossip": member.advertised_addr(),
            });
            ready_file.map(|file| file.write(&addresses)).transpose()?;
            match store {
                Some(store) => Err(Failure::refused(store.failure().await)),
                None => Ok(log_orders(member, &server.id).await),
            }
        };
        let status = tokio::select! {
            never = announce => match never? {},
            status = end_of(&mut self.child) => status?,
        };
        match self.is_announced {
            true => tracing::error!(%status, "the backend has ended; it keeps its keys"),
            false => tracing::error!(
                %status,
                "the backend has ended before its first good check, and was not announced; see its output, and keep it in \
                 the foreground"
            ),
        }
        Ok(status)
    }

    /// Waits until this member knows the whole group, or has founded it.
    async fn join(&self, may_found: bool) {
        let found = async {
            if may_found && setup::is_first_seed(&self.args.join, &self.member).await {
                self.member.handle().companion(CompanionCommand::Found).await;
            }
            let mut warnings = Warnings::new();
            loop {
                sleep(WARNING_INTERVALS[0]).await;
                let view = self.member.view();
                if let (Readiness::NotReady { reason }, true) = (&view.readiness, warnings.is_due()) {
                    tracing::warn!(
                        reason,
                        "not in the group yet; check that --join names the --listen addresses of running companions, that \
                         UDP and TCP pass, and that all have the same --keyring-file"
                    );
                }
            }
        };
        let mut readiness = self.member.readiness();
        tokio::select! {
            Ok(_) = readiness.wait_for(Readiness::is_ready) => {}
            () = found => {}
        }
    }

    /// Refuses to take the keys of another server.
    async fn check_name_and_address(&self, dir: &StateDir) -> Result<(), Failure> {
        let known = self.member.view().servers.clone().unwrap_or_default();
        servers::admit(&known, &self.server, !dir.is_new()).map_err(Failure::refused)?;
        if self.store_options.is_none() {
            servers::admit_without_store(&known, &self.server).map_err(Failure::refused)?;
        }
        let is_namesake = |it: &&AnnouncedServer| {
            let is_running = it.is_listed() && !it.record.is_stopped && it.displaced_by.is_none();
            it.id() == &self.server.id && it.record.server.address != self.server.address && is_running
        };
        match known.iter().find(is_namesake).filter(|_| dir.is_new()).map(|it| &it.record.server) {
            Some(other) if check(other, None).await.is_ok() => Err(dir.refuse_name(format!(
                "the name {} belongs to the backend at {}, which runs without its companion; choose another --name, or stop \
                 that backend",
                other.id, other.address
            ))),
            _ => Ok(()),
        }
    }

    /// The server at its own address. That of a store is not the announced one.
    fn backend(&self) -> Announcement {
        let address = self.store_options.as_ref().map_or(self.server.address, |store| store.store_address);
        Announcement { address, ..self.server.clone() }
    }

    /// Keeps the requests of the address's former server away from this one.
    async fn claim_address(&self) {
        if servers::needs_claim(self.member.view().servers.as_deref().unwrap_or_default(), &self.server) {
            tracing::info!(address = %self.server.address, "the address or --dir is new; the backend starts after --grace");
            self.member.handle().companion(CompanionCommand::Claim(self.server.clone())).await;
            sleep(self.args.grace).await;
        }
    }
}

/// Another process at the port would pass the server's check.
async fn wait_for_free_port(server: &Announcement) -> Result<(), Failure> {
    let is_free = async {
        while check(server, None).await.is_ok() {
            sleep(CHECK_INTERVAL).await;
        }
    };
    timeout(PORT_PATIENCE, is_free).await.map_err(|_| {
        Failure::refused(format!(
            "another process listens at {}; stop it, correct --serve, or leave out the command to announce that process",
            server.address
        ))
    })
}

/// Waits for the end of the server, if it is a child.
async fn end_of(child: &mut Option<Child>) -> std::io::Result<ExitStatus> {
    match child {
        Some(child) => child.wait().await,
        None => pending().await,
    }
}

/// Waits for the first good check.
async fn wait_for_server(server: &Announcement, path: Option<&str>) {
    let mut warnings = Warnings::new();
    while let Err(problem) = check(server, path).await {
        if warnings.is_due() {
            tracing::warn!(
                problem,
                "the backend is not announced before its first good check; let it listen at this address, or correct --serve"
            );
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn check(server: &Announcement, path: Option<&str>) -> Result<(), String> {
    let probe = path.map_or(Probe::Connect, |path| Probe::Http(HttpProbe::get(path)));
    let order = CheckOrder { id: server.id.clone(), address: server.address, host: None, round: 0 };
    HealthOptions { probe, ..HealthOptions::default() }
        .check(&order, &CheckConnector::plain())
        .await
        .map_err(|error| error.message)
}

/// Logs when an operator's order keeps the server from having keys.
async fn log_orders(member: &Member, id: &NodeId) -> Infallible {
    let mut last = OrderPhase::Active;
    loop {
        // By then, the plane has ended the orders that a return ends.
        sleep(ORDER_INTERVAL).await;
        let phase = own_phase(member, id);
        match phase {
            _ if std::mem::replace(&mut last, phase) == phase => {}
            OrderPhase::Active => {}
            OrderPhase::Leaving => {
                tracing::warn!("the backend is drained; without --store, its values stay here")
            }
            OrderPhase::Evicted => {
                tracing::warn!(
                    "the backend is evicted; stop it, or empty it and run `ringway activate {id}` at a proxy"
                );
            }
        }
    }
}

fn own_phase(member: &Member, id: &NodeId) -> OrderPhase {
    let view = member.view();
    view.servers
        .iter()
        .flatten()
        .find(|server| server.id() == id)
        .map_or(OrderPhase::Active, AnnouncedServer::phase)
}

fn failure_of_member<'d>(member: &Member, dir: &'d StateDir) -> impl Future<Output = Failure> + use<'d> {
    let fatal = member.fatal();
    async {
        match fatal.await {
            Fatal::Refused(FatalReason::IdConflict { id, there, .. }) => dir.refuse_name(format!(
                "the name {id} belongs to the member that runs at {there}; choose another --name, or leave this backend \
                 stopped if that one has replaced it"
            )),
            Fatal::Refused(reason) => Failure::refused(format!(
                "--join names a member of a storage cluster, and no companion: {reason}"
            )),
            fatal => fatal.into(),
        }
    }
}

/// The exit code of a shell for this status.
fn exit_code(status: ExitStatus) -> ExitCode {
    ExitCode::from(status.code().or(status.signal().map(|signal| 128 + signal)).map_or(1, |code| code as u8))
}

/// Spaces the log lines about one wait.
struct Warnings(Instant);

impl Warnings {
    fn new() -> Self {
        Self(Instant::now() + WARNING_INTERVALS[0])
    }

    fn is_due(&mut self) -> bool {
        let is_due = Instant::now() >= self.0;
        if is_due {
            self.0 = Instant::now() + WARNING_INTERVALS[1];
        }
        is_due
    }
}
