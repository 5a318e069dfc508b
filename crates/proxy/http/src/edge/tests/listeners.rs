//! A listener with several addresses, and a listener of another protocol on the same workers.

use ringway_net::edge::{Accepted, ListenerOptions, Protocol};

use super::*;
use crate::tls::Alpn;

/// Sends the number of the worker, as its service knows it, and closes the connection.
struct WorkerNumber(Rc<EdgeWorker<Puppet>>);

impl Protocol for WorkerNumber {
    const ALPN: Alpn = &[];

    async fn serve(self: Rc<Self>, connection: Accepted) -> ConnectionEnd {
        let Ok(mut connection) = connection.open(|_| false).await else { return ConnectionEnd::Broken };
        let number = format!("worker {}", self.0.service.worker.0);
        connection.stream.write_all(number.as_bytes()).await.unwrap();
        ConnectionEnd::Finished
    }
}

#[tokio::test]
async fn custom_protocol_listener_shares_workers_and_counters_with_http() {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let options = EdgeOptions { workers: 1, listen_also: vec![any_port], ..EdgeOptions::default() };
    let other = ListenerOptions {
        addresses: vec![any_port],
        tls: None,
        proxy_protocol: Vec::new(),
        proxy_header_timeout: SOON,
    };
    let other = Listener::new(other, |_, worker: &Rc<EdgeWorker<Puppet>>| WorkerNumber(Rc::clone(worker)));
    let metrics = TestMetrics::default();
    let edge = Edge::start_with(options, &metrics, Puppet::new, vec![other]).unwrap();
    assert_eq!(edge.addr(), edge.addrs()[0]);
    for addr in edge.addrs() {
        let mut client = TcpStream::connect(addr).await.unwrap();
        client.write_all(b"GET /worker HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
        assert!(read_to_end(&mut client).await.ends_with("\r\n\r\n0"), "{addr}");
    }
    let mut client = TcpStream::connect(edge.workers().listeners()[1].addresses[0]).await.unwrap();
    assert_eq!(read_to_end(&mut client).await, "worker 0");
    assert_eq!(metric(&metrics, "connections_accepted_total"), 3);
    until(&metrics, "connections_ended_total{cause=\"finished\"}", 3).await;
}
