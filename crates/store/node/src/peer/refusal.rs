//! The refusals of the peer listener: one enum gives each its status, label and text.

use http::{HeaderValue, Response, StatusCode, header};
use ringway_ownership::wire::WireError;
use ringway_topology::{ClusterName, Owner};
use serde_json::json;
use thiserror::Error;

/// Why a request on the peer listener was refused. After [`Self::Busy`] and [`Self::Body`], the engine may have
/// received a part of the refused batch. After any other refusal, nothing of the refused batch or request was
/// processed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum PeerRefusal {
    /// The path does not exist.
    #[error("there is no such path on a peer listener")]
    Path,
    /// The method is not POST.
    #[error("only POST is understood here")]
    Method,
    /// The request for a copy has no `Content-Length`.
    #[error("a body needs Content-Length")]
    LengthRequired,
    /// The body is longer than any batch.
    #[error("the body is longer than {bytes_max} bytes")]
    TooLarge {
        /// The bound.
        bytes_max: usize,
    },
    /// The body did not arrive in time, or ended early.
    #[error("the body did not arrive completely and in time")]
    Body,
    /// The bytes have another version of the format.
    #[error("{0}")]
    Version(WireError),
    /// The bytes cannot be decoded.
    #[error("the bytes cannot be read: {0}")]
    Malformed(String),
    /// The request is for another cluster.
    #[error("the request is for cluster `{theirs}`, and this node is in `{ours}`")]
    Cluster {
        /// The cluster that the request names.
        theirs: ClusterName,
        /// This node's cluster.
        ours: ClusterName,
    },
    /// The request is for another node, or for another disk of this node.
    #[error("the request is for {to}, and this is {me}")]
    Receiver {
        /// The receiver that the request names.
        to: Owner,
        /// This node and its disk.
        me: Owner,
    },
    /// The request is not encrypted, and this node has a keyring.
    #[error(
        "the request is not encrypted, and this node has a keyring: give every node the same gossip.keyring_file"
    )]
    Unsealed,
    /// The request is encrypted, and this node has no keyring.
    #[error(
        "the request is encrypted, and this node has no keyring: give every node the same gossip.keyring_file"
    )]
    NoKeyring,
    /// No key of this node decrypts the request.
    #[error("the request cannot be decrypted: {0}")]
    Seal(ringway_member::Unopened),
    /// This node is not the source of the requested copy.
    #[error("{0}")]
    Copy(String),
    /// The store cannot export the partition.
    #[error("the store cannot export the partition: {0}")]
    Store(String),
    /// Too many requests or bytes are in flight.
    #[error("too many requests are in flight; try again")]
    Busy,
    /// This node is in standby.
    #[error(
        "this node is in standby until it knows whether its data directory is the newest of its store; try again"
    )]
    StandsBy,
}

impl PeerRefusal {
    /// The labels of all reasons, in the order of [`Self::index`].
    pub(crate) const LABELS: [&str; 16] = [
        "no_such_path",
        "method_not_allowed",
        "length_required",
        "body_too_large",
        "body_incomplete",
        "peer_version",
        "peer_malformed",
        "wrong_cluster",
        "wrong_receiver",
        "unsealed",
        "no_keyring",
        "seal_broken",
        "copy_outdated",
        "store_failed",
        "peer_busy",
        "peer_stands_by",
    ];

    /// The index of the label in [`Self::LABELS`].
    pub(crate) fn index(&self) -> usize {
        match self {
            Self::Path => 0,
            Self::Method => 1,
            Self::LengthRequired => 2,
            Self::TooLarge { .. } => 3,
            Self::Body => 4,
            Self::Version(_) => 5,
            Self::Malformed(_) => 6,
            Self::Cluster { .. } => 7,
            Self::Receiver { .. } => 8,
            Self::Unsealed => 9,
            Self::NoKeyring => 10,
            Self::Seal(_) => 11,
            Self::Copy(_) => 12,
            Self::Store(_) => 13,
            Self::Busy => 14,
            Self::StandsBy => 15,
        }
    }

    /// The stable name: `reason` of the problem document and metric label.
    #[must_use]
    pub(crate) fn label(&self) -> &'static str {
        Self::LABELS[self.index()]
    }

    /// The HTTP status.
    #[must_use]
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Path => StatusCode::NOT_FOUND,
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::LengthRequired => StatusCode::LENGTH_REQUIRED,
            Self::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Body => StatusCode::REQUEST_TIMEOUT,
            Self::Version(_) | Self::Malformed(_) => StatusCode::BAD_REQUEST,
            Self::Cluster { .. } => StatusCode::FORBIDDEN,
            Self::Receiver { .. } => StatusCode::MISDIRECTED_REQUEST,
            Self::Unsealed | Self::NoKeyring | Self::Seal(_) => StatusCode::UNAUTHORIZED,
            Self::Copy(_) => StatusCode::CONFLICT,
            Self::Store(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Busy | Self::StandsBy => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// The problem document (RFC 9457).
    pub(crate) fn response(&self, me: &Owner) -> Response<String> {
        let label = self.label();
        let document = json!({
            "type": format!("urn:ringway:problem:{label}"),
            "title": self.to_string(),
            "status": self.status().as_u16(),
            "reason": label,
            "node": me.node.as_str(),
        });
        let mut response = Response::new(document.to_string());
        *response.status_mut() = self.status();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if *self == Self::Method {
            headers.insert(header::ALLOW, HeaderValue::from_static("POST"));
        }
        response
    }
}

impl From<WireError> for PeerRefusal {
    fn from(error: WireError) -> Self {
        match error {
            WireError::Version(_) => Self::Version(error),
            other => Self::Malformed(other.to_string()),
        }
    }
}
