//! Upgrades from the released chart.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::chart::{render, render_chart};
use super::control_plane::{ControlPlane, in_own_network};
use super::packaging;
use crate::support::succeed;

/// Replaces `CONTAINER` in values. The namespace demands this security context.
const CONTAINER: &str = "image: other, resources: { requests: { cpu: 10m } }, \
    securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }";

/// Values, the kinds of objects that they change, a JSONPath in these objects, and its result.
const NEW_VALUES: [[&str; 4]; 9] = [
    ["persistence: { existingClaim: kept }", "deployment", "..claimName", "kept"],
    [
        "service: { portName: grpc, appProtocol: kubernetes.io/h2c }",
        "service",
        "..ports[0]['name','appProtocol','port']",
        "grpc kubernetes.io/h2c 80",
    ],
    ["sidecars: [{ name: logs, CONTAINER }]", "deployment", "..containers[*].name", "ringway logs"],
    [
        "initContainers: [{ name: mesh, restartPolicy: Always, CONTAINER }]",
        "deployment",
        "..initContainers[*].name",
        "mesh",
    ],
    [
        "lifecycle: { preStop: { sleep: { seconds: 3 } } }",
        "deployment",
        "..containers[0].lifecycle..seconds",
        "3",
    ],
    [
        "commonLabels: { team: '7', app.kubernetes.io/name: other }",
        "deployment,service,configmap,serviceaccount,role,rolebinding,poddisruptionbudget",
        "..team",
        "7 7 7 7 7 7 7 7",
    ],
    ["tls: { secretName: shop }", "deployment", "..secretName", "shop"],
    [
        "networkPolicy: { enabled: true, \
           clientsFrom: [{ ipBlock: { cidr: 192.0.2.1/32 } }], metricsFrom: [{ ipBlock: { cidr: 192.0.2.2/32 } }], \
           extraIngress: [{ ports: [{ port: 9000 }] }], egress: [{ ports: [{ port: 53, protocol: UDP }] }] }",
        "networkpolicy",
        ".spec['ingress','egress'][*]['ports','from'][*]['port','ipBlock.cidr']",
        "8080 8083 9000 53 192.0.2.1/32 192.0.2.2/32",
    ],
    [
        "autoscaling: { enabled: true, minReplicas: 3, maxReplicas: 7, targetCPUUtilizationPercentage: 60, \
           metrics: [{ type: Resource, resource: { name: memory, target: { type: Utilization, averageUtilization: 90 } } }], \
           behavior: { scaleDown: { selectPolicy: Min } } }",
        "horizontalpodautoscaler",
        ".spec['minReplicas','maxReplicas','metrics..averageUtilization','behavior.scaleDown.selectPolicy']",
        "3 7 90 60 Min",
    ],
];

#[test]
#[ignore = "needs Helm: cargo xtask long kubernetes"]
fn values_of_the_released_chart_render_the_same_objects() {
    let dir = tempfile::tempdir().unwrap();
    let released = released_chart(dir.path());
    // The alerts and the dashboard follow the program's metrics.
    for values in [
        "{}",
        &std::fs::read_to_string(released.join("values.yaml")).unwrap(),
        "{ service: { type: LoadBalancer, port: 443 }, config: { routes: [1], tls: [{ key: k }] } }",
        "{ replicaCount: 0, podLabels: { a: b }, serviceMonitor: { enabled: true, labels: { c: d } } }",
        "{ volumes: [{ name: tls }], volumeMounts: [{ name: tls }], env: [{ name: A }], podLabels: null }",
        "config: \"pools: { a: { kubernetes: { namespace: b }, redis: { listen: '[::]:6380' } } }\"",
    ] {
        let before = render_chart(&released, values, &[]).unwrap();
        let before = before.replace(latest_release().0, env!("CARGO_PKG_VERSION"));
        let now = render(values).unwrap();
        assert_eq!(without_additions(&now), without_additions(&before), "{values}");
    }
}

#[test]
#[ignore = "needs Kubernetes and Helm: cargo xtask long kubernetes"]
fn each_new_value_installs_and_upgrades() {
    in_own_network("kubernetes::chart_upgrade::each_new_value_installs_and_upgrades", || {
        let plane = ControlPlane::start();
        let released = released_chart(plane.dir.path());
        std::os::unix::fs::symlink(packaging("helm/ringway"), plane.dir.path().join("chart")).unwrap();
        let try_values = |rows: &[[&str; 4]], upgrade_options: &str| {
            let values: Vec<_> = rows.iter().map(|[values, ..]| *values).collect();
            let text = values.join("\n").replace("CONTAINER", CONTAINER);
            plane.write("values.yaml", &format!("failover: true\n{text}"));
            let check_and_uninstall = || {
                for [values, kinds, path, expected] in rows {
                    assert_eq!(
                        plane.run(&format!("kubectl get {kinds} ringway -o=jsonpath={{{path}}}")),
                        *expected,
                        "{values}"
                    );
                }
                plane.run("helm uninstall ringway");
            };
            plane.run("helm lint --strict chart/ --values=values.yaml");
            plane.run("helm install ringway chart/ --values=values.yaml");
            check_and_uninstall();
            plane.run(&format!("helm install ringway {}", released.display()));
            plane.run(&format!("helm upgrade ringway chart/ --values=values.yaml {upgrade_options}"));
            check_and_uninstall();
            let names: Vec<_> = values.iter().filter_map(|values| values.split(':').next()).collect();
            println!("helm lint, install and upgrade have passed with {}", names.join(", "));
        };
        // With this option, the templates get none of the new defaults.
        NEW_VALUES.chunks(1).for_each(|row| try_values(row, "--reuse-values"));
        try_values(&NEW_VALUES, "");
    });
}

/// The lines of the objects, except for the number of workers, the zone, `failover`, and the checksum that covers them.
fn without_additions(objects: &str) -> Vec<&str> {
    let additions = [
        " workers: ",
        " failover: ",
        "checksum/config",
        " router:",
        "RINGWAY_ZONE",
        " env:",
        "metadata.labels[",
    ];
    objects.lines().filter(|line| additions.iter().all(|part| !line.contains(part))).collect()
}

/// Unpacks the released chart below `dir`, with the files to which it links.
fn released_chart(dir: &Path) -> PathBuf {
    let script =
        "git -c 'safe.directory=*' archive $0 packaging/helm config/observability | tar -x -C \"$1\"";
    let mut unpack = Command::new("sh");
    unpack.args(["-c", script, latest_release().1]).arg(dir).current_dir(packaging(".."));
    succeed(unpack);
    dir.join("packaging/helm/ringway")
}

/// The version and the commit of the latest release, from its heading in the changelog.
fn latest_release() -> (&'static str, &'static str) {
    let mut lines = include_str!("../../CHANGELOG.md").lines();
    lines.find_map(|line| line.strip_prefix("## ")?.strip_suffix(')')?.split_once(" (commit ")).unwrap()
}
