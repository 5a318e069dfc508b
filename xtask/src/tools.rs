//! Installing what a step lacks: Debian packages for the system, cargo tools into `target/tools`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::run::{self, root, target_dir};
use crate::{browser, package, proxies, redis};

/// A program from crates.io, built once into `target/tools` and left there.
pub(crate) struct CargoTool {
    /// Package and program name.
    pub(crate) name: &'static str,
    /// The version is pinned, so that a new release of the tool changes no result.
    pub(crate) version: &'static str,
}

pub(crate) const CARGO_DENY: CargoTool = CargoTool { name: "cargo-deny", version: "0.20.2" };
pub(crate) const CARGO_FUZZ: CargoTool = CargoTool { name: "cargo-fuzz", version: "0.13.2" };
/// The newest version that the workspace's oldest Rust can build.
const CARGO_NEXTEST: CargoTool = CargoTool { name: "cargo-nextest", version: "0.9.128" };

/// A package of conda-forge.
pub(crate) const HELM: &str = "kubernetes-helm=4";

/// The machine's word list, which the end-to-end tests store and read back.
const WORDS: &str = "/usr/share/dict/words";

/// The modules that the tests use, as Python imports them.
const PYTHON_MODULES: &str = "import jsonschema, requests, yaml";

/// An option for `git -c`. In a container the checkout often belongs to another user than the one who builds, and
/// without this option git refuses to read it.
pub(crate) const GIT_TRUSTS_CHECKOUT: &str = "safe.directory=*";

/// Adds `clippy` or `rustfmt`, which minimal installations of Rust lack.
pub(crate) fn rust_component(name: &str) -> Result<()> {
    if run::succeeds(&format!("cargo-{}", name.trim_start_matches("rust")), &["--version"]) {
        return Ok(());
    }
    run::check("rustup", &["component", "add", name])
}

/// The program that merges the counts of profiles. It belongs to the compiler, because its format does.
pub(crate) fn llvm_profdata(host: &str) -> Result<PathBuf> {
    let toolchain = run::capture("rustc", &["--print", "sysroot"])?;
    let program = Path::new(toolchain.trim()).join("lib/rustlib").join(host).join("bin/llvm-profdata");
    if !program.exists() {
        run::check("rustup", &["component", "add", "llvm-tools"])?;
    }
    Ok(program)
}

