//! What a proxy writes into the registry.

use std::collections::BTreeMap;
use std::fmt;

use crate::RemovedRows;

/// Largest number of questions, of answers and of holds in one record. Further moves get no answer, and are given up.
pub const MOVES_MAX: usize = 32;

/// The records of all registered proxies, by their names.
pub type Registry = BTreeMap<String, ProxyRecord>;

/// The state of one proxy. Only this proxy writes it. All maps are by the id of a move.
///
/// The text form is one line: `proxy ask=ID,POOL lookup=TEXT answer=ID,ready hold=ID,WAITING,ABANDONED removed=HASH`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxyRecord {
    /// The moves that this proxy prepares, with their new pools.
    pub questions: BTreeMap<String, String>,
    /// How it finds the row of a key, while it has questions.
    pub lookup: Option<String>,
    /// Its answers to the questions of all proxies.
    pub answers: BTreeMap<String, PoolAnswer>,
    /// The holds that it applies, with the requests that are still open at the old pool.
    pub holds: BTreeMap<String, OpenRequestCount>,
    /// The last rows that it has removed by an order.
    pub removed: RemovedRows,
}

/// Whether a proxy can send requests to a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolAnswer {
    /// It can.
    Ready,
    /// Its configuration has no such pool.
    Missing,
    /// No server of the pool passes its health checks.
    Down,
    /// It cannot follow the table, so it would not see the hold.
    TableStale,
    /// Its table has another `key` or `order` than that of the mover, so it would hold and switch other keys.
    OtherLookup,
    /// A reload has led a route to its table, so it cannot count that route's earlier requests.
    UncountedRequests,
}

/// The requests for a row that one proxy has sent to the old pool, and that may still change data there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpenRequestCount {
    /// Requests whose clients wait for the response.
    pub waiting: usize,
    /// Writes that timed out or whose clients have left, and that the server has not answered.
    pub abandoned: usize,
}

impl OpenRequestCount {
    /// Whether the old pool gets nothing more from this proxy.
    #[must_use]
    pub fn is_quiet(self) -> bool {
        self.waiting == 0 && self.abandoned == 0
    }
}

impl PoolAnswer {
    const ALL: [Self; 6] = [
        Self::Ready,
        Self::Missing,
        Self::Down,
        Self::TableStale,
        Self::OtherLookup,
        Self::UncountedRequests,
    ];

    fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Missing => "missing",
            Self::Down => "down",
            Self::TableStale => "stale",
            Self::OtherLookup => "other-lookup",
            Self::UncountedRequests => "uncounted",
        }
    }
}

impl ProxyRecord {
    /// Reads the text form. Unknown words are skipped: a proxy with an unreadable record is registered, and answers nothing.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut record = Self::default();
        for (kind, fields) in text.split(' ').filter_map(|word| word.split_once('=')) {
            match (kind, &fields.split(',').collect::<Vec<_>>()[..]) {
                ("ask", &[id, pool]) => drop(record.questions.insert(id.to_owned(), pool.to_owned())),
                ("lookup", &[lookup]) => record.lookup = Some(lookup.to_owned()),
                ("answer", &[id, word]) => {
                    let answer = PoolAnswer::ALL.into_iter().find(|answer| answer.as_str() == word);
                    record.answers.extend(answer.map(|answer| (id.to_owned(), answer)));
                }
                ("hold", &[id, waiting, abandoned]) => {
                    if let (Ok(waiting), Ok(abandoned)) = (waiting.parse(), abandoned.parse()) {
                        record.holds.insert(id.to_owned(), OpenRequestCount { waiting, abandoned });
                    }
                }
                ("removed", &[hash]) => record.removed.extend(u64::from_str_radix(hash, 16)),
                _ => {}
            }
        }
        record
    }
}

impl fmt::Display for ProxyRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("proxy")?;
        for (id, pool) in self.questions.iter().take(MOVES_MAX) {
            write!(f, " ask={id},{pool}")?;
        }
        if let Some(lookup) = &self.lookup {
            write!(f, " lookup={lookup}")?;
        }
        for (id, answer) in self.answers.iter().take(MOVES_MAX) {
            write!(f, " answer={id},{}", answer.as_str())?;
        }
        for (id, OpenRequestCount { waiting, abandoned }) in self.holds.iter().take(MOVES_MAX) {
            write!(f, " hold={id},{waiting},{abandoned}")?;
        }
        self.removed.hashes().try_for_each(|hash| write!(f, " removed={hash:x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_record_survives_a_text_round_trip_and_skips_unknown_words() {
        let text = "proxy ask=a.1,south lookup=mod-16 answer=a.1,ready answer=b.2,down hold=c.3,2,1";
        let record = ProxyRecord::parse(&format!("{text} later=x hold=d.4,many,0 answer=e.5,perhaps"));
        assert_eq!(record.holds["c.3"], OpenRequestCount { waiting: 2, abandoned: 1 });
        assert_eq!(record.to_string(), text);
    }
}
