//! The commands for one connection to a server: when the connection is opened and ended, and which commands wait, fail or
//! are sent again.
//!
//! # Invariants
//!
//! - A connection is opened only while the verdict is *usable*, and ends with its term and that verdict.
//! - A connection carries commands only under the edition that it has checked. It ends with that edition, unless it
//!   watches keys.
//! - Commands leave in their order. A command is sent again only if it has certainly changed nothing.
//! - A connection that is given up with writes under way is reset, and killed ahead of the next command.
//! - Nothing outlives its connection: scripts are loaded again, watches are lost, and a link with subscriptions ends.

mod abandoned;
mod greeting;
mod queue;
mod reads;
mod rerouting;
mod stream_ends;
mod watch;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use ringway_reason::Reason;
use ringway_resp::command::{CommandTable, Effect};
use ringway_resp::miss::Miss;
use ringway_resp::reply::Reply;
use ringway_resp::write;

pub use self::abandoned::{AbandonedConnections, KillCommand, Process};
pub use self::greeting::{Dialect, Greeted, Greeting, Tracking};
pub(crate) use self::greeting::{RecordCheck, check_readonly, is_named_before, readonly};
use self::queue::CommandQueue;
pub use self::queue::{Recipient, Sending, UnexpectedReply, Waiter};
pub use self::rerouting::{keeps_keys_visible, route_again, route_waiter_again};
pub use self::stream_ends::with_stream_ends;
use self::watch::{Parking, Watch};
pub use self::watch::{TRANSACTION_TIME_MAX, WatchLoss, WatchStep};
use crate::facts::{ServerFacts, Verdict};
use crate::record::Stamp;
use crate::scripts::{SCRIPTS_MAX, Scripts};

/// A connection that is to end has this long for each reply that its server owes.
const FINISH_TIME_MAX: Duration = Duration::from_secs(1);

/// Pause between two orders to end a blocking command.
const UNBLOCK_INTERVAL: Duration = Duration::from_millis(20);

/// With [`WhenDown::Miss`], commands wait only this long. A new server is inspected meanwhile, and so is a new primary.
pub const HOLD_TIME_BEFORE_MISS: Duration = Duration::from_millis(100);

/// What becomes of the commands for a server that cannot be used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WhenDown {
    /// They wait for `hold.time`, and then fail.
    #[default]
    Wait,
    /// Reads get the reply for missing keys, and other commands fail.
    Miss,
}

/// What a link is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Commands that are routed by their keys.
    Commands,
    /// `SCRIPT KILL`: the server is busy, and would not answer the usual first commands.
    Rescue,
    /// The subscriptions of one client at a time. The link speaks RESP3, in which messages and replies differ.
    Messages,
    /// Reads at a replica. They go to the primary at any trouble.
    ReplicaReads,
}

impl Purpose {
    /// Whether the connection belongs to one edition of the record.
    fn is_routed(self) -> bool {
        matches!(self, Self::Commands | Self::ReplicaReads)
    }
}

/// What a link must obey at this moment.
#[derive(Debug, Clone, Copy)]
pub struct Conditions<'a> {
    /// The time.
    pub now: Duration,
    /// `None` if the server has left the map.
    pub server: Option<&'a ServerFacts>,
    /// The edition by which the queued commands are routed: that of the server, or of the pool if the server has left.
    pub stamp: Option<Stamp>,
    /// Subscribers do without a server that is down, unless all are.
    pub is_any_server_usable: bool,
    /// The servers are nodes of a Redis Cluster.
    pub is_cluster: bool,
    /// How long commands wait for a server that cannot be used.
    pub hold_time: Duration,
    /// Whether they wait at all.
    pub when_down: WhenDown,
    /// How long a server may be silent while it owes a reply.
    pub reply_time_max: Duration,
}

impl Conditions<'_> {
    /// The time since an event, without the part in which a move has kept the server from replying.
    fn waited_since(&self, since: Duration) -> Option<Duration> {
        self.now.checked_sub(self.server.map_or(since, |server| server.excused_until.max(since)))
    }

    fn is_hold_over(&self, since: Duration) -> bool {
        self.waited_since(since) >= Some(self.hold_time)
    }
}

