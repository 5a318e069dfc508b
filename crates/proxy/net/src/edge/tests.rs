//! Workers with two small protocols, over real sockets on loopback.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::*;
use crate::counters::{EdgeRejection, Label as _, WorkerCounters};

/// How long a test waits for an event that must happen.
const SOON: Duration = Duration::from_secs(60);

/// What a worker's protocols share: the number of visits.
type Visits = Cell<u32>;

/// Counts a visit and sends its number. The connection stays open until the client closes it or the worker drains.
struct Visit(Rc<Visits>);

impl Protocol for Visit {
    const ALPN: Alpn = &[];

    async fn serve(self: Rc<Self>, connection: Accepted) -> ConnectionEnd {
        let Ok(Connection { mut stream, mut drain, .. }) = connection.open(|_| false).await else {
            return ConnectionEnd::Broken;
        };
        self.0.set(self.0.get() + 1);
        stream.write_u32(self.0.get()).await.unwrap();
        let mut closed = pin!(stream.read_u8());
        poll_fn(|cx| {
            if drain.is_draining(cx) {
                return Poll::Ready(());
            }
            closed.as_mut().poll(cx).map(drop)
        })
        .await;
        ConnectionEnd::Finished
    }
}

/// Sends the number of visits as text and closes the connection.
struct Report(Rc<Visits>);

impl Protocol for Report {
    const ALPN: Alpn = &[];

    async fn serve(self: Rc<Self>, connection: Accepted) -> ConnectionEnd {
        let Ok(mut connection) = connection.open(|_| false).await else { return ConnectionEnd::Broken };
        connection.stream.write_all(format!("{} visits", self.0.get()).as_bytes()).await.unwrap();
        ConnectionEnd::Finished
    }
}

pub(super) fn listen(addresses: usize) -> ListenerOptions {
    ListenerOptions {
        addresses: vec![SocketAddr::from(([127, 0, 0, 1], 0)); addresses],
        tls: None,
        proxy_protocol: Vec::new(),
        proxy_header_timeout: SOON,
    }
}

/// One worker with a listener on two addresses for [`Visit`], and one on a third address for [`Report`].
fn start(connections_max: usize) -> (Workers, Arc<WorkerCounters>) {
    let counters = Arc::<WorkerCounters>::default();
    let reservation = WorkerReservation::new(WorkerId(0), &counters).unwrap();
    let listeners = vec![
        Listener::new(listen(2), |_, visits: &Rc<Visits>| Visit(Rc::clone(visits))),
        Listener::new(listen(1), |_, visits: &Rc<Visits>| Report(Rc::clone(visits))),
    ];
    let options = WorkerOptions { purpose: "test", connections_max };
    let make = |_: &WorkerHandle| Visits::default();
    (Workers::start(options, listeners, vec![(reservation, make)]).unwrap(), counters)
}

async fn visit(address: SocketAddr) -> (TcpStream, u32) {
    let mut client = TcpStream::connect(address).await.unwrap();
    let number = timeout(SOON, client.read_u32()).await.unwrap().unwrap();
    (client, number)
}

async fn report(address: SocketAddr) -> String {
    let (mut client, mut text) = (TcpStream::connect(address).await.unwrap(), String::new());
    timeout(SOON, client.read_to_string(&mut text)).await.unwrap().unwrap();
    text
}

#[tokio::test]
async fn listeners_with_different_protocols_share_service_and_counters() {
    let (workers, counters) = start(8);
    let [visits, reports] = workers.listeners() else { panic!("{workers:?}") };
    let (first, number) = visit(visits.addresses[0]).await;
    assert_eq!(number, 1);
    let (_second, number) = visit(visits.addresses[1]).await;
    assert_eq!(number, 2, "both addresses have the same protocol and service");
    assert_eq!(report(reports.addresses[0]).await, "2 visits");
    assert_eq!(counters.connections_accepted.value(), 3);
    assert_eq!(counters.running.value(), 1);

    drop(first);
    let outcome = timeout(SOON, workers.shutdown(SOON)).await.unwrap();
    assert_eq!(outcome.aborted, 0, "the protocol has seen the drain signal");
    assert_eq!(counters.connections_ended[ConnectionEnd::Finished.index()].value(), 3);
    assert!(WorkerReservation::new(WorkerId(0), &counters).is_some(), "the counters are free again");
}

