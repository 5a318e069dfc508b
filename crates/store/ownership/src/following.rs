//! Replication at the other owners and at joiners: storing and acknowledging appends.

use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner, Partition};

use crate::disk::DiskOp;
use crate::message::{AppendResult, Message};
use crate::node::{DurableAction, Node};
use crate::replica::{ClaimSource, Replica};
use crate::timers::Timer;
use crate::types::{Claim, Copy, CopyTag, Entry, Op, Position};

/// Size of a log with an unreadable entry, in bytes, at which this owner takes no further writes, as if its disk was
/// full. The size leaves space for the write that removes the unreadable value.
const BLOCKED_LOG_BYTES_MAX: usize = 64 << 20;

/// A received append.
#[derive(Debug)]
pub(crate) struct ReceivedAppend {
    pub(crate) claim: Arc<Claim>,
    pub(crate) copy: Option<CopyTag>,
    pub(crate) prev: Position,
    pub(crate) entries: Vec<Arc<Entry>>,
    pub(crate) commit: Position,
    pub(crate) reply_stamp: Duration,
}

impl ReceivedAppend {
    pub(crate) fn partition(&self) -> Partition {
        self.claim.partition
    }

    /// The last position that matches once this append is stored.
    fn through(&self) -> Position {
        self.entries.last().map_or(self.prev, |entry| entry.position)
    }
}

/// Whether entries follow `prev` in order and without gaps, none later than `epoch`. Decoding checks the order, but
/// cannot compare fetched entries with the present epoch.
pub(crate) fn is_continuation(prev: Position, entries: &[Arc<Entry>], epoch: Epoch) -> bool {
    let mut last = prev;
    let is_ordered = entries.iter().all(|entry| {
        let position = entry.position;
        let follows = position.seq == last.seq.saturating_add(1) && position.epoch >= last.epoch;
        last = position;
        follows
    });
    is_ordered && last.epoch <= epoch
}

impl Replica {
    /// Processes an append. The append is acknowledged once it is durable, unless this owner has been sealed by then.
    pub(crate) fn handle_append(&mut self, node: &mut Node, from: &Owner, append: ReceivedAppend) {
        let is_well_formed = is_continuation(append.prev, &append.entries, append.claim.epoch);
        if append.claim.primary() != Some(from) || !is_well_formed {
            node.stats.malformed += 1;
            return;
        }
        if !self.learn(node, &append.claim, ClaimSource::Owner) {
            return self.send_claim(node, from);
        }
        if self.role.is_leader() || !self.accepts_append(node, &append) {
            return;
        }
        node.timers.cancel(&Timer::RepeatClaim(self.partition));
        node.release_fence(self.partition);
        if append.copy.is_none() && self.acceptor.is_sealed() {
            if let Some(ballot) = self.sealed_at() {
                node.stats.appends_sealed += 1;
                self.send_append_reply(
                    node,
                    from,
                    &append.claim,
                    append.copy,
                    AppendResult::Sealed { ballot },
                );
            }
            return;
        }
        // A new primary appends no write before it serves, and it serves only when a majority has its whole log.
        let is_needed = append.copy.is_none() && append.commit.epoch < append.claim.epoch;
        let result = match self.mismatch(append.prev) {
            Some(last) => AppendResult::Gap { last },
            None if self.store(node, append.prev, &append.entries, is_needed) => {
                return self.finish_append(node, from, append);
            }
            None => AppendResult::Full,
        };
        self.send_append_reply(node, from, &append.claim, append.copy, result);
    }

    /// Whether this store may take the append: it is an owner, or the joiner of exactly this copy.
    fn accepts_append(&self, node: &Node, append: &ReceivedAppend) -> bool {
        match (&append.copy, &self.acceptor.copy) {
            (None, _) => node.is_named(&append.claim),
            (Some(tag), Copy::Joining(own_tag)) => tag == own_tag,
            (Some(_), Copy::Owned | Copy::None) => false,
        }
    }

    /// `None` if the log contains `prev`; else the last position that may match. Applied entries always match: they are
    /// committed, so every later primary has them in its log.
    fn mismatch(&self, prev: Position) -> Option<Position> {
        let last = self.log.last();
        if prev.seq <= self.applying || self.log.contains(prev) {
            return None;
        }
        if prev.seq > last.seq {
            return Some(last);
        }
        let bound = Position { epoch: prev.epoch, seq: prev.seq - 1 };
        Some(self.log.last_up_to(bound).unwrap_or(self.applied))
    }

