//! The commands that the proxy answers itself: the login, `SELECT`, `CLIENT` and others.

use std::sync::Arc;
use std::time::Duration;

use ringway_backends::BackendAddress;
use ringway_net::counters::ConnectionEnd;
use ringway_redis_core::DEFAULT_USER;
use ringway_resp::action::SessionCommand;
use ringway_resp::request::Request;
use ringway_resp::{Version, parse_integer, write};

use super::{Call, Session, cluster};
use crate::client::registry::{ClientEntry, ClientLogin};
use crate::options::RedisOptions;

/// Longest name of a client or of its library.
const NAME_BYTES_MAX: usize = 1_024;
/// A client that is told to connect anew has at most this long.
const MOVE_TIME_MAX: Duration = Duration::from_secs(15);

pub(super) const SYNTAX_ERROR: &str = "ERR syntax error";
const CLIENT_HELP: &str = "CLIENT knows the clients of this proxy. Its subcommands are CACHING, CAPA, GETNAME, GETREDIR, \
                           ID, INFO, KILL, LIST, MAINT_NOTIFICATIONS, NO-EVICT, NO-TOUCH, PAUSE, REPLY, SETINFO, SETNAME, \
                           TRACKING, TRACKINGINFO, UNBLOCK and UNPAUSE.";

/// What a client wants to be told before the proxy stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveNotice {
    WithAddress,
    /// The client connects to the address that it used before.
    WithoutAddress,
}

/// A reply, or the text of an error.
pub(super) type Answer = Result<Vec<u8>, &'static str>;

impl Session {
    /// Executes a command that needs no server.
    pub(super) fn own_reply(&mut self, kind: SessionCommand, call: Call<'_>) -> Vec<u8> {
        let Call { planner, request, .. } = call;
        let options = &planner.view.options;
        let answer = match kind {
            SessionCommand::Ping => Ok(self.ping(request)),
            SessionCommand::Echo => Ok(write::string(request.word(1))),
            SessionCommand::Role => Ok(self.role()),
            SessionCommand::Auth => self.auth(options, request),
            SessionCommand::Hello => self.hello(call),
            SessionCommand::Select => self.select(request, planner.keys.facts.databases),
            SessionCommand::Acl => Ok(self.acl(request)),
            SessionCommand::Client => self.client_command(options, request),
            SessionCommand::ClusterMode if self.is_read_only => Ok(write::OK.to_vec()),
            SessionCommand::Cluster | SessionCommand::ClusterMode if self.cluster_port.is_none() => {
                Err("ERR This instance has cluster support disabled")
            }
            SessionCommand::Cluster => {
                Ok(cluster::reply(planner, &self.worker.shared, self.client.entry.local, request))
            }
            SessionCommand::Reset => Ok(self.reset(options)),
            SessionCommand::Unwatch => {
                self.unwatch();
                Ok(write::OK.to_vec())
            }
            _ => Ok(write::OK.to_vec()),
        };
        answer.unwrap_or_else(write::error)
    }

    fn ping(&self, request: Request<'_>) -> Vec<u8> {
        match request.word_count() {
            3.. => write::wrong_arity("ping"),
            _ if self.subscriptions.is_some() && self.dialect.version == Version::Resp2 => {
                write::command([b"pong", request.word(1)])
            }
            2 => write::string(request.word(1)),
            _ => b"+PONG\r\n".to_vec(),
        }
    }

    fn auth(&mut self, options: &RedisOptions, request: Request<'_>) -> Answer {
        match request.word_count() {
            2 if options.users.is_empty() => Err(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            ),
            2 => self.log_in(options, DEFAULT_USER.as_bytes(), request.word(1)),
            3 => self.log_in(options, request.word(1), request.word(2)),
            _ => Err(SYNTAX_ERROR),
        }
    }

    fn log_in(&mut self, options: &RedisOptions, user: &[u8], password: &[u8]) -> Answer {
        let user = str::from_utf8(user).unwrap_or_default();
        let is_open = options.users.is_empty() && user == DEFAULT_USER;
        if !is_open && !options.has_user(user, password) {
            return Err("WRONGPASS invalid username-password pair or user is disabled.");
        }
        self.is_logged_in = true;
        let login = if is_open { ClientLogin::Unneeded } else { ClientLogin::User(user.to_owned()) };
        self.worker.shared.set_login(&self.client.entry, login);
        Ok(write::OK.to_vec())
    }

