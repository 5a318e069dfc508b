//! Certificates of clients: which ones a listener accepts, and the names in them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustls::crypto::aws_lc_rs;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, Der};
use webpki::{BorrowedCertRevocationList, CertRevocationList, EndEntityCert};

use super::upstream::authorities;
use super::{TlsError, notice, pem, unusable};

/// The object identifier of a common name in DER (2.5.4.3).
const COMMON_NAME: &[u8] = b"\x06\x03\x55\x04\x03";

/// Which certificates of clients a listener accepts. Any other certificate fails the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientAuthOptions {
    /// PEM file with the authorities that may have issued a client's certificate.
    pub ca: PathBuf,
    /// PEM file with one revocation list of each authority, intermediate ones included.
    pub crl: Option<PathBuf>,
    /// Whether clients without a certificate are refused.
    pub is_required: bool,
}

/// [`ClientAuthOptions`] with all files loaded.
#[derive(Debug)]
pub struct ClientAuth {
    pub(super) options: ClientAuthOptions,
    contents: (Vec<CertificateDer<'static>>, Vec<CertificateRevocationListDer<'static>>),
    /// [`are_trusted`]. An expiry changes this, so the next reading of the same files replaces the verifier.
    are_trusted: Vec<bool>,
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
}

impl PartialEq for ClientAuth {
    fn eq(&self, other: &Self) -> bool {
        self.options == other.options
            && self.contents == other.contents
            && self.are_trusted == other.are_trusted
    }
}

impl ClientAuth {
    pub(super) fn load(options: &ClientAuthOptions) -> Result<Arc<Self>, TlsError> {
        let (authorities, mut roots) = authorities(&options.ca)?;
        let lists = options.crl.as_deref().map(revocation_lists).transpose()?.unwrap_or_default();
        let are_trusted = are_trusted(&authorities, &lists, notice::now());
        // The verifier needs at least one authority, so an untrusted one only loses its key.
        for (root, _) in roots.roots.iter_mut().zip(&are_trusted).filter(|(_, is_trusted)| !**is_trusted) {
            root.subject_public_key_info = Der::from_slice(&[]);
        }
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        // Health checks have no certificate. So each protocol refuses such clients itself, and names the cause.
        let verifier = builder.with_crls(lists.clone()).allow_unauthenticated().build();
        let verifier = verifier.map_err(|error| TlsError::Setup(error.to_string()))?;
        Ok(Arc::new(Self { options: options.clone(), contents: (authorities, lists), are_trusted, verifier }))
    }

    /// The dates of the last authority to expire. The issuer of another one does not count: its clients are that one's.
    pub(super) fn validity(&self) -> Option<(SystemTime, SystemTime)> {
        let all: Vec<_> = self.contents.0.iter().flat_map(EndEntityCert::try_from).collect();
        let issuers: BTreeSet<_> =
            all.iter().filter(|it| it.issuer() != it.subject()).map(|it| it.issuer()).collect();
        let lowest = all.iter().filter(|it| !issuers.contains(it.subject()));
        lowest.filter_map(|it| notice::dates(&it.der())).max_by_key(|(_, until)| *until)
    }
}

