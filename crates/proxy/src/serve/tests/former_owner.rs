//! Servers that have joined and lack values of the former owner.

use std::sync::Arc;

use super::harness::*;
use super::*;
use crate::RoutePolicy;
use ringway_topology::Epoch;
use tokio::sync::Notify;

const ABSENT: &str = "HTTP/1.1 404 Not Found\r\ncontent-length: 4\r\n\r\nnone";

/// A router in front of an owner and a former owner, with the responses of each.
async fn pair(owner: &[&str], former: &[&str]) -> (FakeNode, FakeNode, Cluster, Router) {
    let owner = FakeNode::start(owner.iter().map(|text| reply(text))).await;
    let former = FakeNode::start(former.iter().map(|text| reply(text))).await;
    let cluster = Cluster::derived(&[(owner.addr, Alive), (former.addr, Alive)]);
    let mut options = options();
    (options.headers.plain_backends, options.ask_former_owner) = (true, Some(Duration::from_secs(3_600)));
    let router = cluster.router(options);
    (owner, former, cluster, router)
}

fn delete() -> Request<Body> {
    Request::delete("/kv/a").header("host", "h").body(Body::empty()).unwrap()
}

/// The methods of the requests that a node received.
fn methods(node: &FakeNode) -> Vec<String> {
    node.heads().iter().map(|head| head.split(' ').next().unwrap().to_owned()).collect()
}

#[test]
fn value_that_moves_to_its_owner_between_two_questions_is_found() {
    run(async {
        let (_owner, _former, _cluster, router) = pair(&[ABSENT, OK], &[ABSENT]).await;
        assert_eq!(call(&router, get()).await, (200, "ok".to_owned()));
    });
}

#[test]
fn value_missing_at_its_owner_is_read_from_the_earlier_owner() {
    run(async {
        let (owner, former, cluster, router) = pair(&[ABSENT, ABSENT, ABSENT, OK], &[OK, ABSENT]).await;
        assert_eq!(call(&router, get()).await, (200, "ok".to_owned()));
        assert_eq!(call(&router, get()).await, (404, "none".to_owned()));
        assert_eq!(call(&router, get()).await.0, 200);
        assert_eq!(
            (owner.requests().len(), former.requests().len()),
            (4, 2),
            "only a miss is asked for again"
        );
        assert!(cluster.counted("ringway_former_owner_requests_total{outcome=\"found\"} 1"));
    });
}

/// Makes the second node of a cluster the first owner.
fn swap_owners(cluster: &Cluster, nodes: [&FakeNode; 2]) {
    let nodes = nodes.map(|node| (node.addr, Alive));
    let swapped = [NodeIndex(1), NodeIndex(0)];
    cluster.publish(map(Ownership::Derived, 0, &nodes).with_claim(Partition(0), Epoch::DERIVED, &swapped));
}

#[test]
fn put_deletes_the_old_value_at_the_earlier_owner() {
    run(async {
        let (earlier, owner, cluster, router) = pair(&[OK, OK], &[OK]).await;
        assert_eq!(call(&router, get()).await.0, 200);
        swap_owners(&cluster, [&earlier, &owner]);
        let mut write = put("v");
        write.headers_mut().insert("if-match", "\"1\"".parse().unwrap());
        assert_eq!(call(&router, write).await.0, 200);
        assert_eq!(methods(&owner), ["put"]);
        let (head, body) = earlier.requests().remove(1);
        assert!(head.starts_with("delete /kv/a ") && head.contains("\r\nhost: h\r\n"), "{head}");
        assert!(!head.contains("if-match") && body.is_empty(), "{head}");
        assert!(cluster.counted("ringway_former_owner_requests_total{outcome=\"removed\"} 1"));
    });
}

#[test]
fn put_goes_only_to_the_owner_if_there_is_no_earlier_owner() {
    run(async {
        let (owner, next, _cluster, router) = pair(&[OK], &[]).await;
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert_eq!((methods(&owner), methods(&next)), (vec!["put".into()], vec![]));
    });
}

#[test]
fn put_sends_no_delete_to_the_server_that_stored_the_new_value() {
    run(async {
        let next = FakeNode::start([]).await;
        let cluster = Cluster::derived(&[(refused_addr().await, Alive), (next.addr, Alive)]);
        let mut options = options();
        (options.headers.plain_backends, options.ask_former_owner) = (true, Some(Duration::from_secs(3_600)));
        assert_eq!(call(&cluster.router(options), put("v")).await.0, 200);
        assert_eq!(methods(&next), ["put"]);
    });
}

