//! SIGUSR2 and `ringway restart`. `cargo xtask long restarts` runs the ignored tests.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod old_processes;
mod under_load;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crate::redis::client::assert_has;
use crate::support::plain::{Gate, Proxy, Server, ok, wait_until_ready};
use crate::support::restart::Successor;
use crate::support::{
    Client, Cluster, Process, addr_of, eventually, free_port, refused, ringway, run, run_ok, wait_for,
};

const ENDLESS_EVENTS: &str =
    "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n:\n\r\n";

/// A proxy whose program is a symbolic link. Requests for `/slow` wait at the gate.
struct Site {
    proxy: Proxy,
    gate: Gate,
    _server: Server,
    dir: tempfile::TempDir,
}

impl Site {
    fn start() -> Self {
        let (dir, gate) = (tempfile::tempdir().unwrap(), Gate::default());
        let slow = gate.clone();
        let respond = move |request: &str| {
            if request.contains("/slow") {
                slow.wait();
            }
            if request.contains("/events") {
                return ENDLESS_EVENTS.into();
            }
            ok("done", "")
        };
        let server = Server::answering("web", ([127, 0, 0, 1], 0).into(), Arc::new(respond));
        let (port, address) = (free_port(), server.address);
        let text = format!(
            "listen: {{ data: '127.0.0.1:{port}', admin: '127.0.0.1:0' }}\nadmin: {{ socket: admin.sock }}\n\
             edge: {{ workers: 3, health_path: /up, drain_time: 5m }}\nupstream: {{ total_timeout: 5m, head_timeout: 5m }}\n\
             pools: {{ web: ['{address}'] }}\ntables: {{ hosts: {{ file: hosts.csv }} }}\n\
             routes: [{{ match: {{ path: /row }}, key: {{ host: true }}, table: hosts }}, \
             {{ match: {{ path: /events }}, key: {{ host: true }}, pool: web }}, {{ pool: web }}]\n"
        );
        fs::write(dir.path().join("proxy.yaml"), text).unwrap();
        fs::write(dir.path().join("hosts.csv"), "a,web\n").unwrap();
        symlink(ringway().get_program(), dir.path().join("ringway")).unwrap();
        let mut command = Command::new(dir.path().join("ringway"));
        command.current_dir(dir.path());
        let proxy =
            wait_until_ready(Process::start_as(command, dir.path(), "proxy", &["proxy", "proxy.yaml"]));
        Self { proxy, gate, _server: server, dir }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn edit(&self, old: &str, new: &str) {
        let file = self.file("proxy.yaml");
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(old, new)).unwrap();
    }

    fn install(&self, program: impl AsRef<Path>) {
        fs::remove_file(self.file("ringway")).unwrap();
        symlink(program, self.file("ringway")).unwrap();
    }

    /// The shell takes the proxy's first argument for the name of its script.
    fn install_script(&self, script: &str) {
        fs::write(self.file("proxy"), script).unwrap();
        self.install("/bin/sh");
    }

    /// Sends SIGUSR2 with a program that hangs.
    fn begin_hanging_restart(&self, first_line: &str) -> Successor {
        self.install_script(&format!("{first_line}\necho $$ > pid; exec sleep 600"));
        self.proxy.process.signal("USR2");
        Successor(eventually("its id", || fs::read_to_string(self.file("pid")).ok()?.trim().parse().ok()).0)
    }

    fn status(&self) -> String {
        let status = run(&["status", "--admin", &self.proxy.admin]).stdout;
        Vec::from_iter(String::from_utf8_lossy(&status).split_whitespace()).join(" ")
    }

    /// Opens enough connections to reach the socket of each worker.
    fn assert_served_by(&self, pid: u64) {
        (0..30).for_each(|_| assert_eq!(Client::new().get(&self.proxy.url).text(), "done"));
        UnixStream::connect(self.file("admin.sock")).unwrap();
        assert_has(&fs::read_to_string(self.file("proxy.ready")).unwrap(), &format!("\"pid\":{pid},"));
    }
}

#[test]
fn restart_keeps_every_socket_with_any_number_of_workers_and_lets_requests_finish() {
    let mut site = Site::start();
    let (url, admin) = (site.proxy.url.clone(), site.proxy.admin.clone());
    let slow = std::thread::spawn(move || Client::new().get(&format!("{url}/slow")));
    eventually("the request waits", || (site.gate.waiting() == 1).then_some(()));
    let mut new = Successor::at(&admin);
    site.proxy.process.signal("TERM");
    site.proxy.process.log_with("this process is replaced, and drains");
    for [before, after] in [[3, 1], [1, 5], [5, 2]] {
        site.edit(&format!("workers: {before}"), &format!("workers: {after}"));
        assert_has(&run_ok(&["reload", "--admin", &admin]), "run `ringway restart`");
        new.restart(&admin);
        site.assert_served_by(new.0);
    }
    site.gate.open();
    assert_eq!(slow.join().unwrap().text(), "done");
    assert!(site.proxy.process.wait().success());
    site.assert_served_by(new.0);

    let address = addr_of(&site.proxy.url);
    let second = run(&[
        "proxy",
        "--to",
        "127.0.0.1:1",
        "--listen",
        &address.to_string(),
        "--admin-listen",
        "127.0.0.1:0",
    ]);
    assert_has(&String::from_utf8_lossy(&second.stderr), "another process listens there");
    let moved = format!("127.0.0.1:{}", free_port());
    site.edit(&address.to_string(), &moved);
    site.proxy.url = format!("http://{moved}");
    new.restart(&admin);
    site.assert_served_by(new.0);
    eventually("the former port is closed", || TcpStream::connect(address).err());
    new.signal("TERM");
    new.wait();
    assert!(!site.file("proxy.ready").exists() && !site.file("admin.sock").exists());
}

