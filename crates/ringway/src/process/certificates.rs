//! Follows the files of a process's certificates: those for its clients, and those for its connections to backends.
//!
//! Files are read by their paths and compared by their contents. Change notices and modification times miss swapped
//! links and shared volumes. Each reading has its own thread, so a disk that hangs delays nothing else.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::SystemTime;

use ringway_admin::{AdminSources, CertificateDates};
use ringway_proxy::TlsRenewer;
use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};
use ringway_proxy::tls::{ClientAuth, ClientAuthNotice, ClientAuthOptions, LoadedFiles};
use ringway_reason::finding::{Code, Finding, Subject};
use serde::{Deserialize, Serialize};

use super::reload_counts::ReloadCounts;
use super::renewal::{READ_INTERVAL, Renewal};

const EXPIRY: &[Metric<Vec<CertificateDates>>] = &[Metric::gauge(
    "tls_certificate_expiry_timestamp_seconds",
    "Time at which a certificate in use expires, in seconds since 1970, by its file.",
    |certificates| {
        let series = |dates: &CertificateDates| {
            let expiry = dates.not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            Series::new(expiry.as_secs_f64()).label("file", dates.file.display().to_string())
        };
        certificates.iter().map(series).collect()
    },
)];
const RELOADS: [&str; 2] = [
    "tls_reloads_total",
    "Reloads of certificates and keys, by outcome. After a failure the old ones stay in use.",
];

/// `ca` and `crl` of `edge.client_tls`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientFiles {
    ca: PathBuf,
    crl: Option<PathBuf>,
}

/// The certificates of a proxy or a storage node.
pub(super) struct Certificates {
    renewer: TlsRenewer,
    renewals: Mutex<Vec<Renewal<LoadedFiles>>>,
    next_round: AtomicU64,
    counts: Arc<ReloadCounts>,
}

impl Certificates {
    /// Follows the files until the result is dropped. Registers the metrics of certificates.
    ///
    /// # Errors
    /// The metrics are already registered.
    pub(super) fn follow(renewer: TlsRenewer, metrics: &Metrics) -> Result<Arc<Self>, RegisterError> {
        let [name, help] = RELOADS;
        let counts = ReloadCounts::register(name, help, metrics)?;
        let this = Arc::new(Self { renewer, renewals: Mutex::default(), next_round: 0.into(), counts });
        let shown = Arc::downgrade(&this);
        metrics.declare(EXPIRY, move || shown.upgrade().map(|it| it.dates()).unwrap_or_default())?;
        tokio::spawn(keep_reading(Arc::downgrade(&this)));
        Ok(this)
    }

    /// Lets the admin listener warn of certificates that expire, and of unusable files.
    pub(super) fn show_in(self: &Arc<Self>, sources: &mut AdminSources) {
        let (for_dates, for_findings) = (Arc::clone(self), Arc::clone(self));
        sources.certificates = Arc::new(move || for_dates.dates());
        sources.certificate_findings = Arc::new(move || for_findings.findings());
    }

    /// Whether the data listener speaks TLS.
    pub(super) fn has_listener(&self) -> bool {
        self.renewer.in_use().iter().any(|files| matches!(files, LoadedFiles::Pair(_)))
    }

    /// The files by which clients are judged, if they are asked for certificates.
    pub(super) fn client_files(&self) -> Option<ClientFiles> {
        let ClientAuthOptions { ca, crl, .. } = self.client_auth()?.options().clone();
        Some(ClientFiles { ca, crl })
    }

