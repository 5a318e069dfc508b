//! The parts of HTTP/1.1 that the edge and the upstream side share: buffers, header sections and chunks. All are
//! bounded. Requests are parsed as strictly as RFC 9112 allows, responses more leniently.
//!
//! These modules are pure: no socket, no clock, no await. The result does not depend on how the input is split, and no
//! input causes a panic.

pub mod buffers;
pub(crate) mod chunked;
pub(crate) mod head;
pub mod output_buffer;
pub mod unparsed_head;
