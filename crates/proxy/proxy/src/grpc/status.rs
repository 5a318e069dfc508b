//! The status of a call, and what it means for the views and for the backend.

use http::{HeaderMap, HeaderValue, Response};
use ringway_choice::Reason;
use ringway_http::upstream::StreamError;

use super::{ENDED_BY_PROXY, MESSAGE, MOVED, STATUS};
use crate::metrics::StatusClass;

/// The names of the codes, by their numbers.
const NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// A status code of gRPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Code(u8);

impl Code {
    pub(crate) const OK: Self = Self(0);
    pub(crate) const CANCELLED: Self = Self(1);
    pub(super) const UNKNOWN: Self = Self(2);
    pub(crate) const DEADLINE_EXCEEDED: Self = Self(4);
    const PERMISSION_DENIED: Self = Self(7);
    const RESOURCE_EXHAUSTED: Self = Self(8);
    const UNIMPLEMENTED: Self = Self(12);
    const INTERNAL: Self = Self(13);
    const UNAVAILABLE: Self = Self(14);
    const DATA_LOSS: Self = Self(15);
    const UNAUTHENTICATED: Self = Self(16);

    pub(crate) fn of_reason(reason: Reason) -> Self {
        Self(reason.grpc_status())
    }

    /// The code in a head or in trailers. Clients read an invalid one as `UNKNOWN`.
    pub(crate) fn in_fields(fields: &HeaderMap) -> Option<Self> {
        let number = fields.get(STATUS)?.to_str().ok().and_then(|text| text.parse().ok());
        Some(number.filter(|number| usize::from(*number) < NAMES.len()).map_or(Self::UNKNOWN, Self))
    }

    /// The code that clients make of a response's head (gRPC's "HTTP to gRPC status code mapping").
    #[cold]
    pub(crate) fn of_head<B>(response: &Response<B>) -> Option<Self> {
        let code = Self::in_fields(response.headers());
        code.or(Some(match response.status().as_u16() {
            200 => return code,
            400 => Self::INTERNAL,
            401 => Self::UNAUTHENTICATED,
            403 => Self::PERMISSION_DENIED,
            404 => Self::UNIMPLEMENTED,
            429 | 502..=504 => Self::UNAVAILABLE,
            _ => Self::UNKNOWN,
        }))
    }

    /// The code for the error code of a backend's `RST_STREAM` ("gRPC over HTTP2", section "Errors").
    pub(crate) fn of_reset(error: u32) -> Self {
        const REFUSED_STREAM: u32 = 7;
        const CANCEL: u32 = 8;
        const ENHANCE_YOUR_CALM: u32 = 11;
        const INADEQUATE_SECURITY: u32 = 12;
        match error {
            REFUSED_STREAM => Self::UNAVAILABLE,
            CANCEL => Self::CANCELLED,
            ENHANCE_YOUR_CALM => Self::RESOURCE_EXHAUSTED,
            INADEQUATE_SECURITY => Self::PERMISSION_DENIED,
            _ => Self::INTERNAL,
        }
    }

    pub(crate) fn is_server_error(self) -> bool {
        matches!(
            self,
            Self::UNKNOWN
                | Self::UNIMPLEMENTED
                | Self::INTERNAL
                | Self::DATA_LOSS
                | Self::UNAVAILABLE
                | Self::DEADLINE_EXCEEDED
        )
    }

    pub(crate) fn name(self) -> &'static str {
        NAMES[usize::from(self.0)]
    }

    pub(crate) fn put(self, fields: &mut HeaderMap) {
        fields.insert(STATUS, u16::from(self.0).into());
    }
}

/// How a call has ended after the head of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallEnd {
    /// The backend has sent this code.
    Status(Code),
    Broken(StreamError),
    /// The request's body was too large, paused for too long or broke off.
    RequestFailed(Reason),
    /// The client's deadline or a limit of the route has passed.
    Expired,
    Cancelled,
    /// The key has another backend, or the proxy stops.
    Moved,
}

impl CallEnd {
    /// The code that the client gets.
    pub(super) fn code(self) -> Code {
        match self {
            Self::Status(code) => code,
            // Clients connect again after this code, and give up after `INTERNAL`.
            Self::Broken(StreamError::ConnectionLost { .. }) | Self::Moved => Code::UNAVAILABLE,
            Self::Broken(StreamError::Reset(error)) => Code::of_reset(error),
            Self::Broken(_) => Code::INTERNAL,
            Self::RequestFailed(reason) => Code(reason.grpc_status()),
            Self::Expired => Code::DEADLINE_EXCEEDED,
            Self::Cancelled => Code::CANCELLED,
        }
    }

    /// The class under which the views count the call. `None`: it is neither a success nor a failure.
    pub(super) fn class(self) -> Option<StatusClass> {
        match (self, self.code()) {
            (Self::Broken(_) | Self::Status(Code::CANCELLED), _) => Some(StatusClass::ServerError),
            (Self::Moved, _) | (_, Code::CANCELLED) => None,
            (Self::RequestFailed(reason), _) => Some(reason.status().into()),
            (_, Code::OK) => Some(StatusClass::Success),
            (_, code) if code.is_server_error() => Some(StatusClass::ServerError),
            _ => Some(StatusClass::ClientError),
        }
    }

    /// Whether the backend has shown that it works. `None`: the call says nothing of that. Otherwise one impatient client
    /// could move the keys of all others.
    pub(super) fn is_backend_working(self) -> Option<bool> {
        match self {
            Self::Status(Code::CANCELLED | Code::DEADLINE_EXCEEDED) => None,
            Self::Status(code) => Some(code != Code::UNAVAILABLE),
            Self::Broken(StreamError::ConnectionLost { is_first, .. }) => is_first.then_some(false),
            Self::Broken(_) => Some(true),
            Self::RequestFailed(_) | Self::Expired | Self::Cancelled | Self::Moved => None,
        }
    }

    /// The trailers with which the proxy ends the call.
    pub(super) fn trailers(self) -> HeaderMap {
        let message = match self {
            Self::Broken(StreamError::ConnectionLost { .. }) => Reason::UpstreamReset.label(),
            Self::Status(_) | Self::Broken(_) => Reason::UpstreamProtocol.label(),
            Self::RequestFailed(reason) => reason.label(),
            Self::Expired => Reason::Deadline.label(),
            Self::Cancelled => "cancelled",
            Self::Moved => MOVED,
        };
        let mut trailers = HeaderMap::new();
        self.code().put(&mut trailers);
        trailers.insert(MESSAGE, HeaderValue::from_static(message));
        trailers.insert(ENDED_BY_PROXY, HeaderValue::from_static("1"));
        trailers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unavailable_and_the_first_stream_of_a_lost_connection_count_against_a_backend() {
        let lost = |is_first| CallEnd::Broken(StreamError::ConnectionLost { is_first, has_timed_out: false });
        let others = [
            lost(true),
            lost(false),
            CallEnd::Broken(StreamError::Reset(2)),
            CallEnd::Expired,
            CallEnd::Cancelled,
            CallEnd::Moved,
        ];
        let ends = (0..17).map(|number| CallEnd::Status(Code(number))).chain(others);
        let against: Vec<_> = ends.clone().filter(|end| end.is_backend_working() == Some(false)).collect();
        assert_eq!(against, [CallEnd::Status(Code::UNAVAILABLE), lost(true)]);
        let failures = ends.filter(|end| end.class() == Some(StatusClass::ServerError));
        assert_eq!(
            Vec::from_iter(failures.map(|end| end.code().0)),
            [1, 2, 4, 12, 13, 14, 15, 14, 14, 13, 4]
        );
    }
}
