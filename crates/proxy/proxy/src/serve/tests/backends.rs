//! Ordinary HTTP servers as nodes: the requests that they get, and the treatment of their responses.

use super::harness::*;
use super::*;
use crate::RoutePolicy;
use http::header;
use ringway_choice::outlier::SPARED_AFTER;

#[test]
fn ordinary_http_backend_gets_no_ringway_headers_and_its_421_is_forwarded() {
    run(async {
        let stranger = "HTTP/1.1 421 Misdirected Request\r\ncontent-length: 5\r\n\r\nwrong";
        let node = FakeNode::start([reply(stranger), reply(stranger)]).await;
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        let mut options = options();
        options.headers.plain_backends = true;
        let router = cluster.router(options);
        assert_eq!(call(&router, get()).await, (421, "wrong".to_owned()));
        assert_eq!(call(&router, put("v")).await, (421, "wrong".to_owned()));
        let ((_, label), cause) = cluster.metrics.traffic()().causes.pop_first().unwrap();
        assert_eq!((label, cause.count, &cause.example[..5]), ("wrong_place", 2, "PUT /"));
        let heads = node.heads();
        assert!(heads.len() == 2 && heads.iter().all(|head| !head.contains("ringway-")), "{heads:?}");
        assert!(heads[0].contains("\r\nvia: 1.1 me\r\n"), "{heads:?}");
    });
}

#[test]
fn via_header_can_be_disabled_for_requests_and_responses() {
    run(async {
        let node = FakeNode::start([]).await;
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        for keyed_by_via in [false, true] {
            let mut options = options();
            options.headers.via = false;
            if keyed_by_via {
                // These options put the router's own fields into the map.
                let mut route = options.routes[0].clone();
                (route.name, route.matching.method) = ("other".to_owned(), Some(Method::POST));
                route.key = KeySource::Header(header::VIA);
                options.routes.push(route);
            }
            let response = cluster.router(options).serve(get(), info()).await;
            assert_eq!(response.headers().get("via"), None);
        }
        let heads = node.heads();
        assert!(heads.len() == 2 && heads.iter().all(|head| !head.contains("\r\nvia: ")), "{heads:?}");
    });
}

/// A node that closes its connection on the second request, and serves again on the next connection.
#[test]
fn idempotent_request_is_resent_if_its_reused_connection_closed() {
    run(async {
        for (plain, method, status) in [
            (false, Method::GET, 200),
            (false, Method::PUT, 502),
            (true, Method::GET, 200),
            (true, Method::PUT, 200),
            (true, Method::DELETE, 200),
            (true, Method::POST, 502),
        ] {
            // The node closes only the used connection. No retry is allowed, so the second copy is the immediate
            // repeat.
            let node = FakeNode::start([reply(OK), reset(), reply(OK)]).await;
            let cluster = Cluster::derived(&[(node.addr, Alive)]);
            let mut options = options();
            (options.headers.plain_backends, options.upstream.retries) = (plain, 0);
            let router = cluster.router(options);
            assert_eq!(call(&router, get()).await.0, 200);
            let mut request = put("v");
            *request.method_mut() = method.clone();
            assert_eq!(call(&router, request).await.0, status, "{method}, plain: {plain}");
            let bodies: Vec<_> = node.requests().into_iter().skip(1).map(|(_, body)| body).collect();
            let copies = if status == 200 { 2 } else { 1 };
            assert_eq!(bodies, vec![b"v".to_vec(); copies], "{method}, plain: {plain}");
        }
    });
}

#[test]
fn put_whose_response_is_lost_gives_a_connection_reset_error() {
    run(async {
        // The router dials the port again after the server's end, so no other test may get it.
        let address = refused_addr().await;
        let listener = tokio::net::TcpListener::bind(address).await.unwrap();
        let mut options = options();
        options.headers.plain_backends = true;
        let router = Cluster::derived(&[(address, Alive)]).router(options);
        // The server answers a request, then reads another one on the same connection, and stops.
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = Vec::new();
            read_request(&mut stream, &mut buffer).await.unwrap();
            tokio::io::AsyncWriteExt::write_all(&mut stream, OK.as_bytes()).await.unwrap();
            read_request(&mut stream, &mut buffer).await.unwrap();
            drop((listener, stream));
        };
        let client = async {
            assert_eq!(call(&router, get()).await.0, 200);
            assert_eq!(error(&router, put("v")).await, fails(502, Reason::UpstreamReset));
        };
        tokio::join!(server, client);
    });
}

