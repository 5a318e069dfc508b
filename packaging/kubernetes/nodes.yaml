# The storage nodes, and the name under which members find them.
apiVersion: v1
kind: Service
metadata:
  name: ringway-nodes
spec:
  clusterIP: None
  # A new cluster has no ready node until its nodes have found each other.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: node }
  ports:
    - { name: gossip, port: 7946 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringway
spec:
  serviceName: ringway-nodes
  replicas: 3
  # Each node waits for the others, so they must start together. Updates still replace one pod after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: node }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: node }
    spec:
      # `preStop` below, then node.stop_timeout, edge.drain_time and the time to close the store.
      terminationGracePeriodSeconds: 300
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Makes the volumes readable for the process.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # One pod per machine as long as there are enough machines, and the same number in each zone.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: node } }
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: node } }
      containers:
        - name: ringway
          image: ringway
          args: [kv, /etc/ringway/node.yaml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            # Kubernetes 1.35 and later copy this label from the machine. Without the label there is one zone.
            - name: ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            - name: RINGWAY_ADMIN_TOKEN_FILE
              value: /run/secrets/ringway/admin-token
            # `ringway kv backup -` keeps a large partition in a temporary file, and the root is read-only.
            - name: TMPDIR
              value: /var/lib/ringway
          ports:
            - { name: data, containerPort: 8080 }
            - { name: admin, containerPort: 8081 }
            - { name: metrics, containerPort: 8083 }
            - { name: peer, containerPort: 8082 }
            - { name: gossip, containerPort: 7946 }
            - { name: gossip-udp, containerPort: 7946, protocol: UDP }
          lifecycle:
            preStop:
              # The next pod may stop only when every partition has all its copies again.
              exec: { command: [ringway, status, --wait, --timeout, 120s] }
          # The probes use the admin listener: it responds from the start, also while a large store opens. It has a place for
          # a probe however many web UIs are open. The port for requests refuses connections at its limit, and Kubernetes
          # would then restart a busy process.
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
            failureThreshold: 1
          # With more CPU time, also raise edge.workers in config/node.yaml.
          resources:
            requests: { cpu: 500m, memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/ringway }
            - { name: config, mountPath: /etc/ringway }
            - { name: keyring, mountPath: /run/secrets/ringway }
      volumes:
        - name: config
          configMap: { name: ringway-config }
        - name: keyring
          secret: { secretName: ringway-keyring, defaultMode: 0400 }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 20Gi } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringway-nodes
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: node }
