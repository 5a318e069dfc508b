//! The state of a client's connection, and the way of a command from there to the servers.
//!
//! Most commands go to a shared link at once. A command that needs another link waits until all earlier ones are answered,
//! and later commands wait for its reply.

mod blocks;
mod client_commands;
mod cluster;
mod hold;
mod pause;
mod read_only;
mod redirects;
mod replan;
mod simple;
mod subscriptions;
mod tracking;
mod transaction;
mod wait;
mod watch;

use std::collections::BTreeSet;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Context;

use ringway_choice::Reason;
use ringway_dispatch::metrics::Observation;
use ringway_net::clock;
use ringway_redis_core::link::with_stream_ends;
use ringway_resp::action::{Action, ServerCommand, SessionCommand, sets_state};
use ringway_resp::command::{Command, Effect, has_block_option, reads_from_end};
use ringway_resp::keys::prefix_pattern;
use ringway_resp::request::Request;
use ringway_resp::{Version, write};
use tokio::time::{Instant, Sleep, sleep_until};

use self::client_commands::MoveNotice;
pub(crate) use self::redirects::Redirected;
pub(crate) use self::replan::replan;
use self::subscriptions::Subscriptions;
use self::tracking::Tracking;
use self::transaction::Transaction;
use self::watch::Watch;
use crate::client::gather::{Merge, Recipient};
use crate::client::registry::ClientLogin;
use crate::client::{Client, LoggedCommand, OpenCommand};
use crate::counters::{Failure, Origin};
use crate::log_line::push_text;
use crate::plan::{ClusterPort, Part, Plan, Planner};
use crate::server::link::{Dialect, Link, Purpose, Sending, Ticket};
use crate::server::{OwnLink, SHARED_BYTES_MAX};
use crate::view::View;
use crate::worker::Worker;

/// Memory of a part of a command besides its keys and values, roughly.
const PART_OVERHEAD_BYTES: usize = 128;
/// Largest number of patterns in the group that the finding about `CROSSSLOT` suggests.
const NAMED_PATTERNS_MAX: usize = 4;

/// What became of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// It has a place among the replies.
    Done,
    /// Nothing has happened. Offer it again after the next reply.
    Later,
    /// The connection ends after its reply.
    Quit,
}

/// What the next command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wait {
    Nothing,
    Replies,
    /// The replies to changes of subscriptions. A further change does not wait, because it takes the same links.
    Confirmations,
    /// The reply to a command that may wait for any time.
    BlockingCommand,
    /// The connection is ending.
    Forever,
}

/// The links that a command takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lane {
    Shared,
    /// Shared links, while no other command of this client is open.
    Alone,
    Own,
    Blocking,
    Rescue,
}

/// A command with what is needed to execute it.
#[derive(Clone, Copy)]
struct Call<'a> {
    planner: Planner<'a>,
    command: &'a Command,
    request: Request<'a>,
}

