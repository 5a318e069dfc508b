//! Reads PEM files as they occur in practice: with a byte order mark, with text in any encoding around the sections, or
//! joined by `cat`. If a file cannot be used, the error says what it is and which command converts it. No message
//! quotes a file, because it may hold a private key.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use memchr::memmem;
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use super::{TlsError, problem, unusable};

/// Largest file. A certificate with its chain has some 8 KiB.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Largest file with revocation lists. An entry takes 50 to 70 bytes.
const LIST_FILE_BYTES_MAX: u64 = 32 << 20;
/// The beginning of a section.
const BEGIN: &[u8] = b"-----BEGIN ";
/// Files that were joined with `cat` may each have begun with this mark.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Wrong content that a file may have: a text that identifies it, its description, and what to do.
type WrongContent = (&'static str, &'static str, &'static str);

const NO_CERTIFICATE: [WrongContent; 4] = [
    (
        "CERTIFICATE REQUEST-----",
        "a request for one",
        "name the file with the certificate that the authority made from it",
    ),
    (
        "TRUSTED CERTIFICATE-----",
        "one in OpenSSL's own form",
        "write it in the usual form: openssl x509 -in FILE -out NEW",
    ),
    (
        "BEGIN PKCS7-----",
        "a PKCS #7 bundle",
        "take the certificates out: openssl pkcs7 -print_certs -in FILE -out NEW",
    ),
    ("PRIVATE KEY-----", "a private key", "see whether the two files are swapped"),
];
const NO_KEY: [WrongContent; 3] = [
    ("OPENSSH PRIVATE KEY-----", "a key for SSH", "name the key that the certificate was requested with"),
    ("PUBLIC KEY-----", "a public key", "name the private key that belongs to it"),
    ("CERTIFICATE-----", "a certificate", "see whether the two files are swapped"),
];

/// All certificates in a file, in their order.
///
/// # Errors
/// [`TlsError`].
pub fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read(file, FILE_BYTES_MAX)?;
    let sections = CertificateDer::pem_slice_iter(&text);
    // An encrypted key in the same file is no error here. Its first lines are not base64.
    let is_from_key =
        |error: &pem::Error| matches!(error, pem::Error::Base64Decode(_)) && is_encrypted(&text);
    let chain: Result<Vec<_>, _> =
        sections.filter(|section| !section.as_ref().is_err_and(is_from_key)).collect();
    match chain {
        Ok(chain) if chain.is_empty() => Err(missing_section(file, &text, "certificate", &NO_CERTIFICATE)),
        chain => chain.map_err(|error| section_error(file, &error)),
    }
}

/// The first private key in a file.
///
/// # Errors
/// [`TlsError`].
pub fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read(file, FILE_BYTES_MAX)?;
    PrivateKeyDer::from_pem_slice(&text).map_err(|error| match error {
        pem::Error::NoItemsFound | pem::Error::Base64Decode(_) if is_encrypted(&text) => unusable(
            file,
            "the private key is encrypted, and a server cannot ask for the passphrase",
            "write an unencrypted copy that only its owner can read: (umask 077; openssl pkey -in FILE -out NEW)",
        ),
        pem::Error::NoItemsFound => missing_section(file, &text, "private key", &NO_KEY),
        error => section_error(file, &error),
    })
}

/// All revocation lists in a file, at least one.
pub(super) fn revocation_lists(file: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let text = read(file, LIST_FILE_BYTES_MAX)?;
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&text).collect();
    let lists = lists.map_err(|error| section_error(file, &error))?;
    if !lists.is_empty() {
        return Ok(lists);
    }
    let problem = "holds no revocation list in PEM form";
    Err(match wrong_encoding(&text) {
        Some((found, remedy)) => unusable(file, format!("{problem}, but {found}"), remedy),
        None => unusable(file, problem, "for a binary list: openssl crl -inform der -in FILE -out NEW"),
    })
}

/// Call this before a repeated reading: opening a named pipe would block until another process writes to it.
///
/// # Errors
/// The path names something other than a file.
pub fn check_regular_file(file: &Path) -> Result<(), TlsError> {
    let is_other = file.metadata().is_ok_and(|metadata| !metadata.is_file());
    if is_other { Err(problem(file, "is not a regular file".to_owned())) } else { Ok(()) }
}

