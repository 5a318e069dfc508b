//! Follows the events and metrics of the cluster during the run.
//!
//! Problems with an admin listener never fail a run. They only add a note to the report.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::Clock;
use crate::options::Target;
use crate::wire::Connection;

/// Time between two requests for events.
const EVENTS_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two requests for metrics.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a request to an admin listener.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of events that are kept. If there were more, a note in the report says so.
const EVENTS_MAX: usize = 10_000;
/// Longest text of an event that is kept, in characters.
const TEXT_CHARS_MAX: usize = 300;
/// Longest accepted delay of an event, in milliseconds. If an event of the run arrives later, its time of arrival is
/// used instead of its own time. Events from longer than this before the run are ignored.
const EVENT_DELAY_MAX_MS: u64 = 10_000;

/// An event of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Event {
    /// Seconds from the first arrival; negative before it.
    pub at_seconds: f64,
    /// The kind, as the cluster names it.
    pub kind: String,
    /// The node or partition that the event is about.
    pub subject: String,
    /// A description.
    pub text: String,
}

/// The metrics at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Sample {
    /// Time on the run's clock.
    pub(crate) at: u64,
    /// Number of held requests, summed over all admin listeners.
    pub(crate) held: Option<f64>,
    /// Number of handoffs in progress, summed over all admin listeners.
    pub(crate) handoffs: Option<f64>,
    /// The sum of all partitions' epochs, as the largest value of any admin listener. It grows by one with every claim.
    pub(crate) epochs: Option<f64>,
}

/// All events, metrics and notes of a run.
#[derive(Debug, Default)]
pub(crate) struct ClusterObservations {
    /// Events with their time on the run's clock, in nanoseconds.
    pub(crate) events: Vec<(i64, TheirEvent)>,
    pub(crate) samples: Vec<Sample>,
    pub(crate) notes: Vec<String>,
    dropped: u64,
}

/// An event in the format of the admin listener.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct TheirEvent {
    id: u64,
    at_ms: u64,
    pub(crate) kind: String,
    #[serde(default)]
    pub(crate) subject: String,
    #[serde(default)]
    pub(crate) text: String,
}

#[derive(Debug, Deserialize)]
struct TheirEvents {
    events: Vec<TheirEvent>,
    next: u64,
}

/// The tasks that follow the cluster. They end when this value is dropped.
#[derive(Debug)]
pub(crate) struct Followers {
    pub(crate) observations: Rc<RefCell<ClusterObservations>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Followers {
    /// Starts the tasks. Must be called in a `LocalSet`.
    pub(crate) fn start(admins: &[(Target, SocketAddr)], clock: Clock) -> Self {
        let observations = Rc::new(RefCell::new(ClusterObservations::default()));
        let mut tasks = Vec::new();
        if let Some((target, address)) = admins.first() {
            let connection = AdminConnection::new(target, *address);
            tasks.push(tokio::task::spawn_local(follow_events(connection, clock, observations.clone())));
            let connections =
                admins.iter().map(|(target, address)| AdminConnection::new(target, *address)).collect();
            tasks.push(tokio::task::spawn_local(follow_metrics(connections, clock, observations.clone())));
        }
        Self { observations, tasks }
    }
}

impl Drop for Followers {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

async fn follow_events(
    mut connection: AdminConnection,
    clock: Clock,
    observations: Rc<RefCell<ClusterObservations>>,
) {
    let mut interval = tokio::time::interval(EVENTS_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut after, mut warned) = (0, false);
    loop {
        interval.tick().await;
        let answer = connection.get(&format!("/v1/events?after={after}")).await;
        let mut observations = observations.borrow_mut();
        match answer {
            Ok((404, _)) => {
                observations.note(format!("{} has no /v1/events; no events are shown", connection.authority));
                return;
            }
            Ok((200, body)) => match serde_json::from_slice::<TheirEvents>(&body) {
                // Event ids that decrease show that the process has restarted and counts from the beginning.
                Ok(page) if page.next < after => after = 0,
                Ok(page) => {
                    after = page.events.iter().map(|event| event.id).max().unwrap_or(after).max(after);
                    page.events.into_iter().for_each(|event| observations.add_event(event, clock));
                }
                Err(_) if warned => {}
                Err(_) => {
                    warned = true;
                    observations
                        .note(format!("{}: the response of /v1/events is invalid", connection.authority));
                }
            },
            Ok(_) | Err(()) if warned => {}
            Ok((status, _)) => {
                warned = true;
                observations.note(format!("{}: /v1/events responded with {status}", connection.authority));
            }
            Err(()) => {
                warned = true;
                observations.note(format!(
                    "{} does not respond; the request is repeated until it does",
                    connection.authority
                ));
            }
        }
    }
}

async fn follow_metrics(
    mut connections: Vec<AdminConnection>,
    clock: Clock,
    observations: Rc<RefCell<ClusterObservations>>,
) {
    let mut interval = tokio::time::interval(METRICS_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let mut sample = Sample { at: clock.now(), ..Sample::default() };
        for connection in &mut connections {
            if let Ok((200, body)) = connection.get("/metrics").await {
                sample.add(&String::from_utf8_lossy(&body));
            }
        }
        observations.borrow_mut().samples.push(sample);
    }
}

impl ClusterObservations {
    fn note(&mut self, note: String) {
        self.notes.push(note);
    }

