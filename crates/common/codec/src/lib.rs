//! The fields of binary formats: a [`Reader`] that checks every length, and functions that append to a buffer.
//!
//! A format chooses its byte order and its error type, and builds its records from these fields.

use std::marker::PhantomData;
use std::net::{IpAddr, SocketAddr};

/// Reads a format with big-endian integers.
pub type BigEndianReader<'a, E> = Reader<'a, E, true>;
/// Reads a format with little-endian integers.
pub type LittleEndianReader<'a, E> = Reader<'a, E, false>;

/// The reason why bytes cannot be read. Every format converts it into its own error type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadProblem {
    /// The bytes end too early.
    Truncated,
    /// Bytes follow the last field.
    TrailingBytes,
    /// A field has an impossible value.
    Malformed(&'static str),
}

/// For formats whose errors are plain text.
impl From<ReadProblem> for &'static str {
    fn from(problem: ReadProblem) -> Self {
        match problem {
            ReadProblem::Truncated => "the record is cut short",
            ReadProblem::TrailingBytes => "the record is too long",
            ReadProblem::Malformed(what) => what,
        }
    }
}

/// Reads fields from the front of a slice. Every method returns a [`ReadProblem`] as `E` if the field cannot be read.
#[derive(Debug)]
pub struct Reader<'a, E, const BIG_ENDIAN: bool> {
    /// The bytes after the last field read.
    pub rest: &'a [u8],
    error: PhantomData<E>,
}

macro_rules! integers {
    ($($integer:ident)*) => {$(
        /// Reads an integer of this width.
        #[inline]
        pub fn $integer(&mut self) -> Result<$integer, E> {
            let bytes = self.array()?;
            Ok(if BIG_ENDIAN { $integer::from_be_bytes(bytes) } else { $integer::from_le_bytes(bytes) })
        }
    )*};
}

impl<'a, E: From<ReadProblem>, const BIG_ENDIAN: bool> Reader<'a, E, BIG_ENDIAN> {
    integers! { u8 u16 u32 u64 u128 }

    /// Starts at the front of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, error: PhantomData }
    }

    /// Reads `len` bytes.
    #[inline]
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], E> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(ReadProblem::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    /// Reads `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], E> {
        let (taken, rest) = self.rest.split_first_chunk().ok_or(ReadProblem::Truncated)?;
        self.rest = rest;
        Ok(*taken)
    }

    /// Reads what [`put_varint`] wrote. Superfluous zero groups at the end are accepted.
    #[inline]
    pub fn varint(&mut self) -> Result<u64, E> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let group = u64::from(byte & 0x7f);
            if shift == 63 && group > 1 {
                break;
            }
            value |= group << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(ReadProblem::Malformed("an integer of more than 64 bits").into())
    }

    /// Reads what [`put_bytes`] wrote, at most `bytes_max` bytes.
    #[inline]
    pub fn bytes(&mut self, bytes_max: usize) -> Result<&'a [u8], E> {
        match usize::try_from(self.varint()?) {
            Ok(len) if len <= bytes_max => self.take(len),
            _ => Err(ReadProblem::Malformed("too many bytes in a field").into()),
        }
    }

    /// Reads a length of two bytes, and then this number of bytes, at most `bytes_max`.
    #[inline]
    pub fn short(&mut self, bytes_max: usize) -> Result<&'a [u8], E> {
        let len = self.u16()?;
        self.bounded(len.into(), bytes_max)
    }

    /// Reads a length of four bytes, and then this number of bytes, at most `bytes_max`.
    #[inline]
    pub fn long(&mut self, bytes_max: usize) -> Result<&'a [u8], E> {
        let len = self.u32()?;
        self.bounded(len as usize, bytes_max)
    }

    #[inline]
    fn bounded(&mut self, len: usize, bytes_max: usize) -> Result<&'a [u8], E> {
        if len > bytes_max {
            return Err(ReadProblem::Malformed("a field is longer than its bound").into());
        }
        self.take(len)
    }

    /// Reads what [`put_address`] wrote. Returns `None` if the first byte is neither 4 nor 6.
    pub fn address(&mut self) -> Result<Option<SocketAddr>, E> {
        let ip = match self.u8()? {
            4 => IpAddr::from(self.array::<4>()?),
            6 => IpAddr::from(self.array::<16>()?),
            _ => return Ok(None),
        };
        Ok(Some(SocketAddr::new(ip, u16::from_be_bytes(self.array()?))))
    }

    /// Reads a varint, and then this number of items, at most `count_max`. Each item has at least `bytes_min` bytes.
    /// If the remaining bytes are too few for that many items, this fails before anything is allocated.
    pub fn list<T>(
        &mut self,
        bytes_min: usize,
        count_max: usize,
        mut item: impl FnMut(&mut Self) -> Result<T, E>,
    ) -> Result<Vec<T>, E> {
        let count = usize::try_from(self.varint()?).map_err(|_| ReadProblem::Truncated)?;
        if count > self.rest.len() / bytes_min {
            return Err(ReadProblem::Truncated.into());
        }
        if count > count_max {
            return Err(ReadProblem::Malformed("a list too long").into());
        }
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Fails if bytes are left.
    #[inline]
    pub fn end(&self) -> Result<(), E> {
        if self.rest.is_empty() { Ok(()) } else { Err(ReadProblem::TrailingBytes.into()) }
    }
}

