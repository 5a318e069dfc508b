//! One storage node of three gets too little CPU time for its share, while the others have plenty.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::load;
use crate::cpu_limit::CpuLimit;
use crate::loopback_cluster::{DATA, host, member_file, scrape, settle};
use crate::processes::{LoggedProcess, new_dir, sum_of};

/// The name of this part of the run.
pub(super) const NAME: &str = "weak node";
const NODES: usize = 3;
const WRITES_PER_SECOND: f64 = 900.0;
/// The weak node's part of the CPU time that it uses without a limit. A busy node works in larger groups, so this is a
/// little less than it needs.
const LIMIT_DIVISOR: u32 = 4;
/// With so short a period, the node's timers stay on time.
const CPU_PERIOD: Duration = Duration::from_millis(30);

/// Returns the problems.
pub(super) fn measure(program: &Path) -> Result<Vec<String>> {
    println!("{NAME}");
    let dir = new_dir("overload/weak node")?;
    // Declared first, so that the group is empty when it is removed.
    let mut limit = CpuLimit::new("overload-weak", 100, CPU_PERIOD)?;
    let mut members = Vec::new();
    for (member, command) in ["kv"; NODES].into_iter().chain(["proxy"]).enumerate() {
        let name = format!("{command}-{}", member + 1);
        let file = format!("{name}.yaml");
        fs::write(dir.join(&file), member_file(member, NODES, None))?;
        members.push(LoggedProcess::start(&dir, &name, program, &[command, &file])?);
    }
    settle(program, members.len())?;
    let target = format!("http://{}:{DATA}", host(NODES));
    let write = |what, duration| {
        let flags = ["--read-ratio", "0", "--timeout", "5s", "--duration", duration];
        load::run(program, what, &target, WRITES_PER_SECOND, &flags)
    };
    let percent = load::cpu_percent_during(&members[..1], || write("no limit", "5s"))?;
    limit.change((percent / LIMIT_DIVISOR).max(4))?;
    limit.add(&members[0])?;
    write("handover", "40s")?;
    let errors = write("afterwards", "15s")?.errors;
    let led = sum_of(&scrape(0)?, "ringway_owner_led ");
    if errors > 0.0 || led > 0.0 {
        return Ok(vec![format!("{NAME}: it still leads {led} partitions, and {errors} writes failed")]);
    }
    Ok(Vec::new())
}
