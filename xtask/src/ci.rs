//! The checks of continuous integration. Every step runs, even after one has failed, so that one run shows every
//! problem.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::instructions;
use crate::msrv;
use crate::run::{self, check};
use crate::sim;
use crate::test::{self, Tally, Tier};
use crate::tidy;
use crate::tools;

/// `cargo xtask ci`.
///
/// Always prints the result lines of the tests and their total last, also after a failure.
pub(crate) fn run() -> Result<ExitCode> {
    let mut tally = Tally::default();
    let mut report = Report::default();
    // Formatting takes seconds, and is wrong most often.
    report.step("tidy", tidy::run);
    report.step("python", python);
    report.step("test", || test::run_tier(Tier::Quick, &mut tally));
    std::thread::scope(|scope| {
        // Many slow tests wait for timers, and some crates keep only one core busy.
        scope.spawn(|| {
            instructions::build_in_idle_time();
            msrv::check_in_idle_time();
        });
        report.step("slow tests", || test::run_tier(Tier::Slow, &mut tally));
        report.step("sweep", || sim::sweep(&[]));
        report.step("clippy", clippy);
        report.step("rustdoc", rustdoc);
    });
    report.step("msrv", msrv::run);
    report.step("instructions", instructions::check_examples);
    report.print();
    tally.print();
    let all_passed = report.steps.iter().all(|(_, _, error)| error.is_none());
    Ok(if all_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Lints the Python of the examples and of the long runs with stores, and checks the examples' types.
fn python() -> Result<()> {
    tools::install_missing(&[tools::GIT])?;
    tools::install_missing(&tools::PYTHON_LINTERS)?;
    let list = ["-c", tools::GIT_TRUSTS_CHECKOUT, "ls-files", "--cached", "--others", "--exclude-standard"];
    let listing = run::capture("git", &[&list[..], &["examples/*.py", "examples/*/run"]].concat())?;
    let files: Vec<&str> = listing.lines().collect();
    // E402 forbids imports after code, and a script extends `sys.path` before it imports the shared module.
    let flake8 = ["-m", "flake8", "--max-line-length=120", "--per-file-ignores=examples/*/run:E402"];
    check(tools::SYSTEM_PYTHON, &[&flake8[..], &files[..], &["tests/clients/store_moves"]].concat())?;
    // One file at a time, because mypy refuses several scripts with the same name.
    for file in files {
        let mut mypy = run::command(tools::SYSTEM_PYTHON, &["-m", "mypy", "--strict", file]);
        let (folder, _) = file.rsplit_once('/').unwrap_or_default();
        mypy.env("MYPYPATH", format!("examples:{folder}"));
        mypy.env("MYPY_CACHE_DIR", run::target_dir().join("tools/mypy"));
        run::check_command(mypy)?;
    }
    Ok(())
}

fn clippy() -> Result<()> {
    tools::rust_component("clippy")?;
    check("cargo", &["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"])
}

fn rustdoc() -> Result<()> {
    let fixed = ["doc", "--workspace", "--no-deps", "--document-private-items", "--locked"];
    // With the examples, the dependencies have the same features as for clippy, so cargo reuses them.
    let targets = ["--lib", "--bin", "xtask", "--examples"];
    let mut command = run::command("cargo", &[&fixed[..], &targets[..]].concat());
    command.env("RUSTDOCFLAGS", "-D warnings");
    run::check_command(command)
}

#[derive(Default)]
struct Report {
    steps: Vec<(&'static str, Duration, Option<String>)>,
}

impl Report {
    #[expect(clippy::disallowed_methods, reason = "tells a person how long a step took")]
    fn step(&mut self, name: &'static str, step: impl FnOnce() -> Result<()>) {
        println!("\n== {name}");
        let started = Instant::now();
        let error = step().err().map(|error| format!("{error:#}"));
        if let Some(error) = &error {
            println!("{name} failed: {error}");
        }
        self.steps.push((name, started.elapsed(), error));
    }

    fn print(&self) {
        println!("\n== summary");
        for (name, took, error) in &self.steps {
            let verdict = if error.is_some() { "FAILED" } else { "ok" };
            println!("{name:<12} {verdict:<7} {:>5} s", took.as_secs());
            if let Some(error) = error {
                println!("    {error}");
            }
        }
    }
}