fn read(file: &Path, bytes_max: u64) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    let result = File::open(file).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut bytes));
    result.map_err(|error| problem(file, format!("cannot be read: {error}")))?;
    if bytes.len() as u64 > bytes_max {
        return Err(problem(file, format!("is larger than {bytes_max} bytes")));
    }
    // A file that is no text may be DER, or have a comment in Latin-1.
    let bytes = ringway_text::decode_text(&bytes).map_or(bytes, String::into_bytes);
    if memmem::find(&bytes, BEGIN).is_none() {
        return Ok(bytes);
    }
    Ok(without_indentation(&split_joined_sections(&bytes)))
}

/// Sections that were copied out of a YAML file are indented.
fn without_indentation(text: &[u8]) -> Vec<u8> {
    let lines: Vec<&[u8]> = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_start).collect();
    lines.join(&b'\n')
}

/// Makes each section start at the beginning of a line, because the parser finds no other sections. Before a section
/// there may be a byte order mark, or the end of the previous section if files were joined and the first file had no
/// final line end.
fn split_joined_sections(bytes: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(bytes.len());
    let mut from = 0;
    for at in memmem::find_iter(bytes, BEGIN) {
        let before = &bytes[from..at];
        text.extend_from_slice(before.strip_suffix(BYTE_ORDER_MARK).unwrap_or(before));
        if text.ends_with(b"-----") {
            text.push(b'\n');
        }
        from = at;
    }
    text.extend_from_slice(&bytes[from..]);
    text
}

/// PKCS #8 marks encryption in the section's name, older formats in the first line of the section (RFC 1421 §4.6.1.1).
fn is_encrypted(text: &[u8]) -> bool {
    ["BEGIN ENCRYPTED PRIVATE KEY-----", "Proc-Type: 4,ENCRYPTED"].iter().any(|mark| contains(text, mark))
}

/// The error for a file without a section of the wanted kind. It says what the file has instead.
fn missing_section(file: &Path, text: &[u8], expected: &str, wrong_contents: &[WrongContent]) -> TlsError {
    let is_key = expected == "private key";
    let (found, remedy) = if let Some(wrong) = wrong_encoding(text) {
        wrong
    } else if is_pkcs12(text) {
        let remedy = match is_key {
            true => "take the key out: (umask 077; openssl pkcs12 -in FILE -nocerts -nodes -out NEW)",
            false => "take the certificates out: openssl pkcs12 -in FILE -nokeys -out NEW",
        };
        ("a PKCS #12 archive (.pfx, .p12)", remedy)
    } else if is_der(text) {
        let remedy = match is_key {
            true => "write it as PEM: (umask 077; openssl pkey -inform der -in FILE -out NEW)",
            false => "write it as PEM: openssl x509 -inform der -in FILE -out NEW",
        };
        ("binary data (DER)", remedy)
    } else if let Some((_, instead, remedy)) = wrong_contents.iter().find(|(mark, ..)| contains(text, mark)) {
        (*instead, *remedy)
    } else {
        let problem = format!("holds no {expected} in PEM form");
        return unusable(file, problem, "name a file with a line that begins with `-----BEGIN`");
    };
    unusable(file, format!("holds no {expected} in PEM form, but {found}"), remedy)
}

/// What a file is and what to do, if the file has the right content in another encoding.
fn wrong_encoding(text: &[u8]) -> Option<(&'static str, &'static str)> {
    match text.trim_ascii_start() {
        // These letters stand for `-----BEGIN`, and for the first bytes of DER.
        text if text.starts_with(b"LS0tLS1CRUdJT") => {
            Some(("PEM in base64, as in a Secret of Kubernetes", "decode it: base64 -d FILE > NEW"))
        }
        [b'M', b'I', b'G'..=b'I', ..] => Some((
            "base64 without the lines `-----BEGIN` and `-----END`",
            "add these two lines, or export it again as PEM",
        )),
        _ => None,
    }
}

/// Whether this is a DER sequence (tag 0x30) whose length field has one or two bytes, as in all certificates and most
/// keys.
fn is_der(bytes: &[u8]) -> bool {
    bytes.starts_with(b"\x30\x82") || bytes.starts_with(b"\x30\x81")
}

/// Whether this is a DER sequence that begins with the number 3 (RFC 7292 §4). Keys begin with 0 or 1, certificates
/// with another sequence.
fn is_pkcs12(bytes: &[u8]) -> bool {
    is_der(bytes) && bytes.get(4..7) == Some(b"\x02\x01\x03")
}

fn contains(text: &[u8], mark: &str) -> bool {
    memmem::find(text, mark.as_bytes()).is_some()
}

