//! Checks of reads to which any owner may respond. Such reads are not linearizable. Instead, each read is compared with
//! the writes of its key: the response must not be older than it reports, and not older than what its session has seen.
//!
//! At a time *t*, a value counts as *replaced* only if another write of its key began after the value's own write was
//! answered, and was answered before *t*. If the order of the two writes is not certain, the read is not a violation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Content, UNANSWERED};

/// Maximum number of acknowledged writes that are remembered for each key.
const WRITES_KEPT: usize = 64;
/// Maximum number of keys that a session remembers.
const KEYS_KEPT: usize = 1_024;

/// An acknowledged write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Write {
    number: u32,
    invoked: u64,
    answered: u64,
}

/// The writes of one key.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    /// The most recent writes.
    acknowledged: VecDeque<Write>,
    /// The latest answer time among the acknowledged writes that are no longer remembered.
    earlier_answered: u64,
    /// Numbers of writes in flight, or with an unknown outcome.
    open: BTreeSet<u32>,
    /// Whether the key was ever deleted. Different deletions cannot be distinguished.
    was_deleted: bool,
}

impl Writes {
    pub(crate) fn begin(&mut self, number: u32) {
        self.open.insert(number);
    }

    pub(crate) fn deleted(&mut self) {
        self.was_deleted = true;
    }

    pub(crate) fn refused(&mut self, number: u32) {
        self.open.remove(&number);
    }

    pub(crate) fn acknowledged(&mut self, number: u32, invoked: u64, answered: u64) {
        self.open.remove(&number);
        self.acknowledged.push_back(Write { number, invoked, answered });
        if self.acknowledged.len() > WRITES_KEPT {
            let earlier = self.acknowledged.pop_front().map_or(0, |write| write.answered);
            self.earlier_answered = self.earlier_answered.max(earlier);
        }
    }

    /// The latest time at which the write of a value may have ended.
    fn answered(&self, number: u32) -> u64 {
        let known = self.acknowledged.iter().find(|write| write.number == number);
        match (number, known) {
            // The value existed before the run.
            (0, _) => 0,
            (_, Some(write)) => write.answered,
            _ if self.open.contains(&number) => UNANSWERED,
            _ => self.earlier_answered,
        }
    }

    /// When the write of a value was sent; 0 if it is no longer remembered.
    fn invoked(&self, number: u32) -> u64 {
        self.acknowledged.iter().find(|write| write.number == number).map_or(0, |write| write.invoked)
    }
}

/// A client that sends one request at a time.
#[derive(Debug, Default)]
pub(crate) struct Session {
    /// By key: the write that the client saw last, and when that write was sent.
    seen: BTreeMap<u32, (u32, u64)>,
}

impl Session {
    /// Records that the client has read or made this write.
    pub(crate) fn record(&mut self, key: u32, number: u32, invoked: u64) {
        self.seen.insert(key, (number, invoked));
        if self.seen.len() > KEYS_KEPT {
            self.seen.pop_first();
        }
    }
}

/// Checks a read to which any owner could respond, and describes the violation. `fresh_until`: the response claims to
/// include every write that was acknowledged before this time.
pub(crate) fn check(
    writes: &Writes,
    session: Option<&mut Session>,
    key: u32,
    content: Content,
    fresh_until: Option<u64>,
) -> Option<String> {
    let number = match content {
        Content::Value(number) => number,
        Content::Absent if writes.was_deleted => return None,
        Content::Absent => 0,
    };
    let value_answered = writes.answered(number);
    let replaced = |write: &&Write| {
        write.invoked > value_answered && fresh_until.is_some_and(|until| write.answered < until)
    };
    if let Some(write) = writes.acknowledged.iter().find(replaced) {
        return Some(format!("older than the response says: value {} had replaced it by then", write.number));
    }
    let session = session?;
    match session.seen.get(&key) {
        Some((seen, invoked)) if value_answered < *invoked && !writes.was_deleted => {
            Some(format!("its session had seen value {seen} before, which is newer"))
        }
        _ => {
            session.record(key, number, writes.invoked(number));
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writes() -> Writes {
        let mut writes = Writes::default();
        for number in 1..=3 {
            writes.begin(number);
            writes.acknowledged(number, u64::from(number) * 10, u64::from(number) * 10 + 5);
        }
        writes
    }

    fn read(writes: &Writes, session: &mut Session, value: u32, fresh_until: u64) -> Option<String> {
        check(writes, Some(session), 7, Content::Value(value), Some(fresh_until))
    }

    #[test]
    fn replica_read_of_a_value_older_than_the_response_reports_is_a_violation() {
        let writes = writes();
        let check = |value, until| check(&writes, None, 7, Content::Value(value), Some(until)).is_some();
        assert!(!check(3, 100) && check(2, 100) && check(0, 100));
        assert!(!check(2, 35), "value 3 was acknowledged at 35, and not before");
        assert!(check(1, 35), "value 2 was there by then");
    }

    #[test]
    fn read_of_a_value_older_than_its_session_has_seen_is_a_violation() {
        let writes = writes();
        let (mut one, mut other) = (Session::default(), Session::default());
        assert_eq!(read(&writes, &mut one, 2, 0), None);
        assert!(read(&writes, &mut one, 1, 0).unwrap().contains("value 2"));
        assert_eq!(read(&writes, &mut other, 1, 0), None);
        one.record(7, 3, 30);
        assert!(read(&writes, &mut one, 2, 0).is_some(), "it wrote value 3 itself");
    }

    #[test]
    fn read_during_an_unfinished_write_may_return_the_old_or_new_value() {
        let mut writes = writes();
        let mut session = Session::default();
        writes.begin(4);
        assert_eq!(read(&writes, &mut session, 4, 100), None);
        assert_eq!(read(&writes, &mut session, 3, 100), None, "value 4 may not be there yet");
        writes.deleted();
        assert_eq!(check(&writes, Some(&mut session), 7, Content::Absent, Some(100)), None);
    }

    #[test]
    fn read_of_a_value_older_than_the_kept_write_history_is_a_violation() {
        let mut writes = Writes::default();
        for number in 1..=200 {
            writes.begin(number);
            writes.acknowledged(number, u64::from(number) * 10, u64::from(number) * 10 + 5);
        }
        assert_eq!(writes.acknowledged.len(), WRITES_KEPT);
        assert!(check(&writes, None, 7, Content::Value(5), Some(9_999)).is_some());
    }
}
