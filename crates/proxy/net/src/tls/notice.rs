//! Warnings about certificates that are valid files but of no use: expired ones, and those that no host name selects.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use httpdate::HttpDate;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::public_key::PublicKey;

use super::{TlsError, TlsOptions, dns_names, pem, x509};

/// A problem of a certificate that can be loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The certificate's position in [`TlsOptions::certificates`].
    pub index: usize,
    /// The problem.
    pub problem: String,
    /// The consequence for clients.
    pub consequence: &'static str,
    /// What to do about it.
    pub remedy: &'static str,
}

/// Looks for certificates that are expired, not valid yet, or never shown to a client.
///
/// # Errors
/// The first [`TlsError`] of a file.
pub fn notices(options: &TlsOptions) -> Result<Vec<Notice>, TlsError> {
    notices_at(options, UnixTime::now())
}

fn notices_at(options: &TlsOptions, now: UnixTime) -> Result<Vec<Notice>, TlsError> {
    let mut notices = Vec::new();
    // Clients of either kind get a certificate that they can verify, so one RSA and one other certificate may share names.
    let mut chosen_by: BTreeMap<(bool, String), usize> = BTreeMap::new();
    for (index, files) in options.certificates.iter().enumerate() {
        let chain = pem::certificates(&files.certificate)?;
        notices.extend(chain.iter().enumerate().find_map(|(position, certificate)| {
            let subject = if position == 0 { "the certificate" } else { "an intermediate certificate" };
            let problem = out_of_date(certificate, now)?;
            Some(Notice {
                index,
                problem: format!("{subject} {problem}"),
                consequence: "clients refuse the connection",
                remedy: "renew it, or set the clock of this machine",
            })
        }));
        let Some(certificate) = chain.first() else { continue };
        let names = dns_names(certificate, &files.certificate)?;
        let Some(certificate) = x509::parse(certificate) else { continue };
        let has_names = matches!(certificate.subject_alternative_name(), Ok(Some(_)));
        let is_rsa = matches!(certificate.public_key().parsed(), Ok(PublicKey::RSA(_)));
        let earlier = |name: &String| chosen_by.get(&(is_rsa, name.clone()));
        let unchosen = match names.iter().map(earlier).collect::<Option<Vec<_>>>() {
            // The first certificate is also shown to clients that ask for an unknown name or none.
            _ if index == 0 && has_names => None,
            Some(earlier) => Some(earlier.first().map(|earlier| **earlier)),
            None => None,
        };
        notices.extend(unchosen.map(|earlier| {
            Notice {
                index,
                problem: match earlier {
                    Some(earlier) => {
                        format!("earlier certificates already have all names of this one, like tls[{earlier}]")
                    }
                    None => {
                        "the certificate has no DNS name (`subjectAltName`); a common name alone does not count"
                            .to_owned()
                    }
                },
                consequence: match index {
                    0 => "clients refuse a certificate that does not name the host they asked for",
                    _ => "no client is ever shown it: certificates are chosen by the names inside them",
                },
                remedy: match earlier {
                    Some(_) => "remove it from the list, or remove the earlier ones",
                    None => "request one with names: openssl req … -addext subjectAltName=DNS:shop.example",
                },
            }
        }));
        for name in names {
            chosen_by.entry((is_rsa, name)).or_insert(index);
        }
    }
    Ok(notices)
}

/// Describes the problem if a file's certificate is expired or not valid yet.
///
/// # Errors
/// [`TlsError`].
pub fn check_dates(file: &Path) -> Result<Option<String>, TlsError> {
    let chain = pem::certificates(file)?;
    Ok(chain.first().and_then(|certificate| out_of_date(certificate, UnixTime::now())))
}

/// The time from which a file's certificate is valid (1970 if it is earlier), and the time until which it is valid.
/// `None` if the certificate has no readable dates.
///
/// # Errors
/// [`TlsError`].
pub fn validity(file: &Path) -> Result<Option<(SystemTime, SystemTime)>, TlsError> {
    Ok(pem::certificates(file)?.first().and_then(dates))
}