fn section_error(file: &Path, error: &pem::Error) -> TlsError {
    problem(
        file,
        match error {
            pem::Error::MissingSectionEnd { .. } => "a PEM section has no end line; the file may be cut off",
            pem::Error::IllegalSectionStart { .. } => "a PEM section begins with a malformed line",
            pem::Error::Base64Decode(_) => "a PEM section is not base64",
            _ => "holds a PEM section that cannot be read",
        }
        .to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::self_signed::certificate;

    #[test]
    fn pem_certificates_are_found_between_other_text() {
        let dir = tempfile::tempdir().unwrap();
        let pem = |name| std::fs::read(certificate(dir.path(), name, &["a.test"]).certificate).unwrap();
        let (one, two) = (pem("one"), pem("two"));
        let file = dir.path().join("mixed.pem");
        let read = |pieces: &[&[u8]]| {
            std::fs::write(&file, pieces.concat()).unwrap();
            certificates(&file)
        };
        let (first, second) = (read(&[&one]).unwrap(), read(&[&two]).unwrap());
        let both = Ok([first.clone(), second].concat());
        let unended = one.trim_ascii_end();
        assert_eq!(read(&[unended, &two]), both, "put together without a line's end between");
        assert_eq!(read(&[BYTE_ORDER_MARK, unended, BYTE_ORDER_MARK, &two]), both);
        assert_eq!(read(&[b"F\xfcr den Shop\r\n", &one, b"\xe4\n", &two]), both, "notes in Latin-1");
        let crlf = String::from_utf8(one.clone()).unwrap().replace('\n', " \r\n");
        assert_eq!(read(&[BYTE_ORDER_MARK, crlf.as_bytes()]), Ok(first.clone()));
        for indentation in ["    ", "\t"] {
            let indented = String::from_utf8(one.clone()).unwrap().replace('\n', &format!("\n{indentation}"));
            assert_eq!(read(&[indentation.as_bytes(), indented.as_bytes(), &two]), both);
        }
        let note = b"# Keep the -----BEGIN CERTIFICATE----- line as it is\n";
        assert_eq!(read(&[note, &one]), Ok(first), "a line that only speaks of a section begins none");
    }

    /// Each of these files may be mistaken for the right one.
    #[test]
    fn error_for_an_invalid_pem_file_names_cause_and_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        let section =
            |label: &str| format!("-----BEGIN {label}-----\nMAA=\n-----END {label}-----\n").into_bytes();
        let pkcs12 = b"\x30\x82\x01\x00\x02\x01\x03".to_vec();
        let legacy = b"-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: x\n\nMAA=\n\
                       -----END RSA PRIVATE KEY-----\n";
        for (bytes, of_certificate, of_key) in [
            (section("CERTIFICATE REQUEST"), "a request for one", "no private key"),
            (section("TRUSTED CERTIFICATE"), "openssl x509 -in", "swapped"),
            (section("PKCS7"), "openssl pkcs7", "no private key"),
            (section("PRIVATE KEY"), "swapped", ""),
            (section("CERTIFICATE"), "", "swapped"),
            (section("PUBLIC KEY"), "no certificate", "a public key"),
            (section("OPENSSH PRIVATE KEY"), "swapped", "for SSH"),
            (section("ENCRYPTED PRIVATE KEY"), "swapped", "encrypted"),
            (legacy.to_vec(), "swapped", "encrypted"),
            (pkcs12, "-nokeys", "-nocerts"),
            (b"\x30\x82\x01\x00\x30\x82".to_vec(), "openssl x509 -inform der", "openssl pkey -inform der"),
            (b"LS0tLS1CRUdJTiBDRVJU".to_vec(), "base64 -d", "base64 -d"),
            (b"MIIBszCC\nAVmgAwIB\n".to_vec(), "without the lines", "without the lines"),
            (b"".to_vec(), "no certificate", "no private key"),
        ] {
            std::fs::write(&file, &bytes).unwrap();
            let certificates = certificates(&file).map(drop);
            let key = private_key(&file).map(drop);
            for (outcome, expected) in [(certificates, of_certificate), (key, of_key)] {
                let message = outcome.map_or_else(|error| error.to_string(), |()| String::new());
                assert!(message.contains(expected), "{expected}: {message}");
                assert_eq!(message.is_empty(), expected.is_empty(), "{message}");
                assert!(!message.contains("MAA="), "{message}");
            }
        }
    }
}
