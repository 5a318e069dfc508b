//! A control group whose processes share a part of one core, like containers with a CPU limit.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::processes::LoggedProcess;

const PERIOD_MICROS: u32 = 10_000;

/// Dropping this removes the group, if its processes have ended.
pub(super) struct CpuLimit(PathBuf);

impl CpuLimit {
    pub(super) fn new(percent: u32, processes: &[LoggedProcess]) -> Result<Self> {
        let (root, quota) = (Path::new("/sys/fs/cgroup"), PERIOD_MICROS * percent / 100);
        let is_version_2 = root.join("cgroup.controllers").exists();
        let group = Self(root.join(if is_version_2 { "" } else { "cpu" }).join("ringway-overload"));
        fs::create_dir_all(&group.0)
            .with_context(|| format!("{}: this run needs root", group.0.display()))?;
        if is_version_2 {
            group.set("cpu.max", &format!("{quota} {PERIOD_MICROS}"))?;
        } else {
            group.set("cpu.cfs_period_us", &PERIOD_MICROS.to_string())?;
            group.set("cpu.cfs_quota_us", &quota.to_string())?;
        }
        processes.iter().try_for_each(|process| group.set("cgroup.procs", &process.id().to_string()))?;
        Ok(group)
    }

    fn set(&self, name: &str, value: &str) -> Result<()> {
        let file = self.0.join(name);
        fs::write(&file, value).with_context(|| file.display().to_string())
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        // The next run reuses a group that is left.
        let _ = fs::remove_dir(&self.0);
    }
}
