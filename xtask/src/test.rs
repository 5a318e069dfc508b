//! Running the tests and counting them.

use std::collections::BTreeSet;
use std::fs;
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, bail};

use crate::base_system;
use crate::ignored_tests::{self, IgnoredTests};
use crate::run;
use crate::slow_tests::{self, SlowTests};
use crate::tools;

/// The test binary that holds all end-to-end tests.
pub(crate) const END_TO_END: &str = "end_to_end";

/// Arguments of cargo that select the whole workspace. A single package enables fewer features of shared dependencies, and
/// cargo would then compile them again.
const WORKSPACE: [&str; 2] = ["--workspace", "--locked"];

/// The examples are left out: clippy checks them, and the test that runs an example builds it.
const TARGETS: [&str; 3] = ["--lib", "--bins", "--tests"];

/// The tests that keep a core busy, as a filter of nextest. They run first and alone. The others have real sockets, timers
/// and processes, and would be starved beside them.
const CPU_BOUND: &str = "(package(/^ringway-(codec|config|control|gossip|linearizability|reason|redis-core|resp|choice|sim|table|topology)$/) \
                         - binary(rings)) + binary_id(ringway-proxy::sim) + (binary(end_to_end) & test(/^sim::/))";

/// Number of other tests that run at a time for each core. They mostly wait.
const WAITING_TESTS_PER_CORE: usize = 2;

/// The profile of nextest that selects the tests of a tier.
pub(crate) const PROFILE: &str = "selected";

/// Each test belongs to one tier.
#[derive(Clone, Copy)]
pub(crate) enum Tier {
    /// All tests but the slow ones, and the examples in the API's documentation.
    Quick,
    /// The tests that [`slow_tests::FILE`] lists.
    Slow,
}

/// `cargo xtask test [--all | NAME]`.
///
/// Always prints the result lines of the tests and their total last, also after a failure.
pub(crate) fn run(args: &[&str]) -> Result<ExitCode> {
    let mut tally = Tally::default();
    let outcomes = match args {
        [] => vec![run_tier(Tier::Quick, &mut tally)],
        ["--all"] => vec![run_tier(Tier::Quick, &mut tally), run_tier(Tier::Slow, &mut tally)],
        [name] if is_part_of_a_name(name) => vec![run_named(name, &mut tally)],
        _ => bail!("`cargo xtask test` takes `--all`, or a part of a test's name such as `redis::caches`"),
    };
    let errors = Vec::from_iter(outcomes.into_iter().filter_map(Result::err));
    for error in &errors {
        println!("\ntest failed: {error:#}");
    }
    tally.print();
    Ok(if errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn is_part_of_a_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == ':')
}

/// Builds and runs the tests of a tier.
pub(crate) fn run_tier(tier: Tier, tally: &mut Tally) -> Result<()> {
    build(match tier {
        Tier::Quick => tools::quick_test_tools,
        Tier::Slow => tools::test_tools,
    })?;
    let ignored = IgnoredTests::read(&[&WORKSPACE[..], &TARGETS].concat())?;
    let slow = SlowTests::read()?;
    let slow_count = slow.count(&list("all()", &ignored)?)?;
    match tier {
        Tier::Quick => {
            tally.left_out = slow_count;
            let outcome = run_nextest(&format!("not ({})", slow.filter()), &ignored, tally);
            let doc_tests = [&["test", "--doc", "--no-fail-fast"][..], &WORKSPACE].concat();
            outcome.and(run::watch("cargo", &doc_tests, |line| tally.add_line(line)))
        }
        Tier::Slow => {
            tally.left_out = 0;
            run_nextest(&slow.filter(), &ignored, tally)
        }
    }
}

/// Builds and runs the tests of both tiers whose name contains `part`.
fn run_named(part: &str, tally: &mut Tally) -> Result<()> {
    build(tools::quick_test_tools)?;
    let ignored = IgnoredTests::read(&[&WORKSPACE[..], &TARGETS].concat())?;
    let selection = format!("test(~{part})");
    if !list(&format!("{selection} & ({})", SlowTests::read()?.filter()), &ignored)?.is_empty() {
        tools::test_tools()?;
    }
    run_nextest(&selection, &ignored, tally)
}

