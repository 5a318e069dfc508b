//! Limits and timers of a listener, with their defaults.

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZero;
use std::time::Duration;

use ipnet::IpNet;
use ringway_net::edge::{ListenerOptions, WorkerOptions};
use thiserror::Error;

use super::health::ReadinessCheck;
use crate::http1::head::FIELDS_MAX;
use crate::tls::{ClientAuthOptions, TlsOptions};

/// Maximum number of workers of one listener.
pub const WORKERS_MAX: usize = 1_024;
/// Maximum number of addresses of one listener. Each worker has a socket for each address.
pub const ADDRESSES_MAX: usize = 16;
/// Lowest allowed [`EdgeOptions::header_bytes_max`].
pub const HEADER_BYTES_MAX_FLOOR: usize = 8_192;
/// Highest allowed [`EdgeOptions::streams_max`].
pub const STREAMS_MAX_CEILING: u32 = 65_536;

/// One listener: where it listens, how many workers share it, and its limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EdgeOptions {
    /// The listener's purpose, as errors and logs name it. Default: `data`.
    pub purpose: &'static str,
    /// The address to listen on. Port 0 takes a free port, the same for all workers. Default: `127.0.0.1:0`.
    pub listen: SocketAddr,
    /// Further addresses to listen on, for example one of IPv6. `[::]` with the port of an IPv4 address stands for the
    /// IPv6 addresses only. At most [`ADDRESSES_MAX`] addresses together. Default: none.
    pub listen_also: Vec<SocketAddr>,
    /// Further addresses that speak no TLS.
    pub listen_plain: Vec<SocketAddr>,
    /// The path of a Unix socket for further connections without TLS. Their client has the address 127.0.0.1.
    pub listen_socket: Option<std::path::PathBuf>,
    /// Number of threads that accept connections, each with its own listening socket. 1 to [`WORKERS_MAX`]; 0 means one
    /// per core. Default: 0.
    pub workers: usize,
    /// Certificates, when the listener speaks TLS. Default: none.
    pub tls: Option<TlsOptions>,
    /// Asks the clients of all TLS listeners for a certificate. A request has its
    /// [`ClientCertificate`](crate::tls::ClientCertificate) as an extension. If a certificate is required, no request
    /// without one reaches the service, whichever address it came to. Default: none.
    pub client_tls: Option<ClientAuthOptions>,
    /// Address ranges of the load balancers in front. Their connections must begin with a PROXY header (version 1 or
    /// 2), which names the client. Connections from all other addresses are refused. Default: none, and PROXY headers
    /// are not understood.
    pub proxy_protocol: Vec<IpNet>,
    /// Path of the listener's own health check: 200 when the service is ready, 503 when not. It takes precedence over
    /// the service's own paths. Default: none.
    pub health_path: Option<String>,
    /// Decides about health checks in place of [`WorkerService::is_ready`](super::WorkerService::is_ready), so that all
    /// listeners of a process agree. Default: none.
    pub readiness: Option<ReadinessCheck>,
    /// Whether an HTTP/1.1 client that closes its sending side counts as gone. If so, its request is dropped, and the
    /// connection to the node is closed. Default: on. Turn it off for clients that half-close and still wait for their
    /// response; the request of such a client is dropped only when the client has left. Its write gets 503 if it has
    /// had to wait, as in a hold or for a retry. HTTP/2 clients reset a stream instead.
    pub abort_on_close: bool,
    /// Longest time from accept to the first byte and, with HTTP/1.1, from a request's first byte to the end of its
    /// head. A slower client is cut off. Default: 10 s (nginx 60 s; Envoy none).
    pub header_timeout: Duration,
    /// How long a connection may stay without a request. Default: 75 s (nginx; Envoy 1 h).
    pub idle_timeout: Duration,
    /// Longest pause inside a body, in either direction, and longest time that a client may leave a response unread.
    /// Default: 30 s.
    ///
    /// A service may set other limits for single bodies ([`Body::idle_max`](crate::body::Body::idle_max)). The router
    /// does so for nodes and routes.
    pub body_idle_timeout: Duration,
    /// Maximum number of open connections of this listener. The workers share them evenly, with at least one each.
    /// Further connections are accepted and closed immediately, so that a client notices instead of waiting in a queue.
    /// Default: 65,536.
    pub connections_max: usize,
    /// Maximum number of concurrent streams per HTTP/2 connection. 1 to [`STREAMS_MAX_CEILING`]. Default: 1,024.
    pub streams_max: u32,
    /// Maximum size of a request head in bytes; larger heads get 431. At least [`HEADER_BYTES_MAX_FLOOR`]. Default: 64
    /// KiB (Envoy 60 KiB).
    ///
    /// A 4,096-byte key, percent-encoded, takes 12 KiB.
    pub header_bytes_max: usize,
    /// Maximum number of header fields of a request; a request with more fields gets 431. Default: 100 (Envoy: 100).
    /// Values above 116 cost an allocation per request.
    pub headers_max: usize,
    /// Maximum number of requests that one worker handles at a time. A request counts until its response head is ready.
    /// Further requests get 503 immediately. Default: 4,096 (Envoy 1,024 per cluster).
    pub concurrency_max: usize,
    /// How long a proxy that was told to stop goes on accepting connections, while its health checks already fail. Load
    /// balancers then send new requests elsewhere before the listener closes. [`Edge::shutdown`](super::Edge::shutdown)
    /// does not wait by itself: call [`Edge::announce_stop`](super::Edge::announce_stop) and wait first. Default: 0.
    pub accept_grace: Duration,
    /// How long requests in flight may take to finish at shutdown. Default: 60 s (linkerd 120 s, Envoy 600 s).
    pub drain_time: Duration,
    /// The same for a process that a hot restart has replaced. Nothing waits for its end. Default: 1 h.
    pub restart_drain_time: Duration,
}

