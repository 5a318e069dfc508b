//! Each kind of service under each kind of trouble. `ringway status`, the overview and the metrics must agree with what the
//! clients have counted.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use serde_json::Value;

use crate::grpc::peers::{Channel, GrpcServer};
use crate::redis::client::RedisClient;
use crate::redis::servers::{RedisProxy, RedisServer, config};
use crate::support::plain::{Gate, Server, ok, wait_until_ready, with_file};
use crate::support::{Client, Cluster, Process, addr_of, eventually, free_port, run};

/// Number of requests in each cell of the matrix. Each has a key of its own.
const REQUESTS: usize = 40;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    StorageCluster,
    Backends,
    Pools,
    Table,
    Redis,
    Grpc,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    None,
    OneServerDown,
    AllServersDown,
    /// The servers pass their health checks, and respond with errors.
    Errors,
    /// The servers take connections and do not respond, until the proxy's timeout.
    Timeouts,
    /// The same, but the clients leave first.
    ClientsLeave,
    /// Every second request is at fault, in a way that the operator can mend.
    Refusals,
    /// The rows of all keys say `hold`.
    RowsOnHold,
    ExpiredCertificate,
    /// The servers respond to their health checks with 404, and serve all other requests.
    RenamedHealthPath,
    /// Two of three nodes are dead.
    LostQuorum,
    /// All calls end with the status code of this number and name.
    GrpcCode(&'static str, &'static str),
}

/// What the clients got, or what a view says they got.
#[derive(Debug, Default, PartialEq, Eq)]
struct Tally {
    answered: u64,
    failed: u64,
    refused: u64,
    abandoned: u64,
}

/// HTTP backends that all respond alike, and their traffic. Each request has another `k` in its query.
#[derive(Debug, Clone, Copy)]
struct SetUp {
    backends: usize,
    route: &'static str,
    /// Further settings of the proxy.
    more: &'static str,
    method: &'static str,
    requests: usize,
    status: u16,
}

const USUAL: SetUp = SetUp {
    backends: 2,
    route: "key: { query: k }",
    more: "",
    method: "GET",
    requests: REQUESTS,
    status: 200,
};

/// A proxy and its two servers.
struct Service {
    admin: String,
    /// Where clients connect.
    address: SocketAddr,
    /// Holds the requests at HTTP servers.
    gate: Gate,
    _processes: Box<dyn Send>,
}

#[test]
fn views_agree_with_the_clients_of_a_storage_cluster() {
    check_row(Kind::StorageCluster, &[Trouble::ClientsLeave]);
}

#[test]
fn views_agree_with_the_clients_of_backends() {
    check_row(Kind::Backends, &[Trouble::Errors, Trouble::ClientsLeave]);
}

#[test]
fn views_agree_with_the_clients_of_pools() {
    check_row(Kind::Pools, &[Trouble::Errors, Trouble::ClientsLeave]);
}

#[test]
fn views_agree_with_the_clients_of_a_table() {
    check_row(Kind::Table, &[Trouble::Errors, Trouble::ClientsLeave, Trouble::RowsOnHold]);
}

#[test]
#[ignore = "needs Redis"]
fn views_agree_with_the_clients_of_redis() {
    check_row(Kind::Redis, &[Trouble::Errors]);
}

#[test]
fn views_name_the_cause_of_failed_health_checks() {
    check_cells(Kind::Backends, &[Trouble::ExpiredCertificate]);
    check_cells(Kind::Pools, &[Trouble::RenamedHealthPath]);
}

#[test]
fn views_name_the_cause_of_a_lost_quorum() {
    check_cells(Kind::StorageCluster, &[Trouble::LostQuorum]);
}

#[test]
fn views_name_the_grpc_code() {
    let codes = [("12", "UNIMPLEMENTED"), ("14", "UNAVAILABLE"), ("16", "UNAUTHENTICATED")];
    check_cells(Kind::Grpc, &codes.map(|(number, name)| Trouble::GrpcCode(number, name)));
}

