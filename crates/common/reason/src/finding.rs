//! What an operator must know, as data. Views render a [`Finding`], and no code reads its sentences.

use crate::failure::Failure;

/// A fault or a risk, with the next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The kind of fault. With the subject, it identifies the finding while its sentences change.
    pub code: Code,
    /// Problem or warning.
    pub severity: Severity,
    /// What the finding is about.
    pub subject: Subject,
    /// What is wrong, as a sentence that names the subject.
    pub fault: String,
    /// The next step.
    pub remedy: Option<String>,
    /// The digest for `ringway commit` that the remedy names.
    pub digest: Option<String>,
    /// What ties the finding to others of the same cause.
    pub clues: Box<Clues>,
}

/// What a finding knows about its cause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clues {
    /// How backends fail.
    pub failure: Option<Failure>,
    /// The label of most errors, such as `hold_expired`; or that of [`Code::CpuShortage`] in its symptoms.
    pub reason: Option<String>,
    /// That reason as a clause for a headline.
    pub because: Option<String>,
    /// The backends that have the failures, if the subject is no backend.
    pub suspects: Vec<String>,
    /// The fault without its explanation, for a place that has named the cause.
    pub brief: Option<String>,
    /// Replaces the headline of the code.
    pub headline: Option<String>,
    /// What all clients of the pool get, if no other finding says so.
    pub impact: Option<String>,
    /// Most requests fail or are refused at present. Other findings about requests may have outlasted their cause.
    pub is_ongoing_outage: bool,
}

/// Whether a finding makes `ringway status` fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The finding needs attention before it becomes a problem, or concerns few requests.
    Warning,
    /// Requests fail, or one more fault would make them fail.
    Problem,
}

/// What a finding is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The whole pool, or the whole storage cluster.
    Pool,
    /// The backend or storage node with this name.
    Backend(String),
    /// The route with this name.
    Route(String),
    /// The table with this name.
    Table(String),
    /// The errors that have the cause with this label.
    Cause(String),
    /// The process, whatever pools it has.
    Process,
}

impl Subject {
    /// The name of the backend, if the subject is one.
    #[must_use]
    pub fn backend(&self) -> Option<&str> {
        if let Self::Backend(name) = self { Some(name) } else { None }
    }
}

/// Declares [`Code`] with the label and the headline of each code, as a template for [`inflect`].
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident: $label:literal, $headline:literal;)+) => {
        /// The kinds of findings.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[$doc])* $name,)+
        }

        impl Code {
            /// The stable name in JSON and in metrics.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)+ }
            }

            /// The code with this label; [`Self::Other`] for that of a later version.
            #[must_use]
            pub fn of_label(label: &str) -> Self {
                match label { $($label => Self::$name,)+ _ => Self::Other }
            }

            const fn headline(self) -> &'static str {
                match self { $(Self::$name => $headline,)+ }
            }
        }
    };
}

