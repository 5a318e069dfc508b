//! Routes a request that is only described, for `ringway explain`.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{Extensions, Uri};

use super::{JsonBody, KeyLookup, RoutingHead, RoutingKey, Sender, Unroutable, routing_key_from};
use crate::front_door::{FrontDoor, behind_rewrite};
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
    /// The guards of other routes that apply to that target.
    pub guarded_by: Vec<Arc<FrontDoor>>,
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
        let rewrite = self.policies.get(&route.name).and_then(|policy| policy.rewrite.as_ref());
        let (own, guards) = (((&self.routes[..], &conditions[..]), found.route), guards_behind(self));
        let readings = rewrite.map(|it| behind_rewrite(own, (it, &guards[found.route]), head, sender));
        let readings = readings.transpose().map_err(|reason| (reason, Some(found.route)))?;
        Ok(RoutedSample {
            place: route.key.places().iter().find(has_key).cloned(),
            rewritten: rewrite.and_then(|rewrite| rewrite.target(head.uri).ok()),
            guarded_by: readings.into_iter().flatten().filter_map(|reading| reading.door).collect(),
            found,
        })
    }
}
