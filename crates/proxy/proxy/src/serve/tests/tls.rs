//! TLS towards nodes: which certificates are accepted, what errors say, and how connections are reused.

use std::io::{Read, Write};
use std::sync::{Arc, Mutex, mpsc};

use ringway_http::tls::{UpstreamTls, UpstreamTlsOptions};
use ringway_topology::Map;
use rustls::{HandshakeKind, ServerConfig, ServerConnection};
use tokio_rustls::TlsAcceptor;

use super::harness::*;
use super::*;
use crate::router::Routers;
use crate::test_tls::{Authority, server_config};

/// The address of the nodes in these tests, which most of their certificates name.
const ADDRESS: &str = "127.0.0.1";

/// What a node learned in a handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Greeting {
    name: Option<String>,
    protocol: Option<Vec<u8>>,
    is_resumed: bool,
}

/// A scripted node behind TLS that records its handshakes.
async fn tls_node(server: ServerConfig, script: Vec<Act>) -> (FakeNode, Arc<Mutex<Vec<Greeting>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = FakeNode { addr: listener.local_addr().unwrap(), seen: Arc::default() };
    node.seen.lock().unwrap().script = script.into();
    let greetings = Arc::new(Mutex::new(Vec::new()));
    let (accepting, noted) = (node.clone(), Arc::clone(&greetings));
    let acceptor = TlsAcceptor::from(Arc::new(server));
    tokio::task::spawn_local(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let (node, acceptor, noted) = (accepting.clone(), acceptor.clone(), Arc::clone(&noted));
            tokio::task::spawn_local(async move {
                if let Ok(stream) = acceptor.accept(socket).await {
                    let session = stream.get_ref().1;
                    noted.lock().unwrap().push(Greeting {
                        name: session.server_name().map(str::to_owned),
                        protocol: session.alpn_protocol().map(<[u8]>::to_vec),
                        is_resumed: session.handshake_kind() == Some(HandshakeKind::Resumed),
                    });
                    node.seen.lock().unwrap().connections += 1;
                    node.converse(stream).await;
                }
                node.seen.lock().unwrap().closed += 1;
            });
        }
    });
    (node, greetings)
}

/// Options for ordinary backends that speak TLS. Nothing is held or retried.
fn by_tls(tls: UpstreamTlsOptions) -> RoutingOptions {
    let mut options = options();
    options.headers.plain_backends = true;
    options.upstream.retries = 0;
    options.upstream.connect_timeout = Duration::from_secs(60);
    options.upstream.tls = Some(UpstreamTls::load(tls).unwrap());
    options
}

/// Lets the runtime learn what sockets have received.
async fn runtime_hears() {
    tokio::time::sleep(Duration::from_millis(5)).await;
}

#[test]
fn upstream_tls_connections_are_reused_and_each_new_one_is_verified() {
    run(async {
        let authority = Authority::new();
        let mut server = server_config(&authority.issue(&["n0.nodes.test"]), None);
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let closing = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\nok";
        let (node, greetings) = tls_node(server, vec![reply(OK), reply(OK), reply(closing)]).await;
        let name = Some("{id}.nodes.test".to_owned());
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        let router = cluster.router(by_tls(UpstreamTlsOptions { name, ..authority.trusted() }));
        for _ in 0..4 {
            assert_eq!(call(&router, put("v")).await, (200, "ok".to_owned()));
        }
        assert!(node.requests().iter().all(|(_, body)| body == b"v"));
        let greeting = Greeting {
            name: Some("n0.nodes.test".to_owned()),
            protocol: Some(b"http/1.1".to_vec()),
            is_resumed: false,
        };
        assert_eq!(*greetings.lock().unwrap(), [greeting.clone(), greeting]);
    });
}

#[test]
fn certificate_of_a_node_must_match_its_host_name_in_the_server_list() {
    run(async {
        let authority = Authority::new();
        let (node, greetings) = tls_node(server_config(&authority.issue(&["web.test"]), None), vec![]).await;
        let map = |host: &str| -> Map {
            let hosts = [("n0".parse().unwrap(), host.to_owned())].into();
            map(Ownership::Derived, 0, &[(node.addr, Alive)]).with_host_names(hosts)
        };
        let cluster = Cluster::new(map("other.test"));
        let router = cluster.router(by_tls(authority.trusted()));
        assert_eq!(error(&router, get()).await, fails(502, Reason::UpstreamCertificate));
        cluster.publish(map("web.test."));
        assert_eq!(call(&router, get()).await.0, 200, "the name counts from the map on that brings it");
        assert_eq!(greetings.lock().unwrap()[0].name.as_deref(), Some("web.test"));
    });
}

