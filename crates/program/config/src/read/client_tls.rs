//! `tls:` of etcd, Consul, Kubernetes and ZooKeeper: the certificates for connections to them.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use ringway_backends::ClientTls;
use ringway_proxy::edge::{CertificateFiles, TlsOptions};
use ringway_proxy::tls;

use crate::problem::echo;
use crate::section::{Field, Section};

const CA: &str = "a PEM file with the certificate of the authority that the server's certificate comes from";
const CERTIFICATE: &str = "a PEM file with this client's certificate, then its intermediates";
const KEY: &str = "a PEM file with the certificate's private key, not encrypted";

/// Reads `tls:` of a section. `is_needed` tells whether the section has an `https://` endpoint. If it has none, `tls:`
/// is refused.
pub(super) fn read(parent: &Section<'_>, is_needed: bool) -> ClientTls {
    let mut tls = ClientTls::default();
    let because = "without it the identity of the server could not be verified";
    let Some(field) = parent.field("tls") else {
        if is_needed {
            parent
                .refuse("tls", "is missing, and there is an `https://` endpoint")
                .accepted("`tls: { ca: FILE }`")
                .because(because)
                .remedy("name the certificate of the server's authority, or write `http://`");
        }
        return tls;
    };
    if !is_needed {
        field
            .refuse("is set, and no endpoint begins with `https://`")
            .accepted("only with an `https://` endpoint")
            .because("connections would be made in the clear")
            .remedy("write `https://`, or take `tls` out");
    }
    let Some(section) = field.section(&["ca", "certificate", "key", "name"]) else { return tls };
    tls.ca = section.required("ca", CA, because).and_then(|field| {
        let ca = Some(PathBuf::from(field.path()?));
        let ca_only = ClientTls { ca, ..ClientTls::default() };
        is_usable(&field, CA, ca_only.check()).then_some(ca_only.ca)?
    });
    tls.identity = identity(&section);
    if let Some((name, _)) = section.text("name") {
        match name.to_owned().try_into() {
            Ok(name) => tls.name = Some(name),
            Err(_) => section
                .refuse("name", format!("`{}` is no name of a server", echo(name)))
                .accepted("a host name or an IP address")
                .because("the server's certificate has to have this name, in place of the endpoint's host")
                .remedy("write a name that the certificate contains, or take the line out"),
        }
    }
    tls
}

/// Reads the certificate and key with which this client identifies itself to servers that require them.
fn identity(section: &Section<'_>) -> Option<(PathBuf, PathBuf)> {
    if !["certificate", "key"].iter().any(|key| section.field(key).is_some()) {
        return None;
    }
    let because = "a certificate and its key are worth nothing without each other";
    let file = |key, accepted, check: fn(&Path) -> Result<(), tls::TlsError>| {
        let field = section.required(key, accepted, because)?;
        let path = PathBuf::from(field.path()?);
        is_usable(&field, accepted, check(&path)).then_some((path, field))
    };
    let certificate = file("certificate", CERTIFICATE, tls::check_certificate);
    let key = file("key", KEY, tls::check_private_key);
    let ((certificate, _), (key, field)) = (certificate?, key?);
    let pair = CertificateFiles { certificate: certificate.clone(), key: key.clone() };
    is_usable(&field, KEY, tls::check(&TlsOptions::new(vec![pair]))).then_some((certificate, key))
}

fn is_usable<E: Display>(field: &Field<'_>, accepted: &str, result: Result<(), E>) -> bool {
    let Err(problem) = result else { return true };
    field
        .refuse(problem.to_string())
        .accepted(accepted)
        .because("no connection could be made")
        .remedy("correct the file; paths are relative to the working directory");
    false
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rcgen::generate_simple_self_signed;
    use ringway_backends::Source;

    use crate::{Config, load_str};

    /// The TLS settings of an etcd source with `tls_lines` in its section, or the problems.
    fn read(endpoint: &str, tls_lines: &str) -> Result<ringway_backends::ClientTls, String> {
        let text = format!(
            "backends: {{ failover: true, etcd: {{ endpoints: ['{endpoint}'], prefix: /web/, {tls_lines} }} }}\nroutes: [{{ key: {{ host: true }} }}]\n"
        );
        match load_str("f.yaml", &text).map_err(|problems| problems.to_string())?.config {
            Config::Proxy(config) => match config.backends.unwrap().source {
                Source::Etcd(options) => Ok(options.tls),
                other => panic!("{other:?}"),
            },
            Config::Kv(_) => panic!("a proxy's"),
        }
    }

    #[test]
    fn error_for_an_unusable_tls_file_names_the_setting_and_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a", "b"] {
            let generated = generate_simple_self_signed(vec![format!("{name}.test")]).unwrap();
            fs::write(dir.path().join(format!("{name}.pem")), generated.cert.pem()).unwrap();
            fs::write(dir.path().join(format!("{name}.key")), generated.signing_key.serialize_pem()).unwrap();
        }
        let tls = |text: &str| {
            let text = text.replace("DIR", dir.path().to_str().unwrap());
            read("https://etcd.test:2379", &format!("tls: {{ {text} }}"))
        };
        let whole = tls("ca: DIR/a.pem, certificate: DIR/b.pem, key: DIR/b.key, name: etcd-1.test").unwrap();
        assert!(whole.ca.is_some() && whole.identity.is_some() && whole.name.is_some());
        for (text, words) in [
            ("ca: DIR/none.pem", ["tls.ca", "none.pem"]),
            ("ca: DIR/a.key", ["tls.ca", "holds no certificate"]),
            ("certificate: DIR/b.pem, key: DIR/b.key", ["tls.ca", "is missing"]),
            ("ca: DIR/a.pem, certificate: DIR/b.pem", ["tls.key", "is missing"]),
            ("ca: DIR/a.pem, certificate: DIR/b.pem, key: DIR/a.key", ["tls.key", "not the private key"]),
            ("ca: DIR/a.pem, certificate: DIR/b.key, key: DIR/b.pem", ["tls.certificate", "swapped"]),
            ("ca: DIR/a.pem, name: 'a b'", ["tls.name", "is no name of a server"]),
            ("ca: DIR/a.pem, cert: DIR/b.pem", ["tls.cert", "there is no setting"]),
        ] {
            let message = tls(text).unwrap_err();
            assert!(words.iter().all(|word| message.contains(word)), "{text}: {message}");
        }
    }

    #[test]
    fn tls_settings_are_required_for_https_endpoints_and_refused_for_http() {
        let message = read("https://etcd.test:2379", "").unwrap_err();
        assert!(message.contains("there is an `https://` endpoint"), "{message}");
        let message = read("http://127.0.0.1:2379", "tls: { ca: none.pem }").unwrap_err();
        assert!(message.contains("no endpoint begins with `https://`"), "{message}");
        assert!(read("http://127.0.0.1:2379", "").is_ok());
    }
}
