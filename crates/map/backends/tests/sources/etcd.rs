//! Tests against a real etcd.

use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use ringway_backends::etcd::{Gateway, WatchMessage};
use ringway_backends::{ClientTls, Endpoint, EtcdOptions, Observation, Source};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use crate::support::{PATIENCE, Reports, Server, free_port, resolver};

/// A member of an etcd cluster. Most tests need only one member.
struct Etcd {
    dir: TempDir,
    port: u16,
    peer_port: u16,
    /// The port with TLS, which requires a client certificate.
    tls_port: u16,
    /// Further arguments, which replace earlier ones.
    more: Vec<String>,
    server: Option<Server>,
}

impl Etcd {
    /// A member that does not run yet.
    fn new(more: &[&str]) -> Self {
        let dir = TempDir::new().unwrap();
        make_certificates(dir.path());
        let (port, peer_port, tls_port) = (free_port(), free_port(), free_port());
        let more = more.iter().map(|argument| (*argument).to_owned()).collect();
        Self { dir, port, peer_port, tls_port, more, server: None }
    }

    async fn start() -> Self {
        Self::start_with(&[]).await
    }

    async fn start_with(more: &[&str]) -> Self {
        let mut etcd = Self::new(more);
        etcd.start_again().await;
        etcd
    }

    async fn start_again(&mut self) {
        let clients = format!("http://127.0.0.1:{},https://127.0.0.1:{}", self.port, self.tls_port);
        let peers = format!("http://127.0.0.1:{}", self.peer_port);
        let file = |name: &str| self.dir.path().join(name).display().to_string();
        let arguments = [
            format!("--data-dir={}", file("data")),
            format!("--listen-client-urls={clients}"),
            format!("--advertise-client-urls={clients}"),
            format!("--listen-peer-urls={peers}"),
            format!("--initial-advertise-peer-urls={peers}"),
            format!("--initial-cluster=default={peers}"),
            format!("--cert-file={}", file("own.pem")),
            format!("--key-file={}", file("own.key")),
            format!("--trusted-ca-file={}", file("ca.pem")),
            "--client-cert-auth".to_owned(),
        ];
        let arguments = [&arguments[..], &self.more].concat();
        self.server = Some(Server::start("etcd", self.port, &arguments).await);
    }

    fn endpoint(&self) -> Endpoint {
        endpoint(self.port)
    }

    /// The options for a client with a certificate.
    fn tls_options(&self) -> EtcdOptions {
        let file = |name: &str| self.dir.path().join(name);
        let endpoint = format!("https://127.0.0.1:{}", self.tls_port).parse().unwrap();
        let identity = Some((file("own.pem"), file("own.key")));
        let tls = ClientTls { ca: Some(file("ca.pem")), identity, name: None };
        EtcdOptions { tls, ..options(vec![endpoint]) }
    }

    /// Sends a request to the API, and returns the response.
    async fn call(&self, path: &str, message: Value) -> Value {
        let url = format!("http://127.0.0.1:{}{path}", self.port);
        let post = move || {
            let response = ureq::post(&url).send(message.to_string()).expect("an answer");
            let text = response.into_body().read_to_string().expect("a text");
            serde_json::from_str(&text).expect("JSON")
        };
        tokio::task::spawn_blocking(post).await.unwrap()
    }

    async fn put(&self, key: &str, value: &str) {
        self.call("/v3/kv/put", json!({ "key": base64(key), "value": base64(value) })).await;
    }

    async fn delete(&self, key: &str) {
        self.call("/v3/kv/deleterange", json!({ "key": base64(key) })).await;
    }
}

/// The names in the server's certificate.
const NAMES: [&str; 2] = ["127.0.0.1", "etcd.test"];

/// Writes an authority to `ca.pem`, and a certificate from it for the server and its clients to `own.pem` and
/// `own.key`. The certificate in `server.pem`, for the same key, cannot identify clients.
pub(crate) fn make_certificates(dir: &Path) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    std::fs::write(dir.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    let authority = Issuer::new(params, key);
    let key = KeyPair::generate().unwrap();
    let own = CertificateParams::new(NAMES.map(str::to_owned)).unwrap().signed_by(&key, &authority).unwrap();
    std::fs::write(dir.join("own.pem"), own.pem()).unwrap();
    let mut params = CertificateParams::new(NAMES.map(str::to_owned)).unwrap();
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    std::fs::write(dir.join("server.pem"), params.signed_by(&key, &authority).unwrap().pem()).unwrap();
    std::fs::write(dir.join("own.key"), key.serialize_pem()).unwrap();
}

fn endpoint(port: u16) -> Endpoint {
    format!("http://127.0.0.1:{port}").parse().unwrap()
}

fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

