//! Field blocks (HPACK, RFC 7541): decoded with a dynamic table, encoded without one.
//!
//! A dynamic table would make encoded blocks shorter. But looking up every field and keeping the peer's table in
//! step costs more time than writing some hundred bytes more. These bytes matter only to the few connections that are
//! short of bandwidth. HAProxy encodes without a dynamic table, too.

mod huffman;
mod table;

use std::borrow::Cow;

use bytes::Buf as _;
use http::{Method, Uri};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use thiserror::Error;

use crate::http1::output_buffer::OutputBuffer;
use crate::http1::unparsed_head::is_name;
use table::HpackTable;

/// Why a field block cannot be decoded. After that, the connection's dynamic table is out of step, so no later block
/// can be decoded either.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum HpackError {
    /// The block ends within a field.
    #[error("a field block ends within a field")]
    Short,
    /// An integer is larger than any valid value.
    #[error("a field block holds a number that is too large")]
    Number,
    /// The block refers to a table entry that does not exist.
    #[error("a field block refers to a field that is not in the table")]
    Index,
    /// A string is not valid Huffman code.
    #[error("a field block holds a string that is not in the Huffman code")]
    Huffman,
    /// The decoded fields are too large. One byte of a block can stand for a table entry of 4 KiB.
    #[error("a field block is too large when decoded")]
    Bomb,
    /// The block sets the table to more than the allowed size, or changes the size after its first field.
    #[error("a field block sets the dynamic table to an invalid size, or too late")]
    Size,
}

/// Decodes the field blocks of one connection, in their order.
#[derive(Debug)]
pub(crate) struct HpackDecoder {
    table: HpackTable,
    /// Maximum total size of the names and values in one block.
    decoded_max: usize,
}

impl HpackDecoder {
    /// `decoded_max` limits the total size of the names and values in one block. Larger blocks fail with
    /// [`HpackError::Bomb`].
    pub(crate) fn new(decoded_max: usize) -> Self {
        Self { table: HpackTable::default(), decoded_max }
    }

    /// Decodes a block and calls `on_field` with the name and value of each field. `scratch` is overwritten.
    ///
    /// *Errors*: [`HpackError`].
    ///
    /// *Cost*: a copy for each field that is not in the table, and an allocation for each field that is added to it.
    pub(crate) fn decode(
        &mut self,
        block: &[u8],
        scratch: &mut Vec<u8>,
        mut on_field: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), HpackError> {
        let mut rest = block;
        let (mut has_field, mut budget) = (false, self.decoded_max);
        let mut emit = |name: &[u8], value: &[u8]| {
            budget = budget.checked_sub(name.len() + value.len()).ok_or(HpackError::Bomb)?;
            on_field(name, value);
            Ok(())
        };
        while let Some(first) = rest.first().copied() {
            match first {
                0x80.. => {
                    let (name, value) = self.table.get(read_number(&mut rest, 7)?)?;
                    emit(name, value)?;
                }
                0x20..0x40 => {
                    let bytes = read_number(&mut rest, 5)?;
                    if has_field || !self.table.resize(bytes) {
                        return Err(HpackError::Size);
                    }
                    continue;
                }
                // The value follows as text. From 0x40 on, the field enters the table; below 0x20 it does not. The
                // flag `never indexed` makes no difference here.
                _ => {
                    let is_indexed = first >= 0x40;
                    let index = read_number(&mut rest, if is_indexed { 6 } else { 4 })?;
                    scratch.clear();
                    if index == 0 {
                        read_string(&mut rest, scratch)?;
                    } else {
                        scratch.extend_from_slice(self.table.get(index)?.0);
                    }
                    let name_bytes = scratch.len();
                    read_string(&mut rest, scratch)?;
                    emit(&scratch[..name_bytes], &scratch[name_bytes..])?;
                    if is_indexed {
                        self.table.insert(scratch, name_bytes);
                    }
                }
            }
            has_field = true;
        }
        Ok(())
    }
}

