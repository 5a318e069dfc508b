//! `claimed` ownership: requests whose owner dies, stops responding or does not know an outcome.

use bytes::Bytes;

use super::harness::*;
use super::*;

const BEHIND: &str = "HTTP/1.1 425 Too Early\r\ncontent-length: 0\r\n\r\n";
const UNKNOWN: &str =
    "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nringway-outcome: unknown\r\n\r\n";
const FORGOTTEN: &str = "HTTP/1.1 409 Conflict\r\ncontent-length: 3\r\nringway-outcome: forgotten\r\n\r\nold";

fn ids(node: &FakeNode) -> Vec<String> {
    node.heads().iter().filter_map(|head| sent_header(head, "ringway-request-id")).collect()
}

/// Number of bytes of a body that are buffered under [`options`].
const REPLAY_BYTES: usize = 64 << 10;

/// Options whose retry budget allows no retry.
fn without_budget() -> RoutingOptions {
    let budget = BudgetOptions { percent: 0, per_second: 0, ..BudgetOptions::default() };
    RoutingOptions { budget, ..options() }
}

#[test]
fn write_to_a_silent_primary_is_retried_at_the_new_primary_with_the_same_id() {
    run(async {
        let (silent, heir) = (FakeNode::start([Act::Hang]).await, FakeNode::start([]).await);
        let nodes = [(silent.addr, Alive), (heir.addr, Alive)];
        let cluster = Cluster::at_epoch_1(&nodes);
        let router = cluster.router(without_budget());
        let (response, ()) = tokio::join!(call(&router, put("value")), async {
            eventually(|| !silent.requests().is_empty()).await;
            cluster.publish(claim(2, &[1, 0], &nodes));
        });
        assert_eq!(response, (200, "ok".to_owned()));
        let [(head, body)] = heir.requests().try_into().unwrap();
        assert_eq!(
            (body.as_slice(), sent_header(&head, "ringway-epoch").unwrap().as_str()),
            (&b"value"[..], "2")
        );
        assert_eq!(ids(&heir), ids(&silent));
        eventually(|| silent.seen.lock().unwrap().closed == 1).await;
        assert!(cluster.counted("ringway_retries_total{reason=\"superseded\"} 1"));
        assert!(cluster.counted("ringway_unknown_outcomes_total{ended=\"resolved\"} 1"));
        assert!(cluster.counted("ringway_hold_duration_seconds_count 0"), "followed at once");
    });
}

#[test]
fn upload_too_large_to_buffer_stays_at_its_node_after_the_partition_moved() {
    run(async {
        let go_on = std::sync::Arc::new(tokio::sync::Notify::new());
        let late = Act::Parts(String::new(), go_on.clone(), OK.replace("ok", "LA"));
        let (silent, heir) = (FakeNode::start([late, Act::Hang]).await, FakeNode::start([]).await);
        let nodes = [(silent.addr, Alive), (heir.addr, Alive)];
        let cluster = Cluster::at_epoch_1(&nodes);
        let mut options = options();
        options.upstream.replay_bytes = 100;
        options.upstream.body_memory_max = 100;
        let router = cluster.router(options);
        let big = call(&router, put(vec![7; 101]));
        let small = async {
            eventually(|| silent.requests().len() == 1).await;
            let (response, ()) = tokio::join!(call(&router, put("small")), async {
                eventually(|| silent.requests().len() == 2).await;
                cluster.publish(claim(2, &[1, 0], &nodes));
            });
            // The small request was sent again, so the large one's attempt has seen the newer claim, too.
            go_on.notify_one();
            response
        };
        let (big, small) = tokio::join!(big, small);
        assert_eq!((big, small), ((200, "LA".to_owned()), (200, "ok".to_owned())));
        assert_eq!(heir.requests().len(), 1);
    });
}

