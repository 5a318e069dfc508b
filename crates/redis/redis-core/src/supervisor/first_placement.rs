//! The first placement, which needs no operator if the settings find the keys that the servers hold already.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_control::backends::Backend;
use ringway_reason::failure::Failure;
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_resp::keys::KeyRules;
use ringway_topology::{ClusterSettings, NodeId};

use super::{Output, Supervisor};
use crate::findings;
use crate::keeper::{CommitError, Order};
use crate::layout::Layout;
use crate::probe::Endpoint;
use crate::record::Record;
use crate::watcher::Trouble;
use crate::watcher::{TroubleKind, Watcher};

/// Pause between two searches for misplaced keys, while the first placement is refused. After a long search, the pause
/// is a multiple of its time.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const PAUSE_PER_CHECK_TIME: u32 = 4;
/// A search that takes longer is named as the reason why no key is served.
const CHECK_TIME_USUAL: Duration = Duration::from_secs(3);
/// Mean pause after a first placement has failed. It varies, so that two proxies do not refuse each other again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Largest number of unreachable servers that one finding names.
const NAMED_SERVERS_MAX: usize = 5;

/// The order to compare the stored keys with a placement.
#[derive(Debug, Clone)]
pub struct KeyCheck {
    /// How partitions get their servers.
    pub placement: ClusterSettings,
    /// The rules of the placement.
    pub rules: KeyRules,
    /// The servers of the placement.
    pub members: Vec<Backend>,
    /// The servers to ask.
    pub servers: Vec<KeyCounts>,
}

/// A server whose keys are to be examined.
#[derive(Debug, Clone)]
pub struct KeyCounts {
    /// Its name.
    pub id: NodeId,
    /// Its primary.
    pub endpoint: Endpoint,
    /// The number of keys in each database that has some, without the record.
    pub keys: BTreeMap<u8, u64>,
}

/// What a supervisor has found at its start.
#[derive(Debug, Clone)]
pub struct Survey {
    /// A sentence about the keys of each server that answers.
    pub servers: Vec<String>,
    /// The version of the record, if the servers have one.
    pub version: Option<u64>,
    /// The comparison with the placement that would be in force. `None` while keys are moving.
    pub check: Option<KeyCheck>,
    /// The digest whose commit deletes the keys that the layout in force hides.
    pub sweep_digest: Option<String>,
}

#[derive(Default)]
pub(super) struct FirstPlacement {
    /// The layout that the keys were last compared with.
    checked: Option<Layout>,
    checking_since: Option<Duration>,
    /// The keys fit the checked layout.
    is_allowed: bool,
    misplaced: Option<String>,
    problem: Option<String>,
    retry_at: Duration,
}

impl FirstPlacement {
    pub(super) fn has_misplaced_keys(&self) -> bool {
        self.misplaced.is_some()
    }

    pub(super) fn take_result(&mut self, now: Duration, result: Result<Option<String>, String>) {
        let check_time = now - self.checking_since.take().unwrap_or(now);
        let pause = if result.is_ok() { CHECK_INTERVAL } else { RETRY_PAUSE };
        self.is_allowed = result == Ok(None);
        self.retry_at = now + pause.max(check_time * PAUSE_PER_CHECK_TIME);
        match result {
            Ok(misplaced) => self.misplaced = misplaced,
            Err(problem) => self.problem = Some(problem),
        }
    }

    pub(super) fn take_outcome(&mut self, now: Duration, random: u64, result: Result<(), CommitError>) {
        self.retry_at = now + RETRY_PAUSE / 2 + RETRY_PAUSE * u32::from(random as u8) / 256;
        self.problem = result.err().map(|error| error.to_string());
    }
}

