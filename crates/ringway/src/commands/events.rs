//! `ringway events`: the recent events of the cluster, as one process has seen them.

use std::process::ExitCode;
use std::time::Duration;

use ringway_admin::client::AdminClient;
use ringway_admin::events::EventView;
use ringway_admin::text::printable;
use ringway_proxy::access_log::rfc3339;
use serde::Deserialize;

use crate::cli::EventsArgs;
use crate::commands::print_to_reader;
use crate::exit::Failure;
use crate::log;

/// Pause between two requests of `--follow`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The part of `/v1/events` that this command uses.
#[derive(Debug, Deserialize)]
struct EventsPage {
    /// The events, oldest first.
    events: Vec<EventView>,
    /// The number of the last event.
    next: u64,
    /// Changes when the process restarts.
    life: u64,
}

/// Prints the last events, and with `--follow` every new one until Ctrl-C.
///
/// # Errors
/// The admin listener does not answer, or its response is invalid. `--follow` fails only at the first request. Later,
/// it waits until the process answers again.
pub(crate) async fn run(args: &EventsArgs) -> Result<ExitCode, Failure> {
    let mut page = fetch(args, args.after.unwrap_or(0)).await?;
    if args.after.is_none() {
        page.events.drain(..page.events.len().saturating_sub(args.last));
    }
    let mut place = Place { next: page.next, life: page.life };
    let mut is_reachable = true;
    while print_to_reader(&render(&page.events, args.admin.json)?)? && args.follow {
        tokio::time::sleep(POLL_INTERVAL).await;
        page = match fetch_after(args, &mut place).await {
            Ok(page) => page,
            Err(failure) if failure.is_unreachable() => {
                if is_reachable {
                    log::write_line(format_args!("waiting: {failure}"));
                }
                is_reachable = false;
                page.events.clear();
                continue;
            }
            Err(failure) => return Err(failure),
        };
        is_reachable = true;
    }
    Ok(ExitCode::SUCCESS)
}

/// How far the events of a process have been read.
struct Place {
    next: u64,
    life: u64,
}

impl Place {
    /// Whether the page comes from another run of the process, whose numbers start at 1 again.
    fn is_before_restart(&self, page: &EventsPage) -> bool {
        page.life != self.life
    }
}

/// Fetches the events after `place`, and advances `place`. After a restart of the process, fetches all its events.
async fn fetch_after(args: &EventsArgs, place: &mut Place) -> Result<EventsPage, Failure> {
    let mut page = fetch(args, place.next).await?;
    if place.is_before_restart(&page) {
        log::write_line("the process has restarted: these are its events since then");
        page = fetch(args, 0).await?;
    }
    *place = Place { next: page.next, life: page.life };
    Ok(page)
}

async fn fetch(args: &EventsArgs, after: u64) -> Result<EventsPage, Failure> {
    AdminClient::connect(&args.admin.admin).await?.get(&format!("/v1/events?after={after}")).await
}

fn render(events: &[EventView], json: bool) -> Result<String, Failure> {
    let mut out = String::new();
    for event in events {
        out.push_str(&if json { serde_json::to_string(event)? } else { line(event) });
        out.push('\n');
    }
    Ok(out)
}

/// An event as a line. The subject is left out if it stands in the text. That of an event in a pool is `POOL/SUBJECT`.
fn line(event: &EventView) -> String {
    let EventView { at_ms, kind, subject, text, .. } = event;
    let missing: Vec<&str> = subject.split('/').filter(|part| !text.contains(part)).collect();
    let subject = if missing.is_empty() { String::new() } else { missing.join("/") + ": " };
    printable(&format!("{}  {kind:<16}  {subject}{text}", rfc3339(*at_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_event_has_its_time_its_kind_and_its_subject() {
        let event = |kind: &str, subject: &str, text: &str| EventView {
            id: 7,
            at_ms: 1_700_000_000_123,
            kind: kind.to_owned(),
            subject: subject.to_owned(),
            text: text.to_owned(),
        };
        assert_eq!(
            line(&event("member_dead", "n4", "n4 is dead")),
            "2023-11-14T22:13:20.123Z  member_dead       n4 is dead"
        );
        assert_eq!(
            line(&event("serving", "partition 7", "served here at epoch 2")),
            "2023-11-14T22:13:20.123Z  serving           partition 7: served here at epoch 2"
        );
        assert!(
            line(&event("backend_down", "web/a", "pool web: a is down")).ends_with("  pool web: a is down")
        );
        assert!(!line(&event("backend_down", "b", "answers \x1b[2J\n")).contains(['\x1b', '\n']));
    }

    #[test]
    fn events_command_detects_the_restart_of_the_process_that_it_follows() {
        let place = Place { next: 50, life: 1 };
        let page = |next, life| EventsPage { events: Vec::new(), next, life };
        assert!(!place.is_before_restart(&page(50, 1)));
        assert!(place.is_before_restart(&page(60, 2)), "more events than before the restart");
    }
}
