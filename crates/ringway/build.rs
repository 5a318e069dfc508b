//! Sets `RINGWAY_VERSION`, the text of `ringway --version`, and chooses the order of the program's code.

use std::path::Path;
use std::process::Command;

/// The commit, for builds outside a git checkout, such as those of packages from an archive.
const COMMIT_VARIABLE: &str = "RINGWAY_COMMIT";
/// The path of this crate in its repository, as git prints it.
const PATH_IN_REPOSITORY: &str = "crates/ringway/";
/// The linker script that keeps the request path together.
const LINKER_SCRIPT: &str = "request-path.ld";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed={COMMIT_VARIABLE}");
    let commit = Some(variable(COMMIT_VARIABLE)).filter(|commit| !commit.is_empty());
    // Debug builds do not ask git, because every commit would then compile this crate and its tests again. PROFILE is
    // "release" for every profile that inherits from it.
    let commit =
        commit.or_else(|| if variable("PROFILE") == "release" { commit_of_checkout() } else { None });
    let commit = commit.map_or_else(String::new, |commit| format!(" ({commit})"));
    println!("cargo::rustc-env=RINGWAY_VERSION={}{commit}", variable("CARGO_PKG_VERSION"));

    println!("cargo::rerun-if-changed={LINKER_SCRIPT}");
    let script = format!("-T{}/{LINKER_SCRIPT}", variable("CARGO_MANIFEST_DIR"));
    if variable("PROFILE") == "release" && linker_accepts(&script) {
        println!("cargo::rustc-link-arg-bins={script}");
    }
}

/// Whether an empty program links with this argument, and runs. GNU ld and lld take a script that extends their own,
/// and gold does not.
fn linker_accepts(argument: &str) -> bool {
    let [source, program] = ["probe.rs", "probe"].map(|name| Path::new(&variable("OUT_DIR")).join(name));
    let mut compile = Command::new(variable("RUSTC"));
    compile.arg(&source).arg("-o").arg(&program).args(["--target", &variable("TARGET")]);
    compile.args(std::env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    compile.args(variable("CARGO_ENCODED_RUSTFLAGS").split('\x1f').filter(|flag| !flag.is_empty()));
    compile.arg(format!("-Clink-arg={argument}"));
    let succeeds = |mut command: Command| command.output().is_ok_and(|output| output.status.success());
    std::fs::write(source, "fn main() {}").is_ok() && succeeds(compile) && succeeds(Command::new(program))
}

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

/// The commit of the checkout that contains this crate. `None` without git, and for a copy of the sources inside
/// another repository.
fn commit_of_checkout() -> Option<String> {
    if git(&["rev-parse", "--show-prefix"])? != PATH_IN_REPOSITORY {
        return None;
    }
    // Git appends a line to this file whenever another commit is checked out or made.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(&log).exists() {
        println!("cargo::rerun-if-changed={log}");
    }
    git(&["rev-parse", "--short=9", "HEAD"])
}

/// What git prints, without the line feed. `None` if git fails.
fn git(args: &[&str]) -> Option<String> {
    // The checkout may belong to another user than the one who builds, for example in a container.
    let output = Command::new("git").args(["-c", "safe.directory=*"]).args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}
