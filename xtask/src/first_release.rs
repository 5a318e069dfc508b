//! Builds the first release from its commit, for runs that compare it with this build.

use std::path::PathBuf;

use anyhow::{Result, bail};

use crate::run::{self, check, target_dir};
use crate::tools::{self, GIT_TRUSTS_CHECKOUT};

/// The commit of the first release. Every later release opens its data, and a cluster can return to it (docs/internals/storage.md).
const FIRST_RELEASE: &str = "d743eceb2a30b4bf549bb17010823f7b4e87ad87";
/// The cargo profile of its shipped build.
const FIRST_SHIPPED: &str = "release";

/// Builds this program in a cargo profile, and the first release. Returns the name and the path of each.
pub(crate) fn builds(profile: &str) -> Result<[(&'static str, PathBuf); 2]> {
    let first = program()?;
    check("cargo", &["build", "--profile", profile, "--locked", "--package", "ringway"])?;
    Ok([("this build", target_dir().join(profile).join("ringway")), ("the first release", first)])
}

/// Builds the first release in a git worktree of its own. Returns the path of its program.
fn program() -> Result<PathBuf> {
    tools::install_missing(&[tools::GIT])?;
    let commit = format!("{FIRST_RELEASE}^{{commit}}");
    if !run::succeeds("git", &["-c", GIT_TRUSTS_CHECKOUT, "cat-file", "-e", &commit]) {
        bail!(
            "this clone is shallow and lacks the first release, commit {FIRST_RELEASE}; `git fetch --unshallow` gets \
             all commits"
        );
    }
    let dir = target_dir().join("first-release");
    let source = dir.join("source");
    if !source.join("Cargo.toml").exists() {
        let source_text = source.to_string_lossy();
        // `--force`: git may remember a worktree there whose directory was removed by hand.
        let add = ["worktree", "add", "--force", "--detach", &source_text, FIRST_RELEASE];
        check("git", &[&["-c", GIT_TRUSTS_CHECKOUT][..], &add].concat())?;
    }
    let build = ["build", "--profile", FIRST_SHIPPED, "--locked", "--package", "ringway"];
    let mut cargo = run::command("cargo", &build);
    cargo.current_dir(&source).env("CARGO_TARGET_DIR", dir.join("build"));
    run::check_command(cargo)?;
    Ok(dir.join("build").join(FIRST_SHIPPED).join("ringway"))
}
