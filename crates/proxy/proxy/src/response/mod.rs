//! Phase 5 of a request: what the client gets, and what is recorded about it.

pub mod access_log;
pub mod error;
pub(crate) mod follow_body;
pub(crate) mod respond;
pub(crate) mod rooms;
