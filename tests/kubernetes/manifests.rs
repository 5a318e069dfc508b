//! The files in `packaging/` for containers and Kubernetes.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use super::chart::number_after;
use super::packaging;
use crate::operating::free_net;
use crate::support::workload::{assert_all_there, keys, store_all};
use crate::support::{CLAIMED_PARTITIONS, Client, Process, finish, keyring_file, ringway, run_json};

const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// Checks a manifest without a cluster.
fn validate(manifest: &Path) -> Output {
    let mut validate = Command::new("kubernetes-validate");
    validate.arg("--strict").arg(manifest);
    finish(validate)
}

#[test]
#[ignore = "needs kubernetes-validate"]
fn kubernetes_manifests_match_the_kubernetes_schema() {
    let kustomization = fs::read_to_string(packaging("kubernetes/kustomization.yaml")).unwrap();
    let lines = kustomization.lines().skip_while(|line| *line != "resources:").skip(1);
    let resources: Vec<_> = lines.map_while(|line| line.strip_prefix("  - ")).collect();
    assert!(resources.len() > 2, "{resources:?}");
    for resource in resources.into_iter().chain(["redis.yaml"]) {
        let output = validate(&packaging("kubernetes").join(resource));
        assert!(output.status.success(), "{resource}: {}", String::from_utf8_lossy(&output.stderr));
    }
    // The check notices a misspelt field.
    let dir = tempfile::tempdir().unwrap();
    let text = fs::read_to_string(packaging("kubernetes/nodes.yaml")).unwrap();
    let misspelt = text.replace("podManagementPolicy", "podManagmentPolicy");
    assert_ne!(text, misspelt);
    fs::write(dir.path().join("nodes.yaml"), misspelt).unwrap();
    assert!(!validate(&dir.path().join("nodes.yaml")).status.success());
}

