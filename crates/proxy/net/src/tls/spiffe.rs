//! Verifies a backend by its SPIFFE ID, which is the only URI in its certificate.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use webpki::EndEntityCert;

/// The beginning of a SPIFFE ID.
pub const SPIFFE_SCHEME: &str = "spiffe://";

/// The settings of `shared` for the backend with this ID.
pub(super) fn config(shared: &ClientConfig, roots: Arc<RootCertStore>, id: String) -> Arc<ClientConfig> {
    let (mut config, algorithms) =
        (shared.clone(), shared.crypto_provider().signature_verification_algorithms);
    config.dangerous().set_certificate_verifier(Arc::new(SpiffeVerifier { id, roots, algorithms }));
    Arc::new(config)
}

#[derive(Debug)]
struct SpiffeVerifier {
    id: String,
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for SpiffeVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = certificate.try_into()?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, chain, now, self.algorithms.all)?;
        let certificate = EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        if certificate.valid_uri_names().eq([self.id.as_str()]) {
            return Ok(ServerCertVerified::assertion());
        }
        let presented = certificate.valid_uri_names().map(|uri| format!("Uri({uri:?})")).collect();
        Err(CertificateError::NotValidForNameContext { expected: server.to_owned(), presented }.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
