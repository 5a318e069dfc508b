//! What the proxy does itself before and after it forwards a request: it changes headers, answers, refuses and counts.
//!
//! This file has the options. [`visit`] applies them to a request. A proxy without any of them pays a few comparisons.
//! Once one route has some, [`path`] reads the path of every request.

mod cors;
mod headers;
mod path;
mod rate_limit;
mod visit;

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode, header};
use ipnet::IpNet;
use ringway_http::client;

pub use cors::Cors;
pub use headers::{HeaderChange, HeaderTemplate, HeaderTemplateError, is_protected_header};
pub use rate_limit::{RateLimit, RateLimitSubject};
pub(crate) use visit::{Visit, admit, finish};

/// The front door of a route, or of all routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FrontDoor {
    /// Changes of the request's headers, in their order.
    pub request: Vec<HeaderChange>,
    /// Changes of the headers of every response, also of the proxy's own.
    pub response: Vec<HeaderChange>,
    /// A client's address must be in one network of each of these lists.
    pub allow: Vec<Vec<IpNet>>,
    /// A client in one of these networks is refused.
    pub deny: Vec<IpNet>,
    /// Each of them must have room for the request.
    pub rate_limits: Vec<Arc<RateLimit>>,
    /// Longest body of a request.
    pub body_bytes_max: Option<u64>,
    /// Which pages of other sites may read the responses.
    pub cors: Option<Cors>,
    /// The proxy's own response to every request.
    pub answer: Option<FixedAnswer>,
    /// Requests without TLS are served although there is [`RoutingOptions::https_port`](crate::RoutingOptions::https_port).
    pub allows_plain: bool,
}

/// A response that no server is asked for. It is not in the access log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedAnswer {
    /// From 200 to 599.
    pub status: StatusCode,
    /// The body.
    pub body: Bytes,
    /// The `Content-Type` of a body that is not empty.
    pub content_type: HeaderValue,
}

impl FrontDoor {
    /// Whether `allow` and `deny` let a client pass.
    #[must_use]
    pub fn admits(&self, client: IpAddr) -> bool {
        let has_client = |networks: &Vec<IpNet>| networks.iter().any(|network| network.contains(&client));
        !has_client(&self.deny) && self.allow.iter().all(has_client)
    }

    /// Whether the door keeps some requests from the servers.
    fn has_checks(&self) -> bool {
        let has_lists = !self.allow.is_empty() || !self.deny.is_empty() || !self.rate_limits.is_empty();
        has_lists || self.body_bytes_max.is_some() || self.answer.is_some()
    }

    /// Takes over the counts of the rate limits that a reload has not changed.
    pub(crate) fn keep_counts_of(&mut self, previous: &Self) {
        for (limit, before) in self.rate_limits.iter_mut().zip(&previous.rate_limits) {
            if limit == before {
                *limit = Arc::clone(before);
            }
        }
    }

    /// The door of a route behind that of all routes. Lists add up, and the route's other settings count first.
    pub(crate) fn behind(&self, all: &Self) -> Self {
        Self {
            request: [&all.request[..], &self.request].concat(),
            response: [&all.response[..], &self.response].concat(),
            allow: [&all.allow[..], &self.allow].concat(),
            deny: [&all.deny[..], &self.deny].concat(),
            rate_limits: [&all.rate_limits[..], &self.rate_limits].concat(),
            body_bytes_max: self.body_bytes_max.or(all.body_bytes_max),
            cors: self.cors.clone().or_else(|| all.cors.clone()),
            answer: self.answer.clone(),
            allows_plain: self.allows_plain,
        }
    }

    /// The fields of a request that the door reads or changes.
    pub(crate) fn fields(&self) -> impl Iterator<Item = HeaderName> {
        let read = [header::HOST, header::ORIGIN, header::ACCESS_CONTROL_REQUEST_METHOD];
        self.request.iter().map(|change| change.name().clone()).chain(read).chain(client::FIELDS)
    }
}
