//! The command line. Doc comments in this file are the `--help` texts.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use ringway_admin::text::parse_duration;
use ringway_load::{OptionsError, Target, without_credentials};
use ringway_topology::ClusterName;

use crate::commands::addresses;
use crate::commands::announce::{AnnounceArgs, ChildArgs};
use crate::commands::completion::Shell;
use crate::commands::init::Setup;
use crate::commands::keys::KeysArgs;
use crate::commands::load::{LoadArgs, scenario};
use crate::commands::move_key::MoveArgs;
use crate::commands::proxy::KeyPlace;
use crate::commands::sim::SimArgs;
use crate::exit::Failure;
use crate::log::LogFormat;

/// The version with the commit. `build.rs` sets the variable.
pub(crate) const VERSION: &str = env!("RINGWAY_VERSION");
/// Largest width of the help texts, in columns.
const HELP_COLUMNS: usize = 80;
/// The column at which the descriptions begin in the list of commands.
const ABOUT_COLUMN: usize = 14;
/// The heading of the options that all commands have.
const COMMON_OPTIONS: &str = "Common options";
/// The commands in the groups in which `ringway --help` lists them.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Run", &["proxy", "announce", "kv", "demo"]),
    ("Configure", &["init", "check", "reload", "restart", "schema", "completion"]),
    ("Watch", &["status", "top", "events", "explain", "members"]),
    (
        "Change a cluster",
        &["plan", "commit", "drain", "evict", "activate", "pause", "resume", "keys", "force"],
    ),
    ("Change a table", &["move"]),
    ("Test", &["load", "sim"]),
];
/// The environment variable that holds the value of `--admin`.
pub(crate) const ADMIN_VARIABLE: &str = "RINGWAY_ADMIN";
/// The value of `--admin` without this variable.
pub(crate) const ADMIN_DEFAULT: &str = "http://127.0.0.1:8081";

/// A reverse proxy for services that keep state by key: sends each request to the backend that owns its key.
///
/// Exit codes: 0 done, 1 failed, 2 bad command line or configuration, 3 the cluster is not ready, does not serve some
/// partition or lacks copies, 4 the admin listener did not respond, 5 the cluster refused (the message says why, and
/// what to do), 6 a simulated run violated a rule, 74 a storage node's disk failed (the next start checks what is on
/// the disk).
#[derive(Debug, Parser)]
#[command(name = "ringway", version = VERSION, propagate_version = true, max_term_width = HELP_COLUMNS)]
#[command(after_help = "Examples:
  ringway proxy --to 10.0.0.11:8080 --to 10.0.0.12:8080
  ringway status
  ringway explain --request http://shop.example/users/7/cart
  ringway help proxy")]
pub(crate) struct Cli {
    /// Format of the log lines on stderr. RINGWAY_LOG filters them, for example `info,ringway_gossip=debug`.
    #[arg(long, global = true, help_heading = COMMON_OPTIONS, value_enum, default_value = "text")]
    pub log_format: LogFormat,
    /// A file with the token that the admin listener requires (`admin.token_file` there). Default: the file that
    /// RINGWAY_ADMIN_TOKEN_FILE names.
    #[arg(long, global = true, help_heading = COMMON_OPTIONS, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// The certificate of the authority, for an admin listener with https. Default: the file in RINGWAY_ADMIN_CA.
    #[arg(long, global = true, help_heading = COMMON_OPTIONS, value_name = "FILE")]
    pub admin_ca: Option<PathBuf>,
    /// A file with your certificate and its private key, for an admin listener with https. Default: the file in
    /// RINGWAY_ADMIN_CERTIFICATE.
    #[arg(long, global = true, help_heading = COMMON_OPTIONS, value_name = "FILE")]
    pub admin_certificate: Option<PathBuf>,
    /// For a proxy in front of several services: the pool that the command is about.
    #[arg(long, global = true, help_heading = COMMON_OPTIONS, value_name = "NAME")]
    pub pool: Option<ClusterName>,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// The option that lets a command ask this admin listener. Empty if commands ask this listener without the option.
pub(crate) fn admin_option(admin: &str) -> String {
    let is_default = admin == ADMIN_DEFAULT && std::env::var_os(ADMIN_VARIABLE).is_none();
    if is_default { String::new() } else { format!(" --admin {admin}") }
}

impl Cli {
    /// Parses the command line of this process. Ends the process if the command line is invalid, or asks for help.
    ///
    /// # Errors
    /// The scenario of `load` is invalid.
    pub(crate) fn of_process() -> Result<Self, Failure> {
        let mut arguments = Vec::from_iter(std::env::args_os());
        let mut matches = parse(&arguments);
        if let Some(given) = matches.subcommand_matches("load") {
            let mut all = command();
            // Building gives each command the common options.
            all.build();
            let added = all.find_subcommand("load").map(|load| scenario::flags(load, given)).transpose()?;
            arguments.extend(added.into_iter().flatten().map(OsString::from));
            matches = parse(&arguments);
        }
        Ok(Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()))
    }
}

