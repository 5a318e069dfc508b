//! TLS towards nodes: which certificates are trusted, which certificate the router presents, and why a handshake
//! failed.
//!
//! The issuer, dates and name of a node's certificate are verified in every handshake.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ringway_reason::Reason;
use ringway_reason::failure::{BackendError, Failure, FailureDetail};
use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs;
use rustls::sign::SingleCertAndKey;
use rustls::{AlertDescription, CertificateError, ClientConfig, InvalidMessage, OtherError, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::notice::date;
use super::{CertificateFiles, SPIFFE_SCHEME, TlsError, load_pair, pem, problem, spiffe};
use crate::socket::TlsSocket;

/// Placeholder for the node's id in [`UpstreamTlsOptions::name`].
const ID: &str = "{id}";
/// Maximum number of names of a wrong certificate that a message lists.
const NAMES_SHOWN_MAX: usize = 5;

/// An encrypted connection to a node.
pub(crate) type NodeTlsStream = TlsStream<TlsSocket<TcpStream>>;

/// The certificates for connections to nodes, and the expected name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UpstreamTlsOptions {
    /// PEM file with the certificate authorities that nodes' certificates may come from. Default: those that the system
    /// trusts.
    pub ca: Option<PathBuf>,
    /// The client certificate that the router presents to nodes that ask for one. Default: none.
    pub identity: Option<CertificateFiles>,
    /// The name that a node's certificate must have. It is also sent as SNI. `{id}` stands for the node's id. Default:
    /// the host name by which the node is listed, otherwise its IP address. A name that begins with `spiffe://` must be
    /// the only URI in the certificate, and needs `ca`.
    pub name: Option<String>,
}

/// TLS settings for nodes, with all files loaded. Two values are equal if their options and the contents of their files
/// are equal.
#[derive(Clone)]
pub struct UpstreamTls {
    pub(super) options: UpstreamTlsOptions,
    roots: Arc<RootCertStore>,
    authorities: Arc<[CertificateDer<'static>]>,
    /// The client certificate and its intermediates. They also identify the key, because only one key fits.
    pub(super) chain: Arc<[CertificateDer<'static>]>,
    config: Arc<ClientConfig>,
}

impl PartialEq for UpstreamTls {
    fn eq(&self, other: &Self) -> bool {
        self.options == other.options && self.authorities == other.authorities && self.chain == other.chain
    }
}

impl Eq for UpstreamTls {}

impl fmt::Debug for UpstreamTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UpstreamTls").field("options", &self.options).finish_non_exhaustive()
    }
}

impl UpstreamTls {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// The first [`TlsError`].
    pub fn load(options: UpstreamTlsOptions) -> Result<Self, TlsError> {
        let (authorities, roots) = match &options.ca {
            Some(file) => authorities(file)?,
            None if options.name.as_ref().is_some_and(|name| name.starts_with(SPIFFE_SCHEME)) => {
                return Err(TlsError::Setup("the system's authorities vouch for no SPIFFE name".to_owned()));
            }
            None => authorities_of_system()?,
        };
        let roots = Arc::new(roots);
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Setup(error.to_string()))?
            .with_root_certificates(Arc::clone(&roots));
        let (mut config, chain) = match &options.identity {
            None => (builder.with_no_client_auth(), Vec::new()),
            Some(files) => {
                let certified = load_pair(files, &provider)?;
                let chain = certified.cert.clone();
                (builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified))), chain)
            }
        };
        // A resumed session is not verified again, and gets new tickets. So it would outlive its certificate.
        config.resumption = Resumption::disabled();
        Ok(Self {
            options,
            roots,
            authorities: authorities.into(),
            chain: chain.into(),
            config: Arc::new(config),
        })
    }

    /// Loads the files again.
    ///
    /// # Errors
    /// The first [`TlsError`].
    pub fn read_again(&self) -> Result<Self, TlsError> {
        Self::load(self.options.clone())
    }

    /// Whether a client certificate is presented.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        self.options.identity.is_some()
    }

    /// The settings for handshakes with one node. `host`: the host name by which the node is listed, if any.
    #[must_use]
    pub fn to_node(&self, id: &str, host: Option<&str>, ip: IpAddr) -> NodeTls {
        let name = match (&self.options.name, host) {
            (Some(name), _) => name.replace(ID, id),
            (None, Some(host)) => host.trim_end_matches('.').to_owned(),
            (None, None) => ip.to_canonical().to_string(),
        };
        let config = match name.starts_with(SPIFFE_SCHEME) {
            true => spiffe::config(&self.config, Arc::clone(&self.roots), name.clone()),
            false => Arc::clone(&self.config),
        };
        NodeTls { config, name, protocol: NodeProtocol::UNNAMED }
    }
}

