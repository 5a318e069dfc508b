//! The ways in which backends fail. Health checks and requests that meet the same failure give it the same name.

use std::fmt;
use std::io::{self, ErrorKind};

use crate::Reason;
use crate::advice::{GRPC_CODES, INCOMPLETE_RESPONSE};
use crate::finding::inflect;

/// Declares [`Failure`] with the label, the headline and the next step of each failure, as templates for [`inflect`].
macro_rules! failures {
    ($($name:ident: $label:literal, $headline:literal, $step:literal;)+) => {
        /// How a backend fails.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Failure {
            $(#[doc = concat!("`", $headline, "`")] $name,)+
            /// Calls end with this status code of gRPC.
            Status(&'static str),
        }

        impl Failure {
            /// The name in JSON.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)+ Self::Status(code) => code }
            }

            /// The failure with this label.
            #[must_use]
            pub fn of_label(label: &str) -> Option<Self> {
                match label {
                    $($label => Some(Self::$name),)+
                    _ => GRPC_CODES.iter().find(|(code, _)| *code == label).map(|(code, _)| Self::Status(code)),
                }
            }

            /// A few words about these backends.
            #[must_use]
            pub fn headline(self, names: &str, is_plural: bool) -> String {
                match self {
                    $(Self::$name => inflect($headline, names, is_plural),)+
                    Self::Status(code) => inflect("{} end[s|] calls with ", names, is_plural) + code,
                }
            }

            /// The next step, for one backend or several.
            #[must_use]
            pub fn step(self, is_plural: bool) -> String {
                match self {
                    $(Self::$name => inflect($step, "", is_plural),)+
                    Self::Status(code) => GRPC_CODES.iter().filter(|it| it.0 == code).map(|it| it.1).collect(),
                }
            }
        }
    };
}

failures! {
    Down: "down", "{} [is|are] down", "start [it again|them again; if they run, check the network]";
    Refused: "connection_refused", "{} refuse[s|] connections", "start [it|them], or correct [its address|their addresses]";
    Unreachable: "unreachable", "{} cannot be reached", "check [its machine|their machines], the network and the firewall";
    Silent: "no_response", "{} do[es|] not respond in time",
        "see whether [it hangs, is|they hang, are] overloaded or cut off; otherwise check the clients' deadlines and the timeouts";
    Closes: "connection_closed", "{} close[s|] connections without a response",
        "look for crashes in [its log|their logs]; otherwise check `upstream.tls` and `upstream.protocol`";
    Invalid: "invalid_response", "{} send[s|] no valid response",
        "check [its port|their ports], `upstream.protocol` and `upstream.tls`";
    Resets: "stream_reset", "{} reset[s|] streams", "see [its log|their logs]";
    Incomplete: "incomplete", "{} break[s|] off or stall[s|] [its|their] responses", "see [its log and its|their logs and] disks";
    Expired: "certificate_expired", "The certificate[|s] of {} ha[s|ve] expired", "renew [it|them]";
    Certificate: "certificate_rejected", "The certificate[|s] of {} [is|are] not accepted",
        "replace [it|them], or correct `ca` and `name` in `upstream.tls`";
    Tls: "tls", "TLS to {} fails", "make `upstream.tls` agree with [its|their] TLS settings";
    ClientCertificate: "client_certificate_refused", "{} refuse[s|] the proxy's client certificate, or want[s|] one",
        "set `certificate` and `key` in `upstream.tls` to a certificate that [it trusts|they trust], and run `ringway reload`";
    HeadTooLarge: "headers_too_large", "{} send[s|] responses with more than 64 KiB of headers",
        "make [it|them] send fewer or shorter headers, such as `Set-Cookie` and `Link`; the access log shows the paths";
    ClientLimit: "client_limit", "{} accept[s|] no more clients",
        "raise [its|their] `maxclients`, or find what holds [its|their] connections by `CLIENT LIST`";
    Login: "login_refused", "{} refuse[s|] the proxy's login", "correct the password in the proxy's file, and run `ringway reload`";
    CheckRejected: "check_rejected", "{} run[s|], but reject[s|] the health check",
        "correct `health.path` or the rest of `health`, and run `ringway reload`; or restore the endpoint";
    CheckMisread: "check_misread", "{} run[s|], but do[es|] not understand the health check",
        "set `upstream.tls` for a TLS port, or `health.check: grpc` in place of `health.path` for gRPC; otherwise check `health.host`";
    Unhealthy: "unhealthy", "{} fail[s|] the health check", "see [its log|their logs], and what [it needs|they need], such as a database";
    Itself: "own_backend", "{} lead[s|] back to this proxy", "correct [its address|their addresses] in the list";
    Script: "busy_script", "{} [is|are] busy with a script",
        "send `SCRIPT KILL` to [it|them], or `FUNCTION KILL` for a function; if the script has written, wait for its end, or \
         send `SHUTDOWN NOSAVE`, which loses unsaved data";
    Errors: "errors", "{} respond[s|] with errors", "see [its log|their logs]";
    Ended: "ended", "{} had failures, which have ended", "see `ringway events` and the backends' logs for the cause, which may return";
}