fn parse(arguments: &[OsString]) -> ArgMatches {
    command().try_get_matches_from(arguments).unwrap_or_else(|error| {
        // The error quotes the argument, which may contain a secret.
        command().try_get_matches_from(without_secrets(arguments)).err().unwrap_or(error).exit()
    })
}

/// The arguments as an error may quote them. A shell splits a header without quotes into several arguments.
fn without_secrets(arguments: &[OsString]) -> Vec<String> {
    let (mut shown, mut header_words) = (Vec::new(), None);
    for word in arguments.iter().map(|word| word.to_string_lossy()) {
        header_words = match word.split_once('=').map_or((&*word, 0), |(flag, _)| (flag, 1)) {
            ("--header", words) => Some(words),
            _ if word.starts_with('-') => None,
            _ => header_words.map(|words| words + 1),
        };
        shown.push(match header_words {
            Some(2..) => "(hidden: put the whole header in quotes)".to_owned(),
            _ => addresses::without_password(&without_credentials(&word)),
        });
    }
    shown
}

/// The command line, whose `--help` lists the commands in [`GROUPS`].
fn command() -> clap::Command {
    let command = Cli::command();
    let heading = *command.get_styles().get_header();
    let mut groups = String::new();
    for (title, names) in GROUPS {
        groups.push_str(&format!("\n{heading}{title}{heading:#}\n"));
        groups.extend(names.iter().filter_map(|name| command.find_subcommand(name)).map(list_entry));
    }
    // clap has no groups of commands, and lists only those that are not hidden.
    command
        .mut_subcommands(|command| command.hide(true))
        .override_usage("ringway [OPTIONS] <COMMAND>")
        .help_template(format!(
            "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{heading}Commands:{heading:#}\n{groups}\n\
             {{all-args}}{{after-help}}"
        ))
}

