//! What is read without an error, but probably not as its writer meant it. `ringway check` and the log warn of it.

use std::collections::BTreeSet;
use std::ops::Range;

use super::drawn::Drawing;
use super::header::{Header, SUBJECT_NAMES, is_column_name, is_index_name, is_key_name, is_target};
use super::layout::{Layout, Sample, Syntax, are_consecutive};
use super::lines::Line;
use super::parser::Row;
use crate::shown;

/// Names of columns with shards, or with the bounds of ranges.
const SHARD_NAMES: [&str; 8] = ["bucket", "first", "from", "partition", "range", "shard", "slot", "start"];
/// Words in the names of columns with the first keys of ranges.
const BOUND_WORDS: [&str; 11] =
    ["begin", "bound", "boundary", "first", "from", "low", "lower", "min", "split", "start", "starting"];
/// Further names of columns that can well have the keys, alone or after a word like `tenant`.
const ID_WORDS: [&str; 13] = [
    "apikey",
    "email",
    "fqdn",
    "guid",
    "handle",
    "identifier",
    "ip",
    "organization",
    "project",
    "ref",
    "url",
    "uuid",
    "workspace",
];
const LIKE_HEADER: &str = "looks like a header";
const NAME_THE_KEYS: &str =
    "make the column of keys the first one and name it `key`, or remove the other columns";

/// A line that may not mean what it is read as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Doubt {
    /// Counted from 1.
    pub line: usize,
    /// How the line is read.
    pub cause: String,
    /// The next step.
    pub remedy: &'static str,
    /// Whether the doubt is that the keys are numbers, which is usual for shards and ranges.
    pub is_about_numbers: bool,
    /// What a text with only the rows that were read may lack.
    pub risk: RewriteRisk,
}

/// What [`super::write_rows`] may lose of a text with a doubt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RewriteRisk {
    /// Text that no reader uses, whatever its pools are.
    UnusedText,
    /// The header, which is this row for a reader with other pools.
    Header(String, String),
    /// The column from which a reader with other pools takes the pools.
    PoolColumn,
    /// Rows that are skipped, or that are read under a wrong header.
    Rows,
}

impl Doubt {
    /// A doubt that is not about numbers, and does not depend on the pools.
    #[must_use]
    pub fn new(line: usize, cause: String, remedy: &'static str) -> Self {
        Self { line, cause, remedy, is_about_numbers: false, risk: RewriteRisk::UnusedText }
    }
}

/// The cause and the remedy if a key looks like the trace of another format or of a spreadsheet.
#[must_use]
pub fn doubt_of_key(key: &str, pools: &BTreeSet<String>) -> Option<(&'static str, &'static str)> {
    let is_wrapped = |mark: &str| key.starts_with(mark) && key.ends_with(mark);
    let is_quoted = ["'", "\"", "`", "**"].into_iter().any(is_wrapped)
        || key.starts_with(['“', '„', '‘', '«', '\''])
        || ["=\"", "b'", "('", "['", "[\""].iter().any(|start| key.starts_with(start));
    Some(match key {
        "default" => {
            ("is an ordinary key, and no default as in nginx", "for all other keys, write `unlisted: POOL`")
        }
        "NULL" | "\\N" | "NA" | "NaN" | "(null)" | "<null>" => {
            ("is how an export writes a missing value", "give the row its key, or remove the row")
        }
        _ if key.starts_with(['~', '.', '^'])
            || key.starts_with('*') && !is_quoted
            || key.ends_with('*') && !is_quoted =>
        {
            ("is compared as it is, and is no pattern", "write a row for each key, or use `unlisted`")
        }
        _ if key.chars().any(is_invisible) || key.starts_with("ï»¿") => {
            ("has an invisible character, such as a byte order mark", "type the key again")
        }
        _ if is_encoded_twice(key) => {
            ("looks like UTF-8 that was read as Latin-1", "open the export as UTF-8")
        }
        _ if key.trim() != key => ("begins or ends with a space", "remove the space"),
        _ if is_quoted => ("has quotes or markup as a part of it", "remove them; only `\"` quotes a field"),
        _ if has_escape(key) => {
            ("has an escape or a link of another format as a part of it", "write the key as requests have it")
        }
        _ if ["…", "...", " +"].iter().any(|mark| key.ends_with(mark)) => {
            ("ends like a text that a program has shortened or wrapped", "export the table as CSV")
        }
        _ if key.ends_with([':', '=', ',', ';', '|']) => {
            ("has punctuation as a part of it", "write each row as `KEY,POOL`")
        }
        _ if has_pool_field(key, pools) => {
            ("has the name of a pool as a part of it", "use one separator in all rows, as in `KEY,POOL`")
        }
        _ if key.contains(" # ") || has_word_comment(key) => {
            ("has a comment as a part of it", "put the comment on a line of its own")
        }
        _ if is_formatted_number(key) => {
            ("looks like a number that a program has reformatted", "export the column as text")
        }
        _ if key.starts_with("//") || key.starts_with("-- ") => {
            ("is a key, and no comment", "begin a comment with `# `")
        }
        _ if has_mark(key) => {
            ("has an arrow, a bullet or punctuation as a part of it", "write each row as `KEY,POOL`")
        }
        _ => return None,
    })
}

