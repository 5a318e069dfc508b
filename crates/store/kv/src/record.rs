//! Encoding of the records in the engine's tables. docs/internals/storage.md has the layout.

use ringway_codec::{LittleEndianReader, put_short};
use ringway_node::{ContentType, Etag, ValueMeta};
use ringway_topology::Partition;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::options::CHUNK_BYTES;

/// Version of the layout. A database of an unknown version is refused.
pub(crate) const FORMAT: u32 = 1;
/// Version of a database with a write-ahead log. The tables have the same layout, but the latest changes may be in
/// the log only.
pub(crate) const FORMAT_WITH_LOG: u32 = 2;

const INLINE: u8 = 0;
const CHUNKED: u8 = 1;
/// kind, version, content checksum, length, chunk id, length of the content type.
const HEAD_FIXED_BYTES: usize = 1 + 8 + 8 + 8 + 8 + 2;
pub(crate) const CHECKSUM_BYTES: usize = 8;

/// Key in the `heads` table. The partition comes first, so that a partition is one key range.
pub(crate) fn head_key(partition: Partition, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(4 + key.len());
    out.extend_from_slice(&partition.0.to_be_bytes());
    out.extend_from_slice(key);
    out
}

/// Splits a [`head_key`] into partition and key.
pub(crate) fn split_head_key(head_key: &[u8]) -> Option<(Partition, &[u8])> {
    let (partition, key) = head_key.split_first_chunk::<4>()?;
    Some((Partition(u32::from_be_bytes(*partition)), key))
}

/// Metadata of a value, and the value itself if it fits one chunk. Borrows from the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValueHead<'a> {
    pub(crate) etag: Etag,
    pub(crate) bytes: u64,
    pub(crate) content_type: &'a [u8],
    pub(crate) content: ValueContent<'a>,
}

/// Where a value's bytes are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueContent<'a> {
    /// In the head.
    Inline(&'a [u8]),
    /// In the `chunks` table under this id.
    Chunks(u64),
}

impl<'a> ValueHead<'a> {
    /// The chunk id, if the value is in the `chunks` table.
    pub(crate) fn chunks_id(&self) -> Option<u64> {
        match self.content {
            ValueContent::Inline(_) => None,
            ValueContent::Chunks(id) => Some(id),
        }
    }

    /// The metadata that a reader gets.
    pub(crate) fn meta(&self) -> ValueMeta {
        let content_type = ContentType::new(self.content_type).unwrap_or_default();
        ValueMeta { etag: self.etag, bytes: self.bytes, content_type }
    }

    /// Encodes the record. Its checksum is seeded with the key, which detects a record under a wrong key.
    pub(crate) fn encode(&self, head_key: &[u8]) -> Vec<u8> {
        let (kind, id, inline) = match self.content {
            ValueContent::Inline(bytes) => (INLINE, 0, bytes),
            ValueContent::Chunks(id) => (CHUNKED, id, [].as_slice()),
        };
        let length = HEAD_FIXED_BYTES + self.content_type.len() + inline.len() + CHECKSUM_BYTES;
        let mut out = Vec::with_capacity(length);
        out.push(kind);
        out.extend_from_slice(&self.etag.version.to_le_bytes());
        out.extend_from_slice(&self.etag.checksum.to_le_bytes());
        out.extend_from_slice(&self.bytes.to_le_bytes());
        out.extend_from_slice(&id.to_le_bytes());
        // A content type is at most 256 bytes.
        put_short(&mut out, self.content_type);
        out.extend_from_slice(inline);
        let checksum = head_checksum(head_key, &out);
        out.extend_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Reads and verifies a record; `Err` says what is wrong with it.
    pub(crate) fn decode(head_key: &[u8], record: &'a [u8]) -> Result<Self, &'static str> {
        let (body, checksum) =
            record.split_last_chunk::<CHECKSUM_BYTES>().ok_or("the record is cut short")?;
        if u64::from_le_bytes(*checksum) != head_checksum(head_key, body) {
            return Err("the record does not match its checksum");
        }
        let mut fields = RecordDecoder::new(body);
        let kind = fields.u8()?;
        let etag = Etag { version: fields.u64()?, checksum: fields.u64()? };
        let bytes = fields.u64()?;
        let id = fields.u64()?;
        let content_type = fields.short(usize::MAX)?;
        let content = match kind {
            INLINE if fields.rest.len() as u64 == bytes => ValueContent::Inline(fields.rest),
            CHUNKED if fields.rest.is_empty() && bytes > 0 => ValueContent::Chunks(id),
            _ => return Err("the record contradicts itself"),
        };
        Ok(Self { etag, bytes, content_type, content })
    }
}

fn head_checksum(head_key: &[u8], body: &[u8]) -> u64 {
    xxh3_64_with_seed(body, xxh3_64_with_seed(head_key, u64::from(FORMAT)))
}

/// The checksum of a value's content, part of its entity tag.
pub(crate) fn content_checksum(content: &[u8]) -> u64 {
    xxh3_64_with_seed(content, 0)
}

/// Encodes a chunk: its bytes, then their checksum seeded with chunk id and number.
pub(crate) fn encode_chunk(id: u64, number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len() + CHECKSUM_BYTES);
    out.extend_from_slice(bytes);
    out.extend_from_slice(&chunk_checksum(id, number, bytes).to_le_bytes());
    out
}

/// Encodes a long value as chunks, each with its number.
pub(crate) fn encode_chunks(id: u64, value: &[u8]) -> impl Iterator<Item = (u32, Vec<u8>)> {
    (0..).zip(value.chunks(CHUNK_BYTES)).map(move |(number, piece)| (number, encode_chunk(id, number, piece)))
}

/// Reads and verifies a chunk.
pub(crate) fn decode_chunk(id: u64, number: u32, record: &[u8]) -> Result<&[u8], &'static str> {
    let (bytes, checksum) = record.split_last_chunk::<CHECKSUM_BYTES>().ok_or("a chunk is cut short")?;
    if u64::from_le_bytes(*checksum) != chunk_checksum(id, number, bytes) {
        return Err("a chunk does not match its checksum");
    }
    Ok(bytes)
}