#[test]
fn failed_restart_leaves_the_old_process_serving_and_status_names_the_cause() {
    let site = Site::start();
    type Fault = fn(&Site);
    let faults: [(Fault, &str); 5] = [
        (|site| fs::remove_file(site.file("hosts.csv")).unwrap(), "hosts.csv"),
        (|site| site.edit("workers", "wrokers"), "wrokers"),
        (|site| site.install("missing"), "cannot start"),
        (|site| site.install_script("echo '\"Hello\"' >&0; head -n 1; kill -KILL $$"), "SIGKILL"),
        (|site| site.install_script("rm proxy.ready; exit 1"), "before it asked for the sockets"),
    ];
    for (cause_fault, message) in faults {
        cause_fault(&site);
        assert_has(&refused(&["restart", "--admin", &site.proxy.admin]), message);
        assert_has(site.status().split_once("the last restart has failed").unwrap().1, message);
        site.assert_served_by(site.proxy.process.id().into());
        fs::write(site.file("hosts.csv"), "a,web\n").unwrap();
    }
    let metrics = Client::new().get(&format!("{}/metrics", site.proxy.admin)).text();
    assert_has(&metrics, "ringway_restarts_total{outcome=\"failed\"} 5");
    site.edit("wrokers", "workers");
    site.install(ringway().get_program());
    site.assert_served_by(Successor::at(&site.proxy.admin).0);
}

#[test]
fn restart_under_way_refuses_another_one_and_a_reload_and_ends_at_sigterm() {
    let mut site = Site::start();
    let hanging = site.begin_hanging_restart("");
    site.proxy.process.signal("USR2");
    site.proxy.process.log_with("SIGUSR2 is ignored");
    for command in ["restart", "reload"] {
        assert_has(&refused(&[command, "--admin", &site.proxy.admin]), "already restarting");
    }
    site.proxy.process.stop();
    hanging.wait();
}

#[test]
fn restarted_proxy_stays_the_same_gossip_member_and_a_node_refuses_the_restart() {
    let mut cluster = Cluster::start(1);
    let (before, node) = (cluster.proxy.process.ready(), cluster.nodes[0].admin.clone());
    let member = || {
        let members = Client::new().get(&format!("{node}/v1/members")).json();
        members["members"].as_array().unwrap().iter().find(|it| it["id"] == before["id"]).unwrap().clone()
    };
    let old = member();
    let _new = Successor::at(&cluster.proxy.admin);
    assert!(cluster.proxy.process.wait().success());
    eventually("a new generation", || (member()["generation"] != old["generation"]).then_some(()));
    assert_eq!(cluster.proxy.process.ready()["gossip"], before["gossip"]);
    assert_eq!(Client::new().put(&format!("{}/kv/a", cluster.proxy.url), b"1").status, 201);
    assert_has(&refused(&["restart", "--admin", &node]), "only `ringway proxy`");
}

#[test]
#[ignore = "needs user namespaces"]
fn main_process_of_a_container_refuses_a_restart_with_and_without_an_init() {
    for init in [r#"exec "$@""#, r#""$@"; exit"#] {
        let (dir, any) = (tempfile::tempdir().unwrap(), "127.0.0.1:0");
        let mut command = Command::new("unshare");
        command
            .args(["--map-root-user", "--pid", "--kill-child", "sh", "-c", init, "sh"])
            .arg(ringway().get_program());
        let args = ["proxy", "--to", "127.0.0.1:1", "--listen", any, "--admin-listen", any];
        let proxy = wait_until_ready(Process::start_as(command, dir.path(), "proxy", &args));
        assert_has(&refused(&["restart", "--admin", &proxy.admin]), "rollout");
    }
}

#[test]
#[ignore = "waits for 33 s: cargo xtask long restarts"]
fn hanging_successor_is_killed() {
    let site = Site::start();
    site.begin_hanging_restart("trap '' TERM").wait();
    eventually("the cause", || site.status().contains("did not take over within 30s").then_some(()));
    site.assert_served_by(site.proxy.process.id().into());
}

#[test]
#[ignore = "depends on the grace time: cargo xtask long restarts"]
fn idle_connection_to_the_old_process_gets_one_more_response_and_passes_health_checks() {
    let site = Site::start();
    let [mut used, unused] = [(); 2].map(|()| TcpStream::connect(addr_of(&site.proxy.url)).unwrap());
    let request = b"GET /up HTTP/1.1\r\nHost: a\r\n\r\n";
    used.write_all(request).unwrap();
    let _new = Successor::at(&site.proxy.admin);
    wait_for(Duration::from_secs(2));
    for (mut connection, responses) in [(used, 2), (unused, 1)] {
        let mut text = String::new();
        connection.write_all(request).unwrap();
        connection.read_to_string(&mut text).unwrap();
        assert_eq!(text.matches("200 OK").count(), responses, "{text}");
    }
}

#[test]
#[ignore = "waits for 10 s: cargo xtask long restarts"]
fn old_process_ends_the_event_streams_of_its_rooms_without_waiting_for_the_drain_time() {
    let site = Site::start();
    let open = |room: u32| {
        let mut stream = TcpStream::connect(addr_of(&site.proxy.url)).unwrap();
        write!(stream, "GET /events HTTP/1.1\r\nHost: r{room}\r\nConnection: close\r\n\r\n").unwrap();
        stream.peek(&mut [0]).unwrap();
        stream
    };
    let streams: Vec<_> = (0..20).map(open).collect();
    let _new = Successor::at(&site.proxy.admin);
    for stream in streams {
        // A timeout would end the stream without its last chunk.
        assert_has(&std::io::read_to_string(stream).unwrap(), ":\n\r\n0\r\n\r\n");
    }
}
