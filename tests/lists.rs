//! Lists of servers that change or fail while requests come: in a file, in DNS, in etcd, in Consul and in ZooKeeper.

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use crate::failover::{ReadLoad, failures, owners};
use crate::support::etcd::Etcd;
use crate::support::plain::{Server, ok, with_backends};
use crate::support::{Client, Process, eventually, free_port, now, wait_for};

/// The names of the servers.
const SERVERS: [&str; 4] = ["web-1", "web-2", "web-3", "web-4"];
/// The environment variable with the number of outages of each list. `cargo xtask long lists` sets it.
const OUTAGES: &str = "RINGWAY_LIST_OUTAGES";
/// `hold_removed` of the proxy in the tests of outages. A proxy that asks DNS sees the next change only after 5 s, and on a
/// busy machine a change of the list takes some seconds, too.
const HOLD_REMOVED: Duration = Duration::from_secs(20);

/// A server in a list, and its weight.
type Entry<'a> = (&'a Server, u32);

/// A place from which a proxy reads its list of servers.
trait Source {
    /// The lines below `backends:`.
    fn settings(&self) -> String;
    /// Replaces the list by these servers. Starts the program that has the list, if it does not run.
    fn list(&mut self, entries: &[Entry<'_>]);
    /// Ends the program that has the list, or removes the file.
    fn kill(&mut self);
}

struct File(PathBuf);

impl Source for File {
    fn settings(&self) -> String {
        format!("  file: {}\n", self.0.display())
    }

    fn list(&mut self, entries: &[Entry<'_>]) {
        let line = |(server, weight): &Entry<'_>| {
            format!("{}: {{ address: \"{}\", weight: {weight} }}\n", server.name, server.address)
        };
        let new = self.0.with_extension("new");
        std::fs::write(&new, entries.iter().map(line).collect::<String>()).expect("a file");
        std::fs::rename(new, &self.0).expect("rename");
    }

    fn kill(&mut self) {
        std::fs::remove_file(&self.0).expect("there was a list");
    }
}

/// Starts an installed server program.
fn start(dir: &Path, program: &str, arguments: &[String]) -> Process {
    let command = Command::new(program);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Process::start_without_ready_file(command, dir, program, &arguments)
}

struct Dns {
    dir: PathBuf,
    port: u16,
    server: Option<Process>,
}

impl Dns {
    fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), port: free_port(), server: None }
    }
}

impl Source for Dns {
    fn settings(&self) -> String {
        format!("  dns: {{ srv: _http._tcp.web.test., servers: [\"127.0.0.1:{}\"] }}\n", self.port)
    }

    fn list(&mut self, entries: &[Entry<'_>]) {
        self.server = None;
        // dnsmasq forwards no queries, and serves only this machine.
        let mut text = format!(
            "no-resolv\nno-hosts\nno-daemon\nlocal=/test/\nlisten-address=127.0.0.1\nbind-interfaces\nlocal-ttl=1\nuser=\npid-file=\nport={}\n",
            self.port
        );
        for (server, _) in entries {
            let (name, port) = (server.name, server.address.port());
            text += &format!(
                "srv-host=_http._tcp.web.test,{name}.test,{port}\nhost-record={name}.test,127.0.0.1\n"
            );
        }
        let file = self.dir.join("dnsmasq.conf");
        std::fs::write(&file, text).expect("a file");
        self.server = Some(start(&self.dir, "dnsmasq", &[format!("--conf-file={}", file.display())]));
    }

    fn kill(&mut self) {
        self.server = None;
    }
}

impl Source for Etcd {
    fn settings(&self) -> String {
        format!("  etcd: {{ endpoints: [\"{}\"], prefix: /web/ }}\n", self.url)
    }

    fn list(&mut self, entries: &[Entry<'_>]) {
        let value = |name: &str| {
            let (server, weight) = entries.iter().find(|(server, _)| server.name == name)?;
            Some(json!({ "address": server.address.to_string(), "weight": weight }).to_string())
        };
        self.change(&SERVERS.map(|name| (format!("/web/{name}"), value(name))));
    }

    fn kill(&mut self) {
        Etcd::kill(self);
    }
}

/// A stand-in for a Consul agent, because Debian has no package of the real one.
struct Consul {
    address: SocketAddr,
    agent: Option<Server>,
}

impl Source for Consul {
    fn settings(&self) -> String {
        format!("  consul: {{ service: web, endpoint: 'http://{}' }}\n", self.address)
    }

    fn list(&mut self, entries: &[Entry<'_>]) {
        let instance = |(server, weight): &Entry<'_>| {
            let service =
                json!({ "ID": "web", "Port": server.address.port(), "Weights": { "Passing": weight } });
            json!({ "Node": { "Node": server.name, "Address": "127.0.0.1" }, "Service": service })
        };
        let instances = json!(entries.iter().map(instance).collect::<Vec<_>>()).to_string();
        self.agent = None;
        eventually("the port of the earlier agent", || TcpListener::bind(self.address).ok());
        let respond = move |_: &str| ok(&instances, "x-consul-index: 7\r\n");
        self.agent = Some(Server::answering("consul", self.address, Arc::new(respond)));
    }

