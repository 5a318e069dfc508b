//! Makes rows of the lines of a file whose layout is known.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use super::columns::Columns;
use super::drawn::Drawing;
use super::fields::{Pair, UNCLOSED, closing_quote, named, pair};
use super::header::{Header, is_target};
use super::layout::{Layout, SEPARATORS, Syntax};
use super::lines::Line;
use crate::{TableProblem, shown};

/// Largest number of lines of a row with line breaks in quotes, without empty ones.
pub(super) const ROW_LINES_MAX: usize = 100;
/// Longest such row, in bytes.
const ROW_BYTES_MAX: usize = 64 << 10;
const CUT_BOX: &str = "the box has no closing line, so rows may be missing; export the table again";

/// A row, with the number of its first line.
pub(super) struct Row<'t> {
    pub(super) line: usize,
    pub(super) key: Cow<'t, str>,
    pub(super) target: Cow<'t, str>,
    /// All lines of the row.
    pub(super) text: Cow<'t, str>,
}

/// Takes the lines of a file one by one.
pub(super) struct Parser<'l> {
    layout: &'l Layout,
    pools: &'l BTreeSet<String>,
    /// The start of a row that continues on the next line.
    open: Option<OpenRow>,
    /// Number of rows since the last footer.
    rows: usize,
    /// The text of the header's line.
    header_text: String,
    /// The number of the last line with a header or a row. 0 before the first one.
    last_line: usize,
    /// The number of the last line of the last row. 0 before the first one.
    last_row: usize,
    /// Whether a rule follows the last row, with no header between them.
    has_rule_below_row: bool,
    /// In a box, the number of borders until it is closed. The top of a further box makes it -1.
    borders_due: Option<i8>,
}

struct OpenRow {
    line: usize,
    text: String,
    lines: usize,
}

impl<'l> Parser<'l> {
    pub(super) fn new(layout: &'l Layout, pools: &'l BTreeSet<String>) -> Self {
        Self {
            layout,
            pools,
            open: None,
            rows: 0,
            header_text: String::new(),
            last_line: 0,
            last_row: 0,
            has_rule_below_row: false,
            borders_due: None,
        }
    }

    /// The row that ends with this line.
    pub(super) fn push<'t>(&mut self, line: &'t Line<'_>) -> Result<Option<Row<'t>>, TableProblem> {
        let first = self.open.as_ref().map_or(line.number, |open| open.line);
        let at_line = |problem| TableProblem::Line { line: first, problem };
        let mut text = Cow::Borrowed(&*line.text);
        let pair = match (self.open.take(), &self.layout.syntax) {
            (Some(mut open), Syntax::Columns(columns)) => {
                let pair = self.continue_row(&mut open, line, columns);
                match pair {
                    Ok(None) => self.open = Some(open),
                    _ => text = open.text.into(),
                }
                pair
            }
            _ => self.begin_row(line),
        };
        let Some((key, target)) = pair.map_err(at_line)? else { return Ok(None) };
        self.check_rule()?;
        self.rows += 1;
        self.last_row = line.number;
        // A border above rows without a frame is no box.
        self.borders_due = self.borders_due.filter(|_| self.has_frame());
        self.note_cells(line, 1);
        Ok(Some(Row { line: first, key, target, text }))
    }

    /// Refuses a last line without an end if it may have been cut off: `pod-1` may be the start of `pod-12`.
    pub(super) fn check_end(&self, target: &str) -> Result<(), String> {
        if self.has_frame() {
            return Ok(());
        }
        let longer = self.pools.range::<str, _>((Excluded(target), Unbounded)).next();
        let longer = longer.filter(|longer| longer.starts_with(target)).map(String::as_str);
        match longer.or_else(|| target.strip_prefix('=')) {
            None => Ok(()),
            Some(longer) => Err(format!(
                "the last line has no end, so the file may be cut off in `{}`; end it with a line break",
                if target.starts_with('=') { target } else { longer }
            )),
        }
    }

