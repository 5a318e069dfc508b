//! Commands that are typed by hand: one line of words, with quotes as in `redis-cli`.

/// The words of a line. `None` if a quote is not closed, or a word continues after its closing quote.
pub(crate) fn words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let plain = rest.iter().take_while(|byte| !byte.is_ascii_whitespace() && !b"\"'".contains(byte));
        let mut word: Vec<u8> = plain.copied().collect();
        rest = &rest[word.len()..];
        if let [quote @ (b'"' | b'\''), inside @ ..] = rest {
            rest = push_quoted(&mut word, *quote, inside)?;
            if rest.first().is_some_and(|byte| !byte.is_ascii_whitespace()) {
                return None;
            }
        }
        words.push(word);
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

/// Appends the text up to the closing quote. Returns what follows the quote.
fn push_quoted<'a>(word: &mut Vec<u8>, quote: u8, mut text: &'a [u8]) -> Option<&'a [u8]> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16).map(|value| value as u8);
    loop {
        let (byte, rest) = match (quote, text) {
            (_, [first, rest @ ..]) if *first == quote => return Some(rest),
            (b'"', [b'\\', b'x', high, low, rest @ ..]) if hex(high).and(hex(low)).is_some() => {
                (hex(high)? << 4 | hex(low)?, rest)
            }
            (b'"', [b'\\', letter, rest @ ..]) => (unescaped(*letter), rest),
            (b'\'', [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (_, [byte, rest @ ..]) => (*byte, rest),
            (_, []) => return None,
        };
        word.push(byte);
        text = rest;
    }
}

fn unescaped(letter: u8) -> u8 {
    match letter {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_escapes_are_resolved() {
        let line = br#"  set a"b c" 'it\'s\n' "\x41\n\"" '' "#;
        let expected: [&[u8]; 5] = [b"set", b"ab c", br"it's\n", b"A\n\"", b""];
        assert_eq!(words(line).unwrap(), expected);
    }

    #[test]
    fn unbalanced_quotes_are_refused() {
        for line in [r#"get "a"#, "get 'a", r#"get "a"b"#, r#"get "a\""#] {
            assert_eq!(words(line.as_bytes()), None, "{line}");
        }
    }
}
