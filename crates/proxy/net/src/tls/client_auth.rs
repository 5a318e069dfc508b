//! The authorities and revocation lists by which a listener judges its clients.

#[cfg(test)]
mod tests;
mod verifier;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use httpdate::HttpDate;
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::{DistinguishedName, RootCertStore};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};

pub(crate) use self::verifier::{Distrust, Judgement, with_judgement};
use super::revocation::RevocationList;
use super::upstream::authorities;
use super::{TlsError, pem, problem, unusable, x509};

/// A revocation list gets a notice in the last quarter of its life, but at most this long before its end.
const LIST_LEFT_MIN: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Which certificates of clients a listener accepts. Any other certificate fails the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientAuthOptions {
    /// PEM file with the authorities that may have issued a client's certificate.
    pub ca: PathBuf,
    /// PEM file with one revocation list of each authority, intermediate ones included.
    pub crl: Option<PathBuf>,
    /// Whether clients without a certificate are refused.
    pub is_required: bool,
}

/// [`ClientAuthOptions`] with all files loaded.
#[derive(Debug)]
pub struct ClientAuth {
    pub(super) options: ClientAuthOptions,
    /// The entries of `ca`, in the same order as `roots`.
    authorities: Vec<ClientAuthority>,
    roots: RootCertStore,
    /// The names that a handshake tells the client.
    subjects: Vec<DistinguishedName>,
    lists: Vec<RevocationList>,
    /// The revocation lists in `ca`, which have no effect there.
    lists_in_ca: Vec<CertificateRevocationListDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// A certificate in `ca`.
#[derive(Debug)]
struct ClientAuthority {
    der: CertificateDer<'static>,
    /// Its name, in DER and as text.
    subject: Vec<u8>,
    subject_text: String,
    key: Vec<u8>,
    dates: (SystemTime, SystemTime),
    /// Without the CA flag, a certificate admits only itself.
    may_issue: bool,
    /// The positions of the other entries that have signed it.
    issuers: Vec<usize>,
    /// When it expires, or its last issuer in the file does. `None`: it is revoked, or all these issuers are.
    trusted_until: Option<SystemTime>,
}

/// A problem of `ca` or `crl` that does not keep the files from being used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientAuthNotice {
    /// `ca` or `crl`.
    pub setting: &'static str,
    /// The file of that setting.
    pub file: PathBuf,
    /// The problem.
    pub problem: String,
    /// The consequence for clients.
    pub consequence: &'static str,
    /// What to do about it.
    pub remedy: &'static str,
}

impl PartialEq for ClientAuth {
    fn eq(&self, other: &Self) -> bool {
        self.options == other.options
            && self.has_contents(
                other.authorities.iter().map(|it| &it.der),
                other.lists.iter().map(|it| &it.der),
            )
            && self.lists_in_ca == other.lists_in_ca
    }
}

impl ClientAuth {
    /// Loads and checks the files.
    ///
    /// # Errors
    /// The first [`TlsError`].
    pub fn load(options: &ClientAuthOptions) -> Result<Arc<Self>, TlsError> {
        let (certificates, roots) = authorities(&options.ca)?;
        let lists = match &options.crl {
            Some(file) => RevocationList::parse_all(pem::revocation_lists(file)?, file)?,
            None => Vec::new(),
        };
        let auth = Self {
            options: options.clone(),
            authorities: ClientAuthority::of_all(&certificates, &lists, &options.ca)?,
            subjects: roots.subjects(),
            roots,
            lists,
            lists_in_ca: pem::revocation_lists(&options.ca).unwrap_or_default(),
            algorithms: aws_lc_rs::default_provider().signature_verification_algorithms,
        };
        auth.check_repeated_lists()?;
        if !auth.lists_in_ca.iter().all(|der| auth.lists.iter().any(|list| list.der == *der)) {
            let remedy = "name a file with all revocation lists in `crl`; that may be the same file";
            return Err(unusable(
                &options.ca,
                "holds a revocation list, which has no effect in `ca`",
                remedy,
            ));
        }
        Ok(Arc::new(auth))
    }

    /// The settings that it was loaded by.
    #[must_use]
    pub fn options(&self) -> &ClientAuthOptions {
        &self.options
    }

