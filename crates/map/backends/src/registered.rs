//! The values with which servers register themselves in etcd and ZooKeeper: `HOST:PORT`, or JSON with the settings of a
//! listed backend. No I/O.

use std::collections::BTreeMap;

use ringway_control::backends::RING_NAME_LABEL;
use ringway_control::backends::names::zone_name;
use ringway_topology::{NodeId, Weight};
use serde::Deserialize;

use crate::list::{BackendAddress, ListedBackend};

/// Longest part of an invalid value that a message quotes.
const QUOTED_CHARS_MAX: usize = 60;

/// The JSON form of a value.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Value {
    address: String,
    weight: Option<u32>,
    zone: Option<String>,
    #[serde(default)]
    drain: bool,
    ring_name: Option<String>,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
}

/// The backend that has registered itself with `value`.
pub(crate) fn registered_backend(id: NodeId, value: &[u8]) -> Result<ListedBackend, String> {
    let text = str::from_utf8(value).map_err(|_| "its value is not text".to_owned())?.trim();
    let value = if text.starts_with('{') {
        let parse_error = |error| format!("its value is not what lists a backend: {error}");
        serde_json::from_str(text).map_err(parse_error)?
    } else {
        Value { address: text.to_owned(), ..Value::default() }
    };
    let mut backend = ListedBackend::new(id, address(&value.address)?);
    if let Some(weight) = value.weight {
        let weight_error = || {
            format!("the weight {weight} is not from 1 to {}; `drain` gives a backend no keys", Weight::MAX)
        };
        backend.weight = Weight::new(weight).ok_or_else(weight_error)?;
    }
    backend.zone = value.zone.as_deref().and_then(zone_name);
    (backend.drain, backend.metadata) = (value.drain, value.metadata);
    backend.metadata.extend(value.ring_name.map(|name| (RING_NAME_LABEL.to_owned(), name)));
    Ok(backend)
}

/// Parses the address in a value.
pub(crate) fn address(text: &str) -> Result<BackendAddress, String> {
    text.parse().map_err(|reason: &str| {
        let quoted: String = text.chars().take(QUOTED_CHARS_MAX).collect();
        format!("`{}` is not an address: {reason}; write HOST:PORT", quoted.escape_debug())
    })
}
