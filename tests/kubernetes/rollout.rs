//! The chart and a StatefulSet at a real API server. The test plays the kubelet.

#![expect(clippy::print_stdout, reason = "the long run reports its figures")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use super::control_plane::{ControlPlane, POD_NET, in_own_network};
use super::{PodProxy, packaging};
use crate::support::plain::Server;
use crate::support::{Finally, eventually, manual, wait_for};

const PODS: [&str; 6] = ["cache-0", "cache-1", "cache-2", "cache-3", "cache-4", "cache-5"];
const KEYS: usize = 3_000;
/// The `preStop` pause of a pod, as in the guide.
const PRE_STOP: Duration = Duration::from_secs(5);
const SLICES: &str = "apis/discovery.k8s.io/v1/namespaces/shop/endpointslices";
const CACHE: &str = "\
apiVersion: v1
kind: Node
metadata: { name: node, labels: { topology.kubernetes.io/zone: north } }
---
apiVersion: v1
kind: Service
metadata: { name: cache }
spec: { clusterIP: None, selector: { app: cache }, ports: [{ name: http, port: 80, targetPort: 9000 }] }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: cache }
spec:
  replicas: 5
  serviceName: cache
  selector: { matchLabels: { app: cache } }
  template:
    metadata: { labels: { app: cache } }
    spec:
      nodeName: node
      securityContext: { runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      containers:
        - { name: cache, image: cache, securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } } }
";

#[test]
#[ignore = "needs Kubernetes and Helm: cargo xtask long kubernetes"]
fn rollout_of_a_stateful_set_fails_no_request_and_moves_no_key() {
    in_own_network(
        "kubernetes::rollout::rollout_of_a_stateful_set_fails_no_request_and_moves_no_key",
        || {
            let mut plane = ControlPlane::start();
            let proxy = install_chart(&plane);
            proxy.wait_for_status("there is no Service `cache`");
            plane.write("cache.yaml", CACHE);
            plane.run("kubectl apply --filename=cache.yaml");
            proxy.wait_for_status("has no pods");
            let pods = (0..5).map(|number| start_pod(&plane, &proxy, number, 10)).collect();
            assert_eq!(proxy.nodes()[0]["zone"], "north");
            let owners = proxy.responders("GET", KEYS);

            let _pods = under_load(&proxy, || roll_out(&mut plane, &proxy, pods));
            assert_eq!(proxy.responders("GET", KEYS), owners);
            println!("all {KEYS} keys are at their pods' names");

            plane.run("kubectl scale statefulset cache --replicas=6");
            let _sixth = start_pod(&plane, &proxy, 5, 20);
            let moved = proxy
                .responders("GET", KEYS)
                .iter()
                .zip(&owners)
                .filter(|(now, before)| now != before)
                .count();
            println!("a sixth pod has moved {moved} of {KEYS} keys");
            assert!((KEYS / 7..KEYS / 5).contains(&moved));

            drop(proxy);
            upgrade_and_uninstall_chart(&plane);
        },
    );
}

/// Installs the chart and the Ingress as the guide does, and starts a proxy of that release.
fn install_chart(plane: &ControlPlane) -> PodProxy {
    std::os::unix::fs::symlink(packaging("helm/ringway"), plane.dir.path().join("chart")).unwrap();
    plane.write("proxy.yaml", &manual::blocks("guide/kubernetes.md", "yaml")[0]);
    plane.run("helm lint --strict chart/");
    plane.run("helm install ringway chart/ --set-file=config=proxy.yaml");
    plane.run("kubectl create ingress shop --rule=shop.example/*=ringway:80");
    // The namespace admits only pods that keep the Pod Security Standard `restricted`.
    plane.wait_for("api/v1/namespaces/shop/pods", |pods| pods["items"].as_array().unwrap().len() == 2);
    plane.start_proxy("ringway")
}

fn upgrade_and_uninstall_chart(plane: &ControlPlane) {
    let checksum =
        || plane.run("kubectl get deployment ringway -o=jsonpath={.spec.template.metadata.annotations}");
    let before = checksum();
    plane.run(
        "helm upgrade ringway chart/ --set=rbac.create=false,dashboard.enabled=true,failover=true \
         --set=config.backends.kubernetes.service=cache,config.routes[0].key.host=true",
    );
    assert_ne!(checksum(), before);
    let proxy = plane.start_proxy("ringway");
    let status = proxy.wait_for_status("grant it this Role: `");
    let commands = status.split_once("this Role: `").unwrap().1.split('`').next().unwrap();
    commands.split(';').for_each(|command| _ = plane.run(command));
    proxy.wait_for_backends(&PODS.join(" "));
    plane.run("helm uninstall ringway");
    let kinds = "deployment,service,configmap,serviceaccount,role,rolebinding,poddisruptionbudget";
    assert_eq!(
        plane.run(&format!("kubectl get {kinds} -o=name --selector=app.kubernetes.io/instance=ringway")),
        ""
    );
    println!("helm lint, install, upgrade and uninstall have passed");
}

fn start_pod(plane: &ControlPlane, proxy: &PodProxy, number: usize, first_host: usize) -> Server {
    let ip = format!("{POD_NET}.{}", first_host + number);
    let pod = Server::start_at(PODS[number], format!("{ip}:9000").parse().unwrap());
    plane.set_ready(pod.name, &ip);
    let address = pod.address.to_string();
    let is_in_use = |node: &Value| node["data"] == address && node["health"] == "alive";
    let ((), delay) =
        eventually("the proxy uses the pod", || proxy.nodes().iter().any(is_in_use).then_some(()));
    println!("{} is in use {} ms after its kubelet's report", pod.name, delay.as_millis());
    pod
}

/// Replaces each pod, and gives its old address to a foreign server. Returns all servers.
fn roll_out(plane: &mut ControlPlane, proxy: &PodProxy, pods: Vec<Server>) -> Vec<Server> {
    plane.run("kubectl rollout restart statefulset cache");
    let mut servers = Vec::new();
    for (number, pod) in pods.into_iter().enumerate().rev() {
        plane.wait_for(SLICES, |slices| slices.to_string().contains("\"terminating\":true"));
        wait_for(PRE_STOP);
        let (name, address) = (pod.name, pod.address);
        drop(pod);
        servers.push(Server::start_at("foreign", address));
        if number == 2 {
            plane.restart_api_server();
            proxy.process.log_with("Kubernetes at https://127.0.0.1:6443");
            proxy.wait_until_list_is_readable();
            println!("the API server has restarted");
        }
        plane.run(&format!("kubectl delete pod {name} --force --wait=false"));
        servers.push(start_pod(plane, proxy, number, 20));
    }
    servers
}

/// Sends reads and writes during `action`. Each must get its response from a pod of the Service.
fn under_load<T>(proxy: &PodProxy, action: impl FnOnce() -> T) -> T {
    let is_over = AtomicBool::new(false);
    let load = |method| {
        let mut count = 0;
        while !is_over.load(Ordering::SeqCst) {
            for responder in proxy.responders(method, 50) {
                assert!(PODS.contains(&responder.as_str()), "{method}: {responder}");
                count += 1;
            }
            wait_for(Duration::from_millis(20));
        }
        println!("{count} requests with {method}: none failed, and none reached a foreign server");
    };
    std::thread::scope(|scope| {
        let _end = Finally(&is_over);
        scope.spawn(|| load("GET"));
        scope.spawn(|| load("POST"));
        action()
    })
}