    fn kill(&mut self) {
        self.agent = None;
    }
}

struct ZooKeeper {
    dir: PathBuf,
    port: u16,
    running: Option<(Process, ZooKeeperShell)>,
}

/// ZooKeeper's command line. It runs as long as the server, because Java takes long to start on a busy machine.
struct ZooKeeperShell {
    process: Child,
    printed: Lines<BufReader<ChildStdout>>,
}

impl ZooKeeperShell {
    fn start(port: u16) -> Self {
        let mut command = ZooKeeper::command("ZooKeeperMain");
        command.args(["-waitforconnection", "-server", &format!("127.0.0.1:{port}")]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = command.spawn().expect("java starts");
        let printed = BufReader::new(process.stdout.take().expect("a pipe")).lines();
        Self { process, printed }
    }

    /// Runs commands, one a line, and waits for their end.
    fn run(&mut self, commands: &str) {
        // Every server has this node, and prints these children of it.
        let last = "ls /zookeeper\n";
        let input = self.process.stdin.as_mut().expect("a pipe");
        input.write_all((commands.to_owned() + last).as_bytes()).expect("it reads commands");
        let is_last = |line: std::io::Result<String>| line.expect("text").contains("[config, quota]");
        assert!(self.printed.by_ref().any(is_last), "ZooKeeper's command line has ended");
    }
}

impl Drop for ZooKeeperShell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl ZooKeeper {
    fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), port: free_port(), running: None }
    }

    /// A program of ZooKeeper. The first options let Java start with less work.
    fn command(main: &str) -> Command {
        const CLASSES: &str = "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-nop.jar";
        let mut command = Command::new("java");
        command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", CLASSES]);
        command.arg(format!("org.apache.zookeeper.{main}"));
        command
    }

    fn start(&self) -> (Process, ZooKeeperShell) {
        let (data, config) = (self.dir.join("zookeeper"), self.dir.join("zoo.cfg"));
        let text = format!(
            "dataDir={}\nclientPort={}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n",
            data.display(),
            self.port
        );
        std::fs::write(&config, text).expect("a file");
        let command = Self::command("server.ZooKeeperServerMain");
        let config = config.to_str().expect("text");
        let server = Process::start_without_ready_file(command, &self.dir, "zookeeper", &[config]);
        eventually("ZooKeeper", || TcpStream::connect(("127.0.0.1", self.port)).ok());
        (server, ZooKeeperShell::start(self.port))
    }
}

impl Source for ZooKeeper {
    fn settings(&self) -> String {
        format!("  zookeeper: {{ connect: '127.0.0.1:{}', path: /web }}\n", self.port)
    }

