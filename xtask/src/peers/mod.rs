//! Compares the cost of a request in ringway with its cost in other proxies, on one machine and in one run.
//!
//! [`install`] fetches and builds the programs. [`peer`] starts each proxy on a core of its own, in front of the same
//! [`backends`], and [`settings`] writes its configuration for a [`variant`]. [`row`] lists what is measured. [`measure`]
//! measures in rounds through [`load`], [`h2load`] and [`checks`]. [`ratios`] compares the results, and [`mod@report`] and
//! [`chart`] write the page. [`process`] runs the processes and reads what they have used, and [`stats`] has the arithmetic.
//!
//! [`training`] has the load for which the shipped program is optimised.
//!
//! Every process ends with the run, however the run ends. All files are below `target/peers`, except the page and its chart.

mod backends;
mod chart;
mod checks;
mod h2load;
mod install;
mod load;
mod measure;
mod peer;
mod process;
mod ratios;
mod report;
mod row;
mod settings;
pub(crate) mod stats;
mod training;
mod variant;

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};

use crate::run::{root, target_dir};

use peer::{BenchSetup, Peer};
use process::Machine;
use row::Row;

pub(crate) use install::bench_peer;
pub(crate) use process::usable_cores;
pub(crate) use training::train;

/// Default number of rounds. A shared machine changes its speed, so many short rounds say more than a few long ones.
const ROUNDS: u32 = 20;
/// Default seconds for each peer and row in a round.
const SECONDS: f64 = 0.25;
/// The page of a complete comparison.
const PAGE: &str = "benches/RESULTS.md";

/// The options of the command line.
#[derive(Debug, Clone, PartialEq)]
struct Options {
    peers: Vec<Peer>,
    rows: Vec<Row>,
    rounds: u32,
    seconds: f64,
    /// The executable of [`Peer::Before`].
    before: Option<PathBuf>,
}

/// `cargo xtask peers [--rounds N] [--seconds S] [--only ROW,ROW] [--peers NAME,NAME] [--before FILE]`.
///
/// *Cost*: a complete comparison takes about 90 s for each round, and 5 min more. Building takes longer, once.
pub(crate) fn run(args: &[&str]) -> Result<()> {
    let options = Options::read(args)?;
    let machine = Machine::find(&prepare_dir()?)?;
    let programs = install::all(&options.peers, &options.rows, options.before.as_deref())?;
    let setup = BenchSetup::prepare(&machine, &programs, &options.rows)?;
    let results = measure::all(&setup, &options)?;
    drop(setup);
    let circumstances = report::Circumstances::find(&programs.versions)?;
    let page = report::page(&results, &options, &circumstances);
    println!("\n{page}");
    let path =
        if options.is_everything() { root().join(PAGE) } else { target_dir().join("peers/RESULTS.md") };
    fs::write(&path, page).with_context(|| path.display().to_string())?;
    let chart = chart::svg(&report::beside_best_peers(&results, &options));
    fs::write(path.with_file_name(report::CHART), chart).context(report::CHART)?;
    println!("written to {}", path.display());
    Ok(())
}

/// The directory of the processes, for their configuration files and logs.
fn prepare_dir() -> Result<PathBuf> {
    let dir = target_dir().join("peers/run");
    fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    Ok(dir)
}

/// Prints a line about the progress of the run.
fn progress(line: &str) {
    println!("{line}");
}

