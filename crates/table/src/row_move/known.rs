//! Tells a proxy that has left the registry from one whose record the source has lost.

use std::collections::BTreeSet;

use crate::Version;

use super::record::Registry;

/// The proxies that may send requests, as far as one proxy knows.
///
/// A proxy that leaves removes only its own record. A registry that is deleted or restored also lacks the record of the
/// observer, or has a lower version. The proxies that vanish then stay known.
#[derive(Debug, Default)]
pub struct KnownProxies {
    observer: String,
    version: Version,
    /// The proxies of the last registry.
    registered: BTreeSet<String>,
    /// The proxies that have not registered again since a loss.
    lost: BTreeSet<String>,
}

impl KnownProxies {
    /// The knowledge of the proxy `observer` before it has read the registry.
    #[must_use]
    pub fn new(observer: String) -> Self {
        Self { observer, ..Self::default() }
    }

    /// The source has reported the registry.
    pub fn handle_registry(&mut self, version: Version, registry: &Registry) {
        if version < self.version || !registry.contains_key(&self.observer) {
            self.handle_loss();
        }
        self.lost.retain(|proxy| !registry.contains_key(proxy));
        (self.version, self.registered) = (version, registry.keys().cloned().collect());
    }

    /// The source lacks the record of the observer.
    pub fn handle_loss(&mut self) {
        // Otherwise the observer has not registered yet.
        if self.registered.contains(&self.observer) || self.lost.contains(&self.observer) {
            self.lost.append(&mut self.registered);
        }
    }

    /// An operator says that a proxy has ended. Returns whether its record was lost.
    pub fn forget(&mut self, proxy: &str) -> bool {
        self.lost.remove(proxy)
    }

    /// Adds an empty record for each known proxy that the registry lacks. A mover waits for such a proxy.
    #[must_use]
    pub fn complete(&self, mut registry: Registry) -> Registry {
        for proxy in self.registered.union(&self.lost) {
            registry.entry(proxy.clone()).or_default();
        }
        registry
    }
}