fn chunk_checksum(id: u64, number: u32, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, id.rotate_left(32) ^ u64::from(number))
}

/// The length that chunk `number` must have in a value of `bytes` bytes.
pub(crate) fn chunk_len(bytes: u64, number: u32) -> u64 {
    bytes.saturating_sub(u64::from(number) * CHUNK_BYTES as u64).min(CHUNK_BYTES as u64)
}

/// Totals of the whole store. In derived ownership, the transaction that changes values also updates them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Totals {
    pub(crate) keys: u64,
    pub(crate) value_bytes: u64,
    /// Every id in use is lower than this one: chunk ids, and versions in derived ownership or generations in claimed
    /// ownership.
    pub(crate) next_id: u64,
}

impl Totals {
    pub(crate) fn encode(&self) -> [u8; 24] {
        let mut out = [0; 24];
        out[..8].copy_from_slice(&self.keys.to_le_bytes());
        out[8..16].copy_from_slice(&self.value_bytes.to_le_bytes());
        out[16..].copy_from_slice(&self.next_id.to_le_bytes());
        out
    }

    pub(crate) fn decode(record: &[u8]) -> Result<Self, &'static str> {
        let mut fields = RecordDecoder::new(record);
        let totals = Self { keys: fields.u64()?, value_bytes: fields.u64()?, next_id: fields.u64()? };
        if fields.rest.is_empty() { Ok(totals) } else { Err("the totals are too long") }
    }
}

/// Decodes fields from the front of a record.
pub(crate) type RecordDecoder<'a> = LittleEndianReader<'a, &'static str>;

#[cfg(test)]
mod tests {
    use super::*;

    fn head(content: ValueContent<'_>, bytes: u64) -> ValueHead<'_> {
        ValueHead { etag: Etag { version: 3, checksum: 9 }, bytes, content_type: b"text/plain", content }
    }

    #[test]
    fn value_headers_survive_an_encoding_round_trip() {
        let key = head_key(Partition(7), b"k");
        assert_eq!(split_head_key(&key), Some((Partition(7), b"k".as_slice())));
        for head in [
            head(ValueContent::Inline(b"hello"), 5),
            head(ValueContent::Inline(b""), 0),
            head(ValueContent::Chunks(12), 1 << 20),
        ] {
            assert_eq!(ValueHead::decode(&key, &head.encode(&key)), Ok(head));
        }
    }

    #[test]
    fn corrupted_or_truncated_value_header_is_detected() {
        let key = head_key(Partition(7), b"k");
        let record = head(ValueContent::Inline(b"hello"), 5).encode(&key);
        for at in 0..record.len() {
            let mut changed = record.clone();
            changed[at] ^= 1;
            assert!(ValueHead::decode(&key, &changed).is_err(), "byte {at}");
            assert!(ValueHead::decode(&key, &record[..at]).is_err(), "cut at {at}");
        }
        assert!(ValueHead::decode(&head_key(Partition(8), b"k"), &record).is_err(), "under another key");
    }

    #[test]
    fn value_chunk_with_a_wrong_value_id_or_index_is_refused() {
        let record = encode_chunk(4, 2, b"abc");
        assert_eq!(decode_chunk(4, 2, &record), Ok(b"abc".as_slice()));
        assert!(decode_chunk(4, 3, &record).is_err());
        assert!(decode_chunk(5, 2, &record).is_err());
        assert!(decode_chunk(4, 2, &record[..5]).is_err());
    }

    #[test]
    fn value_chunk_lengths_sum_to_the_value_length() {
        let bytes = 3 * CHUNK_BYTES as u64 + 1;
        let lengths: Vec<u64> = (0..5).map(|number| chunk_len(bytes, number)).collect();
        assert_eq!(lengths, [CHUNK_BYTES as u64, CHUNK_BYTES as u64, CHUNK_BYTES as u64, 1, 0]);
    }

    #[test]
    fn key_and_byte_totals_of_a_store_survive_an_encoding_round_trip() {
        let totals = Totals { keys: 1, value_bytes: 2, next_id: 3 };
        assert_eq!(Totals::decode(&totals.encode()), Ok(totals));
        assert!(Totals::decode(&[0; 25]).is_err());
    }
}
