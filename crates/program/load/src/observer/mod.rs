//! The thread beside the load. It starts the actions, and follows the cluster through its admin listeners.
//!
//! Starting a process or parsing metrics takes milliseconds, which the load's thread would add to its latencies.
//! Problems with an admin listener add a note to the report. They fail only an action with `steady_within`.

mod admin;
mod census;
mod events;
mod metrics;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};
use tokio::task::{LocalSet, spawn_local};

use crate::clock::{Clock, SECOND};
use crate::engine::nanos;
use crate::experiment::Step;
use crate::shell::{CommandResult, Shell};
use crate::target::Target;
use crate::transport::Dialer;
use admin::AdminConnection;
pub(crate) use census::{Census, KeySample};
pub(crate) use events::ClusterEvents;
pub use events::Event;
use metrics::Sampler;
pub(crate) use metrics::{MoveState, Sample, key_moving_spans, unfinished_spans};

/// Time before an action at which the servers of the keys are asked for.
const CENSUS_LEAD: u64 = SECOND / 2;
/// A later scrape counts too many responses of the next second.
const SCRAPE_DELAY_MAX: u64 = SECOND / 4;
/// An action starts without its census this long after its time.
const CENSUS_DELAY_MAX: u64 = SECOND;
/// Time that an action may still run after the end of the load.
const OVERRUN_MAX: Duration = Duration::from_secs(10);

/// What the load's thread and the observer tell each other. Times are on the run's clock.
#[derive(Debug)]
pub(crate) struct Timeline {
    stage: watch::Sender<Stage>,
    /// The start of each action.
    starts: Vec<OnceLock<u64>>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Stage {
    /// The time of the first arrival.
    begin: Option<u64>,
    /// Whether the last request of the load has ended.
    has_ended: bool,
    is_stopped: bool,
}

/// The observer's task.
#[derive(Debug)]
pub(crate) struct Observer {
    pub(crate) clock: Clock,
    pub(crate) timeline: Arc<Timeline>,
    pub(crate) admins: Vec<(Target, Dialer)>,
    pub(crate) pool: Option<String>,
    /// `None` if the servers of the keys are not asked for.
    pub(crate) key_sample: Option<KeySample>,
    pub(crate) warmup: Duration,
    pub(crate) steps: Vec<Step>,
    pub(crate) shell: Option<Arc<Shell>>,
}

/// What the observer has found.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    pub(crate) cluster: ClusterEvents,
    pub(crate) samples: Vec<Sample>,
    /// The responses that the first listener's process got from each server in the measured phase.
    pub(crate) measured_responses: BTreeMap<String, u64>,
    /// One before each action, or before the load if there is no action; then one after the load. May be empty.
    pub(crate) censuses: Vec<Census>,
    /// The duration and the result of each action that has started.
    pub(crate) actions: Vec<(u64, CommandResult)>,
}

impl Timeline {
    pub(crate) fn new(actions: usize) -> Self {
        Self { stage: watch::Sender::default(), starts: vec![OnceLock::new(); actions] }
    }

    pub(crate) fn has_actions(&self) -> bool {
        !self.starts.is_empty()
    }

    pub(crate) fn action_start(&self, action: usize) -> Option<u64> {
        self.starts.get(action)?.get().copied()
    }

    pub(crate) fn begin(&self, first_arrival: u64) {
        self.stage.send_modify(|stage| stage.begin = Some(first_arrival));
    }

    pub(crate) fn end(&self) {
        self.stage.send_modify(|stage| stage.has_ended = true);
    }

    pub(crate) fn stop(&self) {
        self.stage.send_modify(|stage| stage.is_stopped = true);
    }

    async fn wait_for(&self, is_reached: impl FnMut(&Stage) -> bool) -> Stage {
        // The wait cannot fail, because `self` has the sender.
        self.stage.subscribe().wait_for(is_reached).await.map(|stage| *stage).unwrap_or_default()
    }
}

impl Observer {
    /// Starts the thread. It ends after the load and the actions, or when the receiver of its result is dropped.
    pub(crate) fn start(self) -> io::Result<oneshot::Receiver<Observations>> {
        let (mut sender, receiver) = oneshot::channel();
        if self.admins.is_empty() && self.steps.is_empty() {
            let _ = sender.send(Observations::default());
            return Ok(receiver);
        }
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let task = async move || {
            tokio::select! {
                observations = self.run() => drop(sender.send(observations)),
                () = sender.closed() => {}
            }
        };
        let builder = thread::Builder::new().name("ringway-observe".to_owned());
        builder.spawn(move || LocalSet::new().block_on(&runtime, task()))?;
        Ok(receiver)
    }

    async fn run(mut self) -> Observations {
        let connect = |(target, dialer)| AdminConnection::new(target, dialer, self.pool.clone());
        let admins: Vec<_> = std::mem::take(&mut self.admins).into_iter().map(connect).collect();
        let cluster = RefCell::default();
        let follow_events = async {
            if let Some(first) = admins.first() {
                events::follow(first, self.clock, &cluster).await;
            }
            pending().await
        };
        let work = async { tokio::join!(self.sample_metrics(&admins), self.act(admins.first())) };
        let (Sampler { samples, measured_responses, .. }, (censuses, actions)) = tokio::select! {
            biased;
            never = follow_events => never,
            done = work => done,
        };
        Observations { cluster: cluster.take(), samples, measured_responses, censuses, actions }
    }

