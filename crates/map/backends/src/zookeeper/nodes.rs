//! Converts ZooKeeper nodes to a list of backends. No I/O.
//!
//! | the node's data | written by |
//! |---|---|
//! | `HOST:PORT`, or JSON with `address` | scripts; see [`crate::registered`] |
//! | JSON with `id`, `address` and `port` | Curator's service discovery, for example Spring Cloud |
//! | JSON with `serviceEndpoint` | Finagle's serversets |
//! | none: the node's name begins with `HOST:PORT` | Solr, for example |
//!
//! A backend's id is the name of its node. Names that are new after every restart are not used, because keys belong to
//! names: a random UUID, and a name with ZooKeeper's sequence number. The id is then the address.

use std::collections::BTreeMap;

use ringway_control::backends::names::{node_id, zone_name};
use ringway_topology::NodeId;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::list::{BackendAddress, ListedBackend};
use crate::listing::{Listing, Reading};
use crate::registered::{address, registered_backend};

/// Beginning of the names under which serversets keep weights.
const SERVERSET_WEIGHTS: &str = "vector_";
/// Number of digits that ZooKeeper appends to the name of a sequential node.
const SEQUENCE_DIGITS: usize = 10;
/// The lengths of a UUID's parts.
const UUID_PARTS: [usize; 5] = [8, 4, 4, 4, 12];

/// The data of a node, or why this proxy may not read it.
pub(super) type NodeData = Result<Vec<u8>, String>;

/// An instance in Curator's service discovery.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Instance {
    id: String,
    address: Option<String>,
    port: Option<u16>,
    ssl_port: Option<u16>,
    enabled: Option<bool>,
    payload: Option<Value>,
}

/// A member of a serverset.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Member {
    service_endpoint: ServiceEndpoint,
    status: Option<String>,
}

#[derive(Deserialize)]
struct ServiceEndpoint {
    host: String,
    port: u16,
}

/// The list in the children of `path`, which are given by name. It is an error if no node is valid.
pub(super) fn listing(path: &str, nodes: &BTreeMap<String, NodeData>) -> Reading {
    let mut listing = Listing::default();
    // ZooKeeper appends ten digits to the name. `vector_db-1` is a server.
    let is_weights = |name: &str| {
        name.strip_prefix(SERVERSET_WEIGHTS)
            .is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
    };
    for (name, data) in nodes.iter().filter(|(name, _)| !is_weights(name)) {
        let place = format!("the ZooKeeper node `{path}/{}`", name.escape_debug());
        listing.add(
            place,
            node_id(name).ok(),
            data.as_ref().map_err(String::clone).and_then(|data| backend(name, data)),
        );
    }
    listing
        .into_reading(|| format!("the ZooKeeper node `{path}` has no children, so no backend is registered"))
}

fn backend(name: &str, data: &[u8]) -> Result<ListedBackend, String> {
    if data.trim_ascii().is_empty() {
        let address = address(name_as_address(name))
            .map_err(|_| "it has no data, and its name does not begin with HOST:PORT".to_owned())?;
        return Ok(ListedBackend::new(id(name, &address)?, address));
    }
    match serde_json::from_slice::<Value>(data) {
        Ok(json) if json.get("serviceEndpoint").is_some() => serverset_member(name, json),
        Ok(json) if json.get("id").is_some() => curator_instance(json),
        _ => {
            let mut backend = registered_backend(node_id(name)?, data)?;
            backend.id = id(name, &backend.address)?;
            Ok(backend)
        }
    }
}

fn serverset_member(name: &str, json: Value) -> Result<ListedBackend, String> {
    let Member { service_endpoint: ServiceEndpoint { host, port }, status } = parse(json)?;
    let address = address(&host_and_port(&host, port))?;
    let mut backend = ListedBackend::new(id(name, &address)?, address);
    backend.drain = status.is_some_and(|status| status != "ALIVE");
    Ok(backend)
}

fn curator_instance(json: Value) -> Result<ListedBackend, String> {
    let Instance { id: name, address: host, port, ssl_port, enabled, payload } = parse(json)?;
    let host = host.ok_or("its `address` is missing")?;
    let port = port.or(ssl_port).ok_or("its `port` is missing")?;
    let address = address(&host_and_port(&host, port))?;
    let mut backend = ListedBackend::new(id(&name, &address)?, address);
    backend.drain = enabled == Some(false);
    // Spring Cloud puts labels there.
    let labels = payload.as_ref().and_then(|payload| payload.get("metadata")?.as_object());
    let label = |(key, value): (&String, &Value)| Some((key.clone(), value.as_str()?.to_owned()));
    backend.metadata = labels.into_iter().flatten().filter_map(label).collect();
    backend.zone = backend.metadata.get("zone").and_then(|zone| zone_name(zone));
    Ok(backend)
}

fn parse<T: DeserializeOwned>(json: Value) -> Result<T, String> {
    serde_json::from_value(json).map_err(|error| format!("its value is not what lists a backend: {error}"))
}

fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The part of a name that may be an address. Solr appends the path of its pages: `10.0.0.5:8983_solr`.
fn name_as_address(name: &str) -> &str {
    let Some((host, port)) = name.rsplit_once(':') else { return name };
    let digits = port.bytes().take_while(u8::is_ascii_digit).count();
    &name[..host.len() + 1 + digits]
}

/// The id of a backend: its name, or its address if its name is new after every restart.
fn id(name: &str, address: &BackendAddress) -> Result<NodeId, String> {
    let is_new_after_restart = is_uuid(name) || has_sequence_number(name);
    // Without the brackets of IPv6 addresses, which would become dashes.
    if is_new_after_restart { node_id(&address.to_string().replace(['[', ']'], "")) } else { node_id(name) }
}

