//! The list of the tests that `cargo xtask test` leaves out.

use std::fs;

use anyhow::{Context, Result, bail};

use crate::run;

pub(crate) const FILE: &str = ".config/slow-tests.txt";

/// The binary of an entry that names none.
const DEFAULT_BINARY: &str = "ringway::end_to_end";

/// The entries of [`FILE`].
pub(crate) struct SlowTests {
    slow: Vec<Entry>,
    exceptions: Vec<Entry>,
}

struct Entry {
    line: usize,
    binary: String,
    prefix: String,
}

impl SlowTests {
    pub(crate) fn read() -> Result<Self> {
        Ok(Self::parse(&fs::read_to_string(run::root().join(FILE)).context(FILE)?))
    }

    fn parse(text: &str) -> Self {
        let (mut slow, mut exceptions) = (Vec::new(), Vec::new());
        for (line, text) in (1..).zip(text.lines().map(str::trim)) {
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            let (list, name) =
                text.strip_prefix('!').map_or((&mut slow, text), |name| (&mut exceptions, name));
            let (binary, prefix) = name.split_once(' ').unwrap_or((DEFAULT_BINARY, name));
            list.push(Entry { line, binary: binary.to_owned(), prefix: prefix.to_owned() });
        }
        Self { slow, exceptions }
    }

    /// Counts the slow tests among lines of `BINARY NAME`. Fails if an entry matches none.
    pub(crate) fn count(&self, listing: &str) -> Result<usize> {
        let is_in = |entries: &[Entry], test: &str| entries.iter().any(|entry| entry.matches(test));
        let listed = Vec::from_iter(listing.lines().filter(|test| is_in(&self.slow, test)));
        for entry in self.slow.iter().chain(&self.exceptions) {
            if !listed.iter().any(|test| entry.matches(test)) {
                let Entry { line, binary, prefix } = entry;
                bail!(
                    "{FILE}:{line}: no slow test of {binary} starts with `{prefix}`; change or remove the line"
                );
            }
        }
        Ok(listed.iter().filter(|test| !is_in(&self.exceptions, test)).count())
    }

    /// The slow tests, as a filter of nextest.
    pub(crate) fn filter(&self) -> String {
        let union = |entries: &[Entry]| {
            entries.iter().fold("none()".to_owned(), |union, Entry { binary, prefix, .. }| {
                format!("{union} + (binary_id(={binary}) & test(/^{prefix}/))")
            })
        };
        format!("({}) - ({})", union(&self.slow), union(&self.exceptions))
    }
}

impl Entry {
    fn matches(&self, test: &str) -> bool {
        test.split_once(' ')
            .is_some_and(|(binary, name)| binary == self.binary && name.starts_with(&self.prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = "ringway::end_to_end a::one\nringway::end_to_end a::two\nringway::end_to_end b::a::one\n\
                           other a::one\nother c\n";

    #[test]
    fn entry_selects_by_binary_and_prefix_unless_an_exception_matches() {
        for (text, count) in [("", 0), ("a::", 2), ("a::\n!a::two", 1), ("# why\r\n\r\na:: \r\nother c", 3)] {
            assert_eq!(SlowTests::parse(text).count(LISTING).unwrap(), count, "{text}");
        }
    }

    #[test]
    fn entry_without_a_test_is_an_error_with_its_line() {
        for stale in ["a::three", "other b::", "!a::three", "!b::"] {
            let error = SlowTests::parse(&format!("a::\n{stale}")).count(LISTING).unwrap_err();
            assert!(error.to_string().starts_with(&format!("{FILE}:2: ")), "{error}");
        }
    }
}