/// What a link's driver must do, besides writing bytes and delivering the usual replies.
#[derive(Debug)]
pub enum Output<R> {
    /// Pass this connection to [`AbandonedConnections::add`]. That comes before the errors of its commands.
    Abandon(Process, KillCommand),
    /// Deliver a reply that was kept back.
    Reply(R, Vec<u8>),
    /// Deliver an error.
    Fail(R, Failure),
    /// The connection broke while the server owed the reply to this read. The reply may have been too long for the server.
    Suspect(Bytes),
    /// Send `CLIENT UNBLOCK` with this id and `ERROR` to the server, on a link for [`Purpose::Rescue`].
    Unblock(i64),
    /// A transaction was not executed, because a watched key has moved. Deliver nil.
    Nil(R),
    /// The server of a cache is down. Deliver the reply that it would give if it had no keys.
    Miss(R, Miss),
    /// The server does not have the client's subscriptions. The link is closed.
    LoseState,
    /// The subscriber does without this server for now. The link is closed.
    Skip,
    /// Invalidations may be missing, so all clients must empty their caches.
    InvalidateAll,
    /// A replica does not serve this read. Send it to the primary of its keys.
    FallBack(R, Sending, Bytes),
}

/// Why a command has no reply of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The command has had no effect, and will have none. The text is a sentence about the server.
    NotSent(Reason, String),
    /// The connection has ended for this reason, and the command may have been done.
    Unknown(Reason),
    /// The transaction was not sent, because the connection that watched its keys has ended for this reason.
    Unwatched(Reason),
}

/// The commands for one connection to a server. The connection is opened again after it has ended, unless it had
/// subscriptions.
pub struct Link<R> {
    purpose: Purpose,
    watch: Option<Watch>,
    /// That of the last [`Conditions`].
    when_down: WhenDown,
    queue: CommandQueue<R>,
    connection: Option<Connection>,
    /// The server has taken or sent bytes of the first command since the last call of [`Self::follow`].
    has_progressed: bool,
    /// Since when connections have been failing although the verdict is *usable*.
    refused_since: Option<Duration>,
    /// The queued commands have waited for the server.
    has_waited: bool,
    /// The queued read has asked its held server for the ends of its streams.
    has_asked: bool,
    /// The last connection has ended with writes under way.
    needs_reset: bool,
    outputs: VecDeque<Output<R>>,
}

struct Connection {
    greeted: Greeted,
    silent_since: Duration,
    /// The caches have been emptied for this silence.
    is_silent: bool,
    /// When the connection was opened, or last pinged.
    pinged_at: Duration,
    /// The connection ends when its server has answered.
    is_finishing: bool,
    /// The server is held, and waits for the open transaction.
    outlasts_hold: bool,
    parking: Option<Parking>,
    /// When the server may next be told to end a blocking command.
    unblock_at: Duration,
    /// The serials of the scripts that it has loaded.
    scripts: BTreeSet<u64>,
}

impl<R: Recipient> Link<R> {
    /// A link without commands and without a connection.
    #[must_use]
    pub fn new(purpose: Purpose) -> Self {
        Self {
            purpose,
            watch: None,
            when_down: WhenDown::Wait,
            queue: CommandQueue::default(),
            connection: None,
            has_progressed: false,
            refused_since: None,
            has_waited: false,
            has_asked: false,
            needs_reset: false,
            outputs: VecDeque::new(),
        }
    }

    /// Queues a command. The reply to one without a recipient is dropped.
    #[inline(always)]
    pub fn push(&mut self, command: &[u8], sending: Sending, recipient: Option<R>) {
        self.queue.push(command, sending, recipient);
    }

    /// Queues the scripts that a command names and that the open connection has not loaded. The command must follow.
    /// Returns their length.
    pub fn load_scripts(&mut self, command: &[u8], scripts: &Scripts) -> usize {
        let Some(Connection { scripts: loaded, .. }) = &mut self.connection else { return 0 };
        if std::mem::take(&mut self.queue.has_lost_script) || loaded.len() >= SCRIPTS_MAX {
            loaded.clear();
        }
        let mut bytes = 0;
        for script in scripts.named_in(command).into_iter().filter(|script| loaded.insert(script.serial)) {
            self.queue.push_for_connection(&script.load);
            bytes += script.load.len();
        }
        bytes
    }

    /// The commands without a reply, in their order.
    pub fn waiters(&self) -> impl ExactSizeIterator<Item = &Waiter<R>> {
        self.queue.waiters()
    }

