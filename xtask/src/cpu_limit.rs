//! A control group whose processes share a part of one core, like containers with a CPU limit.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::processes::LoggedProcess;

const ROOT: &str = "/sys/fs/cgroup";

/// Dropping this removes the group, if its processes have ended.
pub(crate) struct CpuLimit {
    dir: PathBuf,
    percent: u32,
    period: Duration,
}

impl CpuLimit {
    /// An empty group, whose processes may run for `percent` of each period.
    pub(crate) fn new(name: &str, percent: u32, period: Duration) -> Result<Self> {
        let parent = Path::new(ROOT).join(if is_version_2() { "" } else { "cpu" });
        let dir = parent.join(format!("ringway-{name}"));
        fs::create_dir_all(&dir).with_context(|| format!("{}: this run needs root", dir.display()))?;
        let group = Self { dir, percent, period };
        group.enforce()?;
        Ok(group)
    }

    pub(crate) fn add(&self, process: &LoggedProcess) -> Result<()> {
        self.set("cgroup.procs", &process.id().to_string())
    }

    /// Gives the processes another share.
    pub(crate) fn change(&mut self, percent: u32) -> Result<()> {
        self.percent = percent;
        self.enforce()
    }

    /// Lets the processes run without a limit.
    pub(crate) fn lift(&self) -> Result<()> {
        if is_version_2() { self.set("cpu.max", "max") } else { self.set("cpu.cfs_quota_us", "-1") }
    }

    /// Puts the limit into force.
    pub(crate) fn enforce(&self) -> Result<()> {
        let quota = (self.period * self.percent / 100).as_micros();
        let period = self.period.as_micros();
        if is_version_2() {
            return self.set("cpu.max", &format!("{quota} {period}"));
        }
        self.set("cpu.cfs_period_us", &period.to_string())?;
        self.set("cpu.cfs_quota_us", &quota.to_string())
    }

    fn set(&self, name: &str, value: &str) -> Result<()> {
        let file = self.dir.join(name);
        fs::write(&file, value).with_context(|| file.display().to_string())
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        // The next run reuses a group that is left.
        let _ = fs::remove_dir(&self.dir);
    }
}

fn is_version_2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}
