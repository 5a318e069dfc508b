//! The load for which the shipped program is optimised ([`crate::shipped`]): requests of every kind through a proxy, and
//! reads and writes of a cluster of storage nodes.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::install;
use super::load;
use super::peer::{BenchSetup, Peer};
use super::process::{Machine, ProcessTree, signal, sleep};
use super::row::Row;
use super::variant::Variant;
use crate::run;

/// The rows of the comparison that are run, and for how many seconds. The profile has a branch's share of all branches,
/// so the most common requests have the most time.
const ROWS: [(Row, f64); 25] = [
    (Row::Small, 6.0),
    (Row::Large, 2.0),
    (Row::Latency, 3.0),
    (Row::Routes500, 1.0),
    (Row::Escapes, 1.0),
    (Row::Site, 2.0),
    (Row::ClosingBackend, 2.0),
    (Row::Chunked, 1.0),
    (Row::Http2Blobs, 0.5),
    (Row::Http2Uploads, 0.5),
    (Row::Objects, 1.0),
    (Row::Uploads, 1.0),
    (Row::TlsBlobs, 1.0),
    (Row::TlsUploads, 1.0),
    (Row::NewConnections, 2.0),
    (Row::AccessLog, 2.0),
    (Row::TlsRequests, 3.0),
    (Row::TlsEcdsa, 2.0),
    (Row::Http2, 3.0),
    (Row::TlsBackends, 2.0),
    (Row::Messages, 1.0),
    (Row::Calls, 2.0),
    (Row::Streams, 1.0),
    (Row::Commands, 2.0),
    (Row::Pipelines, 3.0),
];

/// The rows send only `GET`. These Redis commands take the other ways: writes, several keys, arrays and transactions.
const MIXED_COMMANDS: &str = "SET a 1 EX 60;INCR a;GET none;SET lock 1 NX PX 50;HSET {u}h f v g w;HGETALL {u}h;\
                              MGET a b c;DEL a;MULTI;RPUSH l v;LPOP l;EXEC;PING";
const MIXED_PIPELINES: usize = 5_000;
const REPLY_TIME_MAX: Duration = Duration::from_secs(30);

/// How long a proxy checks many backends.
const CHECKS: Duration = Duration::from_secs(5);

/// Addresses of the storage nodes.
const HOSTS: [&str; 3] = ["127.0.7.21", "127.0.7.22", "127.0.7.23"];
const DATA: u16 = 7101;
const ADMIN: u16 = 7102;
const GOSSIP: u16 = 7103;
const PEER: u16 = 7104;

/// Puts load on a program that counts, and ends its processes, so that they write their counts.
///
/// # Errors
/// A process does not start, gives a wrong answer or does not end.
pub(crate) fn train(program: &Path) -> Result<()> {
    let machine = Machine::find_any(&super::prepare_dir()?)?;
    let rows = ROWS.map(|(row, _)| row);
    let mut programs = install::all(&[], &rows, None)?;
    programs.builds.insert(Peer::Ringway, program.to_owned());
    let setup = BenchSetup::prepare(&machine, &programs, &rows)?;
    for (row, seconds) in ROWS {
        println!("load: {}", row.title());
        let proxy = setup.start(Peer::Ringway, row.variant())?;
        load::run(&setup, &proxy, row, seconds).with_context(|| proxy.running.log_tail())?;
        if row == Row::Pipelines {
            send_mixed_commands(proxy.address).with_context(|| proxy.running.log_tail())?;
        }
        end([proxy.running])?;
    }
    println!("load: {}", Row::Checks.title());
    let proxy = setup.start(Peer::Ringway, Variant::Checks)?;
    sleep(CHECKS);
    end([proxy.running])?;
    drop(setup);
    println!("load: reads and writes of three storage nodes");
    let ringway = program.to_string_lossy();
    let nodes = start_nodes(&machine, &ringway)?;
    let admin = format!("http://{}:{ADMIN}", HOSTS[0]);
    run::capture(&ringway, &["status", "--wait", "--admin", &admin])?;
    let target = format!("http://{}:{DATA}", HOSTS[0]);
    let values = ["--keys", "20000", "--value-bytes", "1024", "--preload"];
    let load = ["load", "--target", &target, "--rate", "1500", "--duration", "10s"];
    run::capture(&ringway, &[&load[..], &values].concat())?;
    end(nodes)
}

fn send_mixed_commands(proxy: SocketAddr) -> Result<()> {
    let encode = |command: &str| {
        let words: Vec<_> = command.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        format!("*{}\r\n{}", words.len(), words.concat())
    };
    let pipeline: String = MIXED_COMMANDS.split(';').map(encode).collect();
    let mut socket = TcpStream::connect(proxy)?;
    socket.set_read_timeout(Some(REPLY_TIME_MAX))?;
    let mut lines = BufReader::new(socket.try_clone()?).lines();
    for _ in 0..MIXED_PIPELINES {
        socket.write_all(pipeline.as_bytes())?;
        while let line = lines.next().context("the proxy has closed the connection")??
            && line != "+PONG"
        {
            ensure!(!line.starts_with('-'), "a command got {line}");
        }
    }
    Ok(())
}

/// Starts three empty storage nodes.
fn start_nodes(machine: &Machine, ringway: &str) -> Result<Vec<ProcessTree>> {
    let node = |(at, host): (usize, &str)| {
        let name = format!("n{}", at + 1);
        let data_dir = machine.dir.join(format!("store-{name}"));
        if data_dir.exists() {
            fs::remove_dir_all(&data_dir)?;
        }
        let text = format!(
            "cluster: {{ name: bench, partitions: 1024, replicas: 3, ownership: claimed }}\n\
             gossip: {{ seeds: [\"{}:{GOSSIP}\"] }}\n\
             listen: {{ data: \"{host}:{DATA}\", admin: \"{host}:{ADMIN}\", gossip: \"{host}:{GOSSIP}\", peer: \"{host}:{PEER}\" }}\n\
             node: {{ id: {name}, data_dir: {}, bootstrap: [n1, n2, n3] }}\n",
            HOSTS[0],
            data_dir.display()
        );
        let file = machine.dir.join(format!("store-{name}.yaml"));
        fs::write(&file, text).with_context(|| file.display().to_string())?;
        let words = [ringway, "kv", &file.to_string_lossy()].map(str::to_owned);
        ProcessTree::start(machine, &format!("store-{name}"), machine.on_both_cores(&words))
    };
    HOSTS.into_iter().enumerate().map(node).collect()
}

/// Ends processes in the way that lets them write their counts.
fn end(processes: impl IntoIterator<Item = ProcessTree>) -> Result<()> {
    let processes: Vec<ProcessTree> = processes.into_iter().collect();
    signal("TERM", processes.iter().flat_map(ProcessTree::pids));
    processes.into_iter().try_for_each(ProcessTree::wait_for_end)
}
