//! The `ringway` program: command line, wiring and demo.
//!
//! [`main_with_layer`] runs the whole program with a `tower` layer of your own, and [`layer`] has the types for it.
//! The rest of this page is for people who change the program.
//!
//! # Where to start reading
//! - [`cli`]: every command with its flags. Its doc comments are the `--help` texts.
//! - [`commands`]: one file per command. Most commands ask the admin listener of a running process over HTTP.
//! - [`process`]: the long-running commands (`proxy`, `kv`, `demo`), assembled from the library crates.
//!   [`process::run`] starts, watches and stops them.
//! - [`ringway_admin`]: the admin listener, which most commands ask.
//!
//! # Invariants
//! - Requests run on runtimes of their own, one per core. Everything in this crate runs on a separate runtime, which
//!   [`commands::runtime`] creates.
//! - Text for stderr goes through [`log`], so that a slow or missing reader neither blocks nor ends the process.
//! - Exit codes are part of the interface for scripts: see [`exit`].

#![warn(clippy::print_stderr)]
#![allow(rustdoc::private_intra_doc_links, reason = "these docs are for people who change the program")]

mod cli;
mod commands;
mod demo;
mod exit;
mod log;
mod process;
mod progress_line;
mod terminal;

use std::path::PathBuf;
use std::process::ExitCode;

use http::{Request, Response};
/// The allocator of the `ringway` program, for the `#[global_allocator]` of a program with a layer.
pub use mimalloc::MiMalloc as Allocator;
use ringway_admin::OrderVerb;
use ringway_admin::client::{use_certificates, use_pool, use_token_file};
use ringway_backends::ClientTls;
#[doc(inline)]
pub use ringway_proxy::layer;
use ringway_proxy::layer::{Body, BoxError, Layer, LayerFactory, Next, Service};

use crate::cli::{Cli, Command, KvCommand};
use crate::commands::load::AdminAccess;
use crate::exit::Failure;

/// The environment variable that holds the value of `--token-file`.
const TOKEN_FILE_VARIABLE: &str = "RINGWAY_ADMIN_TOKEN_FILE";
/// The environment variable that holds the value of `--admin-ca`.
const CA_VARIABLE: &str = "RINGWAY_ADMIN_CA";
/// The environment variable that holds the value of `--admin-certificate`.
const CERTIFICATE_VARIABLE: &str = "RINGWAY_ADMIN_CERTIFICATE";

/// Runs the program with the arguments of this process.
#[must_use]
pub fn main() -> ExitCode {
    main_of(None)
}

