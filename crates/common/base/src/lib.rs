//! Seeded random numbers ([`Rng`]) and timers as data ([`Timers`]), for code that must replay exactly.
//!
//! The crate is pure: the caller passes the seed and the time. A change of a random stream or of the order of timers
//! changes every run of the simulator (`crates/testing/sim/digests.txt`).

mod rng;
mod timers;

pub use rng::{Rng, mix};
pub use timers::Timers;
