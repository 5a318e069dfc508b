//! The text of a table's file: one row a line, with a key and what the row says about it.
//!
//! People, databases and spreadsheets write such files, so all of this is read:
//!
//! | part | accepted |
//! |---|---|
//! | separator | a comma, a semicolon, a tab, or spaces: the first of these that the first row has |
//! | fields | with or without quotes (RFC 4180) and spaces around them; empty ones in further columns |
//! | lines | with LF or CR LF; empty lines, and comments that begin with `#` |
//! | header | a first line with a usual name of a column of pools, such as `pool` or `shard`; the first other column has the keys, and further columns are ignored |
//! | text | UTF-8, with or without a byte order mark |

mod columns;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io::{BufRead, Read};
use std::ops::Bound::{Excluded, Unbounded};

use self::columns::Columns;
use crate::{KEY_BYTES_MAX, TableProblem, shown};

/// Longest line, in bytes: two keys of which each byte is a quote.
const LINE_BYTES_MAX: usize = 4 * KEY_BYTES_MAX + 64;
const MARK: &[u8] = b"\xef\xbb\xbf";

/// Reads all rows, and passes the line, the key and the target of each to `row`.
///
/// # Errors
/// The first wrong line, or the error of `row`, with the line.
pub fn read_rows(
    mut text: impl BufRead,
    pools: &BTreeSet<String>,
    mut row: impl FnMut(usize, &str, &str) -> Result<(), TableProblem>,
) -> Result<(), TableProblem> {
    let mut separator = None;
    let mut columns = None;
    let mut buffer = Vec::new();
    for line in 1.. {
        buffer.clear();
        let read = (&mut text).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut buffer);
        if read.map_err(|error| TableProblem::Whole(error.to_string()))? == 0 {
            break;
        }
        let at_line = |problem: String| TableProblem::Line { line, problem };
        let content = content_of(&buffer, line).map_err(at_line)?;
        let (cells, content) = (content, content.trim());
        let is_empty = content.trim_matches([',', ';', '\t', ' ']).is_empty();
        // Spreadsheets read the separator from a first line like `sep=;`.
        if is_empty || content.starts_with('#') || (line == 1 && content.starts_with("sep=")) {
            continue;
        }
        let is_first = separator.is_none();
        let separator = *separator.get_or_insert_with(|| separator_of(content));
        // A tab at either end of the line belongs to an empty cell.
        let cells = if separator == '\t' { cells } else { content };
        if is_first && let Some(header) = Columns::of_header(cells, separator, pools) {
            columns = Some(header).filter(|header| !header.are_usual());
            continue;
        }
        let fields = match &columns {
            None => split(content, separator),
            Some(columns) => columns.of_row(cells, pools),
        };
        let (key, target) = fields.map_err(at_line)?;
        if buffer.last() != Some(&b'\n') {
            check_end(&target, pools).map_err(at_line)?;
        }
        row(line, &key, &target).map_err(|problem| match problem {
            TableProblem::Row { key, problem } => at_line(format!("`{key}`: {problem}")),
            TableProblem::Whole(problem) => at_line(problem),
            other => other,
        })?;
    }
    Ok(())
}

/// The text of a file with these keys and targets, which have no control characters.
#[must_use]
pub fn write_rows(rows: &[(String, String)]) -> String {
    // Without a header, a first row on hold could look like one. No pool has these names.
    let mut text = "Key,Pool\n".to_owned();
    for (field, end) in rows.iter().flat_map(|(key, target)| [(key, ','), (target, '\n')]) {
        if field.contains([',', ';', '"', '#']) || field.trim() != field {
            text.extend(["\"", &field.replace('"', "\"\""), "\""]);
        } else {
            text.push_str(field);
        }
        text.push(end);
    }
    text
}

/// All fields of a row. With tabs as with commas, two separators in a row have an empty field between them.
fn fields(row: &str, separator: char) -> Result<Vec<Cow<'_, str>>, String> {
    let (mut fields, mut rest) = (Vec::new(), Some(row));
    while let Some(text) = rest {
        let (next, after) = field(text, separator)?;
        fields.push(next);
        rest = after;
    }
    Ok(fields)
}

/// Refuses a last line without an end if it may have been cut off: `pod-1` may be the start of `pod-12`.
fn check_end(target: &str, pools: &BTreeSet<String>) -> Result<(), String> {
    let longer = pools.range::<str, _>((Excluded(target), Unbounded)).next();
    let longer = longer.filter(|longer| longer.starts_with(target)).map(String::as_str);
    match longer.or_else(|| target.strip_prefix('=')) {
        None => Ok(()),
        Some(longer) => Err(format!(
            "the last line has no end, so the file may be cut off in `{}`; end it with a line break",
            if target.starts_with('=') { target } else { longer }
        )),
    }
}

