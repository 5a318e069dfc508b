//! Carries keys from the source to the target, on one connection to each. It changes no record.
//!
//! The source reports each changed key on its connection. A report arrives before the reply to a command that is sent after
//! the change is known to be done. So the copier has all reports only while that connection lasts: any failure ends it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use ringway_resp::merge::keyspace_line;
use ringway_resp::reply::{Reply, info_field};
use ringway_resp::{Version, write};

use super::functions::Libraries;
use super::key_set::KeySet;
use super::large_keys::{KeyId, LARGE_KEY_BYTES, LargeKeys};
use super::pace::Pace;
use super::plan::{Pair, Plan};
use super::scripts::{READ_SCRIPT, WRITE_SCRIPT};
use super::state::Move;
use super::target::{ClockLead, Target};
use crate::durability::MARKER;
use crate::login::hello;
use crate::probe::{Io, Probe, refusal};
use crate::record::{KEY, LIBRARY};
use crate::settings::Settings;
use crate::watcher::Watcher;

/// The most keys of one command. A server is busy with them for about a millisecond.
pub(super) const BATCH_KEYS_MAX: usize = 500;
/// A batch ends with the key that brings it to this size.
const BATCH_BYTES: usize = 1 << 20;
/// Memory for the names of changed keys and of streams. From half of it on, changed keys are copied ahead of the scan.
const NAME_BYTES_MAX: usize = 64 << 20;
/// Largest number of keys that a clean-up spares.
const REWRITTEN_KEYS_MAX: usize = 500_000;
/// How long a server waits for its replicas, unless they must restore large keys.
const REPLICA_WAIT: Duration = Duration::from_secs(1);

/// One of the two servers. As a number, its position in a pair of values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Target,
}

/// What the copier needs to know in each tick.
pub(super) struct Context<'a> {
    pub(super) plan: &'a Plan,
    pub(super) state: &'a Move,
    pub(super) pair: Pair,
    /// The target has not got the clients' commands, so its functions may be outdated, or deleted ones.
    pub(super) is_target_new: bool,
    pub(super) settings: &'a Settings,
    pub(super) servers: [&'a Watcher; 2],
}

#[derive(Default)]
pub(super) struct Copier {
    token: u64,
    /// `master_replid` of each server.
    histories: [String; 2],
    probes: [Probe; 2],
    /// The first operation is under way if a probe is open.
    operations: VecDeque<Operation>,
    /// The partitions whose keys are copied or deleted.
    partitions: BTreeSet<u32>,
    /// The databases of each server that have had keys since the copier has connected.
    databases: [BTreeSet<u8>; 2],
    /// The number of replicas that must confirm the writes at each server.
    replicas: [i64; 2],
    /// What the source has besides keys, and the target may lack.
    functions: Option<Libraries>,
    indexes: BTreeSet<Vec<u8>>,
    /// The keys that the source has reported since they were read.
    changed: KeySet,
    /// A server does not report that a consumer group has read or acknowledged entries. So streams always count as changed.
    streams: KeySet,
    pub(super) large: LargeKeys,
    /// The partitions that the target owns, if the move keeps hidden keys.
    switched: BTreeSet<u32>,
    /// Their keys that the source has reported since the switch. A script may have written a value that no copy has.
    rewritten: BTreeSet<Vec<u8>>,
    /// The keys of the last clean-up, whose reports are due.
    cleaned: Vec<Vec<u8>>,
    /// The source evicts by frequency, and so knows no idle times.
    has_frequencies: bool,
    /// The source's record must stay as it is.
    guards_record: bool,
    source_clock: ClockLead,
    target: Target,
    paces: [Pace; 2],
    /// When the last command was sent, how long the servers have worked since the last pause, and when that pause ends.
    sent_at: Duration,
    work: Duration,
    resumes_at: Duration,
    pub(super) counts: Counts,
    /// The first result of [`Self::search_target`], with its database.
    pub(super) hidden_key: Option<(u8, Vec<u8>)>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) copied_keys: u64,
    pub(super) copied_bytes: u64,
    pub(super) scanned_keys: u64,
}

/// What is done with the keys that a scan finds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Copy,
    Compare,
    /// The keys are at the target, and the first one ends the scan.
    Search,
    Delete(Side),
}

