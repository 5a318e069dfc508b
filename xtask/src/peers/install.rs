//! Installs what the comparison needs: ringway's builds, `bench-peer`, the peers, and the tools that load and
//! count.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::peer::Peer;
use super::row::{Load, Row};
use super::variant::Variant;
use crate::debian_unstable::{self, Suite};
use crate::profiles::{RELEASE, SHIPPED};
use crate::run::{self, root, target_dir};
use crate::shipped;
use crate::{proxies, redis, tools};

/// The paths of the programs, and their versions.
pub(super) struct Programs {
    /// The program of each peer that is a build of ringway.
    pub(super) builds: BTreeMap<Peer, PathBuf>,
    /// The words that start the current HAProxy and nginx.
    pub(super) servers: BTreeMap<Peer, Vec<String>>,
    pub(super) bench_peer: PathBuf,
    pub(super) pingora: PathBuf,
    /// The version of each program, in the program's own words.
    pub(super) versions: BTreeMap<String, String>,
}

/// Builds and installs what these peers and rows need. `before` is the program of [`Peer::Before`].
///
/// *Cost*: the shipped builds of ringway and Pingora take minutes the first time.
/// Fails if a program cannot be installed. The error says how to continue without it.
pub(super) fn all(peers: &[Peer], rows: &[Row], before: Option<&Path>) -> Result<Programs> {
    let has_http2 = rows.iter().any(|row| matches!(row.load(), Load::Http2(_)));
    tools::install_missing(&[("openssl", &["version"], &["openssl"]), tools::C_COMPILER])?;
    if has_http2 {
        tools::install_missing(&[("h2load", &["--version"], &["nghttp2-client"])])?;
    }
    let has_redis = rows.iter().any(|row| row.variant() == Variant::Redis);
    if has_redis {
        redis::install_server()?;
    }
    if peers.contains(&Peer::Pingora) {
        // Pingora's compression library needs both to build.
        tools::install_missing(&[("cmake", &["--version"], &["cmake"]), ("c++", &["--version"], &["g++"])])?;
    }

    let built = |profile| target_dir().join(profile).join("ringway");
    let mut builds = BTreeMap::from([(Peer::Release, built(RELEASE)), (Peer::Ringway, built(SHIPPED))]);
    builds.insert(Peer::Layer, layer_target().join("release/bench-layer"));
    builds.extend(before.map(|program| (Peer::Before, program.to_owned())));
    let mut versions = BTreeMap::new();
    let mut note = |name: &str, output: String| {
        let first = output.lines().next().unwrap_or_default().trim().to_owned();
        versions.insert(name.to_owned(), first);
    };
    if has_http2 {
        note("h2load", run::capture("h2load", &["--version"])?);
    }
    if has_redis {
        note("redis", run::capture("redis-cli", &["--version"])?.replace("redis-cli", "Redis"));
    }
    let mut servers = BTreeMap::new();
    for peer in peers {
        let name = peer.name();
        install(*peer, &mut servers)
            .with_context(|| format!("installing {name}; to go on without it, name the others: --peers"))?;
        match peer {
            Peer::HaProxy | Peer::Nginx => note(name, server_version(&servers[peer])?),
            Peer::Envoy => {
                // The line begins with the path by which Envoy was started.
                let line = run::capture("envoy", &["--version"])?;
                note(name, line.rsplit("version:").next().unwrap_or_default().to_owned());
            }
            Peer::Twemproxy => {
                note(name, run::capture("sh", &["-c", "nutcracker -V 2>&1"])?.replace("This is ", ""))
            }
            Peer::Pingora => note(name, locked_version("benches/peers/pingora/Cargo.lock", "pingora")?),
            Peer::Before | Peer::Layer | Peer::Release | Peer::Ringway => {
                note(name, run::capture(&builds[peer].to_string_lossy(), &["--version"])?);
            }
            Peer::Floor => {}
        }
    }
    note("rustc", run::capture("rustc", &["--version"])?);
    Ok(Programs {
        builds,
        servers,
        bench_peer: bench_peer()?,
        pingora: pingora_target().join("release/bench-pingora"),
        versions,
    })
}

/// Builds the backend and the loads. Returns the path of their program.
pub(crate) fn bench_peer() -> Result<PathBuf> {
    let build = target_dir().join("peers/build");
    build_separately("benches/peers/Cargo.toml", &build)?;
    Ok(build.join("release/bench-peer"))
}

fn install(peer: Peer, servers: &mut BTreeMap<Peer, Vec<String>>) -> Result<()> {
    match peer {
        Peer::HaProxy | Peer::Nginx => {
            // Debian has the newest branch of HAProxy only in `experimental`.
            let suite = if peer == Peer::HaProxy { Suite::Experimental } else { Suite::Sid };
            servers.insert(peer, debian_unstable::server(peer.name(), suite)?);
            Ok(())
        }
        Peer::Envoy => proxies::envoy(),
        Peer::Twemproxy => proxies::twemproxy(),
        Peer::Pingora => build_separately("benches/peers/pingora/Cargo.toml", &pingora_target()),
        Peer::Layer => build_layer(),
        Peer::Release => run::check("cargo", &["build", "--profile", RELEASE, "--locked"]),
        Peer::Ringway => shipped::rebuild().map(drop),
        Peer::Floor | Peer::Before => Ok(()),
    }
}

/// The output of a server's `-v`. nginx prints it on stderr.
fn server_version(start: &[String]) -> Result<String> {
    let mut words = vec!["-c", "\"$@\" -v 2>&1", "sh"];
    words.extend(start.iter().map(String::as_str));
    run::capture("sh", &words)
}

/// Builds the program with a layer. It takes the versions of its packages from the workspace's lock file.
fn build_layer() -> Result<()> {
    let folder = root().join("benches/peers/layer");
    fs::copy(root().join("Cargo.lock"), folder.join("Cargo.lock")).context("copying Cargo.lock")?;
    let mut command = run::command("cargo", &["build", "--release"]);
    command.current_dir(folder).env("CARGO_TARGET_DIR", layer_target());
    run::check_command(command)
}

fn layer_target() -> PathBuf {
    target_dir().join("peers/layer")
}

fn pingora_target() -> PathBuf {
    target_dir().join("peers/pingora")
}

/// Builds a package that has a workspace of its own.
fn build_separately(manifest: &str, target: &std::path::Path) -> Result<()> {
    let mut command = run::command("cargo", &["build", "--release", "--locked", "--manifest-path", manifest]);
    command.env("CARGO_TARGET_DIR", target);
    run::check_command(command)
}

/// The version of a package in a lock file.
fn locked_version(lock: &str, package: &str) -> Result<String> {
    let text = fs::read_to_string(root().join(lock)).with_context(|| lock.to_owned())?;
    version_in(&text, package).with_context(|| format!("{lock} has no {package}"))
}

fn version_in(lock: &str, package: &str) -> Option<String> {
    let mut lines = lock.lines().skip_while(|line| *line != format!("name = \"{package}\"")).skip(1);
    let version = lines.next()?.strip_prefix("version = ")?;
    Some(format!("{package} {}", version.trim_matches('"')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_of_a_package_is_read_from_a_cargo_lock_file() {
        let lock = "[[package]]\nname = \"pingora\"\nversion = \"0.9.1\"\n\n[[package]]\nname = \"pingora-core\"\nversion = \"7\"\n";
        assert_eq!(version_in(lock, "pingora").as_deref(), Some("pingora 0.9.1"));
        assert_eq!(version_in(lock, "hyper"), None);
    }
}
