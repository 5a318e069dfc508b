//! Brings one hidden key to the server that the layout gives it, while proxies serve the pool.
//!
//! The key is deleted where it was only when its own server has the same value, and when neither the key nor the record
//! has changed meanwhile. A value that the own server has already is never replaced. So an interruption at any step loses
//! no value, and a second run completes the first one.

use ringway_resp::reply::{Reply, info_field};
use ringway_resp::write;

use crate::probe::refusal;
use crate::record::{self, KEY};

/// How long the key's own server waits for its replicas, in milliseconds.
const REPLICA_WAIT_MS: &str = "1000";

/// One of the two servers. All commands for one of them must take one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// The server that hides the key.
    Found,
    /// The server that the layout gives the key.
    Home,
}

/// The result for one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// Only its own server has the key, or the key has expired.
    Moved,
    /// Both servers have the key, with different values.
    Conflict,
}

/// The way of one key.
#[derive(Debug)]
pub struct Homecoming {
    database: String,
    key: Vec<u8>,
    /// The version of the record by which the key is hidden. `None` if the servers have none.
    version: Option<u64>,
    step: Step,
}

#[derive(Debug)]
enum Step {
    Reading,
    Inspecting(Value),
    Storing(Value, Replicas),
    Confirming(Replicas),
    Deleting,
}

#[derive(Debug, Clone)]
struct Value {
    dump: Vec<u8>,
    /// In milliseconds. 0 stands for no expiry.
    time_to_live: i64,
}

type Replicas = i64;

impl Homecoming {
    /// Begins the way of a key that the record of this version hides.
    #[must_use]
    pub fn new(database: u8, key: &[u8], version: Option<u64>) -> Self {
        Self { database: database.to_string(), key: key.to_vec(), version, step: Step::Reading }
    }

    /// The next commands, and their server.
    #[must_use]
    pub fn commands(&self) -> (Place, Vec<Vec<u8>>) {
        let of_key = |name: &str| write::command([name.as_bytes(), &self.key]);
        let watch_and_read = || {
            vec![
                write::command(["UNWATCH"]),
                write::command(["SELECT", "0"]),
                write::command(["WATCH", KEY]),
                write::command(["GET", KEY]),
                write::command(["SELECT", &self.database]),
                of_key("WATCH"),
                of_key("DUMP"),
            ]
        };
        let transaction = |command| vec![write::command(["MULTI"]), command, write::command(["EXEC"])];
        match &self.step {
            Step::Reading => (Place::Found, [watch_and_read(), vec![of_key("PTTL")]].concat()),
            Step::Inspecting(_) => (Place::Home, [watch_and_read(), vec![write::command(["INFO"])]].concat()),
            Step::Storing(Value { dump, time_to_live }, _) => {
                let time = time_to_live.to_string();
                (
                    Place::Home,
                    transaction(write::command([b"RESTORE".as_slice(), &self.key, time.as_bytes(), dump])),
                )
            }
            // `WAIT` covers only what precedes the last write of its own connection.
            Step::Confirming(replicas) => {
                let marker = write::command(["PUBLISH", crate::durability::MARKER, ""]);
                (Place::Home, vec![marker, write::command(["WAIT", &replicas.to_string(), REPLICA_WAIT_MS])])
            }
            Step::Deleting => (Place::Found, transaction(of_key("UNLINK"))),
        }
    }

    /// Takes the replies to [`Self::commands`]. `None`: further commands follow.
    ///
    /// # Errors
    /// No further key should be moved. The text is a sentence about the server.
    pub fn take(&mut self, replies: &[Vec<u8>]) -> Result<Option<Arrival>, String> {
        let replies: Vec<Reply<'_>> = replies.iter().map(|reply| Reply(reply)).collect();
        let results = replies.last().into_iter().flat_map(|last| last.items());
        if let Some(error) = replies.iter().copied().chain(results).find(|reply| reply.is_error()) {
            return Err(refusal("a command", error));
        }
        self.step = match (&self.step, replies.as_slice()) {
            (Step::Reading, [_, _, _, record, _, _, dump, time_to_live]) => {
                self.check_record(*record)?;
                match (dump.text(), time_to_live.integer()) {
                    (Some(dump), Some(-1)) => {
                        Step::Inspecting(Value { dump: dump.to_vec(), time_to_live: 0 })
                    }
                    (Some(dump), Some(time_to_live @ 1..)) => {
                        Step::Inspecting(Value { dump: dump.to_vec(), time_to_live })
                    }
                    _ => return Ok(Some(Arrival::Moved)),
                }
            }
            (Step::Inspecting(value), [_, _, _, record, _, _, dump, info]) => {
                self.check_record(*record)?;
                let info = String::from_utf8_lossy(info.text().unwrap_or_default());
                let replicas =
                    info_field(&info, "connected_slaves").and_then(|count| count.parse().ok()).unwrap_or(0);
                match dump.text() {
                    None => Step::Storing(value.clone(), replicas),
                    Some(dump) if dump == value.dump => Step::Confirming(replicas),
                    Some(_) => return Ok(Some(Arrival::Conflict)),
                }
            }
            (Step::Storing(..) | Step::Deleting, [_, _, results]) if results.items().next().is_none() => {
                Step::Reading
            }
            (Step::Storing(_, replicas), _) => Step::Confirming(*replicas),
            (Step::Confirming(replicas), [_, count]) if count.integer() >= Some(*replicas) => Step::Deleting,
            (Step::Confirming(_), _) => return Err("a replica does not follow it".to_owned()),
            (Step::Deleting, _) => return Ok(Some(Arrival::Moved)),
            (Step::Reading | Step::Inspecting(_), _) => return Err("it replies to other commands".to_owned()),
        };
        Ok(None)
    }

    /// A commit or a move may have given the key another server.
    fn check_record(&self, reply: Reply<'_>) -> Result<(), String> {
        let Some(text) = reply.text().filter(|text| !text.is_empty()) else { return Ok(()) };
        match record::summary(text) {
            Some(found) if found.is_serving && Some(found.stamp.version) == self.version => Ok(()),
            _ => Err("its layout has changed".to_owned()),
        }
    }
}
