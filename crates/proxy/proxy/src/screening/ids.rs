//! The ids that a worker gives to requests.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use ringway_http::http1::buffers;
use ringway_http::http1::output_buffer::put_decimal;
use tokio::time::Instant;

/// Number of write ids in a series, from the oldest open one on, at which another series takes over. A quarter of the
/// results that a node remembers for each series.
const SERIES_LENGTH_MAX: usize = 256;
/// Time for which a series always had an open write, after which another series takes over. A tenth of the time that a
/// node remembers results.
const SERIES_TIME_MAX: Duration = Duration::from_secs(60);

/// Makes a `Ringway-Request-Id` for each write, and an `X-Request-Id` for each request that has none.
///
/// Each worker has its own incarnation, so its counters need no synchronisation. This incarnation is a random number,
/// not the incarnation of a gossip member.
#[derive(Debug)]
pub(crate) struct RequestIds {
    incarnation: u128,
    trace_prefix: [u8; 16],
    trace_counter: Cell<u64>,
    /// The series of the next write id.
    series: RefCell<Rc<WriteIdSeries>>,
    /// The other series. Most of them are still used by a slow write.
    other_series: RefCell<Vec<Rc<WriteIdSeries>>>,
}

/// Write ids with one incarnation. For nodes, each series is a router of its own.
///
/// Nodes forget a write id after many later ones of its series, or after some time. So a slow upload keeps its series
/// for itself: before nodes could forget the id of the upload, later writes get another series.
#[derive(Debug)]
struct WriteIdSeries {
    /// `<incarnation>;n=`
    prefix: Vec<u8>,
    open: RefCell<OpenWriteIds>,
}

/// Which write ids are still in use: `done[i]` is about counter `lowest + i`.
#[derive(Debug)]
struct OpenWriteIds {
    lowest: u64,
    done: VecDeque<bool>,
    /// Since when there has always been an open write. Meaningless if there is none.
    since: Instant,
}

/// A write's id, the same in all attempts. The id counts as open until this value is dropped, which happens when the
/// outcome is known or no longer wanted.
///
/// The header's `open` is the lowest counter that was open when the id was made. Repeats of the write send the same
/// value, which may be too low by then. That is safe: nodes then remember more ids than they need to.
#[derive(Debug)]
pub(crate) struct WriteId {
    /// `None` if another router gave the id.
    series: Option<Rc<WriteIdSeries>>,
    counter: u64,
    pub(crate) header: HeaderValue,
}

/// A request's `X-Request-Id`, in logs and at nodes.
#[derive(Debug, Clone)]
pub(crate) enum TraceId {
    /// From the client.
    Given(HeaderValue),
    /// Generated: the worker's incarnation and a counter, in hex.
    Made([u8; 32]),
}

impl TraceId {
    pub(crate) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Given(id) => id.as_bytes(),
            Self::Made(text) => text,
        }
    }

    /// *Cost*: no allocation of its own. A generated id is copied into reused memory ([`buffers::copy`]).
    pub(crate) fn to_value(&self) -> HeaderValue {
        match self {
            Self::Given(id) => id.clone(),
            Self::Made(text) => HeaderValue::from_maybe_shared(buffers::copy(text))
                .unwrap_or_else(|_| HeaderValue::from_static("0")),
        }
    }
}

impl RequestIds {
    pub(crate) fn new(incarnation: u128) -> Self {
        Self {
            incarnation,
            trace_prefix: hex(incarnation as u64),
            trace_counter: Cell::new(0),
            series: RefCell::new(Rc::new(WriteIdSeries::new(incarnation))),
            other_series: RefCell::default(),
        }
    }

    /// A new, unique `X-Request-Id`.
    pub(crate) fn trace_id(&self) -> TraceId {
        self.trace_counter.set(self.trace_counter.get() + 1);
        let mut text = [0; 32];
        text[..16].copy_from_slice(&self.trace_prefix);
        text[16..].copy_from_slice(&hex(self.trace_counter.get()));
        TraceId::Made(text)
    }

