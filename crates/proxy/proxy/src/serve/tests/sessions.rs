//! Clients with sessions.

use super::harness::*;
use super::*;
use crate::options::ReadConsistency;
use crate::policy::RoutePolicy;

fn at(position: &str) -> Act {
    reply(&format!("HTTP/1.1 200 OK\r\ncontent-length: 2\r\nringway-position: {position}\r\n\r\nok"))
}

fn with(mut request: Request<Body>, name: &'static str, value: &str) -> Request<Body> {
    request.headers_mut().insert(name, value.parse().unwrap());
    request
}

fn any_reads() -> RoutingOptions {
    let mut options = options();
    options.routes[0].reads = ReadConsistency::Any;
    options
}

fn sent_headers(node: &FakeNode, name: &str) -> Vec<Option<String>> {
    node.heads().iter().map(|head| sent_header(head, name)).collect()
}

#[test]
fn session_token_records_the_newest_log_position_seen_by_the_client() {
    run(async {
        let node = FakeNode::start([at("1.7"), at("1.5"), reply(OK), reply(OK)]).await;
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(any_reads());
        let mut token = "new".to_owned();
        let mut tokens = Vec::new();
        for request in [put("v"), get(), get(), get()] {
            let response = router.serve(with(request, "ringway-session", &token), info()).await;
            token = response.headers()["ringway-session"].to_str().unwrap().to_owned();
            assert!(!response.headers().contains_key("ringway-position"), "it is between router and node");
            tokens.push(token.clone());
        }
        // The owner names no position, so from then on only the primary may respond.
        assert_eq!(tokens, ["0-1-7", "0-1-7", "more", "more"]);
        let positions = ["0.0", "1.7", "1.7", "0.0"].map(|position| Some(position.to_owned()));
        assert_eq!(sent_headers(&node, "ringway-after"), positions);
        let any = Some("any".to_owned());
        assert_eq!(sent_headers(&node, "ringway-reads"), [None, any.clone(), any, None]);
        assert_eq!(sent_headers(&node, "ringway-session"), [None, None, None, None]);
    });
}

#[test]
fn read_is_retried_at_another_owner_if_the_first_is_behind_the_session() {
    run(async {
        let (behind, ahead) =
            (FakeNode::start([reply(MISDIRECTED)]).await, FakeNode::start([at("1.9")]).await);
        let nodes = [(behind.addr, Alive), (ahead.addr, Alive)];
        let router = Cluster::at_epoch_1(&nodes).router(any_reads());
        // A random choice decides which of the two gets the read first.
        for _ in 0..20 {
            let response = router.serve(with(get(), "ringway-session", "0-1-9"), info()).await;
            assert_eq!(response.status(), 200);
            if !behind.requests().is_empty() {
                break;
            }
        }
        assert_eq!(behind.requests().len(), 1);
        assert!(!ahead.requests().is_empty());
    });
}

#[test]
fn malformed_session_token_is_refused() {
    run(async {
        let node = FakeNode::start([]).await;
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(any_reads());
        let request = with(get(), "ringway-session", "yesterday");
        assert_eq!(error(&router, request).await, fails(400, Reason::MalformedRequest));
        assert!(node.requests().is_empty());
    });
}

#[test]
fn session_token_may_be_stored_in_a_cookie() {
    run(async {
        let node = FakeNode::start([at("1.7"), at("1.7")]).await;
        let mut options = any_reads();
        let policy = RoutePolicy { session_cookie: Some("seen".to_owned()), ..RoutePolicy::default() };
        options.routes[0].policy = policy;
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(options);
        let first = router.serve(put("v"), info()).await;
        assert_eq!(first.headers()["set-cookie"], "seen=0-1-7; Path=/; HttpOnly; SameSite=Lax");
        assert!(!first.headers().contains_key("ringway-session"), "it was not asked for");
        let second = router.serve(with(get(), "cookie", "a=b; seen=0-1-7"), info()).await;
        assert!(!second.headers().contains_key("set-cookie"), "nothing has changed");
        assert_eq!(sent_headers(&node, "ringway-after"), [Some("0.0".to_owned()), Some("1.7".to_owned())]);
    });
}

#[test]
fn session_headers_are_not_sent_to_ordinary_http_backends() {
    run(async {
        let node = FakeNode::start([reply(OK)]).await;
        let mut options = any_reads();
        options.headers.plain_backends = true;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options);
        let response = router.serve(with(get(), "ringway-session", "new"), info()).await;
        assert_eq!((response.status().as_u16(), response.headers().get("ringway-session")), (200, None));
        assert_eq!(sent_headers(&node, "ringway-after"), [None]);
    });
}