#[test]
fn invalid_certificate_of_the_only_owner_gives_502_with_the_cause() {
    run(async {
        let authority = Authority::new();
        let date = rcgen::date_time_ymd;
        let expired = |params: &mut rcgen::CertificateParams| params.not_after = date(2001, 1, 1);
        let early = |params: &mut rcgen::CertificateParams| params.not_before = date(3001, 1, 1);
        let itself = |params: &mut rcgen::CertificateParams| {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        };
        let mut h2_only = server_config(&authority.issue(&[ADDRESS]), None);
        h2_only.alpn_protocols = vec![b"h2".to_vec()];
        let (of_certificate, of_tls) = (Reason::UpstreamCertificate, Reason::UpstreamTls);
        for (server, reason, cause) in [
            (
                server_config(&authority.issue(&["127.0.0.2", "a.test"]), None),
                of_certificate,
                "for another name",
            ),
            (server_config(&Authority::new().issue(&[ADDRESS]), None), of_certificate, "not trusted here"),
            (
                server_config(&Authority::named("other").issue(&[ADDRESS]), None),
                of_certificate,
                "not trusted here",
            ),
            (server_config(&authority.issue_with(&[ADDRESS], expired), None), of_certificate, "has expired"),
            (server_config(&authority.issue_with(&[ADDRESS], early), None), of_certificate, "not valid yet"),
            (server_config(&authority.issue_with(&[ADDRESS], itself), None), of_certificate, "CA:TRUE"),
            (
                server_config(&authority.issue(&[ADDRESS]), Some(&authority)),
                of_tls,
                "client certificate, or wants one",
            ),
            (h2_only, of_tls, "does not speak HTTP/1.1 over TLS"),
        ] {
            let (node, _) = tls_node(server, vec![]).await;
            let cluster = Cluster::derived(&[(node.addr, Alive)]);
            let router = cluster.router(by_tls(authority.trusted()));
            let (status, body) = call(&router, put("v")).await;
            assert!(status == 502 && body.contains(cause), "{cause}: {body}");
            assert!(body.contains(&format!("\"reason\":\"{reason}\"")), "{body}");
            assert!(node.requests().is_empty());
            assert!(cluster.counted(&format!("ringway_errors_total{{reason=\"{reason}\"}} 1")), "{reason}");
        }
    });
}

#[test]
fn client_certificate_is_sent_to_nodes_that_request_it() {
    run(async {
        let authority = Authority::new();
        let server = server_config(&authority.issue(&[ADDRESS]), Some(&authority));
        let (node, _) = tls_node(server, vec![]).await;
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        let identity = Some(authority.issue(&["proxy.test"]));
        let router = cluster.router(by_tls(UpstreamTlsOptions { identity, ..authority.trusted() }));
        assert_eq!(call(&router, get()).await.0, 200);
        for stranger in [Authority::new(), Authority::named("other")] {
            let identity = Some(stranger.issue(&["stranger.test"]));
            let router = cluster.router(by_tls(UpstreamTlsOptions { identity, ..authority.trusted() }));
            assert_eq!(error(&router, get()).await, fails(502, Reason::UpstreamTls));
        }
        assert_eq!(node.requests().len(), 1);
    });
}

#[test]
fn node_without_tls_gives_an_error_that_names_the_cause() {
    run(async {
        let authority = Authority::new();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        // On the first connection the node responds to the TLS hello. On later ones it waits for the end of a request.
        tokio::task::spawn_local(async move {
            let (mut first, _) = listener.accept().await.unwrap();
            first.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
            let _others = (listener.accept().await, listener.accept().await);
            std::future::pending::<()>().await;
        });
        let mut options = by_tls(authority.trusted());
        let message = call(&Cluster::derived(&[(addr, Alive)]).router(options.clone()), get()).await;
        assert!(message.0 == 502 && message.1.contains("the backend does not speak TLS"), "{message:?}");
        options.upstream.connect_timeout = Duration::from_millis(50);
        // The backend may only pause, so the request waits for all of its time.
        options.upstream.total_timeout = Duration::from_secs(3);
        let message = call(&Cluster::derived(&[(addr, Alive)]).router(options), get()).await;
        assert!(
            message.0 == 504 && message.1.contains("perhaps the backend does not speak TLS"),
            "{message:?}"
        );
        assert!(
            message.1.contains("upstream_connect_timeout"),
            "the handshake is a part of connecting: {message:?}"
        );
    });
}

