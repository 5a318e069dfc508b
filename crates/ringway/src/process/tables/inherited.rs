//! The rows of directories, as a hot restart passes them on. Without them, the new process would ask for all keys at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringway_proxy::{Directory, DirectoryRow};
use ringway_table_source::DirectoryOptions;
use serde::{Deserialize, Serialize};

/// The rows of one directory.
#[derive(Serialize, Deserialize)]
pub(crate) struct InheritedRows {
    url: String,
    /// For each pool: its keys, each with its age in milliseconds. Each character of a key stands for one byte.
    pools: BTreeMap<String, Vec<(String, u64)>>,
}

impl InheritedRows {
    pub(super) fn of(directory: &Directory, options: &DirectoryOptions) -> Self {
        let mut pools = BTreeMap::<_, Vec<_>>::new();
        for DirectoryRow { key, pool, age } in directory.rows() {
            let key = key.iter().copied().map(char::from).collect();
            pools.entry(pool).or_default().push((key, age.as_millis() as u64));
        }
        let pools = pools.into_iter().map(|(pool, keys)| (pool.to_string(), keys)).collect();
        Self { url: options.url.to_string(), pools }
    }

    /// The rows for a directory with these options. Another URL may have other rows, so it gets none.
    pub(super) fn into_rows(self, options: &DirectoryOptions) -> Vec<DirectoryRow> {
        let mut rows = Vec::new();
        if self.url != options.url.to_string() {
            return rows;
        }
        for (pool, keys) in self.pools {
            let pool = Arc::<str>::from(pool);
            for (key, age) in keys {
                let key: Vec<u8> = key.chars().map(|character| character as u8).collect();
                let age = Duration::from_millis(age);
                rows.push(DirectoryRow { key: key[..].into(), pool: Arc::clone(&pool), age });
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(url: &str) -> DirectoryOptions {
        DirectoryOptions::new(url.parse().unwrap(), Default::default())
    }

    #[tokio::test(start_paused = true)]
    async fn rows_keep_their_bytes_pools_and_ages_unless_the_url_has_changed() {
        let old = options("http://127.0.0.1:1/{key}");
        let row = |byte: u8| DirectoryRow {
            key: [b'k', byte, 0xc3][..].into(),
            pool: format!("pool-{}", byte % 3).into(),
            age: Duration::from_secs(u64::from(byte) * 100),
        };
        let expected: Vec<_> = (0..=255).map(row).collect();
        let expired = DirectoryRow { key: b"old"[..].into(), age: old.limits.keep * 2, ..row(0) };
        let (directory, _questions) =
            Directory::with_rows([&expected[..], &[expired]].concat(), old.limits, old.timeout);
        let message = serde_json::to_string(&InheritedRows::of(&directory, &old)).unwrap();
        let received = || serde_json::from_str::<InheritedRows>(&message).unwrap();

        let mut rows = received().into_rows(&old);
        rows.sort_by_key(|row| row.age);
        assert_eq!(rows, expected);
        assert_eq!(received().into_rows(&options("http://127.0.0.1:2/{key}")), []);
    }
}