#[test]
fn status_names_troubles_in_which_no_backend_differs_from_the_others() {
    let rejected = |words| Some(("requests_rejected", words));
    check_set_ups(&[
        (SetUp { status: 400, ..USUAL }, rejected("`upstream.tls`")),
        (SetUp { status: 405, backends: 1, ..USUAL }, rejected("with 405 to ")),
        (SetUp { status: 401, requests: 120, ..USUAL }, rejected("credentials")),
        (SetUp { status: 404, method: "POST", requests: 120, ..USUAL }, rejected("`rewrite`")),
        (
            SetUp { route: "key: { header: host }", requests: 400, ..USUAL },
            Some(("one_key", "choose a `key`")),
        ),
        (SetUp { route: "key: { client: true }", requests: 400, ..USUAL }, Some(("one_key", "`trusted`"))),
        (
            SetUp { more: "access_log: { to: /dev/full }", ..USUAL },
            Some(("access_log_fails", "No space left")),
        ),
    ]);
}

#[test]
fn healthy_set_ups_have_no_finding() {
    let set_ups = [
        // A cold cache, and a warm one.
        SetUp { status: 404, requests: 400, ..USUAL },
        SetUp { status: 304, requests: 400, ..USUAL },
        // A service that only redirects.
        SetUp { status: 301, requests: 400, ..USUAL },
        // A few clients that have not logged in.
        SetUp { status: 401, ..USUAL },
        SetUp { status: 400, requests: 10, ..USUAL },
        SetUp { status: 400, route: "key: { query: k }, errors_expected: true", ..USUAL },
        // One client, and a pool in which no other backend could take its requests.
        SetUp { route: "key: { client: true }", requests: 250, ..USUAL },
        SetUp { route: "key: { client: true }", requests: 400, backends: 1, ..USUAL },
        SetUp { more: "access_log: { to: /dev/null }", ..USUAL },
    ];
    check_set_ups(&set_ups.map(|set_up| (set_up, None)));
}

#[test]
fn status_names_a_backend_that_leads_back_to_the_proxy() {
    for (kind, is_direct) in
        [Kind::Backends, Kind::Pools].into_iter().flat_map(|it| [(it, true), (it, false)])
    {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let own = format!("127.0.0.1:{}", free_port());
        let balancer =
            with_file(dirs[0].path(), &format!("pools: {{ back: ['{own}'] }}\nroutes: [{{ pool: back }}]\n"));
        let back = if is_direct { own.clone() } else { addr_of(&balancer.url).to_string() };
        let good = Server::start("good");
        let text = file_of(kind, &format!("a: '{}', b: '{back}'", good.address), USUAL.route);
        let file = dirs[1].path().join("proxy.yaml");
        fs::write(&file, format!("{text}listen: {{ data: '{own}', admin: '127.0.0.1:0' }}")).unwrap();
        let proxy =
            wait_until_ready(Process::start(dirs[1].path(), "proxy", &["proxy", file.to_str().unwrap()]));
        let (cause, _) =
            eventually(&format!("{kind:?}, direct: {is_direct}: the loop is the only cause"), || {
                (0..REQUESTS).for_each(|key| drop(Client::new().get(&format!("{}/?k={key}", proxy.url))));
                let [cause] = causes(&proxy.admin).try_into().ok()?;
                (cause["codes"].as_array()?.len() > 1).then_some(cause)
            });
        assert_eq!(cause["title"], "b leads back to this proxy", "{cause}");
    }
}

#[test]
fn status_names_backends_that_refuse_the_client_certificate() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (pem, pair) = certificate_files(dirs[0].path(), None);
    let app = Server::start("app");
    let file = format!(
        "pools: {{ app: ['{}'] }}\nroutes: [{{ pool: app }}]\ntls: [{pair}]\nedge: {{ client_tls: {{ ca: {pem} }} }}\n",
        app.address
    );
    let backend = with_file(dirs[0].path(), &file);
    let (_, untrusted) = certificate_files(dirs[1].path(), None);
    let tls = untrusted.replace('}', &format!(", ca: {pem} }}"));
    let address = backend.url.trim_start_matches("https://");
    let refusal = "a refuses the proxy's client certificate";
    for (health, protocol, words) in [
        ("{ check: tcp }", "http1", refusal),
        ("{ path: /up }", "http1", refusal),
        ("{ path: /up }", "http2", "TLS to a fails"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let file = format!(
            "backends: {{ list: {{ a: '{address}' }}, health: {health}, failover: true }}\n\
             upstream: {{ protocol: {protocol}, tls: {tls} }}\nroutes: [{{ key: {{ query: k }} }}]\n"
        );
        let proxy = with_file(dir.path(), &file);
        wait_for_cause_of_requests(&proxy.admin, words, "`upstream.tls`", || {
            Client::new().get(&format!("{}/?k=1", proxy.url));
        });
    }
}

