//! Finds the layout of a file: its separator, its header, and the columns of keys and pools.
//!
//! One line does not tell the layout: `auth0|123 north` has a bar, and `acme north; # a, b` has a comma. So each
//! possible layout is tried on the first rows, and the first one under which all of them name a pool is taken. All
//! further rows must follow that layout.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::columns::Columns;
use super::doubts::has_pool_field;
use super::drawn::Drawing;
use super::fields::{fields, pair};
use super::header::{Header, is_column_name, is_index_name, is_key_name, is_name, is_target};
use super::lines::Line;
use super::parser::{Parser, ROW_LINES_MAX};

/// Number of rows on which a layout is tried, and of lines among which the header is sought.
const TRIAL_ROWS_MAX: usize = 16;
/// Number of lines that are read ahead: titles, a header, and a row of the greatest length.
pub(super) const SAMPLE_LINES_MAX: usize = 2 * TRIAL_ROWS_MAX + ROW_LINES_MAX;
/// The header that [`super::write_rows`] writes.
pub(super) const OWN_HEADER: &str = "Key,Pool";
pub(super) const SEPARATORS: [char; 5] = [' ', '\t', ';', ',', '|'];

/// How the lines of a file become rows.
pub(super) struct Layout {
    pub(super) syntax: Syntax,
    /// The rows begin below the header.
    pub(super) header: Option<Header>,
    /// What the first rows are under this layout.
    pub(super) trial: Trial,
    /// The first row number, if the first column is skipped because it numbers the rows.
    pub(super) first_row_number: Option<u64>,
    /// The name of a more likely column of pools, which has no pools.
    pub(super) passed_over: Option<String>,
}

/// How the fields of a row are found.
pub(super) enum Syntax {
    /// A key, this separator, and a target.
    Pairs(char),
    /// Separated fields below a header with further columns or another order.
    Columns(Columns),
    Drawn(Drawing),
}

/// The result of reading the first rows.
#[derive(Default)]
pub(super) struct Trial {
    pub(super) keys: Vec<String>,
    /// Number of rows that name a pool.
    pub(super) hits: usize,
    /// Number of other rows, and of malformed lines.
    misses: usize,
}

/// What sets the cells of a line apart, before the header is known.
#[derive(Clone)]
enum Divider {
    Separator(char),
    Drawing(Drawing),
}

/// The first lines of a file, without empty ones.
#[derive(Clone, Copy)]
pub(super) struct Sample<'s> {
    pub(super) lines: &'s [Line<'static>],
    pub(super) pools: &'s BTreeSet<String>,
}

