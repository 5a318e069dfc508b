# Clients reach the proxies only. The probes of Kubernetes are always let through. For Prometheus, allow its pods the
# port `metrics`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ringway
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: ringway }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: ringway }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ringway-clients
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: ringway, app.kubernetes.io/component: proxy }
  policyTypes: [Ingress]
  ingress:
    - ports:
        - { port: data }
