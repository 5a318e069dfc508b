//! The Helm chart without a cluster.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::fake_api::{FakeApi, PodState};
use super::{PodProxy, ROUTES, packaging};
use crate::redis::client::assert_has;
use crate::support::plain::{Gate, Server, ok};
use crate::support::{
    Client, Finally, TIMEOUT, eventually, finish_with, free_port, ringway, succeed, wait_for,
};

/// The time for which kube-proxy and ingress controllers still send new connections to a deleted pod.
const ENDPOINTS_DELAY: Duration = Duration::from_secs(2);

fn chart_file(name: &str) -> String {
    fs::read_to_string(packaging("helm/ringway").join(name)).unwrap()
}

/// The number after a text.
pub(super) fn number_after(text: &str, before: &str) -> u64 {
    text.split_once(before).unwrap().1.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap()
}

/// Starts a proxy with the chart's settings, and waits for its readiness probe. Returns the probes' URL, too.
fn start_pod(api: &FakeApi) -> (PodProxy, String) {
    let [data, admin, probes] = [(); 3].map(|()| free_port());
    let settings = chart_file("files/pod-settings.yaml")
        .replace("[::]:8080", &format!("127.0.0.1:{data}\", admin: \"127.0.0.1:{admin}"))
        .replace("[::]:8083", &format!("127.0.0.1:{probes}"));
    let patient = "upstream: { total_timeout: 3m, head_timeout: 3m }";
    let source = api.source("service: cache");
    let file = format!("{settings}backends: {{ {source}, failover: true }}\n{ROUTES}\n{patient}\n");
    let (pod, probes) =
        (PodProxy::start_as(ringway(), &file, [data, admin]), format!("http://127.0.0.1:{probes}"));
    eventually("the pod is ready", || (probe(&probes, "readyz") == Some(200)).then_some(()));
    (pod, probes)
}

fn probe(probes: &str, path: &str) -> Option<u16> {
    Client::new().try_send("GET", &format!("{probes}/{path}"), &[], b"").ok().map(|response| response.status)
}

#[test]
fn stop_sequence_of_the_chart_fails_no_request() {
    let (api, gate) = (FakeApi::start(), Gate::default());
    let slow_requests = gate.clone();
    let respond = move |head: &str| {
        if head.starts_with("POST /slow") {
            slow_requests.wait();
        }
        ok("a", "")
    };
    let backend = Server::answering("a", ([127, 0, 0, 1], 0).into(), Arc::new(respond));
    api.set_pod("a", backend.address, PodState::Ready);
    let [(mut old, probes), (new, _)] = [(); 2].map(|()| start_pod(&api));
    let (old_url, is_switched, is_over) = (old.url.clone(), AtomicBool::new(false), AtomicBool::new(false));
    // A Service chooses the pod for each connection. An open connection stays at its pod until either side closes it.
    let send_requests = |connection: &str| {
        while !is_over.load(Ordering::SeqCst) {
            let (client, url) =
                (Client::new(), if is_switched.load(Ordering::SeqCst) { &new.url } else { &old_url });
            while !is_over.load(Ordering::SeqCst) {
                let response = client.send("POST", url, &[("connection", connection)], b"x");
                assert_eq!(response.status, 200);
                wait_for(Duration::from_millis(5));
                if connection == "close" || response.header("connection") == "close" {
                    break;
                }
            }
        }
    };
    std::thread::scope(|scope| {
        let _end = Finally(&is_over);
        scope.spawn(|| send_requests("close"));
        scope.spawn(|| send_requests("keep-alive"));
        let slow = scope.spawn(|| Client::new().send("POST", &format!("{old_url}/slow"), &[], b"x").status);
        eventually("the slow request has arrived", || (gate.waiting() == 1).then_some(()));
        old.process.signal("TERM");
        eventually("the readiness probe fails", || (probe(&probes, "readyz") == Some(503)).then_some(()));
        wait_for(ENDPOINTS_DELAY);
        is_switched.store(true, Ordering::SeqCst);
        eventually("the pod refuses connections", || probe(&old_url, "").is_none().then_some(()));
        assert_eq!(probe(&probes, "livez"), Some(200));
        gate.open();
        assert_eq!(slow.join().unwrap(), 200);
        assert!(old.process.wait().success());
    });
}

