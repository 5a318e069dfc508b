//! The output buffer: heads, size lines and small bodies are appended at the end and sent from the front.
//!
//! A head consists of two dozen short pieces, and copying a piece is the smaller part of its cost. A plain vector
//! appends a piece with a single capacity check. [`bytes::BytesMut`], whose memory can be shared, needs more.

use std::cell::RefCell;
use std::ops::Deref;

use http::HeaderName;

use crate::http1::buffers::{BUFFER_BYTES, BUFFERS_MAX, POOLED_BUFFER_BYTES_MAX};

thread_local! {
    static POOL: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Bytes that are still to be sent. The memory returns to its thread's pool when the buffer is dropped.
#[derive(Debug, Default)]
pub struct OutputBuffer {
    bytes: Vec<u8>,
    /// Number of bytes at the front that were already sent.
    sent: usize,
}

impl OutputBuffer {
    /// An empty buffer without memory.
    #[must_use]
    pub fn none() -> Self {
        Self::default()
    }

    /// An empty buffer with a capacity of `BUFFER_BYTES`.
    ///
    /// *Cost*: an allocation only when the pool is empty.
    #[must_use]
    pub fn take() -> Self {
        let pooled = POOL.try_with(|pool| pool.borrow_mut().pop()).ok().flatten();
        Self { bytes: pooled.unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES)), sent: 0 }
    }

    /// Returns the pooled memory and keeps only the unsent bytes, for a connection that will wait.
    pub(crate) fn shrink(&mut self) {
        *self = Self { bytes: self.to_vec(), sent: 0 };
    }

    /// Takes memory from the pool if there is none. Call this before writing to a buffer that may have released its
    /// memory.
    pub(crate) fn ensure(&mut self) {
        if self.bytes.capacity() == 0 {
            *self = Self::take();
        }
    }

    /// Returns the memory to the pool if everything was sent.
    #[inline(always)]
    pub(crate) fn release_if_empty(&mut self) {
        if self.is_empty() && self.bytes.capacity() > 0 {
            *self = Self::none();
        }
    }

    /// Makes space for `additional` bytes, which need not fit into pooled memory. That memory returns to its pool.
    pub(crate) fn reserve_long(&mut self, additional: usize) {
        if self.bytes.capacity() - self.bytes.len() < additional {
            let mut bytes = Vec::with_capacity(self.len() + additional);
            bytes.extend_from_slice(self);
            *self = Self { bytes, sent: 0 };
        }
    }

    /// Appends `piece`.
    #[inline]
    pub fn put(&mut self, piece: &[u8]) {
        self.reserve(piece.len());
        self.bytes.extend_from_slice(piece);
    }

    /// Appends `piece` in lower case.
    pub(crate) fn put_lowercase(&mut self, piece: &[u8]) {
        self.bytes.extend(piece.iter().map(u8::to_ascii_lowercase));
    }

    /// Appends one field with its line end.
    #[inline(always)]
    pub fn put_field(&mut self, name: &[u8], value: &[u8]) {
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(b": ");
        self.bytes.extend_from_slice(value);
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Appends one field with its line end. The name gets its usual capitals, because some programs recognize no other
    /// spelling.
    #[inline]
    pub(crate) fn put_header(&mut self, name: &HeaderName, value: &[u8]) {
        let from = self.bytes.len();
        self.put_field(name.as_str().as_bytes(), value);
        capitalize(&mut self.bytes[from..from + name.as_str().len()]);
    }

    /// Appends a number.
    pub fn put_decimal(&mut self, number: u64) {
        put_decimal(&mut self.bytes, number);
    }

    /// Inserts `piece` before all unsent bytes.
    pub(crate) fn put_first(&mut self, piece: &[u8]) {
        self.bytes.splice(..self.sent, piece.iter().copied());
        self.sent = 0;
    }

    /// Marks `count` more bytes as sent.
    ///
    /// *Invariant*: `count` is at most the number of unsent bytes.
    pub(crate) fn advance(&mut self, count: usize) {
        debug_assert!(count <= self.len(), "more was sent than there is");
        self.sent += count;
        if self.sent >= self.bytes.len() {
            self.bytes.clear();
            self.sent = 0;
        }
    }

    #[inline]
    fn reserve(&mut self, additional: usize) {
        if self.bytes.capacity() - self.bytes.len() < additional {
            self.reclaim_and_reserve(additional);
        }
    }

    /// Reclaims the space of sent bytes first, so that the buffer stays small even if it never becomes empty.
    #[cold]
    fn reclaim_and_reserve(&mut self, additional: usize) {
        self.bytes.drain(..self.sent);
        self.sent = 0;
        self.bytes.reserve(additional);
    }
}

