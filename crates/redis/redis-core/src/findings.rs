//! What `ringway status` says about a pool.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_reason::failure::Failure;
use ringway_reason::finding::{Code, Finding, Severity, Subject};
use ringway_resp::{merge, modules};
use xxhash_rust::xxh3::xxh3_64;

use crate::keeper::{Keeper, Standing, Watchers, is_undecided};
use crate::layout::Layout;
use crate::link::WhenDown;
use crate::mover::{Move, Stage};
use crate::record::{Edition, LIBRARY};
use crate::script_uses::ScriptUses;
use crate::settings::Settings;
use crate::watcher::{Report, TroubleKind, Watcher};

/// A warning about a past event lasts this long.
pub(crate) const NOTICE_TIME: Duration = Duration::from_secs(600);
/// A commit usually holds commands for less than this.
pub(crate) const HOLD_TIME_USUAL: Duration = Duration::from_secs(4);
const DELETE_RECORD: &str = "`DEL ringway:record` and `FUNCTION DELETE ringway`";

/// What clients have done that an operator should know.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// During `CLIENT PAUSE`: whether reads wait, too.
    pub pause: Option<bool>,
    /// The number of commands that have worked only because the pool has one server, and the name of the first.
    pub single_server_commands: Option<(u64, String)>,
    /// The SHA-1 or the name of the first script or function that may use data without naming a key.
    pub keyless_script: Option<String>,
    /// The scripts that may build keys.
    pub scripts: Arc<ScriptUses>,
    /// A server that has lately refused the newest password, and has got a former one.
    pub refusing_server: Option<String>,
    /// A server that has lately served a client with a cache, and tracks no keys.
    pub untracked_server: Option<String>,
    /// A server, and a replica of it that has lately failed a read within its lease.
    pub failing_replica: Option<(String, SocketAddr)>,
}

/// The digest under which an operator accepts a layout.
pub(crate) fn layout_digest(pool: &str, in_force: Option<&Edition>, wanted: &Layout) -> String {
    digest(pool, &format!("{:?} {wanted:?}", in_force.map(|edition| &edition.record)))
}

/// The digest under which an operator deletes the hidden keys.
pub(crate) fn sweep_digest(pool: &str, in_force: &Edition) -> String {
    digest(pool, &format!("sweep {:?}", in_force.record))
}

/// The digest under which an operator turns a move around.
pub(crate) fn turn_digest(pool: &str, edition: &Edition, state: &Move) -> String {
    digest(
        pool,
        &format!(
            "{} {:?} {:?} {}",
            edition.record.pool, edition.record.layout, state.former, state.is_reversed
        ),
    )
}

/// The digest under which an operator gives a move other options.
pub(crate) fn options_digest(pool: &str, edition: &Edition, state: &Move) -> String {
    digest(pool, &format!("options {}", turn_digest(pool, edition, state)))
}

/// The digest under which an operator accepts a server that has lost its record.
pub(crate) fn server_digest(pool: &str, edition: &Edition, watcher: &Watcher) -> String {
    digest(pool, &format!("{} {} {}", edition.record.pool, watcher.name(), watcher.endpoint.address))
}

/// Whether a server has another address than in the record. Its keys may still be at that address.
pub(crate) fn has_other_address(edition: &Edition, watcher: &Watcher) -> bool {
    !edition
        .record
        .members()
        .iter()
        .any(|it| it.id == watcher.listed.id && it.address == watcher.endpoint.address)
}

/// The digest under which an operator makes another address the primary of a server.
pub(crate) fn primary_digest(pool: &str, watcher: &Watcher, address: SocketAddr) -> String {
    digest(pool, &format!("{} from {} to {address}", watcher.name(), watcher.endpoint.address))
}

/// The digest under which an operator lets a commit come into force without a former member.
pub(crate) fn skip_digest(pool: &str, accepted: &Edition, source: &str) -> String {
    digest(pool, &format!("{} without {source}", accepted.stamp()))
}

