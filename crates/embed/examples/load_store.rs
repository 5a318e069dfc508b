//! Reads or writes the values of a cluster through the library, for `cargo xtask long store-costs`.
//!
//! ```text
//! load_store reads|writes SEED CLIENTS KEYS BYTES FIRST SECONDS
//! ```
//!
//! Each client has one request in flight. The keys are those of `bench-peer writes`. The program prints the number of its
//! requests, and fails if one fails.

#![expect(clippy::print_stdout, reason = "an example talks to the person who runs it")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringway_embed::http::Request;
use ringway_embed::{BoxError, Bytes, Cluster, JoinOptions};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// An odd multiplier, which permutes the numbers of the keys.
const SCRAMBLE: u64 = 0x9e37_79b9_7f4a_7c15;

/// The requests that all clients share.
struct Load {
    cluster: Cluster,
    is_reading: bool,
    keys: u64,
    value: Bytes,
    next: AtomicU64,
    deadline: Instant,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [kind, seed, clients, keys, bytes, first, seconds] = &words[..] else {
        return Err("usage: load_store reads|writes SEED CLIENTS KEYS BYTES FIRST SECONDS".into());
    };
    let load = Arc::new(Load {
        cluster: Cluster::join(JoinOptions::new([seed])).await?,
        is_reading: kind == "reads",
        keys: keys.parse()?,
        value: vec![b'v'; bytes.parse()?].into(),
        next: AtomicU64::new(first.parse()?),
        deadline: Instant::now() + Duration::from_secs(seconds.parse()?),
    });
    let clients: JoinSet<_> = (0..clients.parse::<u32>()?).map(|_| send_all(Arc::clone(&load))).collect();
    let requests = clients.join_all().await.into_iter().sum::<Result<u64, _>>()?;
    Arc::into_inner(load).ok_or("a client still runs")?.cluster.leave().await;
    println!("{requests}");
    Ok(())
}

async fn send_all(load: Arc<Load>) -> Result<u64, BoxError> {
    let mut count = 0;
    while Instant::now() < load.deadline {
        let number = load.next.fetch_add(1, Ordering::Relaxed);
        let path = format!("/kv/any-{:016x}", (number % load.keys).wrapping_mul(SCRAMBLE));
        let request = if load.is_reading {
            Request::get(path).body(Bytes::new())?
        } else {
            Request::put(path).body(load.value.clone())?
        };
        let response = load.cluster.send(request).await?;
        if !response.status().is_success() {
            return Err(format!("a request has failed: {response:?}").into());
        }
        count += 1;
    }
    Ok(count)
}
