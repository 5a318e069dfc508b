//! A proxy of commit 8f475c30. It cannot read format 2, so it routes by the first record for as long as a server lets it.

use std::collections::{BTreeMap, VecDeque};

use ringway_resp::reply::Reply;
use ringway_resp::write;

use super::decisions::record::KEY;
use super::network::{ConnectionId, Packet};
use super::world::{FAULTS_BEGIN, FAULTS_END, OLD_PROXY, World};

/// The key and the value of all its writes.
pub(super) const OLD_WRITE: &str = "old";
const GREETING_REPLIES: usize = 3;

/// The connection to each server, with the replies to its greeting.
#[derive(Default)]
pub(super) struct OldProxy(BTreeMap<usize, (ConnectionId, Vec<Vec<u8>>)>);

impl World {
    pub(super) fn tick_old_proxy(&mut self) {
        let is_running = (FAULTS_BEGIN..FAULTS_END).contains(&self.now) && self.rng.below(4) == 0;
        let Some(mut proxy) = self.old_proxy.take_if(|_| is_running) else { return };
        let shard = self.rng.below(2);
        match proxy.0.get(&shard) {
            Some((connection, replies)) if replies.len() >= GREETING_REPLIES => {
                self.send_to_host(*connection, write::command(["RPUSH", OLD_WRITE, OLD_WRITE]));
            }
            Some(_) => {}
            None => {
                let connection = self.connect(OLD_PROXY, self.shards[shard].primary);
                let greeting = [
                    &["CLIENT", "SETNAME", "ringway"][..],
                    &["FCALL_RO", "ringway_record", "0"],
                    &["GET", KEY],
                ];
                self.send_to_host(connection, greeting.map(write::command).concat());
                proxy.0.insert(shard, (connection, Vec::new()));
            }
        }
        self.old_proxy = Some(proxy);
    }

    pub(super) fn arrive_at_old_proxy(&mut self, connection: ConnectionId, packets: VecDeque<Packet>) {
        let Some(OldProxy(connections)) = &mut self.old_proxy else { return };
        let Some((_, replies)) = connections.values_mut().find(|(id, _)| *id == connection) else { return };
        let mut is_closed = false;
        for packet in packets {
            match packet {
                Packet::Bytes(reply) if replies.len() < GREETING_REPLIES => replies.push(reply),
                Packet::Bytes(reply) => is_closed |= Reply(&reply).is_refusal_of_replica(),
                Packet::Close => is_closed = true,
            }
        }
        let has_record = replies
            .iter()
            .any(|reply| Reply(reply).text().is_some_and(|text| text.starts_with(b"ringway 1 ")));
        if is_closed || (replies.len() == GREETING_REPLIES && !has_record) {
            connections.retain(|_, (id, _)| *id != connection);
            self.close(connection, true);
        }
    }
}
