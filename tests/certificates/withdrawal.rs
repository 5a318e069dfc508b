//! Trust that is withdrawn ends the open connections of just those clients.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use super::{LISTEN, Site, TLS, assert_has};
use crate::support::plain::{Proxy, Server, ok};
use crate::support::restart::Successor;
use crate::support::{Client, Process, eventually, free_port};

const WRITE_CRL: &str = "openssl ca -config ca.cnf -gencrl -out ca.crl";

/// Keeps one connection. For each line that it reads, it sends a request, and prints `served` or `closed`. After `wait` it
/// sends nothing, and prints `closed` when the connection ends.
const KEEPING_CLIENT: &str = r#"
import socket, ssl, sys
port, name, protocol = sys.argv[1:]
tls = ssl.create_default_context(cafile="ca.pem")
tls.load_cert_chain(name + ".both")
tls.set_alpn_protocols(["h2"] if protocol == "h2" else ["http/1.1"])
connection = tls.wrap_socket(socket.create_connection(("127.0.0.1", int(port)), 120), server_hostname="127.0.0.1")
opening, request, response = {
    "http": (b"", b"GET /kv/a HTTP/1.1\r\nHost: a\r\n\r\n", b"HTTP/1.1"),
    "h2": (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0", b"\0\0\x08\6\0\0\0\0\0pingpong", b"pingpong"),
    "redis": (b"", b"EXISTS a\r\n", b"\r\n"),
}[protocol]
connection.sendall(opening)
for line in sys.stdin:
    received = b""
    try:
        if line != "wait\n":
            connection.sendall(request)
        while (line == "wait\n" or response not in received) and (more := connection.recv(65536)):
            received += more
    except (ConnectionError, ssl.SSLError):
        more = b""
    print("served" if more else "closed", flush=True)
"#;

struct KeptConnection {
    process: Child,
    orders: ChildStdin,
    results: BufReader<ChildStdout>,
}

impl KeptConnection {
    fn open(site: &Site, port: &str, client: &str, protocol: &str) -> Self {
        Self::try_open(site, port, client, protocol)
            .unwrap_or_else(|| panic!("{client} is refused by {protocol}"))
    }

    /// Opens a connection. `None` if its first request is not served.
    fn try_open(site: &Site, port: &str, client: &str, protocol: &str) -> Option<Self> {
        site.write("keep.py", KEEPING_CLIENT);
        let mut command = site.shell(&format!("exec python3 keep.py {port} {client} {protocol}"));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let orders = process.stdin.take().unwrap();
        let results = BufReader::new(process.stdout.take().unwrap());
        let mut connection = Self { process, orders, results };
        (connection.ask("request") == "served").then_some(connection)
    }

    fn ask(&mut self, order: &str) -> String {
        writeln!(self.orders, "{order}").unwrap();
        let mut result = String::new();
        self.results.read_line(&mut result).unwrap();
        result.trim().to_owned()
    }
}

impl Drop for KeptConnection {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

fn port_of(url: &str) -> &str {
    url.rsplit(':').next().unwrap()
}

/// A proxy for HTTP with these settings of `client_tls`, and these further pools. No timeout ends an idle connection.
fn proxy(site: &Site, backend: &Server, client_tls: &str, pools: &str) -> Proxy {
    site.proxy(&format!(
        "{LISTEN}{TLS}edge: {{ idle_timeout: 1h, client_tls: {{ {client_tls} }} }}\n\
         pools: {{ web: ['{}'], {pools} }}\nroutes: [{{ pool: web }}]\n",
        backend.address
    ))
}

fn backend() -> Server {
    Server::answering("a", ([127, 0, 0, 1], 0).into(), std::sync::Arc::new(|_: &str| ok("", "")))
}

#[test]
#[ignore = "needs curl, OpenSSL, Python and Redis"]
fn revocation_closes_the_connections_of_that_client_at_every_kind_of_listener() {
    let site = Site::new();
    let backend = backend();
    let [server_port, redis_port] = [(); 2].map(|()| free_port().to_string());
    for name in ["lost", "good"] {
        site.issue("ca", name, &format!("DNS:{name}.example"));
    }
    site.run(WRITE_CRL);
    let redis = site.shell(&format!("exec redis-server --bind 127.0.0.1 --port {server_port} --save ''"));
    let mut redis = Process::start_without_ready_file(redis, site.dir(), "redis", &[]);
    redis.wait_for_output("Ready to accept");
    let pool = format!(
        "main: {{ list: {{ a: '127.0.0.1:{server_port}' }}, redis: {{ tls: true, listen: '127.0.0.1:{redis_port}' }} }}"
    );
    let proxy = proxy(&site, &backend, "ca: ca.pem, crl: ca.crl", &pool);
    let mut node = site.start(
        "kv",
        "node",
        &format!(
            "{TLS}cluster: {{ name: a, replicas: 1, ownership: derived }}\nnode: {{ id: n1, data_dir: n1 }}\n\
             listen: {{ data: '127.0.0.1:0', admin: '127.0.0.1:0', gossip: '127.0.0.1:0' }}\n\
             edge: {{ idle_timeout: 1h, client_tls: {{ ca: ca.pem, crl: ca.crl }} }}\n\
             upstream: {{ tls: {{ ca: ca.pem, certificate: server.pem, key: server.key }} }}\n"
        ),
    );
    let node_url = node.ready()["url"].as_str().unwrap().to_owned();
    let ways = [
        (port_of(&proxy.url), "http"),
        (port_of(&proxy.url), "h2"),
        (&redis_port, "redis"),
        (port_of(&node_url), "http"),
    ];
    let [mut lost, mut good] = ["lost", "good"]
        .map(|name| ways.map(|(port, protocol)| KeptConnection::open(&site, port, name, protocol)));

    site.run(&format!("openssl ca -config ca.cnf -revoke lost.pem; {WRITE_CRL}"));
    proxy.process.signal("HUP");
    node.signal("HUP");
    assert_eq!(lost.each_mut().map(|it| it.ask("wait")), ["closed"; 4]);
    assert_eq!(good.each_mut().map(|it| it.ask("request")), ["served"; 4]);
    assert_has(&site.curl(&format!("--cert lost.both {}", proxy.url)), " 000");
    let log = proxy.process.log_with("the certificate is revoked");
    let line = log.lines().find(|line| line.contains("the certificate is revoked")).unwrap_or_default();
    assert!(line.contains("lost.example") && line.contains("127.0.0.1:"), "{log}");
}

#[test]
#[ignore = "needs OpenSSL and Python"]
fn expiry_or_a_removed_authority_closes_a_connection_and_so_does_an_outdated_list() {
    let site = Site::new();
    let backend = backend();
    site.authority("other");
    site.issue("other", "foreign", "DNS:foreign.example");
    site.run(
        "cat ca.pem other.pem > both.pem
         for name in ca other; do
           openssl ca -config $name.cnf -gencrl -crl_lastupdate 20200101000000Z -crl_nextupdate 20200102000000Z
         done > old.crl
         for name in ca other; do openssl ca -config $name.cnf -gencrl -crldays 30; done > used.crl",
    );
    let proxy = proxy(&site, &backend, "ca: both.pem, crl: used.crl", "");
    let open = |name| KeptConnection::open(&site, port_of(&proxy.url), name, "http");
    let [mut foreign, mut good] = ["foreign", "server"].map(open);
    site.run("cp ca.pem both.pem");
    proxy.process.signal("HUP");
    assert_eq!(foreign.ask("wait"), "closed");

    // A slow machine may need several tries to connect within the certificate's life.
    let mut life = 1;
    let (mut brief, _) = eventually("a connection with a short life", || {
        life *= 2;
        site.issue_for("ca", "brief", "DNS:brief.example", &format!("{life} sec"));
        KeptConnection::try_open(&site, port_of(&proxy.url), "brief", "http")
    });
    assert_eq!(brief.ask("wait"), "closed");
    assert_eq!(good.ask("request"), "served");
    site.run("cp old.crl used.crl");
    proxy.process.signal("HUP");
    assert_eq!(good.ask("wait"), "closed");
    eventually("the finding", || {
        let members = Client::new().get(&format!("{}/v1/members", proxy.admin)).text();
        (members.contains("used.crl") && members.contains("is outdated since")).then_some(())
    });
    assert_has(&site.output("$RINGWAY check proxy.yaml"), "is outdated since");
}

#[test]
#[ignore = "needs OpenSSL and Python"]
fn old_process_judges_its_clients_by_the_files_of_its_successor() {
    let site = Site::new();
    // No response ends, so the old process keeps each connection.
    let endless = |_: &str| "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nx".to_owned();
    let backend = Server::answering("a", ([127, 0, 0, 1], 0).into(), std::sync::Arc::new(endless));
    site.issue("ca", "lost", "DNS:lost.example");
    let proxy = proxy(&site, &backend, "ca: ca.pem", "");
    let [mut lost, _good] =
        ["lost", "server"].map(|name| KeptConnection::open(&site, port_of(&proxy.url), name, "http"));
    site.run(&format!(
        "openssl ca -config ca.cnf -revoke lost.pem; {WRITE_CRL}; sed -i 's/ca: ca.pem/ca: ca.pem, crl: ca.crl/' proxy.yaml"
    ));
    let _successor = Successor::at(&proxy.admin);
    assert_eq!(lost.ask("wait"), "closed");
    let log = proxy.process.log_with("the connection of a client was closed: the certificate is revoked");
    assert_eq!(log.matches("the connection of a client was closed").count(), 1, "{log}");
}

#[test]
#[ignore = "needs curl and OpenSSL"]
fn rule_demands_a_certificate_for_its_paths_and_explain_agrees() {
    let site = Site::new();
    let backend = backend();
    let proxy = site.proxy(&format!(
        "{LISTEN}{TLS}edge: {{ health_path: /readyz, client_tls: {{ ca: ca.pem, required: false }} }}\n\
         front_door: {{ rules: [{{ except: {{ path: /open }}, certificate: required }}] }}\n\
         pools: {{ web: ['{}'] }}\nroutes: [{{ pool: web }}]\n",
        backend.address
    ));
    for (options, path, status) in
        [("", "/open", 200), ("", "/a", 403), ("--cert server.both", "/a", 200), ("", "/readyz", 200)]
    {
        let request = format!("{options} {}{path}", proxy.url);
        assert_has(&site.curl(&request), &format!(" {status}"));
        let explained =
            site.run(&format!("$RINGWAY explain --admin {} --request 'curl {request}'", proxy.admin));
        assert_eq!(explained.contains("response   403"), status == 403, "{request}: {explained}");
    }
}
