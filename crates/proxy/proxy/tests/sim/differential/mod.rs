//! The differential invariant: what works without the proxy works through it.
//!
//! A seed makes a pair of a client and a backend. The pair runs through the proxy, and directly in each version of HTTP
//! that one of its sides speaks.
//!
//! 1. If the direct exchange succeeds, both sides see the same bodies and the same status through the proxy.
//! 2. No side takes a broken body for a complete one.
//! 3. A `POST` of another client succeeds right after the exchange. So does one on a connection that a success has kept.
//! 4. A side that has stopped does not keep the other side waiting beyond the limits.

mod backend;
mod client;
mod pair;
mod transfer;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Mutex;
use std::time::Duration;

use ringway_net::sim::{self, NetworkOptions};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::timeout;

use crate::layer::Layer;
use crate::plan::{Host, Millis, Protocol};
use crate::proxies::Proxies;
use crate::world::sleep;
use crate::{LISTED_FAILURES_MAX, chosen_seeds, on_all_cores};
use pair::{Client, Expect, Mishap, Pair};
use transfer::Received;

/// An exchange that lasts this long hangs.
const PATIENCE: Millis = 2_000_000;
/// The time after the client's end in which the backend reads the rest of the request.
const SETTLING_TIME: Millis = 400_000;

#[test]
fn exchange_through_the_proxy_equals_the_direct_one() {
    compare_pairs(chosen_seeds(0..300), "through_the_proxy", Pair::of_seed);
}

#[test]
fn exchange_through_a_layer_equals_the_direct_one() {
    compare_pairs(chosen_seeds(0..30), "through_a_layer", |seed| {
        let mut pair = Pair::of_seed(seed);
        pair.setup.layer = Some(Layer::of_seed(seed));
        pair
    });
}

#[test]
fn upload_that_a_limit_or_a_layer_cuts_is_complete_at_no_backend() {
    on_all_cores(chosen_seeds(0..150), |seed| {
        let pair = Pair::with_cut_upload(seed);
        let outcome = run(pair, Path::Proxied);
        assert_eq!(outcome.upload, Received::Incomplete, "seed {seed}: {pair:#?}");
    });
}

/// `test` is the filter that replays a seed.
fn compare_pairs(seeds: Range<u64>, test: &str, pair: fn(u64) -> Pair) {
    let failures = Mutex::new(BTreeMap::new());
    let compared = Mutex::new(0_u64);
    on_all_cores(seeds.clone(), |seed| {
        let pair = pair(seed);
        let proxied = run(pair, Path::Proxied);
        let works_directly = works_directly(pair);
        *compared.lock().unwrap() += u64::from(works_directly);
        if seeds.end - seeds.start == 1 {
            println!("{pair:#?}\nworks directly: {works_directly}\nthrough the proxy: {proxied:#?}");
        }
        if let Err(violation) = judge(&pair, works_directly, &proxied) {
            failures.lock().unwrap().insert(seed, violation);
        }
    });
    let failures = failures.into_inner().unwrap();
    let compared = compared.into_inner().unwrap();
    println!("seeds {seeds:?}: {compared} work directly; {} failed", failures.len());
    for (seed, violation) in failures.iter().take(LISTED_FAILURES_MAX) {
        println!("seed {seed}: {violation}");
    }
    if let Some((seed, violation)) = failures.first_key_value() {
        panic!(
            "Seed {seed}: {violation}\nReplay it with: \
             RINGWAY_SEEDS={seed} cargo test --package ringway-proxy --test sim {test}"
        );
    }
    let count = seeds.end - seeds.start;
    assert!(count < 100 || compared > count / 2, "too few pairs work directly: {compared} of {count}");
}

fn works_directly(pair: Pair) -> bool {
    let works_in = |protocol| run(pair, Path::Direct(protocol)).is_success(&pair);
    let has_one_protocol = pair.client.protocol == pair.backend.protocol;
    works_in(pair.client.protocol) && (has_one_protocol || works_in(pair.backend.protocol))
}

