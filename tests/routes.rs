//! A route decides the key of a request, and so its owner. Served requests and `ringway explain` must agree on the key
//! and the owner.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::support::{Client, Cluster, run, run_json};

/// `get` is in lower case on purpose: people write it so.
const ROUTES: &str =
    "  - { name: sessions, match: { path: '/session/**' }, key: [ { cookie: session }, { header: X-User } ] }
  - { name: search, match: { path: /search }, key: { query: user } }
  - { name: blobs, match: { path: '/Körbe/{object...}', method: get }, key: { path: object } }
  - { name: pages, match: { host: www.example }, key: { target: true } }
  - { name: others, key: { client: true } }
trusted: [127.0.0.0/8]
";

#[test]
fn explain_command_names_the_route_and_key_that_the_proxy_uses() {
    let cluster = Cluster::start(3);
    let proxy = cluster.proxy_with("routes", ROUTES);
    let client = Client::new();
    // The proxy's own explanation of a request that it has served.
    let served = |target: &str, headers: &[(&str, &str)]| {
        let headers = [&[("ringway-explain", "1")], headers].concat();
        let answer = client.send("GET", &format!("{}{target}", proxy.url), &headers, b"");
        answer.header("ringway-explain").to_owned()
    };
    let explained = |request: &str| -> Value {
        run_json(&["explain", "--request", request, "--from", "127.0.0.1", "--json", "--admin", &proxy.admin])
    };
    for (target, headers, pasted, route, key) in [
        ("/search?user=Ann+Lee", &[][..], "http://shop/search?user=Ann%20Lee", "search", "Ann%20Lee"),
        ("/K%c3%b6rbe/a/b", &[], "curl 'http://shop/Körbe/a/b'", "blobs", "a%2Fb"),
        (
            "/session/x",
            &[("cookie", "session=\"42\"")],
            "GET /session/x HTTP/1.1\r\nHost: shop\r\nX-User: 7\r\nCookie: session=42",
            "sessions",
            "42",
        ),
        ("/a?b=+", &[("host", "WWW.example.")], "http://www.example/a?b=+", "pages", "%2Fa%3Fb%3D%2B"),
        (
            "/other",
            &[("x-forwarded-for", "192.0.2.7")],
            "GET /\nHost: a\nX-Forwarded-For: 192.0.2.7",
            "others",
            "192.0.2.7",
        ),
    ] {
        let found = explained(pasted);
        let why = format!("{pasted}: {found}");
        assert_eq!((&found["route"], &found["explanation"]["key"]), (&route.into(), &key.into()), "{why}");
        let hash = found["explanation"]["hash"].as_str().unwrap();
        let answer = served(target, headers);
        assert!(answer.starts_with(&format!("route {route}; hash {hash};")), "{answer}; {why}");
    }

    // A request with neither cookie nor user has no key, so any node may serve it.
    let nodes: BTreeSet<String> = (0..60)
        .map(|_| {
            let answer = served("/session/x", &[]);
            assert!(answer.starts_with("route sessions; no key, so any backend; "), "{answer}");
            answer.split("sent to ").nth(1).unwrap().split(' ').next().unwrap().to_owned()
        })
        .collect();
    assert_eq!(nodes.len(), 3, "{nodes:?}");
    let found = explained("/session/x");
    assert_eq!((&found["key_from"], &found["explanation"]), (&Value::Null, &Value::Null));

    let refused = run(&["explain", "--request", "/search", "--admin", &proxy.admin]);
    let printed = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success(), "{printed}");
    assert!(printed.contains("the query parameter `user`: it is missing"), "{printed}");

    // A storage node serves only `/kv/{key}`, and its refusal says so.
    let answer = client.get(&format!("{}/search?user=7", proxy.url));
    assert_eq!((answer.status, answer.reason().as_str()), (404, "no_route"));
    assert!(answer.text().contains("/kv/{key} only"), "{}", answer.text());
}
