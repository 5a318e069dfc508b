//! The short way of commands with one key. It does what [`Session::forward`] would do.
//!
//! Such commands change nothing in the session. So one look at its state, and at the clock, serves a whole pipeline.

use ringway_dispatch::Pool;
use ringway_dispatch::metrics::WorkerMetrics;
use ringway_net::clock;
use ringway_redis_core::record;
use ringway_resp::command::Command;
use ringway_resp::request::Request;
use ringway_resp::whole::CommandHead;
use tokio::time::Instant;

use super::{Session, Wait, needs_own_link};
use crate::client::OpenCommand;
use crate::plan::{may_get_two_replies, would_get_two_replies};
use crate::view::{Keyspace, View};

/// What simple commands in a row have in common.
struct Batch<'v> {
    keys: Keyspace<'v>,
    pool: &'v Pool,
    metrics: &'v WorkerMetrics,
    started: Instant,
}

impl Session {
    /// Sends the simple commands at the start of `input`, and returns their length. [`Self::execute`] takes the next one.
    #[inline(never)]
    pub(crate) fn forward_simple(&mut self, view: &View, input: &[u8]) -> usize {
        let Ok(keys) = view.keyspace(self.dialect.database) else { return 0 };
        let Some(batch) = self.batch(keys) else { return 0 };
        let mut rest = input;
        'heads: while let Some(head) = CommandHead::read(rest)
            && let Some(command) = keys.facts.commands.table.find_simple(head)
            && !may_get_two_replies(head.name, head.word_count)
        {
            while let Some((key, length)) = head.read_arguments(rest)
                && self.send_simple(&batch, command, key, &rest[..length])
            {
                rest = &rest[length..];
                if !rest.starts_with(head.bytes) {
                    continue 'heads;
                }
            }
            break;
        }
        input.len() - rest.len()
    }

    /// The same for a command that needed the parser. Returns whether it was sent.
    pub(super) fn forward_if_simple(
        &mut self,
        keys: Keyspace<'_>,
        command: &Command,
        request: Request<'_>,
    ) -> bool {
        command.is_simple
            && command.has_arity(request)
            && !would_get_two_replies(request)
            && self
                .batch(keys)
                .is_some_and(|batch| self.send_simple(&batch, command, request.word(1), request.bytes()))
    }

    /// `None` if no command can take the short way now.
    #[inline(always)]
    fn batch<'v>(&self, keys: Keyspace<'v>) -> Option<Batch<'v>> {
        let is_usual = self.wait == Wait::Nothing
            && self.map_number == keys.view.map_number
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

    /// Returns whether the command was sent.
    #[inline(always)]
    fn send_simple(&mut self, batch: &Batch<'_>, command: &Command, key: &[u8], bytes: &[u8]) -> bool {
        let keys = batch.keys;
        let server = keys.server(key);
        if needs_own_link(keys.view, bytes) || key == record::KEY.as_bytes() || !self.client.has_room() {
            return false;
        }
        let place = self.client.open(OpenCommand::new(command, bytes.len(), None));
        batch.pool.count_key_with(|| keys.hash(key), batch.metrics);
        if !command.is_read {
            self.note_write(keys, server);
        }
        let link = keys.view.servers[server].shared_link(&self.worker, self.dialect);
        link.send_simple(bytes, command.effect, (&self.client, place), batch.started);
        true
    }
}