fn is_uuid(name: &str) -> bool {
    let is_part = |(part, length): (&str, usize)| {
        part.len() == length && part.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    name.split('-').count() == UUID_PARTS.len() && name.split('-').zip(UUID_PARTS).all(is_part)
}

fn has_sequence_number(name: &str) -> bool {
    name.bytes().rev().take_while(u8::is_ascii_digit).count() == SEQUENCE_DIGITS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `ID ADDRESS` of the backend in a node.
    fn read(name: &str, data: &str) -> Result<String, String> {
        let nodes = BTreeMap::from([(name.to_owned(), Ok(data.as_bytes().to_vec()))]);
        let backend = listing("/web", &nodes)?.backends.remove(0);
        Ok(format!("{} {}{}", backend.id, backend.address, if backend.drain { " drained" } else { "" }))
    }

    fn curator(id: &str, more: &str) -> String {
        format!(
            r#"{{"name":"web","id":"{id}","address":"10.0.0.5","port":80,"sslPort":null,"payload":{{"@class":"org.springframework.cloud.zookeeper.discovery.ZookeeperInstance","id":"application-1","name":"web","metadata":{{"zone":"a"}}}},"registrationTimeUTC":1673924644107,"serviceType":"DYNAMIC","uriSpec":null{more}}}"#
        )
    }

    #[test]
    fn backends_registered_by_curator_finagle_or_solr_are_read() {
        let listed = |text: &str| Ok(text.to_owned());
        assert_eq!(read("web-1", "10.0.0.5:80\n"), listed("web-1 10.0.0.5:80"));
        assert_eq!(read("web-1", r#"{"address":"a.x:80","drain":true}"#), listed("web-1 a.x:80 drained"));
        assert_eq!(read("web-1", &curator("web-1", "")), listed("web-1 10.0.0.5:80"));
        assert_eq!(read("x", &curator("web-1", r#","enabled":false"#)), listed("web-1 10.0.0.5:80 drained"));
        let member = |status: &str| {
            format!(
                r#"{{"serviceEndpoint":{{"host":"::1","port":80}},"additionalEndpoints":{{}},"status":"{status}","shard":0}}"#
            )
        };
        assert_eq!(read("member_0000000012", &member("ALIVE")), listed("1-80 [::1]:80"));
        assert_eq!(read("member_0000000012", &member("STOPPING")), listed("1-80 [::1]:80 drained"));
        assert_eq!(read("10.0.0.5:8983_solr", ""), listed("10.0.0.5-8983-solr 10.0.0.5:8983"));
        let nodes = BTreeMap::from([("web-1".to_owned(), Ok(curator("web-1", "").into_bytes()))]);
        assert_eq!(listing("/web", &nodes).unwrap().backends[0].zone.as_ref().unwrap().as_str(), "a");
    }

    #[test]
    fn backend_with_a_random_or_sequential_name_is_named_by_its_address() {
        let by_address = Ok("10.0.0.5-80 10.0.0.5:80".to_owned());
        let uuid = "c9af8710-2ba6-4ac3-9272-9775d18eb9de";
        assert_eq!(read(uuid, &curator(uuid, "")), by_address);
        assert_eq!(read(uuid, "10.0.0.5:80"), by_address);
        assert_eq!(read("web-0000000003", "10.0.0.5:80"), by_address);
        assert_eq!(read("web-20260101", "10.0.0.5:80"), Ok("web-20260101 10.0.0.5:80".to_owned()));
    }

    #[test]
    fn zookeeper_node_without_a_valid_backend_is_reported() {
        let cases = [
            ("web-1", "", "no data, and its name"),
            ("web-1", "PBUF", "HOST:PORT"),
            ("web-1", "{}", "address"),
            ("web-1", r#"{"id":"a","port":80}"#, "`address` is missing"),
            ("web-1", r#"{"id":"a","address":"b"}"#, "`port` is missing"),
            ("member_1", r#"{"serviceEndpoint":{"host":"a"}}"#, "port"),
        ];
        for (name, data, cause) in cases {
            let problem = read(name, data).unwrap_err();
            assert!(
                problem.contains(&format!("/web/{name}")) && problem.contains(cause),
                "{data}: {problem}"
            );
        }
        assert!(read("vector_db-1", "a:1").is_ok());
        assert!(read("vector_0000000001", "{}").unwrap_err().contains("has no children"));
        assert!(listing("/web", &BTreeMap::new()).unwrap_err().contains("has no children"));
    }

    #[test]
    fn server_with_an_old_and_a_new_node_is_one_backend_and_an_invalid_node_is_named() {
        let uuids = ["c9af8710-2ba6-4ac3-9272-9775d18eb9de", "d9af8710-2ba6-4ac3-9272-9775d18eb9de"];
        let mut nodes = BTreeMap::from(uuids.map(|id| (id.to_owned(), Ok(curator(id, "").into_bytes()))));
        nodes.insert("locks".to_owned(), Ok(Vec::new()));
        nodes.insert("secret".to_owned(), Err("its ACL refuses".to_owned()));
        let Listing { backends, invalid, .. } = listing("/web", &nodes).unwrap();
        let resolved = |it: &ListedBackend| it.backend_at(it.address.to_string().parse().unwrap());
        let (listed, invalid) = (backends.iter().map(resolved), invalid.into_iter().map(|(_, entry)| entry));
        let usable =
            ringway_control::backends::resolve_conflicts(None, &[], listed.collect(), invalid.collect());
        let usable = usable.unwrap();
        assert_eq!((usable.backends.len(), usable.unusable.len()), (1, 2), "{usable:?}");
        assert!(usable.unusable[0].problem.contains("`/web/locks`: it has no data"), "{usable:?}");
    }
}
