//! Deletes the data of partitions that moved away. The acceptor's record stays.

use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner};

use crate::disk::DiskOp;
use crate::message::Message;
use crate::node::Node;
use crate::replica::{ClaimSource, Replica};
use crate::timers::Timer;
use crate::types::{Acceptor, Claim, Copy, CopyTag};

/// Pause between two messages that ask the primary whether data may be deleted. The pause varies by a tenth, so that
/// thousands of partitions do not ask at once.
const REQUEST_PERIOD: Duration = Duration::from_secs(1);

impl Replica {
    /// Whether this node holds data although the decided claim does not name it: an earlier owner's data, or a joiner's
    /// copy. Only the primary knows whether the move for which a joiner made its copy continues.
    fn has_leftover(&self, node: &Node) -> bool {
        let Some(claim) = self.claim() else { return false };
        let has_data = self.acceptor.copy != Copy::None || self.incoming_copy.is_some();
        has_data && !node.is_named(claim) && !self.role.is_leader()
    }

    /// Whether the primary's permission to delete covers this copy: the copy is of an earlier epoch, or its number is
    /// at most `imports`.
    fn is_obsolete(tag: &CopyTag, claim: &Claim, imports: u64) -> bool {
        tag.epoch < claim.epoch || (tag.epoch == claim.epoch && tag.import <= imports)
    }

    pub(crate) fn arm_cleanup(&mut self, node: &mut Node) {
        let timer = Timer::Cleanup(self.partition);
        if !self.has_leftover(node) {
            return node.timers.cancel(&timer);
        }
        let jitter = node.random(REQUEST_PERIOD / 5);
        node.timers.set_by(timer, node.now + REQUEST_PERIOD * 9 / 10 + jitter);
    }

    /// Deletes the data if the primary has permitted it and the grace period is over. Without a permission, asks the
    /// primary whether it serves the partition.
    pub(crate) fn clean_up(&mut self, node: &mut Node) {
        let Some(claim) = self.claim().cloned().filter(|_| self.has_leftover(node)) else { return };
        match self.drop_at {
            Some(at) if at <= node.now => return self.drop_data(node),
            Some(at) => return node.timers.set(Timer::Cleanup(self.partition), at),
            None => {}
        }
        if let Some(primary) = claim.primary() {
            // The primary may not know its own claim, if the node that decided it is gone.
            node.send(primary, Message::Decided { claim: claim.clone() });
            node.send(primary, Message::MayDrop { partition: self.partition, epoch: claim.epoch });
        }
        self.arm_cleanup(node);
    }

    fn drop_data(&mut self, node: &mut Node) {
        node.stats.drops += 1;
        self.report_unknown_outcomes(node, 0);
        let claim = self.acceptor.claim.clone();
        let mut emptied = Self::new(self.partition);
        emptied.acceptor = Acceptor { copy: Copy::None, ..std::mem::take(&mut self.acceptor) };
        debug_assert!(claim.is_some(), "only a claim says that data is not wanted");
        *self = emptied;
        node.disk.push(DiskOp::Drop { partition: self.partition });
        self.log_ticket = self.persist_acceptor(node);
        self.data_replaced_by = self.log_ticket;
    }

    /// Answers a node that asks whether it may delete its data. It may if this node serves as the primary, and
    /// neither the claim nor the planned move names the asking node.
    pub(crate) fn handle_may_drop(&mut self, node: &mut Node, from: &Owner, epoch: Epoch) {
        let Some(claim) = self.claim().cloned() else { return };
        if claim.epoch < epoch {
            return;
        }
        match self.role.leader() {
            Some(term) if term.is_serving && !claim.names(from) => {
                let is_joiner =
                    term.planned_move.as_ref().is_some_and(|planned_move| planned_move.to.contains(from));
                if !is_joiner {
                    let imports = node.last_copy_number();
                    node.send(from, Message::Drop { claim, imports });
                }
            }
            Some(_) => {}
            None => self.send_claim(node, from),
        }
    }

    /// Processes the permission to delete data. Stored data is deleted after a grace period, and a download is
    /// cancelled at once.
    pub(crate) fn handle_drop(&mut self, node: &mut Node, from: &Owner, claim: &Arc<Claim>, imports: u64) {
        if claim.primary() != Some(from)
            || node.is_named(claim)
            || !self.learn(node, claim, ClaimSource::Owner)
        {
            return;
        }
        if self.incoming_copy.as_ref().is_some_and(|import| Self::is_obsolete(&import.tag, claim, imports)) {
            self.cancel_import(node);
        }
        let is_obsolete = match &self.acceptor.copy {
            Copy::None => false,
            Copy::Owned => true,
            Copy::Joining(tag) => Self::is_obsolete(tag, claim, imports),
        };
        if is_obsolete && self.has_leftover(node) && self.incoming_copy.is_none() {
            let at = *self.drop_at.get_or_insert(node.now + node.timing().drop_grace);
            node.timers.set(Timer::Cleanup(self.partition), at);
        }
    }
}
