//! The fields of a row that stand under the key and the pool of a header.
//!
//! Tabs have two meanings. A program writes one tab after each cell, also after an empty one. A person writes as many
//! tabs as align the next column. A row is refused if these readings give different pools and neither can be excluded.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::fields::{Pair, fields, filled_width, named};
use super::header::{Header, is_target};
use crate::shown;

/// The columns that a header names.
pub(super) struct Columns {
    separator: char,
    /// The position of each column among the header's fields. With tabs, a field without a name is no column.
    positions: Vec<usize>,
    /// Number of the header's fields, with the empty ones.
    width: usize,
    /// The column of keys, as an index into `positions`.
    key: usize,
    /// The column of pools, as an index into `positions`.
    target: usize,
    /// The names of the columns of keys and pools.
    names: [String; 2],
    /// Whether a surplus or missing field most likely belongs to the last column.
    ends_with_notes: bool,
}

impl Columns {
    /// The columns of a header with these fields.
    pub(super) fn new(fields: &[Cow<'_, str>], separator: char, header: &Header) -> Self {
        let positions = Self::positions(fields, separator);
        let names = [header.key, header.target].map(|column| header.names[column].clone());
        Self {
            separator,
            positions,
            width: fields.len(),
            key: header.key,
            target: header.target,
            names,
            ends_with_notes: header.ends_with_notes(),
        }
    }

    /// The positions of the columns among the fields of a header.
    pub(super) fn positions(header: &[Cow<'_, str>], separator: char) -> Vec<usize> {
        (0..filled_width(header)).filter(|at| separator != '\t' || !header[*at].is_empty()).collect()
    }

    pub(super) fn separator(&self) -> char {
        self.separator
    }

    /// The key and the target of a row.
    pub(super) fn of_row<'r>(&self, row: &'r str, pools: &BTreeSet<String>) -> Result<Pair<'r>, String> {
        let mut fields = self.fields(row)?;
        if self.ends_in_other_header(&fields) {
            return Err(
                "the line ends in a header with other columns; end each export with a line break, and give \
                        all exports the same header"
                    .to_owned(),
            );
        }
        let is_aligned = self.is_aligned(&fields).ok_or_else(|| unclear(row))?;
        if is_aligned {
            fields.retain(|field| self.separator == ' ' || !field.is_empty());
            if !self.ends_with_notes && self.may_be_shifted(&fields, pools) {
                return Err(unclear(row));
            }
        } else if self.separator != '\t' && fields.len() > self.width {
            // A separator in a cell without quotes moves the later cells. Programs that write bars never quote.
            if self.separator == '|' || (!self.ends_with_notes && self.may_be_moved(&fields, pools)) {
                return Err(unclear(row));
            }
        }
        let mut field = |column: usize| {
            let at = if is_aligned { Some(&column) } else { self.positions.get(column) };
            at.and_then(|at| fields.get_mut(*at)).map(std::mem::take).unwrap_or_default()
        };
        named((field(self.key), field(self.target)), row.trim())
    }

