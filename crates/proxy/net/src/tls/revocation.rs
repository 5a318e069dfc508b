//! Certificate revocation lists (RFC 5280 §5).
//!
//! webpki takes the first list with the issuer's name, and checks its signature in every handshake. Here a list belongs
//! to the key that has signed it, so an authority can keep its name when it changes its key. That signature is checked
//! once.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use rustls_pki_types::CertificateRevocationListDer;
use webpki::{CertRevocationList, OwnedCertRevocationList};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{DistributionPointName, GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;

use super::{TlsError, pem, unusable, x509};

/// One list of one authority.
pub(super) struct RevocationList {
    pub(super) der: CertificateRevocationListDer<'static>,
    /// The authority's name, in DER and as text.
    pub(super) issuer: Vec<u8>,
    pub(super) issuer_text: String,
    pub(super) issued_at: SystemTime,
    /// When the authority has promised the next list.
    pub(super) next_update: Option<SystemTime>,
    /// `None`: the list is for all certificates of the authority.
    pub(super) scope: Option<ListScope>,
    entries: CertRevocationList<'static>,
    signed_part: Vec<u8>,
    signature: Vec<u8>,
    /// For each key that [`Self::is_signed_by`] has tried, its result.
    signers: Mutex<BTreeMap<Vec<u8>, bool>>,
}

/// The certificates that a list is for, if its authority has several lists (RFC 5280 §5.2.5).
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ListScope {
    is_only_for_authorities: bool,
    is_only_for_clients: bool,
    urls: Vec<String>,
}

/// Loads and checks a file with certificate revocation lists.
///
/// # Errors
/// [`TlsError`].
pub fn revocation_lists(file: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let lists = RevocationList::parse_all(pem::revocation_lists(file)?, file)?;
    Ok(lists.into_iter().map(|list| list.der).collect())
}

impl RevocationList {
    pub(super) fn parse_all(
        lists: Vec<CertificateRevocationListDer<'static>>,
        file: &Path,
    ) -> Result<Vec<Self>, TlsError> {
        let remedy =
            "make a list of version 2; for `openssl ca -gencrl`, set `crlnumber` in its configuration";
        let unreadable = |error| unusable(file, format!("not a usable revocation list: {error}"), remedy);
        lists.into_iter().map(|der| Self::parse(der).map_err(unreadable)).collect()
    }

    fn parse(der: CertificateRevocationListDer<'static>) -> Result<Self, String> {
        // webpki also refuses the kinds of lists that cannot be judged alone, such as delta lists.
        let entries = OwnedCertRevocationList::from_der(&der).map_err(|error| error.to_string())?;
        let (_, list) = CertificateRevocationList::from_der(&der).map_err(|error| error.to_string())?;
        let scope = list.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::IssuingDistributionPoint(point) => Some(ListScope {
                is_only_for_authorities: point.only_contains_ca_certs,
                is_only_for_clients: point.only_contains_user_certs,
                urls: urls(point.distribution_point.as_ref()).map(str::to_owned).collect(),
            }),
            _ => None,
        });
        Ok(Self {
            issuer: list.issuer().as_raw().to_vec(),
            issuer_text: list.issuer().to_string(),
            issued_at: x509::system_time(list.last_update()),
            next_update: list.next_update().map(x509::system_time),
            scope,
            entries: entries.into(),
            signed_part: list.tbs_cert_list.as_ref().to_vec(),
            signature: list.signature_value.data.to_vec(),
            signers: Mutex::default(),
            der,
        })
    }

    /// Whether the authority with this name and key has made the list.
    pub(super) fn is_signed_by(&self, name: &[u8], key: &[u8]) -> bool {
        if self.issuer != name {
            return false;
        }
        let mut signers = self.signers.lock().unwrap_or_else(PoisonError::into_inner);
        let verify = || x509::is_signed_by(&self.signed_part, &self.signature, key);
        *signers.entry(key.to_vec()).or_insert_with(verify)
    }

    /// Whether the list would have a certificate of its authority, if that were revoked.
    pub(super) fn is_for(&self, certificate: &X509Certificate<'_>) -> bool {
        let Some(scope) = &self.scope else { return true };
        let is_excluded = match x509::is_authority(certificate) {
            true => scope.is_only_for_clients,
            false => scope.is_only_for_authorities,
        };
        let points = certificate.extensions().iter().find_map(|it| match it.parsed_extension() {
            ParsedExtension::CRLDistributionPoints(points) => Some(points),
            _ => None,
        });
        let names_this_list = points.is_none_or(|points| {
            let mut named = points.iter().flat_map(|point| urls(point.distribution_point.as_ref()));
            named.any(|url| scope.urls.iter().any(|own| own == url))
        });
        !is_excluded && names_this_list
    }

    pub(super) fn revokes(&self, serial: &[u8]) -> bool {
        !matches!(self.entries.find_serial(serial), Ok(None))
    }
}

fn urls<'n>(name: Option<&'n DistributionPointName<'_>>) -> impl Iterator<Item = &'n str> {
    let names = match name {
        Some(DistributionPointName::FullName(names)) => names.as_slice(),
        _ => &[],
    };
    names.iter().filter_map(|name| match name {
        GeneralName::URI(url) => Some(*url),
        _ => None,
    })
}

impl fmt::Debug for RevocationList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RevocationList").field("issuer", &self.issuer_text).finish_non_exhaustive()
    }
}
