//! Parses and prints durations and sizes. Both must have a unit, so that no number in a file is ambiguous.

use std::time::Duration;

use humantime::DurationError;

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_secs(60);
pub(crate) const HOUR: Duration = Duration::from_secs(3_600);
pub(crate) const DAY: Duration = Duration::from_secs(86_400);
pub(crate) const KIB: u64 = 1 << 10;
pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const GIB: u64 = 1 << 30;

/// Units of time, in nanoseconds. The largest unit comes first, so that printing finds the shortest form.
const TIME_UNITS: [(&str, u128); 6] = [
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("us", 1_000),
    ("ns", 1),
];

/// Units of size, in bytes. The largest unit comes first.
const SIZE_UNITS: [(&str, u64); 7] = [
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("KB", 1_000),
    ("B", 1),
];

/// Why a text is not a valid duration or size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitError {
    /// The unit is missing.
    NoUnit,
    /// The unit does not exist. The value is the unit that was probably meant.
    UnknownUnit(Option<&'static str>),
    /// The text does not start with a number.
    NoNumber,
    /// The value does not fit into 64 bits.
    TooLarge,
}

/// Parses a duration such as `500ms`, `1.5s`, `1h30m` or `2d`.
///
/// # Errors
/// The text is no duration, or has no unit.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    // The library takes `M` for months.
    if text.contains('M') {
        return Err(UnitError::UnknownUnit(Some("m")));
    }
    let duration = humantime::parse_duration(&text.replace('_', "")).map_err(|error| match error {
        DurationError::UnknownUnit { unit, .. } if unit.is_empty() => UnitError::NoUnit,
        DurationError::UnknownUnit { .. } => UnitError::UnknownUnit(None),
        DurationError::NumberOverflow => UnitError::TooLarge,
        _ => UnitError::NoNumber,
    })?;
    // Times are added, and sent as 64 bits of nanoseconds.
    u64::try_from(duration.as_nanos()).map(Duration::from_nanos).map_err(|_| UnitError::TooLarge)
}

/// Parses a size such as `64KiB`, `16MB` or `100B`.
pub(crate) fn parse_size(text: &str) -> Result<u64, UnitError> {
    let (number, unit) = split(text)?;
    let units = SIZE_UNITS.map(|(name, bytes)| (name, u128::from(bytes)));
    let bytes = scale(number, unit_of(unit, &units)?)?;
    u64::try_from(bytes).map_err(|_| UnitError::TooLarge)
}

/// Splits a text into number and unit. Spaces between them are allowed.
fn split(text: &str) -> Result<(&str, &str), UnitError> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.' && c != '_').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    if !number.starts_with(|c: char| c.is_ascii_digit()) {
        return Err(UnitError::NoNumber);
    }
    match unit.trim() {
        "" => Err(UnitError::NoUnit),
        unit => Ok((number, unit)),
    }
}

fn unit_of(unit: &str, units: &[(&'static str, u128)]) -> Result<u128, UnitError> {
    if let Some((_, value)) = units.iter().find(|(name, _)| *name == unit) {
        return Ok(*value);
    }
    let is_similar = |name: &str| name.eq_ignore_ascii_case(unit) || synonym(unit) == Some(name);
    Err(UnitError::UnknownUnit(units.iter().map(|(name, _)| *name).find(|name| is_similar(name))))
}

/// The unit for a spelling that other programs accept.
fn synonym(unit: &str) -> Option<&'static str> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "k" | "ki" => "KiB",
        "mi" => "MiB",
        "g" | "gi" => "GiB",
        "byte" | "bytes" => "B",
        _ => return None,
    })
}

/// Multiplies a decimal number by a unit without rounding errors: `1.5` × 1,000 = 1,500. Drops the fractional part of
/// the result.
fn scale(number: &str, unit: u128) -> Result<u128, UnitError> {
    let number = number.replace('_', "");
    let (integer, fraction) = number.split_once('.').unwrap_or((&number, "0"));
    if fraction.len() > 9 || integer.len() > 20 {
        return Err(UnitError::TooLarge);
    }
    let digits = |text: &str| text.parse::<u128>().map_err(|_| UnitError::NoNumber);
    let fraction_value = digits(fraction)? * unit / 10u128.pow(fraction.len() as u32);
    Ok(digits(integer)? * unit + fraction_value)
}

