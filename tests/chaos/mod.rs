//! The guarantees of claimed ownership, tested on the built binary. Nodes join, leave, restart, crash, freeze and lose
//! their network under an audited load. No acknowledged write is lost, and no read returns an older value. Clients
//! may see errors only in `cuts`, where the network is cut, and in `phases`, where their proxy is killed.
//!
//! The tests run at two scales. CI uses the small one. `cargo xtask long chaos` uses the full one:
//! five nodes with default settings, a fifth of the machine's highest rate, and some values of up to 4 MiB.
//! The tests in `cuts` need root, for network namespaces.
//! Only `cargo xtask long cuts` runs them, at full scale. The two tests that need minutes at either scale are long runs, too.

mod crash;
mod cuts;
mod direct;
mod moves;
mod pause;
mod phases;
pub(crate) mod shop;
mod steady;
mod traffic;
