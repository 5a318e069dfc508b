//! What operators can do when many requests get the same error.

use crate::Reason;

/// The cause of requests whose key had a row in a table. Clients get [`Reason::UnlistedKey`].
pub const REMOVED_ROW: &str = "removed_row";

/// The cause of failures whose response began well, and whose body broke off or stalled.
pub const INCOMPLETE_RESPONSE: &str = "incomplete_response";

/// The cause of requests to which a backend has responded with 421.
pub const WRONG_PLACE: &str = "wrong_place";

/// The cause of responses with a 5xx that a layer of the proxy has chosen.
pub const LAYER_RESPONSE: &str = "layer_response";

/// The same for a 4xx. One cause has one class of status.
pub const LAYER_REFUSAL: &str = "layer_refusal";

/// The label under which a protocol may have advice for slow servers.
pub const SLOW: &str = "slow";

/// Explains the choice of `failover` wherever a key fails because its owner is down.
pub const FAILOVER_CHOICE: &str = "no other backend gets its keys unless the pool has `failover: true`, which is right only for \
                                   caches and for backends that keep nothing that must last";

/// The next step if a load balancer sends the PROXY protocol to a listener that does not expect it.
pub const PROXY_HEADER_STEP: &str = "write the load balancer's addresses into `edge.proxy_protocol`, or turn the PROXY protocol off at the balancer";

/// The status codes of gRPC that concern operators, each with the next step. A code is the label of its cause.
pub const GRPC_CODES: [(&str, &str); 10] = [
    ("CANCELLED", "see the backends' logs, because the clients were still waiting"),
    ("UNIMPLEMENTED", "deploy a version that has the method, or route it to the right pool"),
    ("UNKNOWN", "look for uncaught exceptions in the backends' logs"),
    ("INTERNAL", "see the backends' logs"),
    ("DATA_LOSS", "see the backends' logs and disks"),
    ("UNAVAILABLE", "see whether the backends are stopping, or lack a service that they need"),
    ("DEADLINE_EXCEEDED", "find out what the backends wait for, or raise the clients' deadlines"),
    ("RESOURCE_EXHAUSTED", "check the backends' quotas, and their limits on concurrency and message size"),
    ("UNAUTHENTICATED", "renew the clients' credentials, or repair what verifies them"),
    ("PERMISSION_DENIED", "check the clients' rights at the backends"),
];

/// The explanation of a cause of errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advice {
    /// The cause, as a clause after "because".
    pub cause: &'static str,
    /// The next step.
    pub remedy: &'static str,
    /// A few such errors deserve a warning, however many other requests succeed: they come from a misconfigured
    /// application, and not from the stray requests that every public address gets.
    pub is_never_noise: bool,
    /// Servers make these refusals, and not the proxy.
    pub is_of_servers: bool,
}

impl Advice {
    /// Advice for errors that count only as a share of all requests.
    #[must_use]
    pub const fn new(cause: &'static str, remedy: &'static str) -> Self {
        Self { cause, remedy, is_never_noise: false, is_of_servers: false }
    }

    /// See [`Self::is_never_noise`].
    #[must_use]
    pub const fn never_noise(self) -> Self {
        Self { is_never_noise: true, ..self }
    }

    /// See [`Self::is_of_servers`].
    #[must_use]
    pub const fn of_servers(self) -> Self {
        Self { is_of_servers: true, ..self }
    }

    /// The advice for the label of a [`Reason`], or for one of the causes above.
    #[must_use]
    pub fn of_cause(label: &str) -> Option<Self> {
        if label == REMOVED_ROW {
            let remedy = "if the table or its directory has lost these keys by mistake, restore them; `ringway events` says when";
            return Some(
                Self::new("the rows of their keys were removed from the table", remedy).never_noise(),
            );
        }
        if label == INCOMPLETE_RESPONSE {
            let remedy = "see the logs of the backends for crashes and timeouts";
            return Some(Self::new("their responses broke off or stalled in the body", remedy));
        }
        if label == WRONG_PLACE {
            let remedy = "`ringway explain` shows why this request goes there; correct its row, its route or the backend";
            return Some(
                Self::new("a backend says with 421 that their keys are not its own", remedy).never_noise(),
            );
        }
        if label == LAYER_RESPONSE {
            let remedy = "check the services that the layer asks, and its messages in the proxy's log";
            return Some(Self::new("the proxy's layer responds to them with errors", remedy));
        }
        if label == LAYER_REFUSAL {
            let remedy = "check the clients' credentials, and the rules of the layer";
            return Some(Self::new("the proxy's layer refuses them", remedy));
        }
        if let Some((_, remedy)) = GRPC_CODES.iter().find(|(code, _)| *code == label) {
            return Some(Self::new("their backends end them with a gRPC error", remedy));
        }
        Reason::ALL.into_iter().find(|reason| reason.label() == label).map(Reason::advice)
    }
}

