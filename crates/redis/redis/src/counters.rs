//! Where a command is counted when it ends: once, by pool, by command and by the cause of its error.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use ringway_dispatch::access_log::WorkerAccessLog;
use ringway_dispatch::metrics::{
    Durations, Histogram, Observation, RequestClass, RouteMetrics, StatusClass, WorkerMetrics,
};
use ringway_net::counters::Counter;
use ringway_reason::Reason;
use ringway_reason::advice::{Advice, SLOW};
use ringway_resp::keys::together_setting;
use ringway_resp::label::CommandLabel;
use ringway_resp::reply::Reply;

use crate::log_line::LogLine;
use crate::reads::ReadCounters;
use crate::service::Shared;

/// The label in `ringway_errors_total` of a client that is closed because of its memory.
const CLIENT_MEMORY: &str = "client_memory";
const CROSSSLOT: &str = "crossslot";
const UNDECLARED_KEYS: &str = "undeclared_keys";
const WRONG_PASSWORD: &str = "wrong_password";
const NOT_LOGGED_IN: &str = "not_logged_in";
const READ_ONLY: &str = "read_only";
const REFUSED_COMMAND: &str = "refused_command";
/// Causes of a server's errors. They are no errors of the proxy, so only the diagnosis has them.
const NO_PERMISSION: &str = "no_permission";
const SERVER_ERROR: &str = "server_error";

/// One worker's counters for a pool, and its access log.
pub(crate) struct Counters {
    metrics: WorkerMetrics,
    pool: RouteMetrics,
    commands: Arc<CommandCells>,
    pub(crate) reads: Arc<ReadCounters>,
    pub(crate) access_log: Option<Rc<WorkerAccessLog<LogLine>>>,
}

/// Who has made a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Server,
    /// The proxy has answered the command itself.
    Proxy,
    /// The proxy could not read the command, or get the reply of a server.
    Failure(Reason),
}

/// An error reply of the proxy that is no fault of the command.
pub(crate) struct Failure {
    pub(crate) reason: Reason,
    pub(crate) reply: Vec<u8>,
}

/// The counters of all workers by command.
#[derive(Debug, Default)]
pub(crate) struct PoolCommands(Mutex<Vec<Arc<CommandCells>>>);

type CommandCells = [CommandCell; CommandLabel::COUNT];

#[derive(Debug, Default)]
struct CommandCell {
    /// All commands have a duration, so its count includes the errors.
    duration: Histogram,
    client_errors: Counter,
    server_errors: Counter,
}

/// The commands with one label, at all workers.
pub(crate) struct CommandTotals {
    pub(crate) label: CommandLabel,
    pub(crate) durations: Durations,
    pub(crate) client_errors: u64,
    pub(crate) server_errors: u64,
}

/// The class under which a server's reply is counted.
#[inline]
pub(crate) fn status_of(reply: Reply<'_>) -> StatusClass {
    match reply.is_error() {
        false => StatusClass::Success,
        true if reply.is_server_error() => StatusClass::ServerError,
        true => StatusClass::ClientError,
    }
}

