//! `ringway keys`: shows the keys of the cluster's keyring, and rotates them.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use ringway_admin::client::{AdminClient, TIMEOUT};
use ringway_admin::text::table;
use ringway_admin::{InstallRequest, KeyRequest, KeyVerb, KeysOrderView, KeysView};
use ringway_member::Key;

use crate::cli::{AdminArgs, WatchArgs};
use crate::commands::watch::{self, Output, Repeat};
use crate::commands::{print, print_json};
use crate::exit::{Failure, NOT_READY};
use crate::log;

/// Pause between two requests for the members' keys.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Largest number of bytes that are read from a key file.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Arguments of `keys`.
#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// Rotate the keys, instead of showing them.
    #[command(subcommand)]
    command: Option<KeysCommand>,
    /// How to show them.
    #[command(flatten)]
    show: WatchArgs,
}

/// Subcommands of `keys`. A rotation is install, use, remove, in this order.
#[derive(Debug, Subcommand)]
enum KeysCommand {
    /// Show the ids of the keys, and which members have them on disk. The same as `ringway keys`.
    List(WatchArgs),
    /// Give every member a new key, only to decrypt for now. Make a key with `openssl rand -hex 32 > new.key`.
    Install(InstallArgs),
    /// Encrypt with this key from now on. Every living member must have it on disk.
    Use(KeyArgs),
    /// Remove a key from every member. A member that has no other key of the cluster is locked out.
    Remove(KeyArgs),
}

/// Arguments of `keys install`.
#[derive(Debug, Args)]
struct InstallArgs {
    /// The file with the key, 32 bytes in hex or base64 (`-`: standard input).
    ///
    /// The key itself is no argument, because every user of the machine can read the arguments of a process.
    #[arg(long, value_name = "FILE")]
    file: PathBuf,
    /// Options of every change.
    #[command(flatten)]
    how: KeyChangeArgs,
}

/// Arguments of `keys use` and `keys remove`.
#[derive(Debug, Args)]
struct KeyArgs {
    /// The key's id, 4 hex digits, as `ringway keys` shows it.
    #[arg(value_name = "ID")]
    id: String,
    /// Options of every change.
    #[command(flatten)]
    how: KeyChangeArgs,
}

/// Options of every change of the keys.
#[derive(Debug, Args)]
struct KeyChangeArgs {
    /// Go on even if members may miss the change. Copy another member's keyring file to each of them by hand.
    #[arg(long)]
    force: bool,
    /// Wait until every living member has the keyring on disk.
    #[arg(long)]
    wait: bool,
    /// Admin listener and output format.
    #[command(flatten)]
    admin: AdminArgs,
}

/// Shows or changes the keys.
///
/// # Errors
/// Exit code 5 with the reason and the next step when the change is refused, 4 when the admin listener does not answer,
/// 2 for a file without a valid key.
pub(crate) async fn run(args: &KeysArgs) -> Result<ExitCode, Failure> {
    match &args.command {
        None => list(&args.show).await,
        Some(KeysCommand::List(show)) => list(show).await,
        Some(KeysCommand::Install(InstallArgs { file, how })) => {
            let request = InstallRequest { key: read(file)?, force: how.force };
            order("/v1/keys/install", serde_json::to_string(&request)?, "install", how).await
        }
        Some(KeysCommand::Use(args)) => change_key(KeyVerb::Use, args).await,
        Some(KeysCommand::Remove(args)) => change_key(KeyVerb::Remove, args).await,
    }
}

/// Shows the keys. Exit code 3 when a living member does not have exactly these keys on disk.
async fn list(args: &WatchArgs) -> Result<ExitCode, Failure> {
    let json = args.admin.json;
    let output = || async {
        let view: KeysView = AdminClient::connect(&args.admin.admin).await?.get("/v1/keys").await?;
        let output = Output::of(&view, json, render)?;
        let is_complete = view.coming.is_none() && view.unconfirmed(true).is_empty();
        Ok(if is_complete { output } else { Output { code: ExitCode::from(NOT_READY), ..output } })
    };
    watch::show(Repeat::of(args.watch, json), output).await
}

async fn change_key(verb: KeyVerb, args: &KeyArgs) -> Result<ExitCode, Failure> {
    // Send the id unchecked: the listener checks it, and the refusal describes a valid id.
    let id = ringway_admin::percent_encode(args.id.as_bytes());
    let path = format!("/v1/keys/{id}/{}", verb.as_str());
    let body = serde_json::to_string(&KeyRequest { force: args.how.force })?;
    order(&path, body, verb.as_str(), &args.how).await
}