#[test]
fn put_with_if_none_match_gets_412_if_the_earlier_owner_has_the_value() {
    run(async {
        let exists = "HTTP/1.1 412 Precondition Failed\r\ncontent-length: 0\r\n\r\n";
        let (owner, next, _cluster, router) = pair(&[], &[OK, OK, exists, ABSENT]).await;
        let create = |tag: &str| {
            let mut write = put("v");
            write.headers_mut().insert("if-none-match", tag.parse().unwrap());
            write
        };
        assert_eq!(call(&router, create("*")).await.0, 412);
        assert_eq!(call(&router, create("\"1\"")).await.0, 412);
        assert_eq!(methods(&next), ["get", "get", "put"]);
        assert!(!next.heads()[1].contains("if-none-match") && next.heads()[2].contains("if-none-match: \"1"));
        assert_eq!(call(&router, create("*")).await.0, 200);
        assert_eq!((methods(&owner), methods(&next).len()), (vec!["put".into()], 4));
    });
}

#[test]
fn only_404_and_410_of_an_earlier_owner_count_as_an_absent_value() {
    run(async {
        for (given, status, outcome) in
            [(410, 404, "absent"), (412, 412, "found"), (416, 416, "found"), (500, 404, "failed")]
        {
            let response = format!("HTTP/1.1 {given} X\r\ncontent-length: 0\r\n\r\n");
            let (_owner, _former, cluster, router) = pair(&[ABSENT, ABSENT], &[&response]).await;
            assert_eq!(call(&router, get()).await.0, status);
            assert!(
                cluster.counted(&format!("ringway_former_owner_requests_total{{outcome=\"{outcome}\"}} 1"))
            );
        }
    });
}

/// Sends a `PUT`, and swaps the owners while `late` works on its next request. Returns the status.
async fn put_across_swap(router: &Router, cluster: &Cluster, nodes: [&FakeNode; 2], late: &FakeNode) -> u16 {
    let (list_has_changed, before) = (Arc::new(Notify::new()), late.requests().len());
    let delayed = Act::Parts(String::new(), Arc::clone(&list_has_changed), OK.to_owned());
    late.seen.lock().unwrap().script.push_back(delayed);
    let change_list = async {
        eventually(|| late.requests().len() > before).await;
        swap_owners(cluster, nodes);
        list_has_changed.notify_one();
    };
    tokio::join!(call(router, put("v")), change_list).0.0
}

#[test]
fn put_follows_the_first_change_after_a_quiet_time() {
    run(async {
        let (former, next, cluster, router) = pair(&[], &[]).await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(7_200)).await;
        tokio::time::resume();
        assert_eq!(put_across_swap(&router, &cluster, [&former, &next], &former).await, 200);
        assert_eq!(methods(&next), ["put"]);
    });
}

#[test]
fn put_is_repeated_at_a_server_that_gets_the_key_while_it_deletes_the_replaced_value() {
    run(async {
        let (owner, next, cluster, router) = pair(&[], &[]).await;
        router.core().unnamed_pool().owner_history().record_failure();
        assert_eq!(put_across_swap(&router, &cluster, [&owner, &next], &next).await, 200);
        assert_eq!(methods(&next), ["delete", "put"]);
    });
}

#[test]
fn delete_succeeds_if_only_the_earlier_owner_has_the_value() {
    run(async {
        let (owner, next, _cluster, router) = pair(&[ABSENT], &[OK]).await;
        assert_eq!(call(&router, delete()).await.0, 200);
        assert_eq!((methods(&owner), methods(&next)), (vec!["delete".into()], vec!["delete".into()]));
    });
}

#[test]
fn delete_reaches_the_old_and_new_owner_if_ownership_changes_meanwhile() {
    run(async {
        let (owner, next, cluster, router) = pair(&[OK], &[]).await;
        let list_has_changed = Arc::new(Notify::new());
        let delayed = Act::Parts(String::new(), Arc::clone(&list_has_changed), ABSENT.to_owned());
        next.seen.lock().unwrap().script.push_back(delayed);
        let change_list = async {
            eventually(|| !next.requests().is_empty()).await;
            swap_owners(&cluster, [&owner, &next]);
            list_has_changed.notify_one();
        };
        let (response, ()) = tokio::join!(call(&router, delete()), change_list);
        assert_eq!(response.0, 200);
        assert_eq!((methods(&owner), methods(&next)), (vec!["delete".into()], vec!["delete".into(); 2]));
    });
}

