//! Makes a list of backends from the endpoints of a Kubernetes Service.
//!
//! | a pod | its backend |
//! |---|---|
//! | serves | is listed |
//! | does not serve | is [stopped](Backend::stopped), and keeps its keys |
//! | terminates | is drained, if another pod can take its keys |
//! | is gone | is missing, and therefore stopped: its address is [ephemeral](Backend::ephemeral) |
//!
//! *Invariant.* A backend that is not stopped has an address at which the endpoints show a serving pod of its name.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use ringway_topology::{NodeId, Weight, ZoneName};

use super::{BACKENDS_MAX, Backend, RING_NAME_LABEL};

/// The [`Backend::stop_reason`] of an ephemeral backend that has left its list.
pub const POD_IS_GONE: &str = "its pod is gone";

impl Backend {
    /// The same backend, whose address may pass to a foreign server as soon as the list lacks the backend.
    #[must_use]
    pub fn ephemeral(mut self) -> Self {
        self.facts.is_ephemeral = true;
        self
    }

    /// Whether the backend is [ephemeral](Self::ephemeral).
    #[must_use]
    pub fn is_ephemeral(&self) -> bool {
        self.facts.is_ephemeral
    }

    /// Why nothing may connect to the address: the backend is ephemeral and stopped.
    #[must_use]
    pub fn unusable_address(&self) -> Option<&str> {
        self.stop_reason().filter(|_| self.is_ephemeral())
    }

    /// Whether no other backend may have the same address.
    pub(super) fn owns_address(&self) -> bool {
        self.unusable_address().is_none() && !self.is_absent()
    }
}

/// Updates the addresses and states of the pods in `kept` from `refused`, a newer list that cannot be used. No key moves.
/// A caller that rejects a list must call this function. Otherwise the proxy sends requests to deleted pods.
pub fn follow_refused_list(kept: &mut [Backend], refused: &[Backend]) {
    let pods: BTreeMap<_, _> = refused.iter().filter(|it| it.is_ephemeral()).map(|it| (&it.id, it)).collect();
    for kept in kept.iter_mut().filter(|it| it.is_ephemeral() && !pods.is_empty()) {
        let Some(pod) = pods.get(&kept.id) else {
            *kept = kept.clone().stopped(POD_IS_GONE);
            continue;
        };
        let ring_name = kept.metadata.remove_entry(RING_NAME_LABEL);
        let others = pod.metadata.clone().into_iter().filter(|(label, _)| label != RING_NAME_LABEL);
        kept.metadata = others.chain(ring_name).collect();
        kept.address = pod.address;
        kept.facts = pod.facts.clone();
    }
}

/// One entry of an EndpointSlice. A pod can have entries in several slices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodEndpoint {
    /// The name of the pod.
    pub id: NodeId,
    /// The first address of the entry.
    pub ip: IpAddr,
    /// `None` if the slice lacks the configured port.
    pub port: Option<u16>,
    /// The zone of the pod's node.
    pub zone: Option<ZoneName>,
    /// The pod passes its readiness probe.
    pub is_serving: bool,
    /// The pod has been deleted.
    pub is_terminating: bool,
    /// The `resourceVersion` of the slice.
    pub slice_version: u64,
}

impl PodEndpoint {
    /// Among entries with one name or one address, the one with the lowest rank counts. An older slice may still show
    /// the former pod of a name as ready.
    fn rank(&self) -> impl Ord {
        let state = (self.is_terminating, self.port.is_none(), Reverse(self.slice_version), !self.is_serving);
        (state, &self.id, self.ip, self.port, &self.zone)
    }

    /// Whether a newer slice shows that this entry's pod ends, or has a successor of its name.
    fn is_outdated_by(&self, newer: &Self) -> bool {
        let has_ended = match (newer.ip == self.ip, newer.port) {
            (true, Some(_)) => newer.is_terminating,
            (true, None) => !newer.is_serving,
            (false, _) => !newer.is_terminating,
        };
        has_ended && newer.slice_version > self.slice_version
    }
}

/// The settings that turn pods into backends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodRules {
    /// The pods store data, so a terminating pod keeps its keys: a restart and a scale-in look alike.
    pub have_data: bool,
    /// The pods that the operator drains.
    pub drained: BTreeSet<NodeId>,
}

/// Why the endpoints give no new list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodsProblem {
    /// No pod has an address.
    NoPods,
    /// No pod has the configured port.
    NoPort,
    /// There are this many pods, which is more than [`BACKENDS_MAX`].
    TooMany(usize),
}

/// The backends of one Service.
#[derive(Debug)]
pub struct PodList {
    rules: PodRules,
    prefers_ipv6: bool,
    backends: Vec<Backend>,
    /// The names and ports of the pods that have left the list, newest first. The map may still hold their keys.
    gone: VecDeque<(NodeId, u16)>,
}

impl PodList {
    /// An empty list. `prefers_ipv6` chooses the address family of a dual-stack Service.
    #[must_use]
    pub fn new(rules: PodRules, prefers_ipv6: bool) -> Self {
        Self { rules, prefers_ipv6, backends: Vec::new(), gone: VecDeque::new() }
    }

    /// Takes over the pods of the list before a reload, so that they are followed even if no update succeeds.
    pub fn inherit(&mut self, previous: Vec<Backend>, gone: Vec<(NodeId, u16)>) {
        self.gone = gone.into();
        self.backends = previous.into_iter().filter(Backend::is_ephemeral).collect();
    }

    /// The names and ports of the pods that have left the list, for [`Self::inherit`].
    #[must_use]
    pub fn gone(&self) -> Vec<(NodeId, u16)> {
        self.gone.iter().cloned().collect()
    }

