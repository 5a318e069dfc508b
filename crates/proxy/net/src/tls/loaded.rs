//! The units in which certificates are renewed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;

use super::{
    CertificateFiles, ClientAuth, TlsError, UpstreamTls, dns_names, load_pair, notice, pem, unusable,
};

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

    /// The authorities of clients, if these are the files.
    #[must_use]
    pub fn client_auth(&self) -> Option<&Arc<ClientAuth>> {
        if let Self::Clients(auth) = self { Some(auth) } else { None }
    }

    /// The file whose expiry ends all handshakes, and its [`validity`](super::validity).
    #[must_use]
    pub fn validity(&self) -> Option<(&PathBuf, (SystemTime, SystemTime))> {
        Some(match self {
            Self::Pair(pair) => (&pair.files.certificate, notice::dates(pair.certified.cert.first()?)?),
            Self::Clients(auth) => (&auth.options.ca, auth.validity()?),
            Self::Upstream(tls) => {
                (&tls.options.identity.as_ref()?.certificate, notice::dates(tls.chain.first()?)?)
            }
        })
    }

    /// Checks that `new` does not replace a valid certificate of this process by one that every peer refuses.
    ///
    /// # Errors
    /// The new certificate is expired, or not valid yet.
    pub fn check_renewal(&self, new: &Self) -> Result<(), TlsError> {
        let is_valid = |(from, until)| (from..=until).contains(&notice::now());
        let has_valid_one =
            !matches!(self, Self::Clients(_)) && self.validity().is_some_and(|it| is_valid(it.1));
        match new.validity().filter(|it| has_valid_one && !is_valid(it.1)) {
            Some((file, (from, until))) => {
                let [from, until] = [from, until].map(httpdate::HttpDate::from);
                let problem = format!("the certificate is valid only from {from} to {until}");
                Err(unusable(file, problem, "renew it, or set the clock of this machine"))
            }
            None => Ok(()),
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
            Self::Clients(auth) => auth.read_again().map(Self::Clients),
            Self::Upstream(tls) => tls.read_again().map(Self::Upstream),
        }
    }
}

/// A certificate of a listener, with its key.
#[derive(Debug)]
pub struct ListenerPair {
    /// The files that it was read from.
    pub files: CertificateFiles,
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
        let names = dns_names(certificate, &files.certificate)?;
        Ok(Arc::new(Self { files: files.clone(), names, certified }))
    }
}

#[cfg(test)]
mod tests {
    use rcgen::date_time_ymd;

    use super::*;
    use crate::tls::UpstreamTlsOptions;
    use crate::tls::authority::Authority;

    #[test]
    fn valid_certificate_is_renewed_only_by_a_valid_one() {
        const VALID: [i32; 2] = [2001, 4000];
        let authority = Authority::new();
        let load = |years: [i32; 2]| {
            let files = authority.issue_with(&["a.test"], |params| {
                [params.not_before, params.not_after] = years.map(|year| date_time_ymd(year, 1, 1));
            });
            let pair = ListenerPair::load(&files).unwrap();
            let upstream =
                UpstreamTls::load(UpstreamTlsOptions { identity: Some(files), ..authority.trusted() });
            [LoadedFiles::Pair(pair), LoadedFiles::Upstream(upstream.unwrap())]
        };
        let lives = [VALID, [2001, 2002], [3000, 4000]];
        for (before, after) in lives.into_iter().flat_map(|before| lives.map(|after| (before, after))) {
            for (old, new) in load(before).iter().zip(&load(after)) {
                let result = old.check_renewal(new);
                assert_eq!(
                    result.is_err(),
                    before == VALID && after != VALID,
                    "{before:?}, {after:?}: {result:?}"
                );
            }
        }
    }
}
