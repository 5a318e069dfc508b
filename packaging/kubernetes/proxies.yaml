# The proxies, and the address for clients: http://ringway.ringway.svc
apiVersion: v1
kind: Service
metadata:
  name: ringway
spec:
  selector: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: proxy }
  ports:
    - { name: http, port: 80, targetPort: data }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ringway-proxy
spec:
  replicas: 2
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  selector:
    matchLabels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: proxy }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: proxy }
    spec:
      # edge.accept_grace, edge.drain_time and the time to leave the cluster.
      terminationGracePeriodSeconds: 100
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
          labelSelector: { matchLabels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: proxy } }
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: proxy } }
      containers:
        - name: ringway
          image: ringway
          args: [proxy, /etc/ringway/proxy.yaml]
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
          ports:
            - { name: data, containerPort: 8080 }
            - { name: admin, containerPort: 8081 }
            - { name: metrics, containerPort: 8083 }
            - { name: gossip, containerPort: 7946 }
            - { name: gossip-udp, containerPort: 7946, protocol: UDP }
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
          # With more CPU time, also raise edge.workers in config/proxy.yaml.
          resources:
            requests: { cpu: 500m, memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/ringway }
            - { name: keyring, mountPath: /run/secrets/ringway }
      volumes:
        - name: config
          configMap: { name: ringway-config }
        - name: keyring
          secret: { secretName: ringway-keyring, defaultMode: 0400 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringway-proxies
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: proxy }
