//! The operator, who changes the lists and runs `ringway commit` with the digests that `ringway status` offers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_reason::finding::{Code, Subject};

use super::audit::Invariant;
use super::decisions::{CommitError, Input};
use super::moves::Scheme;
use super::proxy::shard_of;
use super::world::{FAULTS_END, SERVERS, TEST_PROXY, World};

pub(super) struct Operator {
    lists: [Vec<usize>; TEST_PROXY],
    pub(super) schemes: [Scheme; TEST_PROXY + 1],
    /// The list of each commit of a layout that is not refused.
    commits: BTreeMap<u64, Vec<usize>>,
    /// The proxy and the finding of each commit without a result.
    open: BTreeMap<u64, (usize, Code)>,
    /// The servers that a commit has left out while they were away.
    skipped: BTreeSet<usize>,
    /// When a commit was last under way.
    pub(super) busy_at: Duration,
}

impl Default for Operator {
    fn default() -> Self {
        let (schemes, commits, open, skipped, busy_at) = Default::default();
        Self { lists: [vec![0, 1, 2], vec![0, 1, 2]], schemes, commits, open, skipped, busy_at }
    }
}

impl Operator {
    pub(super) fn list(&self, proxy: usize) -> Vec<usize> {
        self.lists.get(proxy).cloned().unwrap_or_else(|| vec![1])
    }

    pub(super) fn may_have_skipped(&self, shard: usize) -> bool {
        self.skipped.contains(&shard)
    }

    /// The commits of a proxy that has ended get no result.
    pub(super) fn forget(&mut self, proxy: usize) {
        self.open.retain(|_, (own, _)| *own != proxy);
    }
}

impl World {
    /// Adds a server to the list of a proxy, or takes one out, and commits that. `r1` stays, so the lists overlap.
    pub(super) fn change_list(&mut self, proxy: usize) {
        if self.is_moving() {
            return self.steer_move(proxy);
        } else if self.moves.is_some() && self.change_rules(proxy) {
            return;
        }
        let (mut list, shard) = (self.members_in_force(), [0, 2, 3][self.rng.below(3)]);
        match list.iter().position(|member| *member == shard) {
            Some(position) => _ = list.remove(position),
            None => list.push(shard),
        }
        list.sort_unstable();
        self.commit_list(proxy, list, self.scheme_in_force());
    }

    pub(super) fn commit_list(&mut self, proxy: usize, list: Vec<usize>, scheme: Scheme) {
        self.edit_file(proxy, list, scheme);
        match self.moves.is_none() || (self.proxies[proxy].is_running() && !self.needs_restart(proxy)) {
            true => self.commit(proxy, Code::ChangePending),
            false => self.after(Duration::from_secs(1), move |world| {
                if world.proxies[proxy].is_running() {
                    world.commit(proxy, Code::ChangePending);
                }
            }),
        }
    }

    fn edit_file(&mut self, proxy: usize, list: Vec<usize>, scheme: Scheme) {
        if std::mem::replace(&mut self.operator.schemes[proxy], scheme) != scheme || self.needs_restart(proxy)
        {
            self.configure(proxy);
        }
        self.operator.lists[proxy] = list;
        self.give_list(proxy);
    }

    /// Whether a proxy runs with another placement than its file has.
    fn needs_restart(&self, proxy: usize) -> bool {
        self.proxies[proxy].scheme.placement() != self.operator.schemes[proxy].placement()
    }

    /// Gives an order that no finding offers.
    pub(super) fn order(&mut self, proxy: usize, code: Code, input: impl FnOnce(u64) -> Input) {
        let number = self.new_id();
        self.operator.open.insert(number, (proxy, code));
        self.operator.busy_at = self.now;
        self.tell(proxy, input(number));
    }

    pub(super) fn members_in_force(&self) -> Vec<usize> {
        self.audit.serving.iter().flat_map(|(record, _)| &record.members).map(|name| shard_of(name)).collect()
    }

    /// Commits the digest of a proxy's first finding with this code.
    pub(super) fn commit(&mut self, proxy: usize, code: Code) {
        let finding = self.proxies[proxy].findings.iter().find(|finding| finding.code == code).cloned();
        let Some((digest, subject)) = finding.and_then(|it| Some((it.digest?, it.subject))) else { return };
        let (number, list) = (self.new_id(), self.operator.list(proxy));
        self.note(format!("commit {number} at p{proxy}: {code:?} {subject:?}, with the list {list:?}"));
        match (code, subject) {
            (Code::ChangePending, _) if proxy < TEST_PROXY => _ = self.operator.commits.insert(number, list),
            (Code::CommitIncomplete, Subject::Backend(name)) => {
                _ = self.operator.skipped.insert(shard_of(&name))
            }
            (Code::DataLost, Subject::Backend(name)) => self.shards[shard_of(&name)].is_wrong_from = None,
            _ => {}
        }
        self.operator.open.insert(number, (proxy, code));
        self.operator.busy_at = self.now;
        let is_move = self.moves.is_some() && code == Code::ChangePending && proxy < TEST_PROXY;
        let options = self.move_options();
        self.pressure.note_order();
        self.tell(
            proxy,
            if is_move { Input::MoveWith(number, digest, options) } else { Input::Abandon(number, digest) },
        );
    }

