//! Proxy processes that follow a list with the real control plane. Each process has its own view of the list, its own health
//! checks and its own state file.
//!
//! [`Process`] calls the control plane in the same order as the driver of `ringway-backends`.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ringway_control::backends::BackendError;
use ringway_control::backends::{
    Backend, BackendPlane, BackendPlaneOptions, CheckRules, CommittedList, Observation, OwnerChanges,
};
use ringway_topology::{ClusterSettings, Map, PartitionCount, Weight};
use tokio::task::JoinHandle;

use crate::faults::{Fault, FaultKind};
use crate::history::Event;
use crate::plan::{BackendId, Host, Millis, backend_name};
use crate::proxies::{Feed, Proxy};
use crate::world::World;

const SOURCE: &str = "backends.list";

/// The part of a plan that only [`Routing::Owner`](crate::plan::Routing::Owner) uses.
#[derive(Debug)]
pub(crate) struct ProcessPlan {
    pub(crate) rules: Rules,
    pub(crate) partitions: u32,
    pub(crate) hold_removed: Millis,
    pub(crate) checks: Option<CheckRules>,
    /// For each proxy, in the order of time.
    pub(crate) inputs: Vec<Vec<(Millis, Input)>>,
}

/// The three rules that keep a key at its owner.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    pub(crate) failover: Option<bool>,
    pub(crate) owner_changes: OwnerChanges,
    /// A start restores the committed list.
    pub(crate) has_state_file: bool,
}

/// What happens to one proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Input {
    /// A new process replaces the running one, if there is one.
    Start {
        hash_seed: u64,
    },
    Kill,
    Reload {
        renews_connections: bool,
    },
    List(Vec<Entry>),
    /// The source is unreadable until the next list.
    SourceFails,
    /// This proxy's checks of a backend fail, also if the backend is healthy.
    ChecksFail {
        backend: BackendId,
        until: Millis,
    },
}

/// A backend in a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) backend: BackendId,
    pub(crate) weight: u32,
    pub(crate) is_drained: bool,
    pub(crate) state: EntryState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryState {
    Running,
    /// The source says that the backend does not run.
    Stopped,
    Unresolved,
    /// The entry has a name, and is invalid otherwise.
    Unusable,
}

impl Rules {
    /// The defaults of a pool.
    pub(crate) const DEFAULT: Self =
        Self { failover: None, owner_changes: OwnerChanges::ByCommit, has_state_file: true };
}

impl ProcessPlan {
    pub(crate) fn last_input_at(&self) -> Millis {
        self.inputs.iter().flatten().map(|(at, _)| *at).max().unwrap_or(0)
    }
}

impl Entry {
    pub(crate) fn new(backend: BackendId) -> Self {
        Self { backend, weight: 1, is_drained: false, state: EntryState::Running }
    }
}

/// Runs the processes of one proxy, one after the other.
pub(crate) async fn run(world: Rc<World>, proxy: usize) {
    let plan = world.plan.processes.as_ref().expect("the plan has processes");
    let mut machine =
        Machine { world: &world, plan, proxy, list: None, state_file: None, failing_checks: BTreeMap::new() };
    let mut process: Option<Process> = None;
    let mut inputs = plan.inputs[proxy].iter().peekable();
    loop {
        let timer_at = process.as_ref().and_then(Process::timer_at);
        let input_at = inputs.peek().map(|(at, _)| *at);
        let Some(wake_at) = timer_at.into_iter().chain(input_at).min() else { break };
        world.sleep_until(wake_at).await;
        if let Some((_, input)) = inputs.next_if(|(at, _)| *at <= wake_at) {
            world.record(Event::AtProxy { proxy, input: input.clone() });
            machine.handle(input, &mut process).await;
        }
        if let Some(process) = &mut process {
            process.advance(&machine);
        }
    }
    // The process serves until the end of the run.
    std::future::pending().await
}

/// What outlasts a process.
struct Machine<'w> {
    world: &'w World,
    plan: &'w ProcessPlan,
    proxy: usize,
    /// `None` while the source fails.
    list: Option<Vec<Entry>>,
    state_file: Option<CommittedList>,
    /// The end of each [`Input::ChecksFail`].
    failing_checks: BTreeMap<BackendId, Millis>,
}

