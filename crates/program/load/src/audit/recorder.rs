//! The load's side of the audit: collects the operations of each key into windows.

use super::any_reads::{self, Session, Writes};
use super::{Action, Auditor, Content, Message, Op, UNANSWERED};
use crate::value::Values;

/// Maximum number of operations of one window. A key that reaches this limit is paused: new arrivals use other keys
/// until none of its operations is in flight. So a window always ends at a quiet moment, which an exact check requires.
pub(super) const WINDOW_OPS_MAX: usize = 2_048;

/// The response to a read, before the audit has identified the value.
#[derive(Debug)]
pub(crate) enum ReadResponse<'a> {
    /// The key does not exist.
    Absent,
    /// The body of the response.
    Body(&'a [u8]),
}

/// The recorded state of one key.
#[derive(Debug, Default)]
struct KeyRecord {
    /// Number of the next write.
    next: u32,
    in_flight: u32,
    window: Vec<Op>,
    /// The value from before the run.
    before: Option<Box<[u8]>>,
    /// The acknowledged writes, if any owner may respond to reads.
    writes: Option<Box<Writes>>,
}

/// Collects the operations of all keys; see the module.
#[derive(Debug)]
pub(crate) struct Recorder {
    records: Vec<KeyRecord>,
    values: Values,
    auditor: Auditor,
}

impl Recorder {
    pub(crate) fn new(keys: u32, values: Values, auditor: Auditor) -> Self {
        let records = (0..keys).map(|_| KeyRecord { next: 1, ..KeyRecord::default() }).collect();
        Self { records, values, auditor }
    }

    /// Prepares for reads to which any owner may respond, by remembering the writes of each key.
    pub(crate) fn expect_any_reads(&mut self) {
        self.records.iter_mut().for_each(|record| record.writes = Some(Box::default()));
    }

    /// Checks a read to which any owner could respond. `fresh_until`: the response claims to include every write that
    /// was acknowledged before this time.
    pub(crate) fn any_read(
        &mut self,
        session: Option<&mut Session>,
        key: u32,
        read: Op,
        fresh_until: Option<u64>,
    ) {
        let (Some(writes), Action::Read(content)) = (&self.records[key as usize].writes, read.action) else {
            return;
        };
        self.auditor.any_reads += 1;
        if let Some(why) = any_reads::check(writes, session, key, content, fresh_until) {
            let text = format!("{read}: {why}");
            self.auditor.send(Message::Old { key, answered: read.answered, text });
        }
    }

    /// Reserves the number of a key's next write.
    pub(crate) fn number(&mut self, key: u32) -> u32 {
        let record = &mut self.records[key as usize];
        let number = record.next;
        record.next += 1;
        record.writes.iter_mut().for_each(|writes| writes.begin(number));
        number
    }

    /// Records the content of a key before the run.
    pub(crate) fn begin(&mut self, key: u32, response: &ReadResponse<'_>) {
        let content = match response {
            ReadResponse::Absent => Content::Absent,
            ReadResponse::Body(body) => {
                self.records[key as usize].before = Some((*body).into());
                Content::Value(0)
            }
        };
        self.auditor.send(Message::Begin { key, content });
    }

    /// Whether the key is paused until none of its operations is in flight.
    pub(crate) fn is_paused(&self, key: u32) -> bool {
        let record = &self.records[key as usize];
        record.in_flight > 0 && record.window.len() + record.in_flight as usize >= WINDOW_OPS_MAX
    }

    /// Records that an operation on the key is about to be sent.
    pub(crate) fn invoke(&mut self, key: u32) {
        self.records[key as usize].in_flight += 1;
    }

    /// Records that a delete of the key is about to be sent.
    pub(crate) fn invoke_delete(&mut self, key: u32) {
        self.invoke(key);
        self.records[key as usize].writes.iter_mut().for_each(|writes| writes.deleted());
    }

