//! Clients, and what their sessions in a proxy do. Each command has a number, which is also the value that it writes. Each
//! key belongs to one client.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ringway_resp::command::Effect;
use ringway_resp::reply::Reply;
use ringway_resp::request::OwnedRequest;
use ringway_resp::write;

use super::audit::Command;
use super::decisions::durability::{Wait, Writes};
use super::decisions::link::{Failure, Recipient, Sending};
use super::model::{LYING_SCRIPT, PUSH_SCRIPT, READ_SCRIPT, digest_of};
use super::moves::{OTHER_DATABASE, database_of, uses_other_database};
use super::proxy::{name, shard_of};
use super::readers::{CACHING_CLIENT, REPLICA_CLIENT};
use super::transactions::WATCHING_CLIENT;
use super::transfers::TRANSFERRING_CLIENT;
use super::workers::BLOCKING_CLIENT;
use super::world::{Event, FAULTS_BEGIN, TEST_PROXY, World};

const CLIENTS_PER_PROXY: usize = 2;
const KEYS_PER_CLIENT: usize = 4;
const OPEN_COMMANDS_MAX: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Push,
    Read,
    PushByScript,
    ReadByScript,
    /// A script that writes, and then returns the error of a replica.
    Lie,
    /// `MULTI`, a script that writes, `EXEC`.
    Transaction,
    Publish,
    /// A write on a link of the client's own, as a long one takes.
    LongPush,
    Wait,
    /// Deletes one of the keys that the servers had at the start.
    Delete,
    /// A write in a transaction after `WATCH`.
    Watched,
    /// One of two writes in a transaction.
    Transfer,
}

/// One connection of a client. Another one takes its place when it ends.
pub(super) struct Client {
    pub(super) proxy: usize,
    pub(super) presence: Rc<Presence>,
    /// Number of commands without a reply.
    open: usize,
    /// The next command waits for all replies.
    is_waiting: bool,
    writes: Writes,
    /// The smallest reply to the open `WAIT` so far.
    least_copies: Option<i64>,
}

#[derive(Debug)]
pub(super) struct Presence {
    pub(super) id: u64,
    pub(super) left_at: Cell<Option<Duration>>,
    pub(super) is_dropped: Cell<bool>,
}

#[derive(Debug, Clone)]
pub(super) struct Ticket {
    client: usize,
    pub(super) presence: Rc<Presence>,
    pub(super) number: usize,
}

#[derive(Debug)]
pub(super) enum Delivery {
    Reply(Vec<u8>),
    Failed(Failure),
}

impl Ticket {
    /// A reader never leaves, and has the number of its proxy as its id.
    pub(super) fn of_reader(proxy: usize, client: usize, number: usize) -> Self {
        let presence = Presence { id: proxy as u64, left_at: Cell::new(None), is_dropped: Cell::new(false) };
        Self { client, presence: Rc::new(presence), number }
    }
}

impl Recipient for Ticket {
    fn client(&self) -> u64 {
        self.presence.id
    }

    fn has_left(&self) -> bool {
        self.presence.left_at.get().is_some()
    }

    fn is_dropped(&self) -> bool {
        self.presence.is_dropped.get()
    }
}

fn wait_command() -> OwnedRequest {
    OwnedRequest::new(["WAIT", "1", "200"])
}

impl World {
    pub(super) fn start_clients(&mut self) {
        for client in 0..TEST_PROXY * CLIENTS_PER_PROXY {
            let new = self.new_client(client / CLIENTS_PER_PROXY);
            self.clients.push(new);
            self.schedule(FAULTS_BEGIN / 2, Event::Act(client));
        }
    }

    fn new_client(&mut self, proxy: usize) -> Client {
        let presence =
            Rc::new(Presence { id: self.new_id(), left_at: Cell::new(None), is_dropped: Cell::new(false) });
        Client { proxy, presence, open: 0, is_waiting: false, writes: Writes::default(), least_copies: None }
    }

