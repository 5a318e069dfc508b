//! Phase 2 of a request: refuses malformed heads, and removes and adds the fields of a proxy.

pub(crate) mod forwarded;
pub(crate) mod headers;
pub(crate) mod ids;