    fn hello(&mut self, Call { planner, request, .. }: Call<'_>) -> Answer {
        let version = match parse_integer(request.word(1)) {
            _ if request.word_count() == 1 => self.dialect.version,
            Some(2) => Version::Resp2,
            Some(3) => Version::Resp3,
            Some(_) => return Err("NOPROTO unsupported protocol version"),
            None => return Err("ERR Protocol version is not an integer or out of range"),
        };
        let (mut position, mut name) = (2, None);
        while position < request.word_count() {
            let left = request.word_count() - position - 1;
            if request.has_word(position, "AUTH") && left >= 2 {
                self.log_in(&planner.view.options, request.word(position + 1), request.word(position + 2))?;
                position += 3;
            } else if request.has_word(position, "SETNAME") && left >= 1 {
                name = Some(valid_name(request.word(position + 1))?);
                position += 2;
            } else {
                return Err("ERR Syntax error in HELLO option");
            }
        }
        if !self.is_logged_in {
            return Err(
                "NOAUTH HELLO must be called with the client already authenticated, or with the option AUTH",
            );
        }
        if let Some(name) = name {
            self.client.entry.details().name = name;
        }
        self.set_dialect(self.dialect.database, version);
        let commands = &planner.keys.facts.commands;
        let module = |(name, number): &(String, i64)| {
            let (path, arguments) = (write::string(""), b"*0\r\n".to_vec());
            let fields = [
                ("name", write::string(name)),
                ("ver", write::integer(*number)),
                ("path", path),
                ("args", arguments),
            ];
            write::map(version, &fields)
        };
        let fields = [
            ("server", write::string(&commands.server)),
            ("version", write::string(&commands.version)),
            ("proto", write::integer(version.number())),
            ("id", write::integer(self.client.entry.id)),
            ("mode", write::string(if self.cluster_port.is_some() { "cluster" } else { "standalone" })),
            ("role", write::string(if self.is_read_only { "replica" } else { "master" })),
            ("modules", write::array(&commands.modules.iter().map(module).collect::<Vec<_>>())),
        ];
        Ok(write::map(version, &fields))
    }

    fn select(&mut self, request: Request<'_>, databases: u16) -> Answer {
        let number = parse_integer(request.word(1)).ok_or("ERR value is not an integer or out of range")?;
        if self.worker.is_cluster && number != 0 {
            return Err("ERR SELECT is not allowed in cluster mode");
        }
        let database = u8::try_from(number).ok().filter(|database| u16::from(*database) < databases);
        self.set_dialect(database.ok_or("ERR DB index is out of range")?, self.dialect.version);
        Ok(write::OK.to_vec())
    }

    fn reset(&mut self, options: &RedisOptions) -> Vec<u8> {
        self.unwatch();
        (self.transaction, self.subscriptions, self.move_notice, self.tracking) = (None, None, None, None);
        self.is_logged_in = options.users.is_empty();
        self.set_dialect(0, Version::Resp2);
        self.client.silent_until.set(0);
        self.worker.shared.set_login(&self.client.entry, ClientLogin::at_start(options));
        let mut details = self.client.entry.details();
        details.name.clear();
        details.subscriptions = [0; 3];
        b"+RESET\r\n".to_vec()
    }

    fn acl(&self, request: Request<'_>) -> Vec<u8> {
        match request.has_word(1, "WHOAMI") {
            true => write::string(self.client.entry.details().login.user()),
            false => write::error(
                "ERR ringway has users of its own, in `redis.users`; only ACL WHOAMI is possible",
            ),
        }
    }

