//! A run, from the first read of the keys to the verdict.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::path::Path;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use thiserror::Error;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::Instant;

use crate::audit::{Auditor, Recorder};
use crate::body::Body;
use crate::clock::Clock;
use crate::cookies::CLIENTS_MAX;
use crate::engine::{Destinations, Engine};
use crate::exchange::ClientConnection;
use crate::experiment::Experiment;
use crate::keys::KeysFile;
use crate::logged_keys::KeyLines;
use crate::observer::{KeySample, Observations, Observer, Timeline};
use crate::options::{Options, OptionsError};
use crate::outcome::{Method, Outcome};
use crate::progress::{ProgressMeter, RunProgress};
use crate::schedule::Schedule;
use crate::shell::{CommandResult, Shell};
use crate::stats::Phase;
use crate::summary::Summary;
use crate::target::{KEY_PLACEHOLDER, Target};
use crate::transport::Dialer;
use crate::value::Values;
use crate::workload::Workload;
use ringway_base::mix;

/// Longest time of a command of the setup.
const SETUP_TIME_MAX: Duration = Duration::from_secs(300);
/// Parallel connections that read and write the keys before and after the load.
const PREPARE_CONNECTIONS: u32 = 64;
/// Maximum number of attempts to read or write a key before and after the load, and the pause between two attempts.
const PREPARE_ATTEMPTS_MAX: usize = 40;
const PREPARE_PAUSE: Duration = Duration::from_millis(250);
/// In the final reads, a connection tries no further key after its failures have taken this long.
const WASTED_TIME_MAX: Duration = Duration::from_secs(60);
/// Time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// File descriptors needed besides those of the connections.
const DESCRIPTORS_SPARE: u64 = 256;

/// Why a run has no verdict.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The options are invalid. Nothing was sent.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A host name has no address. Nothing was sent.
    #[error("{authority} cannot be resolved: {error}")]
    Resolve {
        /// `host:port`.
        authority: String,
        /// The reason.
        error: io::Error,
    },
    /// A key could not be read, or could not be written, before the load. Other keys may have been written.
    #[error("{key} cannot be prepared at {target}: {kind}; {}", advice(kind))]
    Prepare {
        /// The key.
        key: String,
        /// The target of the last attempt.
        target: String,
        /// The last error.
        kind: String,
    },
    /// The run was stopped before the load began.
    #[error("stopped before the load began")]
    Stopped,
    /// The system refused a thread, a timer or a socket.
    #[error("the system: {0}")]
    System(#[from] io::Error),
}

/// Why an experiment has no verdict.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ExperimentError {
    /// The load was not possible.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// A command of the setup failed. Nothing was sent.
    #[error("the setup `{command}` {failure}{}{output}", if output.is_empty() { "" } else { "; its output:\n" })]
    Setup {
        /// The command.
        command: String,
        /// How the command ended.
        failure: String,
        /// The end of the command's output.
        output: String,
    },
}

/// Runs the load on this thread and the audit on another one, and judges the result. `on_progress` receives the
/// progress every second. When `stop` completes, the load ends early and is judged all the same.
///
/// # Errors
/// See [`LoadError`]. Failed requests are part of the verdict and not an error of the run.
pub fn run(
    options: Options,
    on_progress: impl FnMut(&RunProgress),
    stop: impl Future<Output = ()>,
) -> Result<Summary, LoadError> {
    options.check()?;
    block_on(load(options, &Experiment::default(), None, on_progress, pin!(stop)))?
}

/// Like [`run`], with the commands and further settings of an experiment. Processes that its commands have left in the
/// background end before this function returns.
///
/// # Errors
/// See [`ExperimentError`]. A failed action is part of the verdict and not an error of the run.
pub fn run_experiment(
    options: Options,
    experiment: &Experiment,
    on_progress: impl FnMut(&RunProgress),
    stop: impl Future<Output = ()>,
) -> Result<Summary, ExperimentError> {
    options.check().and_then(|()| experiment.check(&options)).map_err(LoadError::from)?;
    let mut stop = pin!(stop);
    if experiment.setup.is_empty() && experiment.actions.is_empty() {
        return Ok(block_on(load(options, experiment, None, on_progress, stop))??);
    }
    let admin = options.admins.first().map(|admin| admin.to_string().trim_end_matches('/').to_owned());
    let secrets = experiment.secrets(&options);
    let shell =
        Arc::new(Shell::new(experiment.scenario.as_deref(), admin, secrets).map_err(LoadError::from)?);
    block_on(async {
        let result = match set_up(&shell, &experiment.setup, stop.as_mut()).await {
            Ok(()) => {
                load(options, experiment, Some(shell.clone()), on_progress, stop).await.map_err(Into::into)
            }
            Err(error) => Err(error),
        };
        shell.end().await;
        result
    })?
}

