//! `ringway announce`: the *companion* of an ordinary server. It joins a gossip group, starts the server, announces it, and
//! tells the proxies before the server stops. [`ringway_control::servers`] decides what the proxies make of that.

mod child;
mod setup;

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
use ringway_control::servers::{self, AnnouncedServer};
use ringway_control::{Announcement, CompanionCommand, OrderPhase, Readiness};
use ringway_member::clock::wall_generation;
use ringway_member::{Fatal, FatalReason, Goodbye, Member};
use ringway_topology::{ClusterName, NodeId, Weight, ZoneName};
use tokio::time::{Instant, sleep, timeout};

use self::child::Child;
pub(crate) use self::child::{ChildArgs, become_child};
use self::setup::StateDir;
use super::addresses;
use crate::exit::Failure;
use crate::process::ready_file::ReadyFile;
use crate::process::{StopSignals, service_manager};

/// Pause between two checks of a server that starts, or of a port that must become free.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The server of a killed companion has this long to free its port.
const PORT_PATIENCE: Duration = Duration::from_secs(10);
/// Pause between two runs of `--handed-over`.
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(1);
/// Time until the first log line about a wait, and between later ones.
const WARNING_INTERVALS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(60)];

/// Arguments of `announce`.
#[derive(Debug, Args)]
pub(crate) struct AnnounceArgs {
    /// The backend's name, which is unique in the group. Keys belong to it, so it must stay the same in every start.
    #[arg(long, value_name = "NAME")]
    name: NodeId,
    /// Where the backend takes requests. A port alone is one at this companion's address.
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
    /// With --leave: a shell command that succeeds once the backend has handed all its values over.
    #[arg(long, value_name = "COMMAND", requires = "leave")]
    handed_over: Option<OsString>,
    /// The longest wait for --handed-over.
    #[arg(long, value_name = "TIME", default_value = "10m", requires = "handed_over", value_parser = setup::time)]
    leave_timeout: Duration,
    /// For caches: the others evict this backend after its companion has been gone for this long. Its return undoes that.
    #[arg(long, value_name = "TIME", value_parser = setup::eviction_time)]
    evict_after: Option<Duration>,
    /// Write the addresses to this file as JSON once the backend is announced.
    #[arg(long, value_name = "PATH")]
    ready_file: Option<PathBuf>,
    /// The backend's command, which must stay in the foreground. Without one, the backend runs by itself.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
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
        let (options, server) = setup::member_options(&args, pool, &dir).await.map_err(Failure::bad_input)?;
        let member = Member::start(options).await.context("--listen and --dir")?;
        let mut companion = Companion { args: &args, server, member, child: None, is_announced: false };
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
    member: Member,
    child: Option<Child>,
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
        if !self.args.command.is_empty() {
            self.wait_for_free_port().await?;
            self.claim_address().await;
            self.child = Some(Child::start(&self.args.command)?);
        }
        let (member, server, is_announced) = (&self.member, &self.server, &mut self.is_announced);
        let announce = async {
            wait_for_server(server, self.args.check.as_deref()).await;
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
            Ok::<_, Failure>(log_orders(member, &server.id).await)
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

    /// Another process at the port would pass the server's check.
    async fn wait_for_free_port(&self) -> Result<(), Failure> {
        let is_free = async {
            while check(&self.server, None).await.is_ok() {
                sleep(CHECK_INTERVAL).await;
            }
        };
        timeout(PORT_PATIENCE, is_free).await.map_err(|_| {
            Failure::refused(format!(
                "another process listens at {}; stop it, correct --serve, or leave out the command to announce that process",
                self.server.address
            ))
        })
    }

    /// Keeps the requests of the address's former server away from this one.
    async fn claim_address(&self) {
        if servers::needs_claim(self.member.view().servers.as_deref().unwrap_or_default(), &self.server) {
            tracing::info!(address = %self.server.address, "the address or --dir is new; the backend starts after --grace");
            self.member.handle().companion(CompanionCommand::Claim(self.server.clone())).await;
            sleep(self.args.grace).await;
        }
    }

    /// Tells the proxies, and then ends the server. Returns the companion's exit code.
    async fn stop(
        mut self,
        end: &Result<Option<ExitStatus>, Failure>,
        signals: &mut StopSignals,
    ) -> ExitCode {
        let AnnounceArgs { grace, stop_timeout, leave, leave_timeout, .. } = *self.args;
        let is_planned = matches!(end, Ok(None)) && self.is_announced;
        service_manager::stopping(
            2 * grace + stop_timeout + if leave { leave_timeout + stop_timeout } else { Duration::ZERO },
        );
        let (mut hand_over, mut child) = (Ok(None), self.child.take());
        if is_planned && leave {
            hand_over = tokio::select! {
                result = self.leave() => result,
                _ = end_of(&mut child) => Err("the backend has ended"),
                _ = self.member.fatal() => Err("this companion has failed or was replaced"),
                _ = signals.next() => Err("another signal has arrived"),
            };
        }
        self.member.handle().companion(CompanionCommand::Stop).await;
        if is_planned {
            let _ = timeout(grace, signals.next()).await;
        }
        if let Ok(Some(command)) = hand_over {
            let is_empty = tokio::select! {
                result = timeout(stop_timeout, child::succeeds(command)) => result == Ok(true),
                _ = signals.next() => false,
            };
            if !is_empty {
                hand_over = Err(
                    "it has failed after a success: a late upload may have left a value that becomes outdated",
                );
            }
        }
        let mut code = ExitCode::SUCCESS;
        if let (Err(cause), Some(_)) = (hand_over, &self.args.handed_over) {
            tracing::error!(
                cause,
                "--handed-over has not succeeded; the backend's remaining values are not found until it starts again"
            );
            code = ExitCode::FAILURE;
        }
        let status = match child.filter(|_| !matches!(end, Ok(Some(_)))) {
            Some(child) => child.stop(timeout(stop_timeout, signals.next())).await,
            None => None,
        };
        self.member.shutdown(Goodbye::Leave).await;
        tracing::info!("stopped");
        status.filter(|status| !status.success()).map_or(code, exit_code)
    }

    /// Drains the server, and waits until it has handed its values over. Returns the command that has said so.
    /// Fails if that takes too long.
    async fn leave(&self) -> Result<Option<&OsString>, &'static str> {
        // `None`: no other backend is active.
        let does_heir_run = || {
            let view = self.member.view();
            let heirs = servers::heirs(view.servers.as_deref().unwrap_or_default(), &self.server);
            heirs.map(|heir| heir.has_companion() && !heir.record.is_stopped).max()
        };
        let has_heir = || does_heir_run() == Some(true);
        // The last store keeps its keys with its values. Otherwise the next one to start would respond with 404.
        if self.args.handed_over.is_none() || has_heir() {
            self.member.handle().companion(CompanionCommand::Leave).await;
        }
        let deadline = Instant::now() + self.args.leave_timeout;
        sleep(self.args.grace.max(HAND_OVER_INTERVAL)).await;
        loop {
            if own_phase(&self.member, &self.server.id) == OrderPhase::Active {
                tracing::warn!(
                    "the drain was taken back, or no other backend is left: this one keeps its keys"
                );
                let has_failed = self.args.handed_over.is_some() && does_heir_run() == Some(false);
                return if has_failed { Err("none of the other backends runs") } else { Ok(None) };
            }
            let Some(command) = &self.args.handed_over else { return Ok(None) };
            match tokio::time::timeout_at(deadline, child::succeeds(command)).await {
                Ok(true) => {
                    tracing::info!("the backend has handed its values over");
                    return Ok(Some(command));
                }
                Ok(false) if !has_heir() => {
                    // Stores that stop together have each seen the other one as active.
                    self.member.handle().companion(CompanionCommand::Stay).await;
                    sleep(HAND_OVER_INTERVAL).await;
                    if own_phase(&self.member, &self.server.id) != OrderPhase::Active {
                        return Err("no active backend is left to take the values");
                    }
                }
                Ok(false) if Instant::now() < deadline => sleep(HAND_OVER_INTERVAL).await,
                _ => return Err("--leave-timeout has passed"),
            }
        }
    }
}

/// Waits for the end of the server, if it is a child.
async fn end_of(child: &mut Option<Child>) -> std::io::Result<ExitStatus> {
    match child {
        Some(child) => child.wait().await,
        None => pending().await,
    }
}

/// Waits for the first good check, at the announced address.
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
    HealthOptions { probe, ..HealthOptions::default() }.check(&order, &CheckConnector::plain()).await
}

/// Logs when an operator's order keeps the server from having keys.
async fn log_orders(member: &Member, id: &NodeId) -> Infallible {
    let mut last = OrderPhase::Active;
    loop {
        // By then, the plane has ended the orders that a return ends.
        sleep(HAND_OVER_INTERVAL).await;
        let phase = own_phase(member, id);
        match phase {
            _ if std::mem::replace(&mut last, phase) == phase => {}
            OrderPhase::Active => {}
            OrderPhase::Leaving => {
                tracing::warn!("the backend is drained; stop it only when its values have moved")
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