#[test]
fn status_names_responses_with_too_many_headers() {
    let respond = Arc::new(|_: &str| ok("page", &format!("link: {}\r\n", "x".repeat(80_000))));
    let server = Server::answering("a", ([127, 0, 0, 1], 0).into(), respond);
    let dir = tempfile::tempdir().unwrap();
    let proxy =
        with_file(dir.path(), &file_of(Kind::Pools, &format!("a: '{}'", server.address), USUAL.route));
    wait_for_cause_of_requests(&proxy.admin, "more than 64 KiB of headers", "`Set-Cookie`", || {
        assert_eq!(Client::new().get(&format!("{}/?k=1", proxy.url)).status, 502);
    });
}

#[test]
fn status_names_a_balancer_that_begins_to_send_the_proxy_protocol() {
    let version_1 = b"PROXY TCP4 10.0.0.1 10.0.0.2 40000 80\r\n".as_slice();
    let version_2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x01\x0a\0\0\x02\x9c\x40\0\x50".as_slice();
    let server = Server::start("a");
    for (header, has_tls) in [(version_1, false), (version_2, false), (version_1, true), (version_2, true)] {
        let dir = tempfile::tempdir().unwrap();
        let mut file = file_of(Kind::Pools, &format!("a: '{}'", server.address), USUAL.route);
        if has_tls {
            file += &format!("tls: [{}]\n", certificate_files(dir.path(), None).1);
        }
        let proxy = with_file(dir.path(), &file);
        wait_for_cause_of_requests(&proxy.admin, "PROXY header", "`edge.proxy_protocol`", || {
            let mut connection = TcpStream::connect(proxy.url.rsplit('/').next().unwrap()).unwrap();
            connection.write_all(&[header, b"GET /?k=1 HTTP/1.1\r\nhost: a\r\n\r\n"].concat()).unwrap();
            let _ = connection.read(&mut [0]);
        });
    }
}