/// Whether a key seems to be a whole row, like `acme,north` or `acme north # moved`.
pub(super) fn has_pool_field(key: &str, pools: &BTreeSet<String>) -> bool {
    let statement = key.split_once(['#', ';']).map(|(statement, _)| statement);
    let last_word = statement.and_then(|statement| statement.split_whitespace().skip(1).last());
    let fields = key.split(['\t', ',', ';', '|']).skip(1);
    fields.chain(last_word).any(|field| pools.contains(field.trim()))
}

/// A comment like `#general,north` may be the row of a key that begins with `#`.
pub(super) fn of_comment(line: &Line<'_>, pools: &BTreeSet<String>) -> Option<Doubt> {
    let text = line.text.trim();
    let rest = text.strip_prefix('#').filter(|rest| !rest.starts_with([' ', '\t']))?;
    let is_pool =
        |field: &str| is_target(field.trim_matches([' ', '"', ';']), pools) && !field.starts_with("==");
    let begins_with_pool = |text: &str| text.split_whitespace().next().is_some_and(is_pool);
    let is_row = rest
        .split(['\t', ',', ';', '|'])
        .skip(1)
        .any(|field| is_pool(field.split(" #").next().unwrap_or(field)))
        || rest.split("  ").skip(1).any(is_pool)
        || rest
            .split_once(' ')
            .is_some_and(|(key, target)| key.contains(|c| c != '#') && begins_with_pool(target));
    let remedy = "put a key that begins with `#` in double quotes; in a comment, write a space after the `#`";
    is_row.then(|| {
        Doubt::new(line.number, format!("`{}` is read as a comment", shown(text.as_bytes())), remedy)
    })
}

/// The doubt about the fields of a row, or about a key at the end of a file that may be cut off.
pub(super) fn of_row(
    row: &Row<'_>,
    line: &Line<'_>,
    layout: &Layout,
    pools: &BTreeSet<String>,
) -> Option<Doubt> {
    if let Some(fault) = fault_of_fields(row, layout, pools) {
        let [key, target] = [&row.key, &row.target].map(|field| shown(field.as_bytes()));
        let cause = format!("the row {fault}, and is read as `{key}` with `{target}`");
        let remedy = "give each row a line with the columns of the header, put a cell with a separator in double \
                      quotes, and begin a title with `# `";
        // The line that is read as the header may be a title.
        let has_wrong_header = fault == LIKE_HEADER
            && layout.trial.hits == 0
            && layout.header.as_ref().is_some_and(|it| it.target == 0);
        let risk = if has_wrong_header { RewriteRisk::Rows } else { RewriteRisk::UnusedText };
        return Some(Doubt { risk, ..Doubt::new(row.line, cause, remedy) });
    }
    let is_key_last = layout.header.as_ref().is_some_and(|header| header.key + 1 == header.names.len());
    (is_key_last && !line.has_end && line.text.ends_with(&*row.key)).then(|| {
        let cause =
            format!("the last line has no end, so its key `{}` may be cut off", shown(row.key.as_bytes()));
        Doubt::new(row.line, cause, "end the file with a line break")
    })
}

