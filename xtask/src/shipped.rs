//! Builds the program that ships, optimised for the paths that requests take (profile-guided optimisation).
//!
//! A first build counts how often each branch is taken. [`peers::train`] puts load on it, and the second build uses the
//! counts: it places the code of a request together, and inlines what requests call. `cargo build --release` makes
//! the same program without the counts. Its requests cost up to a fifth more.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::profiles::SHIPPED;
use crate::run::{self, target_dir};
use crate::{peers, tools};

/// Separates the flags in `CARGO_ENCODED_RUSTFLAGS`.
const FLAG_SEPARATOR: &str = "\x1f";

/// Cargo's arguments for the build without a profile.
const PLAIN_BUILD: [&str; 8] =
    ["rustc", "--profile", SHIPPED, "--locked", "--package", "ringway", "--bin", "ringway"];
/// Switches off the inlining that follows the counters. LLVM has separate thresholds for the inlining before them.
const NO_LATE_INLINING: [&str; 1] = ["-Cllvm-args=-inline-threshold=0 -inlinehint-threshold=0"];
/// The crates that serve or send requests. Only they and their dependencies need counts.
const COUNTED: [&str; 4] = ["ringway-kv", "ringway-load", "ringway-proxy", "ringway-redis"];
/// C code that the static program needs for name lookups. The linker is `cc`, which compiles it.
const RESOLVER: &str = "packaging/static/resolver.c";

/// `cargo xtask dist`: builds the program, and prints its path.
///
/// *Cost*: half an hour of CPU time or more, and the tools once.
pub(crate) fn run() -> Result<()> {
    println!("{}", build()?.display());
    Ok(())
}

/// Builds the program with a new profile, and returns its path, which is also that of `cargo build --profile dist`.
/// Without rustup there is no profile, and a note says so.
///
/// # Errors
/// A build fails, or the first one does not serve the load.
pub(crate) fn build() -> Result<PathBuf> {
    let merger = match tools::llvm_profdata(&host()?) {
        Ok(merger) => merger,
        Err(error) => {
            println!(
                "note: requests will cost up to a fifth more, because the compiler gets no profile: {error:#}"
            );
            run::check("cargo", &PLAIN_BUILD)?;
            return Ok(program());
        }
    };
    write_profile(&merger)?;
    use_profile()
}

/// [`build`] for a release. The program contains the C library, so it needs only a Linux kernel.
///
/// # Errors
/// As [`build`], and if there can be no profile.
pub(crate) fn build_static() -> Result<PathBuf> {
    // Rejects an old glibc before the long builds.
    run::check("cc", &["-fsyntax-only", RESOLVER])?;
    write_profile(&tools::llvm_profdata(&host()?)?)?;
    compile(Stage::Static, &profile())
}

fn write_profile(merger: &Path) -> Result<()> {
    let counts = dir().join("counts");
    remove(&counts)?;
    fs::create_dir_all(&counts).with_context(|| counts.display().to_string())?;
    // Cargo does not notice that the profile has changed.
    remove(&dir().join(host()?))?;
    let counting = compile(Stage::Counting, &counts)?;
    peers::train(&counting).context("putting load on the build that counts")?;
    merge(merger, &counts, &profile())
}

fn remove(dir: &Path) -> Result<()> {
    if dir.exists() { fs::remove_dir_all(dir).with_context(|| dir.display().to_string()) } else { Ok(()) }
}

/// [`build`] with the profile of the last build, if there is one. New code is then not optimised for its load.
///
/// # Errors
/// As [`build`].
pub(crate) fn rebuild() -> Result<PathBuf> {
    if profile().exists() { use_profile() } else { build() }
}

fn dir() -> PathBuf {
    target_dir().join("shipped")
}

fn program() -> PathBuf {
    target_dir().join(SHIPPED).join("ringway")
}

fn profile() -> PathBuf {
    dir().join("profile")
}

fn use_profile() -> Result<PathBuf> {
    let (built, program) = (compile(Stage::Final, &profile())?, program());
    fs::create_dir_all(target_dir().join(SHIPPED))?;
    // Cargo's own file may have a second name, under which it must not change.
    if program.exists() {
        fs::remove_file(&program)?;
    }
    fs::copy(&built, &program).with_context(|| program.display().to_string())?;
    Ok(program)
}

