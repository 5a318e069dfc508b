//! Turns what the watchers and the keeper know into one verdict for each server, and into findings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringway_control::backends::Backend;
use ringway_reason::failure::Failure;
use ringway_reason::finding::{Code, Finding};
use ringway_resp::keys::{DATABASES, DATABASES_MAX};
use ringway_topology::ZoneName;

use super::{Output, Supervisor};
use crate::facts::{Facts, RecordFacts, RecordPlace, ServerFacts, Verdict};
use crate::keeper::Standing;
use crate::record::Phase;
use crate::watcher::{TroubleKind, Watcher};
use crate::{cluster, findings, replicas};

/// Servers are inspected at different moments, so a difference between them counts only after this time.
const DIFFERENCE_TIME_MIN: Duration = Duration::from_millis(1_500);

/// What the supervisor has last told its driver.
#[derive(Default)]
pub(super) struct Published {
    facts: Option<Result<Arc<Facts>, String>>,
    findings: Vec<Finding>,
    differing_since: Option<Duration>,
    script_known_since: Option<Duration>,
}

impl Published {
    pub(super) fn has_facts(&self) -> bool {
        matches!(self.facts, Some(Ok(_)))
    }
}

impl Supervisor {
    pub(super) fn publish(&mut self) {
        if self.published.facts.is_none() && !self.has_asked_all() && self.list_problem.is_none() {
            return;
        }
        let (pool, now) = (&self.settings.pool, self.io.now);
        let unreachable = self.unreachable_pool_finding();
        let is_unreachable = unreachable.is_some();
        let of_pool = match &self.keeper.in_force {
            _ if is_unreachable => unreachable,
            _ if self.settings.is_cluster => self.cluster.finding(now),
            _ if self.keeper.has_mixed_pools => Some(findings::of_mixed_pools(&self.keeper)),
            _ if self.keeper.accepted.is_some() => None,
            Some(in_force) => self.routing_problem(in_force).or_else(|| self.layout_finding(in_force)),
            None if self.settings.has_record() && !self.settings.is_read_only => {
                self.first_placement_finding()
            }
            None => None,
        };
        let refusal = of_pool
            .as_ref()
            .filter(|it| !it.is_warning() && (!self.settings.is_cluster || self.listed.is_empty()));
        let of_commits = findings::of_commits(pool, now, &self.keeper, &self.watchers);
        let of_servers = self.watchers.values().filter(|watcher| {
            let is_busy = self.planned_wait_for(watcher).is_some_and(|end| now < end)
                && watcher.report.as_ref().is_err_and(|trouble| trouble.failure == Some(Failure::Silent));
            cluster::is_in_map(watcher) && !is_busy
        });
        let of_servers: Vec<_> = of_servers
            .flat_map(|watcher| {
                self.cluster.stranger(watcher).into_iter().chain(findings::of_server(
                    &self.settings,
                    now,
                    &self.keeper,
                    watcher,
                ))
            })
            .filter(|finding| !is_unreachable || finding.code != Code::BackendUnusable)
            .collect();
        let facts = match refusal {
            Some(refusal) => Some(Err(refusal.fault.clone())),
            None => self.facts(of_commits.iter().chain(&of_servers).find(|finding| !finding.is_warning())),
        };
        let mut all: Vec<Finding> = of_pool.into_iter().chain(of_commits).chain(of_servers).collect();
        if let Some(facts) = facts
            .map(|facts| facts.map(Arc::new))
            .filter(|facts| Some(facts) != self.published.facts.as_ref())
        {
            self.published.facts = Some(facts.clone());
            self.io.outputs.push_back(Output::Facts(facts));
        }
        let facts = self.published.facts.as_ref().and_then(|facts| facts.as_deref().ok());
        let pool = replicas::Pool {
            facts,
            watchers: &self.watchers,
            cluster: &self.cluster,
            listed_zones: &self.listed_zones,
            settings: &self.settings,
        };
        all.extend(self.replicas.follow(&mut self.io, pool));
        all.extend(self.move_findings());
        all.extend(self.lasting_findings());
        if all != self.published.findings {
            self.published.findings.clone_from(&all);
            self.io.outputs.push_back(Output::Findings(all));
        }
    }