/// Servers that accept connections and close them after each request, for example because a process behind them has
/// crashed.
#[test]
fn get_is_resent_once_after_a_reused_connection_and_keeps_its_retry_for_another_backend() {
    run(async {
        for (last, status) in [(reply(OK), 200), (reset(), 502)] {
            let (first, second) =
                (FakeNode::start([reply(OK), reset(), reset()]).await, FakeNode::start([last]).await);
            let mut options = options();
            options.headers.plain_backends = true;
            let router = Cluster::derived(&[(first.addr, Alive), (second.addr, Alive)]).router(options);
            assert_eq!(call(&router, get()).await.0, 200);
            assert_eq!(call(&router, get()).await.0, status);
            assert_eq!((first.requests().len(), second.requests().len()), (1 + 2, 1));
        }
    });
}

#[test]
fn error_for_an_oversized_response_head_names_the_limit() {
    run(async {
        let long = format!("HTTP/1.1 200 OK\r\nx: {}\r\n\r\n", "v".repeat(70_000));
        let node = FakeNode::start([Act::ReplyAndClose(long)]).await;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options());
        let (status, body) = call(&router, put("v")).await;
        assert!(status == 502 && body.contains("over the bound of 65536 bytes"), "{body}");
    });
}

#[test]
fn read_from_a_hanging_node_is_retried_when_the_node_is_declared_dead() {
    run(async {
        let (hung, other) = (FakeNode::start([Act::Hang, Act::Hang]).await, FakeNode::start([]).await);
        let nodes = |health| [(hung.addr, health), (other.addr, Alive), (other.addr, Alive)];
        let cluster = Cluster::derived(&nodes(Alive));
        let router = cluster.router(options());
        let died = async {
            eventually(|| hung.requests().len() == 2).await;
            tokio::time::sleep(HEALTH_WATCH_DELAY * 2).await;
            assert!(other.requests().is_empty(), "silence alone is no reason");
            cluster.publish(map(Ownership::Derived, 0, &nodes(Health::Dead)));
        };
        tokio::select! {
            answer = call(&router, put("v")) => panic!("the node may have processed the write: {answer:?}"),
            (read, ()) = async { tokio::join!(call(&router, get()), died) } => assert_eq!(read.0, 200),
        }
        assert_eq!(other.requests().len(), 1);
    });
}

#[test]
fn read_that_makes_its_backends_fail_their_checks_is_given_up_only_once() {
    run(async {
        let first = FakeNode::start([Act::Hang]).await;
        let second = FakeNode::start([Act::Hang]).await;
        let third = FakeNode::start([]).await;
        let nodes =
            |healths: [Health; 2]| [(first.addr, healths[0]), (second.addr, healths[1]), (third.addr, Alive)];
        let cluster = Cluster::derived(&nodes([Alive, Alive]));
        let mut options = options();
        options.headers.plain_backends = true;
        let router = cluster.router(options);
        let deaths = async {
            eventually(|| first.requests().len() == 1).await;
            cluster.publish(map(Ownership::Derived, 0, &nodes([Health::Dead, Alive])));
            eventually(|| second.requests().len() == 1).await;
            cluster.publish(map(Ownership::Derived, 0, &nodes([Alive, Health::Dead])));
            tokio::time::sleep(HEALTH_WATCH_DELAY * 2).await;
        };
        tokio::select! {
            answer = call(&router, get()) => panic!("the second backend is still at work: {answer:?}"),
            () = deaths => assert_eq!(third.requests().len(), 0),
        }
    });
}

#[test]
fn server_that_answers_only_500_is_ejected_if_another_server_is_healthy() {
    run(async {
        let error = "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n";
        let owner = FakeNode::start(vec![reply(error); 7]).await;
        let next = FakeNode::start([]).await;
        let mut options = options();
        options.headers.plain_backends = true;
        let router = Cluster::derived(&[(owner.addr, Alive), (next.addr, Alive)]).router(options);
        for key in 0..6 {
            assert_eq!(call(&router, get_key(key)).await.0, 500, "a few errors move no client");
        }
        skip(SPARED_AFTER).await;
        // The first ejection is over, and this request is the probe.
        assert_eq!(call(&router, put("v")).await.0, 500);
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert_eq!((owner.requests().len(), next.requests().len()), (7, 1));
        skip(Duration::from_secs(2)).await;
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert_eq!((owner.requests().len(), next.requests().len()), (8, 1), "it answers again");
    });
}

#[test]
fn server_with_only_truncated_responses_is_ejected() {
    run(async {
        let half = Act::ReplyAndClose("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf".to_owned());
        let (owner, next) = (FakeNode::start(vec![half; 99]).await, FakeNode::start([]).await);
        let mut options = options();
        options.headers.plain_backends = true;
        let router = Cluster::derived(&[(owner.addr, Alive), (next.addr, Alive)]).router(options);
        for key in 0..20 {
            let response = router.serve(get_key(key), info()).await;
            let _ = http_body_util::BodyExt::collect(response.into_body()).await;
            skip(SPARED_AFTER / 5).await;
        }
        assert!(next.requests().len() > 5, "{} of 20 requests", next.requests().len());
    });
}