/// Appends a number in decimal, without a formatter.
pub fn put_decimal(text: &mut Vec<u8>, mut number: u64) {
    if number < 10 {
        // Most numbers in a head, such as epochs, have one digit.
        return text.push(b'0' + number as u8);
    }
    let mut digits = [0u8; 20];
    let mut at = digits.len();
    loop {
        at -= 1;
        digits[at] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            break;
        }
    }
    text.extend_from_slice(&digits[at..]);
}

/// Names whose usual spelling is not one capital per word.
const OTHER_CAPITALS: [&[u8]; 11] = [
    b"TE",
    b"DNT",
    b"ETag",
    b"Content-MD5",
    b"X-XSS-Protection",
    b"WWW-Authenticate",
    b"Sec-WebSocket-Key",
    b"Sec-WebSocket-Accept",
    b"Sec-WebSocket-Version",
    b"Sec-WebSocket-Protocol",
    b"Sec-WebSocket-Extensions",
];

/// Capitalizes a lower-case field name in the usual way.
///
/// *Cost*: three instructions per byte.
pub(crate) fn capitalize(name: &mut [u8]) {
    let mut begins_word = true;
    for byte in &mut *name {
        if begins_word {
            byte.make_ascii_uppercase();
        }
        begins_word = *byte == b'-';
    }
    if matches!(name, [b'T' | b'D' | b'E' | b'W' | b'X' | b'C' | b'S', ..])
        && let Some(usual) = OTHER_CAPITALS.iter().find(|usual| usual.eq_ignore_ascii_case(name))
    {
        name.copy_from_slice(usual);
    }
}

/// The unsent bytes.
impl Deref for OutputBuffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }
}

impl Drop for OutputBuffer {
    #[inline]
    fn drop(&mut self) {
        if (BUFFER_BYTES..=POOLED_BUFFER_BYTES_MAX).contains(&self.bytes.capacity()) {
            self.recycle();
        }
    }
}

impl OutputBuffer {
    #[inline(never)]
    fn recycle(&mut self) {
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.clear();
        // While a thread ends, the pool may already be gone. Then the memory is freed.
        let _ = POOL.try_with(|pool| {
            let mut pool = pool.borrow_mut();
            if pool.len() < BUFFERS_MAX {
                pool.push(bytes);
            }
        });
    }
}

#[cfg(test)]
impl OutputBuffer {
    pub(crate) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pooled() -> usize {
        POOL.with(|pool| pool.borrow().len())
    }

    #[test]
    fn output_buffer_keeps_its_bytes_in_order() {
        let mut out = OutputBuffer::take();
        out.put(b"GET / HTTP/1.1\r\n");
        out.put_field(b"content-length", b"");
        out.put_field(b"x", &[b'y'; 300]);
        out.put_decimal(0);
        out.put(b"");
        out.put_decimal(u64::MAX);
        let y = "y".repeat(300);
        let text = format!("GET / HTTP/1.1\r\ncontent-length: \r\nx: {y}\r\n0{}", u64::MAX).into_bytes();
        assert_eq!(*out, text[..]);
        out.advance(4);
        assert_eq!((&out[..10], out.len()), (&b"/ HTTP/1.1"[..], text.len() - 4));
        out.put_first(b"first ");
        assert_eq!((&out[..16], out.len()), (&b"first / HTTP/1.1"[..], text.len() + 2));
        out.advance(out.len());
        assert!(out.is_empty());
        out.put(b"more");
        assert_eq!(*out, b"more"[..]);
    }

