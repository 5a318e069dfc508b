//! Reads the response of a node, which arrives in pieces of any size, and passes whole partitions to the output.

use std::collections::BTreeMap;
use std::io::BufRead;

use ringway_kv::dump_format::PARTITION_END_BEGIN;
use serde::Deserialize;

use super::output::BackupOutput;
use super::plan::BackupPlan;

/// The line after a partition.
#[derive(Deserialize)]
struct PartitionEnd {
    finished: u32,
    values: u64,
    damage: Option<String>,
}

/// The reader of one response. It holds one line in memory. Dropping it discards a partition that has not ended.
pub(super) struct ResponseReader<'b> {
    pub(super) plan: &'b mut BackupPlan,
    pub(super) output: &'b mut BackupOutput,
    /// Why partitions were refused.
    damages: &'b mut BTreeMap<u32, String>,
    line: Vec<u8>,
}

impl<'b> ResponseReader<'b> {
    pub(super) fn new(
        plan: &'b mut BackupPlan,
        output: &'b mut BackupOutput,
        damages: &'b mut BTreeMap<u32, String>,
    ) -> Self {
        Self { plan, output, damages, line: Vec::new() }
    }

    /// Reads the next piece.
    ///
    /// *Errors*: the output cannot be written, or the response is of an unknown form.
    pub(super) fn read(&mut self, mut piece: &[u8]) -> anyhow::Result<()> {
        while piece.read_until(b'\n', &mut self.line)? > 0 && self.line.ends_with(b"\n") {
            if self.line.starts_with(PARTITION_END_BEGIN) {
                self.end_partition(serde_json::from_slice(&self.line)?)?;
            } else {
                self.output.add_line(&self.line)?;
            }
            self.line.clear();
        }
        Ok(())
    }

    fn end_partition(&mut self, end: PartitionEnd) -> anyhow::Result<()> {
        let partition = end.finished;
        anyhow::ensure!(self.plan.missing().contains(&partition), "partition {partition} was not requested");
        if let Some(damage) = end.damage {
            self.output.discard_partition();
            self.damages.insert(partition, damage);
            return Ok(());
        }
        self.output.commit_partition(end.values)?;
        self.plan.record_arrival(partition);
        self.damages.remove(&partition);
        Ok(())
    }
}

impl Drop for ResponseReader<'_> {
    fn drop(&mut self) {
        self.output.discard_partition();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringway_kv::dump_format::DumpCluster;
    use ringway_topology::Ownership;

    use super::*;

    /// A partition with two values, of which one looks like the end of a partition.
    fn partition(number: u32, node: &str, damage: &str) -> String {
        format!(
            "{{\"key\":\"a{number}\",\"value\":\"{node}\"}}\n\
             {{\"key\":\"b{number}\",\"value\":\"\\n{{\\\"finished\\\":0}}\"}}\n\
             {{\"finished\":{number},\"values\":2,\"damage\":{damage}}}\n"
        )
    }

    /// The keys and values of a backup of two partitions, after these responses.
    fn backup_of(responses: &[&str], piece_bytes: usize) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let mut output = BackupOutput::create(&path).unwrap();
        let mut plan = BackupPlan::new(2, Ownership::Derived, Duration::ZERO);
        let mut damages = BTreeMap::new();
        for response in responses {
            let mut reader = ResponseReader::new(&mut plan, &mut output, &mut damages);
            for piece in response.as_bytes().chunks(piece_bytes) {
                reader.read(piece).unwrap();
            }
        }
        assert!(plan.missing().is_empty() && damages.is_empty(), "{plan:?} {damages:?}");
        assert_eq!(output.values, 4);
        output.finish(&DumpCluster { name: "shop".to_owned(), id: None, partitions: 2 }).unwrap();
        let text = std::fs::read_to_string(path).unwrap();
        let lines = text.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        lines
            .filter_map(|line| Some(format!("{} {:.2}", line["key"].as_str()?, line["value"].as_str()?)))
            .collect()
    }

    #[test]
    fn partition_whose_response_breaks_off_stands_once_in_the_backup() {
        let first = partition(0, "n1", "null");
        let broken = partition(1, "n1", "null");
        for length in (0..broken.len()).rev().step_by(7) {
            let response = format!("{first}{}", &broken[..length]);
            let values = backup_of(&[&response, &partition(1, "n2", "null")], length + 1);
            assert_eq!(values, ["a0 n1", "b0 \n{", "a1 n2", "b1 \n{"], "cut after {length} bytes");
        }
    }

    #[test]
    fn damaged_partition_is_left_out_until_it_arrives_whole() {
        let response = partition(0, "n1", "\"a checksum\"") + &partition(1, "n1", "null");
        let values = backup_of(&[&response, &partition(0, "n2", "null")], 1_000);
        assert_eq!(values, ["a1 n1", "b1 \n{", "a0 n2", "b0 \n{"]);
    }
}
