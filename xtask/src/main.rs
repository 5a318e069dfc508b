//! The project's automation. Continuous integration and people run the same commands.
//!
//! [`ci`] runs every check. [`mod@test`] runs and counts the tests, and [`tidy`] checks what compilers do not. [`sim`]
//! runs the simulator, [`instructions`] counts what a request costs, and [`peers`] compares ringway with other proxies.
//! [`shipped`] builds the program for packages, and [`release`] packs it. [`long`] has the runs that take too long for
//! CI, and [`tools`] installs missing programs.
#![expect(clippy::print_stdout, reason = "a command line tool talks on stdout")]

mod audited_load;
mod base_system;
mod browser;
mod builds;
mod ci;
mod claim_burst;
mod cpu_limit;
mod debian_unstable;
mod dependencies;
mod failover;
mod half_broken;
mod ignored_tests;
mod instructions;
mod limited_cluster;
mod locked;
mod long;
mod loopback_cluster;
mod measured;
mod msrv;
mod overload;
mod package;
mod peers;
mod processes;
mod profiles;
mod proxies;
mod rebalance;
mod redis;
mod release;
mod routes;
mod run;
mod scale;
mod shipped;
mod sim;
mod slow_tests;
mod soak;
mod store_costs;
mod store_instructions;
mod table_changes;
mod test;
mod tidy;
mod tools;
mod upgrade;

use std::process::ExitCode;

const USAGE: &str = "\
cargo xtask COMMAND
  test              install the tests' tools, and run the quick tests; --all adds the slow ones
  test NAME         the same for the quick and slow tests whose name contains NAME
  ci                run every check of CI: tidy, python, all tests, sweep, clippy, rustdoc, msrv, instructions
  docs              write config/reference-*.yaml and the generated pages of docs/reference/
  dist              build the program that ships: target/dist/ringway
  deb               build the Debian package
  release           write all files of a release into target/artifacts: [--repository OWNER/NAME]
  tidy              check formatting, dependency direction, file sizes, links and leftovers
  msrv              check all targets and the fuzz targets with the oldest supported Rust
  sweep             simulate clusters with every kind of fault: [--seeds N]
  instructions      count a request's instructions and compare them with benches/instructions.txt;
                    --write records them there
  peers             compare our proxy with HAProxy, nginx, Envoy, Pingora, twemproxy and a bare forwarder:
                    [--rounds N] [--seconds S] [--only ROW,ROW] [--peers NAME,NAME] [--before FILE]
  long NAME         start a long run; without NAME, list them";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let outcome = match args.as_slice() {
        ["test", rest @ ..] => test::run(rest),
        ["ci"] => ci::run(),
        ["docs"] => test::write_configuration_reference()
            .and_then(|()| test::write_metrics_page())
            .map(|()| ExitCode::SUCCESS),
        ["dist"] => shipped::run().map(|()| ExitCode::SUCCESS),
        ["deb"] => package::deb().map(|()| ExitCode::SUCCESS),
        ["release", rest @ ..] => release::run(rest).map(|()| ExitCode::SUCCESS),
        ["tidy"] => tidy::run().map(|()| ExitCode::SUCCESS),
        ["msrv"] => msrv::run().map(|()| ExitCode::SUCCESS),
        ["sweep", rest @ ..] => sim::sweep(rest).map(|()| ExitCode::SUCCESS),
        ["instructions", rest @ ..] => instructions::run(rest).map(|()| ExitCode::SUCCESS),
        ["peers", rest @ ..] => peers::run(rest).map(|()| ExitCode::SUCCESS),
        ["long", rest @ ..] => long::run(rest).map(|()| ExitCode::SUCCESS),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(code) => code,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}
