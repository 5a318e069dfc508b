//! The wire format of HTTP/2 (RFC 9113), without the sockets.

pub(crate) mod frame;
pub(crate) mod hpack;
pub(crate) mod input;
mod output;
pub(crate) mod window;