/// The text of a line without its end and without spaces around it. Tabs stay.
fn content_of(line: &[u8], number: usize) -> Result<&str, String> {
    let line = if number == 1 { line.strip_prefix(MARK).unwrap_or(line) } else { line };
    if number == 1 && (line.starts_with(b"\xff\xfe") || line.starts_with(b"\xfe\xff")) {
        return Err("the file is UTF-16 text; save it as UTF-8".to_owned());
    }
    if line.len() == LINE_BYTES_MAX && line.last() != Some(&b'\n') {
        return Err(format!("the line is longer than {LINE_BYTES_MAX} bytes"));
    }
    let text = std::str::from_utf8(line).map_err(|_| {
        let start = shown(line.trim_ascii());
        format!("`{start}` is not UTF-8 text; save the file as UTF-8")
    })?;
    let text = text.trim_matches(|c: char| c.is_whitespace() && c != '\t');
    if text.contains('\0') {
        return Err("the line has a zero byte; save the file as UTF-8".to_owned());
    }
    if text.trim().contains('\r') {
        return Err("lines end with CR only; save the file with LF or CR LF".to_owned());
    }
    Ok(text)
}

/// The separator of a file with this first row.
fn separator_of(row: &str) -> char {
    let unquoted = row.strip_prefix('"').and_then(|row| row.split_once('"')).map_or(row, |(_, rest)| rest);
    let found = ['\t', ';', ','].into_iter().find(|separator| {
        unquoted
            .split_once(*separator)
            .is_some_and(|(_, rest)| !rest.trim_matches([*separator, ' ']).is_empty())
    });
    found.unwrap_or(' ')
}

/// The key and the target of a row with two columns. Several tabs between them only align the second one.
fn split(row: &str, separator: char) -> Result<(Cow<'_, str>, Cow<'_, str>), String> {
    // Spreadsheets write a separator for each empty column.
    let row = row.trim_end_matches([',', ';', '\t', ' ']);
    let (key, rest) = field(row, separator)?;
    let rest = rest.unwrap_or_default().trim_start();
    let (target, more) = match separator {
        ' ' if !rest.starts_with('"') => (Cow::Borrowed(rest), None),
        _ => field(rest, separator)?,
    };
    if more.is_some() {
        let row = shown(row.as_bytes());
        return Err(format!(
            "`{row}` has more than two columns; a first line with `pool` above the column of pools is needed"
        ));
    }
    named((key, target), row)
}

/// Checks that a row has a key and a target.
fn named<'r>(
    fields: (Cow<'r, str>, Cow<'r, str>),
    row: &str,
) -> Result<(Cow<'r, str>, Cow<'r, str>), String> {
    if fields.0.is_empty() {
        return Err(format!("`{}` has no key", shown(row.as_bytes())));
    }
    if fields.1.is_empty() {
        let row = shown(row.as_bytes());
        return Err(format!("`{row}` names no pool; a row has a key and a pool, as in `shop-812,pod-2`"));
    }
    Ok(fields)
}

