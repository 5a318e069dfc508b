//! Replaces certificates while a proxy or a storage node runs.

use ringway_http::edge::Edge;
use ringway_http::tls::{LoadedFiles, TlsCell};

use crate::router::Routers;

/// A handle of the certificates for clients and for backends. It reads no file.
#[derive(Debug, Clone)]
pub struct TlsRenewer {
    listeners: Vec<TlsCell>,
    routers: Routers,
}

impl TlsRenewer {
    /// The handle for these listeners and routers.
    #[must_use]
    pub fn new(edge: &Edge, routers: Routers) -> Self {
        Self { listeners: edge.tls_of_listeners().cloned().collect(), routers }
    }

    /// The files in use. Files that several listeners or pools share are repeated.
    #[must_use]
    pub fn in_use(&self) -> Vec<LoadedFiles> {
        let options = self.routers.options();
        let upstream = options.upstream.tls.iter().chain(options.pools.values().flat_map(|pool| &pool.tls));
        let of_listeners = self.listeners.iter().flat_map(|cell| cell.current().files.clone());
        of_listeners.chain(upstream.cloned().map(LoadedFiles::Upstream)).collect()
    }

    /// Uses `new` for new connections wherever `old` is in use.
    pub fn renew(&self, old: &LoadedFiles, new: &LoadedFiles) {
        match (old, new) {
            (LoadedFiles::Upstream(old), LoadedFiles::Upstream(new)) => {
                self.routers.renew_upstream_tls(old, new)
            }
            _ => self.listeners.iter().for_each(|cell| cell.renew(old, new)),
        }
    }
}