    /// The backends, ascending by name.
    #[must_use]
    pub fn backends(&self) -> &[Backend] {
        &self.backends
    }

    /// The names that the operator drains, and that no pod has or has had.
    pub fn unknown_drains(&self) -> impl Iterator<Item = &NodeId> {
        let known = self.backends.iter().map(|it| &it.id).chain(self.gone.iter().map(|(id, _)| id));
        let known: BTreeSet<_> = known.collect();
        self.rules.drained.iter().filter(move |id| !known.contains(id))
    }

    /// Takes all endpoints of the Service, in any order. Returns the pods that are left out because they lack the port.
    ///
    /// # Errors
    /// The list then keeps its names, but their addresses and states still follow the endpoints.
    pub fn update(&mut self, endpoints: &[PodEndpoint]) -> Result<Vec<NodeId>, PodsProblem> {
        let pods = self.distinct_pods(endpoints);
        let result = match pods.iter().filter(|pod| pod.port.is_some()).count() {
            _ if pods.is_empty() => Err(PodsProblem::NoPods),
            _ if pods.len() > BACKENDS_MAX => Err(PodsProblem::TooMany(pods.len())),
            0 => Err(PodsProblem::NoPort),
            _ => Ok(pods.iter().filter(|pod| pod.port.is_none()).map(|pod| pod.id.clone()).collect()),
        };
        let previous = std::mem::take(&mut self.backends);
        let kept = previous.iter().filter(|_| result.is_err()).cloned();
        let gone: BTreeMap<_, _> = self.gone.iter().filter(|_| result.is_err()).cloned().collect();
        let mut backends: BTreeMap<NodeId, Backend> =
            kept.map(|it| (it.id.clone(), Backend { drain: false, ..it.stopped(POD_IS_GONE) })).collect();
        let mut owners = BTreeMap::new();
        let portless = pods.iter().filter(|pod| pod.port.is_none() && !pod.is_terminating);
        let portless: BTreeMap<_, _> = portless.map(|&pod| (pod.ip, pod)).collect();
        for pod in pods {
            let kept_port =
                backends.get(&pod.id).map(|kept| kept.address.port()).or_else(|| gone.get(&pod.id).copied());
            let Some(port) = pod.port.or(kept_port) else { continue };
            let backend = self.backend(pod, SocketAddr::new(pod.ip, port));
            // Running pods can share the IP address of their node.
            let successor = portless.get(&pod.ip).filter(|_| pod.is_terminating);
            let owner = *owners.entry(backend.address).or_insert(successor.copied().unwrap_or(pod));
            let backend = if owner.id == pod.id {
                backend
            } else if !pod.is_terminating {
                // One entry is outdated, and nothing tells which.
                let reason = format!("{} and {} have one address", owner.id, pod.id);
                backends.entry(owner.id.clone()).and_modify(|it| *it = it.clone().stopped(&reason));
                backend.stopped(&reason)
            } else {
                backend.stopped(&format!("its address has passed to {}", owner.id))
            };
            if result.is_ok() || kept_port.is_some() {
                backends.insert(pod.id.clone(), backend);
            }
        }
        previous.into_iter().for_each(|it| self.gone.push_front((it.id, it.address.port())));
        let without_port: BTreeSet<_> = result.iter().flatten().collect();
        self.gone.retain(|(id, _)| !backends.contains_key(id) && !without_port.contains(id));
        self.gone.truncate(BACKENDS_MAX.saturating_sub(backends.len()));
        self.backends = backends.into_values().collect();
        self.settle_drains();
        result
    }

    /// One entry for each pod, all of one address family, ascending by rank.
    fn distinct_pods<'e>(&self, endpoints: &'e [PodEndpoint]) -> Vec<&'e PodEndpoint> {
        let is_preferred = |pod: &PodEndpoint| pod.ip.is_ipv6() == self.prefers_ipv6;
        let has_preferred = endpoints.iter().any(is_preferred);
        let mut pods: Vec<_> = endpoints.iter().filter(|pod| is_preferred(pod) == has_preferred).collect();
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        pods.iter().for_each(|&pod| by_name.entry(&pod.id).or_default().push(pod));
        pods.retain(|pod| !by_name[&pod.id].iter().any(|other| pod.is_outdated_by(other)));
        pods.sort_by_key(|&pod| pod.rank());
        let mut names = BTreeSet::new();
        pods.retain(|&pod| names.insert(&pod.id));
        pods
    }

    fn backend(&self, pod: &PodEndpoint, address: SocketAddr) -> Backend {
        let backend = Backend {
            id: pod.id.clone(),
            address,
            host: None,
            weight: Weight::ONE,
            zone: pod.zone.clone(),
            drain: pod.is_terminating && !self.rules.have_data,
            metadata: BTreeMap::new(),
            facts: Default::default(),
        };
        match (pod.is_serving, pod.is_terminating) {
            (true, _) => backend.ephemeral(),
            (false, true) => backend.ephemeral().stopped("its pod is terminating"),
            (false, false) => backend.ephemeral().stopped("its pod is not ready"),
        }
    }

    /// Adds the operator's drains. Terminating pods keep their keys if no other pod can take them.
    fn settle_drains(&mut self) {
        let drained = &self.rules.drained;
        let takes_keys = |it: &Backend| !it.drain && it.stop_reason().is_none() && !drained.contains(&it.id);
        let has_successor = self.backends.iter().any(takes_keys);
        for backend in &mut self.backends {
            backend.drain = (backend.drain && has_successor) || drained.contains(&backend.id);
        }
    }
}

#[cfg(test)]
mod tests;