    /// Checks that the file does not end inside quotes or inside a box.
    pub(super) fn finish(self) -> Result<(), TableProblem> {
        if self.borders_due.is_some_and(|due| due != 0) {
            return Err(TableProblem::Line { line: self.last_line.max(1), problem: CUT_BOX.to_owned() });
        }
        let problem = "a quote is not closed before the end of the file; close or remove it".to_owned();
        self.open.map_or(Ok(()), |open| Err(TableProblem::Line { line: open.line, problem }))
    }

    fn begin_row<'t>(&mut self, line: &'t Line<'_>) -> Result<Option<Pair<'t>>, String> {
        let is_plain = line.text.as_bytes().first().is_some_and(u8::is_ascii_alphabetic) && line.number > 1;
        if !is_plain && (line.is_blank() || line.is_comment() || line.is_rule()) {
            self.has_rule_below_row |= self.last_row > 0 && self.last_row == self.last_line && line.is_rule();
            if line.is_border() {
                let due = self
                    .borders_due
                    .map(|due| if line.is_inner_border() { 1 } else { due.saturating_sub(1) });
                self.borders_due = if self.last_line == 0 { Some(1) } else { due };
            }
            return Ok(None);
        }
        let header = self.layout.header.as_ref();
        if let Some(header) = header.filter(|header| line.number <= header.line) {
            if line.number == header.line {
                self.header_text = line.text.to_string();
                self.note_cells(line, 2);
            }
            return Ok(None);
        }
        if !is_plain && let Some(count) = line.footer_count() {
            return self.check_count(count).map(|()| None);
        }
        let pair = match &self.layout.syntax {
            Syntax::Pairs(separator) => pair(line.text.trim(), *separator).map(Some),
            Syntax::Drawn(drawing) => self.drawn_row(&line.text, drawing),
            Syntax::Columns(columns) => match columns.of_row(&line.text, self.pools) {
                Err(problem) if problem == UNCLOSED => {
                    self.open = Some(OpenRow { line: line.number, text: line.text.to_string(), lines: 1 });
                    Ok(None)
                }
                pair => pair.map(Some),
            },
        };
        match (header, &pair) {
            // The column of pools may have the name of a pool.
            (Some(header), Ok(Some((key, target))))
                if is_target(target, self.pools)
                    && (*target != header.names[header.target] || *key != header.names[header.key]) =>
            {
                pair
            }
            (Some(header), Ok(Some(_)) | Err(_)) if self.is_further_header(line, header, pair.is_ok())? => {
                Ok(None)
            }
            _ => pair,
        }
    }