impl Sample<'_> {
    /// The layout of the file. If no layout fits, the closest one, whose errors say the most.
    pub(super) fn layout(self) -> Layout {
        let mut closest: Option<(Layout, (bool, usize, bool))> = None;
        let mut has_spaced_title = false;
        let starts = self.lines.iter().enumerate().filter(|(_, line)| !line.is_comment() && !line.is_rule());
        for (titles, (at, line)) in starts.take(TRIAL_ROWS_MAX).enumerate() {
            let dividers = self.dividers(at);
            // Most titles have spaces, so spaces alone do not show a table.
            let is_table = dividers.iter().any(|it| !it.is_space() && self.may_begin_table(line, it));
            for divider in dividers.iter().filter(|divider| !(has_spaced_title && divider.is_space())) {
                let Some(layout) = self.layout_from(line, divider, titles > 0) else { continue };
                let Trial { hits, misses, .. } = layout.trial;
                // The store's value is also read by callers that know only some of its pools.
                if (misses == 0 && (hits > 0 || closest.is_none())) || (at == 0 && line.text == OWN_HEADER) {
                    return layout;
                }
                let closeness = (is_table, hits, layout.header.is_some());
                let may_be_closest = titles == 0 || hits > 0 || is_table;
                if may_be_closest && closest.as_ref().is_none_or(|(_, best)| closeness > *best) {
                    closest = Some((layout, closeness));
                }
            }
            // A title is no part of a table, and names no pool.
            if is_table
                || line.text.split(SEPARATORS).any(|word| is_target(word.trim_matches('"'), self.pools))
            {
                break;
            }
            has_spaced_title |= self.may_begin_spaced_table(line);
        }
        closest.map_or_else(|| self.tried(Syntax::Pairs(','), None), |(layout, _)| layout)
    }

    /// Whether a line could be a header or a row with spaces as separators.
    pub(super) fn may_begin_spaced_table(self, line: &Line<'_>) -> bool {
        self.may_begin_table(line, &Divider::Separator(' '))
    }

    /// Whether a line could be a header or a row. The pool of a row may be misspelled, or known only to other proxies.
    fn may_begin_table(self, line: &Line<'_>, divider: &Divider) -> bool {
        let cells = cells(line, divider, true).unwrap_or_default();
        let is_pair = matches!(divider, Divider::Separator(separator)
            if pair(line.text.trim(), *separator).is_ok_and(|(_, target)| is_name(&target)));
        let mut later = cells.iter().filter(|cell| !cell.is_empty()).skip(1).peekable();
        is_pair
            || (later.peek().is_some() && self.with_header(line, divider, true).is_some())
            || (!divider.is_space() && later.any(|cell| is_name(cell)))
    }

    /// The possible dividers of a table that begins with this line, the most likely one first.
    fn dividers(self, at: usize) -> Vec<Divider> {
        let row = self.lines[at].text.trim();
        let rule = self.lines.get(at + 1).filter(|line| line.is_rule());
        if let Some(drawing) = rule.and_then(|rule| Drawing::of_rule(&rule.text)) {
            return vec![Divider::Drawing(drawing)];
        }
        let has_rule = rule.is_some() || self.lines[..at].last().is_some_and(Line::is_rule);
        let bars = Drawing::of_bars(row, has_rule).map(Divider::Drawing);
        let likely = likely_separator(row);
        let others =
            SEPARATORS.into_iter().filter(|other| *other != likely && self.lines[at].text.contains(*other));
        let mut dividers: Vec<Divider> = [likely].into_iter().chain(others).map(Divider::Separator).collect();
        // With spaces as separators, an empty cell would leave no trace.
        if likely == '\t' && self.is_export_with_tabs(at) {
            dividers.retain(|divider| !divider.is_space());
        }
        // `Pool Name|tenant` would also be a header with spaces as separators.
        if likely == ' ' && self.with_header(&self.lines[at], &Divider::Separator('|'), false).is_some() {
            dividers.sort_by_key(|divider| !matches!(divider, Divider::Separator('|')));
        }
        match bars {
            // With spaces as separators, the bars would be read as cells.
            Some(bars) if has_rule => return vec![bars],
            Some(bars) => {
                dividers.retain(|divider| !matches!(divider, Divider::Separator('|')));
                dividers.insert(usize::from(likely != ' '), bars);
            }
            None => {}
        }
        dividers
    }

    /// Whether this line is a header whose names are separated by single tabs, and the next rows have as many tabs.
    fn is_export_with_tabs(self, at: usize) -> bool {
        let (header, tabs) = (&self.lines[at], |line: &Line<'_>| line.text.matches('\t').count());
        let mut rows = self.lines[at..].iter().filter(|line| !line.is_comment()).take(TRIAL_ROWS_MAX);
        tabs(header) > 1
            && header.text.split('\t').skip(1).all(|name| !name.trim().is_empty())
            && rows.all(|row| tabs(row) == tabs(header))
            && self.with_header(header, &Divider::Separator('\t'), true).is_some_and(|it| it.trial.hits > 0)
    }

    /// The layout of a table that begins with this line. Below a title, that line must be a header.
    fn layout_from(self, line: &Line<'_>, divider: &Divider, is_below_title: bool) -> Option<Layout> {
        if let Some(layout) = self.numbered(line, divider).or_else(|| self.with_header(line, divider, false))
        {
            return Some(layout);
        }
        let syntax = match divider {
            _ if is_below_title => return None,
            Divider::Separator(separator) => Syntax::Pairs(*separator),
            Divider::Drawing(drawing) => Syntax::Drawn(drawing.clone()),
        };
        let layout = self.tried(syntax, None);
        // `1,acme,Region north` and `acme,north,was|south` have too many columns, and no long key.
        let likely = likely_separator(line.text.trim());
        let keys = &layout.trial.keys;
        let has_joined_columns = match divider {
            Divider::Separator(separator) if *separator == likely => false,
            _ if line.text.trim_start().starts_with(['"', '\'']) => false,
            Divider::Separator(' ') if keys.iter().all(|key| key.contains(likely)) => true,
            _ => keys.iter().any(|key| has_pool_field(key, self.pools)),
        };
        (!has_joined_columns).then_some(layout)
    }

    /// The layout of an export whose first column has no name and numbers the rows.
    fn numbered(self, line: &Line<'_>, divider: &Divider) -> Option<Layout> {
        let by_number = self.with_header(line, divider, true)?;
        let header = by_number.header.as_ref().filter(|it| it.key == 0 && is_index_name(&it.names[0]))?;
        let numbers = by_number.trial.numbers()?;
        // A sorted or filtered frame has gaps and any order. Ids have them, too, but rarely a 0.
        let first = *numbers.iter().min()?;
        // Each of several joined exports counts from 1.
        let counts_up = numbers.chunk_by(|_, next| *next != 1).all(|run| run[0] == 1 && are_consecutive(run));
        if first > 0 && !counts_up {
            return None;
        }
        // A column after the pools usually has notes. Then the numbers are the keys.
        let key =
            header.further_columns().find(|at| *at < header.target || is_key_name(&header.names[*at]))?;
        // People also name a column of shards `index`.
        if cells(line, divider, false)?.first()? == "index" && !is_column_name(&header.names[key]) {
            return None;
        }
        let header = Header { key, ..header.clone() };
        let layout = self.tried(syntax(divider, &cells(line, divider, true)?, &header), Some(header));
        let has_keys = layout.trial.keys.iter().collect::<BTreeSet<_>>().len() == numbers.len();
        let passed_over = by_number.passed_over;
        (has_keys || first == 0).then_some(Layout { first_row_number: Some(first), passed_over, ..layout })
    }

    /// The layout with this line as its header, and the most likely column that has pools.
    fn with_header(self, line: &Line<'_>, divider: &Divider, has_index: bool) -> Option<Layout> {
        let cells = cells(line, divider, has_index)?;
        let mut names: Vec<String> = match divider {
            Divider::Separator(separator) => {
                Columns::positions(&cells, *separator).iter().map(|at| cells[*at].to_string()).collect()
            }
            Divider::Drawing(_) => cells.iter().map(Cow::to_string).collect(),
        };
        // Beside a single name stands a column of keys without a name.
        match (names.len(), divider) {
            (1, Divider::Separator(' ')) => names.push(String::new()),
            (1, Divider::Separator('\t')) if !has_index => return self.with_header(line, divider, true),
            _ => {}
        }
        // In a drawn table, the rule below a header tells it from a row.
        let next = self.lines.iter().find(|next| next.number > line.number);
        let is_marked = matches!(divider, Divider::Drawing(_))
            && next.is_some_and(Line::is_rule)
            && Header::is_likely(&names);
        let no_pools = BTreeSet::new();
        let readings = Header::readings(line.number, &names, if is_marked { &no_pools } else { self.pools });
        let likely_name = names[readings.first()?.target].clone();
        let readings = readings.into_iter().take(TRIAL_ROWS_MAX);
        let mut layouts = readings.map(|header| self.tried(syntax(divider, &cells, &header), Some(header)));
        let likely = layouts.next()?;
        let other = if likely.trial.hits == 0 { layouts.find(|layout| layout.trial.hits > 0) } else { None };
        Some(other.map_or(likely, |other| Layout { passed_over: Some(likely_name), ..other }))
    }

    fn tried(self, syntax: Syntax, header: Option<Header>) -> Layout {
        let mut trial = Trial::default();
        let layout =
            Layout { syntax, header, trial: Trial::default(), first_row_number: None, passed_over: None };
        let has_spaces = layout.separator() == Some(' ');
        let mut parser = Parser::new(&layout, self.pools);
        for line in self.lines {
            match parser.push(line) {
                Ok(None) => {}
                Ok(Some(row)) => {
                    let is_cut_wrongly = has_spaces && row.key.trim_matches(['|', ',', ';']) != row.key;
                    let is_hit = self.may_be_target(&row.target) && !is_cut_wrongly;
                    *if is_hit { &mut trial.hits } else { &mut trial.misses } += 1;
                    trial.keys.push(row.key.into_owned());
                }
                Err(_) => trial.misses += 1,
            }
            if trial.hits + trial.misses == TRIAL_ROWS_MAX {
                break;
            }
        }
        Layout { trial, ..layout }
    }

    /// For a caller that knows no pools, each name counts as one.
    fn may_be_target(self, text: &str) -> bool {
        is_target(text, self.pools) || (self.pools.is_empty() && is_name(text))
    }
}

