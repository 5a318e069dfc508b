//! Commands that wait in the session until the record has changed: during a commit or a switch of keys, and before the first `FUNCTION`.

use std::time::Duration;

use ringway_choice::Reason;
use ringway_redis_core::RecordPlace;
use ringway_resp::action::{Action, SessionCommand};
use ringway_resp::command::{has_block_option, reads_from_end};
use tokio::time::Instant;

use super::transaction::Transaction;
use super::{Call, Progress, Session};

/// Pause between two looks at the facts.
const HOLD_PAUSE: Duration = Duration::from_millis(10);

impl Session {
    /// What becomes of a command that cannot be routed now. `None` if it can.
    pub(super) fn hold(&mut self, call: Call<'_>) -> Option<Progress> {
        let Call { planner, command, .. } = call;
        let (shared, hold_time) = (&planner.view.shared, planner.view.options.hold_time);
        let is_routed = match command.action {
            Action::Session(kind) => matches!(kind, SessionCommand::Exec | SessionCommand::Watch),
            // Its link asks the held server what `$` means.
            Action::ReadStreams => !(has_block_option(call.request) && reads_from_end(call.request)),
            _ => true,
        };
        // Other commands wait at the link to the held server, if they need it.
        let needs_all_servers = match command.action {
            Action::Session(SessionCommand::Exec) => {
                self.watch.is_none()
                    && self.transaction.as_ref().is_some_and(Transaction::has_several_partitions)
            }
            action => matches!(action, Action::Servers(_)),
        };
        let facts = planner.keys.facts;
        let since = match facts.held_since.or(facts.switching_since.filter(|_| needs_all_servers)) {
            Some(since) if is_routed => {
                facts.servers.values().map(|it| it.excused_until).fold(since, Duration::max)
            }
            _ if command.name == "function" && self.needs_library(call) => {
                let since = *shared.functions_needed_since.get_or_init(|| shared.now());
                shared.doubt.notify_one();
                // If the record cannot leave the library, the command passes, and the keeper writes the record back.
                Some(since).filter(|since| shared.now() < *since + hold_time)?
            }
            _ => return None,
        };
        if shared.now() < since + hold_time {
            self.is_held = true;
            self.wake_at(Instant::now() + HOLD_PAUSE);
            return Some(Progress::Later);
        }
        if command.action == Action::Session(SessionCommand::Exec) {
            self.transaction = None;
            self.unwatch();
        } else if command.action == Action::Session(SessionCommand::Watch) {
            self.watch = Some(super::Watch::Refused);
        }
        let failure =
            planner.view.failure(Reason::NotReady, None, "a commit is under way; see `ringway status`");
        Some(self.fail(Some(call), &failure))
    }

    fn needs_library(&self, Call { planner, .. }: Call<'_>) -> bool {
        (0..planner.view.servers.len())
            .any(|server| planner.record_place(server) == Some(RecordPlace::Library))
    }
}