codes! {
    /// The list of backends cannot be used.
    ListUnusable: "list_unusable", "The list of backends cannot be used";
    /// The listed backends belong to different pools.
    MixedPools: "mixed_pools", "The servers belong to different pools";
    /// The first placement waits for a backend, or has failed.
    NotPlaced: "not_placed", "The pool is not in use yet";
    /// Stored keys are not where the settings place them.
    MisplacedKeys: "misplaced_keys", "Keys are on the wrong servers";
    /// The settings differ from the placement in force.
    ChangePending: "change_pending", "A change waits for a commit";
    /// Keys are moving between the backends of a pool.
    KeysMoving: "keys_moving", "Keys are moving";
    /// A move of keys makes no progress.
    MoveStalled: "move_stalled", "A move of keys is stalled";
    /// The companion of a store serves none of its keys.
    StoreWaits: "store_waits", "{} do[es|] not serve";
    /// Proxies send many requests to companions that do not own their keys.
    Misrouted: "misrouted", "Requests take a second hop";
    /// A commit is accepted, and waits for a backend.
    CommitIncomplete: "commit_incomplete", "A commit is incomplete";
    /// A commit was begun, and its outcome is unknown.
    CommitUndecided: "commit_undecided", "A commit is undecided";
    /// A commit could not end the connections of other proxies.
    CommitUnfenced: "commit_unfenced", "Other proxies may use the old layout";
    /// A backend cannot be reached, or refuses the proxy.
    BackendUnusable: "backend_unusable", "{} cannot be used";
    /// A backend has the data of another backend or pool.
    WrongBackend: "wrong_backend", "{} has the wrong data";
    /// A backend has lost its data.
    DataLost: "data_lost", "{} has lost its data";
    /// A backend does not take the record of the placement.
    RecordNotWritten: "record_not_written", "{} does not store the layout";
    /// A backend refuses writes, because its memory is full.
    BackendFull: "backend_full", "{} [is|are] full";
    /// A backend refuses writes for another reason.
    WritesRefused: "writes_refused", "{} refuse[s|] writes";
    /// A backend cannot save its data.
    SaveFailed: "save_failed", "{} cannot save [its|their] data";
    /// A backend takes no further connection.
    ConnectionsRefused: "connections_refused", "{} [is|are] at the limit of connections";
    /// A backend deletes keys when its memory is full.
    Evicts: "evicts", "{} delete[s|] keys when [it is|they are] full";
    /// Two addresses of a backend call themselves its primary.
    TwoPrimaries: "two_primaries", "{} has two primaries";
    /// A primary would take writes after it has become a replica.
    WritableReplica: "writable_replica", "{} would take writes as a replica";
    /// A replica that should serve reads does not.
    ReplicaUnused: "replica_unused", "A replica of {} serves no reads";
    /// A replica has current data, and fails reads.
    ReplicaFails: "replica_fails", "A replica of {} fails reads";
    /// No backend is in the proxy's zone.
    ZoneUnmatched: "zone_unmatched", "No backend is in this proxy's zone";
    /// The proxy's zone has far fewer backends than the other zones.
    ZoneSmall: "zone_small", "This proxy's zone has few backends";
    /// A backend does not report changed keys, so clients cannot keep values in their caches.
    CachesUnused: "caches_unused", "{} keeps clients from caching";
    /// The coordinators do not confirm the primary in use.
    PrimaryUnconfirmed: "primary_unconfirmed", "The primary of {} is not confirmed";
    /// The backends differ in a setting or in stored code.
    BackendsDiffer: "backends_differ", "The servers differ";
    /// A backend has an extension whose commands the proxy does not know.
    UnknownExtension: "unknown_extension", "{} has an unknown extension";
    /// The backends form a cluster of their own, which has a fault.
    ClusterFault: "cluster_fault", "The cluster of the servers has a fault";
    /// A client has paused the pool.
    Paused: "paused", "A client has paused the pool";
    /// A client's requests use keys that they do not declare.
    UndeclaredKeys: "undeclared_keys", "A client uses keys that it does not declare";
    /// A backend refuses the newest password, and takes a former one.
    PasswordRefused: "password_refused", "{} refuse[s|] the new password";
    /// The file of a password cannot be used, and the last password stays in use.
    PasswordUnreadable: "password_unreadable", "A password cannot be read";
    /// The process cannot serve yet.
    NotReady: "not_ready", "The process is not ready";
    /// The backends have not had their first health check.
    NotChecked: "not_checked", "The backends have not been checked yet";
    /// A backend or a storage node is not alive.
    BackendDown: "backend_down", "{} [is|are] down";
    /// A server runs, and the process that announces it does not.
    CompanionDown: "companion_down", "The companion of {} is down";
    /// Announced backends have vanished, and their companions' group must not evict them.
    EvictionSuspended: "eviction_suspended", "Vanished backends are not evicted";
    /// All announced backends of a pool are drained or evicted.
    NoActiveBackend: "no_active_backend", "No backend is active";
    /// So many nodes look dead that all are tried.
    HealthIgnored: "health_ignored", "Most backends look dead";
    /// The source of the list fails, and an earlier list stays in use.
    ListOutdated: "list_outdated", "The list of backends is not followed";
    /// The host names of backends do not resolve.
    HostUnresolved: "host_unresolved", "Host names do not resolve";
    /// Entries of the list are invalid, or contradict other entries.
    EntryUnusable: "entry_unusable", "Entries of the list cannot be used";
    /// A new or removed SRV record has changed the names of other backends.
    BackendRenamed: "backend_renamed", "Backends have got other names";
    /// A backend or node is drained.
    Drained: "drained", "{} is drained";
    /// Many of all requests fail.
    RequestsFail: "requests_fail", "Requests fail";
    /// Many requests of a route fail.
    RouteFails: "route_fails", "Requests on {} fail";
    /// Many requests to a backend fail.
    BackendFails: "backend_fails", "{} fails";
    /// Requests to a backend return to the proxy.
    OwnBackend: "own_backend", "{} lead[s|] back to this proxy";
    /// A backend answers far more requests with 4xx than the others.
    BackendRejects: "backend_rejects", "{} reject[s|] requests";
    /// The backends of a pool respond to nearly all requests with the same 4xx.
    RequestsRejected: "requests_rejected", "The backends reject nearly all requests";
    /// Many clients leave before their response begins.
    ClientsGiveUp: "clients_give_up", "Clients give up waiting";
    /// Requests are refused for a cause that an operator can mend.
    Refusals: "refusals", "Requests are refused";
    /// New connections of clients are closed at once.
    ClientsRefused: "clients_refused", "Connections are refused";
    /// Connections of clients have as many streams as they may.
    StreamsAtLimit: "streams_at_limit", "Connections are at their limit of streams";
    /// Many TLS handshakes of clients fail.
    HandshakesFail: "handshakes_fail", "TLS handshakes fail";
    /// A pool is much slower than it was, or a backend than the others.
    Slow: "slow", "{} [is|are] slow";
    /// A backend gets many more requests than the others.
    HotBackend: "hot_backend", "{} is busier than the others";
    /// One key gets a large share of the requests.
    HotKey: "hot_key", "One key is hot";
    /// Nearly all requests have the same key, so only one backend works.
    OneKey: "one_key", "All requests have one key";
    /// Many requests wait long in the queue of a backend, or are refused there.
    LongQueue: "long_queue", "Requests wait for {}";
    /// The source of a table cannot be used.
    TableUnusable: "table_unusable", "The source of {} cannot be used";
    /// Rows of a table name a pool that the proxy lacks.
    PoolMissing: "pool_missing", "Rows of {} name an unknown pool";
    /// A row of a table is being moved.
    RowMoving: "row_moving", "A row of {} is being moved";
    /// Rows of a table were left on hold.
    RowsOnHold: "rows_on_hold", "Rows of {} are on hold";
    /// The last reload was refused.
    ReloadRefused: "reload_refused", "The last reload was refused";
    /// The last hot restart has failed.
    RestartFailed: "restart_failed", "The last restart has failed";
    /// The state file cannot be written, so a start would not know the committed lists and the sizes of tables.
    StateNotSaved: "state_not_saved", "The state file cannot be written";
    /// The file has changes that need a restart.
    RestartNeeded: "restart_needed", "Changes need a restart";
    /// The files of a certificate cannot be read.
    CertificateUnreadable: "certificate_unreadable", "A certificate cannot be read";
    /// A certificate expires soon, or has expired.
    Certificate: "certificate", "A certificate needs attention";
    /// A member can be reached only in part.
    BrokenPath: "broken_path", "{} can be reached only in part";
    /// A process sends gossip that cannot be decrypted.
    WrongKeyring: "wrong_keyring", "Gossip cannot be decrypted";
    /// Clocks differ.
    WrongClock: "wrong_clock", "A clock is wrong";
    /// The admin listener of a node does not respond.
    AdminUnreachable: "admin_unreachable", "{} send[s|] no report";
    /// Partitions have lost the disks of a quorum.
    QuorumLost: "quorum_lost", "Partitions have lost their quorum for good";
    /// Partitions have too few owners alive for a quorum.
    NoQuorum: "no_quorum", "Partitions have no quorum";
    /// Partitions have no owner that serves them.
    Unserved: "unserved", "Partitions are not served";
    /// Partitions have enough owners, and none of them leads.
    NoPrimary: "no_primary", "Partitions have no primary";
    /// The primary of the latest claim is unknown.
    HeldBack: "held_back", "Partitions are held back";
    /// Partitions have fewer copies than they should.
    CopiesMissing: "copies_missing", "Copies are missing";
    /// The copies of a node lack committed writes.
    CopiesLag: "copies_lag", "{} lack[s|] the latest writes";
    /// A node cannot read the log of a partition.
    LogUnreadable: "log_unreadable", "{} cannot read a log";
    /// The disk of a node that has just started is not known yet.
    DiskUnknown: "disk_unknown", "{} has just started";
    /// Disks are full.
    DiskFull: "disk_full", "Disk space has run out[| at {}]";
    /// The disk of a node will soon be full.
    DiskLow: "disk_low", "Disk space is running out[| at {}]";
    /// The disk of a node fails.
    DiskFails: "disk_fails", "The disk of {} fails";
    /// A node is too slow or too unsteady to lead partitions.
    NodeImpaired: "node_impaired", "{} leads no partitions";
    /// An operator has paused the moves.
    MovesPaused: "moves_paused", "Moves are paused";
    /// Requests are refused because storage nodes cannot serve them soon.
    Overloaded: "overloaded", "The cluster is overloaded";
    /// Spans do not reach the collector of traces.
    SpansDropped: "spans_dropped", "Spans do not reach the collector";
    /// Lines of the access log are lost.
    AccessLogFails: "access_log_fails", "The access log cannot be written";
    /// A node waits so long for CPU time that other findings follow.
    CpuShortage: "cpu_shortage", "{} lack[s|] CPU time";
    /// New requests and connections wait for the CPU time of this process.
    WorkersSaturated: "workers_saturated", "This process lacks CPU time";
    /// A finding of another version of ringway.
    Other: "other", "Something needs attention";
}

