//! The static and the dynamic table of HPACK (RFC 7541 §2.3).

use std::collections::VecDeque;

use super::HpackError;

/// Maximum size of the dynamic table: the default of `SETTINGS_HEADER_TABLE_SIZE` (RFC 9113 §6.5.2).
const BYTES_MAX: usize = 4_096;
/// Each entry counts this much more than its text (§4.1).
const ENTRY_BYTES: usize = 32;

/// The static table (Appendix A). The index of an entry is its position plus one.
#[rustfmt::skip]
const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""), (":method", "GET"), (":method", "POST"), (":path", "/"), (":path", "/index.html"),
    (":scheme", "http"), (":scheme", "https"), (":status", "200"), (":status", "204"), (":status", "206"),
    (":status", "304"), (":status", "400"), (":status", "404"), (":status", "500"), ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"), ("accept-language", ""), ("accept-ranges", ""), ("accept", ""),
    ("access-control-allow-origin", ""), ("age", ""), ("allow", ""), ("authorization", ""),
    ("cache-control", ""), ("content-disposition", ""), ("content-encoding", ""), ("content-language", ""),
    ("content-length", ""), ("content-location", ""), ("content-range", ""), ("content-type", ""),
    ("cookie", ""), ("date", ""), ("etag", ""), ("expect", ""), ("expires", ""), ("from", ""), ("host", ""),
    ("if-match", ""), ("if-modified-since", ""), ("if-none-match", ""), ("if-range", ""),
    ("if-unmodified-since", ""), ("last-modified", ""), ("link", ""), ("location", ""), ("max-forwards", ""),
    ("proxy-authenticate", ""), ("proxy-authorization", ""), ("range", ""), ("referer", ""), ("refresh", ""),
    ("retry-after", ""), ("server", ""), ("set-cookie", ""), ("strict-transport-security", ""),
    ("transfer-encoding", ""), ("user-agent", ""), ("vary", ""), ("via", ""), ("www-authenticate", ""),
];

/// The dynamic table of one connection. Its indexes follow those of the static table.
#[derive(Debug)]
pub(super) struct HpackTable {
    /// The newest entry first.
    entries: VecDeque<HpackEntry>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct HpackEntry {
    /// Name and value.
    text: Box<[u8]>,
    name_bytes: usize,
}

impl Default for HpackTable {
    fn default() -> Self {
        Self { entries: VecDeque::new(), bytes: 0, bytes_max: BYTES_MAX }
    }
}

impl HpackTable {
    /// Name and value of the entry with this index, in either table.
    pub(super) fn get(&self, index: usize) -> Result<(&[u8], &[u8]), HpackError> {
        let index = index.checked_sub(1).ok_or(HpackError::Index)?;
        if let Some((name, value)) = STATIC_TABLE.get(index) {
            return Ok((name.as_bytes(), value.as_bytes()));
        }
        let entry = self.entries.get(index - STATIC_TABLE.len()).ok_or(HpackError::Index)?;
        Ok(entry.text.split_at(entry.name_bytes))
    }

    /// Adds a field and evicts the oldest ones. A field that is larger than the whole table leaves it empty (§4.4).
    pub(super) fn insert(&mut self, text: &[u8], name_bytes: usize) {
        let bytes = text.len() + ENTRY_BYTES;
        self.shrink(self.bytes_max.saturating_sub(bytes));
        if bytes <= self.bytes_max {
            self.bytes += bytes;
            self.entries.push_front(HpackEntry { text: text.into(), name_bytes });
        }
    }

    /// Changes the maximum size. Returns `false` if `bytes` is more than allowed.
    pub(super) fn resize(&mut self, bytes: usize) -> bool {
        if bytes > BYTES_MAX {
            return false;
        }
        self.bytes_max = bytes;
        self.shrink(bytes);
        true
    }

    fn shrink(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some(oldest) = self.entries.pop_back()
        {
            self.bytes -= oldest.text.len() + ENTRY_BYTES;
        }
    }
}
