//! Follows the files of the passwords of Redis pools, in the same rounds as [certificates](super::certificates).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use ringway_admin::AdminSources;
use ringway_proxy::metrics::{Metrics, RegisterError};
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_redis::{Password, PasswordSetting};

use super::redis::RedisPools;
use super::reload_counts::ReloadCounts;
use super::renewal::{READ_INTERVAL, Renewal};

const RELOADS: [&str; 2] = [
    "redis_password_reloads_total",
    "Reloads of the files of Redis passwords, by outcome. After a failure the last password stays in use.",
];

/// The password files of all pools.
pub(super) struct PasswordFiles {
    pools: RedisPools,
    renewals: Mutex<BTreeMap<PasswordFile, Renewal<Password>>>,
    next_round: AtomicU64,
    counts: Arc<ReloadCounts>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PasswordFile {
    pool: String,
    setting: PasswordSetting,
    path: PathBuf,
}

impl PasswordFiles {
    /// Follows the files until the result is dropped.
    ///
    /// # Errors
    /// The metric is already registered.
    pub(super) fn follow(pools: RedisPools, metrics: &Metrics) -> Result<Arc<Self>, RegisterError> {
        let [name, help] = RELOADS;
        let counts = ReloadCounts::register(name, help, metrics)?;
        let this = Arc::new(Self { pools, renewals: Mutex::default(), next_round: 0.into(), counts });
        tokio::spawn(keep_reading(Arc::downgrade(&this)));
        Ok(this)
    }

    /// Lets the admin listener warn of unusable files, beside those of certificates.
    pub(super) fn show_in(self: &Arc<Self>, sources: &mut AdminSources) {
        let this = Arc::clone(self);
        let of_certificates = Arc::clone(&sources.certificate_findings);
        sources.certificate_findings = Arc::new(move || [of_certificates(), this.findings()].concat());
    }

    /// Starts to read all files, and uses them without a second reading.
    pub(super) fn reload(self: &Arc<Self>) {
        self.begin_round(true);
    }

    fn begin_round(self: &Arc<Self>, is_forced: bool) {
        let round = self.next_round.fetch_add(1, Ordering::Relaxed);
        let mut renewals = self.renewals();
        for (file, renewal) in renewals.iter_mut() {
            if !renewal.begin(round, is_forced) {
                continue;
            }
            let this = Arc::clone(self);
            let file = file.clone();
            if let Err(error) = std::thread::Builder::new().spawn(move || this.read(&file, round, is_forced))
            {
                renewal.end(round, is_forced, Err(format!("no thread can be started: {error}")));
            }
        }
    }

    fn read(&self, file: &PasswordFile, round: u64, is_forced: bool) {
        let read = ringway_config::read_password_file(&file.path);
        let mut renewals = self.renewals();
        let Some(renewal) = renewals.get_mut(file) else { return };
        let Some(outcome) = renewal.end(round, is_forced, read) else { return };
        self.counts.add(outcome.is_ok());
        let setting = file.setting_name();
        match outcome {
            Ok(password) => {
                if let Some(service) = self.pools.get(&file.pool) {
                    service.set_password(&file.setting, &file.path, password);
                }
                tracing::info!(setting, file = ?file.path, "a password was reloaded");
            }
            Err(error) => tracing::warn!(
                setting,
                file = ?file.path,
                error,
                "a password could not be reloaded; the last one stays in use until the file is corrected"
            ),
        }
    }

    fn findings(&self) -> Vec<Finding> {
        let finding = |(file, renewal): (&PasswordFile, &Renewal<Password>)| {
            let problem = renewal.logged_problem().or_else(|| renewal.problem())?;
            let fault = format!(
                "the file in `{}` cannot be used, and a restart would fail: {problem}",
                file.setting_name()
            );
            let remedy = format!("check {}; the last password stays in use meanwhile", file.path.display());
            Some(Finding::warning(Code::PasswordUnreadable, Subject::Process, fault, remedy))
        };
        self.renewals().iter().filter_map(finding).collect()
    }

    /// One renewal for each file that the pools' options name now. A new password or file begins a new one.
    fn renewals(&self) -> MutexGuard<'_, BTreeMap<PasswordFile, Renewal<Password>>> {
        let mut renewals = self.renewals.lock().unwrap_or_else(PoisonError::into_inner);
        let mut before = std::mem::take(&mut *renewals);
        for (pool, service) in self.pools.services() {
            let options = service.options();
            for (setting, path) in &options.password_files {
                let Some(password) = options.password(setting) else { continue };
                let file = PasswordFile { pool: pool.clone(), setting: setting.clone(), path: path.clone() };
                let known = before.remove(&file).filter(|renewal| renewal.in_use == *password);
                renewals.insert(file, known.unwrap_or_else(|| Renewal::new(password.clone())));
            }
        }
        renewals
    }
}

impl PasswordFile {
    fn setting_name(&self) -> String {
        format!("pools.{}.redis.{}", self.pool, self.setting)
    }
}

async fn keep_reading(files: Weak<PasswordFiles>) {
    loop {
        tokio::time::sleep(READ_INTERVAL).await;
        let Some(files) = files.upgrade() else { return };
        files.begin_round(false);
    }
}
