//! A service that keeps the books of firms on two servers, and proxies with a table in etcd or in ringway's store.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::process::{Command, Output};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::support::etcd::Etcd;
use crate::support::plain::{Gate, Proxy, Server, ok, with_file};
use crate::support::relay::Relay;
use crate::support::{Answer, Client, Cluster, addr_of, eventually, finish, ringway, run};

/// The firm that moves. It begins at `north`.
pub(super) const FIRM: &str = "baker-17";
/// A firm that stays at `north`.
pub(super) const NEIGHBOUR: &str = "smith-3";
/// The query of the calls that move [`FIRM`], with a hold that no test outlasts.
pub(super) const TO_SOUTH: &str = "key=baker-17&to=south&mover=test&hold_max=5m";
/// Lets requests wait for as long as a busy machine needs.
pub(super) const PATIENT: &str = "hold: { time: 10m }\nupstream: { total_timeout: 10m, head_timeout: 10m }\n";

/// Copies the entries of a firm. The new server refuses the copy of an earlier hold.
pub(super) const COPY: &str = r#"eval "from=\$$RINGWAY_MOVE_FROM to=\$$RINGWAY_MOVE_TO"
entries=$(curl -sf -H "x-firm: $RINGWAY_MOVE_KEY" "$from/entries") &&
printf %s "$entries" | curl -sf -H 'Expect:' -H "x-firm: $RINGWAY_MOVE_KEY" --data-binary @- "$to/copy/$RINGWAY_MOVE_VERSION""#;

/// The entries of one firm at one server, and the version of the last copy.
#[derive(Default)]
struct Books {
    entries: Vec<String>,
    version: u64,
}

/// A server with the books of firms.
pub(super) struct BookServer {
    server: Server,
    firms: Arc<Mutex<BTreeMap<String, Books>>>,
    /// Requests to `/slow` and `/poll` wait here.
    pub(super) gate: Gate,
}

impl BookServer {
    fn start(name: &'static str) -> Self {
        let (firms, gate) = (Arc::<Mutex<BTreeMap<String, Books>>>::default(), Gate::default());
        let (all, slow) = (Arc::clone(&firms), gate.clone());
        let respond = move |request: &str| {
            let (head, body) = request.split_once("\r\n\r\n").unwrap();
            let head = head.to_ascii_lowercase();
            let firm = head.lines().find_map(|line| line.strip_prefix("x-firm: ")).unwrap_or_default();
            let path = head.split(' ').nth(1).unwrap();
            if matches!(path, "/slow" | "/poll") {
                slow.wait();
            }
            let mut firms = all.lock().unwrap();
            let books = firms.entry(firm.to_owned()).or_default();
            match (path, path.strip_prefix("/copy/").map(|version| version.parse().unwrap())) {
                (_, Some(version)) if version < books.version => {
                    return "HTTP/1.1 409 Conflict\r\ncontent-length: 0\r\n\r\n".to_owned();
                }
                (_, Some(version)) => {
                    *books = Books { entries: body.lines().map(str::to_owned).collect(), version }
                }
                ("/entries", _) => return ok(&books.entries.join("\n"), ""),
                ("/socket", _) => {
                    let upgrade = "connection: upgrade\r\nupgrade: websocket";
                    return format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}\r\n\r\n{name}");
                }
                ("/half", _) => return format!("HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\n{name}"),
                ("/events" | "/typed-events", _) => {
                    let kind = if path == "/events" { "" } else { "content-type: text/event-stream\r\n" };
                    return format!(
                        "HTTP/1.1 200 OK\r\n{kind}transfer-encoding: chunked\r\n\r\n5\r\n{name}\r\n"
                    );
                }
                _ => books.entries.extend(body.lines().map(str::to_owned)),
            }
            ok(if path.starts_with("/copy/") { "" } else { name }, "")
        };
        let server = Server::answering(name, SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(respond));
        Self { server, firms, gate }
    }

    pub(super) fn entries(&self, firm: &str) -> Vec<String> {
        self.firms.lock().unwrap().get(firm).map(|books| books.entries.clone()).unwrap_or_default()
    }
}

/// Where the table is.
pub(super) enum TableHome {
    Etcd(Mutex<Etcd>),
    Store(Box<Cluster>),
}

/// A proxy, and its path to the table.
pub(super) struct FirmProxy {
    pub(super) proxy: Proxy,
    pub(super) relay: Relay,
}

pub(super) struct Firms {
    pub(super) north: BookServer,
    pub(super) south: BookServer,
    pub(super) home: TableHome,
    /// Further settings of the table, after a comma.
    pub(super) table_settings: &'static str,
    // Declared last and so dropped last: when a test panics, processes print their logs from this directory.
    pub(super) dir: tempfile::TempDir,
}

