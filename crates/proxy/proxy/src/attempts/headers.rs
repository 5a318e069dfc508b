//! The fields that each attempt writes behind those of the client.

use std::net::SocketAddr;

use http::HeaderValue;
use ringway_http::http1::output_buffer::OutputBuffer;
use ringway_http::upstream::{AddedFields, UpstreamRequest};
use ringway_topology::{Epoch, Partition};

use crate::routing::reads::ReadConsistency;
use crate::screening::ids::TraceId;
use crate::trace::Trace;

/// The fields that the router writes with each attempt, behind the client's fields. No forwarded field of the client
/// has one of these names, except `Via`, a list to which every proxy adds itself.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AttemptHeaders<'r> {
    /// `Host`, unless it is among the head's fields.
    pub(crate) host: Option<&'r str>,
    /// `Via`, unless it is among the head's fields.
    pub(crate) via: Option<&'r HeaderValue>,
    /// `X-Request-Id`, unless it is among the head's fields.
    pub(crate) generated_id: Option<&'r TraceId>,
    /// `None` for an ordinary backend, which knows nothing of ringway.
    pub(crate) contract: Option<ContractHeaders<'r>>,
    /// What an ordinary backend is told on request.
    pub(crate) owner: Option<&'r OwnerHeaders>,
    /// The source of `traceparent`, unless the client's header passes.
    pub(crate) trace: Option<&'r Trace>,
}

/// A request as one attempt sends it.
pub(crate) type AttemptRequest<'r> = UpstreamRequest<'r, AttemptHeaders<'r>>;

/// The fields of the node contract (docs/reference/node-contract.md).
#[derive(Debug, Clone, Copy)]
pub(crate) struct ContractHeaders<'r> {
    pub(crate) partition: Partition,
    pub(crate) epoch: Epoch,
    /// The id of a write; `None` for a read.
    pub(crate) request_id: Option<&'r HeaderValue>,
    /// What the node has to check before it responds to a read.
    pub(crate) reads: ReadConsistency,
    /// The node has to forward the request to the primary.
    pub(crate) is_detour: bool,
}

/// What an ordinary server is told about a request's key.
#[derive(Debug)]
pub(crate) struct OwnerHeaders {
    pub(crate) partition: Partition,
    pub(crate) former_owner: Option<SocketAddr>,
}

impl AddedFields for AttemptHeaders<'_> {
    #[inline]
    fn put(&self, out: &mut OutputBuffer) -> usize {
        let mut count = 0;
        let mut put_field = |name, value| {
            out.put_field(name, value);
            count += 1;
        };
        if let Some(host) = self.host {
            put_field(b"Host", host.as_bytes());
        }
        if let Some(via) = self.via {
            put_field(b"Via", via.as_bytes());
        }
        if let Some(id) = self.generated_id {
            put_field(b"X-Request-Id", id.as_bytes());
        }
        if let Some(trace) = self.trace {
            trace.put_header(out);
            count += 1;
        }
        match (&self.contract, self.owner) {
            (Some(contract), _) => count + contract.put(out),
            (None, Some(owner)) => count + owner.put(out),
            (None, None) => count,
        }
    }
}

impl OwnerHeaders {
    /// Writes whole lines, and returns their number.
    #[cold]
    fn put(&self, out: &mut OutputBuffer) -> usize {
        out.put_field(b"Ringway-Partition", self.partition.to_string().as_bytes());
        self.former_owner
            .inspect(|address| out.put_field(b"Ringway-Former-Owner", address.to_string().as_bytes()));
        1 + usize::from(self.former_owner.is_some())
    }
}

impl ContractHeaders<'_> {
    /// Writes whole lines, and returns their number.
    fn put(&self, out: &mut OutputBuffer) -> usize {
        out.put(b"Ringway-Partition: ");
        out.put_decimal(u64::from(self.partition.0));
        out.put(b"\r\nRingway-Epoch: ");
        out.put_decimal(self.epoch.0);
        if let Some(id) = self.request_id {
            out.put(b"\r\nRingway-Request-Id: ");
            out.put(id.as_bytes());
        }
        if self.is_detour {
            out.put(b"\r\nRingway-Forward: 1");
        }
        self.reads.put(out);
        2 + usize::from(self.request_id.is_some())
            + usize::from(self.is_detour)
            + usize::from(self.reads != ReadConsistency::Primary)
    }
}
