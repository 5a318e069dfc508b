//! `ringway init`: writes commented configuration files for a first setup. `ringway schema` describes all settings to
//! editors.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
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
/// The file that gets a new key in place of its template.
const KEYRING: &str = "group.key";

/// What the configuration is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Setup {
    /// A proxy in front of HTTP backends that keep sessions or other state.
    Services,
    /// A proxy in front of cache backends.
    Cache,
    /// A proxy in front of Redis or Valkey servers.
    Redis,
    /// A proxy that sends each tenant to the pool that a table names.
    Table,
    /// A proxy in front of stores whose values `ringway announce` moves, and the key of their group.
    Announce,
    /// Three storage nodes that hold data, and a proxy.
    Store,
}

/// A file to write.
struct Template {
    name: String,
    text: String,
    /// The command that runs with the file. `None`: it is no configuration file.
    command: Option<&'static str>,
}

impl Setup {
    fn templates(self) -> Vec<Template> {
        let proxy = |text: &str| Template {
            name: "proxy.yaml".to_owned(),
            text: text.to_owned(),
            command: Some("proxy"),
        };
        let data =
            |name: &str, text: &str| Template { name: name.to_owned(), text: text.to_owned(), command: None };
        let node = |number: u32| Template {
            name: format!("n{number}.yaml"),
            text: include_str!("store-node.yaml").replace(NUMBER, &number.to_string()),
            command: Some("kv"),
        };
        match self {
            Self::Services => vec![proxy(include_str!("services.yaml"))],
            Self::Cache => vec![proxy(include_str!("cache.yaml"))],
            Self::Redis => vec![proxy(include_str!("redis.yaml"))],
            Self::Table => vec![
                proxy(include_str!("table.yaml")),
                data("tenants.csv", include_str!("tenants.csv")),
                data("north/index.html", "north\n"),
                data("south/index.html", "south\n"),
            ],
            Self::Announce => vec![
                proxy(include_str!("announce.yaml")),
                data(KEYRING, ""),
                data("store.py", include_str!("store.py")),
            ],
            Self::Store => (1..=NODES).map(node).chain([proxy(include_str!("store-proxy.yaml"))]).collect(),
        }
    }

    /// The commands that start servers at the listed addresses, in the background.
    fn server_commands(self) -> Vec<String> {
        let redis = |(name, port): (&str, u16)| {
            format!(
                "redis-server --bind 127.0.0.1 --port {port} --dbfilename {name}.rdb --logfile {name}.log &"
            )
        };
        let web = |(pool, port): (&str, u16)| {
            format!("python3 -m http.server --bind 127.0.0.1 --directory {pool} {port} &")
        };
        let announced = |number: u16| {
            let (name, port) = (format!("blob-{number}"), 3000 + number);
            format!(
                "ringway announce --name {name} --pool blobs --store 'python3 store.py list {name}' --serve {port} \
                 --founders blob-1,blob-2 --dir state/{name} --listen 127.0.0.1:{} --join 127.0.0.1:7946,127.0.0.1:7947 \
                 -- python3 store.py serve {name} 127.0.0.1:{port} &",
                7945 + number
            )
        };
        match self {
            Self::Announce => [1, 2].map(announced).into(),
            Self::Redis => [("r1", 7001), ("r2", 7002), ("r3", 7003)].map(redis).into(),
            Self::Table => [("north", 3001), ("south", 3002)].map(web).into(),
            Self::Services | Self::Cache | Self::Store => Vec::new(),
        }
    }

    /// The commands that send first requests through the proxy.
    fn client_commands(self) -> &'static [&'static str] {
        match self {
            Self::Redis => &["redis-cli -h 127.0.0.1 SET user:7 hello", "ringway status"],
            Self::Announce => &[
                "ringway status --wait",
                "curl -X PUT -d world http://127.0.0.1:8080/hello",
                "ringway drain blob-1 --wait",
                "curl http://127.0.0.1:8080/hello",
            ],
            Self::Table => &[
                "curl -H 'X-Tenant: acme' http://127.0.0.1:8080/",
                "curl -H 'X-Tenant: initech' http://127.0.0.1:8080/",
                "ringway explain www.acme.example",
            ],
            Self::Services | Self::Cache | Self::Store => &[],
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
    let mut checked = String::new();
    let mut steps = args.setup.server_commands();
    let instruction = match steps.is_empty() {
        _ if args.setup == Setup::Announce => {
            "Run these commands in the same directory.\nThe command of your own store goes after each `--`; for WebDAV or S3, write `--store webdav` or `--store s3`"
        }
        true => "Edit the addresses, then run these commands in the same directory",
        false => {
            "Run these commands in the same directory.\nIf you have backends already, write their addresses into proxy.yaml, and leave out the lines with `&`"
        }
    };
    for template in &templates {
        let path = path(template);
        path.parent().map_or(Ok(()), fs::create_dir_all).with_context(advice)?;
        // `create_new` also refuses a file that was created since the check.
        let (mode, text) =
            if template.name == KEYRING { (0o600, new_key()?) } else { (0o666, template.text.clone()) };
        let mut file =
            File::options().write(true).create_new(true).mode(mode).open(path).with_context(advice)?;
        file.write_all(text.as_bytes()).with_context(advice)?;
        if let Template { name, command: Some(command), .. } = template {
            let _ = write!(checked, " {name}");
            steps.push(format!("ringway {command} {name}"));
        }
    }
    let steps = indented(&steps);
    let requests = match args.setup.client_commands() {
        [] => String::new(),
        commands => format!("\nThen, in another terminal:\n\n{}", indented(commands)),
    };
    let written = if templates.len() == 1 { "a file" } else { "files" };
    // Paths in the files are relative to the working directory, so a node must always start in the same one.
    let dir = args.dir.to_string_lossy();
    let change = if dir == "." { String::new() } else { format!("  cd {}\n", quoted(&dir)) };
    print(&format!(
        "Wrote {written} for this machine. {instruction}:\n\n{change}  ringway check{checked}\n{steps}{requests}"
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

/// A line of a keyring.
fn new_key() -> anyhow::Result<String> {
    let mut key = [0; 32];
    getrandom::fill(&mut key).map_err(|error| anyhow::anyhow!("no randomness for a key: {error}"))?;
    Ok(key.map(|byte| format!("{byte:02x}")).concat() + "\n")
}

fn indented(commands: &[impl AsRef<str>]) -> String {
    commands.iter().flat_map(|command| ["  ", command.as_ref(), "\n"]).collect()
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
                let Some(command) = command else { continue };
                // tests/announce runs the file with its keyring.
                let text = text.replace("keyring_file:", "# keyring_file:");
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