/// A command and its description, in lines of at most [`HELP_COLUMNS`].
fn list_entry(command: &clap::Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let mut entry = format!("  {}", command.get_name());
    let mut column = entry.len();
    for word in about.split(' ') {
        if column + 1 + word.len() > HELP_COLUMNS {
            entry.push('\n');
            column = 0;
        }
        let gap = if column < ABOUT_COLUMN { ABOUT_COLUMN - column } else { 1 };
        entry.push_str(&format!("{:gap$}{word}", ""));
        column += gap + word.len();
    }
    entry + "\n"
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a whole cluster with sample data in one process, or stop and start a node of a running demo.
    #[command(args_conflicts_with_subcommands = true)]
    Demo(DemoArgs),
    /// Run a proxy: from a YAML file, or in front of the backends that --to names.
    #[command(after_help = "Examples:
  ringway proxy --to 10.0.0.11:8080 --to 10.0.0.12:8080
  ringway proxy --to 3001,3002 --key sticky_cookie:visit
  ringway proxy proxy.yaml")]
    Proxy(ProxyArgs),
    /// Run beside any server, and announce it to the proxies by gossip.
    ///
    /// The backend joins the pool that --pool names (default: `default`) after its first good check. It keeps its keys
    /// through restarts, until it is drained or evicted. With a COMMAND, the exit code is that of the backend.
    #[command(after_help = "Examples:
  ringway announce --name blob-1 --pool blobs --serve 8000 --dir state \\
    --listen 10.0.0.11:7946 --join 10.0.0.11:7946 -- ./my-store")]
    #[command(override_usage = "ringway announce [OPTIONS] --name NAME --serve PORT --dir DIR [-- ...]")]
    Announce(Box<AnnounceArgs>),
    /// Run a reference storage node from a YAML file, or back up and restore its data.
    #[command(args_conflicts_with_subcommands = true)]
    Kv(KvArgs),
    /// Send requests on a fixed schedule, check the responses, and report latency and errors.
    #[command(after_help = "Examples:
  ringway load --target http://shop.example/users/7/cart
  ringway load --target http://127.0.0.1:8080 --audit --report load.html
  ringway load --target http://127.0.0.1:8080 --at 5s='ringway drain n3'
  ringway load --scenario demo --json a.json
  ringway load --compare a.json b.json --report both.html")]
    Load(Box<LoadArgs>),
    /// Write commented configuration files for a first setup.
    Init(InitArgs),
    /// Check configuration files and report every problem with its line.
    Check(CheckArgs),
    /// Print the JSON Schema of configuration files, with which editors complete and check them.
    Schema,
    /// Let a proxy read its configuration file again without a restart. An invalid file changes nothing.
    Reload(AdminArgs),
    /// Replace a proxy's process, for a new version or any setting. No connection is refused.
    ///
    /// The proxy repeats its own command line, and hands its sockets to the new process. If that fails, the old process
    /// keeps serving. SIGUSR2 does the same.
    Restart(AdminArgs),
    /// Show whether the cluster is ready, serves every partition and has all copies.
    #[command(after_help = "Examples:
  ringway status
  ringway status --wait --timeout 5m --admin http://10.0.0.5:8081")]
    Status(StatusArgs),
    /// Show nodes, partitions, moves and request rates, updated every second.
    Top(TopArgs),
    /// Show every member of the gossip group.
    Members(WatchArgs),
    /// Show the recent events: members that came and went, moves, admin commands, failed health checks.
    #[command(after_help = "Examples:
  ringway events --last 20
  ringway events --follow")]
    Events(EventsArgs),
    /// Show which nodes own a key, where a request for it goes, and why.
    #[command(after_help = "Examples:
  ringway explain user-7
  ringway explain --request http://shop.example/users/7/cart")]
    Explain(ExplainArgs),
    /// Preview how much data a change would move: a join, a drain, a weight, a zone, the number of copies.
    ///
    /// Name at least one change: --join, --drain, --weight, --zone, --placement, --replicas or --table. Without
    /// --commit, nothing changes.
    #[command(after_help = "Examples:
  ringway plan --join web-4
  ringway plan --join web-4 --keys keys-of-today.txt
  ringway plan --drain n2 --commit --wait
  ringway plan --nodes 9 --replicas 3 --join n10
  ringway plan --table next.csv --keys keys-of-today.txt")]
    Plan(PlanArgs),
    /// Carry out a plan, unless the cluster has changed since the plan was made.
    Commit(CommitArgs),
    /// Move a key of a table to another pool, while its requests wait and your command copies the last changes.
    #[command(after_help = "Examples:
  ringway move shops shop-812 --to pod-7 --check
  ringway move shops shop-812 --to pod-7 -- ./copy-last-changes shop-812")]
    Move(MoveArgs),
    /// Move all partitions away from a running node, which then ends, or from an announced backend.
    Drain(OrderArgs),
    /// Remove a dead node or announced backend for good. A node's partitions are copied to other nodes.
    Evict(EvictArgs),
    /// Undo a drain or an eviction.
    Activate(OrderArgs),
    /// Last resort, loses data: serve partitions from one surviving copy after the quorum is lost for good.
    Force(ForceArgs),
    /// Start no more moves of partitions. Moves in flight and failovers continue.
    Pause(AdminArgs),
    /// Start moves of partitions again after a pause.
    Resume(AdminArgs),
    /// Show or rotate the keys that encrypt the traffic between members.
    #[command(args_conflicts_with_subcommands = true)]
    Keys(KeysArgs),
    /// Run a scenario of the simulator: the code of this program on virtual time, with injected faults and checkers.
    Sim(SimArgs),
    /// Print a script with which a shell completes commands and options.
    Completion(CompletionArgs),
    /// Write a man page for each command into a directory. For packages.
    #[command(hide = true)]
    Man(ManArgs),
    /// Become a backend that ends with its companion. For `announce`.
    #[command(hide = true)]
    AnnouncedChild(ChildArgs),
    /// Start the new process of a proxy. For `restart`.
    #[command(hide = true)]
    LaunchSuccessor(crate::process::restart::successor::LaunchArgs),
}

