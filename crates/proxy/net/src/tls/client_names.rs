//! The names in a client's certificate.

use std::sync::Arc;

use rustls_pki_types::CertificateDer;
use webpki::EndEntityCert;

use super::x509;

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
    pub(crate) fn read(der: &CertificateDer<'_>) -> Option<Self> {
        let certificate = EndEntityCert::try_from(der).ok()?;
        let names = [
            certificate.valid_uri_names().next().map(str::to_owned),
            certificate.valid_dns_names().next().map(str::to_ascii_lowercase),
            x509::parse(der).as_ref().and_then(x509::common_name).map(str::to_owned),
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

#[cfg(test)]
mod tests {
    use rcgen::DnType;

    use super::*;
    use crate::tls::authority::Authority;
    use crate::tls::pem;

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
