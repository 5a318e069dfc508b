//! The digest, the trace and the timeline of a run.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use super::member::{GossipPacket, MemberIndex, Note};
use crate::digest::Digest;
use crate::story::Timeline;
use crate::trace::Trace;

/// Maximum number of recent events that are kept for reports of violations.
const LAST_MAX: usize = 40;
/// Maximum number of deaths that the timeline mentions. The figures include all of them.
const DEATHS_REPORTED_MAX: usize = 16;

/// An event that is traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoggedEvent {
    /// A member reported a change of what it knows.
    Said(MemberIndex, Note),
    /// A process started, with this restart count.
    Started(MemberIndex, u64),
    /// A process ended.
    Ended(MemberIndex),
    /// A process became slow until this time: it neither receives nor sends.
    Slow(MemberIndex, Duration),
    /// A process was paused until this time.
    Paused(MemberIndex, Duration),
    /// Links were cut; the smaller side has this many members.
    Cut(usize),
    /// All links work again.
    Mended,
    /// A member distributed this version of the keys.
    Keys(MemberIndex, u64),
}

/// Records a run. The digest covers every byte of every delivered packet, and every other event with its time.
#[derive(Debug, Default)]
pub struct RunLog {
    digest: Digest,
    events: u64,
    messages: u64,
    notes: u64,
    last: VecDeque<(Duration, LoggedEvent)>,
    /// Destination of the trace.
    pub trace: Trace,
    /// The timeline. It is not part of the digest.
    pub timeline: Timeline,
    /// Members that another member has declared dead since their last start.
    declared_dead: BTreeSet<MemberIndex>,
    deaths_reported: usize,
}

impl RunLog {
    /// Records that a packet was delivered.
    pub fn delivered(&mut self, at: Duration, packet: &GossipPacket) {
        self.events += 1;
        self.messages += 1;
        self.trace.step();
        self.mix(at.as_nanos() as u64);
        self.mix(u64::from(packet.from) << 32 | u64::from(packet.to));
        self.mix((packet.via as u64) << 32 | packet.bytes.len() as u64);
        for word in packet.bytes.chunks(8) {
            let mut bytes = [0; 8];
            bytes[..word.len()].copy_from_slice(word);
            self.mix(u64::from_le_bytes(bytes));
        }
    }

    /// Records any other event.
    pub fn log(&mut self, at: Duration, what: LoggedEvent) {
        self.events += 1;
        self.mix(at.as_nanos() as u64);
        let [a, b, c] = match what {
            LoggedEvent::Said(index, Note::Up { index: subject, generation }) => {
                [pair(index, subject), 1, generation]
            }
            LoggedEvent::Said(index, Note::Suspect(subject)) => [pair(index, subject), 2, 0],
            LoggedEvent::Said(index, Note::Dead(subject)) => [pair(index, subject), 3, 0],
            LoggedEvent::Said(index, Note::Expired(subject)) => [pair(index, subject), 13, 0],
            LoggedEvent::Said(index, Note::Left(subject)) => [pair(index, subject), 4, 0],
            LoggedEvent::Said(index, Note::Record { key, version }) => [pair(index, key), 5, version],
            LoggedEvent::Said(index, Note::Synced) => [u64::from(index), 6, 0],
            LoggedEvent::Started(index, generation) => [u64::from(index), 7, generation],
            LoggedEvent::Ended(index) => [u64::from(index), 8, 0],
            LoggedEvent::Slow(index, until) => [u64::from(index), 9, until.as_nanos() as u64],
            LoggedEvent::Paused(index, until) => [u64::from(index), 10, until.as_nanos() as u64],
            LoggedEvent::Cut(members) => [members as u64, 11, 0],
            LoggedEvent::Mended => [0, 12, 0],
            LoggedEvent::Keys(index, version) => [u64::from(index), 14, version],
        };
        [a, b, c].into_iter().for_each(|word| self.mix(word));
        if self.last.len() == LAST_MAX {
            self.last.pop_front();
        }
        self.last.push_back((at, what));
        self.notes += u64::from(matches!(what, LoggedEvent::Said(..)));
        self.trace.step();
        self.trace.write(|| line(at, &what));
        self.report_death(at, what);
    }

    /// Adds the first report of each death to the timeline. The figures show how fast the other members learn of a
    /// death.
    fn report_death(&mut self, at: Duration, what: LoggedEvent) {
        match what {
            LoggedEvent::Started(index, _) => {
                self.declared_dead.remove(&index);
            }
            LoggedEvent::Said(observer, Note::Dead(subject)) if self.declared_dead.insert(subject) => {
                self.deaths_reported += 1;
                if self.deaths_reported <= DEATHS_REPORTED_MAX {
                    self.timeline
                        .add(at, format!("n{subject} is called dead for the first time, by n{observer}"));
                } else if self.deaths_reported == DEATHS_REPORTED_MAX + 1 {
                    self.timeline.add(at, "further members are called dead; they are not listed");
                }
            }
            _ => {}
        }
    }

    fn mix(&mut self, word: u64) {
        self.digest.mix(word);
    }

    /// The digest so far.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest.value()
    }

    /// Number of events.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Number of delivered packets.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Number of reported changes.
    #[must_use]
    pub fn notes(&self) -> u64 {
        self.notes
    }

    /// The most recent events, one per line.
    #[must_use]
    pub fn last(&self) -> Vec<String> {
        self.last.iter().map(|(at, what)| line(*at, what)).collect()
    }
}

fn line(at: Duration, what: &LoggedEvent) -> String {
    format!("{:>12.6} s  {what}", at.as_secs_f64())
}

fn pair(a: MemberIndex, b: u32) -> u64 {
    u64::from(a) << 32 | u64::from(b)
}

impl fmt::Display for LoggedEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Said(index, note) => write!(f, "n{index} says {note:?}"),
            Self::Started(index, generation) => write!(f, "n{index} starts, generation {generation}"),
            Self::Ended(index) => write!(f, "n{index} ends"),
            Self::Slow(index, until) => write!(f, "n{index} is slow until {until:?}"),
            Self::Paused(index, until) => write!(f, "n{index} is paused until {until:?}"),
            Self::Cut(members) => write!(f, "{members} members are cut off"),
            Self::Mended => write!(f, "every link is whole"),
            Self::Keys(index, version) => write!(f, "n{index} gives everybody version {version} of the keys"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::member::Via;

    fn packet(byte: u8) -> GossipPacket {
        GossipPacket { from: 1, to: 2, via: Via::Datagram, bytes: vec![0, 0, byte] }
    }

    #[test]
    fn run_digest_depends_on_packet_bytes_and_event_times() {
        let digest = |at: u64, byte| {
            let mut history = RunLog::default();
            history.delivered(Duration::from_nanos(at), &packet(byte));
            history.log(Duration::from_nanos(at), LoggedEvent::Ended(3));
            history.digest()
        };
        assert_eq!(digest(7, 1), digest(7, 1));
        assert_ne!(digest(7, 1), digest(7, 2));
        assert_ne!(digest(7, 1), digest(8, 1));
    }
}