    /// The findings that depend on how long something has been so.
    fn lasting_findings(&mut self) -> Vec<Finding> {
        let (now, published) = (self.io.now, &mut self.published);
        let Some(Ok(facts)) = &published.facts else { return Vec::new() };
        let is_usable = |watcher: &&Watcher| {
            facts.servers.get(&watcher.listed.id).is_some_and(|it| it.verdict == Verdict::Usable)
        };
        let mut findings = findings::of_differences(self.watchers.values().filter(is_usable));
        published.differing_since = (!findings.is_empty()).then(|| published.differing_since.unwrap_or(now));
        if published.differing_since.is_some_and(|since| !self.io.is_due(since + DIFFERENCE_TIME_MIN)) {
            findings.clear();
        }
        if facts.members.len() > 1 && facts.rules.spread.contains(&true) && !self.settings.is_cluster {
            findings.extend(findings::of_modules(&facts.commands.modules));
        }
        published.script_known_since =
            self.usage.keyless_script.as_ref().map(|_| published.script_known_since.unwrap_or(now));
        findings.extend(findings::of_usage(&self.usage, now - published.script_known_since.unwrap_or(now)));
        findings
    }

    /// `None` while the first facts are on their way. `problem`: what keeps them from coming.
    fn facts(&self, problem: Option<&Finding>) -> Option<Result<Facts, String>> {
        let in_force = self.keeper.in_force.as_ref();
        let before = self.published.facts.as_ref().and_then(|facts| facts.as_deref().ok());
        let is_starting = in_force.is_none_or(|edition| {
            before.is_none() && problem.is_none() && self.keeper.is_any_member_behind(edition, &self.watchers)
        });
        let commands = self.watchers.values().filter_map(|watcher| watcher.commands.as_ref());
        let commands = commands.max_by_key(|commands| commands.table.count());
        let is_incomplete =
            (self.settings.has_record() && is_starting) || (before.is_none() && !self.has_asked_all());
        let Some(commands) = commands.filter(|_| !is_incomplete) else {
            return problem.map(|finding| &finding.fault).or(self.list_problem.as_ref()).cloned().map(Err);
        };
        let is_in_map = |listed: &&Backend| self.watchers.get(&listed.id).is_some_and(cluster::is_in_map);
        let mut members = in_force.map_or_else(
            || self.listed.iter().filter(is_in_map).cloned().collect(),
            |edition| self.members_of(edition),
        );
        let (mut servers, mut databases) = (BTreeMap::new(), None::<u16>);
        for member in &mut members {
            let watcher = self.watchers.get(&member.id)?;
            (member.address, member.host) = (watcher.endpoint.address, watcher.endpoint.host.clone());
            if let Some(reason) = watcher.listed.unusable_address() {
                *member = member.clone().ephemeral().stopped(reason);
            }
            let count = watcher.report.as_ref().ok().and_then(|report| report.databases);
            databases = databases.into_iter().chain(count).min();
            let former = before.and_then(|facts| facts.servers.get(&member.id));
            servers.insert(member.id.clone(), self.server_facts(watcher, former));
        }
        let databases = databases.or(before.map(|facts| facts.databases)).unwrap_or(DATABASES.into());
        let (stamp, moving) = (servers.values().filter_map(|server| server.stamp).max(), self.move_facts());
        // A joining server has the term 0 until its primary is found.
        let keeps_writes = |before: &&Facts| {
            (before.servers.keys().eq(servers.keys()) || before.moving.is_some() || moving.is_some())
                && servers.iter().all(|(id, server)| {
                    before.servers.get(id).is_none_or(|it| [0, server.term].contains(&it.term))
                })
        };
        Some(Ok(Facts {
            era: before.filter(keeps_writes).map_or(self.io.tick, |before| before.era),
            commands: Arc::clone(commands),
            rules: match (self.moves.plan(), in_force) {
                (Some(plan), _) => plan.common_rules(),
                (None, Some(edition)) => edition.record.layout.rules(),
                (None, None) => self.settings.keys.clone(),
            },
            members,
            stamp,
            moving,
            switching_since: in_force.and_then(|edition| {
                let mut held = servers
                    .iter()
                    .filter(|(id, it)| edition.holds(id.as_str()) && it.verdict == Verdict::Usable);
                held.next()?.1.held_since
            }),
            owners: self.moves.routing.as_ref().map(|routing| Arc::clone(&routing.owners)),
            locator: self.moves.routing.as_ref().and_then(|routing| routing.locator.clone()),
            held_since: self.keeper.accepted.as_ref().map(|(_, since)| *since),
            databases: databases.min(DATABASES_MAX),
            has_pattern_subscribers: self
                .watchers
                .values()
                .any(|watcher| watcher.report.as_ref().is_ok_and(|report| report.has_pattern_subscribers)),
            servers,
            list_problem: self.list_problem.clone(),
            lacks_node: self.cluster.lacks_node(),
        }))
    }

