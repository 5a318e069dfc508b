//! Runs a proxy with one worker that forwards a fixed series of requests, to measure the cost of a request.
//!
//! Client, nodes and proxy are threads of one process. The worker is the second thread, after the main thread. `cargo
//! xtask instructions` counts instructions per thread and compares two runs with different numbers of requests. The
//! difference is the worker's cost without its startup.
//!
//! ```text
//! cargo run --release --package ringway-proxy --example forward_requests -- get-128 10000 \
//! [--connections 16] [--nodes 3] [--partitions 2048]
//! ```

#![expect(clippy::print_stderr, reason = "an example talks to the person who runs it")]

mod cluster;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ringway_proxy::edge::{CertificateFiles, EdgeOptions, TlsOptions};
use ringway_proxy::metrics::Metrics;
use ringway_proxy::trace::{SpanQueue, TracingOptions};
use ringway_proxy::{
    ClaimHints, ClusterFeed, FrontDoor, PoolByKey, PoolOptions, PoolSource, Proxy, ProxyOptions,
    QueueOptions, RouteOptions, RoutePolicy, RoutingOptions, SpreadOptions, TableOptions, TableSource,
    Unlisted,
};
use ringway_table::{Lookup, Rows, Table, Version};
use ringway_topology::{Ownership, SnapshotCell};
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

use cluster::Failure;

/// Number of different keys. The number is small, so that the connections to nodes soon come from the pool.
const KEYS: usize = 64;
const ROUTE: &str = "/kv/{key}";
const POOL: &str = "pod-1";
const TABLE: &str = "keys";
/// Number of concurrent streams on each HTTP/2 connection.
const STREAMS: usize = 16;
/// Number of routes in the cases with many routes, and in the case with escapes.
const MANY_ROUTES: usize = 1_000;
const SOME_ROUTES: usize = 20;

/// One kind of request and its response.
#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    method: &'static str,
    upload: usize,
    download: usize,
    front: CaseProtocol,
    servers: CaseServers,
}

/// How the route finds its servers.
#[derive(Clone, Copy)]
enum CaseServers {
    Cluster,
    /// The proxy also has `tracing` with `sample: 0.01`.
    Traced,
    /// The route names a pool.
    Pool,
    /// The route also has `spread`. No key is hot.
    Spread,
    /// The pool also has `queue`. No request waits.
    Queue,
    /// A table of [`KEYS`] rows names this pool. The function makes the table's source.
    Table(fn(Lookup) -> TableSource),
    /// As `Pool`, for the last of [`MANY_ROUTES`] with different prefixes.
    LastPrefix,
    /// As `Pool`, for the last of [`MANY_ROUTES`] with different hosts.
    LastHost,
    /// As `Pool`, for the last of [`SOME_ROUTES`]. Another route has a guard, and the keys have `%20` and `%2F`.
    Escapes,
}

/// The protocol that the client speaks.
#[derive(Clone, Copy, PartialEq)]
enum CaseProtocol {
    Http1,
    /// HTTP/1.1 over TLS.
    Tls,
    /// HTTP/2 without TLS, with [`STREAMS`] concurrent streams per connection.
    Http2,
}

const CASES: [Case; 16] = [
    Case {
        name: "get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::Cluster,
    },
    Case {
        name: "get-16k",
        method: "GET",
        upload: 0,
        download: 16 << 10,
        front: CaseProtocol::Http1,
        servers: CaseServers::Cluster,
    },
    Case {
        name: "put-128",
        method: "PUT",
        upload: 128,
        download: 0,
        front: CaseProtocol::Http1,
        servers: CaseServers::Cluster,
    },
    Case {
        name: "put-16k",
        method: "PUT",
        upload: 16 << 10,
        download: 0,
        front: CaseProtocol::Http1,
        servers: CaseServers::Cluster,
    },
    Case {
        name: "tls-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Tls,
        servers: CaseServers::Cluster,
    },
    Case {
        name: "h2-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http2,
        servers: CaseServers::Cluster,
    },
    Case {
        name: "h2-put-128",
        method: "PUT",
        upload: 128,
        download: 0,
        front: CaseProtocol::Http2,
        servers: CaseServers::Cluster,
    },
    Case {
        name: "pool-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::Pool,
    },
    Case {
        name: "table-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::Table(TableSource::new),
    },
    Case {
        name: "movable-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::Table(TableSource::movable),
    },
    Case {
        name: "spread-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::Spread,
    },
    Case {
        name: "queue-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::Queue,
    },
    Case {
        name: "traced-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::Traced,
    },
    Case {
        name: "prefixes-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::LastPrefix,
    },
    Case {
        name: "hosts-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::LastHost,
    },
    Case {
        name: "escapes-get-128",
        method: "GET",
        upload: 0,
        download: 128,
        front: CaseProtocol::Http1,
        servers: CaseServers::Escapes,
    },
];