impl Supervisor {
    /// What the servers hold. `None` until all have been asked.
    #[must_use]
    pub fn survey(&self) -> Option<Survey> {
        self.has_asked_all().then(|| Survey {
            servers: self.watchers.values().filter_map(describe_keys).collect(),
            version: self.keeper.newest().map(|newest| newest.record.version),
            check: self
                .keeper
                .newest()
                .is_none_or(|newest| newest.record.moving.is_none())
                .then(|| self.key_check()),
            sweep_digest: self
                .keeper
                .in_force
                .as_ref()
                .map(|edition| findings::sweep_digest(&self.settings.pool, edition)),
        })
    }

    pub(super) fn has_asked_all(&self) -> bool {
        let has_list =
            if self.settings.is_cluster { self.cluster.has_result() } else { !self.listed.is_empty() };
        has_list && self.watchers.values().all(|watcher| watcher.reported_in.is_some())
    }

    pub(super) fn place_first(&mut self) {
        let is_offered = self
            .keeper
            .open_offers(&self.watchers)
            .any(|(_, offer)| !self.keeper.is_stale(self.io.now, offer));
        if !self.has_asked_all()
            || self.keeper.has_mixed_pools
            || is_offered
            || self.unusable_member().is_some()
            || self.missing_first_pod().is_some()
        {
            return;
        }
        let first = &mut self.first_placement;
        let is_checked = first.checked.as_ref() == Some(&self.wanted);
        if std::mem::take(&mut first.is_allowed) && is_checked {
            self.begin_commit(
                Order::Place { layout: self.wanted.clone(), moving: None, replaces: None },
                None,
            );
        } else if first.checking_since.is_none() && (!is_checked || self.io.is_due(first.retry_at)) {
            first.misplaced.take_if(|_| !is_checked);
            first.checked = Some(self.wanted.clone());
            first.checking_since = Some(self.io.now);
            self.io.outputs.push_back(Output::CheckKeys(self.key_check()));
        }
    }

    /// The finding about a pool that this proxy has never served, and none of whose servers can be reached. It replaces
    /// the findings about each server, which would all have the same remedy.
    pub(super) fn unreachable_pool_finding(&self) -> Option<Finding> {
        let is_known = self.keeper.newest().is_some() || self.published.has_facts();
        if is_known || self.settings.is_cluster || self.settings.is_read_only || !self.has_asked_all() {
            return None;
        }
        let describe = |watcher: &Watcher| {
            let trouble = watcher.report.as_ref().err().filter(|it| it.kind == TroubleKind::Silent)?;
            Some(format!("{} ({})", watcher.name(), trouble.problem))
        };
        let mut servers: Vec<String> = self.watchers.values().map(describe).collect::<Option<_>>()?;
        if servers.len() > NAMED_SERVERS_MAX {
            let others = servers.split_off(NAMED_SERVERS_MAX).len();
            servers.push(format!("and {others} more"));
        }
        let fault = format!("no listed server can be reached: {}", servers.join(", "));
        let remedy = "start the servers, or correct their addresses in the list";
        Some(Finding::problem(Code::NotPlaced, Subject::Pool, fault, remedy))
    }

