//! What the supervisor changes at a server. A job runs on the connection of the inspection that has justified it.
//!
//! A missing key does not tell whose data a server has. So each write also compares `master_replid` with that inspection.

use std::time::Duration;

use ringway_resp::reply::Reply;
use ringway_resp::write;

use super::Report;
use crate::link::{KillCommand, is_named_before};
use crate::probe::{is_forbidden, refusal};
use crate::record::{self, KEY, LIBRARY, REPLACE_SCRIPT, Stamp};

/// Proxies have this long to close their connections by themselves: an inspection, and the replies that they await.
const FENCE_GRACE: Duration = Duration::from_millis(1_500);
/// Pause between two looks at the connections.
const FENCE_PAUSE: Duration = Duration::from_millis(50);
/// The same during a move, when proxies notice a hold sooner.
const FENCE_PAUSE_IN_MOVE: Duration = Duration::from_millis(4);
/// Where connections cannot be killed, a fence waits this long, which is more than two inspections.
const BLIND_FENCE_TIME: Duration = Duration::from_secs(3);

/// A change at one server.
#[derive(Debug, Clone)]
pub(crate) enum Job {
    /// Replaces the text of the key, if it is still `old`. An empty text stands for no key.
    ReplaceKey {
        old: Vec<u8>,
        new: String,
    },
    WriteLibrary {
        text: String,
        replaces: bool,
    },
    DeleteLibrary,
    /// Deletes the library, and ends the connections that route by an earlier edition than this one.
    Fence {
        stamp: Stamp,
        /// The edition is in force already, so no connection is waited for.
        is_repeat: bool,
    },
}

/// A job that has begun.
#[derive(Debug)]
pub(super) struct Progress {
    pub(super) job: Job,
    step: Step,
    began: Duration,
    fence_pause: Duration,
    /// The text of the hold that a mover fences. The fence ends with it, because connections are welcome again then.
    hold: Option<Vec<u8>>,
    /// The line of `INFO` with the `master_replid` of the inspection. Empty if the server has none.
    history: String,
    /// A proxy with an earlier edition may still be writing, because the user lacks this command.
    missing_right: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Write,
    /// The comparison that no script makes: for the library, and for a user without `EVAL`.
    Watch,
    Exec,
    DeleteLibrary,
    List,
    Kill,
    WaitBlindly,
}

/// What a job needs next.
pub(super) enum Next {
    /// Send the [commands](Progress::commands) at this time.
    SendAt(Duration),
    /// The job is done. A fence names the command that it had to do without.
    Done { missing_right: Option<&'static str> },
    /// The record or the data are no longer those that the job was made for.
    Outrun,
    /// The user may read the key, and not write it.
    KeyForbidden(String),
    /// The job has changed nothing.
    Refused(String),
}

impl Progress {
    pub(super) fn new(job: Job, now: Duration, has_eval: bool, report: &Report) -> Self {
        let has_library = report.record.library.is_some();
        let step = match job {
            Job::ReplaceKey { .. } if has_eval => Step::Write,
            Job::ReplaceKey { .. } | Job::WriteLibrary { .. } => Step::Watch,
            Job::Fence { .. } if has_library => Step::DeleteLibrary,
            Job::Fence { .. } => Step::List,
            Job::DeleteLibrary => Step::DeleteLibrary,
        };
        let history = match report.history.as_str() {
            "" => String::new(),
            id => format!("master_replid:{id}\r"),
        };
        let edition = report.record.stored.as_ref().and_then(|stored| stored.edition.as_ref());
        let is_moving = edition.is_some_and(|edition| edition.record.moving.is_some());
        let fence_pause = if is_moving { FENCE_PAUSE_IN_MOVE } else { FENCE_PAUSE };
        let is_hold =
            report.record.stored.as_ref().zip(edition).is_some_and(|(stored, it)| it.holds(&stored.server));
        let hold = report.record.key.clone().filter(|_| is_hold);
        Self { job, step, began: now, fence_pause, hold, history, missing_right: None }
    }

