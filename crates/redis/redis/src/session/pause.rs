//! `CLIENT PAUSE` and `CLIENT UNBLOCK`: one client of the proxy stops the commands of others, or ends their wait.

use std::time::Duration;

use ringway_resp::action::{Action, ServerCommand, SessionCommand};
use ringway_resp::command::Command;
use ringway_resp::request::Request;
use ringway_resp::{parse_integer, write};
use tokio::time::Instant;

use super::Session;
use super::client_commands::{Answer, SYNTAX_ERROR};
use crate::client::registry::{ClientEntry, Pause, PauseScope, Unblock};

/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The order to unblock is repeated after this time, because it may reach the server before the blocking command.
const UNBLOCK_INTERVAL: Duration = Duration::from_millis(50);
/// A connection that ends waits this long for a server to end its blocking command.
const INTERRUPTION_TIME_MAX: Duration = Duration::from_secs(1);

impl Session {
    /// `CLIENT PAUSE MILLISECONDS [WRITE|ALL]`.
    pub(super) fn pause(&self, request: Request<'_>) -> Answer {
        let time = parse_integer(request.word(2)).and_then(|number| u64::try_from(number).ok());
        let time = time.map(Duration::from_millis).filter(|time| *time <= PAUSE_MAX);
        let until = Instant::now() + time.ok_or("ERR timeout is not an integer or out of range")?;
        let has_reads = !request.has_word(3, "WRITE");
        if has_reads && request.word_count() > 3 && !request.has_word(3, "ALL") {
            return Err(SYNTAX_ERROR);
        }
        self.worker.shared.clients.pause(self.pause_scope(), Pause { until, has_reads });
        Ok(write::OK.to_vec())
    }

    pub(super) fn pause_scope(&self) -> PauseScope {
        if self.is_read_only { PauseScope::Readers } else { PauseScope::All }
    }

    /// Whether this client may close or unblock another one. At `read_listen`, it reaches only the clients of its port.
    pub(super) fn reaches(&self, other: &ClientEntry) -> bool {
        !self.is_read_only || other.local.port() == self.client.entry.local.port()
    }

    /// Whether a command must wait for the end of a pause. Commands that the proxy answers do not.
    #[cold]
    pub(super) fn waits_for_pause(&mut self, command: &Command) -> bool {
        let Some(Pause { until, has_reads }) = self.worker.shared.clients.current_pause(self.pause_scope())
        else {
            return false;
        };
        let waits = match command.action {
            Action::Session(kind) => kind == SessionCommand::Exec,
            Action::Servers(
                ServerCommand::FlushAll | ServerCommand::FlushDb | ServerCommand::BySubcommand,
            ) => true,
            Action::Servers(_) => has_reads,
            _ => has_reads || !command.is_read,
        };
        if waits {
            self.wake_at(until);
        }
        waits
    }

    /// `CLIENT UNBLOCK ID [TIMEOUT|ERROR]`.
    pub(super) fn unblock(&self, request: Request<'_>) -> Answer {
        let id = parse_integer(request.word(2)).ok_or("ERR value is not an integer or out of range")?;
        let kind = match request.word_count() {
            4 if request.has_word(3, "ERROR") => Unblock::Error,
            4 if !request.has_word(3, "TIMEOUT") => {
                return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR");
            }
            _ => Unblock::Timeout,
        };
        let client = self.worker.shared.clients.find(id as u64);
        Ok(write::integer(u8::from(
            client.is_some_and(|client| self.reaches(&client) && client.unblock(kind)),
        )))
    }

    /// Ends the blocking command of a connection that is ending. Returns whether its reply is awaited: the server may have
    /// taken an element for it already. The next element must not go to a client that has left, so that one ends at once.
    pub(crate) fn interrupt_blocking_command(&mut self) -> bool {
        let now = Instant::now();
        let deadline = *self.interruption_deadline.get_or_insert(now + INTERRUPTION_TIME_MAX);
        if now >= deadline || (self.client.entry.has_left() && !self.is_waiting_for_copies) {
            return false;
        }
        self.client.is_interrupted.set(true);
        if self.client.entry.details().unblock.is_none() {
            self.client.entry.unblock(Unblock::Error);
        }
        true
    }

    /// Lets the servers end this client's wait, if another client has asked for that. To close the connection instead could
    /// lose an element that is on its way.
    pub(super) fn follow_unblock(&mut self) {
        let Some(kind) = self.client.entry.details().unblock else { return };
        let word = if kind == Unblock::Error { "ERROR" } else { "TIMEOUT" };
        self.borrowed.iter_mut().for_each(|link| link.unblock(&self.worker, word));
        self.wake_at(Instant::now() + UNBLOCK_INTERVAL);
    }
}