#[test]
fn grace_period_of_the_chart_outlasts_the_stop_sequence() {
    let grace = number_after(&chart_file("values.yaml"), "\nterminationGracePeriodSeconds: ");
    let accept_grace = number_after(&chart_file("files/pod-settings.yaml"), "accept_grace: ");
    assert!(grace > accept_grace + ringway_proxy::edge::EdgeOptions::default().drain_time.as_secs());
}

#[test]
fn listeners_of_a_pod_start_on_a_kernel_without_ipv6() {
    let dir = tempfile::tempdir().unwrap();
    let (library, mut cc) = (dir.path().join("no_ipv6.so"), Command::new("cc"));
    cc.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(packaging("../tests/kubernetes/no_ipv6.c"));
    succeed(cc);
    let [data, admin, probes, redis, cluster, backend] = [(); 6].map(|()| free_port());
    let file = format!(
        "listen: {{ data: '[::]:{data}', admin: '[::]:{admin}' }}\n\
         admin: {{ probes: '[::]:{probes}' }}\n\
         routes: [{{ pool: web, key: {{ target: true }} }}]\n\
         pools:\n  web: ['127.0.0.1:{backend}']\n  cache:\n    list: {{ a: '127.0.0.1:{backend}' }}\n    \
         redis: {{ listen: '[::]:{redis}', cluster_listen: ['[::]:{cluster}'], users: {{ default: secret }} }}\n"
    );
    let mut command = ringway();
    command.env("LD_PRELOAD", library);
    let mut pod = PodProxy::start_as(command, &file, [data, admin]);
    for port in [probes, redis, cluster] {
        pod.process.wait_until("it listens", |_| std::net::TcpStream::connect(("127.0.0.1", port)).ok());
    }
}

/// The objects for these values and `failover: true`, or Helm's error.
pub(super) fn render(values: &str) -> Result<String, String> {
    render_chart(&packaging("helm/ringway"), values, &["--set=failover=true"])
}

/// The objects for exactly these values, or Helm's error.
fn render_exactly(values: &str) -> Result<String, String> {
    render_chart(&packaging("helm/ringway"), values, &[])
}