/// Compiles the tests, and installs their tools meanwhile.
fn build(install_tools: fn() -> Result<()>) -> Result<()> {
    std::thread::scope(|scope| {
        let built =
            scope.spawn(|| run::check("cargo", &[&["test", "--no-run"][..], &WORKSPACE, &TARGETS].concat()));
        let installed = install_tools().and_then(|()| tools::nextest());
        installed.and(built.join().unwrap_or_else(|_| Err(anyhow!("xtask panicked"))))
    })
}

/// The tests that a filter selects, as lines of `BINARY NAME`.
fn list(selection: &str, ignored: &IgnoredTests) -> Result<String> {
    let config = write_config(selection, ignored)?;
    let format = ["--message-format=oneline", "--color=never"];
    run::capture("cargo", &[&nextest("list", &config)[..], &format].concat())
}

/// Runs the tests that a filter selects. Fails if it selects none.
fn run_nextest(selection: &str, ignored: &IgnoredTests, tally: &mut Tally) -> Result<()> {
    let config = write_config(selection, ignored)?;
    let passed_before = tally.passed;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let groups =
        [(CPU_BOUND.to_owned(), cores), (format!("not ({CPU_BOUND})"), cores * WAITING_TESTS_PER_CORE)];
    let [cpu_bound, others] = groups.map(|(filter, threads)| {
        let options = ["-E", &filter, "-j", &threads.to_string(), "--no-tests=pass"];
        run::watch("cargo", &[&nextest("run", &config)[..], &options].concat(), |line| tally.add_line(line))
    });
    cpu_bound.and(others).context(
        "if a failed test has not found a program, give it `#[ignore = \"needs PROGRAM\"]` (CONTRIBUTING.md)",
    )?;
    if tally.passed == passed_before {
        bail!("no test has such a name, or only `cargo xtask long` runs it");
    }
    Ok(())
}

/// The arguments of cargo for a command of nextest. `config` comes from [`write_config`].
fn nextest<'a>(command: &'a str, config: &'a str) -> Vec<&'a str> {
    let own = ["nextest", command, "--profile", PROFILE, "--tool-config-file", config, "--run-ignored=all"];
    [&own[..], &WORKSPACE, &TARGETS].concat()
}

/// Writes [`PROFILE`]: it selects tests, and lets only those with `#[ignore]` find more than the [`base_system`]. Returns the
/// value for `--tool-config-file`.
fn write_config(selection: &str, ignored: &IgnoredTests) -> Result<String> {
    let left_out = ignored_tests::filter(&ignored.left_out);
    let with_tools = ignored_tests::filter(&ignored.with_tools);
    let path = format!("PATH={}", base_system::path()?.display());
    // On the command line, the filters would fill the screen. nextest ignores them in the default profile of such a file.
    let config = format!(
        "[profile.{PROFILE}]\n\
         default-filter = '({selection}) - {left_out}'\n\
         [scripts.wrapper.'@tool:xtask:base-system']\n\
         command = ['env', {path:?}]\n\
         [[profile.{PROFILE}.scripts]]\n\
         filter = 'not {with_tools}'\n\
         run-wrapper = '@tool:xtask:base-system'\n"
    );
    let file = run::target_dir().join("selected-tests.toml");
    fs::write(&file, config).with_context(|| format!("writing {}", file.display()))?;
    Ok(format!("xtask:{}", file.display()))
}

/// Lets the test that compares docs/reference/metrics.md with running processes write the page.
pub(crate) fn write_metrics_page() -> Result<()> {
    const TEST_OF_PAGE: &str = "metrics::metrics_page_describes_every_scraped_metric";
    let mut command = run::command(
        "cargo",
        &[&["test"][..], &WORKSPACE, &["--test", END_TO_END, "--", TEST_OF_PAGE]].concat(),
    );
    command.env("RINGWAY_WRITE_METRICS_PAGE", "1");
    run::watch_command(command, |_| ())
}