    /// The id of the next write: `<incarnation>;n=<counter>;open=<lowest counter still open>`.
    pub(crate) fn write_id(&self, now: Instant) -> WriteId {
        let mut series = self.series.borrow_mut();
        if series.open.borrow().is_full(now) {
            self.change_series(&mut series);
        }
        let (counter, lowest) = series.open.borrow_mut().add(now);
        let mut text = Vec::with_capacity(series.prefix.len() + 46);
        text.extend_from_slice(&series.prefix);
        put_decimal(&mut text, counter);
        text.extend_from_slice(b";open=");
        put_decimal(&mut text, lowest);
        // Digits, letters, `;` and `=` always make a header value.
        let header = HeaderValue::from_maybe_shared(Bytes::from(text));
        let header = header.unwrap_or_else(|_| HeaderValue::from_static("0"));
        WriteId { series: Some(Rc::clone(&series)), counter, header }
    }

    /// Continues with a series that has no open write, or with a new one.
    #[cold]
    fn change_series(&self, series: &mut Rc<WriteIdSeries>) {
        let mut others = self.other_series.borrow_mut();
        let next = match others.iter().position(|other| other.open.borrow().done.is_empty()) {
            Some(at) => others.swap_remove(at),
            None => {
                // Only the upper half changes: in the lower half, the incarnations of a process follow each other.
                let number = (others.len() as u128 + 1) << 64;
                Rc::new(WriteIdSeries::new(self.incarnation.wrapping_add(number)))
            }
        };
        others.push(std::mem::replace(series, next));
    }
}

impl WriteIdSeries {
    fn new(incarnation: u128) -> Self {
        let mut prefix = Vec::with_capacity(40);
        prefix.extend_from_slice(&hex((incarnation >> 64) as u64));
        prefix.extend_from_slice(&hex(incarnation as u64));
        prefix.extend_from_slice(b";n=");
        let open = OpenWriteIds { lowest: 1, done: VecDeque::new(), since: Instant::now() };
        Self { prefix, open: RefCell::new(open) }
    }
}

impl OpenWriteIds {
    fn is_full(&self, now: Instant) -> bool {
        let is_old = || now.saturating_duration_since(self.since) >= SERIES_TIME_MAX;
        self.done.len() >= SERIES_LENGTH_MAX || (!self.done.is_empty() && is_old())
    }

    /// Adds an open write. Returns its counter and the lowest open one.
    fn add(&mut self, now: Instant) -> (u64, u64) {
        if self.done.is_empty() {
            self.since = now;
        }
        let counter = self.lowest + self.done.len() as u64;
        self.done.push_back(false);
        (counter, self.lowest)
    }
}

impl WriteId {
    /// The id that another router gave to a write.
    #[cold]
    pub(crate) fn given(header: HeaderValue) -> Self {
        Self { series: None, counter: 0, header }
    }
}

impl Drop for WriteId {
    fn drop(&mut self) {
        let Some(series) = &self.series else { return };
        let mut open = series.open.borrow_mut();
        let at = (self.counter - open.lowest) as usize;
        if let Some(done) = open.done.get_mut(at) {
            *done = true;
        }
        while open.done.front() == Some(&true) {
            open.done.pop_front();
            open.lowest += 1;
        }
    }
}