    /// Stores entries after `prev`. Conflicting entries, and all after them, are replaced in the same disk change.
    /// A full disk still takes the small first entry of an epoch, deletes together with the entries before them, and
    /// entries without which the partition cannot be served (`is_needed`). If any other entry is new, this function then
    /// returns false and changes nothing.
    pub(crate) fn store(
        &mut self,
        node: &mut Node,
        prev: Position,
        entries: &[Arc<Entry>],
        is_needed: bool,
    ) -> bool {
        let is_known =
            |entry: &&Arc<Entry>| entry.position.seq <= self.applying || self.log.contains(entry.position);
        let new_entries = &entries[entries.iter().take_while(is_known).count()..];
        let Some(first) = new_entries.first() else { return true };
        // Entries after an unreadable one are not applied, and so never trimmed.
        let is_log_full = self.log.unreadable().is_some() && self.log.bytes() >= BLOCKED_LOG_BYTES_MAX;
        let is_disk_full =
            node.is_disk_full && !is_needed && !new_entries.iter().any(|entry| entry.op.is_delete());
        if (is_disk_full || is_log_full) && new_entries.iter().any(|entry| entry.op != Op::Empty) {
            return false;
        }
        let keep_through = first.position.seq - 1;
        debug_assert!(keep_through >= self.commit, "committed entries are never cut");
        debug_assert!(prev.seq <= keep_through, "entries follow what they were said to follow");
        if keep_through < self.commit {
            return false;
        }
        self.log.truncate_after(keep_through);
        self.commit = self.commit.min(keep_through);
        for entry in new_entries {
            self.log.push(entry.clone());
        }
        let op = DiskOp::Log { partition: self.partition, keep_through, entries: new_entries.to_vec() };
        self.log_ticket = node.disk.push(op);
        true
    }

    /// Advances the commit position as far as the log is known to match, and acknowledges the append once it is
    /// durable.
    fn finish_append(&mut self, node: &mut Node, from: &Owner, append: ReceivedAppend) {
        let through = append.through();
        let commit = append.commit.seq.min(through.seq);
        if commit > self.commit && commit <= self.log.last().seq {
            self.commit = commit;
            self.apply_committed(node);
        }
        if let Some(replied_at) = node.unstamp(append.reply_stamp)
            && self.commit >= append.commit.seq
        {
            // A copy counts as applied before it is installed, but reads do not see it until then.
            if self.applied.seq >= append.commit.seq && node.is_complete(self.data_replaced_by) {
                self.fresh_as_of = self.fresh_as_of.max(Some(replied_at));
            } else if self.next_fresh_as_of.is_none() {
                // Keep a value that is still pending. Under steady writes there is always a later value, and if it
                // replaced the pending one, no value would ever take effect.
                self.next_fresh_as_of = Some((replied_at, append.commit.seq));
            }
        }
        let action = DurableAction::Ack { to: from.clone(), claim: append.claim, copy: append.copy, through };
        node.when_durable(self.log_ticket, self.partition, action);
    }

    /// Acknowledges durable entries. The check for a seal and the reply happen in one step.
    pub(crate) fn acknowledge(
        &mut self,
        node: &mut Node,
        to: &Owner,
        claim: &Arc<Claim>,
        copy: Option<CopyTag>,
        through: Position,
    ) {
        let is_current = self.claim() == Some(claim);
        let is_same_copy = match (&copy, &self.acceptor.copy) {
            (None, _) => !self.acceptor.is_sealed(),
            (Some(tag), Copy::Joining(own_tag)) => tag == own_tag,
            (Some(_), Copy::Owned | Copy::None) => false,
        };
        let is_in_log = through.seq <= self.applying || self.log.contains(through);
        if is_current && is_same_copy && is_in_log && !self.role.is_leader() {
            self.send_append_reply(node, to, claim, copy, AppendResult::Stored { through });
        }
    }

    pub(crate) fn send_append_reply(
        &self,
        node: &mut Node,
        to: &Owner,
        claim: &Claim,
        copy: Option<CopyTag>,
        result: AppendResult,
    ) {
        let (partition, at) = (self.partition, node.stamp());
        node.send(to, Message::AppendReply { partition, epoch: claim.epoch, copy, result, at });
    }
}