/// The state of a client's connection.
pub(crate) struct Session {
    worker: Rc<Worker>,
    client: Rc<Client>,
    /// Set if the client came to an address for clients of a Redis Cluster.
    cluster_port: Option<ClusterPort>,
    /// The client came to an address that behaves like a replica.
    is_read_only: bool,
    is_logged_in: bool,
    tracking: Option<Tracking>,
    dialect: Dialect,
    wait: Wait,
    /// The links of the command that [`Self::wait`] is for.
    borrowed: Vec<OwnLink>,
    transaction: Option<Transaction>,
    watch: Option<Watch>,
    subscriptions: Option<Box<Subscriptions>>,
    /// A bit for each of the first 64 servers whose writes since the last `WAIT` the client has noted.
    noted_servers: u64,
    /// The next command waits until the record has changed.
    is_held: bool,
    /// The client's own `CLIENT KILL` has named it.
    has_killed_itself: bool,
    /// The blocking command is `WAIT` or `WAITAOF`, which takes nothing from other clients.
    is_waiting_for_copies: bool,
    /// When the connection ends although a server has not ended the blocking command.
    interruption_deadline: Option<Instant>,
    /// The place of the next command, if the last one was `PUBLISH`.
    after_publish: Option<u64>,
    move_notice: Option<MoveNotice>,
    /// The map by which the open commands were sent.
    map_number: u64,
    /// The times of the first and the last of some redirects in a row.
    redirect_series: Option<(Instant, Instant)>,
    /// Wakes the client's task for a command that waits.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Session {
    pub(crate) fn new(worker: Rc<Worker>, client: Rc<Client>) -> Self {
        let options = &worker.view().options;
        worker.shared.set_login(&client.entry, ClientLogin::at_start(options));
        let ports = cluster::ports(&worker.shared, options);
        let position = ports.iter().position(|port| *port == client.entry.local.port());
        let mut read_addresses =
            worker.shared.bound_addresses().into_iter().rev().take(options.read_listen.len());
        Self {
            is_read_only: read_addresses.any(|address| address.port() == client.entry.local.port()),
            tracking: None,
            cluster_port: position.map(|position| ClusterPort { position, count: ports.len() }),
            is_logged_in: options.users.is_empty(),
            worker,
            client,
            dialect: Dialect::of(Version::Resp2),
            wait: Wait::Nothing,
            borrowed: Vec::new(),
            transaction: None,
            watch: None,
            subscriptions: None,
            noted_servers: 0,
            is_held: false,
            has_killed_itself: false,
            is_waiting_for_copies: false,
            interruption_deadline: None,
            after_publish: None,
            move_notice: None,
            map_number: 0,
            redirect_series: None,
            timer: None,
        }
    }

    pub(crate) fn view(&self) -> Rc<View> {
        self.worker.view()
    }

    pub(crate) fn is_logged_in(&self) -> bool {
        self.is_logged_in
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.wait == Wait::BlockingCommand
    }

    /// Whether no reply will follow.
    pub(crate) fn is_idle(&self) -> bool {
        self.wait == Wait::Forever || (self.client.is_answered() && !self.is_held)
    }