#[test]
fn response_in_progress_is_completed_after_its_partition_moved() {
    run(async {
        let go_on = std::sync::Arc::new(tokio::sync::Notify::new());
        let head = "HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nold".to_owned();
        let former = FakeNode::start([Act::Parts(head, go_on.clone(), "new".to_owned())]).await;
        let heir = FakeNode::start([]).await;
        let nodes = [(former.addr, Alive), (heir.addr, Alive)];
        let cluster = Cluster::at_epoch_1(&nodes);
        let router = cluster.router(options());
        let mut body = router.serve(get(), info()).await.into_body();
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), Bytes::from_static(b"old"));
        cluster.publish(claim(2, &[1], &nodes));
        assert_eq!(call(&router, get()).await.0, 200);
        assert_eq!(heir.requests().len(), 1, "others go to the new owner");
        go_on.notify_one();
        assert_eq!(body.collect().await.unwrap().to_bytes(), "new");
        assert!(
            cluster.counted("ringway_upstream_connections{node=\"n0\"} 1"),
            "and the connection stays usable"
        );
    });
}

#[test]
fn write_to_a_crashed_node_is_held_and_retried_with_the_same_request_id() {
    run(async {
        let (dying, heir) = (FakeNode::start(vec![reset(); 10_000]).await, FakeNode::start([]).await);
        let nodes = [(dying.addr, Alive), (heir.addr, Alive)];
        let cluster = Cluster::at_epoch_1(&nodes);
        let router = cluster.router(without_budget());
        let (response, ()) = tokio::join!(call(&router, put("value")), async {
            eventually(|| dying.requests().len() >= 4).await;
            assert!(cluster.counted("ringway_held_requests 1"));
            cluster.publish(claim(2, &[1, 0], &nodes));
        });
        assert_eq!(response.0, 200);
        let sent = [ids(&dying), ids(&heir)].concat();
        assert!(sent.len() >= 5 && sent.iter().all(|id| *id == sent[0]), "{sent:?}");
        assert_eq!(heir.requests().len(), 1);
        assert!(cluster.counted("ringway_retry_budget_denied_total 0"));
        assert!(cluster.counted("ringway_unknown_outcomes_total{ended=\"resolved\"} 1"));
    });
}

#[test]
fn write_to_an_unreachable_primary_is_held_until_another_node_takes_over() {
    run(async {
        let heir = FakeNode::start([]).await;
        for health in [Alive, Suspect, Dead] {
            let nodes =
                [(refused_addr().await, health), (heir.addr, Alive), (heir.addr, Alive), (heir.addr, Alive)];
            let cluster = Cluster::at_epoch_1(&nodes);
            let router = cluster.router(without_budget());
            let (response, ()) = tokio::join!(call(&router, put("value")), async {
                eventually(|| cluster.counted("ringway_held_requests 1")).await;
                cluster.publish(claim(2, &[1, 2], &nodes));
            });
            assert_eq!(response.0, 200, "{health:?}");
        }
        assert_eq!(heir.requests().len(), 3);
    });
}

