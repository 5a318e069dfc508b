//! The fields of a row with separators, and their quotes.
//!
//! The `csv` crate reads a misplaced quote as text and reports nothing, which gives wrong keys. `benches/tables.md` has
//! the comparison.

use std::borrow::Cow;

use crate::shown;

/// The key and the target of a row.
pub(super) type Pair<'r> = (Cow<'r, str>, Cow<'r, str>);

/// The problem of a row that ends inside quotes. The row may continue on the next line.
pub(super) const UNCLOSED: &str =
    "a quote is not closed on its line; only a further column below a header can have line breaks";

/// Spreadsheets write a separator for each empty column, and nginx ends a row with `;`.
const ROW_ENDS: [char; 4] = [',', ';', '\t', ' '];

/// All fields of a row. With tabs as with commas, two separators in a row have an empty field between them.
pub(super) fn fields(row: &str, separator: char) -> Result<Vec<Cow<'_, str>>, String> {
    let (mut fields, mut rest) = (Vec::new(), Some(row));
    while let Some(text) = rest {
        let (next, after) = field(text, separator)?;
        fields.push(next);
        rest = after;
    }
    Ok(fields)
}

/// The key and the target of a row with two columns. Several tabs between them only align the second one.
pub(super) fn pair(line: &str, separator: char) -> Result<Pair<'_>, String> {
    let row = line.trim_end_matches(ROW_ENDS);
    let is_typed = matches!(separator, ' ' | '\t');
    if is_typed && let Some((key, rest)) = nginx_quoted_key(line) {
        return named((key.into(), target(rest, ' ', row)?), row);
    }
    let (key, rest) = field(row, separator).or_else(|problem| match separator {
        '\t' => field(row, ' ').ok().filter(|_| !row.contains('\t')).ok_or(problem),
        _ => Err(problem),
    })?;
    // People type tabs in one line and spaces in the next.
    if separator == '\t' && rest.is_none_or(|rest| rest.trim_start().starts_with('#')) {
        return pair(line, ' ');
    }
    named((key, target(rest.unwrap_or_default(), separator, row)?), row)
}

/// Checks that a row has a key and a target.
pub(super) fn named<'r>(fields: Pair<'r>, row: &str) -> Result<Pair<'r>, String> {
    if fields.0.is_empty() {
        return Err(format!("`{}` has no key", shown(row.as_bytes())));
    }
    if fields.1.is_empty() {
        let row = shown(row.as_bytes());
        return Err(format!("`{row}` names no pool; a row has a key and a pool, as in `shop-812,pod-2`"));
    }
    Ok(fields)
}

/// Number of fields without the empty ones at the end.
pub(super) fn filled_width(fields: &[Cow<'_, str>]) -> usize {
    fields.iter().rposition(|field| !field.is_empty()).map_or(0, |last| last + 1)
}

/// The key and the rest of a line like `'acme' north;`. Without the `;`, the quotes may belong to the key.
fn nginx_quoted_key(line: &str) -> Option<(&str, &str)> {
    let (key, rest) = line.strip_prefix('\'')?.split_once('\'')?;
    let statement = rest.split_once('#').map_or(rest, |(statement, _)| statement);
    (rest.starts_with([' ', '\t']) && statement.trim_end().ends_with(';'))
        .then(|| (key, rest.trim_end_matches(ROW_ENDS)))
}

/// The target in the `rest` of a row after its key.
fn target<'r>(rest: &'r str, separator: char, row: &str) -> Result<Cow<'r, str>, String> {
    let rest = without_comment(rest.trim_start(), separator);
    if matches!(separator, ' ' | '\t')
        && let Some(quoted) = rest.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''))
    {
        return Ok(quoted.into());
    }
    if separator == ' ' && !rest.starts_with('"') {
        return Ok(rest.into());
    }
    match field(rest, separator)? {
        (target, None) => Ok(target),
        (_, Some(_)) => Err(format!(
            "`{}` has more than two columns; a first line with `pool` above the column of pools is needed",
            shown(row.as_bytes())
        )),
    }
}

/// A target without the comment after it.
fn without_comment(target: &str, separator: char) -> &str {
    if !target.bytes().any(|byte| byte == b'#') {
        return target;
    }
    let start = target.strip_prefix('"').map_or(Some(0), |quoted| Some(closing_quote(quoted)? + 2));
    let Some(start) = start else { return target };
    let begins_comment = |at: &usize| {
        let (before, after) = (&target[..*at], &target[at + 1..]);
        if separator != ' ' && before.trim_end_matches(' ').ends_with(separator) {
            return true;
        }
        // The key in an alias like `=Shop #1` may have a `#`.
        if !target.starts_with('=') {
            return before.ends_with([' ', '\t', ';']);
        }
        separator == ' ' && before.ends_with([' ', '\t']) && (after.is_empty() || after.starts_with(' '))
    };
    let comment = target[start..].match_indices('#').map(|(at, _)| start + at).find(begins_comment);
    comment.map_or(target, |at| target[..at].trim_end_matches(ROW_ENDS))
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
    let end = closing_quote(quoted).ok_or(UNCLOSED)?;
    let (field, rest) = (&quoted[..end], quoted[end + 1..].trim_start_matches(is_padding));
    let field = if field.contains('"') { field.replace("\"\"", "\"").into() } else { Cow::Borrowed(field) };
    match rest.strip_prefix(is_separator) {
        Some(rest) => Ok((field, Some(rest))),
        None if rest.is_empty() => Ok((field, None)),
        None if separator == ' ' => Ok((field, Some(rest))),
        None => Err(format!(
            "text follows the quote after `{}`; inside quotes, write a quote as `\"\"`",
            shown(field.as_bytes())
        )),
    }
}

/// The position of the first quote that is not doubled.
pub(super) fn closing_quote(quoted: &str) -> Option<usize> {
    let mut end = 0;
    loop {
        end += quoted[end..].find('"')?;
        if !quoted[end + 1..].starts_with('"') {
            return Some(end);
        }
        end += 2;
    }
}
