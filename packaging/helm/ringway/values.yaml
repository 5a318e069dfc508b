# config is ringway's file: a mapping, or its text (--set-file config=proxy.yaml). A change restarts the pods.
# The chart adds files/pod-settings.yaml. Without a value, the file is:
#   backends: { kubernetes: { service: backend } }
#   routes: [{ key: { target: true } }]
config:

# failover says whether other pods may serve a key while its owner is down. It applies to each HTTP pool with keys whose
# settings in `config` leave that open. It has no default: a pool from Kubernetes or another source needs the choice.
#   true   for caches, and for pods that keep nothing that must last
#   false  for pods that each keep their own data; requests wait for the owner, and keys move only by `ringway commit`
failover:

# The proxies keep their committed lists, and the sizes of their tables, in a state file. By default it is in an
# emptyDir, so a replaced pod remembers nothing, and trusts the list that it finds.
persistence:
  # persistence.existingClaim names a PersistentVolumeClaim for that file. All proxy pods mount it, so it needs the
  # access mode ReadWriteMany, unless they run on one node.
  existingClaim: ""

tls:
  # tls.secretName names a Secret with tls.crt and tls.key, which appear in /etc/ringway-tls. They become `tls` of
  # `config`, unless it has that section. For HTTPS at its usual port, also set service.port to 443.
  secretName: ""

replicaCount: 2
# autoscaling makes a HorizontalPodAutoscaler, which takes the place of replicaCount.
autoscaling:
  enabled: false
  minReplicas: 2
  maxReplicas: 10
  # autoscaling.targetCPUUtilizationPercentage is a share of the pod's CPU requests. With 0, only `metrics` count.
  targetCPUUtilizationPercentage: 70
  metrics: []
  behavior: {}

image:
  # image.repository names the image without its tag.
  repository: localhost/ringway
  # image.tag defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
nameOverride: ""
fullnameOverride: ""
# commonLabels go on every object and pod, and into no selector. They replace no other label.
commonLabels: {}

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
  # service.trafficDistribution `PreferClose` sends clients to the proxies in their own zone.
  trafficDistribution: ""
  # service.port leads to `listen.data`. Each Redis pool gets the port of its `redis.listen`.
  port: 80
  # service.portName and service.appProtocol tell gateways and meshes the protocol of that port. For gRPC without TLS,
  # write `grpc` and `kubernetes.io/h2c`. The name defaults to `http`, or to `https` with TLS.
  portName: ""
  appProtocol: ""
  annotations: {}

# networkPolicy admits connections only to the ports of the Service, and to the port of probes and metrics.
networkPolicy:
  enabled: false
  # networkPolicy.clientsFrom and metricsFrom are the `from` lists of these ports. An empty list admits every source.
  clientsFrom: []
  metricsFrom: []
  # networkPolicy.extraIngress has rules for further ports, such as those of sidecars or gossip.
  extraIngress: []
  # networkPolicy.egress, unless empty, must allow the backends, DNS and the API server.
  egress: []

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

# edge.workers is the CPU limit, or else the CPU request, rounded up and at least 2. `config` can set another number.
resources:
  requests: { cpu: 500m, memory: 128Mi }

# env and envFrom set the variables that `config` names as ${NAME}, such as passwords.
env: []
envFrom: []
# volumes and volumeMounts add files, such as certificates. Mount them outside /etc/ringway.
# The proxy uses renewed certificates by itself. Do not mount them with subPath, which the kubelet never updates.
volumes: []
volumeMounts: []

# sidecars and initContainers are further containers. An init container with `restartPolicy: Always` is a sidecar that
# runs until the proxy has finished its requests.
sidecars: []
initContainers: []
# lifecycle has the hooks of the proxy's container. The image has no shell. The proxy needs no `preStop` pause; if you
# add one, also add its time to terminationGracePeriodSeconds.
lifecycle: {}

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
