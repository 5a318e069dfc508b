//! Reads and checks the files that settings name: keyrings, tokens, certificates and private keys.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use ringway_proxy::edge::{CertificateFiles, TlsOptions};
use ringway_proxy::tls::{self, TlsError};

use crate::problem::echo;
use crate::section::{Field, Section};

/// Largest keyring, certificate or key file, in bytes.
const SECRET_FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a file with secrets. Warns if other users may read it; `because` is the consequence.
pub(super) fn secret_file(field: &Field<'_>, path: &Path, accepted: &str, because: &str) -> Option<String> {
    let bytes = read_limited(field, path, accepted)?;
    warn_of_readers(field, path, because);
    let refuse = |problem| {
        field
            .refuse(format!("`{}` cannot be used: {problem}", echo(&path.to_string_lossy())))
            .accepted(accepted)
            .because("the secret would be misread")
            .remedy("convert it: iconv -f UTF-16 -t UTF-8");
    };
    decode_secret(&bytes).map_err(refuse).ok()
}

/// Like [`secret_file`], outside of a configuration file. The error is a sentence about the file.
pub(super) fn read_secret(path: &Path) -> Result<String, String> {
    let bytes = read_start(path).map_err(|error| format!("it cannot be read: {}", error.kind()))?;
    if bytes.len() as u64 > SECRET_FILE_BYTES_MAX {
        return Err(format!("it is larger than {SECRET_FILE_BYTES_MAX} bytes"));
    }
    decode_secret(&bytes).map_err(str::to_owned)
}

/// Reads one byte more than allowed, to detect that the file is too large.
fn read_start(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(SECRET_FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The text of a file with secrets. Invalid bytes are replaced, so comments may have any encoding.
///
/// # Errors
/// The text has a zero byte, which no secret has.
pub fn decode_secret(bytes: &[u8]) -> Result<String, &'static str> {
    let text = ringway_text::decode_text(bytes).unwrap_or_else(|error| error.lossy);
    if text.contains('\0') {
        return Err("it has zero bytes, like UTF-16 without a byte order mark; save it as UTF-8");
    }
    Ok(text)
}

/// Warns if users other than the owner may read a file with secrets.
fn warn_of_readers(field: &Field<'_>, path: &Path, because: &str) {
    #[cfg(unix)]
    if let Ok(metadata) = fs::metadata(path) {
        use std::os::unix::fs::{MetadataExt, PermissionsExt};

        let mode = metadata.permissions().mode() & 0o777;
        if is_readable_by_others(mode, metadata.uid(), metadata.gid()) {
            let path = echo(&path.to_string_lossy());
            field
                .warn(format!("`{path}` can be read by others than its owner (mode {mode:o})"))
                .accepted("mode 600 or 400")
                .because(because)
                .remedy(format!("chmod 600 {path}"));
        }
    }
}

/// Whether the file's mode lets more users read it than necessary. A file of root that only a group can read belongs to a
/// service that runs as another user: Kubernetes mounts Secrets so, and the service cannot change the mode.
#[cfg(unix)]
fn is_readable_by_others(mode: u32, owner: u32, group: u32) -> bool {
    const ROOT: u32 = 0;
    let is_for_service = owner == ROOT && group != ROOT && mode & 0o077 == 0o040;
    mode & 0o077 != 0 && !is_for_service
}

/// Reads a file of at most [`SECRET_FILE_BYTES_MAX`] bytes. Reports an error if the file cannot be read.
fn read_limited(field: &Field<'_>, path: &Path, accepted: &str) -> Option<Vec<u8>> {
    match read_start(path) {
        Ok(bytes) if bytes.len() as u64 > SECRET_FILE_BYTES_MAX => {
            field
                .refuse(format!(
                    "`{}` is larger than {SECRET_FILE_BYTES_MAX} bytes",
                    echo(&path.to_string_lossy())
                ))
                .accepted(accepted)
                .because("a file of this size is probably another one")
                .remedy("name the right file");
            None
        }
        Ok(bytes) => Some(bytes),
        Err(error) => {
            // Show only the kind of the error, because the full message has an error number that differs between
            // systems.
            let quoted = echo(&path.to_string_lossy());
            field
                .refuse(format!("`{quoted}` cannot be read: {}", error.kind()))
                .accepted(accepted)
                .because("the file is needed before the first connection")
                .remedy(
                    "check the name, the permissions and the working directory, which paths are relative to",
                );
            None
        }
    }
}

/// Reads `certificate` and `key` of a section, and checks that they belong together. `purpose` is the text with which
/// messages explain what the certificate is for.
pub(super) fn certificate_pair(
    field: &Field<'_>,
    section: &Section<'_>,
    purpose: &str,
) -> Option<CertificateFiles> {
    let accepted = "a PEM file with the certificate, then its intermediates";
    let certificate = section.required("certificate", accepted, purpose);
    let certificate = certificate.and_then(|field| pem_file(&field, accepted, tls::check_certificate));
    let accepted = "a PEM file with the certificate's private key, not encrypted";
    let because = "a certificate is worth nothing without its key";
    let key = section.required("key", accepted, because).and_then(|field| {
        let path = pem_file(&field, accepted, tls::check_private_key)?;
        warn_of_readers(&field, &path, "any process with the key can pose as this server");
        Some(path)
    });
    let files = CertificateFiles { certificate: certificate?, key: key? };
    let check_result = tls::check(&TlsOptions::new(vec![files.clone()]));
    is_usable(field, "a certificate and the key that belongs to it", check_result).then_some(files)
}

/// Reads the path of a PEM file, and checks the file.
pub(super) fn pem_file(
    field: &Field<'_>,
    accepted: &str,
    check: impl FnOnce(&Path) -> Result<(), TlsError>,
) -> Option<PathBuf> {
    let path = PathBuf::from(field.path()?);
    read_limited(field, &path, accepted)?;
    is_usable(field, accepted, check(&path)).then_some(path)
}

fn is_usable(field: &Field<'_>, accepted: &str, result: Result<(), TlsError>) -> bool {
    let Err(error) = result else { return true };
    refuse_file(field, accepted, error);
    false
}

pub(super) fn refuse_file(field: &Field<'_>, accepted: &str, error: TlsError) {
    let (problem, remedy) = match error {
        TlsError::Unusable { file, problem, remedy } => {
            (format!("`{}`: {problem}", echo(&file.to_string_lossy())), remedy)
        }
        TlsError::KeyMismatch { .. } => {
            (error.to_string(), "check that both files are whole, and of one pair".to_owned())
        }
        error => (error.to_string(), "check that the file is the right one, and whole".to_owned()),
    };
    field.refuse(problem).accepted(accepted).because("no TLS handshake could succeed").remedy(remedy);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn secret_file_readable_only_by_a_service_group_gives_no_warning() {
        for (mode, owner, group, is_warned) in [
            (0o440, 0, 10_001, false),
            (0o640, 0, 999, false),
            (0o400, 0, 0, false),
            (0o440, 0, 0, true),
            (0o440, 1_000, 1_000, true),
            (0o444, 0, 10_001, true),
            (0o460, 0, 10_001, true),
        ] {
            assert_eq!(is_readable_by_others(mode, owner, group), is_warned, "{mode:o} {owner}:{group}");
        }
    }
}
