//! The programs that long runs start: this build, and earlier releases.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::profiles::RELEASE;
use crate::run::{self, check, target_dir};
use crate::tools::{self, GIT_TRUSTS_CHECKOUT};

const BUILD: [&str; 6] = ["build", "--profile", RELEASE, "--locked", "--package", "ringway"];

/// The commit of the latest release, from its heading in the changelog.
pub(crate) fn latest_release() -> Result<String> {
    let changelog = std::fs::read_to_string("CHANGELOG.md").context("cannot read CHANGELOG.md")?;
    let commit = changelog
        .lines()
        .find_map(|line| line.strip_prefix("## ")?.split_once("(commit ")?.1.strip_suffix(')'));
    commit.map(str::to_owned).context("no heading of CHANGELOG.md names a commit")
}

/// Builds this checkout. Returns the path of its program.
pub(crate) fn this_build() -> Result<PathBuf> {
    check("cargo", &BUILD)?;
    Ok(target_dir().join(RELEASE).join("ringway"))
}

/// The program at this path. If there is no such file, the name is a commit, which is built first.
pub(crate) fn other_build(name: &str) -> Result<PathBuf> {
    if Path::new(name).is_file() {
        return Path::new(name).canonicalize().context(name.to_owned());
    }
    tools::install_missing(&[tools::GIT])?;
    let resolve = ["-c", GIT_TRUSTS_CHECKOUT, "rev-parse", "--verify", &format!("{name}^{{commit}}")];
    let commit = run::capture("git", &resolve).with_context(|| {
        format!(
            "`{name}` is no file and no commit; in a shallow clone, `git fetch --unshallow` gets all commits"
        )
    })?;
    build_commit(commit.trim())
}

/// Builds a commit in a git worktree of its own.
fn build_commit(commit: &str) -> Result<PathBuf> {
    let dir = target_dir().join("commits").join(commit);
    let source = dir.join("source");
    if !source.join("Cargo.toml").exists() {
        let source_text = source.to_string_lossy();
        // `--force`: git may remember a worktree there whose directory was removed by hand.
        let add = ["worktree", "add", "--force", "--detach", &source_text, commit];
        check("git", &[&["-c", GIT_TRUSTS_CHECKOUT][..], &add].concat())?;
    }
    let mut cargo = run::command("cargo", &BUILD);
    cargo.current_dir(&source).env("CARGO_TARGET_DIR", dir.join("build"));
    run::check_command(cargo)?;
    Ok(dir.join("build").join(RELEASE).join("ringway"))
}
