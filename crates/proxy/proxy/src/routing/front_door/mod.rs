//! What the proxy does itself before and after it forwards a request: it changes headers, answers, refuses and counts.
//!
//! This file has the options. [`visit`] applies them to a request, with the [`rules`] that [`judge`] finds
//! for it. A proxy without any of them pays a few comparisons.

mod access;
mod client_address;
mod cors;
mod fit;
mod guard_flaws;
mod header_values;
mod headers;
mod judge;
mod match_set;
mod parent_segments;
mod paths;
mod rate_limit;
mod rule_flaws;
mod rules;
mod variables;
mod visit;

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode, header};
use ipnet::IpNet;
use ringway_http::client::Client;

pub(crate) use access::{AccessControl, Applicant, front_doors};
pub(crate) use client_address::ClientAddress;
pub use cors::Cors;
pub(crate) use cors::is_preflight;
pub use fit::RequestMatch;
pub use guard_flaws::{GuardFlaw, GuardFlawKind};
pub(crate) use headers::remove_from_response;
pub use headers::{HeaderChange, is_protected_header};
pub(crate) use paths::{
    has_parent_segment, has_several_readings, is_ambiguous, is_encoded, is_plain, with_resolved_dots,
};
pub use rate_limit::{RateLimit, RateLimitSubject};
pub use rule_flaws::RuleFlaw;
pub use rules::{AccessRule, RULES_MAX};
pub use variables::{HeaderTemplate, HeaderTemplateError};
pub use visit::OwnResponse;
pub(crate) use visit::{Passage, Visit, admit, finish, own_response};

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
    /// The guards of the door of all routes that do not hold for this route.
    pub exemptions: Vec<Exemption>,
}

/// A guard of the door of all routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exemption {
    /// [`FrontDoor::allow`].
    Allow,
    /// [`FrontDoor::deny`].
    Deny,
    /// [`FrontDoor::rate_limits`].
    RateLimit,
    /// [`FrontDoor::body_bytes_max`].
    BodyMax,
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
        self.admits_client(&Client { address: client, is_known: true, reported_tls: None })
    }

    /// [`Self::admits`] for a client that may be unknown. Such a client passes no `allow`.
    #[must_use]
    pub(crate) fn admits_client(&self, client: &Client) -> bool {
        ClientAddress::Of(client).passes(&self.allow, &self.deny)
    }

    /// Whether the door has `allow` or `deny`.
    pub(crate) fn has_lists(&self) -> bool {
        !self.allow.is_empty() || !self.deny.is_empty()
    }

    /// Whether some clients get to no backend.
    pub(crate) fn refuses_clients(&self) -> bool {
        self.has_lists() || self.answer.is_some()
    }

    /// Whether the door has an answer that is no error.
    fn has_page_or_redirect(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| answer.status < StatusCode::BAD_REQUEST)
    }

    /// Whether the door refuses clients, or limits their requests.
    #[must_use]
    pub fn has_guard(&self) -> bool {
        self.refuses_clients() || self.limits_requests()
    }

    /// Whether the door limits requests, or keeps headers of clients from the backends.
    fn limits_requests(&self) -> bool {
        !self.rate_limits.is_empty()
            || self.body_bytes_max.is_some()
            || self.request.iter().any(HeaderChange::is_guard)
    }

    /// Whether a rate limit counts by key.
    fn counts_by_key(&self) -> bool {
        self.rate_limits.iter().any(|limit| limit.subject() == RateLimitSubject::Key)
    }

    /// Whether some address passes `allow` and `deny`. A door without `allow` is taken to mean its `deny`.
    #[must_use]
    pub fn admits_anybody(&self) -> bool {
        let denied = IpNet::aggregate(&self.deny);
        let passes =
            |network: &IpNet| !is_in(network, &denied) && self.allow.iter().all(|list| is_in(network, list));
        self.allow.is_empty() || self.allow.iter().flatten().any(passes)
    }

    /// Whether the door removes a client's fields with this name.
    pub(crate) fn removes(&self, name: &str) -> bool {
        self.request.iter().any(|change| matches!(change, HeaderChange::Remove(own) if own == name))
    }

    /// Whether the door keeps a server's fields with this name out of its responses.
    pub(crate) fn hides(&self, name: &str) -> bool {
        self.response.iter().any(|change| change.is_guard() && change.name() == name)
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
    #[must_use]
    pub fn behind(&self, all: &Self) -> Self {
        let none = Self::default();
        let unless = |exemption| if self.exemptions.contains(&exemption) { &none } else { all };
        Self {
            request: [&all.request[..], &self.request].concat(),
            response: [&all.response[..], &self.response].concat(),
            allow: [&unless(Exemption::Allow).allow[..], &self.allow].concat(),
            deny: [&unless(Exemption::Deny).deny[..], &self.deny].concat(),
            rate_limits: [&unless(Exemption::RateLimit).rate_limits[..], &self.rate_limits].concat(),
            body_bytes_max: self.body_bytes_max.or(unless(Exemption::BodyMax).body_bytes_max),
            exemptions: Vec::new(),
            cors: self.cors.clone().or_else(|| all.cors.clone()),
            answer: self.answer.clone(),
            allows_plain: self.allows_plain,
        }
    }

    /// The fields of a request that the door reads or changes.
    pub(crate) fn fields(&self) -> impl Iterator<Item = HeaderName> {
        use header::{ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, HOST, ORIGIN};
        let read = [HOST, ORIGIN, ACCESS_CONTROL_REQUEST_METHOD, ACCESS_CONTROL_REQUEST_HEADERS];
        self.request.iter().map(|change| change.name().clone()).chain(read)
    }
}

/// Whether one network of a list has all addresses of `network`.
fn is_in(network: &IpNet, list: &[IpNet]) -> bool {
    list.iter().any(|other| other.contains(network))
}