/// Arguments of `demo`.
#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Stop or start a node of a running demo, instead of running a new one.
    #[command(subcommand)]
    pub command: Option<DemoCommand>,
    /// Start the installed Redis or Valkey several times, in place of storage nodes.
    #[arg(long)]
    pub redis: bool,
    /// Number of storage nodes or of Redis servers, 1 to 32.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=32))]
    pub nodes: u16,
    /// Directory for the data, which the next run finds again. Without it, the data is deleted at the end.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Address of the proxy. Without it: 127.0.0.1:8080 (6379 with --redis), or any free port when that one is in use.
    #[arg(long, value_name = "ADDR", value_parser = addresses::listen)]
    pub listen: Option<SocketAddr>,
    /// Address of the proxy's admin listener. Without it: 127.0.0.1:8081, or any free port when that one is in use.
    #[arg(long, value_name = "ADDR", value_parser = addresses::listen)]
    pub admin_listen: Option<SocketAddr>,
    /// Write the URLs to this file as JSON once the cluster serves requests.
    #[arg(long, value_name = "PATH")]
    pub ready_file: Option<PathBuf>,
}

/// Subcommands of `demo`.
#[derive(Debug, Subcommand)]
pub(crate) enum DemoCommand {
    /// Stop a node or a Redis server as SIGTERM does. A node first hands the partitions that it leads to other nodes.
    Stop(DemoNodeArgs),
    /// Start a stopped node with its old data.
    Start(DemoNodeArgs),
}

/// Arguments of `demo stop` and `demo start`.
#[derive(Debug, Args)]
pub(crate) struct DemoNodeArgs {
    /// The node's id.
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Admin listener and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `proxy`.
#[derive(Debug, Args)]
pub(crate) struct ProxyArgs {
    /// The YAML file; config/ has commented examples.
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// The YAML file, given with a flag.
    #[arg(long, short, value_name = "FILE", conflicts_with = "file")]
    pub config: Option<PathBuf>,
    /// A backend to send requests to, instead of a file; grpc://HOST:PORT for gRPC, redis://HOST:PORT for Redis or Valkey.
    /// Repeat it for each backend, or separate them by commas.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = addresses::target)]
    pub to: Vec<addresses::Target>,
    /// With --to: the part of a request that is its key. Requests with the same key go to the same backend.
    /// For gRPC, header:x-key takes the place of path.
    #[arg(
        long,
        value_name = "path|header:NAME|query:NAME|cookie:NAME|sticky_cookie:NAME",
        default_value = "path",
        requires = "to"
    )]
    pub key: KeyPlace,
    /// With --to: let other backends serve a key while its owner fails. Use it for caches, and for backends that keep
    /// nothing that must last. Without it, a request waits for the owner of its key, and a write needs its key.
    #[arg(long, requires = "to")]
    pub failover: bool,
    /// With --to: the address for clients. Default: 127.0.0.1:8080, or 127.0.0.1:6379 for Redis.
    #[arg(long, value_name = "ADDR", requires = "to", value_parser = addresses::listen)]
    pub listen: Option<SocketAddr>,
    /// With --to: the address of the admin listener (`ringway status`, metrics).
    #[arg(
        long,
        value_name = "ADDR",
        default_value = "127.0.0.1:8081",
        requires = "to",
        value_parser = addresses::listen
    )]
    pub admin_listen: SocketAddr,
    /// Write the bound addresses to this file as JSON once the proxy serves requests.
    #[arg(long, value_name = "PATH")]
    pub ready_file: Option<PathBuf>,
}

/// Arguments of `kv` without a subcommand.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// The YAML file; config/ has commented examples.
    #[arg(value_name = "FILE", required_unless_present = "config")]
    file: Option<PathBuf>,
    /// The YAML file, given with a flag.
    #[arg(long, short, value_name = "FILE", conflicts_with = "file")]
    config: Option<PathBuf>,
    /// Write the bound addresses to this file as JSON once the node serves requests.
    #[arg(long, value_name = "PATH")]
    pub ready_file: Option<PathBuf>,
}

impl RunArgs {
    /// The YAML file.
    pub(crate) fn file(&self) -> PathBuf {
        self.file.clone().or_else(|| self.config.clone()).unwrap_or_default()
    }
}