/// In columns that spaces align, an empty cell or a cell with a space shifts the later fields.
pub(super) fn of_alignment(line: &Line<'_>, layout: &Layout, sample: Sample<'_>) -> Option<Doubt> {
    fn spans(text: &str) -> Vec<Range<usize>> {
        let words = text
            .split([' ', '\t'])
            .scan(0, |at, word| Some(std::mem::replace(at, *at + word.chars().count() + 1)..*at - 1));
        words.filter(|span| !span.is_empty()).collect()
    }
    let has_words = matches!(layout.syntax, Syntax::Columns(_)) && layout.separator() == Some(' ');
    let header = layout.header.as_ref().filter(|_| has_words)?;
    let header_text = &sample.lines.iter().find(|it| it.number == header.line)?.text;
    let (names, words) = (spans(header_text), spans(&line.text));
    let is_aligned = words.windows(2).any(|it| {
        it[1].start > it[0].end + 1
            && (names.binary_search_by_key(&it[1].start, |name| name.start).is_ok()
                || names.binary_search_by_key(&it[1].end, |name| name.end).is_ok())
    });
    let has_tabs = line.text.contains('\t');
    let is_plain = !has_tabs && !line.text.split(' ').any(|word| word.starts_with(['"', '\'']));
    // A key after the pool may go on after a space.
    let may_go_on = header.key > header.target
        && matches!(words.get(header.key..), Some([key, next, ..]) if next.start == key.end + 1);
    let last_used = header.key.max(header.target);
    let used = || words.iter().zip(&names).take(last_used + 1 + usize::from(may_go_on));
    let is_shifted =
        is_aligned && is_plain && used().any(|(word, name)| word.end <= name.start || name.end <= word.start);
    // A missing cell may be in any gap, unless the fields have exactly the edges of their names.
    let is_note_next =
        header.ends_with_notes() && (header.key, header.target, header.names.len()) == (0, 1, 3);
    let has_gap =
        words.windows(2).take(last_used).any(|it| it[1].start > it[0].end + 1) || words.first()?.start > 0;
    let gap = |spans: &[Range<usize>], at: usize| {
        Some(spans.get(at)?.start - spans[..at].last().map_or(0, |it| it.end))
    };
    let lacks_only_note = header.ends_with_notes()
        && words.len() + 1 == names.len()
        && (0..words.len()).all(|at| gap(&words, at) == gap(&names, at));
    let may_lack_cell = has_gap
        && !lacks_only_note
        && !is_note_next
        && (has_tabs || used().any(|(word, name)| word.start != name.start && word.end != name.end))
        && layout.cells(&line.text).is_some_and(|cells| cells.len() < header.names.len());
    let has_empty_cell = (line.text.split('\t').zip(header_text.split('\t')).take(last_used + 1))
        .any(|(cell, name)| cell.trim().is_empty() && !name.trim().is_empty());
    let has_split_cell = has_tabs
        && (line.text.split('\t').filter(|cell| !cell.is_empty()))
            .zip(header_text.split('\t').filter(|name| !name.is_empty()))
            .take(last_used + 1)
            .any(|(cell, name)| {
                (spans(name).len() == 1 || name.starts_with(&header.names[last_used]))
                    && spans(cell).len() > 1
                    && !cell.starts_with('"')
            });
    (is_shifted || may_lack_cell || has_empty_cell || has_split_cell).then(|| misaligned(line))
}

