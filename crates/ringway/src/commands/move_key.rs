//! `ringway move`: holds the requests of a key, runs the operator's command, and switches the key to another pool.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use ringway_admin::client::{AdminClient, TIMEOUT};
use ringway_admin::text::parse_duration;
use ringway_admin::text::printable;
use ringway_admin::{HOLD_MAX_DEFAULT, RowOrderView, RowVerb, is_of_mover_name, percent_encode};
use ringway_topology::ClusterName;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::{Instant, sleep};

use crate::cli::AdminArgs;
use crate::commands::{print, print_json};
use crate::exit::Failure;
use crate::process::{StopSignals, host_name};

/// Pause between two looks whether the command has ended. Requests wait meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Longest part of a move's name that says who moves.
const OPERATOR_CHARS_MAX: usize = 48;

/// Arguments of `ringway move`.
#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// A table in etcd or in ringway's store.
    table: ClusterName,
    /// The key. All keys of its row move with it.
    key: String,
    /// The new pool.
    #[arg(long, value_name = "POOL")]
    to: ClusterName,
    /// Only ask whether all proxies are ready for the move. No request waits, and no command runs.
    #[arg(long)]
    check: bool,
    /// How long requests may wait. After that, the command is ended and the key stays in its old pool.
    #[arg(long, value_name = "TIME", default_value = HOLD_MAX_DEFAULT, value_parser = parse_duration)]
    hold_max: Duration,
    /// Remove these proxies from the table's registry first. Name only processes that have ended.
    #[arg(long, value_name = "PROXY", value_delimiter = ',')]
    without: Vec<String>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Copies the last changes while requests wait; exit code 0 means that the copy is complete. It gets
    /// RINGWAY_MOVE_TABLE, RINGWAY_MOVE_KEY, RINGWAY_MOVE_FROM, RINGWAY_MOVE_TO and RINGWAY_MOVE_VERSION. With
    /// --json, its output goes to standard error.
    #[arg(last = true, required_unless_present = "check")]
    command: Vec<OsString>,
}

