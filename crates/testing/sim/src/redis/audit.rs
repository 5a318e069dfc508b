//! The invariants. The audit sees every command that a server executes, and every reply that a client gets.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ringway_reason::finding::{Code, Subject};
use ringway_resp::reply::Reply;
use ringway_resp::{parse_integer, request};

use super::clients::{Delivery, Kind, Presence};
use super::decisions::link::Failure;
use super::decisions::record::{self, Summary};
use super::model::Effect;
use super::moves::OTHER_DATABASE;
use super::proxy::{ASK_TIME_MAX, HOLD_TIME, REPLY_TIME_MAX, owner, shard_of};
use super::transactions::WATCHED_KEYS;
use super::world::{BACKUP_HOST, CONVERGENCE_MAX, FAULTS_END, TEST_PROXY, World};

/// A proxy has this long to follow what it can know.
pub(super) const GRACE: Duration = Duration::from_secs(1);
/// A server counts as healthy this long after its last fault.
const RECOVERY_TIME: Duration = Duration::from_secs(4);
/// Without `CLIENT KILL`, a fence takes 3 s. It begins anew if the server changes meanwhile.
const BLIND_FENCES_TIME: Duration = Duration::from_secs(6);

texts! {
    /// What must hold. The numbers are those of docs/internals/redis.md.
    pub enum Invariant, text {
        History = "1: no acknowledged write is lost, and each client's order holds",
        Once = "2: no command takes effect twice, after a refusal, or after a later write",
        Wait = "3: what WAIT has confirmed is on a replica",
        Ownership = "4: a server executes only the commands that its record gives it",
        Commit = "5: a refused commit changes no routing",
        Memory = "6: the commands of a client that is given up are freed",
        Recovery = "7: healthy servers serve, and status names what is wrong",
        Caches = "8: no cache stays stale",
        ReplicaReads = "9: no read from a replica is more than 2 s old",
        Moves = "10: without a fault, a move ends, and no command gets an error that the reference does not name",
        Watch = "11: a transaction runs only under its WATCH, and gets nil only if its key has changed or moved",
        Misses = "12: with `when_down: miss`, reads of a server that is down are prompt misses, and writes fail at once",
        HiddenKeys = "13: a move deletes no hidden key that the operator has not given up",
        Atomic = "14: no transaction is applied or seen in part",
    }
}

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant that is broken.
    pub invariant: Invariant,
    /// The virtual time at which the audit has noticed the violation.
    pub at: Duration,
    /// The description of the violation.
    pub what: String,
}

#[derive(Default)]
pub(super) struct Audit {
    pub(super) violation: Option<Violation>,
    /// The faults have ended, and all is well again.
    pub(super) is_complete: bool,
    /// By their numbers.
    pub(super) commands: Vec<Command>,
    /// The newest record that a server has served by, and since when.
    pub(super) serving: Option<(Summary, Duration)>,
    /// The commands of each key.
    pub(super) of_key: BTreeMap<Rc<str>, Vec<usize>>,
    /// The first write of each transaction with two writes.
    pub(super) transfers: Vec<usize>,
    /// The commands that no replica has yet.
    unreplicated: Vec<usize>,
    /// When the scripts were last flushed, and when each proxy has first heard of that from each server.
    pub(super) flushed_at: Option<Duration>,
    pub(super) knows_of_flush: BTreeMap<(usize, usize), Duration>,
    /// Each proxy that has believed an invented refusal, with the host and the process that have sent it.
    deceived_links: Vec<(usize, usize, u64)>,
    well_since: Option<Duration>,
}

pub(super) struct Command {
    pub(super) kind: Kind,
    pub(super) key: Rc<str>,
    pub(super) proxy: usize,
    shard: usize,
    client: Rc<Presence>,
    pub(super) at: Duration,
    /// The host and the process that have executed it, and whether that host was the primary.
    pub(super) executed_by: Option<(usize, u64, bool)>,
    /// When a link has last written the command.
    sent_at: Option<Duration>,
    is_replicated: bool,
    result: Option<Result>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Result {
    Acknowledged,
    /// A read has found the value of this command, or none.
    Found(Option<usize>),
    Refused,
    Unknown,
}

impl Command {
    pub(super) fn new(
        kind: Kind,
        key: &str,
        (proxy, shard): (usize, usize),
        client: &Rc<Presence>,
        at: Duration,
    ) -> Self {
        let (key, client) = (key.into(), Rc::clone(client));
        Self {
            kind,
            key,
            proxy,
            shard,
            client,
            at,
            executed_by: None,
            sent_at: None,
            is_replicated: false,
            result: None,
        }
    }