/// Runs the program, and sends each HTTP request of `ringway proxy` through a [tower](https://docs.rs/tower) layer.
///
/// The command line, the configuration file, the admin listener, reloads and hot restarts stay the same. Each worker
/// calls `make` in its own thread and runtime, before it accepts connections. A panic there fails the start. Other
/// commands, such as `status`, never call `make`, so read secrets inside it. [`layer`] has the types and the rules.
///
/// ```no_run
/// use ringway::layer::{Body, RoutingKey};
///
/// #[global_allocator]
/// static ALLOCATOR: ringway::Allocator = ringway::Allocator;
///
/// fn main() -> std::process::ExitCode {
///     ringway::main_with_layer(|| {
///         tower::ServiceBuilder::new().map_request(|mut request: http::Request<Body>| {
///             let key = RoutingKey::new(request.uri().path().to_lowercase());
///             request.extensions_mut().insert(key);
///             request
///         })
///     })
/// }
/// ```
#[must_use]
pub fn main_with_layer<L, B>(make: impl Fn() -> L + Send + Sync + 'static) -> ExitCode
where
    L: Layer<Next>,
    L::Service: Service<Request<Body>, Response = Response<B>> + 'static,
    <L::Service as Service<Request<Body>>>::Error: Into<BoxError>,
    B: http_body::Body + 'static,
    B::Error: Into<BoxError>,
{
    main_of(Some(LayerFactory::new(make)))
}

fn main_of(layer: Option<LayerFactory>) -> ExitCode {
    let cli = Cli::of_process();
    let (log_format, is_demo) = cli.as_ref().map_or((log::LogFormat::Text, false), |cli| {
        (cli.log_format, matches!(&cli.command, Command::Demo(args) if args.command.is_none() && !args.redis))
    });
    let code = match log::init(log_format, is_demo).and_then(|()| run(cli?, layer)) {
        Ok(code) => code,
        Err(failure) => exit::report(&failure),
    };
    log::flush();
    code
}

fn run(cli: Cli, layer: Option<LayerFactory>) -> Result<ExitCode, Failure> {
    let file = |option: Option<PathBuf>, variable: &str| {
        let value = || std::env::var_os(variable).filter(|file| !file.is_empty());
        option.or_else(|| value().map(Into::into))
    };
    let access = AdminAccess {
        token_file: file(cli.token_file, TOKEN_FILE_VARIABLE),
        ca: file(cli.admin_ca, CA_VARIABLE),
        certificate: file(cli.admin_certificate, CERTIFICATE_VARIABLE),
        pool: cli.pool.as_ref().map(ToString::to_string),
    };
    access.token_file.iter().cloned().for_each(use_token_file);
    access.pool.iter().cloned().for_each(use_pool);
    if access.ca.is_some() {
        let identity = access.certificate.clone().map(|file| (file.clone(), file));
        use_certificates(ClientTls { ca: access.ca.clone(), identity, name: None });
    }
    match cli.command {
        Command::Demo(args) => match args.command {
            Some(command) => commands::runtime()?.block_on(commands::demo::run(&command)),
            None if args.redis => commands::runtime()?.block_on(demo::redis::run(&args)),
            None => commands::runtime()?.block_on(demo::run(args)),
        },
        Command::Proxy(args) => commands::proxy::run(&args, layer),
        Command::Announce(args) => commands::announce::run(*args, cli.pool),
        Command::AnnouncedChild(args) => commands::announce::become_child(&args),
        Command::Kv(args) => match args.command {
            Some(KvCommand::Backup(args)) => commands::runtime()?.block_on(commands::backup::run(&args)),
            Some(KvCommand::Dump(args)) => match &args.dir {
                Some(dir) => commands::kv::dump(dir),
                None => commands::runtime()?.block_on(commands::kv::dump_live(args.admin, args.all)),
            },
            Some(KvCommand::Restore(args)) => commands::runtime()?.block_on(commands::restore::run(&args)),
            Some(KvCommand::Compact(args)) => commands::runtime()?.block_on(commands::compact::run(&args)),
            Some(KvCommand::Readmit(args)) => commands::kv::readmit(&args.dir),
            None => commands::kv::run(&args.run),
        },
        Command::Load(args) => commands::load::run(*args, access),
        Command::Init(args) => commands::init::run(&args),
        Command::Check(args) => commands::check::run(&args),
        Command::Schema => commands::init::schema(),
        Command::Status(args) => commands::runtime()?.block_on(commands::status::run(&args)),
        Command::Top(args) => commands::runtime()?.block_on(commands::top::run(&args)),
        Command::Members(args) => commands::runtime()?.block_on(commands::members::run(&args)),
        Command::Events(args) => commands::runtime()?.block_on(commands::events::run(&args)),
        Command::Explain(args) => commands::runtime()?.block_on(commands::explain::run(&args)),
        Command::Plan(args) => commands::runtime()?.block_on(commands::plan::run(&args)),
        Command::Commit(args) => commands::runtime()?.block_on(commands::plan::commit(&args)),
        Command::Move(args) => commands::runtime()?.block_on(commands::move_key::run(&args)),
        Command::Drain(args) => commands::runtime()?.block_on(commands::orders::run(OrderVerb::Drain, &args)),
        Command::Evict(args) => commands::runtime()?.block_on(commands::orders::evict(args)),
        Command::Activate(args) => {
            commands::runtime()?.block_on(commands::orders::run(OrderVerb::Activate, &args))
        }
        Command::Force(args) => commands::runtime()?.block_on(commands::force::run(&args)),
        Command::Pause(args) => commands::runtime()?.block_on(commands::orders::pause(true, &args)),
        Command::Keys(args) => commands::runtime()?.block_on(commands::keys::run(&args)),
        Command::Resume(args) => commands::runtime()?.block_on(commands::orders::pause(false, &args)),
        Command::Reload(args) => commands::runtime()?.block_on(commands::reload::run(&args)),
        Command::Restart(args) => commands::runtime()?.block_on(commands::restart::run(&args)),
        Command::LaunchSuccessor(args) => process::restart::successor::launch(&args),
        Command::Sim(args) => commands::sim::run(&args),
        Command::Completion(args) => commands::completion::run(&args),
        Command::Man(args) => commands::man::run(&args),
    }
}