    /// Records the end of a request. `completed` has the operations that the audit checks. It is empty for a failed
    /// read. If the condition of a write did not hold, it has two operations: the failed comparison, and the write
    /// that had no effect. `is_last` marks the final read of the key.
    pub(crate) fn finish(&mut self, key: u32, completed: &[Op], is_last: bool) {
        let record = &mut self.records[key as usize];
        record.in_flight -= 1;
        if let Some(writes) = &mut record.writes {
            for op in completed {
                match op.action {
                    Action::Write { value, .. } if op.answered != UNANSWERED => {
                        writes.acknowledged(value, op.invoked, op.answered);
                    }
                    Action::Refused(value) => writes.refused(value),
                    _ => {}
                }
            }
        }
        record.window.extend_from_slice(completed);
        if record.in_flight == 0 && !record.window.is_empty() {
            let ops = std::mem::take(&mut record.window);
            self.auditor.send(Message::Window { key, ops, is_last });
        }
    }

    /// Records that a key could not be read at the end.
    pub(crate) fn unread(&mut self) {
        self.auditor.send(Message::Unread);
    }

    /// Identifies the write that a read saw. If this run never wrote the value to this key, that is reported as a
    /// violation, and the result is `None`.
    pub(crate) fn identify(
        &mut self,
        key: u32,
        response: &ReadResponse<'_>,
        answered: u64,
    ) -> Option<Content> {
        let ReadResponse::Body(body) = response else { return Some(Content::Absent) };
        let record = &self.records[key as usize];
        match self.values.number(key, body, &self.auditor.names) {
            Ok(number) if number < record.next => Some(Content::Value(number)),
            _ if record.before.as_deref() == Some(*body) => Some(Content::Value(0)),
            other => {
                let what = match other {
                    Ok(number) => format!("value {number}, a number not given out yet"),
                    Err(what) => what,
                };
                self.auditor.send(Message::Foreign { key, answered, what });
                None
            }
        }
    }

    /// Returns the auditor, to wait for its result.
    pub(crate) fn into_auditor(self) -> Auditor {
        self.auditor
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::Action;

    #[test]
    fn key_with_too_many_overlapping_operations_is_paused_until_they_finish() {
        let mut recorder = Recorder::new(2, Values::new(1, 48), Auditor::start(Default::default()).unwrap());
        recorder.begin(0, &ReadResponse::Absent);
        let read = |at| Op { action: Action::Read(Content::Absent), invoked: at, answered: at + 2 };
        recorder.invoke(0);
        for at in 1..WINDOW_OPS_MAX as u64 {
            assert!(!recorder.is_paused(0), "{at}");
            recorder.invoke(0);
            recorder.finish(0, &[read(at)], false);
        }
        assert!(recorder.is_paused(0) && !recorder.is_paused(1));
        recorder.finish(0, &[read(9_999)], false);
        assert!(!recorder.is_paused(0));
        let report = recorder.into_auditor().finish();
        assert_eq!((report.windows, report.operations), (1, WINDOW_OPS_MAX as u64));
        assert!(report.passed());
    }

    #[test]
    fn read_value_that_no_recorded_write_stored_is_a_phantom_read() {
        let values = Values::new(1, 48);
        let mut recorder = Recorder::new(1, values, Auditor::start(Default::default()).unwrap());
        recorder.begin(0, &ReadResponse::Body(b"old"));
        assert_eq!(recorder.number(0), 1);
        let mut body = Vec::new();
        values.write(0, 1, &mut body);
        assert_eq!(recorder.identify(0, &ReadResponse::Body(&body), 5), Some(Content::Value(1)));
        assert_eq!(recorder.identify(0, &ReadResponse::Body(b"old"), 5), Some(Content::Value(0)));
        assert_eq!(recorder.identify(0, &ReadResponse::Body(b"other"), 5), None);
        body.clear();
        values.write(0, 2, &mut body);
        assert_eq!(recorder.identify(0, &ReadResponse::Body(&body), 5), None, "number 2 was not given out");
        assert_eq!(recorder.into_auditor().finish().phantom, 2);
    }
}
