//! The short way of commands with one key. It does what [`Session::forward`] would do.
//!
//! No such command changes how the next one is handled. So one look at the session and the clock serves all of them.

use ringway_dispatch::Pool;
use ringway_dispatch::metrics::WorkerMetrics;
use ringway_net::clock;
use ringway_redis_core::record;
use ringway_resp::command::{Command, Effect};
use ringway_resp::request::Request;
use ringway_resp::whole::CommandHead;
use ringway_topology::Partition;
use tokio::time::Instant;

use super::{Session, Wait, needs_own_link};
use crate::client::OpenCommand;
use crate::plan::{may_get_two_replies, would_get_two_replies};
use crate::view::{Keyspace, View};

/// The owners of up to this many commands are looked up together, so that their misses in the CPU's cache overlap.
const GROUP_COMMANDS_MAX: usize = 16;

/// What simple commands in a row have in common.
struct Batch<'v> {
    keys: Keyspace<'v>,
    pool: &'v Pool,
    metrics: &'v WorkerMetrics,
    started: Instant,
}

/// A command that has its place among the replies, and must be sent.
#[derive(Clone, Copy)]
struct Admitted {
    length: u32,
    partition: Partition,
    effect: Effect,
    is_read: bool,
}

impl Admitted {
    /// Fills the unused part of a group.
    const NONE: Self = Self { length: 0, partition: Partition(0), effect: Effect::Read, is_read: false };
}

impl Session {
    /// Sends the simple commands at the start of `input`, and returns their length. [`Self::execute`] takes the next one.
    #[inline(never)]
    pub(crate) fn forward_simple(&mut self, view: &View, input: &[u8]) -> usize {
        let Ok(keys) = view.keyspace(self.dialect.database) else { return 0 };
        let Some(batch) = self.batch(keys) else { return 0 };
        let (mut group, mut done) = ([Admitted::NONE; GROUP_COMMANDS_MAX], 0);
        loop {
            let count = self.admit_group(&batch, &input[done..], &mut group);
            done += self.send_group(&batch, &input[done..], &group[..count]);
            if count < GROUP_COMMANDS_MAX {
                return done;
            }
        }
    }

    /// The same for a command that needed the parser. Returns whether it was sent.
    pub(super) fn forward_if_simple(
        &mut self,
        keys: Keyspace<'_>,
        command: &Command,
        request: Request<'_>,
    ) -> bool {
        if command.is_simple
            && command.has_arity(request)
            && !would_get_two_replies(request)
            && let Some(batch) = self.batch(keys)
            && let Some(admitted) = self.admit(&batch, command, request.word(1), request.bytes())
        {
            self.send_group(&batch, request.bytes(), &[admitted]);
            return true;
        }
        false
    }

    /// `None` if no command can take the short way now.
    #[inline(always)]
    fn batch<'v>(&self, keys: Keyspace<'v>) -> Option<Batch<'v>> {
        let is_usual = self.wait == Wait::Nothing
            && self.map_number == keys.view.map_number
            && self.watch.is_none()
            && !(self.is_special() | self.is_read_only | self.dialect.is_tracking)
            && keys.facts.held_since.is_none()
            && self.client.counters.access_log.is_none()
            && !self.worker.shared.clients.may_be_paused();
        is_usual.then(|| Batch {
            keys,
            pool: keys.view.pool(),
            metrics: &keys.view.dispatcher().metrics,
            started: clock::now(),
        })
    }

    /// Admits commands from the start of `input` until the group is full. Returns their number.
    #[inline(always)]
    fn admit_group(&self, batch: &Batch<'_>, mut input: &[u8], group: &mut [Admitted]) -> usize {
        let mut count = 0;
        'heads: while let Some(head) = CommandHead::read(input)
            && let Some(command) = batch.keys.facts.commands.table.find_simple(head)
            && !may_get_two_replies(head.name, head.word_count)
        {
            while count < group.len()
                && let Some((key, length)) = head.read_arguments(input)
                && let Some(admitted) = self.admit(batch, command, key, &input[..length])
            {
                group[count] = admitted;
                (count, input) = (count + 1, &input[length..]);
                if !input.starts_with(head.bytes) {
                    continue 'heads;
                }
            }
            break;
        }
        count
    }

    /// Reserves the place for a command's reply, if the command can take the short way.
    #[inline(always)]
    fn admit(&self, batch: &Batch<'_>, command: &Command, key: &[u8], bytes: &[u8]) -> Option<Admitted> {
        let (keys, &Command { effect, is_read, .. }) = (batch.keys, command);
        if needs_own_link(keys.view, bytes) || key == record::KEY.as_bytes() || !self.client.has_room() {
            return None;
        }
        self.client.open(OpenCommand::new(command, bytes.len(), None));
        batch.pool.count_key_with(|| keys.hash(key), batch.metrics);
        Some(Admitted { length: bytes.len() as u32, partition: keys.partition(key), effect, is_read })
    }

    /// Sends the commands that were admitted last, which begin `input`. Returns their length.
    #[inline(always)]
    fn send_group(&mut self, batch: &Batch<'_>, input: &[u8], group: &[Admitted]) -> usize {
        let (view, mut servers) = (batch.keys.view, [0; GROUP_COMMANDS_MAX]);
        for (server, command) in servers.iter_mut().zip(group) {
            *server = view.owner(command.partition);
        }
        let (mut place, mut done) = (self.client.next_place() - group.len() as u64, 0);
        for (&server, command) in servers.iter().zip(group) {
            if !command.is_read {
                self.note_write(batch.keys, server);
            }
            let bytes = &input[done..][..command.length as usize];
            let link = view.servers[server].shared_link(&self.worker, self.dialect);
            link.send_simple(bytes, command.effect, (&self.client, place), batch.started);
            (place, done) = (place + 1, done + bytes.len());
        }
        done
    }
}
