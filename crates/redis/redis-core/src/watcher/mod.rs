//! Watches one server: which of its addresses is the primary, and what the primary says. No watcher waits for another.

mod job;
mod primary;
mod report;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_control::backends::Backend;

pub(crate) use self::job::Job;
use self::job::{Next, Progress};
use self::primary::PrimaryWatch;
use self::report::{Answers, Question, RecordTexts};
pub(crate) use self::report::{Report, Trouble, TroubleKind, loaded_info};
use crate::facts::Commands;
use crate::keeper::Origin;
use crate::link::KillCommand;
use crate::probe::{Address, AskFailure, Endpoint, Exchange, Io, Probe, Tick, is_forbidden};
use crate::record::{Edition, LIBRARY, Stamp, StoredRecord};
use crate::settings::Settings;

/// Pause between two inspections.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);
/// The same while commands or a commit wait.
const URGENT_INSPECTION_INTERVAL: Duration = Duration::from_millis(100);
/// A server counts as refusing writes for this long after it has refused one.
const REFUSAL_MEMORY: Duration = Duration::from_secs(5);

/// A server, and what is known of its primary.
pub(crate) struct Watcher {
    /// The server as it was last listed.
    pub(crate) listed: Backend,
    pub(crate) origin: Origin,
    pub(crate) primary: PrimaryWatch,
    /// The address of the primary, or else the listed one.
    pub(crate) endpoint: Endpoint,
    /// A primary has been found. The listed address may be a former primary with old data.
    pub(crate) has_primary: bool,
    /// The result of the last inspection.
    pub(crate) report: Result<Report, Trouble>,
    /// The tick in which that inspection began. `None` before the first result.
    pub(crate) reported_in: Option<Tick>,
    pub(crate) term: Term,
    pub(crate) commands: Option<Arc<Commands>>,
    /// When the server has last refused a write with `OOM`, and with `NOREPLICAS`.
    refused_at: [Option<Duration>; 2],
    /// The questions that the server has refused. They are not asked again until its process or the settings change.
    forbidden: BTreeSet<Question>,
    /// The next inspection asks what rarely changes.
    needs_details: bool,
    needs_eval: bool,
    /// The user may not write the key of the record.
    is_key_forbidden: bool,
    probe: Probe,
    /// The questions of the open inspection.
    asked: Vec<Question>,
    asked_at: Option<Duration>,
    is_urgent: bool,
    /// A move shortens the pause between two inspections to this.
    pub(crate) interval_max: Duration,
    job: Option<RunningJob>,
    /// How the last job has ended, until the keeper takes it.
    pub(crate) outcome: Option<Outcome>,
}

/// One period of one process as the primary.
#[derive(Debug, Default)]
pub(crate) struct Term {
    pub(crate) number: u64,
    pub(crate) process: String,
    former_history: String,
    /// The process has been seen as a replica, so its next report begins a term.
    has_ended: bool,
    /// The primary of the last term refuses or redirects writes.
    pub(crate) may_former_finish: bool,
}

struct RunningJob {
    progress: Progress,
    send_at: Duration,
    kills: Vec<KillCommand>,
}

/// How a job has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Written,
    Fenced {
        stamp: Stamp,
        missing_right: Option<&'static str>,
    },
    /// Another proxy has changed the record first.
    Outrun,
    /// The server refuses the job, which has changed nothing.
    Refused(String),
    /// The job may have been done.
    Unknown(String),
}

impl Watcher {
    pub(crate) fn new(listed: Backend, origin: Origin) -> Self {
        Self {
            endpoint: Endpoint::of(&listed),
            listed,
            origin,
            primary: PrimaryWatch::Listed,
            has_primary: false,
            report: Err(Trouble::new(TroubleKind::Silent, "it has not been asked yet")),
            reported_in: None,
            term: Term::default(),
            commands: None,
            refused_at: [None; 2],
            forbidden: BTreeSet::new(),
            needs_details: true,
            needs_eval: false,
            is_key_forbidden: false,
            probe: Probe::default(),
            asked: Vec::new(),
            asked_at: None,
            is_urgent: false,
            interval_max: Duration::MAX,
            job: None,
            outcome: None,
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.listed.id.as_str()
    }

    /// The addresses that the list, `replicas` or a sentinel names for this server.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let primary = self.has_primary.then_some(self.endpoint.address);
        [self.listed.address].into_iter().chain(primary).chain(self.primary.addresses())
    }

