//! What the tests of all crates share. CONTRIBUTING.md has the rules for tests.
//!
//! | module | for |
//! |---|---|
//! | [`wait`] | waiting for an event, with one generous limit |
//! | [`process`] | child processes that end with their test, and whose logs a failed or hanging test prints |
//! | [`ports`] | ports that no other test gets |
//! | [`namespaces`] | network namespaces in which packets can be dropped |
//! | [`document`] | the examples in the docs |
//! | `node_contract` | the checks that a storage node and its model must both pass |

pub mod document;
pub mod namespaces;
#[cfg(feature = "tokio")]
pub mod node_contract;
pub mod ports;
pub mod process;
pub mod wait;
