//! The task that drives a pool's [`Supervisor`]: it carries the questions, and passes facts and findings on.

mod connection;
mod first_placement;
mod sample;
mod strays;
mod survey;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringway_backends::{CheckConnector, Observation};
use ringway_reason::finding::{Code, Finding};
use ringway_redis_core::{
    AskFailure, Channel, CommitError, Exchange, Input, MoveOptions, Output, Preview, Settings, Supervisor,
};
use ringway_topology::ClusterSettings;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep_until;

use self::connection::{Connection, Dialer};
pub use self::survey::{StrayKeys, Survey, survey};
use crate::service::Shared;

/// A channel that the supervisor has not used for this long is closed.
const CHANNEL_IDLE_TIME_MAX: Duration = Duration::from_secs(5);

/// What the task is told.
#[derive(Debug)]
pub(crate) enum Order {
    /// Take the listed servers from the first channel, and send those of the map to the second one.
    Follow(mpsc::Receiver<Observation>, mpsc::Sender<Observation>),
    /// Carry out an operator's order.
    Operate(Operation, oneshot::Sender<Result<(), CommitError>>),
    /// Leave moves to other proxies. The sender is dropped when the process may end.
    Retire(oneshot::Sender<()>),
}

/// An operator's order.
#[derive(Debug)]
pub(crate) enum Operation {
    /// Make the change with this digest.
    Commit(String),
    /// The same, and give up the keys that get another server.
    Abandon(String),
    /// The same, and move the keys.
    Move(String, MoveOptions),
    Pause(bool),
}

pub(crate) struct Driver {
    shared: Arc<Shared>,
    settings: Settings,
    supervisor: Supervisor,
    dialer: Dialer,
    /// The channels without an open question, and when each was last used.
    idle: BTreeMap<Channel, (Connection, Duration)>,
    /// The channels of transfers that have an open question.
    transfers: BTreeMap<Channel, AbortHandle>,
    tasks: JoinSet<Done>,
    commits: BTreeMap<u64, oneshot::Sender<Result<(), CommitError>>>,
    /// What the map is to be made of, and whether it has been sent there.
    observations: (Vec<Observation>, bool),
}

enum Done {
    Asked(Channel, Connection, Result<Exchange, AskFailure>),
    Checked(Result<Option<String>, String>),
    Previewed(Box<Preview>),
}

impl Driver {
    pub(crate) fn new(
        shared: Arc<Shared>,
        placement: ClusterSettings,
        connector: CheckConnector,
        is_read_only: bool,
    ) -> Self {
        let settings = Settings { is_read_only, ..shared.options.borrow().settings(&shared.pool, placement) };
        let seed = getrandom::u64().expect("the system has random numbers");
        let supervisor = Supervisor::new(settings.clone(), seed);
        let (idle, transfers, tasks, commits, observations) = Default::default();
        let dialer = Dialer { connector, shared: Arc::clone(&shared) };
        Self { shared, settings, supervisor, dialer, idle, transfers, tasks, commits, observations }
    }

    /// Runs until all senders of `orders` are gone.
    pub(crate) async fn run(mut self, mut orders: mpsc::UnboundedReceiver<Order>) {
        // Closed until the first order.
        let (mut lists, mut placed) = (mpsc::channel(1).1, mpsc::channel(1).0);
        let (shared, mut last_commit) = (Arc::clone(&self.shared), 0);
        let (mut options, mut is_new_source) = (shared.options.subscribe(), false);
        let mut retiring = None;
        loop {
            tokio::select! {
                order = orders.recv() => match order {
                    Some(Order::Follow(new_lists, new_placed)) => {
                        (lists, placed, is_new_source) = (new_lists, new_placed, true);
                    }
                    Some(Order::Operate(operation, reply)) => {
                        last_commit += 1;
                        self.commits.insert(last_commit, reply);
                        self.handle(match operation {
                            Operation::Commit(digest) => Input::Commit(last_commit, digest),
                            Operation::Abandon(digest) => Input::Abandon(last_commit, digest),
                            Operation::Move(digest, options) => Input::MoveWith(last_commit, digest, options),
                            Operation::Pause(is_paused) => Input::Pause(last_commit, is_paused),
                        });
                    }
                    Some(Order::Retire(done)) => {
                        self.supervisor.retire();
                        retiring = Some(done);
                    }
                    None => return,
                },
                Some(observation) = lists.recv() => {
                    // A reload reports the first observation, so that must come from the new source.
                    if std::mem::take(&mut is_new_source) {
                        self.observations.1 = false;
                        if matches!(observation, Observation::Failed(_)) {
                            let _ = placed.send(observation.clone()).await;
                        }
                    }
                    self.handle(Input::List(observation));
                    if !self.observations.0.is_empty() {
                        self.update_observations();
                    }
                }
                Ok(()) = options.changed() => {
                    self.settings = options.borrow().settings(&shared.pool, self.settings.placement.clone());
                    self.handle(Input::Configure(Box::new(self.settings.clone())));
                }
                () = shared.doubt.notified() => self.handle(Input::Doubt),
                () = self.wait() => {}
            }
            self.tick();
            retiring.take_if(|_| !self.supervisor.is_changing_record());
            if !std::mem::replace(&mut self.observations.1, true) {
                for observation in self.observations.0.clone() {
                    let _ = placed.send(observation).await;
                }
            }
        }
    }

