//! A model of a Redis server. It speaks RESP2, and has the commands that a proxy and the simulated clients send.
//! `tests/redis/model.rs` compares its replies with those of real servers.

mod commands;
mod scripts;
mod streams;
mod transfer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ringway_resp::request::{self, OwnedRequest, Request};
use ringway_resp::{parse_integer, write};

pub use self::scripts::{LYING_SCRIPT, PUSH_SCRIPT, READ_SCRIPT, digest_of};
use super::decisions::record::{self, Summary};

/// A value in a database.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Value {
    Text(Rc<[u8]>),
    List(Rc<Vec<Rc<[u8]>>>),
}

/// What a snapshot or a replica has.
#[derive(Debug, Clone, Default)]
pub struct Data {
    keys: BTreeMap<(u8, Rc<[u8]>), Value>,
    /// The text that the one function library returns.
    library: Option<Rc<[u8]>>,
    /// Grows with each write and each message.
    pub(super) offset: u64,
    /// `master_replid`.
    pub(super) history: u64,
}

/// What a server has done, for the audit.
#[derive(Debug)]
pub(super) enum Effect {
    Pushed {
        key: Vec<u8>,
        value: Vec<u8>,
        /// The last item before this one.
        before: Option<Rc<[u8]>>,
    },
    Published(Vec<u8>),
    /// A text was set: only records are texts.
    Set(Rc<[u8]>),
    Killed(u64),
    Deleted(Vec<u8>),
    /// A connection that watches no key has appended to this key in a transaction.
    PushedWithoutWatch(Vec<u8>),
    /// A mover has stored or deleted a batch of keys.
    BatchWritten,
    /// A mover has read this large key.
    LargeKeyRead(Vec<u8>),
    /// A read has begun to wait for a stream of this length.
    Blocked {
        key: Vec<u8>,
        length: usize,
        has_id: bool,
    },
}

/// One process.
#[derive(Debug, Default)]
pub struct Server {
    /// The server refuses commands that need memory.
    pub is_full: bool,
    /// The primary of a replica.
    pub source: Option<SocketAddr>,
    /// The commands that the user may not send, in lower case.
    pub forbidden: Vec<&'static str>,
    /// The user may not use the keys `ringway:*`.
    pub has_key_prefix: bool,
    /// New connections need a password, which no client has.
    pub(super) needs_password: bool,
    /// The server has an `allkeys` policy.
    pub(super) is_cache: bool,
    /// The time for which each large key blocks the server in `DUMP`, and in `RESTORE`.
    pub(super) large_keys: BTreeMap<Vec<u8>, [Duration; 2]>,
    pub(super) busy_until: Duration,
    /// The time that the present command takes.
    work: Duration,
    pub(super) data: Data,
    /// `run_id`.
    pub(super) process: u64,
    /// `master_replid2`.
    pub(super) former_history: u64,
    /// Writes wait, as during `FAILOVER`.
    pub(super) is_paused: bool,
    /// The offset that the replica has confirmed, if there is one.
    pub(super) replica_offset: Option<u64>,
    pub(super) scripts: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) effects: Vec<Effect>,
    clients: BTreeMap<u64, Client>,
    /// The keys that have changed since the last reports. `None` stands for a flush.
    changed: Vec<Option<Rc<[u8]>>>,
}

#[derive(Debug, Default)]
struct Client {
    name: String,
    database: u8,
    input: VecDeque<OwnedRequest>,
    /// The commands since `MULTI`, and whether one was refused.
    transaction: Option<(Vec<OwnedRequest>, bool)>,
    watched: Vec<(Vec<u8>, Option<Value>)>,
    /// The offset after this client's last write.
    offset: u64,
    /// The prefix of the keys whose changes the client is told.
    tracked: Option<Vec<u8>>,
    /// Without `BCAST`, it is told only of these keys, and once of each.
    read_keys: Option<BTreeSet<Rc<[u8]>>>,
    /// The end of a `WAIT`.
    waits_until: Option<Duration>,
    /// The position after which an `XREAD` waits.
    reads_after: Option<usize>,
    is_unblocked: bool,
    needs_login: bool,
}

impl Data {
    pub(super) fn record(&self) -> Option<Summary> {
        record::summary(self.text(record::KEY).or(self.library())?)
    }

    /// The text of a key in database 0.
    pub(super) fn text(&self, key: &str) -> Option<&[u8]> {
        match self.keys.get(&(0, key.as_bytes().into()))? {
            Value::Text(text) => Some(text),
            Value::List(_) => None,
        }
    }

    pub(super) fn library(&self) -> Option<&[u8]> {
        self.library.as_deref()
    }

    /// The items of a list.
    pub(super) fn list(&self, database: u8, key: &[u8]) -> &[Rc<[u8]>] {
        if let Some(Value::List(list)) = self.keys.get(&(database, key.into())) { list } else { &[] }
    }

    /// Stores a list of one item.
    pub(super) fn plant(&mut self, database: u8, key: &[u8], item: &[u8]) {
        self.keys.insert((database, key.into()), Value::List(Rc::new(vec![item.into()])));
    }
}

impl Server {
    /// Takes bytes of a client. They must be whole commands.
    pub fn receive(&mut self, client: u64, bytes: &[u8]) {
        let new = || Client { needs_login: self.needs_password, ..Client::default() };
        let input = &mut self.clients.entry(client).or_insert_with(new).input;
        request::for_each(bytes, |request| input.push_back(request.to_owned()));
    }

    /// Evicts a key, and reports that.
    pub(super) fn evict(&mut self, database: u8, key: &[u8]) {
        if self.data.keys.remove(&(database, key.into())).is_some() {
            self.data.offset += 1;
            self.changed.push(Some(key.into()));
        }
    }

