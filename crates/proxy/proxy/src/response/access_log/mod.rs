//! What a line of the access log says about an HTTP request.
//!
//! A router opens an `AccessLogLine` for each request and records in it how the request ended. The response body then
//! counts the bytes sent. When the body has ended or the client is gone, the line goes to the log
//! ([`ringway_dispatch::access_log`]), whose thread formats it (`format`).

mod client_texts;
mod format;
mod line;

pub use ringway_dispatch::access_log::text::rfc3339;
pub use ringway_dispatch::access_log::{
    AccessLog, AccessLogError, AccessLogFormat, AccessLogOptions, AccessLogOutput, CLOSE_TIME_MAX,
};

pub(crate) use line::{AccessLogLine, HttpAccessLog};

/// Maximum length of a request's target in a line. A longer target is cut, and the line shows that it was cut.
pub const TARGET_BYTES_MAX: usize = 2_048;
/// Maximum length of `Referer` and of `User-Agent` in a line. Longer ones are cut.
pub const FIELD_BYTES_MAX: usize = 1_024;
/// Maximum length of a method in a line. Registered methods have at most 17 characters.
pub(crate) const METHOD_BYTES_MAX: usize = 32;

#[cfg(test)]
mod tests;
