//! The packages from crates.io that the program contains, and their licences.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::run;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    pub(crate) version: String,
    /// An SPDX expression.
    pub(crate) licence: String,
}

pub(crate) fn crates() -> Result<BTreeSet<Dependency>> {
    let format = ["--prefix", "none", "--format", "{p}|{l}", "--color", "never"];
    let tree = ["tree", "--locked", "--package", "ringway", "--edges", "normal"];
    Ok(crates_in(&run::capture("cargo", &[&tree[..], &format].concat())?))
}

/// The licences of all [`crates`]. Most of these licences demand that their text comes with the program.
pub(crate) fn licences() -> Result<String> {
    let (crates, sources) = (crates()?, source_directories()?);
    let mut text = String::new();
    for Dependency { name, version, licence } in crates {
        let package = format!("{name}-{version}");
        write!(text, "==== {package}: {licence}\n\n")?;
        let source = sources.iter().map(|registry| registry.join(&package)).find(|source| source.exists());
        let source = source.with_context(|| format!("cargo has no source of {package}"))?;
        // The C library inside a `-sys` crate has licences of its own.
        for file in licence_files(&source, name.ends_with("-sys"))? {
            let content = fs::read(&file).with_context(|| file.display().to_string())?;
            write!(text, "{}\n\n", String::from_utf8_lossy(&content).trim_end())?;
        }
    }
    Ok(text)
}

/// Reads the output of `cargo tree`.
fn crates_in(tree: &str) -> BTreeSet<Dependency> {
    let crates = tree.lines().filter_map(|line| {
        let (package, licence) = line.split_once('|')?;
        // Packages of the workspace have a path after the version.
        let (name, version) = package.split_once(" v").filter(|(_, version)| !version.contains("(/"))?;
        // Old manifests write a slash for OR.
        let choices: Vec<_> = licence.trim_end_matches(" (*)").split('/').map(str::trim).collect();
        Some(Dependency {
            name: name.to_owned(),
            version: version.split(' ').next()?.to_owned(),
            licence: choices.join(" OR "),
        })
    });
    crates.collect()
}

/// The directories in which cargo has unpacked the packages of each registry.
fn source_directories() -> Result<Vec<PathBuf>> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cargo")));
    let sources = home.context("neither CARGO_HOME nor HOME is set")?.join("registry/src");
    let entries = fs::read_dir(&sources).with_context(|| sources.display().to_string())?;
    Ok(entries.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?)
}

/// The files of a package that hold its licences. Some packages have none, and only name the licence.
fn licence_files(source: &Path, is_recursive: bool) -> Result<Vec<PathBuf>> {
    const NAMES: [&str; 5] = ["licen", "copying", "copyright", "notice", "unlicense"];
    let mut files = Vec::new();
    for entry in fs::read_dir(source).with_context(|| source.display().to_string())? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        if entry.file_type()?.is_file() && NAMES.iter().any(|known| name.starts_with(known)) {
            files.push(entry.path());
        } else if is_recursive && entry.file_type()?.is_dir() {
            files.extend(licence_files(&entry.path(), true)?);
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn licences_are_collected_for_dependencies_and_not_for_workspace_packages() {
        let tree = "ringway v0.2.0 (/src/ringway)|MIT\nfnv v1.0.7|MIT / ISC\nfnv v1.0.7|MIT / ISC (*)\n\
                    clap_derive v4.6.0 (proc-macro)|MIT\n";
        let found: Vec<_> = crates_in(tree).into_iter().map(|it| [it.name, it.version, it.licence]).collect();
        assert_eq!(found, [["clap_derive", "4.6.0", "MIT"], ["fnv", "1.0.7", "MIT OR ISC"]]);
    }
}