impl Counters {
    pub(crate) fn new(
        Shared { pool, commands, reads, .. }: &Shared,
        metrics: WorkerMetrics,
        access_log: Option<Rc<WorkerAccessLog<LogLine>>>,
    ) -> Self {
        let own = Arc::new(std::array::from_fn(|_| CommandCell::default()));
        commands.0.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&own));
        Self {
            pool: metrics.pool_metrics(pool, None),
            metrics,
            commands: own,
            reads: reads.add_worker(),
            access_log,
        }
    }

    /// Counts the reply to a command, and returns its class.
    pub(crate) fn reply(
        &self,
        (class, label, origin): (RequestClass, CommandLabel, Origin),
        reply: Reply<'_>,
        elapsed: Observation,
    ) -> StatusClass {
        let status = if reply.is_error() { self.error(label, origin, reply) } else { StatusClass::Success };
        self.count(class, label, status, elapsed);
        status
    }

    /// Counts a command that has ended, without the cause of an error.
    #[inline(always)]
    pub(crate) fn count(
        &self,
        class: RequestClass,
        label: CommandLabel,
        status: StatusClass,
        elapsed: Observation,
    ) {
        self.pool.response(class, status, elapsed);
        self.commands[label.index()].duration.observe(elapsed);
    }

    /// Counts commands whose client has left before their replies.
    pub(crate) fn abandoned(&self, count: usize) {
        self.pool.abandoned(count as u64);
    }

    /// Counts a client that is closed because of its memory.
    pub(crate) fn client_memory(&self, setting: &str) {
        self.metrics.route_error(&self.pool, CLIENT_MEMORY, StatusClass::ClientError, setting.as_bytes());
    }

    /// Counts the cause of a `CROSSSLOT`. Its example names the group that has these patterns.
    pub(crate) fn crossslot(&self, command: &str, patterns: &BTreeSet<String>) {
        let mut example = format!("{} got CROSSSLOT", command.to_uppercase());
        if !patterns.is_empty() {
            example += &format!(", and needs {}", together_setting(patterns.iter().map(String::as_str)));
        }
        self.metrics.route_error(&self.pool, CROSSSLOT, StatusClass::ClientError, example.as_bytes());
    }

    /// Finds the cause by the error's code, as clients do.
    #[cold]
    fn error(&self, label: CommandLabel, origin: Origin, reply: Reply<'_>) -> StatusClass {
        let text = reply.text().unwrap_or_default();
        let code = text.split(|byte| *byte == b' ').next().unwrap_or_default();
        let status = match origin {
            Origin::Failure(reason) => reason.status().into(),
            Origin::Proxy if code == b"READONLY" => StatusClass::ClientError,
            Origin::Server | Origin::Proxy => status_of(reply),
        };
        let cell = &self.commands[label.index()];
        if status == StatusClass::ServerError { &cell.server_errors } else { &cell.client_errors }
            .increment();
        // The rest of the text repeats the arguments of an unknown command, which may be secrets.
        let shown = text
            .split(|byte| *byte == b',')
            .next()
            .filter(|_| origin == Origin::Proxy && code == b"ERR")
            .unwrap_or(text);
        let name =
            if label == CommandLabel::OTHER { String::new() } else { label.text().to_uppercase() + " got " };
        let example = [name.as_bytes(), shown].concat();
        let own = |cause| self.metrics.route_error(&self.pool, cause, status, &example);
        match (origin, code) {
            (Origin::Failure(reason), _) => own(reason.label()),
            (Origin::Proxy, b"READONLY") => own(READ_ONLY),
            (Origin::Proxy, b"UNDECLARED") => own(UNDECLARED_KEYS),
            (Origin::Proxy, b"WRONGPASS") => own(WRONG_PASSWORD),
            // Health checks send `PING` without a login, and libraries find out with `HELLO` that they need one.
            (Origin::Proxy, b"NOAUTH") if label != CommandLabel::OTHER && label.text() != "ping" => {
                own(NOT_LOGGED_IN)
            }
            (Origin::Proxy, b"ERR") => own(REFUSED_COMMAND),
            (Origin::Server, b"NOPERM") => self.pool.cause(NO_PERMISSION, status, &example),
            (Origin::Server, _) if status == StatusClass::ServerError => {
                self.pool.cause(SERVER_ERROR, status, &example)
            }
            _ => {}
        }
        status
    }
}

impl PoolCommands {
    /// The commands that clients have sent.
    pub(crate) fn totals(&self) -> Vec<CommandTotals> {
        let workers = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let totals = CommandLabel::all().map(|label| {
            let cells = || workers.iter().map(|cells| &cells[label.index()]);
            CommandTotals {
                label,
                client_errors: cells().map(|cell| cell.client_errors.value()).sum(),
                server_errors: cells().map(|cell| cell.server_errors.value()).sum(),
                durations: Durations::sum_of(cells().map(|cell| &cell.duration)),
            }
        });
        totals.filter(|totals| totals.durations.count() > 0).collect()
    }
}

/// The explanation of a cause. The general advice to restart or remove a server is replaced, because both can lose keys.
pub(crate) fn advice(cause: &str) -> Option<Advice> {
    Some(match cause {
        CROSSSLOT => Advice::new(
            "their keys are in several partitions, which gives CROSSSLOT",
            "give these keys the same {tag}, name their prefix in `redis.together`, or give the application a database \
             of its own; `redis.transactions: split` allows transactions that are not atomic",
        )
        .never_noise(),
        UNDECLARED_KEYS => Advice::new(
            "their scripts may build keys, which would be stored at the wrong server",
            "write the group from the error into `redis.together`, or give the application a database of its own; a \
             script that builds no keys goes into `redis.trusted_scripts`",
        )
        .never_noise(),
        WRONG_PASSWORD => Advice::new(
            "their user or password is wrong",
            "correct the clients' login, or `redis.users`; the access log names the clients",
        )
        .never_noise(),
        NOT_LOGGED_IN => {
            Advice::new("their clients have not logged in", "give the clients a password of `redis.users`")
                .never_noise()
        }
        READ_ONLY => {
            Advice::new("they write, and have come to `redis.read_listen`", "send writes to `redis.listen`")
                .never_noise()
        }
        REFUSED_COMMAND => Advice::new(
            "the proxy does not take them",
            "correct the application; docs/guide/redis-commands.md lists the commands that are refused",
        ),
        NO_PERMISSION => Advice::new(
            "a server does not allow them to the proxy's user",
            "give that user the rights with `ACL SETUSER`, sent to the server itself",
        )
        .of_servers()
        .never_noise(),
        SLOW => Advice::new(
            "a server is slow",
            "`SLOWLOG GET` at the server names commands that block it; else look at its CPU and network",
        ),
        SERVER_ERROR => {
            Advice::new("servers reply with errors", "see the other findings, and the logs of the servers")
        }
        CLIENT_MEMORY => Advice::new(
            "their clients needed too much memory, and were closed",
            "raise that setting in `redis`, or let the clients ask for less at once",
        )
        .never_noise(),
        _ if cause == Reason::HoldExpired.label() => {
            Advice::new("their servers cannot be used", "see the findings about these servers")
        }
        _ => return None,
    })
}