    /// Whether a client waits for the reply of one server.
    pub(super) fn is_awaited(&self) -> bool {
        self.result.is_none() && self.kind != Kind::Wait && self.client.left_at.get().is_none()
    }

    pub(super) fn is_acknowledged_write(&self) -> bool {
        self.result == Some(Result::Acknowledged) && self.kind != Kind::Publish
    }
}

impl Audit {
    pub(super) fn note_replicated(&mut self, host: usize, process: u64) {
        self.unreplicated.retain(|number| {
            let command = &mut self.commands[*number];
            command.is_replicated = command.executed_by.is_some_and(|by| (by.0, by.1) == (host, process));
            !command.is_replicated
        });
    }

    /// A process has started with all data of the former one.
    pub(super) fn note_successor(&mut self, former: u64, process: u64) {
        let executions = self.commands.iter_mut().filter_map(|command| command.executed_by.as_mut());
        executions.filter(|by| by.1 == former).for_each(|by| by.1 = process);
    }
}

pub(super) fn number_in(word: &[u8]) -> Option<usize> {
    parse_integer(word).map(|number| number as usize)
}

impl World {
    pub(super) fn check(&mut self, holds: bool, invariant: Invariant, what: impl FnOnce() -> String) {
        if !holds && self.audit.violation.is_none() {
            self.audit.violation = Some(Violation { invariant, at: self.now, what: what() });
        }
    }

    pub(super) fn audit_connection(&mut self, proxy: usize, host: usize) {
        let is_listed = (proxy == TEST_PROXY) == (host == BACKUP_HOST);
        self.check(is_listed, Invariant::Ownership, || {
            format!("p{proxy} connects to host {host} of another installation")
        });
    }

    /// Looks at the bytes that a link writes to its socket.
    pub(super) fn audit_sending(&mut self, bytes: &[u8]) {
        let mut numbers = Vec::new();
        request::for_each(bytes, |request| match request.word(0) {
            b"RPUSH" => numbers.extend(number_in(request.word(2))),
            b"EVALSHA" => numbers.extend(number_in(request.word(4))),
            _ => {}
        });
        for number in numbers {
            let command = &mut self.audit.commands[number];
            let is_first = command.sent_at.replace(self.now).is_none();
            let (is_dropped, left_at, proxy, shard) =
                (command.client.is_dropped.get(), command.client.left_at.get(), command.proxy, command.shard);
            self.check(!is_dropped, Invariant::Memory, || {
                format!("#{number} is sent after its client was dropped")
            });
            // A command that waits for a commit, or behind a full socket until the verdict, is still executed.
            let patience =
                self.proxies[proxy].running_since.max(self.operator.busy_at) + ASK_TIME_MAX + 2 * GRACE;
            let was_down = self.shards[shard]
                .restarted_at
                .zip(left_at)
                .is_some_and(|(restart, left)| left + GRACE < restart);
            let is_late = is_first && was_down && self.now > patience;
            self.check(!is_late, Invariant::Once, || {
                format!("#{number} has waited for its server after its client had left")
            });
        }
    }