    /// Number of commands that wait because the server cannot be used.
    #[must_use]
    pub fn held(&self) -> usize {
        if self.has_waited && self.connection.is_none() { self.queue.waiters().count() } else { 0 }
    }

    /// The bytes of the first command without a reply.
    #[must_use]
    pub fn first_command(&self) -> &[u8] {
        self.queue.first_command()
    }

    /// Whether some replies to the first command have arrived, and its last one has not.
    #[must_use]
    pub fn is_within_command(&self) -> bool {
        self.queue.is_within_command()
    }

    /// The open connection. The driver drops its socket as soon as there is none.
    #[inline]
    #[must_use]
    pub fn connection(&self) -> Option<&Greeted> {
        self.connection.as_ref().map(|connection| &connection.greeted)
    }

    /// Whether the socket must end in a reset, so that the kernel sends nothing later.
    #[must_use]
    pub fn needs_reset(&self) -> bool {
        self.needs_reset || self.queue.has_sent_write()
    }

    /// Whether the driver should call [`Self::follow`] now, and not only when the conditions change or time has passed.
    #[inline]
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        self.queue.is_closing() || self.connection.as_ref().is_some_and(|it| it.outlasts_hold)
    }

    /// The next output. Take all after each call that may end the connection or fail commands.
    pub fn poll_output(&mut self) -> Option<Output<R>> {
        self.queue
            .released
            .pop_front()
            .map(|(to, reply)| Output::Reply(to, reply))
            .or_else(|| self.outputs.pop_front())
    }

    /// The bytes to write next.
    #[inline]
    #[must_use]
    pub fn unwritten(&self) -> &[u8] {
        self.queue.unwritten()
    }

    /// Call this before writing: it puts the kills of the server's abandoned connections ahead of the next command.
    #[inline]
    pub fn kill_abandoned(&mut self, abandoned: &AbandonedConnections) {
        let Some(Connection { greeted, parking: None, .. }) = &mut self.connection else { return };
        if abandoned.last_number() != greeted.killed_through
            && self.purpose == Purpose::Commands
            && self.queue.has_unsent_command()
        {
            let kills;
            (kills, greeted.killed_through) = abandoned.kills(&greeted.process, greeted.killed_through);
            kills.iter().for_each(|kill| self.queue.insert_before_unsent(&kill.0));
        }
    }

    /// The socket has taken this many of the [unwritten](Self::unwritten) bytes.
    #[inline]
    pub fn mark_written(&mut self, count: usize) {
        self.has_progressed |= self.queue.mark_written(count);
    }

    /// Bytes have arrived.
    #[inline]
    pub fn mark_read(&mut self) {
        self.has_progressed = true;
    }

    /// Frees the memory that a long command has needed.
    #[inline]
    pub fn shrink(&mut self) {
        self.queue.shrink();
    }

    /// Takes the next reply. Returns the recipient that gets it now, if any.
    ///
    /// # Errors
    /// No command awaits a reply. End the connection.
    #[inline(always)]
    pub fn answer(&mut self, reply: Reply<'_>) -> Result<Option<R>, UnexpectedReply> {
        self.queue.answer(reply, self.purpose != Purpose::Messages)
    }

    /// [`Self::answer`] for replies in a row that are no errors. `deliver_success` gives the next one to a recipient, or
    /// returns `false` if it has none. The row also ends at a command whose reply the link must see.
    #[inline(always)]
    pub fn answer_while(&mut self, deliver_success: impl FnMut(&R) -> bool) {
        self.queue.answer_while(deliver_success);
    }

    /// Takes a reply whose bytes were dropped, because its client is closed.
    ///
    /// # Errors
    /// As [`Self::answer`].
    pub fn skip_reply(&mut self) -> Result<(), UnexpectedReply> {
        self.queue.answer(Reply(write::OK), false).map(drop)
    }

    /// Whether the driver should open a connection now. Call [`Self::follow`] before.
    #[must_use]
    pub fn may_connect(&self, conditions: &Conditions<'_>) -> bool {
        self.connection.is_none()
            && self.queue.waiters().next().is_some()
            && conditions
                .server
                .is_some_and(|server| self.obstacle(server).is_none() || self.has_questions_for(server))
    }

    /// Takes a connection that has passed its greeting.
    pub fn open(&mut self, greeted: Greeted, conditions: &Conditions<'_>, scripts: &Scripts) {
        if std::mem::take(&mut self.has_waited) {
            // A write of a client that has given up must not take effect seconds later.
            self.fail_unsent(Reason::NoLiveOwner, "it was not usable in time", R::has_left);
        }
        self.restart_watch(conditions.now);
        let may_name_script =
            |waiter: &Waiter<R>| matches!(waiter.sending.effect, Effect::Script | Effect::Publish);
        let queued =
            if self.queue.waiters().any(may_name_script) { self.queue.take_all() } else { Vec::new() };
        let connection = Connection {
            greeted,
            silent_since: conditions.now,
            is_silent: false,
            pinged_at: conditions.now,
            is_finishing: false,
            outlasts_hold: false,
            parking: None,
            unblock_at: Duration::ZERO,
            scripts: BTreeSet::new(),
        };
        (self.connection, self.refused_since, self.needs_reset) = (Some(connection), None, false);
        self.has_asked = false;
        for (waiter, command) in queued {
            if may_name_script(&waiter) {
                self.load_scripts(&command, scripts);
            }
            self.queue.put_back(waiter, &command);
        }
        // The facts may have changed during the greeting.
        let is_outdated = |server| {
            self.obstacle(server).is_some() || self.connection().is_some_and(|it| it.term != server.term)
        };
        if conditions.server.is_none_or(is_outdated) || self.has_other_stamp(conditions) {
            self.connection = None;
            self.queue.restart();
        }
        self.follow(conditions);
    }

    /// An attempt to connect has failed. No command of a client was sent.
    pub fn refuse(&mut self, reason: Reason, problem: &str, conditions: &Conditions<'_>) {
        if self.purpose == Purpose::ReplicaReads {
            return self.fall_back();
        }
        let since = *self.refused_since.get_or_insert(conditions.now);
        self.follow(conditions);
        if self.may_connect(conditions) {
            let is_over = self.is_wait_over(conditions, since);
            self.has_waited = true;
            self.give_up(reason, problem, is_over, true);
        }
    }

    /// Ends the connection. Commands that were not sent go to the next one.
    pub fn end(&mut self, reason: Reason) {
        if self.purpose == Purpose::ReplicaReads {
            return self.fall_back();
        }
        let Some(Connection { greeted, .. }) = self.connection.take() else { return };
        self.outputs.extend((greeted.tracking != Tracking::Off).then_some(Output::InvalidateAll));
        self.needs_reset = self.queue.has_sent_write();
        self.outputs.extend(
            greeted.kill.filter(|_| self.needs_reset).map(|kill| Output::Abandon(greeted.process, kill)),
        );
        if reason == Reason::UpstreamReset {
            self.outputs.extend(self.queue.sent_reads().map(Output::Suspect));
        }
        let lost = self.queue.restart();
        for (recipient, command) in lost {
            let miss = self.misses().then(|| Miss::of(&command)).flatten();
            self.outputs.push_back(Output::without_server(recipient, miss, Failure::Unknown(reason)));
        }
        if self.has_confirmed_watch() {
            self.lose_watch(WatchLoss::Interrupted(reason));
        }
        if self.purpose == Purpose::Messages {
            self.fail_unsent(reason, "its connection has ended", |_| true);
            self.queue.take_all();
            self.outputs.push_back(Output::LoseState);
        }
    }

    /// Follows a change of the routing, and returns the commands that must be routed again. The connection ends, unless it
    /// watches keys that stay. `is_at_server` tells those, and `table` is `None` if no key is served.
    pub fn take_for_routing(
        &mut self,
        conditions: &Conditions<'_>,
        table: Option<&CommandTable>,
        is_at_server: impl Fn(&[u8]) -> bool,
    ) -> Vec<(R, Sending, Bytes)> {
        if let Some(table) = table {
            self.follow_keys(table, is_at_server);
        }
        self.leave_edition(conditions);
        self.has_asked = false;
        if self.connection.is_none() && !self.has_confirmed_watch() {
            self.watch = None;
        }
        let mut taken = Vec::new();
        self.queue.remove_unsent(
            |waiter, _| matches!(waiter.sending.watch, WatchStep::None | WatchStep::Begins),
            |recipient, sending, command| taken.push((recipient, sending, Bytes::copy_from_slice(command))),
        );
        if self.connection.is_none() {
            self.queue.take_all();
        }
        taken
    }

    /// Parks or ends the connection, because its edition is no longer in force.
    fn leave_edition(&mut self, conditions: &Conditions<'_>) {
        let is_parked = self.is_parked();
        if !self.may_park(conditions) || (self.queue.awaits_reply() && !is_parked) {
            self.end(Reason::Superseded);
        } else if !is_parked {
            self.park(conditions.now, conditions.now);
        }
    }

    fn is_parked(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.parking.is_some())
    }

    /// Obeys the verdict and the timers. Call it when the conditions change, and some times a second.
    pub fn follow(&mut self, conditions: &Conditions<'_>) {
        if self.purpose == Purpose::ReplicaReads {
            return self.follow_lease(conditions);
        }
        self.when_down = conditions.when_down;
        let has_progressed = self.has_progressed;
        let end = if self.is_parked() {
            self.follow_parking(conditions)
        } else {
            self.check_connection(conditions)
        };
        if let Some(reason) = end {
            self.end(reason);
        }
        self.guard_caches(conditions.now, has_progressed);
        self.fail_unsent(Reason::NoLiveOwner, "its client was dropped", R::is_dropped);
        let Some(server) = conditions.server else {
            if self.connection.is_none() {
                self.give_up(Reason::Superseded, "it has left the list", true, true);
            }
            return;
        };
        let Some((since, problem)) = self.obstacle(server) else { return };
        self.refused_since = None;
        let is_carrying = self.connection.is_some() && !self.queue.is_closing();
        if self.purpose == Purpose::Messages && self.connection.is_none() && conditions.is_any_server_usable {
            return self.do_without_server();
        }
        let is_over = self.is_wait_over(conditions, since) && !is_carrying;
        let is_down = match server.verdict {
            Verdict::Usable => false,
            Verdict::Away { is_responding, .. } => !(is_responding && is_carrying),
            Verdict::Wrong { .. } => true,
        };
        self.has_waited |= is_down && self.connection.is_none() && self.queue.waiters().next().is_some();
        self.give_up(Reason::NoLiveOwner, problem, is_over, is_down);
    }

    /// Whether reads get the reply for missing keys in place of an error.
    fn misses(&self) -> bool {
        self.when_down == WhenDown::Miss && self.purpose == Purpose::Commands
    }

    /// Whether commands have waited long enough for a server that has not been usable since this time.
    fn is_wait_over(&self, conditions: &Conditions<'_>, since: Duration) -> bool {
        self.purpose == Purpose::Rescue
            || conditions.is_hold_over(since)
            || (self.misses() && conditions.waited_since(since) >= Some(HOLD_TIME_BEFORE_MISS))
    }

    /// Since when and why no connection may be opened.
    fn obstacle<'s>(&self, server: &'s ServerFacts) -> Option<(Duration, &'s str)> {
        match (self.purpose, &server.verdict) {
            (Purpose::Rescue, Verdict::Away { is_responding: true, .. }) => None,
            (Purpose::Commands, Verdict::Usable) => {
                Some((server.held_since?, "a commit is under way; see `ringway status`"))
            }
            (_, verdict) => verdict.obstacle(),
        }
    }

    fn has_other_stamp(&self, conditions: &Conditions<'_>) -> bool {
        self.purpose.is_routed() && self.connection().is_some_and(|it| it.stamp != conditions.stamp)
    }

    /// Why the open connection must end now.
    fn check_connection(&mut self, conditions: &Conditions<'_>) -> Option<Reason> {
        let (now, has_other_stamp) = (conditions.now, self.has_other_stamp(conditions));
        let may_park = self.may_park(conditions);
        let may_outlast_hold = may_park && self.has_young_transaction(now);
        let misses = self.misses();
        let connection = self.connection.as_mut()?;
        connection.outlasts_hold = false;
        let owed = self.queue.waiters().next().map(|first| first.sending);
        if std::mem::take(&mut self.has_progressed) || owed.is_none() {
            connection.silent_since = now;
        }
        let is_blocked = owed.is_some_and(|first| first.is_blocking);
        let must_finish = match conditions.server {
            _ if has_other_stamp => return Some(Reason::Superseded),
            None if owed.is_none() || is_blocked => return Some(Reason::Superseded),
            None => false,
            // A former primary may go on to acknowledge writes, and all of these would be lost.
            Some(server) if server.term != connection.greeted.term && !server.may_former_term_finish => {
                return Some(Reason::Superseded);
            }
            Some(server) if server.term != connection.greeted.term => true,
            Some(server) => match server.verdict {
                Verdict::Wrong { is_replica: false, .. } => return Some(Reason::Superseded),
                Verdict::Wrong { is_replica: true, .. } => true,
                _ if server.is_switching_keys && may_outlast_hold => {
                    connection.outlasts_hold = true;
                    false
                }
                _ if server.held_since.is_some() && self.purpose == Purpose::Commands => true,
                // The commands that it has sent would wait for `reply_time_max`.
                Verdict::Away { is_responding: false, .. } if misses => return Some(Reason::UpstreamTimeout),
                Verdict::Away { since, is_responding: false, .. } if conditions.is_hold_over(since) => {
                    self.queue.close_after_sent();
                    false
                }
                Verdict::Away { .. } | Verdict::Usable => false,
            },
        };
        if must_finish && is_blocked && conditions.server.is_some_and(|server| server.held_since.is_some()) {
            self.queue.unblocked_after.get_or_insert(now.saturating_sub(connection.silent_since));
        }
        if must_finish && !std::mem::replace(&mut connection.is_finishing, true) {
            connection.silent_since = now;
            // Commands that a node redirects must not be overtaken by later ones.
            if conditions.is_cluster {
                self.queue.close_after_queued()
            } else {
                self.queue.close_after_sent()
            }
        }
        // The order can overtake the command, so it is repeated.
        if self.queue.unblocked_after.is_some() && now >= connection.unblock_at {
            connection.unblock_at = now + UNBLOCK_INTERVAL;
            self.outputs.extend(connection.greeted.id.map(Output::Unblock));
        }
        let silence = conditions.waited_since(connection.silent_since);
        match connection.is_finishing {
            true if may_park && self.queue.is_closed() => {
                self.park(now, now);
                None
            }
            _ if self.queue.is_closed() => Some(Reason::Misdirected),
            true => (silence > Some(FINISH_TIME_MAX)).then_some(Reason::Superseded),
            false => {
                (!is_blocked && silence > Some(conditions.reply_time_max)).then_some(Reason::UpstreamTimeout)
            }
        }
    }

    /// Confirms a change of subscriptions without this server. The client subscribes there when the server is back.
    fn do_without_server(&mut self) {
        let confirmed = self.queue.take_all().into_iter().filter_map(|(waiter, _)| waiter.recipient);
        self.outputs.extend(confirmed.map(|recipient| Output::Reply(recipient, write::OK.to_vec())));
        self.outputs.push_back(Output::Skip);
    }

    /// Fails the unsent commands: all if their time `is_over`, and those of clients that have left if the server `is_down`.
    fn give_up(&mut self, reason: Reason, problem: &str, is_over: bool, is_down: bool) {
        self.fail_unsent(reason, problem, |recipient| is_over || (is_down && recipient.has_left()));
        if is_over && self.connection.is_none() {
            self.queue.take_all();
        }
        if self.purpose == Purpose::Messages
            && self.connection.is_none()
            && self.queue.waiters().next().is_none()
        {
            self.outputs.push_back(Output::LoseState);
        }
    }

    fn fail_unsent(&mut self, reason: Reason, problem: &str, is_given_up: impl Fn(&R) -> bool) {
        let misses = self.misses();
        let mut has_failed_transaction = false;
        self.queue.remove_unsent(
            |waiter, _| waiter.recipient.as_ref().is_some_and(&is_given_up),
            |recipient, sending, command| {
                has_failed_transaction |= sending.watch == WatchStep::Ends;
                let miss = (misses && sending.watch == WatchStep::None).then(|| Miss::of(command)).flatten();
                let failure = Failure::NotSent(reason, problem.to_owned());
                self.outputs.push_back(Output::without_server(recipient, miss, failure));
            },
        );
        // The server still watches the keys, and the next client of this link must not inherit that.
        if has_failed_transaction {
            self.end(reason);
        }
    }
}

impl<R> Output<R> {
    fn without_server(recipient: R, miss: Option<Miss>, failure: Failure) -> Self {
        match miss {
            Some(miss) => Self::Miss(recipient, miss),
            None => Self::Fail(recipient, failure),
        }
    }
}
