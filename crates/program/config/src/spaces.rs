//! Finds no-break spaces and invisible spaces, which texts copied from web pages and chats often contain. They look
//! like ordinary spaces, but YAML treats them as letters.

use crate::problem::{Mark, Problem, Report};

/// Reports the first unusual space in a file that has errors, because that space may be their invisible cause.
pub(crate) fn warn_of_unusual_space(text: &str, report: &Report) {
    let found = text.lines().enumerate().find_map(|(line, text)| {
        let (column, c) = first_unusual_space(text)?;
        Some((Mark { line: line + 1, column: column + 1 }, c))
    });
    let Some((at, c)) = found else { return };
    report.add(
        Problem::warning(at, "", format!("{} (U+{:04X}) stands here", name(c), u32::from(c)))
            .accepted("ordinary spaces")
            .consequence("it looks like a space, and YAML takes it for a letter: `name:` and a value may become one word")
            .remedy("delete it and type a space; there may be more where text was copied from a page"),
    );
}

/// The first unusual space outside quotes and comments, with its column, which is counted from 0.
fn first_unusual_space(line: &str) -> Option<(usize, char)> {
    let (mut quote, mut previous) = (None, ' ');
    for (column, c) in line.chars().enumerate() {
        match (quote, c) {
            (None, '#') if previous == ' ' => return None,
            (None, '"' | '\'') => quote = Some(c),
            (Some(open), c) if open == c => quote = None,
            (None, c) if is_unusual(c) => return Some((column, c)),
            _ => {}
        }
        previous = c;
    }
    None
}

fn is_unusual(c: char) -> bool {
    matches!(c, '\u{200b}' | '\u{2060}' | '\u{feff}') || (c.is_whitespace() && !c.is_ascii())
}

fn name(c: char) -> &'static str {
    match c {
        '\u{a0}' | '\u{202f}' | '\u{2007}' => "a no-break space",
        '\u{200b}' | '\u{2060}' | '\u{feff}' => "an invisible character",
        _ => "an unusual space",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_ascii_space_is_found_only_outside_quotes_and_comments() {
        assert_eq!(first_unusual_space("name:\u{a0}shop"), Some((5, '\u{a0}')));
        assert_eq!(first_unusual_space("\u{3000}name: shop"), Some((0, '\u{3000}')));
        for fine in
            ["name: shop", "name: \"a\u{a0}b\"", "name: 'a\u{a0}b' # c\u{a0}d", "# a\u{a0}b", "\tname: shop"]
        {
            assert_eq!(first_unusual_space(fine), None, "{fine}");
        }
    }
}
