//! The reasons for all errors that ringway itself returns.
//!
//! [`finding`] has what operators are told. [`Reason`] is what clients are told. The status, the problem document, `Proxy-Status`, the log line and the metric label all
//! come from it by exhaustive matches, so they cannot contradict each other.
//!
//! # Invariants
//!
//! - [`Reason::label`] is stable: metrics, logs and clients depend on it.
//! - This crate uses no other one. The crate that speaks HTTP and the crates that route requests share it, and know
//!   nothing of each other's types.

// Each crate that makes Linux's own system calls depends on this one. So a build elsewhere stops before their errors.
#[cfg(not(target_os = "linux"))]
compile_error!("ringway runs only on Linux: build it in a Linux container or virtual machine");

pub mod advice;
pub mod failure;
pub mod finding;

use std::fmt;

/// Declares [`Reason`] with the status, the label and the title of each reason.
macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident: $status:literal, $label:literal, $title:literal;)+) => {
        /// Why the router made an error response instead of passing on a node's response.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $(#[doc = concat!($title, ".\n")] $(#[$doc])* $name,)+
        }

        impl Reason {
            /// Every reason, once: for tables of metrics and for tests.
            pub const ALL: [Self; [$($status),+].len()] = [$(Self::$name),+];

            /// The HTTP status (RFC 9110 §15; 431 is RFC 6585 §5).
            #[must_use]
            pub const fn status(self) -> u16 {
                match self { $(Self::$name => $status,)+ }
            }

            /// The stable name: `reason` of the problem document, metric label, log field.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)+ }
            }

            /// One short sentence for people: `title` of the problem document.
            #[must_use]
            pub const fn title(self) -> &'static str {
                match self { $(Self::$name => $title,)+ }
            }
        }
    };
}

reasons! {
    NoRoute: 404, "no_route", "No route matches this request";
    /// The key decides about the pool, and no table or pool has the key.
    UnlistedKey: 404, "unlisted_key", "No pool is known for the key of this request";
    /// The route found no key in the request, or an empty one.
    KeyMissing: 400, "key_missing", "The request has no key";
    /// The key is longer than `KEY_BYTES_MAX` of `ringway-topology`.
    KeyTooLong: 400, "key_too_long", "The key is too long";
    KeyMalformed: 400, "key_malformed", "The key is not correctly percent-encoded";
    /// The request breaks a rule of HTTP that matters to a proxy.
    MalformedRequest: 400, "malformed_request", "The request is not valid HTTP";
    /// The request came unencrypted to a port that speaks TLS.
    TlsRequired: 400, "tls_required", "This port accepts only TLS connections";
    /// The client's body broke off, or was malformed.
    RequestBody: 400, "request_body", "The request's body broke off";
    RequestTimeout: 408, "request_timeout", "The request took too long to arrive";
    /// The request's body is larger than the configured limit.
    BodyTooLarge: 413, "body_too_large", "The request's body is too large";
    /// The client's address is not allowed on the route.
    AddressDenied: 403, "address_denied", "Requests from this address are not allowed";
    /// The client or the key has used up its requests.
    RateLimited: 429, "rate_limited", "Too many requests in too short a time";
    /// The request's header section is larger than the configured limit.
    HeaderTooLarge: 431, "header_too_large", "The request's header section is too large";
    TargetTooLong: 414, "target_too_long", "The request's target is too long";
    VersionUnsupported: 505, "version_unsupported", "This version of HTTP is not supported";
    ConnectUnsupported: 501, "connect_unsupported", "CONNECT is not supported";
    UpgradeUnsupported: 501, "upgrade_unsupported", "Upgrade is not supported";
    /// `Max-Forwards` of a TRACE or OPTIONS request is 0, and only a node could respond to it.
    HopsSpent: 501, "max_forwards", "The header `Max-Forwards` allows no further hop, and only a backend could respond";
    Loop: 502, "loop", "The request has passed through this router before";
    /// This router's first map is not complete yet.
    NotReady: 503, "not_ready", "This router's map of the cluster is not complete yet";
    NoOwner: 503, "no_owner", "The key's partition has no owner";
    /// A table names a pool that this process does not have.
    PoolMissing: 503, "pool_missing", "The pool of the key is unknown to this process";
    /// The directory of a table gave no valid answer in time, and no earlier answer for the key is known.
    DirectoryFailed: 503, "directory_failed", "The directory did not say where the key lives";
    /// All owners of the partition are dead or have left, and no other node takes over.
    NoLiveOwner: 503, "no_live_owner", "No owner of the key's partition is alive";
    HoldExpired: 503, "hold_expired", "The key's partition did not become available in time";
    HoldFull: 503, "hold_full", "Too many requests wait for partitions to become available";
    /// Nodes keep refusing the request as misdirected.
    Misdirected: 503, "misdirected", "The key's partition is moving to another owner";
    /// The node does not know the partition's newest claim yet.
    Behind: 503, "behind", "The node does not know yet who owns the key's partition";
    /// The partition has a newer claim than the one the attempt was made under.
    Superseded: 503, "superseded", "The key's partition has another owner now";
    /// More requests are in flight than the configured limit allows.
    Overloaded: 503, "overloaded", "Too many requests at once";
    Draining: 503, "draining", "This process is shutting down";
    UpstreamRefused: 502, "upstream_refused", "The backend refused the connection";
    UpstreamUnreachable: 502, "upstream_unreachable", "The backend cannot be reached";
    UpstreamConnectTimeout: 504, "upstream_connect_timeout", "The backend did not accept the connection in time";
    UpstreamCertificate: 502, "upstream_certificate", "The backend's certificate is not accepted";
    UpstreamTls: 502, "upstream_tls", "No TLS connection to the backend could be made";
    UpstreamReset: 502, "upstream_reset", "The backend closed the connection before it responded";
    UpstreamProtocol: 502, "upstream_protocol", "The backend's response is not valid HTTP";
    /// Only the cause of a repeat: the client gets the node's own response.
    UpstreamStatus: 502, "upstream_status", "The backend responded with a status for which the request is repeated";
    UpstreamTimeout: 504, "upstream_timeout", "The backend did not respond in time";
    Deadline: 504, "deadline", "The request's deadline passed";
    /// A write was sent, and it is unknown whether it has taken effect or will take effect later.
    OutcomeUnknown: 504, "outcome_unknown", "Whether the write took effect is unknown";
    Internal: 500, "internal", "The router failed";
    /// The client may have left and written again. The write was not sent, because it could overwrite the later one.
    ClientClosed: 503, "client_closed", "The client closed its connection while its write waited";
    /// The request was not sent, because it would have waited too long at its node.
    NodeOverloaded: 503, "node_overloaded", "The node of the key is overloaded";
    CertificateRequired: 403, "certificate_required", "This port requires a client certificate";
    /// The request was the newest one of the key with the most waiting requests.
    QueueFull: 503, "queue_full", "Too many requests wait for the backend";
    QueueTimeout: 503, "queue_timeout", "The request has waited too long for the backend";
    /// The backend could take another value for the key than the router.
    KeyAmbiguous: 400, "key_ambiguous", "The body has the key twice";
    ValueTooLong: 400, "value_too_long", "A path, header or query parameter has more than the 16 KiB that a pattern takes";
    RewriteRefused: 400, "rewrite_refused", "The path has `..` or separators that could lead out of its rewritten prefix";
    BodyMemoryFull: 503, "body_memory_full", "Too many request bodies are in memory";
    /// A layer that a program has added to the proxy has returned an error.
    LayerFailed: 500, "layer_failed", "A layer of the proxy has failed";
    LayerPanicked: 500, "layer_panicked", "A layer of the proxy has panicked";
    /// The pool has no failover, and the key's owner has not returned in time. The request was not sent.
    OwnerDown: 503, "owner_down", "The backend that owns the key is down";
    /// The pool has no failover, and the request would read or write a key at a backend that does not own that key.
    SeveralOwners: 400, "several_owners", "The request names keys of different backends";
    /// The connection begins with a header of the PROXY protocol, and the listener expects none.
    UnexpectedProxyHeader: 400, "unexpected_proxy_header", "This port does not expect the PROXY protocol";
}

