//! At each proxy of a run with transfers, a client that writes two keys in one transaction, and reads both in another.
//!
//! Each write is a command of the audit, so all other invariants hold for it, too.

use std::collections::BTreeMap;

use ringway_resp::command::Effect;
use ringway_resp::reply::Reply;
use ringway_resp::write;

use super::audit::{Command, Invariant, number_in};
use super::clients::{Delivery, Kind, Ticket};
use super::decisions::Transactions;
use super::decisions::link::Sending;
use super::world::{FAULTS_BEGIN, TEST_PROXY, World};

/// The number of the client.
pub(super) const TRANSFERRING_CLIENT: usize = 104;
/// The number of pairs of keys with a hash tag that each client writes. It has as many pairs without a tag.
const PAIRS: usize = 3;

/// The open transaction of the client.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Transfer {
    #[default]
    Idle,
    Writing,
    Reading,
}

impl World {
    pub(super) fn tick_transfers(&mut self) {
        for proxy in 0..TEST_PROXY {
            if self.now > FAULTS_BEGIN / 2 && self.proxies[proxy].transfer == Transfer::Idle {
                match self.rng.below(4) {
                    0 => self.write_pair(proxy),
                    1 => self.read_pair(proxy),
                    _ => {}
                }
            }
        }
        self.audit_transfers();
    }

    fn write_pair(&mut self, proxy: usize) {
        let pair = self.rng.below(PAIRS);
        let has_tag = self.rng.below(4) > 0;
        let keys = self.keys_of(proxy, pair, has_tag);
        let [Some(first), Some(second)] = keys.each_ref().map(|key| self.proxies[proxy].route_now(key))
        else {
            return;
        };
        // Keys without a tag are in two partitions.
        if !Transactions::default().allows(if has_tag { 1 } else { 2 }) {
            return self.count("transaction refused");
        }
        let ticket = Ticket::of_reader(proxy, TRANSFERRING_CLIENT, self.audit.commands.len());
        self.audit.transfers.push(ticket.number);
        let mut parts: BTreeMap<usize, Vec<Vec<u8>>> = BTreeMap::new();
        for (key, shard) in keys.iter().zip([first, second]) {
            let value = self.audit.commands.len().to_string();
            parts.entry(shard).or_default().push(write::command(["RPUSH", key, &value]));
            self.audit.commands.push(Command::new(
                Kind::Transfer,
                key,
                (proxy, shard),
                &ticket.presence,
                self.now,
            ));
        }
        self.proxies[proxy].transfer = Transfer::Writing;
        for (shard, commands) in parts {
            self.send_transaction(proxy, shard, &commands, Effect::Write, ticket.clone());
        }
    }

    /// Reads a pair that any proxy writes.
    fn read_pair(&mut self, proxy: usize) {
        let writer = self.rng.below(TEST_PROXY);
        let pair = self.rng.below(PAIRS);
        let keys = self.keys_of(writer, pair, true);
        let Some(shard) = self.proxies[proxy].route_now(&keys[0]) else { return };
        self.proxies[proxy].transfer = Transfer::Reading;
        let commands = keys.map(|key| write::command(["LINDEX", &key, "-1"]));
        let ticket = Ticket::of_reader(proxy, TRANSFERRING_CLIENT, 0);
        self.send_transaction(proxy, shard, &commands, Effect::Other, ticket);
    }

    fn send_transaction(
        &mut self,
        proxy: usize,
        shard: usize,
        commands: &[Vec<u8>],
        effect: Effect,
        ticket: Ticket,
    ) {
        let bytes = [write::command(["MULTI"]), commands.concat(), write::command(["EXEC"])].concat();
        let sending = Sending { dropped_replies: commands.len() as u32 + 1, ..Sending::of(effect) };
        self.queue(proxy, (shard, None), &bytes, sending, ticket);
        self.drive_links(proxy);
    }

    pub(super) fn deliver_to_transfer(&mut self, proxy: usize, number: usize, delivery: &Delivery) {
        match (std::mem::take(&mut self.proxies[proxy].transfer), delivery) {
            (Transfer::Writing, _) => {
                self.audit_transfers();
                self.audit_delivery(number, delivery);
                self.audit_delivery(number + 1, delivery);
            }
            (Transfer::Reading, Delivery::Reply(reply)) if !Reply(reply).is_error() => {
                let values = Vec::from_iter(Reply(reply).items().map(|item| item.text().and_then(number_in)));
                let is_whole = values[0].map(|first| first + 1) == values[1];
                self.count("transaction read");
                self.check(is_whole || self.has_had_disaster(), Invariant::Atomic, || {
                    format!("a transaction at p{proxy} reads {values:?}")
                });
            }
            _ => {}
        }
    }

    /// One process executes both writes of a transaction, or none does.
    fn audit_transfers(&mut self) {
        let commands = &self.audit.commands;
        let is_partial = |first: &&usize| commands[**first].executed_by != commands[**first + 1].executed_by;
        let partial = self.audit.transfers.iter().find(is_partial).copied();
        self.check(partial.is_none(), Invariant::Atomic, || format!("#{partial:?} is applied in part"));
    }

    /// Each process has keys of its own. A late write of an ended process can follow those of the next one.
    fn keys_of(&self, proxy: usize, pair: usize, has_tag: bool) -> [String; 2] {
        let name = format!("p{proxy}s{}t{pair}", self.proxies[proxy].running_since.as_millis());
        ["from", "to"].map(|end| if has_tag { format!("{{{name}}}{end}") } else { format!("{name}{end}") })
    }
}
