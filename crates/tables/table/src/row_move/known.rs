//! Tells a proxy that has left the registry from one whose record the source has lost.

use std::collections::BTreeSet;

use crate::Version;

use super::record::Registry;

/// The proxies that may send requests, as far as one proxy knows.
///
/// A proxy that leaves removes only its own record. A registry that is deleted or restored also lacks the record of the
/// observer, or has a lower version. The proxies that vanish then stay known.
#[derive(Debug, Clone, Default)]
pub struct KnownProxies {
    observer: String,
    version: Version,
    /// The proxies of the last registry.
    registered: BTreeSet<String>,
    /// The proxies that have not registered again since a loss.
    lost: BTreeSet<String>,
    /// The proxies of an earlier source whose processes have not registered in this one.
    inherited: BTreeSet<String>,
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
        self.forget_arrived();
    }

    /// The source lacks the record of the observer. Returns whether it has had that record. The caller must then drop
    /// the reads of the registry that have begun: a late one would show the lost proxies as registered again.
    pub fn handle_loss(&mut self) -> bool {
        let had_record = self.registered.contains(&self.observer) || self.lost.contains(&self.observer);
        if had_record {
            self.lost.append(&mut self.registered);
        }
        had_record
    }

    /// Takes over from the table that a reload replaces. The proxies that the new source lacks may still follow the old one.
    pub fn inherit(&mut self, earlier: &Self) {
        self.inherited.extend(earlier.complete(Registry::new()).into_keys());
        self.forget_arrived();
    }

    fn forget_arrived(&mut self) {
        // The loss of a registry without the observer would go unnoticed.
        if !self.registered.contains(&self.observer) {
            return;
        }
        let arrived: BTreeSet<_> = self.registered.iter().map(|proxy| process_of(proxy)).collect();
        self.inherited.retain(|proxy| !arrived.contains(process_of(proxy)));
    }

    /// An operator says that a proxy has ended. Returns whether its record was lost.
    pub fn forget(&mut self, proxy: &str) -> bool {
        self.lost.remove(proxy) || self.inherited.remove(proxy)
    }

    /// Adds an empty record for each known proxy that the registry lacks. A mover waits for such a proxy.
    #[must_use]
    pub fn complete(&self, mut registry: Registry) -> Registry {
        for proxy in self.registered.union(&self.lost).chain(&self.inherited) {
            registry.entry(proxy.clone()).or_default();
        }
        registry
    }
}

/// A proxy's name without the ending, which changes with the source.
fn process_of(proxy: &str) -> &str {
    proxy.rsplit_once('-').map_or(proxy, |(process, _)| process)
}