fn digest(pool: &str, text: &str) -> String {
    format!("{pool}-{:012x}", xxh3_64(text.as_bytes()) >> 16)
}

pub(crate) fn of_mixed_pools(keeper: &Keeper) -> Finding {
    let step = match keeper.newest() {
        Some(_) => "restart this proxy when all pods are ready, so that it uses the pool of most of them",
        None => "correct the list",
    };
    let remedy = format!("{step}; a server forgets its pool by {DELETE_RECORD}");
    Finding::problem(Code::MixedPools, Subject::Pool, "the listed servers belong to different pools", remedy)
}

/// The finding about a layout that is configured and not in force. `move_offer` gives the advice to move the keys by a
/// digest, or the reason why they cannot move.
pub(crate) fn of_layout(
    pool: &str,
    in_force: &Edition,
    wanted: &Layout,
    (usage, move_offer): (&Usage, impl FnOnce(&str) -> Result<String, String>),
) -> Option<Finding> {
    let recorded = &in_force.record.layout;
    if recorded == wanted {
        return None;
    }
    let digest = layout_digest(pool, Some(in_force), wanted);
    let mut changes = recorded.changes(wanted);
    if let Some((count, first)) = usage
        .single_server_commands
        .as_ref()
        .filter(|_| recorded.servers.len() == 1 && wanted.servers.len() > 1)
    {
        // The power of ten keeps the sentence, and so the log, quiet.
        let count = 10_u64.pow(count.checked_ilog10().unwrap_or(0));
        changes.push(format!(
            "a second server would make commands fail that work now, or scripts miss their keys: at least {count} so \
             far, such as `{first}`"
        ));
    }
    let fault = format!("the stored layout stays active until a commit: {}", changes.join("; "));
    let commit = move_offer(&digest).unwrap_or_else(|obstacle| {
        format!(
            "remove what prevents a move: {obstacle}; only if stored keys may be lost, run `ringway commit {digest} \
             --abandon-keys`; a pool with `redis.cache: true` needs no commit, and moves no keys"
        )
    });
    // A proxy cannot tell a new list from one that has missed a commit.
    let remedy =
        format!("if this proxy's list is outdated or wrong, update its file and reload; otherwise {commit}");
    Some(Finding::warning(Code::ChangePending, Subject::Pool, fault, remedy).with_digest(digest))
}

/// The findings about commits that have not ended.
pub(crate) fn of_commits(pool: &str, now: Duration, keeper: &Keeper, watchers: &Watchers) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some((accepted, _)) = keeper.accepted.as_ref().filter(|(_, since)| now >= *since + HOLD_TIME_USUAL)
    {
        let is_at_work = |name: &&str| {
            let mut all = watchers.values().zip(keeper.servers.values());
            all.any(|(watcher, state)| {
                watcher.name() == *name && watcher.report.is_ok() && state.problem.is_none()
            })
        };
        for source in keeper.unfenced_sources(watchers).into_iter().filter(|name| !is_at_work(name)) {
            let digest = skip_digest(pool, accepted, source);
            let fault = format!(
                "a commit is accepted, and all commands wait until {source} has ended its connections"
            );
            let remedy = format!(
                "repair {source}; or, if no proxy can reach it, run `ringway commit {digest}` to go on without it"
            );
            findings.push(
                Finding::problem(Code::CommitIncomplete, backend(source), fault, remedy).with_digest(digest),
            );
        }
    }
    let mut stale = keeper.open_offers(watchers).filter(|(_, offer)| keeper.is_stale(now, offer));
    let is_usable =
        |name: &str| watchers.values().any(|watcher| watcher.name() == name && watcher.report.is_ok());
    if let Some((_, offer)) = stale.find(|(_, offer)| !is_usable(offer.record.decider())) {
        let decider = offer.record.decider();
        let fault = format!("a commit was begun, and only {decider} knows whether it was accepted");
        let remedy = format!("make {decider} reachable, or replace that commit by another one");
        findings.push(Finding::warning(Code::CommitUndecided, backend(decider), fault, remedy));
    }
    let mut live = keeper.open_offers(watchers).filter(|(_, offer)| !keeper.is_stale(now, offer));
    if let Some(newest) = keeper.newest().filter(|_| live.any(|(_, offer)| !is_undecided(watchers, offer))) {
        let forgetful = watchers.values().filter(|it| keeper.standing(it, newest) == Standing::Forgetful);
        findings.extend(forgetful.map(Watcher::name).map(|name| {
            let fault = format!("{name} has lost its record during a commit, and takes no new connection");
            let remedy = "the proxy writes the record back when the commit has ended, within 10 s";
            Finding::problem(Code::CommitUndecided, backend(name), fault, remedy)
        }));
    }
    findings
}