    pub(super) fn disconnect(&mut self, client: u64) {
        self.clients.remove(&client);
    }

    pub(super) fn clients(&self) -> Vec<u64> {
        self.clients.keys().copied().collect()
    }

    pub(super) fn caching_clients(&self) -> Vec<u64> {
        self.clients.iter().filter(|(_, client)| client.read_keys.is_some()).map(|(id, _)| *id).collect()
    }

    /// The clients whose next command waits.
    pub(super) fn waiting_clients(&self) -> Vec<u64> {
        self.clients.iter().filter(|(_, client)| !client.input.is_empty()).map(|(id, _)| *id).collect()
    }

    /// Executes a client's next command, and returns its reply. `None` if there is none, or if it must wait.
    pub fn step(&mut self, id: u64, now: Duration) -> Option<Vec<u8>> {
        if now < self.busy_until {
            return None;
        }
        let mut client = self.clients.remove(&id)?;
        let reply = client.input.pop_front().and_then(|command| {
            let offset = self.data.offset;
            let reply = self.admit(id, &mut client, command.request(), now);
            if self.data.offset != offset {
                client.offset = self.data.offset;
            }
            if reply.is_none() {
                client.input.push_front(command);
            }
            reply
        });
        self.clients.insert(id, client);
        if !self.work.is_zero() {
            self.busy_until = now + std::mem::take(&mut self.work);
        }
        reply
    }

    fn admit(
        &mut self,
        id: u64,
        client: &mut Client,
        request: Request<'_>,
        now: Duration,
    ) -> Option<Vec<u8>> {
        let name = write::echo(request.word(0)).to_ascii_lowercase();
        let may_replicate = commands::is_write(&name, request)
            || matches!(name.as_str(), "eval" | "evalsha" | "exec" | "publish");
        if client.needs_login {
            return Some(write::error("NOAUTH Authentication required."));
        } else if std::mem::take(&mut client.is_unblocked) {
            return Some(write::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"));
        } else if self.is_paused && may_replicate {
            return None;
        }
        let is_queued = client.transaction.is_some() && name != "exec";
        if let Some(refusal) =
            self.refusal(&name, request, is_queued || commands::needs_memory(&name, request))
        {
            client.transaction.iter_mut().for_each(|(_, is_aborted)| *is_aborted = true);
            return Some(refusal);
        }
        Some(match (name.as_str(), &mut client.transaction) {
            ("exec", _) => self.exec(id, client),
            (_, Some((queued, _))) => {
                queued.push(request.to_owned());
                b"+QUEUED\r\n".to_vec()
            }
            ("xread", _) => return self.read_stream(client, request),
            ("wait", _) => return self.wait(client, request, now),
            _ => self.execute(id, client, &name, request),
        })
    }

    /// Why a command is not executed: the user's rights, the memory, or the role.
    fn refusal(&self, name: &str, request: Request<'_>, needs_memory: bool) -> Option<Vec<u8>> {
        let key = request.word(if name.starts_with("eval") { 3 } else { 1 });
        Some(write::error(if self.forbidden.contains(&name) {
            "NOPERM this user has no permissions to run this command"
        } else if self.has_key_prefix && key.starts_with(b"ringway:") && name != "publish" {
            "NOPERM this user has no permissions to access one of the keys used as arguments"
        } else if self.is_full && needs_memory && self.source.is_none() {
            "OOM command not allowed when used memory > 'maxmemory'."
        } else if self.source.is_some() && commands::is_write(name, request) {
            "READONLY You can't write against a read only replica."
        } else {
            return None;
        }))
    }

    fn exec(&mut self, id: u64, client: &mut Client) -> Vec<u8> {
        let Some((queued, is_aborted)) = client.transaction.take() else {
            return write::error("ERR EXEC without MULTI");
        };
        let has_changed = |(key, value): (Vec<u8>, Option<Value>)| {
            self.data.keys.get(&(client.database, key.into())) != value.as_ref()
        };
        let is_watching = !client.watched.is_empty();
        let has_changed = std::mem::take(&mut client.watched).into_iter().any(has_changed);
        let named = || {
            queued.iter().map(|command| {
                (write::echo(command.request().word(0)).to_ascii_lowercase(), command.request())
            })
        };
        if self.source.is_some() && named().any(|(name, request)| commands::is_write(&name, request)) {
            write::error(
                "EXECABORT Transaction discarded because of: READONLY You can't write against a read only replica.",
            )
        } else if is_aborted {
            write::error("EXECABORT Transaction discarded because of previous errors.")
        } else if has_changed {
            b"*-1\r\n".to_vec()
        } else {
            let unwatched = named().filter(|(name, _)| name == "rpush" && !is_watching);
            self.effects
                .extend(unwatched.map(|(_, request)| Effect::PushedWithoutWatch(request.word(1).to_vec())));
            write::array(
                &named().map(|(name, request)| self.execute(id, client, &name, request)).collect::<Vec<_>>(),
            )
        }
    }

    fn wait(&self, client: &mut Client, request: Request<'_>, now: Duration) -> Option<Vec<u8>> {
        if self.source.is_some() {
            client.waits_until = None;
            return Some(write::error("ERR WAIT cannot be used with replica instances."));
        }
        let [wanted, time] = [1, 2].map(|position| parse_integer(request.word(position)).unwrap_or(0));
        let count = i64::from(self.replica_offset.is_some_and(|offset| offset >= client.offset));
        let end = *client.waits_until.get_or_insert(now + Duration::from_millis(time as u64));
        client.waits_until.take_if(|_| count >= wanted || now >= end).map(|_| write::integer(count))
    }
}