/// Whether a certificate can contain `name`, in which `{id}` stands for a node's id.
#[must_use]
pub fn is_server_name(name: &str) -> bool {
    let name = name.replace(ID, "node");
    let is_segment = |text: &str| {
        !text.is_empty() && text.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it))
    };
    match name.strip_prefix(SPIFFE_SCHEME) {
        Some(id) => id.split('/').all(is_segment),
        None => ServerName::try_from(name).is_ok(),
    }
}

/// Loads and checks a file with certificates of authorities.
///
/// # Errors
/// [`TlsError`].
pub fn check_authorities(file: &Path) -> Result<(), TlsError> {
    authorities(file).map(drop)
}

type Authorities = (Vec<CertificateDer<'static>>, RootCertStore);

pub(super) fn authorities(file: &Path) -> Result<Authorities, TlsError> {
    let authorities = pem::certificates(file)?;
    let mut roots = RootCertStore::empty();
    for authority in &authorities {
        let unreadable = |error| problem(file, format!("not a usable certificate: {error}"));
        roots.add(authority.clone()).map_err(unreadable)?;
    }
    Ok((authorities, roots))
}

fn authorities_of_system() -> Result<Authorities, TlsError> {
    let loaded = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    // Systems have old certificates that the library cannot parse. No server needs them.
    roots.add_parsable_certificates(loaded.certs.iter().cloned());
    if roots.is_empty() {
        let problem = loaded.errors.first().map_or_else(|| "there are none".to_owned(), ToString::to_string);
        return Err(TlsError::NoSystemRoots(problem));
    }
    Ok((loaded.certs, roots))
}

/// A protocol that nodes speak over TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeProtocol {
    /// The protocol's name in the handshake (RFC 7301). Empty: the handshake names none.
    pub alpn: &'static [u8],
    /// What clients read when a node does not speak the protocol.
    pub refusal: &'static str,
}

impl NodeProtocol {
    const UNNAMED: Self = Self { alpn: b"", refusal: "the backend refuses the protocol over TLS" };
}

/// TLS settings for one node.
#[derive(Clone)]
pub struct NodeTls {
    config: Arc<ClientConfig>,
    name: String,
    protocol: NodeProtocol,
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeTls").field("name", &self.name).finish_non_exhaustive()
    }
}

impl NodeTls {
    /// The same settings for connections that speak `protocol`. Without this call, the handshake names no protocol.
    #[must_use]
    pub fn speaking(self, protocol: NodeProtocol) -> Self {
        Self { protocol, ..self }
    }

    /// Encrypts a new connection to the node.
    ///
    /// # Errors
    /// [`HandshakeError`].
    pub async fn connect(
        self,
        socket: TcpStream,
    ) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin, HandshakeError> {
        self.handshake(socket).await
    }

    pub(crate) async fn handshake(&self, socket: TcpStream) -> Result<NodeTlsStream, HandshakeError> {
        // The verifier of a SPIFFE name ignores this address, for which no SNI is sent.
        let without_sni = self.name.starts_with(SPIFFE_SCHEME).then(|| Ipv4Addr::UNSPECIFIED.into());
        let Some(name) = without_sni.or_else(|| ServerName::try_from(self.name.clone()).ok()) else {
            return Err(HandshakeError::new(
                TlsFault::Nameless,
                format!("no certificate can be for `{}`", self.name),
            ));
        };
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let alpn = self.protocol.alpn;
        let connector = connector.with_alpn(if alpn.is_empty() { Vec::new() } else { vec![alpn.to_vec()] });
        connector.connect(name, TlsSocket::new(socket)).await.map_err(|error| self.explain(&error))
    }