pub(super) fn render_chart(chart: &Path, values: &str, options: &[&str]) -> Result<String, String> {
    let mut helm = Command::new("helm");
    helm.args(["template", "web", "--namespace=shop", "--values=-"]).args(options).arg(chart);
    let output = finish_with(helm, TIMEOUT, values.as_bytes());
    let [objects, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok(objects) } else { Err(error) }
}

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn chart_derives_roles_and_ports_from_the_configuration() {
    let pools = "a: { kubernetes: { service: a } }, b: { kubernetes: { service: b } }, c: ['a:1'], \
                 d: { kubernetes: { service: d, namespace: data }, redis: { listen: '[::]:6380' } }";
    let objects = render(&format!("config: {{ pools: {{ {pools} }}, {ROUTES} }}")).unwrap();
    assert_eq!(["\nkind: Role\n", "ClusterRole"].map(|kind| objects.matches(kind).count()), [2, 0]);
    assert_has(&objects, "targetPort: redis-6380");

    let objects =
        render(&format!("config: |\n  backends: {{ list: {{ a: 'a:1' }} }} # {{{{ kept\n  {ROUTES}\n"))
            .unwrap();
    for part in ["# {{ kept", "accept_grace: 10s", "automountServiceAccountToken: false"] {
        assert_has(&objects, part);
    }
    assert!(!objects.contains("kind: Role"));

    let objects = render("{ strategy: { type: Recreate }, podLabels: null, podAnnotations: null }").unwrap();
    assert!(objects.contains("type: Recreate") && !objects.contains("rollingUpdate"));

    let objects =
        render("{ serviceMonitor: &on { enabled: true }, prometheusRule: *on, dashboard: *on }").unwrap();
    for part in ["kind: ServiceMonitor", "alert: RingwayRequestsFail", "\"panels\""] {
        assert_has(&objects, part);
    }
}

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn tls_secret_is_the_certificate_unless_the_configuration_has_one() {
    for (config, is_added) in [
        ("null", true),
        (r#""\ufeffroutes: [1] \r\n""#, true),
        ("{ routes: [1], tls: [{ key: own }] }", false),
        (r#""routes: [1]\ntls: [{ key: own }]""#, false),
    ] {
        let objects = render(&format!("tls: {{ secretName: shop }}\nconfig: {config}")).unwrap();
        assert_eq!(objects.contains("/etc/ringway-tls/tls.key"), is_added, "{config}");
        assert_has(&objects, "mountPath: /etc/ringway-tls");
        assert_has(&objects, "targetPort: https");
    }
}

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn number_of_workers_follows_the_cpu_of_the_pod_unless_the_configuration_sets_it() {
    let text = |edge: &str| format!("config: \"routes: [1]\\n{edge}\"");
    for (values, workers) in [
        ("{}", Some(2)),
        ("resources: { requests: { cpu: 2500m } }", Some(3)),
        ("resources: { requests: { cpu: 4 }, limits: { cpu: '6.1' } }", Some(7)),
        ("resources: { limits: { cpu: 0.2 } }", Some(2)),
        ("resources: null", None),
        ("config: { routes: [1], edge: { workers: 9 } }", Some(9)),
        ("config: { routes: [1], edge: { workers: 0 } }", Some(0)),
        (&text(""), Some(2)),
        (&text("edge: { accept_grace: 5s }"), Some(2)),
        (&text("edge: # the listener\\n\\n  # patience\\n    accept_grace: 5s"), Some(2)),
        (&text("edge:\\n  accept_grace: 5s\\n  workers: 9"), Some(9)),
    ] {
        let objects = render(values).unwrap();
        let found = objects.split("workers: ").skip(1).map(|rest| number_after(&format!("={rest}"), "="));
        assert_eq!(Vec::from_iter(found), Vec::from_iter(workers), "{values}");
    }
}

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn proxy_has_the_zone_of_its_pod_unless_the_configuration_has_one() {
    let complete = r#"{"routes": [1], "listen": {"data": "[::]:80"}, "admin": {"probes": "[::]:83"}, "edge": {"accept_grace": "9s"}}"#;
    for (config, is_added) in [
        ("null", true),
        ("{ routes: [1], router: { id: p1 } }", true),
        ("'routes: [1]'", true),
        ("{ routes: [1], router: { zone: own } }", false),
        (r#""routes: [1]\nrouter: { id: p1 }""#, false),
        (&format!("'{complete}'"), false),
    ] {
        let objects = render(&format!("config: {config}")).unwrap();
        assert_eq!(objects.contains("zone: ${RINGWAY_ZONE:-default}"), is_added, "{config}");
        assert_has(&objects, "metadata.labels['topology.kubernetes.io/zone']");
    }
    let objects = render("env: [{ name: RINGWAY_ZONE, value: a }]").unwrap();
    assert_eq!(objects.matches("name: RINGWAY_ZONE").count(), 1);
    let objects = render("service: { trafficDistribution: PreferClose }").unwrap();
    assert_has(&objects, "trafficDistribution: PreferClose");
}

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn chart_demands_failover_only_where_the_configuration_needs_it() {
    let pods = "kubernetes: { service: a }";
    let by_host = "key: { host: true }";
    for (config, path) in [
        ("null".to_owned(), "backends"),
        (format!("{{ pools: {{ a: {{ {pods} }} }}, routes: [{{ pool: a, {by_host} }}] }}"), "pools.a"),
        (format!("{{ pools: {{ a: {{ {pods} }} }}, routes: [{{ table: t, {by_host} }}] }}"), "pools.a"),
    ] {
        let error = render_exactly(&format!("config: {config}")).unwrap_err();
        assert_has(&error, &format!("`{path}` needs the value `failover`"));
    }
    for (settings, route) in [
        ("failover: false", by_host),
        ("slow_start: 10s", by_host),
        ("", "key: { sticky_cookie: visit }"),
        ("", "key: { host: true }, spread: true"),
        ("", "name: keyless"),
    ] {
        let values = format!("config: {{ backends: {{ {pods}, {settings} }}, routes: [{{ {route} }}] }}");
        let objects = render_exactly(&values).unwrap();
        assert_eq!(objects.contains("failover:"), settings.contains("failover:"), "{values}");
    }
}

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn value_failover_reaches_each_pool_with_keys_that_has_no_own_setting() {
    let routes = "routes: [{ pool: a, key: { host: true } }, { pool: b, key: { host: true } }, { pool: c }]";
    let others = "b: { dns: { srv: b. }, failover: false }\n    c: { dns: { srv: c. } }";
    for pool in ["a: { dns: { srv: a. } }", "a: # caches\n      list: ['a:1']"] {
        for style in ["", "|"] {
            let values = format!("config: {style}\n  pools:\n    {pool}\n    {others}\n  {routes}\n");
            let objects = render(&values).unwrap();
            let counts = ["failover: true", "failover: false"].map(|text| objects.matches(text).count());
            assert_eq!(counts, [1, 1], "{values}");
        }
    }
    let short_form = format!("  pools: {{ a: ['a:1'] }}\n  {routes}\n");
    assert_has(&render(&format!("config:\n{short_form}")).unwrap(), "failover: true");
    assert_has(&render(&format!("config: |\n{short_form}")).unwrap_err(), "into `pools.a` yourself");
}

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn state_file_has_a_volume_without_failover_or_with_a_table() {
    for (values, volume) in [
        ("failover: true", None),
        ("failover: false", Some("emptyDir")),
        ("config: { routes: [1], tables: { t: { file: t.csv } } }", Some("emptyDir")),
        ("{ failover: false, persistence: { existingClaim: kept } }", Some("claimName: \"kept\"")),
    ] {
        let objects = render_exactly(values).unwrap();
        assert_eq!(objects.contains("STATE_DIRECTORY"), volume.is_some(), "{values}");
        assert_eq!(objects.contains("mountPath: /var/lib/ringway-state"), volume.is_some(), "{values}");
        if let Some(volume) = volume {
            assert_has(&objects, volume);
        }
    }
}

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn autoscaler_alone_sets_the_replicas() {
    assert!(!render("autoscaling: { enabled: true }").unwrap().contains(" replicas:"));
}

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn chart_refuses_values_that_cannot_work() {
    for (values, cause) in [
        ("replicas: 3", "replicas"),
        ("config: { backends: { kubernetes: { service: a } } }", "neither `routes` nor a Redis pool"),
        ("config: { listen: { data: '127.0.0.1:8080' } }", "cannot reach `listen.data`"),
        ("config: 'edge: { workers: 2 }'", "add `accept_grace"),
        ("config: '{\"routes\": [1]}'", "cannot extend it"),
        ("config: { routes: [1], backends: { kubernetes: { namespace: 20240101 } } }", "in quotes"),
        ("config: { routes: [1], listen: { data: '[::]:8083' } }", "has the port 8083"),
        ("config: { pools: { a: { redis: { listen: '[::]:8081' } } } }", "has the port 8081"),
        ("config: { routes: [1], listen: { data: ['[::]:80', '[::]:81'] } }", "remove `[::]:81`"),
        ("config: { routes: [1], pools: { a: { redis: { listen: '[::]:8080' } } } }", "has the port 8080"),
        ("config: { routes: [1], admin: { probes: '[::]:8081' } }", "has the port 8081"),
        ("service: { portName: gRPC }", "portName"),
        ("autoscaling: { enabled: true, minReplicas: 11 }", "at least 11"),
        ("{ autoscaling: { enabled: true }, resources: null }", "in the container `ringway`"),
        ("{ autoscaling: { enabled: true }, sidecars: [{ name: logs }] }", "in the container `logs`"),
        ("fullnameOverride: 1st", "begin with a letter"),
        ("config: 'a: ['", "no valid YAML"),
    ] {
        assert_has(&render(values).unwrap_err(), cause);
    }
}
