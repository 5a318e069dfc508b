//! The JSON of `discovery.k8s.io/v1` EndpointSlices, and the endpoints in them. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ringway_control::backends::PodEndpoint;
use ringway_control::backends::names::{node_id, zone_name};
use serde::{Deserialize, Deserializer};

use crate::endpoint::quoted;
use crate::listing::Listing;

/// The label that names the Service of a slice. The slice's own name may have only the beginning of that name.
pub(super) const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServicePort {
    /// The port's name in the Service. Its number can differ between pods.
    Name(String),
    /// The number at which the pods listen. Slices do not know the Service's own number.
    Number(u16),
}

#[derive(Debug, Deserialize)]
pub(super) struct Slice {
    pub(super) metadata: Metadata,
    #[serde(default, deserialize_with = "or_default")]
    endpoints: Vec<SliceEntry>,
    #[serde(default, deserialize_with = "or_default")]
    ports: Vec<SlicePort>,
}

/// The metadata of a slice, or of a list of slices.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    name: String,
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
    pub(super) resource_version: String,
    deletion_timestamp: Option<String>,
    #[serde(rename = "continue")]
    pub(super) next_page: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SliceEntry {
    #[serde(deserialize_with = "or_default")]
    addresses: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    conditions: Conditions,
    hostname: Option<String>,
    target_ref: Option<ObjectReference>,
    zone: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Debug, Deserialize)]
struct ObjectReference {
    name: Option<String>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
struct SlicePort {
    name: Option<String>,
    /// The API does not check the range.
    port: Option<i64>,
    protocol: Option<String>,
}

/// The API writes an empty list as `null`.
pub(super) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    json: D,
) -> Result<T, D::Error> {
    Option::deserialize(json).map(Option::unwrap_or_default)
}

impl Slice {
    /// `None` for a deleted slice that a finalizer keeps: the controller no longer removes its gone pods.
    pub(super) fn service(&self) -> Option<&str> {
        self.metadata
            .labels
            .get(SERVICE_LABEL)
            .filter(|_| self.metadata.deletion_timestamp.is_none())
            .map(String::as_str)
    }

    fn version(&self) -> u64 {
        self.metadata.resource_version.parse().unwrap_or(0)
    }

    /// Whether the Service may have no ports. Otherwise a slice without ports has the pods that lack its `targetPort`.
    fn may_lack_ports(&self) -> bool {
        let labels = &self.metadata.labels;
        labels.contains_key("service.kubernetes.io/headless")
            || labels
                .get("endpointslice.kubernetes.io/managed-by")
                .is_none_or(|it| it != "endpointslice-controller.k8s.io")
    }

    /// The names and numbers of the TCP ports.
    fn tcp_ports(&self) -> impl Iterator<Item = (&str, u16)> {
        let tcp = self.ports.iter().filter(|port| port.protocol.as_deref().is_none_or(|it| it == "TCP"));
        tcp.filter_map(|port| {
            let number = u16::try_from(port.port?).ok().filter(|number| *number != 0)?;
            Some((port.name.as_deref().unwrap_or_default(), number))
        })
    }
}

impl SliceEntry {
    fn endpoint(&self, port: Option<u16>, slice_version: u64) -> Result<PodEndpoint, String> {
        let address = self.addresses.first().map_or("", String::as_str);
        let ip: IpAddr = address.parse().map_err(|_| format!("`{address}` is no IP address"))?;
        let pod_name = self.target_ref.as_ref().and_then(|pod| pod.name.as_ref());
        let name = pod_name.into_iter().chain(&self.hostname).find(|name| !name.is_empty()).cloned();
        let Conditions { ready, serving, terminating } = self.conditions;
        let by_address = || port.map_or(ip.to_string(), |port| SocketAddr::new(ip, port).to_string());
        Ok(PodEndpoint {
            id: node_id(&name.unwrap_or_else(by_address))?,
            ip,
            port,
            zone: self.zone.as_deref().and_then(zone_name),
            // `publishNotReadyAddresses` makes `ready` true in every state. But slices that mirror an Endpoints object
            // have only `ready`.
            is_serving: serving.or(ready).unwrap_or(true),
            is_terminating: terminating.unwrap_or(false),
            slice_version,
        })
    }
}

/// The slices of one Service, by their names.
#[derive(Debug, Clone, Default)]
pub(super) struct Slices(BTreeMap<String, Arc<Slice>>);

impl Slices {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn insert(&mut self, slice: Arc<Slice>) {
        self.0.insert(slice.metadata.name.clone(), slice);
    }

    /// Returns whether there was a slice of this name.
    pub(super) fn remove(&mut self, slice: &Slice) -> bool {
        self.0.remove(&slice.metadata.name).is_some()
    }