    fn explain(&self, error: &io::Error) -> HandshakeError {
        let Some(error) = tls_error(error) else {
            return HandshakeError::new(TlsFault::Closed, error.to_string());
        };
        let text = match error {
            rustls::Error::InvalidCertificate(error) => self.certificate_text(error),
            error => error.to_string(),
        };
        let fault = match error {
            rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
                TlsFault::Protocol(self.protocol.refusal)
            }
            error => TlsFault::of(error),
        };
        HandshakeError::new(fault, text)
    }

    /// Explains why a certificate was refused: its names, its dates, or what to do.
    fn certificate_text(&self, error: &CertificateError) -> String {
        match error {
            CertificateError::NotValidForNameContext { presented, .. } => {
                let names = presented.iter().take(NAMES_SHOWN_MAX).map(|name| plain_name(name));
                let names = names.collect::<Vec<_>>().join(", ");
                if self.name.starts_with(SPIFFE_SCHEME) {
                    return format!("its URIs are [{names}], and `upstream.tls.name` expects only {}", self.name);
                }
                let names = if names.is_empty() { "no host at all" } else { &names };
                format!("it is for {names}, and {} is expected; `upstream.tls.name` can change that", self.name)
            }
            CertificateError::ExpiredContext { not_after, .. } => format!("on {}", date(*not_after)),
            CertificateError::NotValidYetContext { not_before, .. } => format!("before {}", date(*not_before)),
            CertificateError::UnknownIssuer => {
                "name the file with the authority's certificate in `upstream.tls.ca`; the backend must send the \
                 intermediate ones itself"
                    .to_owned()
            }
            CertificateError::BadSignature => {
                "a trusted one has the same name but another key; see whether `upstream.tls.ca` has its newest certificate"
                    .to_owned()
            }
            error if is_authority(error) => {
                "make one without `CA:TRUE`: openssl req -x509 … -addext basicConstraints=critical,CA:FALSE".to_owned()
            }
            error => error.to_string(),
        }
    }
}

/// Converts rustls's `DnsName("a.example")` and `IpAddress(10.0.0.1)` to plain names.
fn plain_name(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, name)| name.trim_end_matches(')').trim_matches('"'))
}

/// Why the TLS handshake with a node failed. The connection is not used.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{}: {text}", .fault.words())]
pub struct HandshakeError {
    pub(crate) fault: TlsFault,
    /// Names and dates, for operators.
    text: String,
}

impl HandshakeError {
    fn new(fault: TlsFault, text: String) -> Self {
        Self { fault, text }
    }

    /// The connect timeout expired during the handshake.
    pub(crate) fn timed_out(time: Duration) -> Self {
        Self::new(TlsFault::Slow, format!("more than {time:?}"))
    }
}

impl From<HandshakeError> for BackendError {
    fn from(error: HandshakeError) -> Self {
        Self::new(error.fault.detail().failure, error)
    }
}

/// The kind of failure, without names, because clients get it, too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsFault {
    /// The certificate is for another name.
    OtherName,
    UnknownIssuer,
    Expired,
    NotYetValid,
    /// The certificate is that of an authority (`CA:TRUE`), which a server must not use.
    Authority,
    /// Another problem with the certificate.
    Certificate,
    /// The node refuses the router's certificate or requires one.
    ClientCertificate,
    /// The expected name cannot occur in a certificate.
    Nameless,
    NotTls,
    /// The node does not offer the protocol over TLS. With [`NodeProtocol::refusal`].
    Protocol(&'static str),
    Closed,
    /// The connect timeout expired.
    Slow,
    Other,
}

