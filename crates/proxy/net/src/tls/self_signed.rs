//! Self-signed certificates for tests, here and in the crates that use this one.

use std::path::Path;

use crate::tls::CertificateFiles;

/// Writes a self-signed certificate for `names` and its key to files in `dir`.
pub(crate) fn certificate(dir: &Path, file: &str, names: &[&str]) -> CertificateFiles {
    let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
    let generated = rcgen::generate_simple_self_signed(names).unwrap();
    let files = CertificateFiles {
        certificate: dir.join(format!("{file}.pem")),
        key: dir.join(format!("{file}.key")),
    };
    std::fs::write(&files.certificate, generated.cert.pem()).unwrap();
    std::fs::write(&files.key, generated.signing_key.serialize_pem()).unwrap();
    files
}