    /// Waits for a result or for the next tick.
    async fn wait(&mut self) {
        tokio::select! {
            Some(done) = self.tasks.join_next() => self.take(done),
            () = sleep_until(self.shared.started + self.supervisor.next_tick_at()) => {}
        }
    }

    fn handle(&mut self, input: Input) {
        self.supervisor.handle(self.shared.now(), input);
    }

    fn take(&mut self, done: Result<Done, tokio::task::JoinError>) {
        match done {
            Ok(Done::Asked(channel, connection, result)) => {
                if connection.is_transfer && self.transfers.remove(&channel).is_none() {
                    return;
                }
                self.idle.insert(channel, (connection, self.shared.now()));
                self.handle(Input::Replies(channel, result));
            }
            Ok(Done::Checked(result)) => self.handle(Input::KeysChecked(result)),
            Ok(Done::Previewed(preview)) => self.handle(Input::Previewed(preview)),
            // A task is cancelled when its channel is closed, or the runtime ends.
            Err(error) => error.try_into_panic().map_or((), |panic| std::panic::resume_unwind(panic)),
        }
    }

    fn tick(&mut self) {
        while let Some(done) = self.tasks.try_join_next() {
            self.take(done);
        }
        self.handle(Input::Usage(self.shared.usage()));
        if self.shared.functions_needed_since.get().is_some() {
            self.handle(Input::FunctionsNeeded);
        }
        self.handle(Input::Tick);
        while let Some(output) = self.supervisor.poll_output() {
            self.carry_out(output);
        }
        self.shared.moving.send_replace(self.supervisor.move_facts());
        self.shared.memory.send_replace(self.supervisor.memory());
        let doubted_hosts = self.supervisor.doubted_hosts();
        if *self.shared.doubted_hosts.borrow() != doubted_hosts {
            self.shared.doubted_hosts.send_replace(doubted_hosts);
        }
        let now = self.shared.now();
        self.shared.reads.sample(now);
        self.idle.retain(|_, (connection, used_at)| {
            connection.is_transfer || now < *used_at + CHANNEL_IDLE_TIME_MAX
        });
    }

    fn carry_out(&mut self, output: Output) {
        let dialer = self.dialer.clone();
        match output {
            Output::Ask(ask) => {
                let (channel, (mut connection, _)) =
                    (ask.channel, self.idle.remove(&ask.channel).unwrap_or_default());
                let is_transfer = ask.is_transfer;
                let task = self.tasks.spawn(async move {
                    let result = connection.ask(&dialer, ask).await;
                    Done::Asked(channel, connection, result)
                });
                self.transfers.extend(is_transfer.then_some((channel, task)));
            }
            Output::Close(channel) => {
                self.idle.remove(&channel);
                self.transfers.remove(&channel).inspect(|task| task.abort());
            }
            Output::CheckKeys(check) => {
                let settings = self.settings.clone();
                self.tasks.spawn(async move {
                    let examination = strays::examine(check, false, &settings, &dialer).await;
                    Done::Checked(examination.map(|examination| examination.misplaced))
                });
            }
            Output::Preview(mut preview) => {
                let settings = self.settings.clone();
                self.tasks.spawn(async move {
                    preview.obstacle = sample::preview(&mut preview, &settings, &dialer).await.err();
                    Done::Previewed(preview)
                });
            }
            Output::Facts(facts) => {
                // The facts come first: a worker that has the new map must not route by the old facts.
                let _ = self.shared.facts.send_replace(facts);
                self.update_observations();
            }
            Output::Replicas(replicas) => {
                self.shared.replicas.send_if_modified(|known| {
                    let before = std::mem::replace(known, replicas);
                    let [old, new] =
                        [&before, &*known].map(|all| all.values().flatten().map(|it| it.lease.is_ok()));
                    old.ne(new)
                });
            }
            Output::Findings(findings) => self.report(&findings),
            Output::Committed(number, result) => {
                if let Some(reply) = self.commits.remove(&number) {
                    let _ = reply.send(result);
                }
            }
        }
    }

    /// Derives the map's list from the published facts.
    fn update_observations(&mut self) {
        let last_members = match self.observations.0.first() {
            Some(Observation::Backends(members)) => &members[..],
            _ => &[],
        };
        let (members, problem) = match &*self.shared.facts.borrow() {
            Ok(facts) => (Some(facts.members.clone()), facts.list_problem.clone()),
            Err(problem) => match self.supervisor.servers_of_move() {
                Some(servers) => (Some(servers), None),
                None => (self.supervisor.pods_of(last_members), Some(problem.clone())),
            },
        };
        let observations: Vec<_> =
            members.map(Observation::Backends).into_iter().chain(problem.map(Observation::Failed)).collect();
        if observations != self.observations.0 {
            self.observations = (observations, false);
        }
    }

    fn report(&self, findings: &[Finding]) {
        let before = self.shared.findings.send_replace(findings.to_vec());
        if self.settings.is_read_only {
            return;
        }
        let was_moving = before.iter().any(|finding| finding.code == Code::KeysMoving);
        for finding in findings.iter().filter(|finding| !before.contains(finding)) {
            match finding.code {
                Code::KeysMoving if was_moving => tracing::debug!("{finding}"),
                Code::KeysMoving => tracing::info!("{finding}"),
                _ => tracing::warn!("{finding}"),
            }
        }
        if findings.is_empty() && !before.is_empty() {
            tracing::info!("all servers can be used, as they are listed");
        }
    }
}
