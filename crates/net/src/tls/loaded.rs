//! The units in which certificates are renewed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;

use super::{CertificateFiles, ClientAuth, TlsError, UpstreamTls, dns_names, load_pair, notice, pem};

/// Files that are renewed together, as they were read. Two values are equal if their settings and contents are equal.
#[derive(Debug, Clone, PartialEq)]
pub enum LoadedFiles {
    /// One certificate of a listener, with its key.
    Pair(Arc<ListenerPair>),
    /// The authorities of clients, with their revocation lists.
    Clients(Arc<ClientAuth>),
    /// All files for connections to the backends of a pool.
    Upstream(UpstreamTls),
}

impl LoadedFiles {
    /// The paths of the files.
    #[must_use]
    pub fn paths(&self) -> Vec<&PathBuf> {
        match self {
            Self::Pair(pair) => vec![&pair.files.certificate, &pair.files.key],
            Self::Clients(auth) => [&auth.options.ca].into_iter().chain(&auth.options.crl).collect(),
            Self::Upstream(UpstreamTls { options, .. }) => {
                options.identity.iter().flat_map(|it| [&it.certificate, &it.key]).chain(&options.ca).collect()
            }
        }
    }

    /// Loads the files again. Blocks the thread.
    ///
    /// # Errors
    /// The first [`TlsError`].
    pub fn read_again(&self) -> Result<Self, TlsError> {
        self.paths().into_iter().try_for_each(|path| pem::check_regular_file(path))?;
        match self {
            Self::Pair(pair) => ListenerPair::load(&pair.files).map(Self::Pair),
            Self::Clients(auth) => ClientAuth::load(&auth.options).map(Self::Clients),
            Self::Upstream(tls) => tls.read_again().map(Self::Upstream),
        }
    }
}

/// A certificate of a listener, with its key.
#[derive(Debug)]
pub struct ListenerPair {
    /// The files that it was read from.
    pub files: CertificateFiles,
    /// As [`validity`](super::validity) returns it.
    pub validity: Option<(SystemTime, SystemTime)>,
    pub(super) names: Vec<String>,
    pub(super) certified: Arc<CertifiedKey>,
}

impl PartialEq for ListenerPair {
    fn eq(&self, other: &Self) -> bool {
        self.files == other.files && self.certified.cert == other.certified.cert
    }
}

impl ListenerPair {
    pub(super) fn load(files: &CertificateFiles) -> Result<Arc<Self>, TlsError> {
        let certified = Arc::new(load_pair(files, &aws_lc_rs::default_provider())?);
        let certificate = certified.cert.first().ok_or(TlsError::NoCertificate)?;
        let (names, validity) = (dns_names(certificate, &files.certificate)?, notice::dates(certificate));
        Ok(Arc::new(Self { files: files.clone(), validity, names, certified }))
    }
}