/// The first field, and the rest after its separator if it has one.
fn field(text: &str, separator: char) -> Result<(Cow<'_, str>, Option<&str>), String> {
    let is_separator = |c: char| c == separator || (separator == ' ' && c.is_whitespace());
    let is_padding = |c: char| c.is_whitespace() && (c, separator) != ('\t', '\t');
    let text = text.trim_start_matches(is_padding);
    let Some(quoted) = text.strip_prefix('"') else {
        let (field, rest) =
            text.split_once(is_separator).map_or((text, None), |(field, rest)| (field, Some(rest)));
        return Ok((Cow::Borrowed(field.trim_end()), rest));
    };
    let mut end = 0;
    loop {
        let quote = quoted[end..].find('"').ok_or("a quote is not closed on its line")?;
        end += quote;
        if !quoted[end + 1..].starts_with('"') {
            break;
        }
        end += 2;
    }
    let (field, rest) = (&quoted[..end], quoted[end + 1..].trim_start_matches(is_padding));
    let field = if field.contains('"') { field.replace("\"\"", "\"").into() } else { Cow::Borrowed(field) };
    match rest.strip_prefix(is_separator) {
        Some(rest) => Ok((field, Some(rest))),
        None if rest.is_empty() => Ok((field, None)),
        None if separator == ' ' => Ok((field, Some(rest))),
        None => Err(format!("text follows the quote after `{}`", shown(field.as_bytes()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_rows_are_read_back_unchanged() {
        let rows = [("db", "hold a b 5 m.1"), ("a,b", "=x;y"), ("#1", "a"), (" \"q\" ", "proxy ask=m.1,a")];
        let rows = rows.map(|(key, target)| (key.to_owned(), target.to_owned()));
        let mut read = Vec::new();
        let add = |_, key: &str, target: &str| {
            read.push((key.to_owned(), target.to_owned()));
            Ok(())
        };
        read_rows(write_rows(&rows).as_bytes(), &BTreeSet::new(), add).unwrap();
        assert_eq!(read, rows);
    }

    fn pools() -> BTreeSet<String> {
        ["pod-1", "pod-12", "pod-2"].map(str::to_owned).into()
    }

    fn read(text: &[u8]) -> Result<String, String> {
        let mut rows = String::new();
        let result = read_rows(text, &pools(), |line, key, target| {
            rows.push_str(&format!("{line} {key}|{target}\n"));
            Ok(())
        });
        result.map(|()| rows).map_err(|problem| problem.to_string())
    }

    #[test]
    fn routing_table_columns_may_be_separated_by_commas_semicolons_tabs_or_spaces() {
        let two = "1 a|pod-1\n2 b|=a\n";
        let after_header = "2 a|pod-1\n3 b|=a\n";
        for (text, rows) in [
            ("a,pod-1\nb,=a\n", two),
            ("a;pod-1\r\nb;=a\r\n", two),
            ("a\tpod-1\nb\t=a\n", two),
            ("a   pod-1\nb =a\n", two),
            ("a pod-1;\nb =a;\n", two),
            ("\u{feff}a , pod-1\n b, =a \n", two),
            ("\"a\",\"pod-1\"\n\"b\",\"=a\"\n", two),
            ("\"a\" \"pod-1\"\n\"b\" \"=a\"\n", two),
            ("a,pod-1,,\nb,=a,,\n", two),
            ("key,pool\na,pod-1\nb,=a\n", after_header),
            ("Shop;Pod\na;pod-1\nb;=a\n", after_header),
            ("pool;shop\npod-1;a\n=a;b\n", after_header),
            ("id,name,pod,city\na,x,pod-1,y\nb,\"x,y\",=a,\n", after_header),
            ("id,server,pool\na,10.0.0.1,pod-1\nb,10.0.0.2,=a\n", after_header),
            ("sep=;\na;pod-1\nb;=a\n", after_header),
            ("# shops\na,pod-1\nb,=a\n", after_header),
            ("node,pod-1\n", "1 node|pod-1\n"),
            ("\na,pod-1\nb,=a\n\n,,\n", after_header),
            ("\"a,\"\"b\"\"\",pod-1\n", "1 a,\"b\"|pod-1\n"),
            ("\"#1\",pod-1\n", "1 #1|pod-1\n"),
            ("a,hold pod-1 pod-2 500 m\n", "1 a|hold pod-1 pod-2 500 m\n"),
            ("a hold pod-1 pod-2 500 m\n", "1 a|hold pod-1 pod-2 500 m\n"),
            ("a,pod-2", "1 a|pod-2\n"),
            ("", ""),
        ] {
            assert_eq!(read(text.as_bytes()).as_deref(), Ok(rows), "{text:?}");
        }
    }

    #[test]
    fn error_for_a_malformed_line_of_a_table_file_names_the_cause() {
        let long = format!("{},pod-1\n", "x".repeat(LINE_BYTES_MAX));
        for (text, cause) in [
            (&b"a,pod-1\nb\n"[..], "line 2: `b` names no pool"),
            (b"a,pod-1\nb,\n", "line 2: `b` names no pool"),
            (b",pod-1\n", "line 1: `,pod-1` has no key"),
            (b"id,name,pod\na,x,pod-1\nb,x\n", "line 3: `b,x` names no pool"),
            (b"a,pod-1,x\n", "more than two columns"),
            (b"\"a,pod-1\n", "a quote is not closed"),
            (b"\"a\"b,pod-1\n", "text follows the quote after `a`"),
            (b"a,pod-1\nb,pod-1", "line 2: the last line has no end, so the file may be cut off in `pod-12`"),
            (b"a,pod-1\nb,=a", "may be cut off in `=a`"),
            (b"\xff\xfea\0,\0", "line 1: the file is UTF-16 text; save it as UTF-8"),
            (b"a\0,\0p\0\n", "zero byte"),
            (b"a,pod-1\n\xe9,pod-1\n", "line 2: `\u{fffd},pod-1` is not UTF-8 text"),
            (b"a,pod-1\rb,pod-1\r", "CR only"),
            (long.as_bytes(), "longer than"),
        ] {
            let problem = read(text).unwrap_err();
            assert!(problem.contains(cause), "{text:?}: {problem}");
        }
    }

    #[test]
    fn error_for_an_invalid_table_row_names_the_line() {
        let refuse = |problem: TableProblem| {
            read_rows(&b"\na,pod-1\n"[..], &pools(), |_, _, _| Err(problem.clone())).unwrap_err().to_string()
        };
        assert_eq!(refuse(TableProblem::row(b"a", "x")), "line 2: `a`: x");
        assert_eq!(refuse(TableProblem::Whole("x".into())), "line 2: x");
    }
}
