//! A pool for each key by its hash, for keys that no table lists.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The pool of a key among several: the one with the highest `xxh3_64(key, seed)`, where the seed is `xxh3_64` of the
/// pool's name. A pool that is added takes keys from all others, and no other key moves.
#[must_use]
pub fn pool_by_hash<'p>(pools: impl IntoIterator<Item = &'p str>, key: &[u8]) -> Option<&'p str> {
    pools.into_iter().max_by_key(|pool| xxh3_64_with_seed(key, xxh3_64(pool.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_pool_takes_an_equal_share_of_all_keys_and_no_other_key_moves() {
        let (two, three) = (["a", "b"], ["a", "b", "c"]);
        let (mut moved, mut on_a) = (0, 0);
        for n in 0..3_000_u32 {
            let key = n.to_string();
            let before = pool_by_hash(two, key.as_bytes()).unwrap();
            let after = pool_by_hash(three, key.as_bytes()).unwrap();
            assert!(after == before || after == "c");
            moved += u32::from(after != before);
            on_a += u32::from(before == "a");
        }
        assert!((900..1_100).contains(&moved) && (1_350..1_650).contains(&on_a), "{moved} {on_a}");
        assert_eq!(pool_by_hash([], b"a"), None);
    }
}
