//! Decides whether a client's certificate is trusted, and until when.

use std::cell::Cell;
use std::time::SystemTime;

use httpdate::HttpDate;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use super::ClientAuth;
use crate::tls::notice::system_time;
use crate::tls::x509;

/// Why a client's certificate is not trusted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Distrust {
    #[error("the certificate or an intermediate one expired on {}", HttpDate::from(*.0))]
    Expired(SystemTime),
    #[error("the certificate or an intermediate one is not valid before {}", HttpDate::from(*.0))]
    NotValidYet(SystemTime),
    #[error("the certificate is revoked")]
    Revoked,
    #[error("an authority of the certificate expired on {}", HttpDate::from(*.0))]
    AuthorityExpired(SystemTime),
    #[error("an authority of the certificate is not valid before {}", HttpDate::from(*.0))]
    AuthorityNotValidYet(SystemTime),
    #[error("an authority of the certificate is revoked")]
    AuthorityRevoked,
    #[error("`crl` has no revocation list of the authority {0:?}")]
    NoList(String),
    #[error("the revocation list of the authority {0:?} is outdated; put the current one into `crl`")]
    OutdatedList(String),
    #[error(
        "the certificate is from no authority in `ca`, or the client has sent no intermediate certificate"
    )]
    UnknownAuthority,
    #[error("the certificate is signed by an entry of `ca` that lacks the CA flag")]
    IssuerIsNoAuthority,
    #[error("the client's first certificate is that of an authority; its own must come first")]
    IsAuthority,
    #[error("the certificate is not for clients: its extended key usage lacks `clientAuth`")]
    NotForClients,
    #[error("the certificate is of X.509 version 1; add a `subjectAltName`")]
    OldVersion,
    #[error("the certificate cannot be used: {0}")]
    Other(String),
}

/// The result of a handshake's verification.
pub(crate) struct Judgement {
    /// The client's own certificate, and then the intermediate ones.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    /// Until when the certificate is trusted.
    pub(crate) result: Result<SystemTime, Distrust>,
}

tokio::task_local! {
    /// rustls passes on only a kind of error, which becomes the alert. This slot takes the rest.
    static JUDGEMENT: Cell<Option<Judgement>>;
}

/// Runs a handshake. Also returns the judgement of the client's certificate, if the client has sent one.
pub(crate) async fn with_judgement<T>(handshake: impl Future<Output = T>) -> (T, Option<Judgement>) {
    let with_slot = async {
        let outcome = handshake.await;
        (outcome, JUDGEMENT.with(Cell::take))
    };
    JUDGEMENT.scope(Cell::new(None), with_slot).await
}

