//! The text of a table's file: rows with a key and what the row says about it.
//!
//! People, databases and spreadsheets write such files. `docs/reference/table-files.md` lists what is read.
//!
//! | module | job |
//! |---|---|
//! | `lines` | splits the bytes into lines, and knows comments, rules and footers |
//! | `layout` | tries separators and headers on the first lines |
//! | `header` | knows the names of columns |
//! | `parser` | makes rows of lines, with `fields`, `columns` or `drawn` |
//! | `doubts` | finds what is read, but probably not as it was meant |

mod columns;
mod doubts;
mod drawn;
mod fields;
mod header;
mod layout;
mod lines;
mod parser;

use std::collections::BTreeSet;
use std::io::BufRead;

pub use self::doubts::{Doubt, RewriteRisk, doubt_of_key};
use self::header::{is_key_name, is_target};
use self::layout::{OWN_HEADER, SAMPLE_LINES_MAX, SEPARATORS, Sample};
use self::lines::{BYTE_ORDER_MARK, Line, Lines};
use self::parser::Parser;
use crate::TableProblem;

/// Largest number of doubts about one text that are shown.
pub const DOUBTS_SHOWN_MAX: usize = 10;

/// Reads all rows, and passes the line, the key and the target of each to `row`.
///
/// `pools` helps to find the separator and the header. A text of [`write_rows`] is read alike with any `pools`.
///
/// # Errors
/// The first wrong line, or the error of `row`, with the line.
pub fn read_rows(
    text: impl BufRead,
    pools: &BTreeSet<String>,
    row: impl FnMut(usize, &str, &str) -> Result<(), TableProblem>,
) -> Result<(), TableProblem> {
    read(text, pools, row, None)
}

/// As [`read_rows`], and passes each doubt about a line to `doubt`. [`doubt_of_key`] has the doubts about keys.
///
/// # Errors
/// As [`read_rows`].
pub fn read_rows_with_doubts(
    text: impl BufRead,
    pools: &BTreeSet<String>,
    row: impl FnMut(usize, &str, &str) -> Result<(), TableProblem>,
    mut doubt: impl FnMut(Doubt),
) -> Result<(), TableProblem> {
    read(text, pools, row, Some(&mut doubt))
}

/// The text of a file with these keys and targets, which have no control characters.
#[must_use]
pub fn write_rows(rows: &[(String, String)]) -> String {
    // Without a header, a first row on hold could look like one. No pool has these names.
    let mut text = format!("{OWN_HEADER}\n");
    for (field, end) in rows.iter().flat_map(|(key, target)| [(key, ','), (target, '\n')]) {
        if field.contains([',', ';', '"', '#', BYTE_ORDER_MARK]) || field.trim() != field {
            text.extend(["\"", &field.replace('"', "\"\""), "\""]);
        } else {
            text.push_str(field);
        }
        text.push(end);
    }
    text
}