/// Why the proxy does not connect to one of its own listeners.
pub const OWN_ADDRESS: &str = "this proxy itself listens there";

impl Failure {
    /// The failure of an attempt that ends with `reason`, unless a [`FailureDetail`] says more. `None`: no backend has failed.
    #[must_use]
    pub const fn of_reason(reason: Reason) -> Option<Self> {
        Some(match reason {
            Reason::UpstreamRefused => Self::Refused,
            Reason::UpstreamUnreachable | Reason::UpstreamConnectTimeout => Self::Unreachable,
            Reason::UpstreamTimeout => Self::Silent,
            Reason::UpstreamReset => Self::Closes,
            Reason::UpstreamCertificate => Self::Certificate,
            Reason::UpstreamTls => Self::Tls,
            Reason::UpstreamProtocol => Self::Invalid,
            _ => return None,
        })
    }

    /// The same for the label of any cause of errors.
    #[must_use]
    pub fn of_cause(label: &str) -> Option<Self> {
        match Reason::ALL.into_iter().find(|reason| reason.label() == label) {
            Some(reason) => Self::of_reason(reason),
            None if label == INCOMPLETE_RESPONSE => Some(Self::Incomplete),
            None => Self::of_label(label),
        }
    }

    /// The failure behind an error of a socket.
    #[must_use]
    pub fn of_socket(error: &io::Error) -> Option<Self> {
        Some(match error.kind() {
            ErrorKind::ConnectionRefused => Self::Refused,
            ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::NetworkDown
            | ErrorKind::TimedOut => Self::Unreachable,
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof => Self::Closes,
            _ => return None,
        })
    }
}

/// Why an attempt got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureDetail {
    /// What the client is told.
    pub reason: Reason,
    /// What the operator is told. `None`: the reason does not say how the backend has failed.
    pub failure: Option<Failure>,
    /// Says more than the reason. Clients get these words, so they have no names.
    pub words: Option<&'static str>,
}

impl From<Reason> for FailureDetail {
    fn from(reason: Reason) -> Self {
        Self { reason, failure: Failure::of_reason(reason), words: None }
    }
}

/// The error of a health check or of another question to a backend. The code that meets the error sets `failure`, and
/// the diagnosis never reads `message`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendError {
    /// `None`: the error is of no known kind.
    pub failure: Option<Failure>,
    /// The error in words, for operators.
    pub message: String,
}

impl BackendError {
    /// An error of this kind.
    pub fn new(failure: impl Into<Option<Failure>>, message: impl fmt::Display) -> Self {
        Self { failure: failure.into(), message: message.to_string() }
    }

    /// The same error, with a place such as an address before its message.
    #[must_use]
    pub fn at(self, place: impl fmt::Display) -> Self {
        Self { message: format!("{place}: {}", self.message), ..self }
    }
}

impl From<io::Error> for BackendError {
    fn from(error: io::Error) -> Self {
        Self::new(Failure::of_socket(&error), error)
    }
}

impl fmt::Display for BackendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for BackendError {}
