# Two proxies in front of Redis or Valkey servers that run already. Clients use redis://ringway-redis:6379.
# This file stands alone: docs/guide/install.md has the commands.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ringway-redis
data:
  proxy.yaml: |
    pools:
      main:
        # Keys belong to the names, so a pod may get another address.
        list:
          r0: "redis-0.redis:6379"
          r1: "redis-1.redis:6379"
          r2: "redis-2.redis:6379"
        redis:
          listen: "[::]:6379"
          # A proxy that stops sends its clients here.
          advertise: "ringway-redis:6379"
          users: { default: "${CLIENTS_PASSWORD}" }
    listen: { admin: "[::]:8081" }
    edge:
      # The time in which all parts of Kubernetes learn that the pod takes no new clients.
      accept_grace: 10s
      # The pod's CPU limit, or else its CPU request, rounded up and at least 2. The default is the machine's cores.
      workers: 2
---
apiVersion: v1
kind: Service
metadata:
  name: ringway-redis
spec:
  selector: { app.kubernetes.io/name: ringway-redis }
  ports:
    - { name: redis, port: 6379, targetPort: redis }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ringway-redis
spec:
  replicas: 2
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  selector:
    matchLabels: { app.kubernetes.io/name: ringway-redis }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ringway-redis }
    spec:
      # edge.accept_grace and edge.drain_time.
      terminationGracePeriodSeconds: 100
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app.kubernetes.io/name: ringway-redis } }
      containers:
        - name: ringway
          image: registry.example/ringway:0.4.0
          args: [proxy, /etc/ringway/proxy.yaml]
          env:
            - name: CLIENTS_PASSWORD
              valueFrom: { secretKeyRef: { name: ringway-redis, key: password } }
          ports:
            - { name: redis, containerPort: 6379 }
            - { name: admin, containerPort: 8081 }
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
            failureThreshold: 1
          # With more CPU time, also raise edge.workers in proxy.yaml above.
          resources:
            requests: { cpu: 500m, memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/ringway }
      volumes:
        - name: config
          configMap: { name: ringway-redis }
---
# Other pods reach only the port of Redis. For Prometheus, allow its pods the port `admin`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ringway-redis
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: ringway-redis }
  ingress:
    - ports: [{ port: redis }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringway-redis
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: ringway-redis }
