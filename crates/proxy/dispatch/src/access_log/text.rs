//! Texts that lines of an access log are made of, whatever the protocol. Pure: bytes in, bytes out.
//!
//! Text from a client cannot leave its field or its line. JSON has the escapes of RFC 8259. The other formats have `\xHH`
//! for quotes, backslashes and every byte that is not printable ASCII.

use std::io::Write;
use std::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use jiff::tz::Offset;

/// Appends formatted text. This costs several times as much as the other functions, so usual lines avoid it.
pub fn push(out: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    // Writing to a vector does not fail.
    let _ = out.write_fmt(text);
}

/// Appends a number.
pub fn push_decimal(out: &mut Vec<u8>, number: u64) {
    if number >= 10 {
        push_decimal(out, number / 10);
    }
    out.push(b'0' + (number % 10) as u8);
}

/// Appends a separator, and the last `DIGITS` digits of a number with leading zeros.
#[inline]
pub fn push_padded<const DIGITS: usize>(out: &mut Vec<u8>, separator: &[u8], mut number: u64) {
    let mut digits = [b'0'; DIGITS];
    for digit in digits.iter_mut().rev() {
        *digit += (number % 10) as u8;
        number /= 10;
    }
    out.extend_from_slice(separator);
    out.extend_from_slice(&digits);
}

/// Appends an IP address.
pub fn push_ip(out: &mut Vec<u8>, ip: IpAddr) {
    let IpAddr::V4(ip) = ip else { return push(out, format_args!("{ip}")) };
    for octet in ip.octets() {
        push_decimal(out, octet.into());
        out.push(b'.');
    }
    out.pop();
}

/// Appends a member of a JSON object, which follows another one.
#[inline]
pub fn push_address(out: &mut Vec<u8>, name: &str, address: SocketAddr) {
    push_name(out, name);
    if address.is_ipv6() {
        return push(out, format_args!("\"{address}\""));
    }
    out.push(b'"');
    push_ip(out, address.ip());
    out.push(b':');
    push_decimal(out, address.port().into());
    out.push(b'"');
}

/// Appends a member of a JSON object, which follows another one.
#[inline(always)]
pub fn push_number(out: &mut Vec<u8>, name: &str, number: Option<u64>) {
    push_name(out, name);
    match number {
        Some(number) => push_decimal(out, number),
        None => out.extend_from_slice(b"null"),
    }
}

/// Appends a member of a JSON object, which follows another one. `None`: `null`.
#[inline(always)]
pub fn push_member(out: &mut Vec<u8>, name: &str, text: Option<&[u8]>) {
    push_name(out, name);
    match text {
        Some(text) => push_json_string(out, text),
        None => out.extend_from_slice(b"null"),
    }
}

/// Inlined, because a name of a known length is copied without a call.
#[inline(always)]
fn push_name(out: &mut Vec<u8>, name: &str) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

/// Whether a text needs no escapes in any format. The loop has no early exit, so that it is vectorised.
fn is_plain(text: &[u8]) -> bool {
    text.iter().fold(true, |all, byte| all & matches!(byte, b' '..=b'~') & (*byte != b'"') & (*byte != b'\\'))
}

/// Appends a JSON string. Invalid UTF-8 becomes U+FFFD. Non-ASCII control characters and line separators are escaped,
/// too, because some programs treat them as line ends.
fn push_json_string(out: &mut Vec<u8>, text: &[u8]) {
    out.push(b'"');
    if is_plain(text) {
        out.extend_from_slice(text);
    } else {
        for chunk in text.utf8_chunks() {
            chunk.valid().chars().for_each(|c| push_json_char(out, c));
            if !chunk.invalid().is_empty() {
                out.extend_from_slice("\u{fffd}".as_bytes());
            }
        }
    }
    out.push(b'"');
}

fn push_json_char(out: &mut Vec<u8>, c: char) {
    match c {
        '"' => out.extend_from_slice(b"\\\""),
        '\\' => out.extend_from_slice(b"\\\\"),
        '\u{2028}' | '\u{2029}' => push(out, format_args!("\\u{:04x}", u32::from(c))),
        // All control characters are below U+00A0, so one `\u` escape is enough.
        c if c.is_control() => push(out, format_args!("\\u{:04x}", u32::from(c))),
        c => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
    }
}

