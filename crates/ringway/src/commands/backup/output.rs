//! The file of a backup. It gets only whole partitions, and gets its last lines and its name only when it has all.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::Context;
use ringway_kv::dump_format::{DumpCluster, DumpSource, FIRST_LINE_BEGIN, end_line};
use tempfile::{SpooledTempFile, TempPath, spooled_tempfile_in};

/// Largest part of a partition that waits in memory, in bytes. A larger partition waits in a temporary file.
const PARTITION_MEMORY_MAX: usize = 8 << 20;
/// Size of the buffer before each file, in bytes.
const BUFFER_BYTES: usize = 256 << 10;

/// A backup that is being written. Dropping it removes the temporary files.
pub(super) struct BackupOutput {
    name: String,
    file: BufWriter<File>,
    /// `None` for standard output, a pipe or a device.
    replacement: Option<Replacement>,
    /// The lines of the partition that is arriving.
    partition: BufWriter<SpooledTempFile>,
    spool_dir: PathBuf,
    has_first_line: bool,
    pub(super) values: u64,
    pub(super) bytes: u64,
}

/// A temporary file that replaces another one at the end.
struct Replacement {
    temporary: TempPath,
    path: PathBuf,
}

impl BackupOutput {
    /// Prepares a backup to `path`, or to standard output for `-`. An existing file stays as it is.
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        if path.as_os_str() == "-" {
            let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            return Ok(Self::new("standard output".to_owned(), file, None));
        }
        let name = path.display().to_string();
        let (file, replacement) = open(path).with_context(|| format!("{name} cannot be written"))?;
        Ok(Self::new(name, file, replacement))
    }

    fn new(name: String, file: File, replacement: Option<Replacement>) -> Self {
        let spool_dir =
            replacement.as_ref().map_or_else(std::env::temp_dir, |it| parent(&it.path).to_owned());
        Self {
            name,
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            replacement,
            partition: new_spool(&spool_dir),
            spool_dir,
            has_first_line: false,
            values: 0,
            bytes: 0,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Whether the backup goes to a temporary file first.
    pub(super) fn is_replacement(&self) -> bool {
        self.replacement.is_some()
    }

    /// Adds a line to the partition that is arriving.
    pub(super) fn add_line(&mut self, line: &[u8]) -> anyhow::Result<()> {
        self.partition.write_all(line).with_context(|| self.spool_problem())
    }

    /// Forgets the lines of the partition that was arriving.
    pub(super) fn discard_partition(&mut self) {
        let discarded = std::mem::replace(&mut self.partition, new_spool(&self.spool_dir));
        // Dropping the writer itself would write its buffer.
        drop(discarded.into_parts());
    }

    /// Writes the lines of the partition that has arrived.
    pub(super) fn commit_partition(&mut self, values: u64) -> anyhow::Result<()> {
        self.partition.rewind().with_context(|| self.spool_problem())?;
        let (mut lines, _) = std::mem::replace(&mut self.partition, new_spool(&self.spool_dir)).into_parts();
        self.values += values;
        self.write(&mut lines).with_context(|| format!("{} cannot be written", self.name))
    }

    /// Writes the last lines, which say that the backup has every partition of `cluster`. Then gives the file its name.
    pub(super) fn finish(mut self, cluster: &DumpCluster) -> anyhow::Result<()> {
        let mut lines = cluster.coverage_line(DumpSource::Backup, 0..cluster.partitions);
        lines.extend(end_line(self.values));
        let problem = format!("{} cannot be written", self.name);
        self.write(&mut lines.as_slice()).and_then(|()| self.close()).context(problem)
    }

    fn write(&mut self, lines: &mut impl Read) -> io::Result<()> {
        // The mark replaces the first byte, an opening brace.
        if !self.has_first_line && lines.read(&mut [0])? == 1 {
            self.file.write_all(FIRST_LINE_BEGIN)?;
            self.has_first_line = true;
        }
        self.bytes += io::copy(lines, &mut self.file)?;
        Ok(())
    }

    fn close(mut self) -> io::Result<()> {
        self.file.flush()?;
        let Some(Replacement { temporary, path }) = self.replacement else { return Ok(()) };
        self.file.get_ref().sync_all()?;
        temporary.persist(&path)?;
        File::open(parent(&path))?.sync_all()
    }

    fn spool_problem(&self) -> String {
        format!("a temporary file in {} cannot be written", self.spool_dir.display())
    }
}

fn open(path: &Path) -> io::Result<(File, Option<Replacement>)> {
    let path = match fs::metadata(path) {
        // A rename would replace the pipe or the device itself.
        Ok(metadata) if !metadata.is_file() => return Ok((File::options().write(true).open(path)?, None)),
        // A symbolic link stays, and its target is replaced.
        Ok(_) => fs::canonicalize(path)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.to_string_lossy().ends_with('/') => {
            path.to_owned()
        }
        Err(error) => return Err(error),
    };
    let created = tempfile::Builder::new().prefix(".ringway-backup-").tempfile_in(parent(&path))?;
    let (file, temporary) = created.into_parts();
    Ok((file, Some(Replacement { temporary, path })))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn new_spool(dir: &Path) -> BufWriter<SpooledTempFile> {
    BufWriter::with_capacity(BUFFER_BYTES, spooled_tempfile_in(PARTITION_MEMORY_MAX, dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster() -> DumpCluster {
        DumpCluster { name: "shop".to_owned(), id: None, partitions: 2 }
    }

    #[test]
    fn earlier_backup_is_replaced_only_by_a_finished_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        fs::write(&path, "last night").unwrap();
        let link = dir.path().join("latest");
        std::os::unix::fs::symlink("backup", &link).unwrap();
        let begin = || {
            let mut output = BackupOutput::create(&link).unwrap();
            output.add_line(b"{\"key\":\"a\"}\n").unwrap();
            output.commit_partition(1).unwrap();
            output
        };
        drop(begin());
        assert_eq!(fs::read_to_string(&path).unwrap(), "last night");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "the temporary file is removed");
        begin().finish(&cluster()).unwrap();
        assert!(fs::read_to_string(&path).unwrap().starts_with("{\"has_end\":true,\"key\":\"a\"}\n"));
        assert!(link.is_symlink());
    }

    #[test]
    fn large_partition_waits_in_a_file_and_arrives_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let mut output = BackupOutput::create(&path).unwrap();
        let line = format!("{{\"value\":\"{}\"}}\n", "x".repeat(PARTITION_MEMORY_MAX / 2));
        for _ in 0..3 {
            output.add_line(line.as_bytes()).unwrap();
        }
        assert!(output.partition.get_ref().is_rolled());
        output.commit_partition(3).unwrap();
        output.finish(&cluster()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap().matches(&line[1..]).count(), 3);
    }
}
