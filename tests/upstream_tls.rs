//! A proxy that speaks TLS to its backends. The backend is a second proxy, whose listener has TLS.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::plain::{Server, with_file};
use crate::support::{Client, Finally, Process, eventually, ringway, run, run_ok};

/// The name in the backend's certificate.
const NAME: &str = "web-1.nodes.example";

struct Proxy {
    process: Process,
    url: String,
    admin: String,
}

/// Starts a proxy from the file `NAME.yaml`, which holds this text, the `listen:` line and a route.
fn proxy(dir: &Path, name: &str, text: &str) -> Proxy {
    proxy_with_roots(dir, name, text, None)
}

/// [`proxy`] on a system that trusts the authorities in the file `roots`.
fn proxy_with_roots(dir: &Path, name: &str, text: &str, roots: Option<&Path>) -> Proxy {
    let file = dir.join(format!("{name}.yaml"));
    let text = format!(
        "{text}listen: {{ data: '127.0.0.1:0', admin: '127.0.0.1:0' }}\n\
         routes: [{{ match: {{ path: '/users/{{id}}' }}, key: {{ path: id }} }}]\n"
    );
    fs::write(&file, text).expect("a file");
    let mut command = ringway();
    if let Some(roots) = roots {
        command.env("SSL_CERT_FILE", roots).env_remove("SSL_CERT_DIR");
    }
    let mut process = Process::start_as(command, dir, name, &["proxy", file.to_str().expect("text")]);
    let ready = process.ready();
    let url = |name: &str| ready[name].as_str().expect("a URL").to_owned();
    Proxy { url: url("url"), admin: url("admin"), process }
}

/// Writes a self-signed certificate for [`NAME`] and its key.
pub(crate) fn certificate(dir: &Path, file: &str) {
    let generated = rcgen::generate_simple_self_signed(vec![NAME.to_owned()]).expect("a certificate");
    fs::write(dir.join(format!("{file}.pem")), generated.cert.pem()).expect("certificate file");
    fs::write(dir.join(format!("{file}.key")), generated.signing_key.serialize_pem()).expect("key file");
}

#[test]
fn requests_and_health_checks_use_upstream_tls_with_the_reloaded_ca() {
    let app = Server::start("app");
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    certificate(dir, "web");
    certificate(dir, "other");
    let shown = dir.display();
    let backend = format!(
        "backends: {{ list: {{ app: '{}' }} }}\ntls: [{{ certificate: {shown}/web.pem, key: {shown}/web.key }}]\n",
        app.address
    );
    let backend = proxy(dir, "backend", &backend);
    let address = backend.url.strip_prefix("https://").expect("it speaks TLS");
    let listed = format!(
        "backends:\n  list: {{ web-1: '{address}' }}\n  \
         health: {{ path: /users/1, interval: 100ms, fast_interval: 50ms, timeout: 30s }}\n"
    );

    let ca = dir.join("ca.pem");
    fs::copy(dir.join("web.pem"), &ca).expect("a copy");
    // On a busy machine a handshake may take longer than the usual second.
    let tls = format!(
        "upstream: {{ connect_timeout: 30s, tls: {{ ca: {}, name: '{{id}}.nodes.example' }} }}\n",
        ca.display()
    );
    let front = proxy(dir, "front", &format!("{listed}{tls}"));
    let client = Client::new();
    let request = |proxy: &Proxy| client.get(&format!("{}/users/1", proxy.url));
    let answer = request(&front);
    assert_eq!((answer.status, answer.text().as_str()), (200, "app"));
    let is_up = |up: &str| {
        let metrics = client.get(&format!("{}/metrics", front.admin)).text();
        metrics.contains(&format!("ringway_backend_up{{node=\"web-1\"}} {up}\n")).then_some(())
    };

    // SIGHUP makes the proxy trust another authority, so requests and health checks fail for that reason.
    fs::copy(dir.join("other.pem"), &ca).expect("a copy");
    front.process.signal("HUP");
    let is_refused = || request(&front).text().contains("upstream_certificate").then_some(());
    eventually("the new authority counts", is_refused);
    eventually("health checks fail, too", || is_up("0"));
    front.process.log_with("the backend's certificate is from an authority that is not trusted here");

    fs::copy(dir.join("web.pem"), &ca).expect("a copy");
    let printed = run_ok(&["reload", "--admin", &front.admin]);
    assert!(printed.contains("upstream.tls"), "{printed}");
    eventually("health checks succeed again", || is_up("1"));
    assert_eq!(request(&front).status, 200);

    // Without `ca` the proxy trusts the system's authorities.
    let tls = "upstream: { tls: { name: web-1.nodes.example } }\n";
    let by_system = proxy_with_roots(dir, "by-system", &format!("{listed}{tls}"), Some(&dir.join("web.pem")));
    assert_eq!(request(&by_system).status, 200);
}