    fn client_command(&mut self, options: &RedisOptions, request: Request<'_>) -> Answer {
        let (entry, version) = (&self.client.entry, self.dialect.version);
        match (write::echo(request.word(1)).to_ascii_lowercase().as_str(), request.word_count()) {
            ("id", 2) => return Ok(write::integer(entry.id)),
            ("info", 2) => return Ok(write::verbatim(version, &entry.describe())),
            ("help", 2) => return Ok(write::command([CLIENT_HELP])),
            ("getname", 2) => {
                let name = &entry.details().name;
                return Ok(if name.is_empty() { write::null(version) } else { write::string(name) });
            }
            ("list", _) => {
                let lines: String =
                    self.select_clients(request, false)?.iter().map(|client| client.describe()).collect();
                return Ok(write::verbatim(version, &lines));
            }
            ("tracking", 3..) => return self.switch_tracking(request),
            ("caching", 3) => return self.opt(request),
            ("trackinginfo", 2) => return Ok(self.tracking_info()),
            ("getredir", 2) => return Ok(self.tracking_redirect()),
            ("kill", 3..) => return self.kill(request),
            ("pause", 3 | 4) => return self.pause(request),
            ("unpause", 2) => self.worker.shared.clients.end_pause(self.pause_scope()),
            ("unblock", 3 | 4) => return self.unblock(request),
            ("setname", 3) => entry.details().name = valid_name(request.word(2))?,
            ("setinfo", 4) if request.has_word(2, "LIB-NAME") => {
                entry.details().library = valid_name(request.word(3))?
            }
            ("setinfo", 4) if request.has_word(2, "LIB-VER") => {
                entry.details().library_version = valid_name(request.word(3))?;
            }
            ("no-evict" | "no-touch", 3) | ("capa", 3..) => {}
            ("reply", 3) => {
                self.client.silent_until.set(match request.word(2).to_ascii_lowercase().as_slice() {
                    b"on" => 0,
                    b"off" => u64::MAX,
                    b"skip" => self.client.silent_until.get().max(self.client.next_place() + 2),
                    _ => return Err(SYNTAX_ERROR),
                })
            }
            ("maint_notifications", 3..) if request.has_word(2, "OFF") => self.move_notice = None,
            ("maint_notifications", 3..) if self.accept_notice(options, request) => {}
            (
                name @ ("id" | "info" | "getname" | "kill" | "setname" | "setinfo" | "reply" | "pause"
                | "unpause" | "unblock" | "tracking" | "caching" | "trackinginfo" | "getredir"),
                _,
            ) => {
                return Ok(write::wrong_arity(&format!("client|{name}")));
            }
            _ => return Ok(write::unknown_subcommand("CLIENT", request.word(1))),
        }
        Ok(write::OK.to_vec())
    }

    fn kill(&mut self, request: Request<'_>) -> Answer {
        if request.word_count() > 3 {
            let clients = self.select_clients(request, true)?;
            return Ok(write::integer(clients.iter().filter(|client| self.kill_one(client)).count()));
        }
        let clients = self.worker.shared.clients.all();
        let mut named = clients.iter().filter(|client| client.peer.to_string().as_bytes() == request.word(2));
        named.find(|client| self.kill_one(client)).map(|_| write::OK.to_vec()).ok_or("ERR No such client")
    }

    /// Closes another client at once, and this one after its replies. `false` if the client was closed already.
    fn kill_one(&mut self, client: &ClientEntry) -> bool {
        let is_own = client.id == self.client.entry.id;
        self.has_killed_itself |= is_own;
        is_own || (self.reaches(client) && client.close(ConnectionEnd::Finished))
    }

