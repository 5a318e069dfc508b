//! `backends.consul`: the instances of a service in Consul's catalog.
//!
//! | option | meaning |
//! |---|---|
//! | `endpoint` | a Consul agent, usually the one on this machine: `http://127.0.0.1:8500` |
//! | `tls` | the certificates for an agent with `https://` |
//! | `service` | the service's name |
//! | `tags` | use only instances with all of these tags |
//! | `datacenter` | the datacenter, if it is not the agent's |
//! | `token` | an ACL token that may read the service and its nodes |
//! | `passing` | use only instances whose checks pass; every failed check then moves keys to other instances |
//! | `resolver` | the DNS settings for instances whose address is a host name |
//!
//! Requests are [blocking queries](https://developer.hashicorp.com/consul/api-docs/features/blocking): the agent
//! answers when the list changes, or after 55 s.
//!
//! *Ids of backends.* The id is the name of the instance's node, such as `node-a`. If the instance's service id differs
//! from the service's name, the service id follows: `node-a.web-2`. A server keeps its keys as long as its node's name
//! and its service id stay the same.
//!
//! *The catalog* also gives the weight (`weights.passing`) and the labels (`meta`), of which `zone` is the failure
//! zone. An instance in maintenance mode stays listed, but its keys go to the other backends.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Full;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ringway_control::backends::names::{node_id, zone_name};
use ringway_topology::{NodeId, Weight};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::endpoint::{ClientTls, Endpoint};
use crate::list::{BackendAddress, ListedBackend};
use crate::listing::{Listing, Reading};
use crate::resolver::ResolverOptions;
use crate::retry::{Backoff, READ_INTERVAL_MIN};

/// Longest time that the agent blocks a query. Many firewalls drop connections that are silent for a minute.
const QUERY_WAIT: Duration = Duration::from_secs(55);
/// Longest wait for a response, in addition to the time that the agent blocks the query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A service in Consul.
#[derive(Clone, PartialEq, Eq)]
pub struct ConsulOptions {
    /// A Consul agent.
    pub endpoint: Endpoint,
    /// The certificates for an endpoint with `https://`.
    pub tls: ClientTls,
    /// The service's name.
    pub service: String,
    /// Use only instances with all of these tags.
    pub tags: Vec<String>,
    /// The datacenter to query. *Default*: the agent's own.
    pub datacenter: Option<String>,
    /// An ACL token.
    pub token: Option<String>,
    /// Use only instances whose checks pass. *Default*: false, because a failed check should not move keys.
    pub passing: bool,
    /// The DNS settings for addresses that are host names.
    pub resolver: ResolverOptions,
}

impl ConsulOptions {
    /// The options for all instances of a service, from an agent without access control.
    #[must_use]
    pub fn new(endpoint: Endpoint, service: String) -> Self {
        let resolver = ResolverOptions::default();
        Self {
            endpoint,
            tls: ClientTls::default(),
            service,
            tags: Vec::new(),
            datacenter: None,
            token: None,
            passing: false,
            resolver,
        }
    }
}

/// Omits the token from debug output.
impl fmt::Debug for ConsulOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { endpoint, tls, service, tags, datacenter, token, passing, resolver } = self;
        f.debug_struct("ConsulOptions")
            .field("endpoint", endpoint)
            .field("tls", tls)
            .field("service", service)
            .field("tags", tags)
            .field("datacenter", datacenter)
            .field("has_token", &token.is_some())
            .field("passing", passing)
            .field("resolver", resolver)
            .finish()
    }
}

