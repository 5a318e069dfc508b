//! A pool whose requests all have the same key. Its other backends are idle, so no comparison with them finds it.

use std::collections::BTreeMap;

use ringway_proxy::RoutingOptions;
use ringway_reason::finding::{Code, Finding, Subject};

use crate::api::{MinuteView, NodeHealth, NodePhase, NodeView};

/// Fewer requests in a minute may all come from one client.
const REQUESTS_MIN: u64 = 300;
/// Some requests, such as those of a monitor, may have other keys.
const NEARLY_ALL_PERCENT: u64 = 95;

/// Where the keys of a pool's requests come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyOrigin {
    ClientAddress,
    Request,
    /// The key has chosen the pool, which may be meant for this key alone.
    ChoiceOfPool,
}

impl KeyOrigin {
    pub(crate) fn of(routing: &RoutingOptions) -> Self {
        if routing.policies().any(|policy| policy.pool_by_key.is_some()) {
            Self::ChoiceOfPool
        } else if routing.routes.iter().any(|route| route.key.has_client()) {
            Self::ClientAddress
        } else {
            Self::Request
        }
    }
}

/// The finding for a pool whose sample has one key. `minutes`, which are exact, must confirm the sample.
pub(super) fn finding(
    origin: KeyOrigin,
    minutes: &BTreeMap<String, MinuteView>,
    nodes: &[NodeView],
) -> Option<Finding> {
    let all: u64 = minutes.values().map(|minute| minute.requests).sum();
    let (count, id) = minutes.iter().map(|(id, minute)| (minute.requests, id)).max()?;
    let has_idle_backend = nodes
        .iter()
        .any(|it| it.id != *id && it.health == NodeHealth::Alive && it.phase == NodePhase::Active);
    if count < REQUESTS_MIN || count * 100 < all * NEARLY_ALL_PERCENT || !has_idle_backend {
        return None;
    }
    let step = match origin {
        KeyOrigin::ClientAddress => {
            "the key is the client's address: name the load balancer in `trusted`, or choose another `key`"
        }
        KeyOrigin::Request => {
            "choose a `key` that differs between clients; `ringway explain --request URL` shows the key of a request"
        }
        KeyOrigin::ChoiceOfPool => return None,
    };
    let fault = format!(
        "{count} of {all} requests in the last minute went to {id}, because they have the same key; the other backends are idle"
    );
    let remedy =
        format!("{step}; if the key is right, see \"Hot keys\" in docs/operations/troubleshooting.md");
    Some(Finding::warning(Code::OneKey, Subject::Pool, fault, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::tests::node;

    fn text(origin: KeyOrigin, counts: [u64; 2], nodes: &[NodeView]) -> Option<String> {
        let minutes = counts.map(|requests| MinuteView { requests, ..MinuteView::default() });
        let minutes = ["a", "b"].map(str::to_owned).into_iter().zip(minutes).collect();
        finding(origin, &minutes, nodes).map(|it| it.to_string())
    }

    #[test]
    fn one_key_is_named_from_300_requests_that_nearly_all_went_to_one_backend() {
        let nodes = ["a", "b"].map(node);
        let is_named = |counts| text(KeyOrigin::Request, counts, &nodes).is_some();
        assert_eq!([[300, 0], [299, 0], [50, 950], [51, 949]].map(is_named), [true, false, true, false]);
        let of_address = text(KeyOrigin::ClientAddress, [0, 600], &nodes).unwrap();
        assert!(of_address.contains("went to b") && of_address.contains("`trusted`"), "{of_address}");
    }

    #[test]
    fn one_key_is_no_finding_without_an_idle_backend_or_in_the_pool_of_that_key() {
        let dead = NodeView { health: NodeHealth::Dead, ..node("b") };
        let drained = NodeView { phase: NodePhase::Leaving, ..node("c") };
        assert_eq!(text(KeyOrigin::Request, [600, 0], &[node("a"), dead, drained]), None);
        assert_eq!(text(KeyOrigin::ChoiceOfPool, [600, 0], &["a", "b"].map(node)), None);
    }
}