    /// Samples at the start of the run, at the first arrival, at the end of each second from then on, and at the end.
    async fn sample_metrics(&self, admins: &[AdminConnection]) -> Sampler {
        let mut sampler = Sampler::default();
        sampler.add(0, &metrics::scrape(admins).await, self.pool.as_deref());
        let begin = self.timeline.wait_for(|stage| stage.begin.is_some()).await.begin.unwrap_or_default();
        sampler.measured_from = Some(begin + nanos(self.warmup));
        let (mut at, mut has_ended) = (begin, false);
        while !has_ended {
            tokio::select! {
                biased;
                () = self.clock.sleep_until(at) => {}
                _ = self.timeline.wait_for(|stage| stage.has_ended) => has_ended = true,
            }
            // A slow listener makes the sampling skip seconds.
            at += self.clock.now().saturating_sub(at) / SECOND * SECOND;
            sampler.add(at, &metrics::scrape(admins).await, self.pool.as_deref());
            if self.clock.now() > at + SCRAPE_DELAY_MAX {
                sampler.discard_responses();
            }
            at += SECOND;
            has_ended |= self.clock.now() >= at && self.timeline.stage.borrow().has_ended;
        }
        sampler
    }

    /// Starts each action at its time, with a census before it. A slow census delays the action by up to [`CENSUS_DELAY_MAX`].
    async fn act(&self, admin: Option<&AdminConnection>) -> (Vec<Census>, Vec<(u64, CommandResult)>) {
        let census = async || match (admin?, self.key_sample.as_ref()?) {
            (admin, sample) if admin.responds.get() => Some(sample.take(admin).await),
            (admin, _) => Some(Census(Err(format!("{} does not respond", admin.authority())))),
        };
        let (mut censuses, mut running) = (Vec::new(), Vec::new());
        if self.steps.is_empty() {
            censuses.extend(census().await);
        }
        let begin = self.timeline.wait_for(|stage| stage.begin.is_some()).await.begin.unwrap_or_default();
        let mut earliest = 0;
        for ((step, start), shell) in
            self.steps.iter().zip(&self.timeline.starts).zip(self.shell.iter().cycle())
        {
            let at = begin + nanos(self.warmup + step.at);
            let prepare = async {
                // The action before this one gets most of the time between them to take effect.
                self.clock.sleep_until(at.saturating_sub(CENSUS_LEAD.min((at - earliest) / 4))).await;
                let census = tokio::select! {
                    biased;
                    census = census() => census,
                    () = self.clock.sleep_until(at + CENSUS_DELAY_MAX) => {
                        Some(Census(Err("the admin listener did not respond before an action".to_owned())))
                    }
                };
                self.clock.sleep_until(at).await;
                census
            };
            tokio::select! {
                biased;
                _ = self.timeline.wait_for(|stage| stage.is_stopped) => break,
                census = prepare => censuses.extend(census),
            }
            earliest = at;
            start.get_or_init(|| self.clock.now());
            running.push(spawn_local(run_step(
                step.clone(),
                shell.clone(),
                self.timeline.clone(),
                self.clock,
            )));
        }
        self.timeline.wait_for(|stage| stage.has_ended).await;
        censuses.extend(census().await);
        let mut actions = Vec::new();
        for task in running {
            actions.push(task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())));
        }
        (censuses, actions)
    }
}

/// Runs the commands of a step until one fails. Returns their duration, and their joined output.
async fn run_step(
    step: Step,
    shell: Arc<Shell>,
    timeline: Arc<Timeline>,
    clock: Clock,
) -> (u64, CommandResult) {
    let overrun = async || {
        timeline.wait_for(|stage| stage.has_ended).await;
        tokio::time::sleep(OVERRUN_MAX).await;
    };
    let give_up = async || {
        tokio::select! {
            _ = timeline.wait_for(|stage| stage.is_stopped) => "was killed because the run was stopped".to_owned(),
            () = overrun() => {
                format!("was killed {OVERRUN_MAX:?} after the end of the load; to start a server, append `&`")
            }
        }
    };
    let (start, mut all) = (clock.now(), CommandResult::default());
    for (index, command) in step.commands.iter().enumerate() {
        let CommandResult { failure, output } = shell.run(command, give_up()).await;
        all = CommandResult {
            failure,
            output: format!("{}\n{output}", all.output).trim_matches('\n').to_owned(),
        };
        if let Some(failure) = &mut all.failure {
            let skipped = step.commands[index + 1..].iter().map(|command| shell.secrets.shown(command));
            failure.extend(skipped.map(|command| format!("; `{command}` was skipped")));
            break;
        }
    }
    (clock.now() - start, all)
}