#[test]
fn put_that_spans_a_change_of_its_owner_counts_only_once_the_new_owner_has_it() {
    run(async {
        for (of_next, status, at_former) in [(OK, 200, &["put", "delete"][..]), (ABSENT, 504, &["put"])] {
            let (former, next, cluster, router) = pair(&[], &[of_next]).await;
            assert_eq!(put_across_swap(&router, &cluster, [&former, &next], &former).await, status);
            assert_eq!(methods(&next), ["put"]);
            assert_eq!(next.requests()[0].1, former.requests()[0].1);
            assert_eq!(methods(&former), at_former);
        }
    });
}

#[test]
fn delete_does_not_skip_a_former_owner_that_keeps_failing() {
    run(async {
        let failure = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";
        let (owner, _former, _cluster, router) = pair(&[], &[failure; 30]).await;
        for _ in 0..30 {
            assert_eq!(call(&router, delete()).await.0, 503);
        }
        assert!(owner.requests().is_empty());
    });
}

#[test]
fn post_and_patch_are_not_sent_to_the_earlier_owner() {
    run(async {
        let (earlier, owner, cluster, router) = pair(&[OK], &[]).await;
        assert_eq!(call(&router, get()).await.0, 200);
        swap_owners(&cluster, [&earlier, &owner]);
        for method in [Method::POST, Method::PATCH] {
            let mut write = put("v");
            *write.method_mut() = method;
            assert_eq!(call(&router, write).await.0, 200);
        }
        assert_eq!((earlier.requests().len(), owner.requests().len()), (1, 2));
    });
}

#[test]
fn delete_refused_by_the_earlier_owner_is_not_sent_to_the_current_owner() {
    run(async {
        let refusal = "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n";
        let (owner, _former, _cluster, router) = pair(&[], &[refusal]).await;
        assert_eq!(call(&router, delete()).await.0, 403);
        assert!(owner.requests().is_empty());
    });
}

#[test]
fn request_with_a_body_too_large_to_buffer_is_not_repeated_at_another_owner() {
    run(async {
        let (owner, former, cluster, _) = pair(&[ABSENT], &[OK]).await;
        let mut options = options();
        (options.headers.plain_backends, options.ask_former_owner) = (true, Some(Duration::from_secs(3_600)));
        let policy = RoutePolicy { only_reads: true, ..RoutePolicy::default() };
        options.policies.insert(options.routes[0].name.clone(), policy);
        options.upstream.replay_bytes = 1;
        let router = cluster.router(options);
        let mut search = put("a long query");
        *search.method_mut() = Method::POST;
        assert_eq!(call(&router, search).await.0, 404);
        assert_eq!((owner.requests().len(), former.requests().len()), (1, 0));

        let mut options = self::options();
        (options.headers.plain_backends, options.ask_former_owner) = (true, Some(Duration::from_secs(3_600)));
        options.upstream.replay_bytes = 1;
        let router = cluster.router(options);
        let mut removal = put("a long reason");
        *removal.method_mut() = Method::DELETE;
        assert_eq!(call(&router, removal).await.0, 504);
        assert_eq!((owner.requests().len(), former.requests().len()), (1, 1));
    });
}

#[test]
fn earlier_owner_is_asked_only_for_a_configured_time_after_an_owner_change() {
    run(async {
        let (_owner, former, cluster, _) = pair(&[ABSENT], &[]).await;
        let mut options = options();
        options.ask_former_owner = Some(Duration::ZERO);
        assert_eq!(call(&cluster.router(options), get()).await.0, 404);
        assert!(former.requests().is_empty());
    });
}

#[test]
fn put_does_not_follow_its_key_after_its_client_has_given_up() {
    run(async {
        let (former, next, cluster, router) = pair(&[ABSENT], &[]).await;
        // Opens both connections.
        assert_eq!(call(&router, get()).await.0, 200);
        let has_swapped = Arc::new(Notify::new());
        let delayed = Act::Parts(String::new(), Arc::clone(&has_swapped), OK.to_owned());
        former.seen.lock().unwrap().script.push_back(delayed);
        let has_left = Rc::new(Cell::new(false));
        let client_has_left = Rc::clone(&has_left);
        let has_put = |node| methods(node).contains(&"put".to_owned());
        let swap = async {
            eventually(|| has_put(&former)).await;
            has_left.set(true);
            swap_owners(&cluster, [&former, &next]);
            has_swapped.notify_one();
        };
        let (error, ()) = tokio::join!(put_and_leave(&router, move || client_has_left.get()), swap);
        assert_eq!(error, fails(504, Reason::OutcomeUnknown));
        assert!(!has_put(&next));
    });
}