struct ForwardArguments {
    case: Case,
    requests: usize,
    connections: usize,
    nodes: u16,
    partitions: u32,
}

fn main() -> ExitCode {
    match arguments().and_then(|arguments| run(&arguments)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn arguments() -> Result<ForwardArguments, Failure> {
    let mut words = std::env::args().skip(1);
    let (Some(case), Some(requests)) = (words.next(), words.next()) else {
        let names = CASES.map(|case| case.name).join("|");
        return Err(format!(
            "usage: forward_requests {names} REQUESTS [--connections C] [--nodes N] [--partitions Q]"
        )
        .into());
    };
    let case = CASES.into_iter().find(|known| known.name == case).ok_or_else(|| format!("no case {case}"))?;
    let mut arguments =
        ForwardArguments { case, requests: requests.parse()?, connections: 16, nodes: 3, partitions: 2_048 };
    while let Some(word) = words.next() {
        let value = words.next().ok_or_else(|| format!("{word} needs a value"))?;
        match word.as_str() {
            "--connections" => arguments.connections = value.parse()?,
            "--nodes" => arguments.nodes = value.parse()?,
            "--partitions" => arguments.partitions = value.parse()?,
            _ => return Err(format!("unknown argument {word}").into()),
        }
    }
    Ok(arguments)
}

fn run(arguments: &ForwardArguments) -> Result<(), Failure> {
    let case = arguments.case;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let files = tempfile::tempdir()?;
    let (tls, trusted) =
        if case.front == CaseProtocol::Tls { certificate(files.path())? } else { (None, None) };
    let (_version, changed) = watch::channel(0);
    let ForwardArguments { nodes, partitions, .. } = *arguments;
    let map = cluster::map(nodes, partitions, Ownership::Derived, listener.local_addr()?)?;
    let feed = ClusterFeed {
        snapshot: SnapshotCell::new(map),
        changed,
        ready: Arc::new(|| true),
        hints: ClaimHints::default(),
    };
    let routes = vec![RouteOptions::path(ROUTE, "key")?];
    let mut routing = RoutingOptions { routes, ..RoutingOptions::default() };
    routing.queue = matches!(case.servers, CaseServers::Queue).then(|| QueueOptions::new(1_000));
    let (queue, _spans) = SpanQueue::new();
    routing.tracing = matches!(case.servers, CaseServers::Traced).then_some(TracingOptions {
        sample: 0.01,
        follows_caller: true,
        queue,
    });
    let in_pool = RoutePolicy { pool: Some(POOL.to_owned()), ..RoutePolicy::default() };
    let policy = match case.servers {
        CaseServers::Cluster | CaseServers::Traced => None,
        CaseServers::Pool | CaseServers::Queue => Some(in_pool),
        CaseServers::LastPrefix | CaseServers::LastHost | CaseServers::Escapes => {
            add_earlier_routes(&mut routing, case.servers, &in_pool)?;
            Some(in_pool)
        }
        CaseServers::Spread => Some(RoutePolicy { spread: Some(SpreadOptions::default()), ..in_pool }),
        CaseServers::Table(source) => Some(add_table(&mut routing, &source(Lookup::Key))?),
    };
    if let Some(policy) = policy {
        let pool = PoolOptions::new(PoolSource::new(feed.clone()), &routing);
        routing.pools.insert(POOL.to_owned(), pool);
        routing.routes.last_mut().ok_or("the case has no route")?.policy = policy;
    }
    let edge = EdgeOptions { workers: 1, tls, ..EdgeOptions::default() };
    let options = ProxyOptions { edge, routing };
    // Must start before all other threads, because the worker is found by its thread number.
    let proxy =
        Proxy::start(options, feed, &Metrics::new("count", vec![ROUTE.to_owned()])?, Default::default())?;
    std::thread::spawn(move || serve_nodes(listener, case));
    if case.front == CaseProtocol::Http2 {
        return ask_http2(proxy.addr(), arguments);
    }
    let connect = || connect(proxy.addr(), trusted.as_ref());
    let mut connections = (0..arguments.connections).map(|_| connect()).collect::<Result<Vec<_>, _>>()?;
    send_requests(&mut connections, case, arguments.requests)
}

/// Adds routes with this policy before the route of the requests. No request fits them.
fn add_earlier_routes(
    routing: &mut RoutingOptions,
    servers: CaseServers,
    policy: &RoutePolicy,
) -> Result<(), Failure> {
    let has_hosts = matches!(servers, CaseServers::LastHost);
    let has_guard = matches!(servers, CaseServers::Escapes);
    if has_hosts {
        routing.routes[0].matching.host = Some("localhost".parse()?);
    }
    for number in 1..if has_guard { SOME_ROUTES } else { MANY_ROUTES } {
        let path = if has_hosts { ROUTE.to_owned() } else { format!("/service-{number}/{{key}}") };
        let mut route = RouteOptions::path(&path, "key")?;
        route.name = format!("route-{number}");
        if has_hosts {
            route.matching.host = Some(format!("site-{number}.example").parse()?);
        }
        route.policy = policy.clone();
        if has_guard && number == 1 {
            route.policy.front_door =
                Some(FrontDoor { deny: vec!["192.0.2.0/24".parse()?], ..FrontDoor::default() });
        }
        routing.routes.insert(0, route);
    }
    Ok(())
}

/// Adds a table that names the pool of each key. Returns the policy of a route that uses it.
fn add_table(routing: &mut RoutingOptions, source: &TableSource) -> Result<RoutePolicy, Failure> {
    let mut rows = Rows::default();
    for number in 0..KEYS {
        rows.add(format!("key-{number:04}").as_bytes(), POOL)?;
    }
    drop(source.publish(Table::of_rows(Lookup::Key, Version(1, 0), rows)?));
    routing
        .tables
        .insert(TABLE.to_owned(), TableOptions { source: source.clone(), unlisted: Unlisted::Refuse });
    let pool_by_key = Some(PoolByKey::Table(TABLE.to_owned()));
    Ok(RoutePolicy { pool_by_key, ..RoutePolicy::default() })
}

type Certificate = (Option<TlsOptions>, Option<CertificateDer<'static>>);

fn certificate(dir: &Path) -> Result<Certificate, Failure> {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let files = CertificateFiles { certificate: dir.join("cert.pem"), key: dir.join("key.pem") };
    std::fs::write(&files.certificate, generated.cert.pem())?;
    std::fs::write(&files.key, generated.signing_key.serialize_pem())?;
    Ok((Some(TlsOptions::new(vec![files])), Some(generated.cert.der().clone())))
}

fn serve_nodes(listener: TcpListener, case: Case) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        loop {
            let (stream, _) = listener.accept().await?;
            tokio::spawn(converse(stream, case));
        }
    })
}

