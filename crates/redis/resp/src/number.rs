//! Integers as a server reads them.

/// Longest text of an integer: `-9223372036854775808`.
const DIGITS_MAX: usize = 20;

/// Reads a decimal integer. Like a server, it accepts no plus sign, no leading zero and no space.
#[inline]
#[must_use]
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let (is_negative, digits) = match text {
        [b'0'] => return Some(0),
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    if !matches!(digits.first(), Some(b'1'..=b'9')) {
        return None;
    }
    let value = digits.iter().try_fold(0_i64, |value, digit| {
        let digit = digit.is_ascii_digit().then(|| i64::from(digit - b'0'))?;
        value.checked_mul(10)?.checked_sub(digit)
    })?;
    if is_negative { Some(value) } else { value.checked_neg() }
}

/// A line that should be a number.
pub(crate) enum NumberLine {
    /// The number, and the position after its line.
    Complete(i64, usize),
    Incomplete,
    Invalid,
}

/// Reads a number and its line end at `start`.
#[inline(always)]
pub(crate) fn number_line(input: &[u8], start: usize) -> NumberLine {
    let rest = input.get(start..).unwrap_or_default();
    match *rest {
        [ones @ b'0'..=b'9', b'\r', b'\n', ..] => NumberLine::Complete(i64::from(ones - b'0'), start + 3),
        [tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => {
            NumberLine::Complete(i64::from((tens - b'0') * 10 + (ones - b'0')), start + 4)
        }
        [hundreds @ b'1'..=b'9', tens @ b'0'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => {
            let number =
                [hundreds, tens, ones].iter().fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0'));
            NumberLine::Complete(number, start + 5)
        }
        _ => long_number_line(rest, start),
    }
}

fn long_number_line(rest: &[u8], start: usize) -> NumberLine {
    match rest.iter().take(DIGITS_MAX + 1).position(|byte| *byte == b'\r') {
        None if rest.len() > DIGITS_MAX => NumberLine::Invalid,
        None => NumberLine::Incomplete,
        Some(end) => match (parse_integer(&rest[..end]), rest.get(end + 1)) {
            (Some(number), Some(b'\n')) => NumberLine::Complete(number, start + end + 2),
            (Some(_), None) => NumberLine::Incomplete,
            _ => NumberLine::Invalid,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shortest_text_of_an_integer_is_accepted() {
        for number in [0, 7, -1, 10, i64::MAX, i64::MIN] {
            assert_eq!(parse_integer(number.to_string().as_bytes()), Some(number));
        }
        for text in ["", "-", "-0", "01", "+1", " 1", "1 ", "1.0", "9223372036854775808"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn line_of_any_length_gives_its_number_and_its_end() {
        for number in -20..2_000 {
            let line = format!("${number}\r\n");
            let read = number_line(line.as_bytes(), 1);
            assert!(
                matches!(read, NumberLine::Complete(it, end) if (it, end) == (number, line.len())),
                "{line}"
            );
        }
    }
}