fn options(endpoints: Vec<Endpoint>) -> EtcdOptions {
    // These values contain no host name, so the resolver is not used.
    EtcdOptions {
        endpoints,
        tls: ClientTls::default(),
        prefix: "/web/".to_owned(),
        login: None,
        resolver: resolver(9),
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn backends_follow_etcd_keys_that_are_set_deleted_or_expire() {
    let server = Etcd::start().await;
    server.put("/web-old/web-9", "127.0.0.9:80").await;
    let mut reports = Reports::of(|to| Source::Etcd(options(vec![server.endpoint()])).run(to));
    reports.failure("no key that begins with `/web/`").await;
    server.put("/web/web-1", "127.0.0.1:80").await;
    reports.list("web-1 127.0.0.1:80").await;
    server.put("/web/web-2", r#"{"address":"127.0.0.2:80","weight":3,"drain":true}"#).await;
    let list = reports.list("web-1 127.0.0.1:80, web-2 127.0.0.2:80").await;
    assert_eq!((list[1].weight.get(), list[1].drain), (3, true));
    server.delete("/web/web-2").await;
    reports.list("web-1 127.0.0.1:80").await;
    let lease = server.call("/v3/lease/grant", json!({ "TTL": "1" })).await;
    let value = json!({ "key": base64("/web/web-3"), "value": base64("127.0.0.3:80"), "lease": lease["ID"] });
    server.call("/v3/kv/put", value).await;
    reports.list("web-1 127.0.0.1:80, web-3 127.0.0.3:80").await;
    reports.list("web-1 127.0.0.1:80").await;
    server.put("/web/web-1", "nonsense").await;
    reports.failure("`/web/web-1`: `nonsense` is not an address").await;
    // Beside a valid key, the invalid one keeps its last valid form.
    server.put("/web/web-4", "127.0.0.4:80").await;
    reports.list("web-1 127.0.0.1:80, web-4 127.0.0.4:80").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_source_reports_an_error_only_while_all_its_endpoints_are_down() {
    let mut server = Etcd::start().await;
    server.put("/web/web-1", "127.0.0.1:80").await;
    let dead = free_port();
    let endpoints = vec![endpoint(dead), server.endpoint()];
    let mut reports = Reports::of(|to| Source::Etcd(options(endpoints)).run(to));
    // While one endpoint works, the failures of others are not reported.
    let first = reports.until(|_| true).await;
    assert!(matches!(first, Observation::Backends(_)), "{first:?}");
    server.server = None;
    let (first, second) = (format!(":{dead}: "), format!("; etcd at http://127.0.0.1:{}: ", server.port));
    let both = |problem: &str| problem.contains(&first) && problem.contains(&second);
    reports.until(|it| matches!(it, Observation::Failed(problem) if both(problem))).await;
    server.start_again().await;
    server.put("/web/web-2", "127.0.0.2:80").await;
    reports.list("web-1 127.0.0.1:80, web-2 127.0.0.2:80").await;
}

/// A TCP proxy to `port` that forwards a connection only after it has taken a permit.
async fn gate(port: u16) -> (u16, Arc<Semaphore>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = listener.local_addr().unwrap().port();
    let permits = Arc::new(Semaphore::new(0));
    let gate = Arc::clone(&permits);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            gate.acquire().await.unwrap().forget();
            let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    (own, permits)
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_keys_are_read_again_if_their_changes_were_compacted() {
    let server = Etcd::start().await;
    server.put("/web/web-1", "127.0.0.1:80").await;
    let (port, permits) = gate(server.port).await;
    let mut reports = Reports::of(|to| Source::Etcd(options(vec![endpoint(port)])).run(to));
    // This permit lets the read of all keys through. The watch must wait for the next permit.
    permits.add_permits(1);
    reports.list("web-1 127.0.0.1:80").await;
    server.put("/web/web-2", "127.0.0.2:80").await;
    server.delete("/web/web-1").await;
    let last = server.call("/v3/kv/put", json!({ "key": base64("/x"), "value": "" })).await;
    server.call("/v3/kv/compaction", json!({ "revision": last["header"]["revision"] })).await;
    permits.add_permits(100);
    reports.list("web-2 127.0.0.2:80").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_with_authentication_needs_the_right_login() {
    let server = Etcd::start().await;
    server.put("/web/web-1", "127.0.0.1:80").await;
    server.call("/v3/auth/user/add", json!({ "name": "root", "password": "secret" })).await;
    server.call("/v3/auth/user/grant", json!({ "user": "root", "role": "root" })).await;
    server.call("/v3/auth/enable", json!({})).await;
    let mut reports = Reports::of(|to| Source::Etcd(options(vec![server.endpoint()])).run(to));
    reports.failure("user name is empty").await;
    let login = |password: &str| Some(("root".to_owned(), password.to_owned()));
    let wrong = EtcdOptions { login: login("wrong"), ..options(vec![server.endpoint()]) };
    Reports::of(|to| Source::Etcd(wrong).run(to)).failure("authentication failed").await;
    let right = EtcdOptions { login: login("secret"), ..options(vec![server.endpoint()]) };
    assert!(!format!("{right:?}").contains("secret"));
    Reports::of(|to| Source::Etcd(right).run(to)).list("web-1 127.0.0.1:80").await;
    let mut gateway = Gateway::new(server.endpoint(), ClientTls::default(), login("secret"));
    let logins = || {
        let metrics = ureq::get(format!("http://127.0.0.1:{}/metrics", server.port)).call().unwrap();
        let text = metrics.into_body().read_to_string().unwrap();
        let line =
            text.lines().find(|it| it.starts_with("grpc_server_started") && it.contains("\"Authenticate\""));
        line.unwrap().rsplit(' ').next().unwrap().parse::<u32>().unwrap()
    };
    let before = logins();
    for missing_revision in 1_000..1_010 {
        gateway.watch("/web/", missing_revision).await.unwrap();
    }
    assert_eq!(logins(), before + 1);
    let with_tls = EtcdOptions { login: login("secret"), ..server.tls_options() };
    Reports::of(|to| Source::Etcd(with_tls).run(to)).failure("use a certificate without a common name").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_watch_itself_reports_the_loss_of_quorum() {
    let (mut one, mut two) = (Etcd::new(&[]), Etcd::new(&["--name=two"]));
    let peer = |etcd: &Etcd| format!("http://127.0.0.1:{}", etcd.peer_port);
    let cluster = format!("--initial-cluster=default={},two={}", peer(&one), peer(&two));
    one.more.push(cluster.clone());
    two.more.push(cluster);
    tokio::join!(one.start_again(), two.start_again());
    let mut reports = Reports::of(|to| Source::Etcd(options(vec![one.endpoint()])).run(to));
    reports.failure("no key that begins with `/web/`").await;
    one.put("/web/web-1", "127.0.0.1:80").await;
    reports.list("web-1 127.0.0.1:80").await;
    let mut gateway = Gateway::new(one.endpoint(), ClientTls::default(), None);
    let mut watch = gateway.watch("/other/", 1).await.unwrap();
    two.server = None;
    // A watch that does not require a leader stays silent, and only the next reading of all keys fails.
    let mut message = Ok(WatchMessage::Nothing);
    while message == Ok(WatchMessage::Nothing) {
        message = watch.next(PATIENCE).await;
    }
    assert!(matches!(message, Err(_) | Ok(WatchMessage::End)), "{message:?}");
    reports.failure("no leader").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn error_for_an_unusable_etcd_gateway_names_the_remedy() {
    let without_gateway = Etcd::start_with(&["--enable-grpc-gateway=false"]).await;
    let mut reports = Reports::of(|to| Source::Etcd(options(vec![without_gateway.endpoint()])).run(to));
    reports.failure("`enable-grpc-gateway: true`").await;
    let mut server = Etcd::new(&[]);
    server.more.push(format!("--cert-file={}", server.dir.path().join("server.pem").display()));
    server.start_again().await;
    let options = server.tls_options();
    Reports::of(|to| Source::Etcd(options).run(to)).failure("issue this certificate for `clientAuth`").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_over_tls_verifies_the_server_and_sends_a_client_certificate() {
    let server = Etcd::start().await;
    server.put("/web/web-1", "127.0.0.1:80").await;
    let file = |name: &str| server.dir.path().join(name);
    let follow = |ca: Option<&str>, identity: bool| {
        let identity = identity.then(|| (file("own.pem"), file("own.key")));
        let endpoint = format!("https://127.0.0.1:{}", server.tls_port).parse().unwrap();
        let tls = ClientTls { ca: ca.map(file), identity, name: None };
        Reports::of(|to| Source::Etcd(EtcdOptions { tls, ..options(vec![endpoint]) }).run(to))
    };
    follow(Some("ca.pem"), true).list("web-1 127.0.0.1:80").await;
    let named = |name: &str| {
        let endpoint = format!("https://127.0.0.1:{}", server.tls_port).parse().unwrap();
        let identity = Some((file("own.pem"), file("own.key")));
        let name = Some(name.to_owned().try_into().unwrap());
        let tls = ClientTls { ca: Some(file("ca.pem")), identity, name };
        Reports::of(|to| Source::Etcd(EtcdOptions { tls, ..options(vec![endpoint]) }).run(to))
    };
    named("etcd.test").list("web-1 127.0.0.1:80").await;
    named("other.test").failure("the TLS handshake fails").await;
    follow(Some("ca.pem"), false).failure("BadCertificate").await;
    follow(None, true).failure("https needs `ca`").await;
    follow(Some("own.key"), true).failure("holds no certificate").await;
    // An authority that did not issue the server's certificate.
    let other = TempDir::new().unwrap();
    make_certificates(other.path());
    std::fs::copy(other.path().join("ca.pem"), file("other.pem")).unwrap();
    follow(Some("other.pem"), true).failure("the TLS handshake fails").await;
}