    fn add_event(&mut self, mut event: TheirEvent, clock: Clock) {
        if self.events.len() == EVENTS_MAX {
            self.dropped += 1;
            if self.dropped == 1 {
                self.note(format!("more than {EVENTS_MAX} events; the later ones are left out"));
            }
            return;
        }
        for text in [&mut event.kind, &mut event.subject, &mut event.text] {
            *text = text.chars().filter(|c| !c.is_control()).take(TEXT_CHARS_MAX).collect();
        }
        let now_ms = clock.origin_unix_ms + clock.now() / 1_000_000;
        let age_ms = now_ms.saturating_sub(event.at_ms);
        if event.at_ms < clock.origin_unix_ms && age_ms > EVENT_DELAY_MAX_MS + clock.now() / 1_000_000 {
            // The event happened too long before the run.
            return;
        }
        let is_plausible =
            event.at_ms <= now_ms && (age_ms <= EVENT_DELAY_MAX_MS || event.at_ms < clock.origin_unix_ms);
        let at_ms = if is_plausible { event.at_ms } else { now_ms };
        let at_ms = i64::try_from(at_ms).unwrap_or(i64::MAX);
        let origin = i64::try_from(clock.origin_unix_ms).unwrap_or(i64::MAX);
        self.events.push((at_ms.saturating_sub(origin).saturating_mul(1_000_000), event));
    }
}

impl Sample {
    /// Adds the metrics of one listener, in the text format of Prometheus.
    fn add(&mut self, text: &str) {
        let mut sums: BTreeMap<&str, f64> = BTreeMap::new();
        for line in text.lines().filter(|line| line.starts_with("ringway_")) {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse::<f64>() else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            // A committed handoff has moved its partition and is no longer in progress.
            let is_finished =
                ["committed", "cleanup"].iter().any(|phase| labels.contains(&format!("phase=\"{phase}\"")));
            if matches!(name, "ringway_held_requests" | "ringway_map_epochs")
                || name == "ringway_handoffs" && !is_finished
            {
                *sums.entry(name).or_default() += value;
            }
        }
        let add = |sum: &mut Option<f64>, name| {
            if let Some(value) = sums.get(name) {
                *sum = Some(sum.unwrap_or(0.0) + value);
            }
        };
        add(&mut self.held, "ringway_held_requests");
        add(&mut self.handoffs, "ringway_handoffs");
        let epochs = sums.get("ringway_map_epochs").copied();
        self.epochs = self.epochs.into_iter().chain(epochs).reduce(f64::max);
    }
}

/// A connection to an admin listener, which is opened again when it fails.
#[derive(Debug)]
struct AdminConnection {
    authority: String,
    base: String,
    address: SocketAddr,
    http: Option<Connection>,
}

impl AdminConnection {
    fn new(target: &Target, address: SocketAddr) -> Self {
        let (authority, base) = (target.authority.clone(), target.base().to_owned());
        Self { authority, base, address, http: None }
    }

    /// Requests a path. Returns the status and the body.
    async fn get(&mut self, path: &str) -> Result<(u16, Vec<u8>), ()> {
        let Self { authority, base, address, http } = self;
        let request = format!("GET {base}{path} HTTP/1.1\r\nHost: {authority}\r\n\r\n");
        let exchange = async {
            let mut connection = match http.take().filter(Connection::is_usable) {
                Some(connection) => connection,
                None => Connection::connect(*address).await?,
            };
            let reply = connection.exchange(request.as_bytes(), &Cell::new(false)).await?;
            let body = connection.body().to_vec();
            *http = Some(connection);
            Ok::<_, crate::wire::ExchangeError>((reply.status, body))
        };
        tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.map_err(drop)?.map_err(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_sample_sums_the_partition_moves_of_all_nodes() {
        let mut sample = Sample::default();
        sample.add(
            "# HELP ringway_held_requests x\nringway_held_requests 3\nringway_map_epochs 70\n\
             ringway_handoffs{phase=\"copying\"} 2\nringway_handoffs{phase=\"fenced\"} 1\nringway_handoffs{phase=\"cleanup\"} 9\n",
        );
        sample.add("ringway_map_epochs 72\nringway_handoffs{phase=\"copying\"} 1\nringway_held_requests_other 9\nnonsense\nringway_x y\n");
        let expected = Sample { at: 0, held: Some(3.0), handoffs: Some(4.0), epochs: Some(72.0) };
        assert_eq!(sample, expected);
    }

    #[test]
    fn cluster_events_from_long_before_the_load_run_are_left_out() {
        let clock = Clock::start();
        let mut observations = ClusterObservations::default();
        let event = |at_ms| TheirEvent {
            id: 1,
            at_ms,
            kind: "member_dead".to_owned(),
            subject: "n3\n".to_owned(),
            text: "x".repeat(1_000),
        };
        observations.add_event(event(clock.origin_unix_ms - 100_000), clock);
        assert!(observations.events.is_empty());
        observations.add_event(event(clock.origin_unix_ms - 1_000), clock);
        observations.add_event(event(clock.origin_unix_ms + 1_000_000), clock);
        let at: Vec<i64> = observations.events.iter().map(|(at, _)| *at).collect();
        assert_eq!(at[0], -1_000_000_000);
        assert!((0..60_000_000_000).contains(&at[1]), "{at:?}");
        assert_eq!(
            (observations.events[0].1.subject.as_str(), observations.events[0].1.text.len()),
            ("n3", TEXT_CHARS_MAX)
        );
    }
}