/// For each authority of a file: whether it is neither expired nor revoked, and neither are its issuers in the file.
/// The verifier takes each one for a root, and checks no root.
fn are_trusted(
    authorities: &[CertificateDer<'_>],
    lists: &[CertificateRevocationListDer<'_>],
    now: SystemTime,
) -> Vec<bool> {
    let lists = lists.iter().flat_map(|list| BorrowedCertRevocationList::from_der(list));
    let lists: Vec<_> = lists.map(CertRevocationList::from).collect();
    let is_current = |authority| notice::dates(authority).is_none_or(|(_, until)| now <= until);
    let mut are_trusted: Vec<bool> = authorities.iter().map(is_current).collect();
    let parsed =
        authorities.iter().enumerate().filter_map(|(at, it)| Some((at, EndEntityCert::try_from(it).ok()?)));
    let parsed: Vec<_> = parsed.collect();
    let loses_trust = |authority: &EndEntityCert<'_>, are_trusted: &[bool]| {
        let mut lists = lists.iter().filter(|list| list.issuer() == authority.issuer());
        let issuers = parsed.iter().filter(|(_, it)| it.subject() == authority.issuer());
        lists.any(|list| !matches!(list.find_serial(authority.serial()), Ok(None)))
            || issuers.map(|(at, _)| are_trusted[*at]).max() == Some(false)
    };
    let intermediates = || parsed.iter().filter(|(_, it)| it.subject() != it.issuer());
    while let Some((at, _)) =
        intermediates().find(|(at, it)| are_trusted[*at] && loses_trust(it, &are_trusted))
    {
        are_trusted[*at] = false;
    }
    are_trusted
}

/// Loads and checks a file with certificate revocation lists.
///
/// # Errors
/// [`TlsError`].
pub fn revocation_lists(file: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let (lists, mut scopes) = (pem::revocation_lists(file)?, BTreeSet::new());
    for list in &lists {
        let remedy =
            "make a list of version 2; for `openssl ca -gencrl`, set `crlnumber` in its configuration";
        let unreadable = |error| unusable(file, format!("not a usable revocation list: {error}"), remedy);
        let list = CertRevocationList::from(BorrowedCertRevocationList::from_der(list).map_err(unreadable)?);
        // The verifier would read only the first list, and miss the revocations in an appended one.
        if !scopes.insert([list.issuer(), list.issuing_distribution_point().unwrap_or_default()].concat()) {
            return Err(unusable(
                file,
                "holds two revocation lists of one authority",
                "keep only the newest",
            ));
        }
    }
    Ok(lists)
}

/// A kind of name in a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateName {
    /// The first URI, such as a SPIFFE ID.
    Uri,
    /// The first DNS name, in lower case.
    Dns,
    /// The last common name of the subject, which is the most specific one.
    CommonName,
}

/// The names in a client's verified certificate, in the order of [`CertificateName`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCertificate(Arc<[Option<String>; 3]>);

impl ClientCertificate {
    pub(crate) fn read(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        let names = [
            certificate.valid_uri_names().next().map(str::to_owned),
            certificate.valid_dns_names().next().map(str::to_ascii_lowercase),
            common_name(certificate.subject()).map(str::to_owned),
        ];
        // A backend could take `admin ` or `admin\0.example` for `admin`.
        let is_unambiguous = |name: &String| name.trim() == name && !name.contains(char::is_control);
        Some(Self(Arc::new(names.map(|name| name.filter(is_unambiguous)))))
    }

    /// The name of this kind, if the certificate has one.
    #[must_use]
    pub fn name(&self, kind: CertificateName) -> Option<&str> {
        self.0[kind as usize].as_deref()
    }

    /// The URI, else the DNS name, else the common name.
    #[must_use]
    pub fn main_name(&self) -> Option<&str> {
        self.0.iter().find_map(Option::as_deref)
    }
}

/// A subject is a list of sets of attributes (RFC 5280 §4.1.2.4).
fn common_name(subject: &[u8]) -> Option<&str> {
    let attributes = der_values(subject).flat_map(der_values);
    let name = attributes.filter_map(|attribute| attribute.strip_prefix(COMMON_NAME)).last()?;
    str::from_utf8(der_values(name).next()?).ok()
}

