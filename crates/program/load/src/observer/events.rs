//! Follows the events of the cluster during the run.

use std::cell::RefCell;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::admin::AdminConnection;
use crate::clock::Clock;

/// Time between two requests for events.
const EVENTS_INTERVAL: Duration = Duration::from_millis(250);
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

/// The events of a run, and the problems with their source.
#[derive(Debug, Default)]
pub(crate) struct ClusterEvents {
    /// Events with their time on the run's clock, in nanoseconds.
    pub(crate) events: Vec<(i64, TheirEvent)>,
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

/// Asks for events until the future is dropped. Returns if the listener has none.
pub(super) async fn follow(connection: &AdminConnection, clock: Clock, log: &RefCell<ClusterEvents>) {
    let mut interval = tokio::time::interval(EVENTS_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut after, mut warned) = (0, false);
    loop {
        interval.tick().await;
        let answer = connection.get(&connection.of_pool(&format!("/v1/events?after={after}"))).await;
        let mut log = log.borrow_mut();
        match answer {
            Ok((404, body)) if String::from_utf8_lossy(&body).contains("unknown_pool") => {
                let admin = connection.authority();
                return log
                    .note(format!("{admin} has no pool of the name in --pool, so no move of keys is seen"));
            }
            Ok((404, _)) => {
                log.note(format!("{} has no /v1/events; no events are shown", connection.authority()));
                return;
            }
            Ok((200, body)) => match serde_json::from_slice::<TheirEvents>(&body) {
                // Event ids that decrease show that the process has restarted and counts from the beginning.
                Ok(page) if page.next < after => after = 0,
                Ok(page) => {
                    after = page.events.iter().map(|event| event.id).max().unwrap_or(after).max(after);
                    page.events.into_iter().for_each(|event| log.add_event(event, clock));
                }
                Err(_) if warned => {}
                Err(_) => {
                    warned = true;
                    log.note(format!("{}: the response of /v1/events is invalid", connection.authority()));
                }
            },
            Ok(_) | Err(()) if warned => {}
            Ok((status, _)) => {
                warned = true;
                let advice = if status == 401 { "; give its token with --token-file" } else { "" };
                log.note(format!("{}: /v1/events responded with {status}{advice}", connection.authority()));
            }
            Err(()) => {
                warned = true;
                log.note(format!(
                    "{} does not respond; the request is repeated until it does",
                    connection.authority()
                ));
            }
        }
    }
}

impl ClusterEvents {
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
        let now_ms = clock.unix_ms();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_events_from_long_before_the_load_run_are_left_out() {
        let clock = Clock::start();
        let mut log = ClusterEvents::default();
        let event = |at_ms| TheirEvent {
            id: 1,
            at_ms,
            kind: "member_dead".to_owned(),
            subject: "n3\n".to_owned(),
            text: "x".repeat(1_000),
        };
        log.add_event(event(clock.origin_unix_ms - 100_000), clock);
        assert!(log.events.is_empty());
        log.add_event(event(clock.origin_unix_ms - 1_000), clock);
        log.add_event(event(clock.origin_unix_ms + 1_000_000), clock);
        let at: Vec<i64> = log.events.iter().map(|(at, _)| *at).collect();
        assert_eq!(at[0], -1_000_000_000);
        assert!((0..60_000_000_000).contains(&at[1]), "{at:?}");
        assert_eq!((log.events[0].1.subject.as_str(), log.events[0].1.text.len()), ("n3", TEXT_CHARS_MAX));
    }
}