/// Responds to all requests on one connection.
async fn converse(mut stream: tokio::net::TcpStream, case: Case) -> io::Result<()> {
    let head = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: application/octet-stream\r\ndate: Sun, 06 Nov 1994 08:49:37 GMT\r\n\
         content-length: {}\r\n\r\n",
        case.download
    );
    let response = [head.as_bytes(), &vec![b'x'; case.download]].concat();
    let mut received = Vec::with_capacity(64 << 10);
    while stream.read_buf(&mut received).await? > 0 {
        let end = received.windows(4).position(|window| window == b"\r\n\r\n");
        if end.is_some_and(|end| received.len() >= end + 4 + case.upload) {
            received.clear();
            stream.write_all(&response).await?;
        }
    }
    Ok(())
}

/// Connects to the proxy, with TLS if there is a certificate to trust.
fn connect(proxy: SocketAddr, trusted: Option<&CertificateDer<'static>>) -> Result<ProxyStream, Failure> {
    let tcp = TcpStream::connect(proxy)?;
    tcp.set_nodelay(true)?;
    let Some(trusted) = trusted else { return Ok(Box::new(tcp)) };
    let mut roots = rustls::RootCertStore::empty();
    roots.add(trusted.clone())?;
    let config = rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let session = rustls::ClientConnection::new(config.into(), ServerName::try_from("localhost")?)?;
    Ok(Box::new(rustls::StreamOwned::new(session, tcp)))
}