    /// Whether the client has sent `WATCH` or `MULTI`, and has not ended that transaction.
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.watch.is_some() || self.transaction.is_some()
    }

    /// Bytes of the open transaction, and of the subscriptions.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.transaction.as_ref().map_or(0, Transaction::bytes)
            + self.watch.as_ref().map_or(0, Watch::bytes)
            + self.subscriptions.as_ref().map_or(0, |all| all.bytes())
    }

    /// Lets commands go on if the replies that they waited for have arrived.
    #[inline]
    pub(crate) fn resume(&mut self) {
        self.is_held = false;
        if self.client.has_redirected() && self.wait != Wait::Forever {
            self.follow_redirects();
        }
        if !matches!(self.wait, Wait::Nothing | Wait::Forever) && self.client.is_answered() {
            if self.is_blocked() {
                self.client.entry.set_blocked(false);
            }
            self.wait = if self.client.must_close() { Wait::Forever } else { Wait::Nothing };
            (self.redirect_series, self.interruption_deadline) = (None, None);
            self.borrowed.drain(..).for_each(OwnLink::give_back);
        }
        if self.is_blocked() {
            self.follow_unblock();
        }
    }

    /// Lets the timers wake the client's task.
    #[inline]
    pub(crate) fn poll_timers(&mut self, cx: &mut Context<'_>) {
        self.poll_subscriptions(cx);
        if self.timer.take_if(|timer| timer.as_mut().poll(cx).is_ready()).is_some() {
            cx.waker().wake_by_ref();
        }
    }

    fn wake_at(&mut self, time: Instant) {
        self.timer = Some(Box::pin(sleep_until(time)));
    }

    /// Closes the links of this client, so that no server waits or watches for it.
    pub(crate) fn end(&mut self) {
        (self.wait, self.watch, self.subscriptions) = (Wait::Forever, None, None);
        self.borrowed.clear();
        self.set_tracking(None);
    }

    /// Answers input that is no command.
    pub(crate) fn refuse_input(&mut self, problem: &str) {
        let reply = write::error(&format!("ERR Protocol error: {problem}"));
        self.fail(None, &Failure { reason: Reason::MalformedRequest, reply });
    }

    /// Answers a command, or sends it to its servers.
    #[inline(never)]
    pub(crate) fn execute(&mut self, view: &Rc<View>, request: Request<'_>) -> Progress {
        if (self.wait != Wait::Nothing && !self.continues_subscriptions(view, request))
            || !self.client.has_room()
        {
            return Progress::Later;
        }
        // A command that goes by a new map must not overtake one for the same key that is redirected.
        if self.map_number != view.map_number {
            if self.worker.is_cluster && !self.client.is_answered() {
                return Progress::Later;
            }
            (self.map_number, self.noted_servers) = (view.map_number, 0);
        }
        if request.word_count() == 0 {
            return Progress::Done;
        }
        // A web page or a webhook can make a local program send HTTP here, with commands in its body.
        if request.has_word(0, "POST") || request.has_word(0, "HOST:") {
            self.refuse_input("this port speaks the protocol of Redis, and not HTTP");
            return Progress::Quit;
        }
        let keys = match view.keyspace(self.dialect.database) {
            Ok(keys) => keys,
            Err(problem) => {
                let problem = if self.is_logged_in { problem } else { "see `ringway status`" };
                self.transaction.iter_mut().for_each(|transaction| transaction.abort());
                self.fail(None, &view.failure(Reason::NotReady, None, &format!("not ready: {problem}")));
                // Libraries go on after a refused `SELECT`, and would write to database 0 when the pool is ready.
                return if sets_state(request.word(0)) { Progress::Quit } else { Progress::Done };
            }
        };
        let Some(command) = keys.facts.commands.table.find(request) else {
            return self.refuse(None, &unknown_command(request));
        };
        if self.forward_if_simple(keys, command, request) {
            return Progress::Done;
        }
        let (version, port) = (self.dialect.version, self.client.entry.local.port());
        let planner = Planner {
            view,
            keys,
            version,
            cluster_port: self.cluster_port,
            is_replica: self.is_read_only,
            port,
        };
        self.execute_any(Call { planner, command, request })
    }

    /// Whether commands may mean something else than usual.
    #[inline]
    fn is_special(&self) -> bool {
        !self.is_logged_in || self.transaction.is_some() || self.subscriptions.is_some()
    }

    fn execute_any(&mut self, call: Call<'_>) -> Progress {
        if !call.command.has_arity(call.request) {
            return self.refuse_arguments(call);
        }
        if self.is_read_only
            && self.is_logged_in
            && let Some(progress) = self.keep_from_writing(call)
        {
            return progress;
        }
        if self.is_special()
            && let Some(progress) = self.intercept(call)
        {
            return progress;
        }
        if self.worker.shared.clients.may_be_paused() && self.waits_for_pause(call.command) {
            return Progress::Later;
        }
        if let Some(progress) = self.hold(call) {
            return progress;
        }
        match call.command.action {
            Action::Session(kind) => self.execute_own(kind, call),
            _ => self.forward(call),
        }
    }

    /// Handles a command that means something else before the login, in a transaction, or with subscriptions.
    #[cold]
    fn intercept(&mut self, call: Call<'_>) -> Option<Progress> {
        use SessionCommand::{
            Auth, Discard, Exec, Hello, Multi, Ping, Quit, Reset, Subscribe, Unsubscribe, Watch,
        };
        let kind = if let Action::Session(kind) = call.command.action { Some(kind) } else { None };
        let is_subscribed = self.subscriptions.is_some() && self.dialect.version == Version::Resp2;
        let refusal = match kind {
            Some(Quit | Reset) => return None,
            Some(Auth | Hello) if !self.is_logged_in => return None,
            _ if !self.is_logged_in => "NOAUTH Authentication required.".to_owned(),
            Some(Discard | Exec | Multi | Watch) if !is_subscribed => return None,
            _ if self.transaction.is_some() => return Some(self.queue(call)),
            Some(Ping | Subscribe(_) | Unsubscribe(_)) => return None,
            _ if !is_subscribed => return None,
            _ => format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
                 context",
                call.command.name
            ),
        };
        Some(self.answer(Some(call), &write::error(&refusal)))
    }

    /// Executes a command about the connection itself.
    fn execute_own(&mut self, kind: SessionCommand, call: Call<'_>) -> Progress {
        use SessionCommand::{Hello, Reset, Select, Subscribe, Unsubscribe, Watch};
        // The commands after these take other links.
        let changes_links = matches!(kind, Hello | Reset | Select | Subscribe(_) | Unsubscribe(_) | Watch)
            || switches_tracking(call);
        if changes_links && self.wait != Wait::Confirmations && !self.client.is_answered() {
            return Progress::Later;
        }
        let progress = match kind {
            SessionCommand::Multi => self.multi(call),
            SessionCommand::Exec => self.exec(call),
            SessionCommand::Discard => self.discard(call),
            Watch => self.watch(call),
            Subscribe(kind) => self.subscribe(kind, call),
            Unsubscribe(kind) => self.unsubscribe(kind, call),
            SessionCommand::Quit => {
                self.answer(Some(call), write::OK);
                Progress::Quit
            }
            _ => {
                let reply = self.own_reply(kind, call);
                self.answer(Some(call), &reply)
            }
        };
        // Later commands must not run after a transaction that was dropped with its client.
        if self.has_killed_itself || self.client.entry.is_ending() { Progress::Quit } else { progress }
    }

    #[inline]
    fn forward(&mut self, call: Call<'_>) -> Progress {
        let Call { planner, command, request } = call;
        let lane = self.lane(call);
        if lane != Lane::Shared && !self.client.is_answered() {
            return Progress::Later;
        }
        if command.effect == Effect::Wait && !self.worker.is_cluster {
            return self.wait_for_copies(call);
        }
        self.note_scripts(call);
        let server = match planner.plan(command, request) {
            Plan::Reply(reply) => return self.answer(Some(call), &reply),
            Plan::Parts(parts, merge) => {
                self.send_parts(call, parts, merge, lane);
                self.track([call]);
                return Progress::Done;
            }
            Plan::Owner(partition) => planner.view.owner(partition),
            Plan::Anywhere(server) | Plan::Fixed(server) => server,
        };
        let (place, sending) = self.open(call, Some(server), lane);
        let ticket = Ticket::new(Recipient::Client(Rc::clone(&self.client), place), sending);
        let link = self.link(call, server, lane);
        if sending.reads_from_end && !self.worker.is_cluster {
            let (commands, dropped_replies) = with_stream_ends(request);
            link.send(&commands, Sending { dropped_replies, ..sending }, Some(ticket));
        } else {
            link.send_any(planner.view, request.bytes(), sending, ticket);
        }
        self.track([call]);
        self.after_publish = (command.action == Action::Publish).then_some(place + 1);
        Progress::Done
    }

    #[inline]
    fn lane(&self, Call { planner, command, request }: Call<'_>) -> Lane {
        match command.action {
            Action::Blocking | Action::Servers(ServerCommand::Wait) => Lane::Blocking,
            Action::ReadStreams if has_block_option(request) => Lane::Blocking,
            _ if needs_own_link(planner.view, request.bytes()) => Lane::Own,
            // These concern the links of all databases.
            Action::Servers(ServerCommand::FlushAll) => Lane::Alone,
            Action::Servers(ServerCommand::BySubcommand) if request.has_word(1, "FLUSH") => Lane::Alone,
            Action::Servers(ServerCommand::BySubcommand) if request.has_word(1, "KILL") => Lane::Rescue,
            // An earlier command may still be redirected.
            _ if self.worker.is_cluster && concerns_all_servers(command) => Lane::Alone,
            // A subscriber must find what the client has written before, also on other servers.
            Action::Publish if may_overtake_writes(planner) && !self.may_publish() => Lane::Alone,
            // The command may take the link that watches the keys.
            _ if self.is_watching_during_move(planner.keys) => Lane::Alone,
            _ => Lane::Shared,
        }
    }

    /// Remembers the script of `SCRIPT LOAD`, and forgets all scripts at `SCRIPT FLUSH`.
    fn note_scripts(&self, Call { command, request, .. }: Call<'_>) {
        if command.name != "script" {
            return;
        }
        if request.has_word(1, "LOAD") {
            self.worker.shared.remember_script(request.word(2));
        } else if request.has_word(1, "FLUSH") {
            self.worker.shared.forget_scripts();
        }
    }

    /// Whether the client has no open command but `PUBLISH`.
    fn may_publish(&self) -> bool {
        self.client.is_answered() || self.after_publish == Some(self.client.next_place())
    }

    fn send_parts(&mut self, call: Call<'_>, parts: Vec<Part<'_>>, merge: Merge, lane: Lane) {
        let bytes = call.request.bytes().len() + parts.len() * PART_OVERHEAD_BYTES;
        let (place, sending) = self.open_with_bytes(call, None, lane, bytes);
        let recipients = Recipient::parts(&self.client, place, parts.len(), merge);
        for (part, recipient) in parts.into_iter().zip(recipients) {
            let link = self.link(call, part.server, lane);
            link.send(&part.command, sending, Some(Ticket::new(recipient, sending)));
            // `FLUSHALL` has written a snapshot before the record was back.
            let has_save_points =
                || call.planner.view.servers[part.server].facts().is_some_and(|facts| facts.has_save_points);
            if call.command.action == Action::Servers(ServerCommand::FlushAll)
                && has_save_points()
                && call.planner.view.stamp().is_some()
            {
                link.send_own(&write::command(["SAVE"]));
            }
        }
    }

    /// The link to a server for a command in this lane.
    fn link(&mut self, call: Call<'_>, server: usize, lane: Lane) -> Rc<Link> {
        self.link_for(
            call,
            server,
            lane,
            self.is_read_only && self.watch.is_none() && read_only::suits_replica(call),
        )
    }

    /// Like [`Self::link`]. With `may_use_replica`, the link may lead to a replica of the server.
    fn link_for(&mut self, call: Call<'_>, server: usize, lane: Lane, may_use_replica: bool) -> Rc<Link> {
        if matches!(call.command.effect, Effect::Write | Effect::Script) || call.command.name == "function" {
            self.note_write(call.planner.keys, server);
        }
        let primary = &call.planner.view.servers[server];
        if lane == Lane::Alone
            && let Some(link) = self.link_through_hold(call.planner.keys, primary)
        {
            return link;
        }
        let replica = may_use_replica.then(|| self.choose_replica(call.planner.view, primary)).flatten();
        let server = replica.as_ref().unwrap_or(primary);
        let dialect = Dialect { is_tracking: self.dialect.is_tracking && replica.is_none(), ..self.dialect };
        let purpose = match lane {
            Lane::Shared | Lane::Alone => return Rc::clone(server.shared_link(&self.worker, dialect)),
            Lane::Own | Lane::Blocking => server.purpose,
            Lane::Rescue => Purpose::Rescue,
        };
        let own = server.borrow_link(&self.worker, self.dialect, purpose);
        let link = Rc::clone(&own);
        self.borrowed.push(own);
        link
    }

    /// Reserves the place for the reply to a command that servers get. Later commands wait if its lane is not shared.
    #[inline]
    fn open(&mut self, call: Call<'_>, server: Option<usize>, lane: Lane) -> (u64, Sending) {
        self.open_with_bytes(call, server, lane, call.request.bytes().len())
    }

    /// Like [`Self::open`], but the client is charged for this many bytes.
    #[inline]
    fn open_with_bytes(
        &mut self,
        call: Call<'_>,
        server: Option<usize>,
        lane: Lane,
        bytes: usize,
    ) -> (u64, Sending) {
        let is_blocking = lane == Lane::Blocking;
        if lane != Lane::Shared {
            self.wait = if is_blocking { Wait::BlockingCommand } else { Wait::Replies };
        }
        if is_blocking {
            self.client.entry.set_blocked(true);
            self.is_waiting_for_copies = call.command.effect == Effect::Wait;
        }
        let place = self.client.open(OpenCommand::new(call.command, bytes, self.logged(Some(call), server)));
        // A blocking command is not repeated after a broken connection.
        let effect = if is_blocking { call.command.effect.max(Effect::Other) } else { call.command.effect };
        let reads_from_end =
            is_blocking && call.command.action == Action::ReadStreams && reads_from_end(call.request);
        (place, Sending { is_blocking, reads_from_end, ..Sending::of(effect) })
    }

    /// Answers a command in the proxy.
    fn answer(&mut self, call: Option<Call<'_>>, reply: &[u8]) -> Progress {
        self.answer_as(Origin::Proxy, call, reply)
    }

    /// Answers a command that the proxy cannot read or send.
    #[cold]
    fn fail(&mut self, call: Option<Call<'_>>, failure: &Failure) -> Progress {
        self.answer_as(Origin::Failure(failure.reason), call, &failure.reply)
    }

    fn answer_as(&mut self, origin: Origin, call: Option<Call<'_>>, reply: &[u8]) -> Progress {
        if reply == write::CROSSSLOT
            && let Some(call) = call
        {
            self.client.counters.crossslot(&call.command.name, &self.key_patterns(call));
        }
        let command = call.map(|call| call.command);
        let place = self.client.open(OpenCommand::own(command, origin, self.logged(call, None)));
        self.client.deliver(place, reply, Observation::default());
        Progress::Done
    }

    /// Answers with an error after which an open transaction is not executed.
    #[cold]
    fn refuse(&mut self, call: Option<Call<'_>>, reply: &[u8]) -> Progress {
        self.answer(call, reply);
        if let Some(transaction) = &mut self.transaction {
            transaction.abort();
        }
        Progress::Done
    }

    /// The patterns of a group that would have the keys of a command and of its transaction.
    #[cold]
    fn key_patterns(&self, call: Call<'_>) -> BTreeSet<String> {
        let mut patterns = BTreeSet::from_iter(self.watched_key().and_then(prefix_pattern));
        let queued = self.transaction.iter().flat_map(Transaction::requests);
        for request in queued.chain([call.request]) {
            let Some(command) = call.planner.keys.facts.commands.table.find(request) else { continue };
            command.for_each_key(request, |key| {
                if patterns.len() < NAMED_PATTERNS_MAX {
                    patterns.extend(prefix_pattern(key));
                }
            });
        }
        patterns
    }

    #[inline]
    fn logged(&self, call: Option<Call<'_>>, server: Option<usize>) -> Option<Box<LoggedCommand>> {
        let mut texts = self.client.counters.access_log.as_ref()?.text_buffer();
        push_text(&mut texts, self.client.entry.peer.ip().to_canonical().to_string().as_bytes());
        push_text(&mut texts, self.worker.shared.pool.as_bytes());
        push_text(&mut texts, call.map_or(&[], |call| call.command.name.as_bytes()));
        let mut key = None;
        call.inspect(|call| call.command.for_each_key(call.request, |next| key = key.or(Some(next))));
        push_text(&mut texts, key.unwrap_or_default());
        let node = call.zip(server).map(|(call, server)| call.planner.view.servers[server].node());
        push_text(&mut texts, node.as_ref().map_or("", |node| node.id.as_str()).as_bytes());
        Some(Box::new(LoggedCommand { started: clock::now(), database: self.dialect.database, texts }))
    }
}