/// Arguments of `kv`.
#[derive(Debug, Args)]
pub(crate) struct KvArgs {
    /// Back up, restore or compact data, or readmit a node, instead of running a node.
    #[command(subcommand)]
    pub command: Option<KvCommand>,
    /// The node to run.
    #[command(flatten)]
    pub run: RunArgs,
}

/// Subcommands of `kv`.
#[derive(Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// Back up a running cluster: write every partition into one file, or fail.
    ///
    /// The backup has every write that was acknowledged before it began. The cluster keeps serving. This machine must
    /// reach the admin listeners of the nodes.
    Backup(BackupArgs),
    /// Print the partitions, keys and values of one node as JSON lines.
    Dump(DumpArgs),
    /// Restore a backup into a running or new cluster: write missing keys, and list keys whose values differ.
    Restore(Box<RestoreArgs>),
    /// Give the space of deleted values back to the file system, one node after the other.
    ///
    /// Each node hands its partitions over first, so clients get no errors. This needs three copies, and all other nodes
    /// alive.
    Compact(CompactArgs),
    /// Let a stopped node take part again that was wrongly refused as an older copy.
    ///
    /// Use it only for a directory that was never restored or set back. The node is on probation at its next start:
    /// until it has caught up, an election that needs its vote needs every owner of the partition. So every write that
    /// any owner has is kept. A directory that lacks a start of its store stays refused.
    Readmit(ReadmitArgs),
}

/// Arguments of `kv compact`.
#[derive(Debug, Args)]
pub(crate) struct CompactArgs {
    /// The nodes to compact. Default: all.
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
    /// Compact also if other owners cannot serve a node's partitions. Their requests then wait, and may time out.
    #[arg(long)]
    pub force: bool,
    /// The admin listener.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `kv readmit`.
#[derive(Debug, Args)]
pub(crate) struct ReadmitArgs {
    /// The data_dir of the refused node.
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
}

/// Arguments of `kv backup`.
#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The file to write (`-`: standard output). An existing file is replaced only by a complete backup.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The admin listener of a proxy or a node.
    #[arg(
        long,
        value_name = "URL",
        env = ADMIN_VARIABLE,
        hide_env_values = true,
        default_value = ADMIN_DEFAULT
    )]
    pub admin: String,
    /// How long to keep trying while no node sends any of the missing partitions (30s, 5m).
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// Arguments of `kv dump`.
#[derive(Debug, Args)]
pub(crate) struct DumpArgs {
    /// The data_dir of a stopped node.
    #[arg(long, value_name = "DIR", conflicts_with = "admin")]
    pub dir: Option<PathBuf>,
    /// The admin listener of a running node. Each partition is a consistent snapshot; the node keeps serving. Without
    /// --admin and --dir: the listener in the environment variable RINGWAY_ADMIN.
    // Not an `env` of clap: a variable that is set would then conflict with --dir.
    #[arg(long, value_name = "URL")]
    pub admin: Option<String>,
    /// In derived ownership, leave out the old values of keys that another node owns now. This is the default.
    #[arg(long, conflicts_with_all = ["dir", "all"])]
    pub owned: bool,
    /// In derived ownership, include the old values of keys that another node owns now.
    #[arg(long)]
    pub all: bool,
}

/// Arguments of `kv restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The file of `ringway kv backup`, or one of `ringway kv dump` for each node (`-`: a backup on standard input).
    ///
    /// If several files hold a copy of the same partition, the newest copy counts. Files are checked for missing
    /// partitions before anything is written, and standard input afterwards.
    #[arg(value_name = "FILE", default_value = "-")]
    pub files: Vec<PathBuf>,
    /// A proxy or any storage node to write to: `http[s]://HOST:PORT`, or a URL with `{key}` in its path.
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8080", value_parser = target_with_key)]
    pub target: Target,
    /// The certificate of the authority, for a target with https.
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// A file with your certificate and its private key, for a target that asks for one.
    #[arg(long, value_name = "FILE", requires = "ca")]
    pub certificate: Option<PathBuf>,
    /// Replace values that differ by those of the dump. Without it, the cluster keeps its own values.
    #[arg(long)]
    pub overwrite: bool,
    /// Write nothing, only list keys that differ or are missing.
    #[arg(long, conflicts_with = "overwrite")]
    pub compare: bool,
    /// Restore what the files have even if they lack partitions or a quorum, or were cut short. The exit code is then 1.
    #[arg(long)]
    pub incomplete: bool,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Parses the URL of a cluster that can store values.