    fn list(&mut self, entries: &[Entry<'_>]) {
        if self.running.is_none() {
            self.running = Some(self.start());
        }
        let mut commands = "create /web\n".to_owned();
        for name in SERVERS {
            commands += &match entries.iter().find(|(server, _)| server.name == name) {
                Some((server, weight)) => {
                    let value = json!({ "address": server.address.to_string(), "weight": weight });
                    // One of the two commands fails, which the program only reports.
                    format!("create /web/{name} {value}\nset /web/{name} {value}\n")
                }
                None => format!("delete /web/{name}\n"),
            };
        }
        let (_, shell) = self.running.as_mut().expect("it runs");
        shell.run(&commands);
    }

    fn kill(&mut self) {
        self.running = None;
    }
}

/// Changes the list several times under load. No request may fail, and only the keys that must move may move. A proxy
/// treats the lists of all sources alike, so a file stands for all of them.
#[test]
fn backend_list_change_under_load_fails_no_request() {
    let servers = SERVERS.map(Server::start);
    let [one, two, three, four] = servers.each_ref();
    let dir = tempfile::tempdir().expect("a directory");
    let mut source = File(dir.path().join("servers.yaml"));
    source.list(&[(one, 1), (two, 1), (three, 1)]);
    let proxy =
        with_backends(dir.path(), &format!("{}  failover: true\n  hold_removed: 1s\n", source.settings()));
    let before = owners(&proxy);
    let load = ReadLoad::start(&proxy);
    // Waits until `taker` has as many keys as `wanted` says, and checks that keys moved to no other server.
    let wait_for_share = |taker: &str, wanted: &dyn Fn(usize) -> bool| {
        let share = |owners: &[String]| owners.iter().filter(|name| *name == taker).count();
        let (now, _) = eventually(taker, || Some(owners(&proxy)).filter(|now| wanted(share(now))));
        let misrouted =
            before.iter().zip(&now).filter(|(before, now)| before != now && *now != taker).count();
        // The proxy keeps the shares of the servers equal, which moves a few more keys than necessary.
        assert!(misrouted <= before.len() / 50, "{misrouted} keys moved between servers that stayed");
    };
    source.list(&[(one, 1), (two, 1), (three, 1), (four, 1)]);
    wait_for_share("web-4", &|share| share > 0);
    source.list(&[(one, 1), (two, 1), (three, 1)]);
    eventually("the keys back", || (owners(&proxy) == before).then_some(()));
    let share = before.iter().filter(|name| *name == "web-1").count();
    source.list(&[(one, 3), (two, 1), (three, 1)]);
    wait_for_share("web-1", &|now| now > share);
    let seen = load.take();
    assert!(!seen.is_empty() && failures(&seen).is_empty(), "{:?}", failures(&seen));
}

/// Kills the source of the list under load, and brings it back: first without any server, then with one, then with all.
/// The source is away for longer than `hold_removed`. No request may fail, and no key may move.
fn check_outages(mut source: impl Source) {
    let outages = std::env::var(OUTAGES).map_or(1, |count| count.parse().expect("a number"));
    let servers = SERVERS.map(Server::start);
    let entries = servers.each_ref().map(|server| (server, 1));
    let dir = tempfile::tempdir().expect("a directory");
    source.list(&entries);
    let hold_removed = format!("  failover: true\n  hold_removed: {}s\n", HOLD_REMOVED.as_secs());
    let proxy = with_backends(dir.path(), &(source.settings() + &hold_removed));
    let before = owners(&proxy);
    let load = ReadLoad::with_interval(&proxy, Duration::from_secs(1));
    let wait_for_list = |what: &str, is_expected: &dyn Fn(&serde_json::Value) -> bool| {
        eventually(what, || {
            let view = Client::new().get(&format!("{}/v1/members", proxy.admin)).json();
            is_expected(&view["backends"]).then_some(())
        });
    };
    let missing = |list: &serde_json::Value| list["missing"].as_array().map_or(0, Vec::len);
    let (mut outage, mut delays_in_a_row) = (1, 0);
    while outage <= outages {
        source.kill();
        wait_for_list("an unreadable list", &|list| list["problem"].is_string());
        wait_for(HOLD_REMOVED + Duration::from_secs(1));
        source.list(&[]);
        let first_listed_at = now();
        source.list(&entries[..1]);
        let is_late = || first_listed_at.elapsed() >= HOLD_REMOVED;
        wait_for_list("one server", &|list| list["problem"].is_null() && (missing(list) > 0 || is_late()));
        source.list(&entries);
        wait_for_list("all servers", &|list| list["problem"].is_null() && missing(list) == 0);
        let seen = load.take();
        assert!(!seen.is_empty() && failures(&seen).is_empty(), "outage {outage}: {:?}", failures(&seen));
        if is_late() {
            // The other servers were missing for so long that their keys may move. This outage does not count.
            delays_in_a_row += 1;
            assert!(delays_in_a_row < 10, "this machine is too busy to change the list in {HOLD_REMOVED:?}");
            eventually("the keys back", || (owners(&proxy) == before).then_some(()));
            load.take();
            continue;
        }
        let moved = seen.iter().filter(|(key, _, server)| before[*key] != *server).count();
        assert_eq!(moved, 0, "outage {outage}: answers of other servers, of {}", seen.len());
        eprintln!("outage {outage}: {} requests, none failed or went to another server", seen.len());
        (outage, delays_in_a_row) = (outage + 1, 0);
    }
}

#[test]
fn outages_of_the_backend_list_file_move_no_key_to_another_backend() {
    let dir = tempfile::tempdir().expect("a directory");
    check_outages(File(dir.path().join("servers.yaml")));
}

#[test]
#[ignore = "needs dnsmasq"]
fn outages_of_dns_move_no_key_to_another_backend() {
    let dir = tempfile::tempdir().expect("a directory");
    check_outages(Dns::new(dir.path()));
}

#[test]
#[ignore = "needs etcd"]
fn outages_of_etcd_move_no_key_to_another_backend() {
    let dir = tempfile::tempdir().expect("a directory");
    check_outages(Etcd::new(dir.path()));
}

#[test]
fn outages_of_consul_move_no_key_to_another_backend() {
    check_outages(Consul { address: SocketAddr::from(([127, 0, 0, 1], free_port())), agent: None });
}

#[test]
#[ignore = "needs ZooKeeper"]
fn outages_of_zookeeper_move_no_key_to_another_backend() {
    let dir = tempfile::tempdir().expect("a directory");
    check_outages(ZooKeeper::new(dir.path()));
}

#[test]
fn server_that_is_also_listed_with_its_mapped_ipv6_address_is_refused() {
    let (server, dir) = (Server::start("a"), tempfile::tempdir().expect("a directory"));
    let port = server.address.port();
    let text = format!(
        "backends: {{ list: {{ a: '127.0.0.1:{port}', b: '[::ffff:127.0.0.1]:{port}' }} }}\n\
         routes: [{{ key: {{ header: X-User }} }}]\n"
    );
    let file = dir.path().join("proxy.yaml");
    std::fs::write(&file, text).expect("a file");
    let output = crate::support::run(&["check", file.to_str().expect("UTF-8")]);
    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(2));
    assert!(printed.contains("`b` has the address of `a`"), "{printed}");
}
