//! Backends that lead back to this proxy. They pass their health checks, because the proxy is ready.

use std::net::SocketAddr;

use ringway_dispatch::is_own_address;
use ringway_reason::failure::{Failure, OWN_ADDRESS};
use ringway_reason::finding::{Code, Finding, Subject};

use super::{Counts, RequestHistory, Sample};
use crate::api::NodeView;

impl RequestHistory {
    /// The finding about a backend that has the address of one of the `listeners`, or whose requests have returned.
    pub(crate) fn own_backend(&self, node: &NodeView, listeners: &[SocketAddr]) -> Option<Finding> {
        let NodeView { id, data, .. } = node;
        let counts = self.latest.servers.get(id).copied().unwrap_or_default();
        // Without `Via`, a request may pass the proxy twice on purpose.
        let has_served = counts.requests > counts.failed();
        let is_listener = !has_served && data.parse().is_ok_and(|address| is_own_address(listeners, address));
        let mut remedy = Failure::Itself.step(false);
        let evidence = if is_listener {
            format!("{data}: {OWN_ADDRESS}")
        } else if counts.loops > 0 && self.has_recent_loop(id, counts) {
            remedy.push_str(
                "; if it is another proxy, correct the list there, or give the two proxies different values of \
                 `headers.pseudonym`",
            );
            format!("{data}: its requests return with this proxy's name in `Via`")
        } else {
            return None;
        };
        let fault = format!("{} ({evidence})", Failure::Itself.headline(id, false));
        let finding = Finding::problem(Code::OwnBackend, Subject::Backend(id.clone()), fault, remedy);
        Some(finding.with_failure(Failure::Itself).with_brief(evidence))
    }

    /// Whether a request has returned in the last minute, or since the backend's last success. A bypassed backend gets few
    /// requests.
    fn has_recent_loop(&self, id: &str, counts: Counts) -> bool {
        let since = |sample: &Sample| counts.since(sample.servers.get(id).copied().unwrap_or_default());
        self.minute_ago(self.latest.at).is_some_and(|start| since(start).loops > 0)
            || self
                .samples
                .iter()
                .map(since)
                .any(|period| period.loops > 0 && period.failed() == period.requests)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringway_proxy::metrics::TrafficTotals;

    use super::super::tests::list_proxy;
    use super::*;
    use crate::diagnosis::tests::node;

    #[test]
    fn backend_whose_requests_return_is_named_until_it_succeeds() {
        let mut history = RequestHistory::default();
        let mut totals = TrafficTotals::default();
        let is_named = |at: &u64| {
            let backend = totals.nodes.entry("a".to_owned()).or_default();
            let loops = u64::from(*at == 25);
            backend.loops += loops;
            backend.errors += loops;
            backend.answers += loops + u64::from(!(15..200).contains(at));
            history.add(Duration::from_secs(*at), &totals, list_proxy());
            history.own_backend(&node("a"), &[]).is_some()
        };
        assert_eq!(Vec::from_iter((0..300).filter(is_named)), Vec::from_iter(25..200));
    }

    #[test]
    fn backend_with_the_address_of_a_listener_is_named_unless_it_has_served() {
        let own = NodeView { data: "127.0.0.1:80".to_owned(), ..node("a") };
        let listeners = ["0.0.0.0:80".parse().unwrap()];
        let mut history = RequestHistory::default();
        assert!(history.own_backend(&own, &listeners).is_some() && history.own_backend(&own, &[]).is_none());
        let mut totals = TrafficTotals::default();
        totals.nodes.entry("a".to_owned()).or_default().answers = 1;
        history.add(Duration::ZERO, &totals, list_proxy());
        assert_eq!(history.own_backend(&own, &listeners), None);
    }
}
