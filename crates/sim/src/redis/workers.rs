//! At each proxy of a run with moves, a client that writes a key in `WATCH` transactions, and one that waits in
//! `XREAD BLOCK … $` for the key of the other proxy.

use std::time::Duration;

use ringway_resp::command::Effect;
use ringway_resp::reply::Reply;
use ringway_resp::request::OwnedRequest;
use ringway_resp::write;

use super::audit::{Command, Invariant};
use super::clients::{Delivery, Kind, Ticket};
use super::decisions::link::{Sending, with_stream_ends};
use super::world::{FAULTS_BEGIN, TEST_PROXY, World};

/// The numbers of the two clients, each of which has its own links.
pub(super) const WATCHING_CLIENT: usize = 102;
pub(super) const BLOCKING_CLIENT: usize = 103;
/// The key that each proxy's client writes.
pub(super) const WATCHED_KEYS: [&str; TEST_PROXY] = ["watched0", "watched1"];

/// A read learns the end of its stream within this time, also during a hold, unless a large key blocks the server.
const ANSWER_TIME: Duration = Duration::from_millis(400);

#[derive(Default)]
pub(super) struct Workers {
    transaction: Step,
    is_reading: bool,
    /// When the open read has arrived, and the length of its stream then.
    start: (Duration, usize),
    /// The length when a server first got that read, or [`ANSWER_TIME`] after its start.
    latest_length: Option<usize>,
    is_sent: bool,
}

#[derive(Clone, Copy, Default)]
enum Step {
    #[default]
    Idle,
    /// `WATCH` is on its way to this server, or has its reply.
    Watching(usize),
    Watched(usize),
    Executing,
}

impl World {
    pub(super) fn tick_workers(&mut self) {
        for proxy in 0..TEST_PROXY {
            if self.now + Duration::from_secs(1) > FAULTS_BEGIN && self.rng.below(3) > 0 {
                self.transact(proxy);
                self.follow_stream(proxy);
            }
        }
    }

    fn transact(&mut self, proxy: usize) {
        let (key, number) = (WATCHED_KEYS[proxy], self.audit.commands.len());
        let Some(shard) = self.proxies[proxy].route_now(key) else { return };
        let (link, ticket) =
            ((shard, Some(WATCHING_CLIENT)), Ticket::of_reader(proxy, WATCHING_CLIENT, number));
        self.proxies[proxy].workers.transaction = match self.proxies[proxy].workers.transaction {
            Step::Idle => {
                self.queue(proxy, link, &write::command(["WATCH", key]), Sending::of(Effect::Other), ticket);
                Step::Watching(shard)
            }
            Step::Watched(at) if at == shard && self.proxies[proxy].has_link(link) => {
                self.audit.commands.push(Command::new(
                    Kind::Watched,
                    key,
                    (proxy, shard),
                    &ticket.presence,
                    self.now,
                ));
                let push = write::command(["RPUSH", key, &number.to_string()]);
                let commands = [write::command(["MULTI"]), push, write::command(["EXEC"])].concat();
                self.queue(
                    proxy,
                    link,
                    &commands,
                    Sending { dropped_replies: 2, ..Sending::of(Effect::Write) },
                    ticket,
                );
                Step::Executing
            }
            Step::Watched(_) => Step::Idle,
            step => step,
        };
    }

    fn follow_stream(&mut self, proxy: usize) {
        let key = WATCHED_KEYS[1 - proxy];
        let Some(shard) = self.proxies[proxy].route_now(key) else { return };
        let (server, workers) =
            (&self.hosts[self.shards[shard].primary].server, &mut self.proxies[proxy].workers);
        let length = server.data.list(0, key.as_bytes()).len();
        if workers.is_reading {
            if self.now > workers.start.0.max(server.busy_until) + ANSWER_TIME {
                workers.latest_length.get_or_insert(length);
            }
            return;
        } else if self.rng.below(6) > 0 {
            // Otherwise nearly all reads would begin before a hold.
            return;
        }
        *workers = Workers {
            is_reading: true,
            start: (self.now, length),
            latest_length: None,
            is_sent: false,
            ..*workers
        };
        let (commands, dropped_replies) =
            with_stream_ends(OwnedRequest::new(["XREAD", "BLOCK", "0", "STREAMS", key, "$"]).request());
        let sending =
            Sending { effect: Effect::Other, is_blocking: true, reads_from_end: true, dropped_replies };
        self.queue(
            proxy,
            (shard, Some(BLOCKING_CLIENT)),
            &commands,
            sending,
            Ticket::of_reader(proxy, BLOCKING_CLIENT, 0),
        );
    }

    pub(super) fn note_blocked_read(&mut self, key: &[u8], length: usize, has_id: bool) {
        let proxy = usize::from(key == WATCHED_KEYS[0].as_bytes());
        let is_timely = has_id || self.has_caches() || self.proxies[proxy].workers.latest_length.is_none();
        self.audit_success(is_timely, || {
            format!("a reader at p{proxy} has waited, and still reads from `$`")
        });
        let workers = &mut self.proxies[proxy].workers;
        workers.latest_length.get_or_insert(length);
        if std::mem::replace(&mut workers.is_sent, true) {
            self.count("blocking read sent again");
        }
    }

    pub(super) fn deliver_to_worker(
        &mut self,
        (proxy, client): (usize, usize),
        number: usize,
        delivery: &Delivery,
    ) {
        let reply = Reply(if let Delivery::Reply(reply) = delivery { reply } else { b"-\r\n" });
        self.audit_success(!reply.is_error(), || format!("client {client} of p{proxy} gets {delivery:?}"));
        let (has_all_entries, workers) =
            (self.is_without_faults() && !self.has_caches(), &mut self.proxies[proxy].workers);
        if client == BLOCKING_CLIENT {
            workers.is_reading = false;
            let (found, next) = (
                reply.integer().unwrap_or(0) as usize,
                workers.start.1 + 1..=workers.latest_length.unwrap_or(0) + 1,
            );
            return self.check(next.contains(&found) || !has_all_entries, Invariant::History, || {
                format!("a reader at p{proxy} gets the entry {found:?}, and has waited for {next:?}")
            });
        }
        match std::mem::take(&mut workers.transaction) {
            Step::Watching(shard) if !reply.is_error() => workers.transaction = Step::Watched(shard),
            Step::Executing if reply.0 == b"*-1\r\n" => self.audit_nil(number),
            Step::Executing => self.audit_delivery(number, delivery),
            _ => {}
        }
    }
}