impl Default for EdgeOptions {
    fn default() -> Self {
        Self {
            purpose: "data",
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            listen_also: Vec::new(),
            listen_plain: Vec::new(),
            listen_socket: None,
            workers: 0,
            tls: None,
            client_tls: None,
            proxy_protocol: Vec::new(),
            health_path: None,
            readiness: None,
            abort_on_close: true,
            header_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(75),
            body_idle_timeout: Self::BODY_IDLE_TIMEOUT_DEFAULT,
            connections_max: 65_536,
            streams_max: 1_024,
            header_bytes_max: 64 * 1_024,
            headers_max: FIELDS_MAX,
            concurrency_max: 4_096,
            accept_grace: Duration::ZERO,
            drain_time: Duration::from_secs(60),
            restart_drain_time: Duration::from_secs(3_600),
        }
    }
}

/// An option outside its range.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{option} is {found}; allowed is {allowed}")]
pub struct OptionError {
    /// The field of [`EdgeOptions`] or [`TlsOptions`].
    pub option: &'static str,
    /// Its value.
    pub found: String,
    /// The range.
    pub allowed: &'static str,
}

impl EdgeOptions {
    pub(crate) const BODY_IDLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

    /// Widens the bounds on a request's head by the fields and bytes that a proxy between the client and this listener
    /// adds.
    pub fn make_room(&mut self, fields: usize, bytes: usize) {
        let bytes_ceiling = usize::try_from(u32::MAX).unwrap_or(usize::MAX);
        self.headers_max = self.headers_max.saturating_add(fields).min(HEADERS_MAX_CEILING);
        self.header_bytes_max = self.header_bytes_max.saturating_add(bytes).min(bytes_ceiling);
    }