    /// Judges the open connections by the files of a successor, and follows those files. Reads them in a thread.
    pub(super) fn adopt_client_files(self: &Arc<Self>, ClientFiles { ca, crl }: ClientFiles) {
        let Some(old) = self.client_auth() else { return };
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            match ClientAuth::load(&ClientAuthOptions { ca, crl, ..*old.options() }) {
                Ok(new) => this.renewer.renew(&LoadedFiles::Clients(old), &LoadedFiles::Clients(new)),
                Err(error) => tracing::error!(%error, "the old process keeps its files of `edge.client_tls`"),
            }
        });
    }

    /// All listeners have the same files.
    fn client_auth(&self) -> Option<Arc<ClientAuth>> {
        self.renewer.in_use().iter().find_map(LoadedFiles::client_auth).cloned()
    }

    /// Call this after a reload of the configuration file, which has read all files again.
    pub(super) fn forget_failures(&self) {
        self.renewals().retain(|renewal| renewal.problem().is_none());
    }

    /// Starts to read all files, and uses them without a second reading.
    pub(super) fn reload(self: &Arc<Self>) {
        self.begin_round(true);
    }

    fn begin_round(self: &Arc<Self>, is_forced: bool) {
        let mut renewals = self.renewals();
        let (in_use, round) = (self.renewer.in_use(), self.next_round.fetch_add(1, Ordering::Relaxed));
        renewals.retain(|renewal| in_use.contains(&renewal.in_use));
        for files in in_use {
            if !renewals.iter().any(|renewal| renewal.in_use == files) {
                renewals.push(Renewal::new(files));
            }
        }
        // A setting without paths has only the system's authorities, which are many files that seldom change.
        for renewal in renewals.iter_mut().filter(|it| is_forced || !it.in_use.paths().is_empty()) {
            let (this, old) = (Arc::clone(self), renewal.in_use.clone());
            if renewal.begin(round, is_forced)
                && let Err(error) =
                    std::thread::Builder::new().spawn(move || this.read(&old, round, is_forced))
            {
                renewal.end(round, is_forced, Err(format!("no thread can be started: {error}")));
            }
        }
    }

    fn read(&self, old: &LoadedFiles, round: u64, is_forced: bool) {
        let check = |new| if is_forced { Ok(new) } else { old.check_renewal(&new).map(|()| new) };
        let read = old.read_again().and_then(check).map_err(|error| error.to_string());
        let mut renewals = self.renewals();
        let renewal = renewals.iter_mut().find(|renewal| renewal.in_use == *old);
        let Some(outcome) = renewal.and_then(|it| it.end(round, is_forced, read)) else { return };
        let setting = setting(old);
        match &outcome {
            Ok(new) => {
                self.renewer.renew(old, new);
                tracing::info!(setting, files = ?old.paths(), "certificates and keys were reloaded");
            }
            Err(error) => tracing::error!(
                setting,
                %error,
                "certificates and keys could not be reloaded; the old ones stay in use until the files are corrected"
            ),
        }
        self.counts.add(outcome.is_ok());
    }

    /// The dates of the certificates in use, once for each file.
    fn dates(&self) -> Vec<CertificateDates> {
        let dates = self.renewer.in_use().into_iter().filter_map(|files| {
            let (file, (not_before, not_after)) = files.validity()?;
            Some((file.clone(), CertificateDates { file: file.clone(), not_before, not_after }))
        });
        dates.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    fn findings(&self) -> Vec<Finding> {
        let finding = |renewal: &Renewal<LoadedFiles>| {
            let (setting, problem) = (setting(&renewal.in_use), renewal.problem()?);
            let fault =
                format!("the files in `{setting}` cannot be used, and a restart would fail: {problem}");
            let paths: Vec<_> = renewal.in_use.paths().iter().map(|path| path.to_string_lossy()).collect();
            let remedy = format!("check {}; the old contents stay in use meanwhile", paths.join(" and "));
            Some(Finding::warning(Code::CertificateUnreadable, Subject::Process, fault, remedy))
        };
        let mut findings: Vec<_> = self.renewals().iter().filter_map(finding).collect();
        findings.extend(self.findings_of_client_auth());
        findings
    }

    fn findings_of_client_auth(&self) -> Vec<Finding> {
        let Some(auth) = self.client_auth() else { return Vec::new() };
        let finding = |ClientAuthNotice { setting, file, problem, consequence, remedy }| {
            let fault =
                format!("`edge.client_tls.{setting}`, {}: {problem}, so {consequence}", file.display());
            Finding::warning(Code::Certificate, Subject::Process, fault, remedy)
        };
        auth.notices().into_iter().map(finding).collect()
    }

    fn renewals(&self) -> MutexGuard<'_, Vec<Renewal<LoadedFiles>>> {
        self.renewals.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn keep_reading(certificates: Weak<Certificates>) {
    loop {
        tokio::time::sleep(READ_INTERVAL).await;
        let Some(certificates) = certificates.upgrade() else { return };
        certificates.begin_round(false);
    }
}

fn setting(files: &LoadedFiles) -> &'static str {
    match files {
        LoadedFiles::Pair(_) => "tls",
        LoadedFiles::Clients(_) => "edge.client_tls",
        LoadedFiles::Upstream(_) => "upstream.tls",
    }
}