    /// Why there is no record. `None` while the first placement is under way.
    pub(super) fn first_placement_finding(&self) -> Option<Finding> {
        if let Some((name, Trouble { failure, problem, .. })) = self.unusable_member() {
            let fault = format!(
                "keys are placed when all servers have replied once, and {name} cannot be used: {problem}"
            );
            let remedy = match failure {
                Some(failure @ (Failure::Script | Failure::Itself)) => failure.step(false),
                _ => "start it, or correct its address or the login".to_owned(),
            };
            return Some(Finding::problem(Code::NotPlaced, findings::backend(name), fault, remedy));
        }
        if let Some(pod) = self.missing_first_pod() {
            let digest = findings::layout_digest(&self.settings.pool, None, &self.wanted);
            let fault = format!("no listed pod has a layout, and {pod}, which may have one, is not listed");
            let remedy = format!("wait for it; if there is no such pod, run `ringway commit {digest}`");
            return Some(Finding::problem(Code::NotPlaced, Subject::Pool, fault, remedy).with_digest(digest));
        }
        if let Some(misplaced) = &self.first_placement.misplaced {
            let digest = findings::layout_digest(&self.settings.pool, None, &self.wanted);
            let commit = self.move_offer(&digest).unwrap_or_else(|obstacle| {
                format!("remove what prevents a move: {obstacle}; only if these keys may be lost, run `ringway commit {digest} \
                     --abandon-keys`")
            });
            let remedy = format!(
                "set the placement that has put them there, or {commit}; a script that builds keys first needs their \
                 group in `redis.together`"
            );
            let fault = format!("the servers hold keys already: {misplaced}");
            return Some(
                Finding::problem(Code::MisplacedKeys, Subject::Pool, fault, remedy).with_digest(digest),
            );
        }
        if self.first_placement.checking_since.is_some_and(|since| self.io.now > since + CHECK_TIME_USUAL) {
            let fault = "the stored keys are being compared with the placement";
            return Some(Finding::problem(
                Code::NotPlaced,
                Subject::Pool,
                fault,
                "`ringway status --wait` returns then",
            ));
        }
        let problem = self.first_placement.problem.as_ref()?;
        Some(Finding::problem(Code::NotPlaced, Subject::Pool, problem, "the proxy tries again every second"))
    }

    /// The pod 0 of a StatefulSet whose other pods are listed. It starts first, so it may have the only record, and the
    /// others must not found a second pool while it restarts.
    fn missing_first_pod(&self) -> Option<String> {
        let pods = || self.listed.iter().filter(|it| it.is_ephemeral()).map(|it| it.id.as_str());
        // The names of a Deployment's pods end with five characters, and those of addresses have dots.
        let is_ordinal =
            |(set, end): &(&str, &str)| !set.contains('.') && end.len() < 5 && end.parse::<u16>().is_ok();
        let sets: BTreeSet<_> =
            pods().filter_map(|pod| Some(pod.rsplit_once('-').filter(is_ordinal)?.0)).collect();
        sets.iter().map(|set| format!("{set}-0")).find(|first| pods().all(|pod| pod != first))
    }

    fn unusable_member(&self) -> Option<(&str, &Trouble)> {
        let listed = self.listed.iter().filter_map(|listed| self.watchers.get(&listed.id));
        let mut asked = listed.filter(|watcher| watcher.reported_in.is_some());
        asked.find_map(|watcher| Some((watcher.name(), watcher.report.as_ref().err()?)))
    }

    fn key_check(&self) -> KeyCheck {
        let (own, record) = (&self.settings.placement, self.keeper.newest().map(|newest| &newest.record));
        KeyCheck {
            placement: record.and_then(|record| record.layout.settings(own)).unwrap_or_else(|| own.clone()),
            rules: record.map_or_else(|| self.settings.keys.clone(), |record| record.layout.rules()),
            members: record.map_or_else(|| self.listed.clone(), Record::members),
            servers: self.watchers.values().filter_map(Watcher::key_counts).collect(),
        }
    }
}

impl Watcher {
    pub(super) fn key_counts(&self) -> Option<KeyCounts> {
        let report = self.report.as_ref().ok()?;
        let count = |(database, keys): (&u32, &u64)| {
            let keys = keys.saturating_sub(u64::from(*database == 0 && report.record.has_key()));
            u8::try_from(*database).ok().zip(Some(keys).filter(|keys| *keys > 0))
        };
        let keys = report.keys.iter().filter_map(count).collect();
        Some(KeyCounts { id: self.listed.id.clone(), endpoint: self.endpoint.clone(), keys })
    }
}

fn describe_keys(watcher: &Watcher) -> Option<String> {
    let counts: Vec<String> = watcher
        .key_counts()?
        .keys
        .iter()
        .map(|(database, keys)| format!("{keys} in database {database}"))
        .collect();
    let keys = if counts.is_empty() { "no keys".to_owned() } else { format!("keys: {}", counts.join(", ")) };
    Some(format!("{} at {} has {keys}", watcher.name(), watcher.endpoint.address))
}