/// In columns that several tabs align, only the tab stops show an empty cell.
pub(super) fn of_tab_stops(line: &Line<'_>, layout: &Layout, sample: Sample<'_>) -> Option<Doubt> {
    fn starts(text: &str, width: usize) -> Vec<usize> {
        let cells = text.split('\t').scan(0, |at, cell| {
            Some((std::mem::replace(at, ((*at + cell.chars().count()) / width + 1) * width), cell))
        });
        cells.filter(|(_, cell)| !cell.trim().is_empty()).map(|(start, _)| start).collect()
    }
    let header = layout.header.as_ref().filter(|_| line.text.contains("\t\t"))?;
    let names = &sample.lines.iter().find(|it| it.number == header.line)?.text;
    let last_used = header.key.max(header.target);
    let filled = |text: &str| {
        Vec::from_iter((0..).zip(text.split('\t')).filter(|it| !it.1.trim().is_empty()).map(|it| it.0))
    };
    let (name_tabs, cell_tabs): (Vec<usize>, _) = (filled(names), filled(&line.text));
    let is_aligned = names.contains("\t\t") || cell_tabs.last() > name_tabs.last();
    if !is_aligned || cell_tabs.len() >= name_tabs.len() || *cell_tabs.get(last_used)? == last_used {
        return None;
    }
    // The column of the last used cell, by each usual width of a tab that puts it under a name.
    let columns = [2, 4, 8]
        .into_iter()
        .filter_map(|width| starts(names, width).binary_search(&starts(&line.text, width)[last_used]).ok());
    // Many rows have no note, and a note is rarely the name of a pool.
    let is_note_next =
        header.ends_with_notes() && header.key < header.target && header.target + 2 == header.names.len();
    let column = if is_note_next { Some(columns.min()?) } else { columns.max() };
    column
        .map_or(cell_tabs[last_used] > name_tabs[last_used], |column| column > last_used)
        .then(|| misaligned(line))
}

fn misaligned(line: &Line<'_>) -> Doubt {
    let cause = "the fields of the row do not stand under the names by which they are read".to_owned();
    Doubt::new(line.number, cause, "separate the columns by commas or single tabs")
}

/// How the fields of a row differ from those that the header announces.
fn fault_of_fields(row: &Row<'_>, layout: &Layout, pools: &BTreeSet<String>) -> Option<&'static str> {
    let (has_more, has_fewer) = match &layout.syntax {
        Syntax::Columns(columns) => {
            (columns.has_doubtful_surplus(&row.text, pools), columns.has_doubtful_gap(&row.text, pools))
        }
        // The last column has no right edge, and two spaces separate columns.
        Syntax::Drawn(Drawing::Positions(_)) => (
            layout.cells(&row.text).is_some_and(|cells| cells.last().is_some_and(|it| it.contains("  "))),
            false,
        ),
        _ => (false, false),
    };
    let is_header = || {
        let names: Vec<String> = layout.cells(&row.text).into_iter().flatten().map(String::from).collect();
        names.iter().any(|name| is_key_name(name)) && !Header::readings(row.line, &names, pools).is_empty()
    };
    match (has_more, has_fewer) {
        (true, _) => Some("has more fields than the header"),
        (_, true) => Some("has fewer fields than the header"),
        _ => (!is_target(&row.target, pools) && is_header()).then_some(LIKE_HEADER),
    }
}

/// The doubts about titles and about the column of keys.
pub(super) fn of_layout(layout: &Layout, sample: Sample<'_>) -> Vec<Doubt> {
    let Some(header) = &layout.header else {
        return of_first_row(layout, sample).into_iter().chain(of_line_numbers(layout, sample)).collect();
    };
    let may_be_row = |line: &&Line<'_>| {
        let cells = layout.cells(line.text.trim()).unwrap_or_default();
        let count = cells.iter().filter(|cell| !cell.is_empty()).count();
        (count == header.names.len() || sample.may_begin_spaced_table(line))
            && !line.is_rule()
            && !line.is_comment()
    };
    let titles = sample.lines.iter().take_while(|line| line.number < header.line).filter(may_be_row);
    let titles = titles.map(|line| {
        let cause = format!("`{}` is skipped as a title", shown(line.text.trim().as_bytes()));
        let remedy = "move a row below the header; begin a title with `# `";
        Doubt { risk: RewriteRisk::Rows, ..Doubt::new(line.number, cause, remedy) }
    });
    titles
        .chain(of_short_header(header, sample))
        .chain(of_spaced_names(layout, header, sample))
        .chain(of_key_column(layout, header, sample))
        .chain(of_line_numbers(layout, sample))
        .collect()
}

