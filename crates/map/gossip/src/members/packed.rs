//! The packed form of a member in the table: 32 bytes, with the name stored separately. The size matters in
//! simulations, where ten thousand members on one machine know each other.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::Evidence;
use crate::event::State;
use crate::wire::LIFE_MAX;

/// Number of bits of a generation, and of an incarnation.
const LIFE_BITS: u32 = 46;
const LIFE_MASK: u128 = (1 << LIFE_BITS) - 1;
/// Position of the state bits, above generation and incarnation.
const STATE_SHIFT: u32 = 2 * LIFE_BITS;
const STATE_MASK: u128 = 0b111;
/// Set if the address is an IPv6 address, which is stored elsewhere.
const IPV6_FLAG: u128 = 1 << 95;
/// The state bits of a vacant slot.
const VACANT: u128 = 7;

const _: () = assert!(LIFE_MAX < 1 << LIFE_BITS && size_of::<PackedMember>() == 32);

/// A member in the table.
#[derive(Debug, Clone, Copy)]
pub(super) struct PackedMember {
    /// The bits contain, from the lowest: generation, incarnation, state, and whether the address is an IPv6 address.
    evidence: [u32; 3],
    /// The time, on this member's clock, at which the member entered the believed state, in milliseconds. 40 bits last
    /// 34 years.
    since: [u8; 5],
    name_bytes: u8,
    pub(super) port: u16,
    pub(super) ip: Ipv4Addr,
    name_offset: u32,
    /// Position in `Members::live` or `Members::not_live`.
    pub(super) list_index: u32,
}

impl PackedMember {
    /// A vacant slot.
    pub(super) fn vacant() -> Self {
        let ip = Ipv4Addr::UNSPECIFIED;
        let mut packed = Self {
            evidence: [0; 3],
            since: [0; 5],
            name_bytes: 0,
            port: 0,
            ip,
            name_offset: 0,
            list_index: 0,
        };
        packed.set_bits(VACANT << STATE_SHIFT);
        packed
    }

    pub(super) fn is_vacant(&self) -> bool {
        self.bits() >> STATE_SHIFT & STATE_MASK == VACANT
    }

    pub(super) fn evidence(&self) -> Evidence {
        let bits = self.bits();
        let life = |shift: u32| (bits >> shift & LIFE_MASK) as u64;
        let state = match bits >> STATE_SHIFT & STATE_MASK {
            0 => State::Alive,
            1 => State::Suspect,
            2 => State::Dead,
            _ => State::Left,
        };
        Evidence { generation: life(0), incarnation: life(LIFE_BITS), state }
    }

    pub(super) fn set_evidence(&mut self, evidence: Evidence) {
        let Evidence { generation, incarnation, state } = evidence;
        let state = match state {
            State::Alive => 0,
            State::Suspect => 1,
            State::Dead => 2,
            State::Left => 3,
        };
        let life = |life: u64| u128::from(life.min(LIFE_MAX));
        let counters = life(generation) | life(incarnation) << LIFE_BITS;
        self.set_bits(counters | state << STATE_SHIFT | self.bits() & IPV6_FLAG);
    }

    pub(super) fn is_ipv6(&self) -> bool {
        self.bits() & IPV6_FLAG != 0
    }

    pub(super) fn set_ipv6(&mut self, is_ipv6: bool) {
        let other_bits = self.bits() & !IPV6_FLAG;
        self.set_bits(if is_ipv6 { other_bits | IPV6_FLAG } else { other_bits });
    }

    pub(super) fn since(&self) -> Duration {
        let [a, b, c, d, e] = self.since;
        Duration::from_millis(u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]))
    }

    pub(super) fn set_since(&mut self, since: Duration) {
        let [a, b, c, d, e, ..] = (since.as_millis() as u64).to_le_bytes();
        self.since = [a, b, c, d, e];
    }

    fn bits(&self) -> u128 {
        let [low, middle, high] = self.evidence.map(u128::from);
        low | middle << 32 | high << 64
    }

    fn set_bits(&mut self, bits: u128) {
        self.evidence = [bits as u32, (bits >> 32) as u32, (bits >> 64) as u32];
    }
}

/// The names of all members, end to end. A forgotten name leaves a hole. Once the holes exceed half of the text, the
/// text is copied without them.
#[derive(Debug, Default)]
pub(super) struct Names {
    text: String,
    unused_bytes: usize,
}

/// Total size of the holes, in bytes, below which they are never closed.
const UNUSED_BYTES_MIN: usize = 4_096;

impl Names {
    pub(super) fn of(&self, member: &PackedMember) -> &str {
        let offset = member.name_offset as usize;
        self.text.get(offset..offset + usize::from(member.name_bytes)).unwrap_or_default()
    }

    /// Appends a name for a member. The offset fits 32 bits: there are at most
    /// [`MEMBERS_MAX`](crate::MEMBERS_MAX) names of at most 63 bytes, and forgotten names take at most as much space.
    pub(super) fn append(&mut self, member: &mut PackedMember, name: &str) {
        if self.text.capacity() - self.text.len() < name.len() {
            self.text.reserve_exact(name.len().max(self.text.len() / 8));
        }
        member.name_offset = self.text.len() as u32;
        member.name_bytes = name.len() as u8;
        self.text.push_str(name);
    }

    pub(super) fn forget(&mut self, member: &PackedMember) {
        self.unused_bytes += usize::from(member.name_bytes);
    }

    pub(super) fn needs_compaction(&self) -> bool {
        self.unused_bytes > UNUSED_BYTES_MIN.max(self.text.len() / 2)
    }

    /// Copies the names of all listed members into a text without holes.
    pub(super) fn compact(&mut self, members: &mut [PackedMember]) {
        let old = std::mem::take(self);
        for member in members.iter_mut().filter(|member| !member.is_vacant()) {
            let name = old.of(member);
            self.append(member, name);
        }
    }

    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.text.capacity()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn packed_member_is_read_back_as_written(
            generation in 0..=LIFE_MAX,
            incarnation in 0..=LIFE_MAX,
            state in prop::sample::select(vec![State::Alive, State::Suspect, State::Dead, State::Left]),
            long: bool,
            since in 0_u64..1 << 40,
        ) {
            let evidence = Evidence { generation, incarnation, state };
            let mut packed = PackedMember::vacant();
            prop_assert!(packed.is_vacant());
            packed.set_evidence(evidence);
            packed.set_ipv6(long);
            packed.set_since(Duration::from_millis(since));
            prop_assert!(!packed.is_vacant());
            prop_assert_eq!(packed.evidence(), evidence);
            prop_assert_eq!(packed.is_ipv6(), long);
            prop_assert_eq!(packed.since(), Duration::from_millis(since));
            packed.set_evidence(Evidence { incarnation: 0, ..evidence });
            prop_assert_eq!(packed.is_ipv6(), long, "an address stays when evidence changes");
        }
    }
}
