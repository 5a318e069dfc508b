//! One look at the servers of a pool that changes nothing, for `ringway check --servers`.

use std::sync::Arc;

use ringway_backends::{CheckConnector, Observation};
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_redis_core::{Input, KeyCheck};
use ringway_topology::ClusterSettings;

use super::{Driver, sample};
use crate::options::RedisOptions;
use crate::service::Shared;

/// What a proxy would find at its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survey {
    /// A sentence for each server that answers, and one about the placement.
    pub findings: Vec<String>,
    /// What `ringway status` would name.
    pub problems: Vec<Finding>,
}

/// Asks the servers of a list what they hold, and whether these settings find their keys.
pub async fn survey(
    pool: &str,
    options: RedisOptions,
    settings: ClusterSettings,
    connector: CheckConnector,
    list: Observation,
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
    if let Some(check) =
        found.check.filter(|_| !driver.settings.is_cluster && survey.problems.iter().all(Finding::is_warning))
    {
        match check_keys(&driver, check, found.version, found.sweep_digest).await {
            Ok(finding) => survey.findings.push(finding),
            Err(problem) => survey.problems.push(*problem),
        }
    }
    survey
}

/// Compares a sample of the keys with the placement that would be in force.
async fn check_keys(
    driver: &Driver,
    check: KeyCheck,
    version: Option<u64>,
    sweep_digest: Option<String>,
) -> Result<String, Box<Finding>> {
    let is_first_placement = version.is_none() && !driver.settings.is_cache;
    Err(Box::new(match sample::check_keys(check, &driver.settings, &driver.connector).await {
        Ok(None) => {
            let record = match version {
                Some(version) => format!("; the servers have version {version} of the record"),
                None if is_first_placement => "; the first proxy will write the record".to_owned(),
                None => String::new(),
            };
            return Ok(format!("every examined key is at its place{record}"));
        }
        Ok(Some(misplaced)) if is_first_placement => {
            let remedy = "set the placement that has put them there, or move them as `ringway status` says; until then a proxy serves no key";
            Finding::problem(Code::MisplacedKeys, Subject::Pool, misplaced, remedy)
        }
        Ok(Some(misplaced)) => {
            let remedy = "clients do not find these keys; a script, a commit or a client past the proxy has left them there";
            let sweep = sweep_digest
                .map(|digest| format!("; if no script uses them, `ringway commit {digest}` deletes them"));
            Finding::warning(
                Code::MisplacedKeys,
                Subject::Pool,
                misplaced,
                format!("{remedy}{}", sweep.unwrap_or_default()),
            )
        }
        Err(problem) => {
            Finding::problem(Code::NotPlaced, Subject::Pool, problem, "let the proxy's user send `SCAN`")
        }
    }))
}
