//! Rows in one block of text, and an index of 8 bytes per slot: a million host names take about 40 MB.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use crate::target::Target;
use crate::{KEY_BYTES_MAX, TARGETS_MAX, TableProblem};

/// A row's key: the decoded bytes by which requests are routed.
pub type Key = Box<[u8]>;

/// What a row says, in 16 bits: the position in [`Rows::targets`], or one of the two values below.
pub(crate) type Code = u16;
/// The row is another name; the other key follows the row's key.
pub(crate) const SAME_AS: Code = Code::MAX;
/// The row has been removed. Only rows beside a table say so.
pub(crate) const REMOVED: Code = Code::MAX - 1;

/// Rows in the order in which they were added.
///
/// *Memory*: 4 bytes per row beside its key. A row that is another name has its other key, too.
#[derive(Debug, Clone, Default)]
pub struct Rows {
    /// Each row: the key's length, the code, the key; for another name also the length of the other key and this key.
    text: Vec<u8>,
    count: usize,
    targets: Vec<Target>,
    /// The code of each target's text.
    codes: BTreeMap<Box<str>, Code>,
}

/// A row inside [`Rows`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Row<'r> {
    pub(crate) key: &'r [u8],
    pub(crate) code: Code,
    /// Empty unless `code` is [`SAME_AS`].
    pub(crate) same_as: &'r [u8],
}

impl Row<'_> {
    /// Whether both rows say the same. Their codes must come from the same list of targets.
    pub(crate) fn says_same(&self, other: &Self) -> bool {
        (self.code, self.same_as) == (other.code, other.same_as)
    }
}

impl Rows {
    /// No rows yet, with room for this many bytes of keys.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self { text: Vec::with_capacity(bytes), ..Self::default() }
    }

    /// No rows yet, with the codes of `other`.
    pub(crate) fn with_codes_of(other: &Self) -> Self {
        Self { targets: other.targets.clone(), codes: other.codes.clone(), ..Self::default() }
    }

    /// Adds a row. `target` is the text form of a [`Target`].
    ///
    /// # Errors
    /// The key is empty or too long, or the text is no target.
    ///
    /// *Cost*: no allocation for a target that an earlier row has.
    pub fn add(&mut self, key: &[u8], target: &str) -> Result<(), TableProblem> {
        self.check_key(key)?;
        if let Some(other) = target.strip_prefix('=').filter(|other| !other.is_empty()) {
            self.check_key(other.as_bytes())?;
            self.push(Row { key, code: SAME_AS, same_as: other.as_bytes() });
            return Ok(());
        }
        let code = self.code(target).map_err(|problem| TableProblem::row(key, problem))?;
        self.push(Row { key, code, same_as: &[] });
        Ok(())
    }

    fn check_key(&self, key: &[u8]) -> Result<(), TableProblem> {
        match key.len() {
            0 => Err(TableProblem::Whole("a row has no key".to_owned())),
            1..=KEY_BYTES_MAX => Ok(()),
            _ => Err(TableProblem::row(key, format!("a key has at most {KEY_BYTES_MAX} bytes"))),
        }
    }

    /// The code of a target's text, which is added if it is new.
    pub(crate) fn code(&mut self, target: &str) -> Result<Code, String> {
        if let Some(code) = self.codes.get(target) {
            return Ok(*code);
        }
        let parsed: Target = target.parse().map_err(|error: crate::TargetError| error.to_string())?;
        let code = Code::try_from(self.targets.len()).ok().filter(|_| self.targets.len() < TARGETS_MAX);
        let code = code.ok_or_else(|| format!("the table has over {TARGETS_MAX} different targets"))?;
        self.targets.push(parsed);
        self.codes.insert(target.into(), code);
        Ok(code)
    }

    pub(crate) fn knows(&self, target: &str) -> bool {
        self.codes.contains_key(target)
    }

    pub(crate) fn push(&mut self, row: Row<'_>) {
        let length = |text: &[u8]| u16::try_from(text.len()).unwrap_or_default().to_le_bytes();
        self.text.extend_from_slice(&length(row.key));
        self.text.extend_from_slice(&row.code.to_le_bytes());
        self.text.extend_from_slice(row.key);
        if row.code == SAME_AS {
            self.text.extend_from_slice(&length(row.same_as));
            self.text.extend_from_slice(row.same_as);
        }
        self.count += 1;
    }

    /// The targets by code.
    pub(crate) fn targets(&self) -> &[Target] {
        &self.targets
    }

    /// What one of these rows says. `None` if it has been removed.
    pub(crate) fn target_of(&self, row: Row<'_>) -> Option<Target> {
        match row.code {
            SAME_AS => Some(Target::SameAs(String::from_utf8_lossy(row.same_as).into_owned())),
            code => self.targets.get(usize::from(code)).cloned(),
        }
    }

    /// The row at this position of the text, and the position of the next one.
    #[inline]
    pub(crate) fn row_at(&self, at: usize) -> (Row<'_>, usize) {
        let (key, code) = self.key_at(at);
        let key_end = at + 4 + key.len();
        if code != SAME_AS {
            return (Row { key, code, same_as: &[] }, key_end);
        }
        let length = u16::from_le_bytes([self.text[key_end], self.text[key_end + 1]]);
        let end = key_end + 2 + usize::from(length);
        (Row { key, code, same_as: &self.text[key_end + 2..end] }, end)
    }

    /// The key and the code of the row at this position of the text.
    #[inline]
    fn key_at(&self, at: usize) -> (&[u8], u16) {
        let (&[length_low, length_high, code_low, code_high], rest) =
            self.text[at..].split_first_chunk().expect("a row begins there");
        let length = u16::from_le_bytes([length_low, length_high]);
        (&rest[..usize::from(length)], u16::from_le_bytes([code_low, code_high]))
    }

    /// All rows with their positions.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, Row<'_>)> {
        let mut next = 0;
        std::iter::from_fn(move || {
            let at = next;
            (at < self.text.len()).then(|| {
                let (row, end) = self.row_at(at);
                next = end;
                (at, row)
            })
        })
    }

    /// Number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there is no row.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn text_bytes(&self) -> usize {
        self.text.len()
    }
}