    pub(super) fn audit_effect(&mut self, host: usize, effect: Effect) {
        match effect {
            Effect::Set(text) if host != BACKUP_HOST => self.audit_record(host, &text),
            Effect::Pushed { key, value, before } => {
                let number = number_in(&value).expect("the number of a command");
                let before = before.and_then(|item| number_in(&item));
                self.check(before.is_none_or(|before| before <= number), Invariant::Once, || {
                    format!("#{number} takes effect after #{before:?}")
                });
                self.audit_execution(host, number);
                self.audit_ownership(host, number, &key);
                self.audit_predecessor(host, number, before);
                self.audit.unreplicated.push(number);
            }
            Effect::Published(value) => {
                number_in(&value).into_iter().for_each(|number| self.audit_execution(host, number))
            }
            Effect::LargeKeyRead(key) => self.audit_large_copy(key),
            Effect::Blocked { key, length, has_id } => self.note_blocked_read(&key, length, has_id),
            Effect::Deleted(key) => self.audit_hidden_key(host, &key),
            Effect::PushedWithoutWatch(key) => {
                let is_watched = WATCHED_KEYS.iter().any(|watched| watched.as_bytes() == key);
                self.check(!is_watched, Invariant::Watch, || {
                    format!("host {host} executes a transaction without its WATCH")
                });
            }
            Effect::BatchWritten => self.audit_clean_up(host),
            Effect::Set(_) | Effect::Killed(_) => {}
        }
    }

    fn audit_record(&mut self, host: usize, text: &[u8]) {
        self.log(|| {
            let offer = if text.ends_with(b"\"offer\":null}") { "" } else { " with an offer" };
            format!(
                "host {host} stores {}{offer}",
                String::from_utf8_lossy(text).lines().next().unwrap_or_default()
            )
        });
        let Some(record) = record::summary(text) else { return };
        let is_new =
            self.audit.serving.as_ref().is_none_or(|(it, _)| it.stamp.version < record.stamp.version);
        if is_new && !record.is_serving && std::mem::take(&mut self.loses_next_decision) {
            self.lose_decision(host / 2);
        }
        self.follow_move(host, &record, is_new);
        if is_new && record.is_serving {
            if record.stage.is_none() {
                self.note(format!("version {} is in force: {:?}", record.stamp.version, record.members));
            }
            for (shard, state) in self.shards.iter_mut().enumerate() {
                state.is_wrong_from.take_if(|_| !record.members.contains(&format!("r{shard}")));
            }
            self.audit.serving = Some((record, self.now));
            self.audit_commits();
        }
    }

    fn audit_execution(&mut self, host: usize, number: usize) {
        self.log(|| format!("host {host} executes #{number}"));
        let by = (host, self.hosts[host].server.process, self.shards[host / 2].primary == host);
        let command = &mut self.audit.commands[number];
        let (before, is_refused) = (command.executed_by.replace(by), command.result == Some(Result::Refused));
        // A refusal that a script invents just before its server becomes a replica cannot be told from a true one, so the
        // commands from there on are repeated. That is harmless only at a deposed primary, whose writes are dropped.
        let deposed = before.filter(|(former, _, was_primary)| *former != host && !was_primary);
        let link = deposed.map(|(former, process, _)| (command.proxy, former, process));
        self.audit.deceived_links.extend(link.filter(|_| command.kind == Kind::Lie));
        let is_once = before.is_none() || link.is_some_and(|link| self.audit.deceived_links.contains(&link));
        self.check(is_once, Invariant::Once, || format!("#{number} takes effect twice"));
        self.check(!is_refused, Invariant::Once, || format!("#{number} takes effect after its refusal"));
    }

    fn audit_ownership(&mut self, host: usize, number: usize, key: &[u8]) {
        let (shard, Command { proxy, result, .. }) = (&self.shards[host / 2], &self.audit.commands[number]);
        let Some((newest, since)) = self.audit.serving.as_ref().filter(|_| shard.primary == host) else {
            return;
        };
        let has_key = owner(key, newest.members.iter().map(|name| shard_of(name))) == host / 2;
        // A server that was skipped, or has lost the hold, cannot know of the commit.
        let is_unaware = self.operator.may_have_skipped(host / 2)
            || shard.lost_at.is_some_and(|at| at + HOLD_TIME > *since);
        let is_routed = has_key || self.moves.is_some() || is_unaware || !self.can_kill();
        // The bytes of a connection that was given up can arrive at any time.
        let is_noticed = |from: Duration| {
            self.now > from.max(self.proxies[*proxy].running_since + GRACE) && result.is_none()
        };
        let is_right = !shard.is_wrong_from.is_some_and(is_noticed);
        self.check(is_routed, Invariant::Ownership, || {
            format!("host {host} executes #{number}, whose key has another server")
        });
        self.check(is_right, Invariant::Ownership, || {
            format!("host {host} executes #{number}, and has other data")
        });
    }