/// `tenant,db` may be a header, although `db` is a pool.
fn of_first_row(layout: &Layout, sample: Sample<'_>) -> Option<Doubt> {
    let line = sample.lines.iter().find(|line| !line.is_rule() && !line.is_comment())?;
    let names: Vec<String> = layout.cells(line.text.trim())?.into_iter().map(String::from).collect();
    Header::is_likely(&names).then(|| {
        let cause =
            format!("`{}` is read as a row, because it names a pool", shown(line.text.trim().as_bytes()));
        Doubt::new(line.number, cause, "begin the file with a header whose column of pools is named `pool`")
    })
}

/// `acme,pod` may be a row with a wrong pool.
fn of_short_header(header: &Header, sample: Sample<'_>) -> Option<Doubt> {
    let [key, target] = header.names.split(|name| name.starts_with('#')).next()? else { return None };
    let may_be_pool = !target.to_ascii_lowercase().contains("pool") && !target.contains(['_', ' ']);
    let is_row = header.target == 1 && !is_column_name(key) && may_be_pool && !sample.pools.is_empty();
    is_row.then(|| {
        let cause = format!(
            "the line of `{}` is read as a header, because `{target}` is no pool",
            shown(key.as_bytes())
        );
        let remedy = "in a row, correct the pool; in a header, name the column `pool`";
        Doubt {
            risk: RewriteRisk::Header(key.clone(), target.clone()),
            ..Doubt::new(header.line, cause, remedy)
        }
    })
}

/// Two spaces set the columns of `Hotel Name   Pool` apart, but the reader splits at each space.
fn of_spaced_names(layout: &Layout, header: &Header, sample: Sample<'_>) -> Option<Doubt> {
    fn columns(text: &str) -> Vec<&str> {
        text.split("  ").map(str::trim).filter(|column| !column.is_empty()).collect()
    }
    let mut lines =
        sample.lines.iter().filter(|line| line.number >= header.line && layout.separator() == Some(' '));
    let names = columns(&lines.next()?.text);
    let target = names.iter().position(|name| *name == header.names[header.target])?;
    let spaced = names[..target].iter().find(|name| name.contains(' '))?;
    lines.any(|line| columns(&line.text).len() == names.len()).then(|| {
        let cause = format!("`{}` is read as several columns", shown(spaced.as_bytes()));
        Doubt::new(header.line, cause, "separate the columns by commas or tabs")
    })
}