impl ClientAuth {
    /// Returns until when a client with this chain is trusted, unless the files change.
    pub(crate) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: SystemTime,
    ) -> Result<SystemTime, Distrust> {
        let (own, intermediates) = chain.split_first().ok_or(Distrust::UnknownAuthority)?;
        let own = EndEntityCert::try_from(own)?;
        // After a refusal webpki tries other paths, such as one to a renewed authority.
        let last_result = Cell::new(None);
        let judge_path = |path: &VerifiedPath<'_>| {
            let result = self.judge_path(path, now);
            let for_webpki = if result.is_ok() { Ok(()) } else { Err(webpki::Error::UnknownIssuer) };
            last_result.set(match (last_result.take(), result) {
                // A longer path may lack a list, after a shorter one has found the certificate revoked.
                (Some(Err(earlier)), Err(Distrust::NoList(_))) => Some(Err(earlier)),
                (_, result) => Some(result),
            });
            for_webpki
        };
        let time = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        let found = own.verify_for_usage(
            self.algorithms.all,
            &self.roots.roots,
            intermediates,
            time,
            KeyUsage::client_auth(),
            None,
            Some(&judge_path),
        );
        match (found, last_result.take()) {
            (Ok(_), Some(Ok(until))) => Ok(until),
            (_, Some(Err(distrust))) => Err(distrust),
            (Err(error), _) => Err(error.into()),
            (Ok(_), None) => Err(Distrust::UnknownAuthority),
        }
    }

    /// Judges the authority and the revocations of a path whose signatures and dates are good.
    fn judge_path(&self, path: &VerifiedPath<'_>, now: SystemTime) -> Result<SystemTime, Distrust> {
        let position = self.roots.roots.iter().position(|root| std::ptr::eq(root, path.anchor()));
        let authority = &self.authorities[position.ok_or(Distrust::UnknownAuthority)?];
        let mut until = authority.trusted_until.ok_or(Distrust::AuthorityRevoked)?;
        if now > until {
            return Err(Distrust::AuthorityExpired(until));
        }
        if now < authority.dates.0 {
            return Err(Distrust::AuthorityNotValidYet(authority.dates.0));
        }
        for issuer in self.issuers_of(authority) {
            let due = self.lists_of(&issuer.subject, &issuer.key).filter_map(|list| list.next_update).min();
            if due.is_some_and(|due| now > due) {
                return Err(Distrust::OutdatedList(issuer.subject_text.clone()));
            }
            until = until.min(due.unwrap_or(until));
        }
        let own = path.end_entity().der();
        if !authority.may_issue && authority.der != own {
            return Err(Distrust::IssuerIsNoAuthority);
        }
        let mut issuer_key = authority.key.clone();
        let intermediates =
            path.intermediate_certificates().rev().map(|it| (it.der(), Distrust::AuthorityRevoked));
        for (der, if_revoked) in intermediates.chain([(own, Distrust::Revoked)]) {
            let certificate = x509::parse(&der).ok_or(webpki::Error::BadDer)?;
            let lists: Vec<_> = self.lists_of(certificate.issuer().as_raw(), &issuer_key).collect();
            if lists.iter().any(|list| list.revokes(certificate.raw_serial())) {
                return Err(if_revoked);
            }
            if self.options.crl.is_some() && !lists.iter().any(|list| list.is_for(&certificate)) {
                return Err(Distrust::NoList(certificate.issuer().to_string()));
            }
            // The list lacks the revocations after this time.
            let due = lists
                .iter()
                .filter(|list| list.is_for(&certificate))
                .filter_map(|list| list.next_update)
                .min();
            if due.is_some_and(|due| now > due) {
                return Err(Distrust::OutdatedList(certificate.issuer().to_string()));
            }
            until = until.min(due.unwrap_or(until)).min(x509::dates(&certificate).1);
            issuer_key = certificate.public_key().raw.to_vec();
        }
        Ok(until)
    }
}

impl From<webpki::Error> for Distrust {
    fn from(error: webpki::Error) -> Self {
        use webpki::Error;

        match error {
            Error::CertExpired { not_after, .. } => Self::Expired(system_time(not_after)),
            Error::CertNotValidYet { not_before, .. } => Self::NotValidYet(system_time(not_before)),
            // A signature fails if an authority in `ca` has the issuer's name and another key.
            Error::UnknownIssuer
            | Error::InvalidSignatureForPublicKey
            | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Self::UnknownAuthority,
            Error::CaUsedAsEndEntity => Self::IsAuthority,
            Error::RequiredEkuNotFoundContext(_) => Self::NotForClients,
            Error::UnsupportedCertVersion => Self::OldVersion,
            other => Self::Other(other.to_string()),
        }
    }
}

impl Distrust {
    /// The kind of error by which rustls chooses the alert for the client.
    fn kind(&self) -> CertificateError {
        match self {
            Self::Expired(_) | Self::AuthorityExpired(_) => CertificateError::Expired,
            Self::NotValidYet(_) | Self::AuthorityNotValidYet(_) => CertificateError::NotValidYet,
            Self::Revoked | Self::AuthorityRevoked => CertificateError::Revoked,
            Self::NoList(_) | Self::OutdatedList(_) => CertificateError::UnknownRevocationStatus,
            Self::UnknownAuthority | Self::IssuerIsNoAuthority => CertificateError::UnknownIssuer,
            Self::NotForClients => CertificateError::InvalidPurpose,
            Self::IsAuthority | Self::OldVersion | Self::Other(_) => CertificateError::BadEncoding,
        }
    }
}

impl ClientCertVerifier for ClientAuth {
    /// Health checks have no certificate. So each protocol refuses such clients itself, and names the cause.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let chain: Vec<_> =
            [own].into_iter().chain(intermediates).map(|it| it.clone().into_owned()).collect();
        let result = self.verify(&chain, system_time(now));
        let for_rustls = match &result {
            Ok(_) => Ok(ClientCertVerified::assertion()),
            Err(distrust) => Err(distrust.kind().into()),
        };
        // A program that accepts connections by itself has no slot.
        _ = JUDGEMENT.try_with(|slot| slot.set(Some(Judgement { chain, result })));
        for_rustls
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