    pub(super) fn audit_delivery(&mut self, number: usize, delivery: &Delivery) {
        let Command { kind, executed_by, proxy, .. } = self.audit.commands[number];
        let reply = match delivery {
            Delivery::Reply(reply) => Reply(reply).items().next().unwrap_or(Reply(reply)),
            Delivery::Failed(_) => Reply(b"-\r\n"),
        };
        let result = match (delivery, kind) {
            (Delivery::Failed(Failure::Unknown(_)), _) => Result::Unknown,
            (Delivery::Failed(_), _) if self.is_behind_believed_lie(number) => Result::Unknown,
            (_, Kind::Lie) if reply.is_refusal_of_replica() && executed_by.is_some() => Result::Acknowledged,
            _ if reply.is_error() => Result::Refused,
            (_, Kind::Read | Kind::ReadByScript) => Result::Found(reply.text().and_then(number_in)),
            _ => Result::Acknowledged,
        };
        self.audit.commands[number].result = Some(result);
        self.count(match result {
            Result::Acknowledged => "write acknowledged",
            Result::Found(_) => "read answered",
            Result::Refused => "command refused",
            Result::Unknown => "command unknown",
        });
        let is_true = executed_by.is_some() == (result == Result::Acknowledged) || result == Result::Unknown;
        self.check(is_true, Invariant::Once, || {
            format!("#{number} is {result:?}, and was executed by {executed_by:?}")
        });
        if let (Some((host, _, false)), Result::Acknowledged, false) =
            (executed_by, result, kind == Kind::Publish)
        {
            let from = self.shards[host / 2]
                .is_deposed_from
                .unwrap_or_default()
                .max(self.proxies[proxy].running_since + GRACE);
            // A proxy knows no primary from before it has begun to watch a server.
            let since = self.proxies[proxy].member_since.get(&(host / 2));
            let knows_both = since.is_some_and(|since| *since < self.shards[host / 2].promoted_at);
            self.check(self.now <= from || !knows_both, Invariant::History, || {
                format!("the former primary {host} acknowledges #{number}")
            });
        }
        let has_left = self.audit.commands[number].client.left_at.get().is_some();
        self.audit_success(has_left || !matches!(result, Result::Refused | Result::Unknown), || {
            format!("#{number} gets {delivery:?}")
        });
        self.audit_order(number, result);
        self.audit_service(number, result, reply);
    }

    /// Whether a former primary has executed a command, in or behind a script whose invented refusal no client has got.
    /// The server has told its role only as a replica, so the link takes all these commands for unsent.
    fn is_behind_believed_lie(&self, number: usize) -> bool {
        let Command { executed_by, proxy, sent_at, .. } = self.audit.commands[number];
        let is_demoted = executed_by.is_some_and(|(host, ..)| self.shards[host / 2].primary != host);
        let is_lie_before = |lie: &Command| {
            (lie.kind, lie.proxy, lie.executed_by) == (Kind::Lie, proxy, executed_by)
                && lie.sent_at <= sent_at
                && matches!(lie.result, None | Some(Result::Unknown))
        };
        is_demoted && self.audit.commands[..=number].iter().any(is_lie_before)
    }

    /// A transaction that gets nil is never executed.
    pub(super) fn audit_nil(&mut self, number: usize) {
        self.count("transaction got nil");
        self.audit.commands[number].result = Some(Result::Refused);
        self.check(self.audit.commands[number].executed_by.is_none(), Invariant::Once, || {
            format!("#{number} gets nil, and was executed")
        });
    }