/// Follows the list until the receiver is dropped.
pub(crate) async fn follow_service(options: ConsulOptions, readings: mpsc::Sender<Reading>) {
    let options = ConsulOptions { endpoint: options.endpoint.clone().of("Consul"), ..options };
    let mut backoff = Backoff::default();
    let mut index = 0;
    let mut has_warned = false;
    loop {
        let (reading, pause) = match query(&options, index).await {
            Ok(Answer { reading, index: next, may_hide }) => {
                backoff = Backoff::default();
                if may_hide && !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        service = options.service,
                        "Consul's ACLs deny by default, and backends.consul has no `token`: if ACLs hide backends, Consul \
                         does not say so, and their keys move to other backends; set `token`"
                    );
                }
                // An index that goes backwards means that the catalog was restored or replaced. Index 0 then reads it at
                // once, as Consul's documentation asks.
                index = if next < index { 0 } else { next };
                (reading, READ_INTERVAL_MIN)
            }
            Err(problem) => {
                index = 0;
                (Err(problem), backoff.pause())
            }
        };
        if readings.send(reading).await.is_err() {
            return;
        }
        sleep(pause).await;
    }
}

/// The answer to a query.
struct Answer {
    /// An error means that the list is invalid.
    reading: Reading,
    /// The index to wait for a change after.
    index: u64,
    /// Whether ACLs may hide instances. Consul marks incomplete answers only for requests with a token.
    may_hide: bool,
}

/// Sends one query, which blocks until the list changes after `index`. With `index` 0 it does not block.
async fn query(options: &ConsulOptions, index: u64) -> Result<Answer, String> {
    let mut request = Request::get(target(options, index));
    if let Some(token) = &options.token {
        request = request.header("x-consul-token", token);
    }
    let request = request
        .body(Full::<Bytes>::default())
        .map_err(|error| format!("the request cannot be sent: {error}"))?;
    let response_timeout =
        if index == 0 { RESPONSE_TIMEOUT } else { QUERY_WAIT + QUERY_WAIT / 16 + RESPONSE_TIMEOUT };
    let endpoint = &options.endpoint;
    let response = endpoint.send(&options.tls, request, response_timeout).await?;
    let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
    let next = header("x-consul-index").and_then(|index| index.parse().ok());
    let is_partial = header("x-consul-results-filtered-by-acls") == Some("true");
    let default_policy = header("x-consul-default-acl-policy");
    let may_hide = options.token.is_none() && default_policy == Some("deny");
    // Consul before 1.9 does not tell its policy.
    let may_hide_all = options.token.is_none() && default_policy != Some("allow");
    let is_token_refused = options.token.is_some() && response.status() == StatusCode::FORBIDDEN;
    let body = endpoint.body(response).await.map_err(|problem| match is_token_refused {
        true => format!("{problem}; Consul does not accept `token`: set a valid one"),
        false => problem,
    })?;
    if is_partial {
        return Err(format!(
            "{endpoint} leaves out instances that `token` may not read; allow it `node:read` and `service:read`"
        ));
    }
    let instances: Vec<Value> = endpoint.parse(&body)?;
    if !instances.iter().any(|instance| instance.get("Service").is_some()) {
        // A list of other things comes from another program, and this error says so.
        endpoint.parse::<Vec<Instance>>(&body)?;
    }
    let next = next.ok_or_else(|| {
        format!(
            "{endpoint} responds without X-Consul-Index; check that no proxy before it removes this header"
        )
    })?;
    if instances.is_empty() && may_hide_all {
        return Err(format!(
            "{endpoint} shows no instance of `{}`; check this name, and set `token` if Consul has ACLs, which hide backends \
             from requests without it",
            options.service
        ));
    }
    Ok(Answer { reading: listing(&options.service, &instances), index: next, may_hide })
}

fn target(options: &ConsulOptions, index: u64) -> String {
    let text = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let mut target = format!("/v1/health/service/{}?", text(&options.service));
    if index > 0 {
        target += &format!("index={index}&wait={}s&", QUERY_WAIT.as_secs());
    }
    if options.passing {
        target += "passing=true&";
    }
    for tag in &options.tags {
        target += &format!("tag={}&", text(tag));
    }
    if let Some(datacenter) = &options.datacenter {
        target += &format!("dc={}&", text(datacenter));
    }
    target.pop();
    target
}

