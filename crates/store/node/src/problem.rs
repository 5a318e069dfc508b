//! The errors on the data listener, as problem documents (RFC 9457).

use http::{HeaderValue, Response, StatusCode, header};
use ringway_proxy::{Body, Problem, Reason};
use ringway_topology::Partition;
use serde_json::json;

use crate::contract::{OUTCOME_BUSY, RINGWAY_OUTCOME};
use crate::precondition::Etag;
use crate::store::StoreError;

/// The methods that a key supports.
pub const ALLOW: &str = "GET, HEAD, PUT, DELETE";

/// Declares [`NodeRefusal`] with the status, the label and the title of each refusal that only nodes have.
macro_rules! refusals {
    ($($(#[$doc:meta])* $name:ident: $status:ident, $label:literal, $title:literal;)+) => {
        /// Why a node refused a request: a reason that routers have too, or one of its own.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum NodeRefusal {
            /// A reason that routers have too.
            Shared(Reason),
            /// The path is not [`KEY_PATH`](crate::KEY_PATH). The label is that of [`Reason::NoRoute`].
            NoSuchPath,
            $(#[doc = concat!($title, ".\n")] $(#[$doc])* $name,)+
        }

        impl NodeRefusal {
            /// Every refusal with a label of its own, once each.
            #[cfg(test)]
            pub(crate) const OWN: &[Self] = &[$(Self::$name),+];

            /// The HTTP status.
            #[must_use]
            pub fn status(self) -> StatusCode {
                match self {
                    Self::Shared(reason) => {
                        StatusCode::from_u16(reason.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
                    }
                    Self::NoSuchPath => StatusCode::NOT_FOUND,
                    $(Self::$name => StatusCode::$status,)+
                }
            }

            /// The stable name: `reason` of the problem document and metric label.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self {
                    Self::Shared(reason) => reason.label(),
                    Self::NoSuchPath => Reason::NoRoute.label(),
                    $(Self::$name => $label,)+
                }
            }

            /// One short sentence for people.
            #[must_use]
            pub const fn title(self) -> &'static str {
                match self {
                    Self::Shared(reason) => reason.title(),
                    Self::NoSuchPath => "This is a storage node, and it serves /kv/{key} only",
                    $(Self::$name => $title,)+
                }
            }
        }
    };
}

refusals! {
    NoSuchKey: NOT_FOUND, "no_such_key", "There is no such key";
    Method: METHOD_NOT_ALLOWED, "method_not_allowed", "A key understands GET, HEAD, PUT and DELETE";
    LengthRequired: LENGTH_REQUIRED, "length_required", "A value needs Content-Length or Transfer-Encoding: chunked";
    /// `If-Match` or `If-None-Match` is not a list of entity tags.
    ConditionMalformed: BAD_REQUEST, "condition_malformed", "The condition is not a list of entity tags";
    ConditionFailed: PRECONDITION_FAILED, "condition_failed", "The stored value does not meet the condition";
    RangeUnsatisfiable: RANGE_NOT_SATISFIABLE, "range_unsatisfiable", "The value ends before the range begins";
    /// `Content-Type` is too long or holds control characters.
    ContentType: BAD_REQUEST, "content_type_malformed", "The content type is too long or malformed";
    /// The value has a content coding. The value is refused because the store keeps only the media type and would lose
    /// the coding.
    ContentCoding: UNSUPPORTED_MEDIA_TYPE, "content_coding_unsupported", "Values are stored without a content coding";
    /// The `PUT` carries only a part of a value (`Content-Range`).
    PartialPut: BAD_REQUEST, "partial_put_unsupported", "A value is stored whole or not at all";
    /// `Ringway-Partition` or `Ringway-Epoch` is missing, repeated or not a number, or another header of the
    /// contract is malformed.
    ContractMalformed: BAD_REQUEST, "contract_malformed",
        "A Ringway header is malformed or repeated, or Ringway-Partition or Ringway-Epoch is missing";
    PartitionMismatch: BAD_REQUEST, "partition_mismatch",
        "The key is not in the partition that Ringway-Partition names";
    WrongOwner: MISDIRECTED_REQUEST, "wrong_owner", "This node is not the owner of the partition at this epoch";
    /// The router's epoch is higher than the epoch that this node knows.
    ClaimBehind: TOO_EARLY, "claim_behind", "This node does not know of that epoch yet";
    /// Too many requests are pending in the partition or in the node.
    PartitionBusy: SERVICE_UNAVAILABLE, "partition_busy", "Too many requests are pending; try again";
    /// The write was submitted to the protocol, and its outcome is unknown.
    WriteUnknown: SERVICE_UNAVAILABLE, "write_unknown",
        "The write may take effect or not; repeat it with the same request id";
    RequestForgotten: CONFLICT, "request_forgotten", "The node no longer remembers requests as old as this request id";
    /// The stored bytes do not match their checksum.
    Corrupt: INTERNAL_SERVER_ERROR, "corrupt_value", "The stored value is damaged and is not served";
    StoreFailed: INTERNAL_SERVER_ERROR, "store_failed", "The storage engine failed";
    StoreBusy: SERVICE_UNAVAILABLE, "store_busy", "Too many writes wait for the disk";
    DiskFull: INSUFFICIENT_STORAGE, "disk_full", "The disk is full; reads still work";
}

