//! Large values on narrow links, and nodes whose links flap or are cut.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_control::flapping::FlapDamper;
use ringway_control::{Command, Impairment};
use ringway_ownership::{Entry, Message, Position};
use ringway_topology::Partition;

use super::World;
use crate::network::ProcessIndex;
use crate::store::Action;

/// Size of a large value.
pub const LARGE_VALUE_BYTES: usize = 1_500_000;
/// The name under which large values are counted, when they are first sent.
pub const LARGE_VALUES: &str = "large value";
/// The name under which the bytes of all messages with large values are counted.
pub const LARGE_VALUE_BYTES_SENT: &str = "bytes sent with large values";
/// One value in this many is large.
const LARGE_EVERY: u64 = 16;
/// Size of a message without its entries, roughly.
const MESSAGE_BYTES: usize = 100;

/// What only a world with narrow or broken links needs.
#[derive(Debug, Default)]
pub(super) struct NarrowLinks {
    large_entries: BTreeSet<(Partition, Position)>,
    /// By node and generation, with whether the node counts as flapping.
    dampers: BTreeMap<(ProcessIndex, u64), (FlapDamper, bool)>,
    /// By node and generation: the time of the next check, and whether the node counts as cut off.
    cut_checks: BTreeMap<(ProcessIndex, u64), (Duration, bool)>,
}

impl World {
    fn has_narrow_links(&self) -> bool {
        self.network.bytes_per_second.is_some()
    }

    /// The payload of a write. With narrow links, some are large.
    pub(super) fn payload(&self, action: Action) -> Arc<[u8]> {
        let mut payload = action.encode();
        if self.has_narrow_links() && action.value.is_multiple_of(LARGE_EVERY) {
            payload.resize(LARGE_VALUE_BYTES, 0);
        }
        payload.into()
    }

    /// The delay of a message between two nodes, with its time on a narrow link. Leases have a connection of their own.
    pub(super) fn link_delay(
        &mut self,
        link: (ProcessIndex, ProcessIndex),
        message: &Message,
        delay: Duration,
    ) -> Duration {
        if !self.has_narrow_links() || message.is_lease() {
            return delay;
        }
        let (partition, entries): (_, &[Arc<Entry>]) = match message {
            Message::Append { claim, entries, .. } => (claim.partition, entries),
            Message::Fetched { partition, entries: Some((_, entries)), .. } => (*partition, entries),
            _ => return self.network.queue(self.now, link, MESSAGE_BYTES, delay),
        };
        let bytes = MESSAGE_BYTES + entries.iter().map(|entry| entry.bytes()).sum::<usize>();
        for entry in entries.iter().filter(|entry| entry.bytes() >= LARGE_VALUE_BYTES) {
            *self.tally.counts.entry(LARGE_VALUE_BYTES_SENT).or_default() += entry.bytes() as u64;
            if self.narrow_links.large_entries.insert((partition, entry.position)) {
                self.tally.count(LARGE_VALUES);
            }
        }
        self.network.queue(self.now, link, bytes, delay)
    }

    /// Lets each node tell the cluster whether it is cut off, once a second.
    pub(crate) fn report_cuts(&mut self) {
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            let (due_at, was_cut_off) =
                self.narrow_links.cut_checks.entry((index, node.generation)).or_default();
            if self.now < *due_at || !node.is_awake() {
                continue;
            }
            *due_at = self.now + Duration::from_secs(1);
            let Some(engine) = &mut node.engine else { continue };
            let is_cut_off = engine.check_cut_off(node.clock.at(self.now));
            if std::mem::replace(was_cut_off, is_cut_off) != is_cut_off {
                self.order(index, Command::Impaired(is_cut_off.then_some(Impairment::CutOff)));
            }
            self.drive(index);
        }
    }

    /// Lets other owners lead the partitions of nodes that keep losing the lead, as a node does once a second.
    ///
    /// Only with narrow links: the other scenarios need nodes that take the lead back at once, to have many takeovers.
    pub(crate) fn damp_flapping(&mut self) {
        for index in 0..if self.has_narrow_links() { self.nodes.len() } else { 0 } {
            let node = &mut self.nodes[index];
            let (now, is_awake) = (node.clock.at(self.now), node.is_awake());
            let Some(engine) = node.engine.as_mut().filter(|_| is_awake) else { continue };
            let (damper, was_flapping) =
                self.narrow_links.dampers.entry((index, node.generation)).or_default();
            let is_flapping = damper.is_flapping(now, engine.lead_losses());
            if std::mem::replace(was_flapping, is_flapping) != is_flapping {
                engine.handle_disk_sick(now, is_flapping);
                self.tally.count(if is_flapping { "node flaps" } else { "node is steady again" });
                self.order(index, Command::Impaired(is_flapping.then_some(Impairment::LinkFlaps)));
            }
        }
    }
}