/// The warnings about what clients do. `script_age`: how long the script without keys has been known.
pub(crate) fn of_usage(usage: &Usage, script_age: Duration) -> impl Iterator<Item = Finding> {
    let pause = usage.pause.map(|has_reads| {
        let commands = if has_reads { "all commands" } else { "writes" };
        let fault = format!("{commands} wait, because a client has sent `CLIENT PAUSE`");
        Finding::warning(
            Code::Paused,
            Subject::Pool,
            fault,
            "`CLIENT UNPAUSE` at this proxy ends the pause before its time",
        )
    });
    let script = usage.keyless_script.as_ref().filter(|_| script_age < NOTICE_TIME).map(|digest| {
        let fault = format!(
            "the script or function `{}` names no key, so it sees the data of only one server",
            digest.escape_debug()
        );
        let remedy = "let it declare its keys";
        Finding::warning(Code::UndeclaredKeys, Subject::Pool, fault, remedy)
    });
    let untracked = usage.untracked_server.as_ref().map(|name| {
        let fault = format!("{name} cannot track keys, so each of its replies empties the clients' caches");
        let remedy = "allow `CLIENT TRACKING` to the proxy's user, and run Redis 7.0.5 or later";
        Finding::warning(Code::CachesUnused, Subject::Backend(name.clone()), fault, remedy)
    });
    let replica = usage.failing_replica.as_ref().map(|(name, address)| {
        let fault =
            format!("the replica {address} of {name} has failed reads, which its primary has repeated");
        let remedy = "look at `ACL LOG`, `maxclients` and `SLOWLOG GET` of the replica, and at the network";
        Finding::warning(Code::ReplicaFails, Subject::Backend(name.clone()), fault, remedy)
    });
    let password = usage.refusing_server.as_ref().map(|name| {
        let fault = format!("{name} refuses the proxy's new password and takes a former one, so a restart would fail");
        let remedy = "give the proxy's user the new password at the server or sentinel, or correct the password's file";
        Finding::warning(Code::PasswordRefused, Subject::Backend(name.clone()), fault, remedy)
    });
    pause.into_iter().chain(script).chain(untracked).chain(replica).chain(password)
}

/// The warnings about settings and functions that not all members have.
pub(crate) fn of_differences<'w>(members: impl Iterator<Item = &'w Watcher> + Clone) -> Vec<Finding> {
    let reports = members.filter_map(|watcher| Some((watcher.name(), watcher.report.as_ref().ok()?)));
    let events = |report: &Report| report.notifications.as_deref().map(merge::notification_flags);
    let all_events: BTreeSet<char> =
        reports.clone().filter_map(|(_, report)| events(report)).flatten().collect();
    let libraries = reports.clone().flat_map(|(_, report)| report.libraries.iter().flatten());
    let all_libraries: BTreeSet<&String> = libraries.filter(|name| *name != LIBRARY).collect();
    let mut findings = Vec::new();
    for (name, report) in reports {
        let mut warn = |fault, remedy| {
            findings.push(Finding::warning(Code::BackendsDiffer, backend(name), fault, remedy))
        };
        if let Some(own) = events(report).filter(|own| *own != all_events) {
            let missing: String = all_events.difference(&own).collect();
            warn(
                format!(
                    "{name} lacks `{missing}` in `notify-keyspace-events`, so subscribers miss events of its keys"
                ),
                "set it in the file of each server, and send `CONFIG SET` through the proxy",
            );
        }
        if let Some(missing) =
            report.libraries.as_ref().and_then(|own| all_libraries.iter().find(|it| !own.contains(**it)))
        {
            warn(
                format!(
                    "{name} lacks the function library `{}`, which other servers have",
                    missing.escape_debug()
                ),
                "send `FUNCTION LOAD REPLACE` or `FUNCTION DELETE` through the proxy",
            );
        }
    }
    findings
}