#[test]
fn requests_for_a_node_with_invalid_certificate_go_to_the_next_owner() {
    run(async {
        let authority = Authority::new();
        let (stranger, _) = tls_node(server_config(&Authority::new().issue(&[ADDRESS]), None), vec![]).await;
        let (good, _) = tls_node(server_config(&authority.issue(&[ADDRESS]), None), vec![]).await;
        let cluster = Cluster::derived(&[(stranger.addr, Alive), (good.addr, Alive)]);
        let mut options = by_tls(authority.trusted());
        options.upstream.retries = 1;
        assert_eq!(call(&cluster.router(options), put("v")).await.0, 200, "nothing was sent to the first");
        assert_eq!((stranger.requests().len(), good.requests().len()), (0, 1));
        assert!(cluster.counted("ringway_retries_total{reason=\"upstream_certificate\"} 1"));
    });
}

/// Far more than sockets take at once: the rest is sent when they have space again.
#[test]
fn large_bodies_are_transferred_over_upstream_tls() {
    run(async {
        const BYTES: usize = 12 << 20;
        let authority = Authority::new();
        let large = "v".repeat(BYTES);
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {BYTES}\r\n\r\n{large}");
        let (node, _) =
            tls_node(server_config(&authority.issue(&[ADDRESS]), None), vec![reply(&response)]).await;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(by_tls(authority.trusted()));
        let (status, body) = call(&router, put(large.clone())).await;
        assert!(status == 200 && body == large, "{} bytes", body.len());
        assert!(node.requests()[0].1 == large.as_bytes());
        assert_eq!(call(&router, get()).await.0, 200);
        assert_eq!(node.seen.lock().unwrap().connections, 1);
    });
}

#[test]
fn idle_tls_connection_closed_by_its_node_is_replaced() {
    run(async {
        let authority = Authority::new();
        // With and without TLS's closing message.
        for by_alert in [true, false] {
            let (node, _) = tls_node(server_config(&authority.issue(&[ADDRESS]), None), vec![]).await;
            let act =
                if by_alert { Act::ReplyAndClose(OK.to_owned()) } else { Act::ReplyAndVanish(OK.to_owned()) };
            node.seen.lock().unwrap().script.push_back(act);
            let cluster = Cluster::derived(&[(node.addr, Alive)]);
            let router = cluster.router(by_tls(authority.trusted()));
            assert_eq!(call(&router, put("v")).await.0, 200);
            eventually(|| node.seen.lock().unwrap().closed == 1).await;
            runtime_hears().await;
            let request = Request::post("/kv/a").header("host", "h").body(Body::from("v")).unwrap();
            assert_eq!(call(&router, request).await.0, 200, "a POST that met the old one would be lost");
            assert_eq!(node.seen.lock().unwrap().connections, 2);
        }
    });
}

/// A response that ends with its connection is complete only if TLS was closed properly (RFC 9112 §9.8).
#[test]
fn tls_response_without_length_counts_as_truncated_if_close_notify_is_missing() {
    run(async {
        let authority = Authority::new();
        let text = "HTTP/1.1 200 OK\r\n\r\nok".to_owned();
        let script = vec![Act::ReplyAndClose(text.clone()), Act::ReplyAndVanish(text)];
        let (node, _) = tls_node(server_config(&authority.issue(&[ADDRESS]), None), script).await;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(by_tls(authority.trusted()));
        assert_eq!(call(&router, get()).await, (200, "ok".to_owned()));
        let cut = router.serve(get(), info()).await;
        assert_eq!(cut.status(), 200);
        assert!(cut.into_body().collect().await.is_err());
    });
}

