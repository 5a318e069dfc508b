//! Blocking reads. A list stands in for a stream, and the id of an entry is its position, from 1 on.

use ringway_resp::request::Request;
use ringway_resp::{parse_integer, write};

use super::{Client, Effect, Server};

impl Server {
    /// `XREVRANGE KEY + - COUNT 1`.
    pub(super) fn last_entry(&self, database: u8, key: &[u8]) -> Vec<u8> {
        let length = self.data.list(database, key).len();
        write::array(&Vec::from_iter((length > 0).then(|| write::command([format!("{length}-0")]))))
    }

    /// `XREAD BLOCK 0 STREAMS KEY ID`. The reply is only the position of the next entry.
    pub(super) fn read_stream(&mut self, client: &mut Client, request: Request<'_>) -> Option<Vec<u8>> {
        let length = self.data.list(client.database, request.word(4)).len();
        let after = *client.reads_after.get_or_insert_with(|| {
            self.effects.push(Effect::Blocked {
                key: request.word(4).to_vec(),
                length,
                has_id: request.word(5) != b"$",
            });
            request.word(5).strip_suffix(b"-0").and_then(parse_integer).map_or(length, |id| id as usize)
        });
        client.reads_after.take_if(|_| length > after).map(|_| write::integer(after + 1))
    }

    /// `CLIENT UNBLOCK ID ERROR`.
    pub(super) fn unblock(&mut self, id: u64) -> bool {
        self.clients.get_mut(&id).is_some_and(|client| {
            client.is_unblocked |= client.reads_after.take().is_some() | client.waits_until.take().is_some();
            client.is_unblocked
        })
    }
}
