//! At each proxy of a run with moves, a client that waits in `XREAD BLOCK … $` for the key that the other proxy's
//! [transactions](super::transactions) write.

use std::time::Duration;

use ringway_resp::command::Effect;
use ringway_resp::reply::Reply;
use ringway_resp::request::OwnedRequest;

use super::audit::Invariant;
use super::clients::{Delivery, Ticket};
use super::decisions::link::{Sending, with_stream_ends};
use super::transactions::WATCHED_KEYS;
use super::world::{FAULTS_BEGIN, TEST_PROXY, World};

/// The number of the client, which has its own links.
pub(super) const BLOCKING_CLIENT: usize = 103;
/// A read learns the end of its stream within this time, also during a hold, unless a large key blocks the server.
const ANSWER_TIME: Duration = Duration::from_millis(400);

#[derive(Default)]
pub(super) struct Workers {
    is_reading: bool,
    /// When the open read has arrived, and the length of its stream then.
    start: (Duration, usize),
    /// The length when a server first got that read, or [`ANSWER_TIME`] after its start.
    latest_length: Option<usize>,
    is_sent: bool,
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
        *workers =
            Workers { is_reading: true, start: (self.now, length), latest_length: None, is_sent: false };
        let (commands, dropped_replies) =
            with_stream_ends(OwnedRequest::new(["XREAD", "BLOCK", "0", "STREAMS", key, "$"]).request());
        let sending = Sending {
            is_blocking: true,
            reads_from_end: true,
            dropped_replies,
            ..Sending::of(Effect::Other)
        };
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

    pub(super) fn deliver_to_worker(&mut self, proxy: usize, delivery: &Delivery) {
        let reply = Reply(if let Delivery::Reply(reply) = delivery { reply } else { b"-\r\n" });
        self.audit_success(!reply.is_error(), || format!("a reader at p{proxy} gets {delivery:?}"));
        let has_all_entries = self.is_without_faults() && !self.has_caches();
        let workers = &mut self.proxies[proxy].workers;
        workers.is_reading = false;
        let found = reply.integer().unwrap_or(0) as usize;
        let next = workers.start.1 + 1..=workers.latest_length.unwrap_or(0) + 1;
        self.check(next.contains(&found) || !has_all_entries, Invariant::History, || {
            format!("a reader at p{proxy} gets the entry {found:?}, and has waited for {next:?}")
        });
    }
}