fn target_with_key(url: &str) -> Result<Target, String> {
    let target: Target = url.parse().map_err(|error: OptionsError| error.to_string())?;
    if target.is_redis() {
        return Err("only http:// and https:// URLs are understood".to_owned());
    }
    if target.has_key_in_path() && !target.authority.contains('{') {
        return Ok(target);
    }
    Err("the path must say where the key goes, as /kv/{key} does".to_owned())
}

/// Arguments of `init`.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// What ringway is for.
    #[arg(value_enum, value_name = "SETUP", default_value = "services")]
    pub setup: Setup,
    /// The directory for the files, which is created if it is missing. Existing files are never overwritten.
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub dir: PathBuf,
}

/// Arguments of `check`.
#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// The YAML files.
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
    /// Also scan the keys of each Redis pool's servers, and say whether the file's settings find them.
    #[arg(long)]
    pub servers: bool,
    /// With --servers: move the keys that are on a wrong server to their places. No stored value is replaced.
    #[arg(long = "move", requires = "servers")]
    pub moves_keys: bool,
    /// With --move: also move keys that a script may have built. The script needs a group to find them afterwards.
    #[arg(long, requires = "moves_keys")]
    pub allow_scripts: bool,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Arguments of commands that ask a running cluster.
#[derive(Debug, Clone, Args)]
pub(crate) struct AdminArgs {
    /// The admin listener of a proxy or a node.
    #[arg(
        long,
        value_name = "URL",
        env = ADMIN_VARIABLE,
        hide_env_values = true,
        default_value = ADMIN_DEFAULT
    )]
    pub admin: String,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Arguments of commands that can repeat what they show.
#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Show it again every 2 seconds, until `q` or Ctrl-C.
    #[arg(long)]
    pub watch: bool,
    /// Admin listener and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `top`.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// The admin listener of a proxy or a node. The rates are those of this process.
    #[arg(
        long,
        value_name = "URL",
        env = ADMIN_VARIABLE,
        hide_env_values = true,
        default_value = ADMIN_DEFAULT
    )]
    pub admin: String,
}

/// Arguments of `events`.
#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Also print new events as they happen, until Ctrl-C.
    #[arg(long, short)]
    pub follow: bool,
    /// Largest number of past events to print.
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub last: usize,
    /// Print all events after the one with this number, in place of the last ones. --json shows the numbers.
    #[arg(long, value_name = "ID", conflicts_with = "last")]
    pub after: Option<u64>,
    /// Admin listener and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `completion`.
#[derive(Debug, Args)]
pub(crate) struct CompletionArgs {
    /// The shell.
    #[arg(value_enum, value_name = "SHELL")]
    pub shell: Shell,
}

/// Arguments of `man`.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// The directory, which is created if it is missing.
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
}

/// Arguments of `status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Wait until the cluster is ready, has all copies, and moves nothing. The reason for waiting goes to stderr.
    #[arg(long)]
    pub wait: bool,
    /// Longest time to wait (30s, 5m). After it, the status is printed as it is.
    #[arg(long, value_name = "TIME", requires = "wait", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Show it again every 2 seconds, until `q` or Ctrl-C.
    #[arg(long, conflicts_with = "wait")]
    pub watch: bool,
    /// Admin listener and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// The key as it is, not percent-encoded.
    #[arg(value_name = "KEY", required_unless_present_any = ["file", "request"], conflicts_with = "file")]
    pub key: Option<std::ffi::OsString>,
    /// Explain a request: a URL, a `curl` command or the lines of an HTTP request (`-`: standard input).
    #[arg(long, value_name = "REQUEST", conflicts_with_all = ["key", "file", "route"])]
    pub request: Option<String>,
    /// A further header of the request. Repeatable.
    #[arg(long, short = 'H', value_name = "NAME: VALUE", requires = "request")]
    pub header: Vec<String>,
    /// The body of the request, or `@FILE`. A URL then stands for a `POST`.
    #[arg(long, value_name = "TEXT", requires = "request")]
    pub body: Option<String>,
    /// The client's address, for access rules and for routes that use it as the key.
    #[arg(long, value_name = "ADDRESS", requires = "request")]
    pub from: Option<IpAddr>,
    /// The client has a certificate that the proxy accepts. A pasted `curl --cert` says so, too.
    #[arg(long, requires = "request")]
    pub with_certificate: bool,
    /// Name of the key's route, if routes hash different parts of their keys. Without it, the first route.
    #[arg(long, value_name = "NAME")]
    pub route: Option<String>,
    /// Explain all keys in this file (`-`: standard input), one key a line.
    #[arg(long, value_name = "KEYS")]
    pub file: Option<PathBuf>,
    /// Explain the key again every 2 seconds, until `q` or Ctrl-C.
    #[arg(long, conflicts_with_all = ["file", "request"])]
    pub watch: bool,
    /// Admin listener and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `plan`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").args(["join", "drain", "weight", "zone", "placement", "replicas", "table"]).multiple(true).required(true))]
