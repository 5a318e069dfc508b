//! Maps a key to its hash, whose top bits are its partition. A change here would lose stored keys.

use std::fmt;
use std::sync::LazyLock;

use ringway_topology::{KeyHasher, PartitionCount};
use xxhash_rust::xxh3::xxh3_64;

/// Number of databases of a server with default settings. Only these can be spread.
pub const DATABASES: u8 = 16;
/// Largest number of databases that clients can select.
pub const DATABASES_MAX: u16 = 256;
/// Number of slots of a Redis Cluster.
pub const SLOTS: u32 = 1 << SLOT_BITS;
const SLOT_BITS: u32 = 14;

/// The texts that are hashed for the keys of a database that lives whole on one server: `db0`, `db1` and so on.
static DATABASE_NAMES: LazyLock<Vec<String>> =
    LazyLock::new(|| (0..DATABASES_MAX).map(|database| format!("db{database}")).collect());

/// The function that hashes keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyHash {
    /// CRC16, as in a Redis Cluster. With 16,384 partitions, a partition is a slot.
    Redis,
    /// The hash of the pool's placement, as for requests over HTTP.
    Placement,
}

/// The rules by which keys get their hashes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRules {
    /// The hash function.
    pub hash: KeyHash,
    /// Groups of patterns. All keys that match a pattern of one group are in one partition. No group is empty.
    pub together: Vec<Vec<String>>,
    /// Whether the keys of each database are spread over the servers. Other databases live whole on one server.
    pub spread: [bool; DATABASES as usize],
}

impl Default for KeyRules {
    fn default() -> Self {
        Self {
            hash: KeyHash::Redis,
            together: Vec::new(),
            spread: std::array::from_fn(|database| database == 0),
        }
    }
}

impl KeyRules {
    /// The text whose hash determines the partition of a key.
    ///
    /// ```
    /// use ringway_resp::keys::KeyRules;
    ///
    /// let rules = KeyRules { together: vec![vec!["bull:*".to_owned()]], ..KeyRules::default() };
    /// assert_eq!(rules.hashed(0, b"cart:{user7}:items"), b"user7");
    /// assert_eq!(rules.hashed(0, b"bull:mail:wait"), b"bull:*");
    /// assert_eq!(rules.hashed(1, b"any"), b"db1");
    /// ```
    #[must_use]
    pub fn hashed<'a>(&'a self, database: u8, key: &'a [u8]) -> &'a [u8] {
        if !self.is_spread(database) {
            return DATABASE_NAMES[usize::from(database)].as_bytes();
        }
        self.shared_text(key).unwrap_or(key)
    }

    /// The text that a key of a spread database shares with other keys: that of its group, or its hash tag.
    #[inline]
    #[must_use]
    pub fn shared_text<'a>(&'a self, key: &'a [u8]) -> Option<&'a [u8]> {
        self.group_of(key).or_else(|| hash_tag(key))
    }

    /// The first pattern of the group in `together` that a key belongs to.
    #[inline]
    #[must_use]
    pub fn group_of(&self, key: &[u8]) -> Option<&[u8]> {
        let has_key = |group: &&Vec<String>| group.iter().any(|pattern| matches(pattern.as_bytes(), key));
        self.together.iter().find(has_key).map(|group| group[0].as_bytes())
    }

    /// The first pattern in `together` that matches a key.
    #[must_use]
    pub fn pattern_of(&self, key: &[u8]) -> Option<&str> {
        self.together.iter().flatten().map(String::as_str).find(|pattern| matches(pattern.as_bytes(), key))
    }

    /// Like [`Self::group_of`], for a group that has every key with this prefix.
    #[must_use]
    pub fn group_of_prefix(&self, prefix: &[u8]) -> Option<&[u8]> {
        let covers = |pattern: &String| pattern.ends_with('*') && matches(pattern.as_bytes(), prefix);
        self.together.iter().find(|group| group.iter().any(covers)).map(|group| group[0].as_bytes())
    }

    /// The hash of a key. The bits below those of the partition differ between keys, so that hot keys can be told apart.
    #[inline]
    #[must_use]
    pub fn hash(&self, hasher: &KeyHasher, database: u8, key: &[u8]) -> u64 {
        const OWN_BITS: u64 = u64::MAX >> PartitionCount::LOG2_MAX;
        self.partition_hash(hasher, database, key) & !OWN_BITS | xxh3_64(key) & OWN_BITS
    }

    /// Like [`Self::hash`], but only the bits of the partition have a meaning.
    #[inline(always)]
    #[must_use]
    pub fn partition_hash(&self, hasher: &KeyHasher, database: u8, key: &[u8]) -> u64 {
        let is_plain = self.is_spread(database) && self.together.is_empty() && !has_brace(key);
        let hashed = if is_plain { key } else { self.hashed(database, key) };
        match self.hash {
            KeyHash::Redis => u64::from(crc16(hashed)) << (u64::BITS - SLOT_BITS),
            KeyHash::Placement => hasher.hash(hashed),
        }
    }