/// The warning about a module whose commands may use keys that they do not declare.
pub(crate) fn of_modules(modules: &[(String, i64)]) -> Option<Finding> {
    let (name, _) = modules.iter().find(|(name, _)| !modules::is_known(name))?;
    let fault = format!(
        "the module `{}` is unknown, so its commands go to the server of the keys that they declare",
        name.escape_debug()
    );
    let remedy =
        "if they use other keys, keep these in one group of `redis.together`, or in a whole database";
    Some(Finding::warning(Code::UnknownExtension, Subject::Pool, fault, remedy))
}

/// The findings about a server.
pub(crate) fn of_server(
    settings: &Settings,
    now: Duration,
    keeper: &Keeper,
    watcher: &Watcher,
) -> Vec<Finding> {
    let pool = &settings.pool;
    let (name, address) = (watcher.name(), watcher.endpoint.address);
    let mut findings: Vec<Finding> = of_identity(settings, keeper, watcher).into_iter().collect();
    if let Ok(report) = &watcher.report {
        findings.extend(of_health(now, watcher, report));
    }
    if keeper.newest().is_some_and(|newest| !newest.record.has_member(name)) {
        findings.iter_mut().for_each(|finding| finding.severity = Severity::Warning);
    }
    findings.extend(
        watcher.primary.unused_primaries().iter().map(|other| of_unused_primary(pool, watcher, *other)),
    );
    let mut warn = |code, fault: String, remedy: &str| {
        findings.push(Finding::warning(code, backend(name), fault, remedy))
    };
    if keeper.newest().is_some() && watcher.report.as_ref().is_ok_and(|report| report.health.evicts) {
        let remedy = "set its `maxmemory-policy` to `noeviction`; or declare the pool a cache by `redis.cache: true`, whose \
             keys cannot move when the list changes";
        warn(Code::Evicts, format!("{name} deletes any keys when its memory is full"), remedy);
    }
    if watcher.report.as_ref().is_ok_and(|report| report.is_writable_as_replica) {
        let fault = format!("{name} would go on taking writes after a failover, and lose them");
        warn(Code::WritableReplica, fault, "set `replica-read-only yes` at all its addresses");
    }
    let has_keys = |report: &Report| {
        report.keys.values().sum::<u64>()
            > u64::from(report.record.key.as_ref().is_some_and(|text| !text.is_empty()))
    };
    // A server with another name or pool has a finding of its own, and its keys are in use.
    let is_new = |newest: &Edition| {
        !newest.record.has_member(name)
            && !matches!(keeper.standing(watcher, newest), Standing::Named(_) | Standing::OfAnotherPool)
    };
    if keeper.newest().is_some_and(is_new) && watcher.report.as_ref().is_ok_and(has_keys) {
        warn(
            Code::MisplacedKeys,
            format!(
                "{name} is new and has keys already, which clients would read after a commit, and which a move would delete"
            ),
            "check its address; empty it by `FLUSHALL` at the server, unless you have copied these keys there",
        );
    }
    if let Some(problem) = watcher.primary.sentinel_problem().filter(|_| watcher.has_primary) {
        warn(
            Code::PrimaryUnconfirmed,
            format!("the sentinels do not confirm {address} as the primary of {name}: {problem}"),
            "check these sentinels; this primary stays in use until a failover, or until all sentinels name another",
        );
    }
    let missing_right = keeper.servers.get(&watcher.listed.id).and_then(|state| state.missing_right);
    if let Some((command, _)) = missing_right.filter(|(_, at)| now < *at + NOTICE_TIME) {
        warn(
            Code::CommitUnfenced,
            format!(
                "{name} refuses `{command}`, so a commit could only wait for the other proxies to follow it"
            ),
            "restart proxies that were suspended then; allow the command for later commits",
        );
    }
    findings
}

