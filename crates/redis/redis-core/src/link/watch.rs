//! The connection that watches a client's keys. The server forgets the keys with the connection, so it outlives holds.
//!
//! A hold lets a young transaction go on. Otherwise the connection is *parked*: it takes a name that no fence kills, and
//! sends nothing. Before its next command it takes the name of the edition in force and checks the record, as a new
//! connection does.

use std::time::Duration;

use ringway_reason::Reason;
use ringway_resp::command::{CommandTable, Effect};
use ringway_resp::{request, write};

use super::greeting::{RecordCheck, naming};
use super::{Conditions, Failure, Link, Output, Recipient, Sending, Waiter};
use crate::facts::{ServerFacts, Verdict};
use crate::record::{self, Stamp};

/// The hold of a move waits for a transaction until it has this age. A fence kills connections after three times as long.
pub const TRANSACTION_TIME_MAX: Duration = Duration::from_millis(500);
/// Pause after a parked connection has found another record than the facts name.
const CHECK_PAUSE: Duration = Duration::from_millis(20);

/// What a command has to do with the keys that its connection watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchStep {
    /// Nothing, so any connection can carry the command.
    None,
    /// It is the first `WATCH`, which follows its keys like any command.
    Begins,
    /// It is a further `WATCH`.
    Adds,
    /// It is the transaction, which only the watching connection may carry.
    Ends,
}

/// Why no server watches a client's keys any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchLoss {
    /// A watched key has another server. `EXEC` replies nil.
    Moved,
    /// The connection has ended for this reason. `EXEC` gets an error, because nil would say that a key has changed.
    Interrupted(Reason),
}

pub(super) struct Watch {
    keys: Vec<Vec<u8>>,
    /// When the first `WATCH` got its connection.
    since: Duration,
    loss: Option<WatchLoss>,
}

/// The state of a connection that carries no commands of its client.
pub(super) enum Parking {
    /// The next check may begin at this time.
    Waiting(Duration),
    /// The server is asked whether it serves this edition. A fence would kill a connection with an outdated name.
    Probing(Stamp, RecordCheck),
    /// The connection takes the name of this edition, and asks again.
    Checking(Stamp, RecordCheck),
}

impl WatchLoss {
    /// The failure of the transaction. `None` if its reply is nil.
    #[must_use]
    pub fn failure(self) -> Option<Failure> {
        match self {
            Self::Moved => None,
            Self::Interrupted(reason) => Some(Failure::Unwatched(reason)),
        }
    }
}

impl<R: Recipient> Link<R> {
    /// Queues a `WATCH`. The link must be its client's own until [`Self::end_watch`].
    pub fn push_watch(&mut self, command: &[u8], now: Duration, recipient: R) {
        let step = if self.watch.is_some() { WatchStep::Adds } else { WatchStep::Begins };
        let watch = self.watch.get_or_insert(Watch { keys: Vec::new(), since: now, loss: None });
        request::for_each(command, |request| watch.keys.extend(request.words_from(1).map(<[u8]>::to_vec)));
        self.push(command, Sending { watch: step, ..Sending::of(Effect::Read) }, Some(recipient));
    }

    /// Why the keys are not watched any more. Neither a further `WATCH` nor the transaction may be queued then.
    #[must_use]
    pub fn watch_loss(&self) -> Option<WatchLoss> {
        self.watch.as_ref()?.loss
    }

    /// Whether a hold would let the open transaction go on. Its client's commands for this server should take this link
    /// then, because the other links stop in a hold.
    #[must_use]
    pub fn has_young_transaction(&self, now: Duration) -> bool {
        let is_young = |watch: &Watch| watch.loss.is_none() && now < watch.since + TRANSACTION_TIME_MAX;
        self.watch.as_ref().is_some_and(is_young) && self.connection.is_some() && !self.queue.is_closing()
    }

    /// Call this after the reply to the transaction, or behind an `UNWATCH`. A parked connection ends.
    pub fn end_watch(&mut self) {
        self.watch = None;
    }

    /// Call this when a node of a Redis Cluster has said that a watched key is at another node.
    pub fn note_moved_key(&mut self) {
        self.lose_watch(WatchLoss::Moved);
    }

    /// Whether the open connection has sent the first `WATCH`.
    pub(super) fn is_watching(&self) -> bool {
        self.connection.is_some()
            && self.watch.as_ref().is_some_and(|watch| watch.loss.is_none())
            && !self.queue.unsent().any(begins_watch)
    }

    /// Whether the first `WATCH` has its reply. Until then, another connection can take over.
    pub(super) fn has_confirmed_watch(&self) -> bool {
        self.watch.is_some() && !self.waiters().any(begins_watch)
    }

    /// Call this for a new connection, which watches no keys yet.
    pub(super) fn restart_watch(&mut self, now: Duration) {
        if self.has_confirmed_watch() {
            self.lose_watch(WatchLoss::Interrupted(Reason::UpstreamReset));
        } else if let Some(watch) = &mut self.watch {
            watch.since = now;
        }
    }