impl NodeRefusal {
    /// Whether an error with this refusal is a valid result at an owner's epoch, because it follows from the stored
    /// data. [`Self::RangeUnsatisfiable`] follows from the data too, but the handlers return it as a response,
    /// not as an error.
    pub(crate) fn is_served(self) -> bool {
        matches!(self, Self::NoSuchKey | Self::ConditionFailed)
    }

    /// The problem document. `node` is the id of this node.
    #[must_use]
    pub(crate) fn response(self, node: &str, detail: &Detail<'_>) -> Response<Body> {
        if let Self::Shared(reason) = self {
            let Detail { text, partition, current: _ } = *detail;
            return Problem { detail: text, partition, ..Problem::new(reason) }.response(node);
        }
        let label = self.label();
        let mut document = json!({
            "type": format!("urn:ringway:problem:{label}"),
            "title": self.title(),
            "status": self.status().as_u16(),
            "reason": label,
            "node": node,
        });
        if let Some(text) = detail.text {
            document["detail"] = json!(text);
        }
        if let Some(partition) = detail.partition {
            document["partition"] = json!(partition.0);
        }
        let mut response = Response::new(Body::from(document.to_string()));
        *response.status_mut() = self.status();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        match self {
            Self::Method => drop(headers.insert(header::ALLOW, HeaderValue::from_static(ALLOW))),
            Self::StoreBusy | Self::PartitionBusy => {
                headers.insert(header::RETRY_AFTER, HeaderValue::from(1));
                headers.insert(RINGWAY_OUTCOME, OUTCOME_BUSY);
            }
            Self::ConditionFailed => {
                headers.extend(detail.current.and_then(|etag| Some((header::ETAG, etag_value(&etag)?))));
            }
            _ => {}
        }
        response
    }
}

/// The details of one occurrence.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Detail<'a> {
    /// An explanation for people. It never contains a stored value, which may be secret.
    pub(crate) text: Option<&'a str>,
    pub(crate) partition: Option<Partition>,
    /// The stored value's tag, when a condition has failed.
    pub(crate) current: Option<Etag>,
}

impl From<Reason> for NodeRefusal {
    fn from(reason: Reason) -> Self {
        Self::Shared(reason)
    }
}

impl From<&StoreError> for NodeRefusal {
    fn from(error: &StoreError) -> Self {
        match error {
            StoreError::Unmet { .. } => Self::ConditionFailed,
            StoreError::TooLarge { .. } => Self::Shared(Reason::BodyTooLarge),
            StoreError::Busy => Self::StoreBusy,
            StoreError::DiskFull => Self::DiskFull,
            StoreError::Corrupt(_) => Self::Corrupt,
            StoreError::Failed(_) => Self::StoreFailed,
            StoreError::Closed => Self::Shared(Reason::Draining),
        }
    }
}

/// An entity tag is visible ASCII, so this is always `Some`.
pub(crate) fn etag_value(etag: &Etag) -> Option<HeaderValue> {
    HeaderValue::try_from(etag.to_string()).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn node_error_response_is_a_problem_document_with_a_unique_documented_reason() {
        let mut labels = BTreeSet::new();
        for &refusal in NodeRefusal::OWN {
            let detail = Detail { text: Some("why"), partition: Some(Partition(7)), current: None };
            let response = refusal.response("n1", &detail);
            assert_eq!(response.status(), refusal.status());
            assert!(response.status().is_client_error() || response.status().is_server_error());
            assert_eq!(response.headers()["content-type"], "application/problem+json");
            let body = response.into_body().collect().await.unwrap().to_bytes();
            let document: serde_json::Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(document["reason"], refusal.label());
            assert_eq!((&document["partition"], &document["detail"]), (&json!(7), &json!("why")));
            assert!(labels.insert(refusal.label()));
            let row = format!("| `{}` | {} | ", refusal.label(), refusal.status().as_u16());
            let page = include_str!("../../../../docs/reference/errors.md");
            assert_eq!(page.matches(&row).count(), 1, "docs/reference/errors.md needs one row `{row}`");
        }
        let shared: BTreeSet<_> = Reason::ALL.iter().map(|reason| reason.label()).collect();
        assert!(labels.is_disjoint(&shared), "a label has one meaning");
    }
}
