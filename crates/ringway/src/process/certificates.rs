//! Reloads the TLS certificates of a proxy: the certificates for its clients, and those for its connections to nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use ringway_admin::{CertificateDates, ReadCertificates};
use ringway_proxy::Proxy;
use ringway_proxy::edge::TlsOptions;
use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};
use ringway_proxy::tls::validity;

use super::reload_counts::ReloadCounts;

const EXPIRY: &[Metric<Vec<CertificateDates>>] = &[Metric::gauge(
    "tls_certificate_expiry_timestamp_seconds",
    "Time at which a certificate for clients expires, in seconds since 1970, by its file.",
    |certificates| {
        let series = |dates: &CertificateDates| {
            let expiry = dates.not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            Series::new(expiry.as_secs_f64()).label("file", dates.file.display().to_string())
        };
        certificates.iter().map(series).collect()
    },
)];
const RELOADS: [&str; 2] = [
    "tls_reloads_total",
    "Reloads of certificates and keys, by outcome. After a failure the old ones stay in use.",
];

/// The certificate files of a proxy, and the number of reloads.
pub(super) struct Certificates {
    /// The files of the data listener; `None` if the listener was started without TLS.
    listener: Option<Mutex<TlsOptions>>,
    /// The dates of the certificates in use.
    dates: Arc<Mutex<Vec<CertificateDates>>>,
    counts: Arc<ReloadCounts>,
    /// Why the files of a setting could not be reloaded. The old certificates stay in use.
    failures: Mutex<BTreeMap<&'static str, String>>,
}

impl Certificates {
    /// `listener` names the files in the `tls` section. Registers the metrics of certificates.
    ///
    /// # Errors
    /// The metrics are already registered.
    pub(super) fn new(listener: Option<TlsOptions>, metrics: &Metrics) -> Result<Self, RegisterError> {
        let [name, help] = RELOADS;
        let counts = ReloadCounts::register(name, help, metrics)?;
        let dates = Arc::new(Mutex::new(listener.as_ref().map(dates).unwrap_or_default()));
        let failures = Mutex::default();
        let certificates = Self { listener: listener.map(Mutex::new), dates, counts, failures };
        let read = certificates.reader();
        metrics.declare(EXPIRY, move || read())?;
        Ok(certificates)
    }

    /// Returns a function that returns the certificates in use.
    pub(super) fn reader(&self) -> ReadCertificates {
        let dates = Arc::clone(&self.dates);
        Arc::new(move || dates.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    /// Whether the data listener speaks TLS.
    pub(super) fn has_listener(&self) -> bool {
        self.listener.is_some()
    }

    /// Sets the files that the data listener uses from now on.
    pub(super) fn set_files(&self, files: TlsOptions) {
        if let Some(listener) = &self.listener {
            *self.dates.lock().unwrap_or_else(PoisonError::into_inner) = dates(&files);
            *listener.lock().unwrap_or_else(PoisonError::into_inner) = files;
        }
    }

    /// The settings whose files could not be reloaded, with the error.
    pub(super) fn failures(&self) -> BTreeMap<&'static str, String> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Call this after a reload of the configuration file, which has read all files again.
    pub(super) fn forget_failures(&self) {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// The files of the data listener.
    #[cfg(test)]
    pub(super) fn files(&self) -> Option<TlsOptions> {
        Some(self.listener.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    /// Reads all files again. The files of the listener form one set, and the files for connections to nodes form
    /// another. New connections use the new version of a set only if all its files are valid, so that a half-copied
    /// file does not remove a certificate.
    pub(super) fn reload(&self, proxy: &Proxy) {
        let listener = self.listener.as_ref().map(|files| {
            let files = files.lock().unwrap_or_else(PoisonError::into_inner);
            let outcome = proxy.reload_tls(&files);
            if outcome.is_ok() {
                *self.dates.lock().unwrap_or_else(PoisonError::into_inner) = dates(&files);
            }
            outcome
        });
        let routing = proxy.reloader().routing();
        let has_tls = routing.upstream.tls.is_some() || routing.pools.values().any(|pool| pool.tls.is_some());
        let upstream = has_tls.then(|| proxy.reload_upstream_tls());
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.clear();
        for (setting, outcome) in [("tls", listener), ("upstream.tls", upstream)] {
            match outcome {
                None => {}
                Some(Ok(())) => {
                    self.counts.add(true);
                    tracing::info!(setting, "certificates and keys were reloaded");
                }
                Some(Err(error)) => {
                    self.counts.add(false);
                    failures.insert(setting, error.to_string());
                    tracing::error!(
                        setting,
                        %error,
                        "certificates and keys could not be reloaded; the old ones stay in use. Correct the files and send SIGHUP again"
                    );
                }
            }
        }
    }
}

/// The dates of these certificates. A file that cannot be read is left out; loading the certificates has reported it.
fn dates(options: &TlsOptions) -> Vec<CertificateDates> {
    let dates = options.certificates.iter().filter_map(|files| {
        let file = files.certificate.clone();
        let (not_before, not_after) = validity(&file).ok()??;
        Some(CertificateDates { file, not_before, not_after })
    });
    dates.collect()
}