    /// A read finds the client's earlier writes, and no later one.
    fn audit_order(&mut self, number: usize, result: Result) {
        let key = Rc::clone(&self.audit.commands[number].key);
        self.audit.of_key.entry(Rc::clone(&key)).or_default().push(number);
        let (commands, changed_at) =
            (&self.audit.commands, self.audit.serving.as_ref().map(|(_, since)| *since));
        let is_missed = |write: usize, read: usize| {
            let (Command { at, shard, .. }, shards) = (&commands[write], &self.shards);
            let deposed_until = shards[*shard]
                .is_deposed_from
                .map(|from| from.max(self.proxies[commands[write].proxy].running_since + GRACE));
            let may_be_lost = match self.moves {
                Some(_) => self.may_be_lost(write),
                None => {
                    [changed_at, shards[*shard].lost_at, deposed_until]
                        .into_iter()
                        .flatten()
                        .any(|loss| loss >= *at)
                        || self.proxies[commands[write].proxy].running_since + GRACE >= *at
                        || self.operator.busy_at + GRACE >= *at
                        // A proxy that reaches no other server uses one that a commit has skipped.
                        || (self.operator.may_have_skipped(*shard) && !self.members_in_force().contains(shard))
                }
            };
            let is_unseen = matches!(commands[read].result, Some(Result::Found(found)) if found < Some(write))
                && !(commands[read].result == Some(Result::Found(None)) && self.pressure.has_evicted(&key));
            write < read && commands[write].is_acknowledged_write() && is_unseen && !may_be_lost
        };
        let missed = self.audit.of_key[&key]
            .iter()
            .find(|other| is_missed(**other, number) || is_missed(number, **other))
            .copied();
        self.check(missed.is_none(), Invariant::History, || {
            format!("#{number} and #{missed:?}: a read misses an earlier write")
        });
        let is_early = matches!(result, Result::Found(Some(found)) if found > number);
        self.check(!is_early, Invariant::History, || format!("#{number} finds a later write: {result:?}"));
    }

    /// A command for a healthy server succeeds at once.
    fn audit_service(&mut self, number: usize, result: Result, reply: Reply<'_>) {
        let Command { at, proxy, shard, ref client, .. } = self.audit.commands[number];
        if client.left_at.get().is_some() {
            return;
        }
        if reply.0.starts_with(b"-NOSCRIPT") {
            // Each link learns of a flush by itself, and the other database has links of its own.
            let has_own_link = self.audit.commands[number].key.starts_with(OTHER_DATABASE);
            // A switch may have taken the command to another server.
            let server =
                self.proxies[proxy].route(self.audit.commands[number].key.as_bytes()).unwrap_or(shard);
            let mut is_news_at =
                |server| at <= *self.audit.knows_of_flush.entry((proxy, server)).or_insert(self.now);
            let is_news = has_own_link || is_news_at(shard) || is_news_at(server);
            let is_unavoidable = self.audit.flushed_at.is_some() && is_news;
            return self.check(is_unavoidable, Invariant::Recovery, || {
                format!("#{number} gets NOSCRIPT for a known script")
            });
        }
        // The operator notices a commit only in the next tick.
        let is_held = self.proxies[proxy].facts.as_ref().is_some_and(|facts| facts.held_since.is_some());
        let busy_at = if is_held { self.now } else { self.operator.busy_at };
        let undisturbed_since = self.proxies[proxy].running_since.max(busy_at);
        let (state, is_quick) = (&self.shards[shard], self.now < at + GRACE);
        let fenced_at = state.calm_since + if self.can_kill() { Duration::ZERO } else { BLIND_FENCES_TIME };
        let is_healthy = state.faults == 0 && at > fenced_at.max(undisturbed_since) + RECOVERY_TIME;
        let is_served = is_quick && !matches!(result, Result::Refused | Result::Unknown);
        self.check(!is_healthy || is_served, Invariant::Recovery, || {
            format!("#{number} for the healthy r{shard} is {result:?} after {at:?}")
        });
    }

    /// No command waits for a server that has long been away.
    fn audit_waiting(&mut self) {
        let is_late = |command: &Command| {
            let proxy = &self.proxies[command.proxy];
            let routed_since = proxy.member_since.get(&command.shard).copied().unwrap_or_default();
            let undisturbed_since = proxy.running_since.max(routed_since).max(self.operator.busy_at);
            let away_since = self.shards[command.shard].away_since.map(|since| since.max(undisturbed_since));
            let hold_end = away_since.map(|since| since + ASK_TIME_MAX + HOLD_TIME + GRACE);
            // Until then, an open connection takes the command, which then waits for its reply.
            let sent_at = command.sent_at.unwrap_or(command.at);
            let is_awaited =
                hold_end.is_some_and(|end| sent_at < end) && self.now < sent_at + REPLY_TIME_MAX + GRACE;
            command.result.is_none()
                && !matches!(command.kind, Kind::Delete | Kind::Watched | Kind::Transfer)
                && !is_awaited
                && command.kind != Kind::Wait
                && self.proxies[command.proxy].is_running()
                && command.client.left_at.get().is_none()
                && hold_end.is_some_and(|end| self.now > end + GRACE)
        };
        let is_any_away = self.shards.iter().any(|shard| shard.away_since.is_some());
        let late = is_any_away.then(|| self.audit.commands.iter().position(is_late)).flatten();
        self.check(late.is_none(), Invariant::Recovery, || {
            format!("#{late:?} waits for a server that has long been away")
        });
    }

