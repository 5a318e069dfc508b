//! Runs a plan, and records what the clients, the backends and the network see.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

use ringway_net::sim::{self, Flow, NetworkOptions, SocketEvent};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::Instant;

use crate::backends::{self, Stores};
use crate::clients::{self, Clients};
use crate::debug_log;
use crate::faults::{self, Fault};
use crate::history::{Event, History, Link};
use crate::nodes::Cluster;
use crate::plan::{Host, Millis, Plan, Request, RequestId};
use crate::processes::{self, ProcessPlan};
use crate::proxies::Proxies;
use crate::wire::RequestScanner;

/// The time without a disturbance before the calm phase. Ejections end within it, and rooms move.
const SETTLING_TIME: Millis = 15_000;
/// The time after the last request in which the proxies must close their connections and stop dialing.
const CLOSING_TIME: Millis = 60_000;

thread_local! {
    /// Runtimes and workers catch the panics of their tasks, so a hook collects them.
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) proxies: Proxies,
    pub(crate) stores: Stores,
    pub(crate) cluster: Cluster,
    pub(crate) clients: Clients,
    recorder: Rc<RefCell<Recorder>>,
    start: Instant,
}

/// Each run gets a new thread, because the proxy's buffer pools belong to their thread.
pub(crate) fn run(plan: Plan) -> History {
    collect_panics();
    let thread = std::thread::Builder::new().name(format!("seed {}", plan.setup.seed));
    let simulate = move || {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let _context = runtime.enter();
        let (world, tasks) = (Rc::new(World::new(plan)), LocalSet::new());
        tasks.block_on(&runtime, world.run());
        let (metrics, recorder) = (world.proxies.metrics(), world.recorder.take());
        drop(tasks);
        let plan = Rc::into_inner(world).expect("all tasks have ended").plan;
        History::new(plan, recorder.events, recorder.digest.finish(), metrics, PANICS.take())
    };
    thread.spawn(simulate).unwrap().join().unwrap()
}

pub(crate) async fn sleep(time: Millis) {
    if time > 0 {
        tokio::time::sleep(Duration::from_millis(time)).await;
    }
}

impl World {
    pub(crate) fn now(&self) -> Millis {
        self.start.elapsed().as_millis() as Millis
    }

    pub(crate) fn instant(&self, at: Millis) -> Instant {
        self.start + Duration::from_millis(at)
    }

    pub(crate) async fn sleep_until(&self, at: Millis) {
        tokio::time::sleep_until(self.instant(at)).await;
    }

    pub(crate) fn record(&self, event: Event) {
        self.recorder.borrow_mut().events.push((self.now(), event));
    }

    /// Whether a proxy has sent the request to a backend.
    pub(crate) fn was_sent(&self, request: RequestId) -> bool {
        let events = &self.recorder.borrow().events;
        events.iter().any(|(_, event)| matches!(event, Event::Sent { id, .. } if *id == request))
    }

    fn new(plan: Plan) -> Self {
        let (setup, start, recorder) = (plan.setup, Instant::now(), Rc::<RefCell<Recorder>>::default());
        let (delay_max, observer) = (Duration::from_millis(setup.delay_max), Rc::clone(&recorder));
        sim::start(
            NetworkOptions { seed: setup.seed, delay_max, buffer_bytes: setup.buffer_bytes },
            move |flow, event| {
                observer.borrow_mut().observe(start.elapsed().as_millis() as Millis, flow, event);
            },
        );
        let log = Rc::clone(&recorder);
        debug_log::record(move |line| {
            log.borrow_mut().events.push((start.elapsed().as_millis() as Millis, Event::Logged(line)));
        });
        let (proxies, stores) = (Proxies::new(setup), Stores::new(setup));
        Self {
            plan,
            proxies,
            stores,
            cluster: Cluster::new(&setup),
            clients: Clients::default(),
            recorder,
            start,
        }
    }

