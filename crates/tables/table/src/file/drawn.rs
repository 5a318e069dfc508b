//! The cells of a table that is drawn for the eye: by psql, `mysql -t`, `sqlite3 -column`, or in Markdown.
//!
//! These programs quote nothing. So a row is refused unless it has exactly the cells of the header.

use std::borrow::Cow;

use super::fields::fields;

/// How the cells of a row are set apart.
#[derive(Clone)]
pub(super) enum Drawing {
    /// Vertical bars.
    Bars {
        bar: char,
        /// Whether a row also begins and ends with a bar.
        has_frame: bool,
        /// Whether the table has a horizontal rule. A table without one is typed, and may have quotes.
        has_rule: bool,
    },
    /// The position of each column's first character, as in the rule `------  ----` below the header.
    Positions(Vec<usize>),
}

impl Drawing {
    /// The drawing with bars that a table with this first row has.
    pub(super) fn of_bars(row: &str, has_rule: bool) -> Option<Self> {
        let bar = ['│', '|'].into_iter().find(|bar| row.contains(*bar))?;
        let has_frame = row.trim().starts_with(bar) && row.trim().ends_with(bar);
        (has_frame || has_rule || (row.contains(" | ") && !row.starts_with('"'))).then_some(Self::Bars {
            bar,
            has_frame,
            has_rule,
        })
    }

    /// The drawing of a table with this rule, if the rule has a stroke for each column.
    pub(super) fn of_rule(rule: &str) -> Option<Self> {
        let bytes = rule.as_bytes();
        let is_start = |at: &usize| bytes[*at] == b'-' && (*at == 0 || bytes[at - 1] == b' ');
        let starts: Vec<usize> = (0..bytes.len()).filter(is_start).collect();
        let is_plain = bytes.iter().all(|byte| matches!(byte, b'-' | b' '));
        (is_plain && starts.len() > 1).then_some(Self::Positions(starts))
    }

    /// Whether a bar follows the last cell, which shows that the row is complete.
    pub(super) fn has_frame(&self) -> bool {
        matches!(self, Self::Bars { has_frame: true, .. })
    }

    /// The cells of a row. `None` if their number is not `width`.
    pub(super) fn cells<'r>(&self, row: &'r str, width: Option<usize>) -> Option<Vec<Cow<'r, str>>> {
        let fits = |cells: &Vec<Cow<'r, str>>| width.is_none_or(|width| cells.len() == width);
        match *self {
            Self::Bars { bar, has_frame, has_rule } => {
                let row = if has_frame { row.trim().strip_prefix(bar)?.strip_suffix(bar)? } else { row };
                let all = match has_rule {
                    true => Some(row.split(bar).map(|cell| cell.trim().into()).collect()),
                    false => fields(row, bar).ok(),
                };
                // A bar between spaces separates cells, and the bar in `auth0|123` does not.
                let spaced = between_spaced_bars(row, bar);
                let has_quotes = !has_rule && row.contains('"');
                let is_mixed = spaced.len() > 1 && has_rule;
                match width.is_some() && fits(&spaced) && !has_quotes {
                    true => Some(spaced),
                    false => all.filter(fits).filter(|_| !is_mixed || width.is_none() || has_frame),
                }
            }
            Self::Positions(ref starts) => at_positions(row, starts).filter(fits).or_else(|| {
                let cells = row.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
                Some(cells.map(Cow::from).collect()).filter(fits)
            }),
        }
    }
}

fn between_spaced_bars(row: &str, bar: char) -> Vec<Cow<'_, str>> {
    let (mut cells, mut start) = (Vec::new(), 0);
    for (at, _) in row.match_indices(bar) {
        let end = at + bar.len_utf8();
        // psql marks a cell that continues on the next line with a `+` in place of the space.
        if (at == 0 || row[..at].ends_with([' ', '+'])) && (end == row.len() || row[end..].starts_with(' ')) {
            cells.push(row[start..at].trim().into());
            start = end;
        }
    }
    cells.push(row[start..].trim().into());
    cells
}

/// `None` if a text crosses the start of a column, or the width of a character is uncertain.
fn at_positions<'r>(row: &'r str, starts: &[usize]) -> Option<Vec<Cow<'r, str>>> {
    // Combining and East Asian characters take no column on a terminal, or two.
    let is_narrow = |c: char| matches!(c, ' '..='\u{2ff}' | '\u{370}'..='\u{482}' | '\u{2010}'..='\u{2027}');
    let (mut cells, mut rest, mut position) = (Vec::new(), row, 0);
    for next in &starts[1..] {
        let end = rest.char_indices().nth(next - position).map_or(rest.len(), |(at, _)| at);
        let (cell, after) = rest.split_at(end);
        if !after.is_empty() && !cell.ends_with(' ') || !cell.chars().all(is_narrow) {
            return None;
        }
        cells.push(cell.trim().into());
        (rest, position) = (after, *next);
    }
    cells.push(rest.trim().into());
    Some(cells)
}
