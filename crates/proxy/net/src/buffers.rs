//! A pool of buffers for each thread.
//!
//! A connection borrows a [`PooledBuffer`] when there is something to read or write and returns it right after. Idle
//! connections and waiting requests hold no buffer.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};

use bytes::{Bytes, BytesMut};

/// Size of a pooled buffer: a value of 16 KiB fits in together with its header.
pub const BUFFER_BYTES: usize = 17 << 10;
/// A buffer that grew larger than this (for a large header) does not return to the pool.
pub const POOLED_BUFFER_BYTES_MAX: usize = 2 * BUFFER_BYTES;
/// Maximum number of pooled buffers per thread, separately for reading and for writing.
/// The number is enough for all buffers that are in use at one time. Each pool takes at most 4.25 MiB, or twice that
/// if all buffers have grown.
pub const BUFFERS_MAX: usize = 256;
/// Up to this size, data is copied out of a buffer. Larger data takes the buffer's memory along.
///
/// A copy is cheaper than a buffer that cannot be reused because a small slice still refers to it.
pub const COPIED_BYTES_MAX: usize = 4 << 10;

/// Size of a buffer for a long message. Few reads and writes of this size cost much less than many small ones.
const LONG_BUFFER_BYTES: usize = 256 << 10;
/// Maximum number of such buffers per thread, including those in use. So slow receivers cannot hold more than 4 MiB.
const LONG_BUFFERS_MAX: usize = 16;
/// Large buffers leave this much of their start unused. Their memory begins at a page, and rustls copies to five bytes behind
/// the start of a page. With so little distance inside their pages, AMD's Zen 3 copies ten times slower.
const HALF_PAGE_BYTES: usize = 2 << 10;

/// Small copies are placed one after the other into pages of this size. A copy keeps its whole page alive, so pages are
/// small.
const PAGE_BYTES: usize = 16 << 10;
/// A larger copy gets an allocation of its own.
const PAGE_COPY_BYTES_MAX: usize = 2 << 10;

thread_local! {
    static PAGE: RefCell<BytesMut> = RefCell::new(BytesMut::new());
    static BUFFERS: RefCell<Vec<BytesMut>> = const { RefCell::new(Vec::new()) };
    /// Each refers to the memory of a long buffer, which is free when no other reference is left.
    static LONG_BUFFERS: RefCell<Vec<BytesMut>> = const { RefCell::new(Vec::new()) };
}

/// A buffer that returns to its thread's pool when it is dropped, unless a slice of it is still in use.
#[derive(Debug, Default)]
pub struct PooledBuffer {
    bytes: BytesMut,
    /// The buffer has memory, or had some before all of it was taken out.
    has_memory: bool,
    /// The memory is that of [`take_long`], and must not enter the pool of ordinary buffers.
    is_long: bool,
    /// The greatest length that [`PooledBuffer::consume`] has seen with this memory, up to 4 GiB.
    length_max: u32,
}

impl PooledBuffer {
    /// A buffer without memory.
    pub fn none() -> Self {
        Self::default()
    }

    /// An empty buffer with a capacity of [`BUFFER_BYTES`].
    ///
    /// *Cost*: an allocation only when the pool is empty.
    #[inline(always)]
    pub fn take() -> Self {
        let pooled = BUFFERS.try_with(|pool| pool.borrow_mut().pop()).ok().flatten();
        let bytes = pooled.unwrap_or_else(|| BytesMut::with_capacity(BUFFER_BYTES));
        Self { bytes, has_memory: true, is_long: false, length_max: 0 }
    }

    /// An empty buffer for a long message. `None`: all such buffers are in use.
    pub fn take_long() -> Option<Self> {
        take_long().map(|bytes| Self { bytes, has_memory: true, is_long: true, length_max: 0 })
    }

    /// Returns the memory to the pool if the buffer is empty. [`PooledBuffer::ensure`] gets new memory.
    #[inline]
    pub fn release_if_empty(&mut self) {
        if self.has_memory && self.bytes.is_empty() {
            *self = Self::none();
        }
    }

    /// Removes the first `count` bytes. A rest that fills less than half of a long buffer moves to memory of its size.
    ///
    /// *Cost*: all these moves together copy fewer bytes than were removed.
    #[inline]
    pub fn consume(&mut self, count: usize) {
        let before = self.bytes.len();
        discard_front(&mut self.bytes, count);
        if before > POOLED_BUFFER_BYTES_MAX {
            self.shrink(before);
        }
    }

    #[cold]
    fn shrink(&mut self, length_before: usize) {
        self.length_max = self.length_max.max(u32::try_from(length_before).unwrap_or(u32::MAX));
        if self.bytes.len() < self.length_max as usize / 2 {
            (self.bytes, self.length_max) = (BytesMut::from(&self.bytes[..]), 0);
        }
    }

