//! The lines of a table's file, and the kinds of lines that are no rows.

use std::borrow::Cow;
use std::io::{BufRead, ErrorKind};

use crate::{KEY_BYTES_MAX, TableProblem, shown};

/// Longest line without its end, in bytes: two keys of which each byte is a quote.
pub(super) const LINE_BYTES_MAX: usize = 4 * KEY_BYTES_MAX + 64;
pub(super) const BYTE_ORDER_MARK: char = '\u{feff}';

/// A line without its end.
pub(super) struct Line<'t> {
    /// Counted from 1.
    pub(super) number: usize,
    pub(super) text: Cow<'t, str>,
    /// Only the last line can lack its end.
    pub(super) has_end: bool,
}

/// Splits a text at LF, CR LF and CR.
pub(super) struct Lines<R> {
    text: R,
    buffer: Vec<u8>,
    number: usize,
    is_after_cr: bool,
}

impl<R: BufRead> Lines<R> {
    pub(super) fn new(text: R) -> Self {
        Self { text, buffer: Vec::new(), number: 0, is_after_cr: false }
    }

    /// The next line. Empty lines may be left out, but they are counted.
    pub(super) fn next(&mut self) -> Result<Option<Line<'_>>, TableProblem> {
        let has_end = self.fill()?;
        if !has_end && self.buffer.is_empty() {
            return Ok(None);
        }
        let number = self.number;
        let text =
            text_of(&self.buffer, number).map_err(|problem| TableProblem::Line { line: number, problem })?;
        Ok(Some(Line { number, text: text.into(), has_end }))
    }

    /// Reads a line into the buffer, and returns whether the line has an end.
    fn fill(&mut self) -> Result<bool, TableProblem> {
        self.buffer.clear();
        self.number += 1;
        // Python on Windows ends lines with CR CR LF. So further CRs are empty lines only if no LF follows.
        let mut further_crs = 0;
        while self.buffer.len() <= LINE_BYTES_MAX {
            let bytes = match self.text.fill_buf() {
                Ok([]) => break,
                Ok(bytes) => bytes,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(TableProblem::Whole(error.to_string())),
            };
            if self.is_after_cr {
                let first = bytes[0];
                self.is_after_cr = first == b'\r';
                match first {
                    b'\r' => further_crs += 1,
                    b'\n' => {}
                    _ => self.number += further_crs,
                }
                self.text.consume(usize::from(matches!(first, b'\r' | b'\n')));
                continue;
            }
            let bytes = &bytes[..bytes.len().min(LINE_BYTES_MAX + 1)];
            let end = bytes.iter().position(|byte| matches!(byte, b'\r' | b'\n'));
            let length = end.unwrap_or(bytes.len());
            self.buffer.extend_from_slice(&bytes[..length]);
            self.is_after_cr = bytes.get(length) == Some(&b'\r');
            self.text.consume(length + usize::from(end.is_some()));
            if end.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Line<'_> {
    pub(super) fn into_owned(self) -> Line<'static> {
        Line { number: self.number, text: self.text.into_owned().into(), has_end: self.has_end }
    }

    /// Whether the line has no cell with a text.
    pub(super) fn is_blank(&self) -> bool {
        let is_filler = |c: char| c.is_whitespace() || matches!(c, ',' | ';' | '|' | '│');
        // Spreadsheets read the separator from a first line like `sep=;`.
        self.text.chars().all(is_filler) || (self.number == 1 && self.text.trim_start().starts_with("sep="))
    }

    pub(super) fn is_comment(&self) -> bool {
        self.text.trim_start().starts_with('#')
    }

    /// Whether the line is a horizontal rule, like `-----+-----` or `|:--|--:|`.
    pub(super) fn is_rule(&self) -> bool {
        let is_stroke = |c: char| matches!(c, '-' | '\u{2500}'..='\u{257f}');
        let is_joint = |c: char| matches!(c, '+' | '|' | ':' | ',' | ';' | ' ' | '\t');
        // A `=` beside other characters may begin an alias.
        let is_drawn = self.text.chars().all(|c| is_stroke(c) || is_joint(c))
            || self.text.chars().all(|c| matches!(c, '=' | '+'));
        is_drawn && self.text.chars().filter(|c| is_stroke(*c) || *c == '=').count() >= 2
    }

    /// Whether the line is a rule of a box, like `+---+---+`. The line below a title has no corner.
    pub(super) fn is_border(&self) -> bool {
        let is_corner = |c: char| matches!(c, '+' | '┌'..='┫' | '╒'..='╣' | '╭'..='╰');
        self.text.trim_start().starts_with(is_corner) && self.is_rule()
    }

    /// Whether a border has the joint `├`, which shows that its box continues.
    pub(super) fn is_inner_border(&self) -> bool {
        self.text.trim_start().starts_with(|c| matches!(c, '├'..='┣' | '╞'..='╠'))
    }

    /// The number in a footer like `(3 rows)`, in any language, or `3 rows in set (0.01 sec)`.
    pub(super) fn footer_count(&self) -> Option<usize> {
        let text = self.text.trim_end().strip_suffix(')')?.trim_start();
        let (count, words) = text.strip_prefix('(').unwrap_or(text).split_once(' ')?;
        let is_footer = match text.starts_with('(') {
            true => words.chars().all(|c| c.is_alphabetic() || c == ' '),
            false => {
                let time = words.strip_prefix("rows in set (").or_else(|| words.strip_prefix("row in set ("));
                time.is_some_and(|time| time.ends_with(" sec") && !time.contains('='))
            }
        };
        count.parse().ok().filter(|_| is_footer)
    }
}

fn text_of(line: &[u8], number: usize) -> Result<&str, String> {
    if number == 1 && (line.starts_with(b"\xff\xfe") || line.starts_with(b"\xfe\xff")) {
        return Err("the file is UTF-16 text; save it as UTF-8".to_owned());
    }
    if number == 1 && line.starts_with(b"PK\x03\x04") {
        return Err("the file is a workbook or a ZIP archive; save the sheet as CSV".to_owned());
    }
    if line.len() > LINE_BYTES_MAX {
        return Err(format!("the line is longer than {LINE_BYTES_MAX} bytes"));
    }
    let text = std::str::from_utf8(line).map_err(|_| {
        let start = shown(line.trim_ascii());
        format!("`{start}` is not UTF-8 text; save the file as UTF-8")
    })?;
    if text.contains('\0') {
        return Err("the line has a zero byte; save the file as UTF-8".to_owned());
    }
    // Each of several joined exports can begin with a mark.
    Ok(text.trim_start_matches(BYTE_ORDER_MARK))
}