/// Writes a self-signed certificate for 127.0.0.1. Returns its file, and the YAML that names it with its key.
fn certificate_files(dir: &Path, last_year: Option<i32>) -> (String, String) {
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    if let Some(year) = last_year {
        params.not_after = rcgen::date_time_ymd(year, 4, 1);
    }
    let key = rcgen::KeyPair::generate().unwrap();
    let [pem, key_file] = ["a.pem", "a.key"].map(|name| dir.join(name).display().to_string());
    fs::write(&pem, params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(&key_file, key.serialize_pem()).unwrap();
    let pair = format!("{{ certificate: {pem}, key: {key_file} }}");
    (pem, pair)
}

#[test]
#[ignore = "needs Redis"]
fn status_names_a_redis_server_that_is_busy_with_a_script() {
    let servers = ["lua-time-limit 50"; 2].map(RedisServer::with);
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = servers[1].client();
    client.send("EVAL 'while true do end' 0");
    wait_for_cause(&proxy.admin, "r2 is busy with a script", "`SCRIPT KILL`");
    assert_eq!(servers[1].client().call("SCRIPT KILL"), "OK");
    wait_until_ok(&proxy.admin);
}

#[test]
#[ignore = "needs Redis"]
fn status_names_a_redis_server_with_the_address_of_the_proxy() {
    let server = RedisServer::start();
    let own = format!("127.0.0.1:{}", free_port());
    // A list in the proxy's own file would be refused.
    let list = tempfile::NamedTempFile::new().unwrap();
    fs::write(&list, format!("r1: '{}'\nr2: '{own}'\n", server.address)).unwrap();
    let proxy = RedisProxy::start_unready(&format!(
        "listen: {{ admin: '127.0.0.1:0' }}\npools: {{ main: {{ file: '{}', redis: {{ listen: '{own}' }} }} }}",
        list.path().display()
    ));
    wait_for_cause(&proxy.admin, "this proxy itself listens there", "correct its address");
}

/// Checks the causes that `ringway status` names for each set-up: none, or one with this code and these words.
fn check_set_ups(cells: &[(SetUp, Option<(&str, &str)>)]) {
    for (kind, (set_up, expected)) in cells.iter().flat_map(|it| [(Kind::Backends, it), (Kind::Pools, it)]) {
        let response = format!("HTTP/1.1 {} X\r\ncontent-length: 0\r\n\r\n", set_up.status);
        let respond = Arc::new(move |_: &str| response.clone());
        let start =
            |name: &&'static str| Server::answering(name, ([127, 0, 0, 1], 0).into(), respond.clone());
        let servers: Vec<_> = ["a", "b"][..set_up.backends].iter().map(start).collect();
        let list: String = servers.iter().map(|it| format!("{}: '{}', ", it.name, it.address)).collect();
        let dir = tempfile::tempdir().unwrap();
        let proxy =
            with_file(dir.path(), &format!("{}{}\n", file_of(kind, &list, set_up.route), set_up.more));
        wait_until_ok(&proxy.admin);
        let client = Client::new();
        let overview = || client.get(&format!("{}/v1/overview", proxy.admin)).json();
        eventually("the proxy has begun its history", || overview()["history"]["rows"].get(0).cloned());
        for key in 0..set_up.requests {
            let url = format!("{}/?k={key}", proxy.url);
            assert_eq!(client.send(set_up.method, &url, &[], b"").status, set_up.status);
        }

        let cell = format!("{kind:?} with {set_up:?}");
        eventually(&format!("{cell}: the overview has the responses in their class"), || {
            (overview()["minute"]["classes"][usize::from(set_up.status / 100 - 1)] == set_up.requests)
                .then_some(())
        });
        let Some((code, words)) = expected else {
            assert_eq!(causes(&proxy.admin), Vec::<Value>::new(), "{cell}");
            continue;
        };
        let (found, _) = eventually(&format!("{cell}: the status names a cause"), || {
            Some(causes(&proxy.admin)).filter(|found| !found.is_empty())
        });
        assert!(
            matches!(&found[..], [it] if it["code"] == *code && it.to_string().contains(words)),
            "{cell}: {found:?}"
        );
    }
}

/// The file of a proxy with these backends and one route, without `listen`.
fn file_of(kind: Kind, list: &str, route: &str) -> String {
    match kind {
        Kind::Backends => format!("backends: {{ list: {{ {list} }} }}\nroutes: [{{ {route} }}]\n"),
        _ => format!("pools: {{ main: {{ list: {{ {list} }} }} }}\nroutes: [{{ pool: main, {route} }}]\n"),
    }
}

fn causes(admin: &str) -> Vec<Value> {
    let status: Value = serde_json::from_slice(&run(&["status", "--json", "--admin", admin]).stdout).unwrap();
    status["causes"].as_array().unwrap().clone()
}

/// Waits until the first cause has these words, and a next step with those.
fn wait_for_cause(admin: &str, words: &str, step: &str) {
    wait_for_cause_of_requests(admin, words, step, || {});
}

/// The same, with ten requests before each look.
fn wait_for_cause_of_requests(admin: &str, words: &str, step: &str, send: impl Fn()) {
    eventually(&format!("the status says `{words}` and `{step}`"), || {
        (0..10).for_each(|_| send());
        let first = causes(admin).into_iter().next()?;
        (first.to_string().contains(words) && first["next"].as_str()?.contains(step)).then_some(())
    });
}

/// Checks the troubles that every kind can have, and `more`.
fn check_row(kind: Kind, more: &[Trouble]) {
    use Trouble::{AllServersDown, None, OneServerDown, Refusals, Timeouts};
    check_cells(kind, &[&[None, OneServerDown, AllServersDown, Timeouts, Refusals], more].concat());
}

fn check_cells(kind: Kind, troubles: &[Trouble]) {
    for trouble in troubles {
        let service = Service::start(kind, *trouble);
        let before = service.metrics_tally();
        eventually("the overview has the requests of the start", || {
            (service.overview_tally() == before).then_some(())
        });
        let got = service.send_requests(kind, *trouble);
        let cell = format!("{kind:?} with {trouble:?}, where the clients got {got:?}");
        check_trouble_has_happened(kind, *trouble, &got);

        let expected =
            Tally { answered: before.answered + got.answered, failed: before.failed + got.failed, ..got };
        eventually(&format!("{cell}: the metrics agree"), || {
            (service.metrics_tally() == expected).then_some(())
        });
        eventually(&format!("{cell}: the overview agrees"), || {
            (service.overview_tally() == expected).then_some(())
        });
        service.check_status(&cell, kind, *trouble, &got);
        service.gate.open();
    }
}

fn check_trouble_has_happened(kind: Kind, trouble: Trouble, got: &Tally) {
    let (all, fails_over) = (REQUESTS as u64, !matches!(kind, Kind::StorageCluster | Kind::Redis));
    let has_happened = match trouble {
        Trouble::None | Trouble::RenamedHealthPath => *got == Tally { answered: all, ..Tally::default() },
        Trouble::OneServerDown => fails_over || (5..all).contains(&got.failed),
        Trouble::AllServersDown | Trouble::Errors | Trouble::Timeouts | Trouble::RowsOnHold => {
            got.failed == all
        }
        Trouble::GrpcCode("16", _) => got.refused == all,
        Trouble::ExpiredCertificate | Trouble::LostQuorum | Trouble::GrpcCode(..) => got.failed == all,
        Trouble::ClientsLeave => got.abandoned == all,
        Trouble::Refusals => (got.refused, got.failed) == (all / 2, 0),
    };
    assert!(has_happened, "{kind:?} with {trouble:?}: {got:?}");
}

impl Service {
    fn start(kind: Kind, trouble: Trouble) -> Self {
        let limits = match trouble {
            Trouble::Timeouts | Trouble::LostQuorum => {
                "hold: { time: 100ms }\nupstream: { total_timeout: 500ms }\n"
            }
            Trouble::OneServerDown | Trouble::AllServersDown | Trouble::RowsOnHold => {
                "hold: { time: 100ms }\n"
            }
            _ => "hold: { time: 60s }\nupstream: { total_timeout: 3m, head_timeout: 3m }\n",
        };
        let troubled = match trouble {
            Trouble::None | Trouble::Refusals | Trouble::RowsOnHold => 0,
            Trouble::OneServerDown => 1,
            _ => 2,
        };
        match kind {
            Kind::StorageCluster => Self::storage_cluster(trouble, troubled, limits),
            Kind::Redis => Self::redis(trouble, troubled, limits),
            Kind::Grpc => Self::grpc(),
            _ if trouble == Trouble::ExpiredCertificate => Self::expired_certificate(),
            _ => Self::http(kind, trouble, troubled, limits),
        }
    }

    fn storage_cluster(trouble: Trouble, troubled: usize, limits: &str) -> Self {
        let mut cluster =
            if trouble == Trouble::LostQuorum { Cluster::claimed(3) } else { Cluster::start(2) };
        let proxy = cluster.proxy_with("tested", limits);
        wait_until_ok(&proxy.admin);
        for node in &mut cluster.nodes[..troubled] {
            match trouble {
                Trouble::Timeouts | Trouble::ClientsLeave => node.process.signal("STOP"),
                _ => node.process.kill(),
            }
        }
        let (admin, address) = (proxy.admin.clone(), addr_of(&proxy.url));
        Self { admin, address, gate: Gate::default(), _processes: Box::new((proxy, cluster)) }
    }

    fn redis(trouble: Trouble, troubled: usize, limits: &str) -> Self {
        let mut servers = [RedisServer::start(), RedisServer::start()];
        let proxy = RedisProxy::start_unready(&config(&servers, "", limits));
        wait_until_ok(&proxy.admin);
        for server in &mut servers[..troubled] {
            match trouble {
                Trouble::Timeouts => server.process.signal("STOP"),
                Trouble::Errors => assert_eq!(server.client().call("CONFIG SET maxmemory 1"), "OK"),
                _ => server.process.kill(),
            }
        }
        let (admin, address) = (proxy.admin.clone(), proxy.addresses[0]);
        Self { admin, address, gate: Gate::default(), _processes: Box::new((proxy, servers)) }
    }

    fn grpc() -> Self {
        let servers = ["a", "b"].map(GrpcServer::start);
        Self::in_front_of(servers.each_ref().map(|it| it.address), "protocol: http2", servers)
    }

    /// Two other proxies stand for servers with TLS.
    fn expired_certificate() -> Self {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (pem, pair) = certificate_files(dirs[0].path(), Some(2024));
        let app = Server::start("app");
        let file =
            format!("pools: {{ app: ['{}'] }}\nroutes: [{{ pool: app }}]\ntls: [{pair}]\n", app.address);
        let servers = dirs.each_ref().map(|dir| with_file(dir.path(), &file));
        let addresses = servers.each_ref().map(|it| it.url.trim_start_matches("https://").parse().unwrap());
        Self::in_front_of(addresses, &format!("tls: {{ ca: {pem} }}"), (servers, app, dirs))
    }

    fn in_front_of([a, b]: [SocketAddr; 2], upstream: &str, servers: impl Send + 'static) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let file = format!(
            "backends: {{ list: {{ a: '{a}', b: '{b}' }} }}\nupstream: {{ connect_timeout: 1m, {upstream} }}\n\
             routes: [{{ key: {{ header: x-room }}, without_key: any }}]\n"
        );
        let proxy = with_file(dir.path(), &file);
        let (admin, address) = (proxy.admin.clone(), addr_of(&proxy.url));
        Self { admin, address, gate: Gate::default(), _processes: Box::new((proxy, servers, dir)) }
    }

    fn http(kind: Kind, trouble: Trouble, troubled: usize, limits: &str) -> Self {
        let gate = Gate::default();
        let mut servers = Vec::from(["a", "b"].map(|name| {
            let gate = gate.clone();
            let respond = move |head: &str| match trouble {
                _ if head.starts_with("GET /healthz") => {
                    "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_owned()
                }
                Trouble::Errors => "HTTP/1.1 500 No Database\r\ncontent-length: 0\r\n\r\n".to_owned(),
                Trouble::Timeouts | Trouble::ClientsLeave => {
                    gate.wait();
                    ok(name, "")
                }
                _ => ok(name, ""),
            };
            Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond))
        }));
        let (dir, other) = (tempfile::tempdir().unwrap(), Server::start("other"));
        let health = if trouble == Trouble::RenamedHealthPath { ", health: { path: /healthz }" } else { "" };
        let list = format!("list: {{ a: '{}', b: '{}' }}{health}", servers[0].address, servers[1].address);
        let pools = format!("pools: {{ main: {{ {list} }}, other: ['{}'] }}\n", other.address);
        let key = "match: { path: '/kv/**' }, key: { query: k }";
        let file = match kind {
            Kind::Backends => format!("backends: {{ {list} }}\nroutes: [{{ {key} }}]\n"),
            Kind::Pools => format!("{pools}routes: [{{ {key}, pool: main }}, {{ pool: other }}]\n"),
            _ => {
                let target = if trouble == Trouble::RowsOnHold { "hold" } else { "main" };
                let rows: String = (0..REQUESTS).map(|number| format!("k{number},{target}\n")).collect();
                let path = dir.path().join("rows.csv");
                fs::write(&path, rows).unwrap();
                format!(
                    "{pools}tables: {{ rows: {{ file: {} }} }}\nroutes: [{{ {key}, table: rows }}]\n",
                    path.display()
                )
            }
        };
        let proxy = with_file(dir.path(), &(file + limits));
        if health.is_empty() {
            wait_until_ok(&proxy.admin);
        }
        if matches!(trouble, Trouble::OneServerDown | Trouble::AllServersDown) {
            servers.drain(..troubled);
        }
        let (admin, address) = (proxy.admin.clone(), addr_of(&proxy.url));
        Self { admin, address, gate, _processes: Box::new((proxy, servers, other, dir)) }
    }

    /// Sends all requests at once, each on a connection of its own.
    fn send_requests(&self, kind: Kind, trouble: Trouble) -> Tally {
        let address = self.address;
        if trouble == Trouble::ClientsLeave {
            let send = |number| {
                let mut connection = TcpStream::connect(address).unwrap();
                write!(connection, "GET /kv/k{number}?k=k{number} HTTP/1.1\r\nhost: test\r\n\r\n").unwrap();
                connection
            };
            let _connections: Vec<_> = (0..REQUESTS).map(send).collect();
            let all = REQUESTS as u64;
            eventually("all requests wait", || {
                (self.sum("ringway_requests_in_flight", |_| true) == all).then_some(())
            });
            return Tally { abandoned: all, ..Tally::default() };
        }
        let send = move |number| send_one(kind, address, number, trouble);
        let clients: Vec<_> = (0..REQUESTS).map(|number| std::thread::spawn(move || send(number))).collect();
        let statuses: Vec<u16> = clients.into_iter().map(|client| client.join().unwrap()).collect();
        let count = |class| statuses.iter().filter(|status| **status / 100 == class).count() as u64;
        Tally { answered: REQUESTS as u64, failed: count(5), refused: count(4), abandoned: 0 }
    }

    /// The sum of a metric's series whose lines are chosen.
    fn sum(&self, name: &str, is_chosen: impl Fn(&str) -> bool) -> u64 {
        let text = Client::new().get(&format!("{}/metrics", self.admin)).text();
        let is_of_metric =
            |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        let lines = text.lines().filter(is_of_metric).filter(|line| is_chosen(line));
        lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
    }

    fn metrics_tally(&self) -> Tally {
        let requests = |status: &str| self.sum("ringway_requests_total", |line| line.contains(status));
        let abandoned = self.sum("ringway_requests_abandoned_total", |_| true);
        Tally { answered: requests(""), failed: requests("\"5xx\""), refused: requests("\"4xx\""), abandoned }
    }

    /// The sums of the history that `ringway top` and the web UI show.
    fn overview_tally(&self) -> Tally {
        let get = |path| Client::new().get(&format!("{}{path}", self.admin)).json();
        let pools = get("/v1/pools");
        let has_several = pools["pools"].as_array().is_some_and(|pools| pools.len() > 1);
        let history = &(if has_several { pools } else { get("/v1/overview") })["history"];
        let sum = |name: &str, count: fn(&Value) -> &Value| {
            history[name].as_array().unwrap().iter().map(|row| count(row).as_u64().unwrap()).sum()
        };
        Tally {
            answered: sum("rows", |row| &row[0]),
            failed: sum("rows", |row| &row[1]),
            refused: sum("refused", |count| count),
            abandoned: sum("abandoned", |count| count),
        }
    }

    fn check_status(&self, cell: &str, kind: Kind, trouble: Trouble, got: &Tally) {
        let cause = match (trouble, kind) {
            (Trouble::None, _) => None,
            (Trouble::OneServerDown | Trouble::AllServersDown, Kind::Redis) => Some("backend_unusable"),
            (Trouble::OneServerDown | Trouble::AllServersDown, _) => Some("backend_down"),
            (Trouble::ExpiredCertificate | Trouble::RenamedHealthPath | Trouble::LostQuorum, _) => {
                Some("backend_down")
            }
            (Trouble::GrpcCode("16", _), _) => Some("refusals"),
            (Trouble::Errors | Trouble::Timeouts | Trouble::GrpcCode(..), _) => Some("requests_fail"),
            (Trouble::ClientsLeave, _) => Some("clients_give_up"),
            (Trouble::Refusals, _) => Some("refusals"),
            (Trouble::RowsOnHold, _) => Some("rows_on_hold"),
        };
        let count = got.failed + got.refused + got.abandoned;
        let must_be_ok = matches!(cause, None | Some("refusals"));
        eventually(&format!("{cell}: the status names the cause, the count and a next step"), || {
            let output = run(&["status", "--json", "--admin", &self.admin]);
            let status: Value = serde_json::from_slice(&output.stdout).ok()?;
            let findings = status["findings"].as_array()?;
            let has_cause =
                |finding: &Value| finding["code"].as_str() == cause && finding["next"].is_string();
            let has_count = |finding: &Value| finding["fault"].to_string().contains(&format!("{count} of "));
            let agrees = (status["ok"] == must_be_ok
                && output.status.code() == Some(if must_be_ok { 0 } else { 3 }))
                && cause.map_or(findings.is_empty(), |_| findings.iter().any(has_cause))
                && (count == 0 || findings.iter().any(has_count));
            let (causes, first) = (status["causes"].as_array()?, &status["causes"][0]);
            let is_named =
                first["title"].to_string().contains(headline(kind, trouble)) && first["next"].is_string();
            (agrees && causes.len() <= 3 && is_named == cause.is_some()).then_some(())
        });
        eventually(&format!("{cell}: the gauges agree"), || {
            let has_cause = |line: &str| cause.is_some_and(|cause| line.contains(cause));
            let is_ok = self.sum("ringway_problems", |_| true) == 0;
            (is_ok == must_be_ok && (self.sum("ringway_findings", has_cause) > 0) == cause.is_some())
                .then_some(())
        });
    }
}