async fn order(path: &str, body: String, action: &str, how: &KeyChangeArgs) -> Result<ExitCode, Failure> {
    let mut admin = AdminClient::connect(&how.admin.admin).await?;
    let view: KeysOrderView = admin.change(path, body, TIMEOUT).await?;
    if how.admin.json {
        print_json(&view)?;
    } else {
        print(&order_text(action, &view, how.wait))?;
    }
    if how.wait {
        wait_until_stored(&mut admin, view.version, how.admin.json).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until every living member has this version of the keyring, or a later one, on disk. Progress goes to stderr,
/// so that stdout holds only the command's result.
async fn wait_until_stored(admin: &mut AdminClient, version: u64, is_quiet: bool) -> Result<(), Failure> {
    let mut last_reported = String::new();
    loop {
        let view: KeysView = admin.get("/v1/keys").await?;
        let missing = view.unconfirmed(true).join(", ");
        if view.version >= version && view.coming.is_none() && missing.is_empty() {
            let absent = view.unconfirmed(false).join(", ");
            if !is_quiet && absent.is_empty() {
                log::write_line("done: every member has these keys on disk");
            } else if !is_quiet {
                log::write_line(format_args!("done: every living member has these keys; away: {absent}"));
            }
            return Ok(());
        }
        if !is_quiet && !missing.is_empty() && last_reported != missing {
            log::write_line(format_args!("waiting for {missing}"));
            last_reported = missing;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn order_text(action: &str, view: &KeysOrderView, is_waiting: bool) -> String {
    let KeysOrderView { version, keys, left_behind } = view;
    let follow_hint = if is_waiting { "" } else { "; `ringway keys` shows which members have it" };
    let mut out = format!(
        "{action}: version {version} of the keyring has the keys {}; the first key encrypts{follow_hint}\n",
        keys.join(", ")
    );
    if !left_behind.is_empty() {
        out.push_str(&format!(
            "may have missed the change: {}; if `ringway keys` still lists a member as missing, copy another member's \
             keyring file to it by hand and restart it\n",
            left_behind.join(", ")
        ));
    }
    out
}

fn render(view: &KeysView) -> String {
    let members = view.members.len();
    let row = |key: &ringway_admin::KeyView| {
        [
            key.id.clone(),
            if key.in_use { "encrypts" } else { "decrypts" }.to_owned(),
            format!("{} of {members}", key.on_disk),
            if key.missing.is_empty() { "-".to_owned() } else { key.missing.join(", ") },
        ]
    };
    let rows: Vec<_> = view.keys.iter().map(row).collect();
    let mut out =
        format!("{}\nversion {}", table(["key", "use", "on disk", "missing at"], &rows), view.version);
    if let Some(coming) = view.coming {
        out.push_str(&format!(", and {coming} is being written"));
    }
    out.push_str(&format!(", as {} sees it; ", view.asked));
    match view.unconfirmed(false)[..] {
        [] => out.push_str("every member has these keys on disk\n"),
        ref missing => {
            out.push_str(&format!("not confirmed with exactly these keys on disk: {}\n", missing.join(", ")))
        }
    }
    out
}

/// Reads a file that must contain exactly one key. No message may quote the file.
fn read(file: &Path) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let source: std::io::Result<Box<dyn Read>> = if file == Path::new("-") {
        Ok(Box::new(std::io::stdin()))
    } else {
        std::fs::File::open(file).map(|file| Box::new(file) as Box<dyn Read>)
    };
    let file_name = file.display();
    source.and_then(|source| source.take(FILE_BYTES_MAX).read_to_end(&mut bytes)).map_err(|error| {
        Failure::bad_input(format!(
            "--file {file_name}: cannot read it: {}; check the name and the permissions",
            error.kind()
        ))
    })?;
    let key = ringway_config::decode_secret(&bytes).and_then(|text| one_key(&text));
    key.map_err(|problem| Failure::bad_input(format!("--file {file_name}: {problem}")))
}

/// Returns the only key in a text. `#` starts a comment, as in a keyring file.
fn one_key(text: &str) -> Result<String, &'static str> {
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let mut keys = lines.filter(|line| !line.is_empty());
    let key = keys.next().ok_or("the file holds no key; make one with `openssl rand -hex 32`")?;
    if keys.next().is_some() {
        return Err("the file holds more than one line; write only the new key to it");
    }
    Key::parse(key)
        .map_err(|_| "the file holds no 32-byte key in hex (64 digits) or base64 (43 or 44 characters)")
        .map(|_| key.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_admin::{KeyMemberView, KeyView};

    #[test]
    fn invalid_gossip_key_file_is_refused_without_quoting_the_key() {
        let key = "0f".repeat(32);
        assert_eq!(one_key(&format!("# new\n\n {key}  # of May\n")), Ok(key.clone()));
        for bad in ["", "# nothing\n", &format!("{key}\n{key}\n"), &format!("{key}0")] {
            assert!(!one_key(bad).unwrap_err().contains("0f0f"), "{bad}");
        }
    }

    #[test]
    fn keys_command_lists_the_members_that_lack_a_gossip_key() {
        let key = |id: &str, in_use, on_disk, missing: &[&str]| KeyView {
            id: id.to_owned(),
            in_use,
            on_disk,
            missing: missing.iter().map(ToString::to_string).collect(),
        };
        let member = |id: &str, confirmed| KeyMemberView {
            id: id.to_owned(),
            living: true,
            confirmed,
            version: Some(3),
            keys: Vec::new(),
        };
        let view = KeysView {
            asked: "n1".to_owned(),
            version: 3,
            coming: Some(4),
            keys: vec![key("a1b2", true, 2, &[]), key("c3d4", false, 1, &["n2"])],
            members: vec![member("n1", true), member("n2", false)],
        };
        let text = render(&view);
        assert!(text.contains("a1b2  encrypts  2 of 2"), "{text}");
        assert!(text.contains("c3d4  decrypts  1 of 2   n2"), "{text}");
        assert!(text.contains(
            "version 3, and 4 is being written, as n1 sees it; not confirmed with exactly these keys on disk: n2"
        ));
    }
}
