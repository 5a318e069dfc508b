//! Measures in rounds. Every round has each peer once, in a random order, so that other work of the machine affects all
//! peers alike.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};

use super::checks;
use super::load::{self, Memory, Sample};
use super::peer::{BenchSetup, Peer, Proxy};
use super::row::{Load, Row};
use super::stats::Shuffler;
use super::variant::{ACCESS_LOG, Variant};
use super::{Options, progress};

/// Number of connections for the measurement of memory, if the limit on open files allows so many.
const CONNECTIONS: usize = 5_000;
/// Number of files that a proxy has open besides its connections.
const OWN_FILES: u64 = 400;

/// Number of rounds with health checks. There are fewer of them, because each takes many seconds.
const CHECK_ROUNDS: u32 = 5;

/// All measurements.
#[derive(Debug, Default)]
pub(super) struct Results {
    /// One sample for each round.
    pub(super) samples: BTreeMap<(Row, Peer), Vec<Sample>>,
    /// The latency row without a proxy, one sample for each round.
    pub(super) direct: Vec<Sample>,
    pub(super) memory: BTreeMap<Peer, Memory>,
    /// The results of [`load::quiet_streams`].
    pub(super) quiet_streams: BTreeMap<Peer, (String, f64)>,
}

/// Measures everything that the options ask for. Rows that are measured only once come first. If a peer fails there, no
/// time was spent on rounds. Fails if a peer does not start, or gave a wrong answer.
pub(super) fn all(setup: &BenchSetup<'_>, options: &Options) -> Result<Results> {
    let mut results = Results::default();
    if options.rows.contains(&Row::Memory) {
        for peer in peers_of(options, Row::Memory) {
            progress(&format!("memory: {}", peer.name()));
            let found = memory(setup, peer).with_context(|| format!("memory of {}", peer.name()))?;
            results.memory.insert(peer, found);
        }
    }
    for peer in peers_of(options, Row::QuietStreams).filter(|_| options.rows.contains(&Row::QuietStreams)) {
        let found = load::quiet_streams(setup, &setup.start(peer, Row::QuietStreams.variant())?);
        results
            .quiet_streams
            .insert(peer, found.with_context(|| format!("quiet streams of {}", peer.name()))?);
    }
    let mut shuffler = Shuffler::new();
    let rows: Vec<Row> = options.rows.iter().copied().filter(|row| row.load() != Load::NotInRounds).collect();
    if !rows.is_empty() {
        for round in 1..=options.rounds {
            progress(&format!("round {round} of {}", options.rounds));
            let under_load: Vec<Row> = rows.iter().copied().filter(|row| *row != Row::Checks).collect();
            self::round(setup, options, &under_load, &mut shuffler, &mut results)?;
            if rows.contains(&Row::Checks) && round <= CHECK_ROUNDS {
                health_checks(setup, options, &mut shuffler, &mut results)?;
            }
        }
    }
    Ok(results)
}

/// Measures these rows once, with the same proxies. The peers start anew for each round, because a program's position in
/// memory affects its speed, too.
fn round(
    setup: &BenchSetup<'_>,
    options: &Options,
    rows: &[Row],
    shuffler: &mut Shuffler,
    results: &mut Results,
) -> Result<()> {
    let mut wanted: BTreeSet<(Peer, Variant)> = BTreeSet::new();
    for row in rows {
        wanted.extend(peers_of(options, *row).map(|peer| (peer, row.variant())));
    }
    // The log of one round is enough for the disk.
    let _ = std::fs::remove_file(setup.machine.dir.join(ACCESS_LOG));
    let mut running: BTreeMap<(Peer, Variant), Proxy> = BTreeMap::new();
    for (peer, variant) in wanted {
        running.insert((peer, variant), setup.start(peer, variant)?);
    }
    for row in rows {
        if *row == Row::Latency {
            results.direct.push(load::direct(setup, *row, options.seconds)?);
        }
        let mut peers: Vec<Peer> = peers_of(options, *row).collect();
        shuffler.shuffle(&mut peers);
        for peer in peers {
            let Some(proxy) = running.get(&(peer, row.variant())) else { continue };
            let sample = load::run(setup, proxy, *row, options.seconds).with_context(|| {
                format!("{} under {}; its log ends:\n{}", peer.name(), row.name(), proxy.running.log_tail())
            })?;
            results.add(*row, peer, sample);
        }
    }
    Ok(())
}

/// Measures the health checks of every peer once. Each peer starts with its own configuration.
fn health_checks(
    setup: &BenchSetup<'_>,
    options: &Options,
    shuffler: &mut Shuffler,
    results: &mut Results,
) -> Result<()> {
    let mut peers: Vec<Peer> = peers_of(options, Row::Checks).collect();
    shuffler.shuffle(&mut peers);
    for peer in peers {
        let sample = checks::measure(setup, peer);
        results.add(Row::Checks, peer, sample.with_context(|| format!("checks of {}", peer.name()))?);
    }
    Ok(())
}

/// The peers that take part in a row.
fn peers_of(options: &Options, row: Row) -> impl Iterator<Item = Peer> {
    options.peers.iter().copied().filter(move |peer| row.has_peer(*peer))
}

impl Results {
    /// Prints a sample and keeps it.
    fn add(&mut self, row: Row, peer: Peer, sample: Sample) {
        progress(&format!(
            "  {:<13} {:<9} {:>8.2} µs of processor time per request ({:.2} user), {:>7.0} requests/s",
            row.name(),
            peer.name(),
            sample.cpu(),
            sample.user,
            sample.rate(),
        ));
        self.samples.entry((row, peer)).or_default().push(sample);
    }
}

fn memory(setup: &BenchSetup<'_>, peer: Peer) -> Result<Memory> {
    let files = setup.machine.files.saturating_sub(OWN_FILES) / 2;
    let connections = CONNECTIONS.min(usize::try_from(files)?);
    let proxy = setup.start(peer, Variant::Plain)?;
    load::memory(setup, &proxy, connections)
}
