//! What the configuration of a proxy switches on, and how each proxy writes that.

use std::net::SocketAddr;

use super::backends::Backends;

/// Path of the health checks.
pub(super) const CHECK_PATH: &str = "/kv/a-check";
/// The name of the file to which all proxies append their access logs.
pub(super) const ACCESS_LOG: &str = "access.log";
/// The name in every certificate.
const NAME: &str = "localhost";

/// A variant of each proxy's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Variant {
    Plain,
    /// The listener speaks HTTP/2.
    Http2,
    /// The listener speaks TLS.
    TlsEcdsa,
    TlsRsa,
    /// The peers have their best settings for long bodies.
    LongBodies,
    /// The same, and the listener speaks TLS.
    TlsLongBodies,
    /// Each request gets a line in [`ACCESS_LOG`].
    AccessLog,
    /// The backends speak TLS.
    TlsBackends,
    WebSocket,
    /// Clients and backends speak gRPC.
    Grpc,
    /// Clients and backends speak the protocol of Redis.
    Redis,
    /// Health checks of many backends ([`super::checks`]).
    Checks,
}

/// What the templates of `benches/peers/configs` need to know about a proxy.
pub(super) struct Facts<'a> {
    pub(super) variant: Variant,
    pub(super) backends: &'a Backends,
    /// The directory with the certificates.
    pub(super) dir: &'a str,
}

impl Variant {
    /// Names the variant's files.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Http2 => "http2",
            Self::TlsEcdsa => "tls-ecdsa",
            Self::TlsRsa => "tls-rsa",
            Self::LongBodies => "long",
            Self::TlsLongBodies => "tls-long",
            Self::AccessLog => "access-log",
            Self::TlsBackends => "tls-backends",
            Self::WebSocket => "websocket",
            Self::Grpc => "grpc",
            Self::Redis => "redis",
            Self::Checks => "checks",
        }
    }

    /// The name of the listener's certificate.
    pub(super) fn certificate(self) -> Option<&'static str> {
        match self {
            Self::TlsEcdsa | Self::TlsLongBodies => Some("ecdsa"),
            Self::TlsRsa => Some("rsa"),
            _ => None,
        }
    }
}