fn judge(pair: &Pair, works_directly: bool, proxied: &Outcome) -> Result<(), String> {
    if proxied.upload == Received::Corrupt {
        return Err("the backend has taken a broken upload for a complete one".into());
    }
    if proxied.download == Received::Corrupt && proxied.status == Some(pair.backend.status) {
        return Err("the client has taken a broken response for a complete one".into());
    }
    if works_directly && !proxied.is_success(pair) {
        return Err(format!("the exchange works directly, but not through the proxy: {proxied:?}"));
    }
    if proxied.next_status != Some(200) {
        return Err(format!("the next client's POST has got {:?}", proxied.next_status));
    }
    let Client { protocol, expect, wants_close, .. } = pair.client;
    let keeps_connection = protocol == Protocol::Http1 && expect == Expect::No && !wants_close;
    let is_success = pair.backend.status < 300;
    if pair.backend.ignores_rest && is_success && keeps_connection && proxied.own_next_status != Some(200) {
        return Err(format!("the client's own next POST has got {:?}", proxied.own_next_status));
    }
    match pair.mishap {
        Some(Mishap::ClientStopsReading) if proxied.is_backend_busy => {
            Err("a client that reads nothing keeps its backend busy".into())
        }
        Some(Mishap::BackendStopsReading) if proxied.is_client_hung => {
            Err("a backend that reads nothing keeps its client waiting".into())
        }
        _ => Ok(()),
    }
}

#[derive(Debug, Clone, Copy)]
enum Path {
    Direct(Protocol),
    Proxied,
}

/// What the two sides have seen.
#[derive(Debug, Default, Clone)]
struct Outcome {
    status: Option<u16>,
    download: Received,
    upload: Received,
    is_client_hung: bool,
    /// The backend is still sending its response, although the client has not read for longer than all limits.
    is_backend_busy: bool,
    /// The status for another client's `POST`.
    next_status: Option<u16>,
    /// The status for the client's own next `POST` on its connection, after the backend has ignored a part of the body.
    own_next_status: Option<u16>,
}

impl Outcome {
    fn is_success(&self, pair: &Pair) -> bool {
        self.status == Some(pair.backend.status)
            && self.download == Received::Whole
            && self.upload == Received::Whole
    }
}

/// What the two sides of a run share.
struct Scene {
    pair: Pair,
    outcome: RefCell<Outcome>,
    /// Set while the backend sends its response.
    responding: Rc<()>,
}

/// Each run gets a new thread, because the proxy's buffer pools belong to their thread.
fn run(pair: Pair, path: Path) -> Outcome {
    let simulate = move || {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let _context = runtime.enter();
        LocalSet::new().block_on(&runtime, exchange(pair, path))
    };
    let thread = std::thread::Builder::new().name(format!("seed {}", pair.setup.seed));
    thread.spawn(simulate).unwrap().join().unwrap()
}

async fn exchange(mut pair: Pair, path: Path) -> Outcome {
    let setup = pair.setup;
    let delay_max = Duration::from_millis(setup.delay_max);
    sim::start(NetworkOptions { seed: setup.seed, delay_max, buffer_bytes: setup.buffer_bytes }, |_, _| {});
    let proxies = matches!(path, Path::Proxied).then(|| Proxies::new(setup));
    let host = match path {
        Path::Direct(protocol) => {
            pair.client.protocol = protocol;
            pair.backend.protocol = protocol;
            Host::Backend(0)
        }
        Path::Proxied => Host::Worker(0),
    };
    proxies.iter().for_each(Proxies::spawn_workers);
    let scene = Rc::new(Scene { pair, outcome: RefCell::default(), responding: Rc::default() });
    spawn_local(backend::run(Rc::clone(&scene)));
    sleep(1).await;

    let has_ended = timeout(Duration::from_millis(PATIENCE), client::run(&scene, host)).await.is_ok();
    scene.outcome.borrow_mut().is_client_hung = !has_ended;
    if proxies.is_some() {
        let next_status = client::post_of_another_client(host).await.ok();
        scene.outcome.borrow_mut().next_status = next_status;
    }
    sleep(SETTLING_TIME).await;
    scene.outcome.take()
}
