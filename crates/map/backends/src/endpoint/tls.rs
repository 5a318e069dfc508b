//! TLS for connections to the sources of lists and tables. The server's certificate is always verified.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use ringway_net::tls::{TlsError, pem};
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The certificates for `https://` endpoints. The files are read for every connection, so that renewed certificates are
/// used at once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientTls {
    /// Certificates of the authorities that may have issued the server's certificate, in PEM form. The system's
    /// authorities are not used, because any public server has a certificate from them.
    pub ca: Option<PathBuf>,
    /// Certificate chain and private key of this client, in PEM form, for servers that ask for one.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The name that the server's certificate must have. `None`: the endpoint's host.
    pub name: Option<ServerName<'static>>,
}

impl ClientTls {
    /// Checks the files. Blocks.
    ///
    /// # Errors
    /// A file is missing or invalid. The message names it.
    pub fn check(&self) -> Result<(), String> {
        self.config().map(drop)
    }

    /// Starts TLS on a connection to `host`.
    ///
    /// # Errors
    /// A file is invalid, or the handshake fails. The message does not name the endpoint.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> Result<TlsStream<TcpStream>, String> {
        let host = || host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = self.name.clone().map_or_else(|| ServerName::try_from(host()), Ok);
        let name = name.map_err(|error| error.to_string())?;
        let files = self.clone();
        let config = tokio::task::spawn_blocking(move || files.config())
            .await
            .expect("reading files does not panic")?;
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(name, stream).await.map_err(|error| format!("the TLS handshake fails: {error}"))
    }

    fn config(&self) -> Result<ClientConfig, String> {
        let ca = self.ca.as_ref().ok_or("https needs `ca`, the certificate of the server's authority")?;
        let mut roots = RootCertStore::empty();
        for certificate in read(ca, pem::certificates)? {
            roots.add(certificate).map_err(|error| format!("{}: {error}", ca.display()))?;
        }
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots);
        let Some((chain, key_file)) = &self.identity else { return Ok(builder.with_no_client_auth()) };
        let key = read(key_file, pem::private_key)?;
        let unusable = |error| format!("{} with {}: {error}", chain.display(), key_file.display());
        builder.with_client_auth_cert(read(chain, pem::certificates)?, key).map_err(unusable)
    }
}

fn read<T>(file: &Path, parse: fn(&Path) -> Result<T, TlsError>) -> Result<T, String> {
    pem::check_regular_file(file).and_then(|()| parse(file)).map_err(|error| error.to_string())
}