#[test]
fn reload_changes_tls_and_the_list_in_one_step() {
    let (app, dir) = (Server::start("app"), tempfile::tempdir().expect("a directory"));
    let (dir, shown) = (dir.path(), dir.path().display());
    certificate(dir, "web");
    let plain = format!("backends: {{ failover: true, list: {{ app: '{}' }} }}\n", app.address);
    let backend = proxy(
        dir,
        "backend",
        &format!("{plain}tls: [{{ certificate: {shown}/web.pem, key: {shown}/web.key }}]\n"),
    );
    let encrypted = format!(
        "backends: {{ failover: true, list: {{ web-1: '{}' }} }}\nupstream: {{ connect_timeout: 30s, tls: {{ ca: {shown}/web.pem, name: {NAME} }} }}\n",
        &backend.url["https://".len()..]
    );
    let (front, is_over) = (proxy(dir, "front", &plain), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _finally = Finally(&is_over);
        for _ in 0..4 {
            scope.spawn(|| {
                let client = Client::new();
                while !is_over.load(Ordering::SeqCst) {
                    assert_eq!(client.get(&format!("{}/users/1", front.url)).text(), "app");
                }
            });
        }
        for (from, to) in [(&plain, &encrypted), (&encrypted, &plain)].repeat(5) {
            let text = fs::read_to_string(dir.join("front.yaml")).expect("a file");
            fs::write(dir.join("front.yaml"), text.replace(from, to)).expect("a file");
            assert!(run_ok(&["reload", "--admin", &front.admin]).contains("upstream"));
        }
    });
}

#[test]
fn reload_to_a_source_without_a_list_sends_no_clear_text_to_the_former_backends() {
    let app = Server::start("app");
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    let shown = dir.display();
    certificate(dir, "web");
    let backend = format!(
        "backends: {{ list: {{ app: '{}' }} }}\ntls: [{{ certificate: {shown}/web.pem, key: {shown}/web.key }}]\n",
        app.address
    );
    let backend = proxy(dir, "backend", &backend);
    let list = format!("list: {{ web-1: '{}' }}", &backend.url["https://".len()..]);
    let tls = format!("tls: {{ ca: {shown}/web.pem, name: {NAME} }}");
    let unresolved = "list: { web-2: 'web-2.invalid:80' }";
    for text in [
        format!(
            "backends: {{ {list} }}\nupstream:\n  connect_timeout: 30s\n  {tls}\nroutes: [{{ key: {{ target: true }} }}]\n"
        ),
        format!(
            "pools: {{ web: {{ {list}, upstream: {{ {tls} }} }} }}\nupstream: {{ connect_timeout: 30s }}\n\
             routes: [{{ key: {{ target: true }}, pool: web }}]\n"
        ),
    ] {
        let front_dir = tempfile::tempdir().expect("a directory");
        let front = with_file(front_dir.path(), &text);
        let file = front_dir.path().join("proxy.yaml");
        let before = fs::read_to_string(&file).expect("a file");
        fs::write(&file, before.replace(&list, unresolved).replace(&tls, "")).expect("a file");
        let reload = run(&["reload", "--admin", &front.admin]);
        assert_eq!(Client::new().get(&format!("{}/users/1", front.url)).text(), "app");
        let printed = String::from_utf8_lossy(&[reload.stdout, reload.stderr].concat()).into_owned();
        assert!(printed.contains("former backends could get clear text"), "{printed}");
    }
}

#[test]
fn session_waits_for_a_server_that_pauses_in_the_handshake() {
    let (apps, dir) = (["a", "b"].map(Server::start), tempfile::tempdir().expect("a directory"));
    let (dir, shown) = (dir.path(), dir.path().display());
    certificate(dir, "web");
    let tls = format!("tls: [{{ certificate: {shown}/web.pem, key: {shown}/web.key }}]\n");
    let backends = apps.each_ref().map(|app| {
        proxy(dir, app.name, &format!("backends: {{ list: {{ app: '{}' }} }}\n{tls}", app.address))
    });
    let file = format!(
        "backends: {{ list: {{ a: '{}', b: '{}' }}, health: {{ check: none }} }}\nroutes: [{{ key: {{ sticky_cookie: v }} }}]\n\
         upstream: {{ connect_timeout: 2s, tls: {{ ca: {shown}/web.pem, name: {NAME} }} }}\n",
        &backends[0].url["https://".len()..],
        &backends[1].url["https://".len()..]
    );
    let (earlier, other_dir) = (with_file(dir, &file), tempfile::tempdir().expect("a directory"));
    let first = Client::new().get(&format!("{}/users/1", earlier.url));
    let cookie = first.header("set-cookie").split(';').next().expect("a cookie");
    // A new proxy has no open connection.
    let (front, paused) = (with_file(other_dir.path(), &file), &backends[usize::from(first.text() == "b")]);
    paused.process.signal("STOP");
    std::thread::scope(|scope| {
        let request = scope.spawn(|| {
            Client::new().send("GET", &format!("{}/users/1", front.url), &[("Cookie", cookie)], b"")
        });
        front.process.log_with("the TLS handshake took too long");
        paused.process.signal("CONT");
        assert_eq!(request.join().expect("no panic").text(), first.text());
    });
}
