//! Current versions of programs, from Debian's suite `sid`. Private package lists leave the system unchanged.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::run;

/// Unpacks a package below `target`, unless it is there. Returns the directory.
pub(crate) fn unpack(package: &str) -> Result<PathBuf> {
    let dir = run::target_dir().join("tools/sid");
    let unpacked = dir.join(package);
    if unpacked.exists() {
        return Ok(unpacked);
    }
    let download = dir.join("download");
    for folder in ["lists/partial", "cache", "no-sources"] {
        fs::create_dir_all(download.join(folder))?;
    }
    fs::write(download.join("sources.list"), format!("deb {} sid main\n", mirror()?))?;
    let settings = [
        ("Dir::Etc::SourceList", "sources.list"),
        ("Dir::Etc::SourceParts", "no-sources"),
        ("Dir::State::Lists", "lists"),
        ("Dir::Cache", "cache"),
    ];
    for action in [&["update"][..], &["download", package]] {
        let mut apt = run::command("apt-get", action);
        for (setting, path) in settings {
            apt.arg(format!("-o{setting}={}", download.join(path).display()));
        }
        apt.current_dir(&download);
        run::check_command(apt)?;
    }
    let mut files = fs::read_dir(&download)?.filter_map(|entry| Some(entry.ok()?.path()));
    let archive = files.find(|path| path.extension().is_some_and(|extension| extension == "deb"));
    let archive = archive.with_context(|| format!("apt-get downloaded no package for {package}"))?;
    run::check("dpkg-deb", &["-x", &archive.to_string_lossy(), &unpacked.to_string_lossy()])?;
    fs::remove_dir_all(&download)?;
    Ok(unpacked)
}

/// The Debian mirror that this machine uses.
fn mirror() -> Result<String> {
    let query = ["indextargets", "--format", "$(REPO_URI)", "Created-By: Packages", "Label: Debian"];
    let mirrors = run::capture("apt-get", &query)?;
    let mirror = mirrors.lines().next().context("this run needs Debian, after `apt-get update`")?;
    Ok(mirror.to_owned())
}
