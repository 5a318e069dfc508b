//! Tests against a mock of Consul's documented API, because Debian has no package of the real server.

use std::sync::{Arc, Mutex};

use ringway_backends::{ConsulOptions, Endpoint, Observation, Source};
use ringway_testkit::wait::until;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::support::{Reports, resolver};

/// The agent's current responses.
#[derive(Clone)]
struct Catalog {
    index: u64,
    instances: Vec<Value>,
    status: &'static str,
    header: &'static str,
}

/// A mock of a Consul agent with one service.
struct Agent {
    endpoint: Endpoint,
    catalog: watch::Sender<Catalog>,
    /// The heads of all requests.
    request_heads: Arc<Mutex<Vec<String>>>,
}

impl Agent {
    async fn start(index: u64, instances: Vec<Value>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let (catalog, catalogs) = watch::channel(Catalog { index, instances, status: "200 OK", header: "" });
        let request_heads = Arc::new(Mutex::new(Vec::new()));
        let heads = Arc::clone(&request_heads);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(respond(stream, catalogs.clone(), Arc::clone(&heads)));
            }
        });
        Self { endpoint, catalog, request_heads }
    }

    fn options(&self) -> ConsulOptions {
        // The instances' addresses are not host names, so the resolver is not used.
        ConsulOptions { resolver: resolver(9), ..ConsulOptions::new(self.endpoint.clone(), "web".to_owned()) }
    }

    fn set(&self, index: u64, instances: Vec<Value>) {
        self.catalog.send_modify(|catalog| (catalog.index, catalog.instances) = (index, instances));
    }

    async fn wait_for_question(&self, part: &str) {
        let is_asked = async || self.request_heads().iter().any(|head| head.contains(part));
        until(&format!("a request with {part}"), is_asked).await;
    }

    fn request_heads(&self) -> Vec<String> {
        self.request_heads.lock().unwrap().clone()
    }
}

/// Answers like Consul: a query with the current index blocks until the catalog changes, and any other query is
/// answered at once.
async fn respond(
    mut stream: TcpStream,
    mut catalogs: watch::Receiver<Catalog>,
    heads: Arc<Mutex<Vec<String>>>,
) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    let index =
        head.split("index=").nth(1).and_then(|rest| rest.split(['&', ' ']).next()?.parse::<u64>().ok());
    heads.lock().unwrap().push(head);
    // After a restore, the catalog's index may be lower than the index in the query.
    let has_news = |catalog: &Catalog| index.is_none_or(|index| catalog.index != index);
    let Ok(catalog) = catalogs.wait_for(has_news).await.map(|catalog| catalog.clone()) else { return };
    let body = Value::from(catalog.instances).to_string();
    let Catalog { index, status, header, .. } = catalog;
    let head = format!(
        "HTTP/1.1 {status}\r\nX-Consul-Index: {index}\r\n{header}Content-Length: {}\r\n\r\n",
        body.len()
    );
    let _ = stream.write_all((head + &body).as_bytes()).await;
}

/// An instance with all fields in Consul's documentation.
fn instance(node: &str, id: &str, address: &str) -> Value {
    json!({
        "Node": {
            "ID": "40e4a748-2192-161a-0510-9bf59fe950b5", "Node": node, "Address": "127.0.0.99", "Datacenter": "dc1",
            "TaggedAddresses": { "lan": "127.0.0.99", "wan": "127.0.0.99" }, "Meta": { "instance_type": "t2.medium" }
        },
        "Service": {
            "ID": id, "Service": "web", "Tags": ["primary"], "Address": address, "Port": 8000,
            "TaggedAddresses": { "lan": { "address": address, "port": 8000 } },
            "Meta": { "zone": "a" }, "Weights": { "Passing": 2, "Warning": 1 }, "Namespace": "default"
        },
        "Checks": [{ "Node": node, "CheckID": "service:web", "Name": "web", "Status": "critical", "ServiceID": id }]
    })
}

