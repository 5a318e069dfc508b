//! Keys as numbers: the remainder of a division is the shard, and rows name ranges of shards.

use crate::TableProblem;
use crate::rows::Rows;

/// Largest number of shards.
pub const SHARDS_MAX: u32 = 1 << 20;

/// How keys become shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sharding {
    /// Number of shards. Range 1 – [`SHARDS_MAX`].
    pub count: u32,
    /// The number that is divided by `count`.
    pub number: KeyNumber,
}

/// The number that stands for a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KeyNumber {
    /// The key is a decimal number of any length. Zeros at its start do not count. A key with any other character, also
    /// with a sign, has no shard.
    #[default]
    Decimal,
    /// Kafka's hash of a key, without its sign: the shard is the partition that Kafka's default partitioner chooses.
    Murmur2,
}

impl Sharding {
    /// The shard of a key. `None` if the key is no number.
    #[must_use]
    pub fn shard(self, key: &[u8]) -> Option<u32> {
        let count = u64::from(self.count.max(1));
        let remainder = match self.number {
            KeyNumber::Decimal if key.is_empty() => return None,
            KeyNumber::Decimal => key.iter().try_fold(0, |remainder, byte| {
                byte.is_ascii_digit().then(|| (remainder * 10 + u64::from(byte - b'0')) % count)
            })?,
            KeyNumber::Murmur2 => u64::from(murmur2(key) & 0x7fff_ffff) % count,
        };
        u32::try_from(remainder).ok()
    }
}

/// MurmurHash2 with Kafka's seed (`org.apache.kafka.common.utils.Utils.murmur2`).
fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const FACTOR: u32 = 0x5bd1_e995;
    let mut hash = SEED ^ key.len() as u32;
    let mut words = key.chunks_exact(4);
    for word in &mut words {
        let word = u32::from_le_bytes([word[0], word[1], word[2], word[3]]).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (word ^ (word >> 24)).wrapping_mul(FACTOR);
    }
    let rest = words.remainder();
    if !rest.is_empty() {
        let rest = rest.iter().rev().fold(0, |word, byte| (word << 8) | u32::from(*byte));
        hash = (hash ^ rest).wrapping_mul(FACTOR);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}

/// The position of the row that has each shard.
///
/// *Errors*: a row is no shard or range, a shard has two rows, or has none.
pub(crate) fn rows_of_shards(rows: &Rows, sharding: Sharding) -> Result<Vec<usize>, TableProblem> {
    const FREE: usize = usize::MAX;
    let mut positions = vec![FREE; sharding.count as usize];
    for (at, row) in rows.iter() {
        let (first, last) =
            shard_range(row.key, sharding.count).map_err(|problem| TableProblem::row(row.key, problem))?;
        for shard in first..=last {
            let position = &mut positions[shard as usize];
            if *position != FREE {
                let other = crate::shown(rows.row_at(*position).0.key);
                return Err(TableProblem::row(
                    row.key,
                    format!("the row of `{other}` has shard {shard}, too"),
                ));
            }
            *position = at;
        }
    }
    let is_free = |position: &usize| *position == FREE;
    let Some(first) = positions.iter().position(is_free) else { return Ok(positions) };
    let last = first + positions[first..].iter().take_while(|position| is_free(position)).count() - 1;
    let missing = if first == last { format!("shard {first}") } else { format!("shards {first}-{last}") };
    Err(TableProblem::Whole(format!("no row has {missing}; the table needs 0-{}", sharding.count - 1)))
}

/// Parses `512` and `0-511`.
pub(crate) fn shard_range(key: &[u8], count: u32) -> Result<(u32, u32), String> {
    let number = |text: &str| {
        let is_number = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        text.parse::<u32>().ok().filter(|_| is_number)
    };
    let text = std::str::from_utf8(key).unwrap_or_default();
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = number(first.trim()).zip(number(last.trim()));
    let (first, last) = range.ok_or("a row of shards begins with a number or a range, as in `0-511`")?;
    if last >= count {
        return Err(format!("the last shard is {}", count - 1));
    }
    if first > last {
        return Err(format!("the range ends before it begins; write `{last}-{first}`"));
    }
    Ok((first, last))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decimal(count: u32) -> Sharding {
        Sharding { count, number: KeyNumber::Decimal }
    }

    #[test]
    fn shard_of_a_decimal_key_is_the_key_modulo_the_shard_count() {
        for (key, shard) in [
            ("0", Some(0)),
            ("7", Some(7)),
            ("007", Some(7)),
            ("1024", Some(0)),
            ("4711", Some(615)),
            // Python: 123456789012345678901234567890 % 1024
            ("123456789012345678901234567890", Some(722)),
            ("-3", None),
            ("+3", None),
            ("7x", None),
            ("", None),
            (" 7", None),
            ("٣", None),
        ] {
            assert_eq!(decimal(1_024).shard(key.as_bytes()), shard, "{key}");
        }
        assert_eq!(decimal(SHARDS_MAX).shard(&[b'9'; 4_096]).map(|shard| shard < SHARDS_MAX), Some(true));
    }

    /// The values are those of Kafka's `UtilsTest.testMurmur2`.
    #[test]
    fn murmur2_hash_matches_kafka() {
        for (key, hash) in [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107_i32),
        ] {
            assert_eq!(murmur2(key.as_bytes()) as i32, hash, "{key}");
        }
        let kafka = Sharding { count: 12, number: KeyNumber::Murmur2 };
        assert_eq!(kafka.shard(b"abc"), Some(479_470_107 % 12));
    }

    fn check(rows: &[&str]) -> Result<usize, String> {
        let mut all = Rows::default();
        rows.iter().for_each(|key| all.add(key.as_bytes(), "a").unwrap());
        rows_of_shards(&all, decimal(8)).map(|rows| rows.len()).map_err(|problem| problem.to_string())
    }

    #[test]
    fn shard_table_must_contain_every_shard_exactly_once() {
        assert_eq!(check(&["4-7", "0 - 2", "3"]), Ok(8));
        for (rows, cause) in [
            (&["0-7", "5"][..], "the row of `5`: the row of `0-7` has shard 5, too"),
            (&["0-4", "6-7"], "no row has shard 5; the table needs 0-7"),
            (&["0-4"], "no row has shards 5-7"),
            (&[], "no row has shards 0-7"),
            (&["0-8"], "the last shard is 7"),
            (&["7-0"], "write `0-7`"),
            (&["a"], "a number or a range"),
            (&["0-"], "a number or a range"),
            (&["-1"], "a number or a range"),
            (&["99999999999"], "a number or a range"),
        ] {
            let problem = check(rows).unwrap_err();
            assert!(problem.contains(cause), "{rows:?}: {problem}");
        }
    }
}
