//! `edge:` and `tls:`: the data listener, and its certificates.

use std::time::Duration;

use ringway_proxy::edge::{CertificateFiles, EdgeOptions, TlsOptions, WORKERS_MAX};
use ringway_proxy::{RouteOptions, tls};

use super::network::{Network, RANGE_PATTERN};
use super::secrets::certificate_pair;
use crate::problem::echo;
use crate::row::{Role, Row};
use crate::section::{Field, Section};
use crate::units::{DAY, HOUR, MS};

/// Largest number of address ranges of load balancers that send a PROXY header.
const RANGES_MAX: usize = 256;
/// Longest path for health checks.
const HEALTH_PATH_BYTES_MAX: usize = 256;
/// Largest number of certificates of one listener.
const CERTIFICATES_MAX: usize = 256;
const HEALTH_PATH_DEFAULT: &str = "/readyz";

pub(super) fn rows() -> Row<EdgeOptions> {
    type R = Row<EdgeOptions>;
    let rows = [
        R::count("workers", |o| &mut o.workers, 0..=WORKERS_MAX as u64)
            .doc("Threads, each with its own listening socket; 0 means one per core.")
            .because("one thread each, with its own listening socket; 0 means one per core"),
        R::custom("health_path", health_path)
            .doc("Path for health checks on this listener, for load balancers that check the port to which they send \
                  requests. The response is 200 or 503, whatever the method, host and version of HTTP. Requests for \
                  this path reach no route. Default: /readyz, unless a route takes it.")
            .node_doc("Path for health checks on this listener, for load balancers that check the port to which they \
                       send requests. The response is 200 or 503, whatever the method, host and version of HTTP. \
                       Default /readyz.")
            .example("/readyz")
            .commented_out(),
        R::custom("client_tls", |section, o| o.client_tls = super::client_auth::read(section))
            .doc("Asks the clients of all listeners with `tls` for a certificate. `ca`: a PEM file with their \
                  authorities. `crl`: a PEM file with a revocation list of each authority, if needed. `required: false` \
                  also admits clients without a certificate. `health_path` needs none. Default none.")
            .example("{ ca: ./clients.pem, crl: ./clients.crl, required: true }")
            .commented_out(),
        R::flag("abort_on_close", |o| &mut o.abort_on_close)
            .doc("`true`: an HTTP/1.1 client that closes its sending side counts as gone. Its request is dropped at \
                  once, also at the backend. `false`: such a client still gets its response, as `nc -N` expects, and its \
                  request is dropped only when it has left. Its write gets 503 if it has had to wait, as in a hold or for a \
                  retry. HTTP/2 clients reset the stream instead.")
            .because("backends can stop work for clients that are gone; clients that only close their sending side get \
                      no response"),
        R::time("header_timeout", |o| &mut o.header_timeout, MS..=HOUR)
            .doc("Longest time to receive the head of a request.")
            .because("a client that sends its head more slowly is cut off, so that slow ones cannot use up the \
                      connections"),
        R::time("idle_timeout", |o| &mut o.idle_timeout, MS..=DAY)
            .doc("A connection without a request is closed after this time.")
            .because("a connection without a request costs memory"),
        R::time("body_idle_timeout", |o| &mut o.body_idle_timeout, MS..=DAY)
            .doc("Longest pause of a client inside a body, sending or reading. If you set this, it also limits the \
                  pauses of a backend inside a response; otherwise that limit is 5m. `timeouts.idle` of a route takes \
                  precedence over both limits.")
            .node_doc("Longest pause of a client inside a body, sending or reading. If you set this, it also limits \
                       the pauses of another owner inside a response that this node passes on; otherwise that limit \
                       is 5m.")
            .because("a client that pauses for longer within a body is cut off; the limit also applies to backends, \
                      which have 5m if it is not set")
            .commented_out(),
        R::count("connections_max", |o| &mut o.connections_max, 1..=1 << 24)
            .doc("Open connections; further ones are closed at once.")
            .because("further connections are closed at once; each open one costs memory and a file descriptor"),
        R::count("streams_max", |o| &mut o.streams_max, 1..=65_536)
            .doc("Streams per HTTP/2 connection.")
            .because("one HTTP/2 connection must not use up the capacity of its worker"),
        R::size("header_bytes_max", |o| &mut o.header_bytes_max, 8 << 10..=1 << 20)
            .doc("Bytes of a request's head; 431 above.")
            .because("a larger head gets 431; a key of 4,096 bytes takes 12 KiB percent-encoded"),
        R::count("headers_max", |o| &mut o.headers_max, 1..=24_576)
            .doc("Header fields of a request; 431 above.")
            .node_doc("Header fields of a client's request; 431 above. Fields that a router adds (at most 16, with 4 \
                       KiB) do not count.")
            .because("more header fields get 431; more than 116 cost an allocation per request"),
        R::count("concurrency_max", |o| &mut o.concurrency_max, 1..=1 << 20)
            .doc("Requests one worker works on; 503 above.")
            .because("further requests of a worker get 503 at once instead of making all of them slow"),
        R::time("drain_time", |o| &mut o.drain_time, Duration::ZERO..=HOUR)
            .doc("Requests under way get this long to finish at shutdown.")
            .because("requests under way get this long to finish at shutdown; 0s cuts them off")
            .commented_out(),
        R::time("restart_drain_time", |o| &mut o.restart_drain_time, Duration::ZERO..=DAY)
            .doc("Requests under way get this long to finish in the old process of a hot restart. If the file sets only \
                  `drain_time`, that value applies here, too.")
            .because("the old process of a hot restart ends after this time, and cuts off its transfers")
            .commented_out()
            .only(Role::Proxy),
        // Nodes get their connections from routers, which send no PROXY header, and which learn from the node itself
        // that it stops.
        R::value("proxy_protocol", proxy_protocol)
            .doc("Address ranges of TCP load balancers that send a PROXY header (version 1 or 2), which names the \
                  client. At most 256 ranges. Connections from these addresses must then begin with such a header, \
                  and all other connections are refused. Default none.")
            .example(r#"["10.0.0.0/8"]"#)
            .commented_out()
            .only(Role::Proxy),
        R::time("accept_grace", |o| &mut o.accept_grace, Duration::ZERO..=HOUR)
            .doc("A proxy that is told to stop goes on accepting connections for this long, while its health checks \
                  already fail. Behind a load balancer, write a little more than the balancer takes to notice. A \
                  second signal ends the wait.")
            .because("a stopping proxy still accepts connections for this long while its health checks fail, so that \
                      balancers can switch to another proxy")
            .only(Role::Proxy),
    ];
    R::section("edge", rows).doc("The data listener towards clients.")
}

pub(super) fn tls_row() -> Row<()> {
    Row::read_by_caller("tls")
        .doc("TLS towards clients: certificates and keys in PEM files, at most 256 pairs. A client's SNI selects the \
              certificate by the names inside it. The first certificate serves all other names. Of an RSA and an \
              ECDSA certificate for the same name, each client gets one that it knows. Default none: cleartext \
              HTTP/1.1 and HTTP/2 with prior knowledge. New connections use changed files within 20 s, or at once \
              after SIGHUP. If a pair cannot be used, the old pair stays in use, and the log says why.")
        .example("[{ certificate: ./cert.pem, key: ./key.pem }]")
        .commented_out()
}

/// Reads `edge:` and `tls:`, the settings of the data listener.
pub(super) fn read(root: &Section<'_>, network: &Network) -> EdgeOptions {
    let (listen, listen_also) = (network.listen.data, network.more_data.clone());
    let (listen_plain, listen_socket) = (network.plain.clone(), network.socket.clone());
    let mut edge = EdgeOptions { listen, listen_also, listen_plain, listen_socket, ..EdgeOptions::default() };
    edge.tls = tls(root);
    let Some(section) = rows().read(root, &mut edge) else { return edge };
    if root.role() == Role::Proxy && section.has("", "drain_time") && !section.has("", "restart_drain_time") {
        edge.restart_drain_time = edge.drain_time;
    }
    if let Err(error) = edge.validate() {
        section
            .refuse(error.option, format!("is {}", error.found))
            .accepted(error.allowed)
            .because("the listener refuses it")
            .remedy("write a value in the range");
    }
    edge
}

fn health_path(section: &Section<'_>, edge: &mut EdgeOptions) {
    let because = "balancers ask there whether this process can serve";
    section.has_pattern("health_path", "^/[^?#]*$");
    if let Some((path, _)) = section.text("health_path") {
        if !path.starts_with('/') || path.contains(['?', '#']) || path.len() > HEALTH_PATH_BYTES_MAX {
            section
                .refuse("health_path", format!("`{}` is no path", echo(path)))
                .accepted(format!("a path that begins with `/`, of at most {HEALTH_PATH_BYTES_MAX} bytes"))
                .because(because)
                .remedy("write a path like `/readyz`");
        }
        edge.health_path = Some(path.to_owned());
    }
}

fn proxy_protocol(field: &Field<'_>, edge: &mut EdgeOptions) {
    for item in field.items(RANGES_MAX) {
        let because =
            "connections from these ranges must begin with a PROXY header, and all others are refused";
        item.has_pattern(RANGE_PATTERN);
        if let Some(range) = item.parsed("an address range like `10.0.0.0/8`", because) {
            edge.proxy_protocol.push(range);
        }
    }
}

/// Sets the default path for health checks, unless the file sets a path or a route matches the default path.
pub(super) fn default_health_path(edge: &mut EdgeOptions, routes: &[RouteOptions]) {
    let is_routed = routes
        .iter()
        .any(|route| route.matching.path.as_ref().is_none_or(|path| path.matches(HEALTH_PATH_DEFAULT)));
    if edge.health_path.is_none() && !is_routed {
        edge.health_path = Some(HEALTH_PATH_DEFAULT.to_owned());
    }
}

fn tls(root: &Section<'_>) -> Option<TlsOptions> {
    let field = root.field("tls")?;
    let items =
        field.non_empty_items(CERTIFICATES_MAX, "a listener that is to speak TLS needs a certificate");
    let files: Vec<CertificateFiles> = items.iter().filter_map(certificate).collect();
    let all_are_usable = files.len() == items.len();
    let options = (!files.is_empty()).then(|| TlsOptions::new(files))?;
    // A notice refers to a certificate by its index, which is correct only if all certificates could be used.
    let notices = if all_are_usable { tls::notices(&options).unwrap_or_default() } else { Vec::new() };
    for notice in notices {
        if let Some(item) = items.get(notice.index) {
            item.warn(notice.problem)
                .accepted("a certificate that is valid today, with names of its own")
                .because(notice.consequence)
                .remedy(notice.remedy);
        }
    }
    Some(options)
}

fn certificate(field: &Field<'_>) -> Option<CertificateFiles> {
    let section = field.section(&["certificate", "key"])?;
    certificate_pair(field, &section, "clients are shown this certificate when they ask for one of its names")
}