/// A node that responds before the client's part of the handshake has arrived, and sends session tickets on demand.
fn hasty_node(server: ServerConfig) -> (SocketAddr, mpsc::Sender<()>, mpsc::Receiver<()>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let (go_on, go_on_receiver) = mpsc::channel();
    let (sent, tickets) = mpsc::channel();
    std::thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        let mut session = ServerConnection::new(Arc::new(server)).unwrap();
        session.read_tls(&mut socket).unwrap();
        session.process_new_packets().unwrap();
        session.writer().write_all(OK.as_bytes()).unwrap();
        while session.wants_write() {
            session.write_tls(&mut socket).unwrap();
        }
        go_on_receiver.recv().unwrap();
        let mut requests = 0;
        let mut received = Vec::new();
        while session.read_tls(&mut socket).unwrap_or(0) > 0 {
            session.process_new_packets().unwrap();
            let _ = session.reader().read_to_end(&mut received);
            let head_count = received.windows(4).filter(|four| four == b"\r\n\r\n").count();
            // The response to the first request was sent before the request arrived.
            for _ in requests.max(1)..head_count {
                session.writer().write_all(OK.as_bytes()).unwrap();
            }
            requests = head_count;
            while session.wants_write() {
                session.write_tls(&mut socket).unwrap();
            }
            let _ = sent.send(());
        }
    });
    (addr, go_on, tickets)
}

#[test]
fn late_tls_session_tickets_do_not_close_an_idle_connection() {
    run(async {
        let authority = Authority::new();
        let mut server = server_config(&authority.issue(&[ADDRESS]), None);
        server.send_half_rtt_data = true;
        let (addr, go_on, tickets) = hasty_node(server);
        let cluster = Cluster::derived(&[(addr, Alive)]);
        let router = cluster.router(by_tls(authority.trusted()));
        assert_eq!(call(&router, get()).await.0, 200);
        go_on.send(()).unwrap();
        tickets.recv().unwrap();
        runtime_hears().await;
        assert_eq!(call(&router, get()).await.0, 200);
        assert!(cluster.counted("ringway_upstream_connections_opened_total{node=\"n0\"} 1"));
    });
}

#[test]
fn reload_of_unchanged_tls_files_keeps_connections() {
    run(async {
        let authority = Authority::new();
        let (node, _) = tls_node(server_config(&authority.issue(&[ADDRESS]), None), vec![]).await;
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        let routers = Routers::new(by_tls(authority.trusted()), cluster.feed()).unwrap();
        let router = routers.make(cluster.metrics.worker(0));
        assert_eq!(call(&router, get()).await.0, 200);
        routers.reload_upstream_tls().unwrap();
        assert_eq!(call(&router, get()).await.0, 200);
        assert_eq!(node.seen.lock().unwrap().connections, 1);

        let kept = std::fs::read(&authority.ca).unwrap();
        std::fs::write(&authority.ca, "nothing").unwrap();
        routers.reload_upstream_tls().unwrap_err();
        assert_eq!(call(&router, get()).await.0, 200, "what cannot be used changes nothing");
        // The authority is no longer trusted, so its nodes are not either, even on open connections.
        std::fs::copy(Authority::new().ca, &authority.ca).unwrap();
        routers.reload_upstream_tls().unwrap();
        assert_eq!(error(&router, get()).await, fails(502, Reason::UpstreamCertificate));
        std::fs::write(&authority.ca, kept).unwrap();
        routers.reload_upstream_tls().unwrap();
        assert_eq!(call(&router, get()).await.0, 200);
    });
}

#[test]
fn request_under_old_options_uses_no_new_server_while_a_later_reload_turns_tls_on_again() {
    run(async {
        let cluster = Cluster::derived(&[(FakeNode::start([]).await.addr, Alive)]);
        let authority = Authority::new();
        let encrypted = by_tls(authority.trusted());
        let routers = Routers::new(encrypted.clone(), cluster.feed()).unwrap();
        let old = routers.make(cluster.metrics.worker(0)).dispatcher();
        let pool = &old.pools[0];
        let has_server = || pool.nodes.at(ringway_topology::NodeIndex(0)).is_some();
        routers.reload(options()).unwrap();
        let hold = routers.hold_for_new_tls(&encrypted);
        routers.reload(encrypted).unwrap();
        assert!(!has_server(), "the map has the server without TLS");
        cluster.publish(map(Ownership::Derived, 0, &[(FakeNode::start([]).await.addr, Alive)]));
        drop(hold);
        assert!(!has_server(), "the worker still has that map");
        pool.with_map(|_| ());
        assert!(has_server());
    });
}