#[tokio::test]
async fn connection_limit_applies_to_all_listeners_together() {
    let (workers, counters) = start(1);
    let (_client, _) = visit(workers.listeners()[0].addresses[0]).await;
    assert_eq!(report(workers.listeners()[1].addresses[0]).await, "", "closed without an answer");
    assert_eq!(counters.rejections[EdgeRejection::Connections.index()].value(), 1);
}

#[tokio::test]
async fn connection_limit_is_exact_with_any_number_of_workers() {
    for (worker_count, connections_max) in [(8, 3), (8, 40), (32, 64)] {
        let worker = |id| {
            let reservation = WorkerReservation::new(WorkerId(id), &Arc::default()).unwrap();
            (reservation, |_: &WorkerHandle| Visits::default())
        };
        let listener = Listener::new(listen(1), |_, visits: &Rc<Visits>| Visit(Rc::clone(visits)));
        let options = WorkerOptions { purpose: "test", connections_max };
        let workers =
            Workers::start(options, vec![listener], (0..worker_count).map(worker).collect()).unwrap();
        let address = workers.listeners()[0].addresses[0];
        let mut clients = Vec::new();
        for _ in 0..connections_max {
            clients.push(visit(address).await);
        }
        for _ in 0..20 {
            assert_eq!(report(address).await, "", "{worker_count} workers, limit {connections_max}");
        }
    }
}

#[tokio::test]
async fn drain_begins_after_a_slow_worker_has_stopped_accepting() {
    let (orders, (answer, mut answers)) = (watch::Sender::new(()), mpsc::unbounded_channel());
    let workers = [0, 1].map(|id| {
        let (mut order, answer) = (orders.subscribe(), answer.clone());
        let make = move |worker: &WorkerHandle| {
            worker.tasks.spawn(async move {
                if order.changed().await.is_ok() && id == 1 {
                    answer.send(()).unwrap();
                    #[expect(clippy::disallowed_methods, reason = "the worker must be blocked")]
                    std::thread::sleep(worker::CLOSING_TIME_MAX / 4);
                }
            });
            Visits::new(if id == 1 { 1 << 16 } else { 0 })
        };
        (WorkerReservation::new(WorkerId(id), &Arc::default()).unwrap(), make)
    });
    let listener = Listener::new(listen(1), |_, visits: &Rc<Visits>| Visit(Rc::clone(visits)));
    let options = WorkerOptions { purpose: "test", connections_max: 1_000 };
    let workers = Workers::start(options, vec![listener], workers.into()).unwrap();
    let address = workers.listeners()[0].addresses[0];
    let mut client_of_quick_worker = loop {
        if let (client, 1) = visit(address).await {
            break client;
        }
    };
    orders.send_replace(());
    answers.recv().await;
    let started = Instant::now();
    let (_, is_accepted) = tokio::join!(workers.shutdown(SOON), async {
        client_of_quick_worker.read_u8().await.unwrap_err();
        let is_in_time = started.elapsed() < worker::CLOSING_TIME_MAX;
        TcpStream::connect(address).await.is_ok() && is_in_time
    });
    assert!(!is_accepted, "a client that was sent away has come back");
}

#[test]
fn metric_counters_are_refused_to_a_second_worker_until_the_first_one_ends() {
    let counters = Arc::<WorkerCounters>::default();
    let first = WorkerReservation::new(WorkerId(0), &counters).unwrap();
    assert!(WorkerReservation::new(WorkerId(0), &counters).is_none());
    drop(first);
    assert!(WorkerReservation::new(WorkerId(0), &counters).is_some());
}