#[tokio::test]
async fn consul_instances_are_listed_regardless_of_their_checks() {
    let agent =
        Agent::start(7, vec![instance("node-a", "web", "127.0.0.1"), instance("node-b", "web-2", "")]).await;
    let mut reports = Reports::of({
        let options = agent.options();
        |to| Source::Consul(options).run(to)
    });
    let list = reports.list("node-a 127.0.0.1:8000, node-b.web-2 127.0.0.99:8000").await;
    assert_eq!(
        (list[0].weight.get(), list[0].zone.as_ref().unwrap().as_str(), list[0].drain),
        (2, "a", false)
    );
    let mut resting = instance("node-a", "web", "127.0.0.1");
    resting["Checks"][0]["CheckID"] = "_service_maintenance:web".into();
    agent.set(8, vec![resting]);
    assert!(reports.list("node-a 127.0.0.1:8000").await[0].drain, "maintenance is an order to drain");
    // The lower index simulates a catalog that was restored from a backup.
    agent.set(3, vec![instance("node-c", "web", "127.0.0.3")]);
    reports.list("node-c 127.0.0.3:8000").await;
    agent.wait_for_question("index=3&").await;
    agent.set(4, vec![instance("node-d", "web", "127.0.0.4")]);
    reports.list("node-d 127.0.0.4:8000").await;
    let request_heads = agent.request_heads();
    let questions: Vec<&str> = request_heads.iter().filter_map(|head| head.split(' ').nth(1)).collect();
    let start = "/v1/health/service/web";
    let held = |index: u64| format!("{start}?index={index}&wait=55s");
    assert_eq!(questions[..5], [start, &held(7), &held(8), start, &held(3)], "{questions:?}");
}

#[tokio::test]
async fn consul_request_has_the_options_in_its_query_and_the_token_in_a_header() {
    let agent = Agent::start(1, vec![instance("node-a", "web", "127.0.0.1")]).await;
    let options = ConsulOptions {
        service: "a web/1".to_owned(),
        tags: vec!["v1".to_owned(), "a&b".to_owned()],
        datacenter: Some("dc2".to_owned()),
        token: Some("secret".to_owned()),
        passing: true,
        ..agent.options()
    };
    assert!(!format!("{options:?}").contains("secret"));
    let mut reports = Reports::of(|to| Source::Consul(options).run(to));
    reports.until(|observation| matches!(observation, Observation::Backends(_))).await;
    let head = agent.request_heads().remove(0);
    assert!(
        head.starts_with("GET /v1/health/service/a%20web%2F1?passing=true&tag=v1&tag=a%26b&dc=dc2 HTTP/1.1"),
        "{head}"
    );
    assert!(head.to_lowercase().contains("\r\nx-consul-token: secret\r\n"), "{head}");
}

#[tokio::test]
async fn partial_empty_or_forbidden_consul_response_is_an_error() {
    let agent = Agent::start(1, vec![instance("node-a", "web", "127.0.0.1")]).await;
    let options = agent.options();
    let mut reports = Reports::of(|to| Source::Consul(options).run(to));
    reports.list("node-a 127.0.0.1:8000").await;
    agent.set(2, Vec::new());
    reports.failure("no instance of `web`").await;
    agent.catalog.send_modify(|catalog| {
        (catalog.index, catalog.header) = (3, "X-Consul-Results-Filtered-By-ACLs: true\r\n")
    });
    reports.failure("may not read").await;
    agent.catalog.send_modify(|catalog| (catalog.index, catalog.status) = (4, "403 Forbidden"));
    reports.failure("403").await;
    agent.catalog.send_modify(|catalog| (catalog.header, catalog.status) = ("", "200 OK"));
    agent.set(5, vec![instance("node-a", "web", "127.0.0.1")]);
    reports.list("node-a 127.0.0.1:8000").await;
}

#[tokio::test]
async fn empty_consul_list_without_a_token_hints_at_acls() {
    let agent = Agent::start(1, Vec::new()).await;
    let with_policy = |header| {
        agent.catalog.send_modify(|catalog| (catalog.index, catalog.header) = (catalog.index + 1, header))
    };
    let follow = |options| Reports::of(|to| Source::Consul(options).run(to));
    with_policy("X-Consul-Default-ACL-Policy: deny\r\n");
    follow(agent.options()).failure("set `token` if Consul has ACLs").await;
    with_policy("X-Consul-Default-ACL-Policy: allow\r\n");
    follow(agent.options()).failure("Consul knows no instance of `web`").await;
    let with_token = ConsulOptions { token: Some("secret".to_owned()), ..agent.options() };
    agent.catalog.send_modify(|catalog| catalog.status = "403 Forbidden");
    follow(with_token).failure("does not accept `token`").await;
}

#[tokio::test]
async fn redirect_or_html_page_from_the_consul_address_is_an_error() {
    let agent = Agent::start(1, vec![instance("node-a", "web", "127.0.0.1")]).await;
    agent.catalog.send_modify(|catalog| {
        (catalog.status, catalog.header) = ("302 Found", "Location: https://consul.test/ui/\r\n")
    });
    let options = agent.options();
    let mut reports = Reports::of(|to| Source::Consul(options).run(to));
    reports.failure("points to `https://consul.test/ui/`").await;
    agent.catalog.send_modify(|catalog| {
        (catalog.status, catalog.header, catalog.instances) = ("200 OK", "", vec!["<html>".into()])
    });
    reports.failure("which Consul would not").await;
}