#[test]
fn servers_are_not_ejected_if_all_of_them_fail() {
    run(async {
        let error = "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n";
        let [owner, next] =
            [FakeNode::start(vec![reply(error); 99]).await, FakeNode::start(vec![reply(error); 99]).await];
        let mut options = options();
        options.headers.plain_backends = true;
        let router = Cluster::derived(&[(owner.addr, Alive), (next.addr, Alive)]).router(options);
        for key in 0..40 {
            assert_eq!(call(&router, get_key(key)).await.0, 500);
            skip(Duration::from_millis(300)).await;
        }
        assert!(owner.requests().len() > 20, "{} of 40 requests", owner.requests().len());
    });
}

#[test]
fn error_responses_declared_as_expected_are_not_counted_as_failures() {
    run(async {
        let error = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";
        let (owner, next) = (FakeNode::start(vec![reply(error); 9]).await, FakeNode::start([]).await);
        let cluster = Cluster::derived(&[(owner.addr, Alive), (next.addr, Alive)]);
        let mut options = options();
        options.headers.plain_backends = true;
        let policy = RoutePolicy { errors_expected: true, ..RoutePolicy::default() };
        options.routes[0].policy = policy;
        let router = cluster.router(options);
        for key in 0..9 {
            assert_eq!(call(&router, get_key(key)).await.0, 503);
            skip(SPARED_AFTER).await;
        }
        assert_eq!((owner.requests().len(), next.requests().len()), (9, 0), "the server is not spared");
        let traffic = cluster.metrics.traffic()();
        assert_eq!((traffic.requests, traffic.failed), (9, 0));
        assert_eq!((traffic.nodes["n0"].answers, traffic.nodes["n0"].errors), (9, 0));
    });
}

#[test]
fn response_that_is_given_up_is_a_failure_only_if_its_server_has_stalled() {
    let (sized, chunked) =
        ("content-length: 9\r\n\r\nhalf", "transfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n");
    for (rest, is_waiting, failed) in [(sized, true, 1), (sized, false, 0), (chunked, true, 0)] {
        run(async {
            let server = FakeNode::start([reply(&format!("HTTP/1.1 200 OK\r\n{rest}"))]).await;
            let cluster = Cluster::derived(&[(server.addr, Alive)]);
            let router = cluster.router(options());
            let mut body = router.serve(get(), info()).await.into_body();
            http_body_util::BodyExt::frame(&mut body).await.expect("the first half").expect("no error");
            if is_waiting {
                let next = http_body_util::BodyExt::frame(&mut body);
                tokio::time::timeout(Duration::ZERO, next).await.expect_err("nothing more comes");
            }
            skip(Duration::from_secs(2)).await;
            drop(body);
            let traffic = cluster.metrics.traffic()();
            assert_eq!(
                (traffic.failed, traffic.nodes["n0"].incomplete),
                (failed, failed),
                "{rest}, {is_waiting}"
            );
        });
    }
}

#[test]
fn truncated_response_is_counted_as_a_failure() {
    run(async {
        let half = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf";
        let server = FakeNode::start([Act::ReplyAndClose(half.to_owned())]).await;
        let cluster = Cluster::derived(&[(server.addr, Alive)]);
        let response = cluster.router(options()).serve(get(), info()).await;
        assert_eq!(response.status(), 200);
        http_body_util::BodyExt::collect(response.into_body()).await.expect_err("the body is too short");
        let traffic = cluster.metrics.traffic()();
        assert_eq!((traffic.failed, traffic.nodes["n0"].errors), (1, 1));
        assert_eq!(traffic.routes.values().map(|route| route.failed).sum::<u64>(), 1);
        assert!(cluster.counted("ringway_upstream_broken_responses_total{node=\"n0\"} 1"));
    });
}

#[test]
fn write_gets_no_further_http2_stream_after_its_client_has_given_up() {
    run(async {
        for leaves_after in 1..4 {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let cluster = Cluster::derived(&[(listener.local_addr().unwrap(), Alive)]);
            let mut options = options();
            options.headers.plain_backends = true;
            options.upstream.protocol = crate::options::UpstreamProtocol::Http2;
            let (router, streams) = (cluster.router(options), Rc::new(Cell::new(0)));
            let seen = Rc::clone(&streams);
            let refuse = async {
                let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
                while let Some(Ok((_, mut respond))) = connection.accept().await {
                    streams.set(streams.get() + 1);
                    respond.send_reset(h2::Reason::REFUSED_STREAM);
                }
            };
            tokio::select! {
                () = refuse => panic!("the connection has ended"),
                error = put_and_leave(&router, move || seen.get() >= leaves_after) => {
                    assert_eq!(error, fails(503, Reason::ClientClosed));
                }
            }
            assert_eq!(streams.get(), leaves_after);
        }
    });
}
