//! Flow control of received data (RFC 9113 §5.2).

/// A receive window grows only if at most one part in so many is received and not yet read.
const UNREAD_SHARE_MAX: u32 = 4;

/// A receive window: how many bytes the peer may send.
///
/// The window grows while its reader keeps up. Otherwise a peer far away would have to wait for a WINDOW_UPDATE after
/// each window: 256 KiB per round trip of 200 ms are 1.3 MB/s.
#[derive(Debug)]
pub(crate) struct ReceiveWindow {
    available: u32,
    /// Number of bytes that were read, but not yet given back to the peer by a WINDOW_UPDATE.
    released: u32,
    size: u32,
    size_max: u32,
}

impl ReceiveWindow {
    pub(crate) const fn new(size: u32, size_max: u32) -> Self {
        Self { available: size, released: 0, size, size_max }
    }

    /// Takes received bytes off the window. `false` when the peer has exceeded it.
    pub(crate) fn consume(&mut self, bytes: usize) -> bool {
        let available = u32::try_from(bytes).ok().and_then(|bytes| self.available.checked_sub(bytes));
        self.available = available.unwrap_or(0);
        available.is_some()
    }

    /// Gives read bytes back. Returns the increment for a WINDOW_UPDATE once enough bytes were given back to be worth a
    /// frame. If few received bytes wait for their reader, the window doubles.
    pub(crate) fn release(&mut self, bytes: usize) -> Option<u32> {
        self.released += bytes as u32;
        if self.released < self.size / 2 {
            return None;
        }
        let unread = self.size - self.available - self.released;
        let growth =
            if unread <= self.size / UNREAD_SHARE_MAX { self.size.min(self.size_max - self.size) } else { 0 };
        let increment = std::mem::take(&mut self.released) + growth;
        self.size += growth;
        self.available += increment;
        Some(increment)
    }
}