    /// Whether only a record names the server, and may mean a server of another installation.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.origin == Origin::UnconfirmedRecord && !self.has_primary && !self.listed.is_ephemeral()
    }

    /// The record that the primary has shown last.
    pub(crate) fn stored(&self) -> Option<&StoredRecord> {
        self.report.as_ref().ok()?.record.stored.as_deref()
    }

    /// The edition in that record.
    pub(crate) fn edition(&self) -> Option<&Edition> {
        self.stored()?.edition.as_ref()
    }

    /// Whether another address can become the primary.
    pub(crate) fn can_fail_over(&self) -> bool {
        !matches!(self.primary, PrimaryWatch::Listed)
    }

    pub(crate) fn has_module(&self, name: &str) -> bool {
        self.commands.iter().flat_map(|commands| &commands.modules).any(|(own, _)| own == name)
    }

    /// Whether the last inspection began in this tick or later.
    pub(crate) fn has_reported_since(&self, tick: Tick) -> bool {
        self.reported_in.is_some_and(|reported_in| reported_in >= tick)
    }

    pub(crate) fn has_eval(&self) -> bool {
        !self.forbidden.contains(&Question::Eval)
    }

    /// Whether the server has lately refused a write with `OOM`, and with `NOREPLICAS`.
    pub(crate) fn recent_refusals(&self, now: Duration) -> [bool; 2] {
        self.refused_at.map(|at| at.is_some_and(|at| now < at + REFUSAL_MEMORY))
    }

    /// Makes the next inspection come soon.
    pub(crate) fn hurry(&mut self) {
        self.is_urgent = true;
    }

    /// Makes the next inspection begin at once.
    pub(crate) fn inspect_now(&mut self) {
        self.asked_at = None;
    }

    /// Makes the next inspection ask for the commands and the user's rights again.
    pub(crate) fn forget_details(&mut self) {
        (self.needs_details, self.is_key_forbidden) = (true, false);
        self.inspect_now();
    }

    /// Whether a job can begin: the last report is good, and no question is open or due.
    pub(crate) fn is_idle(&self) -> bool {
        self.report.is_ok() && self.asked_at.is_some() && !self.probe.is_open() && self.job.is_none()
    }

    /// Begins a job. The watcher must be [idle](Self::is_idle).
    pub(crate) fn begin(&mut self, now: Duration, job: Job) {
        let Ok(report) = &self.report else { return };
        let progress = Progress::new(job, now, self.has_eval(), report);
        self.job = Some(RunningJob { progress, send_at: now, kills: Vec::new() });
    }

    /// The first half of a tick: takes the replies that have arrived.
    pub(crate) fn observe(&mut self, io: &mut Io, settings: &Settings) {
        if let Some((asked_in, result)) = self.probe.take(io) {
            match self.job.take() {
                Some(job) => self.follow_job(io.now, job, result),
                None => self.take_inspection(io.now, asked_in, result, settings),
            }
        }
        let found = if let Some(reason) = self.listed.unusable_address() {
            Some(Err(reason.to_owned()))
        } else if self.origin == Origin::UnconfirmedRecord && settings.sentinels.is_empty() {
            Some(Err(format!(
                "only the record names its address {}, and no listed server is at its recorded address, as after the \
                 restore of a backup elsewhere",
                self.listed.address
            )))
        } else {
            self.primary.find(io, &self.listed, self.report.is_ok().then_some(&self.endpoint), settings)
        };
        if let Some(found) = found {
            self.follow_primary(io.tick, found, settings.is_cluster);
        }
    }

    /// The second half of a tick: sends the next step of the job, or else the next inspection.
    pub(crate) fn act(&mut self, io: &mut Io, settings: &Settings) {
        if !self.has_primary || self.probe.is_open() {
            return;
        }
        if let Some(RunningJob { progress, send_at, kills }) = &mut self.job {
            if io.is_due(*send_at) {
                self.probe.follow_up(
                    io,
                    &self.listed.id,
                    &self.endpoint,
                    progress.commands(std::mem::take(kills)),
                );
            }
            return;
        }
        let is_urgent = self.is_urgent || self.report.is_err();
        let interval = if is_urgent { URGENT_INSPECTION_INTERVAL } else { INSPECTION_INTERVAL };
        if self.asked_at.is_none_or(|at| io.is_due(at + interval.min(self.interval_max))) {
            (self.asked, self.asked_at, self.is_urgent) = (self.questions(settings), Some(io.now), false);
            self.needs_eval &= !self.asked.contains(&Question::Eval);
            let commands = self.asked.iter().map(|question| question.command(settings)).collect();
            self.probe.ask(io, &self.listed.id, Address::Resolved(self.endpoint.clone()), commands);
        }
    }

    fn follow_primary(&mut self, tick: Tick, found: Result<Endpoint, String>, is_cluster: bool) {
        let endpoint = found.clone().unwrap_or_else(|_| Endpoint::of(&self.listed));
        let sighting = self.primary.sighting(self.endpoint.address);
        if (&endpoint, found.is_ok()) != (&self.endpoint, self.has_primary) {
            let is_replica = self.term.has_ended || sighting.is_some_and(|(_, is_primary)| !is_primary);
            let (number, may_former_finish) = (self.term.number + 1, is_cluster || is_replica);
            self.term = Term { number, may_former_finish, ..Term::default() };
            self.outcome = self.job.take().map(|_| Outcome::Unknown("it has another primary".to_owned()));
            self.report = Err(Trouble::new(
                TroubleKind::Silent,
                format!("{}: it has not been asked yet", endpoint.address),
            ));
            (self.endpoint, self.has_primary, self.probe) = (endpoint, found.is_ok(), Probe::default());
            self.reported_in = None;
            self.forget_details();
        } else if self
            .report
            .as_ref()
            .is_ok_and(|report| sighting.is_some_and(|seen| seen != (&report.process, true)))
        {
            self.hurry();
        }
        if let Err(problem) = found {
            (self.report, self.reported_in) = (Err(Trouble::new(TroubleKind::Wrong, problem)), Some(tick));
        }
    }

    fn questions(&self, settings: &Settings) -> Vec<Question> {
        use Question::{
            ClusterInfo, ClusterNodes, ClusterSlots, Commands, Databases, Eval, Hello, Info, Libraries,
            Notifications, Ping, RecordKey, RecordLibrary, ReplicaReadOnly, SavePoints,
        };
        // A call of a missing function counts as an error in the server's statistics.
        let has_no_library = self.report.as_ref().is_ok_and(|report| {
            report.record.has_key() && report.libraries.as_ref().is_some_and(|names| !names.contains(LIBRARY))
        });
        let is_asked = |question: &Question| match question {
            // A server that pauses writes holds `EVAL`. So it is asked once, and after it has answered the rest.
            Eval => self.needs_eval && self.report.is_ok() && !settings.is_cluster,
            _ if !self.needs_details && self.forbidden.contains(question) => false,
            RecordKey | SavePoints => settings.has_record(),
            RecordLibrary => settings.has_record() && !has_no_library,
            ReplicaReadOnly => self.can_fail_over(),
            ClusterInfo | ClusterNodes | ClusterSlots => settings.is_cluster,
            Commands => self.needs_details,
            Hello | Info | Ping | Libraries | Notifications | Databases => true,
        };
        let all = [
            Hello,
            RecordKey,
            RecordLibrary,
            Info,
            Ping,
            Libraries,
            Notifications,
            Databases,
            SavePoints,
            ReplicaReadOnly,
            ClusterInfo,
            ClusterNodes,
            ClusterSlots,
            Commands,
            Eval,
        ];
        all.into_iter().filter(is_asked).collect()
    }

    fn take_inspection(
        &mut self,
        now: Duration,
        asked_in: Tick,
        result: Result<Exchange, AskFailure>,
        settings: &Settings,
    ) {
        let report = result.map_err(Trouble::without_reply).and_then(|exchange| {
            let answers = Answers(self.asked.iter().copied().zip(exchange.replies).collect());
            let report = answers
                .report(settings, self.endpoint.address.ip(), self.report.as_ref().ok())
                .map_err(|trouble| Trouble { failure: answers.failure(), ..trouble })?;
            self.take_details(&answers, &report)
                .map_err(|problem| Trouble::new(TroubleKind::Refusing, problem))?;
            Ok(report)
        });
        let is_library_unknown = settings.has_record()
            && !self.asked.contains(&Question::RecordLibrary)
            && !self.forbidden.contains(&Question::RecordLibrary);
        if let (Ok(new), Ok(old)) = (&report, &mut self.report)
            && is_library_unknown
            && !new.record.has_key()
        {
            old.libraries = None;
            return self.inspect_now();
        }
        let mut report = report.and_then(|report| self.follow_term(now, report));
        if let Ok(Report { record, .. }) = &mut report {
            record.key.take_if(|text| text.is_empty() && self.is_key_forbidden);
        }
        self.term.has_ended |= report.as_ref().is_err_and(|trouble| trouble.kind == TroubleKind::Replica);
        let address = self.endpoint.address;
        self.report = report
            .map_err(|trouble| Trouble { problem: format!("{address}: {}", trouble.problem), ..trouble });
        self.reported_in = Some(asked_in);
    }

    fn take_details(&mut self, answers: &Answers, report: &Report) -> Result<(), String> {
        use Question::{
            ClusterSlots, Databases, Eval, Libraries, Notifications, Ping, RecordLibrary, ReplicaReadOnly,
            SavePoints,
        };
        if self.asked.contains(&Question::Commands) {
            self.commands = Some(Arc::new(answers.commands()?));
            (self.needs_details, self.needs_eval) = (false, true);
            self.inspect_now();
        } else if report.process != self.term.process
            || self.commands.as_ref().is_some_and(|known| known.modules != answers.modules())
        {
            self.forget_details();
        }
        let optional = [
            RecordLibrary,
            Ping,
            Libraries,
            Notifications,
            Databases,
            SavePoints,
            ReplicaReadOnly,
            ClusterSlots,
            Eval,
        ];
        self.forbidden.retain(|question| !self.asked.contains(question));
        self.forbidden.extend(optional.into_iter().filter(|question| is_forbidden(answers.get(*question))));
        Ok(())
    }

    fn follow_term(&mut self, now: Duration, report: Report) -> Result<Report, Trouble> {
        let term = &mut self.term;
        let is_restarted = !term.process.is_empty() && term.process != report.process;
        // A restarted primary yields to a successor, so a round of all its addresses must have seen the new process.
        let is_seen =
            self.primary.sighting(self.endpoint.address).is_some_and(|(seen, _)| seen == report.process);
        if is_restarted && matches!(self.primary, PrimaryWatch::Replicas(_)) && !is_seen {
            return Err(Trouble::new(
                TroubleKind::Wrong,
                "it has restarted, and its replicas have not been asked yet",
            ));
        }
        let is_promoted = !term.process.is_empty()
            && term.former_history != report.former_history
            && report.former_history.bytes().any(|digit| digit != b'0');
        if is_restarted || is_promoted || term.has_ended {
            *term = Term { number: term.number + 1, ..Term::default() };
        }
        if term.process != report.process || term.former_history != report.former_history {
            (term.process, term.former_history) = (report.process.clone(), report.former_history.clone());
        }
        if let Ok(before) = &self.report {
            let counts = before.health.refusal_counts.into_iter().zip(report.health.refusal_counts);
            for (refused_at, (old, new)) in self.refused_at.iter_mut().zip(counts) {
                *refused_at = (new > old).then_some(now).or(*refused_at);
            }
        }
        Ok(report)
    }

    fn follow_job(&mut self, now: Duration, mut job: RunningJob, result: Result<Exchange, AskFailure>) {
        let next = match result {
            Ok(exchange) => job.progress.take(now, &exchange.replies, &mut job.kills),
            Err(error) => {
                self.outcome = Some(Outcome::Unknown(error.to_string()));
                self.report = Err(Trouble::without_reply(error.at(self.endpoint.address)));
                return self.inspect_now();
            }
        };
        self.outcome = Some(match next {
            Next::SendAt(send_at) => return self.job = Some(RunningJob { send_at, ..job }),
            Next::Done { missing_right } => self.note_done(job.progress.job, missing_right),
            Next::KeyForbidden(problem) => {
                self.is_key_forbidden = true;
                self.start_over(Outcome::Refused(problem))
            }
            Next::Outrun => self.start_over(Outcome::Outrun),
            Next::Refused(problem) => self.start_over(Outcome::Refused(problem)),
        });
    }

    /// Inspects the server on a new connection, which also ends a `WATCH`.
    fn start_over(&mut self, outcome: Outcome) -> Outcome {
        self.probe = Probe::default();
        self.inspect_now();
        outcome
    }

    /// Brings the report up to date with a job, which saves an inspection for each step of a commit.
    fn note_done(&mut self, job: Job, missing_right: Option<&'static str>) -> Outcome {
        let outcome = if let Job::Fence { stamp, .. } = job {
            Outcome::Fenced { stamp, missing_right }
        } else {
            Outcome::Written
        };
        if let Ok(report) = &mut self.report {
            let RecordTexts { key, library, .. } = std::mem::take(&mut report.record);
            let (key, library) = match job {
                Job::ReplaceKey { new, .. } => (Some(new.into_bytes()), library),
                Job::WriteLibrary { text, .. } => (key, Some(text.into_bytes())),
                Job::Fence { .. } if missing_right.is_some() => (key, library),
                Job::DeleteLibrary | Job::Fence { .. } => (key, None),
            };
            report.record = RecordTexts::new(key, library).unwrap_or_default();
        }
        outcome
    }
}