enum Operation {
    Greet(Side),
    /// Gives the target the notification setting of the source.
    Equip,
    /// Checks the token in the target's record, and watches that record. A script cannot load functions.
    WatchRecord,
    /// Gives the target the functions of the source, unless its record has changed since [`Self::WatchRecord`].
    LoadFunctions,
    /// Fails if a client has changed the functions, because [`Self::LoadFunctions`] may have undone that at the target.
    CompareFunctions,
    /// Turns the source's reports on.
    Track,
    /// Keeps the source from counting a copy as a use of its key. Servers before Redis 7.2 refuse that.
    NoTouch,
    /// Takes the source's reports. A later report of its record is a failure.
    GuardRecord,
    /// Scans each database of a server, for [`Self::Scan`].
    ScanAll(Purpose),
    /// Finds the keys of one page.
    Scan {
        purpose: Purpose,
        database: u8,
        cursor: Vec<u8>,
    },
    /// Takes the source's reports, and then copies the changed keys of a range.
    CatchUp(Range<u32>, Sizes),
    Read(u8, Vec<Vec<u8>>, Sizes),
    /// Fails if the target has one of these keys.
    Compare(u8, Vec<Vec<u8>>),
    /// Takes the source's reports, and then deletes those of these keys that it has not reported.
    CleanUp(u8, Vec<Vec<u8>>),
    Write(Side, Vec<u8>),
    /// Waits until the replicas have all writes so far.
    Confirm(Side),
}

/// Which keys are copied. The others count as changed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sizes {
    Small,
    /// Also the known large keys that are quiet.
    SmallAndQuiet,
    All,
}

impl Copier {
    pub(super) fn new(token: u64, histories: [String; 2]) -> Self {
        Self { token, histories, ..Self::default() }
    }

    /// Connects to both servers.
    pub(super) fn greet(&mut self) {
        self.operations.extend([Operation::Greet(Side::Source), Operation::Greet(Side::Target)]);
    }

    /// Fails if a key of these partitions is at both servers.
    pub(super) fn compare(&mut self, partitions: Vec<u32>) {
        self.partitions = partitions.into_iter().collect();
        self.operations.push_back(Operation::ScanAll(Purpose::Compare));
    }

    /// Looks for a key of these partitions at the target, which [`Self::copy`] would delete.
    pub(super) fn search_target(&mut self, partitions: Vec<u32>) {
        self.partitions = partitions.into_iter().collect();
        self.operations.push_back(Operation::ScanAll(Purpose::Search));
    }

    /// Copies the pair's keys of these partitions. With `empties_target`, the target first deletes its old values.
    pub(super) fn copy(&mut self, partitions: Vec<u32>, empties_target: bool) {
        self.partitions = partitions.into_iter().collect();
        self.operations.push_back(Operation::Equip);
        self.operations.extend(self.functions.is_some().then_some(Operation::WatchRecord));
        if empties_target {
            self.operations.push_back(Operation::ScanAll(Purpose::Delete(Side::Target)));
        }
        self.operations.extend([Operation::NoTouch, Operation::Track]);
        self.operations.push_back(Operation::ScanAll(Purpose::Copy));
        self.operations.extend(self.functions.is_some().then_some(Operation::CompareFunctions));
    }

    /// Copies the keys of a range that have changed up to now.
    pub(super) fn catch_up(&mut self, range: Range<u32>, sizes: Sizes) {
        self.operations.push_back(Operation::CatchUp(range, sizes));
    }

    /// Takes the reports that the source has made so far.
    pub(super) fn take_reports(&mut self) {
        self.catch_up(0..0, Sizes::Small);
    }

    /// The number of keys that the next round of a range would copy, and the middle one of them.
    pub(super) fn backlog(&self, range: &Range<u32>) -> (u64, Option<&KeyId>) {
        let keys: BTreeSet<&KeyId> = self.changed.within(range).chain(self.streams.within(range)).collect();
        (keys.len() as u64, keys.iter().nth(keys.len() / 2).copied())
    }