    pub(super) fn audit_confirmation(&mut self, wait: usize) {
        self.count("wait confirmed");
        let (commands, client) = (&self.audit.commands, self.audit.commands[wait].client.id);
        let is_missing = |command: &Command| {
            command.client.id == client && command.is_acknowledged_write() && !command.is_replicated
        };
        let missing = commands[..wait].iter().position(is_missing);
        self.check(missing.is_none(), Invariant::Wait, || {
            format!("#{wait} confirms #{missing:?}, which no replica has had")
        });
    }

    /// Each proxy that has been running and has the server as a member must name its fault.
    pub(super) fn audit_finding(&mut self, shard: usize, code: Code, since: Duration) {
        let subject = Subject::Backend(format!("r{shard}"));
        for proxy in 0..TEST_PROXY {
            let state = &self.proxies[proxy];
            let is_member = state
                .facts
                .iter()
                .flat_map(|facts| &facts.members)
                .any(|it| shard_of(it.id.as_str()) == shard);
            let must_know =
                is_member && state.is_running() && state.running_since.max(self.operator.busy_at) < since;
            let is_named =
                state.findings.iter().any(|finding| (finding.code, &finding.subject) == (code, &subject));
            self.check(!must_know || is_named, Invariant::Recovery, || {
                format!("p{proxy} has no finding {code:?} about r{shard}")
            });
        }
    }

    /// No finding blames a healthy server. After the faults, the run ends when all has been well for a while.
    pub(super) fn audit_rest(&mut self) {
        self.audit_waiting();
        self.audit_prompt_misses();
        let is_calm = |shard: usize| {
            self.shards[shard].faults == 0 && self.now > self.shards[shard].calm_since + RECOVERY_TIME
        };
        let findings = || {
            self.proxies[..TEST_PROXY]
                .iter()
                .filter(|it| it.is_running() && self.now > it.running_since + RECOVERY_TIME)
        };
        let mut problems =
            findings().flat_map(|proxy| &proxy.findings).filter(|finding| !finding.is_warning());
        let is_false =
            |subject: &Subject| matches!(subject, Subject::Backend(name) if is_calm(shard_of(name)));
        let false_finding = problems.find(|it| is_false(&it.subject)).map(|it| it.fault.clone());
        let is_clean = |proxy: &super::proxy::Proxy| {
            proxy.facts.as_ref().is_some_and(|facts| facts.held_since.is_none())
                && proxy
                    .findings
                    .iter()
                    .all(|finding| matches!(finding.code, Code::CommitUnfenced | Code::Evicts))
        };
        let is_well = self.now > FAULTS_END
            && self.shards.iter().all(|shard| shard.faults == 0)
            && self.proxies[..TEST_PROXY].iter().all(is_clean);
        self.check(false_finding.is_none(), Invariant::Recovery, || {
            format!("a healthy server is blamed: {false_finding:?}")
        });
        self.audit.well_since = is_well.then(|| self.audit.well_since.unwrap_or(self.now));
        self.audit.is_complete =
            self.audit.well_since.is_some_and(|since| self.now > since + RECOVERY_TIME + GRACE);
        if !is_well && self.now > FAULTS_END + CONVERGENCE_MAX + self.pressure.further_time() {
            let left: Vec<String> =
                self.proxies.iter().flat_map(|proxy| &proxy.findings).map(|it| it.fault.clone()).collect();
            self.check(false, Invariant::Recovery, || format!("the pool has not recovered: {left:?}"));
        }
    }
}