    /// Closes a client's connection, and opens another one. `is_dropped`: the proxy gives the client up at a limit.
    pub(super) fn reconnect(&mut self, client: usize, is_dropped: bool) {
        let Client { proxy, presence, .. } = &self.clients[client];
        presence.left_at.set(Some(self.now));
        presence.is_dropped.set(is_dropped);
        let proxy = *proxy;
        self.clients[client] = self.new_client(proxy);
        self.end_blocked_links(proxy, client);
    }

    /// Lets a client send a pipeline, and plans its next one.
    pub(super) fn act(&mut self, client: usize) {
        let pause = self.rng.time(Duration::from_millis(20), Duration::from_millis(300));
        self.schedule(pause, Event::Act(client));
        self.send_pipeline(client);
    }

    pub(super) fn send_pipeline(&mut self, client: usize) {
        use Kind::{Lie, LongPush, Publish, Push, PushByScript, Read, ReadByScript, Transaction, Wait};
        let Client { proxy, open, is_waiting, .. } = self.clients[client];
        let state = &self.proxies[proxy];
        if !state.is_running() || state.facts.as_ref().is_none_or(|facts| facts.held_since.is_some()) {
            return;
        }
        if is_waiting || open >= OPEN_COMMANDS_MAX {
            if self.rng.below(12) == 0 {
                let is_dropped = self.rng.below(2) == 0;
                self.reconnect(client, is_dropped);
            }
            return;
        }
        let prefix = if self.moves.is_some() && uses_other_database(client) { OTHER_DATABASE } else { 'c' };
        let key = format!("{prefix}{}k{}", self.clients[client].presence.id, self.rng.below(KEYS_PER_CLIENT));
        if let Some(stored) = self.key_to_delete().filter(|_| prefix == 'c') {
            self.send(client, Kind::Delete, &stored);
            return self.drive_links(proxy);
        }
        match self.rng.below(8) {
            0 if open == 0 => self.send(client, Wait, &key),
            1 if open == 0 => self.send(client, LongPush, &key),
            _ => {
                for _ in 0..=self.rng.below(3) {
                    let kinds =
                        [Push, Push, Push, Read, PushByScript, ReadByScript, Lie, Transaction, Publish];
                    let kind = kinds[self.rng.below(kinds.len())];
                    self.send(client, kind, &key);
                }
            }
        }
        self.drive_links(proxy);
    }

    fn send(&mut self, client: usize, kind: Kind, key: &str) {
        let Client { proxy, presence, .. } = &self.clients[client];
        let (proxy, presence, number) = (*proxy, Rc::clone(presence), self.audit.commands.len());
        let Some((facts, shard)) =
            self.proxies[proxy].facts.clone().zip(self.proxies[proxy].route(key.as_bytes()))
        else {
            return;
        };
        self.audit.commands.push(Command::new(kind, key, (proxy, shard), &presence, self.now));
        self.log(|| format!("p{proxy} takes #{number}: {kind:?} {key} for r{shard}"));
        let ticket = || Ticket { client, presence: Rc::clone(&presence), number };
        let state = &mut self.clients[client];
        state.is_waiting = matches!(kind, Kind::LongPush | Kind::Wait);
        if kind != Kind::Wait {
            let (command, sending) = encode(kind, key, &number.to_string());
            if matches!(sending.effect, Effect::Write | Effect::Script) {
                state.writes.add(&name(shard), &facts);
            }
            state.open += 1;
            let own = (state.is_waiting || database_of(key.as_bytes()) > 0).then_some(client);
            return self.queue(proxy, (shard, own), &command, sending, ticket());
        }
        let (command, wait) = (wait_command(), Wait::new(wait_command().request()));
        let written: Vec<usize> = facts
            .members
            .iter()
            .filter(|it| state.writes.has_server(&it.id) || state.writes.may_have_moved(&wait, &facts))
            .map(|it| shard_of(it.id.as_str()))
            .collect();
        let shards = if written.is_empty() { vec![shard] } else { written };
        (state.open, state.least_copies) = (shards.len(), None);
        for shard in shards {
            let (marker, dropped_replies) = wait.marker(facts.servers.get(&name(shard)));
            let sending = Sending { is_blocking: true, dropped_replies, ..Sending::of(Effect::Wait) };
            self.queue(
                proxy,
                (shard, Some(client)),
                &[&marker, command.request().bytes()].concat(),
                sending,
                ticket(),
            );
        }
    }