/// Fills a template. `{}` stands for the names, and `[is|are]` for a singular and its plural.
#[must_use]
pub fn inflect(template: &str, names: &str, is_plural: bool) -> String {
    let forms = template.split(['[', ']']).map(|part| part.split_once('|').unwrap_or((part, part)));
    forms.map(|(one, many)| if is_plural { many } else { one }).collect::<String>().replace("{}", names)
}

impl Code {
    /// The headline for several backends. `None`: each backend needs a text of its own.
    #[must_use]
    pub fn plural_headline(self, names: &str) -> Option<String> {
        self.headline().contains('|').then(|| inflect(self.headline(), names, true))
    }

    /// Whether the finding comes from the requests of the last minutes, so that it outlasts its cause.
    #[must_use]
    pub const fn is_of_past_requests(self) -> bool {
        matches!(
            self,
            Self::RequestsFail
                | Self::RouteFails
                | Self::BackendFails
                | Self::RequestsRejected
                | Self::ClientsGiveUp
                | Self::ClientsRefused
                | Self::HandshakesFail
                | Self::Refusals
                | Self::Overloaded
                | Self::WorkersSaturated
        )
    }
}

impl Finding {
    /// A problem.
    #[must_use]
    pub fn problem(
        code: Code,
        subject: Subject,
        fault: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        let (fault, remedy) = (fault.into(), Some(remedy.into()));
        Self {
            code,
            severity: Severity::Problem,
            subject,
            fault,
            remedy,
            digest: None,
            clues: Box::default(),
        }
    }