impl Reason {
    /// The reasons for which the router may send a request again. Their metric series exist from the start.
    pub const REPEATED: [Self; 12] = [
        Self::Misdirected,
        Self::Behind,
        Self::Superseded,
        Self::UpstreamRefused,
        Self::UpstreamUnreachable,
        Self::UpstreamConnectTimeout,
        Self::UpstreamCertificate,
        Self::UpstreamTls,
        Self::UpstreamReset,
        Self::UpstreamProtocol,
        Self::UpstreamTimeout,
        Self::OutcomeUnknown,
    ];

    /// Position in [`Reason::ALL`], for use as an index into a table of counters.
    #[must_use]
    pub const fn index(self) -> usize {
        self as usize
    }

    /// The proxy error type of `Proxy-Status` (RFC 9209 §2.3).
    #[must_use]
    pub const fn proxy_status_error(self) -> &'static str {
        match self {
            Self::NoRoute | Self::UnlistedKey => "destination_not_found",
            Self::KeyMissing
            | Self::KeyTooLong
            | Self::KeyMalformed
            | Self::KeyAmbiguous
            | Self::SeveralOwners
            | Self::ValueTooLong
            | Self::RewriteRefused
            | Self::MalformedRequest
            | Self::TlsRequired
            | Self::UnexpectedProxyHeader
            | Self::RequestBody
            | Self::RequestTimeout
            | Self::BodyTooLarge
            | Self::HeaderTooLarge
            | Self::TargetTooLong
            | Self::VersionUnsupported => "http_request_error",
            Self::ConnectUnsupported
            | Self::HopsSpent
            | Self::AddressDenied
            | Self::CertificateRequired
            | Self::RateLimited => "http_request_denied",
            Self::UpstreamStatus => "destination_unavailable",
            Self::UpgradeUnsupported => "http_upgrade_failed",
            Self::Loop => "proxy_loop_detected",
            Self::NotReady | Self::Draining | Self::ClientClosed => "proxy_internal_response",
            Self::NoOwner
            | Self::PoolMissing
            | Self::DirectoryFailed
            | Self::NoLiveOwner
            | Self::OwnerDown
            | Self::HoldExpired
            | Self::Misdirected
            | Self::Behind
            | Self::Superseded => "destination_unavailable",
            Self::HoldFull
            | Self::Overloaded
            | Self::NodeOverloaded
            | Self::BodyMemoryFull
            | Self::QueueFull
            | Self::QueueTimeout => "connection_limit_reached",
            Self::UpstreamRefused => "connection_refused",
            Self::UpstreamUnreachable => "destination_ip_unroutable",
            Self::UpstreamConnectTimeout => "connection_timeout",
            Self::UpstreamCertificate => "tls_certificate_error",
            Self::UpstreamTls => "tls_protocol_error",
            Self::UpstreamReset => "connection_terminated",
            Self::UpstreamProtocol => "http_protocol_error",
            Self::UpstreamTimeout | Self::Deadline | Self::OutcomeUnknown => "http_response_timeout",
            Self::Internal | Self::LayerFailed | Self::LayerPanicked => "proxy_internal_error",
        }
    }

    /// Seconds for `Retry-After`, which only responses with status 503 have.
    #[must_use]
    pub const fn retry_after_seconds(self) -> Option<u32> {
        match self.status() {
            503 => Some(1),
            _ => None,
        }
    }

    /// The gRPC status code for gRPC clients.
    ///
    /// *Source*: for 404, 502 and 503, gRPC's "HTTP to gRPC status code mapping". For the other statuses that mapping
    /// has a less precise code.
    #[must_use]
    pub const fn grpc_status(self) -> u8 {
        const INVALID_ARGUMENT: u8 = 3;
        const DEADLINE_EXCEEDED: u8 = 4;
        const PERMISSION_DENIED: u8 = 7;
        const RESOURCE_EXHAUSTED: u8 = 8;
        const UNIMPLEMENTED: u8 = 12;
        const INTERNAL: u8 = 13;
        const UNAVAILABLE: u8 = 14;
        match self.status() {
            // Nothing was sent, so clients may try again.
            _ if matches!(self, Self::UpstreamConnectTimeout) => UNAVAILABLE,
            400 => INVALID_ARGUMENT,
            404 | 501 | 505 => UNIMPLEMENTED,
            403 => PERMISSION_DENIED,
            413 | 414 | 429 | 431 => RESOURCE_EXHAUSTED,
            502 | 503 => UNAVAILABLE,
            408 | 504 => DEADLINE_EXCEEDED,
            _ => INTERNAL,
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_error_reason_has_a_unique_index_and_metric_label() {
        for (at, reason) in Reason::ALL.into_iter().enumerate() {
            assert_eq!(reason.index(), at, "{reason:?}");
        }
        let labels: BTreeSet<_> = Reason::ALL.iter().map(|r| r.label()).collect();
        assert_eq!(labels.len(), Reason::ALL.len(), "labels are unique");
        let repeated: BTreeSet<_> = Reason::REPEATED.into_iter().collect();
        assert_eq!(repeated.len(), Reason::REPEATED.len(), "each once");
    }

    #[test]
    fn every_error_reason_is_documented_with_its_status() {
        let page = include_str!("../../../../docs/reference/errors.md");
        for reason in Reason::ALL {
            let row = format!("| `{reason}` | {} | ", reason.status());
            assert_eq!(page.matches(&row).count(), 1, "docs/reference/errors.md needs one row `{row}`");
        }
    }

    #[test]
    fn error_reasons_have_valid_metric_labels_and_capitalized_titles() {
        for reason in Reason::ALL {
            assert!(reason.label().bytes().all(|b| b.is_ascii_lowercase() || b == b'_'), "{reason:?}");
            assert!(reason.title().starts_with(|c: char| c.is_ascii_uppercase()), "{reason:?}");
            // A structured-field token (RFC 9651 §3.3.4).
            assert!(reason.proxy_status_error().bytes().all(|b| b.is_ascii_lowercase() || b == b'_'));
        }
    }

    #[test]
    fn only_503_error_responses_have_a_retry_after_header() {
        for reason in Reason::ALL {
            assert_eq!(reason.retry_after_seconds().is_some(), reason.status() == 503, "{reason:?}");
            assert_ne!(reason.status(), 421, "the router never sends 421 to a client");
        }
    }

    #[test]
    fn error_reasons_map_to_grpc_unavailable_or_deadline_exceeded() {
        assert_eq!(Reason::NoLiveOwner.grpc_status(), 14);
        assert_eq!(Reason::UpstreamReset.grpc_status(), 14);
        assert_eq!(Reason::UpstreamConnectTimeout.grpc_status(), 14);
        assert_eq!(Reason::Deadline.grpc_status(), 4);
        assert_eq!(Reason::OutcomeUnknown.grpc_status(), 4, "it may have completed");
    }
}