// clap would list all changes in one long line.
#[command(override_usage = "ringway plan [OPTIONS] <CHANGE>...")]
pub(crate) struct PlanArgs {
    /// A node that joins: `ID[:ZONE[:WEIGHT]]` or `ID[,zone=ZONE][,weight=N][,ring_name=TEXT]`. Repeatable.
    #[arg(long, value_name = "NODE")]
    pub join: Vec<String>,
    /// A node that leaves. Repeatable.
    #[arg(long, value_name = "ID")]
    pub drain: Vec<String>,
    /// A node's new weight: `ID=N`. Repeatable.
    #[arg(long, value_name = "ID=N")]
    pub weight: Vec<String>,
    /// A node's new zone: `ID=ZONE`. Repeatable.
    #[arg(long, value_name = "ID=ZONE")]
    pub zone: Vec<String>,
    /// Another `cluster.placement`: balanced, tokens, nginx, haproxy, ketama or envoy-ring. Only a preview.
    #[arg(long, value_name = "NAME", conflicts_with = "commit")]
    pub placement: Option<String>,
    /// Another file for a table of the proxy, which must run on this machine. Only a preview.
    #[arg(long, value_name = "[NAME=]FILE", conflicts_with_all = ["join", "drain", "weight", "zone", "placement", "replicas", "commit", "nodes"])]
    pub table: Option<String>,
    /// A file with the key of one request in each line (`-`: standard input). Shows which share of these requests the
    /// change moves. With --table, also lists the keys that change their pool.
    #[arg(long, visible_alias = "keys-file", value_name = "FILE", conflicts_with = "nodes")]
    pub keys: Option<PathBuf>,
    /// With --keys: take each line as it stands. Otherwise percent-encoded keys are decoded if the route decodes them, and
    /// a heading and comments are left out.
    #[arg(long, requires = "keys")]
    pub literal_keys: bool,
    /// With --keys: the route that reads these keys, if routes hash different parts of a key.
    #[arg(long, value_name = "NAME", requires = "keys", conflicts_with_all = ["table", "nodes"])]
    pub route: Option<String>,
    /// Carry out the plan at once.
    #[arg(long, conflicts_with = "nodes")]
    pub commit: bool,
    /// With --commit: wait until everything has moved, and show the progress.
    #[arg(long, requires = "commit")]
    pub wait: bool,
    /// Plan for an imaginary cluster of this many nodes (n1, n2, …) instead of a running one.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub nodes: Option<u32>,
    /// With --nodes: spread the nodes over this many zones (z1, z2, …).
    #[arg(long, value_name = "Z", requires = "nodes", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub zones: u32,
    /// With --nodes: the number of partitions, a power of two.
    #[arg(long, value_name = "Q", requires = "nodes", default_value_t = 16_384)]
    pub partitions: u32,
    /// The new number of copies of each key. With --nodes: the number before and after the change, 1 by default.
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u8).range(1..=7))]
    pub replicas: Option<u8>,
    /// Admin listener and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `commit`.
