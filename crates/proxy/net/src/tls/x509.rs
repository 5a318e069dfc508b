//! What the other modules read in a certificate, beyond the names that webpki knows.

use std::time::{Duration, SystemTime};

use rustls::crypto::aws_lc_rs;
use rustls_pki_types::SubjectPublicKeyInfoDer;
use webpki::RawPublicKeyEntity;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

pub(super) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

/// The times from which and until which a certificate is valid.
pub(super) fn dates(certificate: &X509Certificate<'_>) -> (SystemTime, SystemTime) {
    let validity = certificate.validity();
    (system_time(validity.not_before), system_time(validity.not_after))
}

/// A time before 1970 counts as 1970.
pub(super) fn system_time(time: ASN1Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}

/// The last common name of the subject, which is the most specific one.
pub(super) fn common_name<'c>(certificate: &'c X509Certificate<'_>) -> Option<&'c str> {
    let name = certificate.subject().iter_common_name().last()?;
    str::from_utf8(name.attr_value().data).ok()
}

/// Whether a certificate may sign others. Old authorities lack the CA flag; OpenSSL judges them in the same way.
pub(super) fn is_authority(certificate: &X509Certificate<'_>) -> bool {
    match (certificate.basic_constraints(), certificate.key_usage()) {
        (Ok(Some(constraints)), _) => constraints.value.ca,
        (Ok(None), Ok(Some(usage))) => usage.value.key_cert_sign(),
        _ => certificate.version() == X509Version::V1,
    }
}

/// Whether the key in this `SubjectPublicKeyInfo` has made a signature, by any algorithm that handshakes accept.
pub(super) fn is_signed_by(message: &[u8], signature: &[u8], key: &[u8]) -> bool {
    let key = SubjectPublicKeyInfoDer::from(key);
    let Ok(signer) = RawPublicKeyEntity::try_from(&key) else { return false };
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
    algorithms.iter().any(|algorithm| signer.verify_signature(*algorithm, message, signature).is_ok())
}