    async fn run(self: &Rc<Self>) {
        if self.plan.processes.is_some() {
            for proxy in 0..self.plan.setup.proxies {
                spawn_local(processes::run(Rc::clone(self), proxy));
            }
        } else {
            self.proxies.spawn_workers();
        }
        for backend in 0..=self.plan.setup.spare() {
            spawn_local(backends::run(Rc::clone(self), backend));
        }
        let streams = self.spawn_clients(|request| !request.is_calm && request.is_stream());
        let requests = self.spawn_clients(|request| !request.is_calm && !request.is_stream());
        faults::operate(Rc::clone(self)).await;
        join(requests).await;
        if let Some(end) = self.plan.processes.as_ref().map(ProcessPlan::last_input_at) {
            self.sleep_until(end).await;
        }
        self.sleep_until(self.plan.faults.iter().map(Fault::forgotten_at).max().unwrap_or(0)).await;
        sleep(SETTLING_TIME).await;

        self.record(Event::Calm);
        join(self.spawn_clients(|request| request.is_calm)).await;
        join(streams).await;
        self.clients.disconnect();
        sleep(CLOSING_TIME).await;
    }

    fn spawn_clients(self: &Rc<Self>, is_chosen: impl Fn(&Request) -> bool) -> Vec<JoinHandle<()>> {
        let chosen = self.plan.requests.iter().enumerate().filter(|(_, request)| is_chosen(request));
        chosen.map(|(id, _)| spawn_local(clients::run(Rc::clone(self), id))).collect()
    }
}

async fn join(tasks: Vec<JoinHandle<()>>) {
    for task in tasks {
        task.await.unwrap();
    }
}

fn collect_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANICS.with_borrow_mut(|panics| panics.push(panic.to_string()));
            print(panic);
        }));
    });
}

#[derive(Default)]
struct Recorder {
    events: Vec<(Millis, Event)>,
    /// Covers the order, the time and the size of everything that happens to a socket.
    digest: DefaultHasher,
    taps: BTreeMap<u16, Tap>,
}

/// Watches what a worker writes to one backend connection.
#[derive(Default)]
struct Tap {
    written: RequestScanner,
    retransmitted: RequestScanner,
    /// The last write has left bytes in the proxy.
    is_full: bool,
    /// The earliest time at which the proxy can have queued the bytes that it writes now.
    queued_at: Millis,
}

impl Recorder {
    fn observe(&mut self, now: Millis, flow: Flow, event: SocketEvent<'_>) {
        let bytes = if let SocketEvent::Wrote(bytes) = event { bytes.len() } else { 0 };
        [now, flow.local.port().into(), flow.peer.port().into(), bytes as u64].hash(&mut self.digest);
        match (Host::of(flow.local), Host::of(flow.peer)) {
            (Host::Worker(worker), Host::Backend(backend)) => {
                self.observe_link(now, Link { worker, backend, port: flow.local.port() }, event);
            }
            (Host::Worker(_), Host::Clients) if event == SocketEvent::PeerClosed => {
                self.events.push((now, Event::CloseArrived { port: flow.peer.port() }));
            }
            _ => {}
        }
    }

    fn observe_link(&mut self, now: Millis, link: Link, event: SocketEvent<'_>) {
        let tap = self.taps.entry(link.port).or_default();
        let mut record = |event| self.events.push((now, event));
        match event {
            SocketEvent::Dialed => record(Event::Dialed(link)),
            SocketEvent::Connected => record(Event::Connected(link)),
            SocketEvent::Dropped => record(Event::Dropped(link)),
            SocketEvent::Filled => tap.is_full = true,
            SocketEvent::Wrote(bytes) => {
                if !std::mem::take(&mut tap.is_full) {
                    tap.queued_at = now;
                }
                for id in tap.written.scan(bytes) {
                    record(Event::Sent { id, link, queued_at: tap.queued_at });
                }
            }
            SocketEvent::Retransmitted(bytes) => {
                for id in tap.retransmitted.scan(bytes) {
                    record(Event::Retransmitted { id, link });
                }
            }
            SocketEvent::PeerClosed => {}
        }
    }
}
