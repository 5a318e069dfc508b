//! TLS for `listen.admin`, with certificates for operators and members.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context;
use ringway_config::AdminTls;
use ringway_proxy::tls::pem::{certificates, check_regular_file, private_key};
use rustls::crypto::aws_lc_rs;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// Longest wait of a connection for the files.
const READ_TIME_MAX: Duration = Duration::from_secs(3);

/// The certificates of the admin listener. The files are read for each connection, so that renewed certificates are
/// used at once.
#[derive(Debug)]
pub(super) struct ListenerTls {
    files: AdminTls,
    /// The result of the last successful reading, which stays in use while a file is invalid.
    last: Mutex<Arc<ServerConfig>>,
    /// Allows one reading at a time, so that a disk that hangs blocks one thread and delays one connection.
    reader: Arc<Semaphore>,
}

impl ListenerTls {
    /// Opens the files.
    ///
    /// # Errors
    /// A file is missing or invalid. The message names it.
    pub(super) fn open(files: &AdminTls) -> anyhow::Result<Self> {
        let config = server_config(files).context("the certificates of the admin listener")?;
        Ok(Self {
            files: files.clone(),
            last: Mutex::new(Arc::new(config)),
            reader: Arc::new(Semaphore::new(1)),
        })
    }

    /// Starts TLS on a connection. Also returns whether the client has a certificate of the authority.
    ///
    /// # Errors
    /// The handshake fails, for example because the client's certificate comes from another authority.
    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<(TlsStream<TcpStream>, bool)> {
        let stream = TlsAcceptor::from(self.current().await).accept(stream).await?;
        let has_certificate = stream.get_ref().1.peer_certificates().is_some_and(|chain| !chain.is_empty());
        Ok((stream, has_certificate))
    }

    async fn current(&self) -> Arc<ServerConfig> {
        let read = self.read_again().await;
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        match read {
            Ok(Some(config)) => *last = Arc::new(config),
            Ok(None) => {}
            Err(error) => tracing::warn!(?error, "the admin listener uses its earlier certificates"),
        }
        Arc::clone(&last)
    }

    /// `None` while another reading runs.
    async fn read_again(&self) -> anyhow::Result<Option<ServerConfig>> {
        let Ok(permit) = Arc::clone(&self.reader).try_acquire_owned() else { return Ok(None) };
        let (files, (sender, receiver)) = (self.files.clone(), oneshot::channel());
        // The end of the process would wait for a blocking task of the runtime.
        std::thread::Builder::new().spawn(move || _ = sender.send((server_config(&files), permit)))?;
        let read = tokio::time::timeout(READ_TIME_MAX, receiver).await.context("the files do not respond")?;
        read?.0.map(Some)
    }
}

fn server_config(files: &AdminTls) -> anyhow::Result<ServerConfig> {
    [&files.ca, &files.certificate, &files.key].into_iter().try_for_each(|file| check_regular_file(file))?;
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&files.ca)? {
        roots.add(certificate).with_context(|| files.ca.display().to_string())?;
    }
    let provider = Arc::new(aws_lc_rs::default_provider());
    // Probes have no certificate, and operators may have a token instead. Each request is checked later.
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
        .allow_unauthenticated()
        .build()?;
    let key = private_key(&files.key)?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_single_cert(certificates(&files.certificate)?, key)
        .with_context(|| format!("{} with {}", files.certificate.display(), files.key.display()))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}