impl Machine<'_> {
    async fn handle(&mut self, input: &Input, process: &mut Option<Process>) {
        match input {
            Input::Start { hash_seed } => {
                kill(process).await;
                *process = Some(Process::start(self, *hash_seed));
            }
            Input::Kill => kill(process).await,
            Input::Reload { renews_connections } => {
                if let Some(process) = process {
                    process.proxy.reload(*renews_connections);
                    process.plane.set_owner_changes(self.plan.rules.owner_changes);
                    process.plane.set_source(self.now(), SOURCE.to_owned(), false);
                }
            }
            Input::List(list) => self.list = Some(list.clone()),
            Input::SourceFails => self.list = None,
            Input::ChecksFail { backend, until } => {
                self.failing_checks.insert(*backend, *until);
            }
        }
        if let Some(process) = process {
            process.plane.handle_observation(self.now(), self.read_source());
            if self.plan.rules.has_state_file {
                self.state_file = process.plane.committed().cloned();
            }
        }
    }

    fn read_source(&self) -> Observation {
        match &self.list {
            Some(list) => Observation::Backends(list.iter().filter_map(|it| self.backend_of(*it)).collect()),
            None => Observation::Failed("the source fails".to_owned()),
        }
    }

    /// A source reports a backend without an address only if owners change by commits.
    fn backend_of(&self, entry: Entry) -> Option<Backend> {
        let backend = Backend {
            id: backend_name(entry.backend).parse().unwrap(),
            address: Host::Backend(entry.backend).address(self.world.plan.setup.backend_protocol),
            host: None,
            weight: Weight::new(entry.weight).unwrap(),
            zone: None,
            drain: entry.is_drained,
            metadata: BTreeMap::new(),
            facts: Default::default(),
        };
        match entry.state {
            EntryState::Running => Some(backend),
            EntryState::Stopped => Some(backend.stopped("it does not run")),
            _ if self.plan.rules.owner_changes == OwnerChanges::AtOnce => None,
            EntryState::Unresolved => {
                Some(Backend { address: Backend::NO_ADDRESS, ..backend }.absent("its name does not resolve"))
            }
            EntryState::Unusable => Some(Backend::unusable(backend.id, "it is invalid")),
        }
    }

    /// A check uses no socket. Its result follows from the plan.
    fn check(&self, host: Host) -> Result<(), BackendError> {
        use FaultKind::*;
        let Host::Backend(backend) = host else { panic!("a health check goes to {host:?}") };
        let now = self.world.now();
        let fails_check = |fault: &Fault| {
            fault.backend == backend
                && (fault.at..fault.end()).contains(&now)
                && matches!(fault.kind, Restart | Pause | Hang | Overload | Cut | CutInput | CutOutput)
        };
        let is_false_alarm = self.failing_checks.get(&backend).is_some_and(|until| now < *until);
        if is_false_alarm || self.world.plan.faults.iter().any(fails_check) {
            return Err(BackendError::new(None, "the check fails"));
        }
        Ok(())
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.world.now())
    }
}

struct Process {
    plane: BackendPlane,
    feed: Feed,
    proxy: Proxy,
    workers: Vec<JoinHandle<()>>,
}

impl Process {
    fn start(machine: &Machine<'_>, hash_seed: u64) -> Self {
        let Machine { world, plan, .. } = machine;
        let setup = &world.plan.setup;
        let partitions = PartitionCount::new(plan.partitions).unwrap();
        let settings = ClusterSettings::new("sim".parse().unwrap(), partitions);
        let options = BackendPlaneOptions {
            settings: ClusterSettings { replicas: setup.replicas as u8, hash_seed, ..settings },
            id: format!("proxy-{}", machine.proxy).parse().unwrap(),
            admin: None,
            version: String::new(),
            source: SOURCE.to_owned(),
            is_fixed: false,
            hold_removed: Duration::from_millis(plan.hold_removed),
            checks: plan.checks,
            seed: ringway_net::random::word(),
        };
        let mut plane = BackendPlane::new(options, machine.now());
        plane.set_owner_changes(plan.rules.owner_changes);
        if let Some(list) = &machine.state_file {
            plane.restore(list.clone(), true);
        }
        let feed = Feed::incomplete(Map::empty(plane.settings().clone()));
        let proxy = world.proxies.start_process(&feed, plan.rules.failover);
        let own_workers = (0..setup.workers()).filter(|worker| setup.proxy_of(*worker) == machine.proxy);
        let workers = own_workers.map(|worker| proxy.spawn_worker(setup, worker)).collect();
        Self { plane, feed, proxy, workers }
    }

    fn timer_at(&self) -> Option<Millis> {
        self.plane.poll_timeout().map(|due| due.as_nanos().div_ceil(1_000_000) as Millis)
    }

    /// Runs the timers and the checks that are due, and publishes the control plane's output.
    fn advance(&mut self, machine: &Machine<'_>) {
        let now = machine.now();
        self.plane.handle_timeout(now);
        self.publish();
        while let Some(order) = self.plane.poll_check(now) {
            self.plane.handle_check(now, &order, machine.check(Host::of(order.address)));
        }
        self.publish();
        while let Some(event) = self.plane.poll_event() {
            machine.world.record(Event::InControlPlane { proxy: machine.proxy, event });
        }
    }

    fn publish(&mut self) {
        if let Some(map) = self.plane.poll_publish() {
            self.feed.publish(Map::clone(&map));
        }
    }
}

/// Returns when the ports of the process are free.
async fn kill(process: &mut Option<Process>) {
    let Some(process) = process.take() else { return };
    for worker in &process.workers {
        worker.abort();
    }
    for worker in process.workers {
        worker.await.expect_err("a worker runs until it is aborted");
    }
}
