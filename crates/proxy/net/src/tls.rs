//! TLS. For listeners: certificates are loaded, checked, chosen by host name and replaced without a restart. For nodes:
//! see `upstream`.
//!
//! TLS 1.2 and 1.3 by rustls, with the cipher suites and key exchanges of aws-lc-rs.

#[cfg(test)]
pub(crate) mod authority;
mod client_auth;
mod client_names;
mod loaded;
mod notice;
mod options;
pub mod pem;
mod revocation;
#[cfg(test)]
mod self_signed;
mod spiffe;
mod trust_watch;
mod upstream;
mod x509;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, Ticketer};
use rustls::server::{ClientHello, NoServerSessionStorage, ProducesTickets, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{SignatureAlgorithm, SignatureScheme};
use rustls_pki_types::CertificateDer;
use thiserror::Error;
use webpki::EndEntityCert;

pub use client_auth::{ClientAuth, ClientAuthNotice, ClientAuthOptions};
pub(crate) use client_auth::{Judgement, with_judgement};
pub use client_names::{CertificateName, ClientCertificate};
pub use loaded::{ListenerPair, LoadedFiles};
pub use notice::{Notice, check_dates, notices, validity};
pub use options::{CertificateFiles, TlsOptions};
pub use revocation::revocation_lists;
pub use spiffe::SPIFFE_SCHEME;
pub(crate) use trust_watch::{TrustSignal, TrustWatch};
pub use upstream::{
    HandshakeError, NodeProtocol, NodeTls, UpstreamTls, UpstreamTlsOptions, check_authorities,
    error_of_stream, is_refusal_of_client, is_server_name,
};
pub(crate) use upstream::{NodeTlsStream, TlsFault, refuses_client};

/// Names of application protocols (RFC 7301), in order of preference.
pub type Alpn = &'static [&'static [u8]];

/// Why certificates cannot be used. The message is one line that names the file and never quotes its content.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TlsError {
    /// The list is empty.
    #[error("a TLS listener needs at least one certificate")]
    NoCertificate,
    /// A file cannot be read or has the wrong content.
    #[error("{}: {problem}", file.display())]
    File {
        /// The file.
        file: PathBuf,
        /// What is wrong.
        problem: String,
    },
    /// The file has a known wrong format.
    #[error("{}: {problem}; {remedy}", file.display())]
    Unusable {
        /// The file.
        file: PathBuf,
        /// What the file is instead.
        problem: String,
        /// How to get a file that can be used.
        remedy: String,
    },
    /// The private key belongs to another certificate.
    #[error("{}: this is not the private key of the certificate in {}", key.display(), certificate.display())]
    KeyMismatch {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// The system has no list of trusted authorities.
    #[error(
        "the system has no readable list of trusted authorities: {0}; install one (ca-certificates), or name a file"
    )]
    NoSystemRoots(String),
    /// The cryptography library rejected its own default settings.
    #[error("cannot set TLS up: {0}")]
    Setup(String),
    /// A reload was requested for a listener that was started without TLS.
    #[error("the listener was started without TLS; a restart can turn it on")]
    NotTls,
}

/// Loads and checks certificates and keys as a listener does when it starts.
///
/// # Errors
/// The first [`TlsError`].
pub fn check(options: &TlsOptions) -> Result<(), TlsError> {
    TlsCell::load(options, &[]).map(drop)
}

/// Loads and checks a file with a certificate and its chain.
///
/// # Errors
/// [`TlsError`].
pub fn check_certificate(file: &Path) -> Result<(), TlsError> {
    check_usable(&pem::certificates(file)?, file)
}

/// Loads and checks a file with a private key.
///
/// # Errors
/// [`TlsError`].
pub fn check_private_key(file: &Path) -> Result<(), TlsError> {
    pem::private_key(file).map(drop)
}

/// The current TLS settings of a listener. Clones share them, and a reload replaces them for all clones.
#[derive(Debug, Clone)]
pub struct TlsCell {
    current: Arc<ArcSwap<ListenerTls>>,
    /// Set if the listener asks its clients for certificates.
    pub(crate) trust_watch: Option<Arc<TrustWatch>>,
    alpn: Alpn,
    /// Encrypts sessions into tickets that the clients keep. So the number of sessions has no limit, and a client can
    /// resume its session after a reload.
    tickets: Arc<dyn ProducesTickets>,
}

