//! A run, from the first read of the keys to the verdict.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use thiserror::Error;
use tokio::runtime::Builder;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::Instant;

use crate::audit::{Auditor, Recorder};
use crate::clock::Clock;
use crate::engine::{ClientConnection, Engine};
use crate::follow::Followers;
use crate::options::{Options, OptionsError, Target};
use crate::outcome::{Method, Outcome};
use crate::progress::{ProgressMeter, RunProgress};
use crate::random::mix;
use crate::stats::Phase;
use crate::summary::Summary;
use crate::value::Values;
use crate::workload::{Workload, key_name};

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
const DESCRIPTORS_SPARE: u64 = 64;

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

/// Runs the load on this thread and the audit on another one, and judges the result. `on_progress` receives the
/// progress every second. When `stop` completes, the load ends early and is judged all the same.
///
/// # Errors
/// See [`LoadError`]. Failed requests are part of the verdict and not an error of the run.
pub fn run(
    options: Options,
    mut on_progress: impl FnMut(&RunProgress),
    stop: impl Future<Output = ()>,
) -> Result<Summary, LoadError> {
    options.check()?;
    raise_descriptors(options.connections as u64 + DESCRIPTORS_SPARE);
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let local = LocalSet::new();
    local.block_on(&runtime, async {
        let targets = resolve(&options.targets).await?;
        let admins = resolve(&options.admins).await?;
        let admins: Vec<(Target, SocketAddr)> = options.admins.iter().cloned().zip(admins).collect();
        let clock = Clock::start();
        let values = Values::new(mix(options.seed ^ clock.origin_unix_ms), options.value_bytes);
        let keys = options.keys + options.insert_room();
        let auditor = if options.audit { Some(Auditor::start()?) } else { None };
        let counters = auditor.as_ref().map(Auditor::counters);
        let mut recorder = auditor.map(|auditor| Recorder::new(keys, values, auditor));
        if options.targets.iter().any(Target::reads_any) {
            recorder.iter_mut().for_each(Recorder::expect_any_reads);
        }
        let engine = Rc::new(Engine::new(options, clock, targets, values, recorder));
        let followers = Followers::start(&admins, clock);

        let mut stop = pin!(stop);
        let mut progress = ProgressMeter::new(counters.clone());
        let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
        let mut stages = pin!(stages(&engine, keys));
        let has_started = loop {
            tokio::select! {
                ended = &mut stages => break ended?,
                _ = interval.tick() => on_progress(&progress.tick(&engine)),
                () = &mut stop, if !engine.stopped.get() => engine.stop(),
            }
        };
        if !has_started {
            return Err(LoadError::Stopped);
        }
        on_progress(&progress.tick(&engine));
        let audit = engine.recorder.take().map(|recorder| recorder.into_auditor().finish());
        debug_assert!(counters.is_none_or(|live| {
            audit.as_ref().is_some_and(|audit| audit.violated() == live.violated.load(Ordering::Relaxed))
        }));
        Ok(Summary::new(&engine, &followers.observations.borrow(), audit))
    })
}

fn advice(kind: &str) -> &'static str {
    match kind {
        "NOAUTH" | "WRONGPASS" => "put the password into REDISCLI_AUTH",
        _ => "is the service ready?",
    }
}

/// Runs the preparation, the load and the final reads. Returns `false` if the run was stopped before the load.
async fn stages(engine: &Rc<Engine>, keys: u32) -> Result<bool, LoadError> {
    let options = &engine.options;
    if options.audit {
        each_key(engine, keys, Phase::Preparation, Method::Read).await?;
    }
    if options.preload {
        each_key(engine, options.keys, Phase::Preparation, Method::Write).await?;
    }
    if engine.stopped.get() {
        return Ok(false);
    }
    let mut workload =
        Workload::new(options.mix, options.distribution, options.keys, options.insert_room(), options.seed);
    engine.drive(&mut workload).await?;
    if options.audit {
        each_key(engine, keys, Phase::FinalReads, Method::Read).await?;
    }
    Ok(true)
}

/// Performs the same operation on every key, over several connections.
async fn each_key(engine: &Rc<Engine>, keys: u32, phase: Phase, method: Method) -> Result<(), LoadError> {
    let next = Rc::new(Cell::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..PREPARE_CONNECTIONS.min(keys) {
        let (engine, next) = (engine.clone(), next.clone());
        tasks.spawn_local(async move {
            let (mut client, mut wasted) = (ClientConnection::default(), Duration::ZERO);
            while next.get() < keys && !(phase == Phase::Preparation && engine.stopped.get()) {
                let key = next.replace(next.get() + 1);
                one_key(&engine, &mut client, &mut wasted, phase, method, key).await?;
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
    client: &mut ClientConnection,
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
        let result = engine.perform(client, &engine.job(phase, target_index, method, key)).await;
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
        key: key_name(key),
        target: engine.options.targets[target_index].to_string(),
        kind,
    })
}

async fn resolve(targets: &[Target]) -> Result<Vec<SocketAddr>, LoadError> {
    let mut addresses = Vec::with_capacity(targets.len());
    for target in targets {
        let refuse = |error| LoadError::Resolve { authority: target.authority.clone(), error };
        let mut found = tokio::net::lookup_host(&target.authority).await.map_err(refuse)?;
        addresses.push(found.next().ok_or_else(|| refuse(io::ErrorKind::NotFound.into()))?);
    }
    Ok(addresses)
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
