//! Ends the open connections of clients that are no longer trusted, and logs refused certificates.
//!
//! One thread for each listener verifies the open connections again, when the files change or a certificate expires.
//! So no worker spends time on that, however many connections it has.

use std::collections::{HashMap, HashSet};
use std::mem::Discriminant;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak, mpsc};
use std::task::Context;
use std::thread::{self, Thread};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use futures_util::task::AtomicWaker;
use rustls_pki_types::CertificateDer;
use tokio::time::Instant;

use super::client_auth::{ClientAuth, Distrust};
use super::{ClientCertificate, ListenerTls, TlsError, x509};

/// Time between two searches for expired certificates.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// In this time, the log names each client once for a cause, and at most [`LOGGED_CLIENTS_MAX`] clients.
const LOG_PERIOD: Duration = Duration::from_secs(60);
const LOGGED_CLIENTS_MAX: usize = 10;
/// A stranger chooses the names in a refused certificate.
const NAME_CHARS_MAX: usize = 200;

/// Follows the verified clients of one listener.
#[derive(Debug)]
pub(crate) struct TrustWatch {
    new_clients: mpsc::Sender<WatchedClient>,
    thread: Thread,
    log: Arc<DistrustLog>,
}

/// Tells a connection when its client is no longer trusted.
#[derive(Debug, Default)]
pub(crate) struct TrustSignal {
    is_withdrawn: AtomicBool,
    waker: AtomicWaker,
}

/// A connection whose client has a verified certificate.
struct WatchedClient {
    /// Ends with the connection.
    signal: Weak<TrustSignal>,
    address: SocketAddr,
    chain: Vec<CertificateDer<'static>>,
    verified_by: Weak<ClientAuth>,
    trusted_until: SystemTime,
}

impl TrustWatch {
    /// Starts the thread. It ends with `settings`.
    pub(super) fn start(settings: &Arc<ArcSwap<ListenerTls>>) -> Result<Self, TlsError> {
        let (new_clients, arrivals) = mpsc::channel();
        let log = Arc::<DistrustLog>::default();
        let body = {
            let settings = Arc::downgrade(settings);
            let log = Arc::clone(&log);
            move || keep_verifying(&settings, &arrivals, &log)
        };
        let thread = thread::Builder::new().name("client-trust".to_owned()).spawn(body);
        let thread = thread.map_err(|error| TlsError::Setup(format!("no thread can be started: {error}")))?;
        Ok(Self { new_clients, thread: thread.thread().clone(), log })
    }

    /// Follows a connection until the result is dropped.
    pub(crate) fn follow(
        &self,
        address: SocketAddr,
        chain: Vec<CertificateDer<'static>>,
        verified_by: &Arc<ClientAuth>,
        trusted_until: SystemTime,
    ) -> Arc<TrustSignal> {
        let signal = Arc::<TrustSignal>::default();
        let verified_by = Arc::downgrade(verified_by);
        let client =
            WatchedClient { signal: Arc::downgrade(&signal), address, chain, verified_by, trusted_until };
        // Without the thread, the trust could not be withdrawn later.
        if self.new_clients.send(client).is_err() {
            signal.withdraw();
        }
        signal
    }

    /// Call this after a change of the settings.
    pub(super) fn verify_again(&self) {
        self.thread.unpark();
    }

    pub(crate) fn log_refusal(&self, address: SocketAddr, chain: &[CertificateDer<'_>], cause: &Distrust) {
        self.log.write("a client's certificate was refused", address, chain, cause);
    }
}

impl TrustSignal {
    /// Whether the connection must end. If not, the task is woken when it must.
    pub(crate) fn is_withdrawn(&self, cx: &Context<'_>) -> bool {
        self.waker.register(cx.waker());
        self.is_withdrawn.load(Ordering::Acquire)
    }