    /// Like [`Self::load`], but does not parse unchanged files again: a revocation list can have megabytes.
    pub(super) fn read_again(self: &Arc<Self>) -> Result<Arc<Self>, TlsError> {
        let certificates = pem::certificates(&self.options.ca)?;
        let lists = self.options.crl.as_deref().map(pem::revocation_lists).transpose()?.unwrap_or_default();
        let is_unchanged = self.has_contents(certificates.iter(), lists.iter())
            && self.lists_in_ca == pem::revocation_lists(&self.options.ca).unwrap_or_default();
        if is_unchanged { Ok(Arc::clone(self)) } else { Self::load(&self.options) }
    }

    fn has_contents<'c>(
        &'c self,
        certificates: impl Iterator<Item = &'c CertificateDer<'static>>,
        lists: impl Iterator<Item = &'c CertificateRevocationListDer<'static>>,
    ) -> bool {
        self.authorities.iter().map(|it| &it.der).eq(certificates)
            && self.lists.iter().map(|it| &it.der).eq(lists)
    }

    /// Refuses a file to which a new list was appended. Its old list would soon be reported as outdated.
    fn check_repeated_lists(&self) -> Result<(), TlsError> {
        let Some(file) = &self.options.crl else { return Ok(()) };
        for authority in &self.authorities {
            let own: Vec<_> = self.lists_of(&authority.subject, &authority.key).collect();
            let is_repeated = |at: usize| own[..at].iter().any(|earlier| earlier.scope == own[at].scope);
            if (1..own.len()).any(is_repeated) {
                let problem = "holds two revocation lists of one authority";
                return Err(unusable(file, problem, "keep only the newest"));
            }
        }
        Ok(())
    }

    /// The lists of the authority with this name and key.
    fn lists_of(&self, name: &[u8], key: &[u8]) -> impl Iterator<Item = &RevocationList> {
        self.lists.iter().filter(move |list| list.is_signed_by(name, key))
    }

    /// The entries of `ca` above an authority, by the first issuer of each.
    fn issuers_of<'a>(&'a self, authority: &'a ClientAuthority) -> impl Iterator<Item = &'a ClientAuthority> {
        let issuer = |it: &&ClientAuthority| Some(&self.authorities[*it.issuers.first()?]);
        std::iter::successors(Some(authority), issuer).skip(1).take(self.authorities.len())
    }

    /// The entries of `ca` that have signed no other entry. The clients of the others are also theirs.
    fn lowest_authorities(&self) -> impl Iterator<Item = &ClientAuthority> {
        let is_issuer = |at: usize| self.authorities.iter().any(|other| other.issuers.contains(&at));
        self.authorities.iter().enumerate().filter(move |(at, _)| !is_issuer(*at)).map(|(_, it)| it)
    }

    /// The dates of the last authority to expire.
    pub(super) fn validity(&self) -> Option<(SystemTime, SystemTime)> {
        self.lowest_authorities().map(|it| it.dates).max_by_key(|(_, until)| *until)
    }

    /// What an operator should know about the files today.
    #[must_use]
    pub fn notices(&self) -> Vec<ClientAuthNotice> {
        self.notices_at(super::notice::now())
    }

    fn notices_at(&self, now: SystemTime) -> Vec<ClientAuthNotice> {
        let mut notices: Vec<_> =
            self.authorities.iter().filter_map(|it| self.judge_authority(it, now)).collect();
        notices.extend(self.judge_lists(now));
        notices
    }

    fn judge_authority(&self, authority: &ClientAuthority, now: SystemTime) -> Option<ClientAuthNotice> {
        const REFUSED: &str = "the clients that only it vouches for are refused";
        let (from, until) = authority.dates;
        let (problem, consequence, remedy) = if now > until {
            let remedy = "renew it, or take it out if no client needs it";
            (format!("expired on {}", HttpDate::from(until)), REFUSED, remedy)
        } else if now < from {
            let remedy = "check the dates, and the clock of this machine";
            (format!("is not valid before {}", HttpDate::from(from)), REFUSED, remedy)
        } else if authority.trusted_until.is_none() {
            ("is revoked".to_owned(), REFUSED, "take it out, and add its successor")
        } else if !authority.may_issue {
            let consequence = "the certificates that it has signed for others are refused";
            let remedy = "use an authority with `basicConstraints=CA:TRUE`, and issue the clients' certificates from it";
            ("lacks the CA flag".to_owned(), consequence, remedy)
        } else {
            return None;
        };
        Some(ClientAuthNotice {
            setting: "ca",
            file: self.options.ca.clone(),
            problem: format!("the authority {:?} {problem}", authority.subject_text),
            consequence,
            remedy,
        })
    }

    fn judge_lists(&self, now: SystemTime) -> Vec<ClientAuthNotice> {
        let Some(file) = &self.options.crl else { return Vec::new() };
        let mut notices = Vec::new();
        for list in &self.lists {
            let Some(due) = list.next_update else { continue };
            let life = due.duration_since(list.issued_at).unwrap_or_default();
            let (state, consequence) = match due.duration_since(now) {
                Ok(left) if left >= LIST_LEFT_MIN.min(life / 4) => continue,
                Ok(_) => ("ends on", "all clients of that authority will be refused"),
                Err(_) => ("is outdated since", "all clients of that authority are refused"),
            };
            notices.push(ClientAuthNotice {
                setting: "crl",
                file: file.clone(),
                problem: format!(
                    "the revocation list of {:?} {state} {}",
                    list.issuer_text,
                    HttpDate::from(due)
                ),
                consequence,
                remedy: "fetch the current list, and see why it was not renewed",
            });
        }
        for authority in self.lowest_authorities().filter(|it| it.trusted_until >= Some(now)) {
            if self.lists_of(&authority.subject, &authority.key).next().is_none() {
                notices.push(ClientAuthNotice {
                    setting: "crl",
                    file: file.clone(),
                    problem: format!("no revocation list is signed by {:?}", authority.subject_text),
                    consequence: "all clients of that authority are refused",
                    remedy: "add its list, even if that is empty",
                });
            }
        }
        notices
    }
}

