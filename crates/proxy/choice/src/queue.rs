//! A limit of open requests for one backend, with a queue in which keys take turns.
//!
//! Each key has its own line. A free place goes to the next line in turn, and a full queue refuses the newest request of
//! the longest line. So a key that floods its backend delays and loses only its own requests.
//!
//! *Source*: fair queueing (Nagle, RFC 970), with the drop rule of McKenney's "Stochastic fairness queueing", 1990.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The limits of each backend of a pool, for the whole process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueOptions {
    /// Maximum number of open requests. At least 1.
    pub open_max: u32,
    /// Maximum number of waiting requests. Default 1,000.
    pub waiting_max: u32,
    /// The longest wait of a request, at all backends together. At most 1 h; default 5 s.
    pub time: Duration,
}

/// The open and the waiting requests of one backend. `T` stands for a waiting request.
///
/// *Cost*: each operation takes logarithmic time. A line exists only while it has a request.
#[derive(Debug)]
pub struct FairQueue<T> {
    options: QueueOptions,
    open: u32,
    waiting: u32,
    /// By the hash of the key.
    lines: BTreeMap<u64, Line<T>>,
    /// The key of each line, by [`Line::turn`].
    turns: BTreeMap<u64, u64>,
    /// The length and the newest request of each line.
    lengths: BTreeSet<(usize, Ticket)>,
    /// Numbers both requests and turns.
    sequence: u64,
    /// The sequence number at the last end of an open request.
    last_finish: u64,
    is_stalled: bool,
}

/// Identifies a waiting request. A later request has a greater ticket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    number: u64,
    key: u64,
}

/// The longest line of a queue at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LongestLine {
    /// The hash of the line's key.
    pub key: u64,
    /// Number of requests in this line.
    pub length: u32,
    /// Number of requests in all lines.
    pub waiting: u32,
}

/// What a queue offers a new request, from best to worst. A request without a key changes only to a better queue,
/// because it loses its position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Prospect {
    /// A place is free.
    Free,
    /// All places are taken.
    Full,
    /// No open request has ended during a long wait, nor since.
    Stalled,
}

#[derive(Debug)]
struct Line<T> {
    /// The line with the lowest number gets the next place.
    turn: u64,
    requests: BTreeMap<Ticket, T>,
}

impl QueueOptions {
    /// This limit, with the default queue.
    #[must_use]
    pub const fn new(open_max: u32) -> Self {
        Self { open_max, waiting_max: 1_000, time: Duration::from_secs(5) }
    }
}

impl LongestLine {
    /// The key of the line that all requests without a key share.
    pub const KEYLESS: u64 = 0;
}

impl<T> FairQueue<T> {
    /// A queue without requests.
    #[must_use]
    pub fn new(options: QueueOptions) -> Self {
        let (lines, turns, lengths) = Default::default();
        Self {
            options,
            open: 0,
            waiting: 0,
            lines,
            turns,
            lengths,
            sequence: 0,
            last_finish: 0,
            is_stalled: false,
        }
    }

    /// Takes a place if one is free. No request waits then.
    pub fn try_open(&mut self) -> bool {
        let is_free = self.open < self.options.open_max;
        self.open += u32::from(is_free);
        is_free
    }

    /// Adds a request for which [`Self::try_open`] has failed. A queue that is full, or `must_not_grow`, returns the
    /// request that it refuses, which may be the new one.
    pub fn arrive(&mut self, key: u64, request: T, must_not_grow: bool) -> (Ticket, Option<T>) {
        self.sequence += 1;
        let ticket = Ticket { number: self.sequence, key };
        let mut line = self.take_line(key).unwrap_or(Line { turn: self.sequence, requests: BTreeMap::new() });
        line.requests.insert(ticket, request);
        self.put_line(line);
        let is_full = must_not_grow || self.waiting > self.options.waiting_max;
        let refused = self.lengths.last().filter(|_| is_full).map(|(_, newest)| *newest);
        (ticket, refused.and_then(|newest| self.leave(newest)))
    }

    /// Removes a request. `None`: the request has got a place, or was refused.
    pub fn leave(&mut self, ticket: Ticket) -> Option<T> {
        let mut line = self.take_line(ticket.key)?;
        let request = line.requests.remove(&ticket);
        self.put_line(line);
        request
    }

    /// Ends an open request. Returns the request that gets its place.
    pub fn finish(&mut self) -> Option<T> {
        self.open -= 1;
        (self.last_finish, self.is_stalled) = (self.sequence, false);
        self.open_next()
    }

    /// Changes the limits, and returns the requests that get a place. Lower limits end no request.
    pub fn set_options(&mut self, options: QueueOptions) -> Vec<T> {
        self.options = options;
        std::iter::from_fn(|| self.open_next()).collect()
    }

    /// Notes that this request has waited long.
    pub fn note_long_wait(&mut self, ticket: Ticket) {
        self.is_stalled |= self.last_finish < ticket.number;
    }

    /// What the queue offers a new request.
    #[must_use]
    pub fn prospect(&self) -> Prospect {
        match (self.open < self.options.open_max, self.is_stalled) {
            (true, _) => Prospect::Free,
            (false, false) => Prospect::Full,
            (false, true) => Prospect::Stalled,
        }
    }

    /// Number of open and waiting requests.
    #[must_use]
    pub fn load(&self) -> u32 {
        self.open + self.waiting
    }

    /// The longest line. Its length is 0 if no request waits.
    #[must_use]
    pub fn longest_line(&self) -> LongestLine {
        let Some((length, Ticket { key, .. })) = self.lengths.last() else { return LongestLine::default() };
        LongestLine { key: *key, length: *length as u32, waiting: self.waiting }
    }

    fn open_next(&mut self) -> Option<T> {
        let key = self.turns.values().next().copied().filter(|_| self.try_open())?;
        let mut line = self.take_line(key)?;
        let (_, request) = line.requests.pop_first()?;
        self.sequence += 1;
        self.put_line(Line { turn: self.sequence, ..line });
        Some(request)
    }

    fn take_line(&mut self, key: u64) -> Option<Line<T>> {
        let line = self.lines.remove(&key)?;
        self.turns.remove(&line.turn);
        self.lengths.remove(&(line.requests.len(), *line.requests.last_key_value()?.0));
        self.waiting -= line.requests.len() as u32;
        Some(line)
    }

    fn put_line(&mut self, line: Line<T>) {
        let Some((&newest, _)) = line.requests.last_key_value() else { return };
        self.turns.insert(line.turn, newest.key);
        self.lengths.insert((line.requests.len(), newest));
        self.waiting += line.requests.len() as u32;
        self.lines.insert(newest.key, line);
    }
}

#[cfg(test)]
mod tests;