impl TlsCell {
    /// Loads the settings of a listener whose clients choose among the protocols `alpn`.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn load(options: &TlsOptions, alpn: Alpn) -> Result<Self, TlsError> {
        Self::load_with(options, None, alpn)
    }

    pub(crate) fn load_with(
        options: &TlsOptions,
        clients: Option<&ClientAuthOptions>,
        alpn: Alpn,
    ) -> Result<Self, TlsError> {
        let tickets = Ticketer::new().map_err(|error| TlsError::Setup(error.to_string()))?;
        let auth = clients.map(ClientAuth::load).transpose()?;
        let current =
            ListenerTls::new(load_files(options, auth)?, options.handshake_timeout, alpn, &tickets)?;
        let current = Arc::new(ArcSwap::from_pointee(current));
        let trust_watch = clients.map(|_| TrustWatch::start(&current)).transpose()?.map(Arc::new);
        Ok(Self { current, trust_watch, alpn, tickets })
    }

    /// Replaces the settings for new connections, and ends those of clients that are no longer trusted.
    ///
    /// # Errors
    /// [`TlsError`]; the old settings stay.
    pub fn reload(&self, options: &TlsOptions) -> Result<(), TlsError> {
        let auth = self.current().client_auth().map(ClientAuth::read_again).transpose()?;
        let files = load_files(options, auth)?;
        let new = ListenerTls::new(files, options.handshake_timeout, self.alpn, &self.tickets)?;
        self.current.store(Arc::new(new));
        self.verify_clients_again();
        Ok(())
    }

    /// Uses `new` in place of `old`, as [`Self::reload`] would. Changes nothing if `old` is not in use.
    pub fn renew(&self, old: &LoadedFiles, new: &LoadedFiles) {
        self.current.rcu(|current| {
            let files = current.files.iter().map(|it| if it == old { new } else { it }).cloned().collect();
            // Files that have been loaded cause no error here.
            let renewed = ListenerTls::new(files, current.handshake_timeout, self.alpn, &self.tickets);
            renewed.map_or_else(|_| Arc::clone(current), Arc::new)
        });
        self.verify_clients_again();
    }

    fn verify_clients_again(&self) {
        if let Some(watch) = &self.trust_watch {
            watch.verify_again();
        }
    }

    /// Whether the listener's protocol must refuse clients without a certificate.
    pub(crate) fn requires_certificate(&self) -> bool {
        self.trust_watch.is_some()
            && self.current().client_auth().is_some_and(|auth| auth.options.is_required)
    }

    /// The settings for the next handshake.
    #[must_use]
    pub fn current(&self) -> Arc<ListenerTls> {
        self.current.load_full()
    }
}

/// The settings for one handshake.
#[derive(Debug)]
pub struct ListenerTls {
    /// What rustls needs.
    pub config: Arc<ServerConfig>,
    /// [`TlsOptions::handshake_timeout`].
    pub handshake_timeout: Duration,
    /// What `config` was made of.
    pub files: Vec<LoadedFiles>,
}

impl ListenerTls {
    fn new(
        files: Vec<LoadedFiles>,
        handshake_timeout: Duration,
        alpn: Alpn,
        tickets: &Arc<dyn ProducesTickets>,
    ) -> Result<Self, TlsError> {
        let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Setup(error.to_string()))?;
        let clients = files.iter().find_map(LoadedFiles::client_auth);
        let builder = match clients {
            Some(clients) => builder.with_client_cert_verifier(Arc::<ClientAuth>::clone(clients)),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(Certificates::new(&files)?));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        match clients {
            // A resumed session is not verified again, and gets new tickets. So it would outlive its certificate.
            Some(_) => config.session_storage = Arc::new(NoServerSessionStorage {}),
            None => config.ticketer = Arc::clone(tickets),
        }
        Ok(Self { config: Arc::new(config), handshake_timeout, files })
    }

    /// What the certificates of clients are judged by, if the listener asks for them.
    pub(crate) fn client_auth(&self) -> Option<&Arc<ClientAuth>> {
        self.files.iter().find_map(LoadedFiles::client_auth)
    }
}

fn load_files(options: &TlsOptions, clients: Option<Arc<ClientAuth>>) -> Result<Vec<LoadedFiles>, TlsError> {
    let pairs = options.certificates.iter().map(|files| ListenerPair::load(files).map(LoadedFiles::Pair));
    pairs.chain(clients.map(LoadedFiles::Clients).map(Ok)).collect()
}

/// Certificates by the host names in them.
struct Certificates {
    /// For names that are in no certificate, and for clients that send no name: the first certificate, and others for its
    /// first name.
    default: Alternatives,
    /// By lower-case name. A wildcard has its full text as the key: `*.example.org`.
    by_name: BTreeMap<String, Alternatives>,
}