/// Why a server's record or role keeps it from getting commands, as a sentence without the server's name.
pub(crate) fn describe_standing(standing: Standing<'_>) -> Option<String> {
    match standing {
        Standing::Empty => Some("it has lost its data, or is another server".to_owned()),
        Standing::RolledBack => Some("it has lost keys that a move has given it".to_owned()),
        Standing::OfAnotherPool => Some("it is another server, of another pool".to_owned()),
        Standing::Named(name) => Some(format!("it is another server, with the keys of {name}")),
        _ => None,
    }
}

fn of_identity(settings: &Settings, keeper: &Keeper, watcher: &Watcher) -> Option<Finding> {
    let pool = &settings.pool;
    let (name, address) = (watcher.name(), watcher.endpoint.address);
    let problem = |code, fault: String, remedy: String| Finding::problem(code, backend(name), fault, remedy);
    if let Err(trouble) = &watcher.report {
        let failure = trouble.failure;
        let remedy = match trouble.kind {
            _ if watcher.is_unconfirmed() => {
                "list it if it belongs to this pool; otherwise commit the list with `--abandon-keys`, which leaves it out"
                    .to_owned()
            }
            _ if watcher.listed.unusable_address().is_some() => {
                format!("its keys get errors until the pod is ready; see `kubectl describe pod {name}`")
            }
            TroubleKind::Unreadable => {
                format!("upgrade this proxy; or delete a damaged record by {DELETE_RECORD}")
            }
            TroubleKind::Replica => {
                "list the address of its primary, or make it the primary by `REPLICAOF NO ONE`".to_owned()
            }
            _ => match failure {
                Some(Failure::Refused) => {
                    "start it with its data, let a replica take over, or correct its address".to_owned()
                }
                Some(Failure::Silent) => "see whether it hangs, runs a slow command or is cut off".to_owned(),
                Some(failure) => failure.step(false),
                None => "see its log, and check its address; its keys get errors meanwhile".to_owned(),
            },
        };
        let remedy = match (settings.is_cache, settings.when_down) {
            (false, _) => remedy,
            (true, WhenDown::Wait) => {
                format!("{remedy}; with `redis.when_down: miss`, reads of its keys would be misses")
            }
            (true, WhenDown::Miss) => {
                format!("{remedy}; by `redis.when_down`, reads of its keys are misses, and writes fail")
            }
        };
        let fault = format!("{name} cannot be used: {}", trouble.problem);
        return watcher
            .reported_in
            .map(|_| problem(Code::BackendUnusable, fault, remedy).with_failure(failure));
    }
    let newest = keeper.newest()?;
    Some(match keeper.standing(watcher, newest) {
        Standing::OfAnotherPool => problem(
            Code::WrongBackend,
            format!("{name} at {address} belongs to another pool"),
            format!(
                "correct its address, or restart this proxy if the pool was founded anew; a server forgets its pool by \
                 {DELETE_RECORD}"
            ),
        ),
        Standing::Named(other) => problem(
            Code::WrongBackend,
            format!("{name} at {address} has the keys of {other}"),
            format!("list this address under the name {other}"),
        ),
        standing if standing.has_lost_data() && newest.record.has_member(name) => {
            let digest = server_digest(pool, newest, watcher);
            let is_cleaning = |state: &&Move| state.stage == Stage::Cleaning && state.is_missing_at(name, 0);
            let source = newest.record.moving.as_deref().filter(is_cleaning).map(Move::source);
            let loss = match standing {
                Standing::RolledBack => "has lost keys that the move has given it",
                _ => "has lost its data or is another server",
            };
            let (stop, copies) = source.map_or_else(Default::default, |source| {
                (
                    format!(", and {source} has stopped deleting its copies"),
                    format!(", and with the copies that are left at {source}"),
                )
            });
            let flag = if has_other_address(newest, watcher) { " --abandon-keys" } else { "" };
            let remedy = format!(
                "restore its data or correct its address; or run `ringway commit {digest}{flag}` to go on with the keys \
                 that it has{copies}"
            );
            let fault = format!("{name} at {address} {loss}, so it gets no commands{stop}");
            problem(Code::DataLost, fault, remedy).with_digest(digest)
        }
        standing if standing.needs_repair() => problem(
            Code::RecordNotWritten,
            format!(
                "{name} cannot take the record: {}",
                keeper.servers.get(&watcher.listed.id)?.problem.as_ref()?
            ),
            "let it take writes of the proxy's user to `ringway:*`; the proxy tries again twice a second"
                .to_owned(),
        ),
        _ => return None,
    })
}

