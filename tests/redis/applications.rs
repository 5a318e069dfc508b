//! Real applications' libraries, unchanged. `cargo xtask long redis-applications` installs them and runs these tests.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::servers::{PATIENT, RedisProxy, RedisServer, config, three_servers};
use crate::support::{Process, eventually, finish_with, free_port, wait_for};

/// The keys that the libraries use together in one command or transaction. docs/guide/redis.md has the same groups.
const TOGETHER: &str = r#"together: ["bull:*", "rq:*", "*queues:*", "asgi*", "dramatiq*", "arq:*", ["celery*", "_kombu*", "unacked*", "*.pidbox*"]]"#;

fn script(name: &str) -> Command {
    let mut command = Command::new("python3");
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/clients/redis").join(name));
    command.arg(std::env::var("RINGWAY_REDIS_LIBRARIES").expect("the directory of the libraries"));
    command
}

#[test]
#[ignore = "needs the libraries: cargo xtask long redis-applications"]
fn thirteen_libraries_work_in_a_whole_database_and_in_a_spread_one() {
    let atomic = "celery rq bullmq connect-redis rate-limiters redlock huey dramatiq channels arq";
    let split = format!("{TOGETHER}, transactions: split");
    for (database, settings, names) in
        [("1", "", ""), ("0", TOGETHER, atomic), ("0", &split, "django laravel sidekiq")]
    {
        let servers = three_servers();
        let proxy = RedisProxy::start(&config(&servers, settings, PATIENT));
        let mut command = script("applications.py");
        command.args([&proxy.addresses[0].to_string(), database]).args(names.split_whitespace());
        let output = finish_with(command, Duration::from_secs(1_800), b"");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        eprintln!("database {database}:\n{text}");
        assert!(output.status.success() && text.contains(" work\n"), "database {database}");
    }
}

#[test]
#[ignore = "needs the libraries: cargo xtask long redis-applications"]
fn rolling_restart_of_two_proxies_behind_a_balancer_fails_no_command() {
    let (servers, dir) = (three_servers(), tempfile::tempdir().unwrap());
    let [balancer, one, other] = [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let start = |address: SocketAddr| {
        let text = config(&servers, &format!("advertise: \"{balancer}\""), PATIENT);
        RedisProxy::start(
            &text.replace("redis: { listen: \"127.0.0.1:0\"", &format!("redis: {{ listen: \"{address}\"")),
        )
    };
    let mut proxies = [one, other].map(start);
    let file = dir.path().join("haproxy.cfg");
    let timeouts =
        "timeout connect 100ms\n  timeout client 1h\n  timeout server 1h\n  retries 5\n  option redispatch 1";
    fs::write(
        &file,
        format!(
            "listen redis\n  bind {balancer}\n  {timeouts}\n  server one {one}\n  server other {other}\n"
        ),
    )
    .unwrap();
    let _haproxy = Process::start_without_ready_file(
        Command::new("haproxy"),
        dir.path(),
        "haproxy",
        &["-db", "-f", file.to_str().unwrap()],
    );
    eventually("the balancer listens", || TcpStream::connect(balancer).ok());

    let address = balancer.to_string();
    let mut clients =
        Process::start_without_ready_file(script("rolling_restart.py"), dir.path(), "clients", &[&address]);
    clients.wait_for_output("started");
    for position in [0, 1, 0, 1] {
        proxies[position].process.stop();
        proxies[position] = start([one, other][position]);
        wait_for(Duration::from_secs(2));
    }
    clients.signal("TERM");
    let status = clients.wait();
    eprintln!("{}", clients.stdout());
    assert!(status.success(), "{}", clients.log());
}

/// Values only grow, so a cache has the right sum exactly when it has no stale value.
#[test]
#[ignore = "needs the libraries: cargo xtask long redis-applications"]
fn caches_of_redis_py_and_node_redis_are_current_after_failovers_and_a_move() {
    const KEYS: usize = 200;
    let (servers, dir) = (three_servers(), tempfile::tempdir().unwrap());
    let replica = RedisServer::replica_of(&servers[0]);
    let file =
        |count| config(&servers[..count], &format!("replicas: {{ r1: [\"{}\"] }}", replica.address), PATIENT);
    let (proxy, other) = (RedisProxy::start(&file(2)), RedisProxy::start(&file(2)));
    other.client().fill(KEYS);
    let address = proxy.addresses[0].to_string();
    let clients =
        Process::start_without_ready_file(script("cached_reads.py"), dir.path(), "clients", &[&address]);
    let (mut keys, mut reads) = ((0..KEYS).cycle(), 0.0);
    let mut audit = |fault: &(dyn Fn() + Sync)| {
        let mut writer = other.client();
        std::thread::scope(|scope| {
            let (fault, mut writes) = (scope.spawn(fault), 0..KEYS);
            while writes.next().is_some() || !fault.is_finished() {
                writer.call(&format!("INCR k{}", keys.next().unwrap()));
                wait_for(Duration::from_millis(10));
            }
        });
        let sum: u64 = writer.call_each(0..KEYS, "GET k#").iter().map(|it| it.parse::<u64>().unwrap()).sum();
        let reads_when_current = |library: &str| {
            let output = clients.stdout();
            let last =
                output.lines().rev().find_map(|line| line.strip_prefix(library)?.strip_prefix(" reads "))?;
            last.strip_suffix(&format!(" sum {sum}"))?.parse::<f64>().ok()
        };
        reads = ["redis-py", "node-redis"].map(|it| eventually(it, || reads_when_current(it)).0).iter().sum();
    };
    audit(&|| {});
    audit(&|| _ = servers[1].client().call("CLIENT KILL TYPE normal"));
    for (from, to) in [(&servers[0], &replica), (&replica, &servers[0])] {
        audit(&|| {
            eventually("the failover begins", || (from.client().call("FAILOVER") == "OK").then_some(()));
            eventually("the primary has changed", || (to.client().info("role") == "master").then_some(()));
        });
    }
    audit(&|| {
        other.begin_move(&file(3));
        other.finish_move();
    });
    audit(&|| {
        servers[0].process.signal("KILL");
        replica.client().call("REPLICAOF NO ONE");
    });
    let forwarded =
        proxy.metric("ringway_redis_commands_total{status=\"2xx\",pool=\"main\",command=\"get\"}");
    eprintln!(
        "0 stale values; the servers were spared {:.1} % of {reads} reads",
        100.0 * (1.0 - forwarded / reads)
    );
    assert!(0.0 < forwarded && forwarded < reads);
}
