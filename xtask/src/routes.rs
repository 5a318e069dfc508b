//! The long runs of routes and body keys, whose scripts are in `tests/clients/routes`.
//!
//! They test a release build, or the program that the variable `RINGWAY` names.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result};

use crate::profiles::RELEASE;
use crate::run::{self, check, check_command, root, target_dir};
use crate::{proxies, tools};

const SYNAPSE_VERSION: &str = "1.163.2";
const OPENAI_VERSION: &str = "3.77.0";
/// The directories of the modules that the scripts share with others.
const SHARED_MODULES: [&str; 3] = ["examples", "examples/hot-keys", "tests/clients/uneven_load"];

/// Compares ringway with nginx on Synapse's patterns, uses a real Synapse, and measures [`costs`].
pub(crate) fn synapse() -> Result<()> {
    proxies::nginx()?;
    let package = format!("matrix-synapse=={SYNAPSE_VERSION}");
    let dir = install(&package)?;
    // Only the source distribution has the manual with the patterns.
    let source = dir.join(format!("matrix_synapse-{SYNAPSE_VERSION}.tar.gz"));
    if !source.exists() {
        pip(&[
            "download",
            "--no-deps",
            "--no-binary=matrix-synapse",
            "--dest",
            &dir.to_string_lossy(),
            &package,
        ])?;
    }
    let mut command = script("synapse_workers.py", Some(dir))?;
    command.env("SYNAPSE_SOURCE", source);
    check_command(command)?;
    costs()
}

/// Measures the CPU time of patterns and of body keys.
pub(crate) fn costs() -> Result<()> {
    proxies::nginx()?;
    check_command(script("costs.py", None)?)
}

/// Compares the cache hits of model servers with keys from a header and from the body.
pub(crate) fn conversations() -> Result<()> {
    check_command(script("conversations.py", Some(install(&format!("openai=={OPENAI_VERSION}"))?))?)
}

/// Writes and reads keys of separate etcd servers through a proxy.
pub(crate) fn json_store() -> Result<()> {
    tools::unpacked("etcd", "etcd-server")?;
    check_command(script("json_store.py", None)?)
}

/// Installs a package of Python once, and returns its directory.
fn install(package: &str) -> Result<PathBuf> {
    let dir = target_dir().join("tools").join(package.replace("==", "-"));
    let stamp = dir.join("installed");
    if !stamp.exists() {
        pip(&["install", "--upgrade", "--target", &dir.to_string_lossy(), package])?;
        fs::write(&stamp, "").with_context(|| format!("writing {}", stamp.display()))?;
    }
    Ok(dir)
}

fn pip(args: &[&str]) -> Result<()> {
    tools::install_missing(&[tools::PIP])?;
    check("python3", &[&["-m", "pip", "--quiet"], args].concat())
}

fn script(name: &str, packages: Option<PathBuf>) -> Result<Command> {
    tools::install_missing(&[("python3", &["--version"], &["python3"])])?;
    let mut command = run::command("python3", &["-B", &format!("tests/clients/routes/{name}"), "--once"]);
    if env::var_os("RINGWAY").is_none() {
        check("cargo", &["build", "--locked", "--profile", RELEASE, "--package", "ringway"])?;
        command.env("RINGWAY", target_dir().join(RELEASE).join("ringway"));
    }
    let modules = SHARED_MODULES.iter().map(|dir| root().join(dir)).chain(packages);
    command.env("PYTHONPATH", env::join_paths(modules)?);
    Ok(command)
}
