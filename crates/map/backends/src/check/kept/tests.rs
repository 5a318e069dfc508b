use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

/// A backend and its checker.
struct Bench {
    order: CheckOrder,
    settings: Arc<dyn Any + Send + Sync>,
    checker: Option<Box<Checker>>,
    now: Duration,
    lost_attempts: Option<u64>,
    /// For each request, the number of earlier ones on its connection.
    requests: Arc<Mutex<Vec<usize>>>,
    listener: JoinHandle<()>,
}

impl Bench {
    /// The backend serves `threads` connections at a time. It sends these responses on each, and closes it at the next
    /// request.
    async fn start(threads: usize, responses: &[&str]) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", ringway_testkit::ports::free_port())).await.unwrap();
        let address = listener.local_addr().unwrap();
        let responses: Vec<String> = responses.iter().map(|it| (*it).to_owned()).collect();
        let (threads, requests) = (Arc::new(Semaphore::new(threads)), Arc::<Mutex<Vec<usize>>>::default());
        let seen = Arc::clone(&requests);
        let listener = tokio::spawn(async move {
            loop {
                let thread = Arc::clone(&threads).acquire_owned().await;
                let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
                let (seen, mut responses) = (Arc::clone(&seen), responses.clone().into_iter().enumerate());
                tokio::spawn(async move {
                    while let Ok(Some(line)) = lines.next_line().await {
                        if line.is_empty() {
                            let Some((earlier, response)) = responses.next() else { break };
                            seen.lock().unwrap().push(earlier);
                            let _ = lines.get_mut().write_all(response.as_bytes()).await;
                        }
                    }
                    drop(thread);
                });
            }
        });
        let order = CheckOrder { id: "web-1".parse().unwrap(), address, host: None, round: 1 };
        Self {
            order,
            settings: Arc::new(()),
            checker: None,
            now: Duration::ZERO,
            lost_attempts: Some(0),
            requests,
            listener,
        }
    }

    async fn check(&mut self) -> Result<(), String> {
        let (probe, timeout) = (Probe::Http(HttpProbe::get("/")), Duration::from_secs(30));
        let health = HealthOptions { probe, timeout, ..HealthOptions::default() };
        let terms = ReuseTerms {
            idle_timeout: timeout,
            settings: Arc::downgrade(&self.settings),
            lost_attempts: self.lost_attempts,
        };
        let checker = Checker::resume(self.checker.take(), &self.order, terms);
        let check = Check { health: &health, order: &self.order, connector: &CheckConnector::plain() };
        self.checker.insert(checker).run(self.now, check, true).await.map_err(|error| error.message)
    }

    /// Checks while the clock stands still: a blocking task keeps paused time from advancing.
    async fn check_without_timeouts(&mut self) -> Result<(), String> {
        tokio::time::pause();
        let (_running, ended) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || ended.recv());
        let result = self.check().await;
        tokio::time::resume();
        result
    }

    fn has_connection(&self) -> bool {
        self.checker.as_ref().is_some_and(|checker| checker.kept.is_some())
    }
}

#[tokio::test]
async fn checks_share_a_connection_until_a_status_fails() {
    let chunked = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    let responses = [OK, chunked, "HTTP/1.1 204 No Content\r\n\r\n", "HTTP/1.1 503 Busy\r\n\r\n"];
    let mut bench = Bench::start(2, &responses).await;
    for passes in [true, true, true, false] {
        assert_eq!((bench.check_without_timeouts().await.is_ok(), bench.has_connection()), (passes, passes));
    }
    assert_eq!(*bench.requests.lock().unwrap(), [0, 0, 1, 2, 3]);
}

#[tokio::test]
async fn closed_silent_or_garbled_kept_connection_fails_no_check() {
    for responses in [&[OK][..], &[OK, ""], &[OK, "garbage\r\n\r\n"], &[OK, "HTTP/1.1 408 Timeout\r\n\r\n"]] {
        let mut bench = Bench::start(2, responses).await;
        assert_eq!((bench.check_without_timeouts().await, bench.has_connection()), (Ok(()), true));
        assert_eq!((bench.check().await, bench.has_connection()), (Ok(()), false), "{responses:?}");
    }
}

#[tokio::test]
async fn backend_with_one_thread_or_an_unusable_connection_passes_and_keeps_none() {
    let long = format!("HTTP/1.1 200 OK\r\ncontent-length: 20000\r\n\r\n{}", "x".repeat(20_000));
    let closing = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    let endless = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    for (threads, response) in [(1, OK), (2, &long), (2, closing), (2, endless)] {
        let mut bench = Bench::start(threads, &[response]).await;
        assert_eq!((bench.check().await, bench.has_connection()), (Ok(()), false), "{response:.60}");
    }
}

#[tokio::test]
async fn closed_listener_is_found_after_a_lost_attempt_a_renewal_a_reload_or_a_new_address() {
    let changes: [fn(&mut Bench); 6] = [
        |bench| bench.lost_attempts = Some(1),
        |bench| bench.lost_attempts = None,
        |bench| bench.now += Duration::from_secs(60),
        |bench| bench.settings = Arc::new(()),
        |bench| bench.order.host = Some("web.example".to_owned()),
        |bench| bench.order.address.set_port(ringway_testkit::ports::free_port()),
    ];
    for change in changes {
        let mut bench = Bench::start(2, &[OK; 3]).await;
        assert_eq!(bench.check_without_timeouts().await, Ok(()));
        bench.listener.abort();
        let _ = (&mut bench.listener).await;
        assert_eq!(bench.check_without_timeouts().await, Ok(()));
        change(&mut bench);
        assert!(bench.check().await.unwrap_err().contains("refused"));
    }
}