    /// The clients that pass the filters of `CLIENT LIST` or `CLIENT KILL`.
    fn select_clients(
        &self,
        request: Request<'_>,
        mut skips_own: bool,
    ) -> Result<Vec<Arc<ClientEntry>>, &'static str> {
        let (mut clients, mut position) = (self.worker.shared.clients.all(), 2);
        while position < request.word_count() {
            let value = str::from_utf8(request.word(position + 1)).unwrap_or_default();
            let is_subscriber = |client: &ClientEntry| client.details().subscriptions != [0; 3];
            match request.word(position).to_ascii_lowercase().as_slice() {
                _ if value.is_empty() => return Err(SYNTAX_ERROR),
                b"id" => {
                    let ids: Vec<i64> = request.words_from(position + 1).map_while(parse_integer).collect();
                    clients.retain(|client| ids.contains(&(client.id as i64)));
                    position += ids.len().checked_sub(1).ok_or(SYNTAX_ERROR)?;
                }
                b"addr" => clients.retain(|client| client.peer.to_string() == value),
                b"laddr" => clients.retain(|client| client.local.to_string() == value),
                b"user" => clients.retain(|client| client.details().login.user() == value),
                b"type" => clients.retain(|client| {
                    value.eq_ignore_ascii_case(if is_subscriber(client) { "pubsub" } else { "normal" })
                }),
                b"skipme" if value.eq_ignore_ascii_case("yes") => skips_own = true,
                b"skipme" if value.eq_ignore_ascii_case("no") => skips_own = false,
                _ => return Err(SYNTAX_ERROR),
            }
            position += 2;
        }
        clients.retain(|client| !skips_own || client.id != self.client.entry.id);
        Ok(clients)
    }

    /// Takes `CLIENT MAINT_NOTIFICATIONS ON`. `false` if the proxy cannot tell this client where to go.
    fn accept_notice(&mut self, options: &RedisOptions, request: Request<'_>) -> bool {
        let kind = if request.has_word(3, "moving-endpoint-type") {
            request.word(4).to_ascii_lowercase()
        } else {
            Vec::new()
        };
        // A client with TLS would compare the certificate with an IP address.
        let needs_name = options.has_tls && !matches!(options.advertise, Some(BackendAddress::Host(..)));
        self.move_notice = match kind.as_slice() {
            _ if !request.has_word(2, "ON")
                || self.dialect.version == Version::Resp2
                || self.cluster_port.is_some() =>
            {
                None
            }
            b"none" => Some(MoveNotice::WithoutAddress),
            // That address leads to the primaries.
            _ if self.is_read_only && options.advertise.is_some() => None,
            _ if needs_name && kind.ends_with(b"fqdn") => None,
            _ => Some(MoveNotice::WithAddress),
        };
        self.move_notice.is_some()
    }

    /// Tells the client to connect anew, if it has asked for that. Returns the time that it has.
    pub(crate) fn announce_move(&self) -> Option<Duration> {
        let (notice, options) = (self.move_notice?, &self.view().options);
        if self.dialect.version == Version::Resp2 || self.may_hang_at_notice() {
            return None;
        }
        let address = match (notice, &options.advertise) {
            // Some clients end their process on a null that they have not asked for.
            (MoveNotice::WithoutAddress, _) => write::null(Version::Resp3),
            (_, Some(address)) => write::string(address.to_string()),
            (_, None) => write::string(cluster::canonical(self.client.entry.local).to_string()),
        };
        // The worker cuts its connections off at the end of the drain.
        let seconds = options.drain_time.min(MOVE_TIME_MAX).as_secs().saturating_sub(1).max(1);
        // redis-py ignores a number that it has seen, also from another proxy.
        let number = getrandom::u32().map_or(self.client.entry.id, |random| u64::from(random >> 1));
        let words = [write::string("MOVING"), write::integer(number), write::integer(seconds), address];
        self.client.push(&write::push(Version::Resp3, &words));
        Some(Duration::from_secs(seconds))
    }

    /// After one `MOVING`, redis-py replaces all connections of its pool. Celery then waits for ever on a connection that
    /// lacks its pattern subscriptions. That connection may be at another proxy, so the servers tell whether there is one.
    fn may_hang_at_notice(&self) -> bool {
        let has_subscribers = self.view().keyspace(0).is_ok_and(|keys| keys.facts.has_pattern_subscribers);
        has_subscribers && self.client.entry.details().library.starts_with("redis-py")
    }
}

/// A name for `CLIENT LIST`, in whose lines spaces separate the fields.
fn valid_name(name: &[u8]) -> Result<String, &'static str> {
    match name.len() <= NAME_BYTES_MAX && name.iter().all(u8::is_ascii_graphic) {
        true => Ok(String::from_utf8_lossy(name).into_owned()),
        false => Err("ERR Client names cannot contain spaces, newlines or special characters."),
    }
}