#[test]
fn proxy_file_in_the_manifest_for_redis_is_valid() {
    let manifest = fs::read_to_string(packaging("kubernetes/redis.yaml")).unwrap();
    let lines = manifest.lines().skip_while(|line| *line != "  proxy.yaml: |").skip(1);
    let lines: Vec<&str> = lines.map_while(|line| line.strip_prefix("    ")).collect();
    let file = tempfile::Builder::new().suffix(".yaml").tempfile().unwrap();
    fs::write(&file, lines.join("\n")).unwrap();
    let mut check = ringway();
    check.arg("check").arg(file.path()).env("CLIENTS_PASSWORD", "secret");
    let output = finish(check);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn number_of_workers_fits_the_cpu_request_of_each_manifest() {
    let read = |name: &str| fs::read_to_string(packaging("kubernetes").join(name)).unwrap();
    for (manifest, config) in [
        ("nodes.yaml", "config/node.yaml"),
        ("proxies.yaml", "config/proxy.yaml"),
        ("redis.yaml", "redis.yaml"),
    ] {
        let workers = number_after(&read(manifest), "cpu: ").div_ceil(1_000).max(2);
        assert_eq!(number_after(&read(config), "  workers: "), workers, "{manifest}");
    }
}

#[test]
#[ignore = "needs hadolint"]
fn container_file_passes_hadolint() {
    let mut hadolint = Command::new("hadolint");
    hadolint.arg(packaging("container/Containerfile"));
    let output = finish(hadolint);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

/// The pods of a test: each has a loopback address of its own.
struct Pods {
    dir: tempfile::TempDir,
    net: u8,
}

/// The tests take the file of the key for it.
const TOKEN_FILE: &str = "/run/secrets/ringway/admin-token";

impl Pods {
    /// Starts a pod with a copy of a shipped file. The copy has fewer partitions, and replaces what a machine without
    /// Kubernetes lacks: DNS for the pods, their volumes, and a network for each.
    fn start(&self, name: &str, host: u8, command: &str, file: &str) -> Process {
        let shipped = fs::read_to_string(packaging("kubernetes/config").join(file)).unwrap();
        let net = self.net;
        let seeds = [1, 2, 3].map(|host| format!("\"127.{net}.1.{host}:7946\"")).join(", ");
        keyring_file(self.dir.path(), name, KEY);
        let keyring = self.dir.path().join(format!("{name}.keyring"));
        let data = self.dir.path().join(name);
        let replacements = [
            ("[::]:", "${POD_IP}:"),
            ("\"ringway-nodes:7946\"", &seeds),
            ("/run/secrets/ringway/keyring", keyring.to_str().unwrap()),
            (TOKEN_FILE, keyring.to_str().unwrap()),
            ("name: main,", &format!("name: main, partitions: {CLAIMED_PARTITIONS},")),
        ];
        let adapted = replacements.iter().fold(shipped, |text, (from, to)| {
            assert!(text.contains(from), "{file} has no {from}");
            text.replace(from, to)
        });
        let adapted = adapted.replace("/var/lib/ringway/data", data.to_str().unwrap());
        let path = self.dir.path().join(format!("{name}.yaml"));
        fs::write(&path, adapted).unwrap();
        let mut pod = ringway();
        pod.env("POD_NAME", name).env("POD_IP", format!("127.{net}.1.{host}"));
        // `ZONE` is empty if Kubernetes does not copy the zone label from the machine to the pod.
        pod.env("ZONE", if host == 1 { "" } else { "z2" });
        Process::start_as(pod, self.dir.path(), name, &[command, path.to_str().unwrap()])
    }
}

#[test]
fn check_warns_if_a_pod_with_an_ipv6_address_listens_only_on_ipv4() {
    let dir = tempfile::tempdir().unwrap();
    keyring_file(dir.path(), "pod", KEY);
    for file in ["node.yaml", "proxy.yaml"] {
        let shipped = fs::read_to_string(packaging("kubernetes/config").join(file)).unwrap();
        let keyring = dir.path().join("pod.keyring");
        let adapted = shipped.replace("/run/secrets/ringway/keyring", keyring.to_str().unwrap());
        let adapted = adapted.replace(TOKEN_FILE, keyring.to_str().unwrap());
        for (text, is_warned) in [(adapted.clone(), false), (adapted.replace("[::]:", "0.0.0.0:"), true)] {
            let path = dir.path().join(file);
            fs::write(&path, text).unwrap();
            let mut check = ringway();
            check.env("POD_NAME", "ringway-0").env("POD_IP", "fd00::7").env("ZONE", "");
            check.arg("check").arg(&path);
            let output = finish(check);
            let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{printed}");
            assert_eq!(printed.contains("does not listen on `advertise`"), is_warned, "{file}: {printed}");
        }
    }
}

#[test]
fn pods_with_the_same_configuration_file_form_a_cluster() {
    let (net, _claim) = free_net();
    let pods = Pods { dir: tempfile::tempdir().unwrap(), net };
    // The pods start together, as with `podManagementPolicy: Parallel`, because no node is ready alone.
    let mut nodes =
        [1, 2, 3].map(|host| pods.start(&format!("ringway-{}", host - 1), host, "kv", "node.yaml"));
    let mut proxy = pods.start("ringway-proxy-x", 4, "proxy", "proxy.yaml");
    nodes.iter_mut().for_each(|node| drop(node.ready()));
    proxy.ready();
    let admin = format!("http://127.{net}.1.4:8081");
    let token = pods.dir.path().join("ringway-0.keyring");
    let status =
        run_json(&["status", "--wait", "--json", "--admin", &admin, "--token-file", token.to_str().unwrap()]);
    assert_eq!(Client::new().get(&format!("http://127.{net}.1.1:8081/v1/dump")).status, 401);
    assert_eq!(Client::new().get(&format!("http://127.{net}.1.1:8083/metrics")).status, 200);
    assert_eq!(status["ok"], true, "{status}");
    let (client, url, keys) = (Client::new(), format!("http://127.{net}.1.4:8080"), keys(20));
    store_all(&client, &url, &keys);
    assert_all_there(&client, &url, &keys);
}