/// Certificates for the same name, in the order of the configuration. They differ in the kinds of their keys: older
/// clients know RSA only, and ECDSA costs less.
#[derive(Default, Clone)]
struct Alternatives(Vec<Arc<CertifiedKey>>);

impl Alternatives {
    /// The first certificate whose key the client can verify, an ECDSA or Ed25519 key if there is one. Without any, the
    /// first certificate: the handshake then fails with the client's reason.
    fn choose(&self, schemes: &[SignatureScheme]) -> Option<&Arc<CertifiedKey>> {
        let is_usable = |certified: &&Arc<CertifiedKey>| certified.key.choose_scheme(schemes).is_some();
        let is_rsa = |certified: &&Arc<CertifiedKey>| certified.key.algorithm() == SignatureAlgorithm::RSA;
        let usable = self.0.iter().filter(is_usable);
        usable.min_by_key(is_rsa).or(self.0.first())
    }
}

impl Certificates {
    fn new(files: &[LoadedFiles]) -> Result<Self, TlsError> {
        let mut first = None;
        let mut by_name: BTreeMap<String, Alternatives> = BTreeMap::new();
        for files in files {
            let LoadedFiles::Pair(pair) = files else { continue };
            first.get_or_insert_with(|| (pair.names.first().cloned(), Arc::clone(&pair.certified)));
            for name in &pair.names {
                by_name.entry(name.clone()).or_default().0.push(Arc::clone(&pair.certified));
            }
        }
        let (name, certified) = first.ok_or(TlsError::NoCertificate)?;
        let same_name = name.and_then(|name| by_name.get(&name).cloned());
        Ok(Self { default: same_name.unwrap_or_else(|| Alternatives(vec![certified])), by_name })
    }

    /// An exact name has precedence over a wildcard, which matches exactly one label (RFC 6125 §6.4.3).
    fn find(&self, name: &str) -> &Alternatives {
        let name = name.to_ascii_lowercase();
        let wildcard = || self.by_name.get(&format!("*.{}", name.split_once('.')?.1));
        self.by_name.get(&name).or_else(wildcard).unwrap_or(&self.default)
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let alternatives = hello.server_name().map_or(&self.default, |name| self.find(name));
        alternatives.choose(hello.signature_schemes()).cloned()
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificates").field("names", &self.by_name.keys()).finish_non_exhaustive()
    }
}

pub(crate) fn load_pair(
    files: &CertificateFiles,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsError> {
    let chain = pem::certificates(&files.certificate)?;
    check_usable(&chain, &files.certificate)?;
    let key = pem::private_key(&files.key)?;
    let has_key = |certificate: &CertificateDer<'static>| {
        CertifiedKey::from_der(vec![certificate.clone()], key.clone_key(), provider).is_ok()
    };
    CertifiedKey::from_der(chain.clone(), key.clone_key(), provider).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) if chain.iter().any(has_key) => unusable(
            &files.certificate,
            "the chain is in the wrong order: the certificate of the private key is not the first",
            "put that certificate first, and then its intermediates",
        ),
        rustls::Error::InconsistentKeys(_) => {
            TlsError::KeyMismatch { certificate: files.certificate.clone(), key: files.key.clone() }
        }
        rustls::Error::InvalidCertificate(_) => {
            problem(&files.certificate, format!("not a usable certificate: {error}"))
        }
        error => problem(&files.key, format!("not a usable private key: {error}")),
    })
}

