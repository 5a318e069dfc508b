//! The client's deadline, from `grpc-timeout`.

use std::time::Duration;

use http::HeaderValue;
use tokio::time::Instant;

use crate::limits::UNLIMITED;

/// The units of a timeout, finest first.
const UNITS: [(u8, Duration); 6] = [
    (b'n', Duration::from_nanos(1)),
    (b'u', Duration::from_micros(1)),
    (b'm', Duration::from_millis(1)),
    (b'S', Duration::from_secs(1)),
    (b'M', Duration::from_secs(60)),
    (b'H', Duration::from_secs(3_600)),
];
/// A timeout has at most 8 digits.
const NUMBER_MAX: u32 = 99_999_999;
/// The client's clock starts before the proxy's, and clients round their timeouts up. So a call that is cancelled this long
/// before its deadline, plus a twentieth of its timeout, counts as expired.
const CLIENT_LEAD: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    pub(crate) at: Instant,
    timeout: Duration,
}

impl Deadline {
    /// `None` if the value is invalid, or longer than any call lasts. The backend then gets it unchanged.
    pub(super) fn parse(value: &[u8], arrived: Instant) -> Option<Self> {
        let (unit, digits) =
            value.split_last().filter(|(_, digits)| digits.iter().all(u8::is_ascii_digit))?;
        let number: u32 = str::from_utf8(digits).ok()?.parse().ok().filter(|number| *number <= NUMBER_MAX)?;
        let timeout = UNITS.iter().find(|(letter, _)| letter == unit)?.1 * number;
        (timeout < UNLIMITED).then(|| Self { at: arrived + timeout, timeout })
    }

    /// The value of `grpc-timeout` for the time that is left. `None` if none is.
    pub(crate) fn timeout_at(&self, now: Instant) -> Option<HeaderValue> {
        let left = self.at.checked_duration_since(now).filter(|left| !left.is_zero())?;
        let (letter, unit) = UNITS.into_iter().find(|(_, unit)| left <= *unit * NUMBER_MAX)?;
        HeaderValue::try_from(format!("{}{}", left.as_nanos() / unit.as_nanos(), char::from(letter))).ok()
    }

    /// Whether a call that the client or the backend cancels now has expired.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now + CLIENT_LEAD + self.timeout / 20 >= self.at
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn backend_gets_the_time_that_is_left_and_never_more(text in "[1-9][0-9]{0,7}[num]|[1-9][0-9]{0,2}[SMH]", spent in 0..100_u32) {
            let arrived = Instant::now();
            let deadline = Deadline::parse(text.as_bytes(), arrived).unwrap();
            let now = arrived + deadline.timeout * spent / 100;
            let forwarded = Deadline::parse(deadline.timeout_at(now).unwrap().as_bytes(), now).unwrap();
            prop_assert!(forwarded.at <= deadline.at && deadline.at - forwarded.at <= deadline.timeout / 10_000);
            prop_assert_eq!(deadline.timeout_at(deadline.at), None);
        }
    }

    #[test]
    fn invalid_and_endless_timeouts_set_no_deadline() {
        for text in ["", "S", "5", "5s", "+5S", "-5S", "1.5S", "100000000n", "99999999H"] {
            assert!(Deadline::parse(text.as_bytes(), Instant::now()).is_none(), "{text}");
        }
    }
}