impl Divider {
    fn is_space(&self) -> bool {
        matches!(self, Self::Separator(' '))
    }
}

impl Layout {
    /// `None` for a drawn table.
    pub(super) fn separator(&self) -> Option<char> {
        match &self.syntax {
            Syntax::Pairs(separator) => Some(*separator),
            Syntax::Columns(columns) => Some(columns.separator()),
            Syntax::Drawn(_) => None,
        }
    }

    /// The cells of a line by the columns of the header, as far as a single line tells.
    pub(super) fn cells<'r>(&self, line: &'r str) -> Option<Vec<Cow<'r, str>>> {
        match &self.syntax {
            Syntax::Pairs(separator) => fields(line, *separator).ok(),
            Syntax::Columns(columns) => columns.cells(line),
            Syntax::Drawn(drawing) => {
                drawing.cells(line, Some(self.header.as_ref().map_or(2, |it| it.names.len())))
            }
        }
    }
}

impl Trial {
    /// The keys, if all of them are numbers.
    pub(super) fn numbers(&self) -> Option<Vec<u64>> {
        self.keys.iter().map(|key| key.parse().ok()).collect()
    }
}

pub(super) fn are_consecutive(numbers: &[u64]) -> bool {
    numbers.windows(2).all(|pair| pair[0].checked_add(1) == Some(pair[1]))
}