pub(super) fn dates(certificate: &CertificateDer<'_>) -> Option<(SystemTime, SystemTime)> {
    x509::parse(certificate).as_ref().map(x509::dates)
}

/// Describes the problem if a certificate is expired or not valid yet.
fn out_of_date(certificate: &CertificateDer<'_>, now: UnixTime) -> Option<String> {
    let (from, until) = dates(certificate)?;
    let now = system_time(now);
    if now > until {
        Some(format!("expired on {}", HttpDate::from(until)))
    } else if now < from {
        Some(format!("is not valid before {}", HttpDate::from(from)))
    } else {
        None
    }
}

pub(super) fn date(time: UnixTime) -> String {
    HttpDate::from(system_time(time)).to_string()
}

/// The time by which handshakes judge certificates.
pub(super) fn now() -> SystemTime {
    system_time(UnixTime::now())
}

pub(super) fn system_time(time: UnixTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::CertificateFiles;
    use crate::tls::self_signed::certificate;

    fn at(seconds: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    }

    /// 2026-01-01, and a time after the end of rcgen's certificates.
    const NOW: u64 = 1_767_225_600;
    const NEVER: u64 = 100_000_000_000;

    #[test]
    fn expired_or_not_yet_valid_certificate_gives_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let options = TlsOptions::new(vec![certificate(dir.path(), "a", &["a.test"])]);
        let problems = |now| -> Vec<String> {
            notices_at(&options, at(now)).unwrap().into_iter().map(|notice| notice.problem).collect()
        };
        assert_eq!(problems(NOW), Vec::<String>::new());
        assert_eq!(problems(NEVER), ["the certificate expired on Sun, 01 Jan 4096 00:00:00 GMT"]);
        let from = SystemTime::UNIX_EPOCH + Duration::from_secs(5 * 365 * 86_400 + 86_400);
        let until = httpdate::parse_http_date("Sun, 01 Jan 4096 00:00:00 GMT").unwrap();
        assert_eq!(validity(&options.certificates[0].certificate), Ok(Some((from, until))));
        assert_eq!(problems(0), ["the certificate is not valid before Wed, 01 Jan 1975 00:00:00 GMT"]);

        // A valid certificate, followed by an expired one.
        let files = &options.certificates[0];
        let mut params = rcgen::CertificateParams::new(vec!["ca.test".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
        let old = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let chain = std::fs::read_to_string(&files.certificate).unwrap() + &old.pem();
        std::fs::write(&files.certificate, chain).unwrap();
        assert_eq!(problems(NOW), ["an intermediate certificate expired on Mon, 01 Jan 2001 00:00:00 GMT"]);
    }

    #[test]
    fn certificate_that_sni_can_never_select_gives_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let noticed = |names: &[&[&str]]| -> Vec<(usize, bool)> {
            let files: Vec<CertificateFiles> = names
                .iter()
                .enumerate()
                .map(|(at, names)| certificate(dir.path(), &at.to_string(), names))
                .collect();
            let notices = notices_at(&TlsOptions::new(files), at(NOW)).unwrap();
            notices.iter().map(|notice| (notice.index, notice.problem.contains("like tls["))).collect()
        };
        assert_eq!(noticed(&[&["a.test"], &["b.test", "a.test"], &["*.a.test"]]), []);
        assert_eq!(noticed(&[&["a.test", "b.test"], &["c.test"], &["C.test", "a.test"]]), [(2, true)]);
        assert_eq!(noticed(&[&[], &["a.test"]]), [(0, false)]);
        assert_eq!(noticed(&[&["a.test"], &[]]), [(1, false)]);
        assert_eq!(noticed(&[&["192.0.2.1"], &["192.0.2.1"]]), [(1, false)], "an address asks for no name");
    }
}
