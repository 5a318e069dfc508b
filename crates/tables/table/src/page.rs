//! The rows of a table in parts of bounded size, for a copy in another process.

use crate::{Table, Target};

impl Table {
    /// The key and the text of the target of each row after the first `after` rows, until they have `bytes_max` bytes.
    /// Empty only if there are no more rows. [`Rows::add`](crate::Rows::add) reads the texts.
    ///
    /// *Cost*: grows with the number of all rows.
    #[must_use]
    pub fn page(&self, after: usize, bytes_max: usize) -> Vec<(String, String)> {
        let (mut seen, mut bytes, mut rows) = (0, 0, Vec::new());
        self.each_row(|row| {
            seen += 1;
            if seen > after
                && bytes < bytes_max
                && let Some(target) = self.target_of(row)
            {
                let row = (String::from_utf8_lossy(row.key).into_owned(), target.to_string());
                bytes += row.0.len() + row.1.len();
                rows.push(row);
            }
        });
        rows
    }

    /// The key of a row that names this pool.
    ///
    /// *Cost*: one pass over all rows.
    #[must_use]
    pub fn row_of_pool(&self, pool: &str) -> Option<&[u8]> {
        let names_pool = |target: &Target| match target {
            Target::Hold(Some(change)) => change.from == pool || change.to == pool,
            other => other.pool() == Some(pool),
        };
        let mut found = None;
        self.each_row(|row| {
            if found.is_none() && self.targets().get(usize::from(row.code)).is_some_and(names_pool) {
                found = Some(row.key);
            }
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use crate::{Lookup, Rows, Table, Update, Version};

    #[test]
    fn pages_of_a_table_contain_every_current_row_once() {
        let mut rows = Rows::default();
        for n in 0..10 {
            rows.add(format!("key-{n}").as_bytes(), "north").unwrap();
        }
        let table = Table::of_rows(Lookup::Key, Version(1, 0), rows).unwrap();
        let changed = vec![
            (b"key-3".as_slice().into(), None),
            (b"key-4".as_slice().into(), Some("south".parse().unwrap())),
            (b"name".as_slice().into(), Some("=key-4".parse().unwrap())),
        ];
        let table = table.apply(Update::Rows { version: Version(2, 0), changed }).unwrap();
        let mut copy = Vec::new();
        loop {
            let page = table.page(copy.len(), 25);
            assert!(page.len() <= 3, "{page:?}");
            if page.is_empty() {
                break;
            }
            copy.extend(page);
        }
        copy.sort();
        let text = copy.iter().map(|(key, target)| format!("{key},{target}")).collect::<Vec<_>>().join(" ");
        let north = |n: &str| format!("key-{n},north");
        let mut expected: Vec<_> = ["0", "1", "2", "5", "6", "7", "8", "9"].map(north).into();
        expected.extend(["key-4,south".to_owned(), "name,=key-4".to_owned()]);
        expected.sort();
        assert_eq!(text, expected.join(" "));
        assert_eq!(copy.len(), table.len());
    }
}