#[derive(Debug, Args)]
pub(crate) struct CommitArgs {
    /// The digest that `ringway plan` printed, or `ringway status` for a table or a pool of Redis servers.
    #[arg(value_name = "DIGEST")]
    pub digest: String,
    /// Move the keys of a pool of Redis servers to their new servers.
    #[arg(long = "move")]
    pub moves_keys: bool,
    /// Change a pool of Redis servers without a move. Keys that get another server are not found any more.
    #[arg(long, conflicts_with = "moves_keys")]
    pub abandon_keys: bool,
    /// With --move: the longest time for which a large key may make commands wait, from 100ms to 60s. Default: 10s.
    #[arg(long, value_name = "TIME", requires = "moves_keys", value_parser = parse_duration)]
    pub hold_max: Option<Duration>,
    /// With --move: the servers are caches. Keys that they evict or lose meanwhile are missing afterwards.
    #[arg(long, requires = "moves_keys")]
    pub allow_eviction: bool,
    /// With --move: begin although scripts in use may build keys that they do not declare. The move leaves such keys
    /// behind.
    #[arg(long, requires = "moves_keys")]
    pub allow_scripts: bool,
    /// With --move: the targets may delete hidden keys, which no client finds and which the move would make visible.
    #[arg(long, requires = "moves_keys")]
    pub delete_hidden: bool,
    /// Wait until everything has moved, and show the progress.
    #[arg(long)]
    pub wait: bool,
    /// Admin listener, the same as for `plan`, and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `drain` and `activate`.
#[derive(Debug, Args)]
pub(crate) struct OrderArgs {
    /// The node's id.
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Wait until everything has moved, and after a drain until the node has ended. Shows the progress.
    #[arg(long)]
    pub wait: bool,
    /// Admin listener and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `evict`.
#[derive(Debug, Args)]
pub(crate) struct EvictArgs {
    /// The node's id.
    #[arg(value_name = "NODE", required_unless_present = "vanished")]
    pub node: Option<String>,
    /// Evict each announced backend with --evict-after whose companion is gone, in all pools. Its return undoes that.
    #[arg(long, conflicts_with_all = ["node", "wait"])]
    pub vanished: bool,
    /// Wait until everything has moved. Shows the progress.
    #[arg(long)]
    pub wait: bool,
    /// Admin listener and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `force`.
///
/// Writes that only the lost owners had are lost, even if clients were told that they succeeded. Name the admin
/// listener of a surviving owner with --admin. The cluster refuses while a quorum (a majority of the owners) is alive.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("which").args(["partition", "all_stuck"]).required(true))]
pub(crate) struct ForceArgs {
    /// The partition's number. Repeatable.
    #[arg(long, value_name = "P")]
    pub partition: Vec<u32>,
    /// Every unserved partition that this node owns.
    #[arg(long)]
    pub all_stuck: bool,
    /// Accept that writes which only the lost owners had are lost. No client is informed.
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Admin listener of a surviving owner, and output format.
    #[command(flatten)]
    pub admin: AdminArgs,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn command_line_definition_passes_the_checks_of_clap() {
        Cli::command().debug_assert();
    }

    #[test]
    fn help_lists_every_command_in_exactly_one_group() {
        let listed: Vec<&str> = GROUPS.into_iter().flat_map(|(_, names)| names).copied().collect();
        let cli = Cli::command();
        let shown =
            cli.get_subcommands().filter(|command| !command.is_hide_set()).map(clap::Command::get_name);
        let sorted = |mut names: Vec<&str>| {
            names.sort_unstable();
            names.join(" ")
        };
        assert_eq!(sorted(listed), sorted(shown.collect()));
        let help = command().render_help().to_string();
        assert!(help.contains("\nWatch\n  status      Show whether"), "{help}");
        let [options, common] = ["\nOptions:", "\nCommon options:"].map(|heading| help.find(heading));
        assert!(options.is_some() && options < common, "{help}");
    }

    /// The command and all its subcommands.
    fn all_commands(command: &clap::Command) -> Vec<clap::Command> {
        let below = command.get_subcommands().flat_map(all_commands);
        std::iter::once(command.clone()).chain(below).collect()
    }

    #[test]
    fn every_help_text_fits_into_80_columns() {
        let mut cli = Cli::command();
        cli.build();
        let helps = all_commands(&cli).into_iter().flat_map(|mut command| {
            [command.render_help().to_string(), command.render_long_help().to_string()]
        });
        let text = helps.chain([command().render_long_help().to_string()]).collect::<String>();
        let long = text.lines().filter(|line| line.chars().count() > HELP_COLUMNS);
        assert_eq!(long.collect::<Vec<_>>(), [""; 0]);
    }
}
