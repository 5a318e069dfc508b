//! Metrics of the data plane: those of all protocols ([`ringway_dispatch::metrics`]), and those of the listener for HTTP.

mod edge;

use http::Method;

pub use ringway_dispatch::metrics::*;

pub use edge::{Metrics, WorkerMetrics};

/// The label under which a route keeps the last request to which a server responded with 5xx. It explains nothing.
pub const EXAMPLE_OF_ERROR: &str = "example_of_error";
/// The label under which a route keeps the last request whose client left. It explains nothing.
pub const EXAMPLE_OF_ABANDONED: &str = "example_of_abandoned";

/// Methods, grouped by their effect on a key (RFC 9110 §9.2.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MethodClass {
    /// `GET` and `HEAD`.
    Read,
    /// `PUT`, `POST`, `PATCH` and `DELETE`.
    Write,
    /// All other methods.
    Other,
}

impl From<&Method> for MethodClass {
    #[inline]
    fn from(method: &Method) -> Self {
        match *method {
            Method::GET | Method::HEAD => Self::Read,
            Method::PUT | Method::POST | Method::PATCH | Method::DELETE => Self::Write,
            _ => Self::Other,
        }
    }
}

impl From<MethodClass> for RequestClass {
    #[inline]
    fn from(method: MethodClass) -> Self {
        match method {
            MethodClass::Read => Self::Read,
            MethodClass::Write => Self::Write,
            MethodClass::Other => Self::Other,
        }
    }
}

/// The counters of one worker.
pub mod worker {
    pub use super::{MethodClass, WorkerMetrics};
    pub use ringway_dispatch::metrics::worker::*;
    pub use ringway_http::counters::{
        BodyStall, ConnectionEnd, ConnectionPhase, EdgeRejection, HandshakeFailure, TunnelEnd,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_methods_are_classified_as_read_write_or_other() {
        let class = |method: Method| MethodClass::from(&method);
        assert_eq!((class(Method::HEAD), class(Method::DELETE)), (MethodClass::Read, MethodClass::Write));
        assert_eq!(class(Method::OPTIONS), MethodClass::Other);
    }
}