    /// The commands of the next step. `kills` come from the last call of [`Self::take`].
    pub(super) fn commands(&self, kills: Vec<KillCommand>) -> Vec<Vec<u8>> {
        let transaction = |command| vec![write::command(["MULTI"]), command, write::command(["EXEC"])];
        let read_history = || write::command(["INFO", "replication"]);
        match (self.step, &self.job) {
            (Step::Write, Job::ReplaceKey { old, new }) => {
                let script = ["EVAL", REPLACE_SCRIPT, "1", KEY].map(str::as_bytes);
                vec![write::command([&script[..], &[old, new.as_bytes(), self.history.as_bytes()]].concat())]
            }
            (Step::Write, Job::WriteLibrary { text, replaces }) => {
                vec![record::write_library(text, *replaces)]
            }
            (Step::Watch, Job::WriteLibrary { .. }) => vec![read_history()],
            (Step::Watch, _) => vec![write::command(["WATCH", KEY]), record::read_key(), read_history()],
            (Step::Exec, Job::ReplaceKey { new, .. }) if new.is_empty() => {
                transaction(write::command(["DEL", KEY]))
            }
            (Step::Exec, Job::ReplaceKey { new, .. }) => transaction(write::command(["SET", KEY, new])),
            (Step::DeleteLibrary, _) => vec![write::command(["FUNCTION", "DELETE", LIBRARY])],
            // Connections cannot be told apart if they could not take their names.
            (Step::List, _) => {
                let list = [write::command(["CLIENT", "SETNAME", ""]), write::command(["CLIENT", "LIST"])];
                self.hold.iter().map(|_| record::read_key()).chain(list).collect()
            }
            (Step::Kill, _) => kills.into_iter().map(|kill| kill.0).collect(),
            _ => vec![write::command(["HELLO"])],
        }
    }

    /// Takes the replies to the last step.
    pub(super) fn take(&mut self, now: Duration, replies: &[Vec<u8>], kills: &mut Vec<KillCommand>) -> Next {
        let last = Reply(replies.last().map_or(&[], Vec::as_slice));
        let error = replies.iter().map(|reply| Reply(reply)).find(|reply| reply.is_error());
        let done = Next::Done { missing_right: self.missing_right };
        match (self.step, &self.job, error) {
            (Step::Write, Job::ReplaceKey { .. }, Some(error)) if is_forbidden(error) => {
                self.go(Step::Watch, now)
            }
            (Step::Write, Job::WriteLibrary { .. }, Some(error)) => {
                Next::Refused(refusal("FUNCTION LOAD", error))
            }
            (Step::Exec, _, Some(error)) if is_forbidden(error) => {
                Next::KeyForbidden(refusal("a write", error))
            }
            (Step::Write | Step::Watch | Step::Exec, _, Some(error)) => {
                Next::Refused(refusal("a write", error))
            }
            (Step::Write, ..) if last.integer() == Some(0) => Next::Outrun,
            (Step::Watch, ..) if !String::from_utf8_lossy(last.0).contains(&self.history) => Next::Outrun,
            (Step::Watch, Job::ReplaceKey { old, .. }, _) => {
                let text = replies.get(1).and_then(|reply| Reply(reply).text());
                if text.unwrap_or_default() == old { self.go(Step::Exec, now) } else { Next::Outrun }
            }
            (Step::Watch, ..) => self.go(Step::Write, now),
            (Step::Exec, ..) if last.items().next().is_none() => Next::Outrun,
            (Step::DeleteLibrary, job, error) => {
                let error = error.filter(|error| !error.0.starts_with(b"-ERR Library not found"));
                match (job, error) {
                    (Job::Fence { .. }, error) if error.is_none_or(is_forbidden) => {
                        self.missing_right = error.map(|_| "FUNCTION DELETE");
                        self.go(Step::List, now)
                    }
                    (_, Some(error)) => Next::Refused(refusal("FUNCTION DELETE", error)),
                    (_, None) => done,
                }
            }
            (Step::List | Step::Kill, _, Some(error)) if error.is_server_error() => {
                Next::Refused(refusal("CLIENT", error))
            }
            (Step::List | Step::Kill, Job::Fence { is_repeat: true, .. }, Some(_)) => done,
            (Step::List | Step::Kill, _, Some(_)) => {
                self.missing_right = Some("CLIENT KILL");
                self.go(Step::WaitBlindly, self.began + BLIND_FENCE_TIME)
            }
            (Step::List, ..) if self.hold.is_some() && Reply(&replies[0]).text() != self.hold.as_deref() => {
                Next::Outrun
            }
            (Step::List, &Job::Fence { stamp, is_repeat }, None) => {
                let list = String::from_utf8_lossy(last.text().unwrap_or_default());
                let outdated = list.lines().filter(|line| is_named_before(line, stamp));
                *kills = outdated.filter_map(KillCommand::from_line).collect();
                match now < self.began + FENCE_GRACE && !is_repeat {
                    _ if kills.is_empty() => done,
                    true => self.go(Step::List, now + self.fence_pause),
                    false => self.go(Step::Kill, now),
                }
            }
            _ => done,
        }
    }

    fn go(&mut self, step: Step, at: Duration) -> Next {
        self.step = step;
        Next::SendAt(at)
    }
}