    /// A warning.
    #[must_use]
    pub fn warning(
        code: Code,
        subject: Subject,
        fault: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self { severity: Severity::Warning, ..Self::problem(code, subject, fault, remedy) }
    }

    /// The same finding, whose remedy names this digest.
    #[must_use]
    pub fn with_digest(self, digest: String) -> Self {
        Self { digest: Some(digest), ..self }
    }

    /// The same finding, with [`Clues::failure`].
    #[must_use]
    pub fn with_failure(mut self, failure: impl Into<Option<Failure>>) -> Self {
        self.clues.failure = failure.into();
        self
    }

    /// The same finding, with [`Clues::brief`].
    #[must_use]
    pub fn with_brief(mut self, brief: String) -> Self {
        self.clues.brief = Some(brief);
        self
    }

    /// The same finding, with [`Clues::headline`].
    #[must_use]
    pub fn with_headline(mut self, headline: String) -> Self {
        self.clues.headline = Some(headline);
        self
    }

    /// The same finding, without a next step.
    #[must_use]
    pub fn without_remedy(self) -> Self {
        Self { remedy: None, ..self }
    }

    /// A few words that say what is wrong, without figures.
    #[must_use]
    pub fn headline(&self) -> String {
        if let Some(headline) = &self.clues.headline {
            return headline.clone();
        }
        let headline = self.code.headline();
        let name = match &self.subject {
            Subject::Backend(name) => name.clone(),
            Subject::Route(name) => format!("route {name}"),
            Subject::Table(name) => format!("table {name}"),
            _ if headline.starts_with('{') => "The service".to_owned(),
            _ => "the service".to_owned(),
        };
        inflect(headline, &name, false)
    }

    /// Whether the finding is only a warning.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        self.severity == Severity::Warning
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.fault)?;
        self.remedy.iter().try_for_each(|remedy| write!(f, "; {remedy}"))
    }
}
