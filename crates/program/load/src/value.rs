//! Values that identify the write they come from.

use std::io::Write;

use crate::keys::Keys;
use ringway_base::Rng;

/// Length of the line with which every value begins: `ringway-load`, run, key and number in hexadecimal, and a newline.
pub const VALUE_BYTES_MIN: usize = 13 + 17 + 9 + 9;

/// Creates and recognises the values of one run.
///
/// The first line names the run, the key and the write. The rest is incompressible data that is computed from these
/// three, so that a truncated or damaged value is detected.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Values {
    run: u64,
    bytes: usize,
}

impl Values {
    /// `run` distinguishes the values of this run from those of earlier runs.
    pub(crate) fn new(run: u64, bytes: usize) -> Self {
        Self { run, bytes }
    }

    /// Appends the value of a key's write with this number. A value shorter than [`VALUE_BYTES_MIN`] is truncated and
    /// cannot be recognised.
    pub(crate) fn write(&self, key: u32, number: u32, out: &mut Vec<u8>) {
        let end = out.len() + self.bytes;
        // Writing to a vector cannot fail.
        let _ = writeln!(out, "ringway-load {:016x} {key:08x} {number:08x}", self.run);
        let mut random = Rng::new(self.run ^ (u64::from(key) << 32 | u64::from(number)));
        while out.len() < end {
            out.extend_from_slice(&random.bits().to_le_bytes());
        }
        out.truncate(end);
    }

    /// Returns the number of the write that this value comes from.
    ///
    /// *Errors*: this run did not write the value to this key. The text describes the value.
    pub(crate) fn number(&self, key: u32, body: &[u8], keys: &Keys) -> Result<u32, String> {
        let number = Self::parse(body).ok_or_else(|| format!("{} bytes that no load wrote", body.len()))?;
        let (run, written_key, number) = number;
        if run != self.run {
            return Err("a value of another run".to_owned());
        }
        if written_key != key {
            return Err(format!("value {number} of {}", keys.owned_name(written_key)));
        }
        let mut expected = Vec::with_capacity(self.bytes);
        self.write(key, number, &mut expected);
        if expected != body {
            return Err(format!("value {number} damaged ({} of {} bytes)", body.len(), self.bytes));
        }
        Ok(number)
    }

    fn parse(body: &[u8]) -> Option<(u64, u32, u32)> {
        let line = std::str::from_utf8(body.get(..VALUE_BYTES_MIN)?).ok()?;
        let mut words = line.strip_prefix("ringway-load ")?.strip_suffix('\n')?.split(' ');
        let run = u64::from_str_radix(words.next()?, 16).ok()?;
        let key = u32::from_str_radix(words.next()?, 16).ok()?;
        let number = u32::from_str_radix(words.next()?, 16).ok()?;
        words.next().is_none().then_some((run, key, number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_identifies_the_write_that_stored_it() {
        let values = Values::new(7, 100);
        let mut body = Vec::new();
        values.write(3, 9, &mut body);
        assert_eq!((body.len(), values.number(3, &body, &Keys::default())), (100, Ok(9)));
        assert_eq!(values.number(4, &body, &Keys::default()).unwrap_err(), "value 9 of k00000003");
        assert_eq!(
            Values::new(8, 100).number(3, &body, &Keys::default()).unwrap_err(),
            "a value of another run"
        );
        assert_eq!(
            values.number(3, &body[..99], &Keys::default()).unwrap_err(),
            "value 9 damaged (99 of 100 bytes)"
        );
        *body.last_mut().unwrap() ^= 1;
        assert_eq!(
            values.number(3, &body, &Keys::default()).unwrap_err(),
            "value 9 damaged (100 of 100 bytes)"
        );
        assert_eq!(values.number(3, b"hello", &Keys::default()).unwrap_err(), "5 bytes that no load wrote");
    }

    #[test]
    fn shortest_value_still_identifies_its_write() {
        let values = Values::new(u64::MAX, VALUE_BYTES_MIN);
        let mut body = Vec::new();
        values.write(u32::MAX, u32::MAX, &mut body);
        assert_eq!(
            (body.len(), values.number(u32::MAX, &body, &Keys::default())),
            (VALUE_BYTES_MIN, Ok(u32::MAX))
        );
    }
}
