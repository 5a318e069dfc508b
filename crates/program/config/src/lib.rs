//! Reads YAML configuration files. The result is either validated options or a list of all problems.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): before all steps. It makes their options.
//!
//! [`load`] is the entry point. It reads a file in four steps:
//!
//! 1. `tree` parses the text into a tree in which every key and value has its line and column.
//! 2. `variables` replaces `${NAME}` in values by environment variables.
//! 3. `section` walks the tree, and refuses settings that are unknown in their section.
//! 4. `read` converts each section into the option types of the crates that use them. `read/mod.rs` lists the sections.
//!    A regular section is a list of rows (`row`), one for each setting.
//!
//! [`json_schema`] describes the same files for editors. `schema` makes it from the settings that `read` looks up.
//! `reference` makes the reference files and docs/reference/configuration.md from the rows.
//!
//! # Invariants
//! - A file with an error gives no configuration. All its problems are reported together.
//! - No message contains a secret: neither the content of key files nor the value of an environment variable.
//! - Relative paths in a file are relative to the working directory of the process.
//! - No other crate uses the YAML library.

mod changes;
mod colon;
mod flags;
mod problem;
mod read;
mod reference;
mod row;
mod schema;
mod section;
mod settings;
mod short_forms;
mod spaces;
mod suggest;
mod table_file;
mod tree;
mod units;
mod variables;

use std::path::Path;

pub use changes::FileSettings;
pub use flags::{CheckValue, Flag, FlagForm, parse_flags, read_flags};
pub use problem::{Mark, PROBLEMS_MAX, Problem, Problems, Severity};
pub use read::{decode_secret, listen_ip, parse_admin_tokens, read_password_file};
pub use schema::json_schema;
pub use settings::{
    AdminSettings, AdminTls, BackendSettings, Config, GossipSettings, GroupSettings, ImportSettings,
    KvConfig, ListenAddresses, LoadedConfig, NodeSettings, PoolSettings, ProxyConfig, RouterSettings,
    RowSource, TableSettings, TracingSettings,
};
pub use table_file::{TABLE_BYTES_MAX, TableFile};
pub use tree::{DEPTH_MAX, FILE_BYTES_MAX, NODES_MAX};
pub use units::{UnitError, parse_duration};

use crate::problem::Report;

/// Reads and checks a file. A file with a `node:` section is for a storage node, any other file for a proxy.
///
/// The files that the configuration names (keyring, certificates, keys) are checked, too, so that their problems are
/// known before the first connection.
///
/// # Errors
/// All [`Problems`], if at least one of them is an error.
pub fn load(path: impl AsRef<Path>) -> Result<LoadedConfig, Problems> {
    load_file(path.as_ref(), Report::reading_tables()).map(|(loaded, _)| loaded)
}

/// Like [`load`], but also returns the file's settings. A reload compares them with the settings of the changed file.
/// The files of tables are not read, because they may be long, and the process reads them itself.
///
/// # Errors
/// Like [`load`].
pub fn load_with_settings(path: impl AsRef<Path>) -> Result<(LoadedConfig, FileSettings), Problems> {
    load_file(path.as_ref(), Report::default())
}

fn load_file(path: &Path, report: Report) -> Result<(LoadedConfig, FileSettings), Problems> {
    let name = path.display().to_string();
    let Some(text) = read_text(path, &report) else { return Err(report.finish(&name)) };
    let config = read::file(&text, &variables::process_variable, &report);
    finish(config, report, &name).map(|loaded| (loaded, FileSettings::of(&text)))
}

/// Like [`load`], for a text that does not come from a file. Messages use `name` in place of a file name.
///
/// # Errors
/// Like [`load`].
pub fn load_str(name: &str, text: &str) -> Result<LoadedConfig, Problems> {
    let report = Report::default();
    let loaded = read::file(text, &variables::process_variable, &report);
    finish(loaded, report, name)
}

/// Checks a list of servers for `backends.file`. `None`: the file is no such list, or not even YAML; [`load`] says what is
/// wrong with it.
///
/// # Errors
/// All [`Problems`] of the list.
pub fn check_server_list(path: impl AsRef<Path>) -> Option<Result<(), Problems>> {
    let report = Report::default();
    read::check_server_list(&read_text(path.as_ref(), &report)?, &report)?;
    let errors = report.errors();
    let problems = report.finish(&path.as_ref().display().to_string());
    Some(if errors == 0 { Ok(()) } else { Err(problems) })
}

fn finish(config: Option<Config>, report: Report, name: &str) -> Result<LoadedConfig, Problems> {
    let errors = report.errors();
    let problems = report.finish(name);
    match config {
        Some(config) if errors == 0 => Ok(LoadedConfig { config, warnings: problems.list }),
        _ => Err(problems),
    }
}

/// Reads a text file. Reports a problem if the file is too long or is not UTF-8.
fn read_text(path: &Path, report: &Report) -> Option<String> {
    use std::io::Read;

    let mut bytes = Vec::new();
    let result = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    let report_problem = |at: Mark, message: String, accepted: &str, remedy: &str| {
        report.add(Problem::error(at, "", message).accepted(accepted).remedy(remedy));
        None
    };
    if let Err(error) = result {
        return report_problem(
            Mark::START,
            format!("cannot be read: {error}"),
            "a YAML file that this user may read",
            "check the name, the permissions and the working directory",
        );
    }
    if bytes.len() > FILE_BYTES_MAX {
        return report_problem(
            Mark::START,
            "the file is too long".to_owned(),
            "at most 1 MiB",
            "check that it is the right file",
        );
    }
    match ringway_text::decode_text(&bytes) {
        Ok(text) => Some(text),
        Err(error) => report_problem(
            Mark { line: error.line, column: error.column },
            format!("the file is not {} from here on", error.encoding),
            "text in UTF-8",
            "save it as UTF-8, and check that it is the right file",
        ),
    }
}
