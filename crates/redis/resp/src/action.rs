//! What a proxy does with each command. Commands that are not named here go to the server of their keys.

/// What a proxy does with a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Sends it to the server of its keys, which must be in one partition.
    ByKey,
    /// Like [`Self::ByKey`] for `EVAL`, whose script the proxy remembers.
    Script,
    /// Like [`Self::ByKey`] for `EVALSHA`, whose script the server may lack.
    ScriptByDigest,
    /// Like [`Self::ByKey`] for `FCALL`.
    Function,
    /// Like [`Self::ByKey`] for a command about a search index, whose documents must be on the index's server.
    Search,
    /// Sends it to the server of its database, if one server has all keys. It is a module's command over many keys.
    Keyless,
    /// Like [`Self::ByKey`] on a connection of its own, because the command may wait.
    Blocking,
    /// Like [`Self::Blocking`] with the option `BLOCK`, and like [`Self::ByKey`] without it.
    ReadStreams,
    /// Sends it to the one server that its channel chooses.
    Publish,
    /// Sends each server its keys.
    Split(Split),
    /// Sends it to one, several or all servers, whatever keys it has.
    Servers(ServerCommand),
    /// Answers it, or changes the state of the client's connection.
    Session(SessionCommand),
    /// Refuses it, because only a single server can answer it.
    Refuse,
}

/// A command whose keys may be on several servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Split {
    /// `MGET`
    Get,
    /// `JSON.MGET`, whose last word is a path.
    GetPath,
    /// `MSET`
    Set,
    /// `DEL`, `EXISTS`, `TOUCH` and `UNLINK`, whose replies add up.
    Count,
}

/// A command about the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "most variants are the names of their commands")]
pub enum ServerCommand {
    /// All servers have the same answer.
    Any,
    /// Its second word decides, as in `SCRIPT LOAD`.
    BySubcommand,
    BackgroundSave,
    DbSize,
    FlushAll,
    FlushDb,
    /// `FT._LIST`
    Indexes,
    Info,
    Keys,
    LastSave,
    RandomKey,
    Scan,
    Wait,
}

/// A command about the client's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "most variants are the names of their commands")]
pub enum SessionCommand {
    Acl,
    Auth,
    Client,
    Cluster,
    /// `ASKING`, `READONLY` and `READWRITE`.
    ClusterMode,
    Discard,
    Echo,
    Exec,
    Hello,
    Multi,
    Ping,
    Quit,
    Reset,
    Role,
    Select,
    Subscribe(Subscription),
    Unsubscribe(Subscription),
    Unwatch,
    Watch,
}

/// The kinds of subscriptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subscription {
    /// `SUBSCRIBE`
    Channel,
    /// `PSUBSCRIBE`
    Pattern,
    /// `SSUBSCRIBE`
    ShardChannel,
}

impl Subscription {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];

    /// The names of the commands that begin and end such a subscription.
    #[must_use]
    pub fn commands(self) -> [&'static str; 2] {
        match self {
            Self::Channel => ["subscribe", "unsubscribe"],
            Self::Pattern => ["psubscribe", "punsubscribe"],
            Self::ShardChannel => ["ssubscribe", "sunsubscribe"],
        }
    }
}

impl Action {
    /// The action for a command that needs code of its own. `name` is in lower case.
    pub(crate) fn of_name(name: &str) -> Option<Self> {
        Some(match name {
            "eval" | "eval_ro" => Self::Script,
            "evalsha" | "evalsha_ro" => Self::ScriptByDigest,
            "fcall" | "fcall_ro" => Self::Function,
            "blmove" | "blpop" | "brpop" | "brpoplpush" | "bzpopmax" | "bzpopmin" => Self::Blocking,
            "xread" | "xreadgroup" => Self::ReadStreams,
            "publish" | "spublish" => Self::Publish,
            "mget" => Self::Split(Split::Get),
            "mset" => Self::Split(Split::Set),
            "del" | "exists" | "touch" | "unlink" => Self::Split(Split::Count),
            // These have keys. Commands without keys are refused unless they are named here.
            "migrate" | "pfdebug" | "restore-asking" | "debug" => Self::Refuse,
            _ => return server_command(name).map(Self::Servers).or(session_command(name).map(Self::Session)),
        })
    }
}

/// Whether a command may change the state of its connection, on which later commands rely.
#[must_use]
pub fn sets_state(name: &[u8]) -> bool {
    use SessionCommand::{Echo, Ping, Role};
    let kind = session_command(&crate::write::echo(name).to_ascii_lowercase());
    kind.is_some_and(|kind| !matches!(kind, Echo | Ping | Role))
}

fn server_command(name: &str) -> Option<ServerCommand> {
    Some(match name {
        "command" | "lolwut" | "time" => ServerCommand::Any,
        "commandlog" | "config" | "function" | "latency" | "memory" | "module" | "pubsub" | "script"
        | "slowlog" => ServerCommand::BySubcommand,
        "bgsave" => ServerCommand::BackgroundSave,
        "dbsize" => ServerCommand::DbSize,
        "flushall" => ServerCommand::FlushAll,
        "flushdb" => ServerCommand::FlushDb,
        "info" => ServerCommand::Info,
        "keys" => ServerCommand::Keys,
        "lastsave" => ServerCommand::LastSave,
        "randomkey" => ServerCommand::RandomKey,
        "scan" => ServerCommand::Scan,
        "wait" | "waitaof" => ServerCommand::Wait,
        _ => return None,
    })
}

fn session_command(name: &str) -> Option<SessionCommand> {
    for kind in Subscription::ALL {
        match kind.commands().iter().position(|command| *command == name) {
            Some(0) => return Some(SessionCommand::Subscribe(kind)),
            Some(_) => return Some(SessionCommand::Unsubscribe(kind)),
            None => {}
        }
    }
    Some(match name {
        "acl" => SessionCommand::Acl,
        "auth" => SessionCommand::Auth,
        "client" => SessionCommand::Client,
        "cluster" => SessionCommand::Cluster,
        "asking" | "readonly" | "readwrite" => SessionCommand::ClusterMode,
        "discard" => SessionCommand::Discard,
        "echo" => SessionCommand::Echo,
        "exec" => SessionCommand::Exec,
        "hello" => SessionCommand::Hello,
        "multi" => SessionCommand::Multi,
        "ping" => SessionCommand::Ping,
        "quit" => SessionCommand::Quit,
        "reset" => SessionCommand::Reset,
        "role" => SessionCommand::Role,
        "select" => SessionCommand::Select,
        "unwatch" => SessionCommand::Unwatch,
        "watch" => SessionCommand::Watch,
        _ => return None,
    })
}