impl Options {
    fn read(args: &[&str]) -> Result<Self> {
        let mut options = Self {
            peers: Peer::ALL.to_vec(),
            rows: Row::ALL.to_vec(),
            rounds: ROUNDS,
            seconds: SECONDS,
            before: None,
        };
        for pair in args.chunks(2) {
            let [name, value] = pair else { bail!("{} needs a value", pair[0]) };
            match *name {
                "--rounds" => {
                    options.rounds = value
                        .parse()
                        .ok()
                        .filter(|n| (1..=1_000).contains(n))
                        .with_context(|| format!("--rounds {value}: not a number from 1 to 1000"))?
                }
                "--seconds" => {
                    options.seconds = value
                        .parse()
                        .ok()
                        .filter(|n| (0.1..=600.0).contains(n))
                        .with_context(|| format!("--seconds {value}: not a number from 0.1 to 600"))?
                }
                "--only" => options.rows = parse_choice(value, &Row::ALL, Row::name).context("--only")?,
                "--peers" => {
                    options.peers = parse_choice(value, &Peer::ALL, Peer::name).context("--peers")?
                }
                // Absolute, because the program is started in another directory.
                "--before" => {
                    let build = fs::canonicalize(value);
                    options.before =
                        Some(build.with_context(|| format!("--before {value}: cannot find this program"))?);
                }
                _ => bail!(
                    "peers takes --rounds N, --seconds S, --only ROW,ROW, --peers NAME,NAME and --before FILE, not {name}"
                ),
            }
        }
        if options.before.is_some() {
            options.peers.push(Peer::Before);
            options.peers.sort_unstable();
        }
        Ok(options)
    }

    /// Whether this is the complete comparison.
    fn is_everything(&self) -> bool {
        self.peers == Peer::ALL && self.rows == Row::ALL
    }
}

/// The elements of `all` that a list with commas names, in the order of `all`.
fn parse_choice<T: Copy + PartialEq>(list: &str, all: &[T], name: fn(T) -> &'static str) -> Result<Vec<T>> {
    for word in list.split(',') {
        if !all.iter().any(|one| name(*one) == word) {
            let known: Vec<&str> = all.iter().map(|one| name(*one)).collect();
            bail!("there is no `{word}`; there are {}", known.join(", "));
        }
    }
    Ok(all.iter().copied().filter(|one| list.split(',').any(|word| word == name(*one))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_without_options_measures_all_proxies_and_all_workloads() {
        let options = Options::read(&[]).unwrap();
        assert!(options.is_everything());
        assert_eq!((options.rounds, options.seconds), (ROUNDS, SECONDS));
    }

    #[test]
    fn benchmark_options_select_proxies_and_workloads() {
        let args =
            ["--peers", "ringway,haproxy", "--only", "tls,h1-128", "--rounds", "3", "--seconds", "0.5"];
        let options = Options::read(&args).unwrap();
        assert_eq!(options.peers, [Peer::HaProxy, Peer::Ringway]);
        assert_eq!(options.rows, [Row::Small, Row::TlsRequests]);
        assert_eq!((options.rounds, options.seconds), (3, 0.5));
        assert!(!options.is_everything());
    }

    #[test]
    fn benchmark_includes_an_earlier_build_only_if_its_program_exists() {
        let this = std::env::current_exe().unwrap();
        let options = Options::read(&["--before", &this.to_string_lossy(), "--peers", "ringway"]).unwrap();
        assert_eq!(options.peers, [Peer::Before, Peer::Ringway]);
        assert!(!options.is_everything(), "it belongs on no page");
        let refused = Options::read(&["--before", "/nowhere/ringway"]).unwrap_err();
        assert!(format!("{refused:#}").contains("--before /nowhere/ringway: cannot find this program"));
    }

    #[test]
    fn unknown_benchmark_options_are_refused_with_the_known_ones() {
        let message = |args: &[&str]| format!("{:#}", Options::read(args).unwrap_err());
        assert!(message(&["--peers", "haproxy,apache"]).contains("`apache`; there are floor, haproxy"));
        assert!(message(&["--only", "h3"]).contains("h1-128"));
        assert!(message(&["--rounds", "0"]).contains("1 to 1000"));
        assert!(message(&["--seconds", "soon"]).contains("600"));
        assert!(message(&["--seconds"]).contains("needs a value"));
        assert!(message(&["--quick", "1"]).contains("--quick"));
    }
}
