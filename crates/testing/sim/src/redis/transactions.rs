//! At each proxy of a run with moves, a client that writes a key in `WATCH` transactions. No other client changes that key.

use std::time::Duration;

use ringway_resp::command::Effect;
use ringway_resp::reply::Reply;
use ringway_resp::write;

use super::audit::{Command, Invariant};
use super::clients::{Delivery, Kind, Ticket};
use super::decisions::link::{Sending, TRANSACTION_TIME_MAX, WatchLoss, WatchStep};
use super::proxy::LinkId;
use super::world::{TEST_PROXY, World};

/// The number of the client, which has its own links.
pub(super) const WATCHING_CLIENT: usize = 102;
/// The key that each proxy's client writes.
pub(super) const WATCHED_KEYS: [&str; TEST_PROXY] = ["watched0", "watched1"];
/// One transaction in eight thinks for up to this long, and so can outlast a hold.
const THINK_TIME_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Transaction {
    step: Step,
    /// The server whose link has got the `WATCH`.
    pub(super) shard: usize,
    began_at: Duration,
    /// The proxy has routed the key to another server since the `WATCH`.
    pub(super) has_moved: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Idle,
    Watching,
    Watched,
    Reading,
    ThinkingUntil(Duration),
    Executing,
}

impl Transaction {
    fn link(&self) -> LinkId {
        (self.shard, Some(WATCHING_CLIENT))
    }
}

impl World {
    pub(super) fn transact(&mut self, proxy: usize) {
        let key = WATCHED_KEYS[proxy];
        let Some(shard) = self.proxies[proxy].route_now(key) else { return };
        let ticket = Ticket::of_reader(proxy, WATCHING_CLIENT, self.audit.commands.len());
        match self.proxies[proxy].transaction.step {
            Step::Idle => {
                self.proxies[proxy].transaction =
                    Transaction { step: Step::Watching, shard, began_at: self.now, has_moved: false };
                let sending = Sending { watch: WatchStep::Begins, ..Sending::of(Effect::Read) };
                self.queue(
                    proxy,
                    (shard, Some(WATCHING_CLIENT)),
                    &write::command(["WATCH", key]),
                    sending,
                    ticket,
                );
            }
            Step::Watched => {
                let own = self.proxies[proxy].transaction.link();
                let is_young =
                    self.proxies[proxy].link(own).is_some_and(|link| link.has_young_transaction(self.now));
                let link = if is_young && own.0 == shard { own } else { (shard, None) };
                self.proxies[proxy].transaction.step = Step::Reading;
                self.queue(
                    proxy,
                    link,
                    &write::command(["LINDEX", key, "-1"]),
                    Sending::of(Effect::Read),
                    ticket,
                );
            }
            Step::ThinkingUntil(end) if end <= self.now => self.execute_transaction(proxy, shard, ticket),
            _ => {}
        }
    }

    fn execute_transaction(&mut self, proxy: usize, shard: usize, ticket: Ticket) {
        let key = WATCHED_KEYS[proxy];
        let number = self.audit.commands.len();
        self.audit.commands.push(Command::new(
            Kind::Watched,
            key,
            (proxy, shard),
            &ticket.presence,
            self.now,
        ));
        let state = &mut self.proxies[proxy];
        state.transaction.step = Step::Executing;
        let own = state.transaction.link();
        let loss = if own.0 == shard {
            state.link(own).and_then(|link| link.watch_loss())
        } else {
            Some(WatchLoss::Moved)
        };
        match loss.map(WatchLoss::failure) {
            Some(None) => self.give_nil(&ticket),
            Some(Some(failure)) => self.deliver(&ticket, Delivery::Failed(failure)),
            None => {
                let push = write::command(["RPUSH", key, &number.to_string()]);
                let commands = [write::command(["MULTI"]), push, write::command(["EXEC"])].concat();
                let sending =
                    Sending { dropped_replies: 2, watch: WatchStep::Ends, ..Sending::of(Effect::Write) };
                self.queue(proxy, own, &commands, sending, ticket);
            }
        }
    }

    /// The proxy replies nil itself. A server's own nil needs no audit, because the server has compared the key.
    pub(super) fn give_nil(&mut self, ticket: &Ticket) {
        let proxy = ticket.presence.id as usize;
        let Transaction { has_moved, began_at, .. } = self.proxies[proxy].transaction;
        self.check(has_moved, Invariant::Watch, || {
            format!("a transaction at p{proxy} gets nil, and its key has stayed")
        });
        let may_be_cut = self.now >= began_at + TRANSACTION_TIME_MAX || !self.is_without_faults();
        self.check(may_be_cut, Invariant::Watch, || {
            format!("a hold has not waited for a transaction at p{proxy}")
        });
        self.deliver(ticket, Delivery::Reply(b"*-1\r\n".to_vec()));
    }

    /// Call this when a proxy has new facts, before its links hear of them.
    pub(super) fn note_moved_watch(&mut self, proxy: usize) {
        let Some(key) = WATCHED_KEYS.get(proxy) else { return };
        let state = &mut self.proxies[proxy];
        state.transaction.has_moved |=
            state.route(key.as_bytes()).is_some_and(|shard| shard != state.transaction.shard);
    }

    pub(super) fn deliver_to_transaction(&mut self, proxy: usize, number: usize, delivery: &Delivery) {
        let reply = Reply(if let Delivery::Reply(reply) = delivery { reply } else { b"-\r\n" });
        self.audit_success(!reply.is_error(), || format!("a transaction at p{proxy} gets {delivery:?}"));
        let next = match self.proxies[proxy].transaction.step {
            Step::Watching if !reply.is_error() => Step::Watched,
            Step::Reading => {
                let time_max = if self.rng.below(8) == 0 { THINK_TIME_MAX } else { Duration::from_millis(1) };
                Step::ThinkingUntil(self.now + self.rng.time(Duration::ZERO, time_max))
            }
            Step::Executing if reply.0 == b"*-1\r\n" => {
                self.audit_nil(number);
                Step::Idle
            }
            Step::Executing => {
                self.audit_delivery(number, delivery);
                Step::Idle
            }
            _ => Step::Idle,
        };
        let transaction = &mut self.proxies[proxy].transaction;
        transaction.step = next;
        if next == Step::Idle {
            let link = transaction.link();
            self.end_watch(proxy, link, !reply.is_error() && reply.0 != b"*-1\r\n");
        }
    }
}