    /// Makes space for at least `additional` more bytes. Takes memory from the pool if the buffer has none.
    pub fn ensure(&mut self, additional: usize) {
        if self.bytes.is_empty() && self.bytes.capacity() < additional {
            // Replaced and not grown, because growing would copy memory that holds nothing of use.
            *self = match additional {
                ..=BUFFER_BYTES => Self::take(),
                _ => Self {
                    bytes: allocate_mid_page(additional),
                    has_memory: true,
                    is_long: false,
                    length_max: 0,
                },
            };
        }
        if self.bytes.capacity() - self.bytes.len() < additional {
            self.bytes.reserve(additional);
            self.has_memory = true;
        }
    }
}

impl Deref for PooledBuffer {
    type Target = BytesMut;

    fn deref(&self) -> &BytesMut {
        &self.bytes
    }
}

impl DerefMut for PooledBuffer {
    fn deref_mut(&mut self) -> &mut BytesMut {
        &mut self.bytes
    }
}

impl Drop for PooledBuffer {
    #[inline]
    fn drop(&mut self) {
        // Most buffers returned their memory earlier.
        if self.has_memory {
            self.recycle();
        }
    }
}

impl PooledBuffer {
    #[inline(never)]
    fn recycle(&mut self) {
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.clear();
        // Memory can be reused only if no slice of it is still in use.
        if self.is_long || !bytes.try_reclaim(BUFFER_BYTES) || bytes.capacity() > POOLED_BUFFER_BYTES_MAX {
            return;
        }
        // While a thread ends, the pool may already be gone. Then the memory is freed.
        let _ = BUFFERS.try_with(|pool| {
            let mut pool = pool.borrow_mut();
            if pool.len() < BUFFERS_MAX {
                pool.push(bytes);
            }
        });
    }
}

/// The first long buffer that is free, which is also the likeliest to be in the CPU's cache.
fn take_long() -> Option<BytesMut> {
    LONG_BUFFERS.with_borrow_mut(|buffers| {
        let free =
            buffers.iter_mut().position(|it| it.try_reclaim(LONG_BUFFER_BYTES)).unwrap_or(buffers.len());
        if free == buffers.len() && free < LONG_BUFFERS_MAX {
            buffers.push(BytesMut::with_capacity(LONG_BUFFER_BYTES));
        }
        Some(buffers.get_mut(free)?.split_off(HALF_PAGE_BYTES))
    })
}

/// An empty buffer for `bytes` bytes behind [`HALF_PAGE_BYTES`].
#[inline(never)]
fn allocate_mid_page(bytes: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(HALF_PAGE_BYTES + bytes);
    buffer.resize(HALF_PAGE_BYTES, 0);
    bytes::Buf::advance(&mut buffer, HALF_PAGE_BYTES);
    buffer
}

/// Drops the first `count` bytes. A buffer that becomes empty keeps its start, so that it need not be reclaimed.
#[inline(always)]
pub fn discard_front(buffer: &mut BytesMut, count: usize) {
    if count == buffer.len() { buffer.clear() } else { bytes::Buf::advance(buffer, count) }
}

/// Removes the first `count` bytes. Few bytes are copied, so that the buffer can be reused at once.
///
/// *Invariant*: `count` is at most the buffer's length.
pub fn take_front(buffer: &mut BytesMut, count: usize) -> Bytes {
    if count > COPIED_BYTES_MAX {
        return buffer.split_to(count).freeze();
    }
    let piece = copy(&buffer[..count]);
    discard_front(buffer, count);
    piece
}

/// Copies bytes that live about as long as one message.
///
/// *Cost*: a small copy needs no allocation of its own. It goes into the current page, whose memory is reused when all
/// copies in it are dropped.
pub fn copy(bytes: &[u8]) -> Bytes {
    build(bytes.len(), |text| text.extend_from_slice(bytes))
}