    /// The large keys of a range whose present value the target lacks, each with the time of its copy.
    pub(super) fn large_keys_left(
        &self,
        range: &Range<u32>,
    ) -> impl Iterator<Item = (&KeyId, Duration)> + use<'_> {
        self.large.within(range).filter(|(key, _)| self.changed.contains(key) || self.streams.contains(key))
    }

    /// Fails if the source's record changes before [`Self::forget`]. An inspection can miss that a hold was evicted, and
    /// was written back later.
    pub(super) fn guard_record(&mut self) {
        self.operations.push_back(Operation::GuardRecord);
    }

    /// Waits until the replicas of a server have its writes. Also notices a flush there.
    pub(super) fn confirm(&mut self, side: Side) {
        self.operations.push_back(Operation::Confirm(side));
    }

    /// Copies no further key of a range, because the target owns it.
    pub(super) fn forget(&mut self, range: &Range<u32>, state: &Move) {
        if state.keeps_hidden_keys {
            self.switched.extend(self.partitions.range(range.clone()));
        }
        self.partitions.retain(|partition| !range.contains(partition));
        self.changed.take(range);
        self.streams.take(range);
        self.guards_record = false;
    }

    /// Deletes what the source has of these partitions.
    pub(super) fn clean(&mut self, partitions: Vec<u32>) {
        self.partitions = partitions.into_iter().collect();
        self.operations.push_back(Operation::ScanAll(Purpose::Delete(Side::Source)));
    }

    pub(super) fn close(&mut self, io: &mut Io) {
        self.probes.iter_mut().for_each(|probe| probe.close(io));
    }

    /// Takes the replies that have arrived, and sends the next commands. Returns whether all work is done.
    pub(super) fn advance(&mut self, io: &mut Io, context: &Context<'_>) -> Result<bool, String> {
        for side in [Side::Source, Side::Target] {
            let pace = &mut self.paces[side as usize];
            context.servers[side as usize].report.iter().for_each(|report| pace.observe(report.cpu));
            if let Some((_, result)) = self.probes[side as usize].take(io) {
                pace.add_own(io.now - self.sent_at);
                self.work += io.now - self.sent_at;
                let taken = result
                    .map_err(|error| error.message)
                    .and_then(|exchange| self.take(io.now, context, side, &exchange.replies));
                taken.map_err(|problem| format!("{}: {problem}", context.servers[side as usize].name()))?;
            }
        }
        while !self.probes.iter().any(Probe::is_open) {
            let Some(operation) = self.operations.front() else { return Ok(true) };
            if let &Operation::ScanAll(purpose) = operation {
                self.operations.pop_front();
                let databases = self.databases[purpose.side() as usize].iter().copied();
                let own = databases.filter(|database| context.plan.may_have(*database, &self.partitions));
                let scan = |database| Operation::Scan { purpose, database, cursor: b"0".to_vec() };
                self.do_next(own.map(scan).collect());
                continue;
            }
            // No hold has a scan, so no client waits for this pause.
            if matches!(operation, Operation::Scan { .. }) {
                let work = std::mem::take(&mut self.work);
                let ends = self.paces.iter().map(|pace| io.now + pace.pause_after(work));
                self.resumes_at = ends.fold(self.resumes_at, Duration::max);
                if !io.is_due(self.resumes_at) {
                    break;
                }
            }
            self.sent_at = io.now;
            let (side, mut commands) = self.commands(context, operation);
            // Times to live need the source's clock.
            commands.push(
                if side == Side::Source && !matches!(operation, Operation::Read(..) | Operation::Greet(_)) {
                    write::command(["INFO", "keyspace"])
                } else {
                    write::command(["INFO"])
                },
            );
            let (server, is_first) =
                (context.servers[side as usize], matches!(operation, Operation::Greet(_)));
            self.probes[side as usize].transfer(io, &server.listed.id, &server.endpoint, commands, is_first);
        }
        Ok(false)
    }

    fn commands(&self, context: &Context<'_>, operation: &Operation) -> (Side, Vec<Vec<u8>>) {
        let reports = context.servers.map(|server| server.report.as_ref().ok());
        match operation {
            &Operation::Greet(side) => {
                let mut commands = vec![
                    hello(Version::Resp3, context.settings.login.as_ref()),
                    write::command(["CLIENT", "SETNAME", "ringway:mover"]),
                    write::command(["INFO", "replication"]),
                ];
                let [of_source, of_target] =
                    reports.map(|report| report.and_then(|it| it.libraries.as_ref()));
                let is_missing =
                    |name: &String| name != LIBRARY && of_target.is_none_or(|it| !it.contains(name));
                let is_doubtful = context.is_target_new
                    && of_target.is_some_and(|it| it.iter().any(|name| name != LIBRARY));
                let has_search = context.servers[0].has_module("search");
                commands.push(match side {
                    Side::Source
                        if of_source.is_some_and(|names| is_doubtful || names.iter().any(is_missing)) =>
                    {
                        Libraries::question()
                    }
                    Side::Source => write::command(["HELLO"]),
                    // No key has this prefix, so the target reports only flushes.
                    Side::Target => {
                        write::command(["CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "ringway:none"])
                    }
                });
                commands.extend(has_search.then(|| write::command(["FT._LIST"])));
                (side, commands)
            }
            Operation::Equip => {
                let [of_source, of_target] = reports.map(|report| report?.notifications.as_deref());
                let events = of_source.filter(|events| !events.is_empty() && of_target == Some(""));
                let set =
                    events.map(|events| write::command(["CONFIG", "SET", "notify-keyspace-events", events]));
                (Side::Target, Vec::from_iter(set))
            }
            Operation::WatchRecord => {
                (Side::Target, [["SELECT", "0"], ["WATCH", KEY], ["GET", KEY]].map(write::command).into())
            }
            Operation::LoadFunctions => {
                let present = reports[1].and_then(|report| report.libraries.as_ref());
                let commands =
                    self.functions.as_ref().map(|it| it.transaction(present, context.is_target_new));
                (Side::Target, commands.unwrap_or_default())
            }
            Operation::CompareFunctions => (Side::Source, vec![Libraries::question()]),
            Operation::Track => (Side::Source, vec![write::command(["CLIENT", "TRACKING", "ON", "BCAST"])]),
            Operation::Scan { purpose, database, cursor } => {
                let count = (2 * BATCH_KEYS_MAX).to_string();
                let scan = write::command([b"SCAN".as_slice(), cursor, b"COUNT", count.as_bytes()]);
                (purpose.side(), vec![write::command(["SELECT", &database.to_string()]), scan])
            }
            Operation::Compare(database, keys) => {
                let questions = keys.iter().map(|key| write::command([b"EXISTS".as_slice(), key]));
                (
                    Side::Target,
                    [write::command(["SELECT", &database.to_string()])]
                        .into_iter()
                        .chain(questions)
                        .collect(),
                )
            }
            Operation::NoTouch => (Side::Source, vec![write::command(["CLIENT", "NO-TOUCH", "ON"])]),
            Operation::ScanAll(_)
            | Operation::CatchUp(..)
            | Operation::CleanUp(..)
            | Operation::GuardRecord => (Side::Source, Vec::new()),
            Operation::Read(database, keys, sizes) => {
                let large = if *sizes == Sizes::All { u64::MAX } else { LARGE_KEY_BYTES }.to_string();
                let (database, bytes) = (database.to_string(), BATCH_BYTES.to_string());
                let start =
                    ["EVAL", READ_SCRIPT, "0", &database, &bytes, &large, self.usage()].map(str::as_bytes);
                let words: Vec<&[u8]> = start.into_iter().chain(keys.iter().map(Vec::as_slice)).collect();
                (Side::Source, vec![write::command(words)])
            }
            Operation::Write(side, command) => (*side, vec![command.clone()]),
            &Operation::Confirm(side) => {
                // `WAIT` covers only what precedes the last write of its own connection.
                let count = self.replicas[side as usize];
                let marker = write::command(["PUBLISH", MARKER, ""]);
                let time = if self.large.is_empty() {
                    REPLICA_WAIT
                } else {
                    REPLICA_WAIT.max(context.state.hold_max())
                };
                let wait = write::command(["WAIT", &count.to_string(), &time.as_millis().to_string()]);
                (side, if count > 0 { vec![marker, wait] } else { Vec::new() })
            }
        }
    }

    /// Takes the replies to the first operation, and the reports among them. The error is a sentence about the server.
    fn take(
        &mut self,
        now: Duration,
        context: &Context<'_>,
        side: Side,
        frames: &[Vec<u8>],
    ) -> Result<(), String> {
        let (reports, replies): (Vec<_>, Vec<_>) =
            frames.iter().map(|frame| Reply(frame)).partition(|frame| frame.0.starts_with(b">"));
        let is_optional = matches!(self.operations.front(), Some(Operation::NoTouch));
        if let Some(error) = replies.iter().find(|reply| reply.is_error() && !is_optional) {
            return Err(refusal("the mover", *error));
        }
        let (Some(operation), [replies @ .., info]) = (self.operations.pop_front(), &replies[..]) else {
            return Err("it replies to no command".to_owned());
        };
        let info = String::from_utf8_lossy(info.text().unwrap_or_default());
        let needs_its_keys = self.counts.copied_keys > 0 && !context.state.allows_eviction;
        let replied_at = match side {
            Side::Source => self.source_clock.observe(now, &info),
            Side::Target => self.target.observe(now, &info, needs_its_keys).map(|()| now)?,
        };
        let in_use =
            info.lines().filter_map(keyspace_line).filter_map(|(number, ..)| u8::try_from(number).ok());
        self.databases[side as usize].extend(in_use);
        reports.into_iter().try_for_each(|report| self.take_report(now, context, report))?;
        let last = replies.last().copied().unwrap_or(Reply(b""));
        match operation {
            Operation::Greet(_) => {
                let policy = info_field(&info, "maxmemory_policy").unwrap_or_default();
                self.has_frequencies |= side == Side::Source && policy.ends_with("lfu");
                self.take_greeting(context, side, replies)?;
            }
            Operation::GuardRecord => self.guards_record = true,
            Operation::Scan { purpose, database, .. } => self.take_page(context, purpose, database, last),
            Operation::Compare(database, keys) => {
                if let Some((key, _)) =
                    keys.iter().zip(&replies[1..]).find(|(_, count)| count.integer() != Some(0))
                {
                    return Err(format!(
                        "it has the key `{}` in database {database}, and so has {}; delete the wrong one at its server",
                        write::echo(key).escape_debug(),
                        context.servers[0].name()
                    ));
                }
            }
            Operation::CatchUp(range, sizes) => self.read_changed(now, &range, sizes),
            Operation::CleanUp(database, keys) => self.delete_copies(database, keys),
            Operation::Read(database, keys, sizes) => {
                self.target.check_clock(&self.source_clock, &info)?;
                self.take_values(replied_at, context.plan, (database, keys, sizes), last)?;
            }
            Operation::WatchRecord if !String::from_utf8_lossy(last.0).contains(&self.token_text()) => {
                return Err("another attempt has taken the move over".to_owned());
            }
            Operation::WatchRecord => self.do_next(vec![Operation::LoadFunctions]),
            // A heartbeat changes the record, too.
            Operation::LoadFunctions if last.0 == write::null_array(Version::Resp3) => {
                self.do_next(vec![Operation::WatchRecord])
            }
            Operation::LoadFunctions => {
                if let Some(error) = last.items().find(|reply| reply.is_error()) {
                    return Err(refusal("FUNCTION LOAD", error));
                }
            }
            Operation::CompareFunctions if Libraries::parse(last) != self.functions => {
                return Err("its functions have changed".to_owned());
            }
            Operation::Write(..) if last.integer() != Some(1) => {
                return Err("its record or its data are not those that the move has begun with".to_owned());
            }
            Operation::Confirm(_) if last.integer().unwrap_or(0) < self.replicas[side as usize] => {
                return Err("a replica does not follow it".to_owned());
            }
            _ => {}
        }
        if self.changed.bytes + self.streams.bytes > NAME_BYTES_MAX {
            return Err(format!(
                "its changed keys and its streams need more than {} MiB",
                NAME_BYTES_MAX >> 20
            ));
        }
        Ok(())
    }

    fn read_changed(&mut self, now: Duration, range: &Range<u32>, sizes: Sizes) {
        let (mut keys, mut large) = (self.changed.take(range), Vec::new());
        keys.extend(self.streams.take(range));
        let mut by_database: BTreeMap<u8, Vec<Vec<u8>>> = BTreeMap::new();
        for key in keys {
            match (sizes, self.large.is_quiet(now, &key)) {
                (Sizes::All, _) | (_, None) => by_database.entry(key.1).or_default().push(key.2),
                (Sizes::SmallAndQuiet, Some(true)) => {
                    large.push(Operation::Read(key.1, vec![key.2], Sizes::All))
                }
                _ => self.changed.insert(key),
            }
        }
        let batches = by_database.iter().flat_map(|(database, keys)| {
            keys.chunks(BATCH_KEYS_MAX).map(|keys| Operation::Read(*database, keys.to_vec(), sizes))
        });
        self.do_next(large.into_iter().chain(batches).collect());
    }

    fn delete_copies(&mut self, database: u8, mut keys: Vec<Vec<u8>>) {
        for key in std::mem::take(&mut self.cleaned) {
            self.rewritten.remove(&key);
        }
        keys.retain(|key| !self.rewritten.contains(key));
        let deletions = keys.iter().map(|key| (key.as_slice(), [0, 0], b"".as_slice()));
        let write = self.write(Side::Source, database, deletions);
        self.cleaned = keys;
        self.do_next(vec![write]);
    }

    fn take_report(&mut self, now: Duration, context: &Context<'_>, report: Reply<'_>) -> Result<(), String> {
        let Some(names) = report.items().nth(1).filter(|names| names.0.starts_with(b"*")) else {
            return Err("a database was flushed".to_owned());
        };
        // A report names no database.
        for name in names.items().filter_map(Reply::text) {
            if self.guards_record && name == KEY.as_bytes() {
                return Err("it has not kept the hold".to_owned());
            }
            for &database in &self.databases[Side::Source as usize] {
                if let Some(partition) = self.partition_of(context, database, name) {
                    let key = (partition, database, name.to_vec());
                    self.large.note_change(now, &key);
                    self.changed.insert(key);
                }
                if !self.switched.is_empty()
                    && self.rewritten.len() < REWRITTEN_KEYS_MAX
                    && let Some(partition) = context.plan.partition_in(context.pair, database, name)
                    && self.switched.contains(&partition)
                {
                    self.rewritten.insert(name.to_vec());
                }
            }
        }
        Ok(())
    }

    fn take_greeting(
        &mut self,
        context: &Context<'_>,
        side: Side,
        replies: &[Reply<'_>],
    ) -> Result<(), String> {
        let text = |position: usize| replies.get(position).and_then(|reply| reply.text()).unwrap_or_default();
        let info = String::from_utf8_lossy(text(2));
        if info_field(&info, "master_replid").unwrap_or_default() != self.histories[side as usize] {
            return Err("it has restarted".to_owned());
        }
        let count = info_field(&info, "connected_slaves").and_then(|count| count.parse().ok()).unwrap_or(0);
        // A primary that was deposed looks like this.
        if count == 0 && context.servers[side as usize].can_fail_over() {
            return Err("no replica follows it".to_owned());
        }
        self.replicas[side as usize] = count;
        let names = replies.get(4).into_iter().flat_map(|list| list.items()).filter_map(Reply::text);
        let indexes: BTreeSet<Vec<u8>> = names.map(<[u8]>::to_vec).collect();
        if side == Side::Source {
            (self.functions, self.indexes) = (replies.get(3).copied().and_then(Libraries::parse), indexes);
        } else if let Some(name) = self.indexes.difference(&indexes).next() {
            return Err(format!("it lacks the search index `{}`", write::echo(name).escape_debug()));
        }
        Ok(())
    }

    fn take_page(&mut self, context: &Context<'_>, purpose: Purpose, database: u8, page: Reply<'_>) {
        let mut items = page.items();
        let cursor = items.next().and_then(Reply::text).unwrap_or(b"0").to_vec();
        let mut keys: Vec<&[u8]> = items.flat_map(Reply::items).filter_map(Reply::text).collect();
        self.counts.scanned_keys += if purpose == Purpose::Copy { keys.len() as u64 } else { 0 };
        keys.retain(|key| self.partition_of(context, database, key).is_some());
        if let (Purpose::Search, Some(key)) = (purpose, keys.first()) {
            self.hidden_key.get_or_insert((database, key.to_vec()));
            return;
        }
        let owned = |keys: &[&[u8]]| keys.iter().map(|key| key.to_vec()).collect();
        let batches = keys.chunks(BATCH_KEYS_MAX).map(|keys| match purpose {
            Purpose::Copy => Operation::Read(database, owned(keys), Sizes::Small),
            Purpose::Compare | Purpose::Search => Operation::Compare(database, owned(keys)),
            Purpose::Delete(Side::Source) if !self.switched.is_empty() => {
                Operation::CleanUp(database, owned(keys))
            }
            Purpose::Delete(side) => {
                self.write(side, database, keys.iter().map(|key| (*key, [0, 0], b"".as_slice())))
            }
        });
        let mut next: Vec<Operation> = batches.collect();
        // The target has its copies only as long as its connection lasts. An inspection would notice a crash too late.
        if purpose == Purpose::Delete(Side::Source) && !next.is_empty() {
            next.insert(0, Operation::Confirm(Side::Target));
        }
        if purpose != Purpose::Copy {
            self.changed = KeySet::default();
        } else if self.changed.bytes > NAME_BYTES_MAX / 2 {
            next.push(Operation::CatchUp(0..u32::MAX, Sizes::Small));
        }
        next.extend((cursor != b"0").then_some(Operation::Scan { purpose, database, cursor }));
        self.do_next(next);
    }

    /// The partition of a key that the copier works on.
    fn partition_of(&self, context: &Context<'_>, database: u8, key: &[u8]) -> Option<u32> {
        let partition = context.plan.partition_in(context.pair, database, key)?;
        ((database, key) != (0, KEY.as_bytes()) && self.partitions.contains(&partition)).then_some(partition)
    }

    fn take_values(
        &mut self,
        read_at: Duration,
        plan: &Plan,
        (database, mut keys, sizes): (u8, Vec<Vec<u8>>, Sizes),
        reply: Reply<'_>,
    ) -> Result<(), String> {
        let items: Vec<Reply<'_>> = reply.items().collect();
        if items.is_empty() || items.len() > 4 * keys.len() {
            return Err("it replies to a read with other values".to_owned());
        }
        let unread = keys.split_off(items.len() / 4);
        let mut values = Vec::new();
        for (key, found) in keys.iter().zip(items.chunks_exact(4)) {
            let id = || (plan.partitions_of(database, key)[1], database, key.clone());
            let is_stream = found[1].text() == Some(b"stream");
            if let Some(bytes) = found[3].integer().filter(|_| sizes != Sizes::All) {
                self.large.add(read_at, id(), bytes.unsigned_abs(), is_stream);
                self.changed.insert(id());
                continue;
            }
            let dump = found[3].text().ok_or("it replies to a read with other values")?;
            // For `RESTORE`, 0 stands for no expiry.
            let time_to_live = found[0].integer().filter(|time| *time >= 0);
            let expiry = time_to_live.map_or(Ok(0), |time| self.target.expiry(read_at, time))?;
            if is_stream {
                self.streams.insert(id());
            }
            // A server estimates a key's memory from a few of its items.
            if dump.len() as u64 >= LARGE_KEY_BYTES {
                self.large.add(read_at, id(), dump.len() as u64, is_stream);
            }
            self.counts.copied_keys += u64::from(!dump.is_empty());
            self.counts.copied_bytes += dump.len() as u64;
            values.push((key.as_slice(), [expiry, found[2].integer().unwrap_or(0)], dump));
        }
        // Deletions come last, or a full target would take the batch.
        values.sort_by_key(|(.., dump)| dump.is_empty());
        let mut next = vec![self.write(Side::Target, database, values.into_iter())];
        next.extend((!unread.is_empty()).then_some(Operation::Read(database, unread, sizes)));
        self.do_next(next);
        Ok(())
    }

    /// The operation that stores keys with their times of expiry, usages and dumps. An empty dump deletes its key.
    fn write<'v>(
        &self,
        side: Side,
        database: u8,
        values: impl Iterator<Item = (&'v [u8], [i64; 2], &'v [u8])>,
    ) -> Operation {
        let token = self.token_text();
        let (history, database) =
            (format!("master_replid:{}\r", self.histories[side as usize]), database.to_string());
        let values: Vec<_> =
            values.map(|(key, numbers, dump)| (key, numbers.map(|it| it.to_string()), dump)).collect();
        let start =
            ["EVAL", WRITE_SCRIPT, "1", KEY, &token, &history, &database, self.usage()].map(str::as_bytes);
        let rest = values
            .iter()
            .flat_map(|(key, [time, usage], dump)| [*key, time.as_bytes(), usage.as_bytes(), *dump]);
        Operation::Write(side, write::command(start.into_iter().chain(rest).collect::<Vec<_>>()))
    }

    /// What the source knows of a key's use, as `OBJECT` and `RESTORE` name it.
    fn usage(&self) -> &'static str {
        if self.has_frequencies { "FREQ" } else { "IDLETIME" }
    }

    /// The part of a record that lets this attempt write.
    fn token_text(&self) -> String {
        format!("\"mover\":{},", self.token)
    }

    fn do_next(&mut self, operations: Vec<Operation>) {
        operations.into_iter().rev().for_each(|operation| self.operations.push_front(operation));
    }
}

impl Purpose {
    fn side(self) -> Side {
        match self {
            Self::Copy | Self::Compare => Side::Source,
            Self::Search => Side::Target,
            Self::Delete(side) => side,
        }
    }
}