/// Copies rows into other [`Rows`], which may have other codes.
#[derive(Debug)]
pub(crate) struct RowCopy<'t> {
    targets: &'t [Target],
    /// The new code of each target that has been copied.
    codes: Vec<Option<Code>>,
}

impl<'t> RowCopy<'t> {
    /// `targets`: those of the copied rows.
    pub(crate) fn new(targets: &'t [Target]) -> Self {
        Self { targets, codes: vec![None; targets.len()] }
    }

    pub(crate) fn push(&mut self, row: Row<'_>, to: &mut Rows) -> Result<(), TableProblem> {
        let code = match self.codes.get(usize::from(row.code)) {
            // Another name, or a removed row.
            None => row.code,
            Some(Some(code)) => *code,
            Some(None) => {
                let target = self.targets[usize::from(row.code)].to_string();
                let code = to.code(&target).map_err(|problem| TableProblem::row(row.key, problem))?;
                self.codes[usize::from(row.code)] = Some(code);
                code
            }
        };
        to.push(Row { code, ..row });
        Ok(())
    }
}

/// Rows that are found by their key.
///
/// A slot has the position of a row plus 1 and some bits of the key's hash. 0 is a free slot. A key's slot is the first
/// one from `hash × slots / 2^64` on that has the key. At least a quarter of all slots is free.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeyedRows {
    rows: Rows,
    slots: Vec<u64>,
}

/// Number of bits for the position of a row.
const POSITION_BITS: u32 = 40;

fn slot_word(position: usize, hash: u64) -> u64 {
    (hash << POSITION_BITS) | (position as u64 + 1)
}

#[inline]
fn position_in(slot: u64) -> usize {
    (slot & ((1 << POSITION_BITS) - 1)) as usize - 1
}

#[inline]
pub(crate) fn hash_of(key: &[u8]) -> u64 {
    xxh3_64(key)
}

impl KeyedRows {
    /// Makes the index.
    ///
    /// *Errors*: two rows have the same key.
    pub(crate) fn new(rows: Rows) -> Result<Self, TableProblem> {
        let slots = if rows.is_empty() { 0 } else { rows.len() + rows.len() / 3 + 1 };
        let mut keyed = Self { rows, slots: vec![0; slots] };
        let mut next = 0;
        while next < keyed.rows.text_bytes() {
            let (row, end) = keyed.rows.row_at(next);
            let hash = hash_of(row.key);
            match keyed.slot(hash, row.key) {
                Ok(_) => return Err(TableProblem::row(row.key, "the key has two rows; keep one of them")),
                Err(free) => keyed.slots[free] = slot_word(next, hash),
            }
            next = end;
        }
        Ok(keyed)
    }

