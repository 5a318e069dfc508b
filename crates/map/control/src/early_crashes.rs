//! A node that crashes again and again leads no partition until it has run for a while.
//!
//! Each crash of a primary leaves its partitions without service until the leases of the other owners have expired. A
//! node that crashes every few seconds would cause such an outage each time. So it counts its crashes in its data
//! directory, and starts as an impaired node: other owners lead its partitions where they can.

use std::time::Duration;

/// A process that has taken part for this long is steady. Its crash is not an early one.
pub const STEADY_AFTER: Duration = Duration::from_secs(30);

/// Number of consecutive early crashes from which on a node starts impaired. A single crash costs nothing more: the node
/// leads its partitions as soon as it is back.
const EARLY_CRASHES_MIN: u32 = 2;

/// Whether a node must start impaired, and stay so until it is steady. `early_crashes` is the number of its last
/// processes, without a gap, that crashed before they were steady.
#[must_use]
pub const fn must_start_impaired(early_crashes: u32) -> bool {
    early_crashes >= EARLY_CRASHES_MIN
}
