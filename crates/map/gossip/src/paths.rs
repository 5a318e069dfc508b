//! Faults of the network path between two members that both live.
//!
//! A firewall that passes TCP but no UDP, or packets in one direction only, makes a member look alternately dead and
//! alive. So an unanswered ping is repeated by stream. A member that answers by stream lives and is not suspected. If
//! its datagrams stay lost, [`Event::PathFault`] is emitted once, and states are exchanged with that member by
//! stream.

use std::net::SocketAddr;
use std::time::Duration;

use crate::core::Gossip;
use crate::event::{Event, PathFault, State};
use crate::members::{SELF, Slot};
use crate::wire::{Body, Message, News};

/// Surplus of indirect answers over direct ones at which a member's datagrams count as lost. At 5 % packet loss, one
/// ping in ten gets no direct answer, and this surplus arises by chance only once in about a billion probes.
const INDIRECT_SURPLUS_MAX: u32 = 10;
/// Largest number of probe periods in which a member that is believed dead may send messages without refuting. After
/// one more such period, this member's messages to it count as lost.
const UNREFUTED_PERIODS_MAX: u32 = 3;

/// Largest number of suspicions in a row that a member may refute although no ping to its listed address is answered.
/// After one more, messages to that address count as lost. This happens if a member announces a wrong address: replies
/// reach it, because they go to the address that its messages come from.
const UNANSWERED_REFUTATIONS_MAX: u32 = 3;

/// The state of the path to a member. Stored from the first missing answer until the path works again.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PathState {
    addr: SocketAddr,
    /// The number of pings answered indirectly, minus the number answered directly.
    indirect_surplus: u32,
    /// The number of probe periods in which the member sent a message, was told that it is believed dead, and did not
    /// refute.
    unrefuted_periods: u32,
    period_began_at: Duration,
    /// Whether a ping got no answer, and no answer or refutation has come since.
    is_unanswered: bool,
    /// The number of refutations in a row, each after a ping without an answer.
    unanswered_refutations: u32,
    reported_fault: Option<PathFault>,
}

impl Gossip {
    /// Notes whether a probe was answered directly, which means by a datagram from the probed member itself.
    pub(crate) fn note_answer(&mut self, slot: Slot, is_direct: bool) {
        if is_direct && !self.paths.contains_key(&slot) {
            return;
        }
        let Some(path) = self.path_mut(slot) else { return };
        (path.is_unanswered, path.unanswered_refutations) = (false, 0);
        if is_direct {
            path.indirect_surplus = path.indirect_surplus.saturating_sub(1);
            if path.indirect_surplus == 0 {
                self.forget_path(slot);
            }
            return;
        }
        path.indirect_surplus = (path.indirect_surplus + 1).min(INDIRECT_SURPLUS_MAX);
        if path.indirect_surplus == INDIRECT_SURPLUS_MAX {
            self.report_fault(slot, PathFault::Datagrams);
        }
    }

    /// Notes that a ping was not answered, not even indirectly.
    pub(crate) fn note_unanswered(&mut self, slot: Slot) {
        if let Some(path) = self.path_mut(slot) {
            path.is_unanswered = true;
        }
    }

    /// Notes an answer that arrived after its probe had failed. The member is slow, but messages reach it.
    pub(crate) fn note_late_answer(&mut self, by: &str) {
        let path = self.members.find(by).and_then(|slot| self.paths.get_mut(&slot));
        if let Some(path) = path {
            (path.is_unanswered, path.unanswered_refutations) = (false, 0);
        }
    }

    /// Notes that a suspect has refuted the suspicion.
    pub(crate) fn note_refutation(&mut self, slot: Slot) {
        let Some(path) = self.paths.get_mut(&slot).filter(|path| path.is_unanswered) else { return };
        path.is_unanswered = false;
        path.unanswered_refutations += 1;
        if path.unanswered_refutations > UNANSWERED_REFUTATIONS_MAX {
            self.report_fault(slot, PathFault::OneWay);
        }
    }

    /// Notes that a member that is believed dead has sent a message, and was told of this belief. If this member's
    /// messages reached it, it would refute.
    pub(crate) fn note_missing_refutation(&mut self, now: Duration, slot: Slot) {
        let gap = self.config.probe_interval;
        let Some(path) = self.path_mut(slot) else { return };
        if path.unrefuted_periods > 0 && now < path.period_began_at + gap {
            return;
        }
        path.period_began_at = now;
        path.unrefuted_periods += 1;
        if path.unrefuted_periods > UNREFUTED_PERIODS_MAX {
            self.report_fault(slot, PathFault::OneWay);
        }
    }

    /// Clears the state of the path, because the path works again, or because the member restarted, moved, died, came
    /// back, left or was forgotten.
    pub(crate) fn forget_path(&mut self, slot: Slot) {
        let reported_fault = self.paths.remove(&slot).and_then(|path| path.reported_fault);
        if let Some(member) = self.members.at(slot).filter(|_| reported_fault.is_some()) {
            let id = member.id.into();
            self.emit(Event::PathMended { id });
        }
    }

    fn path_mut(&mut self, slot: Slot) -> Option<&mut PathState> {
        let addr = self.members.at(slot)?.addr;
        let new = PathState {
            addr,
            indirect_surplus: 0,
            unrefuted_periods: 0,
            period_began_at: Duration::ZERO,
            is_unanswered: false,
            unanswered_refutations: 0,
            reported_fault: None,
        };
        Some(self.paths.entry(slot).or_insert(new))
    }

    fn report_fault(&mut self, slot: Slot, fault: PathFault) {
        let Some(path) = self.paths.get_mut(&slot) else { return };
        if path.reported_fault.replace(fault) == Some(fault) {
            return;
        }
        let addr = path.addr;
        if let Some(id) = self.members.at(slot).map(|member| member.id.into()) {
            self.stats.path_faults += 1;
            self.emit(Event::PathFault { id, addr, fault });
        }
    }

    /// Whether datagrams to this address are known to be lost.
    pub(crate) fn loses_datagrams(&self, to: SocketAddr) -> bool {
        self.paths.values().any(|path| path.addr == to && path.reported_fault == Some(PathFault::Datagrams))
    }

    /// Answers a ping that arrived by stream. A member sends such a ping if its datagrams get no answer. The ack
    /// carries the update about this member. So if the sender of the ping suspects this member, it receives the
    /// refutation.
    pub(crate) fn on_stream_ping(
        &mut self,
        now: Duration,
        message: &Message<'_>,
        seq: u32,
        target: &str,
    ) -> Option<Vec<u8>> {
        self.merge_updates(now, message);
        if *target != *self.id {
            self.stats.pings_misaddressed += 1;
            return None;
        }
        self.stats.stream_pings_answered += 1;
        let mut updates = News::default();
        if let Some(me) = self.members.at(SELF).filter(|_| !self.is_contested_newcomer()) {
            updates.push_member(&me.update(), usize::MAX);
        }
        Some(self.payload(&Body::Ack { seq }, &updates))
    }

    /// Repeats a ping by stream. If the target is a suspect, the message also tells it so.
    pub(crate) fn ping_by_stream(&mut self, slot: Slot, seq: u32, id: &str) {
        let Some(member) = self.members.at(slot) else { return };
        let (to, is_suspect) = (member.addr, member.state() == State::Suspect);
        let mut updates = News::default();
        if is_suspect {
            updates.push_member(&member.update(), usize::MAX);
        }
        let payload = self.payload(&Body::Ping { seq, target: id }, &updates);
        self.stats.pings_by_stream += 1;
        self.send_stream(to, &payload);
    }
}
