# config is ringway's file: a mapping, or its text (--set-file config=proxy.yaml). A change restarts the pods.
# The chart adds files/pod-settings.yaml. Without a value, the file is:
#   backends: { kubernetes: { service: backend } }
#   routes: [{ key: { target: true } }]
config:

replicaCount: 2

image:
  # image.repository names an image that is built from packaging/container/Containerfile.
  repository: localhost/ringway
  # image.tag defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
nameOverride: ""
fullnameOverride: ""

serviceAccount:
  create: true
  # serviceAccount.name defaults to the full name, or to `default` if no account is created.
  name: ""
  annotations: {}

rbac:
  # rbac.create makes a Role in each namespace whose EndpointSlices `config` reads.
  create: true

service:
  type: ClusterIP
  # service.externalTrafficPolicy `Local` keeps the clients' addresses behind a NodePort or LoadBalancer.
  externalTrafficPolicy: Cluster
  # service.port leads to `listen.data`. Each Redis pool gets the port of its `redis.listen`.
  port: 80
  annotations: {}

# terminationGracePeriodSeconds must exceed edge.accept_grace (10 s) plus edge.drain_time (60 s).
terminationGracePeriodSeconds: 80
# minReadySeconds gives load balancers time to find a new pod, before an old one stops.
minReadySeconds: 5
strategy:
  rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# livenessProbe and readinessProbe are merged with your values. For another kind of probe, set `httpGet: null`.
livenessProbe:
  httpGet: { path: /livez, port: probes }
  periodSeconds: 10
  failureThreshold: 6
readinessProbe:
  httpGet: { path: /readyz, port: probes }
  periodSeconds: 2
  failureThreshold: 3

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile: { type: RuntimeDefault }
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }

resources:
  requests: { cpu: 500m, memory: 128Mi }

# env and envFrom set the variables that `config` names as ${NAME}, such as passwords.
env: []
envFrom: []
# volumes and volumeMounts add files, such as certificates. Mount them outside /etc/ringway.
# The proxy uses renewed certificates by itself. Do not mount them with subPath, which the kubelet never updates.
volumes: []
volumeMounts: []

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# topologySpreadConstraints defaults to an even spread over nodes and zones.
topologySpreadConstraints: []

# serviceMonitor and prometheusRule need the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
# prometheusRule has ringway's alerts. They cover all releases, so enable them in one.
prometheusRule:
  enabled: false
  labels: {}
# dashboard is a ConfigMap for Grafana's sidecar. It covers all releases, too.
dashboard:
  enabled: false
  labels: { grafana_dashboard: "1" }