    /// Checks every range.
    ///
    /// # Errors
    /// The first [`OptionError`].
    pub fn validate(&self) -> Result<(), OptionError> {
        let out_of_range = |option, found: String, allowed| Err(OptionError { option, found, allowed });
        if self.workers > WORKERS_MAX {
            return out_of_range("workers", self.workers.to_string(), "0 (one per core) to 1024");
        }
        if self.listen_also.len() >= ADDRESSES_MAX {
            return out_of_range("listen_also", format!("{} addresses", self.listen_also.len()), "0 to 15");
        }
        let timers = [
            ("header_timeout", self.header_timeout),
            ("idle_timeout", self.idle_timeout),
            ("body_idle_timeout", self.body_idle_timeout),
        ];
        if let Some((option, found)) = timers.into_iter().find(|(_, timer)| timer.is_zero()) {
            return out_of_range(option, format!("{found:?}"), "more than zero");
        }
        if self.connections_max == 0 {
            return out_of_range("connections_max", "0".to_owned(), "1 or more");
        }
        if self.streams_max == 0 || self.streams_max > STREAMS_MAX_CEILING {
            return out_of_range("streams_max", self.streams_max.to_string(), "1 to 65536");
        }
        if self.header_bytes_max < HEADER_BYTES_MAX_FLOOR || u32::try_from(self.header_bytes_max).is_err() {
            return out_of_range(
                "header_bytes_max",
                self.header_bytes_max.to_string(),
                "8192 (8 KiB) to 4294967295 (4 GiB)",
            );
        }
        if self.headers_max == 0 || self.headers_max > HEADERS_MAX_CEILING {
            return out_of_range("headers_max", self.headers_max.to_string(), "1 to 24576");
        }
        if self.concurrency_max == 0 || self.concurrency_max > tokio::sync::Semaphore::MAX_PERMITS {
            return out_of_range("concurrency_max", self.concurrency_max.to_string(), "1 to 2^61");
        }
        Ok(())
    }

    /// Number of workers to start: the configured number, or one per core.
    #[must_use]
    pub fn worker_count(&self) -> usize {
        match self.workers {
            0 => std::thread::available_parallelism().map_or(1, NonZero::get).min(WORKERS_MAX),
            workers => workers,
        }
    }

    /// All addresses to listen on.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        std::iter::once(self.listen).chain(self.listen_also.iter().copied()).collect()
    }

    /// The options that HTTP shares with other protocols on the same workers.
    pub(super) fn of_workers(&self) -> WorkerOptions {
        WorkerOptions { purpose: self.purpose, connections_max: self.connections_max }
    }

    /// The options of the listener that do not depend on HTTP.
    pub(super) fn of_listener(&self) -> ListenerOptions {
        ListenerOptions {
            addresses: self.addresses(),
            tls: self.tls.clone(),
            proxy_protocol: self.proxy_protocol.clone(),
            proxy_header_timeout: self.header_timeout,
        }
    }
}

/// Maximum number of fields that `http::HeaderMap` can hold.
const HEADERS_MAX_CEILING: usize = 24_576;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_listener_options_are_valid() {
        EdgeOptions::default().validate().unwrap();
        assert!(EdgeOptions::default().worker_count() >= 1);
    }

    #[test]
    fn listener_option_out_of_range_is_refused_with_its_name() {
        let check = |change: fn(&mut EdgeOptions)| {
            let mut options = EdgeOptions::default();
            change(&mut options);
            options.validate().map_err(|error| error.option)
        };
        assert_eq!(check(|o| o.workers = WORKERS_MAX + 1), Err("workers"));
        assert_eq!(check(|o| o.listen_also = vec![o.listen; ADDRESSES_MAX]), Err("listen_also"));
        assert_eq!(check(|o| o.header_timeout = Duration::ZERO), Err("header_timeout"));
        assert_eq!(check(|o| o.idle_timeout = Duration::ZERO), Err("idle_timeout"));
        assert_eq!(check(|o| o.body_idle_timeout = Duration::ZERO), Err("body_idle_timeout"));
        assert_eq!(check(|o| o.connections_max = 0), Err("connections_max"));
        assert_eq!(check(|o| o.streams_max = 0), Err("streams_max"));
        assert_eq!(check(|o| o.header_bytes_max = 100), Err("header_bytes_max"));
        assert_eq!(check(|o| o.headers_max = 0), Err("headers_max"));
        assert_eq!(check(|o| o.concurrency_max = 0), Err("concurrency_max"));
        assert_eq!(check(|o| o.drain_time = Duration::ZERO), Ok(()), "zero means: do not wait");
    }
}
