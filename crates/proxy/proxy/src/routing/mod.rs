//! Phase 3 of a request: finds its route, applies the guards, and finds its key, its pool and its affinity.
//!
//! `arrival.rs` has these steps in their order.

pub(crate) mod affinity;
pub(crate) mod arrival;
pub(crate) mod body_memory;
pub(crate) mod front_door;
pub(crate) mod head;
pub mod key;
pub(crate) mod key_body;
pub(crate) mod large_value;
pub(crate) mod match_index;
pub(crate) mod matching;
pub(crate) mod other_keys;
pub(crate) mod other_server;
pub(crate) mod pattern;
pub(crate) mod percent;
pub(crate) mod reads;
pub(crate) mod rewrite;
pub(crate) mod session;
pub(crate) mod sticky;
pub(crate) mod table;
pub mod template;
