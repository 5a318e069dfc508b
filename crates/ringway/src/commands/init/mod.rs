//! `ringway init`: writes commented configuration files for a first setup. `ringway schema` describes all settings to
//! editors.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Context;
use clap::ValueEnum;

use crate::cli::InitArgs;
use crate::commands::print;
use crate::exit::Failure;

/// The number of storage nodes, which is also the number of copies.
const NODES: u32 = 3;
/// Stands for a node's number in the template.
const NUMBER: &str = "NUMBER";

/// What the configuration is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Setup {
    /// A proxy in front of HTTP servers that keep sessions or other state.
    Services,
    /// A proxy in front of cache servers.
    Cache,
    /// A proxy in front of Redis or Valkey servers.
    Redis,
    /// Three storage nodes that hold data, and a proxy.
    Store,
}

/// A configuration file to write.
struct Template {
    name: String,
    text: String,
    /// The command that uses the file.
    command: &'static str,
}

impl Setup {
    fn templates(self) -> Vec<Template> {
        let proxy =
            |text: &str| Template { name: "proxy.yaml".to_owned(), text: text.to_owned(), command: "proxy" };
        let node = |number: u32| Template {
            name: format!("n{number}.yaml"),
            text: include_str!("store-node.yaml").replace(NUMBER, &number.to_string()),
            command: "kv",
        };
        match self {
            Self::Services => vec![proxy(include_str!("services.yaml"))],
            Self::Cache => vec![proxy(include_str!("cache.yaml"))],
            Self::Redis => vec![proxy(include_str!("redis.yaml"))],
            Self::Store => (1..=NODES).map(node).chain([proxy(include_str!("store-proxy.yaml"))]).collect(),
        }
    }
}

/// Writes the files, and prints the next steps.
///
/// # Errors
/// Exit code 2 when a file exists, which is never overwritten; 1 when a file cannot be written.
pub(crate) fn run(args: &InitArgs) -> Result<ExitCode, Failure> {
    let templates = args.setup.templates();
    let path = |template: &Template| args.dir.join(&template.name);
    if let Some(existing) = templates.iter().map(path).find(|path| path.symlink_metadata().is_ok()) {
        return Err(Failure::bad_input(format!(
            "{} exists and is not overwritten; name another directory with --dir DIR",
            existing.display()
        )));
    }
    let advice =
        || format!("{} cannot be written; name another directory with --dir DIR", args.dir.display());
    fs::create_dir_all(&args.dir).with_context(advice)?;
    let (mut checked, mut steps) = (String::new(), String::new());
    for template in &templates {
        // `create_new` also refuses a file that was created since the check.
        let mut file = File::create_new(path(template)).with_context(advice)?;
        file.write_all(template.text.as_bytes()).with_context(advice)?;
        let name = &template.name;
        let _ = write!(checked, " {name}");
        let _ = writeln!(steps, "  ringway {} {name}", template.command);
    }
    let written = if templates.len() == 1 { "a file" } else { "files" };
    // Paths in the files are relative to the working directory, so a node must always start in the same one.
    let dir = args.dir.to_string_lossy();
    let change = if dir == "." { String::new() } else { format!("  cd {}\n", quoted(&dir)) };
    print(&format!(
        "Wrote {written} for this machine. Edit the addresses, then run these commands in the same directory:\n\n{change}  ringway check{checked}\n{steps}"
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the JSON Schema of configuration files.
///
/// # Errors
/// Standard output cannot be written.
pub(crate) fn schema() -> Result<ExitCode, Failure> {
    print(&format!("{:#}\n", ringway_config::json_schema()))?;
    Ok(ExitCode::SUCCESS)
}

/// The text as one word for a shell.
pub(super) fn quoted(text: &str) -> String {
    shlex::try_quote(text).map_or_else(|_| text.to_owned(), |quoted| quoted.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_templates_of_the_init_command_are_valid_without_warnings() {
        for setup in Setup::value_variants() {
            for Template { name, text, command } in setup.templates() {
                let loaded = ringway_config::load_str(&name, &text).unwrap_or_else(|error| panic!("{error}"));
                assert_eq!(loaded.warnings, [], "{name}");
                let is_node = matches!(loaded.config, ringway_config::Config::Kv(_));
                assert_eq!(is_node, command == "kv", "{name}");
                assert!(
                    text.lines().all(|line| line.chars().count() <= 120) && !text.contains(NUMBER),
                    "{name}"
                );
            }
        }
    }
}