    pub(super) fn deliver(&mut self, ticket: &Ticket, delivery: Delivery) {
        if matches!(ticket.client, CACHING_CLIENT | REPLICA_CLIENT) {
            return self.deliver_to_reader(
                (ticket.presence.id as usize, ticket.client),
                ticket.number,
                delivery,
            );
        }
        self.log(|| match &delivery {
            Delivery::Reply(reply) => format!("#{} gets {:?}", ticket.number, String::from_utf8_lossy(reply)),
            Delivery::Failed(failure) => format!("#{} fails: {failure:?}", ticket.number),
        });
        self.digest.mix(self.now.as_nanos() as u64 ^ ticket.number as u64);
        match ticket.client {
            WATCHING_CLIENT => {
                return self.deliver_to_transaction(ticket.presence.id as usize, ticket.number, &delivery);
            }
            TRANSFERRING_CLIENT => {
                return self.deliver_to_transfer(ticket.presence.id as usize, ticket.number, &delivery);
            }
            BLOCKING_CLIENT => return self.deliver_to_worker(ticket.presence.id as usize, &delivery),
            _ => {}
        }
        let is_wait = self.audit.commands[ticket.number].kind == Kind::Wait;
        if self.audit.commands[ticket.number].kind == Kind::Delete {
            self.audit_deletion(ticket.number, &delivery);
        } else if !is_wait {
            self.audit_delivery(ticket.number, &delivery);
        }
        let state = &mut self.clients[ticket.client];
        if ticket.has_left() {
            return;
        }
        state.open -= 1;
        state.is_waiting &= state.open > 0;
        if is_wait {
            let copies = if let Delivery::Reply(reply) = &delivery { Reply(reply).integer() } else { None };
            state.least_copies = state.least_copies.into_iter().chain([copies.unwrap_or(0)]).min();
            if state.open == 0 {
                self.finish_wait(ticket);
            }
            self.audit_success(copies.is_some(), || format!("WAIT gets {delivery:?}"));
        }
    }

    fn finish_wait(&mut self, ticket: &Ticket) {
        let state = &mut self.clients[ticket.client];
        let (copies, wait) = (state.least_copies.unwrap_or(0), Wait::new(wait_command().request()));
        let facts = self.proxies[state.proxy].facts.as_ref();
        match facts.map(|facts| state.writes.finish(&wait, Reply(&write::integer(copies)), facts)) {
            Some(Ok(())) if copies > 0 => self.audit_confirmation(ticket.number),
            Some(Ok(())) => {}
            _ => {
                self.count("wait refused");
                self.audit_success(false, || format!("#{} is a WAIT that fails", ticket.number));
                self.reconnect(ticket.client, false);
            }
        }
    }
}

fn encode(kind: Kind, key: &str, value: &str) -> (Vec<u8>, Sending) {
    let script = |text: &str| {
        let digest = digest_of(text.as_bytes()).map(|byte| format!("{byte:02x}")).concat();
        (write::command(["EVALSHA", &digest, "1", key, value]), Sending::of(Effect::Script))
    };
    match kind {
        Kind::Push | Kind::LongPush | Kind::Wait | Kind::Watched | Kind::Transfer => {
            (write::command(["RPUSH", key, value]), Sending::of(Effect::Write))
        }
        Kind::Delete => (write::command(["DEL", key]), Sending::of(Effect::Write)),
        Kind::Read => (write::command(["LINDEX", key, "-1"]), Sending::of(Effect::Read)),
        Kind::Publish => (write::command(["PUBLISH", key, value]), Sending::of(Effect::Publish)),
        Kind::PushByScript => script(PUSH_SCRIPT),
        Kind::ReadByScript => script(READ_SCRIPT),
        Kind::Lie => script(LYING_SCRIPT),
        Kind::Transaction => {
            let (command, sending) = script(PUSH_SCRIPT);
            (
                [write::command(["MULTI"]), command, write::command(["EXEC"])].concat(),
                Sending { dropped_replies: 2, ..sending },
            )
        }
    }
}