fn of_health(now: Duration, watcher: &Watcher, Report { health, .. }: &Report) -> Vec<Finding> {
    let (name, address) = (watcher.name(), watcher.endpoint.address);
    let [has_refused_memory, has_refused_replicas] = watcher.recent_refusals(now);
    let mut findings = Vec::new();
    let mut add = |code, fault: String, remedy: &str| {
        findings.push(Finding::problem(code, backend(name), fault, remedy))
    };
    if health.is_cluster_down {
        let fault = format!("{name} at {address} says that the cluster is down, so its keys get CLUSTERDOWN");
        add(
            Code::ClusterFault,
            fault,
            &format!("`redis-cli --cluster check {address}` shows what it misses"),
        );
    }
    if health.is_full || has_refused_memory {
        add(
            Code::BackendFull,
            format!("{name} is full, and refuses writes"),
            "raise its `maxmemory`, or delete keys",
        );
    }
    if has_refused_replicas {
        let fault = format!("{name} refuses writes, because too few replicas follow it");
        add(Code::WritesRefused, fault, "repair its replicas, or lower its `min-replicas-to-write`");
    }
    if health.is_failing_over {
        let fault = format!("{name} holds all writes for a `FAILOVER`, until its replica has caught up");
        add(
            Code::Paused,
            fault,
            &format!("if this lasts, repair the replica, or send `FAILOVER ABORT` to {address}"),
        );
    }
    if health.refuses_clients {
        let fault =
            format!("{name} takes no further connection, so new subscriptions and blocking commands fail");
        add(Code::ConnectionsRefused, fault, "raise its `maxclients`");
    }
    let remedy = "its log names the cause, which is often a full disk; then send `BGSAVE`";
    if health.has_stopped_writes {
        add(Code::SaveFailed, format!("{name} cannot save its data, and refuses writes"), remedy);
    } else if health.cannot_save {
        findings.push(Finding::warning(
            Code::SaveFailed,
            backend(name),
            format!("{name} could not save its data"),
            remedy,
        ));
    }
    findings
}

/// The warning about an address that calls itself a primary and gets no commands.
fn of_unused_primary(pool: &str, watcher: &Watcher, other: SocketAddr) -> Finding {
    let (name, digest) = (watcher.name(), primary_digest(pool, watcher, other));
    let fault = match watcher.has_primary {
        true => format!(
            "{name} has two primaries: {} is in use, and {other} may lack its writes",
            watcher.endpoint.address
        ),
        false => format!("{name} has the primary {other}, which may lack acknowledged writes"),
    };
    let remedy = format!(
        "make the outdated one a replica with `REPLICAOF`; or run `ringway commit {digest}` at each proxy to use {other} \
         and lose the writes that it lacks"
    );
    Finding::warning(Code::TwoPrimaries, backend(name), fault, remedy).with_digest(digest)
}

pub(crate) fn backend(name: &str) -> Subject {
    Subject::Backend(name.to_owned())
}