    fn withdraw(&self) {
        self.is_withdrawn.store(true, Ordering::Release);
        self.waker.wake();
    }
}

fn keep_verifying(
    settings: &Weak<ArcSwap<ListenerTls>>,
    arrivals: &mpsc::Receiver<WatchedClient>,
    log: &DistrustLog,
) {
    let mut clients = Vec::new();
    while let Some(auth) = settings.upgrade().and_then(|settings| settings.load().client_auth().cloned()) {
        clients.extend(arrivals.try_iter());
        let now = super::notice::now();
        clients.retain_mut(|client| {
            let Some(signal) = client.signal.upgrade() else { return false };
            let Err(cause) = client.verify_if_due(&auth, now) else { return true };
            signal.withdraw();
            log.write("the connection of a client was closed", client.address, &client.chain, &cause);
            false
        });
        thread::park_timeout(SEARCH_INTERVAL);
    }
}

impl WatchedClient {
    fn verify_if_due(&mut self, auth: &Arc<ClientAuth>, now: SystemTime) -> Result<(), Distrust> {
        let has_same_files = self.verified_by.as_ptr() == Arc::as_ptr(auth);
        if !has_same_files || now > self.trusted_until {
            self.trusted_until = auth.verify(&self.chain, now)?;
            self.verified_by = Arc::downgrade(auth);
        }
        Ok(())
    }
}

/// Writes a bounded number of lines. One cause, such as the certificates of scanners, hides no other.
#[derive(Debug, Default)]
struct DistrustLog(Mutex<LogPeriod>);

#[derive(Debug, Default)]
struct LogPeriod {
    began: Option<Instant>,
    logged_names: HashMap<Discriminant<Distrust>, HashSet<String>>,
    /// The number of lines that were left out since the last one.
    suppressed: u64,
}

impl DistrustLog {
    fn write(&self, event: &str, address: SocketAddr, chain: &[CertificateDer<'_>], cause: &Distrust) {
        let name: String =
            chain.first().map(name_in).unwrap_or_default().chars().take(NAME_CHARS_MAX).collect();
        let admitted =
            self.0.lock().unwrap_or_else(PoisonError::into_inner).admit(&name, cause, Instant::now());
        if let Some(suppressed) = admitted {
            tracing::warn!(client = %address, name, suppressed, "{event}: {cause}");
        }
    }
}

impl LogPeriod {
    /// Whether a line is written. If so, returns the number of lines that were left out before it.
    fn admit(&mut self, name: &str, cause: &Distrust, now: Instant) -> Option<u64> {
        if self.began.is_none_or(|began| now >= began + LOG_PERIOD) {
            self.began = Some(now);
            self.logged_names.clear();
        }
        let names = self.logged_names.entry(std::mem::discriminant(cause)).or_default();
        if names.len() >= LOGGED_CLIENTS_MAX || names.contains(name) {
            self.suppressed += 1;
            return None;
        }
        names.insert(name.to_owned());
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// The name that routes would see, or else the subject.
fn name_in(certificate: &CertificateDer<'_>) -> String {
    let main_name = ClientCertificate::read(certificate).and_then(|it| it.main_name().map(str::to_owned));
    main_name.or_else(|| Some(x509::parse(certificate)?.subject().to_string())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_bounded_and_a_flood_hides_no_other_cause() {
        let mut period = LogPeriod::default();
        let start = Instant::now();
        let strangers = (0..1_000).map(|number| number.to_string());
        let written = strangers.filter_map(|name| period.admit(&name, &Distrust::UnknownAuthority, start));
        assert_eq!(written.count(), LOGGED_CLIENTS_MAX);
        assert_eq!(period.admit("ann", &Distrust::Revoked, start), Some(990));
        assert_eq!(period.admit("ann", &Distrust::Revoked, start + LOG_PERIOD / 2), None);
        assert_eq!(period.admit("ann", &Distrust::Revoked, start + LOG_PERIOD), Some(1));
    }
}
