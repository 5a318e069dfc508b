//! One file per command, and the helpers that they share: the runtime, printing, loading the configuration.

pub(crate) mod addresses;
pub(crate) mod announce;
pub(crate) mod backup;
pub(crate) mod check;
pub(crate) mod compact;
pub(crate) mod completion;
pub(crate) mod demo;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod force;
pub(crate) mod init;
pub(crate) mod keys;
pub(crate) mod kv;
pub(crate) mod load;
pub(crate) mod man;
pub(crate) mod members;
pub(crate) mod move_key;
pub(crate) mod orders;
mod pasted;
pub(crate) mod plan;
mod plan_requests;
mod plan_table;
mod pools;
mod progress;
pub(crate) mod proxy;
pub(crate) mod reload;
pub(crate) mod restart;
pub(crate) mod restore;
pub(crate) mod sim;
pub(crate) mod status;
mod stores;
pub(crate) mod top;
mod watch;

use std::io::{self, Write};
use std::path::Path;

use ringway_config::{Config, FileSettings, Problem};
use serde::Serialize;
use tokio::runtime::{Builder, Runtime};

use crate::exit::Failure;
use crate::process::limits;

/// Creates the runtime for everything except the data path: gossip, admin listener, signals and commands. Before that,
/// raises the limit of open files.
///
/// # Errors
/// The system cannot create a thread.
pub(crate) fn runtime() -> io::Result<Runtime> {
    limits::raise_open_files();
    let runtime =
        Builder::new_multi_thread().worker_threads(2).thread_name("ringway-control").enable_all().build()?;
    runtime.block_on(async { limits::survive_file_size_limit() })?;
    Ok(runtime)
}

/// Writes to stdout. It is not an error if the reader has closed the pipe (`| head`).
///
/// # Errors
/// Any other write error.
pub(crate) fn print(text: &str) -> io::Result<()> {
    print_to_reader(text).map(drop)
}

/// Writes to stdout. Returns `false` if the reader has closed the pipe, so that endless output can end.
///
/// # Errors
/// Any other write error.
pub(crate) fn print_to_reader(text: &str) -> io::Result<bool> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        other => other.map(|()| true),
    }
}

/// Writes a value as one line of JSON to stdout.
///
/// # Errors
/// Like [`print()`].
pub(crate) fn print_json<T: Serialize>(value: &T) -> anyhow::Result<()> {
    Ok(print(&format!("{}\n", serde_json::to_string(value)?))?)
}

/// Reads a configuration file and logs its warnings.
///
/// # Errors
/// Exit code 2 with every problem of the file.
pub(crate) fn load(file: &Path) -> Result<Config, Failure> {
    load_with_settings(file).map(|(config, _)| config)
}

/// Like [`load()`], but also returns the file's settings. A reload compares them with the new settings.
///
/// # Errors
/// Like [`load()`].
pub(crate) fn load_with_settings(file: &Path) -> Result<(Config, FileSettings), Failure> {
    let (loaded, settings) = ringway_config::load_with_settings(file)
        .map_err(|problems| Failure::bad_input(format!("{} cannot be used:\n{problems}", file.display())))?;
    for warning in &loaded.warnings {
        let Problem { file, at, path, message, consequence, remedy, .. } = warning;
        tracing::warn!(file, line = at.line, setting = path, because = consequence, remedy, "{message}");
    }
    Ok((loaded.config, settings))
}