    pub(super) fn take_commit_result(&mut self, proxy: usize, number: u64, result: Result<(), CommitError>) {
        self.note(format!("commit {number} at p{proxy}: {result:?}"));
        self.operator.open.remove(&number);
        let Some(list) = self.operator.commits.get(&number).cloned() else { return };
        match result {
            Ok(()) => {
                self.count("commit done");
                let facts = self.proxies[proxy].facts.clone();
                let is_known =
                    self.audit.serving.as_ref().is_some_and(|(record, _)| record.stamp.version > 1);
                // A starting proxy can turn a move around before it serves.
                let is_followed = facts.is_some() || self.is_moving();
                self.check(is_known && is_followed, Invariant::Commit, || {
                    format!("{list:?} is committed, and not in force")
                });
            }
            Err(CommitError::Refused(_)) => {
                self.count("commit refused");
                self.operator.commits.remove(&number);
                self.audit_commits();
            }
            Err(CommitError::Incomplete(_)) => self.count("commit incomplete"),
        }
    }

    /// The list in force is that of a commit that was not refused.
    pub(super) fn audit_commits(&mut self) {
        let (members, version) =
            (self.members_in_force(), self.audit.serving.as_ref().map_or(1, |(it, _)| it.stamp.version));
        let is_committed = version == 1
            || self.moves.is_some()
            || self.operator.commits.values().any(|list| *list == members);
        self.check(is_committed, Invariant::Commit, || {
            format!("{members:?} is in force, and its commit was refused")
        });
    }

    /// Watches the commits. After the faults, takes the steps that `ringway status` names.
    pub(super) fn operate(&mut self) {
        let is_held = self.proxies[..TEST_PROXY].iter().flat_map(|proxy| &proxy.facts).any(|facts| {
            facts.held_since.or(facts.switching_since).is_some()
                || facts.servers.values().any(|it| it.excused_until > self.now)
        });
        if is_held || !self.operator.open.is_empty() {
            self.operator.busy_at = self.now;
            let leaving =
                (0..SERVERS).filter(|shard| self.operator.commits.values().any(|list| !list.contains(shard)));
            let skipped: Vec<_> = leaving
                .filter(|shard| {
                    self.shards[*shard].faults > 0
                        || self.shards[*shard].calm_since + Duration::from_secs(3) > self.now
                })
                .collect();
            self.operator.skipped.extend(skipped);
        }
        for finding in self.proxies[..TEST_PROXY].iter().flat_map(|proxy| &proxy.findings) {
            let is_waiting = finding.code == Code::DataLost
                || (finding.code == Code::CommitUndecided && !finding.is_warning());
            if let Subject::Backend(name) = &finding.subject
                && is_waiting
            {
                self.shards[shard_of(name)].calm_since = self.now;
            }
        }
        // A target that has lost keys waits for its source to take them back.
        for facts in
            self.proxies[..TEST_PROXY].iter().flat_map(|proxy| &proxy.facts).filter(|it| it.moving.is_some())
        {
            let is_any_away = facts.servers.values().any(|server| server.verdict.obstacle().is_some());
            for (id, _) in
                facts.servers.iter().filter(|(_, server)| is_any_away && server.held_since.is_some())
            {
                let shard = &mut self.shards[shard_of(id.as_str())];
                shard.calm_since = if shard.lost_at.is_some() { self.now } else { shard.calm_since };
            }
        }
        let is_calm = self.now > FAULTS_END && self.shards.iter().all(|shard| shard.faults == 0);
        if !is_calm || !self.operator.open.is_empty() || self.rng.below(10) > 0 {
            return;
        }
        let (proxy, members) = (self.rng.below(TEST_PROXY), self.members_in_force());
        self.resume_move(proxy);
        let scheme = self.scheme_in_force();
        let is_outdated = (&self.operator.lists[proxy], self.operator.schemes[proxy]) != (&members, scheme);
        if (is_outdated || self.needs_restart(proxy)) && !self.is_moving() {
            self.edit_file(proxy, members, scheme);
        }
        [Code::DataLost, Code::CommitIncomplete].into_iter().for_each(|code| self.commit(proxy, code));
    }
}