    #[test]
    fn decimal_numbers_are_written_without_leading_zeros() {
        let mut text = Vec::new();
        for number in [0, 7, 10, 1_234, u64::MAX] {
            put_decimal(&mut text, number);
            text.push(b' ');
        }
        assert_eq!(&text[..], b"0 7 10 1234 18446744073709551615 ");
    }

    #[test]
    fn header_names_are_written_in_title_case_with_exceptions_such_as_etag() {
        for usual in [
            "Host",
            "Content-Length",
            "X-Request-Id",
            "Set-Cookie",
            "X--2x-A",
            "A",
            "ETag",
            "TE",
            "Tee",
            "Date",
        ]
        .into_iter()
        .chain(OTHER_CAPITALS.iter().map(|name| str::from_utf8(name).unwrap()))
        {
            let mut out = OutputBuffer::none();
            out.put(b"a: b\r\n");
            out.put_header(&usual.parse().unwrap(), b"a-b");
            assert_eq!(*out, format!("a: b\r\n{usual}: a-b\r\n").into_bytes()[..]);
        }
    }

    #[test]
    fn output_buffer_grows_for_a_large_piece() {
        let mut out = OutputBuffer::none();
        let piece: Vec<u8> = (0..3 * BUFFER_BYTES).map(|at| at as u8).collect();
        out.put(b"ab");
        out.advance(1);
        out.put(&piece);
        assert_eq!(out[0], b'b');
        assert_eq!(out[1..], piece[..]);
    }

    #[test]
    fn output_buffer_reuses_the_space_of_sent_bytes() {
        let mut out = OutputBuffer::take();
        for round in 0..1_000u32 {
            out.put(&[round as u8; 1_000]);
            assert_eq!(out[0], round.saturating_sub(1) as u8);
            // The last byte stays unsent, so the buffer never becomes empty.
            out.advance(out.len() - 1);
        }
        assert!(out.capacity() <= 2 * BUFFER_BYTES, "{}", out.capacity());
    }

    #[test]
    fn shrinking_an_output_buffer_keeps_its_unsent_bytes() {
        POOL.with(|pool| pool.borrow_mut().clear());
        let mut out = OutputBuffer::take();
        out.put(b"abcd");
        out.advance(1);
        out.shrink();
        assert_eq!((&*out, pooled()), (&b"bcd"[..], 1));
        assert!(out.capacity() < 100, "{}", out.capacity());
        out.put(&[b'x'; 300]);
        assert_eq!((&out[..4], out.len()), (&b"bcdx"[..], 303));
    }

    #[test]
    fn output_buffer_pool_is_limited_in_number_and_size() {
        POOL.with(|pool| pool.borrow_mut().clear());
        let mut out = OutputBuffer::take();
        out.put(b"left");
        out.advance(1);
        out.release_if_empty();
        assert_eq!(*out, b"eft"[..], "not all was sent");
        drop(out);
        assert_eq!(pooled(), 1);
        let mut out = OutputBuffer::none();
        out.release_if_empty();
        out.ensure();
        assert!(out.is_empty() && out.capacity() >= BUFFER_BYTES && pooled() == 0);
        out.release_if_empty();
        assert_eq!((out.capacity(), pooled()), (0, 1));
        drop(out);
        let mut grown = OutputBuffer::take();
        grown.put(&vec![0; POOLED_BUFFER_BYTES_MAX + 1]);
        drop(grown);
        let mut small = OutputBuffer::none();
        small.put(b"x");
        drop(small);
        assert_eq!(pooled(), 0, "neither too large nor too small ones are kept");
        let many: Vec<_> = (0..BUFFERS_MAX + 5).map(|_| OutputBuffer::take()).collect();
        drop(many);
        assert_eq!(pooled(), BUFFERS_MAX);
    }
}
