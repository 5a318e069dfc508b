//! Why a store has not done what it was asked.

use std::io;

use http::{Method, StatusCode};

use crate::path::StorePath;

/// A failure at a store. Its text names the cause for an operator.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The store has got no request.
    #[error("the store takes no connection: {0}")]
    Unreachable(io::Error),
    /// The store may have got the request.
    #[error("the store has not responded: {0}")]
    NoResponse(io::Error),
    /// The response is 401 or 403.
    #[error("the store refuses the credentials for {0} ({1})")]
    Credentials(StorePath, StatusCode),
    /// The response is 507.
    #[error("the store is full, and has refused {0}")]
    Full(StorePath),
    /// Any other response that the request must not get.
    #[error("the store has responded to {method} {path} with {status}")]
    Status {
        /// The method of the request.
        method: Method,
        /// Its path.
        path: StorePath,
        /// The status of the response.
        status: StatusCode,
    },
    /// A listing would be incomplete.
    #[error("the store cannot be listed: {0}")]
    Listing(String),
    /// The value that was to be written has broken off.
    #[error("the value {0} has not arrived whole: {1}")]
    Incomplete(StorePath, io::Error),
    /// The store returns something else than it was given.
    #[error("the store has altered the {1} of {0}")]
    Altered(StorePath, String),
    /// A copy would lack something.
    #[error("no copy can carry the {1} of {0}")]
    Uncopyable(StorePath, &'static str),
    /// Objects were written below the name of this one.
    #[error("the store lists no object below the object {0}, so no copy can carry it; rename {0}")]
    Nested(StorePath),
    /// Such an object is gone, so an earlier listing of its bucket lacks the objects below it.
    #[error("the objects below {0} must be listed again")]
    Revealed(StorePath),
    /// A collection or bucket stays, because its deletion would take values with it.
    #[error("{0} is not deleted, because it is not empty")]
    NotEmpty(StorePath),
}

impl StoreError {
    /// Whether the store may yet apply the write that has failed. A gateway's error says nothing of the server behind it.
    #[must_use]
    pub fn may_be_applied_later(&self) -> bool {
        match self {
            Self::NoResponse(_) | Self::Incomplete(..) => true,
            Self::Status { status, .. } => {
                [StatusCode::BAD_GATEWAY, StatusCode::GATEWAY_TIMEOUT].contains(status)
            }
            _ => false,
        }
    }

    pub(crate) fn of_status(method: Method, path: StorePath, status: StatusCode) -> Self {
        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Self::Credentials(path, status),
            StatusCode::INSUFFICIENT_STORAGE => Self::Full(path),
            _ => Self::Status { method, path, status },
        }
    }

    pub(crate) fn of_listing(cause: impl ToString) -> Self {
        Self::Listing(cause.to_string())
    }
}