/// The first of tab, semicolon and comma that has a text after it, or else the space.
fn likely_separator(row: &str) -> char {
    let unquoted = row.strip_prefix('"').and_then(|row| row.split_once('"')).map_or(row, |(_, rest)| rest);
    let found = ['\t', ';', ','].into_iter().find(|separator| {
        unquoted
            .split_once(*separator)
            .is_some_and(|(_, rest)| !rest.trim_matches([*separator, ' ']).is_empty())
    });
    found.unwrap_or(' ')
}

/// The cells of a header. A tab at its start only indents the header, unless the table `has_index`.
fn cells<'r>(line: &'r Line<'_>, divider: &Divider, has_index: bool) -> Option<Vec<Cow<'r, str>>> {
    let mut cells = match divider {
        Divider::Separator('\t') => fields(&line.text, '\t').ok()?,
        Divider::Separator(separator) => fields(line.text.trim(), *separator).ok()?,
        Divider::Drawing(drawing) => drawing.cells(&line.text, None)?,
    };
    if has_index && cells.first()?.is_empty() {
        cells[0] = "index".into();
    }
    Some(cells)
}

fn syntax(divider: &Divider, cells: &[Cow<'_, str>], header: &Header) -> Syntax {
    match *divider {
        Divider::Drawing(ref drawing) => Syntax::Drawn(drawing.clone()),
        Divider::Separator(separator) if (header.key, header.target, header.names.len()) == (0, 1, 2) => {
            Syntax::Pairs(separator)
        }
        Divider::Separator(separator) => Syntax::Columns(Columns::new(cells, separator, header)),
    }
}