    /// Replies to the unsent commands that rely on the watch. The first loss counts.
    pub(super) fn lose_watch(&mut self, loss: WatchLoss) {
        let Some(watch) = &mut self.watch else { return };
        let loss = *watch.loss.get_or_insert(loss);
        let relies_on_watch =
            |waiter: &Waiter<R>, _: &[u8]| matches!(waiter.sending.watch, WatchStep::Adds | WatchStep::Ends);
        self.queue.remove_unsent(relies_on_watch, |recipient, sending, _| {
            self.outputs.push_back(match (sending.watch, loss.failure()) {
                (WatchStep::Ends, Some(failure)) => Output::Fail(recipient, failure),
                (WatchStep::Ends, None) => Output::Nil(recipient),
                _ => Output::Reply(recipient, write::OK.to_vec()),
            });
        });
    }

    /// Gives the watch up if a key has left this server, or fails the transaction if one of its own keys has.
    pub(super) fn follow_keys(&mut self, table: &CommandTable, is_at_server: impl Fn(&[u8]) -> bool) {
        if !self.has_confirmed_watch() {
            return;
        }
        if !self.watch.iter().flat_map(|watch| &watch.keys).all(|key| is_at_server(key)) {
            return self.lose_watch(WatchLoss::Moved);
        }
        let has_foreign_key = |waiter: &Waiter<R>, commands: &[u8]| {
            let mut is_found = false;
            request::for_each(commands, |request| {
                let Some(command) = table.find(request) else { return };
                command.for_each_key(request, |key| {
                    is_found |= key != record::KEY.as_bytes() && !is_at_server(key);
                });
            });
            waiter.sending.watch == WatchStep::Ends && is_found
        };
        let mut has_failed = false;
        self.queue.remove_unsent(has_foreign_key, |recipient, _, _| {
            let problem = "a commit has parted the keys of the transaction from the watched ones".to_owned();
            self.outputs.push_back(Output::Fail(recipient, Failure::NotSent(Reason::Superseded, problem)));
            has_failed = true;
        });
        if has_failed {
            self.lose_watch(WatchLoss::Interrupted(Reason::Superseded));
        }
    }

    /// Whether the connection may outlive a hold or an edition.
    pub(super) fn may_park(&self, conditions: &Conditions<'_>) -> bool {
        let is_same_primary = |server: &ServerFacts| {
            self.connection().is_some_and(|greeted| greeted.term == server.term)
                && !matches!(server.verdict, Verdict::Wrong { .. })
        };
        self.is_watching()
            && conditions.stamp.is_some()
            && conditions.server.is_some_and(is_same_primary)
            && !self.queue.needs_next_connection()
    }

    /// Parks the connection. The server must owe no reply.
    pub(super) fn park(&mut self, now: Duration, check_at: Duration) {
        let Some(connection) = &mut self.connection else { return };
        connection.parking = Some(Parking::Waiting(check_at));
        connection.silent_since = now;
        connection.is_finishing = false;
        connection.outlasts_hold = false;
        self.queue.ask_alone(&[naming(None)]);
    }

    /// Lets a parked connection go on when it has commands and its server takes them. Returns why it must end instead.
    pub(super) fn follow_parking(&mut self, conditions: &Conditions<'_>) -> Option<Reason> {
        if !self.may_park(conditions) {
            return Some(Reason::Superseded);
        }
        let now = conditions.now;
        let server = conditions.server?;
        let stamp = conditions.stamp?;
        let is_serving = self.obstacle(server).is_none();
        let connection = self.connection.as_mut()?;
        if std::mem::take(&mut self.has_progressed) || self.queue.is_closed() {
            connection.silent_since = now;
        }
        if !self.queue.is_closed() {
            let silence = conditions.waited_since(connection.silent_since);
            return (silence > Some(conditions.reply_time_max)).then_some(Reason::UpstreamTimeout);
        }
        let greeted = &connection.greeted;
        match connection.parking.as_ref()? {
            Parking::Probing(checked, check) | Parking::Checking(checked, check)
                if !is_serving
                    || *checked != stamp
                    || !check.check_on_open_connection(self.queue.own_replies()) =>
            {
                self.refused_since.get_or_insert(now);
                self.park(now, now + CHECK_PAUSE);
            }
            Parking::Probing(..) => {
                let check = RecordCheck::new(&greeted.server, server, Some(stamp));
                self.queue.ask_alone(&check.commands_on_open_connection(Some(stamp), greeted.database));
                connection.parking = Some(Parking::Checking(stamp, check));
            }
            Parking::Checking(..) => {
                connection.parking = None;
                connection.greeted.stamp = Some(stamp);
                self.refused_since = None;
                self.queue.reopen();
            }
            Parking::Waiting(_) if self.refused_since.is_some_and(|since| conditions.is_hold_over(since)) => {
                return Some(Reason::NoLiveOwner);
            }
            Parking::Waiting(check_at) => {
                if is_serving && now >= *check_at && self.queue.unsent().next().is_some() {
                    let check = RecordCheck::new(&greeted.server, server, Some(stamp));
                    self.queue.ask_alone(&check.commands_on_open_connection(None, greeted.database));
                    connection.parking = Some(Parking::Probing(stamp, check));
                }
            }
        }
        None
    }
}

fn begins_watch<R>(waiter: &Waiter<R>) -> bool {
    waiter.sending.watch == WatchStep::Begins
}