/// An instance in the response of `/v1/health/service`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Instance {
    node: Node,
    service: ServiceInstance,
    #[serde(default)]
    checks: Vec<Check>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    address: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceInstance {
    #[serde(default)]
    address: String,
    port: u32,
    meta: Option<BTreeMap<String, String>>,
    weights: Option<Weights>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u32,
}

#[derive(Deserialize)]
struct Check {
    #[serde(rename = "CheckID")]
    id: String,
}

impl Check {
    /// Whether the instance is in maintenance mode, which Consul marks with checks of special names.
    fn is_maintenance(&self) -> bool {
        self.id == "_node_maintenance" || self.id.starts_with("_service_maintenance:")
    }
}

fn listing(service: &str, instances: &[Value]) -> Reading {
    let mut listing = Listing::default();
    for json in instances {
        // The names are read apart from the rest, because an invalid instance must be named, too.
        let (node, instance) = (json["Node"]["Node"].as_str(), json["Service"]["ID"].as_str());
        let id = match (node, instance) {
            (Some(node), Some(instance)) if instance == service => node_id(node),
            (Some(node), Some(instance)) => node_id(&format!("{node}.{instance}")),
            _ => Err("the name of its node or its id is missing".to_owned()),
        };
        let place = format!("the instance `{}` on node `{}`", instance.unwrap_or("?"), node.unwrap_or("?"));
        listing.add(place, id.clone().ok(), id.and_then(|id| backend(id, json)));
    }
    listing.into_reading(|| format!("Consul knows no instance of `{service}`"))
}

fn backend(id: NodeId, json: &Value) -> Result<ListedBackend, String> {
    let Instance { node, service, checks } =
        Instance::deserialize(json).map_err(|error| format!("it cannot be read: {error}"))?;
    let host = if service.address.is_empty() { &node.address } else { &service.address };
    let text = match host.parse::<std::net::Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{}", service.port),
        Err(_) => format!("{host}:{}", service.port),
    };
    let address: BackendAddress =
        text.parse().map_err(|error| format!("`{text}` is not an address: {error}"))?;
    let metadata = service.meta.unwrap_or_default();
    let zone = metadata.get("zone").and_then(|zone| zone_name(zone));
    let weight = service.weights.map_or(1, |weights| weights.passing.clamp(1, Weight::MAX));
    let drain = checks.iter().any(Check::is_maintenance);
    let mut backend = ListedBackend::new(id, address);
    backend.weight = Weight::new(weight).unwrap_or(Weight::ONE);
    (backend.zone, backend.drain, backend.metadata) = (zone, drain, metadata);
    Ok(backend)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_consul_instances_are_named_beside_the_valid_ones() {
        let instance = |node: &str, port: Value, zone: &str| {
            let service = json!({ "ID": "web", "Address": "", "Port": port, "Meta": { "zone": zone } });
            json!({ "Node": { "Node": node, "Address": "127.0.0.1" }, "Service": service })
        };
        let instances = [
            instance("n1", json!(80), "AZ1"),
            instance("n2", json!(81), "az2"),
            instance("n3", json!(0), "a"),
            instance("n4", json!("http"), "a"),
            json!(7),
        ];
        let Listing { backends, invalid, .. } = listing("web", &instances).unwrap();
        let zones: Vec<_> = backends.iter().map(|it| it.zone.as_ref().unwrap().as_str()).collect();
        assert_eq!(zones, ["az1", "az2"]);
        let ids: Vec<_> = invalid.iter().map(|(_, entry)| entry.id.as_ref().map(NodeId::as_str)).collect();
        assert_eq!(ids, [Some("n3"), Some("n4"), None]);
        let problem = listing("web", &instances[2..]).unwrap_err();
        assert!(problem.starts_with("the instance `web` on node `n3`: `127.0.0.1:0` is not"), "{problem}");
    }
}