/// Prints a duration in its shortest exact form: `1500ms`, `10s`, `2m`.
pub(crate) fn show_duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    if nanos == 0 {
        return "0s".to_owned();
    }
    let exact = TIME_UNITS.iter().find(|(_, unit)| nanos.is_multiple_of(*unit));
    exact.map_or_else(String::new, |(name, unit)| format!("{}{name}", nanos / unit))
}

/// Prints a size in its shortest exact form: `64KiB`, `100B`.
pub(crate) fn show_size(bytes: u64) -> String {
    if bytes == 0 {
        return "0B".to_owned();
    }
    let binary = SIZE_UNITS.iter().filter(|(name, _)| name.ends_with("iB") || *name == "B");
    let exact = binary.clone().find(|(_, unit)| bytes.is_multiple_of(*unit));
    exact.map_or_else(String::new, |(name, unit)| format!("{}{name}", bytes / unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_without_a_unit_is_refused() {
        for (text, expected) in [
            ("500ms", Duration::from_millis(500)),
            ("10s", Duration::from_secs(10)),
            ("1m", Duration::from_secs(60)),
            ("2 h", Duration::from_secs(7_200)),
            ("1.5s", Duration::from_millis(1_500)),
            ("0s", Duration::ZERO),
            ("250us", Duration::from_micros(250)),
            ("0.25ms", Duration::from_micros(250)),
            ("1_500ms", Duration::from_millis(1_500)),
            ("10 sec", Duration::from_secs(10)),
            ("1h30m", Duration::from_secs(5_400)),
            ("1d", DAY),
        ] {
            assert_eq!(parse_duration(text), Ok(expected), "{text}");
        }
        assert_eq!(parse_duration("10"), Err(UnitError::NoUnit));
        assert_eq!(parse_duration("1M"), Err(UnitError::UnknownUnit(Some("m"))));
        assert_eq!(parse_duration("10 parsecs"), Err(UnitError::UnknownUnit(None)));
        assert_eq!(parse_duration("s"), Err(UnitError::NoNumber));
        assert_eq!(parse_duration("-1s"), Err(UnitError::NoNumber));
        assert_eq!(parse_duration("1.2.3s"), Err(UnitError::NoNumber));
        assert_eq!(parse_duration("99999999999999999999h"), Err(UnitError::TooLarge));
        assert_eq!(parse_duration("1.s"), Err(UnitError::NoNumber));
    }

    #[test]
    fn size_without_a_unit_is_refused() {
        for (text, expected) in
            [("64KiB", 65_536), ("16MB", 16_000_000), ("1.5KiB", 1_536), ("100B", 100), ("1GiB", 1 << 30)]
        {
            assert_eq!(parse_size(text), Ok(expected), "{text}");
        }
        assert_eq!(parse_size("64"), Err(UnitError::NoUnit));
        assert_eq!(parse_size("64kib"), Err(UnitError::UnknownUnit(Some("KiB"))));
        assert_eq!(parse_size("99999999999GiB"), Err(UnitError::TooLarge));
    }

    #[test]
    fn shown_durations_and_sizes_can_be_parsed_back() {
        for millis in [0, 1, 500, 1_000, 1_500, 60_000, 90_000, 3_600_000] {
            let duration = Duration::from_millis(millis);
            assert_eq!(parse_duration(&show_duration(duration)), Ok(duration));
        }
        for bytes in [0, 1, 1_000, 1_024, 65_536, 65_024, 1 << 30, u64::MAX] {
            assert_eq!(parse_size(&show_size(bytes)), Ok(bytes));
        }
        assert_eq!(
            (show_duration(Duration::from_secs(120)).as_str(), show_size(1 << 16).as_str()),
            ("2m", "64KiB")
        );
    }
}
