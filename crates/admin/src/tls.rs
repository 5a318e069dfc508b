//! TLS for `listen.admin`, with certificates for operators and members.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context;
use ringway_config::AdminTls;
use rustls::crypto::aws_lc_rs;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// The certificates of the admin listener. The files are read for each connection, so that renewed certificates are
/// used at once.
#[derive(Debug)]
pub(super) struct ListenerTls {
    files: AdminTls,
    /// The result of the last successful reading, which stays in use while a file is invalid.
    last: Mutex<Arc<ServerConfig>>,
}

impl ListenerTls {
    /// Opens the files.
    ///
    /// # Errors
    /// A file is missing or invalid. The message names it.
    pub(super) fn open(files: &AdminTls) -> anyhow::Result<Self> {
        let config = server_config(files).context("the certificates of the admin listener")?;
        Ok(Self { files: files.clone(), last: Mutex::new(Arc::new(config)) })
    }

    /// Starts TLS on a connection. Also returns whether the client has a certificate of the authority.
    ///
    /// # Errors
    /// The handshake fails, for example because the client's certificate comes from another authority.
    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<(TlsStream<TcpStream>, bool)> {
        let stream = TlsAcceptor::from(self.current()).accept(stream).await?;
        let has_certificate = stream.get_ref().1.peer_certificates().is_some_and(|chain| !chain.is_empty());
        Ok((stream, has_certificate))
    }

    fn current(&self) -> Arc<ServerConfig> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        match server_config(&self.files) {
            Ok(config) => *last = Arc::new(config),
            Err(error) => tracing::warn!(?error, "the admin listener uses its earlier certificates"),
        }
        Arc::clone(&last)
    }
}

fn server_config(files: &AdminTls) -> anyhow::Result<ServerConfig> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&files.ca)? {
        roots.add(certificate).with_context(|| files.ca.display().to_string())?;
    }
    let provider = Arc::new(aws_lc_rs::default_provider());
    // Probes have no certificate, and operators may have a token instead. Each request is checked later.
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
        .allow_unauthenticated()
        .build()?;
    let key = PrivateKeyDer::from_pem_file(&files.key)
        .map_err(|error| anyhow::anyhow!("{}: no private key: {error}", files.key.display()))?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_single_cert(certificates(&files.certificate)?, key)
        .with_context(|| format!("{} with {}", files.certificate.display(), files.key.display()))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// The certificates in a file, at least one.
fn certificates(file: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let certificates = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let certificates = certificates.map_err(|error| anyhow::anyhow!("{}: {error}", file.display()))?;
    anyhow::ensure!(!certificates.is_empty(), "{} holds no certificate in PEM form", file.display());
    Ok(certificates)
}
