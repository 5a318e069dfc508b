//! `backends.kubernetes`: the pods of a Service, from its EndpointSlices.
//!
//! | file | what it does |
//! |---|---|
//! | `api` | finds the API server, and lists and watches slices |
//! | `informer` | keeps the slices of all Services of a namespace up to date, over one connection |
//! | `slices` | reads the JSON of slices |
//!
//! [`PodList`] decides what the states of pods mean.

mod api;
mod informer;
mod slices;

use std::time::Duration;

use ringway_control::backends::{BACKENDS_MAX, PodList, PodRules, PodsProblem};
use tokio::sync::{mpsc, watch};

use self::api::Api;
pub use self::api::ApiAccess;
use self::informer::{Informer, ServiceState};
pub use self::slices::ServicePort;
use self::slices::Slices;
use crate::list::ListedBackend;
use crate::listing::{Listing, Reading};
use crate::resolve::ListAdditions;

/// Longest wait for the other slices after an edit of ports.
const REWRITE_TIME_MAX: Duration = Duration::from_secs(1);

/// A Service in Kubernetes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KubernetesOptions {
    /// The name of the Service.
    pub service: String,
    /// `None`: the only TCP port of the Service.
    pub port: Option<ServicePort>,
    /// Where the API is.
    pub access: ApiAccess,
    /// Which pods are drained.
    pub pods: PodRules,
}

/// Follows the list until the receiver is dropped.
pub(crate) async fn follow_service(
    options: KubernetesOptions,
    additions: ListAdditions,
    readings: mpsc::Sender<Reading>,
) {
    let api = match Api::locate(options.access.clone()).await {
        Ok(api) => api,
        Err(problem) => {
            let _ = readings.send(Err(problem)).await;
            return std::future::pending().await;
        }
    };
    let mut service = FollowedService {
        title: format!("`{}` in the namespace `{}`", options.service, api.namespace),
        pods: PodList::new(options.pods, api.endpoint.is_ipv6()),
        port: options.port,
        additions,
    };
    service.pods.inherit(service.additions.last_backends.get(), service.additions.gone_pods.get());
    let informer = Informer::shared(api);
    let states = informer.subscribe(options.service);
    tokio::select! {
        () = informer.run() => {}
        () = service.send_readings(states, readings) => {}
    }
}

/// The Service of one list.
struct FollowedService {
    /// Names the Service in messages.
    title: String,
    port: Option<ServicePort>,
    pods: PodList,
    additions: ListAdditions,
}

impl FollowedService {
    async fn send_readings(
        mut self,
        mut states: watch::Receiver<ServiceState>,
        readings: mpsc::Sender<Reading>,
    ) {
        let mut last_listing = None;
        loop {
            let ServiceState { slices, problem } = states.borrow_and_update().clone();
            let (listing, list_problem) = slices.as_ref().map(|slices| self.read(slices)).unzip();
            let problem = problem.or(list_problem.flatten());
            // A list ends a problem, so during a problem only a changed list is sent.
            let is_due = problem.is_none() || listing != last_listing;
            // A reload reports the first reading.
            let first_problem = problem.clone().filter(|_| last_listing.is_none()).map(Err);
            last_listing.clone_from(&listing);
            let listing = listing.filter(|listing| is_due && !listing.backends.is_empty());
            for reading in first_problem.into_iter().chain(listing.map(Ok)).chain(problem.map(Err)) {
                if readings.send(reading).await.is_err() {
                    return;
                }
            }
            if states.changed().await.is_err() {
                return;
            }
            let is_whole = |state: &ServiceState| {
                !state.slices.iter().zip(&slices).any(|(now, before)| now.is_half_rewritten(before))
            };
            let _ = tokio::time::timeout(REWRITE_TIME_MAX, states.wait_for(is_whole)).await;
        }
    }

    /// The list, and the reason why it can get no other names.
    fn read(&mut self, slices: &Slices) -> (Listing, Option<String>) {
        let (title, port, mut listing) = (&self.title, self.port.as_ref(), Listing::default());
        let endpoints = slices.endpoints(port, &mut listing);
        let problem = match self.pods.update(&endpoints) {
            Ok(without_port) => {
                for id in without_port {
                    let problem = "no container declares the `targetPort` of the Service's port".to_owned();
                    listing.add(format!("the pod {id}"), None, Err(problem));
                }
                for id in self.pods.unknown_drains() {
                    listing.add(
                        format!("`{id}` in `drain`"),
                        None,
                        Err("no pod has this name yet".to_owned()),
                    );
                }
                None
            }
            Err(PodsProblem::NoPods) if slices.is_empty() => Some(format!(
                "there is no Service {title}, or it has no selector, so no pod gets requests; check `service` and `namespace`"
            )),
            Err(PodsProblem::NoPods) => Some(match listing.invalid.first() {
                Some((_, entry)) => entry.problem.clone(),
                None => format!("the Service {title} has no pods; start them, or check its selector"),
            }),
            Err(PodsProblem::NoPort) => Some(format!("the Service {title} {}", slices.port_problem(port))),
            Err(PodsProblem::TooMany(count)) => Some(format!(
                "the Service {title} has {count} pods, and at most {BACKENDS_MAX} can be used; split it into pools"
            )),
        };
        self.additions.gone_pods.replace(self.pods.gone());
        listing.backends = self.pods.backends().iter().cloned().map(ListedBackend::from).collect();
        // Invalid entries count towards the limit, and a refused list would leave gone pods in use.
        listing.invalid.truncate(BACKENDS_MAX - listing.backends.len());
        (listing, problem)
    }
}
