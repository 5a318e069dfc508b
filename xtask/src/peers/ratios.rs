//! The ratios of the results. Each one is the median of the ratios within the rounds.

use super::load::Sample;
use super::measure::Results;
use super::peer::Peer;
use super::row::Row;
use super::stats::{MedianEstimate, paired_ratio};

/// The proxies that users can choose in place of ringway.
const OTHER_PROXIES: [Peer; 5] = [Peer::HaProxy, Peer::Nginx, Peer::Envoy, Peer::Pingora, Peer::Twemproxy];

/// The CPU time of both builds in one row, divided by that of the row's best peer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct BesideBest {
    pub(super) row: Row,
    pub(super) peer: Peer,
    pub(super) shipped: Option<MedianEstimate>,
    pub(super) release: Option<MedianEstimate>,
}

/// Compares a row with its best peer: the one that gives ringway the highest ratio. `None` without a build and a peer.
pub(super) fn beside_best(results: &Results, row: Row) -> Option<BesideBest> {
    let beside = |peer| {
        let shipped = cpu(results, row, Peer::Ringway, peer);
        let release = cpu(results, row, Peer::Release, peer);
        Some((shipped.or(release)?.value, BesideBest { row, peer, shipped, release }))
    };
    let all = OTHER_PROXIES.into_iter().filter_map(beside);
    all.max_by(|one, other| one.0.total_cmp(&other.0)).map(|(_, best)| best)
}

/// The measured ratios that answer other questions, with their descriptions.
pub(super) fn others(results: &Results) -> Vec<(&'static str, MedianEstimate)> {
    let many_routes = |build| {
        let many = values(results, Row::Routes1000, build, Sample::cpu)?;
        paired_ratio(&many, &values(results, Row::OneRoute, build, Sample::cpu)?)
    };
    let beside_floor = |row| cpu(results, row, Peer::Ringway, Peer::Floor);
    let ratios = [
        ("1,000 routes ÷ one route", many_routes(Peer::Ringway)),
        ("the same with `cargo install`", many_routes(Peer::Release)),
        ("`h1-128` with a layer ÷ Pingora", cpu(results, Row::Small, Peer::Layer, Peer::Pingora)),
        ("`h1-128` ÷ the floor", beside_floor(Row::Small)),
        ("`redis-50` ÷ the floor", beside_floor(Row::Commands)),
        ("`redis-50x16` ÷ the floor", beside_floor(Row::Pipelines)),
        ("added latency on one connection ÷ HAProxy's, p50", added_latency(results, |sample| sample.p50)),
        ("added latency on one connection ÷ HAProxy's, p99", added_latency(results, |sample| sample.p99)),
    ];
    ratios.into_iter().filter_map(|(what, ratio)| Some((what, ratio?))).collect()
}

/// One peer's CPU time divided by another's.
pub(super) fn cpu(results: &Results, row: Row, mine: Peer, theirs: Peer) -> Option<MedianEstimate> {
    paired_ratio(&values(results, row, mine, Sample::cpu)?, &values(results, row, theirs, Sample::cpu)?)
}

/// The latency that the shipped build adds to the backend's, divided by what HAProxy adds.
fn added_latency(results: &Results, metric: fn(&Sample) -> f64) -> Option<MedianEstimate> {
    let added = |peer| {
        let through = values(results, Row::Latency, peer, metric)?;
        let rounds = through.into_iter().zip(&results.direct);
        Some(rounds.map(|(through, direct)| through - metric(direct)).collect::<Vec<_>>())
    };
    paired_ratio(&added(Peer::Ringway)?, &added(Peer::HaProxy)?)
}

/// A figure of each round.
fn values(results: &Results, row: Row, peer: Peer, metric: fn(&Sample) -> f64) -> Option<Vec<f64>> {
    Some(results.samples.get(&(row, peer))?.iter().map(metric).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(cpu: f64, p50: f64) -> Sample {
        Sample { requests: 1.0, seconds: 1.0, user: cpu / 2.0, system: cpu / 2.0, p50, p99: p50 }
    }

    fn other(results: &Results, word: &str) -> f64 {
        others(results).into_iter().find(|(what, _)| what.contains(word)).unwrap().1.value
    }

    #[test]
    fn added_latency_excludes_the_latency_of_the_backend() {
        let mut results = Results { direct: vec![sample(0.0, 40.0)], ..Results::default() };
        results.samples.insert((Row::Latency, Peer::Ringway), vec![sample(0.0, 60.0)]);
        results.samples.insert((Row::Latency, Peer::HaProxy), vec![sample(0.0, 50.0)]);
        assert_eq!(other(&results, "p50"), 2.0);
    }

    #[test]
    fn many_routes_are_compared_with_one_route_of_the_same_build() {
        let mut results = Results::default();
        results.samples.insert((Row::OneRoute, Peer::Release), vec![sample(4.0, 0.0)]);
        results.samples.insert((Row::OneRoute, Peer::Ringway), vec![sample(8.0, 0.0)]);
        results.samples.insert((Row::Routes1000, Peer::Ringway), vec![sample(10.0, 0.0)]);
        assert_eq!(other(&results, "1,000 routes"), 1.25);
    }

    #[test]
    fn best_peer_is_the_cheapest_proxy_other_than_the_floor_and_an_earlier_build() {
        let mut results = Results::default();
        let others = [(Peer::Floor, 5.0), (Peer::Before, 6.0), (Peer::HaProxy, 20.0), (Peer::Nginx, 10.0)];
        for (peer, cpu) in others.into_iter().chain([(Peer::Release, 11.0), (Peer::Ringway, 8.0)]) {
            results.samples.insert((Row::Rate2k, peer), vec![sample(cpu, 0.0)]);
        }
        let best = beside_best(&results, Row::Rate2k).unwrap();
        assert_eq!(best.peer, Peer::Nginx);
        assert_eq!([best.shipped.unwrap().value, best.release.unwrap().value], [0.8, 1.1]);
        assert_eq!(beside_best(&results, Row::Small), None);
    }
}
