//! The number of the cluster's partitions, in a file of the data directory. A dump of a stopped node needs the number
//! to say how much of the cluster it covers.
//!
//! The number is not in `identity.json`, because earlier versions refuse unknown fields there.

use std::path::Path;
use std::{fs, io};

use ringway_topology::PartitionCount;

use crate::identity::write_durably;

const FILE: &str = "partitions";

/// Records the number. Call it only after the cluster has accepted this node's settings.
///
/// # Errors
/// The file cannot be written.
pub fn record(dir: &Path, count: PartitionCount) -> io::Result<()> {
    if read(dir) == Some(count) {
        return Ok(());
    }
    write_durably(dir, FILE, format!("{}\n", count.get()).as_bytes())
}

/// The recorded number. `None` if the file is missing or damaged.
#[must_use]
pub fn read(dir: &Path) -> Option<PartitionCount> {
    let text = fs::read_to_string(dir.join(FILE)).ok()?;
    // A file without its line break was cut, and `16384` must not become `16`.
    PartitionCount::new(text.strip_suffix('\n')?.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_damaged_partition_count_is_unknown_until_it_is_recorded() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()), None);
        for damaged in ["", "16", "100\n", "x\n"] {
            fs::write(dir.path().join(FILE), damaged).unwrap();
            assert_eq!(read(dir.path()), None, "{damaged:?}");
        }
        let count = PartitionCount::new(16_384).unwrap();
        record(dir.path(), count).unwrap();
        assert_eq!(read(dir.path()), Some(count));
    }
}
