//! Finds nodes that answer much more slowly than the others, or get many more requests.

use std::collections::BTreeMap;

use ringway_reason::finding::{Code, Finding, Subject};

/// The value of an unusual node is more than this many times the median of all nodes.
const TIMES_MIN: f64 = 4.0;
/// Smallest 90th percentile of a slow node, in milliseconds.
const SLOW_MS_MIN: f64 = 25.0;
/// Smallest number of responses per second of a hot node.
const HOT_RATE_MIN: f64 = 50.0;

/// Smallest number of responses for which the 90th percentile counts. Fewer may be chance.
const SLOW_RESPONSES_MIN: f64 = 25.0;

/// The traffic of each node during some seconds.
pub(crate) type NodeLoads<'t> = BTreeMap<&'t str, NodeLoad>;

/// The traffic of a node during some seconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct NodeLoad {
    /// Responses per second.
    pub(crate) rate: f64,
    /// The length of the period.
    pub(crate) seconds: f64,
    /// The 90th percentile of the response times, in milliseconds.
    pub(crate) p90_ms: f64,
    /// The node's weight: its share of the requests should be proportional to it.
    pub(crate) weight: f64,
}

impl NodeLoad {
    fn rate_by_weight(&self) -> f64 {
        self.rate / self.weight
    }

    /// The 90th percentile; 0 if it comes from too few responses.
    fn steady_p90_ms(&self) -> f64 {
        if self.rate * self.seconds < SLOW_RESPONSES_MIN { 0.0 } else { self.p90_ms }
    }
}

/// A node whose traffic differs from that of the others.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct UnusualNode {
    pub(crate) id: String,
    slow: Option<Excess>,
    hot: Option<Excess>,
}

/// A value that is too large, and the median of all nodes.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Excess {
    value: f64,
    usual: f64,
}

impl UnusualNode {
    pub(crate) fn is_slow(&self) -> bool {
        self.slow.is_some()
    }

    pub(crate) fn is_hot(&self) -> bool {
        self.hot.is_some()
    }

    /// `has_hot_key`: another finding names a hot key.
    pub(crate) fn findings(&self, has_hot_key: bool) -> impl Iterator<Item = Finding> {
        let id = &self.id;
        let warning =
            |code, fault, remedy| Finding::warning(code, Subject::Backend(id.clone()), fault, remedy);
        let slow = self.slow.map(|Excess { value, usual }| {
            let fault =
                format!("{id} is slow: its p90 is {value:.0} ms, against {usual:.0} ms at the others");
            warning(Code::Slow, fault, "look at its disk, CPU and network")
        });
        let hot = self.hot.map(|Excess { value, usual }| {
            let fault = format!(
                "{id} gets {:.0} times as many requests as the others, in proportion to its weight",
                value / usual
            );
            let remedy = match has_hot_key {
                true => "see the warning about the hot key",
                false => "no single key is the cause: check the weights, and whether clients use few keys",
            };
            warning(Code::HotBackend, fault, remedy)
        });
        slow.into_iter().chain(hot)
    }
}

/// The nodes that are unusual in both periods. A short pause of one node is no reason for a warning.
pub(crate) fn unusual_nodes(before: &NodeLoads<'_>, now: &NodeLoads<'_>) -> Vec<UnusualNode> {
    let excess = |value_of: fn(&NodeLoad) -> f64| {
        let (usual_before, usual) = (median(before, value_of), median(now, value_of));
        move |id: &str| {
            let is_large = |value: f64, usual: f64| usual > 0.0 && value > TIMES_MIN * usual;
            let (value_before, value) = (value_of(before.get(id)?), value_of(now.get(id)?));
            let is_unusual = is_large(value_before, usual_before) && is_large(value, usual);
            is_unusual.then_some(Excess { value, usual })
        }
    };
    let (hot, slow) = (excess(NodeLoad::rate_by_weight), excess(NodeLoad::steady_p90_ms));
    let unusual = |(id, load): (&&str, &NodeLoad)| UnusualNode {
        id: (*id).to_owned(),
        slow: slow(id).filter(|slow| slow.value > SLOW_MS_MIN),
        hot: hot(id).filter(|_| load.rate > HOT_RATE_MIN),
    };
    now.iter().map(unusual).filter(|node| node.is_slow() || node.is_hot()).collect()
}

/// The median of the positive values, the lower one of two; 0 without a positive value.
fn median(loads: &NodeLoads<'_>, value_of: fn(&NodeLoad) -> f64) -> f64 {
    let mut values: Vec<f64> = loads.values().map(value_of).filter(|value| *value > 0.0).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loads(of: &[(&'static str, f64, f64, f64)]) -> NodeLoads<'static> {
        of.iter()
            .map(|&(id, rate, p90_ms, weight)| (id, NodeLoad { rate, seconds: 5.0, p90_ms, weight }))
            .collect()
    }

    #[test]
    fn load_difference_between_nodes_is_reported_only_if_it_lasts() {
        let loads = |slow_ms, hot_rate| {
            loads(&[("n1", 100.0, 2.0, 1.0), ("n2", 100.0, slow_ms, 1.0), ("n3", hot_rate, 3.0, 1.0)])
        };
        let (even, uneven) = (loads(4.0, 110.0), loads(80.0, 900.0));
        assert_eq!(unusual_nodes(&even, &even), []);
        assert_eq!(unusual_nodes(&even, &uneven), []);
        assert_eq!(unusual_nodes(&uneven, &even), []);
        let unusual = unusual_nodes(&uneven, &uneven);
        let marks: Vec<_> = unusual.iter().map(|node| (&*node.id, node.is_slow(), node.is_hot())).collect();
        assert_eq!(marks, [("n2", true, false), ("n3", false, true)]);
        let faults: Vec<_> =
            unusual.iter().flat_map(|node| node.findings(false)).map(|warning| warning.fault).collect();
        assert!(faults[0].contains("p90 is 80 ms, against 3 ms"), "{faults:?}");
        assert!(faults[1].contains("9 times as many"), "{faults:?}");
        assert_eq!(unusual_nodes(&NodeLoads::new(), &uneven), [], "the first seconds");
    }

    #[test]
    fn node_with_high_weight_or_few_requests_is_not_reported_for_unusual_load() {
        let heavy = loads(&[("n1", 100.0, 2.0, 1.0), ("n2", 800.0, 2.0, 8.0), ("n3", 100.0, 2.0, 1.0)]);
        assert_eq!(unusual_nodes(&heavy, &heavy), []);
        let quiet = loads(&[("n1", 1.0, 2.0, 1.0), ("n2", 1.0, 90.0, 1.0), ("n3", 1.0, 2.0, 1.0)]);
        assert_eq!(unusual_nodes(&quiet, &quiet), []);
        let two = loads(&[("n1", 100.0, 2.0, 1.0), ("n2", 100.0, 500.0, 1.0)]);
        assert!(unusual_nodes(&two, &two)[0].is_slow());
    }
}