/// The contents of consecutive DER values of up to 64 KiB.
fn der_values(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = match bytes {
            [_, length @ 0..=0x7f, rest @ ..] | [_, 0x81, length, rest @ ..] => (u16::from(*length), rest),
            [_, 0x82, high, low, rest @ ..] => (u16::from_be_bytes([*high, *low]), rest),
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(length.into())?;
        bytes = rest;
        Some(content)
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa,
        KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
    };
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::tls::authority::Authority;

    type Issuer = CertifiedIssuer<'static, KeyPair>;

    /// A root, two intermediates and a client. The level of each one is its serial number.
    fn chain(expired_level: Option<u64>) -> Vec<Issuer> {
        let mut chain: Vec<Issuer> = Vec::new();
        for level in 1..=4 {
            let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
            params.distinguished_name.push(DnType::CommonName, level.to_string());
            params.serial_number = Some(level.into());
            params.is_ca =
                if level < 4 { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::ExplicitNoCa };
            params.not_after = date_time_ymd(if expired_level == Some(level) { 2001 } else { 4000 }, 1, 1);
            chain.push(match chain.last() {
                Some(issuer) => Issuer::signed_by(params, key, issuer).unwrap(),
                None => Issuer::self_signed(params, key).unwrap(),
            });
        }
        chain
    }

    fn revocation_list(issuer: &Issuer, serial: Option<u64>) -> String {
        let revoked = serial.map(|serial| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2001, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2001, 1, 1),
            next_update: date_time_ymd(4000, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.into_iter().collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(issuer).unwrap().pem().unwrap()
    }

    #[test]
    fn expired_or_revoked_link_of_a_chain_refuses_the_client_however_much_of_the_chain_is_in_ca() {
        let dir = tempfile::tempdir().unwrap();
        let [ca, crl] = ["ca", "crl"].map(|name| dir.path().join(name));
        let options = ClientAuthOptions { ca: ca.clone(), crl: Some(crl.clone()), is_required: true };
        let faults = (1..=4).map(|level| (Some(level), None)).chain((2..=4).map(|level| (None, Some(level))));
        for (expired, revoked) in faults.chain([(None, None)]) {
            let chain = chain(expired);
            std::fs::write(&crl, String::from_iter(chain[..3].iter().map(|it| revocation_list(it, revoked))))
                .unwrap();
            for in_ca in [&[0][..], &[0, 1], &[1, 0], &[0, 1, 2], &[2, 1, 0]] {
                std::fs::write(&ca, String::from_iter(in_ca.iter().map(|at| chain[*at].pem()))).unwrap();
                let sent = [2, 1].map(|at| chain[at].der().clone());
                let auth = ClientAuth::load(&options).unwrap();
                let result = auth.verifier.verify_client_cert(chain[3].der(), &sent, UnixTime::now());
                let is_shown_expired = auth.validity().unwrap().1 < notice::now();
                assert_eq!(is_shown_expired, expired == Some(in_ca.len() as u64), "{expired:?}, {in_ca:?}");
                let is_good = expired.or(revoked).is_none();
                assert_eq!(
                    result.is_ok(),
                    is_good,
                    "expired {expired:?}, revoked {revoked:?}, {in_ca:?}: {result:?}"
                );
            }
        }
    }

    #[test]
    fn common_name_is_read_from_its_own_attribute_only() {
        let authority = Authority::new();
        let names =
            [("Zoë", true), ("a, CN=b", true), ("admin ", false), ("admin\0.x", false), ("a\r\nb: c", false)];
        for (length, (name, is_read)) in (0..300).step_by(3).zip(names.into_iter().cycle()) {
            let files = authority.issue_with(&[], |params| {
                let lookalike = format!("\x06\x03\x55\x04\x03\x0c\x05admin{}", "x".repeat(length));
                params.distinguished_name = rcgen::DistinguishedName::new();
                params.distinguished_name.push(DnType::OrganizationName, lookalike.as_str());
                params.distinguished_name.push(DnType::CommonName, name);
                params.distinguished_name.push(DnType::LocalityName, lookalike);
            });
            let read = ClientCertificate::read(&pem::certificates(&files.certificate).unwrap()[0]).unwrap();
            assert_eq!(read.main_name(), is_read.then_some(name), "beside {length} bytes");
        }
    }
}