impl ClientAuthority {
    /// The entries of `file`. webpki takes each one for a root, and checks no root. So their links are followed here.
    fn of_all(
        certificates: &[CertificateDer<'static>],
        lists: &[RevocationList],
        file: &Path,
    ) -> Result<Vec<Self>, TlsError> {
        let parsed: Option<Vec<_>> = certificates.iter().map(|der| x509::parse(der)).collect();
        let parsed =
            parsed.ok_or_else(|| problem(file, "not a usable certificate: invalid DER".to_owned()))?;
        let key_of = |at: usize| parsed[at].public_key().raw;
        let mut all = Vec::new();
        for (der, certificate) in certificates.iter().zip(&parsed) {
            let issuer = certificate.issuer().as_raw();
            let is_root = certificate.subject().as_raw() == issuer;
            let has_signed = |at: &usize| {
                let signature = &certificate.signature_value.data;
                parsed[*at].subject().as_raw() == issuer
                    && x509::is_signed_by(certificate.tbs_certificate.as_ref(), signature, key_of(*at))
            };
            let issuers: Vec<usize> =
                if is_root { Vec::new() } else { (0..parsed.len()).filter(has_signed).collect() };
            // Without the issuer in the file, the name of a list must do.
            let is_of_issuer = |list: &&RevocationList| match issuers.first() {
                Some(at) => list.is_signed_by(issuer, key_of(*at)),
                None => !is_root && list.issuer == issuer,
            };
            let is_revoked = lists.iter().filter(is_of_issuer).any(|it| it.revokes(certificate.raw_serial()));
            let dates = x509::dates(certificate);
            all.push(Self {
                der: der.clone(),
                subject: certificate.subject().as_raw().to_vec(),
                subject_text: certificate.subject().to_string(),
                key: certificate.public_key().raw.to_vec(),
                dates,
                may_issue: x509::is_authority(certificate),
                issuers,
                trusted_until: if is_revoked { None } else { Some(dates.1) },
            });
        }
        while let Some((at, bound)) = Self::outliving_its_issuers(&all) {
            all[at].trusted_until = bound;
        }
        Ok(all)
    }

    /// An entry that is trusted for longer than all of its issuers, and the end of their trust.
    fn outliving_its_issuers(all: &[Self]) -> Option<(usize, Option<SystemTime>)> {
        all.iter().enumerate().find_map(|(at, authority)| {
            let bound = authority.issuers.iter().map(|issuer| all[*issuer].trusted_until).max()?;
            (bound < authority.trusted_until).then_some((at, bound))
        })
    }
}