/// Like [`copy`], for the `bytes` bytes that `put` writes. `put` must not call `copy` or `build` itself.
pub fn build(bytes: usize, put: impl Fn(&mut BytesMut)) -> Bytes {
    let allocate = || {
        let mut text = BytesMut::with_capacity(bytes);
        put(&mut text);
        text.freeze()
    };
    if bytes > PAGE_COPY_BYTES_MAX {
        return allocate();
    }
    let paged = PAGE.try_with(|page| {
        let mut page = page.borrow_mut();
        // A page without copies is used from its start, which is still in the processor's cache.
        if page.capacity() < PAGE_BYTES - PAGE_COPY_BYTES_MAX {
            let _ = page.try_reclaim(PAGE_BYTES);
        }
        if page.capacity() < bytes {
            page.reserve(PAGE_BYTES);
        }
        put(&mut page);
        page.split().freeze()
    });
    // While a thread ends, the page may already be gone.
    paged.unwrap_or_else(|_| allocate())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Several tests may run on the same thread.
    fn empty_pools() {
        BUFFERS.with(|pool| pool.borrow_mut().clear());
    }

    fn pooled_buffers() -> usize {
        BUFFERS.with(|pool| pool.borrow().len())
    }

    #[test]
    fn long_buffers_are_limited_and_free_again_after_their_last_slice() {
        // The unused rest of some buffers has the size of an ordinary buffer.
        for length in (2 * COPIED_BYTES_MAX..LONG_BUFFER_BYTES).step_by(8 << 10) {
            let slice_of = |mut buffer: PooledBuffer| {
                buffer.resize(length, 7);
                take_front(&mut buffer, length)
            };
            let buffers = std::iter::from_fn(PooledBuffer::take_long).take(2 * LONG_BUFFERS_MAX);
            assert_eq!(buffers.map(slice_of).collect::<Vec<_>>().len(), LONG_BUFFERS_MAX, "{length}");
        }
    }

    #[test]
    fn short_rest_of_a_long_buffer_moves_to_memory_of_its_size() {
        let mut buffer = PooledBuffer::take();
        buffer.resize(8 << 20, b'a');
        buffer.extend_from_slice(b"rest");
        (0..8).for_each(|_| buffer.consume(1 << 20));
        assert!(&buffer[..] == b"rest" && !buffer.try_reclaim(BUFFER_BYTES));
    }

    #[test]
    fn pooled_buffer_is_reused_unless_its_memory_is_shared() {
        empty_pools();
        let mut buffer = PooledBuffer::take();
        buffer.extend_from_slice(b"abcdef");
        let address = buffer.as_ptr();
        drop(buffer);
        assert_eq!(pooled_buffers(), 1);
        let mut reused = PooledBuffer::take();
        assert!(reused.is_empty() && reused.capacity() >= BUFFER_BYTES && reused.as_ptr() == address);
        reused.extend_from_slice(&[7; COPIED_BYTES_MAX + 1]);
        let pinned = take_front(&mut reused, COPIED_BYTES_MAX + 1);
        drop(reused);
        assert_eq!(pooled_buffers(), 0, "its memory is in use");
        assert_eq!(pinned, vec![7; COPIED_BYTES_MAX + 1]);
    }

    #[test]
    fn small_slice_of_a_read_buffer_is_copied_to_free_the_buffer() {
        empty_pools();
        let mut buffer = PooledBuffer::take();
        buffer.extend_from_slice(b"abcdef");
        let piece = take_front(&mut buffer, 2);
        assert_eq!((&piece[..], &buffer[..]), (&b"ab"[..], &b"cdef"[..]));
        drop(buffer);
        assert_eq!((pooled_buffers(), &piece[..]), (1, &b"ab"[..]));
        assert!(
            PooledBuffer::take().capacity() >= BUFFER_BYTES,
            "what was taken off the front is room again"
        );
    }

    #[test]
    fn read_buffer_pool_is_limited_in_number_and_size() {
        empty_pools();
        let many: Vec<_> = (0..BUFFERS_MAX + 5).map(|_| PooledBuffer::take()).collect();
        drop(many);
        assert_eq!(pooled_buffers(), BUFFERS_MAX);
        let mut grown = PooledBuffer::take();
        grown.reserve(POOLED_BUFFER_BYTES_MAX + 1);
        drop(grown);
        assert_eq!(pooled_buffers(), BUFFERS_MAX - 1);
        drop(PooledBuffer::none());
        assert_eq!(pooled_buffers(), BUFFERS_MAX - 1, "a buffer without memory is not pooled");
    }

    #[test]
    fn read_buffer_is_allocated_at_its_first_use_and_released_when_empty() {
        empty_pools();
        let mut buffer = PooledBuffer::none();
        assert_eq!(buffer.capacity(), 0);
        buffer.ensure(1);
        assert!(buffer.capacity() >= BUFFER_BYTES);
        buffer.extend_from_slice(b"x");
        buffer.release_if_empty();
        assert_eq!(&buffer[..], b"x");
        buffer.clear();
        buffer.release_if_empty();
        assert_eq!((buffer.capacity(), pooled_buffers()), (0, 1));
    }

    #[test]
    fn small_copied_slices_share_memory_pages_that_are_reused_once_free() {
        let kept: Vec<_> = (0..1_000u32).map(|i| copy(&i.to_be_bytes())).collect();
        assert!(kept.iter().zip(0u32..).all(|(copy, i)| *copy == i.to_be_bytes()[..]));
        assert_eq!(kept[1].as_ptr(), kept[0].as_ptr().wrapping_add(4), "one behind the other");
        drop(kept);
        let mut pages = std::collections::BTreeSet::new();
        for _ in 0..100 * PAGE_BYTES / PAGE_COPY_BYTES_MAX {
            let copy = copy(&[7; PAGE_COPY_BYTES_MAX]);
            assert_eq!(copy, [7; PAGE_COPY_BYTES_MAX][..]);
            pages.insert(copy.as_ptr() as usize / PAGE_COPY_BYTES_MAX);
        }
        assert!(pages.len() <= PAGE_BYTES / PAGE_COPY_BYTES_MAX + 2, "the same memory over and over");
        assert_eq!(copy(&[7; PAGE_BYTES]), [7; PAGE_BYTES][..]);
        assert!(copy(b"").is_empty());
    }
}