/// The first build, or a form of the second.
#[derive(Clone, Copy)]
enum Stage {
    Counting,
    Final,
    /// Differs from `Final` only in the last crate, so both share all others.
    Static,
}

/// Compiles the program. `path` is the directory for the counts, or the profile.
fn compile(stage: Stage, path: &Path) -> Result<PathBuf> {
    let resolver = format!("-Clink-arg={RESOLVER}");
    let (option, for_all, for_link): (_, &[&str], &[&str]) = match stage {
        // The counts fit only if both builds are equal until the compiler adds the counters. Later steps can be skipped.
        Stage::Counting => ("profile-generate", &NO_LATE_INLINING, &["--", "-Copt-level=0"]),
        Stage::Final => ("profile-use", &[], &["--", "-Copt-level=3"]),
        Stage::Static => {
            ("profile-use", &[], &["--", "-Copt-level=3", "-Ctarget-feature=+crt-static", &resolver])
        }
    };
    let (dir, host) = (dir(), host()?);
    // With a target, the option does not apply to build scripts and macros, which both builds share.
    let places = ["--target", &host, "--target-dir", &dir.to_string_lossy()];
    let mut command = run::command("cargo", &[&PLAIN_BUILD[..], &places].concat());
    let level = if matches!(stage, Stage::Counting) { "0" } else { "'s'" };
    for package in uncounted()? {
        command.arg(format!("--config=profile.{SHIPPED}.package.{package}.opt-level={level}"));
    }
    command.args(for_link);
    if matches!(stage, Stage::Counting) {
        // C code gets no counters.
        command.env("CFLAGS", format!("{} -O0", std::env::var("CFLAGS").unwrap_or_default()));
    }
    let inherited = std::env::var("CARGO_ENCODED_RUSTFLAGS").or_else(|_| {
        std::env::var("RUSTFLAGS")
            .map(|flags| flags.split_whitespace().collect::<Vec<_>>().join(FLAG_SEPARATOR))
    });
    let option = format!("-C{option}={}", path.display());
    let flags = inherited.into_iter().filter(|flags| !flags.is_empty()).chain([option]);
    let flags = flags.chain(for_all.iter().map(ToString::to_string));
    command.env("CARGO_ENCODED_RUSTFLAGS", flags.collect::<Vec<_>>().join(FLAG_SEPARATOR));
    run::check_command(command)?;
    Ok(dir.join(host).join(SHIPPED).join("ringway"))
}

/// The crates that may differ between the two builds. A dependency of [`COUNTED`] must not: its settings change the names
/// of functions in all crates above it, and counts are found by these names.
fn uncounted() -> Result<Vec<String>> {
    let tree = |roots: &[&str], edges| -> Result<BTreeSet<String>> {
        let mut words = vec!["tree", "--locked", "--prefix=none", "--edges", edges];
        words.extend(roots.iter().flat_map(|root| ["--package", root]));
        let text = run::capture("cargo", &words)?;
        Ok(text.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect())
    };
    let counted = tree(&COUNTED, "normal,build")?;
    let all = tree(&["ringway"], "normal,no-proc-macro")?;
    // Requests run the allocator, although their crates do not name it.
    Ok(all.difference(&counted).filter(|name| !name.contains("mimalloc")).cloned().collect())
}

/// Merges the counts of all processes. Fails if no process has left any.
fn merge(merger: &Path, counts: &Path, profile: &Path) -> Result<()> {
    let files =
        fs::read_dir(counts)?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>()?;
    let texts: Vec<_> = files
        .iter()
        .filter(|file| file.extension() == Some(OsStr::new("profraw")))
        .map(|file| file.to_string_lossy())
        .collect();
    let mut words = vec!["merge", "--output"];
    let output = profile.to_string_lossy();
    words.push(&output);
    words.extend(texts.iter().map(AsRef::as_ref));
    run::check(&merger.to_string_lossy(), &words)
}

/// The platform for which the compiler compiles unless told otherwise, such as `x86_64-unknown-linux-gnu`.
fn host() -> Result<String> {
    compiler_fact("host")
}

/// The value of a line of `rustc -vV`.
pub(crate) fn compiler_fact(name: &str) -> Result<String> {
    let facts = run::capture("rustc", &["-vV"])?;
    let value = facts.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    value.map(str::to_owned).with_context(|| format!("rustc -vV names no {name}"))
}