fn read(
    text: impl BufRead,
    pools: &BTreeSet<String>,
    mut on_row: impl FnMut(usize, &str, &str) -> Result<(), TableProblem>,
    mut on_doubt: Option<&mut dyn FnMut(Doubt)>,
) -> Result<(), TableProblem> {
    let mut lines = Lines::new(text);
    let (first_lines, end_of_sample) = read_sample(&mut lines, |comment| {
        if let Some(on_doubt) = &mut on_doubt {
            doubts::of_comment(comment, pools).into_iter().for_each(on_doubt);
        }
    });
    let sample = Sample { lines: &first_lines, pools };
    let layout = sample.layout();
    if let Some(on_doubt) = &mut on_doubt {
        doubts::of_layout(&layout, sample).into_iter().for_each(on_doubt);
    }
    let may_lack_header = layout.header.is_none() && layout.trial.hits > 0;
    let first_line = first_lines.iter().find(|line| !line.is_rule()).map(|line| line.number);
    let mut parser = Parser::new(&layout, pools);
    let mut has_pool_doubt = false;
    let mut take = |line: &Line<'_>| {
        let may_be_header = may_lack_header && Some(line.number) == first_line;
        let Some(row) = parser.push(line).map_err(|problem| with_hint(problem, line, may_be_header))? else {
            if let Some(on_doubt) = &mut on_doubt {
                doubts::of_comment(line, pools).into_iter().for_each(on_doubt);
            }
            return Ok(());
        };
        let at_line = |problem: String| TableProblem::Line { line: row.line, problem };
        if !line.has_end {
            parser.check_end(&row.target).map_err(at_line)?;
        }
        if let Some(on_doubt) = &mut on_doubt {
            if !has_pool_doubt && let Some(doubt) = doubts::of_pool_column(&row, &layout, pools) {
                has_pool_doubt = true;
                on_doubt(doubt);
            }
            doubts::of_row(&row, line, &layout, pools)
                .or_else(|| doubts::of_alignment(line, &layout, sample))
                .or_else(|| doubts::of_tab_stops(line, &layout, sample))
                .into_iter()
                .for_each(on_doubt);
        }
        on_row(row.line, &row.key, &row.target).map_err(|problem| {
            let problem = match problem {
                TableProblem::Row { key, problem } => at_line(format!("`{key}`: {problem}")),
                TableProblem::Whole(problem) => at_line(problem),
                other => return other,
            };
            if is_target(&row.target, pools) { problem } else { with_hint(problem, line, may_be_header) }
        })
    };
    first_lines.iter().try_for_each(&mut take)?;
    end_of_sample?;
    while let Some(line) = lines.next()? {
        take(&line)?;
    }
    parser.finish()
}

/// The first lines, and the problem that ended them. Comments go to `comment`, so any number of them may come first.
fn read_sample(
    lines: &mut Lines<impl BufRead>,
    mut comment: impl FnMut(&Line<'_>),
) -> (Vec<Line<'static>>, Result<(), TableProblem>) {
    let (mut sample, mut has_quote) = (Vec::new(), false);
    while sample.len() < SAMPLE_LINES_MAX {
        match lines.next() {
            Ok(Some(line)) if line.is_blank() => {}
            // After a quote, a line that begins with `#` may be a part of a note.
            Ok(Some(line)) if line.is_comment() && !has_quote => comment(&line),
            Ok(Some(line)) => {
                has_quote |= line.text.contains('"');
                sample.push(line.into_owned());
            }
            Ok(None) => break,
            Err(problem) => return (sample, Err(problem)),
        }
    }
    (sample, Ok(()))
}

/// Adds the next step to the problem of a line that is probably not meant as a row.
fn with_hint(problem: TableProblem, line: &Line<'_>, may_be_header: bool) -> TableProblem {
    let TableProblem::Line { line: number, problem } = problem else { return problem };
    let statement = line.text.split('#').next().unwrap_or_default().trim();
    let problem = match statement.split([' ', '\t', ';']).next().unwrap_or_default() {
        "map" if statement.contains('$') => {
            "`map … {` begins a block of nginx; keep only the lines between its braces".to_owned()
        }
        "}" => "`}` ends a block of nginx; keep only the lines between its braces".to_owned(),
        word @ ("hostnames" | "volatile") if statement.ends_with(';') => {
            format!("`{word}` is a setting of nginx; remove the line, and write a row for each key")
        }
        "include" if statement.ends_with(';') => {
            "`include` is a directive of nginx; copy the rows of that file into this one".to_owned()
        }
        _ if may_be_header => format!(
            "{problem}; if this line is a header, name the column of pools `pool`; if it is a title, begin it with `# `"
        ),
        _ if line.text.starts_with("sep=") => "`sep=` begins a further export; remove the line".to_owned(),
        _ if line.number == number && has_column_names(statement) => {
            format!(
                "{problem}; if this line is the header of a further export, give all exports the same header; \
                 begin a title above it with `# `"
            )
        }
        _ => problem,
    };
    TableProblem::Line { line: number, problem }
}

/// Whether a line has a word like `tenant` or `pool`.
fn has_column_names(line: &str) -> bool {
    let mut words = line.split(SEPARATORS).map(|word| word.trim_matches('"'));
    words.any(|word| is_key_name(word) || word.eq_ignore_ascii_case("pool"))
}

#[cfg(test)]
mod tests {
    use super::lines::LINE_BYTES_MAX;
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