/// Moves a key.
///
/// # Errors
/// Exit code 1 if the command fails or takes too long, 5 if the move is refused or its time is over, 4 when the admin
/// listener does not answer.
pub(crate) async fn run(args: &MoveArgs) -> Result<ExitCode, Failure> {
    let mut signals = StopSignals::install()?;
    let mover = mover_name()?;
    let (key, millis) = (percent_encode(args.key.as_bytes()), args.hold_max.as_millis());
    let query = format!("key={key}&to={}&mover={mover}&hold_max={millis}ms", args.to);
    for proxy in &args.without {
        let forgotten =
            call(args, RowVerb::Forget, &format!("proxy={}", percent_encode(proxy.as_bytes()))).await?;
        // No error: a script may repeat the command.
        if forgotten.was_registered == Some(false) {
            let name = printable(proxy);
            let _ = writeln!(
                io::stderr(),
                "warning: no proxy `{name}` is registered; `ringway status` shows the names"
            );
        }
    }
    if args.check {
        let checked = call(args, RowVerb::Check, &query).await?;
        let RowOrderView { row, from, to, .. } = &checked;
        return report(args, &checked, &format!("all proxies are ready to move {row} from {from} to {to}"));
    }
    let held = call(args, RowVerb::Hold, &query).await?;
    let hold = held.hold.as_ref().ok_or_else(|| anyhow!("the proxy's response names no hold"))?;
    let query = format!("{query}&hold={hold}");
    let (row, quiet_at) = (printable(&held.row), Instant::now());
    let remaining = Duration::from_millis(held.remaining_ms.unwrap_or_default());
    if let Err(problem) = copy(args, &held, quiet_at + remaining, &mut signals).await {
        // A hold that cannot be cancelled has expired, or expires soon.
        let _ = call(args, RowVerb::Cancel, &query).await;
        return Err(anyhow!("{problem}; {row} was not moved from {}", held.from).into());
    }
    call(args, RowVerb::Switch, &query).await?;
    let seconds = (args.hold_max.saturating_sub(remaining) + quiet_at.elapsed()).as_secs_f64();
    let (from, to) = (&held.from, &held.to);
    let text = format!("{row} has moved from {from} to {to}; its requests waited for {seconds:.2} s");
    // Exit code 1 would tell a script that the key is in the old pool.
    if report(args, &RowOrderView { hold: None, remaining_ms: None, ..held.clone() }, &text).is_err() {
        let _ = writeln!(io::stderr(), "warning: the output cannot be written; {}", printable(&text));
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends an order on a new connection, because the listener closes idle ones.
async fn call(args: &MoveArgs, verb: RowVerb, query: &str) -> Result<RowOrderView, Failure> {
    let path = format!("/v1/tables/{}/{}?{query}", args.table, verb.as_str());
    // The question and the hold may each take the whole time.
    let timeout = TIMEOUT.saturating_add(args.hold_max.saturating_mul(2));
    let view: RowOrderView =
        AdminClient::connect(&args.admin.admin).await?.change(&path, String::new(), timeout).await?;
    if let Some(warning) = &view.warning {
        let _ = writeln!(io::stderr(), "warning: {}", printable(warning));
    }
    Ok(view)
}

/// Runs the operator's command. The error says why the copy is not complete.
async fn copy(
    args: &MoveArgs,
    held: &RowOrderView,
    deadline: Instant,
    signals: &mut StopSignals,
) -> Result<(), String> {
    let Some((program, arguments)) = args.command.split_first() else { return Ok(()) };
    let name = printable(&program.to_string_lossy());
    let variables = [
        ("RINGWAY_MOVE_TABLE", args.table.to_string()),
        ("RINGWAY_MOVE_KEY", held.row.clone()),
        ("RINGWAY_MOVE_FROM", held.from.clone()),
        ("RINGWAY_MOVE_TO", held.to.clone()),
        ("RINGWAY_MOVE_VERSION", held.version.unwrap_or_default().to_string()),
    ];
    let mut command = Command::new(program);
    let guard = GroupGuard::start();
    let group = guard.as_ref().map(|guard| Pid::from_child(&guard.0));
    command.args(arguments).envs(variables).stdin(Stdio::null()).process_group(Pid::as_raw(group));
    if args.admin.json {
        command.stdout(io::stderr());
    }
    let mut child = command.spawn().map_err(|error| format!("`{name}` cannot be started: {error}"))?;
    guard.iter().for_each(|guard| guard.watch(&child));
    let problem = loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => return Ok(()),
            Ok(Some(status)) => break format!("`{name}` has ended with {status}"),
            Err(error) => break format!("`{name}`: {error}"),
            Ok(None) if Instant::now() >= deadline => {
                break format!(
                    "`{name}` was ended, because requests may wait for {:?} (--hold-max)",
                    args.hold_max
                );
            }
            Ok(None) => {}
        }
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            signal = signals.next() => break format!("`{name}` was ended after {signal}"),
        }
    };
    // A command such as `timeout` leaves the guard's group, and leads its own. A group without processes gives an error.
    for group in group.into_iter().chain([Pid::from_child(&child)]) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    let _ = child.wait();
    Err(problem)
}

/// A shell that leads the process group of the command, and kills this group if `ringway move` dies.
struct GroupGuard(Child);

impl GroupGuard {
    /// `None` on a system without a shell.
    fn start() -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        // Its input ends with this process.
        let script = r#"if read -r id; then read -r end; kill -KILL "-$id" 2>/dev/null; fi; kill -KILL 0"#;
        shell.args(["-c", script]).stdin(Stdio::piped()).process_group(0);
        shell.spawn().ok().map(Self)
    }

    /// Lets the shell also kill a group that the command makes for itself.
    fn watch(&self, command: &Child) {
        if let Some(mut input) = self.0.stdin.as_ref() {
            let _ = writeln!(input, "{}", command.id());
        }
    }
}

impl Drop for GroupGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A name that says who moves, and that no other move has: `ada@desk:3f9c01ab`.
fn mover_name() -> anyhow::Result<String> {
    let user = ["SUDO_USER", "USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok());
    let operator = format!("{}@{}", user.as_deref().unwrap_or("operator"), host_name());
    let allowed = |character| if is_of_mover_name(character) { character } else { '_' };
    let operator: String = operator.chars().map(allowed).take(OPERATOR_CHARS_MAX).collect();
    let number = getrandom::u32().map_err(|error| anyhow!("no random number: {error}"))?;
    Ok(format!("{operator}:{number:08x}"))
}

fn report(args: &MoveArgs, view: &RowOrderView, text: &str) -> Result<ExitCode, Failure> {
    match args.admin.json {
        true => print_json(view)?,
        false => print(&format!("{text}\n"))?,
    }
    Ok(ExitCode::SUCCESS)
}
