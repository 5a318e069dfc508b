//! The same seed gives the same run, byte for byte, in every build.

use ringway_sim::digests::{digests, recorded};

/// A change of the protocol, its timers or the simulator may change the digests. `RINGWAY_REGENERATE=1` then writes
/// `crates/testing/sim/digests.txt` anew.
#[test]
fn simulation_runs_have_the_event_digests_recorded_in_digests_txt() {
    let digests = digests();
    if std::env::var_os("RINGWAY_REGENERATE").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/digests.txt"), digests).expect("digests.txt");
    } else {
        assert_eq!(digests, recorded());
    }
}