    /// Whether a line without a pool repeats the header, as in exports that `cat` has joined.
    fn is_further_header(
        &mut self,
        line: &Line<'_>,
        header: &Header,
        may_be_row: bool,
    ) -> Result<bool, String> {
        fn words<'t>(text: &'t str, separators: &[char]) -> Vec<&'t str> {
            text.split(separators).filter(|word| !word.is_empty()).collect()
        }
        let is_same = match &self.layout.syntax {
            Syntax::Drawn(Drawing::Positions(_)) => line.text.trim_end() == self.header_text.trim_end(),
            _ => words(&line.text, &[' ']) == words(&self.header_text, &[' ']),
        };
        if is_same {
            if self.borders_due.is_some_and(|due| due >= 0) {
                return Err(format!("above this header, {CUT_BOX}"));
            }
            self.note_cells(line, 2);
            return Ok(true);
        }
        let found = words(&line.text, &SEPARATORS);
        let has_word = |word: &&str| found.iter().any(|found| found.trim_matches('"') == *word);
        let has_name = |at: usize| {
            let name = words(&header.names[at], &SEPARATORS);
            // The note of a row may have the same words.
            let is_cell = || {
                self.layout
                    .cells(&line.text)
                    .is_none_or(|cells| cells.iter().any(|cell| *cell == header.names[at]))
            };
            !name.is_empty()
                && name.iter().all(has_word)
                && (!may_be_row || self.layout.separator().is_none() || is_cell())
        };
        if has_name(header.key) && has_name(header.target) {
            return Err(format!(
                "this header differs from that in line {}; join only exports with the same columns, as CSV",
                header.line
            ));
        }
        Ok(false)
    }

    /// Records a header or a row, after which a box needs this number of borders.
    fn note_cells(&mut self, line: &Line<'_>, borders: i8) {
        self.last_line = line.number;
        self.has_rule_below_row = false;
        self.borders_due = self.borders_due.map(|_| borders);
    }

    fn has_frame(&self) -> bool {
        matches!(&self.layout.syntax, Syntax::Drawn(drawing) if drawing.has_frame())
    }

    /// `sqlite3 -column` draws rules only below headers, and its last column would take in a whole header.
    fn check_rule(&mut self) -> Result<(), TableProblem> {
        let has_positions = matches!(self.layout.syntax, Syntax::Drawn(Drawing::Positions(_)));
        if !(has_positions && std::mem::take(&mut self.has_rule_below_row)) {
            return Ok(());
        }
        let problem = "a rule follows this row, so the line may end in a header; end each export with a line break, \
                       or remove the rule";
        Err(TableProblem::Line { line: self.last_row, problem: problem.to_owned() })
    }

    fn check_count(&mut self, count: usize) -> Result<(), String> {
        match std::mem::take(&mut self.rows) {
            rows if rows == count => Ok(()),
            rows => Err(format!(
                "the footer counts {count} rows, but {rows} stand above it; export the table again, or remove the \
                 footer if the rows were changed on purpose"
            )),
        }
    }

    fn drawn_row<'t>(&self, row: &'t str, drawing: &Drawing) -> Result<Option<Pair<'t>>, String> {
        let header = self.layout.header.as_ref();
        let (key, target, width) = header.map_or((0, 1, 2), |it| (it.key, it.target, it.names.len()));
        let Some(mut cells) = drawing.cells(row, Some(width)) else {
            let remedy = match header {
                Some(_) => "export the table as CSV",
                None => "further columns need a first line with `pool` above the column of pools",
            };
            return Err(format!("`{}` does not have {width} cells; {remedy}", shown(row.trim().as_bytes())));
        };
        let pair = (std::mem::take(&mut cells[key]), std::mem::take(&mut cells[target]));
        // A long note continues below its row.
        if pair.0.is_empty() && pair.1.is_empty() {
            return Ok(None);
        }
        named(pair, row.trim()).map(Some)
    }

    fn continue_row(
        &self,
        open: &mut OpenRow,
        line: &Line<'_>,
        columns: &Columns,
    ) -> Result<Option<Pair<'static>>, String> {
        if !line.is_blank() {
            open.text.extend(["\n", &line.text]);
            open.lines += 1;
        }
        if open.lines > ROW_LINES_MAX || open.text.len() > ROW_BYTES_MAX {
            return Err(format!(
                "a quote is not closed within {ROW_LINES_MAX} lines and {ROW_BYTES_MAX} bytes; close or remove it"
            ));
        }
        let pair = closing_quote(&line.text).map(|_| columns.of_row(&open.text, self.pools));
        let Some(pair) = pair.filter(|pair| !matches!(pair, Err(problem) if problem == UNCLOSED)) else {
            return Ok(None);
        };
        // Two stray quotes would hide all rows between them.
        let is_row = |line: &&str| columns.looks_like_row(line, |field| is_target(field, self.pools));
        if let Some(hidden) = open.text.split('\n').filter(is_row).nth(1) {
            let hidden = shown(hidden.as_bytes());
            return Err(format!(
                "a quote is not closed on its line, and hides the row `{hidden}`; close or remove the quote"
            ));
        }
        let (key, target) = pair?;
        if key.contains('\n') || target.contains('\n') {
            return Err("the key or the pool has a line break; remove it, or close the quote".to_owned());
        }
        Ok(Some((key.into_owned().into(), target.into_owned().into())))
    }
}