    /// The field of each column, if the row is not aligned.
    pub(super) fn cells<'r>(&self, row: &'r str) -> Option<Vec<Cow<'r, str>>> {
        let fields = self.fields(row).ok()?;
        Some(self.positions.iter().map_while(|at| fields.get(*at).cloned()).collect())
    }

    /// Whether fields beyond those of the header may have cut the row's key, moved its pool, or hidden a row.
    pub(super) fn has_doubtful_surplus(&self, row: &str, pools: &BTreeSet<String>) -> bool {
        let Ok(mut fields) = self.fields(row) else { return false };
        if self.filled_if_shifted(&fields, pools) > Some(self.positions.len()) {
            return true;
        }
        let has_pool_at =
            |fields: &[Cow<'_, str>], at: usize| fields.get(at).is_some_and(|it| is_target(it, pools));
        if filled_width(&fields) <= self.width {
            // A surplus separator moves an empty last cell beyond the header. It cannot move a pool in the second
            // column without leaving a part of the key there.
            return fields.len() > self.width
                && (self.key, self.target) != (0, 1)
                && self.is_exported(&fields);
        }
        match self.separator {
            // A note may have spaces.
            ' ' => return (self.target + 1..self.positions.len()).contains(&self.key),
            '\t' => {}
            _ => return true,
        }
        // The row is read as aligned, but an empty cell before a surplus one looks the same.
        let at = self.positions[self.target];
        let exported = has_pool_at(&fields, at).then(|| fields[at].clone());
        let has_second_row = self.may_be_two_rows(&fields, pools);
        fields.retain(|field| !field.is_empty());
        let has_surplus = fields.get(self.positions.len()).is_some_and(|field| !field.starts_with("# "));
        has_second_row || has_surplus || exported.is_some_and(|pool| fields.get(self.target) != Some(&pool))
    }

    /// Whether a row has too few fields, and a missing one may have moved its pool to the left.
    pub(super) fn has_doubtful_gap(&self, row: &str, pools: &BTreeSet<String>) -> bool {
        self.fields(row).is_ok_and(|fields| {
            self.filled_if_shifted(&fields, pools).is_some_and(|filled| filled < self.positions.len())
                || fields.len() < self.positions.len()
                    && self.is_exported(&fields)
                    && self.may_be_shifted(&fields, pools)
        })
    }

    /// Whether one line of a row with line breaks would be a row by itself, if its quotes were text.
    pub(super) fn looks_like_row(&self, line: &str, is_target: impl Fn(&str) -> bool) -> bool {
        let fields: Vec<&str> = line.split(self.separator).collect();
        let has_pool = |(at, field): (usize, &&str)| {
            // In `end of the note",south`, the pool is a later cell of the row that began above.
            let follows_note =
                || fields[..at].iter().map(|it| it.matches('"').count()).sum::<usize>() % 2 == 1;
            is_target(field.trim().trim_matches('"')) && (fields.len() >= self.width || !follows_note())
        };
        fields.len() > 1 && fields.iter().enumerate().skip(self.target).any(has_pool)
    }

    fn fields<'r>(&self, row: &'r str) -> Result<Vec<Cow<'r, str>>, String> {
        // A tab at either end of the line belongs to an empty cell.
        fields(if self.separator == '\t' { row } else { row.trim() }, self.separator)
    }

    /// Whether the last cell of a row runs into a header that has the keys or the pools in another column.
    fn ends_in_other_header(&self, fields: &[Cow<'_, str>]) -> bool {
        if fields.len() <= self.width || self.separator == ' ' {
            return false;
        }
        let tail = &fields[self.width - 1..];
        let found = self.names.each_ref().map(|name| {
            let whole = tail.iter().position(|field| field == name);
            whole.or_else(|| tail[0].ends_with(name).then_some(0)).filter(|_| !name.is_empty())
        });
        !found.contains(&None)
            && found != [self.key, self.target].map(|column| self.positions.get(column).copied())
    }

    /// Whether the fields between tabs may be two rows: an export without a last line break, and the next export.
    fn may_be_two_rows(&self, fields: &[Cow<'_, str>], pools: &BTreeSet<String>) -> bool {
        let at = self.positions[self.target];
        if fields.len() < 2 * self.width - 1 {
            return false;
        }
        let (first, second) = (&fields[at], &fields[at + self.width - 1]);
        let aligned = fields.iter().filter(|field| !field.is_empty()).nth(self.target);
        // A pool in the last column runs into the first cell of the second row.
        !second.is_empty() && (aligned != Some(second) || pools.iter().any(|pool| first.starts_with(pool)))
    }

    /// The number of fields of an aligned row in which another field could be the pool.
    fn filled_if_shifted(&self, fields: &[Cow<'_, str>], pools: &BTreeSet<String>) -> Option<usize> {
        self.is_aligned(fields).filter(|is_aligned| *is_aligned)?;
        let filled =
            Vec::from_iter(fields.iter().filter(|it| self.separator == ' ' || !it.is_empty()).cloned());
        self.may_be_shifted(&filled, pools).then_some(filled.len())
    }

    /// Whether each separator of a row ends one cell.
    fn is_exported(&self, fields: &[Cow<'_, str>]) -> bool {
        self.is_aligned(fields) == Some(false)
    }

    /// Whether a row with surplus fields has another pool where an earlier separator would have moved its own.
    fn may_be_moved(&self, fields: &[Cow<'_, str>], pools: &BTreeSet<String>) -> bool {
        let mut later =
            fields.iter().skip(self.target + 1).take(filled_width(fields).saturating_sub(self.width));
        self.target > 1 && later.any(|field| *field != fields[self.target] && is_target(field, pools))
    }

    /// Whether the separators of a row only align its columns, so that an empty cell leaves no trace. `None` if the row
    /// has two meanings.
    fn is_aligned(&self, fields: &[Cow<'_, str>]) -> Option<bool> {
        if self.separator != '\t' {
            return Some(self.separator == ' ');
        }
        let has_gaps = self.positions.last() != Some(&(self.positions.len() - 1));
        if fields.len() != self.width {
            return Some(has_gaps || filled_width(fields) > self.width);
        }
        let filled = || (0..fields.len()).filter(|at| !fields[*at].is_empty());
        if !has_gaps || filled().all(|at| self.positions.binary_search(&at).is_ok()) {
            return Some(false);
        }
        // A field stands under no name. The header is aligned, or a spreadsheet has a column without a name.
        let [exported, aligned] = [
            [self.key, self.target].map(|column| self.positions.get(column).copied()),
            [self.key, self.target].map(|column| filled().nth(column)),
        ];
        let is_exported = exported.iter().all(|at| at.is_some_and(|at| !fields[at].is_empty()));
        (!is_exported || exported == aligned).then_some(true)
    }

    /// Whether a row has too few or too many fields, and another of its fields could be the pool.
    fn may_be_shifted(&self, fields: &[Cow<'_, str>], pools: &BTreeSet<String>) -> bool {
        let count = self.positions.len();
        let (missing, surplus) = (count.saturating_sub(fields.len()), fields.len().saturating_sub(count));
        // Only a column between the key and the pool can shift the pool.
        let shifted = self.target.saturating_sub(missing).max(1)..=self.target + surplus;
        let mut others = shifted.filter_map(|at| fields.get(at));
        self.target > 1
            && others.any(|field| {
                Some(field) != fields.get(self.target) && (pools.contains(&**field) || field.starts_with('='))
            })
    }
}

fn unclear(row: &str) -> String {
    format!(
        "the fields of `{}` do not match the columns of the first line, so its pool is unclear; give each line all \
         columns, with one separator between two of them, and put a cell with a separator in double quotes",
        shown(row.trim().as_bytes())
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::file::read_rows;

    fn read(text: &str) -> Result<String, String> {
        let (pools, mut rows) = (["north", "south"].map(str::to_owned).into(), Vec::new());
        let add = |_, key: &str, target: &str| {
            rows.push(format!("{key}|{target}"));
            Ok(())
        };
        read_rows(text.as_bytes(), &pools, add).map_err(|problem| problem.to_string())?;
        Ok(rows.join(" "))
    }

    #[test]
    fn empty_cell_between_tabs_shifts_no_column() {
        for text in [
            "tenant\tnote\tpool\tprevious\nacme\t\tnorth\tsouth\n",
            "tenant\tnote\tpool\tprevious\tcity\r\nacme\t \tnorth\tsouth\r\n",
            "tenant\tnote\tplan\tpool\tprevious\tfirst\nacme\t\t\tnorth\tsouth\tsouth\n",
            "\"tenant\"\t\"note\"\t\"pool\"\t\"previous\"\n\"acme\"\t\"\"\t\"north\"\t\"south\"\n",
            "tenant\t\tnote\tpool\tprevious\nacme\t\t\tnorth\tsouth\n",
        ] {
            assert_eq!(read(text).as_deref(), Ok("acme|north"), "{text:?}");
        }
    }

    #[test]
    fn columns_that_are_aligned_with_tabs_or_spaces_are_read() {
        for text in [
            "acme\t\tnorth\n",
            "\tacme\t\tnorth\t\n",
            "tenant\t\tpool\nacme\t\t\tnorth\n",
            "tenant\tpool\nacme\t\tnorth\n",
            "tenant\tnote\tpool\nacme\t\tbig\t\tnorth\n",
            "tenant\t\tpool\tprevious\nacme\tnorth\tsouth\n",
            "tenant\t\tpool\tprevious\nacme\tnorth\t\tsouth\n",
            "tenant\t\tnote\tpool\tprevious\nacme\tbig\tnorth\n",
            "\ttenant\tnote\tpool\n\tacme\tbig\tnorth\n",
            "tenant note pool  previous\nacme   big  north\n",
            "tenant pool  note\nacme   north was in south\n",
        ] {
            assert_eq!(read(text).as_deref(), Ok("acme|north"), "{text:?}");
        }
    }

    #[test]
    fn row_with_an_empty_key_or_pool_or_with_two_meanings_is_refused() {
        for (text, cause) in [
            ("tenant\tpool\tprevious\nacme\t\tsouth\n", "names no pool"),
            ("tenant\tpool\tprevious\n\tnorth\tsouth\n", "has no key"),
            ("pool\ttenant\tnote\n\tsouth\tbig\n", "names no pool"),
            ("tenant\tnote\tpool\tprevious\nacme\t\t\tnorth\tsouth\n", "unclear"),
            ("tenant\t\tpool\tprevious\tnote\nacme\tnorth\tsouth\t\tbig\n", "unclear"),
            ("\tpool\tnote\nacme\tnorth\tbig\n", "unclear"),
            ("tenant note pool  previous\nacme        north south\n", "unclear"),
            ("tenant note      pool\nacme   was south north\n", "unclear"),
        ] {
            let problem = read(text).unwrap_err();
            assert!(problem.starts_with("line 2: ") && problem.contains(cause), "{text:?}: {problem}");
        }
    }

    proptest! {
        #[test]
        fn empty_pool_between_tabs_is_refused_whatever_spaces_the_cells_have(
            name in "previous|previous pool|moved from",
            width in 0..12_usize,
        ) {
            let rows = [["tenant", "pool", &name], ["acme", "north", "south"], ["globex", "", "south"]];
            let text = rows.map(|row| row.map(|cell| format!("{cell:width$}")).join("\t") + "\n").concat();
            prop_assert!(read(&text).is_err_and(|problem| problem.contains("names no pool")), "{text:?}");
        }

        #[test]
        fn export_with_tabs_reads_like_the_same_export_with_commas(
            header in Just(vec!["tenant", "pool", "note", "previous", "plan"]).prop_shuffle(),
            cells in prop::collection::vec(prop::sample::select(vec!["", " ", "north", "south", "a b"]), 5),
            quote in prop::sample::select(vec!["", "\""]),
            end in prop::sample::select(vec!["\n", "\r\n"]),
        ) {
            let [tabs, commas] = ["\t", ","].map(|separator| {
                let line = |cells: &[&str]| {
                    cells.iter().map(|cell| format!("{quote}{cell}{quote}")).collect::<Vec<_>>().join(separator)
                };
                read(&format!("{}{end}{}{end}", line(&header), line(&cells))).ok()
            });
            prop_assert_eq!(tabs, commas);
        }
    }
}
