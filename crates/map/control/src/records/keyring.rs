//! The cluster's encryption keys, and the keys that each member has on disk.
//!
//! ```text
//! keyring        format 1 · count: u8, 1 to 8 · count × 32 bytes                the first key seals, every key opens
//! keyring/<id>   format 1 · version: u64 · count: u8, 1 to 8 · count × mark: u64     in the same order
//! ```
//!
//! `keyring` contains the keys themselves. Only members with a keyring send it, and only to members with a keyring, so
//! it is always sealed in transit. Members store it in their keyring file only, and never display it.

use ringway_gossip::{KEYS_MAX, Key, KeyMark, Keyring};

use super::codec::RecordReader;
use super::{FORMAT, Record, RecordProblem};

/// The key of the record with the cluster's encryption keys. The record has the version of the keyring.
pub const KEYRING_KEY: &str = "keyring";
/// The prefix of the keys of [`KeptKeys`] records.
pub const KEPT_KEY_PREFIX: &str = "keyring/";

/// The value of the `keyring` record: at most 258 bytes.
#[must_use]
pub fn encode(keyring: &Keyring) -> Vec<u8> {
    [&[FORMAT], keyring.to_bytes().as_slice()].concat()
}

/// Reads what [`encode`] wrote.
///
/// # Errors
/// [`RecordProblem`], which contains no key, if the input is invalid. No input causes a panic.
pub fn decode(bytes: &[u8]) -> Result<Keyring, RecordProblem> {
    let mut reader = RecordReader::open(bytes)?;
    let mut keyring = Keyring::none();
    for _ in 0..count(&mut reader)? {
        keyring.install(Key::new(reader.array()?)).map_err(|_| RecordProblem::Field("keys"))?;
    }
    reader.close(keyring)
}

/// The marks of the encryption keys with which a member would restart. The record is published once the keys are in
/// the member's keyring file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptKeys {
    /// The version of the keyring in the file; 0 when a person wrote the file.
    pub version: u64,
    /// The marks of the keys. The first one seals.
    pub marks: Vec<KeyMark>,
}

impl KeptKeys {
    /// The key of a member's record: `keyring/<id>`.
    #[must_use]
    pub fn key(id: &str) -> String {
        format!("{KEPT_KEY_PREFIX}{id}")
    }

    /// Whether the file contains the key with this mark.
    #[must_use]
    pub fn holds(&self, mark: KeyMark) -> bool {
        self.marks.contains(&mark)
    }

    /// The key with which this member would seal after a restart.
    #[must_use]
    pub(crate) fn seals_with(&self) -> Option<KeyMark> {
        self.marks.first().copied()
    }
}

impl Record for KeptKeys {
    const BYTES_MAX: usize = 74;

    fn put(&self, out: &mut Vec<u8>) {
        let marks = &self.marks[..self.marks.len().min(KEYS_MAX)];
        out.extend(self.version.to_be_bytes());
        out.push(marks.len() as u8);
        marks.iter().for_each(|mark| out.extend(mark.0.to_be_bytes()));
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        let version = u64::from_be_bytes(reader.array()?);
        let mut marks = Vec::new();
        for _ in 0..count(reader)? {
            marks.push(KeyMark(u64::from_be_bytes(reader.array()?)));
        }
        Ok(Self { version, marks })
    }
}

/// Reads the number of keys that follow.
fn count(reader: &mut RecordReader<'_>) -> Result<u8, RecordProblem> {
    let count = reader.byte()?;
    let is_valid = (1..=KEYS_MAX).contains(&usize::from(count));
    is_valid.then_some(count).ok_or(RecordProblem::Field("keys"))
}