    fn server_facts(&self, watcher: &Watcher, former: Option<&ServerFacts>) -> ServerFacts {
        let (now, in_force) = (self.io.now, self.keeper.in_force.as_ref());
        let since = former.and_then(|former| former.verdict.obstacle()).map_or(now, |(since, _)| since);
        let standing = in_force.map(|edition| self.keeper.standing(watcher, edition));
        let stranger =
            || self.cluster.stranger(watcher).map(|_| "it is a node of another cluster".to_owned());
        let verdict =
            match (&watcher.report, standing.and_then(findings::describe_standing).or_else(stranger)) {
                (Ok(_), None) => Verdict::Usable,
                (Ok(_), Some(problem)) => Verdict::Wrong {
                    since,
                    problem: format!("{}: {problem}", watcher.endpoint.address),
                    is_replica: false,
                },
                (Err(trouble), _) => match (trouble.kind, trouble.problem.clone()) {
                    (TroubleKind::Silent, problem) => Verdict::Away { since, problem, is_responding: false },
                    (TroubleKind::Refusing, problem) => Verdict::Away { since, problem, is_responding: true },
                    // A node of a Redis Cluster redirects its commands, also as a replica.
                    (TroubleKind::Replica, problem) if self.settings.is_cluster => {
                        Verdict::Away { since, problem, is_responding: true }
                    }
                    (kind, problem) => {
                        Verdict::Wrong { since, problem, is_replica: kind == TroubleKind::Replica }
                    }
                },
            };
        let awaits_record = self.keeper.accepted.is_some()
            || matches!(standing, Some(Standing::Outdated | Standing::Holding | Standing::Incomplete));
        let is_held_by_move =
            in_force.into_iter().chain(watcher.edition()).any(|edition| edition.holds(watcher.name()));
        let is_held = awaits_record || is_held_by_move;
        let texts = watcher.report.as_ref().ok().map(|report| &report.record);
        let place = match texts.map(|texts| (&texts.key, &texts.library)) {
            Some((None, _)) => RecordPlace::LibraryOnly,
            Some((Some(_), Some(_))) if in_force.is_some_and(|edition| edition.phase == Phase::Format1) => {
                RecordPlace::Library
            }
            Some(_) => RecordPlace::Key,
            None => former
                .and_then(|former| former.record.as_ref())
                .map_or(RecordPlace::Key, |record| record.place),
        };
        ServerFacts {
            verdict,
            failure: watcher.report.as_ref().err().and_then(|trouble| trouble.failure),
            held_since: is_held.then(|| former.and_then(|former| former.held_since).unwrap_or(now)),
            is_switching_keys: is_held_by_move && !awaits_record,
            excused_until: self
                .planned_wait_for(watcher)
                .unwrap_or(former.map_or(Duration::ZERO, |it| it.excused_until.min(now))),
            stamp: in_force.map(|edition| edition.stamp_of(watcher.name())),
            address: watcher.endpoint.address,
            process: watcher.term.process.clone(),
            term: watcher.term.number,
            may_former_term_finish: watcher.term.may_former_finish,
            has_eval: watcher.has_eval(),
            can_track: watcher.report.as_ref().is_ok_and(|report| report.can_track),
            has_save_points: watcher.report.as_ref().is_ok_and(|report| report.has_save_points),
            record: in_force.map(|edition| RecordFacts {
                pool: edition.record.pool.clone(),
                is_format_1: edition.phase == Phase::Format1,
                place,
            }),
            lease_until: None,
            zone: self.zone_of(watcher),
            slots_digest: cluster::slots_digest(&watcher.listed),
            hides_moved_keys: !watcher.report.as_ref().is_ok_and(|report| report.replicates_slot_moves),
        }
    }

    fn zone_of(&self, watcher: &Watcher) -> Option<ZoneName> {
        let reported = watcher.report.as_ref().ok().and_then(|report| report.zone.as_ref());
        self.listed_zones.zone_at(&watcher.endpoint, reported, &self.settings)
    }
}