fn switches_tracking(Call { command, request, .. }: Call<'_>) -> bool {
    command.action == Action::Session(SessionCommand::Client) && request.has_word(1, "TRACKING")
}

/// Whether earlier writes may go to another server, or be repeated at the next primary while the former one publishes.
fn may_overtake_writes(Planner { view, keys, .. }: Planner<'_>) -> bool {
    keys.servers().len() > 1 || !view.options.replicas.is_empty() || !view.options.sentinels.is_empty()
}

/// Whether a command reads or changes what each server has for itself.
fn concerns_all_servers(command: &Command) -> bool {
    matches!(
        command.name.as_str(),
        "flushdb" | "flushall" | "dbsize" | "keys" | "scan" | "randomkey" | "function" | "script"
    )
}

#[inline(always)]
fn needs_own_link(view: &View, command: &[u8]) -> bool {
    command.len() > SHARED_BYTES_MAX || view.long_replies.has(command)
}

/// Clients look for the words `ERR` and `unknown`.
#[cold]
fn unknown_command(request: Request<'_>) -> Vec<u8> {
    let words: String =
        request.words_from(1).take(4).map(|word| format!("'{}' ", write::echo(word))).collect();
    write::error(&format!(
        "ERR unknown command '{}', with args beginning with: {words}",
        write::echo(request.word(0))
    ))
}
