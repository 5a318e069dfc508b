//! A listener of another protocol, whose requests use the nodes, budgets, metrics and access log of the HTTP routes.

use std::ops::ControlFlow;
use std::rc::Rc;

use ringway_choice::{Access, AttemptOutcome, Reason};
use ringway_dispatch::access_log::{LineTimes, LogRecord, WorkerAccessLog};
use ringway_dispatch::metrics::StatusClass;
use ringway_dispatch::{
    AttemptFailure, AttemptTarget, Dispatcher, Exchange, RequestProgress, RoutedRequest, Upload, dispatch,
    record_answer, record_failure,
};
use ringway_http::counters::ConnectionEnd;
use ringway_http::edge::{Accepted, EdgeWorker, Listener, ListenerOptions, Protocol};
use ringway_http::tls::Alpn;
use ringway_topology::Partition;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use super::*;
use crate::router::Router;

/// Sends one request for each connection.
struct Lines(Rc<EdgeWorker<Router>>);

impl Protocol for Lines {
    const ALPN: Alpn = &[];

    async fn serve(self: Rc<Self>, connection: Accepted) -> ConnectionEnd {
        let Ok(mut connection) = connection.open(|_| false).await else { return ConnectionEnd::Broken };
        let dispatcher = self.0.service.dispatcher();
        let access_log = self.0.service.access_log().unwrap();
        let access_log = Rc::new(WorkerAccessLog::new(access_log, &dispatcher.metrics));
        let (started, texts) = (tokio::time::Instant::now(), access_log.text_buffer());
        let progress = RequestProgress::new(started);
        let pool = &dispatcher.pools[0];
        let mut routed =
            RoutedRequest::new(progress, pool, Partition(0), Access::ReadPrimary, &pool.limits, None);
        routed.open(&dispatcher).unwrap();
        let mut exchange = LineExchange { dispatcher: &dispatcher, routed, response: String::new() };
        dispatch(&dispatcher, &mut exchange).await.unwrap();
        connection.stream.write_all(exchange.response.as_bytes()).await.unwrap();
        access_log.put(started, texts, |times, _, _| LoggedLine(times));
        ConnectionEnd::Finished
    }
}

#[derive(Debug, Clone, Copy)]
struct LoggedLine(LineTimes);

impl LogRecord for LoggedLine {
    fn write(&self, _: &mut &[u8], _: AccessLogFormat, out: &mut Vec<u8>) {
        writeln!(out, "get a at {}", self.0.started_ms).unwrap();
    }
}

/// A request of one line. The response is one line, too.
struct LineExchange<'r> {
    dispatcher: &'r Dispatcher,
    routed: RoutedRequest<'r>,
    response: String,
}

/// The whole request is in memory.
struct WholeLine;

impl Upload for WholeLine {
    fn can_repeat(&self) -> bool {
        true
    }

    fn held_bytes(&self) -> usize {
        16
    }

    fn client_delay_until(&self) -> Option<tokio::time::Instant> {
        None
    }
}

impl<'r> Exchange<'r> for LineExchange<'r> {
    fn request(&mut self) -> &mut RoutedRequest<'r> {
        &mut self.routed
    }

    fn upload(&self) -> impl Upload {
        WholeLine
    }

    async fn attempt(&mut self, target: &AttemptTarget) -> ControlFlow<Result<(), Reason>, AttemptOutcome> {
        let Ok(stream) = tokio::net::TcpStream::connect(target.node.addr).await else {
            let failure = AttemptFailure::NotSent(Reason::UpstreamRefused);
            let outcome = record_failure(self.dispatcher, &mut self.routed, target, false, failure);
            return ControlFlow::Continue(outcome);
        };
        let mut stream = BufReader::new(stream);
        stream.write_all(b"get a\n").await.unwrap();
        stream.read_line(&mut self.response).await.unwrap();
        record_answer(
            self.dispatcher,
            &self.routed,
            target,
            StatusClass::Success,
            ringway_dispatch::ResponseKind::Good,
        );
        ControlFlow::Break(Ok(()))
    }
}

/// A node that answers each connection's first line.
fn line_node() -> (SocketAddr, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let (sender, seen) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = std::io::BufReader::new(stream.unwrap());
            let mut line = String::new();
            std::io::BufRead::read_line(&mut stream, &mut line).unwrap();
            stream.get_mut().write_all(format!("answer to {line}").as_bytes()).unwrap();
            let _ = sender.send(line);
        }
    });
    (addr, seen)
}

#[test]
fn custom_protocol_listener_shares_nodes_metrics_and_access_log_with_http() {
    let (node, seen) = line_node();
    let log = tempfile::NamedTempFile::new().unwrap();
    let access_log = AccessLogOptions {
        format: AccessLogFormat::Json,
        to: AccessLogOutput::File(log.path().to_path_buf()),
    };
    let listener = ListenerOptions {
        addresses: vec![([127, 0, 0, 1], 0).into()],
        tls: None,
        proxy_protocol: Vec::new(),
        proxy_header_timeout: Duration::from_secs(60),
    };
    let lines = Listener::new(listener, |_, worker: &Rc<EdgeWorker<Router>>| Lines(Rc::clone(worker)));
    let options = ProxyOptions {
        edge: EdgeOptions { workers: 1, ..EdgeOptions::default() },
        routing: RoutingOptions {
            routes: vec![RouteOptions::path("/kv/{key}", "key").unwrap()],
            access_log: Some(access_log),
            ..RoutingOptions::default()
        },
    };
    let metrics = Metrics::new("test", vec!["/kv/{key}".to_owned()]).unwrap();
    let (feed, _version) = feed(node);
    let proxy =
        Proxy::start(options, feed, &metrics, crate::ProxyAdditions { listeners: vec![lines], layer: None })
            .unwrap();

    let mut response = String::new();
    let mut client = TcpStream::connect(proxy.edge.workers().listeners()[1].addresses[0]).unwrap();
    client.read_to_string(&mut response).unwrap();
    assert_eq!((response.as_str(), seen.recv().unwrap().as_str()), ("answer to get a\n", "get a\n"));
    let counted = metrics.encode().unwrap();
    assert!(counted.contains("ringway_upstream_answers_total{node=\"n1\",status=\"2xx\"} 1"), "{counted}");
    let read = || std::fs::read_to_string(log.path()).ok().filter(|logged| logged.ends_with('\n'));
    let (logged, _) = ringway_testkit::wait::eventually("the line is logged", read);
    assert!(logged.starts_with("get a at 1"), "{logged}");
}