/// A program, arguments with which it succeeds, and its Debian packages.
pub(crate) type Program = (&'static str, &'static [&'static str], &'static [&'static str]);

pub(crate) const GIT: Program = ("git", &["--version"], &["git"]);
/// Counts instructions.
pub(crate) const VALGRIND: Program = ("valgrind", &["--version"], &["valgrind"]);
pub(crate) const C_COMPILER: Program = ("cc", &["--version"], &["gcc", "libc6-dev"]);
pub(crate) const CCACHE: Program = ("ccache", &["--version"], &["ccache"]);
/// Starts a program with a wrong clock.
const FAKETIME: Program = ("faketime", &["--version"], &["faketime"]);

/// What the tests of cut networks need.
pub(crate) const NETWORK: [Program; 2] =
    [("ip", &["-Version"], &["iproute2"]), ("nft", &["--version"], &["nftables"])];
/// What breaks a machine by half.
pub(crate) const FAULTS: [Program; 4] = [NETWORK[0], NETWORK[1], C_COMPILER, FAKETIME];

/// The interpreter for which Debian's packages install their modules. A version manager may hide it on the path.
pub(crate) const SYSTEM_PYTHON: &str = "/usr/bin/python3";
/// A client and a server of gRPC.
pub(crate) const GRPCIO: Program = (SYSTEM_PYTHON, &["-c", "import grpc"], &["python3-grpcio"]);
/// Installs packages of Python.
pub(crate) const PIP: Program = ("python3", &["-m", "pip", "--version"], &["python3-pip"]);
/// An application server with a fixed number of workers.
pub(crate) const GUNICORN: Program = (SYSTEM_PYTHON, &["-c", "import gunicorn"], &["python3-gunicorn"]);
/// The linter and the type checker for the Python in examples/.
pub(crate) const PYTHON_LINTERS: [Program; 2] = [
    (SYSTEM_PYTHON, &["-m", "flake8", "--version"], &["python3-flake8"]),
    (SYSTEM_PYTHON, &["-m", "mypy", "--version"], &["python3-mypy"]),
];

/// What the tests call. `test_tools` installs further programs.
const TESTS: [Program; 18] = [
    GIT,
    C_COMPILER,
    CCACHE,
    FAKETIME,
    ("test", &["-e", WORDS], &["wamerican"]),
    ("curl", &["--version"], &["curl", "ca-certificates"]),
    ("openssl", &["version"], &["openssl"]),
    // The shells that `ringway completion` has a script for.
    ("bash", &["-c", "exit"], &["bash"]),
    ("fish", &["-c", "exit"], &["fish"]),
    ("zsh", &["-c", "exit"], &["zsh"]),
    // Without a page to check, mandoc reads standard input, which is empty.
    ("mandoc", &[], &["mandoc"]),
    ("kill", &["-l"], &["procps"]),
    // The package `dnsmasq` would start a server.
    ("sh", &["-c", "PATH=$PATH:/usr/sbin dnsmasq --version"], &["dnsmasq-base"]),
    // The libraries have the whole server; the package `zookeeperd` would start it.
    ("test", &["-e", "/usr/share/java/zookeeper.jar"], &["libzookeeper-java"]),
    ("java", &["--version"], &["default-jre-headless"]),
    // Servers that read a path in their own ways.
    ("test", &["-e", "/usr/share/nodejs/express"], &["node-express"]),
    ("/usr/bin/python3", &["-c", "import flask"], &["python3-flask"]),
    // Checks the Compose file in examples/. The package needs no container engine.
    ("docker-compose", &["--version"], &["docker-compose"]),
];

/// Installs the packages of the programs that are missing.
pub(crate) fn install_missing(programs: &[Program]) -> Result<()> {
    let missing = programs.iter().filter(|(program, args, _)| !run::succeeds(program, args));
    let packages: Vec<&str> = missing.flat_map(|(.., packages)| packages.iter().copied()).collect();
    if packages.is_empty() { Ok(()) } else { apt_install(&packages) }
}

/// Builds the tool unless `target/tools` has this version of it.
///
/// *Cost*: cargo-deny takes minutes the first time. The unoptimised build halves that, and still checks the few hundred
/// packages of the lock file in seconds.
pub(crate) fn cargo_tool(tool: &CargoTool) -> Result<()> {
    let tools = target_dir().join("tools");
    let stamp = tools.join(format!("{}-{}", tool.name, tool.version));
    if stamp.exists() {
        return Ok(());
    }
    let build = tools.join("build");
    let tools_arg = tools.to_string_lossy();
    let mut install = run::command(
        "cargo",
        &[
            "install",
            tool.name,
            "--version",
            tool.version,
            "--locked",
            "--force",
            "--profile",
            "dev",
            "--root",
            &tools_arg,
        ],
    );
    install.env("CARGO_TARGET_DIR", &build).env("CARGO_PROFILE_DEV_DEBUG", "0");
    // `cargo xtask` sets compiler flags for this workspace. They must not apply to the tool, which is another package.
    install.env_remove("RUSTFLAGS").env_remove("CARGO_ENCODED_RUSTFLAGS");
    run::check_command(install)?;
    // Removes hundreds of megabytes of intermediate products that nothing reads again.
    if let Err(error) = fs::remove_dir_all(&build) {
        println!("note: left {} behind: {error}", build.display());
    }
    fs::write(&stamp, "").with_context(|| format!("writing {}", stamp.display()))
}

/// Builds the test runner, unless the machine has one that `.config/nextest.toml` accepts.
pub(crate) fn nextest() -> Result<()> {
    if run::succeeds("cargo", &["nextest", "show-config", "version"]) {
        Ok(())
    } else {
        cargo_tool(&CARGO_NEXTEST)
    }
}

/// Installs a package of conda-forge, such as `redis-server=8`, and returns the path of one of its programs.
pub(crate) fn conda_program(package: &str, program: &str) -> Result<PathBuf> {
    let dir = run::target_dir().join("tools").join(package.replace('=', "-"));
    let program = dir.join("bin").join(program);
    if !program.exists() {
        let create =
            ["create", "--yes", "--prefix", &dir.to_string_lossy(), "--channel", "conda-forge", package];
        run::check("micromamba", &create).context("this run needs micromamba")?;
    }
    Ok(program)
}

/// Installs everything that the tests call. Only slow tests need the browser.
pub(crate) fn test_tools() -> Result<()> {
    quick_test_tools()?;
    browser::install()
}

/// Installs [`TESTS`], Python with [`PYTHON_MODULES`], promtool, etcd, Redis, the proxies whose hash rings ringway
/// can follow, and the programs that check `packaging/`.
pub(crate) fn quick_test_tools() -> Result<()> {
    install_missing(&TESTS)?;
    if working_python().is_none() {
        apt_install(&["python3", "python3-jsonschema", "python3-requests", "python3-yaml"])?;
    }
    python()?;
    unpacked("promtool", "prometheus")?;
    unpacked("prometheus", "prometheus")?;
    unpacked("etcd", "etcd-server")?;
    redis::install_server()?;
    package::install_checkers()?;
    proxies::install_ring_proxies()?;
    proxies::nginx_webdav()
}

/// The first interpreter that has [`PYTHON_MODULES`]. A version manager's `python3` may hide the system's interpreter,
/// for which Debian's package installs `requests`.
fn working_python() -> Option<&'static str> {
    ["python3", "/usr/bin/python3"].into_iter().find(|python| run::succeeds(python, &["-c", PYTHON_MODULES]))
}

/// Makes `python3` on the tools' path an interpreter that has [`PYTHON_MODULES`].
fn python() -> Result<()> {
    let python = working_python()
        .with_context(|| format!("no python3 can `{PYTHON_MODULES}`, even after installing them"))?;
    if python == "python3" {
        return Ok(());
    }
    let link = bin_dir()?.join("python3");
    // A script and not a link, because Python finds a virtual environment by the path of the link.
    fs::write(&link, format!("#!/bin/sh\nexec {python} \"$@\"\n"))?;
    run::check("chmod", &["+x", &link.to_string_lossy()])
}

/// Puts a program of a Debian package on the tools' path. The package is unpacked rather than installed: installing it
/// would start a server.
pub(crate) fn unpacked(program: &str, package: &str) -> Result<()> {
    if run::succeeds(program, &["--version"]) {
        return Ok(());
    }
    unpack_debian(package, &format!("usr/bin/{program}"))
        .with_context(|| format!("put {program} on the path by hand and try again"))?;
    if !run::succeeds(program, &["--version"]) {
        bail!("the unpacked {program} does not run");
    }
    Ok(())
}

/// Takes one program out of a Debian package, and puts it on the tools' path; nothing is installed or started.
pub(crate) fn unpack_debian(package: &str, program: &str) -> Result<()> {
    let dir = target_dir().join("tools/unpacking").join(package);
    fs::create_dir_all(&dir)?;
    let download = || {
        let mut command = run::command("apt-get", &["download", package]);
        command.current_dir(&dir);
        run::check_command(command)
    };
    if download().is_err() {
        privileged(&["apt-get", "update"])?;
        download()?;
    }
    let archive = fs::read_dir(&dir)?
        .filter_map(|entry| entry.ok().map(|entry| entry.path()))
        .find(|path| path.extension().is_some_and(|ext| ext == "deb"))
        .with_context(|| format!("apt-get downloaded no package for {package}"))?;
    let unpacked = dir.join("unpacked");
    run::check("dpkg-deb", &["-x", &archive.to_string_lossy(), &unpacked.to_string_lossy()])?;
    let name = Path::new(program).file_name().context("a program has a name")?;
    fs::copy(unpacked.join(program), bin_dir()?.join(name))
        .with_context(|| format!("the package {package} holds no {program}"))?;
    fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())
}

/// Installs Debian packages. Updates the package lists when the first attempt fails.
pub(crate) fn apt_install(packages: &[&str]) -> Result<()> {
    let install: Vec<&str> =
        ["apt-get", "install", "-y", "--no-install-recommends"].iter().chain(packages).copied().collect();
    if privileged(&install).is_err() {
        privileged(&["apt-get", "update"])?;
        privileged(&install)
            .with_context(|| format!("install these by hand and try again: {}", packages.join(" ")))?;
    }
    Ok(())
}

/// Runs a command as root, for other users through sudo.
pub(crate) fn privileged(words: &[&str]) -> Result<()> {
    let is_root = run::capture("id", &["-u"])?.trim() == "0";
    let words: Vec<&str> = if is_root { words.to_vec() } else { [&["sudo", "-n"], words].concat() };
    let (program, args) = words.split_first().context("an empty command")?;
    let mut command = run::command(program, args);
    command.env("DEBIAN_FRONTEND", "noninteractive");
    run::check_command(command)
}

/// The directory for programs that are not installed on the system. [`run::command`] looks there first.
pub(crate) fn bin_dir() -> Result<std::path::PathBuf> {
    let dir = target_dir().join("tools/bin");
    fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
    debug_assert!(root().is_absolute(), "the tools' path must not depend on the working directory");
    Ok(dir)
}