    /// Whether the keys of a database are spread over the servers.
    #[inline]
    #[must_use]
    pub fn is_spread(&self, database: u8) -> bool {
        self.spread.get(usize::from(database)) == Some(&true)
    }

    /// Whether all keys that begin with this text are in the partition of the text itself.
    #[must_use]
    pub fn is_partition_fixed_by(&self, database: u8, prefix: &[u8]) -> bool {
        if !self.is_spread(database) {
            return true;
        }
        for group in &self.together {
            let patterns = || group.iter().map(String::as_bytes);
            if patterns().any(|pattern| pattern.ends_with(b"*") && matches(pattern, prefix)) {
                return true;
            }
            let may_match = |pattern: &[u8]| {
                let literal = pattern.iter().take_while(|byte| !b"*?".contains(byte));
                literal.zip(prefix).all(|(own, other)| own == other)
            };
            if patterns().any(may_match) {
                return false;
            }
        }
        hash_tag(prefix).is_some()
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Redis { "redis" } else { "placement" })
    }
}

/// The slot of a key in a Redis Cluster.
#[must_use]
pub fn slot(key: &[u8]) -> u32 {
    u32::from(crc16(hash_tag(key).unwrap_or(key))) % SLOTS
}

/// A pattern for `together` that fits a key and the keys of its application, such as `bull:*` for `bull:mail:wait`.
/// `None` if the key does not begin with a name.
#[must_use]
pub fn prefix_pattern(key: &[u8]) -> Option<String> {
    const PREFIX_BYTES_MAX: usize = 40;
    let start = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let name_length =
        start.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(byte)).count();
    let length = match start.get(name_length) {
        Some(b':') if name_length > 0 => name_length + 1,
        _ => start.iter().take_while(|byte| byte.is_ascii_alphabetic() || **byte == b'_').count(),
    };
    (length > 0).then(|| format!("{}*", start[..length].escape_ascii()))
}

/// The line for `redis` in a pool's settings that makes one group of these patterns.
#[must_use]
pub fn together_setting<'p>(patterns: impl IntoIterator<Item = &'p str>) -> String {
    let quoted: Vec<String> = patterns.into_iter().map(|pattern| format!("\"{pattern}\"")).collect();
    match quoted.as_slice() {
        [pattern] => format!("together: [{pattern}]"),
        _ => format!("together: [[{}]]", quoted.join(", ")),
    }
}

/// The text between the first `{` and the next `}`, unless it is empty.
#[inline]
#[must_use]
pub fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[key.iter().position(|byte| *byte == b'{')? + 1..];
    Some(&rest[..rest.iter().position(|byte| *byte == b'}')?]).filter(|tag| !tag.is_empty())
}

/// Whether a key contains `{`. It compares four bytes at a time.
#[inline(always)]
fn has_brace(key: &[u8]) -> bool {
    let Some(last) = key.last_chunk() else { return key.contains(&b'{') };
    let is_in = |bytes: &[u8; 4]| {
        // A brace becomes a zero byte. Only then does the subtraction set a top bit that was clear.
        let word = u32::from_le_bytes(*bytes) ^ u32::from_le_bytes([b'{'; 4]);
        word.wrapping_sub(0x0101_0101) & !word & 0x8080_8080 != 0
    };
    is_in(last) || key.as_chunks().0.iter().any(is_in)
}

/// CRC-16/XMODEM. *Source*: the Redis Cluster specification.
#[inline(always)]
fn crc16(text: &[u8]) -> u16 {
    // The checksum of each byte with 0 to 3 zeros behind it. So four bytes need no result of one another.
    static TABLES: [[u16; 256]; 4] = {
        let (mut tables, mut crc, mut step) = ([[0; 256]; 4], 0_u16, 0);
        while step < 256 * 32 {
            let (byte, bit) = (step / 32, step % 32);
            crc = if bit == 0 { (byte as u16) << 8 } else { crc };
            crc = if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 };
            tables[bit / 8][byte] = crc;
            step += 1;
        }
        tables
    };
    let of = |zeros: usize, byte: u8| TABLES[zeros][usize::from(byte)];
    let (words, rest) = text.as_chunks();
    let crc = words.iter().fold(0_u16, |crc, &[a, b, c, d]| {
        of(3, (crc >> 8) as u8 ^ a) ^ of(2, crc as u8 ^ b) ^ of(1, c) ^ of(0, d)
    });
    let [high, low] = crc.to_be_bytes();
    match *rest {
        [a] => crc << 8 ^ of(0, high ^ a),
        [a, b] => of(1, high ^ a) ^ of(0, low ^ b),
        [a, b, c] => of(2, high ^ a) ^ of(1, low ^ b) ^ of(0, c),
        _ => crc,
    }
}