/// Sixteen hex digits, in lower case.
#[inline]
pub(crate) fn hex(word: u64) -> [u8; 16] {
    const EACH_BYTE: u64 = 0x0101_0101_0101_0101;
    // Moves each four bits into a byte of their own, and converts eight bytes at once.
    let digits = |half: u64| {
        let spread = (half | half << 16) & 0x0000_ffff_0000_ffff;
        let spread = (spread | spread << 8) & 0x00ff_00ff_00ff_00ff;
        let values = (spread | spread << 4) & (15 * EACH_BYTE);
        let letters = (values + 6 * EACH_BYTE) >> 4 & EACH_BYTE;
        u128::from(values + u64::from(b'0') * EACH_BYTE + u64::from(b'a' - b'9' - 1) * letters)
    };
    (digits(word >> 32) << 64 | digits(word & 0xffff_ffff)).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fields of a write id: incarnation, `n` and `open`.
    fn fields(id: &WriteId) -> (String, u64, u64) {
        let text = id.header.to_str().unwrap();
        let (incarnation, rest) = text.split_once(";n=").unwrap();
        let (counter, open) = rest.split_once(";open=").unwrap();
        (incarnation.to_owned(), counter.parse().unwrap(), open.parse().unwrap())
    }

    #[test]
    fn request_ids_of_writes_are_numbered_consecutively() {
        let (ids, now) = (RequestIds::new(0xab), Instant::now());
        let text = |id: &WriteId| id.header.to_str().unwrap().to_owned();
        let hex = format!("{:032x}", 0xab);
        let first = ids.write_id(now);
        let second = ids.write_id(now);
        assert_eq!(text(&first), format!("{hex};n=1;open=1"));
        assert_eq!(text(&second), format!("{hex};n=2;open=1"));
        drop(second);
        assert_eq!(text(&ids.write_id(now)), format!("{hex};n=3;open=1"), "1 is still open");
        drop(first);
        assert_eq!(text(&ids.write_id(now)), format!("{hex};n=4;open=4"));
    }

    /// Nodes rely on this when they forget ids: while an id is in use, no new id of its series has an `open` above it.
    #[test]
    fn request_id_of_a_write_also_states_the_oldest_unfinished_write() {
        let (ids, now) = (RequestIds::new(1), Instant::now());
        let mut under_way: Vec<WriteId> = Vec::new();
        let mut random = 7u64;
        for _ in 0..5_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let ending = (random >> 33) as usize % 4;
            for _ in 0..ending.min(under_way.len()) {
                let at = (random >> 40) as usize % under_way.len();
                drop(under_way.swap_remove(at));
            }
            let id = ids.write_id(now);
            let (_, counter, open) = fields(&id);
            let series_of = |id: &WriteId| id.series.as_ref().map(Rc::as_ptr);
            let same_series = under_way.iter().filter(|other| series_of(other) == series_of(&id));
            let lowest = same_series.map(|id| id.counter).min().unwrap_or(counter);
            assert_eq!((counter, open), (id.counter, lowest));
            under_way.push(id);
        }
        under_way.clear();
        assert!(ids.series.borrow().open.borrow().done.is_empty(), "ids that are over take no memory");
    }

    #[test]
    fn request_ids_get_a_new_prefix_if_an_old_write_remains_unfinished() {
        let (ids, now) = (RequestIds::new(7 << 64), Instant::now());
        let slow = ids.write_id(now);
        let series: Vec<_> = (0..5_000).map(|_| fields(&ids.write_id(now)).0).collect();
        let overtaking = series.iter().filter(|incarnation| **incarnation == fields(&slow).0).count();
        assert_eq!(overtaking, SERIES_LENGTH_MAX - 1);
        assert_eq!(series.last(), Some(&format!("{:032x}", 8_u128 << 64)), "all others share one series");
        assert_eq!(ids.other_series.borrow().len(), 1);
        let second = ids.write_id(now);
        let later = now + SERIES_TIME_MAX;
        assert_ne!(
            fields(&ids.write_id(later)).0,
            fields(&second).0,
            "nodes forget ids after some time, too"
        );
        drop((slow, second));
        (0..5_000).for_each(|_| drop(ids.write_id(later)));
        assert_eq!(ids.other_series.borrow().len(), 2, "quick writes need no further series");
    }

    #[test]
    fn request_id_of_a_write_from_another_router_is_kept_unchanged() {
        let (ids, now) = (RequestIds::new(1), Instant::now());
        let own = ids.write_id(now);
        let given = WriteId::given(HeaderValue::from_static("ab;n=7;open=5"));
        assert_eq!(given.header, "ab;n=7;open=5");
        drop(given);
        assert_eq!(fields(&ids.write_id(now)).2, 1, "{own:?} is open");
    }

    #[test]
    fn generated_x_request_id_consists_of_a_router_id_and_a_counter() {
        let ids = RequestIds::new(0xab);
        for counter in 1..=255 {
            assert_eq!(ids.trace_id().to_value(), format!("00000000000000ab{counter:016x}"));
        }
    }
}