/// Decodes an integer that begins in the lower `bits` bits of a byte (§5.1).
fn read_number(rest: &mut &[u8], bits: u32) -> Result<usize, HpackError> {
    let mask = (1u8 << bits) - 1;
    let first = rest.first().ok_or(HpackError::Short)? & mask;
    rest.advance(1);
    let mut number = usize::from(first);
    if first < mask {
        return Ok(number);
    }
    // Four more bytes can encode a larger number than any frame can hold.
    for shift in [0, 7, 14, 21] {
        let byte = *rest.first().ok_or(HpackError::Short)?;
        rest.advance(1);
        number += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(HpackError::Number)
}

/// Decodes a string (§5.2) and appends it to `text`.
fn read_string(rest: &mut &[u8], text: &mut Vec<u8>) -> Result<(), HpackError> {
    let is_huffman = rest.first().ok_or(HpackError::Short)? & 0x80 != 0;
    let length = read_number(rest, 7)?;
    let (string, after) = rest.split_at_checked(length).ok_or(HpackError::Short)?;
    *rest = after;
    if is_huffman {
        return huffman::decode(string, text);
    }
    text.extend_from_slice(string);
    Ok(())
}

/// Sets the peer's dynamic table to size 0. Must be written before the first field of a connection.
pub(crate) fn put_no_table(out: &mut OutputBuffer) {
    out.put(&[0x20]);
}

/// Writes `:status`, which must be the first field.
///
/// *Invariant*: `status` has three digits.
pub(crate) fn put_status(out: &mut OutputBuffer, status: u16) {
    // These statuses are in the static table.
    let index = match status {
        200 => 8,
        204 => 9,
        206 => 10,
        304 => 11,
        400 => 12,
        404 => 13,
        500 => 14,
        _ => {
            out.put(&[0x08, 3]);
            return out.put_decimal(u64::from(status));
        }
    };
    out.put(&[0x80 | index]);
}

/// Writes `:method`, `:scheme` and `:path`, by their indexes in the static table.
pub(crate) fn put_request_line(out: &mut OutputBuffer, method: &Method, is_encrypted: bool, target: &Uri) {
    match *method {
        Method::GET => out.put(&[0x82]),
        Method::POST => out.put(&[0x83]),
        _ => put_field(out, b":method", method.as_str().as_bytes()),
    }
    out.put(&[if is_encrypted { 0x87 } else { 0x86 }, 0x04]);
    // A `Uri` may hold UTF-8, over which some servers fail all streams of the connection.
    let as_ascii = |text| Cow::from(utf8_percent_encode(text, CONTROLS));
    let (path, query) = (as_ascii(target.path()), target.query().map(as_ascii));
    put_length(out, path.len() + query.as_ref().map_or(0, |query| 1 + query.len()));
    out.put(path.as_bytes());
    if let Some(query) = query {
        out.put(b"?");
        out.put(query.as_bytes());
    }
}

/// Writes `:authority`.
pub(crate) fn put_authority(out: &mut OutputBuffer, host: &[u8]) {
    out.put(&[0x01]);
    put_length(out, host.len());
    out.put(host);
}

/// Writes a field. Its name is converted to lower case.
pub(crate) fn put_field(out: &mut OutputBuffer, name: &[u8], value: &[u8]) {
    // Usual response headers have their name in the static table. All these indexes are at least 15, so the index needs
    // a second byte.
    let index = match name.len() {
        3 if is_name(name, b"via") => 60,
        3 if is_name(name, b"age") => 21,
        4 if is_name(name, b"date") => 33,
        4 if is_name(name, b"etag") => 34,
        4 if is_name(name, b"vary") => 59,
        6 if is_name(name, b"server") => 54,
        8 if is_name(name, b"location") => 46,
        10 if is_name(name, b"set-cookie") => 55,
        12 if is_name(name, b"content-type") => 31,
        13 if is_name(name, b"cache-control") => 24,
        13 if is_name(name, b"last-modified") => 44,
        14 if is_name(name, b"content-length") => 28,
        16 if is_name(name, b"content-encoding") => 26,
        _ => 0,
    };
    if index > 0 {
        out.put(&[0x0f, index - 15]);
    } else {
        out.put(&[0]);
        put_length(out, name.len());
        out.put_lowercase(name);
    }
    put_length(out, value.len());
    out.put(value);
}

/// Writes `Content-Length`.
pub(crate) fn put_length_field(out: &mut OutputBuffer, length: u64) {
    out.put(&[0x0f, 28 - 15, length.checked_ilog10().map_or(1, |digits| digits as u8 + 1)]);
    out.put_decimal(length);
}

/// Writes the length of a string without Huffman code.
fn put_length(out: &mut OutputBuffer, length: usize) {
    const MASK: usize = 0x7f;
    if length < MASK {
        return out.put(&[length as u8]);
    }
    out.put(&[MASK as u8]);
    let mut left = length - MASK;
    while left > MASK {
        out.put(&[left as u8 | 0x80]);
        left >>= 7;
    }
    out.put(&[left as u8]);
}

#[cfg(test)]
mod tests;
