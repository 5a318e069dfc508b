//! The random numbers of the data plane. A thread with a simulated network draws them from its seed.

use std::hash::{BuildHasher as _, RandomState};

#[cfg(feature = "sim")]
pub use crate::sim::ordered;

/// A number that says nothing about the other ones. *Cost*: no system call.
#[must_use]
pub fn word() -> u64 {
    #[cfg(feature = "sim")]
    if let Some(word) = crate::sim::random_word() {
        return word;
    }
    RandomState::new().hash_one(())
}

/// A number from the operating system.
///
/// # Errors
/// The operating system gave no random bytes.
pub fn system_word() -> Result<u64, getrandom::Error> {
    #[cfg(feature = "sim")]
    if let Some(word) = crate::sim::random_word() {
        return Ok(word);
    }
    getrandom::u64()
}

/// Marks a wait for a `watch` channel, which wakes its receivers in random order. The simulator fixes that order.
#[cfg(not(feature = "sim"))]
pub fn ordered<F: Future>(wait: F) -> F {
    wait
}
