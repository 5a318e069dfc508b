//! Sticky cookies: clients that stay at the server that answered their first request.

use super::keyless::owned_by;
use super::*;
use crate::routing::sticky::{SameSite, StickyCookie};

const COOKIE: &str = "visit";

fn sticky(cookie: StickyCookie) -> RoutingOptions {
    let mut options = options();
    options.headers.plain_backends = true;
    options.routes[0].key = KeySource::Sticky(cookie);
    options
}

fn with_cookies(mut request: Request<Body>, cookies: &str) -> Request<Body> {
    request.headers_mut().insert("cookie", cookies.parse().unwrap());
    request
}

/// The cookies that a response sets.
fn set_cookies(response: &Response<Body>) -> Vec<String> {
    let values = response.headers().get_all("set-cookie").iter();
    values.map(|value| value.to_str().unwrap().to_owned()).collect()
}

/// A client that sends back the sticky cookie.
#[derive(Default)]
struct Client {
    cookie: Option<String>,
    /// The position of the server that answered last.
    server: usize,
}

impl Client {
    /// Sends a request. Returns whether the response set the cookie.
    async fn visit(&mut self, router: &Router, servers: &[FakeNode]) -> bool {
        let request = self.cookie.iter().fold(get(), |request, cookie| with_cookies(request, cookie));
        let requests = || servers.iter().map(|server| server.requests().len()).collect::<Vec<_>>();
        let before = requests();
        let response = router.serve(request, info()).await;
        assert_eq!(response.status(), 200);
        self.server = requests().iter().zip(&before).position(|(after, before)| after > before).unwrap();
        let set_cookies = set_cookies(&response);
        if let Some(cookie) = set_cookies.first() {
            self.cookie = cookie.split(';').next().map(str::to_owned);
        }
        !set_cookies.is_empty()
    }
}

#[test]
fn sticky_client_changes_servers_only_if_its_server_is_dead_or_removed() {
    run(async {
        let servers = [FakeNode::start([]).await, FakeNode::start([]).await, FakeNode::start([]).await];
        let listed = |health: [Health; 3]| [0, 1, 2].map(|at| (servers[at].addr, health[at]));
        let cluster = Cluster::new(owned_by(&[1, 2], &listed([Alive; 3])));
        // Two proxies with the same settings agree.
        let routers = [COOKIE, COOKIE].map(|name| cluster.router(sticky(StickyCookie::new(name))));
        let mut clients: Vec<Client> = (0..40).map(|_| Client::default()).collect();
        for client in &mut clients {
            assert!(client.visit(&routers[0], &servers).await, "the first response sets the cookie");
        }
        let first_servers: Vec<_> = clients.iter().map(|client| client.server).collect();
        assert!(!first_servers.contains(&0), "server 0 owns no key");
        assert!(first_servers.contains(&1) && first_servers.contains(&2), "{first_servers:?}");

        // Server 0 has joined, and the others are drained: only new clients go to server 0.
        cluster.publish(owned_by(&[0], &listed([Alive; 3])));
        for (client, first) in clients.iter_mut().zip(&first_servers) {
            for router in &routers {
                assert!(!client.visit(router, &servers).await, "the cookie is still right");
                assert_eq!(client.server, *first);
            }
        }
        let mut new_client = Client::default();
        new_client.visit(&routers[0], &servers).await;
        assert_eq!(new_client.server, 0);

        // Server 1 fails its checks. Its clients go to their key's owner, and stay there when it is back.
        for health in [[Alive, Dead, Alive], [Alive; 3]] {
            cluster.publish(owned_by(&[0], &listed(health)));
            for (client, first) in clients.iter_mut().zip(&first_servers) {
                let key =
                    client.cookie.as_ref().and_then(|cookie| cookie.split('.').next()).unwrap().to_owned();
                let is_moved = client.visit(&routers[1], &servers).await;
                assert_eq!(is_moved, *first == 1 && health[1] == Dead);
                assert_eq!(client.server, if *first == 1 { 0 } else { 2 });
                assert!(client.cookie.as_ref().unwrap().starts_with(&key), "the key stays");
            }
        }

        // Server 2 is no longer listed.
        cluster.publish(owned_by(&[1], &listed([Alive; 3])[..2]));
        for (client, first) in clients.iter_mut().zip(&first_servers) {
            client.visit(&routers[0], &servers).await;
            assert_eq!(client.server, if *first == 1 { 0 } else { 1 });
        }
    });
}

#[test]
fn invalid_sticky_cookie_is_replaced_and_not_forwarded() {
    run(async {
        let server = FakeNode::start([]).await;
        let cluster = Cluster::derived(&[(server.addr, Alive)]);
        let router = cluster.router(sticky(StickyCookie::new(COOKIE)));
        let long = "x".repeat(4 << 10);
        for value in ["", "nonsense", "\"<script>\"", "00000000000000AB", "web-1.1", &long] {
            let request = with_cookies(get(), &format!("a=b; visit={value}"));
            let response = router.serve(request, info()).await;
            let cookies = set_cookies(&response);
            assert_eq!((response.status().as_u16(), cookies.len()), (200, 1), "{value}");
            assert!(value.is_empty() || !cookies[0].contains(value), "{cookies:?}");
        }
        // A server that another proxy knew and this one does not.
        let request = with_cookies(get(), "visit=00000000000000ab.00000000000000cd");
        let cookies = set_cookies(&router.serve(request, info()).await);
        assert!(
            cookies[0].starts_with("visit=00000000000000ab.") && !cookies[0].contains(".00000000000000cd")
        );
        for head in server.heads() {
            assert!(!head.contains("visit"), "servers do not get the cookie: {head}");
        }
        assert_eq!(sent_header(&server.heads()[0], "cookie").as_deref(), Some("a=b"));
    });
}