/// Appends text with `\xHH` for quotes, backslashes and everything that is not printable ASCII.
pub fn push_hex_escaped(out: &mut Vec<u8>, text: &[u8]) {
    if is_plain(text) {
        return out.extend_from_slice(text);
    }
    for &byte in text {
        match byte {
            b'"' | b'\\' => push(out, format_args!("\\x{byte:02X}")),
            b' '..=b'~' => out.push(byte),
            _ => push(out, format_args!("\\x{byte:02X}")),
        }
    }
}

/// A time in milliseconds since 1970 as `2026-11-22T22:06:20.123Z`.
#[must_use]
pub fn rfc3339(ms: u64) -> String {
    let mut out = Vec::new();
    push_rfc3339(&mut out, ms);
    String::from_utf8_lossy(&out).into_owned()
}

/// Appends a time in milliseconds since 1970 as `2026-11-22T22:06:20.123Z`.
pub fn push_rfc3339(out: &mut Vec<u8>, ms: u64) {
    let CalendarTime { year, month, day, hour, minute, second, ms } = CalendarTime::of(ms);
    push_decimal(out, year);
    push_padded::<2>(out, b"-", month);
    push_padded::<2>(out, b"-", day);
    push_padded::<2>(out, b"T", hour);
    push_padded::<2>(out, b":", minute);
    push_padded::<2>(out, b":", second);
    push_padded::<3>(out, b".", ms);
    out.push(b'Z');
}

/// Appends a time in milliseconds since 1970 as `22/Nov/2026:22:06:20 +0000`.
pub fn push_common_time(out: &mut Vec<u8>, ms: u64) {
    const MONTHS: [&str; 12] = [
        "/Jan/", "/Feb/", "/Mar/", "/Apr/", "/May/", "/Jun/", "/Jul/", "/Aug/", "/Sep/", "/Oct/", "/Nov/",
        "/Dec/",
    ];
    let CalendarTime { year, month, day, hour, minute, second, .. } = CalendarTime::of(ms);
    let name = MONTHS[(month as usize).saturating_sub(1) % MONTHS.len()];
    push_padded::<2>(out, b"", day);
    out.extend_from_slice(name.as_bytes());
    push_decimal(out, year);
    for part in [hour, minute, second] {
        push_padded::<2>(out, b":", part);
    }
    out.extend_from_slice(b" +0000");
}

/// A UTC time as calendar fields.
struct CalendarTime {
    year: u64,
    /// 1 to 12.
    month: u64,
    /// 1 to 31.
    day: u64,
    hour: u64,
    minute: u64,
    second: u64,
    ms: u64,
}

impl CalendarTime {
    /// Converts milliseconds since 1970. A time after the year 9999 counts as the end of that year.
    fn of(ms: u64) -> Self {
        let timestamp = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let time = Offset::UTC.to_datetime(timestamp.unwrap_or(Timestamp::MAX));
        Self {
            year: time.year() as u64,
            month: time.month() as u64,
            day: time.day() as u64,
            hour: time.hour() as u64,
            minute: time.minute() as u64,
            second: time.second() as u64,
            ms: ms % 1_000,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_addresses_are_written_as_by_the_standard_library() {
        let large = (0..20).flat_map(|power| [10_u64.pow(power) - 1, 10_u64.pow(power)]);
        for number in (0..2_000).chain(large).chain([u64::MAX]) {
            let bits = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            for ip in [IpAddr::V4((bits as u32).into()), IpAddr::V6(u128::from(bits).into())] {
                let (address, mut out) = (SocketAddr::new(ip, number as u16), Vec::new());
                push_ip(&mut out, ip);
                push_address(&mut out, "a", address);
                push_number(&mut out, "n", Some(number));
                push_padded::<3>(&mut out, b".", number);
                let expected = format!(r#"{ip},"a":"{address}","n":{number}.{:03}"#, number % 1_000);
                assert_eq!(String::from_utf8(out).unwrap(), expected);
            }
        }
    }

    #[test]
    fn access_log_dates_are_correct_around_leap_days() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (951_868_799_999, "2000-02-29T23:59:59.999Z"),
            (951_868_800_000, "2000-03-01T00:00:00.000Z"),
            (1_798_761_599_999, "2026-12-31T23:59:59.999Z"),
            (1_798_761_600_000, "2027-01-01T00:00:00.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(rfc3339(ms), text);
        }
        // No clock value causes a panic.
        let _ = rfc3339(u64::MAX);
    }
}
