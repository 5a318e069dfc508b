//! Routes a request that is only described, for `ringway explain`.

use std::net::IpAddr;

use bytes::Bytes;
use http::{Extensions, Uri};

use super::{JsonBody, KeyLookup, RoutingHead, RoutingKey, Sender, Unroutable, routing_key_from};
use crate::front_door::behind_rewrite;
use crate::key_body::may_be_json;
use crate::matching::Conditions;
use crate::options::{KeySource, RoutingOptions};
use crate::rewrite::guards_behind;

/// The result of [`RoutingOptions::route_sample`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutedSample<'r> {
    /// The route and the key.
    pub found: RoutingKey<'r>,
    /// The place that has the key.
    pub place: Option<KeySource>,
    /// The target that the backend gets, if the route has a rewrite.
    pub rewritten: Option<Uri>,
    /// The positions of the routes whose guards apply to that target.
    pub guarded_by: Vec<usize>,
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
        let mut extensions = Extensions::new();
        extensions.insert(JsonBody::new(if may_be_json(head.headers) { body } else { Bytes::new() }));
        let sender = &Sender { address: &|| client, port, extensions: &extensions };
        let conditions = &Conditions::of_all(self);
        let found = routing_key_from((&self.routes, conditions), head, sender)?;
        let route = &self.routes[found.route];
        let has_key =
            |place: &&KeySource| KeyLookup { route, head, sender }.find(place).is_ok_and(|it| !it.is_empty());
        let rewrite_of = |at: usize| self.policies.get(&self.routes[at].name)?.rewrite.as_ref();
        let own = (found.route, &guards_behind(self)[found.route][..]);
        let readings = behind_rewrite((&self.routes, conditions), rewrite_of, own, head, sender);
        Ok(RoutedSample {
            place: route.key.places().iter().find(has_key).cloned(),
            rewritten: rewrite_of(found.route).and_then(|rewrite| rewrite.target(head.uri).ok()),
            guarded_by: readings
                .map_err(|reason| (reason, Some(found.route)))?
                .iter()
                .map(|it| it.route)
                .collect(),
            found,
        })
    }
}
