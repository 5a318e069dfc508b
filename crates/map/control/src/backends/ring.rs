//! The names of backends on another proxy's ring: the text that the other proxy hashes for each server of its
//! configuration.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringway_topology::placement::RingNameError;
use ringway_topology::{NodeId, ProxyRing, RingNames};

use super::{Backend, ListProblem};

/// The label that holds a backend's ring name.
pub const RING_NAME_LABEL: &str = "ring_name";

/// The ring names of the backends that have one.
pub(super) fn ring_names<'a>(backends: impl Iterator<Item = &'a Backend>) -> RingNames {
    let name = |backend: &'a Backend| Some((backend.id.clone(), Arc::from(ring_name(backend)?)));
    backends.filter_map(name).collect()
}

/// The part of a backend's ring name that the ring hashes.
pub(super) fn hashed_name(ring: ProxyRing, backend: &Backend) -> String {
    let name = ring_name(backend).map(str::to_owned).or_else(|| ring.default_name(backend.address));
    ring.hashed_part(&name.unwrap_or_else(|| backend.id.to_string()))
}

fn ring_name(backend: &Backend) -> Option<&str> {
    backend.metadata.get(RING_NAME_LABEL).map(String::as_str)
}

/// Checks that a ring can place all backends of a list. Drained backends have no points on the ring, so their
/// successors may have the same names.
///
/// # Errors
/// The first backend with a name that the ring cannot use, or two backends with the same name.
pub fn check_ring_names(ring: ProxyRing, list: &[Backend]) -> Result<(), ListProblem> {
    let mut ids_by_name: BTreeMap<String, &NodeId> = BTreeMap::new();
    for backend in list {
        if let Some(name) = ring_name(backend) {
            let to_problem = |problem| ListProblem::RingName {
                id: backend.id.clone(),
                name: name.escape_debug().to_string(),
                ring: ring.name(),
                problem,
            };
            ring.check_name(name).map_err(to_problem)?;
        }
        if backend.drain {
            continue;
        }
        let name = hashed_name(ring, backend);
        if let Some(first) = ids_by_name.insert(name.clone(), &backend.id) {
            let (first, second) = (first.clone(), backend.id.clone());
            return Err(ListProblem::SameRingName(RingNameError::Repeated { first, second, name }));
        }
    }
    Ok(())
}