/// Whether a key matches a pattern, in which `*` stands for any bytes and `?` for one byte.
///
/// *Cost*: at most the product of both lengths.
fn matches(pattern: &[u8], key: &[u8]) -> bool {
    let (mut in_pattern, mut in_key) = (0, 0);
    // The positions after the last `*` and after the bytes that it has taken.
    let mut star = None;
    while in_key < key.len() {
        match (pattern.get(in_pattern), star) {
            (Some(b'*'), _) if in_pattern + 1 == pattern.len() => return true,
            (Some(b'*'), _) => {
                in_pattern += 1;
                star = Some((in_pattern, in_key));
            }
            (Some(byte), _) if *byte == b'?' || *byte == key[in_key] => {
                (in_pattern, in_key) = (in_pattern + 1, in_key + 1);
            }
            (_, Some((after_star, taken))) => {
                (in_pattern, in_key) = (after_star, taken + 1);
                star = Some((in_pattern, in_key));
            }
            (_, None) => return false,
        }
    }
    pattern[in_pattern..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use ringway_topology::ClusterSettings;

    use super::*;

    fn hasher() -> KeyHasher {
        KeyHasher::new(&ClusterSettings::new("a".parse().unwrap(), PartitionCount::new(SLOTS).unwrap()))
    }

    fn with_groups(groups: &[&[&str]]) -> KeyRules {
        let together = groups.iter().map(|group| group.iter().map(ToString::to_string).collect());
        KeyRules { together: together.collect(), ..KeyRules::default() }
    }

    #[test]
    fn partition_is_the_slot_of_a_redis_cluster() {
        for (key, expected) in [("123456789", 0x31c3), ("hello", 866), ("a{hello}{b}", 866), ("", 0)] {
            let hash = KeyRules::default().hash(&hasher(), 0, key.as_bytes());
            assert_eq!((slot(key.as_bytes()), hasher().partition_of(hash).0), (expected, expected), "{key}");
        }
        for key in ["{}{a}", "}a{", "{a"] {
            assert_eq!(hash_tag(key.as_bytes()), None, "{key}");
        }
    }

    #[test]
    fn hash_of_the_placement_gives_the_partition_of_a_request_over_http() {
        let (rules, hasher) = (KeyRules { hash: KeyHash::Placement, ..KeyRules::default() }, hasher());
        let partition = hasher.partition_of(rules.hash(&hasher, 0, b"user7"));
        assert_eq!(partition, hasher.partition_of(hasher.hash(b"user7")));
    }

    #[test]
    fn keys_of_a_group_share_a_partition_and_keep_their_own_hashes() {
        let rules = with_groups(&[&["celery*", "*.pidbox*", "q?"]]);
        let hashes = ["celery", "a.b.pidbox{x}", "q1"].map(|key| rules.hash(&hasher(), 0, key.as_bytes()));
        assert_eq!(hashes.map(|hash| hasher().partition_of(hash).0), [slot(b"celery*"); 3]);
        assert!(hashes[0] != hashes[1] && hashes[1] != hashes[2]);
        for key in ["celer", "a.pidbo", "q", "q12"].map(str::as_bytes) {
            assert_eq!(rules.hashed(0, key), key);
        }
    }

    #[test]
    fn prefix_fixes_the_partition_only_by_a_tag_a_group_or_a_whole_database() {
        let rules = with_groups(&[&["{t}x:*"], &["job:*"]]);
        for (database, prefix, expected) in
            [(0, "{u}w_", true), (0, "job:w_", true), (1, "", true), (0, "w_", false), (0, "{t}", false)]
        {
            assert_eq!(rules.is_partition_fixed_by(database, prefix.as_bytes()), expected, "{prefix}");
        }
    }

    #[test]
    fn brace_is_found_at_each_position_among_any_other_bytes() {
        for (length, other) in (0..14).flat_map(|length| (0..=255).map(move |other| (length, other))) {
            for position in 0..=length {
                let key: Vec<u8> = (0..length).map(|at| if at == position { b'{' } else { other }).collect();
                assert_eq!(has_brace(&key), key.contains(&b'{'), "{key:?}");
            }
        }
    }

    #[test]
    fn checksum_is_that_of_a_division_bit_by_bit() {
        let text: Vec<u8> = (0..=255).flat_map(|byte| [byte; 5]).collect();
        let mut crc = 0_u16;
        for (length, byte) in text.iter().enumerate() {
            assert_eq!(crc16(&text[..length]), crc, "{length} bytes");
            crc = (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| crc << 1 ^ ((crc >> 15) * 0x1021));
        }
    }
}