    /// The slot of this key and the code of its row, or the free slot in which it would be.
    #[inline(always)]
    fn slot(&self, hash: u64, key: &[u8]) -> Result<(usize, u16), usize> {
        let start = (u128::from(hash) * self.slots.len() as u128) >> 64;
        let mut at = start as usize;
        loop {
            let slot = self.slots[at];
            if slot == 0 {
                return Err(at);
            }
            let has_same_bits = slot >> POSITION_BITS == (hash << POSITION_BITS) >> POSITION_BITS;
            if has_same_bits {
                let (stored, code) = self.rows.key_at(position_in(slot));
                if stored == key {
                    return Ok((at, code));
                }
            }
            at = if at + 1 == self.slots.len() { 0 } else { at + 1 };
        }
    }

    #[inline]
    fn row_in(&self, slot: u64) -> Row<'_> {
        self.rows.row_at(position_in(slot)).0
    }

    /// The code of the row of a key with this hash.
    #[inline(always)]
    pub(crate) fn find_code(&self, hash: u64, key: &[u8]) -> Option<u16> {
        if self.slots.is_empty() {
            return None;
        }
        self.slot(hash, key).ok().map(|(_, code)| code)
    }

    /// The row of a key with this hash.
    #[inline]
    pub(crate) fn find(&self, hash: u64, key: &[u8]) -> Option<Row<'_>> {
        self.find_slot(hash, key).map(|(_, row)| row)
    }

    /// The row of a key with this hash, and its slot.
    #[inline]
    pub(crate) fn find_slot(&self, hash: u64, key: &[u8]) -> Option<(usize, Row<'_>)> {
        if self.slots.is_empty() {
            return None;
        }
        self.slot(hash, key).ok().map(|(at, _)| (at, self.row_in(self.slots[at])))
    }

    /// All rows with their slots, in the order of the slots.
    pub(crate) fn by_slot(&self) -> impl Iterator<Item = (usize, Row<'_>)> {
        self.slots
            .iter()
            .enumerate()
            .filter(|(_, slot)| **slot != 0)
            .map(|(at, slot)| (at, self.row_in(*slot)))
    }

    pub(crate) fn slots(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn rows(&self) -> &Rows {
        &self.rows
    }

    /// Bytes in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.rows.text_bytes() + self.slots.len() * size_of::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_row_takes_less_than_45_bytes_of_memory() {
        let mut rows = Rows::default();
        for n in 0..100_000 {
            rows.add(format!("shop-{n:06}.example.com").as_bytes(), &format!("pod-{}", n % 120)).unwrap();
        }
        let keyed = KeyedRows::new(rows).unwrap();
        assert!(keyed.bytes() < 45 * 100_000, "{} bytes", keyed.bytes());
        for n in 0..100_000 {
            let key = format!("shop-{n:06}.example.com");
            let row = keyed.find(hash_of(key.as_bytes()), key.as_bytes()).unwrap();
            assert_eq!(
                keyed.rows().targets()[usize::from(row.code)],
                Target::Pool(format!("pod-{}", n % 120))
            );
        }
        assert_eq!(keyed.find(hash_of(b"shop"), b"shop"), None);
    }

    #[test]
    fn table_key_may_contain_any_bytes_up_to_the_maximum_length() {
        let mut rows = Rows::default();
        let long = [0xff_u8; KEY_BYTES_MAX];
        rows.add(&long, "a").unwrap();
        rows.add(b"\0", &format!("={}", "x".repeat(KEY_BYTES_MAX))).unwrap();
        assert!(
            rows.add(&[1; KEY_BYTES_MAX + 1], "a").unwrap_err().to_string().contains("at most 4096 bytes")
        );
        assert!(rows.add(b"a", &format!("={}", "x".repeat(KEY_BYTES_MAX + 1))).is_err());
        assert!(rows.add(b"", "a").unwrap_err().to_string().contains("no key"));
        assert!(rows.add(b"a", "=").unwrap_err().to_string().contains("the row of `a`"));
        let keyed = KeyedRows::new(rows).unwrap();
        assert_eq!(keyed.find(hash_of(&long), &long).unwrap().code, 0);
        assert_eq!(keyed.find(hash_of(b"\0"), b"\0").unwrap().same_as.len(), KEY_BYTES_MAX);
    }

    #[test]
    fn number_of_different_targets_in_a_table_is_limited() {
        let mut rows = Rows::default();
        for n in 0..TARGETS_MAX {
            rows.add(b"k", &format!("p{n}")).unwrap();
        }
        assert!(rows.add(b"k", "one-more").unwrap_err().to_string().contains("65000 different targets"));
        rows.add(b"k", "p0").unwrap();
    }
}