    /// Whether a pod has other ports than before, while a slice is still untouched. After an edit of a Service's ports, the
    /// controller rewrites its slices in turn, and shuffles the pods. Some are in no slice meanwhile, or lack their port.
    pub(super) fn is_half_rewritten(&self, before: &Self) -> bool {
        let is_untouched = |(name, slice): (&String, &Arc<Slice>)| {
            !slice.endpoints.is_empty()
                && before.0.get(name).is_some_and(|it| it.version() == slice.version())
        };
        let former = before.ports_by_pod();
        self.0.iter().any(is_untouched)
            && self.ports_by_pod().iter().any(|(pod, ports)| former.get(pod).is_some_and(|it| it != ports))
    }

    /// By the name and the address of each pod.
    fn ports_by_pod(&self) -> BTreeMap<(&String, &String), BTreeSet<&SlicePort>> {
        let mut pods = BTreeMap::<_, BTreeSet<_>>::new();
        for slice in self.0.values() {
            let named = slice
                .endpoints
                .iter()
                .filter_map(|it| it.target_ref.as_ref()?.name.as_ref().zip(it.addresses.first()));
            named.for_each(|pod| pods.entry(pod).or_default().extend(&slice.ports));
        }
        pods
    }

    /// The valid endpoints. The others are added to `listing`.
    pub(super) fn endpoints(&self, wanted: Option<&ServicePort>, listing: &mut Listing) -> Vec<PodEndpoint> {
        let names: BTreeSet<&str> = self.tcp_ports().map(|(name, _)| name).collect();
        let is_wanted = |(name, number): &(&str, u16)| match wanted {
            Some(ServicePort::Name(wanted)) => name == wanted,
            Some(ServicePort::Number(wanted)) => number == wanted,
            None => names.len() == 1,
        };
        // A headless Service need not declare ports.
        let undeclared = match wanted {
            Some(ServicePort::Number(number)) if names.is_empty() => Some(*number),
            _ => None,
        };
        let mut endpoints = Vec::new();
        for (name, slice) in &self.0 {
            let port = slice
                .tcp_ports()
                .find(is_wanted)
                .map(|(_, number)| number)
                .or(undeclared.filter(|_| slice.may_lack_ports()));
            for entry in &slice.endpoints {
                match entry.endpoint(port, slice.version()) {
                    Ok(endpoint) => endpoints.push(endpoint),
                    Err(problem) => listing.add(format!("the EndpointSlice `{name}`"), None, Err(problem)),
                }
            }
        }
        endpoints
    }

    /// Says why no pod has the port. The text continues "the Service".
    pub(super) fn port_problem(&self, wanted: Option<&ServicePort>) -> String {
        let describe = |(name, number): (&str, u16)| match name {
            "" => number.to_string(),
            name => format!("`{name}` ({number})"),
        };
        let ports = Vec::from_iter(self.tcp_ports().map(describe).collect::<BTreeSet<_>>());
        let fault = match wanted {
            _ if ports.is_empty() => {
                return "has no TCP port that a pod declares; check its `targetPort`, or set `port` to a number".to_owned();
            }
            Some(ServicePort::Name(name)) => format!("has no port `{name}`"),
            Some(ServicePort::Number(number)) => format!("has no port with the `targetPort` {number}"),
            None => "has several ports".to_owned(),
        };
        format!("{fault}; set `port` to one of: {}", quoted(ports.join(", ").as_bytes()))
    }

    fn tcp_ports(&self) -> impl Iterator<Item = (&str, u16)> {
        self.0.values().filter(|slice| !slice.endpoints.is_empty()).flat_map(|slice| slice.tcp_ports())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deleted_slice_belongs_to_no_service() {
        for time in [None, Some("2026-01-01T00:00:00Z")] {
            let slice =
                json!({ "metadata": { "labels": { SERVICE_LABEL: "a" }, "deletionTimestamp": time } });
            assert_eq!(Slice::deserialize(slice).unwrap().service().is_some(), time.is_none());
        }
    }

    #[test]
    fn other_slices_are_awaited_only_after_a_change_of_the_ports_of_a_pod() {
        let slices = |parts: [(u16, &str); 2]| {
            let slice = |(port, pod): (u16, &str)| {
                json!({
                    "metadata": { "resourceVersion": port.to_string() },
                    "ports": [{ "port": port }],
                    "endpoints": [{ "addresses": [pod], "targetRef": { "name": pod } }],
                })
            };
            let slices = parts.map(|part| Arc::new(Slice::deserialize(slice(part)).unwrap()));
            Slices(["a", "b"].map(String::from).into_iter().zip(slices).collect())
        };
        let before = slices([(80, "x"), (80, "y")]);
        for (later, is_awaited) in [
            ([(81, "y"), (80, "y")], true),
            ([(81, "x"), (80, "y")], true),
            ([(81, "y"), (81, "x")], false),
            ([(81, "new"), (80, "y")], false),
        ] {
            assert_eq!(slices(later).is_half_rewritten(&before), is_awaited, "{later:?}");
        }
    }
}