/// Sends one request on each connection, then reads all responses. Repeats this until `requests` are done.
fn send_requests(connections: &mut [ProxyStream], case: Case, requests: usize) -> Result<(), Failure> {
    let length = if case.upload > 0 { format!("content-length: {}\r\n", case.upload) } else { String::new() };
    let key = if matches!(case.servers, CaseServers::Escapes) { "my%20files%2Fkey" } else { "key" };
    let mut response = vec![0; case.download + 4_096];
    for first in (0..requests).step_by(connections.len().max(1)) {
        let many = connections.len().min(requests - first);
        for (offset, connection) in connections.iter_mut().take(many).enumerate() {
            let mut request = format!(
                "{} /kv/{key}-{:04} HTTP/1.1\r\nhost: localhost:8080\r\nuser-agent: forward_requests/1\r\naccept: */*\r\n{length}\r\n",
                case.method,
                (first + offset) % KEYS,
            )
            .into_bytes();
            request.resize(request.len() + case.upload, b'y');
            connection.write_all(&request)?;
        }
        for connection in connections.iter_mut().take(many) {
            let read = read_answer(connection, &mut response, case.download)?;
            if !response.starts_with(b"HTTP/1.1 200") {
                let text = String::from_utf8_lossy(&response[..read]).into_owned();
                return Err(format!("a request was answered {text}").into());
            }
        }
    }
    Ok(())
}

/// Sends requests on all streams of all connections concurrently until `requests` are done.
fn ask_http2(proxy: SocketAddr, arguments: &ForwardArguments) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut streams = tokio::task::JoinSet::new();
        let request_count = Arc::new(AtomicUsize::new(0));
        for _ in 0..arguments.connections {
            let tcp = tokio::net::TcpStream::connect(proxy).await?;
            tcp.set_nodelay(true)?;
            let (sender, connection) =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tcp)).await?;
            tokio::spawn(connection);
            for _ in 0..STREAMS {
                let (mut sender, request_count) = (sender.clone(), Arc::clone(&request_count));
                let (case, requests) = (arguments.case, arguments.requests);
                streams.spawn(async move {
                    loop {
                        let number = request_count.fetch_add(1, Ordering::Relaxed);
                        if number >= requests {
                            return Ok::<_, Failure>(());
                        }
                        ask_stream(&mut sender, proxy, case, number).await?;
                    }
                });
            }
        }
        while let Some(stream) = streams.join_next().await {
            stream??;
        }
        Ok(())
    })
}

async fn ask_stream(
    sender: &mut hyper::client::conn::http2::SendRequest<Full<Bytes>>,
    proxy: SocketAddr,
    case: Case,
    number: usize,
) -> Result<(), Failure> {
    let request = Request::builder()
        .method(case.method)
        .uri(format!("http://{proxy}/kv/key-{:04}", number % KEYS))
        .header("user-agent", "forward_requests/1")
        .header("accept", "*/*")
        .body(Full::from(vec![b'y'; case.upload]))?;
    let response = sender.send_request(request).await?;
    if response.status() != StatusCode::OK {
        return Err(format!("a request was answered {}", response.status()).into());
    }
    let length = response.collect().await?.to_bytes().len();
    if length != case.download { Err(format!("an answer has {length} bytes").into()) } else { Ok(()) }
}

type ProxyStream = Box<dyn ReadWrite>;

/// Reads a response whose body has `length` bytes.
fn read_answer(stream: &mut dyn ReadWrite, response: &mut [u8], length: usize) -> Result<usize, Failure> {
    let mut read = 0;
    loop {
        let count = stream.read(&mut response[read..])?;
        if count == 0 {
            return Err("the proxy closed the connection".into());
        }
        read += count;
        let end = response[..read].windows(4).position(|window| window == b"\r\n\r\n");
        if end.is_some_and(|end| read >= end + 4 + length) {
            return Ok(read);
        }
    }
}

trait ReadWrite: Read + Write {}

impl<T: Read + Write> ReadWrite for T {}
