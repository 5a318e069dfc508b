//! Keeps the slices of Services up to date: lists them, watches them, and lists them again when the watch ends.
//!
//! All lists of backends with the same [`Api`] share one informer, and so one connection. The informer has no task. The
//! task of one list runs it, and the next takes over when that list ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::api::{Api, ApiError, SliceChange};
use super::slices::{Slice, Slices};
use crate::retry::{Backoff, READ_INTERVAL_MIN, random_up_to};

/// Time in which the pools of one start or reload subscribe, so that one request serves all.
const GATHER_TIME: Duration = Duration::from_millis(20);
/// Longest pause after a failure. It is short, because a gone pod's address stays in use until the next list.
const PAUSE_MAX: Duration = Duration::from_secs(4);

static INFORMERS: Mutex<Vec<Weak<Informer>>> = Mutex::new(Vec::new());

/// What is known of one Service. A slow subscriber sees only the newest state.
#[derive(Debug, Clone, Default)]
pub(super) struct ServiceState {
    /// `None` before the first list.
    pub(super) slices: Option<Slices>,
    /// Why the slices may be outdated.
    pub(super) problem: Option<String>,
}

type Services = BTreeMap<String, watch::Sender<ServiceState>>;

pub(super) struct Informer {
    api: Api,
    /// A new Service is a change. The removal of one is not.
    services: watch::Sender<Services>,
    /// The task that runs the informer holds this lock. The value is the end of the last `Retry-After`, which must
    /// outlast a reload.
    running: tokio::sync::Mutex<Instant>,
}

impl Informer {
    /// The informer of this process for an API.
    pub(super) fn shared(api: Api) -> Arc<Self> {
        let mut all = INFORMERS.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|informer| informer.strong_count() > 0);
        let known = all.iter().filter_map(Weak::upgrade).find(|informer| informer.api == api);
        known.unwrap_or_else(|| {
            let informer =
                Arc::new(Self { api, services: watch::Sender::default(), running: Instant::now().into() });
            all.push(Arc::downgrade(&informer));
            informer
        })
    }

    pub(super) fn subscribe(&self, service: String) -> watch::Receiver<ServiceState> {
        let (new, mut states) = watch::channel(ServiceState::default());
        self.services.send_if_modified(|services| {
            let is_new = !services.contains_key(&service);
            states = services.entry(service).or_insert(new).subscribe();
            is_new
        });
        states
    }

    /// Every subscriber must run this. It never ends.
    pub(super) async fn run(&self) {
        let mut not_before = self.running.lock().await;
        let mut wanted = self.services.subscribe();
        loop {
            sleep(GATHER_TIME).await;
            self.services.send_if_modified(|services| {
                services.retain(|_, states| !states.is_closed());
                false
            });
            let services = wanted.borrow_and_update().clone();
            tokio::select! {
                () = self.follow(&services, &mut not_before) => {}
                _ = wanted.changed() => {}
            }
        }
    }

    async fn follow(&self, services: &Services, not_before: &mut Instant) {
        let mut backoff = Backoff::default();
        loop {
            sleep_until(*not_before).await;
            let next_list_at = Instant::now() + READ_INTERVAL_MIN;
            match self.list_and_watch(services).await {
                Ok(()) | Err(ApiError::Expired) => backoff = Backoff::default(),
                Err(ApiError::Throttled(problem, time)) => {
                    set_problem(services, Some(&problem));
                    // All proxies get the same time, so it needs jitter.
                    *not_before =
                        Instant::now() + backoff.pause_up_to(PAUSE_MAX).max(time + random_up_to(time / 4));
                }
                Err(ApiError::Problem(problem)) => {
                    set_problem(services, Some(&problem));
                    sleep(backoff.pause_up_to(PAUSE_MAX)).await;
                }
            }
            sleep_until(next_list_at).await;
        }
    }

    async fn list_and_watch(&self, services: &Services) -> Result<(), ApiError> {
        let names: Vec<&str> = services.keys().map(String::as_str).collect();
        let mut listed = vec![Slices::default(); names.len()];
        let take = |slice: Slice| {
            if let Some(at) = slice.service().and_then(|service| names.binary_search(&service).ok()) {
                listed[at].insert(Arc::new(slice));
            }
        };
        let version = self.api.list(&names, take).await.map_err(|error| match error {
            ApiError::Expired => ApiError::Problem(
                "the list of EndpointSlices has expired before its last page; check the API server"
                    .to_owned(),
            ),
            problem => problem,
        })?;
        for (states, slices) in services.values().zip(listed) {
            states.send_modify(|state| state.slices = Some(slices));
        }
        let mut watch = self.api.watch(&names, &version).await?;
        // Not earlier: a Role may allow the list and forbid the watch.
        set_problem(services, None);
        while let Some(change) = watch.next().await? {
            apply(services, change);
        }
        Ok(())
    }
}

fn set_problem(services: &Services, problem: Option<&String>) {
    for states in services.values() {
        states.send_if_modified(|state| {
            std::mem::replace(&mut state.problem, problem.cloned()).as_ref() != problem
        });
    }
}

/// Looks at every Service, because a new label moves a slice from one to another.
fn apply(services: &Services, SliceChange { slice, is_deleted }: SliceChange) {
    let slice = Arc::new(slice);
    let owner = slice.service().filter(|_| !is_deleted);
    for (service, states) in services {
        states.send_if_modified(|state| {
            let slices = state.slices.get_or_insert_default();
            if owner != Some(service) {
                return slices.remove(&slice);
            }
            slices.insert(Arc::clone(&slice));
            true
        });
    }
}