impl Reason {
    /// What to do about many errors with this reason.
    #[must_use]
    pub const fn advice(self) -> Advice {
        let (cause, remedy) = match self {
            Self::NoRoute => {
                ("no route matches them", "add a route; `ringway explain --request URL` shows what matches")
            }
            Self::UnlistedKey => (
                "no pool is known for their keys",
                "add rows for the keys, or set `unlisted` in the table; `ringway explain KEY` shows the lookup",
            ),
            Self::KeyMissing => {
                ("they have no key", "make the clients send the key, or correct the `key` of the route")
            }
            Self::ValueTooLong | Self::RewriteRefused => (
                "their paths or values do not suit a pattern or a rewrite",
                "the access log has their paths; `ringway explain --request URL` tries one",
            ),
            Self::BodyMemoryFull => (
                "the store's large values, or bodies with keys, take all of `upstream.body_memory_max`",
                "raise the limit, find out why the backends are slow, or make the clients send fewer such bodies at a time",
            ),
            Self::KeyTooLong | Self::KeyMalformed | Self::KeyAmbiguous => {
                ("their keys are too long or malformed", "correct the client; the access log names it")
            }
            Self::MalformedRequest
            | Self::VersionUnsupported
            | Self::ConnectUnsupported
            | Self::HopsSpent => (
                "the proxy cannot read or forward them",
                "check that the clients use the right port and protocol",
            ),
            Self::ClientClosed => (
                "their clients closed the connection while the writes waited for a backend or a layer",
                "see the other findings for the cause of the wait",
            ),
            Self::CertificateRequired => (
                "their clients have no certificate",
                "give the clients one from `edge.client_tls.ca`; a proxy presents the one in `upstream.tls`",
            ),
            Self::UnexpectedProxyHeader => ("their connections begin with a PROXY header", PROXY_HEADER_STEP),
            Self::TlsRequired => ("they came without TLS", "make the clients use TLS"),
            Self::RequestBody | Self::RequestTimeout => {
                ("their clients broke off or sent too slowly", "look at the clients and their network")
            }
            Self::BodyTooLarge | Self::HeaderTooLarge | Self::TargetTooLong => {
                ("they are larger than a limit allows", "make the clients send less, or raise the limit")
            }
            Self::AddressDenied => (
                "the addresses of their clients are not allowed",
                "if these clients are meant to be served, correct `allow` and `deny`, or `trusted` behind a load balancer",
            ),
            Self::RateLimited => (
                "they exceed a rate limit",
                "slow down the client or raise the limit; behind a load balancer, check `trusted`",
            ),
            Self::UpgradeUnsupported => {
                ("they ask for an upgrade that is not offered", "check `upstream.upgrades` and the backends")
            }
            Self::Loop => {
                ("they return to this proxy", "take the proxy's own address out of its list of backends")
            }
            Self::NotReady => {
                ("the map or a table is not complete yet", "see the other findings, and the log of the proxy")
            }
            Self::NoOwner => {
                ("no backend is known for their keys", "correct the list of backends, or start the nodes")
            }
            Self::PoolMissing => (
                "a table names a pool that the file lacks",
                "add the pool and run `ringway reload`, or correct the row",
            ),
            Self::DirectoryFailed => ("the directory gives no valid response", "repair the directory"),
            Self::NoLiveOwner => {
                ("all backends of their keys were down", "start the backends that are still down")
            }
            Self::OwnerDown => (
                "the backend that owns their keys was down",
                "bring that backend back; write `failover: true` only if the backends are caches or keep nothing that must last",
            ),
            Self::SeveralOwners => (
                "their `Destination` or their dot segments name a key of another backend",
                "let the client read the value and write it to the new path, or choose a `key` that both paths share",
            ),
            Self::HoldExpired | Self::HoldFull => (
                "their keys stayed unavailable for longer than requests can wait",
                "end the hold of the row, or start the backends that are down",
            ),
            Self::Misdirected | Self::Behind | Self::Superseded => (
                "no backend accepted their keys as its own",
                "during a move or failover, wait; if it lasts, see the other findings, and that the backends reach each other",
            ),
            Self::Overloaded => (
                "this process lacks CPU time, or as many requests are in progress as edge.concurrency_max allows, or \
                 upstream.connections_per_node_max",
                "if `ringway status` says that it lacks CPU time, give it more; otherwise find out why the backends are slow, \
                 add backends, or raise the limit",
            ),
            Self::NodeOverloaded => (
                "their nodes get more requests than they can serve",
                "send fewer requests, or give the nodes more CPU time or faster disks",
            ),
            Self::QueueFull | Self::QueueTimeout => (
                "their backends have as many open requests as `queue.open_max` allows",
                "slow down the client of a loud key, find out why the backends are slow, or add backends",
            ),
            Self::Draining => ("this process is shutting down", "take it out of the load balancer"),
            Self::UpstreamRefused => (
                "their backends refuse connections",
                "if that goes on, start the backends, or correct their addresses",
            ),
            Self::UpstreamUnreachable | Self::UpstreamConnectTimeout => (
                "no connection to their backends could be made",
                "if that goes on, start the backends, or correct their addresses",
            ),
            Self::UpstreamCertificate | Self::UpstreamTls => {
                ("TLS to the backends fails", "renew the backends' certificates, or correct `upstream.tls`")
            }
            Self::UpstreamReset => {
                ("their backends close the connection without a response", "see the logs of the backends")
            }
            Self::UpstreamProtocol => (
                "the responses of their backends are invalid",
                "check the ports in the list, `upstream.protocol` and `upstream.tls`",
            ),
            Self::UpstreamStatus => ("their backends respond with errors", "see the logs of the backends"),
            Self::Deadline => (
                "their time has run out before a response",
                "see whether they wait for their backends, a hold or their clients, or raise `upstream.total_timeout` or the clients' deadlines",
            ),
            Self::OutcomeUnknown => (
                "their backends did not respond in time, or lost their keys meanwhile",
                "find out what the backends wait for, or raise the timeouts or `replay_bytes` in `upstream`",
            ),
            Self::UpstreamTimeout => (
                "their backends do not respond in time",
                "find out what the backends wait for, or raise the timeouts in `upstream`",
            ),
            Self::LayerFailed => (
                "the proxy's layer returns errors",
                "see `layer_failed` in the proxy's log, and the services that the layer asks",
            ),
            Self::LayerPanicked => {
                ("the proxy's layer panics", "correct the layer; the proxy's log names the line of its code")
            }
            Self::Internal => ("the proxy has a fault", "report the lines of its log"),
        };
        Advice::new(cause, remedy)
    }
}
