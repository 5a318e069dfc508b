//! One look at the servers of a pool, for `ringway check --servers`. Only with `--move` does it change anything.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringway_backends::{CheckConnector, Observation};
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_redis_core::{Input, KeyCheck};
use ringway_topology::ClusterSettings;

use super::Driver;
use super::strays::{self, Examination, Stray};
use crate::options::RedisOptions;
use crate::service::Shared;

const MAY_BE_BUILT: &str = "a script finds its built keys at their places only with a group in `redis.together`; add \
                            `--allow-scripts` after the steps in docs/guide/redis-moves.md, or if no script builds keys";

/// What a proxy would find at its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survey {
    /// A sentence for each server that answers, and one about the placement.
    pub findings: Vec<String>,
    /// What `ringway status` would name.
    pub problems: Vec<Finding>,
}

/// What becomes of keys that are on another server than their place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StrayKeys {
    /// They are counted. The text is the command that would move them.
    Report(String),
    /// They are moved to their places, unless a script may have built one of them.
    Move,
    /// They are moved to their places in any case.
    MoveAny,
}

/// Asks the servers of a list what they hold, and whether these settings find their keys.
pub async fn survey(
    pool: &str,
    options: RedisOptions,
    settings: ClusterSettings,
    connector: CheckConnector,
    list: Observation,
    stray_keys: &StrayKeys,
) -> Survey {
    let mut driver = Driver::new(Arc::new(Shared::new(pool, options)), settings, connector, true);
    driver.handle(Input::List(list));
    driver.tick();
    if let [Observation::Failed(problem)] = driver.observations.0.as_slice() {
        let fault = format!("the list cannot be used: {problem}");
        let problem = Finding::problem(Code::ListUnusable, Subject::Pool, fault, "correct it");
        return Survey { findings: Vec::new(), problems: vec![problem] };
    }
    let found = loop {
        match driver.supervisor.survey() {
            Some(found) => break found,
            None => driver.wait().await,
        }
        driver.tick();
    };
    let mut survey = Survey { findings: found.servers, problems: driver.shared.findings.borrow().clone() };
    let is_usable = survey.problems.iter().all(Finding::is_warning) && !driver.settings.is_cluster;
    let result = match found.check {
        Some(check) if is_usable => {
            let keys = StoredKeys {
                driver: &driver,
                check,
                version: found.version,
                sweep_digest: found.sweep_digest,
            };
            keys.examine(stray_keys).await
        }
        None if !matches!(stray_keys, StrayKeys::Report(_)) => {
            let remedy = "wait for the end of the move, or take it back";
            Err(Finding::problem(
                Code::KeysMoving,
                Subject::Pool,
                "`--move` does nothing while keys are moving",
                remedy,
            )
            .into())
        }
        _ => return survey,
    };
    match result {
        Ok(finding) => survey.findings.push(finding),
        Err(problem) => survey.problems.push(*problem),
    }
    survey
}

/// The keys of the servers, and the placement that would be in force.
struct StoredKeys<'a> {
    driver: &'a Driver,
    check: KeyCheck,
    /// The version of the record.
    version: Option<u64>,
    sweep_digest: Option<String>,
}

impl StoredKeys<'_> {
    async fn examine(&self, stray_keys: &StrayKeys) -> Result<String, Box<Finding>> {
        let Driver { settings, dialer, .. } = self.driver;
        let examination = strays::examine(self.check.clone(), self.version.is_some(), settings, dialer).await;
        let Examination { misplaced, strays, has_skipped_keys } = examination.map_err(|problem| {
            Finding::problem(Code::NotPlaced, Subject::Pool, problem, "let the proxy's user send `SCAN`")
        })?;
        let Some(misplaced) = misplaced else {
            let record = match self.version {
                Some(version) => format!("; the servers have version {version} of the record"),
                None if settings.is_cache => String::new(),
                None => "; the first proxy will write the record".to_owned(),
            };
            return Ok(format!("every examined key is at its place{record}"));
        };
        // A cache would serve outdated values, and a server outside the layout may have the keys of another application.
        let is_at_member = |stray: &Stray| self.check.members.iter().any(|member| member.id == stray.server);
        let may_be_placed_wrongly = has_skipped_keys && self.version.is_none();
        let is_movable = !settings.is_cache && !may_be_placed_wrongly && strays.iter().all(is_at_member);
        if is_movable
            && *stray_keys == StrayKeys::Move
            && let Some(stray) = strays.iter().find(|stray| !stray.is_of_ring)
        {
            let fault = format!("{misplaced}; nothing has moved, because a script may have built {stray}");
            return Err(Finding::problem(Code::MisplacedKeys, Subject::Pool, fault, MAY_BE_BUILT).into());
        }
        Err(Box::new(match stray_keys {
            StrayKeys::Report(command) => self.report(misplaced, is_movable.then_some(command)),
            _ if is_movable => return self.bring_home(&strays, has_skipped_keys).await,
            _ => {
                let remedy = "`--move` moves no keys of a cache, none from a server outside the layout, and only a few \
                              before the first start; correct the placement, or start a proxy, and see `ringway status`";
                Finding::problem(Code::MisplacedKeys, Subject::Pool, misplaced, remedy)
            }
        }))
    }

    fn report(&self, misplaced: String, move_command: Option<&str>) -> Finding {
        if self.version.is_none() && !self.driver.settings.is_cache {
            let step = move_command.map_or_else(
                || "move them as `ringway status` says".to_owned(),
                |command| format!("stop the former proxy, and move them to their places by `{command}`"),
            );
            let remedy = format!(
                "set the placement that has put them there, or {step}; until then a proxy serves no key"
            );
            return Finding::problem(Code::MisplacedKeys, Subject::Pool, misplaced, remedy);
        }
        let mut remedy =
            "clients do not find these keys; a script, a commit or a client past the proxy has left them there".to_owned();
        if let Some(command) = move_command {
            remedy += &format!(
                "; if they are current and no script uses them, `{command}` moves them to their places"
            );
        }
        if let Some(digest) = &self.sweep_digest {
            remedy += &format!("; if no script uses them, `ringway commit {digest}` deletes them");
        }
        Finding::warning(Code::MisplacedKeys, Subject::Pool, misplaced, remedy)
    }

    async fn bring_home(&self, strays: &BTreeSet<Stray>, has_more: bool) -> Result<String, Box<Finding>> {
        let Driver { settings, dialer, .. } = self.driver;
        let problem =
            |fault, remedy| Box::new(Finding::problem(Code::MisplacedKeys, Subject::Pool, fault, remedy));
        let conflicts =
            strays::bring_home(strays.iter(), &self.check.servers, self.version, settings, dialer).await;
        let conflicts = conflicts
            .map_err(|fault| problem(fault, "no key is lost; remove the cause, and run the command again"))?;
        let moved = format!("{} keys have moved to their places", strays.len() - conflicts.len());
        let Some(first) = conflicts.first() else {
            return match has_more {
                true => Err(problem(format!("{moved}, and more are left"), "run the command again")),
                false => Ok(moved),
            };
        };
        let fault = format!(
            "{moved}, and the places of {} have another value, such as that of {first}",
            conflicts.len()
        );
        Err(problem(
            fault,
            "both values are kept; delete the wrong one at its server, and run the command again",
        ))
    }
}
