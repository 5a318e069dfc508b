//! What an operator must know, as data. Views render a [`Finding`], and no code reads its sentences.

/// A fault or a risk, with the next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The kind of fault. With the subject, it identifies the finding while its sentences change.
    pub code: Code,
    /// Whether requests fail.
    pub severity: Severity,
    /// What the finding is about.
    pub subject: Subject,
    /// What is wrong, as a sentence that names the subject.
    pub fault: String,
    /// The next step.
    pub remedy: Option<String>,
    /// The digest for `ringway commit` that the remedy names.
    pub digest: Option<String>,
}

/// Whether requests fail because of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// No request fails.
    Warning,
    /// Requests fail.
    Problem,
}

/// What a finding is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The whole pool.
    Pool,
    /// The backend with this name.
    Backend(String),
}

/// The kinds of findings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Code {
    /// The list of backends cannot be used.
    ListUnusable,
    /// The listed backends belong to different pools.
    MixedPools,
    /// The first placement waits for a backend, or has failed.
    NotPlaced,
    /// Stored keys are not where the settings place them.
    MisplacedKeys,
    /// The settings differ from the placement in force.
    ChangePending,
    /// A commit is accepted, and waits for a backend.
    CommitIncomplete,
    /// A commit was begun, and its outcome is unknown.
    CommitUndecided,
    /// A commit could not end the connections of other proxies.
    CommitUnfenced,
    /// A backend cannot be reached, or refuses the proxy.
    BackendUnusable,
    /// A backend has the data of another backend or pool.
    WrongBackend,
    /// A backend has lost its data.
    DataLost,
    /// A backend does not take the record of the placement.
    RecordNotWritten,
    /// A backend refuses writes, because its memory is full.
    BackendFull,
    /// A backend refuses writes for another reason.
    WritesRefused,
    /// A backend cannot save its data.
    SaveFailed,
    /// A backend takes no further connection.
    ConnectionsRefused,
    /// A backend deletes keys when its memory is full.
    Evicts,
    /// Two addresses of a backend call themselves its primary.
    TwoPrimaries,
    /// A primary would take writes after it has become a replica.
    WritableReplica,
    /// The coordinators do not confirm the primary in use.
    PrimaryUnconfirmed,
    /// The backends differ in a setting or in stored code.
    BackendsDiffer,
    /// A backend has an extension whose commands the proxy does not know.
    UnknownExtension,
    /// The backends form a cluster of their own, which has a fault.
    ClusterFault,
    /// A client has paused the pool.
    Paused,
    /// A client's requests use keys that they do not declare.
    UndeclaredKeys,
}

impl Finding {
    /// A finding because of which requests fail.
    #[must_use]
    pub fn problem(
        code: Code,
        subject: Subject,
        fault: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        let (fault, remedy) = (fault.into(), Some(remedy.into()));
        Self { code, severity: Severity::Problem, subject, fault, remedy, digest: None }
    }

    /// A finding because of which no request fails.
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

    /// Whether no request fails because of this finding.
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