fn of_key_column(layout: &Layout, header: &Header, sample: Sample<'_>) -> Option<Doubt> {
    let name = |at: usize| shown(header.names[at].as_bytes());
    let is_repeated =
        |at: usize| header.further_columns().any(|other| header.names[other] == header.names[at]);
    if is_repeated(header.key) && is_repeated(header.target) {
        let cause = format!("only one of the columns `{}` is read", name(header.key));
        return Some(Doubt::new(header.line, cause, "put all rows below each other"));
    }
    if let Some(first) = layout.first_row_number {
        // Ids also begin with 0 or 1, and a column of shards may be named `index`.
        let line = sample.lines.iter().find(|line| line.number == header.line)?;
        let is_named = line.text.trim_start_matches(|c: char| !c.is_alphanumeric()).starts_with("index");
        let cause = format!(
            "the first column is skipped as row numbers, and the keys are read from `{}`",
            name(header.key)
        );
        if first == 1 || is_named || !names_keys(&header.names[header.key]) {
            return Some(Doubt::new(header.line, cause, NAME_THE_KEYS));
        }
    }
    let is_named =
        |at: &usize, names: &[&str]| names.contains(&header.names[*at].to_ascii_lowercase().as_str());
    let likely = likely_key_column(header);
    // pandas gives a column of keys such a name, too, if the keys were once the index.
    let further_index = || {
        let is_column =
            |at: &usize| *at < header.target || (*at > header.target && !header.names[*at].is_empty());
        (header.key + 1..header.names.len())
            .find(is_column)
            .filter(|at| is_index_name(&header.names[header.key]) || is_named(at, &["index"]))
    };
    let names_shards = |at: usize| SHARD_NAMES.contains(&&*subject(&header.names[at]));
    let bounds =
        header.further_columns().find(|at| names_shards(header.key) && names_bounds(&header.names[*at]));
    let other = bounds.or(likely).or_else(|| header.further_columns().next()).or_else(further_index)?;
    let (keys, numbers) = (&layout.trial.keys, layout.trial.numbers());
    // Sorted or filtered row numbers look like any ids, so only the name of their column can tell.
    let is_number =
        |key: &String| key.trim_matches(['.', ':', '#', '(', ')', '[', ']']).parse::<f64>().is_ok();
    let has_only_notes = header.ends_with_notes() && other + 1 == header.names.len();
    let is_serial = numbers.as_ref().is_some_and(|numbers| numbers.len() > 1 && are_consecutive(numbers))
        || (keys.iter().any(is_number) && !names_keys(&header.names[header.key]) && !has_only_notes);
    let column = match header.key {
        _ if keys.is_empty() || is_named(&header.key, &["key"]) => return None,
        key if is_index_name(&header.names[key]) || is_named(&key, &["index"]) => {
            "a column without a name of its own".to_owned()
        }
        key if is_serial => format!("`{}`, which may have serial numbers", name(key)),
        key if keys.iter().all(|key| sample.pools.contains(key)) => {
            format!("`{}`, which has pools", name(key))
        }
        key if likely.is_some()
            && !is_key_name(&header.names[key])
            && (numbers.is_none() || !header.names[key].to_ascii_lowercase().ends_with("id"))
            || is_named(&other, &["key"])
            || (bounds.is_some() && !names_bounds(&header.names[key])) =>
        {
            format!("`{}`", name(key))
        }
        _ => return None,
    };
    let cause = format!("the keys are read from {column}, and not from `{}`", name(other));
    let has_shards =
        names_shards(header.key) && bounds.is_none() && !header.further_columns().any(names_shards);
    let is_about_numbers = numbers.is_some() && (has_only_notes || has_shards);
    Some(Doubt { is_about_numbers, ..Doubt::new(header.line, cause, NAME_THE_KEYS) })
}

/// A further column whose name suggests keys. A name like `account` does so only beside one like `region`.
fn likely_key_column(header: &Header) -> Option<usize> {
    let first = &header.names[header.key];
    let first_word = first.split(['_', '-', ' ']).next().unwrap_or(first);
    let last_word = first.rsplit(['_', '-', ' ']).next().unwrap_or(first);
    let is_one_of = |words: &[&str]| words.iter().any(|word| last_word.eq_ignore_ascii_case(word));
    let is_plausible = is_column_name(first)
        || names_keys(first)
        || names_keys(last_word)
        || (is_one_of(&ID_WORDS) && names_keys(first_word))
        || names_bounds(first);
    let is_likelier = |at: &usize| {
        let (name, subject) = (&header.names[*at], subject(&header.names[*at]));
        // In `hotel,pool,company` and `email,pool,user_id`, the last column describes the row.
        let is_remark = (header.key..*at).contains(&header.target)
            && (name.eq_ignore_ascii_case(&subject) || is_one_of(&ID_WORDS));
        !is_plausible && names_keys(name) && !SHARD_NAMES.contains(&&*subject) && !is_remark
    };
    let has_times = is_one_of(&["at", "created", "date", "on", "since", "time", "timestamp"]);
    (header.further_columns().find(|at| is_key_name(&header.names[*at])))
        .or_else(|| header.further_columns().find(is_likelier))
        .or_else(|| {
            header
                .further_columns()
                .find(|at| has_times && !is_plausible && is_column_name(&header.names[*at]))
        })
}