/// A part of the first cause's headline.
fn headline(kind: Kind, trouble: Trouble) -> &'static str {
    match (trouble, kind) {
        (Trouble::None, _) => "",
        (Trouble::Refusals, Kind::StorageCluster) => "no route matches",
        (Trouble::Refusals, Kind::Redis) => "CROSSSLOT",
        (Trouble::Refusals, Kind::Table) => "no pool is known",
        (Trouble::Refusals, _) => "they have no key",
        (Trouble::OneServerDown, Kind::StorageCluster) => "n1 is down",
        (Trouble::LostQuorum, _) | (_, Kind::StorageCluster) => "n1 and n2 are down",
        (Trouble::OneServerDown, _) => "refuses connections",
        (Trouble::AllServersDown, _) => "refuse connections",
        (Trouble::Errors, Kind::Redis) => "r1 and r2 are full",
        (Trouble::Errors, _) => "a and b respond with errors",
        (Trouble::Timeouts | Trouble::ClientsLeave, _) => "do not respond in time",
        (Trouble::RowsOnHold, _) => "are on hold",
        (Trouble::ExpiredCertificate, _) => "The certificates of a and b have expired",
        (Trouble::RenamedHealthPath, _) => "a and b run, but reject the health check",
        (Trouble::GrpcCode(_, name), _) => name,
    }
}

