//! Current versions of programs, from Debian's suites `sid` and `experimental`. Private package lists leave the system
//! unchanged.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::proxies::libraries;
use crate::run;

/// The suite for a package. A package that `experimental` lacks comes from `sid`.
#[derive(Clone, Copy)]
pub(crate) enum Suite {
    Sid,
    Experimental,
}

/// Unpacks a package of `sid` below `target`, unless it is there. Returns the directory.
pub(crate) fn unpack(package: &str) -> Result<PathBuf> {
    unpack_once(package, |apt| apt.download(Suite::Sid, &[package]))
}

/// Unpacks a server with its libraries below `target`, unless it is there. Returns the words that start it. They begin
/// with the package's own dynamic loader, because the server needs a newer C library than the system has.
pub(crate) fn server(package: &str, suite: Suite) -> Result<Vec<String>> {
    let dir = unpack_once(package, |apt| {
        apt.download(suite, &[package])?;
        let libraries = apt.all_libraries(suite, package)?;
        apt.download(Suite::Sid, &libraries.iter().map(String::as_str).collect::<Vec<_>>())
    })?;
    let library_dir = dir.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let is_loader = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ld-linux"))
    };
    let loader = files(&library_dir)?.into_iter().find(is_loader);
    let loader = loader.with_context(|| format!("{} has no dynamic loader", library_dir.display()))?;
    let text = |path: &Path| path.to_string_lossy().into_owned();
    Ok(vec![
        text(&loader),
        "--library-path".to_owned(),
        text(&library_dir),
        text(&dir.join("usr/sbin").join(package)),
    ])
}

/// Unpacks all that `download` fetches into one directory, which exists only when it is complete.
fn unpack_once(name: &str, download: impl FnOnce(&Apt) -> Result<()>) -> Result<PathBuf> {
    let dir = run::target_dir().join("tools/sid");
    let unpacked = dir.join(name);
    if unpacked.exists() {
        return Ok(unpacked);
    }
    let apt = Apt::update(dir.join("download"))?;
    download(&apt)?;
    let partial = apt.dir.join("unpacked");
    for file in files(&apt.dir)? {
        if file.extension().is_some_and(|extension| extension == "deb") {
            run::check("dpkg-deb", &["-x", &file.to_string_lossy(), &partial.to_string_lossy()])?;
        }
    }
    fs::rename(&partial, &unpacked).with_context(|| format!("apt-get downloaded no package for {name}"))?;
    fs::remove_dir_all(&apt.dir)?;
    Ok(unpacked)
}

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

/// apt with sources, package lists and downloads in a directory of its own.
struct Apt {
    dir: PathBuf,
}

impl Apt {
    /// Empties the directory, and fetches the package lists.
    fn update(dir: PathBuf) -> Result<Self> {
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        for folder in ["lists/partial", "cache", "no-sources"] {
            fs::create_dir_all(dir.join(folder))?;
        }
        let mirror = mirror()?;
        fs::write(
            dir.join("sources.list"),
            format!("deb {mirror} sid main\ndeb {mirror} experimental main\n"),
        )?;
        fs::write(dir.join("status"), "")?;
        let apt = Self { dir };
        let mut update = run::command("apt-get", &["update"]);
        update.args(apt.settings());
        run::check_command(update)?;
        Ok(apt)
    }

    fn download(&self, suite: Suite, packages: &[&str]) -> Result<()> {
        let mut download = run::command("apt-get", &["download", suite.option()]);
        download.args(self.settings()).args(packages).current_dir(&self.dir);
        run::check_command(download)
    }

    /// The packages with the libraries that a package loads, directly or through other libraries.
    fn all_libraries(&self, suite: Suite, package: &str) -> Result<BTreeSet<String>> {
        let mut found = BTreeSet::new();
        let mut open = self.direct_libraries(suite, package)?;
        while let Some(library) = open.pop() {
            if found.insert(library.clone()) {
                open.extend(self.direct_libraries(Suite::Sid, &library)?);
            }
        }
        Ok(found)
    }

    fn direct_libraries(&self, suite: Suite, package: &str) -> Result<Vec<String>> {
        let settings = self.settings();
        let mut words = vec!["depends", "--important", suite.option(), package];
        words.extend(settings.iter().map(String::as_str));
        let depends = run::capture("apt-cache", &words)?;
        Ok(libraries(&depends).into_iter().map(str::to_owned).collect())
    }

    fn settings(&self) -> [String; 5] {
        let settings = [
            ("Dir::Etc::SourceList", "sources.list"),
            ("Dir::Etc::SourceParts", "no-sources"),
            ("Dir::State::Lists", "lists"),
            ("Dir::State::Status", "status"),
            ("Dir::Cache", "cache"),
        ];
        settings.map(|(setting, path)| format!("-o{setting}={}", self.dir.join(path).display()))
    }
}

impl Suite {
    /// The option by which apt prefers this suite.
    fn option(self) -> &'static str {
        match self {
            Self::Sid => "--target-release=sid",
            Self::Experimental => "--target-release=experimental",
        }
    }
}

/// The Debian mirror that this machine uses.
fn mirror() -> Result<String> {
    let query = ["indextargets", "--format", "$(REPO_URI)", "Created-By: Packages", "Label: Debian"];
    let mirrors = run::capture("apt-get", &query)?;
    let mirror = mirrors.lines().next().context("this run needs Debian, after `apt-get update`")?;
    Ok(mirror.to_owned())
}