/// Whether a column's name is like `range_start`, `minKey` or `key`.
fn names_bounds(column: &str) -> bool {
    let is_one_word = |a: &u8, b: &u8| {
        a.is_ascii_alphabetic()
            && b.is_ascii_alphabetic()
            && (a.is_ascii_uppercase() || b.is_ascii_lowercase())
    };
    let is_bound = |word: &[u8]| BOUND_WORDS.iter().any(|bound| word.eq_ignore_ascii_case(bound.as_bytes()));
    column.eq_ignore_ascii_case("key") || column.as_bytes().chunk_by(is_one_word).any(is_bound)
}

/// A column's name in lower case, without separators and without an end like `id`.
fn subject(column: &str) -> String {
    let name = column.to_ascii_lowercase().replace(['_', '-', ' '], "");
    let stems =
        ["code", "uuid", "id", "key", "name", "no", "nr", "number", "slug"].map(|end| name.strip_suffix(end));
    stems.into_iter().flatten().next().unwrap_or(&name).to_owned()
}

/// Whether a column's name is like `shop`, `UserId` or `tenant_name`. A mere `name` usually describes the row of an id.
fn names_keys(column: &str) -> bool {
    let subject = subject(column);
    is_key_name(column) || is_key_name(&subject) || SUBJECT_NAMES.contains(&&*subject)
}

/// `grep -n` and `awk` put the number of each line before its key.
fn of_line_numbers(layout: &Layout, sample: Sample<'_>) -> Option<Doubt> {
    let number =
        |key: &String| key.split_once([':', ' ', '\t'])?.0.trim_end_matches(['.', ')']).parse::<u64>().ok();
    let numbers: Vec<u64> = layout.trial.keys.iter().map(number).collect::<Option<_>>()?;
    let cause = format!(
        "`{}` and the next keys seem to begin with line numbers",
        shown(layout.trial.keys.first()?.as_bytes())
    );
    let doubt = Doubt::new(sample.lines.first()?.number, cause, "write the file without line numbers");
    (numbers.len() > 1 && numbers.is_sorted_by(|a, b| a < b)).then_some(doubt)
}

/// The doubt about the choice of the column of pools, if this row gives cause for one.
pub(super) fn of_pool_column(row: &Row<'_>, layout: &Layout, pools: &BTreeSet<String>) -> Option<Doubt> {
    let header = layout.header.as_ref()?;
    let is_pool = |at: usize| header.names[at].eq_ignore_ascii_case("pool");
    let rivals = || header.further_columns().filter(|at| !is_pool(header.target) || is_pool(*at));
    let rival = rivals().next().and_then(|_| layout.cells(&row.text)).and_then(|cells| {
        let has_other_pool = |at: &usize| {
            cells
                .get(*at)
                .is_some_and(|cell| pools.contains(&**cell) && Some(cell) != cells.get(header.target))
        };
        rivals().find(has_other_pool)
    });
    let other = rival.map(|at| &header.names[at]).or(layout.passed_over.as_ref())?;
    let [chosen, other] = [&header.names[header.target], other].map(|name| shown(name.as_bytes()));
    let cause = format!("the pools are read from the column `{chosen}`, and not from `{other}`");
    let remedy = "give the name `pool` to the right column, and to no other";
    let risk = if layout.passed_over.is_some() { RewriteRisk::PoolColumn } else { RewriteRisk::UnusedText };
    Some(Doubt { risk, ..Doubt::new(header.line, cause, remedy) })
}

/// Whether a key begins or ends with a mark of a list, as in `• acme`, `acme->` or `acme -`.
fn has_mark(key: &str) -> bool {
    // Word's bullets are private characters. Emoji are usual in names.
    let is_symbol = |c| {
        "·–—•‣⁃・⮕".contains(c) || matches!(c, '←'..='⋿' | '─'..='◿' | '➔'..='⬑' | '\u{f000}'..='\u{f0ff}')
    };
    let key = key.trim_end_matches('\u{fe0f}');
    let outer_words = [key.split_once(' ').map(|it| it.0), key.rsplit_once(' ').map(|it| it.1)];
    key.trim_matches(is_symbol) != key
        || ["->", "=>"].iter().any(|arrow| key.ends_with(arrow))
        || outer_words.into_iter().flatten().any(|word| word.chars().all(|c| "-+<>=~»›".contains(c)))
}

