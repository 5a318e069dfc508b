//! Finds the lines of a valid table file that `ringway check` and the log warn of.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::BufReader;

use ringway_table::Lookup;
use ringway_table::file::{DOUBTS_SHOWN_MAX, Doubt, doubt_of_key, read_rows, read_rows_with_doubts};

use super::keys::{RouteKeys, broken_rule};
use super::{BUFFER_BYTES, TableFile};
use crate::problem::echo;

/// The doubts about a file.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    pub(crate) listed: Vec<Doubt>,
    pub(crate) unlisted_count: usize,
}

impl TableFile {
    /// The first doubts about the file that do not depend on routes. Blocks the thread.
    #[must_use]
    pub fn first_doubts(&self, pools: &BTreeSet<String>) -> Vec<Doubt> {
        self.doubts(pools, &[]).unwrap_or_default().listed
    }

    /// The doubts about the file, if these routes reach its table. `None` if it cannot be read. Blocks the thread.
    pub(crate) fn doubts(&self, pools: &BTreeSet<String>, routes: &[RouteKeys<'_>]) -> Option<Doubts> {
        let text = || self.open().ok().map(|(file, _)| BufReader::with_capacity(BUFFER_BYTES, file));
        // The rows of other tables are shards, or bounds that no request needs to have.
        let has_keys = self.lookup == Lookup::Key;
        let of_key = |key: &str| has_keys.then(|| of_key(key, pools, routes)).flatten();
        // Requests reach the key of an alias by the alias.
        let mut aliased = BTreeSet::new();
        let add_aliased = |_, _: &str, target: &str| {
            aliased.extend(target.strip_prefix('=').filter(|key| of_key(key).is_some()).map(str::to_owned));
            Ok(())
        };
        read_rows(text()?, pools, add_aliased).ok()?;
        let doubts = RefCell::new(Doubts::default());
        let mut digits = None;
        let on_row = |line, key: &str, _: &str| {
            if let Some((cause, remedy)) =
                (self.lookup == Lookup::Order).then(|| of_bound(key, pools, &mut digits)).flatten()
            {
                doubts.borrow_mut().add(Doubt::new(line, format!("`{}` {cause}", echo(key)), remedy));
            }
            if let Some((cause, remedy)) = of_key(key).filter(|_| !aliased.contains(key)) {
                doubts.borrow_mut().add(Doubt::new(line, cause, remedy));
            }
            Ok(())
        };
        let on_doubt = |doubt: Doubt| {
            if has_keys || !doubt.is_about_numbers {
                doubts.borrow_mut().add(doubt);
            }
        };
        read_rows_with_doubts(text()?, pools, on_row, on_doubt).ok()?;
        Some(doubts.into_inner())
    }
}

impl Doubts {
    fn add(&mut self, doubt: Doubt) {
        match self.listed.len() < DOUBTS_SHOWN_MAX {
            true => self.listed.push(doubt),
            false => self.unlisted_count += 1,
        }
    }
}

/// The cause and the remedy if the first key of a range is written for another order or format. `digits`: of the first
/// number so far.
fn of_bound(
    key: &str,
    pools: &BTreeSet<String>,
    digits: &mut Option<usize>,
) -> Option<(&'static str, &'static str)> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_range =
        |(first, last): (&str, &str)| (is_number(first) && is_number(last)) || first.len() + last.len() == 2;
    if key.split_once('-').is_some_and(is_range) {
        return Some(("is the first key of its row, and no range", "write only the first key of each range"));
    }
    // `0` comes first in both orders.
    let has_other_length = is_number(key) && key != "0" && *digits.get_or_insert(key.len()) != key.len();
    let of_length = has_other_length.then_some((
        "is compared byte by byte, so `1000` comes before `500`",
        "give all keys the same number of digits, or use `key: { mod: … }`",
    ));
    // One mark, such as `~`, is a usual bound.
    of_length.or_else(|| doubt_of_key(key, pools).filter(|_| key.len() > 1))
}

/// The cause and the remedy. A trace of another format comes first, because it says more than a broken rule.
fn of_key(key: &str, pools: &BTreeSet<String>, routes: &[RouteKeys<'_>]) -> Option<(String, &'static str)> {
    if let Some((cause, remedy)) = doubt_of_key(key, pools) {
        return Some((format!("the key `{}` {cause}", echo(key)), remedy));
    }
    let rule = broken_rule(routes, key)?;
    let remedy = "write the key as the routes of this table read it, or remove the row";
    Some((format!("no request has the key `{}`: {rule}", echo(key)), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_that_are_ranges_or_numbers_of_several_lengths_are_doubted() {
        let mut digits = None;
        let doubted = ["a", "eu-west", "a-d", "0-99", "0", "500", "900", "1000"]
            .map(|key| of_bound(key, &BTreeSet::new(), &mut digits).is_some());
        assert_eq!(doubted, [false, false, true, true, false, false, false, true]);
    }

    #[test]
    fn bounds_with_traces_of_an_export_are_doubted() {
        for key in ["1000.0", "2E+11", "NULL", "'a'", "\u{200b}a"] {
            assert!(of_bound(key, &BTreeSet::new(), &mut None).is_some(), "{key}");
        }
    }
}