fn check_usable(chain: &[CertificateDer<'_>], file: &Path) -> Result<(), TlsError> {
    chain.first().map_or(Ok(()), |certificate| dns_names(certificate, file).map(drop))
}

/// The DNS names of a certificate in lower case. Empty if it names only IP addresses.
fn dns_names(certificate: &CertificateDer<'_>, file: &Path) -> Result<Vec<String>, TlsError> {
    let certificate = EndEntityCert::try_from(certificate).map_err(|error| match error {
        webpki::Error::UnsupportedCertVersion => unusable(
            file,
            "the certificate is of X.509 version 1, which cannot name hosts, and which clients refuse",
            "make one with names, which is of version 3: openssl x509 -req … -extfile EXT, where the file EXT says \
             `subjectAltName=DNS:shop.example`",
        ),
        error => problem(file, format!("not a usable certificate: {error}")),
    })?;
    Ok(certificate.valid_dns_names().map(str::to_ascii_lowercase).collect())
}

fn problem(file: &Path, problem: String) -> TlsError {
    TlsError::File { file: file.to_owned(), problem }
}

fn unusable(file: &Path, problem: impl Into<String>, remedy: &str) -> TlsError {
    let remedy = remedy.replace("FILE", &file.display().to_string());
    TlsError::Unusable { file: file.to_owned(), problem: problem.into(), remedy }
}

#[cfg(test)]
mod tests {
    use super::self_signed::certificate;
    use super::*;

    fn load(files: &[CertificateFiles]) -> Certificates {
        Certificates::new(&load_files(&TlsOptions::new(files.to_vec()), None).unwrap()).unwrap()
    }

    #[test]
    fn sni_matches_exact_and_wildcard_certificate_names() {
        let dir = tempfile::tempdir().unwrap();
        let files = [
            certificate(dir.path(), "first", &["first.test"]),
            certificate(dir.path(), "wild", &["*.shop.test"]),
            certificate(dir.path(), "exact", &["a.shop.test", "First.Test"]),
        ];
        let chosen = load(&files);
        let der = |index: usize| pem::certificates(&files[index].certificate).unwrap();
        for (name, index) in [
            ("first.test", 0),
            ("FIRST.test", 0),
            ("a.shop.test", 2),
            ("b.shop.test", 1),
            ("b.c.shop.test", 0),
            ("shop.test", 0),
            ("unknown.test", 0),
        ] {
            let certified = chosen.find(name).choose(&[SignatureScheme::ECDSA_NISTP256_SHA256]).unwrap();
            assert_eq!(certified.cert, der(index), "{name}");
        }
    }

    /// Writes a self-signed certificate with an RSA key to files in `dir`.
    fn rsa_certificate(dir: &Path, file: &str, name: &str) -> CertificateFiles {
        let key =
            rcgen::KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, rcgen::RsaKeySize::_2048).unwrap();
        let signed = rcgen::CertificateParams::new([name.to_owned()]).unwrap().self_signed(&key).unwrap();
        let files = CertificateFiles {
            certificate: dir.join(format!("{file}.pem")),
            key: dir.join(format!("{file}.key")),
        };
        std::fs::write(&files.certificate, signed.pem()).unwrap();
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
        files
    }

    #[test]
    fn client_gets_a_certificate_with_a_supported_signature_scheme() {
        const ECDSA: SignatureScheme = SignatureScheme::ECDSA_NISTP256_SHA256;
        const RSA: SignatureScheme = SignatureScheme::RSA_PSS_SHA256;
        let dir = tempfile::tempdir().unwrap();
        let rsa = rsa_certificate(dir.path(), "rsa", "shop.test");
        let ecdsa = certificate(dir.path(), "ecdsa", &["shop.test"]);
        let der = |files: &CertificateFiles| pem::certificates(&files.certificate).unwrap();
        for files in [[rsa.clone(), ecdsa.clone()], [ecdsa.clone(), rsa.clone()]] {
            let chosen = load(&files);
            for (schemes, expected) in
                [(&[ECDSA][..], &ecdsa), (&[RSA], &rsa), (&[RSA, ECDSA], &ecdsa), (&[], &files[0])]
            {
                for name in ["shop.test", "unknown.test"] {
                    let certified = chosen.find(name).choose(schemes).unwrap();
                    assert_eq!(certified.cert, der(expected), "{name} {schemes:?}");
                }
            }
            assert_eq!(notices(&TlsOptions::new(files.to_vec())), Ok(Vec::new()));
        }
        let files = [rsa.clone(), certificate(dir.path(), "other", &["other.test"])];
        let chosen = load(&files);
        let certified = chosen.find("unknown.test").choose(&[ECDSA, RSA]).unwrap();
        assert_eq!(certified.cert, der(&rsa), "the first certificate serves all other names");
    }

    /// Whether a new connection of this client resumes a session. The bytes go through memory.
    fn resumes(client: &Arc<rustls::ClientConfig>, server: &ListenerTls) -> bool {
        let name = "shop.test".try_into().unwrap();
        let mut client = rustls::ClientConnection::new(Arc::clone(client), name).unwrap();
        let mut server = rustls::ServerConnection::new(Arc::clone(&server.config)).unwrap();
        while client.wants_write() || server.wants_write() {
            let mut bytes = Vec::new();
            while client.wants_write() {
                client.write_tls(&mut bytes).unwrap();
            }
            server.read_tls(&mut bytes.as_slice()).unwrap();
            server.process_new_packets().unwrap();
            let mut bytes = Vec::new();
            while server.wants_write() {
                server.write_tls(&mut bytes).unwrap();
            }
            client.read_tls(&mut bytes.as_slice()).unwrap();
            client.process_new_packets().unwrap();
        }
        client.handshake_kind() == Some(rustls::HandshakeKind::Resumed)
    }

    #[test]
    fn tls_sessions_are_resumed_after_a_reload_unless_clients_are_verified() {
        let dir = tempfile::tempdir().unwrap();
        let files = certificate(dir.path(), "shop", &["shop.test"]);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(pem::certificates(&files.certificate).unwrap().remove(0)).unwrap();
        let client = |version| {
            let config = rustls::ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into());
            let config = config.with_protocol_versions(&[version]).unwrap();
            Arc::new(config.with_root_certificates(roots.clone()).with_no_client_auth())
        };
        let options = TlsOptions::new(vec![files]);
        let cell = TlsCell::load(&options, &[]).unwrap();
        for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
            let returning = client(version);
            assert!(!resumes(&returning, &cell.current()), "the first connection");
            for _ in 0..300 {
                resumes(&client(version), &cell.current());
            }
            assert!(resumes(&returning, &cell.current()), "{version:?} after 300 other clients");
            cell.reload(&options).unwrap();
            assert!(resumes(&returning, &cell.current()), "{version:?} after a reload");

            let ca = options.certificates[0].certificate.clone();
            let clients = ClientAuthOptions { ca, crl: None, is_required: false };
            let verifying = TlsCell::load_with(&options, Some(&clients), &[]).unwrap().current();
            assert!((0..3).all(|_| !resumes(&returning, &verifying)), "{version:?} with client certificates");
        }
    }

    #[test]
    fn error_for_an_invalid_certificate_file_names_the_file_and_cause() {
        let dir = tempfile::tempdir().unwrap();
        let good = certificate(dir.path(), "good", &["good.test"]);
        let other = certificate(dir.path(), "other", &["other.test"]);
        let check_pair = |certificate: &Path, key: &Path| {
            let files = CertificateFiles { certificate: certificate.to_owned(), key: key.to_owned() };
            check(&TlsOptions::new(vec![files])).map_err(|error| error.to_string())
        };
        assert_eq!(check_pair(&good.certificate, &good.key), Ok(()));

        let missing = dir.path().join("missing");
        assert_eq!(
            check_pair(&missing, &good.key).unwrap_err(),
            format!("{}: cannot be read: No such file or directory (os error 2)", missing.display())
        );
        assert_eq!(
            check_pair(&good.certificate, &other.key).unwrap_err(),
            format!(
                "{}: this is not the private key of the certificate in {}",
                other.key.display(),
                good.certificate.display()
            )
        );
        let reversed = dir.path().join("reversed.pem");
        let chain = [&other, &good].map(|files| std::fs::read(&files.certificate).unwrap());
        std::fs::write(&reversed, chain.concat()).unwrap();
        let error = check_pair(&reversed, &good.key).unwrap_err();
        assert!(error.contains("the chain is in the wrong order"), "{error}");
        assert_eq!(
            check_pair(&good.key, &good.key).unwrap_err(),
            format!(
                "{}: holds no certificate in PEM form, but a private key; see whether the two files are swapped",
                good.key.display()
            )
        );
        assert_eq!(
            check_pair(&good.certificate, &good.certificate).unwrap_err(),
            format!(
                "{}: holds no private key in PEM form, but a certificate; see whether the two files are swapped",
                good.certificate.display()
            )
        );

        let text = std::fs::read_to_string(&good.key).unwrap();
        let truncated = dir.path().join("cut.key");
        std::fs::write(&truncated, &text[..text.len() / 2]).unwrap();
        let error = check_pair(&good.certificate, &truncated).unwrap_err();
        assert_eq!(
            error,
            format!("{}: a PEM section has no end line; the file may be cut off", truncated.display())
        );
        assert_eq!(check(&TlsOptions::new(Vec::new())), Err(TlsError::NoCertificate));
    }

    #[test]
    fn failed_tls_reload_keeps_the_current_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let options = TlsOptions::new(vec![certificate(dir.path(), "one", &["one.test"])]);
        let cell = TlsCell::load(&options, &[]).unwrap();
        let previous = cell.current();
        cell.reload(&TlsOptions::new(Vec::new())).unwrap_err();
        assert!(Arc::ptr_eq(&previous, &cell.current()));
        cell.reload(&options).unwrap();
        assert!(!Arc::ptr_eq(&previous, &cell.current()));
    }
}