#[test]
fn write_of_unknown_outcome_is_retried_with_the_same_request_id() {
    run(async {
        let node = FakeNode::start([reply(UNKNOWN), reply(UNKNOWN), reply(OK)]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(without_budget());
        let mut request = put("value");
        request.headers_mut().insert("ringway-explain", "1".parse().unwrap());
        let response = router.serve(request, info()).await;
        assert_eq!(response.status(), 200);
        let words = response.headers()["ringway-explain"].to_str().unwrap().to_owned();
        assert!(words.contains("attempts 3, the last because of outcome_unknown"), "{words}");
        let sent = ids(&node);
        assert!(sent.len() == 3 && sent.iter().all(|id| *id == sent[0]), "{sent:?}");
        assert!(cluster.counted("ringway_retries_total{reason=\"outcome_unknown\"} 2"));
        assert_eq!(node.seen.lock().unwrap().connections, 1, "such an answer costs no connection");
        let next = call(&router, put("value")).await;
        assert_eq!(next.0, 200);
        assert!(ids(&node)[3].ends_with(";n=2;open=2"), "the first id is closed");
    });
}

#[test]
fn write_without_a_response_gives_504_outcome_unknown_if_it_cannot_be_retried() {
    run(async {
        let outcome_unknown = fails(504, Reason::OutcomeUnknown);
        for act in [reply(UNKNOWN), reset(), Act::Hang] {
            let node = FakeNode::start([act]).await;
            let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
            let mut options = options();
            options.upstream.replay_bytes = 100;
            options.upstream.body_memory_max = 100;
            options.upstream.head_timeout = Duration::from_millis(80);
            let router = cluster.router(options);
            let (status, body) = call(&router, put(vec![7; 101])).await;
            assert_eq!(status, 504, "{body}");
            assert!(body.contains("\"reason\":\"outcome_unknown\""), "{body}");
            assert!(body.contains("its body was not fully buffered"), "{body}");
            assert_eq!(node.requests().len(), 1);
            assert!(cluster.counted("ringway_unknown_outcomes_total{ended=\"told\"} 1"));
            assert!(cluster.counted("ringway_errors_total{reason=\"outcome_unknown\"} 1"));
        }
        let node = FakeNode::start([reply(FORGOTTEN)]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        assert_eq!(error(&cluster.router(options()), put("v")).await, outcome_unknown, "nobody remembers it");
        assert_eq!(node.requests().len(), 1);

        let node = FakeNode::start([Act::Hang, Act::Hang]).await;
        let mut brief = options();
        brief.upstream.total_timeout = Duration::from_millis(60);
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(brief);
        assert_eq!(error(&router, put("v")).await, outcome_unknown, "its time is over");
        node.seen.lock().unwrap().script.push_front(Act::Hang);
        let (_, body) = call(&router, put(vec![7; REPLAY_BYTES + 1])).await;
        assert!(body.contains("the write's outcome is unknown") && !body.contains("buffered"), "{body}");
        assert_eq!(error(&router, get()).await, fails(504, Reason::Deadline), "a read is only late");
    });
}

#[test]
fn held_write_that_times_out_gives_504_only_if_it_may_have_taken_effect() {
    run(async {
        let node = FakeNode::start(vec![reply(BEHIND); 99]).await;
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(brief_hold());
        assert_eq!(error(&router, put("v")).await, fails(503, Reason::Behind));

        let cluster = Cluster::at_epoch_1(&[(refused_addr().await, Alive)]);
        let response = cluster.router(brief_hold()).serve(put("v"), info()).await;
        assert_eq!(
            (response.status().as_u16(), &response.headers()["retry-after"]),
            (503, &"1".parse().unwrap())
        );
        assert!(response.headers()["proxy-status"].to_str().unwrap().contains("hold_expired"));
        assert!(cluster.counted("ringway_unknown_outcomes_total{ended=\"told\"} 0"), "it was never sent");

        for act in [reset(), reply(UNKNOWN)] {
            let node = FakeNode::start(vec![act; 999]).await;
            let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(brief_hold());
            assert_eq!(error(&router, put("v")).await, fails(504, Reason::OutcomeUnknown));
            assert_eq!(
                error(&router, get()).await,
                fails(503, Reason::HoldExpired),
                "a read can just come back"
            );
        }
    });
}

#[test]
fn write_without_a_response_gives_504_if_its_retries_get_only_503() {
    run(async {
        let busy =
            || reply("HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\ncontent-length: 0\r\n\r\n");
        let full = reply("HTTP/1.1 507 Insufficient Storage\r\ncontent-length: 0\r\n\r\n");
        let unmet = reply("HTTP/1.1 412 Precondition Failed\r\ncontent-length: 0\r\n\r\n");
        let large = reply("HTTP/1.1 413 Content Too Large\r\ncontent-length: 0\r\n\r\n");
        let node = FakeNode::start([reset(), busy(), full, large, unmet]).await;
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(options());
        assert_eq!(call(&router, put("v")).await.0, 412, "that is what became of it");
        let sent = ids(&node);
        assert!(sent.len() == 5 && sent.iter().all(|id| *id == sent[0]), "{sent:?}");

        let node = FakeNode::start([vec![reset()], vec![busy(); 99]].concat()).await;
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(brief_hold());
        assert_eq!(error(&router, put("v")).await, fails(504, Reason::OutcomeUnknown));
    });
}

#[test]
fn write_of_unknown_outcome_gives_504_if_too_many_requests_are_held() {
    run(async {
        let node = FakeNode::start([reset()]).await;
        let mut options = options();
        options.hold.limits.requests = 0;
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(options);
        assert_eq!(error(&router, put("v")).await, fails(504, Reason::OutcomeUnknown));
    });
}

#[test]
fn write_answered_with_425_is_held_and_retried_until_it_succeeds() {
    run(async {
        let node = FakeNode::start(vec![reply(BEHIND); 5]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(without_budget());
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert_eq!(node.requests().len(), 6);
        assert_eq!(node.seen.lock().unwrap().connections, 1);
        assert!(cluster.counted("ringway_retries_total{reason=\"behind\"} 5"));
        assert!(cluster.counted("ringway_hold_duration_seconds_count 1"), "one hold, five looks");
    });
}

#[test]
fn write_to_a_dead_primary_without_successor_gives_503() {
    run(async {
        let addr = refused_addr().await;
        let cluster = Cluster::at_epoch_1(&[(addr, Dead), (addr, Alive), (addr, Alive), (addr, Alive)]);
        assert_eq!(error(&cluster.router(brief_hold()), put("v")).await, fails(503, Reason::NoLiveOwner));
    });
}

/// A node that cannot forward responds with 421, as it does to every request for another owner.
#[test]
fn write_is_relayed_by_another_node_if_an_unreachable_primary_is_not_replaced() {
    run(async {
        let misdirected = "HTTP/1.1 421 Misdirected Request\r\ncontent-length: 0\r\n\r\n";
        let other = FakeNode::start([reply(misdirected)]).await;
        let cluster = Cluster::at_epoch_1(&[(refused_addr().await, Alive), (other.addr, Alive)]);
        let router = cluster.router(options());
        let (response, ()) = tokio::join!(call(&router, put("value")), async {
            eventually(|| cluster.counted("ringway_held_requests 1")).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
            assert!(other.requests().is_empty(), "another owner may be taking over");
            skip(Duration::from_secs(4)).await;
        });
        assert_eq!(response, (200, "ok".to_owned()));
        let heads = other.heads();
        assert_eq!((heads.len(), ids(&other).len()), (2, 2));
        assert_eq!(ids(&other)[0], ids(&other)[1]);
        assert!(heads.iter().all(|head| sent_header(head, "ringway-forward").as_deref() == Some("1")));
        assert_eq!(call(&router, get()).await.0, 200, "later requests take this way at once");
    });
}

/// The primary takes connections, so no other rule causes a detour.
#[test]
fn held_write_reaches_a_replica_under_the_same_id() {
    run(async {
        let misdirected = "HTTP/1.1 421 Misdirected Request\r\ncontent-length: 0\r\n\r\n";
        let primary = FakeNode::start(vec![reply(misdirected); 100]).await;
        let replica = FakeNode::start([]).await;
        let router = Cluster::at_epoch_1(&[(primary.addr, Alive), (replica.addr, Alive)]).router(options());
        assert_eq!(call(&router, put("value")).await.0, 200);
        assert_eq!(ids(&replica), ids(&primary)[..1]);
        assert_eq!(sent_header(&replica.heads()[0], "ringway-forward").as_deref(), Some("1"));
    });
}

#[test]
fn held_request_stays_held_if_the_replica_that_should_forward_it_is_busy() {
    run(async {
        let busy = "HTTP/1.1 503 Service Unavailable\r\nringway-outcome: busy\r\ncontent-length: 0\r\n\r\n";
        let replica = FakeNode::start([reply(busy)]).await;
        let nodes = [(refused_addr().await, ringway_topology::Health::Left), (replica.addr, Alive)];
        let router = Cluster::at_epoch_1(&nodes).router(options());
        assert_eq!(call(&router, get()).await.0, 200);
        assert_eq!(replica.heads().len(), 2);
    });
}

#[test]
fn held_request_reaches_a_replica_if_its_primary_gets_no_attempts() {
    run(async {
        let replica = FakeNode::start([]).await;
        let nodes = [(refused_addr().await, ringway_topology::Health::Left), (replica.addr, Alive)];
        let router = Cluster::at_epoch_1(&nodes).router(options());
        assert_eq!(call(&router, get()).await.0, 200);
        assert_eq!(sent_header(&replica.heads()[0], "ringway-forward").as_deref(), Some("1"));
    });
}

#[test]
fn write_forwarded_by_another_router_keeps_its_request_id() {
    run(async {
        let request = |value: &str| {
            let mut request = put(value.to_owned());
            let id = "000000000000000000000000000000ab;n=17;open=15".parse().unwrap();
            request.headers_mut().insert("ringway-request-id", id);
            request.headers_mut().insert("ringway-forward", "1".parse().unwrap());
            request
        };
        let node = FakeNode::start([reply(OK), reset(), reply(BEHIND)]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(options());
        let response = router.forward(request("a"), info()).await;
        assert_eq!(response.status(), 200);
        assert_eq!(ids(&node), ["000000000000000000000000000000ab;n=17;open=15"]);
        assert!(!node.heads()[0].contains("ringway-forward"), "it is forwarded once");
        drop(response);

        let unknown = router.forward(request("b"), info()).await;
        assert_eq!(
            (unknown.status().as_u16(), &unknown.headers()["ringway-outcome"]),
            (503, &"unknown".parse().unwrap())
        );
        let not_processed = router.forward(request("c"), info()).await;
        assert_eq!(not_processed.status(), 421, "the other router holds it");
        let mut own = request("d");
        own.headers_mut().insert("via", "1.1 me".parse().unwrap());
        assert_eq!(router.forward(own, info()).await.status(), 421, "the router of this node has sent it");
        assert!(!cluster.counted("ringway_errors_total{reason=\"loop\"} 1"), "a 421 is no failed request");
        assert_eq!(node.requests().len(), 3);
    });
}

#[test]
fn responses_409_425_and_503_are_forwarded_if_partitions_are_not_replicated() {
    run(async {
        let node = FakeNode::start([reply(BEHIND), reply(UNKNOWN), reply(FORGOTTEN)]).await;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options());
        for status in [425, 503, 409] {
            let response = router.serve(put("v"), info()).await;
            assert_eq!(response.status().as_u16(), status);
            assert!(!response.headers().contains_key("ringway-outcome"));
            drop(response.into_body().collect().await);
        }
        assert_eq!(node.requests().len(), 3);
    });
}

#[test]
fn responses_409_503_and_507_without_an_outcome_header_are_forwarded() {
    run(async {
        let busy = "HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\ncontent-length: 0\r\n\r\n";
        let full = "HTTP/1.1 507 Insufficient Storage\r\ncontent-length: 0\r\n\r\n";
        let conflict = "HTTP/1.1 409 Conflict\r\ncontent-length: 0\r\n\r\n";
        let node = FakeNode::start([reply(busy), reply(full), reply(conflict)]).await;
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(options());
        for status in [503, 507, 409] {
            assert_eq!(call(&router, put("v")).await.0, status);
        }
        assert_eq!(node.requests().len(), 3);
    });
}

#[test]
fn route_of_one_segment_names_the_remedy_for_a_key_with_a_slash() {
    run(async {
        let router = Cluster::claimed(&[]).router(options());
        for (path, has_advice) in [("/kv/a/b", true), ("/other/a/b", false)] {
            let request = Request::get(path).header("host", "h").body(Body::empty()).unwrap();
            let (status, body) = call(&router, request).await;
            assert_eq!((status, body.contains("/kv/{key...}")), (404, has_advice), "{body}");
        }
    });
}
