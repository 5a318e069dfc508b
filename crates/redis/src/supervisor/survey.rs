//! One look at the servers of a pool that changes nothing, for `ringway check --servers`.

use std::sync::Arc;

use ringway_backends::{CheckConnector, Observation};
use ringway_topology::ClusterSettings;

use super::first_placement::Candidate;
use super::inspection::WatchedServer;
use super::{Supervisor, judgement};
use crate::options::RedisOptions;
use crate::service::{ServiceProblem, Shared};

/// What a proxy would find at its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survey {
    /// A sentence for each server that answers, and one about the placement.
    pub findings: Vec<String>,
    /// What `ringway status` would name.
    pub problems: Vec<ServiceProblem>,
}

/// Asks the servers of a list what they hold, and whether these settings find their keys.
pub async fn survey(
    pool: &str,
    options: RedisOptions,
    settings: ClusterSettings,
    connector: CheckConnector,
    list: Observation,
) -> Survey {
    let mut supervisor = Supervisor::new(Arc::new(Shared::new(pool, options)), settings, connector);
    supervisor.take_list(list);
    if let Some(problem) = supervisor.list_problem {
        let problem =
            ServiceProblem::new(format!("the list cannot be used: {problem}"), "correct it".to_owned());
        return Survey { findings: Vec::new(), problems: vec![problem] };
    }
    supervisor.inspect().await;
    supervisor.follow_cluster().await;
    supervisor.survey().await
}

impl Supervisor {
    async fn survey(mut self) -> Survey {
        let mut problems: Vec<ServiceProblem> = self.cluster.problem().into_iter().collect();
        problems.extend(self.find_newest_record().await.err());
        let (pool, record) = (&self.shared.pool, self.record.as_ref());
        problems.extend(record.and_then(|record| judgement::of_layout(pool, record, &self.wanted_layout())));
        problems.extend(self.servers.values().flat_map(|server| judgement::of_server(pool, server, record)));
        let mut findings: Vec<String> = self.servers.values().filter_map(describe_keys).collect();
        if !self.options.is_cluster && problems.iter().all(|problem| problem.is_warning) {
            match self.check_keys().await {
                Ok(finding) => findings.push(finding),
                Err(problem) => problems.push(problem),
            }
        }
        Survey { findings, problems }
    }

    /// Compares a sample of the keys with the placement that would be in force.
    async fn check_keys(&mut self) -> Result<String, ServiceProblem> {
        let in_force = match &self.record {
            Some(record) => Candidate {
                settings: self.settings.clone(),
                rules: record.layout.rules(),
                servers: record.members(),
            },
            None => self.configured(),
        };
        let Some(misplaced) = self.find_misplaced(in_force).await? else {
            let record = match (&self.record, self.options.has_record()) {
                (Some(record), _) => format!("; the servers have version {} of the record", record.version),
                (None, true) => "; the first proxy will write the record".to_owned(),
                (None, false) => String::new(),
            };
            return Ok(format!("every examined key is at its place{record}"));
        };
        let is_first_placement = self.record.is_none() && self.options.has_record();
        let next = match is_first_placement {
            true => "set the placement that has put them there; until then a proxy serves no key",
            false => {
                "clients do not find these keys; a script, a commit or a client past the proxy has left them there"
            }
        };
        Err(ServiceProblem {
            is_warning: !is_first_placement,
            ..ServiceProblem::new(misplaced, next.to_owned())
        })
    }
}

fn describe_keys(server: &WatchedServer) -> Option<String> {
    let report = server.report.as_ref().ok()?;
    let record_keys = u64::from(server.has_record_key && report.record.is_some());
    let counts = report
        .keys
        .iter()
        .map(|(database, keys)| (database, keys.saturating_sub(record_keys * u64::from(*database == 0))));
    let counts: Vec<String> = counts
        .filter(|(_, keys)| *keys > 0)
        .map(|(database, keys)| format!("{keys} in database {database}"))
        .collect();
    let keys = if counts.is_empty() { "no keys".to_owned() } else { format!("keys: {}", counts.join(", ")) };
    Some(format!("{} at {} has {keys}", server.listed.id, server.leader.address))
}