impl TlsFault {
    fn of(error: &rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidCertificate(error) => match error {
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                    Self::OtherName
                }
                CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::UnknownIssuer,
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => Self::Expired,
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                    Self::NotYetValid
                }
                error if is_authority(error) => Self::Authority,
                _ => Self::Certificate,
            },
            rustls::Error::InvalidMessage(
                InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
            ) => Self::NotTls,
            error if refuses_client(error) => Self::ClientCertificate,
            _ => Self::Other,
        }
    }

    pub(crate) fn detail(self) -> FailureDetail {
        let reason = self.reason();
        let failure = match self {
            Self::Expired => Some(Failure::Expired),
            Self::ClientCertificate => Some(Failure::ClientCertificate),
            Self::Protocol(_) => Some(Failure::Invalid),
            Self::Slow => Some(Failure::Tls),
            _ => Failure::of_reason(reason),
        };
        FailureDetail { reason, failure, words: Some(self.words()) }
    }

    pub(crate) fn reason(self) -> Reason {
        match self {
            Self::OtherName
            | Self::UnknownIssuer
            | Self::Expired
            | Self::NotYetValid
            | Self::Authority
            | Self::Certificate => Reason::UpstreamCertificate,
            Self::Slow => Reason::UpstreamConnectTimeout,
            Self::ClientCertificate
            | Self::Nameless
            | Self::NotTls
            | Self::Protocol(_)
            | Self::Closed
            | Self::Other => Reason::UpstreamTls,
        }
    }

    pub(crate) fn words(self) -> &'static str {
        match self {
            Self::OtherName => "the backend's certificate is for another name",
            Self::UnknownIssuer => "the backend's certificate is from an authority that is not trusted here",
            Self::Expired => "the backend's certificate has expired",
            Self::NotYetValid => "the backend's certificate is not valid yet",
            Self::Authority => "the backend's certificate is that of an authority (CA:TRUE)",
            Self::Certificate => "the backend's certificate cannot be used",
            Self::ClientCertificate => "the backend does not accept the client certificate, or wants one",
            Self::Nameless => {
                "the name that the backend's certificate must have cannot occur in a certificate"
            }
            Self::NotTls => "the backend does not speak TLS",
            Self::Protocol(refusal) => refusal,
            Self::Closed => "the backend closed the connection during the TLS handshake",
            Self::Slow => "the TLS handshake took too long; perhaps the backend does not speak TLS",
            Self::Other => "the TLS handshake failed",
        }
    }
}

/// Whether the certificate is that of an authority. By default, `openssl req -x509` makes self-signed certificates
/// like this.
fn is_authority(error: &CertificateError) -> bool {
    let CertificateError::Other(OtherError(error)) = error else { return false };
    matches!(error.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
}

/// Whether a server refuses the client's certificate with this alert.
fn is_about_client(alert: AlertDescription) -> bool {
    matches!(
        alert,
        AlertDescription::NoCertificate
            | AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            | AlertDescription::AccessDenied
            // The certificate's signature is not that of the authority that it names.
            | AlertDescription::DecryptError
            | AlertDescription::CertificateRequired
    )
}

/// The TLS error behind a failed read, write or handshake. `None`: the socket failed.
fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Whether a read or write failed because the node refuses the router's certificate, or the lack of one. With TLS 1.3
/// this alert arrives after the client's part of the handshake. The node has processed no request then.
#[must_use]
pub fn is_refusal_of_client(error: &io::Error) -> bool {
    tls_error(error).is_some_and(refuses_client)
}

/// The error of a read or write on a connection to a backend, with or without TLS.
#[must_use]
pub fn error_of_stream(error: &io::Error) -> BackendError {
    match tls_error(error) {
        Some(cause) => HandshakeError::new(TlsFault::of(cause), cause.to_string()).into(),
        None => BackendError::new(Failure::of_socket(error), error),
    }
}

pub(crate) fn refuses_client(error: &rustls::Error) -> bool {
    matches!(error, rustls::Error::AlertReceived(alert) if is_about_client(*alert))
}

#[cfg(test)]
mod tests;