/// Writes config/reference-*.yaml and the pages of the settings and the commands, by the tests that otherwise compare them.
pub(crate) fn write_configuration_reference() -> Result<()> {
    const TEST: &str = "generated_reference_is_up_to_date";
    let mut command = run::command("cargo", &[&["test"][..], &WORKSPACE, &["--lib", TEST]].concat());
    command.env("RINGWAY_REGENERATE", "1");
    run::check_command(command)
}

/// The result lines of the test binaries, and their totals.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    lines: Vec<String>,
    /// The lines that name a failed test. nextest prints each twice.
    failures: BTreeSet<String>,
    passed: u64,
    failed: u64,
    /// Number of slow tests that have not run.
    left_out: usize,
}

impl Tally {
    /// Counts a line if it closes a run: `test result: ok. 5 passed; 0 failed; …` of cargo, or
    /// `Summary [0.2s] 6 tests run: 5 passed (1 slow), 1 timed out, …` of nextest.
    pub(crate) fn add_line(&mut self, line: &str) {
        if names_failed_test(line) {
            self.failures.insert(line.to_owned());
        }
        // nextest indents the output of a failed test, which has a `test result` of its own.
        if !line.starts_with("test result: ") && !line.trim_start().starts_with("Summary [") {
            return;
        }
        self.lines.push(line.to_owned());
        let words: Vec<&str> = line.split([' ', ',', ';']).collect();
        let count_of = |what: &str| {
            words
                .windows(2)
                .filter(|pair| pair[1] == what)
                .flat_map(|pair| pair[0].parse::<u64>())
                .sum::<u64>()
        };
        self.passed += count_of("passed");
        self.failed += count_of("failed") + count_of("timed") + count_of("exec");
    }

    /// Number of tests that passed. It is 0 when a filter matched none, which cargo calls a success.
    pub(crate) fn passed(&self) -> u64 {
        self.passed
    }

    /// Prints the failed tests, the result lines, then the total.
    pub(crate) fn print(&self) {
        println!();
        for line in self.failures.iter().chain(&self.lines) {
            println!("{line}");
        }
        if self.left_out > 0 {
            let (count, file) = (self.left_out, slow_tests::FILE);
            println!("{count} slow tests ({file}) are left to CI; `cargo xtask test --all` runs them, too");
        }
        println!("{} passed, {} failed", self.passed, self.failed);
    }
}

/// Whether a line is like `FAIL [0.5s] NAME` of nextest, or `test NAME ... FAILED` of cargo.
fn names_failed_test(line: &str) -> bool {
    let status = line.trim_start().split_once(" [").map_or("", |(status, _)| status);
    ["FAIL", "TIMEOUT", "SIG"].iter().any(|word| status.starts_with(word))
        || (line.starts_with("test ") && line.ends_with("... FAILED"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failed_test_is_named_once() {
        let failed =
            ["   FAIL [ 0.5s] (1/9) a b", " SIGABRT [ 1s] a c", " TIMEOUT [600s] a d", "test e ... FAILED"];
        let others = ["   PASS [ 0.5s] (2/9) a f", "   SLOW [> 60s] a d", "    test b ... FAILED"];
        let mut tally = Tally::default();
        for line in failed.iter().chain(&others).chain(&failed) {
            tally.add_line(line);
        }
        assert_eq!(Vec::from_iter(tally.failures), failed);
    }

    #[test]
    fn test_result_lines_are_collected_and_summed() {
        let mut tally = Tally::default();
        tally.add_line("running 2 tests");
        tally.add_line("test a::b ... ok");
        tally.add_line(
            "test result: ok. 12 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.03s",
        );
        tally.add_line(
            "test result: FAILED. 3 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out; finished in 1.20s",
        );
        tally.add_line("    test result: FAILED. 0 passed; 1 failed; 0 ignored");
        tally.add_line(
            "     Summary [  1.500s] 7 tests run: 5 passed (1 slow), 1 failed, 1 timed out, 9 skipped",
        );
        assert_eq!((tally.passed, tally.failed, tally.lines.len()), (20, 4, 3));
    }
}
