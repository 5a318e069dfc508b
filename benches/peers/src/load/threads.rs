//! The loads in which each thread has one connection at a time, so that blocking sockets suffice.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::connection::Connection;
use super::heads::heads;
use super::{BLOB_WARM_UP, CHUNK, KEYS, Plan, hear, requests, result, say};
use crate::http::{BLOB, Kind};

/// Sends each request on a new TLS connection.
pub(super) fn handshakes(plan: &Plan) -> Result<()> {
    if plan.tls.is_none() {
        bail!("handshakes need --certificate");
    }
    let requests = requests(plan.kind);
    run(plan, 1, &mut vec![(); plan.connections], |(), key, chunk| {
        let mut connection = open(plan)?;
        connection.send(&requests[key])?;
        connection.wait(chunk)?;
        connection.close();
        Ok(())
    })
}

/// Sends each request on a new connection, which the server closes.
pub(super) fn connections(plan: &Plan) -> Result<()> {
    let requests = heads("GET", plan.kind, plan.style, "Connection: close\r\n");
    run(plan, 1, &mut vec![(); plan.connections], |(), key, chunk| {
        let mut connection = open(plan)?;
        connection.send(&requests[key])?;
        connection.wait(chunk)?;
        connection.wait_for_close()
    })
}

/// Sends bodies of [`BLOB`] bytes on connections that stay open.
pub(super) fn uploads(plan: &Plan) -> Result<()> {
    let heads = heads("PUT", Kind::Upload, plan.style, &format!("Content-Length: {BLOB}\r\n"));
    let body = vec![b'x'; BLOB];
    let mut connections = (0..plan.connections).map(|_| open(plan)).collect::<Result<Vec<_>>>()?;
    run(plan, BLOB_WARM_UP, &mut connections, |connection, key, chunk| {
        connection.send(&heads[key])?;
        connection.send(&body)?;
        connection.wait(chunk)
    })
}

fn open(plan: &Plan) -> Result<Connection> {
    Connection::open(plan.target, plan.tls.as_ref(), plan.kind.body_bytes())
}

/// Lets each client make `warm_up` requests, and then measured ones. `request` gets the number of a key and a buffer.
fn run<C: Send>(
    plan: &Plan,
    warm_up: usize,
    clients: &mut [C],
    request: impl Fn(&mut C, usize, &mut [u8]) -> Result<()> + Sync,
) -> Result<()> {
    let next = AtomicUsize::new(0);
    let repeat = |client: &mut C, goes_on: &dyn Fn(usize) -> bool| {
        let (mut times, mut chunk) = (Vec::new(), vec![0; CHUNK]);
        while goes_on(times.len()) {
            let started = Instant::now();
            request(client, next.fetch_add(1, Ordering::Relaxed) % KEYS, &mut chunk)?;
            times.push(started.elapsed());
        }
        Ok(times)
    };
    in_threads(clients, |client| repeat(client, &|done| done < warm_up))?;
    say("ready")?;
    hear()?;
    let started = Instant::now();
    let times = in_threads(clients, |client| repeat(client, &|_| started.elapsed() < plan.time))?;
    result(times, started.elapsed())
}

fn in_threads<C: Send>(
    clients: &mut [C],
    work: impl Fn(&mut C) -> Result<Vec<Duration>> + Sync,
) -> Result<Vec<Duration>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = clients.iter_mut().map(|client| scope.spawn(|| work(client))).collect();
        let mut times = Vec::new();
        for thread in threads {
            let Ok(seen) = thread.join() else { bail!("a thread of the load panicked") };
            times.extend(seen?);
        }
        Ok(times)
    })
}