/// Sends one write, and returns its status. For Redis and gRPC, that is the status under which such a reply is counted.
fn send_one(kind: Kind, address: SocketAddr, number: usize, trouble: Trouble) -> u16 {
    if let Trouble::GrpcCode(code, _) = trouble {
        let channel = Channel::open(&format!("http://{address}")).unwrap();
        assert_eq!(channel.send("Echo", &format!("k{number}"), &[("x-code", code)]).status(), code);
        return if code == "16" { 401 } else { 500 };
    }
    let is_at_fault = trouble == Trouble::Refusals && number % 2 == 1;
    let path = match (kind, is_at_fault) {
        (Kind::Redis, _) => {
            let command = if is_at_fault { "RENAME a b".to_owned() } else { format!("SET k{number} 1") };
            return match RedisClient::connect(address).call(&command) {
                reply if reply == "OK" => 200,
                reply if reply.contains("CROSSSLOT") => 400,
                _ => 500,
            };
        }
        (_, false) => format!("/kv/k{number}?k=k{number}"),
        (Kind::StorageCluster, true) => "/no-such-route".to_owned(),
        (Kind::Table, true) => "/kv/a?k=has-no-row".to_owned(),
        (_, true) => "/kv/has-no-key".to_owned(),
    };
    Client::new().put(&format!("http://{address}{path}"), b"value").status
}

fn wait_until_ok(admin: &str) {
    assert!(run(&["status", "--wait", "--admin", admin]).status.success());
}