impl Firms {
    pub(super) fn in_etcd() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut etcd = Etcd::new(dir.path());
        etcd.change(&[FIRM, NEIGHBOUR].map(|firm| (format!("/firms/{firm}"), Some("north".to_owned()))));
        Self::with(TableHome::Etcd(Mutex::new(etcd)), dir)
    }

    pub(super) fn in_store() -> Self {
        let cluster = Cluster::claimed(3);
        let rows = format!("firm;pool\r\n{FIRM};north\r\n{NEIGHBOUR};north\r\n");
        assert_eq!(
            Client::new().put(&format!("{}/kv/firms", cluster.proxy.url), rows.as_bytes()).status,
            201
        );
        Self::with(TableHome::Store(Box::new(cluster)), tempfile::tempdir().unwrap())
    }

    fn with(home: TableHome, dir: tempfile::TempDir) -> Self {
        Self {
            north: BookServer::start("north"),
            south: BookServer::start("south"),
            home,
            table_settings: "",
            dir,
        }
    }

    pub(super) fn etcd(&self) -> MutexGuard<'_, Etcd> {
        let TableHome::Etcd(etcd) = &self.home else { panic!("the table is in the store") };
        etcd.lock().unwrap()
    }

    pub(super) fn proxy(&self, name: &str) -> FirmProxy {
        self.proxy_with(name, PATIENT)
    }

    /// Starts a proxy with these further lines in its file. It has the pool `closed`, whose server does not run.
    pub(super) fn proxy_with(&self, name: &str, more: &str) -> FirmProxy {
        let relay = Relay::start(addr_of(&match &self.home {
            TableHome::Etcd(_) => self.etcd().url.clone(),
            TableHome::Store(cluster) => cluster.proxy.url.clone(),
        }));
        let source = match &self.home {
            TableHome::Etcd(_) => {
                format!("etcd: {{ endpoints: ['http://{}'], prefix: /firms/ }}", relay.address)
            }
            TableHome::Store(_) => format!("store: 'http://{}/kv/firms'", relay.address),
        };
        let settings = self.table_settings;
        let pool = |books: &BookServer| {
            format!("{{ list: {{ server: '{}' }}, health: {{ timeout: 1m }} }}", books.server.address)
        };
        let text = format!(
            "{more}pools:\n  north: {}\n  south: {}\n  closed: ['127.0.0.1:1']\ntables: {{ firms: {{ {source}{settings} }} }}\n\
             routes: [{{ match: {{ path: /slow }}, key: {{ header: X-Firm }}, table: firms, timeouts: {{ total: 1s }} }}, \
             {{ key: {{ header: X-Firm }}, table: firms }}]\n",
            pool(&self.north),
            pool(&self.south),
        );
        let dir = self.dir.path().join(name);
        fs::create_dir_all(&dir).unwrap();
        let proxy = FirmProxy { proxy: with_file(&dir, &text), relay };
        eventually("the first rows", || (proxy.server_of(NEIGHBOUR) == "north").then_some(()));
        proxy
    }

    /// `ringway move` of [`FIRM`]. `script` is the operator's command.
    pub(super) fn mover(&self, proxy: &FirmProxy, to: &str, options: &[&str], script: &str) -> Command {
        let mut command = ringway();
        command.args(["move", "firms", FIRM, "--to", to, "--admin", &proxy.proxy.admin]).args(options);
        if !options.contains(&"--hold-max") {
            command.args(["--hold-max", "2m"]);
        }
        for books in [&self.north, &self.south] {
            command.env(books.server.name, format!("http://{}", books.server.address));
        }
        command.args(["--", "sh", "-c", script]).current_dir(self.dir.path());
        command
    }

    /// Runs [`Self::mover`]. Returns its exit code, and all that it has printed.
    pub(super) fn run_mover(
        &self,
        proxy: &FirmProxy,
        to: &str,
        options: &[&str],
        script: &str,
    ) -> (i32, String) {
        let Output { status, stdout, stderr } = finish(self.mover(proxy, to, options, script));
        (status.code().unwrap(), String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned())
    }
}

impl FirmProxy {
    /// The server that answers, or the status and the reason of the refusal.
    pub(super) fn server_of(&self, firm: &str) -> String {
        outcome(&Client::new().send("GET", &self.proxy.url, &[("x-firm", firm)], b""))
    }

    pub(super) fn wait_for_server(&self, firm: &str, server: &str) {
        eventually(&format!("{firm} at {server}"), || (self.server_of(firm) == server).then_some(()));
    }

    pub(super) fn call(&self, verb: &str, query: &str) -> Answer {
        let url = format!("{}/v1/tables/firms/{verb}?{query}", self.proxy.admin);
        Client::new().send("POST", &url, &[("ringway-admin", "1")], b"")
    }

    pub(super) fn call_ok(&self, verb: &str, query: &str) {
        let answer = self.call(verb, query);
        assert_eq!(answer.status, 200, "{verb}: {}", answer.text());
    }

    pub(super) fn status(&self) -> String {
        String::from_utf8_lossy(&run(&["status", "--admin", &self.proxy.admin]).stdout).into_owned()
    }

    pub(super) fn wait_for_status(&self, text: &str) -> String {
        eventually(text, || Some(self.status()).filter(|status| status.contains(text))).0
    }

    /// Waits until a line of the metrics is this one.
    pub(super) fn wait_for_metric(&self, line: &str) {
        let metrics = || Client::new().get(&format!("{}/metrics", self.proxy.admin)).text();
        eventually(line, || metrics().lines().any(|found| found == line).then_some(()));
    }
}

pub(super) fn outcome(answer: &Answer) -> String {
    if answer.status == 200 { answer.text() } else { format!("{} {}", answer.status, answer.reason()) }
}