impl Facts<'_> {
    /// The backends of the proxy.
    pub(super) fn backends(&self) -> &[SocketAddr] {
        match self.variant {
            Variant::Checks => &self.backends.many,
            Variant::TlsBackends => &self.backends.tls,
            Variant::Grpc => &self.backends.grpc,
            Variant::Redis => &self.backends.redis,
            _ => &self.backends.plain,
        }
    }

    /// One text for each backend.
    fn each(&self, separator: &str, text: impl Fn(usize, &SocketAddr) -> String) -> String {
        let texts: Vec<String> =
            self.backends().iter().enumerate().map(|(at, backend)| text(at + 1, backend)).collect();
        texts.join(separator)
    }

    /// The path of the certificate without its extension, which a listener uses or backends have.
    fn certificate(&self) -> String {
        format!("{}/{}", self.dir, self.variant.certificate().unwrap_or("ecdsa"))
    }

    /// The setting for the access log's path, or nothing if the variant has no log.
    fn access_log(&self, setting: impl Fn(String) -> String) -> String {
        match self.variant {
            Variant::AccessLog => setting(format!("{}/{ACCESS_LOG}", self.dir)),
            _ => String::new(),
        }
    }

    /// The values of the template `file` that depend on the variant.
    pub(super) fn values(&self, file: &str) -> Vec<(&'static str, String)> {
        match file {
            "haproxy.cfg" => self.haproxy(),
            "nginx.conf" => self.nginx(),
            "envoy.yaml" | "envoy-redis.yaml" => self.envoy(),
            "twemproxy.yaml" => vec![("SERVERS", self.each("\n    ", |_, address| format!("- {address}:1")))],
            _ => self.ringway(),
        }
    }

    fn haproxy(&self) -> Vec<(&'static str, String)> {
        let pair = self.certificate();
        let listener = match self.variant {
            Variant::Http2 | Variant::Grpc => "proto h2".to_owned(),
            Variant::TlsEcdsa | Variant::TlsRsa | Variant::TlsLongBodies => {
                format!("ssl crt {pair}.both.pem ssl-min-ver TLSv1.3")
            }
            _ => String::new(),
        };
        let server = match self.variant {
            Variant::TlsBackends => {
                format!(" ssl verify required ca-file {pair}.pem sni str({NAME}) verifyhost {NAME}")
            }
            Variant::Grpc => " proto h2".to_owned(),
            Variant::Checks => " check inter 2s".to_owned(),
            _ => String::new(),
        };
        let checks = match self.variant {
            Variant::Checks => format!("option httpchk GET {CHECK_PATH}"),
            _ => String::new(),
        };
        let (global, defaults) = match self.variant {
            Variant::LongBodies => (
                "tune.pipesize 1048576\n    maxpipes 64",
                "option splice-request\n    option splice-response",
            ),
            Variant::TlsLongBodies => ("tune.bufsize 65536", ""),
            // HAProxy opens no log file. Its stdout is a file here.
            Variant::AccessLog => ("log stdout format raw local0", "log global\n    option httplog"),
            _ => ("", ""),
        };
        vec![
            ("GLOBAL", global.to_owned()),
            ("DEFAULTS", defaults.to_owned()),
            ("BIND_OPTIONS", listener),
            ("CHECKS", checks),
            ("SERVERS", self.each("\n    ", |number, address| format!("server n{number} {address}{server}"))),
        ]
    }

    fn nginx(&self) -> Vec<(&'static str, String)> {
        let pair = self.certificate();
        let (listener, tls) = match self.variant {
            Variant::Http2 | Variant::Grpc => ("http2", String::new()),
            Variant::TlsEcdsa | Variant::TlsRsa | Variant::TlsLongBodies => (
                "ssl",
                format!("ssl_certificate {pair}.pem; ssl_certificate_key {pair}.key; ssl_protocols TLSv1.3;"),
            ),
            _ => ("", String::new()),
        };
        let (scheme, options) = match self.variant {
            Variant::TlsBackends => (
                "https",
                format!(
                    "proxy_ssl_verify on; proxy_ssl_trusted_certificate {pair}.pem; proxy_ssl_name {NAME}; \
                     proxy_ssl_server_name on; proxy_ssl_protocols TLSv1.3;"
                ),
            ),
            Variant::LongBodies | Variant::TlsLongBodies => (
                "http",
                "proxy_buffering off; proxy_buffer_size 256k; proxy_buffers 4 256k; \
                 proxy_request_buffering off; client_body_buffer_size 256k;"
                    .to_owned(),
            ),
            Variant::Grpc => ("grpc", String::new()),
            _ => ("http", String::new()),
        };
        let [connection, upgrade] =
            if self.variant == Variant::WebSocket { ["upgrade", "websocket"] } else { [""; 2] };
        vec![
            ("LISTEN_OPTIONS", listener.to_owned()),
            ("TLS", tls),
            ("MODULE", if self.variant == Variant::Grpc { "grpc" } else { "proxy" }.to_owned()),
            ("SCHEME", scheme.to_owned()),
            ("PROXY_OPTIONS", options),
            ("ACCESS_LOG", self.access_log(|path| format!("access_log {path} combined buffer=64k;"))),
            ("CONNECTION", connection.to_owned()),
            ("UPGRADE", upgrade.to_owned()),
            ("SERVERS", self.each("\n        ", |_, address| format!("server {address};"))),
        ]
    }

    fn envoy(&self) -> Vec<(&'static str, String)> {
        let pair = self.certificate();
        let socket = |direction: &str, context: &str| {
            format!(
                "transport_socket: {{ name: envoy.transport_sockets.tls, typed_config: {{ \"@type\": \
                 type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.{direction}TlsContext, {context} }} }}"
            )
        };
        let versions =
            "tls_params: { tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3 }";
        let (tls, upstream) = match self.variant {
            Variant::TlsEcdsa | Variant::TlsRsa | Variant::TlsLongBodies => (
                socket(
                    "Downstream",
                    &format!(
                        "common_tls_context: {{ {versions}, tls_certificates: [{{ certificate_chain: {{ filename: \
                         {pair}.pem }}, private_key: {{ filename: {pair}.key }} }}] }}"
                    ),
                ),
                String::new(),
            ),
            Variant::TlsBackends => (
                String::new(),
                socket(
                    "Upstream",
                    &format!(
                        "sni: {NAME}, common_tls_context: {{ {versions}, validation_context: {{ trusted_ca: {{ filename: \
                         {pair}.pem }} }} }}"
                    ),
                ),
            ),
            Variant::Grpc => (String::new(), "http2_protocol_options: {}".to_owned()),
            _ => (String::new(), String::new()),
        };
        let checks = match self.variant {
            Variant::Checks => format!(
                "health_checks: [{{ timeout: 1s, interval: 2s, no_traffic_interval: 2s, unhealthy_threshold: 3, \
                 healthy_threshold: 2, http_health_check: {{ path: {CHECK_PATH} }} }}]"
            ),
            _ => String::new(),
        };
        let access_log = self.access_log(|path| format!(
                "access_log: [{{ name: file, typed_config: {{ \"@type\": \
                 type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog, path: {path} }} }}]"));
        let upgrades = match self.variant {
            Variant::WebSocket => "upgrade_configs: [{ upgrade_type: websocket }]",
            _ => "",
        };
        vec![
            (
                "CODEC",
                if matches!(self.variant, Variant::Http2 | Variant::Grpc) { "HTTP2" } else { "HTTP1" }
                    .to_owned(),
            ),
            ("TLS", tls),
            ("UPSTREAM", upstream),
            ("HEALTH_CHECKS", checks),
            ("ACCESS_LOG", access_log),
            ("UPGRADES", upgrades.to_owned()),
            (
                "ENDPOINTS",
                self.each("\n              ", |_, address| {
                    format!(
                        "- endpoint: {{ address: {{ socket_address: {{ address: {}, port_value: {} }} }} }}",
                        address.ip(),
                        address.port()
                    )
                }),
            ),
        ]
    }

    fn ringway(&self) -> Vec<(&'static str, String)> {
        let pair = self.certificate();
        let tls = match self.variant {
            Variant::TlsEcdsa | Variant::TlsRsa | Variant::TlsLongBodies => {
                format!("tls:\n  - {{ certificate: {pair}.pem, key: {pair}.key }}")
            }
            _ => String::new(),
        };
        let upstream = match self.variant {
            Variant::TlsBackends => format!(", tls: {{ ca: {pair}.pem, name: {NAME} }}"),
            Variant::Grpc => ", protocol: http2".to_owned(),
            _ => String::new(),
        };
        let checks = match self.variant {
            Variant::Checks => format!("health: {{ path: {CHECK_PATH} }}"),
            _ => String::new(),
        };
        vec![
            ("TLS", tls),
            ("UPSTREAM", upstream),
            ("HEALTH", checks),
            ("ACCESS_LOG", self.access_log(|path| format!("access_log: {{ format: combined, to: {path} }}"))),
            ("SERVERS", self.each(", ", |number, address| format!("b{number}: \"{address}\""))),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(variant: Variant, file: &str) -> String {
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let backends = Backends {
            plain: [1, 2, 3].map(address),
            tls: [4, 5, 6].map(address),
            redis: [7, 8, 9].map(address),
            grpc: [10, 11, 12].map(address),
            many: (100..200).map(address).collect(),
        };
        let facts = Facts { variant, backends: &backends, dir: "/x" };
        facts.values(file).into_iter().map(|(name, value)| format!("{name}={value}\n")).collect()
    }

    const FILES: [&str; 4] = ["haproxy.cfg", "nginx.conf", "envoy.yaml", "ringway.yaml"];

    #[test]
    fn configuration_of_every_proxy_has_the_backends_of_the_benchmark_variant() {
        for file in FILES {
            for (variant, first, last) in
                [(Variant::Plain, 1, 3), (Variant::TlsBackends, 4, 6), (Variant::Checks, 100, 199)]
            {
                let text = values(variant, file);
                for port in [first, last] {
                    let written = [format!("127.0.0.1:{port}"), format!("port_value: {port} ")];
                    assert!(written.iter().any(|port| text.contains(port)), "{file}: {text}");
                }
                assert_eq!(text.contains("/x/ecdsa.pem"), variant == Variant::TlsBackends, "{file}: {text}");
            }
        }
    }
}