fn block_on<T>(future: impl Future<Output = T>) -> Result<T, LoadError> {
    Ok(LocalSet::new().block_on(&Builder::new_current_thread().enable_all().build()?, future))
}

async fn set_up(
    shell: &Shell,
    commands: &[String],
    mut stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<(), ExperimentError> {
    for command in commands {
        let give_up = async {
            tokio::time::sleep(SETUP_TIME_MAX).await;
            format!("was killed after {SETUP_TIME_MAX:?}; to start a server, append `&`")
        };
        let CommandResult { failure, output } = tokio::select! {
            biased;
            () = &mut stop => return Err(LoadError::Stopped.into()),
            result = shell.run(command, give_up) => result,
        };
        if let Some(failure) = failure {
            return Err(ExperimentError::Setup { command: shell.secrets.shown(command), failure, output });
        }
    }
    Ok(())
}

async fn load(
    mut options: Options,
    experiment: &Experiment,
    shell: Option<Arc<Shell>>,
    mut on_progress: impl FnMut(&RunProgress),
    mut stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<Summary, LoadError> {
    raise_descriptors(options.connections as u64 + DESCRIPTORS_SPARE);
    let KeysFile { keys, lines, mut notes } = read_keys(&mut options, experiment)?;
    let line_count = lines.len() as u64;
    notes.extend(bound_connections(&mut options));
    let keys = Arc::new(keys);
    let dialers = dial_every_address(&options, &keys.owned_name(0), &mut notes).await?;
    let admins = options.admins.iter().cloned().zip(dial(&options.admins).await?).collect();

    let (clock, steps) = (Clock::start(), experiment.steps());
    let timeline = Arc::new(Timeline::new(steps.len()));
    // A header says more about the period of an action than a census does.
    let needs_census =
        options.targets[0].has_key() && (steps.is_empty() || experiment.server_header.is_none());
    let first_path = options.targets[0].path(KEY_PLACEHOLDER);
    if needs_census
        && !options.admins.is_empty()
        && options.targets.iter().any(|it| it.path(KEY_PLACEHOLDER) != first_path)
    {
        notes.push("the moved keys are those of the first target's route".to_owned());
    }
    let observer = Observer {
        clock,
        timeline: timeline.clone(),
        admins,
        pool: experiment.pool.clone(),
        key_sample: (needs_census && !options.admins.is_empty())
            .then(|| KeySample::new(&options.targets[0], &options.mix, &keys, options.keys)),
        warmup: options.warmup,
        steps,
        shell,
    };
    let observations = observer.start()?;

    let schedule = Schedule::new(&options, experiment.rate_end);
    let key_count = options.keys + options.insert_room_for(schedule.arrivals());
    let values = Values::new(mix(options.seed ^ clock.origin_unix_ms), options.value_bytes);
    let auditor = options.audit.then(|| Auditor::start(keys.clone())).transpose()?;
    let counters = auditor.as_ref().map(Auditor::counters);
    let mut recorder = auditor.map(|auditor| Recorder::new(key_count, values, auditor));
    if options.targets.iter().any(Target::reads_any) {
        recorder.iter_mut().for_each(Recorder::expect_any_reads);
    }
    let destinations = Destinations { dialers, keys, server_header: experiment.server_header.clone() };
    let engine = Rc::new(Engine::new(options, clock, timeline, destinations, values, recorder));

    let mut progress = ProgressMeter::new(counters.clone());
    let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
    let mut stages = pin!(stages(&engine, schedule, key_count, lines, observations));
    let observations = loop {
        tokio::select! {
            ended = &mut stages => break ended?,
            _ = interval.tick() => on_progress(&progress.tick(&engine)),
            () = &mut stop, if !engine.stopped.get() => engine.stop(),
        }
    };
    on_progress(&progress.tick(&engine));
    engine.notice_actions();
    let audit = engine.recorder.take().map(|recorder| recorder.into_auditor().finish());
    debug_assert!(counters.is_none_or(|live| {
        audit.as_ref().is_some_and(|audit| audit.violated() == live.violated.load(Ordering::Relaxed))
    }));
    let (measured, planned) =
        (Duration::from_nanos(engine.stats.borrow().measured_ns), engine.options.duration);
    if measured > planned + (planned / 10).max(Duration::from_secs(1)) {
        let [measured, planned] = [measured, planned].map(|time| time.as_secs_f64());
        notes.push(format!("the last request ended after {measured:.1} s, so the rate is over that time and not over {planned} s"));
    }
    if experiment.keys_in_order {
        let stats = engine.stats.borrow();
        notes.extend(notes_on_lines(line_count, stats.lines_taken, stats.redrawn));
    }
    let secrets = experiment.secrets(&engine.options);
    Ok(Summary::new(&engine, experiment, &observations, audit, notes).without(&secrets))
}

/// Reads the file of keys, if there is one, and sets the number of keys. The result has lines only if they are sent in
/// order.
fn read_keys(options: &mut Options, experiment: &Experiment) -> Result<KeysFile, OptionsError> {
    let file = match &experiment.keys_file {
        Some(path) => read_keys_file(path, key_lines(options, experiment), experiment.keys_in_order)?,
        None => KeysFile::default(),
    };
    let keys = &file.keys;
    if keys.listed() > 0 && !options.targets.iter().any(Target::has_key) {
        return Err(OptionsError(format!(
            "--keys-file needs {KEY_PLACEHOLDER} in the target, a header or the body"
        )));
    } else if keys.listed() > 0 {
        options.keys = keys.listed();
    }
    if options.targets.iter().any(|target| target.host.has_key())
        && let Some(key) = keys.unfit_for_host()
    {
        return Err(OptionsError(format!("the key `{key}` cannot be a part of a host name")));
    }
    let is_number = |key| keys.owned_name(key).parse::<serde_json::Number>().is_ok();
    let mut bodies = options.targets.iter().filter_map(|target| target.body.as_deref());
    if bodies.any(Body::needs_numbers) && !(0..options.keys).all(is_number) {
        return Err(OptionsError(format!(
            "not every key is a number; put {KEY_PLACEHOLDER} in --body in quotes"
        )));
    }
    if options.keys > CLIENTS_MAX && options.targets.iter().any(|target| target.keeps_cookies) {
        return Err(OptionsError(format!("{} keys; --cookies accepts at most {CLIENTS_MAX}", options.keys)));
    }
    Ok(file)
}

/// A key is encoded when it goes into a URL, so an encoded line would be sent as another key than the log has.
fn key_lines(options: &Options, experiment: &Experiment) -> KeyLines {
    if experiment.literal_keys {
        return KeyLines::Literal;
    }
    options.targets.iter().map(Target::key_lines).min().unwrap_or(KeyLines::Plain)
}

fn read_keys_file(path: &Path, form: KeyLines, is_in_order: bool) -> Result<KeysFile, OptionsError> {
    let of_file = |text: String| format!("--keys-file {}: {text}", path.display());
    let parsed = KeysFile::read_bytes(path).and_then(|bytes| KeysFile::parse(bytes, form));
    let mut file = parsed.map_err(|problem| OptionsError(of_file(problem)))?;
    if !is_in_order {
        let repeated = file.lines.len() - file.keys.listed() as usize;
        if repeated > 0 {
            file.notes.insert(0, format!("{repeated} repeated keys are left out; --in-order sends them"));
        }
        file.lines = Vec::new();
    }
    file.notes = file.notes.into_iter().map(of_file).collect();
    Ok(file)
}

/// Says how the requests differ from one pass through a file of `count` lines.
fn notes_on_lines(count: u64, taken: u64, skipped: u64) -> Vec<String> {
    let mut notes = Vec::new();
    if taken < count {
        notes.push(format!(
            "the run took only the first {taken} of the file's {count} keys; raise --duration or --rate to send all"
        ));
    } else if taken > count {
        notes.push(format!("the run took {taken} keys, so it began again after the file's {count} keys"));
    }
    if skipped > 0 {
        notes.push(format!("{skipped} lines were skipped while the audit paused their keys"));
    }
    notes
}

/// Lowers the number of connections for a large body, so that a stalled target cannot exhaust the memory. Returns a
/// remark if it does.
fn bound_connections(options: &mut Options) -> Option<String> {
    let bodies = options.targets.iter().filter_map(|target| target.body.as_deref());
    let max = bodies.map(Body::connections_max).min().filter(|max| *max < options.connections)?;
    options.connections = max.max(options.targets.len());
    Some(format!("the size of --body allows at most {} connections", options.connections))
}

async fn dial_every_address(
    options: &Options,
    first_key: &str,
    notes: &mut Vec<String>,
) -> Result<Vec<Vec<Dialer>>, LoadError> {
    let (mut all, connections) = (Vec::new(), options.connections / options.targets.len());
    for target in &options.targets {
        let (dialers, note) = Dialer::new(target, first_key).await?.spread(connections).await;
        for dialer in &dialers {
            dialer.check_certificate(target).await?;
        }
        notes.extend(note.map(|note| format!("{}: {note}", target.authority)));
        all.push(dialers);
    }
    Ok(all)
}

async fn dial(targets: &[Target]) -> Result<Vec<Dialer>, LoadError> {
    let mut dialers = Vec::with_capacity(targets.len());
    for target in targets {
        let dialer = Dialer::new(target, "").await?;
        dialer.check_certificate(target).await?;
        dialers.push(dialer);
    }
    Ok(dialers)
}

fn advice(kind: &str) -> &'static str {
    match kind {
        "NOAUTH" | "WRONGPASS" | "AUTH: WRONGPASS" => "put the password into REDISCLI_AUTH",
        "ERR ringway" => "`ringway status` at the proxy names the cause",
        _ => "is the service ready?",
    }
}

/// Runs the preparation and the load, waits for the actions, and runs the final reads. `keys` includes those that
/// inserts may add. `lines` are the keys that are sent in order, if any.
async fn stages(
    engine: &Rc<Engine>,
    schedule: Schedule,
    keys: u32,
    lines: Vec<u32>,
    observations: oneshot::Receiver<Observations>,
) -> Result<Observations, LoadError> {
    let options = &engine.options;
    if options.audit {
        each_key(engine, keys, Phase::Preparation, Method::Read).await?;
    }
    if options.preload {
        each_key(engine, options.keys, Phase::Preparation, Method::Write).await?;
    }
    if engine.stopped.get() {
        return Err(LoadError::Stopped);
    }
    let mut workload =
        Workload::new(options.mix, options.distribution, options.keys, keys - options.keys, options.seed)
            .in_order(lines);
    engine.drive(schedule, &mut workload).await?;
    engine.stats.borrow_mut().lines_taken = workload.lines_taken();
    let observations = observations.await.map_err(io::Error::other)?;
    if options.audit {
        each_key(engine, keys, Phase::FinalReads, Method::Read).await?;
    }
    Ok(observations)
}

/// Performs the same operation on every key, over several connections.
async fn each_key(engine: &Rc<Engine>, keys: u32, phase: Phase, method: Method) -> Result<(), LoadError> {
    let next = Rc::new(Cell::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..PREPARE_CONNECTIONS.min(keys) {
        let (engine, next) = (engine.clone(), next.clone());
        tasks.spawn_local(async move {
            let mut clients = Vec::from_iter((0..engine.target_count()).map(|_| ClientConnection::default()));
            let mut wasted = Duration::ZERO;
            while next.get() < keys && !(phase == Phase::Preparation && engine.stopped.get()) {
                let key = next.replace(next.get() + 1);
                one_key(&engine, &mut clients, &mut wasted, phase, method, key).await?;
            }
            Ok::<_, LoadError>(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.map_err(io::Error::other)??;
    }
    Ok(())
}

/// Tries an operation on a key until it succeeds, at most [`PREPARE_ATTEMPTS_MAX`] times. If a key cannot be read
/// after the load, this is recorded for the verdict. `wasted`: the time that this connection's failures have taken.
async fn one_key(
    engine: &Rc<Engine>,
    clients: &mut [ClientConnection],
    wasted: &mut Duration,
    phase: Phase,
    method: Method,
    key: u32,
) -> Result<(), LoadError> {
    let mut last_failure = (String::new(), 0);
    for attempt in 0..PREPARE_ATTEMPTS_MAX {
        if phase == Phase::FinalReads && *wasted > WASTED_TIME_MAX {
            break;
        }
        let started = Instant::now();
        let target_index = (key as usize + attempt) % engine.target_count();
        let job = engine.job(phase, target_index, method, key);
        let result = engine.perform(&mut clients[target_index], &job).await;
        let Outcome::Failed { kind, .. } = result.outcome else { return Ok(()) };
        last_failure = (kind, target_index);
        if phase == Phase::Preparation && engine.stopped.get() {
            return Ok(());
        }
        tokio::time::sleep(PREPARE_PAUSE).await;
        *wasted += started.elapsed();
    }
    if phase == Phase::FinalReads {
        if let Some(recorder) = engine.recorder.borrow_mut().as_mut() {
            recorder.unread();
        }
        return Ok(());
    }
    let (kind, target_index) = last_failure;
    Err(LoadError::Prepare {
        key: engine.keys.owned_name(key),
        target: engine.options.targets[target_index].to_string(),
        kind,
    })
}

/// Raises the limit of open files to `needed`, or as far as the system allows. Connections beyond the limit fail and
/// count as errors.
fn raise_descriptors(needed: u64) {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < needed) {
        let raised = maximum.map_or(needed, |maximum| maximum.min(needed));
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_that_differs_from_one_pass_through_its_file_gets_a_note() {
        assert!(notes_on_lines(10, 10, 0).is_empty());
        for (taken, skipped, expected) in [
            (9, 0, "only the first 9 of the file's 10"),
            (11, 0, "began again"),
            (10, 2, "2 lines were skipped"),
        ] {
            let notes = notes_on_lines(10, taken, skipped);
            assert!(notes.len() == 1 && notes[0].contains(expected), "{notes:?}");
        }
    }
}