#[test]
fn sticky_cookie_has_the_attributes_configured_for_its_route() {
    run(async {
        let own_cookie = "HTTP/1.1 200 OK\r\nset-cookie: session=1\r\ncontent-length: 2\r\n\r\nok";
        let server = FakeNode::start([reply(own_cookie)]).await;
        let cluster = Cluster::derived(&[(server.addr, Alive)]);
        let attributes = async |cookie, tls| {
            let connection = ConnectionInfo { tls, ..info() };
            let response = cluster.router(sticky(cookie)).serve(get(), connection).await;
            let cookies = set_cookies(&response);
            let (_, attributes) = cookies.last().unwrap().split_once("; ").unwrap();
            (cookies.len(), attributes.to_owned())
        };
        let plain = || StickyCookie::new(COOKIE);
        let lax = "Path=/; HttpOnly; SameSite=Lax".to_owned();
        assert_eq!(attributes(plain(), false).await, (2, lax.clone()), "beside the server's own cookie");
        assert_eq!(attributes(plain(), true).await, (1, format!("{lax}; Secure")));
        assert_eq!(
            attributes(StickyCookie { secure: true, ..plain() }, false).await.1,
            format!("{lax}; Secure")
        );
        let all = StickyCookie {
            max_age: Some(Duration::from_secs(60)),
            same_site: SameSite::None,
            domain: Some("shop.example".to_owned()),
            ..plain()
        };
        let expected = "Path=/; HttpOnly; SameSite=None; Max-Age=60; Domain=shop.example; Secure";
        assert_eq!(attributes(all.clone(), false).await.1, expected);

        // Each response extends the life of a cookie that expires.
        let (router, mut client) = (cluster.router(sticky(all)), Client::default());
        for _ in 0..3 {
            assert!(client.visit(&router, std::slice::from_ref(&server)).await);
        }
    });
}

#[test]
fn request_with_a_routing_key_header_gets_no_sticky_cookie() {
    run(async {
        let server = FakeNode::start([]).await;
        let mut options = sticky(StickyCookie::new(COOKIE));
        let sources = vec![KeySource::Header("x-user".parse().unwrap()), options.routes[0].key.clone()];
        options.routes[0].key = KeySource::First(sources);
        let router = Cluster::derived(&[(server.addr, Alive)]).router(options);
        assert_eq!(set_cookies(&router.serve(get(), info()).await).len(), 1);
        let mut request = with_cookies(get(), "visit=1");
        request.headers_mut().insert("x-user", "anna".parse().unwrap());
        assert!(set_cookies(&router.serve(request, info()).await).is_empty());
        assert!(!server.heads()[1].contains("visit"));
    });
}

#[test]
fn sticky_client_stays_at_its_server_after_a_lost_response() {
    run(async {
        let servers = [FakeNode::start([]).await, FakeNode::start([]).await];
        let nodes = [(servers[0].addr, Alive), (servers[1].addr, Alive)];
        let cluster = Cluster::new(owned_by(&[1], &nodes));
        let mut options = sticky(StickyCookie::new(COOKIE));
        options.outlier.failures = 1;
        let router = cluster.router(options);
        let mut client = Client::default();
        let script = |acts: &[Act]| servers[1].seen.lock().unwrap().script.extend(acts.iter().cloned());
        script(&[Act::ReplyAndClose(OK.replace("content-length", "connection: close\r\ncontent-length"))]);
        client.visit(&router, &servers).await;
        cluster.publish(owned_by(&[0], &nodes));

        script(&[reset()]);
        assert!(!client.visit(&router, &servers).await, "the read is repeated at the same server");

        assert!(servers[0].requests().is_empty(), "server 0 does not know the client's session");
    });
}

#[test]
fn sticky_write_with_unknown_outcome_is_not_retried_at_another_server() {
    run(async {
        let servers = [FakeNode::start([]).await, FakeNode::start([]).await];
        let nodes = [(servers[0].addr, Alive), (servers[1].addr, Alive)];
        let cluster = Cluster::new(owned_by(&[1], &nodes));
        let router = cluster.router(sticky(StickyCookie::new(COOKIE)));
        let mut client = Client::default();
        client.visit(&router, &servers).await;
        cluster.publish(owned_by(&[0], &nodes));
        servers[1].seen.lock().unwrap().script.push_back(reset());
        let post = || {
            let mut request = with_cookies(put("v"), client.cookie.as_ref().unwrap());
            *request.method_mut() = Method::POST;
            request.headers_mut().insert("ringway-explain", "1".parse().unwrap());
            request
        };
        assert_eq!(router.serve(post(), info()).await.status(), 502);
        assert!(servers[0].requests().is_empty(), "the write may have taken effect at server 1");
        let response = router.serve(post(), info()).await;
        let explanation = response.headers()["ringway-explain"].to_str().unwrap();
        assert!(explanation.contains("sent to n1 ") && explanation.contains(": named by the sticky cookie"));

        // Nothing listens at the client's server, so no server has seen the write.
        cluster.publish(owned_by(&[0], &[nodes[0], (refused_addr().await, Alive)]));
        assert_eq!(router.serve(post(), info()).await.status(), 200);
        assert_eq!(servers[0].requests().len(), 1);
    });
}