/// `Store #12` is a usual name, and `acme #big` is not.
fn has_word_comment(key: &str) -> bool {
    key.split(" #").skip(1).any(|rest| rest.starts_with(char::is_alphabetic))
}

/// A single backslash before a letter is usual in a key, as in `CORP\nora`. Codes like `\303` and `\u00e9` are not.
fn has_escape(key: &str) -> bool {
    let is_code = |rest: &str| match rest.as_bytes() {
        [b'0' | b'2' | b'3', b'0'..=b'7', b'0'..=b'7', next @ ..] => {
            !next.first().is_some_and(u8::is_ascii_digit)
        }
        [b'x', digits @ ..] => digits.get(..2).is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit)),
        [b'u', digits @ ..] => digits.get(..4).is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit)),
        [b'U', b'0', b'0', b'0', ..] => true,
        _ => false,
    };
    key.starts_with('\\')
        || key.contains("](")
        || key.split('\\').skip(1).any(|rest| {
            matches!(rest, "n" | "r" | "t") || is_code(rest) || !rest.starts_with(char::is_alphanumeric)
        })
}

fn is_invisible(c: char) -> bool {
    c.is_control()
        || (c.is_whitespace() && c != ' ')
        || matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}')
        || matches!(c, '\u{feff}' | char::REPLACEMENT_CHARACTER)
}

/// Whether a key is like `1.23E+11`, `1e+05`, `1001.0` or `1,001`.
fn is_formatted_number(key: &str) -> bool {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if let Some((mantissa, exponent)) = key.split_once("E+").or_else(|| key.split_once("e+")) {
        return is_digits(exponent) && mantissa.split(['.', ',']).all(is_digits);
    }
    let Some((whole, rest)) = key.split_once(['.', ',']).filter(|(whole, _)| is_digits(whole)) else {
        return false;
    };
    let has_groups =
        key[whole.len()..].starts_with(',') && rest.split(',').all(|it| it.len() == 3 && is_digits(it));
    let has_exponent =
        rest.split_once(['E', 'e']).is_some_and(|(fraction, power)| is_digits(fraction) && is_digits(power));
    (is_digits(rest) && rest.bytes().all(|digit| digit == b'0')) || has_groups || has_exponent
}

/// Whether the key is UTF-8 that was read as Latin-1 or Windows-1252, like `Ã©` for `é`.
fn is_encoded_twice(key: &str) -> bool {
    /// The characters of Windows-1252 from 0x80 on, with a space for each gap.
    const WINDOWS: &str = "€ ‚ƒ„…†‡ˆ‰Š‹Œ Ž  ‘’“”•–—˜™š›œ žŸ";
    if key.is_ascii() {
        return false;
    }
    let byte_of =
        |c: char| u8::try_from(c).ok().or_else(|| Some(WINDOWS.chars().zip(0x80..).find(|it| it.0 == c)?.1));
    let bytes: Vec<u8> = key.chars().map(|c| byte_of(c).unwrap_or(b'?')).collect();
    // Right keys like `CAFÉ®` and `VÝŠKA` are UTF-8 by chance, of rare letters.
    let is_usual = |c| {
        matches!(c, '\u{a0}'..='\u{21f}' | '\u{300}'..='\u{30c}' | '\u{386}'..='\u{45f}')
            || matches!(c, '\u{5d0}'..='\u{5ea}' | '\u{621}'..='\u{64a}' | '\u{900}'..)
    };
    // The second byte of `à` is a no-break space, which is trimmed.
    let is_trimmed = key.strip_suffix(['Â', 'Ã']).is_some_and(|rest| rest.ends_with(char::is_lowercase));
    is_trimmed || key.contains("â€") || bytes.utf8_chunks().any(|chunk| chunk.valid().contains(is_usual))
}
