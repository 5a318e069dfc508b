//! Runs a proxy with one worker in front of three servers, and sends a fixed series of `GET`s, to measure their cost.
//!
//! The worker is the second thread. `cargo xtask instructions` counts its instructions in two runs with different numbers
//! of commands. `redis-server` must be on the path.
//!
//! ```text
//! cargo run --release --package ringway-redis --example forward_commands -- redis-pipeline 10000
//! ```

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringway_backends::{Backend, CheckConnector, Observation};
use ringway_control::backends::{BackendPlane, BackendPlaneOptions};
use ringway_proxy::edge::{EdgeOptions, EdgeWorker, ListenerOptions};
use ringway_proxy::metrics::Metrics;
use ringway_proxy::{
    ClaimHints, ClusterFeed, PoolOptions, PoolSource, Proxy, ProxyOptions, RouteOptions, Router,
    RoutingOptions,
};
use ringway_redis::{RedisOptions, SLOTS, Service, WorkerParts};
use ringway_resp::write;
use ringway_testkit::ports::free_port;
use ringway_testkit::process::Process;
use ringway_topology::{ClusterSettings, Map, PartitionCount, SnapshotCell, Weight};
use tokio::sync::{mpsc, watch};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const POOL: &str = "main";
const KEYS: usize = 64;
const VALUE: [u8; 128] = [b'x'; 128];

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (in_a_row, commands) = match arguments.as_slice() {
        [case, commands] if case == "redis-get" => (1, commands.parse()?),
        [case, commands] if case == "redis-pipeline" => (16, commands.parse()?),
        _ => return Err("usage: forward_commands redis-get|redis-pipeline COMMANDS".into()),
    };
    let partitions = PartitionCount::new(SLOTS).ok_or("no such number of partitions")?;
    let settings = ClusterSettings { replicas: 1, ..ClusterSettings::new("count".parse()?, partitions) };
    let service = Service::start(POOL, RedisOptions::default(), settings.clone(), CheckConnector::plain());
    let (snapshot, (maps, changed)) =
        (SnapshotCell::new(Map::empty(settings.clone().into())), watch::channel(0));
    let feed = ClusterFeed {
        snapshot: snapshot.clone(),
        changed,
        ready: Arc::new(|| true),
        hints: ClaimHints::default(),
    };
    // Must start before all other threads, because the worker is found by its thread number.
    let proxy = start_proxy(&service, feed)?;
    let dir = tempfile::tempdir()?;
    let (_servers, list): (Vec<_>, _) =
        (1..=3).map(|number| start_server(dir.path(), number)).collect::<Result<_, _>>()?;
    snapshot.publish(place(&service, settings, list).await?);
    maps.send_replace(1);
    let address = proxy.other_addrs().flatten().next().copied().ok_or("no listener")?;
    tokio::task::spawn_blocking(move || send_commands(address, in_a_row, commands)).await?
}

fn start_proxy(service: &Service, feed: ClusterFeed) -> Result<Proxy, Failure> {
    let mut routing =
        RoutingOptions { routes: vec![RouteOptions::path("/{key}", "key")?], ..RoutingOptions::default() };
    routing
        .pools
        .insert(POOL.to_owned(), PoolOptions::new(PoolSource::with_own_listener(feed.clone()), &routing));
    let options = ListenerOptions {
        addresses: vec![([127, 0, 0, 1], 0).into()],
        tls: None,
        proxy_protocol: EdgeOptions::default().proxy_protocol,
        proxy_header_timeout: Duration::from_secs(1),
    };
    let listener = service.listener(options, |worker: &Rc<EdgeWorker<Router>>| {
        let router = Rc::clone(&worker.service);
        WorkerParts { dispatcher: Box::new(move || Rc::new(router.dispatcher())), access_log: None }
    });
    let options = ProxyOptions { edge: EdgeOptions { workers: 1, ..EdgeOptions::default() }, routing };
    let additions = ringway_proxy::ProxyAdditions { listeners: vec![listener], layer: None };
    Ok(Proxy::start(options, feed, &Metrics::new("count", vec!["/{key}".to_owned()])?, additions)?)
}

fn start_server(dir: &std::path::Path, number: u32) -> Result<(Process, Backend), Failure> {
    let (name, address) = (format!("r{number}"), SocketAddr::from(([127, 0, 0, 1], free_port())));
    let mut command = Command::new("redis-server");
    command
        .args(["--bind", "127.0.0.1", "--save", "", "--port", &address.port().to_string()])
        .current_dir(dir);
    let mut server = Process::start(command, dir, &name);
    server.wait_until("the server listens", |_| TcpStream::connect(address).ok());
    let (id, metadata) = (name.parse()?, Default::default());
    Ok((
        server,
        Backend {
            id,
            address,
            host: None,
            weight: Weight::ONE,
            zone: None,
            drain: false,
            metadata,
            facts: Default::default(),
        },
    ))
}

/// Lets the service place the keys, and returns the map.
async fn place(
    service: &Service,
    settings: ClusterSettings,
    list: Vec<Backend>,
) -> Result<Arc<Map>, Failure> {
    let ((lists, listed), (placed, mut members)) = (mpsc::channel(1), mpsc::channel(1));
    service.list_filter()(listed, placed);
    lists.send(Observation::Backends(list)).await?;
    let options = BackendPlaneOptions {
        settings,
        id: "count".parse()?,
        admin: None,
        version: String::new(),
        source: String::new(),
        is_fixed: true,
        hold_removed: Duration::ZERO,
        checks: None,
        seed: 0,
    };
    let mut plane = BackendPlane::new(options, Duration::ZERO);
    match members.recv().await {
        Some(members @ Observation::Backends(_)) => plane.handle_observation(Duration::ZERO, members),
        other => return Err(format!("the keys were not placed: {other:?}").into()),
    }
    Ok(plane.poll_publish().ok_or("no map")?)
}

/// One pipeline is open at a time, and has one key, so it goes to one server. Otherwise the scheduler would decide how
/// many replies arrive together, and the count would vary by a tenth.
fn send_commands(address: SocketAddr, in_a_row: usize, commands: usize) -> Result<(), Failure> {
    let mut connection = TcpStream::connect(address)?;
    let mut exchange = |sent: &[u8], expected: &[u8]| -> Result<(), Failure> {
        connection.write_all(sent)?;
        let mut reply = vec![0; expected.len()];
        connection.read_exact(&mut reply)?;
        if reply == expected { Ok(()) } else { Err(format!("the reply is {}", reply.escape_ascii()).into()) }
    };
    let key = |number: usize| format!("key-{:04}", number % KEYS).into_bytes();
    for number in 0..KEYS {
        exchange(&write::command([b"SET".as_slice(), &key(number), &VALUE]), write::OK)?;
    }
    let replies = write::string(VALUE).repeat(in_a_row);
    for number in 0..commands / in_a_row {
        exchange(&write::command([b"GET".as_slice(), &key(number)]).repeat(in_a_row), &replies)?;
    }
    Ok(())
}
