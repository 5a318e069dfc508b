//! The cookies of the clients. Each key is one client.
//!
//! *Deviation* from RFC 6265: `Domain`, `Path` and `Secure` are ignored, because a client requests only one URL.

use std::collections::BTreeMap;

use jiff::civil::Date;

/// Maximum number of clients with cookies.
pub(crate) const CLIENTS_MAX: u32 = 1_000_000;
/// Largest sum of the names and values of one client, in bytes. A cookie that does not fit is ignored.
const JAR_BYTES_MAX: usize = 8 << 10;

/// The cookies of all clients. Times are milliseconds since 1970.
#[derive(Debug, Default)]
pub(crate) struct Cookies {
    jars: BTreeMap<u32, Vec<Cookie>>,
}

#[derive(Debug)]
struct Cookie {
    /// `name=value`.
    pair: String,
    expires_ms: u64,
}

impl Cookies {
    /// Applies the value of a `Set-Cookie`.
    pub(crate) fn set(&mut self, client: u32, field: &str, now_ms: u64) {
        let (pair, attributes) = field.split_once(';').unwrap_or((field, ""));
        let Some((name, value)) = pair.split_once('=') else { return };
        let prefix = format!("{}=", name.trim());
        let cookie =
            Cookie { pair: format!("{prefix}{}", value.trim()), expires_ms: expiry_ms(attributes, now_ms) };
        let jar = self.jars.entry(client).or_default();
        jar.retain(|kept| !kept.pair.starts_with(&prefix) && kept.expires_ms > now_ms);
        if jar.iter().map(|kept| kept.pair.len()).sum::<usize>() + cookie.pair.len() <= JAR_BYTES_MAX {
            jar.push(cookie);
        }
    }

    /// The `name=value` of each cookie that a client sends.
    pub(crate) fn of(&self, client: u32, now_ms: u64) -> impl Iterator<Item = &str> {
        let jar = self.jars.get(&client).into_iter().flatten();
        jar.filter(move |cookie| cookie.expires_ms > now_ms).map(|cookie| cookie.pair.as_str())
    }
}

/// The end of a cookie's life. `Max-Age` takes precedence over `Expires`.
fn expiry_ms(attributes: &str, now_ms: u64) -> u64 {
    let attribute = |wanted: &str| {
        let mut pairs = attributes.split(';').filter_map(|attribute| attribute.split_once('='));
        pairs.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
    };
    let by_age = || {
        let seconds: i64 = attribute("max-age")?.parse().ok()?;
        Some(now_ms.saturating_add_signed(seconds.saturating_mul(1_000)))
    };
    by_age().or_else(|| date_ms(attribute("expires")?)).unwrap_or(u64::MAX)
}

/// Parses a date as leniently as browsers do (RFC 6265, 5.1.1). A date before 1970 gives 0.
fn date_ms(text: &str) -> Option<u64> {
    const MONTHS: [&str; 12] =
        ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
    let text = text.to_ascii_lowercase();
    let words = || text.split(|c: char| !c.is_ascii_alphanumeric() && c != ':');
    let month = words().find_map(|word| MONTHS.iter().position(|month| word.starts_with(month)))?;
    let number = |word: &str| word.parse::<u16>().ok().map(i64::from);
    let mut time = words().find(|word| word.contains(':'))?.split(':').take(3);
    let seconds = time.try_fold(0, |seconds, part| Some(seconds * 60 + number(part)?))?;
    let mut numbers = words().filter_map(number);
    let (day, year) = (numbers.next()?, numbers.next()?);
    let year = year
        + if year < 70 {
            2_000
        } else if year < 100 {
            1_900
        } else {
            0
        };
    let date = Date::new(year.try_into().ok()?, month as i8 + 1, day.try_into().ok()?).ok()?;
    let midnight = date.duration_since(Date::constant(1970, 1, 1)).as_secs();
    Some(u64::try_from((midnight + seconds) * 1_000).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cookie_date_is_read_in_the_forms_that_servers_write() {
        for text in [
            "Tue, 14 Nov 2023 22:13:20 GMT",
            "Mon, 14-Nov-23 22:13:20 UTC",
            "14 November 2023 22:13:20 -0000",
            "Tue Nov 14 22:13:20 2023",
        ] {
            assert_eq!(date_ms(text), Some(1_700_000_000_000), "{text}");
        }
        assert_eq!(date_ms("Thu, 29 Feb 2024 00:00:00 GMT"), Some(1_709_164_800_000));
        assert_eq!(["Wed, 31 Dec 1969 23:59:59 GMT", "never"].map(date_ms), [Some(0), None]);
    }

    #[test]
    fn client_sends_back_its_own_cookies_until_they_expire() {
        let (mut cookies, now_ms) = (Cookies::default(), 1_700_000_000_000);
        for field in [
            "id=1; Path=/",
            "id2=x=y",
            "id = 2",
            "brief=1; max-age=5; Expires=Thu, 01 Jan 1970 00:00:00 GMT",
            "gone=1",
            "gone=; expires=Thu, 01-Jan-1970 00:00:01 GMT",
            "zero=1; Max-Age=0",
            "nonsense",
            &format!("large={}", "x".repeat(JAR_BYTES_MAX)),
        ] {
            cookies.set(7, field, now_ms);
        }
        assert_eq!(Vec::from_iter(cookies.of(7, now_ms)), ["id2=x=y", "id=2", "brief=1"]);
        assert_eq!(Vec::from_iter(cookies.of(7, now_ms + 5_000)), ["id2=x=y", "id=2"]);
        assert_eq!(cookies.of(8, now_ms).count(), 0);
    }
}