/// Appends an integer as LEB128: groups of 7 bits, the lowest first.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// The number of bytes that [`put_varint`] writes.
#[inline]
#[must_use]
pub fn varint_bytes(value: u64) -> usize {
    (64 - (value | 1).leading_zeros() as usize).div_ceil(7)
}

/// Appends a byte string with its length in front, as a varint.
#[inline]
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends a byte string for [`LittleEndianReader::short`]. The caller checks its length.
#[inline]
pub fn put_short(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u16).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Appends a byte string for [`LittleEndianReader::long`]. The caller checks its length.
#[inline]
pub fn put_long(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Appends 4 or 6 for the version of IP, the IP address, and the port in big-endian order.
#[inline]
pub fn put_address(out: &mut Vec<u8>, address: SocketAddr) {
    match address.ip() {
        IpAddr::V4(ip) => {
            out.push(4);
            out.extend_from_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            out.push(6);
            out.extend_from_slice(&ip.octets());
        }
    }
    out.extend_from_slice(&address.port().to_be_bytes());
}

/// The longest prefix of `text` of at most `bytes_max` bytes that ends between characters.
#[must_use]
pub fn truncate(text: &str, bytes_max: usize) -> &str {
    let mut end = text.len().min(bytes_max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(bytes: &[u8]) -> BigEndianReader<'_, ReadProblem> {
        Reader::new(bytes)
    }

    #[test]
    fn computed_varint_length_matches_the_encoding() {
        for shift in 0..64 {
            for value in [1u64 << shift, (1 << shift) - 1, u64::MAX >> shift] {
                let mut out = Vec::new();
                put_varint(&mut out, value);
                assert_eq!(out.len(), varint_bytes(value));
                assert_eq!(reader(&out).varint(), Ok(value));
            }
        }
        assert!(matches!(reader(&[0xff; 11]).varint(), Err(ReadProblem::Malformed(_))));
    }

    #[test]
    fn byte_string_that_is_too_long_or_truncated_is_an_error() {
        for put in [put_short, put_long] {
            let mut out = Vec::new();
            put(&mut out, b"abc");
            let read = |bytes, max| {
                let mut fields = LittleEndianReader::<ReadProblem>::new(bytes);
                if out.len() == 5 { fields.short(max) } else { fields.long(max) }
            };
            assert_eq!(read(&out, 3), Ok(b"abc".as_slice()));
            assert!(matches!(read(&out, 2), Err(ReadProblem::Malformed(_))));
            assert_eq!(read(&out[..out.len() - 1], 3), Err(ReadProblem::Truncated));
        }
        assert_eq!(reader(b"\x03abc").bytes(3), Ok(b"abc".as_slice()));
        assert!(matches!(reader(b"\x03abc").bytes(2), Err(ReadProblem::Malformed(_))));
        assert_eq!(reader(b"\x03ab").bytes(3), Err(ReadProblem::Truncated));
    }

    #[test]
    fn list_that_is_too_long_or_truncated_is_an_error() {
        let list = |bytes, count_max| reader(bytes).list(2, count_max, Reader::u16);
        assert_eq!(list(&[2, 0, 1, 0, 2], 2), Ok(vec![1, 2]));
        assert_eq!(list(&[2, 0, 1, 0], 2), Err(ReadProblem::Truncated));
        assert!(matches!(list(&[2, 0, 1, 0, 2], 1), Err(ReadProblem::Malformed(_))));
    }
}
