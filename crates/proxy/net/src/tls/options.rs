//! The certificates of a listener.

use std::path::PathBuf;
use std::time::Duration;

/// The TLS side of a listener: TLS 1.2 and 1.3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsOptions {
    /// At least one certificate. A client's SNI selects the certificate by the names inside it. The first certificate
    /// serves all other names.
    pub certificates: Vec<CertificateFiles>,
    /// Maximum time from accept to the end of the handshake. Default: 10 s.
    pub handshake_timeout: Duration,
}

impl TlsOptions {
    /// Options with these certificates and the default timeout.
    #[must_use]
    pub fn new(certificates: Vec<CertificateFiles>) -> Self {
        Self { certificates, handshake_timeout: Duration::from_secs(10) }
    }
}

/// One certificate with its private key, as PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate, then the intermediate certificates without the root.
    pub certificate: PathBuf,
    /// Its private key: PKCS#8, PKCS#1 or SEC1, not encrypted.
    pub key: PathBuf,
}
