//! Routes a request that is only described, for `ringway explain`.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{Extensions, Uri};
use ringway_http::client::Client;

use super::{JsonBody, KeyLookup, RoutingHead, RoutingKey, Sender, Unroutable, routing_key_from};
use crate::options::{KeySource, RoutingOptions};
use crate::routing::front_door::{AccessControl, Applicant, ClientAddress, OwnResponse, own_response};
use crate::routing::key_body::may_be_json;

/// The result of [`RoutingOptions::route_sample`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutedSample<'r> {
    /// The route and the key.
    pub found: RoutingKey<'r>,
    /// The place that has the key.
    pub place: Option<KeySource>,
    /// The target that the backend gets, if the route has a rewrite.
    pub rewritten: Option<Uri>,
}

/// What is known about the client of a sample.
#[derive(Debug, Clone, Copy, Default)]
pub struct SampleClient {
    /// Its address, if the sample names one.
    pub address: Option<Client>,
    /// Whether it has a certificate that the listener accepts.
    pub has_certificate: bool,
}

/// The result of [`RoutingOptions::judge_sample`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SampleVerdict {
    /// The position of the request's route, if it has one.
    pub route: Option<usize>,
    /// Set if no backend gets the request. A client without an address is taken to pass `allow` and `deny`.
    pub own_response: Option<OwnResponse>,
    /// For a client without an address: the response if it does not pass them.
    pub for_some_addresses: Option<OwnResponse>,
}

impl RoutingOptions {
    /// Routes a request from `client` to the listener with this port. No guard is applied.
    ///
    /// # Errors
    /// The request has no route or no key, or its path cannot be rewritten.
    pub fn route_sample<'r>(
        &self,
        (head, body): (RoutingHead<'r>, Bytes),
        client: Option<IpAddr>,
        port: u16,
    ) -> Result<RoutedSample<'r>, Unroutable> {
        let access = AccessControl::new(Arc::new(self.clone()));
        let sender = &Sender { address: &|| client, port, extensions: &extensions_of(head, body) };
        let found = routing_key_from(access.routes(), head, sender)?;
        let route = &self.routes[found.route];
        let has_key =
            |place: &&KeySource| KeyLookup { route, head, sender }.find(place).is_ok_and(|it| !it.is_empty());
        let in_route = |reason| (reason, Some(found.route));
        Ok(RoutedSample {
            place: route.key.places().iter().find(has_key).cloned(),
            rewritten: access.rewritten(found.route, head.uri).map_err(in_route)?,
            found,
        })
    }

    /// Applies the rules and guards to a request, as a worker does. Rate limits do not count it.
    #[must_use]
    pub fn judge_sample(
        &self,
        (head, body): (RoutingHead<'_>, Bytes),
        client: SampleClient,
        port: u16,
    ) -> SampleVerdict {
        let access = AccessControl::new(Arc::new(self.clone()));
        let address = &|| client.address.map(|client| client.address);
        let sender = &Sender { address, port, extensions: &extensions_of(head, body) };
        let found = routing_key_from(access.routes(), head, sender);
        let (route, key) = match &found {
            Ok(found) => (Some(found.route), Some(found.hashed())),
            Err((_, route)) => (*route, Some(&[][..])),
        };
        let judge = |address: ClientAddress<'_>| {
            let applicant =
                Applicant { head, sender, address, has_certificate: client.has_certificate, route, key };
            own_response(&access, &applicant)
        };
        if let Some(known) = &client.address {
            return SampleVerdict {
                route,
                own_response: judge(ClientAddress::Of(known)),
                for_some_addresses: None,
            };
        }
        let own_response = judge(ClientAddress::PassingEveryList);
        let for_some_addresses =
            judge(ClientAddress::PassingNoList).filter(|it| Some(it) != own_response.as_ref());
        SampleVerdict { route, own_response, for_some_addresses }
    }
}

fn extensions_of(head: RoutingHead<'_>, body: Bytes) -> Extensions {
    let mut extensions = Extensions::new();
    extensions.insert(JsonBody::new(if may_be_json(head.headers) { body } else { Bytes::new() }));
    extensions
}
