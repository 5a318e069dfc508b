//! A real API server with its controllers, and without a kubelet or a scheduler.

#![expect(clippy::print_stdout, reason = "the long run reports its figures")]

use std::fs;
use std::process::Command;

use rcgen::KeyPair;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::PodProxy;
use crate::support::etcd::Etcd;
use crate::support::{Client, Process, eventually, ringway, succeed};

/// EndpointSlices refuse loopback addresses, so pods get addresses that begin like this.
pub(super) const POD_NET: &str = "192.0.2";
/// The URL of `kubectl proxy`.
const PLAIN_API: &str = "http://127.0.0.1:8001";
const API_SERVER: &str = "kube-apiserver --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --cert-dir=. \
    --endpoint-reconciler-type=none --token-auth-file=tokens.csv --authorization-mode=RBAC \
    --service-account-key-file=account.pub --service-account-signing-key-file=account.key \
    --service-account-issuer=https://localhost --service-cluster-ip-range=198.51.100.0/24";
const CONTROLLERS: &str = "kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 \
    --controllers=endpointslice,statefulset,deployment,replicaset,serviceaccount";
const KUBECONFIG: &str = "\
clusters: [{ name: test, cluster: { server: 'https://127.0.0.1:6443', certificate-authority: apiserver.crt } }]
users: [{ name: test, user: { token: admin } }]
contexts: [{ name: test, context: { cluster: test, user: test, namespace: shop } }]
current-context: test
";

/// Runs `test` in a new process that has a network of its own. `name` is the test's full name.
pub(super) fn in_own_network(name: &str, test: fn()) {
    const IS_INSIDE: &str = "RINGWAY_OWN_NETWORK";
    if std::env::var_os(IS_INSIDE).is_some() {
        return test();
    }
    let script = format!("ip link set lo up && ip address add {POD_NET}.1/24 dev lo && exec \"$0\" \"$@\"");
    let passed = tempfile::NamedTempFile::new().unwrap();
    let mut inside = Command::new("unshare");
    inside.args(["--map-root-user", "--net", "sh", "-c", &script]).arg(std::env::current_exe().unwrap());
    inside.args(["--ignored", "--nocapture", "--exact", name]).env(IS_INSIDE, "1");
    inside.stdout(passed.reopen().unwrap()).status().unwrap();
    let printed = fs::read_to_string(passed).unwrap();
    println!("{printed}");
    assert!(printed.contains("ok. 1 passed"));
}

/// It has fixed ports, so it needs [`in_own_network`].
pub(super) struct ControlPlane {
    api_server: Option<Process>,
    clients: Vec<Process>,
    etcd: Etcd,
    pub(super) dir: TempDir,
}

impl ControlPlane {
    pub(super) fn start() -> Self {
        let (dir, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
        let mut plane = Self { api_server: None, clients: Vec::new(), etcd: Etcd::new(dir.path()), dir };
        plane.write("tokens.csv", "admin,admin,1,system:masters\n");
        plane.write("account.key", &key.serialize_pem());
        plane.write("account.pub", &key.public_key_pem());
        plane.write("kubeconfig", KUBECONFIG);
        plane.etcd.change(&[]);
        plane.restart_api_server();
        plane.clients = vec![plane.spawn(CONTROLLERS), plane.spawn("kubectl proxy")];
        plane.run("kubectl create namespace shop");
        plane.run("kubectl label namespace shop pod-security.kubernetes.io/enforce=restricted");
        plane.wait_for("api/v1/namespaces/shop/serviceaccounts/default", |_| true);
        plane
    }

    pub(super) fn restart_api_server(&mut self) {
        self.api_server = None;
        let mut server = self.spawn(&format!("{API_SERVER} --etcd-servers={}", self.etcd.url));
        let is_ready = || self.command("kubectl get --raw=/readyz").output().unwrap().status.success();
        server.wait_until("it is ready", |_| is_ready().then_some(()));
        self.api_server = Some(server);
    }

    pub(super) fn write(&self, file: &str, text: &str) {
        fs::write(self.dir.path().join(file), text).unwrap();
    }

    /// Runs a command line that must succeed, and returns its output.
    pub(super) fn run(&self, line: &str) -> String {
        succeed(self.command(line))
    }

    /// Waits until an object exists and passes a test.
    pub(super) fn wait_for(&self, path: &str, test: impl Fn(&Value) -> bool) {
        let get = || Client::new().try_send("GET", &format!("{PLAIN_API}/{path}"), &[], b"").ok();
        eventually(path, || get().filter(|response| response.status == 200 && test(&response.json())));
    }

    /// Reports a running pod, as its kubelet would.
    pub(super) fn set_ready(&self, pod: &str, ip: &str) {
        let path = format!("api/v1/namespaces/shop/pods/{pod}");
        self.wait_for(&path, |pod| pod["metadata"]["deletionTimestamp"].is_null());
        let conditions =
            [json!({ "type": "Ready", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z" })];
        let status =
            json!({ "status": { "phase": "Running", "podIP": ip, "conditions": conditions } }).to_string();
        let (url, patch) =
            (format!("{PLAIN_API}/{path}/status"), [("content-type", "application/merge-patch+json")]);
        let response = Client::new().send("PATCH", &url, &patch, status.as_bytes());
        assert_eq!(response.status, 200, "{}", response.text());
    }

    /// Starts a proxy with what a pod of a release has: its file, its variables, and the files of its account.
    pub(super) fn start_proxy(&self, release: &str) -> PodProxy {
        self.write("token", &self.run(&format!("kubectl create token {release}")));
        self.write("namespace", "shop");
        fs::copy(self.dir.path().join("apiserver.crt"), self.dir.path().join("ca.crt")).unwrap();
        let script = "mount -t tmpfs none /var/run && mkdir -p /var/run/secrets/kubernetes.io && \
                      ln -s \"$0\" /var/run/secrets/kubernetes.io/serviceaccount && exec \"$@\"";
        let mut pod = Command::new("unshare");
        pod.args(["--mount", "sh", "-c", script]).arg(self.dir.path()).arg(ringway().get_program());
        pod.envs([("KUBERNETES_SERVICE_HOST", "127.0.0.1"), ("KUBERNETES_SERVICE_PORT", "6443")]);
        let file = self.run(&format!("kubectl get configmap {release} -o=jsonpath={{.data.*}}"));
        PodProxy::start_as(pod, &file, [8080, 8081])
    }

    fn spawn(&self, line: &str) -> Process {
        Process::start_without_ready_file(
            self.command(line),
            self.dir.path(),
            line.split(' ').next().unwrap(),
            &[],
        )
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = Command::new(words.next().unwrap());
        command
            .args(words)
            .current_dir(&self.dir)
            .env("HOME", self.dir.path())
            .env("KUBECONFIG", "kubeconfig");
        command
    }
}
